//! Tests where a backup finds a partition's records, and which objects it keeps from the sweep.

use bytes::Bytes;
use tidelog_remote::{
    log_copy::{LogAtCut, LogCopy, Piece},
    pack::{self, PackBuilder},
    restore_point::{PartitionBackup, RestorePoint, TopicBackup, decode_changes, encode_changes},
    sweep,
};
use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition, Uuid,
    backup::PackRange,
    remote_log::{RemoteLog, SweepEpoch},
};

use crate::examples::{damaged, id};

/// Returns a copy of the offsets 5 to 19, in two pieces of 50 bytes.
fn copy_in(pack: u64) -> LogCopy {
    let range = PackRange { pack: id(pack), bytes: 50, ..PackRange::default() };
    let pieces = [10, 20].map(|end| Piece { end: Offset(end), range, is_shared: false }).to_vec();
    LogCopy { start: Offset(5), end: Offset(20), began_ms: 7, pieces, ..LogCopy::default() }
}

#[test]
fn a_copy_starts_where_the_remote_log_ends() {
    let start = Offset(5);
    let remote = Some(RemoteLog { start, records: None });
    let log = LogAtCut { remote, start, cut: Offset(30) };
    let tombstones_removed_below = Offset(3);
    let empty =
        LogCopy { remote, start, end: start, tombstones_removed_below, ..LogCopy::default() };
    assert_eq!(LogCopy::begin(&log, tombstones_removed_below), empty);
    let continued = copy_in(1).continued(&log, LeaderEpoch::default());
    assert_eq!(continued, Some(LogCopy { remote, ..copy_in(1) }));
}

#[test]
fn a_restore_continues_with_the_piece_that_has_its_next_offset() {
    let copy = copy_in(1);
    let all = [Offset(5)..Offset(10), Offset(10)..Offset(20)];
    for (from, skipped) in [(9, 0), (10, 1), (20, 2)] {
        let offsets = copy.pieces_from(Offset(from)).iter().map(|it| copy.offsets_of(it));
        assert_eq!(Vec::from_iter(offsets), all[skipped..]);
    }
}

#[test]
fn a_copy_is_outdated_if_it_is_twice_the_log_or_keeps_compacted_values_too_long() {
    for (local_bytes, began_before_ms, expected) in
        [(45, 0, false), (44, 0, true), (99, 7, false), (99, 8, true), (100, 8, false)]
    {
        let is_outdated = copy_in(1).is_outdated(local_bytes, 10, began_before_ms);
        assert_eq!(is_outdated, expected, "{local_bytes} bytes, {began_before_ms} ms");
    }
}

#[test]
fn each_range_of_a_pack_reads_back_and_no_damage_goes_unnoticed() {
    let mut builder = PackBuilder::new(id(1));
    let added = [["a", "bc"], ["de", "fg"]];
    let ranges = added.map(|blocks| builder.add(blocks.map(Bytes::from).to_vec()));
    assert_eq!(builder.bytes(), 7);
    let object = builder.finish().1.concat();
    for (range, blocks) in ranges.iter().zip(added) {
        let bytes = &object[range.position as usize..][..range.bytes as usize];
        assert_eq!((bytes, pack::verify(range, bytes)), (blocks.concat().as_bytes(), Ok(())));
        assert!(damaged(bytes).all(|bytes| pack::verify(range, &bytes).is_err()));
    }
}

#[test]
fn a_restore_point_finds_its_partitions_and_needs_the_packs_of_unfinished_copies_too() {
    let unfinished = Some(Box::new(copy_in(2)));
    let backup = PartitionBackup { copy: copy_in(1), failure: None, unfinished };
    let partitions = vec![PartitionBackup::default(), backup.clone()];
    let topic = TopicBackup { name: "t".into(), partitions, ..TopicBackup::default() };
    let second = TopicIdPartition { topic_id: Uuid([1; 16]), partition: 1 };
    let topics = [(second.topic_id, topic.clone())].into();
    let point = RestorePoint { topics, ..RestorePoint::default() };
    assert_eq!(point.packs(), [id(1), id(2)].into());
    assert_eq!(["t", "u"].map(|it| point.topic_named(it)), [Some((second.topic_id, &topic)), None]);
    assert_eq!(point.partition(second), Some(&backup));
    let changes = vec![(second, backup)];
    assert_eq!(decode_changes(&encode_changes(&changes)), Ok(changes));
}

#[test]
fn only_a_point_from_before_the_epoch_of_the_base_has_expired() {
    let expired = [2, 3, 4].map(|base| sweep::is_expired(id(1), SweepEpoch(base)));
    assert_eq!(expired, [false, false, true]);
}
