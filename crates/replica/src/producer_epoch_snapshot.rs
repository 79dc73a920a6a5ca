//! The encoding of a partition snapshot, which stores producer state, transactions and leader
//! epochs in a checkpoint.

use bytes::{BufMut, Bytes, BytesMut};
use tidelog_types::{
    LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    transaction_messages::{AbortFile, AbortedTransaction, OpenTransaction, ProducerIdAndEpoch},
};

use crate::{
    bytes_reader::BytesReader,
    error::SnapshotError,
    leader_epoch_cache::{EpochStart, LeaderEpochCache},
    producer_state::{BatchMetadata, MarkerMetadata, ProducerEntry, ProducerState},
    transactions::{EndedTransaction, Transactions},
};

/// `TLps`: the first four bytes of a partition snapshot.
const MAGIC: u32 = 0x544c_7073;
/// The version of a partition that has never had a transaction. No release accepts [`VERSION`] for
/// such a partition.
const PLAIN_VERSION: u16 = 1;
/// The version with transactions, and the newest one read.
const VERSION: u16 = 2;
/// Magic, version and CRC.
const HEADER_LEN: usize = 10;

/// The partition state that would otherwise have to be rebuilt by reading the whole log.
///
/// All numbers are big-endian:
///
/// | bytes | what |
/// |---|---|
/// | 4 | magic `TLps` |
/// | 2 | version, 1 or 2 |
/// | 4 | CRC-32C of all following bytes |
/// | 4 | number of leader epochs, then each: epoch (4), start offset (8) |
/// | 4 | number of producers, then each: |
/// | 8, 2, 8, 1 | producer id, epoch, last write in ms, number of batches, then each: |
/// | 4, 4, 8, 8 | base sequence, last offset delta, base offset, timestamp |
///
/// In version 2, each producer ends with the number of its last markers (1), which is 0 or 1, and
/// that marker's coordinator epoch (4), offset (8) and timestamp (8). After the producers follow:
///
/// | bytes | what |
/// |---|---|
/// | 8 | offset after the last transactional batch or marker |
/// | 4 | number of open transactions, then each: producer id (8), epoch (2), first offset (8) |
/// | 4 | number of ended transactions, then each: first offset (8), marker offset (8) |
/// | 4 | number of aborts, then each: |
/// | 8, 8, 8, 8 | producer id, first offset, marker offset, last stable offset |
/// | 4 | number of files with older aborts, then each: |
/// | 8, 8, 8 | first marker offset, last marker offset, lowest first offset |
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartitionSnapshot {
    /// Idempotent producers.
    pub producers: ProducerState,
    /// Leader epochs.
    pub leader_epochs: LeaderEpochCache,
    /// Open, ended and aborted transactions.
    pub transactions: Transactions,
}

impl PartitionSnapshot {
    /// Encodes the snapshot.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        encode(&self.producers, &self.leader_epochs, &self.transactions)
    }

    /// Decodes the output of [`encode`].
    ///
    /// # Errors
    /// If the bytes are corrupt, truncated, or written by a later release.
    pub fn decode(bytes: &[u8]) -> Result<PartitionSnapshot, SnapshotError> {
        let mut reader = BytesReader::new(bytes);
        let version = check_header(&mut reader)?;
        let leader_epochs = decode_leader_epochs(&mut reader)?;
        let mut producers = decode_producers(&mut reader, version)?;
        let transactions = match version {
            PLAIN_VERSION => Transactions::default(),
            _ => decode_transactions(&mut reader)?,
        };
        producers.pin(&transactions);
        if !reader.rest().is_empty() {
            return Err(SnapshotError::Malformed { what: "bytes follow the last field" });
        }
        Ok(PartitionSnapshot { producers, leader_epochs, transactions })
    }
}

