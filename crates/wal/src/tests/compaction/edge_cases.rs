//! Tests of compaction edge cases that the random histories do not target.

use tidelog_types::replication_messages::DamagedReplica;

use super::*;
use crate::{
    ReadError, common::paths::wal_dir, files::file_cache::FileCache,
    formats::checkpoint::Checkpoint, tools::data_loss_repair::StoppedLog,
};

/// A batch has more records than the offset map can hold, so the keys that its tombstones delete
/// are unknown.
#[test]
fn tombstones_whose_keys_do_not_fit_the_offset_map_are_kept() {
    let mut world = World::new(2); // the smallest offset map
    world.dedupe_bytes = 0;
    world.open().unwrap();
    for round in 0..8 {
        world.now_ms += 2 * DELETE_RETENTION_MS;
        let base = world.node.as_ref().unwrap().1.log_end_offset();
        // Odd rounds delete the key that even rounds write, using one batch with too many records.
        let (count, has_value) = if round % 2 == 1 { (500, 0) } else { (1, 1) };
        let record = |delta: i32| {
            let mut record = [7; RECORD_BYTES];
            record[..4].copy_from_slice(&delta.to_be_bytes());
            record[4..6].copy_from_slice(&[round / 2, has_value]);
            record
        };
        let entry = with_records(base, count, (0..count).flat_map(record).collect());
        world.append_as_is(entry);
        world.compact().unwrap();
    }
    assert!(world.passes() > 0, "something was compacted");
    let kept = world.read();
    let whole = kept.iter().filter(|entry| entry.batch_header().records_count == 500).count();
    assert_eq!(whole, 4, "each of the large batches is there as it was");
}

/// Otherwise a startup without a snapshot would place each epoch's start at its first surviving
/// record.
#[test]
fn the_first_batch_of_a_leader_epoch_is_kept_as_an_empty_batch() {
    const BATCHES: i64 = 40;
    let mut world = World::new(3);
    world.open().unwrap();
    for offset in 0..5 * BATCHES {
        let mut record = [7; RECORD_BYTES];
        record[..6].copy_from_slice(&[0, 0, 0, 0, 1, 1]);
        let mut entry = with_records(Offset(offset), 1, record.to_vec());
        entry.assign_offset_and_epoch(Offset(offset), LeaderEpoch((offset / BATCHES) as i32));
        world.append_as_is(entry);
        if offset % 70 == 0 {
            world.compact().unwrap();
        }
    }
    world.compact().unwrap();
    let left = world.read();
    assert!(left.len() < 50, "{} batches are left", left.len());
    let mut starts = BTreeMap::new();
    for batch_header in left.iter().map(Entry::batch_header) {
        starts.entry(batch_header.leader_epoch).or_insert(batch_header.base_offset);
    }
    let start = |epoch: i32| (LeaderEpoch(epoch), Offset(i64::from(epoch) * BATCHES));
    assert_eq!(starts, BTreeMap::from_iter((0..5).map(start)));
}

/// librdkafka gives up after ten consecutive fetch responses without a record.
#[test]
fn empty_batches_are_returned_together_with_the_following_records() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..300).for_each(|_| world.append(false).unwrap());
    world.compact().unwrap();
    let entries = world.read();
    let empty = entries.iter().take_while(|entry| entry.batch_header().records_count == 0).count();
    assert!(empty > 20, "only {empty} batches at the start hold nothing");
    let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
    let read = log.read(log.log_start_offset(), log.log_end_offset(), 1 << 20, true).unwrap();
    let ReadOutcome::Cold(read) = read else { panic!("it is on the disk") };
    let response = Arc::new(Mutex::new(None));
    let done = Arc::clone(&response);
    log.read_cold(read, Box::new(move |read| *lock(&done) = Some(read))).unwrap();
    node.steppers.reader.step();
    let chunks = lock(&response).take().unwrap().unwrap();
    assert!(chunks.iter().any(|chunk| contains_records(chunk)), "the first answer holds a record");
    let bytes: usize = chunks.iter().map(Bytes::len).sum();
    assert!(bytes <= 1 << 20, "no more than was asked for");
}

