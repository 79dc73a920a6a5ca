//! The partition leader's side of share groups (KIP-932): sessions, locks, acknowledgements and
//! dead letters. It works alike on one node and in a cluster.
//!
//! Architecture invariants:
//! * Nothing here is durable. The group's coordinator stores a snapshot of each partition's state.
//! * A response waits until a snapshot with its changes is on all in-sync replicas. That holds for
//!   deliveries too, so a deposed leader delivers nothing that its successor has finished.
//! * Nothing is rolled back. If a snapshot can't be stored, the state is dropped and loaded again.
//! * No fetch is woken under a lock.

mod broker_requests;
mod dead_letters;
mod fetch;
mod led_partition;
mod session;
mod state_writer;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, Weak, atomic::AtomicU64},
    time::Duration,
};

use arc_swap::ArcSwap;
use prometheus::IntGauge;
use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_metadata::MetadataImage;
use tidelog_replica::share_partition::ShareLimits;
use tidelog_types::{
    BrokerId, Clock, ErrorCode, LeaderEpoch, TopicIdPartition, group_config::GroupConfig,
};
use tidelog_wal::Wal;
use tokio::sync::{Semaphore, watch};

use self::led_partition::LedPartition;
pub use self::{
    fetch::ShareFetchLimits,
    session::{ShareRequest, ShareSession},
};
use crate::{
    config::{
        BrokerSettings,
        group_config::{group_config, group_defaults},
    },
    coordinator::runtime::command_queue::CoordinatorHandle,
    lifecycle::Cluster,
    metrics::{BrokerMetrics, share_groups::ShareMetrics},
    partition::replica_manager::ReplicaManager,
};

/// Serves the share consumers of the partitions that this broker leads. Its futures must be polled
/// on a tokio runtime.
pub struct ShareGroups {
    parts: ShareParts,
    defaults: GroupConfig,
    sessions_max: usize,
    memory_bytes_max: i64,
    /// By group id and member id. A session belongs to the connection that opened it.
    sessions: Mutex<BTreeMap<(String, String), Weak<ShareSession>>>,
    next_session_id: AtomicU64,
    /// Each entry has a task, which removes it when it ends.
    partitions: Mutex<BTreeMap<(String, TopicIdPartition), Arc<LedPartition>>>,
    /// Limits the requests in flight to each broker.
    request_limits: Mutex<BTreeMap<BrokerId, Arc<Semaphore>>>,
    /// Lets one partition at a time decompress records for dead letters.
    decompression: Semaphore,
    is_stopping: watch::Sender<bool>,
}

/// The broker components that share groups use.
pub(crate) struct ShareParts {
    pub me: BrokerId,
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub replicas: Arc<ReplicaManager>,
    pub wal: Wal,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<BrokerMetrics>,
    /// `None` on a standalone node.
    pub cluster: Option<Arc<Cluster>>,
    pub groups: CoordinatorHandle<GroupRequest, GroupResponse>,
}

/// Memory that counts against `share.memory.max.bytes` until this is dropped.
struct MemoryCharge {
    total: IntGauge,
    bytes: i64,
}

impl ShareGroups {
    pub(crate) fn new(parts: ShareParts, settings: &BrokerSettings) -> ShareGroups {
        ShareGroups {
            parts,
            defaults: group_defaults(settings),
            sessions_max: settings.group_share_max_share_sessions,
            memory_bytes_max: settings.share_memory_max_bytes,
            sessions: Mutex::default(),
            next_session_id: AtomicU64::new(0),
            partitions: Mutex::default(),
            request_limits: Mutex::default(),
            decompression: Semaphore::new(1),
            is_stopping: watch::Sender::new(false),
        }
    }

    /// Ends the partitions' tasks, and fails the requests that wait for them.
    pub(crate) fn stop(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Returns a group's state in a partition that this broker leads, and starts to load it if
    /// necessary.
    fn open_partition(
        self: &Arc<Self>,
        group_id: &str,
        id: TopicIdPartition,
    ) -> Result<Arc<LedPartition>, ErrorCode> {
        let topics = self.parts.replicas.topics();
        let topic = topics.with_id(id.topic_id).ok_or(ErrorCode::UnknownTopicId)?;
        let partition = topic.partition_for_client(id.partition).map_err(|it| it.error_code())?;
        let epoch =
            partition.offsets(LeaderEpoch::NONE).map_err(|it| it.error_code())?.leader_epoch;
        let (key, mut partitions) = ((group_id.to_owned(), id), lock(&self.partitions));
        if let Some(led) = partitions.get(&key).filter(|led| led.is_current()) {
            // The announcement of a reset can be lost.
            led.check_for_reset();
            return Ok(Arc::clone(led));
        }
        let led =
            Arc::new(LedPartition::new(group_id, Arc::clone(partition), epoch, self.charge()));
        partitions.insert(key, Arc::clone(&led));
        tokio::spawn(state_writer::run(Arc::clone(self), Arc::clone(&led)));
        Ok(led)
    }

    fn config(&self, group_id: &str) -> GroupConfig {
        group_config(&self.defaults, &self.parts.image.load(), group_id)
    }

    /// Returns a group's limits. While memory is short, its partitions deliver no new records.
    fn limits(&self, config: &GroupConfig) -> ShareLimits {
        let has_memory = self.metrics().memory_bytes.get() < self.memory_bytes_max;
        ShareLimits {
            deliveries_max: i16::try_from(config.share_delivery_count_limit).unwrap_or(i16::MAX),
            in_flight_max: if has_memory {
                config.share_partition_max_record_locks.into()
            } else {
                0
            },
            has_dead_letters: config.dead_letter_topic.0.is_some(),
        }
    }

    fn now(&self) -> Duration {
        self.parts.clock.elapsed()
    }

    fn metrics(&self) -> &ShareMetrics {
        &self.parts.metrics.coordinator.share
    }

    fn charge(&self) -> MemoryCharge {
        MemoryCharge { total: self.metrics().memory_bytes.clone(), bytes: 0 }
    }
}

impl MemoryCharge {
    fn set(&mut self, bytes: usize) {
        self.total.add(bytes as i64 - self.bytes);
        self.bytes = bytes as i64;
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}
