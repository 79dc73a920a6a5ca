//! What compaction owes in cases that the random histories do not single out.

use tidelog_types::replication::DamagedReplica;

use super::*;
use crate::{
    checkpoint::Checkpoint, files::file_cache::FileCache, loss::StoppedLog, shard::wal_dir,
};

/// A batch of more records than there is room for keys: what its tombstones delete, nobody knows.
#[test]
fn a_tombstone_whose_keys_found_no_room_stays() {
    let mut world = World::new(2); // the smallest map
    world.dedupe_bytes = 0;
    world.open().unwrap();
    for round in 0..8 {
        world.now_ms += 2 * DELETE_RETENTION_MS;
        let base = world.node.as_ref().unwrap().1.log_end_offset();
        // Odd rounds delete what even ones write, with one batch that has too many records.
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
    let whole = kept.iter().filter(|entry| entry.facts().records_count == 500).count();
    assert_eq!(whole, 4, "each of the large batches is there as it was");
}

/// Else a start that has no snapshot would have epochs begin where their first record is left.
#[test]
fn the_batch_that_begins_a_leader_epoch_stays_without_its_records() {
    const BATCHES: i64 = 40;
    let mut world = World::new(3);
    world.open().unwrap();
    for offset in 0..5 * BATCHES {
        let mut record = [7; RECORD_BYTES];
        record[..6].copy_from_slice(&[0, 0, 0, 0, 1, 1]);
        let mut entry = with_records(Offset(offset), 1, record.to_vec());
        entry.place(Offset(offset), LeaderEpoch((offset / BATCHES) as i32));
        world.append_as_is(entry);
        if offset % 70 == 0 {
            world.compact().unwrap();
        }
    }
    world.compact().unwrap();
    let left = world.read();
    assert!(left.len() < 50, "{} batches are left", left.len());
    let mut starts = BTreeMap::new();
    for facts in left.iter().map(Entry::facts) {
        starts.entry(facts.leader_epoch).or_insert(facts.base_offset);
    }
    let start = |epoch: i32| (LeaderEpoch(epoch), Offset(i64::from(epoch) * BATCHES));
    assert_eq!(starts, BTreeMap::from_iter((0..5).map(start)));
}

/// librdkafka gives up after ten answers in a row that hold no record.
#[test]
fn batches_without_records_are_read_with_what_follows() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..300).for_each(|_| world.append(false).unwrap());
    world.compact().unwrap();
    let entries = world.read();
    let empty = entries.iter().take_while(|entry| entry.facts().records_count == 0).count();
    assert!(empty > 20, "only {empty} batches at the start hold nothing");
    let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
    let read = log.read(log.log_start_offset(), log.log_end_offset(), 1 << 20, true).unwrap();
    let ReadOutcome::Cold(read) = read else { panic!("it is on the disk") };
    let answer = Arc::new(Mutex::new(None));
    let done = Arc::clone(&answer);
    log.read_cold(read, Box::new(move |read| *lock(&done) = Some(read))).unwrap();
    node.steppers.reader.step().unwrap();
    let pieces = lock(&answer).take().unwrap().unwrap();
    assert!(pieces.iter().any(|piece| hold_records(piece)), "the first answer holds a record");
    let bytes: usize = pieces.iter().map(Bytes::len).sum();
    assert!(bytes <= 1 << 20, "no more than was asked for");
}

#[test]
fn a_disk_with_no_room_to_spare_is_not_filled() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|_| world.append(false).unwrap());
    let Some((node, ..)) = world.node.as_mut() else { unreachable!() };
    node.spill().unwrap();
    world.mem.set_capacity(u64::MAX - 1);
    let used = u64::MAX - 1 - world.mem.free_bytes(std::path::Path::new("")).unwrap();
    let spare = 2 * small_config().file_bytes;
    world.mem.set_capacity(used + spare);
    world.compact().unwrap();
    assert_eq!(world.passes(), 0, "what is spare is the producers'");
    let read = |world: &World| metrics_of(world).cleaner_read_bytes.get();
    assert_eq!(read(&world), 0, "no key is learned in vain");
    world.mem.set_capacity(u64::MAX);
    world.compact().unwrap();
    assert!(world.passes() > 0 && read(&world) > 0);
    world.check(true).unwrap();
}

/// The index of a compacted segment is lost, and made anew from a log with holes.
fn an_index_is_made_anew(are_holes_told: bool) -> Broken {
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
    if !are_holes_told {
        forget_holes(&world.mem);
    }
    world.open()?;
    world.check(false)
}

/// Takes out of the checkpoint what it says of holes.
fn forget_holes(mem: &MemFileSystem) {
    let (fs, dir): (Arc<dyn FileSystem>, _) = (Arc::new(mem.clone()), wal_dir(&small_config()));
    let mut checkpoint = Checkpoint::read(&fs, &dir).unwrap().unwrap();
    checkpoint.partitions.iter_mut().for_each(|(_, entry)| entry.holes_below = Offset::ZERO);
    checkpoint.write(&fs, &dir).unwrap();
}

