//! Transaction markers, and the messages between transaction coordinators and partition leaders.

use std::ops::Range;

use crate::{Entry, LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicIdPartition};

/// One incarnation of a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct ProducerIdAndEpoch {
    /// The producer's id.
    pub id: ProducerId,
    /// The producer's epoch.
    pub epoch: ProducerEpoch,
}

impl ProducerIdAndEpoch {
    /// The wire value for no producer.
    pub const NONE: ProducerIdAndEpoch =
        ProducerIdAndEpoch { id: ProducerId::NONE, epoch: ProducerEpoch::NONE };
}

/// The protocol that a transaction follows. The version of the client's request decides it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionVersion {
    /// The client adds partitions itself, and keeps its epoch from one transaction to the next.
    V1,
    /// Leaders add partitions, and every transaction has its own epoch (KIP-890).
    V2,
}

/// The outcome of a transaction, with the type code of its control record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TransactionResult {
    /// `read_committed` consumers skip the transaction's records.
    Abort = 0,
    /// `read_committed` consumers read the transaction's records.
    Commit = 1,
}

/// The record of a control batch that ends a transaction in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndTxnMarker {
    /// The transaction's outcome.
    pub result: TransactionResult,
    /// The epoch of the coordinator that sent the marker.
    pub coordinator_epoch: LeaderEpoch,
}

impl EndTxnMarker {
    /// Returns the control record's key: a version and the type.
    #[must_use]
    pub fn key(&self) -> [u8; 4] {
        [0, 0, 0, self.result as u8]
    }

    /// Returns the control record's value: a version and the coordinator epoch.
    #[must_use]
    pub fn value(&self) -> [u8; 6] {
        let [a, b, c, d] = self.coordinator_epoch.0.to_be_bytes();
        [0, 0, a, b, c, d]
    }

    /// Returns the marker in a batch, or `None` unless the batch is a well-formed marker.
    #[must_use]
    pub fn in_batch(batch: &Entry) -> Option<EndTxnMarker> {
        batch.batch_header().is_control().then(|| EndTxnMarker::parse(&batch.records))?
    }

    /// Parses the bytes after the header of a control batch. Control batches are never compressed.
    #[must_use]
    pub fn parse(records: &[u8]) -> Option<EndTxnMarker> {
        // The record's length, attributes, timestamp delta and offset delta.
        let rest = skip_varint(records)?.get(1..)?;
        // Lengths are zigzag varints: 8 means four bytes, and 12 means six.
        let [8, 0, 0, 0, kind, 12, 0, 0, a, b, c, d, ..] = *skip_varint(skip_varint(rest)?)? else {
            return None;
        };
        let result = match kind {
            0 => TransactionResult::Abort,
            1 => TransactionResult::Commit,
            _ => return None,
        };
        let coordinator_epoch = LeaderEpoch(i32::from_be_bytes([a, b, c, d]));
        Some(EndTxnMarker { result, coordinator_epoch })
    }
}

fn skip_varint(bytes: &[u8]) -> Option<&[u8]> {
    let last = bytes.iter().position(|byte| byte & 0x80 == 0)?;
    Some(&bytes[last + 1..])
}

/// An aborted transaction in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    /// The transaction's producer.
    pub producer_id: ProducerId,
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
    /// The offset of the abort marker.
    pub marker_offset: Offset,
    /// Every transaction with a later marker starts at or after this offset, so a search for the
    /// aborts of earlier records can stop here.
    pub last_stable_offset: Offset,
}

impl AbortedTransaction {
    /// Returns whether a reader of these offsets must know of this transaction.
    #[must_use]
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.first_offset < offsets.end && self.marker_offset >= offsets.start
    }
}

/// A file with all of a partition's aborted transactions whose markers lie in one offset range.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct AbortFile {
    /// The offset of the first abort marker.
    pub first_marker: Offset,
    /// The offset of the last abort marker.
    pub last_marker: Offset,
    /// The lowest first offset of the transactions.
    pub first_offset: Offset,
}