/// Deletes the indexes of compacted segments, so that they are rebuilt from log files with holes.
fn rebuild_compacted_indexes(are_holes_checkpointed: bool) -> CheckResult {
    let mut world = World::new(3);
    world.open()?;
    for _ in 0..60 {
        world.append(false).map_err(|fatal| fatal.to_string())?;
    }
    world.compact().map_err(|fatal| fatal.to_string())?;
    assert!(world.passes() > 0, "something was compacted");
    world.check(true)?;
    world.node = None;
    let seeks =
        world.mem.files().into_iter().filter(|path| path.extension().is_some_and(|e| e == "seek"));
    for index in seeks.collect::<Vec<_>>() {
        world.mem.remove_file(&index).map_err(|error| error.to_string())?;
    }
    world.mem.kill();
    if !are_holes_checkpointed {
        forget_holes(&world.mem);
    }
    world.open()?;
    world.check(false)
}

/// Resets `holes_below` in the checkpoint on disk, as if no compaction had been recorded.
fn forget_holes(mem: &MemFileSystem) {
    let (fs, dir): (Arc<dyn FileSystem>, _) = (Arc::new(mem.clone()), wal_dir(&small_config()));
    let mut checkpoint = Checkpoint::read(&fs, &dir).unwrap().unwrap();
    checkpoint.partitions.iter_mut().for_each(|(_, entry)| entry.holes_below = Offset::ZERO);
    checkpoint.write(&fs, &dir).unwrap();
}

#[test]
fn holes_recorded_in_the_checkpoint_are_not_damage() {
    rebuild_compacted_indexes(true).unwrap();
    let broken = std::panic::catch_unwind(|| rebuild_compacted_indexes(false));
    assert!(!matches!(broken, Ok(Ok(()))), "the checkpoint need not tell of holes");
}

/// Appends a one-record batch, always with the same key, and spills only when the WAL requires it.
pub(super) fn write(world: &mut World, timestamp_ms: i64) {
    let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
    let mut record = [7; RECORD_BYTES];
    record[..6].copy_from_slice(&[0, 0, 0, 0, 1, 1]);
    let entry = with_records(log.log_end_offset(), 1, record.to_vec());
    let header = BatchHeader { max_timestamp: timestamp_ms, ..entry.batch_header() };
    let entry = build_entry(header, entry.records.to_vec());
    let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
    log.append(EPOCH, vec![entry], &mut reservation).unwrap();
    while log.durable_end_offset() < log.log_end_offset() {
        node.steppers.preallocator.step().unwrap();
        while node.steppers.spill.step().unwrap() == Step::Worked {}
        node.write().unwrap();
    }
}

/// Runs one compaction scan at `now_ms`, and steps the cleaner and the spill thread until they are
/// idle.
pub(super) fn run_cleaner(world: &mut World, now_ms: i64) {
    let Some((node, _, _, cleaner)) = world.node.as_mut() else { unreachable!() };
    node.wal.run_compaction(CompactionTime::at(now_ms));
    let started = Instant::now();
    while cleaner.step().unwrap() != Step::Idle {
        while node.steppers.spill.step().unwrap() == Step::Worked {}
        assert!(started.elapsed() < Duration::from_secs(60), "it comes to no end");
    }
    while node.steppers.spill.step().unwrap() == Step::Worked {}
}

#[test]
fn compacted_batches_are_not_served_stale_from_the_tail_cache() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|n| write(&mut world, n));
    world.compact().unwrap();
    let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
    let in_memory = node.wal.shared().logs.lock()[&id(0)].state().tail.bytes();
    assert!(in_memory > 0, "what is newer stays in memory");
    assert_eq!(node.wal.shared().budget.used(), (0, in_memory), "all of it is accounted for");
    let read = read_all(node, log, Offset(0));
    let on_disk = world.read().into_iter().map(|entry| [&entry.header, &*entry.records].concat());
    assert!(read == on_disk.collect::<Vec<_>>().concat(), "it is read as it is on the disk");
}

