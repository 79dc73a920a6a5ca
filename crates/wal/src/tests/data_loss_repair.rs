//! Tests that accepting a data loss drops only the lost records, whenever the power fails.

use std::{ops::Range, path::Path, sync::Arc};

use bytes::Bytes;
use tidelog_journal::{
    checksum::crc32c,
    env::{
        Caching, FileSystem, OpenMode,
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
};
use tidelog_types::{Entry, Offset};

use super::{checkpoint::lose_frame, support::*};
use crate::{
    LogSettings, ReadOutcome,
    formats::batches::batches_in,
    threads::Step,
    tools::{
        data_loss_repair::{Loss, StoppedLog},
        inspect::verify,
    },
};

/// The number of test batches. Each has two records, and each segment holds two batches.
const BATCHES: u64 = 8;

/// Returns the file system of a cleanly closed node, and the batches written to partition 0.
fn closed() -> (MemFileSystem, Vec<Entry>) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let written = (0..BATCHES).map(|tag| {
        let batch = node.append(&log, 2, 900, tag);
        node.write().unwrap();
        node.spill().unwrap();
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
        batch
    });
    let written = written.collect();
    drop((node, log));
    mem.crash(1);
    drop(StoppedLog::open(small_config(), fs, metrics(), &[]).unwrap());
    (mem, written)
}

fn segment(base: u64) -> String {
    format!("/data/topics/{}/0/{base:020}.log", id(0).topic_id)
}

fn remove(mem: &MemFileSystem, base: u64) {
    for path in [segment(base), segment(base).replace(".log", ".seek")] {
        mem.remove_file(Path::new(&path)).unwrap();
    }
    mem.sync_dir(Path::new(&segment(base)).parent().unwrap()).unwrap();
}

/// A function that damages the segments, and the offsets that it destroys.
type Harm = (fn(&MemFileSystem), Range<i64>);

const HARMS: [Harm; 9] = [
    // Corrupt the records of a segment's second batch, or the magic of a first batch.
    (|mem| mem.flip(segment(4), 961 + 100, 0).unwrap(), 6..8),
    (|mem| mem.flip(segment(8), 16, 0).unwrap(), 8..10),
    (|mem| mem.flip(segment(12), 961 + 100, 0).unwrap(), 14..16),
    // Make the block that holds a whole segment unreadable.
    (|mem| mem.lose_page(segment(4), 0).unwrap(), 4..8),
    (|mem| mem.lose_page(segment(12), 0).unwrap(), 12..16),
    (|mem| remove(mem, 0), 0..4),
    (|mem| remove(mem, 4), 4..8),
    (|mem| [0, 4, 8, 12].into_iter().for_each(|base| remove(mem, base)), 0..16),
    (
        |mem| {
            let file =
                mem.open(Path::new(&segment(12)), OpenMode::Write, Caching::Buffered).unwrap();
            file.set_len(961).unwrap();
            file.sync().unwrap();
        },
        14..16,
    ),
];

/// Returns all non-empty batches that partition 0 serves.
fn served(node: &mut Node) -> Vec<BatchDigest> {
    let (log, _) = node.log(0);
    let start = log.log_start_offset();
    let read = Bytes::from(read_all(node, &log, start));
    let has_records = |batch: &Entry| batch.batch_header().records_count > 0;
    batches_in(&read).iter().filter(|batch| has_records(batch)).map(BatchDigest::of).collect()
}

/// A batch's base offset and a checksum of all its bytes, for comparing batches.
#[derive(Debug, PartialEq, Eq)]
struct BatchDigest(i64, u32);

impl BatchDigest {
    fn of(entry: &Entry) -> BatchDigest {
        BatchDigest(entry.batch_header().base_offset.0, crc32c(&[&entry.header, &entry.records]))
    }
}

fn without(written: &[Entry], lost: &[Range<Offset>]) -> Vec<BatchDigest> {
    let is_lost =
        |batch: &Entry| lost.iter().any(|lost| lost.contains(&batch.batch_header().base_offset));
    written.iter().filter(|batch| !is_lost(batch)).map(BatchDigest::of).collect()
}

