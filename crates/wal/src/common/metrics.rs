//! The Prometheus metrics of the storage engine. Their handles are resolved once, at registration.

use prometheus::{Gauge, Histogram, IntCounter, IntGauge, Registry};
use tidelog_base::{
    metrics::{self, counter, float_gauge, gauge},
    metrics_table,
};

use crate::common::config::WalConfig;

metrics_table! {
    /// Metrics of one data directory; clones share them.
    pub struct WalMetrics {
        // The writer: group commits, syncs, the queue and the tail cache.
        /// Bytes written to the write-ahead log, padding included.
        pub wal_append_bytes: IntCounter = counter("tidelog_wal_append_bytes_total");
        /// Bytes of large batches written once, to a segment file instead of the write-ahead log.
        pub wal_early_bytes: IntCounter = counter("tidelog_wal_early_bytes_total");
        /// Group commits to the write-ahead log. Each writes the queued batches with one sync.
        pub wal_groups: IntCounter = counter("tidelog_wal_groups_total");
        /// Batches written per group commit.
        pub wal_group_frames: Histogram = histogram("tidelog_wal_group_frames", 1.0, 14);
        /// Bytes written per group commit, padding between batches included.
        pub wal_group_bytes: Histogram = histogram("tidelog_wal_group_bytes", 256.0, 15);
        /// Longest time that a batch of a group commit was queued, in seconds.
        pub wal_queue_wait: Histogram = histogram("tidelog_wal_queue_wait_seconds", 16e-6, 16);
        /// Time to write a group commit, in seconds.
        pub wal_write_duration: Histogram =
            histogram("tidelog_wal_write_duration_seconds", 16e-6, 16);
        /// Time to write and sync a group commit, in seconds. Above 0.1 is slow.
        pub wal_fsync_duration: Histogram =
            histogram("tidelog_wal_fsync_duration_seconds", 64e-6, 16);
        /// Bytes of records that wait to be written. At the limit, producers wait.
        pub wal_queue_depth_bytes: IntGauge = gauge("tidelog_wal_queue_depth_bytes");
        /// Limit of the bytes that wait to be written (wal.queue.max.bytes).
        pub wal_queue_depth_limit: IntGauge = gauge("tidelog_wal_queue_depth_bytes_limit");
        /// Bytes of records not yet in segment files. At the limit, producers wait.
        pub wal_tail_bytes: IntGauge = gauge("tidelog_wal_tail_bytes");
        /// Limit of the bytes not yet in segment files (wal.tail.max.bytes).
        pub wal_tail_limit: IntGauge = gauge("tidelog_wal_tail_bytes_limit");
        /// Limit of the bytes of all write-ahead log files: wal.max.bytes in whole files.
        pub wal_bytes_limit: IntGauge = gauge("tidelog_wal_bytes_limit");
        /// Write-ahead log files that recovery would replay after a restart.
        pub wal_segments: IntGauge = gauge("tidelog_wal_segments");

        // The disk's measured cost.
        /// 1 while the disk is used as a network volume, because of its round trip.
        pub disk_remote: IntGauge = gauge("tidelog_wal_disk_remote");
        /// Time that the fastest recent group commits took, in seconds.
        pub disk_round_trip: Gauge = float_gauge("tidelog_wal_disk_round_trip_seconds");
        /// Unsynced bytes of a partition from which its batches are written only once.
        pub early_threshold: IntGauge = gauge("tidelog_wal_early_threshold_bytes");

        // Recovery.
        /// Damaged frames found in the write-ahead log. Should be 0; more means a failing disk.
        pub wal_corrupt_records: IntCounter = counter("tidelog_wal_corrupt_records_total");
        /// Startups that truncated an incomplete or damaged WAL write not known to be synced.
        pub wal_recovery_cuts: IntCounter = counter("tidelog_wal_recovery_cuts_total");
        /// Duration of log recovery at startup, in seconds.
        pub wal_recovery_seconds: Histogram = histogram("tidelog_wal_recovery_seconds", 1e-3, 16);

        // Spill and checkpoint.
        /// Bytes of records added to segments, copied from the write-ahead log or written directly.
        pub spill_bytes: IntCounter = counter("tidelog_wal_spill_bytes_total");
        /// Time of one pass that moves records to segment files, in seconds.
        pub spill_duration: Histogram = histogram("tidelog_wal_spill_duration_seconds", 1e-3, 14);
        /// Checkpoints written. Recovery replays the write-ahead log from the latest one.
        pub checkpoints: IntCounter = counter("tidelog_wal_checkpoints_total");
        /// 1 while the disk is full and writes are refused.
        pub disk_full: IntGauge = gauge("tidelog_wal_disk_full");

        // Reads.
        /// Reads served from memory, for consumers that keep up.
        pub tail_hits: IntCounter = counter("tidelog_wal_tail_hits_total");
        /// Reads of records that are no longer in memory.
        pub tail_misses: IntCounter = counter("tidelog_wal_tail_misses_total");
        /// Reads served from segment files, for consumers that lag or start over.
        pub cold_reads: IntCounter = counter("tidelog_wal_cold_reads_total");
        /// Reads served from segment files that had been read ahead.
        pub cold_reads_ahead: IntCounter = counter("tidelog_wal_cold_reads_ahead_total");
        /// Bytes of records read from segment files.
        pub cold_read_bytes: IntCounter = counter("tidelog_wal_cold_read_bytes_total");
        /// Bytes of records that the kernel sent from its page cache, without a copy.
        pub cold_sent_bytes: IntCounter = counter("tidelog_wal_cold_sent_bytes_total");
        /// Time of one read from segment files, in seconds, excluding queue time.
        pub cold_read_duration: Histogram =
            histogram("tidelog_wal_cold_read_duration_seconds", 16e-6, 18);
        /// Bytes of segment files read ahead of consumer fetches.
        pub read_ahead_bytes: IntCounter = counter("tidelog_wal_read_ahead_bytes_total");
        /// Damaged ranges found in segment files. Should be 0; more means a failing disk.
        pub damaged_ranges: IntCounter = counter("tidelog_wal_damaged_ranges_total");

        // Scrubbing and repairs.
        /// Bytes of segment files that the background scrub has verified.
        pub scrub_bytes: IntCounter = counter("tidelog_log_scrub_bytes_total");
        /// Segments that the scrub has skipped after an I/O error that shows no damage.
        pub scrub_errors: IntCounter = counter("tidelog_log_scrub_errors_total");
        /// Share of the segment bytes that the current scrub pass has verified, 0 to 1.
        pub scrub_progress: Gauge = float_gauge("tidelog_log_scrub_progress_ratio");
        /// Damaged segments that were repaired with records of another replica.
        pub repaired_segments: IntCounter = counter("tidelog_log_repaired_segments_total");

        // Retention and removals.
        /// Segments of all partitions on this node.
        pub segments: IntGauge = gauge("tidelog_log_segments");
        /// Segments deleted by retention and DeleteRecords.
        pub dropped_segments: IntCounter = counter("tidelog_log_dropped_segments_total");
        /// Bytes of segments deleted by retention and DeleteRecords.
        pub dropped_bytes: IntCounter = counter("tidelog_log_dropped_bytes_total");
        /// Time of the last completed retention check, in seconds since 1970.
        pub retention_last_run: IntGauge =
            gauge("tidelog_log_retention_last_run_timestamp_seconds");
        /// Deleted segment files and partitions that still take disk space.
        pub removals_waiting: IntGauge = gauge("tidelog_log_removals_waiting");
        /// Files of acknowledged records that this node has truncated. Should be 0.
        pub truncated_files: IntGauge = gauge("tidelog_log_truncated_files");

        // Compaction.
        /// Completed compaction passes over a partition.
        pub cleaner_passes: IntCounter = counter("tidelog_log_cleaner_passes_total");
        /// Bytes of segment files that compaction read.
        pub cleaner_read_bytes: IntCounter = counter("tidelog_log_cleaner_read_bytes_total");
        /// Bytes of segment files that compaction wrote.
        pub cleaner_written_bytes: IntCounter = counter("tidelog_log_cleaner_written_bytes_total");
        /// Records that compaction removed.
        pub cleaner_removed_records: IntCounter =
            counter("tidelog_log_cleaner_removed_records_total");
        /// Batches that compaction could not decode and left unchanged.
        pub cleaner_unread_batches: IntCounter =
            counter("tidelog_log_cleaner_unread_batches_total");
        /// Compaction passes that failed, because of damage or a full disk. See the log.
        pub cleaner_failures: IntCounter = counter("tidelog_log_cleaner_failures_total");
        /// Damaged partitions that are not compacted. Should be 0.
        pub cleaner_uncleanable: IntGauge = gauge("tidelog_log_cleaner_uncleanable_partitions");
        /// Longest time that an expired tombstone has been kept for a lagging replica, in seconds.
        pub cleaner_tombstone_wait: IntGauge = gauge("tidelog_log_cleaner_tombstone_wait_seconds");
        /// Highest dirty ratio of any partition, 0 to 1. Stays near 1 if compaction lags.
        pub cleaner_dirty_ratio: Gauge = float_gauge("tidelog_log_cleaner_max_dirty_ratio");
        /// Longest time that a partition has been due for compaction, in seconds.
        pub cleaner_delay: IntGauge = gauge("tidelog_log_cleaner_delay_seconds");
        /// Last time that nothing was left to compact, in seconds since 1970.
        pub cleaner_last_run: IntGauge = gauge("tidelog_log_cleaner_last_run_timestamp_seconds");
    }
}

impl WalMetrics {
    /// Sets the gauges that report the configured limits.
    pub(crate) fn set_limits(&self, config: &WalConfig) {
        let gauge = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
        self.wal_queue_depth_limit.set(gauge(config.queue_bytes_max));
        self.wal_tail_limit.set(gauge(config.tail_bytes_max));
        self.wal_bytes_limit.set(gauge(config.files_bytes_max()));
    }
}

/// Registers a histogram whose buckets start at `first` and double in size.
fn histogram(
    registry: &Registry,
    name: &str,
    help: &str,
    first: f64,
    buckets: usize,
) -> Result<Histogram, prometheus::Error> {
    metrics::histogram(registry, name, help, &prometheus::exponential_buckets(first, 2.0, buckets)?)
}