#[test]
fn a_record_past_max_compaction_lag_is_compacted_without_another_append() {
    let mut world = World { max_lag_ms: 5000, ..World::new(3) };
    world.open().unwrap();
    for (written_ms, is_spilled, restarts) in
        [(0, false, false), (20_000, true, false), (40_000, false, true), (60_000, true, true)]
    {
        (0..3).for_each(|_| write(&mut world, written_ms));
        if is_spilled {
            world.node.as_mut().unwrap().0.spill().unwrap();
        }
        if restarts {
            world.node = None;
            world.mem.kill();
            world.open().unwrap();
        }
        let before = world.passes();
        let passes = [5000, 5001, 5002, 15_000, 15_001].map(|age_ms| {
            run_cleaner(&mut world, written_ms + age_ms);
            world.passes() - before
        });
        assert_eq!(passes, [0, 1, 1, 1, 1], "in the run that found it overdue");
        let records = world.read().into_iter().map(|entry| entry.batch_header().records_count);
        assert_eq!(records.sum::<i32>(), 1, "{written_ms}");
    }
}

/// Otherwise, with `cleanup.policy=compact,delete`, the segment would be kept for up to another
/// `retention.ms`.
#[test]
fn a_segment_without_records_keeps_the_age_of_those_it_replaces() {
    let mut world = World::new(3);
    world.open().unwrap();
    let files = FileCache::new(Arc::new(world.mem.clone()), 4);
    for (from, to) in [(0, 60), (60, 120)] {
        // Each record's timestamp equals its offset, so a segment's last offset gives its age.
        (from..to).for_each(|n| write(&mut world, n));
        world.compact().unwrap();
        let (node, log, ..) = world.node.as_ref().unwrap();
        let inner = Arc::clone(&node.wal.shared().logs.lock()[&log.id()]);
        let segments =
            inner.reader().unwrap().segment_infos(&files, (None, Some(i64::MAX))).unwrap();
        assert!(segments.len() > 1, "{segments:?}");
        for segment in segments {
            assert_eq!(segment.newest_ms, Some(segment.end.0 - 1), "{segment:?}");
        }
    }
}

/// Otherwise each compaction would renew the grace of late records.
#[test]
fn a_compacted_segment_keeps_the_file_time_of_those_it_replaces() {
    const ARRIVED_MS: i64 = 5000;
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|n| write(&mut world, n));
    world.node.as_mut().unwrap().0.spill().unwrap();
    let segments = |world: &World| {
        let mut paths = world.mem.files();
        paths.retain(|path| path.extension().is_some_and(|found| found == "log"));
        paths
    };
    for path in segments(&world) {
        world.mem.set_modified_ms(&path, ARRIVED_MS).unwrap();
    }
    world.compact().unwrap();
    assert!(world.passes() > 0);
    for path in segments(&world) {
        // A segment without records has the older time of its last timestamp.
        let modified_ms = world.mem.modified_ms(&path).ok();
        assert!(modified_ms.is_some_and(|ms| ms <= ARRIVED_MS), "{path:?}: {modified_ms:?}");
    }
}

#[test]
fn a_damaged_log_is_reported_as_uncleanable_until_it_is_deleted() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|n| write(&mut world, n));
    world.node.as_mut().unwrap().0.spill().unwrap();
    let mut files = world.mem.files().into_iter();
    let first = files.find(|path| path.extension().is_some_and(|found| found == "log")).unwrap();
    world.mem.flip(&first, 16, 3).unwrap(); // the first batch's magic
    let uncleanable = |world: &World| metrics_of(world).cleaner_uncleanable.get();
    for _ in 0..2 {
        world.compact().unwrap();
        assert_eq!((world.passes(), uncleanable(&world)), (0, 1));
        let damaged = world.node.as_ref().unwrap().0.wal.damaged_logs();
        assert_eq!(damaged, [DamagedReplica::new(id(0), false)], "others are told");
    }
    world.node.as_ref().unwrap().0.wal.remove_log(id(0)).unwrap();
    world.compact().unwrap();
    assert_eq!(uncleanable(&world), 0);
}