#[test]
fn accepted_losses_are_skipped_and_all_other_records_are_served() {
    let (pristine, written) = closed();
    for (case, (harm, lost)) in HARMS.into_iter().enumerate() {
        let mem = pristine.fork();
        harm(&mem);
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut log = StoppedLog::open(small_config(), Arc::clone(&fs), metrics(), &[]).unwrap();
        assert!(log.partitions().eq([id(0)]));
        let loss = log.find_loss(id(0)).unwrap().expect("something is lost");
        let lost = [Offset(lost.start)..Offset(lost.end)];
        assert_eq!((&loss.offsets[..], loss.resume_offset), (&lost[..], None), "case {case}");
        log.accept(&[loss]).unwrap();
        assert_eq!(log.find_loss(id(0)).unwrap(), None, "case {case}");
        drop(log);
        mem.crash(7);
        assert_eq!(verify(&fs, Path::new("/data")).unwrap().damage, [], "case {case}");
        let mut node = Node::open(&fs, small_config()).unwrap();
        let found = &node.recovered.partitions[0];
        assert!(found.damaged.is_empty() && !found.suspect, "case {case}: {found:?}");
        assert!((16..=17).contains(&found.log_end_offset.0), "case {case}: {found:?}");
        assert_eq!(served(&mut node), without(&written, &lost), "case {case}");
        let (log, _) = node.log(0);
        let mut expected = without(&written, &lost);
        expected.push(BatchDigest::of(&node.append(&log, 1, 100, 99)));
        node.write().unwrap();
        node.spill().unwrap();
        assert_eq!(served(&mut node), expected, "case {case}");
    }
}

/// Returns the file system of a cleanly closed node, and the batches of its only segment.
fn one_segment(
    settings: LogSettings,
    batches: u64,
    records: i32,
    bytes: usize,
) -> (MemFileSystem, Vec<Entry>) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let log = node.wal.open_log(id(0), settings, Arc::new(TestObserver::default())).unwrap();
    let written = (0..batches).map(|tag| {
        let batch = node.append(&log, records, bytes, tag);
        node.write().unwrap();
        if tag % 20 == 19 {
            node.spill().unwrap();
        }
        while node.steppers.preallocator.step().unwrap() == Step::Worked {}
        batch
    });
    let written = written.collect();
    node.write().unwrap();
    node.spill().unwrap();
    assert_eq!(log.durable_end_offset(), log.log_end_offset());
    drop((node, log));
    mem.kill();
    drop(StoppedLog::open(small_config(), fs, metrics(), &[]).unwrap());
    (mem, written)
}

#[test]
fn a_corrupt_batch_length_loses_only_that_batch() {
    let pay = LogSettings { segment_bytes: 1 << 20, ..LogSettings::default() };
    let wide = LogSettings { index_interval_bytes: 10_000_000, ..pay };
    for (settings, batches, records, bytes, damaged) in
        [(pay, 5, 100, 1200, 2), (wide, 500, 1, 100, 490)]
    {
        let (mem, written) = one_segment(settings, batches, records, bytes);
        let before: usize = written[..damaged].iter().map(Entry::len).sum();
        mem.flip(segment(0), before as u64 + 10, 0).unwrap();
        let harmed = mem.contents(segment(0)).unwrap();
        let batch_header = written[damaged].batch_header();
        let lost = [batch_header.base_offset..batch_header.next_offset()];

        // A read that hits the damage records the whole rejected index interval in the checkpoint.
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut node = Node::open(&fs, small_config()).unwrap();
        let (log, _) = node.log(0);
        let ReadOutcome::Cold(read) = log.read(lost[0].start, lost[0].end, 1, true).unwrap() else {
            panic!("nothing was read yet");
        };
        log.read_cold(read, Box::new(|read: Result<_, _>| assert!(read.is_err()))).unwrap();
        node.steppers.reader.step();
        assert!(log.damage().is_some());
        node.spill().unwrap();
        drop((node, log));
        mem.kill();

        let mut log = StoppedLog::open(small_config(), Arc::clone(&fs), metrics(), &[]).unwrap();
        let loss = log.find_loss(id(0)).unwrap().expect("something is lost");
        assert_eq!(loss.offsets, lost);
        log.accept(&[loss]).unwrap();
        assert_eq!(log.find_loss(id(0)).unwrap(), None);
        drop(log);
        mem.crash(3);
        let kept =
            mem.files().into_iter().find(|path| path.extension() == Some("damaged".as_ref()));
        assert!(mem.contents(kept.expect("a copy")).unwrap() == harmed, "as it was");
        assert_eq!(verify(&fs, Path::new("/data")).unwrap().damage, []);
        let mut node = Node::open(&fs, small_config()).unwrap();
        assert_eq!(served(&mut node), without(&written, &lost));
    }
}

#[test]
fn a_corrupt_leader_epoch_loses_no_records() {
    let (pristine, written) = closed();
    for base in [0, 8, 12] {
        let mem = pristine.fork();
        mem.flip(segment(base), 13, 0).unwrap();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut log = StoppedLog::open(small_config(), Arc::clone(&fs), metrics(), &[]).unwrap();
        let loss = log.find_loss(id(0)).unwrap().expect("reads of it are refused");
        assert_eq!((&loss.offsets[..], loss.resume_offset), (&[][..], None));
        log.accept(&[loss]).unwrap();
        drop(log);
        mem.crash(5);
        let mut node = Node::open(&fs, small_config()).unwrap();
        assert_eq!(served(&mut node), without(&written, &[]), "segment {base}");
    }
}