/// Encodes a snapshot from borrowed state.
#[must_use]
pub fn encode(
    producers: &ProducerState,
    leader_epochs: &LeaderEpochCache,
    transactions: &Transactions,
) -> Bytes {
    let version = if transactions.end_offset() == Offset::ZERO { PLAIN_VERSION } else { VERSION };
    let mut body = encode_body(producers, leader_epochs, version);
    if version > PLAIN_VERSION {
        encode_transactions(&mut body, transactions);
    }
    let mut bytes = BytesMut::with_capacity(HEADER_LEN + body.len());
    bytes.put_u32(MAGIC);
    bytes.put_u16(version);
    bytes.put_u32(crc32c(&body));
    bytes.put(body);
    bytes.freeze()
}

fn encode_body(
    producers: &ProducerState,
    leader_epochs: &LeaderEpochCache,
    version: u16,
) -> BytesMut {
    let mut body = BytesMut::with_capacity(64 + 160 * producers.len());
    body.put_u32(leader_epochs.entries().len() as u32);
    for entry in leader_epochs.entries() {
        body.put_i32(entry.leader_epoch.0);
        body.put_i64(entry.start_offset.0);
    }
    body.put_u32(producers.len() as u32);
    for (producer_id, producer) in producers.producers() {
        body.put_i64(producer_id.0);
        body.put_i16(producer.epoch.0);
        body.put_i64(producer.last_write_ms);
        body.put_u8(producer.batches().len() as u8);
        for batch in producer.batches() {
            body.put_i32(batch.base_sequence);
            body.put_i32(batch.last_offset_delta);
            body.put_i64(batch.base_offset.0);
            body.put_i64(batch.timestamp);
        }
        if version > PLAIN_VERSION {
            body.put_u8(u8::from(producer.last_marker.is_some()));
            if let Some(marker) = producer.last_marker {
                body.put_i32(marker.coordinator_epoch.0);
                body.put_i64(marker.offset.0);
                body.put_i64(marker.timestamp);
            }
        }
    }
    body
}

fn encode_transactions(body: &mut BytesMut, transactions: &Transactions) {
    body.put_i64(transactions.end_offset().0);
    body.put_u32(transactions.open().len() as u32);
    for open in transactions.open() {
        body.put_i64(open.producer.id.0);
        body.put_i16(open.producer.epoch.0);
        body.put_i64(open.first_offset.0);
    }
    body.put_u32(transactions.ended().len() as u32);
    for ended in transactions.ended() {
        body.put_i64(ended.first_offset.0);
        body.put_i64(ended.marker_offset.0);
    }
    body.put_u32(transactions.aborts().len() as u32);
    for abort in transactions.aborts() {
        body.put_i64(abort.producer_id.0);
        body.put_i64(abort.first_offset.0);
        body.put_i64(abort.marker_offset.0);
        body.put_i64(abort.last_stable_offset.0);
    }
    body.put_u32(transactions.abort_files().len() as u32);
    for file in transactions.abort_files() {
        body.put_i64(file.first_marker.0);
        body.put_i64(file.last_marker.0);
        body.put_i64(file.first_offset.0);
    }
}

/// Validates the header, and returns the version.
fn check_header(reader: &mut BytesReader<'_>) -> Result<u16, SnapshotError> {
    let magic = reader.u32()?;
    if magic != MAGIC {
        return Err(SnapshotError::WrongMagic { found: magic });
    }
    let version = reader.u16()?;
    if version == 0 || version > VERSION {
        return Err(SnapshotError::UnknownVersion { found: version, newest: VERSION });
    }
    let (found, computed) = (reader.u32()?, crc32c(reader.rest()));
    if found != computed {
        return Err(SnapshotError::WrongChecksum { found, computed });
    }
    Ok(version)
}

fn decode_leader_epochs(reader: &mut BytesReader<'_>) -> Result<LeaderEpochCache, SnapshotError> {
    let entries = reader.list(|reader| {
        let leader_epoch = LeaderEpoch(reader.i32()?);
        Ok(EpochStart { leader_epoch, start_offset: Offset(reader.i64()?) })
    })?;
    let what = "leader epochs do not increase";
    LeaderEpochCache::from_entries(entries).ok_or(SnapshotError::Malformed { what })
}

