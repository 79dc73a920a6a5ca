//! Tests that tombstones are retained for lagging replicas, and that a log tracks the offset below
//! which tombstones may be missing.

use super::*;

const WEEK_MS: i64 = 7 * 86_400_000;
/// The offset of the only tombstone.
const TOMBSTONE: i64 = 1;

/// Returns a log whose tombstone is past its delete horizon but has not reached one replica.
fn waiting_world() -> World {
    let mut world = World::new(1);
    world.open().unwrap();
    let replicas = ReplicaProgress {
        replicated_below: Offset(TOMBSTONE),
        ..ReplicaProgress::NO_OTHER_REPLICAS
    };
    *lock(&world.node.as_ref().unwrap().2.replicas) = Some(replicas);
    write(&mut world, 0, true);
    write(&mut world, 0, false);
    assert!(has_tombstone_after(&mut world, 0));
    assert!(has_tombstone_after(&mut world, DELETE_RETENTION_MS));
    world
}

fn write(world: &mut World, key: u8, has_value: bool) {
    let mut record = [0; RECORD_BYTES];
    record[4..6].copy_from_slice(&[key, u8::from(has_value)]);
    let end = world.node.as_ref().unwrap().1.log_end_offset();
    world.append_as_is(with_records(end, 1, record.to_vec()));
}

/// Advances time by `later_ms`, runs a compaction pass, and returns whether the tombstone still
/// exists.
fn has_tombstone_after(world: &mut World, later_ms: i64) -> bool {
    world.now_ms += later_ms;
    (0..30).for_each(|_| write(world, 1, true));
    let passes = world.passes();
    world.compact().unwrap();
    assert!(world.passes() > passes, "the log was dirty");
    let mut batches = world.read().into_iter().map(|entry| entry.batch_header());
    batches.any(|batch| batch.base_offset == Offset(TOMBSTONE) && batch.records_count == 1)
}

fn removed_below(world: &World) -> i64 {
    world.node.as_ref().unwrap().1.tombstones_removed_below().0
}

fn waited_seconds(world: &mut World) -> i64 {
    world.compact().unwrap();
    metrics_of(world).cleaner_tombstone_wait.get()
}

#[test]
fn a_tombstone_stays_until_every_replica_has_it() {
    let mut world = waiting_world();
    assert!(has_tombstone_after(&mut world, 5_000));
    assert_eq!((removed_below(&world), waited_seconds(&mut world)), (0, 5));
    *lock(&world.node.as_ref().unwrap().2.replicas) = None;
    assert_eq!(waited_seconds(&mut world), 0);
    assert!(!has_tombstone_after(&mut world, 0));
}

#[test]
fn a_dead_replica_holds_a_tombstone_for_a_week_and_its_offset_survives_a_crash() {
    let mut world = waiting_world();
    assert!(has_tombstone_after(&mut world, WEEK_MS - 1));
    assert!(!has_tombstone_after(&mut world, 1));
    assert_eq!((removed_below(&world), waited_seconds(&mut world)), (TOMBSTONE + 1, 0));
    // The second start reads the checkpoint that recovery wrote.
    world.crash().unwrap();
    world.crash().unwrap();
    assert_eq!(removed_below(&world), TOMBSTONE + 1);
}

#[test]
fn a_follower_of_a_compacted_log_may_lack_tombstones_until_it_truncates() {
    let mut world = World::new(2);
    world.open().unwrap();
    // Columns: base offset, offset count, record count, expected `tombstones_removed_below`.
    for (base, offsets, records, expected) in
        [(0, 2, 2, 0), (5, 2, 2, 5), (7, 3, 1, 10), (10, 1, 1, 10)]
    {
        let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
        let header = with_records(Offset(base), offsets, Vec::new()).batch_header();
        let entry = build_entry(header, vec![0; records * RECORD_BYTES]);
        let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
        log.append_as_follower(vec![entry], &mut reservation).unwrap();
        drop(reservation);
        node.write().unwrap();
        world.crash().unwrap();
        assert_eq!(removed_below(&world), expected, "after the batch at {base}");
    }
    let log = &world.node.as_ref().unwrap().1;
    log.truncate(EPOCH, Offset(7)).unwrap();
    assert_eq!(removed_below(&world), 7);
    log.reset(EPOCH, Offset::ZERO).unwrap();
    assert_eq!(removed_below(&world), 0);
}
