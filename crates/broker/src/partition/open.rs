//! Opens a partition's log and brings what is known of it up to the log's end.

use std::sync::{Arc, Mutex, OnceLock};

use tidelog_replica::{PartitionSnapshot, ReadBack, Replica, Restored};
use tidelog_types::{Clock, Offset, TopicIdPartition};
use tidelog_wal::{Log, LogObserver, LogSettings, RecoveredPartition, Wal, WalError};
use tracing::{debug, warn};

use super::{LockedReplica, Partition, PartitionInner};

impl Partition {
    /// Opens a partition's log and brings its state up to the log's end. It neither leads nor
    /// follows yet.
    ///
    /// # Errors
    /// As the log says.
    pub fn open(
        wal: &Wal,
        id: TopicIdPartition,
        recovered: Option<&RecoveredPartition>,
        settings: LogSettings,
        clock: Arc<dyn Clock>,
    ) -> Result<Partition, WalError> {
        let (now_ms, expiry_ms) = (clock.wall_ms(), clock.expiry_ms());
        let replica = recovered.map_or_else(Replica::default, |found| restore(found, expiry_ms));
        let shared = Arc::new(PartitionInner {
            id,
            clock,
            log: OnceLock::new(),
            news: Mutex::default(),
            changes: Mutex::default(),
            state: Mutex::new(LockedReplica { replica, on_held: None }),
        });
        let observer: Arc<dyn LogObserver> = Arc::clone(&shared) as Arc<dyn LogObserver>;
        let log = Arc::new(wal.open_log(id, settings, observer)?);
        assert!(shared.log.set(Arc::downgrade(&log)).is_ok(), "a partition is opened once");
        replay(&mut shared.lock().replica, &log, now_ms);
        Ok(Partition { log, shared })
    }
}

/// What the newest snapshot knows; what follows it is replayed later.
pub(super) fn restore<P, F>(recovered: &RecoveredPartition, expiry_ms: i64) -> Replica<P, F> {
    let snapshot =
        recovered.snapshot.as_ref().and_then(|snapshot| {
            match PartitionSnapshot::decode(&snapshot.bytes) {
                Ok(decoded) => Some((snapshot.tag, decoded)),
                Err(error) => {
                    warn!(id = %recovered.id, %error, "reading the log instead of a snapshot");
                    None
                }
            }
        });
    let RecoveredPartition { log_start_offset, log_end_offset, high_watermark, .. } = *recovered;
    let found = Restored { log_start_offset, log_end_offset, high_watermark, snapshot };
    Replica::restore(found, expiry_ms)
}

/// Takes in the batches behind the snapshot. Where some cannot be read, producers whose last
/// batches may be among them have to start over, and no follower cuts its log for want of them.
pub(super) fn replay<P, F>(replica: &mut Replica<P, F>, log: &Log, now_ms: i64) {
    if let Some(damage) = log.damage() {
        if damage.is_suspect {
            return replica.doubt(Some(Offset(i64::MAX)));
        }
        replica.doubt(damage.ranges.last().map(|range| range.end));
    }
    let from = replica.included_end_offset().max(log.log_start_offset());
    let log_end_offset = replica.log_end_offset();
    if from >= log_end_offset {
        return;
    }
    let lost = match log.headers_from(from) {
        Ok(found) => {
            let batches = found.headers.len();
            debug!(id = %log.id(), batches, "read batches behind a snapshot");
            let found = ReadBack {
                batches: &found.headers,
                holes_below: found.holes_below,
                damaged_below: found.damaged_below,
            };
            replica.replay_all(found, from, now_ms)
        }
        Err(error) => {
            warn!(partition = log.name(), %error, "producers could not be read back");
            replica.fail_to_replay();
            Some(log_end_offset)
        }
    };
    if let Some(below) = lost {
        let partition = log.name();
        warn!(partition, %from, %below, "idempotent producers must start over");
        replica.lose_producers(below, now_ms);
    }
}
