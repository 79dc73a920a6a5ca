//! The writer's measurements of the disk, by which the other threads limit their use of it.

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_journal::chain::FilePool;

use crate::{
    common::{config::WalConfig, metrics::WalMetrics},
    decisions::{
        disk_cost::{BACKGROUND_BYTES_MAX, DiskCost, GroupBytes},
        slow_disk_detector::WriteTimes,
    },
    files::early_segments::EarlyFilePool,
    sync::{self, lock},
};

/// The cost and the durations of the recent group commits.
#[derive(Debug)]
pub(crate) struct DiskLoad {
    config: Arc<WalConfig>,
    metrics: Arc<WalMetrics>,
    pool: Arc<FilePool>,
    early_files: Option<Arc<EarlyFilePool>>,
    cost: Mutex<DiskCost>,
    pub(crate) write_times: Mutex<WriteTimes>,
}

impl DiskLoad {
    pub(crate) fn new(
        config: Arc<WalConfig>,
        metrics: Arc<WalMetrics>,
        pool: Arc<FilePool>,
        early_files: Option<Arc<EarlyFilePool>>,
    ) -> DiskLoad {
        DiskLoad {
            config,
            metrics,
            pool,
            early_files,
            cost: Mutex::default(),
            write_times: Mutex::default(),
        }
    }

    pub(crate) fn cost(&self) -> DiskCost {
        *lock(&self.cost)
    }

    /// Records the cost of a group commit that ended at `now`, and applies the new estimate.
    pub(crate) fn record_group(&self, bytes: GroupBytes, taken: Duration, now: Instant) {
        let mut cost = lock(&self.cost);
        cost.record(bytes, taken, now);
        self.pool.set_skips_zeros(cost.are_zeros_costly(now));
        if let Some(early_files) = &self.early_files {
            let bytes_min = cost.own_sync_bytes_min(&self.config);
            early_files.set_own_sync_bytes_min(bytes_min);
            self.metrics.early_threshold.set(bytes_min as i64);
        }
        self.metrics.disk_remote.set(cost.is_remote().into());
        self.metrics.disk_round_trip.set(cost.round_trip().unwrap_or_default().as_secs_f64());
    }

    /// Returns the bytes that one background job may have in flight on the disk.
    pub(crate) fn background_bytes_max(&self) -> u64 {
        // With `wal.dir`, only early files bring a group commit to the segments' volume.
        let has_early_files = self.early_files.as_ref().is_some_and(|pool| pool.in_use() > 0);
        match self.config.wal_dir.is_none() || has_early_files {
            true => self.cost().background_bytes_max(sync::now()),
            false => BACKGROUND_BYTES_MAX,
        }
    }
}
