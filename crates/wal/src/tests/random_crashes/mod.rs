//! Model-based crash tests: random histories of one data directory, each crashed repeatedly and
//! compared with a model.
//!
//! The model lists each partition's operations with the sequences of their frames. After a recovery
//! that kept everything up to some sequence, each partition must equal the result of the operations
//! up to there, and those must include every acknowledged operation.

/// Prints a step of the history if `TIDELOG_TRACE` is set.
macro_rules! trace {
    ($world:expr, $($text:tt)*) => {
        if $world.trace {
            eprintln!($($text)*);
        }
    };
}

mod bit_flips;
mod compare_with_model;
mod crashes;
mod operations;

use std::{
    collections::BTreeMap,
    ops::Range,
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_journal::{
    chain::{self, ChainConfig, ChainFile, FileHeader, FoundFiles},
    env::{FileSystem, fault_injection::FaultFileSystem, mem::MemFileSystem},
    error::{DiskError, Fatal},
};
use tidelog_testkit::by_size;
use tidelog_types::{Entry, Offset, TopicIdPartition};

use super::{model::*, planted_bugs, support::*};
use crate::{
    Durability, Log, LogSettings, ReadError, ReadOutcome, Snapshot, StorageError, WalConfig,
    WalError,
    common::paths::{checkpoint_dir, partition_dir, wal_dir},
    files::{
        file_cache::FileCache,
        segment::{Segments, SegmentsConfig},
    },
    formats::{
        checkpoint::{Checkpoint, CheckpointCopies},
        combined_snapshots,
        frame::FrameHeader,
        producer_snapshot,
    },
    interface::wal_files::OWNER,
    shared::log::LogInner,
};

/// The reason why a simulated process stopped: a violated guarantee, or a fatal error that may be
/// expected.
enum StopReason {
    Violation(String),
    /// The WAL stopped with this fatal error.
    Died(String),
}

impl From<Fatal> for StopReason {
    fn from(fatal: Fatal) -> StopReason {
        StopReason::Died(fatal.to_string())
    }
}

fn violation<T>(what: impl Into<String>) -> Result<T, StopReason> {
    Err(StopReason::Violation(what.into()))
}

/// A frame whose header the test has corrupted.
struct LostHeader {
    id: TopicIdPartition,
    sequence: u64,
}

struct World {
    mem: MemFileSystem,
    faults: FaultFileSystem,
    config: WalConfig,
    is_disk_remote: bool,
    has_erasures: bool,
    random: Random,
    node: Option<Node>,
    logs: BTreeMap<usize, (Log, Arc<TestObserver>)>,
    models: Vec<Model>,
    /// The sequence up to which frames were reported as durable, and so must survive.
    acknowledged_through: u64,
    next_tag: u64,
    fault_mode: FaultMode,
    flipped: u32,
    has_flipped_index: bool,
    /// The number of the sync that is set to fail in this process run, if any.
    failing_sync: Option<u64>,
    lost_headers: Vec<LostHeader>,
    trace: bool,
}

/// Runs one history. An error describes the violated guarantee.
pub(super) fn run(seed: u64, fault_mode: FaultMode) -> Result<(), String> {
    let (steps, restarts) = [(14, 2), (25, 2), (60, 3), (120, 4), (250, 5)][seed as usize % 5];
    let history = || World::new(seed, fault_mode).run_history(steps, restarts);
    match catch_unwind(AssertUnwindSafe(history)) {
        Ok(Ok(())) => Ok(()),
        Ok(Err(StopReason::Violation(what) | StopReason::Died(what))) => {
            Err(format!("TIDELOG_SEED={seed} {fault_mode:?}: {what}"))
        }
        Err(panic) => {
            let text = panic.downcast_ref::<String>().cloned();
            let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Err(format!(
                "TIDELOG_SEED={seed} {fault_mode:?}: panicked: {}",
                text.unwrap_or_default()
            ))
        }
    }
}

impl World {
    fn new(seed: u64, fault_mode: FaultMode) -> World {
        let mem = MemFileSystem::new();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        planted_bugs::leave_out_calls(&faults);
        mem.set_can_sync_all(!seed.is_multiple_of(3));
        if has_two_volumes(seed) {
            mem.mount(WAL_VOLUME);
        }
        let mut base = config_for(&mem);
        if matches!(seed % 19, 7 | 14 | 16) {
            // Few snapshots of the partitions' own, and a combined one in each pass.
            (base.snapshot_interval_bytes, base.combined_snapshot_factor) = (3000, 0);
        }
        if seed % 7 < 3 {
            base.log_start_checkpoint_logs_min = 1;
        }
        let models = (0..PARTITIONS).map(|_| Model { exists: true, ..Model::default() }).collect();
        World {
            faults,
            mem,
            config: WalConfig {
                durability: match fault_mode {
                    FaultMode::PageCache => Durability::PageCache,
                    _ => Durability::Synced,
                },
                reused_bytes_min: 1,
                early_bytes_min: if seed.is_multiple_of(2) { 150 } else { u64::MAX },
                // Frequent passes over some of the partitions, in several chunks and syncs.
                tail_bytes_base: if seed % 7 < 2 { 4 << 10 } else { u64::MAX },
                spill_dirty_bytes_max: if seed.is_multiple_of(7) { 1 } else { u64::MAX },
                ..base
            },
            is_disk_remote: seed % 11 < 4,
            // These remainders spare the seeds that are recorded for planted bugs.
            has_erasures: matches!(seed % 11, 5 | 10),
            random: Random::new(seed),
            node: None,
            logs: BTreeMap::new(),
            models,
            acknowledged_through: 0,
            next_tag: 1,
            fault_mode,
            flipped: 0,
            has_flipped_index: false,
            failing_sync: None,
            lost_headers: Vec::new(),
            trace: std::env::var("TIDELOG_TRACE").is_ok(),
        }
    }

    fn run_history(&mut self, steps: u64, restarts: u64) -> Result<(), StopReason> {
        for run in 0..=restarts {
            let is_last = run == restarts;
            if !self.recover(is_last)? {
                return Ok(());
            }
            self.check()?;
            if is_last {
                return Ok(());
            }
            let is_alive = self.random.percent(15) || self.run_operations(steps)?;
            if is_alive && self.fault_mode == FaultMode::DiskFull && !self.mem.is_off() {
                match self.check_appends_resume() {
                    Err(StopReason::Died(fatal)) => self.check_fatal_error(&fatal)?,
                    relieved => relieved?,
                }
            }
            self.lift_limits();
            self.crash_node();
        }
        Ok(())
    }
}

#[test]
fn no_history_loses_acknowledged_records_or_resurrects_discarded_ones() {
    check_all(0..375, FaultMode::None);
}

#[test]
fn a_flipped_bit_in_the_wal_is_reported_and_never_silently_shortens_a_log() {
    check_all(10_000..10_200, FaultMode::FlipWal);
}

#[test]
fn a_flipped_bit_in_a_segment_index_or_snapshot_never_serves_wrong_bytes() {
    check_all(20_000..20_200, FaultMode::FlipSegments);
}

#[test]
fn losing_either_checkpoint_copy_is_harmless() {
    check_all(60_000..60_200, FaultMode::DamageCheckpoint);
}

#[test]
fn a_full_disk_loses_nothing_and_appends_resume_automatically() {
    check_all(30_000..30_150, FaultMode::DiskFull);
}

#[test]
fn running_out_of_descriptors_loses_nothing() {
    check_all(40_000..40_125, FaultMode::FewDescriptors);
}

#[test]
fn with_page_cache_durability_a_power_loss_drops_only_a_suffix() {
    check_all(50_000..50_150, FaultMode::PageCache);
}

/// Runs the histories of `seeds` in a medium run, and a tenth of them in a small one.
fn check_all(seeds: Range<u64>, fault_mode: FaultMode) {
    let count = seeds.end - seeds.start;
    let seeds = tidelog_testkit::seeds(seeds.start, by_size(count / 10, count, 5000));
    let failures: Vec<String> = seeds.filter_map(|seed| run(seed, fault_mode).err()).collect();
    assert!(
        failures.is_empty(),
        "{} failures, first {:?}",
        failures.len(),
        &failures[..failures.len().min(5)]
    );
}