/// Loses the frame of an acknowledged batch, accepts the loss, and appends another batch. Returns
/// the batches served and those expected: the first and the last.
fn suspect_and_accepted(
    accept: fn(&FaultFileSystem, &mut StoppedLog, Loss),
) -> (Vec<BatchDigest>, [BatchDigest; 2]) {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let [(log, _), (other, _)] = [0, 1].map(|partition| node.log(partition));
    let first = node.append(&log, 2, 100, 1);
    let lost = node.wal.shared().queue.lock().next_sequence;
    node.append(&log, 2, 100, 2);
    node.write().unwrap();
    node.append(&other, 1, 100, 3); // proves the earlier frames durable
    node.write().unwrap();
    drop((node, log, other));
    mem.crash(1);
    lose_frame(&mem, lost);
    let mut stopped = StoppedLog::open(small_config(), Arc::clone(&fs), metrics(), &[]).unwrap();
    let loss = stopped.find_loss(id(0)).unwrap().expect("something is lost");
    assert_eq!((&loss.offsets[..], loss.resume_offset), (&[][..], Some(RESUME_OFFSET)));
    assert_eq!(stopped.find_loss(id(1)).unwrap(), None);
    accept(&faults, &mut stopped, loss);
    drop(stopped);
    faults.clear();
    mem.crash(2);
    let mut node = Node::open(&fs, small_config()).unwrap();
    let last = batch(RESUME_OFFSET, 1, 100, 4);
    if node.recovered.partitions.iter().any(|found| found.suspect) {
        return (Vec::new(), [BatchDigest::of(&first), BatchDigest::of(&last)]);
    }
    let (log, _) = node.log(0);
    node.append(&log, 1, 100, 4);
    node.write().unwrap();
    (served(&mut node), [BatchDigest::of(&first), BatchDigest::of(&last)])
}

const RESUME_OFFSET: Offset = Offset(1 << 32);

/// Returns whether an accepted loss survives a restart. Unless `is_kept`, the checkpoint that
/// records it is dropped.
pub(super) fn an_accepted_loss_stays_accepted(is_kept: bool) -> bool {
    let (served, expected) = suspect_and_accepted(match is_kept {
        true => |_, stopped, loss| stopped.accept(&[loss]).unwrap(),
        false => |faults, stopped, loss| {
            faults.inject(Fault::skipped(Call::Rename).on_path("wal/checkpoint"));
            stopped.accept(&[loss]).unwrap();
        },
    });
    served == expected
}

/// Returns whether a suspect log skips its acknowledged offsets. Unless `is_kept`, it resumes at
/// its known end and reuses them for other records.
pub(super) fn no_acknowledged_offset_is_reused(is_kept: bool) -> bool {
    let (served, expected) = suspect_and_accepted(match is_kept {
        true => |_, stopped, loss| stopped.accept(&[loss]).unwrap(),
        false => |_, stopped, mut loss| {
            loss.resume_offset = None;
            stopped.accept(&[loss]).unwrap();
        },
    });
    served == expected
}

#[test]
fn a_power_loss_during_repair_leaves_the_loss_unchanged_or_accepted() {
    let (pristine, written) = closed();
    for (case, (harm, lost)) in HARMS.into_iter().enumerate() {
        let lost = [Offset(lost.start)..Offset(lost.end)];
        let mut outcomes = [0; 2];
        for call in 1.. {
            let mem = pristine.fork();
            harm(&mem);
            let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
            let mut log = StoppedLog::open_closed(small_config(), Arc::clone(&fs)).unwrap();
            let loss: Loss = log.find_loss(id(0)).unwrap().expect("something is lost");
            mem.crash_at(mem.calls() + call);
            let is_accepted = log.accept(&[loss]).is_ok();
            drop(log);
            mem.crash(call);
            let mut log = StoppedLog::open_closed(small_config(), Arc::clone(&fs)).unwrap();
            let left = log.find_loss(id(0)).unwrap();
            outcomes[usize::from(left.is_none())] += 1;
            assert!(!is_accepted || left.is_none(), "case {case}, call {call}: {left:?}");
            // However far the interrupted repair got, repeating it must complete it.
            log.accept(left.as_slice()).unwrap();
            drop(log);
            let mut node = Node::open(&fs, small_config()).unwrap();
            assert_eq!(served(&mut node), without(&written, &lost), "case {case}, call {call}");
            if is_accepted {
                break;
            }
        }
        assert!(outcomes.iter().all(|count| *count > 0), "case {case}: {outcomes:?}");
    }
}
