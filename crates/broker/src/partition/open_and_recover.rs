//! Opens a partition: opens its log and rebuilds its replica state from a snapshot and the log.

use std::sync::{Arc, Mutex, OnceLock, atomic::AtomicBool};

use tidelog_replica::{PartitionSnapshot, RecoveredLog, Replica, ScannedBatches};
use tidelog_types::{Clock, Offset, TopicIdPartition};
use tidelog_wal::{Log, LogObserver, LogSettings, RecoveredPartition, Wal, WalError};
use tracing::{debug, warn};

use super::{LockedReplica, Partition, PartitionInner, late_arrivals::LateArrivals};

impl Partition {
    /// Opens a partition's log and rebuilds its state up to the log end. The partition is neither
    /// leader nor follower yet.
    ///
    /// # Errors
    /// Fails if the WAL can't open the log.
    pub fn open(
        wal: &Wal,
        id: TopicIdPartition,
        recovered: Option<&RecoveredPartition>,
        settings: LogSettings,
        clock: Arc<dyn Clock>,
    ) -> Result<Partition, WalError> {
        let now_ms = clock.wall_ms();
        let replica = recovered.map_or_else(Replica::default, |it| restore(it, settings.is_tiered));
        let last_fetched_at = clock.elapsed();
        let late_arrivals = match recovered {
            Some(log) if log.log_start_offset < log.log_end_offset => {
                LateArrivals::recovered(last_fetched_at)
            }
            _ => LateArrivals::default(),
        };
        let shared = Arc::new(PartitionInner {
            id,
            clock,
            log: OnceLock::new(),
            apply_lock: Mutex::default(),
            role_lock: Mutex::default(),
            is_throttling: AtomicBool::new(false),
            may_be_paused: AtomicBool::new(false),
            state: Mutex::new(LockedReplica {
                replica,
                last_fetched_at,
                late_arrivals,
                ..LockedReplica::default()
            }),
        });
        let observer: Arc<dyn LogObserver> = Arc::clone(&shared) as Arc<dyn LogObserver>;
        let log = Arc::new(wal.open_log(id, settings, observer)?);
        assert!(shared.log.set(Arc::downgrade(&log)).is_ok(), "partition {id} was opened twice");
        replay(&mut shared.lock().replica, &log, now_ms);
        Ok(Partition {
            log,
            shared,
            topic_counters: Arc::default(),
            counters: Default::default(),
            greatest_timestamp: Default::default(),
        })
    }
}

/// Restores the replica state from the newest snapshot. The batches after it are replayed later.
pub(super) fn restore<P, F>(recovered: &RecoveredPartition, is_tiered: bool) -> Replica<P, F> {
    let snapshot =
        recovered.snapshot.as_ref().and_then(|snapshot| {
            match PartitionSnapshot::decode(&snapshot.bytes) {
                Ok(decoded) => Some((snapshot.end_offset, decoded)),
                Err(error) => {
                    warn!(
                        id = %recovered.id, %error,
                        "cannot decode the partition snapshot: replaying the log instead"
                    );
                    None
                }
            }
        });
    let RecoveredPartition { log_start_offset, log_end_offset, high_watermark, .. } = *recovered;
    let found =
        RecoveredLog { log_start_offset, log_end_offset, high_watermark, snapshot, is_tiered };
    Replica::restore(found)
}

/// Replays the batches after the snapshot. If some are unreadable, producers whose latest batches
/// may be among them must start over, and no follower truncates its log because of them.
pub(super) fn replay<P, F>(replica: &mut Replica<P, F>, log: &Log, now_ms: i64) {
    if let Some(damage) = log.damage() {
        if damage.is_suspect {
            return replica.mark_damaged_below(Some(Offset(i64::MAX)));
        }
        replica.mark_damaged_below(damage.ranges.last().map(|range| range.end));
    }
    let from = replica.replayed_end_offset().max(log.log_start_offset());
    let log_end_offset = replica.log_end_offset();
    if from >= log_end_offset {
        return;
    }
    let lost = match log.headers_from(from) {
        Ok(mut found) => {
            // A leader appends during the replay after a repair.
            found.headers.retain(|batch| batch.base_offset < log_end_offset);
            let batches = found.headers.len();
            debug!(
                partition = log.name(),
                batches, "replayed the batches after the partition snapshot"
            );
            let found = ScannedBatches {
                batches: &found.headers,
                markers: &found.markers,
                holes_below: found.holes_below,
                damaged_below: found.damaged_below,
            };
            replica.replay_all(found, from, now_ms)
        }
        Err(error) => {
            warn!(
                partition = log.name(), %error,
                "cannot rebuild the producer state from the log; follow the LogDamaged runbook"
            );
            replica.on_replay_failed();
            Some(log_end_offset)
        }
    };
    if let Some(below) = lost {
        let partition = log.name();
        warn!(
            partition, replayed_from_offset = %from, lost_before_offset = %below,
            "producer state was lost: idempotent producers must start over with a new producer id \
             or epoch; restart those that fail"
        );
        replica.mark_producer_history_lost(below, now_ms);
        if !replica.transactions().is_complete() {
            warn!(
                partition, before_offset = %below,
                "transaction markers may be unreadable: read_committed consumers can't read past \
                 them, and compaction stops, until the log is repaired; see the LogDamaged runbook"
            );
        }
    }
}
