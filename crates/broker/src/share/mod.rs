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
mod budget;
mod dead_letters;
mod fetch;
mod led_partition;
mod session;
mod state_writer;

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{Arc, Mutex, Weak, atomic::AtomicU64},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_replica::share_partition::ShareLimits;
use tidelog_types::{
    BrokerId, ErrorCode, LeaderEpoch, Principal, TopicIdPartition, acl::AclOperation,
    group_config::GroupConfig,
};
use tokio::sync::{Semaphore, watch};

use self::{
    budget::Budget,
    led_partition::{LedPartition, empty_state_bytes},
};
pub use self::{
    fetch::ShareFetchLimits,
    session::{ShareRequest, ShareSession},
};
use crate::{
    common::timestamp_scan_thread::RecordWalker,
    config::group_config::{group_config, group_defaults},
    coordinator::runtime::command_queue::CoordinatorHandle,
    metrics::share_groups::ShareMetrics,
    node_context::NodeContext,
};

/// The records that a partition may have in flight while memory is short.
const IN_FLIGHT_MIN: i64 = 8;

/// Returns whether a principal at an address may perform an operation on a topic.
pub(crate) type TopicAuthorizer =
    Box<dyn Fn(&Principal, IpAddr, AclOperation, &str) -> bool + Send + Sync>;

/// Serves the share consumers of the partitions that this broker leads. Its futures must be polled
/// on a tokio runtime.
pub struct ShareGroups {
    node: NodeContext,
    groups: CoordinatorHandle<GroupRequest, GroupResponse>,
    /// `None` without an authorizer.
    authorizer: Option<TopicAuthorizer>,
    walker: RecordWalker,
    defaults: GroupConfig,
    session_count: Arc<Budget>,
    memory: Arc<Budget>,
    /// By group id and member id. A session belongs to the connection that opened it.
    sessions: Mutex<BTreeMap<(String, String), Weak<ShareSession>>>,
    next_session_id: AtomicU64,
    /// Each entry has a task, which removes it when it ends.
    partitions: Mutex<BTreeMap<(String, TopicIdPartition), Arc<LedPartition>>>,
    /// Limits the requests in flight to each broker.
    request_limits: Mutex<BTreeMap<BrokerId, Arc<Semaphore>>>,
    /// Lets one partition at a time decompress records for dead letters, or send a large one.
    decompression: Semaphore,
    is_stopping: watch::Sender<bool>,
}

impl ShareGroups {
    pub(crate) fn new(
        node: &NodeContext,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        authorizer: Option<TopicAuthorizer>,
        walker: RecordWalker,
    ) -> ShareGroups {
        let settings = &node.settings.broker;
        let gauge = node.metrics.coordinator.share.memory_bytes.clone();
        let sessions_max = settings.group_share_max_share_sessions as u64;
        let bytes_max = settings.share_memory_max_bytes.unsigned_abs();
        ShareGroups {
            node: node.clone(),
            groups,
            authorizer,
            walker,
            defaults: group_defaults(settings),
            session_count: Budget::new("group.share.max.share.sessions", sessions_max, None),
            memory: Budget::new("share.memory.max.bytes", bytes_max, Some(gauge)),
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

    /// Returns each budget with what it rejects, its use, and the use at which rejections begin.
    pub(crate) fn budgets(&self) -> [(&Budget, &'static str, (u64, u64)); 2] {
        let (count, memory) = (&*self.session_count, &*self.memory);
        [
            (count, "new share sessions", count.usage(budget::WHOLE_LIMIT)),
            (memory, "further partitions of share consumers", memory.usage(budget::PARTITIONS)),
        ]
    }

    /// Describes the partitions whose dead letters can't be written, if there are any.
    pub(crate) fn blocked_dead_letters(&self) -> Option<String> {
        let partitions = lock(&self.partitions);
        let mut blocked = partitions
            .values()
            .filter_map(|led| Some((led, lock(&led.dead_letter_error).clone()?)));
        let (led, error) = blocked.next()?;
        let (group, partition) = (&led.group_id, led.partition.log().name());
        let first =
            format!("share group {group:?} can't write dead letters of {partition}: {error}");
        Some(match blocked.count() {
            0 => first,
            more => format!("{first} ({} partitions are blocked)", more + 1),
        })
    }

    /// Returns a group's state in a partition that this broker leads, and starts to load it if
    /// necessary. Its memory counts for the user that loads it. A reload is never refused.
    fn open_partition(
        self: &Arc<Self>,
        group_id: &str,
        id: TopicIdPartition,
        user: Option<&Principal>,
        is_reload: bool,
    ) -> Result<Arc<LedPartition>, ErrorCode> {
        let topics = self.node.replicas.topics();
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
        let bytes = empty_state_bytes(group_id);
        if !is_reload && !self.memory.admits(user, bytes, budget::PARTITIONS) {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        let memory = self.memory.charge(user, bytes);
        let led = Arc::new(LedPartition::new(group_id, Arc::clone(partition), epoch, memory));
        partitions.insert(key, Arc::clone(&led));
        tokio::spawn(state_writer::run(Arc::clone(self), Arc::clone(&led)));
        Ok(led)
    }

    fn config(&self, group_id: &str) -> GroupConfig {
        group_config(&self.defaults, &self.node.image.load(), group_id)
    }

    /// Returns the limits for a user's fetch. While memory is short, few records are in flight.
    fn fetch_limits(&self, config: &GroupConfig, user: Option<&Principal>) -> ShareLimits {
        match self.memory.admits(user, 1, budget::WHOLE_LIMIT) {
            true => group_limits(config),
            false => ShareLimits { in_flight_max: IN_FLIGHT_MIN, ..group_limits(config) },
        }
    }

    fn now(&self) -> Duration {
        self.node.clock.elapsed()
    }

    fn metrics(&self) -> &ShareMetrics {
        &self.node.metrics.coordinator.share
    }
}

fn group_limits(config: &GroupConfig) -> ShareLimits {
    ShareLimits {
        deliveries_max: i16::try_from(config.share_delivery_count_limit).unwrap_or(i16::MAX),
        in_flight_max: config.share_partition_max_record_locks.into(),
        has_dead_letters: config.dead_letter_topic.0.is_some(),
    }
}
