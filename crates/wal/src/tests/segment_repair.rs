//! Tests that the scrub finds damage, and that a repair survives a power loss at any call.

use std::{
    path::PathBuf,
    sync::{Arc, mpsc::sync_channel},
    time::Duration,
};

use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::{Entry, Offset};

use super::{damage_report_persistence::read, support::*};
use crate::{
    Log, RepairDone, RepairStep, Scrubber, SegmentRepair, common::paths::partition_dir,
    files::segment::paths_of,
};

/// The log has three segments, each with three batches of two records.
const END: i64 = 18;
const BATCH_BYTES: u64 = 661;
const INTERVAL: Duration = Duration::from_secs(100);

fn original(offset: i64) -> Entry {
    batch(Offset(offset / 2 * 2), 2, 600, offset as u64 / 2 + 1)
}

fn originals(from: i64, end: i64) -> Vec<u8> {
    let batches = (from..end).step_by(2).map(original);
    batches.flat_map(|batch| [&batch.header[..], &batch.records].concat()).collect()
}

fn segment(base: i64) -> PathBuf {
    paths_of(&partition_dir(&small_config(), id(0)), Offset(base))[0].clone()
}

fn open(fs: &(impl FileSystem + Clone + 'static)) -> (Node, Log) {
    let mut node = Node::open(&(Arc::new(fs.clone()) as _), small_config()).unwrap();
    let (log, _) = node.log(0);
    node.spill().unwrap();
    (node, log)
}

fn append(node: &mut Node, log: &Log, end: i64) {
    while log.log_end_offset().0 < end {
        node.append(log, 2, 600, log.log_end_offset().0 as u64 / 2 + 1);
        node.steppers.preallocator.step().unwrap();
        node.write().unwrap();
    }
}

fn stopped_log(start: i64) -> MemFileSystem {
    let mem = MemFileSystem::new();
    let (mut node, log) = open(&mem);
    append(&mut node, &log, END);
    log.advance_log_start(Offset(start), Box::new(|| {}));
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    mem
}

/// Flips a bit at this position in the batch of `offset`.
fn flip(mem: &MemFileSystem, offset: i64, position: u64) {
    mem.flip(segment(offset / 6 * 6), offset as u64 % 6 / 2 * BATCH_BYTES + position, 0).unwrap();
}

fn flip_without_index(mem: &MemFileSystem, offset: i64, position: u64) {
    flip(mem, offset, position);
    mem.remove_file(&segment(offset / 6 * 6).with_extension("seek")).unwrap();
}

/// Scrubs from one second to another, and returns the bytes that the node has verified.
fn scrub(node: &Node, from: u64, to: u64) -> u64 {
    let mut scrubber = Scrubber::open(&node.wal, Duration::from_secs(from));
    for now in from..to {
        scrubber.step(INTERVAL, Duration::from_secs(now));
    }
    node.wal.shared().metrics.scrub_bytes.get()
}

fn on_spill_thread<T: Send + 'static>(
    node: &mut Node,
    start: impl FnOnce(RepairDone<T>),
) -> Option<T> {
    let (sender, receiver) = sync_channel(1);
    start(Box::new(move |result| drop(sender.send(result))));
    node.spill().ok()?;
    receiver.try_recv().ok()?.ok()
}

/// Rewrites the first damaged segment. Returns it with the number of batches that it lacked.
fn rewrite(node: &mut Node, log: &Log) -> Option<(SegmentRepair, usize)> {
    let offset = log.damage()?.ranges[0].start.max(log.log_start_offset());
    let begin = |done| log.begin_repair(offset, log.truncation_count(), done);
    let (mut repair, mut fetched) = (on_spill_thread(node, begin)?, 0);
    loop {
        match repair.copy().ok()? {
            RepairStep::Copied => continue,
            RepairStep::Missing(range) => repair.add(vec![original(range.start.0)]).ok()?,
            RepairStep::Complete => return Some((repair, fetched)),
        }
        fetched += 1;
    }
}

fn repair(node: &mut Node, log: &Log) -> Option<usize> {
    let (repair, fetched) = rewrite(node, log)?;
    on_spill_thread(node, |done| repair.finish(done)).map(|()| fetched)
}

