//! Each rule is there for a reason: switched off, some history breaks what the log promises.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use tidelog_journal::{
    env::{
        FileSystem,
        fault::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
    lock,
};
use tidelog_types::Offset;

use super::{
    checkpoint::a_lost_frame_leaves_idle_partitions_alone,
    history::run,
    lapses::{Rule, without},
    loss::{an_accepted_loss_stays_accepted, no_told_offset_is_given_out_again},
    model::Trouble,
    support::*,
};
use crate::{
    WalConfig,
    checkpoint::{Checkpoint, PartitionEntry},
    log::Snapshot,
    recovery::{Item, replay::Replay},
    write::{
        frame::{FrameHeader, FrameKind},
        writer::idle_frame,
    },
};

/// Histories tried before a rule counts as not needed.
const SEEDS: u64 = 4000;

/// Rules that some history needs, and the kind of history.
const NEEDED: [(Rule, Trouble); 32] = [
    (Rule::SuccessorSeals, Trouble::None),
    (Rule::ResetFrame, Trouble::None),
    (Rule::CheckpointSynced, Trouble::None),
    (Rule::DurableEndBelowCuts, Trouble::None),
    (Rule::TruncateLowersHighWatermark, Trouble::None),
    (Rule::TruncateDropsSnapshots, Trouble::None),
    (Rule::SpillDurableOnly, Trouble::None),
    (Rule::SpillExcludesCuts, Trouble::None),
    (Rule::EntryCarriedOver, Trouble::None),
    (Rule::CheckpointBeforeCut, Trouble::None),
    (Rule::LogStartFirst, Trouble::None),
    (Rule::Tombstone, Trouble::None),
    (Rule::RecycleAfterCheckpoint, Trouble::None),
    (Rule::RecycleBelowOldestNeeded, Trouble::None),
    (Rule::AckAfterSync, Trouble::None),
    (Rule::FailedSyncEnds, Trouble::None),
    (Rule::CheckpointVouches, Trouble::FlipWal),
    (Rule::CutDiscards, Trouble::None),
    (Rule::DamageIsNotTorn, Trouble::FlipWal),
    (Rule::FreshFile, Trouble::None),
    (Rule::ReplayAboveSpilled, Trouble::None),
    (Rule::DamageCheckpointed, Trouble::FlipWal),
    (Rule::LostHeaderSuspect, Trouble::FlipWal),
    (Rule::LinkClears, Trouble::FlipWal),
    (Rule::RecoveryReadsTheDisk, Trouble::None),
    (Rule::RecoveryCheckpoints, Trouble::None),
    (Rule::TwoCheckpoints, Trouble::SpoilCheckpoint),
    (Rule::BothBeforeUse, Trouble::SpoilCheckpoint),
    (Rule::SegmentsSynced, Trouble::None),
    (Rule::EarlySynced, Trouble::None),
    (Rule::EarlyNamed, Trouble::None),
    (Rule::EarlyHeld, Trouble::None),
];

#[test]
fn every_rule_switched_off_breaks_a_history() {
    let only = std::env::var("TIDELOG_RULE").ok();
    let mut unneeded = Vec::new();
    for (rule, trouble) in NEEDED {
        if only.as_ref().is_some_and(|only| *only != format!("{rule:?}")) {
            continue;
        }
        match (0..SEEDS).find_map(|seed| broken_by(rule, seed, trouble)) {
            Some(how) => eprintln!("{rule:?}: {how}"),
            None => unneeded.push(rule),
        }
    }
    assert_eq!(unneeded, [], "no history needs these rules");
}

type Case = fn(bool) -> bool;

/// Rules that guard against what no random history meets, or one in thousands, have a case each. It
/// is told whether the rule is kept, and says whether the log holds up.
#[test]
fn every_defence_left_out_lets_its_case_through() {
    let defences: [(&str, Case); 7] = [
        ("the epoch of a frame", an_imitated_frame_is_not_believed),
        ("what the checkpoint proves", what_the_checkpoint_proves_is_named_when_it_is_gone),
        ("the checkpoint's name synced again", a_checkpoint_that_a_start_acts_on_stays),
        ("the snapshot before the log start", what_producers_wrote_outlives_their_records),
        ("the positions of idle partitions", |is_kept| {
            unless(is_kept, Rule::IdlePositionsRise, a_lost_frame_leaves_idle_partitions_alone)
        }),
        ("the checkpoint that accepts a loss", an_accepted_loss_stays_accepted),
        ("the end above all that was told", no_told_offset_is_given_out_again),
    ];
    for (rule, holds_up) in defences {
        assert!(holds_up(true), "{rule}: does not do what it is for");
        assert!(!holds_up(false), "{rule}: is not what holds here");
    }
}

/// Runs a case without the rule unless that is kept.
fn unless(is_kept: bool, rule: Rule, case: fn() -> bool) -> bool {
    if is_kept { case() } else { without(rule, case) }
}

