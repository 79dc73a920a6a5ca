//! Tests of the passes that time alone starts: for `max.compaction.lag.ms`, and for tombstones.

use super::{
    edge_cases::{run_cleaner, write},
    *,
};

const LAG_MS: i64 = 5000;

#[test]
fn late_records_start_one_pass_in_each_lag() {
    let mut world = World { max_lag_ms: LAG_MS, ..World::new(3) };
    world.open().unwrap();
    let passes = [0, 1, 2000, LAG_MS - 1, LAG_MS, LAG_MS + 1].map(|later_ms| {
        write(&mut world, 0);
        run_cleaner(&mut world, 10 * LAG_MS + later_ms);
        world.passes()
    });
    assert_eq!(passes, [1, 1, 1, 1, 2, 2]);
}

#[test]
fn a_record_without_a_date_or_with_a_future_one_does_not_stop_the_lag() {
    for timestamp_ms in [-1, 1000 * LAG_MS] {
        let mut world = World { max_lag_ms: LAG_MS, ..World::new(3) };
        world.open().unwrap();
        write(&mut world, timestamp_ms);
        run_cleaner(&mut world, 10 * LAG_MS);
        assert_eq!(world.passes(), 1, "{timestamp_ms}");
    }
}

/// Returns a quiet log in which a pass at `2 * LAG_MS` has left only this record.
fn compacted_log(has_value: bool) -> World {
    let mut world = World { max_lag_ms: LAG_MS, ..World::new(4) };
    world.open().unwrap();
    write(&mut world, 0);
    let mut record = [7; RECORD_BYTES];
    record[..6].copy_from_slice(&[0, 0, 0, 0, 1, has_value.into()]);
    world.append_as_is(with_records(Offset(1), 1, record.to_vec()));
    run_cleaner(&mut world, 2 * LAG_MS);
    assert_eq!((world.passes(), record_count(&mut world)), (1, 1));
    world
}

fn record_count(world: &mut World) -> i32 {
    world.read().iter().map(|entry| entry.batch_header().records_count).sum()
}

fn restart(world: &mut World, now_ms: i64) {
    world.node = None;
    world.mem.kill();
    world.open().unwrap();
    run_cleaner(world, now_ms);
}

#[test]
fn a_quiet_log_loses_its_tombstone_at_the_horizon_also_after_a_restart() {
    for restarts in [false, true] {
        let mut world = compacted_log(false);
        if restarts {
            restart(&mut world, 2 * LAG_MS);
        }
        let counts = [DELETE_RETENTION_MS - 1, DELETE_RETENTION_MS].map(|later_ms| {
            run_cleaner(&mut world, 2 * LAG_MS + later_ms);
            record_count(&mut world)
        });
        assert_eq!(counts, [1, 0], "{restarts}");
        let passes = world.passes();
        run_cleaner(&mut world, 100 * LAG_MS);
        assert_eq!(world.passes(), passes, "nothing is left to do");
    }
}

#[test]
fn a_tombstone_that_a_replica_lacks_starts_no_pass() {
    let mut world = compacted_log(false);
    let partition = Arc::clone(&world.node.as_ref().unwrap().2);
    let absent =
        ReplicaProgress { replicated_below: Offset(1), ..ReplicaProgress::NO_OTHER_REPLICAS };
    *lock(&partition.replicas) = Some(absent);
    run_cleaner(&mut world, 100 * LAG_MS);
    assert_eq!((world.passes(), record_count(&mut world)), (1, 1));
    *lock(&partition.replicas) = None;
    run_cleaner(&mut world, 100 * LAG_MS);
    assert_eq!((world.passes(), record_count(&mut world)), (2, 0));
}

#[test]
fn after_a_restart_a_log_without_tombstones_is_read_once_and_not_written() {
    let mut world = compacted_log(true);
    restart(&mut world, 2 * LAG_MS);
    let read_bytes = [3, 4].map(|lags| {
        run_cleaner(&mut world, lags * LAG_MS);
        metrics_of(&world).cleaner_read_bytes.get()
    });
    assert!(read_bytes[0] > 0 && read_bytes[0] == read_bytes[1], "{read_bytes:?}");
    assert_eq!(metrics_of(&world).cleaner_written_bytes.get(), 0);
}
