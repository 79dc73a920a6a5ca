//! The history of what producers and consumers observed, which is the input of the checkers.
//!
//! Architecture invariant: pure. No clock, socket or task; times are arguments. A history of ten
//! million batches takes about a gigabyte, because consecutive records are stored as one [`Span`].

use std::{collections::BTreeMap, fmt, ops::Range};

use tidelog_types::ErrorCode;

/// The number of keys per producer. Its records cycle through them.
pub(crate) const KEYS: i64 = 16;
/// The maximum number of corrupt or foreign records remembered per reader. A single one already
/// fails the verification.
const FOREIGN_OFFSETS_MAX: usize = 1_000;

/// A record's identity: its producer, and its number among that producer's records in the
/// partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RecordId {
    pub producer: u32,
    pub number: i64,
}

impl RecordId {
    /// Returns the index of the record's key among its producer's keys.
    pub fn key(self) -> i64 {
        self.number % KEYS
    }

    /// Returns the record's zero-based index among the records with the same key.
    pub fn sequence(self) -> i64 {
        self.number / KEYS
    }
}

impl fmt::Display for RecordId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {}-{} number {}", self.producer, self.key(), self.sequence())
    }
}

/// Consecutive records of one producer at consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub offset: i64,
    /// The number of the first record.
    pub number: i64,
    pub producer: u32,
    pub count: u32,
}

impl Span {
    pub fn first(&self) -> RecordId {
        RecordId { producer: self.producer, number: self.number }
    }

    pub fn numbers(&self) -> Range<i64> {
        self.number..self.number + i64::from(self.count)
    }

    /// The offset after the last record.
    pub fn end(&self) -> i64 {
        self.offset + i64::from(self.count)
    }

    /// Returns the sub-span that holds the given record numbers.
    pub fn part(&self, numbers: Range<i64>) -> Span {
        assert!(
            self.number <= numbers.start && numbers.end <= self.numbers().end,
            "records {numbers:?} are outside the batch's range {:?}",
            self.numbers()
        );
        let count =
            u32::try_from(numbers.end - numbers.start).expect("the record count must fit in u32");
        let offset = self.offset + numbers.start - self.number;
        Span { offset, number: numbers.start, producer: self.producer, count }
    }
}

/// The producer's final knowledge of whether a batch was written. The checkers' results depend on
/// it being exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// The batch was acknowledged, and its transaction, if any, was committed. An old duplicate is
    /// acknowledged without an offset.
    Ok { base_offset: Option<i64> },
    /// The batch was definitely not written, or its transaction was aborted.
    Fail,
    /// The batch may have been written, or may still be: there was no response, or an inconclusive
    /// error.
    Unknown,
}

impl SendOutcome {
    /// Returns what an error code proves about one attempt. A code that a leader can also return
    /// after appending the batch, when replication is not confirmed, yields `Unknown`.
    pub fn of_error(code: i16) -> SendOutcome {
        use ErrorCode as E;
        match ErrorCode::from_wire(code) {
            Some(E::DuplicateSequenceNumber) => SendOutcome::Ok { base_offset: None },
            Some(
                E::ClusterAuthorizationFailed
                | E::CorruptMessage
                | E::InvalidProducerEpoch
                | E::InvalidProducerIdMapping
                | E::InvalidRecord
                | E::InvalidRequiredAcks
                | E::InvalidTimestamp
                | E::InvalidTopicException
                | E::InvalidTxnState
                | E::MessageTooLarge
                | E::NotEnoughReplicas
                | E::OutOfOrderSequenceNumber
                | E::PolicyViolation
                | E::ProducerFenced
                | E::RecordListTooLarge
                | E::TopicAuthorizationFailed
                | E::UnknownProducerId
                | E::UnsupportedCompressionType
                | E::UnsupportedForMessageFormat
                | E::UnsupportedVersion,
            ) => SendOutcome::Fail,
            _ => SendOutcome::Unknown,
        }
    }

    /// Combines this outcome with that of a later attempt to write the same batch.
    #[must_use]
    pub fn then(self, later: SendOutcome) -> SendOutcome {
        match (self, later) {
            (SendOutcome::Ok { .. }, _) => self,
            (_, SendOutcome::Ok { .. }) => later,
            (SendOutcome::Fail, SendOutcome::Fail) => SendOutcome::Fail,
            _ => SendOutcome::Unknown,
        }
    }
}