#[test]
fn a_repair_fetches_only_the_batches_that_the_scrub_found_damaged() {
    type Damage = fn(&MemFileSystem);
    let cases: [(&str, i64, Damage, usize); 14] = [
        ("a record", 0, |mem| flip(mem, 8, 100), 1),
        ("a header, and so its index interval", 0, |mem| flip(mem, 6, 15), 3),
        ("a higher epoch", 0, |mem| flip_without_index(mem, 8, 13), 2),
        ("a lower epoch", 0, |mem| flip_without_index(mem, 8, 15), 2),
        ("a higher last epoch", 0, |mem| flip_without_index(mem, 10, 13), 1),
        ("a lower first epoch", 0, |mem| flip_without_index(mem, 6, 15), 1),
        ("an epoch in the active segment", 0, |mem| flip_without_index(mem, 14, 13), 2),
        ("two batches", 0, |mem| [6, 10].into_iter().for_each(|it| flip(mem, it, 100)), 2),
        ("the active segment", 0, |mem| flip(mem, 16, 100), 1),
        ("a partly deleted batch", 3, |mem| flip(mem, 2, 100), 1),
        ("a block", 0, |mem| mem.lose_page(segment(6), 0).unwrap(), 3),
        ("the first file", 3, |mem| mem.remove_file(&segment(0)).unwrap(), 2),
        ("a file", 0, |mem| mem.remove_file(&segment(6)).unwrap(), 3),
        ("the last file", 0, |mem| mem.remove_file(&segment(12)).unwrap(), 3),
    ];
    for (name, start, damage, fetched) in cases {
        let mem = stopped_log(start);
        damage(&mem);
        let (mut node, log) = open(&mem);
        scrub(&node, 0, 220);
        assert_eq!(repair(&mut node, &log), Some(fetched), "{name}");
        append(&mut node, &log, END + 2);
        node.spill().unwrap();
        let is_whole = |(mut node, log): (Node, Log)| {
            (log.damage(), log.holes_below()) == (None, Offset::ZERO)
                && read_all(&mut node, &log, Offset(start)) == originals(start, END + 2)
        };
        assert!(is_whole((node, log)), "{name}");
        mem.crash(1);
        assert!(is_whole(open(&mem)), "{name}, after a power loss");
    }
}

#[test]
fn a_batch_that_the_wal_lost_is_read_after_its_repair() {
    let mem = MemFileSystem::new();
    let (mut node, log) = open(&mem);
    append(&mut node, &log, 6);
    drop((node, log));
    mem.kill();
    for file in mem.files() {
        let (bytes, records) = (mem.contents(&file).unwrap(), original(2).records);
        if let Some(position) = bytes.windows(records.len()).position(|it| it == records) {
            mem.flip(file, position as u64, 0).unwrap();
        }
    }
    let (mut node, log) = open(&mem);
    assert_eq!(repair(&mut node, &log), Some(1));
    assert!(read_all(&mut node, &log, Offset::ZERO) == originals(0, 6));
}

#[test]
fn a_repair_leaves_the_hard_link_of_a_backup_unchanged() {
    let mem = stopped_log(0);
    flip(&mem, 8, 100);
    mem.link(&segment(6), "/data/backup".as_ref()).unwrap();
    let (before, (mut node, log)) = (mem.contents(segment(6)).unwrap(), open(&mem));
    read(&mut node, &log, 8).unwrap_err();
    assert_eq!(repair(&mut node, &log), Some(1));
    assert!(mem.contents("/data/backup").unwrap() == before);
}

#[test]
fn the_scrub_keeps_its_pace_and_continues_after_a_restart() {
    let mem = stopped_log(0);
    flip(&mem, 16, 100);
    // A log this small is first read after one interval, and then one segment in each third.
    for (from, to, batches, is_found) in
        [(0, 90, 0, false), (90, 155, 6, false), (155, 180, 2, false), (180, 195, 3, true)]
    {
        let (node, log) = open(&mem);
        let verified = scrub(&node, from, to);
        assert_eq!((verified / BATCH_BYTES, log.damage().is_some()), (batches, is_found), "{to}");
        drop((node, log));
        mem.kill();
    }
}

/// Crash rule 43.
pub(super) fn a_repaired_segment_is_synced(is_kept: bool) -> bool {
    survives_power_losses((!is_kept).then_some((Call::Sync, ".cleaned")))
}

