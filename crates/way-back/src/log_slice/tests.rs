//! Builds logs from short descriptions, and copies and compares them.

use tidelog_protocol::batch::{builder::marker_batch, compaction_rewrite::rewrite};
use tidelog_types::{
    LeaderEpoch, ProducerEpoch,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch, TransactionResult},
};

use super::*;

const ABORTING: ProducerId = ProducerId(7);
const FOREIGN: ProducerId = ProducerId(8);

fn at(offset: i64, mut entry: Entry) -> Entry {
    entry.assign_offset_and_epoch(Offset(offset), LeaderEpoch(0));
    entry
}

/// Each record's value and timestamp name the offset at which it belongs.
fn batch(offsets: Range<i64>, producer: ProducerId) -> Entry {
    let mut batch = BatchBuilder::new(0).compressed(Compression::Lz4);
    batch = batch.producer(producer, ProducerEpoch(0), 0);
    if producer == ABORTING {
        batch = batch.transactional();
    }
    for offset in offsets.clone() {
        let value = format!("{offset:100}");
        batch.push_with_headers(offset * 1000, None, Some(value.as_bytes()), &[("h", None)]);
    }
    at(offsets.start, batch.entry())
}

fn plain(offsets: Range<i64>) -> Entry {
    batch(offsets, PRODUCER_ID)
}

fn compacted(offsets: Range<i64>, kept: &[i32]) -> Entry {
    let entry = plain(offsets);
    let mut spans = Vec::new();
    let bytes = scan_records(&entry, 1 << 20, |span| spans.push(span)).unwrap();
    spans.retain(|span| kept.contains(&span.offset_delta));
    rewrite(&entry, &bytes, spans, Some(999_999))
}

fn marker(offset: i64) -> Entry {
    let producer = ProducerIdAndEpoch { id: ABORTING, epoch: ProducerEpoch(0) };
    let marker =
        EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch: Default::default() };
    at(offset, marker_batch(producer, marker, 0))
}

fn slice(from: i64, entries: &[Entry]) -> LogSlice {
    let bytes =
        Vec::from_iter(entries.iter().flat_map(|it| [&it.header[..], &it.records].concat()));
    LogSlice::from_response(Offset(from), &bytes, &[(ABORTING, Offset::ZERO)]).unwrap()
}

fn history(cut_over: i64, is_unverified: bool) -> History {
    History { cut_over: Offset(cut_over), is_unverified }
}

/// Returns the offsets of each batch that a copy writes, after it has compared that copy.
fn copy(from: i64, entries: &[Entry], bytes_max: usize) -> Vec<Range<i64>> {
    let mut source = slice(from, entries);
    let end = source.offsets().end;
    let mut written = Vec::new();
    let mut batches = Vec::new();
    while !source.is_empty() {
        let offset = source.offsets().start.0;
        match source.take_batch(bytes_max).unwrap() {
            Some(entry) => {
                batches.push(offset..source.offsets().start.0);
                written.push(at(offset, entry));
            }
            None => {
                source.take_unused(1);
                written.push(marker(offset));
            }
        }
    }
    let copy = slice(from, &written);
    assert_eq!(copy.offsets().end, end);
    assert_eq!(first_difference(slice(from, entries), copy, end, history(0, true)), Ok(None));
    batches
}

#[test]
fn a_copy_has_each_committed_record_at_its_offset() {
    let log = [
        plain(0..3),
        plain(3..5),
        batch(5..7, ABORTING),
        marker(7),
        compacted(8..14, &[0, 1, 4]),
        plain(20..22),
        compacted(22..24, &[0]),
    ];
    assert_eq!(copy(0, &log, usize::MAX), [0..5, 8..10, 12..13, 20..23]);
    assert_eq!(copy(2, &log[..4], usize::MAX), Vec::from_iter(Some(2..5)));
    assert_eq!(copy(9, &log[4..], usize::MAX), [9..10, 12..13, 20..23]);
}

#[test]
fn a_batch_is_split_down_to_single_records_if_it_is_too_large() {
    assert_eq!(copy(0, &[plain(0..3)], 70), [0..1, 1..2, 2..3]);
    assert_eq!(copy(0, &[plain(0..3), plain(3..4)], 320), [0..2, 2..4]);
}

#[test]
fn a_single_batch_is_not_compressed_again() {
    let entry = plain(0..3);
    let taken = slice(0, std::slice::from_ref(&entry)).take_batch(usize::MAX).unwrap().unwrap();
    assert_eq!(taken.header, entry.header);
}

#[test]
fn only_compaction_counts_as_removed_records() {
    for (log, expected) in [
        (vec![plain(0..2), batch(2..3, ABORTING), marker(3)], false),
        (vec![plain(0..2), plain(3..4)], true),
        (vec![compacted(0..2, &[1])], true),
    ] {
        assert_eq!(slice(0, &log).has_removed_records(), expected);
    }
}

#[test]
fn a_damaged_batch_is_not_copied() {
    let entry = plain(4..6);
    let mut bytes = [&entry.header[..], &entry.records].concat();
    *bytes.last_mut().unwrap() ^= 1;
    assert_eq!(LogSlice::from_response(Offset(4), &bytes, &[]).unwrap_err().offset, Offset(4));
}

#[test]
fn a_comparison_tolerates_compaction_and_nothing_else() {
    use DifferenceKind::{ForeignRecord, MissingRecord, ShiftedRecord};
    let foreign = |offset| at(offset, batch(50..51, FOREIGN));
    for (own, kafka, expected) in [
        (vec![plain(0..4)], vec![compacted(0..4, &[3])], None),
        (vec![compacted(0..4, &[3])], vec![plain(0..4)], None),
        // Kafka's own records are below the cut-over offset, which is 2.
        (vec![plain(3..4)], vec![foreign(1), plain(3..4)], None),
        (vec![plain(3..4)], vec![foreign(2), plain(3..4)], Some((2, ForeignRecord))),
        (vec![plain(0..4)], vec![plain(0..3), foreign(3)], Some((3, ForeignRecord))),
        (vec![plain(0..3), marker(3)], vec![plain(0..3), foreign(3)], Some((3, ForeignRecord))),
        (vec![plain(0..4)], vec![plain(0..3), marker(3)], Some((3, MissingRecord))),
        (vec![plain(0..4)], vec![plain(0..2), at(2, plain(0..2))], Some((2, ShiftedRecord))),
    ] {
        let found =
            first_difference(slice(0, &own), slice(0, &kafka), Offset(4), history(2, false));
        let expected = expected.map(|(offset, kind)| Difference { offset: Offset(offset), kind });
        assert_eq!(found, Ok(expected));
    }
}

#[test]
fn a_record_that_kafka_has_deleted_counts_as_equal_only_in_a_verified_partition() {
    for (is_unverified, expected) in [(false, None), (true, Some(DifferenceKind::MissingRecord))] {
        let trimmed = LogSlice::without_records(Offset(0)..Offset(2));
        let history = history(0, is_unverified);
        let found = first_difference(slice(0, &[plain(0..2)]), trimmed, Offset(2), history);
        assert_eq!(found.unwrap().map(|difference| difference.kind), expected);
    }
}