/// One produced batch, with the combined outcome of all its attempts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SentBatch {
    pub producer: u32,
    /// The first record's number.
    pub number: i64,
    pub count: u32,
    pub outcome: SendOutcome,
    /// Whether the batch was sent more than once.
    pub is_retried: bool,
    /// The time of the first attempt, in nanoseconds since the load began.
    pub start_ns: u64,
    /// The time at which the outcome became known, in nanoseconds since the load began.
    pub end_ns: u64,
}

impl SentBatch {
    pub fn numbers(&self) -> Range<i64> {
        self.number..self.number + i64::from(self.count)
    }

    /// Returns the span that the batch occupies according to its acknowledgement, if that included
    /// an offset.
    pub fn acknowledged(&self) -> Option<Span> {
        let SendOutcome::Ok { base_offset: Some(offset) } = self.outcome else { return None };
        let SentBatch { number, producer, count, .. } = *self;
        Some(Span { offset, number, producer, count })
    }
}

/// Identifies a client that reads a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reader {
    /// A consumer that tails the partition while the load runs.
    Tailing(u32),
    /// A transactional producer that reads inside its transactions.
    InTransactions(u32),
    /// The new client that rereads everything after the load has ended.
    Final,
}

impl fmt::Display for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Reader::Tailing(number) => write!(f, "consumer {number}"),
            Reader::InTransactions(number) => write!(f, "transactional producer {number}"),
            Reader::Final => f.write_str("the last reader"),
        }
    }
}

/// A high watermark that a leader reported on one connection. For a `read_committed` reader it is
/// the last stable offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HighWatermark {
    pub connection: u32,
    pub offset: i64,
    /// The send time of the latest fetch that returned this value, in nanoseconds since the load
    /// began.
    pub requested_ns: u64,
}

/// Everything that one reader received from a partition, in order of arrival.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReadHistory {
    pub reader: Reader,
    pub spans: Vec<Span>,
    /// The observed high watermarks. Consecutive equal values on one connection are stored once.
    pub high_watermarks: Vec<HighWatermark>,
    /// The offsets of the first records that were corrupt, or that no producer of this load could
    /// have written to this partition.
    pub foreign_offsets: Vec<i64>,
}

impl ReadHistory {
    pub fn new(reader: Reader) -> ReadHistory {
        let (spans, high_watermarks, foreign_offsets) = (Vec::new(), Vec::new(), Vec::new());
        ReadHistory { reader, spans, high_watermarks, foreign_offsets }
    }

    /// Records what was read at an offset. `None` stands for a corrupt or foreign record.
    pub fn on_record(&mut self, offset: i64, value: Option<RecordId>) {
        match value {
            Some(value) => self.record(offset, value),
            None => self.add_foreign(offset),
        }
    }

    /// Adds a record. A record that continues the last span takes no extra memory.
    pub fn record(&mut self, offset: i64, value: RecordId) {
        if let Some(last) = self.spans.last_mut() {
            let continues = last.end() == offset
                && last.producer == value.producer
                && last.numbers().end == value.number;
            if continues && last.count < u32::MAX {
                last.count += 1;
                return;
            }
        }
        let RecordId { producer, number } = value;
        self.spans.push(Span { offset, number, producer, count: 1 });
    }

    fn add_foreign(&mut self, offset: i64) {
        if self.foreign_offsets.len() < FOREIGN_OFFSETS_MAX {
            self.foreign_offsets.push(offset);
        }
    }

    pub fn high_watermark(&mut self, observed: HighWatermark) {
        let same = |last: &&mut HighWatermark| {
            (last.connection, last.offset) == (observed.connection, observed.offset)
        };
        match self.high_watermarks.last_mut().filter(same) {
            Some(last) => last.requested_ns = observed.requested_ns,
            None => self.high_watermarks.push(observed),
        }
    }
}

/// One OffsetCommit attempt of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OffsetCommit {
    pub offset: i64,
    /// Whether the commit was acknowledged. An unacknowledged commit may still have been stored, or
    /// be stored later.
    pub is_acknowledged: bool,
    /// The time at which the request was sent, in nanoseconds since the load began.
    pub start_ns: u64,
    /// The time at which the response arrived or the request failed.
    pub end_ns: u64,
}

/// The result of one OffsetFetch request of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct OffsetFetch {
    /// The committed offset, or `None` if the group has none.
    pub offset: Option<i64>,
    /// The time at which the request was sent, in nanoseconds since the load began.
    pub start_ns: u64,
    pub end_ns: u64,
}

/// One group's offset commits and offset fetches for a partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupOffsets {
    /// The consumer whose position the group commits.
    pub reader: Reader,
    pub commits: Vec<OffsetCommit>,
    pub fetches: Vec<OffsetFetch>,
}

