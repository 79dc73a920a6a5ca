//! A running broker: the state that its handlers share, its health checks and its shutdown.

use std::{
    borrow::Cow,
    convert::Infallible,
    future::pending,
    process,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
};

use arc_swap::ArcSwap;
use kafka_protocol::protocol::StrBytes;
use tidelog_metadata::{
    MetadataImage,
    record::{Endpoint, PartitionRegistration},
};
use tidelog_raft::RaftHandle;
use tidelog_types::{BrokerId, Clock, TopicIdPartition, Uuid};
use tidelog_wal::Wal;

use super::{
    fetch_sessions::FetchSessions, recompressor::Recompressor, record_walker::RecordWalker,
    request_context::RequestContext, unsupported_features::Absent,
};
use crate::{
    config::{NodeSettings, dynamic_config},
    coordinator::group::GroupCoordinator,
    lifecycle::Cluster,
    metadata::controller_handle::ControllerHandle,
    metrics::BrokerMetrics,
    partition::{
        compaction::CompactionTimer, damaged_partitions::DamagedPartitions,
        replica_manager::ReplicaManager, retention::RetentionTimer,
    },
    replication::Replication,
};

/// A running broker, as its handlers see it.
pub struct Broker {
    pub(crate) settings: NodeSettings,
    pub(crate) identity: BrokerIdentity,
    pub(crate) image: Arc<ArcSwap<MetadataImage>>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) wal: Wal,
    pub(crate) controller: ControllerHandle,
    /// The cluster around this broker; `None` where it is alone.
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// `None` on a single node.
    pub(crate) replication: Option<Arc<Replication>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) absent: Absent,
    pub(crate) walker: RecordWalker,
    pub(crate) raft: RaftHandle,
    pub(crate) fetch_sessions: FetchSessions,
    pub(crate) recompressor: Recompressor,
    pub(crate) groups: GroupCoordinator,
    pub(crate) _retention: RetentionTimer,
    pub(crate) _compaction: CompactionTimer,
    /// Whether all replicas here were in sync at some moment since the start.
    pub(crate) has_caught_up: AtomicBool,
    /// The metadata thread.
    pub(crate) thread: Mutex<Option<JoinHandle<()>>>,
}

/// Who a broker is.
#[derive(Debug, Clone)]
pub struct BrokerIdentity {
    /// Its cluster.
    pub cluster_id: Uuid,
    /// Its `node.id`.
    pub node_id: BrokerId,
    /// Its data directory.
    pub directory_id: Uuid,
    /// This process: another one at every start.
    pub incarnation_id: Uuid,
    /// Where clients reach it, by listener, and in a cluster other nodes too.
    pub endpoints: Vec<Endpoint>,
}

impl Broker {
    /// Says goodbye to the cluster: others lead the metadata and the partitions, and clients are
    /// sent to them. Blocks for ten seconds at most.
    pub fn leave(&self) {
        if let Some(cluster) = &self.cluster {
            cluster.leave();
        }
    }

    /// Calls `on_change` with the number of registered brokers, now and whenever it changes.
    /// Returns at once on a node that is alone.
    pub async fn watch_broker_count(&self, on_change: impl Fn(usize)) {
        let Some(cluster) = &self.cluster else { return };
        let (mut published, mut known) = (cluster.published.subscribe(), None);
        loop {
            let count = self.image.load().cluster().brokers().count();
            if known.replace(count) != Some(count) {
                on_change(count);
            }
            if published.changed().await.is_err() {
                return;
            }
        }
    }