fn decode_producers(
    reader: &mut BytesReader<'_>,
    version: u16,
) -> Result<ProducerState, SnapshotError> {
    let mut producers = ProducerState::default();
    for _ in 0..reader.u32()? {
        let producer_id = ProducerId(reader.i64()?);
        let mut producer = decode_producer(reader)?;
        if version > PLAIN_VERSION && reader.u8()? > 0 {
            producer.last_marker = Some(MarkerMetadata {
                coordinator_epoch: LeaderEpoch(reader.i32()?),
                offset: Offset(reader.i64()?),
                timestamp: reader.i64()?,
            });
        }
        if producer_id.0 < 0 || !producers.restore(producer_id, producer) {
            return Err(SnapshotError::Malformed { what: "a producer id is negative or repeated" });
        }
    }
    Ok(producers)
}

fn decode_producer(reader: &mut BytesReader<'_>) -> Result<ProducerEntry, SnapshotError> {
    let (epoch, last_write_ms) = (ProducerEpoch(reader.i16()?), reader.i64()?);
    let mut batches = Vec::new();
    for _ in 0..reader.u8()? {
        batches.push(BatchMetadata {
            base_sequence: reader.i32()?,
            last_offset_delta: reader.i32()?,
            base_offset: Offset(reader.i64()?),
            timestamp: reader.i64()?,
        });
    }
    let what = "a producer's batches are out of order";
    ProducerEntry::from_parts(epoch, last_write_ms, &batches)
        .ok_or(SnapshotError::Malformed { what })
}

fn decode_transactions(reader: &mut BytesReader<'_>) -> Result<Transactions, SnapshotError> {
    let end_offset = Offset(reader.i64()?);
    let open = reader.list(|reader| {
        let (id, epoch) = (ProducerId(reader.i64()?), ProducerEpoch(reader.i16()?));
        let producer = ProducerIdAndEpoch { id, epoch };
        Ok(OpenTransaction { producer, first_offset: Offset(reader.i64()?) })
    })?;
    let ended = reader.list(|reader| {
        let first_offset = Offset(reader.i64()?);
        Ok(EndedTransaction { first_offset, marker_offset: Offset(reader.i64()?) })
    })?;
    let aborts = reader.list(|reader| {
        Ok(AbortedTransaction {
            producer_id: ProducerId(reader.i64()?),
            first_offset: Offset(reader.i64()?),
            marker_offset: Offset(reader.i64()?),
            last_stable_offset: Offset(reader.i64()?),
        })
    })?;
    let abort_files = reader.list(|reader| {
        Ok(AbortFile {
            first_marker: Offset(reader.i64()?),
            last_marker: Offset(reader.i64()?),
            first_offset: Offset(reader.i64()?),
        })
    })?;
    let what = "transactions are repeated or out of order";
    Transactions::from_parts(end_offset, &open, ended, aborts, abort_files)
        .ok_or(SnapshotError::Malformed { what })
}

fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, bytes) as u32
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::producer_state::tests::batch;

    fn snapshot() -> PartitionSnapshot {
        let mut snapshot = PartitionSnapshot::default();
        snapshot.leader_epochs.assign(LeaderEpoch(3), Offset(0));
        snapshot.leader_epochs.assign(LeaderEpoch(5), Offset(4));
        for n in 0..7 {
            let sent = batch(9 + i64::from(n % 2), 1, n / 2, 1, i64::from(n));
            snapshot.producers.replay(&sent, None, 1_000_000);
        }
        snapshot
    }

    #[test]
    fn any_corruption_is_detected() {
        let bytes = snapshot().encode().to_vec();
        assert_eq!(PartitionSnapshot::decode(&bytes), Ok(snapshot()));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(PartitionSnapshot::decode(&damaged).is_err(), "bit {bit}");
        }
        for end in 0..bytes.len() {
            assert!(PartitionSnapshot::decode(&bytes[..end]).is_err(), "{end} bytes");
        }
    }

    #[test]
    fn the_encoding_matches_the_documented_layout() {
        let mut snapshot = PartitionSnapshot::default();
        snapshot.leader_epochs.assign(LeaderEpoch(2), Offset(1));
        snapshot.producers.replay(&batch(258, 1, 3, 4, 5), None, 6);
        let body = [
            &[0, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1][..], // one epoch: 2 from 1
            &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 1, 2, 0, 1],           // one producer: 258, epoch 1
            &[0, 0, 0, 0, 0, 0, 0, 6, 1],                          // last write at 6, one batch
            &[0, 0, 0, 3, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0, 5],     // sequence 3, delta 3, offset 5
            &[0, 0, 0, 0, 0, 0, 0x03, 0xed],                       // timestamp 1005
        ]
        .concat();
        let bytes = snapshot.encode();
        assert_eq!(&bytes[..6], b"TLps\x00\x01");
        assert_eq!(&bytes[6..10], crc32c(&body).to_be_bytes());
        assert_eq!(&bytes[10..], body);
    }

    /// Wraps an arbitrary body in a valid snapshot header.
    fn framed(version: u16, body: &[u8]) -> Vec<u8> {
        let crc = crc32c(body).to_be_bytes();
        [&MAGIC.to_be_bytes()[..], &version.to_be_bytes(), &crc, body].concat()
    }

    #[test]
    fn inconsistent_snapshots_are_rejected() {
        let two_epochs = |first: i32, second: i32| {
            let epoch =
                |epoch: i32, start: i64| [&epoch.to_be_bytes()[..], &start.to_be_bytes()].concat();
            [vec![0, 0, 0, 2], epoch(first, 0), epoch(second, 5), vec![0; 4]].concat()
        };
        let malformed = |what| SnapshotError::Malformed { what };
        for (bytes, error) in [
            (framed(3, &[]), SnapshotError::UnknownVersion { found: 3, newest: 2 }),
            (framed(1, &[]), SnapshotError::Truncated { bytes: 10 }),
            (framed(1, &[0xff; 4]), SnapshotError::Truncated { bytes: 14 }),
            (framed(1, &two_epochs(3, 3)), malformed("leader epochs do not increase")),
            (framed(1, &two_epochs(-1, 3)), malformed("leader epochs do not increase")),
            (framed(1, &[0; 9]), malformed("bytes follow the last field")),
            (vec![0; 40], SnapshotError::WrongMagic { found: 0 }),
        ] {
            assert_eq!(PartitionSnapshot::decode(&bytes), Err(error));
        }
    }

    proptest! {
        #[test]
        fn decoding_an_arbitrary_body_never_panics(version in 1..=VERSION, body: Vec<u8>) {
            let _ = PartitionSnapshot::decode(&framed(version, &body));
        }

        #[test]
        fn a_snapshot_plus_later_batches_equals_a_full_replay(
            ids in prop::collection::vec(0..4_i64, 1..40), split: prop::sample::Index,
        ) {
            let mut sequences = [0; 4];
            let batches: Vec<_> = (0..).zip(&ids).map(|(offset, id)| {
                let sequence = &mut sequences[*id as usize];
                *sequence += 1;
                batch(*id, 0, *sequence - 1, 1, offset)
            }).collect();
            let split = split.index(batches.len());
            let mut whole = ProducerState::default();
            let mut part = PartitionSnapshot::default();
            batches.iter().for_each(|batch| whole.replay(batch, None, 5));
            batches[..split].iter().for_each(|batch| part.producers.replay(batch, None, 5));
            let mut restored = PartitionSnapshot::decode(&part.encode()).unwrap();
            batches[split..].iter().for_each(|batch| restored.producers.replay(batch, None, 5));
            let whole = PartitionSnapshot { producers: whole, ..PartitionSnapshot::default() };
            prop_assert_eq!(restored.encode(), whole.encode());
        }
    }
}