#[test]
fn a_read_from_a_hole_before_known_damage_reports_the_damage() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|n| write(&mut world, n));
    world.compact().unwrap();
    let (node, log, ..) = world.node.as_mut().unwrap();
    let batches = log.headers_from(Offset::ZERO).unwrap().headers;
    let around_hole = batches.windows(2).find(|two| two[0].next_offset() < two[1].base_offset);
    let [before, after] = around_hole.unwrap() else { unreachable!() };
    let range = after.base_offset..after.next_offset();
    node.wal.shared().logs.all()[0].state().mark_damaged(range.clone());

    let read = log.read(before.next_offset(), log.log_end_offset(), 1 << 20, true);
    let Ok(ReadOutcome::Cold(read)) = read else { panic!("the hole is in a segment") };
    let (sender, result) = std::sync::mpsc::sync_channel(1);
    let done = move |result: Result<Vec<Bytes>, ReadError>| sender.send(result).unwrap();
    log.read_cold(read, Box::new(done)).unwrap();
    node.steppers.reader.step();
    let result = result.try_recv().unwrap();
    assert!(matches!(&result, Err(ReadError::Damaged { range: it }) if *it == range), "{result:?}");
}

#[test]
fn compaction_and_retention_work_again_after_a_loss_is_accepted() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|n| write(&mut world, n));
    world.node.as_mut().unwrap().0.spill().unwrap();
    let mut files = world.mem.files().into_iter();
    let first = files.find(|path| path.extension().is_some_and(|found| found == "log")).unwrap();
    world.mem.flip(&first, 16, 3).unwrap(); // the first batch's magic
    world.node = None;
    world.mem.kill();
    let fs: Arc<dyn FileSystem> = Arc::new(world.mem.clone());
    let mut stopped = StoppedLog::open(small_config(), fs, metrics(), &[]).unwrap();
    let loss = stopped.find_loss(id(0)).unwrap().expect("a batch is damaged");
    stopped.accept(&[loss]).unwrap();
    drop(stopped);
    world.open().unwrap();
    write(&mut world, 60);
    world.compact().unwrap();
    assert_eq!((world.passes(), metrics_of(&world).cleaner_uncleanable.get()), (1, 0));
    let left = world.read().len();
    assert!(left < 15, "{left} batches: the last segment is left, and what ends the others");
    let (node, log, ..) = world.node.as_mut().unwrap();
    let settings = LogSettings { retention_bytes: 0, ..LogSettings::default() };
    node.wal.update_settings(id(0), settings);
    node.retain(i64::MAX / 2).unwrap();
    assert_eq!(log.log_start_offset(), log.log_end_offset());
}

/// The compacted segment has the old records, and must not replace the new ones at their offsets.
#[test]
fn a_pass_that_a_reset_overtakes_at_any_step_changes_no_new_record() {
    for steps in 1.. {
        let mut world = World::new(1);
        world.open().unwrap();
        (0..60).for_each(|n| write(&mut world, n));
        let (node, log, partition, cleaner) = world.node.as_mut().unwrap();
        *lock(&partition.high_watermark) = log.durable_end_offset();
        node.spill().unwrap();
        node.wal.run_compaction(CompactionTime::at(world.now_ms));
        let mut is_done = false;
        for _ in 0..steps {
            // The last step's request is still waiting for the spill thread.
            while node.steppers.spill.step().unwrap() == Step::Worked {}
            is_done = cleaner.step().unwrap() == Step::Idle;
        }
        *lock(&partition.high_watermark) = Offset::ZERO;
        log.reset(EPOCH, Offset::ZERO).unwrap();
        for key in 0..100 {
            let mut record = [7; RECORD_BYTES];
            record[..6].copy_from_slice(&[0, 0, 0, 0, key, 1]);
            world.append_as_is(with_records(Offset(key.into()), 1, record.to_vec()));
        }
        world.compact().unwrap();
        let keys = Vec::from_iter(world.read().iter().map(|entry| entry.records.get(4).copied()));
        assert_eq!(keys, Vec::from_iter((0..100).map(Some)), "after {steps} steps");
        if is_done {
            return assert!(steps > 2, "a pass has only {steps} steps");
        }
    }
}
