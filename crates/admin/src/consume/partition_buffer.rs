//! Buffers one partition's fetched batches and decodes them into the records that a consumer sees.

use std::{
    collections::{BTreeSet, VecDeque},
    iter::Peekable,
    time::{Duration, Instant},
};

use bytes::{Buf, Bytes};
use tidelog_protocol::batch::{
    record_iterator::{KeyedRecord, Records, RecordsError},
    validation::crc,
};
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, batch_header::BATCH_OVERHEAD_LEN};

/// The number of records that are decoded at a time. A batch may have millions.
pub(super) const DECODED_RECORDS_MAX: usize = 1024;
/// The same in a merge, where thousands of partitions hold their next records.
const PEEKED_RECORDS_MAX: usize = 16;
/// The default limit on the decompressed size of one batch.
pub(super) const DECOMPRESSED_BYTES_MAX: usize = 1 << 30;
/// How long fetches below the log end may return nothing before the remaining offsets are assumed
/// to be compacted away.
const EMPTY_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The control record type of an abort marker.
const ABORTED: i16 = 0;

/// One partition's fetch position, and the fetched records that are not yet printed.
pub struct PartitionBuffer {
    pub partition: i32,
    /// The offset to fetch next.
    pub position: i64,
    /// The offset to stop at, exclusive. `None` with `--follow`.
    end: Option<i64>,
    /// The next offset to return. A fetched batch may begin with earlier records, which are
    /// skipped.
    next: i64,
    /// The offset from which less than half of the fetched records remain.
    refill_from: i64,
    /// The end offset that the broker has reported last.
    pub(super) log_end: i64,
    batches: VecDeque<(Entry, Option<TransactionMark>)>,
    /// The mark of the batch that was opened last.
    pub(super) mark: Option<TransactionMark>,
    /// Whether the next fetch must be `read_committed`, to learn which transactions were aborted.
    pub(super) needs_aborted_list: bool,
    /// The base offset and the remaining records of the batch that is being decoded.
    open_batch: Option<(i64, UndecodedRecords)>,
    records: VecDeque<KeyedRecord>,
    pub(crate) decompressed_bytes_max: usize,
    /// Whether the last fetch reached the end of the partition.
    pub(crate) is_at_end: bool,
    /// The time since which fetches below the log end have returned no records.
    empty_since: Option<Instant>,
    /// The time since which fetches have failed with a storage error.
    storage_error_since: Option<Instant>,
    /// Whether the next batch is unreadable, so that fetching has stopped.
    pub(crate) is_failed: bool,
    /// The leader epoch of the last fetched batch, or -1.
    pub(super) leader_epoch: i32,
}

/// Why a `read_committed` consumer doesn't get a transaction's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionMark {
    /// Its transaction was aborted.
    Aborted,
    /// It is above the last stable offset: its transaction, or an earlier one, is still open.
    Uncommitted,
}

/// What a fetch response says about transactions, for a reader that marks their records.
#[derive(Debug, Clone, Copy)]
pub(super) struct Marking {
    pub last_stable_offset: i64,
    /// Whether the fetch was `read_committed`.
    pub lists_aborted: bool,
}

type UndecodedRecords = Peekable<Box<dyn Iterator<Item = Result<KeyedRecord, RecordsError>>>>;

/// An aborted transaction: its producer id and its first offset.
pub type Aborted = (i64, i64);

/// The reason why a fetched batch cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub enum DecodeError {
    #[error("the batch at offset {0} fails its checksum")]
    Damaged(i64),
    #[error("the batch at offset {0} has a format from before Kafka 0.11")]
    Old(i64),
    #[error("cannot decode the batch at offset {offset}: {source}")]
    Records { offset: i64, source: RecordsError },
}

impl PartitionBuffer {
    /// Creates a buffer that reads from `start` to `end`, or indefinitely if `end` is `None`.
    pub fn new(partition: i32, start: i64, end: Option<i64>, log_end: i64) -> PartitionBuffer {
        PartitionBuffer {
            partition,
            position: start,
            end,
            next: start,
            refill_from: start,
            log_end,
            batches: VecDeque::new(),
            mark: None,
            needs_aborted_list: false,
            open_batch: None,
            records: VecDeque::new(),
            decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
            is_at_end: start >= end.unwrap_or(log_end),
            empty_since: None,
            storage_error_since: None,
            is_failed: false,
            leader_epoch: -1,
        }
    }

    /// Returns whether this partition will yield no more records.
    pub fn is_done(&self) -> bool {
        (self.is_at_end && self.end.is_some() || self.is_failed) && self.is_empty()
    }

