//! Tests that every crash-safety rule is necessary: with the rule disabled, some history violates
//! the WAL's guarantees.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::{
    checkpoint::a_lost_frame_leaves_idle_partitions_alone,
    combined_snapshots::a_truncation_voids_the_entry,
    data_loss_repair::{an_accepted_loss_stays_accepted, no_acknowledged_offset_is_reused},
    erasure::an_erasure_spares_the_batches_that_frames_point_to,
    file_sizes::a_failed_roll_keeps_the_listed_file,
    model::FaultMode,
    planted_bugs::{Rule, without},
    random_crashes::run,
    remote_disk::a_failed_sync_is_not_hidden_by_a_retriable_error,
    segment_repair::{
        a_repaired_segment_is_synced, a_truncation_voids_a_repair,
        damage_is_listed_until_the_swap_is_durable,
    },
    support::*,
    wal_directory::{
        a_crash_in_a_checkpoint_keeps_the_pairing, a_move_survives_crashes,
        the_previous_checkpoint_is_refused,
    },
};
use crate::{
    WalConfig,
    common::observer::Snapshot,
    formats::{
        checkpoint::{Checkpoint, PartitionEntry},
        frame::{FrameHeader, FrameKind, idle_frame},
    },
    interface::recovery::{WalItem, replay::Replay},
};

/// The number of histories tried before a rule is declared unnecessary.
const SEEDS: u64 = 4000;

/// The rules that random histories must show to be necessary, each with the fault mode to use and
/// a seed to try first. If the test becomes slow, replace the seeds with those that it prints.
const NEEDED: [(Rule, FaultMode, u64); 31] = [
    (Rule::SuccessorSeals, FaultMode::None, 74),
    (Rule::ResetFrame, FaultMode::None, 9),
    (Rule::CheckpointSynced, FaultMode::None, 0),
    (Rule::DurableEndBelowTruncations, FaultMode::None, 2),
    (Rule::TruncateLowersHighWatermark, FaultMode::None, 28),
    (Rule::TruncateDropsSnapshots, FaultMode::None, 39),
    (Rule::SpillDurableOnly, FaultMode::None, 0),
    (Rule::SpillSkipsTruncating, FaultMode::None, 2),
    (Rule::EntryCarriedOver, FaultMode::None, 59),
    (Rule::CheckpointBeforeTruncation, FaultMode::None, 34),
    (Rule::LogStartFirst, FaultMode::None, 319),
    (Rule::RemovalEntry, FaultMode::None, 1164),
    (Rule::RecycleBelowOldestNeeded, FaultMode::None, 3),
    (Rule::AckAfterSync, FaultMode::None, 4),
    (Rule::FailedSyncEnds, FaultMode::None, 9),
    (Rule::CheckpointProvesSync, FaultMode::FlipWal, 80),
    (Rule::TornTailDiscarded, FaultMode::None, 37),
    (Rule::DamageIsNotTorn, FaultMode::FlipWal, 3),
    (Rule::FreshFile, FaultMode::None, 145),
    (Rule::ReplayAboveSpilled, FaultMode::None, 4),
    (Rule::DamageCheckpointed, FaultMode::FlipWal, 312),
    (Rule::LostHeaderSuspect, FaultMode::FlipWal, 312),
    (Rule::LinkClears, FaultMode::FlipWal, 106),
    (Rule::RecoveryReadsTheDisk, FaultMode::None, 105),
    (Rule::RecoveryCheckpoints, FaultMode::None, 1),
    (Rule::TwoCheckpoints, FaultMode::DamageCheckpoint, 0),
    (Rule::BothBeforeUse, FaultMode::DamageCheckpoint, 13),
    (Rule::SegmentsSynced, FaultMode::None, 0),
    (Rule::EarlySynced, FaultMode::None, 2),
    (Rule::EarlyNamed, FaultMode::None, 6),
    (Rule::EarlyPinned, FaultMode::None, 84),
];