impl AbortFile {
    /// Returns the file for these transactions, which must be in the order of their markers.
    #[must_use]
    pub fn of(aborts: &[AbortedTransaction]) -> AbortFile {
        let first_offset = aborts.iter().map(|abort| abort.first_offset).min();
        AbortFile {
            first_offset: first_offset.expect("an aborted-transaction file must not be empty"),
            first_marker: aborts[0].marker_offset,
            last_marker: aborts[aborts.len() - 1].marker_offset,
        }
    }

    /// Returns whether one of the file's transactions may overlap these offsets.
    #[must_use]
    pub fn overlaps(&self, offsets: &Range<Offset>) -> bool {
        self.first_offset < offsets.end && self.last_marker >= offsets.start
    }
}

/// A transaction without a marker in one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenTransaction {
    /// The transaction's producer.
    pub producer: ProducerIdAndEpoch,
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
}

/// The position of a record in a coordinator's log. Positions in one log compare in write order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct CoordinatorPosition {
    /// The leader epoch in which the coordinator serves.
    pub coordinator_epoch: LeaderEpoch,
    /// The record's offset.
    pub offset: Offset,
}

/// A coordinator's request that a partition leader append a marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MarkerRequest {
    /// The partition that gets the marker.
    pub partition: TopicIdPartition,
    /// The partition's leader epoch. The leader rejects the request in any other.
    pub leader_epoch: LeaderEpoch,
    /// The producer id and epoch for the marker's batch.
    pub producer: ProducerIdAndEpoch,
    /// The transaction's outcome.
    pub result: TransactionResult,
    /// The protocol in which the transaction was ended.
    pub version: TransactionVersion,
    /// The transaction's Prepare record. The leader rejects the request if it has verified the
    /// producer at a later position: the marker would end the producer's next transaction.
    pub prepared_at: CoordinatorPosition,
}

impl MarkerRequest {
    /// Returns the result to write where the producer has the transaction `open`. It is an abort if
    /// that may be an earlier transaction, whose own marker was lost. The records below
    /// `unclean_election_offset` were written before an unclean election.
    #[must_use]
    pub fn result_for(
        &self,
        open: Option<OpenTransaction>,
        unclean_election_offset: Offset,
    ) -> TransactionResult {
        let may_be_earlier = open.is_some_and(|open| match self.version {
            // Successive transactions share an epoch, so the marker doesn't identify its own.
            TransactionVersion::V1 => {
                open.producer.epoch < self.producer.epoch
                    || open.first_offset < unclean_election_offset
            }
            TransactionVersion::V2 => {
                open.producer.epoch.0.saturating_add(1) < self.producer.epoch.0
            }
        });
        if may_be_earlier { TransactionResult::Abort } else { self.result }
    }
}

/// A partition leader's request that the coordinator confirm a transactional write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifyRequest {
    /// The producer's transactional id.
    pub transactional_id: String,
    /// The producer id and epoch of the write.
    pub producer: ProducerIdAndEpoch,
    /// The partitions that the producer writes to.
    pub partitions: Vec<TopicIdPartition>,
    /// In version 1 the coordinator only checks the partitions. In version 2 it adds them.
    pub version: TransactionVersion,
}

/// A partition leader's query whether any coordinator will end a transaction that is open there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransactionQuery {
    /// The transaction's producer.
    pub producer_id: ProducerId,
    /// The partition in which the transaction is open.
    pub partition: TopicIdPartition,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_markers_are_parsed() {
        let marker = |result| Some(EndTxnMarker { result, coordinator_epoch: LeaderEpoch(258) });
        let record = |timestamp_delta: &[u8], kind| {
            [&[32, 0], timestamp_delta, &[0, 8, 0, 0, 0, kind, 12, 0, 0, 0, 0, 1, 2, 0]].concat()
        };
        for (bytes, expected) in [
            (record(&[0], 0), marker(TransactionResult::Abort)),
            (record(&[0], 1), marker(TransactionResult::Commit)),
            (record(&[0xff, 0x83, 1], 1), marker(TransactionResult::Commit)),
            (record(&[0], 2), None),
            (record(&[0], 1)[..12].to_vec(), None),
            (Vec::new(), None),
        ] {
            assert_eq!(EndTxnMarker::parse(&bytes), expected, "{bytes:?}");
        }
    }
}