/// The outcome of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TransactionOutcome {
    Committed,
    Aborted,
    /// A commit was requested, but no response confirmed it.
    Unknown,
}

/// Records that a transaction wrote to a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Write {
    pub partition: i32,
    pub first: RecordId,
    pub count: u32,
}

impl Write {
    pub fn numbers(&self) -> Range<i64> {
        self.first.number..self.first.number + i64::from(self.count)
    }
}

/// The records that one transaction wrote, and those that its producer read before it ended. Its
/// batches are also recorded as [`SentBatch`]es.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Transaction {
    pub end: TransactionOutcome,
    /// Whether a newer producer had taken over the transactional id before the commit was sent.
    pub is_fenced: bool,
    pub writes: Vec<Write>,
    /// The spans that the transaction read, each with its partition.
    pub reads: Vec<(i32, Span)>,
}

/// The offset that a transactional producer's group had between two of its transactions. Each
/// transaction commits the number of the record after its last, as if it had copied its records
/// from an input topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StableOffset {
    /// The first record of the producer's next transaction.
    pub before: RecordId,
    /// The result of OffsetFetch with `require_stable`, or `None` if the group has no offset.
    pub offset: Option<i64>,
}

/// Everything that happened to one topic, from its creation on.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct History {
    /// Whether the producers were idempotent, so that retries must not cause duplicates or
    /// reordering.
    pub idempotent: bool,
    pub partitions: BTreeMap<i32, PartitionHistory>,
    pub transactions: Vec<Transaction>,
    pub stable_offsets: Vec<StableOffset>,
}

/// Everything that happened to one partition, in no particular order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct PartitionHistory {
    pub sends: Vec<SentBatch>,
    pub readings: Vec<ReadHistory>,
    pub groups: Vec<GroupOffsets>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACKED: SendOutcome = SendOutcome::Ok { base_offset: Some(7) };

    #[test]
    fn a_batch_fails_only_on_an_error_that_proves_it_was_not_written() {
        let cases = [
            (ErrorCode::NotEnoughReplicas, SendOutcome::Fail),
            (ErrorCode::MessageTooLarge, SendOutcome::Fail),
            (ErrorCode::TopicAuthorizationFailed, SendOutcome::Fail),
            (ErrorCode::OutOfOrderSequenceNumber, SendOutcome::Fail),
            (ErrorCode::NotEnoughReplicasAfterAppend, SendOutcome::Unknown),
            (ErrorCode::RequestTimedOut, SendOutcome::Unknown),
            (ErrorCode::UnknownServerError, SendOutcome::Unknown),
            // A former leader also returns this error for batches that it has already appended.
            (ErrorCode::NotLeaderOrFollower, SendOutcome::Unknown),
            (ErrorCode::UnknownTopicOrPartition, SendOutcome::Unknown),
            (ErrorCode::KafkaStorageError, SendOutcome::Unknown),
            (ErrorCode::DuplicateSequenceNumber, SendOutcome::Ok { base_offset: None }),
        ];
        for (code, outcome) in cases {
            assert_eq!(SendOutcome::of_error(code.code()), outcome, "{}", code.name());
        }
        assert_eq!(SendOutcome::of_error(9_999), SendOutcome::Unknown);
    }

    #[test]
    fn an_attempt_that_may_have_written_is_never_forgotten() {
        let (fail, unknown) = (SendOutcome::Fail, SendOutcome::Unknown);
        for (first, second, both) in [
            (fail, fail, fail),
            (fail, unknown, unknown),
            (unknown, fail, unknown),
            (unknown, unknown, unknown),
            (unknown, ACKED, ACKED),
            (fail, ACKED, ACKED),
        ] {
            assert_eq!(first.then(second), both, "{first:?}, then {second:?}");
        }
    }

    #[test]
    fn records_that_follow_one_another_are_one_span() {
        let mut reading = ReadHistory::new(Reader::Final);
        for (offset, producer, number) in [(5, 1, 0), (6, 1, 1), (7, 2, 2), (9, 2, 3), (10, 2, 5)] {
            reading.record(offset, RecordId { producer, number });
        }
        let spans: Vec<_> = reading.spans.iter().map(|s| (s.offset, s.number, s.count)).collect();
        assert_eq!(spans, [(5, 0, 2), (7, 2, 1), (9, 3, 1), (10, 5, 1)]);
    }

    #[test]
    fn ten_million_batches_fit_in_a_gigabyte() {
        // Each batch is sent once, read once by a tailing consumer, and read once by the final
        // reader.
        assert!(size_of::<SentBatch>() + 2 * size_of::<Span>() <= 104);
    }
}