    /// Returns whether all fetched records have been consumed.
    pub fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.open_batch.is_none() && self.records.is_empty()
    }

    /// Returns whether a fetch should include this partition. One that will soon be empty counts
    /// too, or each partition of a merge would need a fetch of its own.
    pub(super) fn wants_records(&self) -> bool {
        match self.is_empty() {
            true => !self.is_done(),
            false => !self.is_at_end && !self.is_failed && self.next >= self.refill_from,
        }
    }

    /// Returns the offset to resume from. Records that were fetched but not popped count as unread.
    pub(crate) fn resume_offset(&self) -> i64 {
        match self.is_empty() {
            true => self.position.min(self.end.unwrap_or(i64::MAX)).max(self.next),
            false => self.next,
        }
    }

    /// Moves the fetch position forward to `offset`, because the records before it were deleted.
    pub(crate) fn skip_to(&mut self, offset: i64) {
        (self.position, self.next) = (offset, self.next.max(offset));
    }

    /// Records a fetch that returned nothing although the broker reports a higher end offset.
    pub(crate) fn on_empty_fetch(&mut self, now: Instant) {
        let since = *self.empty_since.get_or_insert(now);
        self.is_at_end = now.duration_since(since) >= EMPTY_FETCH_TIMEOUT;
    }

    /// Returns how long fetches below the log end have returned no records.
    pub(super) fn empty_for(&self, now: Instant) -> Duration {
        self.empty_since.map_or(Duration::ZERO, |since| now.duration_since(since))
    }

    /// Records a fetch whose response may have had no room for this partition's new records.
    pub(super) fn on_left_out(&mut self) {
        self.is_at_end &= self.empty_since.is_some();
    }

    /// Records a storage error from the broker. Returns how long such errors have lasted.
    pub(crate) fn on_storage_error(&mut self, now: Instant) -> Duration {
        now.duration_since(*self.storage_error_since.get_or_insert(now))
    }

    /// Buffers the batches of a fetch response; `log_end` is the end offset that the broker
    /// reported. Drops control batches and batches of aborted transactions.
    pub fn apply_fetch(
        &mut self,
        bytes: Bytes,
        aborted: &[Aborted],
        log_end: i64,
    ) -> Result<(), DecodeError> {
        self.apply_and_mark(bytes, aborted, log_end, None)
    }

    /// With `marking`, it keeps the batches of aborted transactions. It then stops at a finished
    /// transaction whose outcome the response doesn't reveal.
    pub(super) fn apply_and_mark(
        &mut self,
        mut bytes: Bytes,
        aborted: &[Aborted],
        log_end: i64,
        marking: Option<Marking>,
    ) -> Result<(), DecodeError> {
        let mut upcoming_aborts: BTreeSet<(i64, i64)> =
            aborted.iter().map(|(producer, first)| (*first, *producer)).collect();
        let mut aborting = BTreeSet::new();
        (self.empty_since, self.storage_error_since) = (None, None);
        while let Some((header, entry)) = split_batch(&mut bytes)? {
            while upcoming_aborts.first().is_some_and(|(first, _)| *first <= header.last_offset().0)
            {
                aborting.extend(upcoming_aborts.pop_first().map(|(_, producer)| producer));
            }
            let producer = header.producer_id.0;
            if header.is_control() {
                if marks_abort(&header, &entry)? {
                    aborting.remove(&producer);
                }
            } else if !header.is_transactional() {
                self.batches.push_back((entry, None));
            } else {
                let mark = match marking {
                    Some(it) if header.base_offset.0 >= it.last_stable_offset => {
                        Some(TransactionMark::Uncommitted)
                    }
                    Some(Marking { lists_aborted: false, .. }) => {
                        self.needs_aborted_list = true;
                        break;
                    }
                    _ => aborting.contains(&producer).then_some(TransactionMark::Aborted),
                };
                self.batches.extend((marking.is_some() || mark.is_none()).then_some((entry, mark)));
            }
            self.position = self.position.max(header.next_offset().0);
            self.leader_epoch = header.leader_epoch.0;
        }
        self.needs_aborted_list &= marking.is_some_and(|it| self.position < it.last_stable_offset);
        self.is_at_end = self.position >= self.end.unwrap_or(log_end);
        self.refill_from = self.next.midpoint(self.position);
        self.log_end = log_end;
        Ok(())
    }

    /// Returns the next record, if it has been fetched.
    pub fn peek(&mut self) -> Result<Option<&KeyedRecord>, DecodeError> {
        while self.records.is_empty() && !self.is_empty() {
            self.decode_some(PEEKED_RECORDS_MAX)?;
        }
        Ok(self.records.front())
    }

    /// Decodes the next records, unless some are waiting. It opens one batch at most.
    pub(super) fn decode_some(&mut self, records_max: usize) -> Result<(), DecodeError> {
        if !self.records.is_empty() {
            return Ok(());
        }
        if self.open_batch.is_none()
            && let Some((batch, mark)) = self.batches.pop_front()
            && self.end.is_none_or(|end| batch.batch_header().base_offset.0 < end)
        {
            self.mark = mark;
            let offset = batch.batch_header().base_offset.0;
            let opened = Records::open(&batch, self.decompressed_bytes_max);
            let records = opened.map_err(|source| self.stop_at(offset, source))?;
            let records: Box<dyn Iterator<Item = _>> = Box::new(records.keyed());
            self.open_batch = Some((offset, records.peekable()));
        }
        let Some((base_offset, mut rest)) = self.open_batch.take() else { return Ok(()) };
        while self.records.len() < records_max {
            let Some(record) = rest.next() else { return Ok(()) };
            let record = record.map_err(|source| self.stop_at(base_offset, source))?;
            let offset = record.info.offset.0;
            if offset >= self.next && self.end.is_none_or(|end| offset < end) {
                self.records.push_back(record);
            }
        }
        if rest.peek().is_some() {
            self.open_batch = Some((base_offset, rest));
        }
        Ok(())
    }

    /// Drops the batches behind an unreadable one, at which a later run resumes.
    fn stop_at(&mut self, offset: i64, source: RecordsError) -> DecodeError {
        self.batches.clear();
        self.position = offset;
        DecodeError::Records { offset, source }
    }

    /// Removes and returns the record that [`PartitionBuffer::peek`] returned.
    pub fn pop(&mut self) -> Option<KeyedRecord> {
        let record = self.records.pop_front()?;
        self.next = record.info.offset.0 + 1;
        Some(record)
    }

    /// Removes and returns all decoded records.
    pub(super) fn pop_decoded(&mut self) -> Vec<KeyedRecord> {
        if let Some(last) = self.records.back() {
            self.next = last.info.offset.0 + 1;
        }
        std::mem::take(&mut self.records).into()
    }
}

