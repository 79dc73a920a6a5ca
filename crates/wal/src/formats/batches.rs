//! Splits bytes into record batches, checks their CRCs, and builds empty batches.

use std::ops::Range;

use bytes::Bytes;
use tidelog_journal::checksum::crc32c;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    batch_header::{BATCH_CRC_START, BATCH_OVERHEAD_LEN, NO_TIMESTAMP},
};

/// The maximum number of offsets that one batch can span.
const BATCH_OFFSETS_MAX: i64 = 1 << 31;

/// Splits a chunk returned by a segment read into its batches.
pub(crate) fn batches_in(chunk: &Bytes) -> Vec<Entry> {
    let mut batches = Vec::new();
    let mut position = 0;
    while let Some(header) = chunk[position..].first_chunk::<BATCH_HEADER_LEN>() {
        let batch_header = tidelog_types::BatchHeader::decode(header);
        let end = position + batch_header.batch_bytes() as usize;
        assert!(
            end <= chunk.len(),
            "a batch ends at byte {end}, beyond the {} bytes that the log cleaner read",
            chunk.len()
        );
        batches.push(Entry {
            header: *header,
            records: chunk.slice(position + BATCH_HEADER_LEN..end),
        });
        position = end;
    }
    batches
}

/// Returns empty batches that span the offsets in `lost`.
pub(crate) fn empty_batches(lost: Range<Offset>, leader_epoch: LeaderEpoch) -> Vec<Entry> {
    let (mut batches, mut next) = (Vec::new(), lost.start);
    while next < lost.end {
        let offsets = (lost.end.0 - next.0).min(BATCH_OFFSETS_MAX);
        batches.push(empty_batch(next, (offsets - 1) as i32, leader_epoch));
        next = next.plus(offsets);
    }
    batches
}

/// Returns a batch without records that spans these offsets.
pub(crate) fn empty_batch(
    base_offset: Offset,
    last_offset_delta: i32,
    leader_epoch: LeaderEpoch,
) -> Entry {
    let mut header = BatchHeader {
        base_offset,
        length: (BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN) as i32,
        leader_epoch,
        magic: 2,
        crc: 0,
        attributes: 0,
        last_offset_delta,
        base_timestamp: NO_TIMESTAMP,
        max_timestamp: NO_TIMESTAMP,
        producer_id: ProducerId::NONE,
        producer_epoch: ProducerEpoch::NONE,
        base_sequence: -1,
        records_count: 0,
    };
    header.crc = crc32c(&[&header.encode()[BATCH_CRC_START..]]);
    Entry { header: header.encode(), records: Bytes::new() }
}

/// Returns whether a batch's bytes match its CRC.
pub(crate) fn has_valid_crc(batch: &[u8], batch_header: &BatchHeader) -> bool {
    crc32c(&[&batch[BATCH_CRC_START..]]) == batch_header.crc
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_batches_span_exactly_the_lost_offsets() {
        let max = BATCH_OFFSETS_MAX;
        for (start, end, expected) in [
            (5, 5, vec![]),
            (5, 6, vec![(5, 6)]),
            (7, 2 * max, vec![(7, max + 7), (max + 7, 2 * max)]),
        ] {
            let batches = empty_batches(Offset(start)..Offset(end), LeaderEpoch(3));
            let offsets = |batch: &Entry| {
                (batch.batch_header().base_offset.0, batch.batch_header().next_offset().0)
            };
            assert_eq!(batches.iter().map(offsets).collect::<Vec<_>>(), expected);
            assert!(
                batches.iter().all(|batch| has_valid_crc(&batch.header, &batch.batch_header()))
            );
        }
    }
}