#[test]
fn holes_that_the_checkpoint_tells_of_are_no_damage() {
    an_index_is_made_anew(true).unwrap();
    let broken = std::panic::catch_unwind(|| an_index_is_made_anew(false));
    assert!(!matches!(broken, Ok(Ok(()))), "the checkpoint need not tell of holes");
}

/// Appends a batch of one record, of a key that all have, and spills only what the WAL needs.
fn write(world: &mut World, timestamp_ms: i64) {
    let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
    let mut record = [7; RECORD_BYTES];
    record[..6].copy_from_slice(&[0, 0, 0, 0, 1, 1]);
    let entry = with_records(log.log_end_offset(), 1, record.to_vec());
    let header = BatchHeader { max_timestamp: timestamp_ms, ..entry.facts() };
    let entry = sealed(header, entry.records.to_vec());
    let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
    log.append(EPOCH, vec![entry], &mut reservation).unwrap();
    while log.durable_end_offset() < log.log_end_offset() {
        node.steppers.filler.step().unwrap();
        while node.steppers.spill.step().unwrap() == Step::Worked {}
        node.write().unwrap();
    }
}

/// Searches for logs that are due, and lets everybody do what he finds to do.
fn search(world: &mut World, now_ms: i64) {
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
fn what_was_compacted_is_not_read_from_memory_as_it_was() {
    let mut world = World::new(3);
    world.open().unwrap();
    (0..60).for_each(|n| write(&mut world, n));
    world.compact().unwrap();
    let Some((node, log, ..)) = world.node.as_mut() else { unreachable!() };
    let in_memory = node.wal.shard().logs()[&id(0)].state().tail.bytes();
    assert!(in_memory > 0, "what is newer stays in memory");
    assert_eq!(node.wal.shard().budget.used(), (0, in_memory), "all of it is accounted for");
    let read = read_all(node, log, Offset(0));
    let on_disk = world.read().into_iter().map(|entry| [&entry.header, &*entry.records].concat());
    assert!(read == on_disk.collect::<Vec<_>>().concat(), "it is read as it is on the disk");
}

/// Kafka ends a segment with the first batch that is younger than its first by more than that.
#[test]
fn a_record_that_waited_for_its_longest_is_compacted_once_another_is_written() {
    let limits = Compaction { min_dirty_ratio: 1.0, max_lag_ms: 5000, ..ALWAYS };
    let mut world = World::new(3);
    let open = |world: &mut World| {
        world.open().unwrap();
        let settings = LogSettings { segment_ms: limits.max_lag_ms, ..settings(limits) };
        world.node.as_ref().unwrap().0.wal.update_settings(id(0), settings);
    };
    open(&mut world);
    let mut passes = Vec::new();
    for now_ms in (0..=22_000).step_by(1000) {
        if now_ms % 7000 == 0 {
            write(&mut world, now_ms);
        }
        search(&mut world, now_ms);
        if world.passes() > passes.len() as u64 {
            passes.push(now_ms);
        }
    }
    assert_eq!(passes, [8000, 15_000, 22_000], "the search after the one that found it due");
    world.node = None;
    world.mem.kill();
    open(&mut world);
    write(&mut world, 30_000);
    (30_000..32_000).step_by(1000).for_each(|now_ms| search(&mut world, now_ms));
    assert_eq!(world.passes(), 1, "a segment of the life before ends like any other");
}

/// With `cleanup.policy=compact,delete` it would be kept for up to `retention.ms` once more.
#[test]
fn a_segment_without_records_is_as_old_as_what_it_replaces() {
    let mut world = World::new(3);
    world.open().unwrap();
    let files = FileCache::new(Arc::new(world.mem.clone()), 4);
    for (from, to) in [(0, 60), (60, 120)] {
        // The offset is the record's time, so that each segment's last offset tells its age.
        (from..to).for_each(|n| write(&mut world, n));
        world.compact().unwrap();
        let (node, log, ..) = world.node.as_ref().unwrap();
        let inner = Arc::clone(&node.wal.shard().logs()[&log.id()]);
        let pieces = inner.reader().unwrap().pieces(&files, (false, true)).unwrap();
        assert!(pieces.len() > 1, "{pieces:?}");
        for piece in pieces {
            assert_eq!(piece.newest_ms, Some(piece.end.0 - 1), "{piece:?}");
        }
    }
}

#[test]
fn a_damaged_log_is_told_of_until_it_is_deleted() {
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
        assert_eq!(damaged, [DamagedReplica { id: id(0), is_suspect: false }], "others are told");
    }
    world.node.as_ref().unwrap().0.wal.remove_log(id(0)).unwrap();
    world.compact().unwrap();
    assert_eq!(uncleanable(&world), 0);
}

#[test]
fn a_log_whose_loss_was_accepted_is_compacted_and_ages_as_any_other() {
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