/// This searches for minutes if the recorded seeds are stale.
#[test]
fn disabling_any_rule_breaks_some_history() {
    let only = std::env::var("TIDELOG_RULE").ok();
    let mut unneeded = Vec::new();
    for (rule, fault_mode, recorded) in NEEDED {
        if only.as_ref().is_some_and(|only| *only != format!("{rule:?}")) {
            continue;
        }
        let mut seeds = std::iter::once(recorded).chain(0..SEEDS);
        match seeds.find_map(|seed| broken_by(rule, seed, fault_mode)) {
            Some(how) => eprintln!("{rule:?}: {how}"),
            None => unneeded.push(rule),
        }
    }
    assert_eq!(unneeded, [], "no history needs these rules");
}

type Case = fn(bool) -> bool;

/// Rules that random histories rarely or never exercise have a dedicated case each. A case takes
/// whether the rule is enabled, and returns whether the WAL behaved correctly.
#[test]
fn disabling_any_defence_breaks_its_dedicated_case() {
    let defences: [(&str, Case); 19] = [
        ("the epoch of a frame", a_forged_frame_is_rejected),
        ("what the checkpoint proves", lost_checkpointed_offsets_are_reported),
        ("the checkpoint's name synced again", startup_syncs_the_checkpoint_before_using_it),
        ("the snapshot before the log start", producer_state_outlives_deleted_records),
        ("the positions of idle partitions", |is_kept| {
            unless(is_kept, Rule::IdlePositionsRise, a_lost_frame_leaves_idle_partitions_alone)
        }),
        ("recycling after the checkpoint", |is_kept| {
            unless(is_kept, Rule::RecycleAfterCheckpoint, wal_files_outlive_a_failed_checkpoint)
        }),
        ("the precedence of a fatal error", |is_kept| {
            unless(is_kept, Rule::FatalErrorFirst, a_failed_sync_is_not_hidden_by_a_retriable_error)
        }),
        ("dropping the entry of a combined snapshot", |is_kept| {
            unless(is_kept, Rule::TruncateDropsCombined, || a_truncation_voids_the_entry(12))
        }),
        ("the truncation count of such an entry", |is_kept| {
            unless(is_kept, Rule::CombinedPredatesTruncation, || a_truncation_voids_the_entry(2))
        }),
        ("the frames before a trim", |is_kept| {
            unless(
                is_kept,
                Rule::TrimWaitsForFrames,
                an_erasure_spares_the_batches_that_frames_point_to,
            )
        }),
        ("the checkpoint that accepts a loss", an_accepted_loss_stays_accepted),
        ("the end above all that was told", no_acknowledged_offset_is_reused),
        ("the marker before the checkpoint", a_crash_in_a_checkpoint_keeps_the_pairing),
        ("the marker after the checkpoint", the_previous_checkpoint_is_refused),
        ("the new WAL before the checkpoint that names it", a_move_survives_crashes),
        ("the list before a free file is deleted", a_failed_roll_keeps_the_listed_file),
        ("the sync of a repaired segment", a_repaired_segment_is_synced),
        ("the swap before the damage is cleared", damage_is_listed_until_the_swap_is_durable),
        ("the truncation count of a repair", a_truncation_voids_a_repair),
    ];
    for (rule, holds_up) in defences {
        assert!(holds_up(true), "{rule}: does not do what it is for");
        assert!(!holds_up(false), "{rule}: is not what holds here");
    }
}

/// Runs `case`, with `rule` disabled unless `is_kept`.
fn unless(is_kept: bool, rule: Rule, case: fn() -> bool) -> bool {
    if is_kept { case() } else { without(rule, case) }
}