/// Splits off the next complete batch. Kafka may truncate the last batch of a fetch response.
fn split_batch(bytes: &mut Bytes) -> Result<Option<(BatchHeader, Entry)>, DecodeError> {
    let Some(header) = bytes.first_chunk::<BATCH_HEADER_LEN>().copied() else { return Ok(None) };
    let batch_header = BatchHeader::decode(&header);
    let offset = batch_header.base_offset.0;
    if batch_header.magic < 2 {
        return Err(DecodeError::Old(offset));
    }
    let length = usize::try_from(batch_header.length).map_err(|_| DecodeError::Damaged(offset))?;
    let length = length + BATCH_OVERHEAD_LEN;
    if length < BATCH_HEADER_LEN {
        return Err(DecodeError::Damaged(offset));
    }
    if length > bytes.len() {
        return Ok(None);
    }
    let records = bytes.split_to(length).slice(BATCH_HEADER_LEN..);
    if crc(&header, &records) != batch_header.crc {
        return Err(DecodeError::Damaged(offset));
    }
    Ok(Some((batch_header, Entry { header, records })))
}

/// Returns whether a control batch is an abort marker.
fn marks_abort(header: &BatchHeader, entry: &Entry) -> Result<bool, DecodeError> {
    let offset = header.base_offset.0;
    let unreadable = |source| DecodeError::Records { offset, source };
    let mut records = Records::open(entry, DECOMPRESSED_BYTES_MAX).map_err(unreadable)?.keyed();
    let marker = records.next().transpose().map_err(unreadable)?;
    let key = marker.and_then(|marker| marker.key);
    // The key is a 16-bit version followed by a 16-bit type.
    Ok(key.is_some_and(|key| key.len() >= 4 && key.slice(2..).get_i16() == ABORTED))
}

#[cfg(test)]
mod tests {
    use tidelog_protocol::batch::builder::BatchBuilder;
    use tidelog_types::{
        Compression, LeaderEpoch, Offset, ProducerEpoch, ProducerId, batch_header::field,
    };

    use super::*;

    fn encode_at(offset: i64, batch: BatchBuilder) -> Vec<u8> {
        let mut entry = batch.entry();
        entry.assign_offset_and_epoch(Offset(offset), LeaderEpoch(1));
        [&entry.header[..], &entry.records].concat()
    }

    fn plain(offset: i64, values: &[&str]) -> Vec<u8> {
        let mut batch = BatchBuilder::new(1000).compressed(Compression::Zstd);
        values.iter().for_each(|value| batch.push(1000, None, Some(value.as_bytes())));
        encode_at(offset, batch)
    }