/// Crash rule 44.
pub(super) fn damage_is_listed_until_the_swap_is_durable(is_kept: bool) -> bool {
    survives_power_losses((!is_kept).then_some((Call::SyncDir, "topics")))
}

/// Cuts the power at each call of a repair. Returns whether all intact batches stay readable, and
/// the damaged one is either readable or still reported.
fn survives_power_losses(skipped: Option<(Call, &str)>) -> bool {
    let damaged = stopped_log(0);
    damaged.set_can_sync_all(false);
    flip(&damaged, 8, 100);
    for call in 1.. {
        let mem = damaged.fork();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let (mut node, log) = open(&faults);
        read(&mut node, &log, 8).unwrap_err();
        node.spill().unwrap();
        if let Some((call, path)) = skipped {
            faults.inject(Fault::skipped(call).on_path(path));
        }
        mem.crash_at(mem.calls() + call);
        let is_complete = repair(&mut node, &log).is_some();
        assert!(is_complete || mem.is_off(), "only the power loss may stop the repair");
        drop((node, log));
        for seed in 0..6 {
            let mem = mem.fork();
            mem.crash(seed);
            let (mut node, log) = open(&mem);
            let is_reported = log.damage().is_some();
            if !(0..END)
                .step_by(2)
                .all(|it| (it == 8 && is_reported) || read(&mut node, &log, it).is_ok())
            {
                return false;
            }
        }
        if is_complete {
            break;
        }
    }
    true
}

#[test]
fn a_truncation_within_damage_leaves_only_the_earlier_batches_to_repair() {
    type Damage = fn(&MemFileSystem);
    let kinds: [(&str, Damage); 5] = [
        ("a record", |mem| flip(mem, 8, 100)),
        ("two batches", |mem| [6, 8].into_iter().for_each(|it| flip(mem, it, 100))),
        ("a header", |mem| flip(mem, 6, 15)),
        ("a block", |mem| mem.lose_page(segment(6), 0).unwrap()),
        ("a file", |mem| mem.remove_file(&segment(6)).unwrap()),
    ];
    for (name, damage) in kinds {
        for (to, crashes) in [6, 8, 10].into_iter().flat_map(|to| [(to, false), (to, true)]) {
            let mem = stopped_log(0);
            damage(&mem);
            let (mut node, mut log) = open(&mem);
            scrub(&node, 0, 220);
            assert_eq!(log.truncate_at_boundary(EPOCH, Offset(to)), Ok(Offset(to)));
            node.append(&log, 3, 500, 50);
            node.write().unwrap();
            let expected = [originals(0, to), read_all(&mut node, &log, Offset(to))].concat();
            if crashes {
                drop((node, log));
                mem.crash(1);
                (node, log) = open(&mem);
            }
            (0..2).for_each(|_| node.spill().unwrap());
            scrub(&node, 220, 440);
            repair(&mut node, &log);
            drop((node, log));
            mem.crash(1);
            let ((mut node, log), case) = (open(&mem), format!("{name}, {to}, {crashes}"));
            assert_eq!((log.damage(), log.log_end_offset()), (None, Offset(to + 3)), "{case}");
            assert!(read_all(&mut node, &log, Offset::ZERO) == expected, "{case}");
        }
    }
}

/// Crash rule 45: during a repair, other records take the segment's offsets.
pub(super) fn a_truncation_voids_a_repair(is_kept: bool) -> bool {
    let mem = stopped_log(0);
    flip(&mem, 8, 100);
    let (mut node, log) = open(&mem);
    read(&mut node, &log, 8).unwrap_err();
    let (mut repair, _) = rewrite(&mut node, &log).unwrap();
    log.truncate(EPOCH, Offset(6)).unwrap();
    for tag in 50..54 {
        node.append(&log, 2, 600, tag);
    }
    node.write().unwrap();
    (0..2).for_each(|_| node.spill().unwrap());
    let expected = read_all(&mut node, &log, Offset::ZERO);
    if !is_kept {
        repair.claim.truncation_count = log.truncation_count();
    }
    on_spill_thread(&mut node, |done| repair.finish(done));
    read_all(&mut node, &log, Offset::ZERO) == expected
}