/// A producer sends a batch that contains a frame; then the header of the batch's own frame rots.
/// He cannot know the file's epoch: if he did, it would be as if nobody looked at it.
fn an_imitated_frame_is_not_believed(is_kept: bool) -> bool {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let sequence = node.wal.shard().queue().next_sequence;
    // 96 bytes of frame header and 61 of batch header lie before the records: 35 more, and the
    // next byte is where a frame could start.
    let mut records = vec![0; 35];
    let forged = batch(Offset(0), 4, 64, 99);
    let file = node.wal.shard().pool.live_files().pop().expect("a file is being written");
    let epoch = if is_kept { 0x0bad_cafe } else { file.header.epoch };
    let header = FrameHeader {
        base_offset: Offset(0),
        last_offset: Offset(3),
        id: id(0),
        kind: FrameKind::Append,
        payload_bytes: forged.len() as u32,
        ..idle_frame(epoch, sequence + 1, 0)
    };
    records.extend_from_slice(&header.encode(Some(&forged)));
    records.extend_from_slice(&forged.header);
    records.extend_from_slice(&forged.records);
    let entry = with_records(Offset(0), 1, records);
    let mut reservation = node.wal.try_reserve(entry.len() as u64).unwrap().unwrap();
    log.append(EPOCH, vec![entry], &mut reservation).unwrap();
    node.write().unwrap();
    node.append(&log, 1, 64, 1);
    node.write().unwrap();
    drop((node, log, reservation));
    mem.crash(1);
    // The first group of the first file is recovery's idle frame, the second one is this batch's.
    // The third one repeats its header, behind 32 bytes.
    for place in [2 * 4096 + 128 + 20, 3 * 4096 + 32 + 20] {
        mem.flip("/data/wal/00000000000000000000.wal", place, 0).unwrap();
    }
    let node = Node::open(&fs, small_config()).unwrap();
    let found = node.recovered.partitions.first();
    node.recovered.cut.is_none()
        && found.is_some_and(|found| found.suspect && found.log_end_offset == Offset(2))
}

/// All records are deleted; who wrote them is asked for after a crash.
fn what_producers_wrote_outlives_their_records(is_kept: bool) -> bool {
    unless(is_kept, Rule::ProducersBeforeLogStart, producers_outlive_records)
}

fn producers_outlive_records() -> bool {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    // No snapshot for any other reason.
    let config = WalConfig { snapshot_interval_bytes: u64::MAX, ..small_config() };
    let mut node = Node::open(&fs, config).unwrap();
    let (log, observer) = node.log(0);
    node.append(&log, 4, 64, 1);
    node.write().unwrap();
    node.spill().unwrap();
    let producers = Snapshot { tag: Offset(4), bytes: Bytes::from_static(b"producers") };
    *lock(&observer.snapshot) = Some(producers.clone());
    let is_done = Arc::new(AtomicBool::new(false));
    let done = Arc::clone(&is_done);
    log.advance_log_start(Offset(4), Box::new(move || done.store(true, Ordering::SeqCst)));
    node.spill().unwrap();
    assert!(is_done.load(Ordering::SeqCst), "the log start is durable");
    drop((node, log));
    mem.crash(1);
    let node = Node::open(&fs, small_config()).unwrap();
    let found = node.recovered.partitions.first().expect("the partition is there");
    assert_eq!((found.log_start_offset, found.log_end_offset), (Offset(4), Offset(4)));
    found.snapshot == Some(producers)
}

/// The newest frames of a partition are gone, and with them the records below its log start. If
/// nobody looked at what the checkpoint proves, it could as well prove nothing.
fn what_the_checkpoint_proves_is_named_when_it_is_gone(is_kept: bool) -> bool {
    let proven = |offset| if is_kept { Offset(offset) } else { Offset::ZERO };
    let entry = PartitionEntry {
        recovery_point: Offset(8),
        log_start: proven(10),
        high_watermark: proven(12),
        ..PartitionEntry::default()
    };
    let checkpoint = Checkpoint {
        durable_sequence: 5,
        oldest_needed: 3,
        partitions: vec![(id(0), entry)],
        ..Checkpoint::default()
    };
    let mut replay = Replay::new(&checkpoint);
    replay.play(vec![Item::Lost { from: 3, to: 5 }]);
    let state = &replay.partitions[&id(0)];
    state.is_suspect && state.log_end == Offset(12) && state.damaged == [Offset(8)..Offset(12)]
}

/// The process is killed after it renamed a checkpoint that tells of a new log start, and before it
/// synced the name. The next start removes what lies below; then the power fails, at any call.
fn a_checkpoint_that_a_start_acts_on_stays(is_kept: bool) -> bool {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..3 {
        // A segment each.
        node.append(&log, 1, 1500, tag);
        node.write().unwrap();
        node.spill().unwrap();
    }
    log.advance_log_start(Offset(2), Box::new(|| ()));
    faults.inject(Fault::eio(Call::SyncDir).on_path("data/wal"));
    node.spill().unwrap_err();
    drop((node, log));
    mem.kill();
    for call in 1.. {
        for seed in 0..16 {
            let mem = mem.fork();
            let faults = FaultFileSystem::new(Arc::new(mem.clone()));
            if !is_kept {
                faults.inject(Fault::left_out(Call::SyncDir).on_path("data/wal").times(1));
            }
            let fs: Arc<dyn FileSystem> = Arc::new(faults);
            mem.crash_at(mem.calls() + call);
            if Node::open(&fs, small_config()).is_ok() && !mem.is_off() {
                return true;
            }
            mem.crash(seed);
            let node = Node::open(&fs, small_config()).unwrap();
            if node.recovered.partitions.iter().any(|found| !found.damaged.is_empty()) {
                return false;
            }
        }
    }
    unreachable!("a start ends")
}

/// What a history without the rule breaks; a failed assertion of ours counts as well.
fn broken_by(rule: Rule, seed: u64, trouble: Trouble) -> Option<String> {
    without(rule, || run(seed, trouble)).err()
}