    fn transactional(offset: i64, producer: i64, value: &str) -> Vec<u8> {
        let batch = BatchBuilder::new(1000).transactional();
        let batch = batch.producer(ProducerId(producer), ProducerEpoch(0), 0);
        encode_at(offset, batch.record(1000, None, Some(value.as_bytes())))
    }

    /// Builds a transaction marker. The CRC is recomputed because it covers the attributes.
    fn marker(offset: i64, producer: i64, commits: bool) -> Vec<u8> {
        let batch = BatchBuilder::new(1000).transactional();
        let batch = batch.producer(ProducerId(producer), ProducerEpoch(0), -1);
        let batch = batch.record(1000, Some(&[0, 0, 0, u8::from(commits)]), Some(&[0; 6]));
        let mut bytes = encode_at(offset, batch);
        bytes[field::ATTRIBUTES + 1] |= 0b10_0000;
        let header = *bytes.first_chunk().expect("a header");
        let crc = crc(&header, &bytes[BATCH_HEADER_LEN..]);
        bytes[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    fn values(log: &mut PartitionBuffer) -> Vec<(i64, String)> {
        let mut values = Vec::new();
        while log.peek().expect("a good batch").is_some() {
            let record = log.pop().expect("it was shown");
            let value = record.value.expect("a value");
            values.push((record.info.offset.0, String::from_utf8_lossy(&value).into_owned()));
        }
        values
    }

    #[test]
    fn only_the_records_between_start_and_end_are_seen() {
        let mut log = PartitionBuffer::new(0, 11, Some(14), 20);
        let bytes = [plain(10, &["a", "b", "c"]), plain(13, &["d", "e"])].concat();
        let truncated = Bytes::from(bytes.clone()).slice(..bytes.len() - 1);
        log.apply_fetch(truncated, &[], 20).expect("good batches");
        assert_eq!((log.position, log.is_at_end), (13, false));
        log.peek().expect("a good batch");
        assert_eq!(log.resume_offset(), 11);
        assert_eq!(values(&mut log), [(11, "b".to_owned()), (12, "c".to_owned())]);
        log.apply_fetch(plain(13, &["d", "e"]).into(), &[], 20).expect("a good batch");
        assert_eq!(values(&mut log), [(13, "d".to_owned())]);
        assert!(log.is_done());
        assert_eq!(log.resume_offset(), 14);
    }

    #[test]
    fn a_partition_joins_a_fetch_once_half_of_its_records_are_read() {
        let mut log = PartitionBuffer::new(0, 0, Some(5), 5);
        log.apply_fetch(plain(0, &["a", "b", "c", "d"]).into(), &[], 5).expect("a good batch");
        let mut wants = Vec::new();
        for _ in 0..3 {
            wants.push(log.wants_records());
            log.peek().expect("a good batch");
            log.pop();
        }
        assert_eq!(wants, [false, false, true]);
        log.apply_fetch(plain(4, &["e"]).into(), &[], 5).expect("a good batch");
        assert_eq!(values(&mut log), [(3, "d".to_owned()), (4, "e".to_owned())]);
        assert!(!log.wants_records());
    }

    #[test]
    fn batches_after_the_end_are_not_decompressed() {
        let mut log = PartitionBuffer::new(0, 0, Some(1), 2);
        log.decompressed_bytes_max = 100;
        let bytes = [plain(0, &["a"]), plain(1, &[&"b".repeat(200)])].concat();
        log.apply_fetch(bytes.into(), &[], 2).expect("good batches");
        assert_eq!(values(&mut log), [(0, "a".to_owned())]);
        assert!(log.is_done());
    }

    #[test]
    fn aborted_transactions_are_skipped_but_interleaved_and_later_ones_are_not() {
        let bytes = [
            transactional(0, 7, "aborted"),
            transactional(1, 8, "committed"),
            plain(2, &["plain"]),
            marker(3, 7, false),
            marker(4, 8, true),
            transactional(5, 7, "committed later"),
            marker(6, 7, true),
        ];
        let mut log = PartitionBuffer::new(0, 0, Some(7), 7);
        log.apply_fetch(bytes.concat().into(), &[(7, 0)], 7).expect("good batches");
        let seen = [(1, "committed"), (2, "plain"), (5, "committed later")];
        assert_eq!(values(&mut log), seen.map(|(offset, value)| (offset, value.to_owned())));
        assert!(log.is_done(), "markers count as read");
    }

    #[test]
    fn a_marking_reader_fetches_finished_transactions_again_for_their_outcome() {
        let batches = [
            plain(0, &["plain"]),
            transactional(1, 7, "aborted"),
            transactional(2, 8, "committed"),
            marker(3, 7, false),
            marker(4, 8, true),
            transactional(5, 7, "open"),
            plain(6, &["plain"]),
        ];
        let (mut log, mut marks) = (PartitionBuffer::new(0, 0, Some(7), 7), Vec::new());
        for (range, lists_aborted) in [(0..7, false), (1..5, true), (5..7, false)] {
            assert_eq!((log.position, log.needs_aborted_list), (range.start as i64, lists_aborted));
            let marking = Some(Marking { last_stable_offset: 5, lists_aborted });
            let aborted = Vec::from_iter(lists_aborted.then_some((7, 1)));
            log.apply_and_mark(batches[range].concat().into(), &aborted, 7, marking).unwrap();
            while log.peek().unwrap().is_some() {
                marks.push((log.pop().unwrap().info.offset.0, log.mark));
            }
        }
        let (aborted, open) = (Some(TransactionMark::Aborted), Some(TransactionMark::Uncommitted));
        assert_eq!(marks, [(0, None), (1, aborted), (2, None), (5, open), (6, None)]);
        assert!(log.is_done());
    }

    #[test]
    fn follow_mode_is_at_the_end_when_the_broker_has_no_more_records() {
        let mut log = PartitionBuffer::new(0, 5, None, 5);
        assert!(log.is_at_end);
        log.apply_fetch(plain(5, &["a"]).into(), &[], 7).expect("a good batch");
        assert!(!log.is_at_end);
        log.apply_fetch(plain(6, &["b"]).into(), &[], 7).expect("a good batch");
        assert!(log.is_at_end && !log.is_done());
    }

    #[test]
    fn one_empty_fetch_is_not_the_end() {
        let mut log = PartitionBuffer::new(0, 5, Some(7), 7);
        let start = Instant::now();
        log.on_empty_fetch(start);
        assert!(!log.is_done());
        log.apply_fetch(plain(5, &["a"]).into(), &[], 7).expect("a good batch");
        assert_eq!(values(&mut log).len(), 1);
        log.on_empty_fetch(start + EMPTY_FETCH_TIMEOUT);
        assert!(!log.is_done(), "the wait begins again");
        log.on_empty_fetch(start + 2 * EMPTY_FETCH_TIMEOUT);
        assert!(log.is_done(), "what is missing was compacted");
    }

    #[test]
    fn a_start_beyond_the_end_resumes_at_the_start() {
        let log = PartitionBuffer::new(0, 1000, Some(500), 2000);
        assert!(log.is_done());
        assert_eq!(log.resume_offset(), 1000);
    }

    #[test]
    fn a_corrupt_batch_is_reported_and_not_printed() {
        let mut bytes = plain(5, &["a"]);
        *bytes.last_mut().expect("bytes") ^= 1;
        let result = PartitionBuffer::new(0, 5, None, 9).apply_fetch(bytes.into(), &[], 9);
        let message = result.expect_err("a wrong checksum").to_string();
        assert_eq!(message, "the batch at offset 5 fails its checksum");
    }

    #[test]
    fn the_resume_offset_is_at_the_batch_that_failed_to_decode() {
        let mut bad = plain(6, &["b"]);
        *bad.last_mut().expect("bytes") = 200; // more headers than there are
        let header = *bad.first_chunk().expect("a header");
        let sum = crc(&header, &bad[BATCH_HEADER_LEN..]);
        bad[field::CRC..][..4].copy_from_slice(&sum.to_be_bytes());
        let mut log = PartitionBuffer::new(0, 5, Some(8), 8);
        let bytes = [plain(5, &["a"]), bad, plain(7, &["c"])].concat();
        log.apply_fetch(bytes.into(), &[], 8).expect("good checksums");
        assert!(log.peek().expect("a good batch").is_some());
        log.pop();
        assert!(log.peek().is_err());
        log.is_failed = true;
        assert!(log.peek().expect("nothing").is_none() && log.is_done());
        assert_eq!(log.resume_offset(), 6);
    }

    #[test]
    fn storage_errors_are_timed_from_the_first_until_records_arrive() {
        let mut log = PartitionBuffer::new(0, 5, Some(8), 8);
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        assert_eq!(log.on_storage_error(start), Duration::ZERO);
        assert_eq!(log.on_storage_error(start + second), second);
        log.apply_fetch(plain(5, &["a"]).into(), &[], 8).expect("a good batch");
        assert_eq!(log.on_storage_error(start + second), Duration::ZERO);
    }
}