/// A spill fails to write its checkpoint while the writer goes on to further files, and then the
/// power fails. Returns whether all records survive.
fn wal_files_outlive_a_failed_checkpoint() -> bool {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    // A file holds five groups.
    for tag in 0..22 {
        node.steppers.preallocator.step().unwrap();
        node.append(&log, 1, 64, tag);
        node.write().unwrap();
        if tag == 6 {
            faults.inject(Fault::eio(Call::Rename).on_path("wal/checkpoint"));
            node.spill().unwrap_err();
            faults.clear();
        }
    }
    assert_eq!(log.durable_end_offset(), Offset(22));
    drop((node, log));
    mem.crash(1);
    let node = Node::open(&fs, small_config()).unwrap();
    node.recovered.partitions.first().is_some_and(|found| {
        !found.suspect && found.damaged.is_empty() && found.log_end_offset == Offset(22)
    })
}

/// A producer sends a batch whose records contain a forged frame, and then the batch's real frame
/// header is corrupted. A producer cannot know the WAL file's epoch; giving the forgery the right
/// epoch is equivalent to disabling the epoch check.
fn a_forged_frame_is_rejected(is_kept: bool) -> bool {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    let sequence = node.wal.shared().queue.lock().next_sequence;
    // The records follow a 96-byte frame header and a 61-byte batch header. After 35 more bytes
    // comes an aligned position where a frame could start.
    let mut records = vec![0; 35];
    let forged = batch(Offset(0), 4, 64, 99);
    let file = node.wal.shared().pool.live_files().pop().expect("a file is being written");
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
    // The file's first group is recovery's idle frame, and the second holds this batch. The third
    // repeats the batch's frame header, 32 bytes in. Corrupt both copies.
    for position in [2 * 4096 + 128 + 20, 3 * 4096 + 32 + 20] {
        mem.flip("/data/wal/00000000000000000000.wal", position, 0).unwrap();
    }
    let node = Node::open(&fs, small_config()).unwrap();
    let found = node.recovered.partitions.first();
    node.recovered.torn_tail.is_none()
        && found.is_some_and(|found| found.suspect && found.log_end_offset == Offset(2))
}

/// Returns whether the producer state survives a crash after all of a partition's records were
/// deleted.
fn producer_state_outlives_deleted_records(is_kept: bool) -> bool {
    unless(is_kept, Rule::ProducersBeforeLogStart, producers_outlive_records)
}

fn producers_outlive_records() -> bool {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    // Disable periodic snapshots, so that only the new log start offset can trigger one.
    let config = WalConfig { snapshot_interval_bytes: u64::MAX, ..small_config() };
    let mut node = Node::open(&fs, config).unwrap();
    let (log, observer) = node.log(0);
    node.append(&log, 4, 64, 1);
    node.write().unwrap();
    node.spill().unwrap();
    let producers = Snapshot { end_offset: Offset(4), bytes: Bytes::from_static(b"producers") };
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

/// A partition's newest frames are lost, including records below its checkpointed log start offset.
/// Returns whether those offsets are reported as damaged. Unless `is_kept`, the checkpoint has no
/// such offsets, which is equivalent to recovery ignoring them.
fn lost_checkpointed_offsets_are_reported(is_kept: bool) -> bool {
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
    replay.replay_frames(vec![WalItem::Lost { from: 3, to: 5 }]);
    let state = &replay.partitions[&id(0)];
    state.is_suspect && state.log_end == Offset(12) && state.damaged == [Offset(8)..Offset(12)]
}

/// The process is killed after renaming a checkpoint with a new log start offset, but before
/// syncing the directory. The next startup deletes the segments below that offset, and the power
/// fails at any call. Returns whether no damage results.
fn startup_syncs_the_checkpoint_before_using_it(is_kept: bool) -> bool {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for tag in 0..3 {
        // Each batch fills one segment.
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
                faults.inject(Fault::skipped(Call::SyncDir).on_path("data/wal").times(1));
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

/// Runs one history with `rule` disabled, and returns the violation, if any. A failed internal
/// assertion counts as one.
fn broken_by(rule: Rule, seed: u64, fault_mode: FaultMode) -> Option<String> {
    without(rule, || run(seed, fault_mode)).err()
}