    /// The way to the metadata thread for a request.
    pub(crate) fn controller_for(&self, context: &RequestContext) -> Cow<'_, ControllerHandle> {
        match (context.refusal, &context.failure_slot) {
            (None, None) => Cow::Borrowed(&self.controller),
            (None, Some(slot)) => Cow::Owned(self.controller.reporting_to(slot)),
            (Some(code), _) => Cow::Owned(self.controller.refusing(code)),
        }
    }

    /// Why this broker should not be counted on yet: since its start it has not been in sync
    /// everywhere. Whoever restarts brokers one after the other waits for that.
    #[must_use]
    pub fn catching_up(&self) -> Option<String> {
        if self.cluster.is_none() || self.has_caught_up.load(Ordering::Relaxed) {
            return None;
        }
        let (image, me) = (self.image.load(), self.identity.node_id);
        let lacks_records = |state: &PartitionRegistration| {
            state.replicas.contains(&me)
                && (state.leader.is_some() || state.awaits_best_log())
                && !state.isr.contains(&me)
                && !state.adding_replicas.contains(&me)
        };
        let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
        let behind = partitions.filter(|(_, state)| lacks_records(state)).count();
        if behind == 0 {
            let comparing = self.replicas.count_comparing(&image);
            if comparing > 0 {
                return Some(format!("comparing {comparing} logs with those of other replicas"));
            }
            self.has_caught_up.store(true, Ordering::Relaxed);
            return None;
        }
        Some(format!("copying what it missed: {behind} replicas are not in sync yet"))
    }

    /// Partitions that refuse requests now because of damage. Brings their gauges up to date, and
    /// that of partitions without a leader: counting them at each change would cost more.
    #[must_use]
    pub fn damaged_partitions(&self) -> DamagedPartitions {
        let image = self.image.load();
        let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
        let leaderless = partitions.filter(|(_, partition)| partition.leader.is_none()).count();
        let leaderless = i64::try_from(leaderless).unwrap_or(i64::MAX);
        self.metrics.logs.without_leader.set(leaderless);
        self.replicas.measure_replication(&image);
        self.replicas.damaged_partitions()
    }

    /// Stops the group coordinator: whoever waits there is told to look for another one.
    pub fn stop_groups(&self) {
        self.groups.stop();
    }

    /// Waits for the coordinator, and for the metadata thread, which ends when its Raft node has
    /// stopped.
    pub fn join(&self) {
        self.stop_groups();
        if let Some(replication) = &self.replication {
            replication.stop();
        }
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            process::abort(); // it panicked: what it knew is lost
        }
    }

    /// The cluster's id as clients are told.
    pub(crate) fn cluster_id(&self) -> StrBytes {
        StrBytes::from_string(self.identity.cluster_id.to_string())
    }

    /// What holds now: what it was started with, and what was changed since.
    pub(crate) fn settings_now(&self, image: &MetadataImage) -> Cow<'_, NodeSettings> {
        dynamic_config::effective(&self.settings, image, self.identity.node_id)
    }

    /// Why clients should not rely on what this broker says, if that is so.
    #[must_use]
    pub fn out_of_touch(&self) -> Option<String> {
        let lost_for = self.cluster.as_ref()?.touch.lost_for()?;
        Some(format!(
            "out of touch: for {} s no metadata leader has taken this node for alive. Its log says \
             what is in the way",
            lost_for.as_secs()
        ))
    }

    /// Whether others may lead some partition of these topics that this broker takes for its own.
    pub(crate) fn may_mislead<'a>(&self, topics: impl IntoIterator<Item = &'a str>) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.touch.may_mislead(self.identity.node_id, &self.image, topics)
    }

    /// Whether another broker may lead a partition that this broker's metadata assigns to it: the
    /// lease has expired, and a replica that can be elected has stopped fetching. Call this before
    /// reading the state that a response reports.
    pub(crate) fn may_be_deposed(&self, id: TopicIdPartition) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.touch.may_be_deposed(self.identity.node_id, &self.image, id)
    }

    /// Refuses clients wherever others may have begun to lead, and calls `send_away` each time that
    /// this begins. Runs until it is dropped.
    pub async fn watch_touch(&self, send_away: impl Fn()) -> Infallible {
        let Some(cluster) = &self.cluster else { return pending().await };
        cluster.touch.watch(self.identity.node_id, &self.image, &self.replicas, send_away).await
    }
}
