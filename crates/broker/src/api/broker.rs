//! A running broker: the state that its handlers share, its health checks and its shutdown.

use std::{
    borrow::Cow,
    convert::Infallible,
    future::pending,
    net::SocketAddr,
    process,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread::JoinHandle,
    time::Duration,
};

use arc_swap::ArcSwap;
use kafka_protocol::protocol::StrBytes;
use tidelog_base::{LogThrottle, lock};
use tidelog_metadata::{
    MetadataImage,
    record::{Endpoint, PartitionRegistration},
};
use tidelog_raft::RaftHandle;
use tidelog_security::sasl::LoginError;
use tidelog_types::{BrokerId, Clock, Secret, TopicIdPartition, Uuid};
use tidelog_wal::Wal;
use tokio::sync::Semaphore;

use super::{
    access::throttling,
    fetch_sessions::FetchSessions,
    handlers::produce::DecompressionPools,
    heartbeat_pacer::HeartbeatPacer,
    large_responses::LargeResponses,
    operator::{console_relay::ConsoleRelay, loss_recorder::LossRecorder},
    pending_reply::{DEFAULT_TIMEOUT, timeout},
    reports::{
        early_clients::EarlyClients, expired_on_arrival::ExpiredArrivals, node_report::ProcessInfo,
        rack_risks::RackRiskCache, stalls::Stalls,
    },
    request_context::RequestContext,
    routing::silent_brokers::AwaitedBrokers,
    streams_topics::StreamsTopics,
    unsupported_feature_logging::UnsupportedFeatureLog,
};
use crate::{
    backup::Backups,
    common::{
        service_tasks::ServiceTasks, timer_thread::TimerThread, timestamp_scan_thread::RecordWalker,
    },
    config::{NodeSettings, dynamic_config},
    coordinator::{
        group::{GroupCoordinator, empty_partitions::EmptyPartitionSearch, unread::UnreadCheck},
        transaction::TransactionCoordinator,
    },
    lifecycle::Cluster,
    metadata::controller_handle::ControllerHandle,
    metrics::BrokerMetrics,
    mirror::Mirrors,
    partition::{
        damaged_partition_report::DamagedPartitions, replica_manager::ReplicaManager, scrape,
    },
    remote_store::RemoteStore,
    replication::Replication,
    security::{
        audit_log::AuditLog,
        authorizer::Authorizer,
        logins::{AdminLogin, Logins},
        quotas::Quotas,
    },
    share::ShareGroups,
    transactions::Transactions,
};

const CATCH_UP_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A running broker, as its handlers see it.
pub struct Broker {
    pub(crate) settings: NodeSettings,
    pub(crate) identity: BrokerIdentity,
    pub(crate) image: Arc<ArcSwap<MetadataImage>>,
    pub(crate) replicas: Arc<ReplicaManager>,
    pub(crate) wal: Wal,
    pub(crate) controller: ControllerHandle,
    /// The cluster state. `None` on a standalone node.
    pub(crate) cluster: Option<Arc<Cluster>>,
    /// `None` on a single node.
    pub(crate) replication: Option<Arc<Replication>>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) unsupported: UnsupportedFeatureLog,
    pub(crate) expired_arrivals: ExpiredArrivals,
    pub(crate) early_clients: EarlyClients,
    pub(crate) rack_risk_cache: RackRiskCache,
    pub(crate) logins: Logins,
    /// `None` without `authorizer.class.name`.
    pub(crate) authorizer: Option<Arc<Authorizer>>,
    pub(crate) audit: Arc<AuditLog>,
    pub(crate) walker: RecordWalker,
    pub(crate) raft: RaftHandle,
    pub(crate) fetch_sessions: FetchSessions,
    pub(crate) quotas: Quotas,
    pub(crate) decompression: DecompressionPools,
    pub(crate) awaited_brokers: AwaitedBrokers,
    pub(crate) groups: GroupCoordinator,
    pub(crate) unread: Arc<UnreadCheck>,
    pub(crate) empty_partitions: Arc<EmptyPartitionSearch>,
    pub(crate) shares: Arc<ShareGroups>,
    pub(crate) heartbeat_pacer: Mutex<HeartbeatPacer>,
    pub(crate) streams_topics: StreamsTopics,
    /// Lets one subscription pattern be resolved at a time.
    pub(crate) pattern_turn: Arc<Semaphore>,
    /// Bounds the tasks that resolve a pattern without a waiting client.
    pub(crate) pattern_refreshes: Arc<Semaphore>,
    pub(crate) large_responses: LargeResponses,
    /// Limits the log lines about requests that exceed a limit of their API.
    pub(crate) oversized_requests: Mutex<LogThrottle>,
    pub(crate) transaction_coordinator: TransactionCoordinator,
    pub(crate) transactions: Arc<Transactions>,
    /// `None` on a node without a store, as is `backups`.
    pub(crate) remote: Option<Arc<RemoteStore>>,
    pub(crate) backups: Option<Arc<Backups>>,
    pub(crate) mirrors: Arc<Mirrors>,
    pub(crate) losses: Arc<LossRecorder>,
    pub(crate) tasks: ServiceTasks,
    /// The threads of retention, compaction and sampled metrics.
    pub(crate) _timers: Vec<TimerThread>,
    /// Set by the server once the broker has started.
    pub(crate) traffic_sampler: OnceLock<TimerThread>,
    pub(crate) console: ConsoleRelay,
    /// Whether all local replicas have been in sync at some point since startup.
    pub(crate) has_caught_up: AtomicBool,
    /// Set by the server once the broker has started.
    pub(crate) process: OnceLock<ProcessInfo>,
    pub(crate) stalls: Mutex<Stalls>,
    /// The metadata thread.
    pub(crate) thread: Mutex<Option<JoinHandle<()>>>,
}

/// The ids and endpoints that identify a broker.
#[derive(Debug, Clone)]
pub struct BrokerIdentity {
    /// The cluster id.
    pub cluster_id: Uuid,
    /// The broker's `node.id`.
    pub node_id: BrokerId,
    /// The id of the data directory.
    pub directory_id: Uuid,
    /// The id of this process, which changes at every start.
    pub incarnation_id: Uuid,
    /// The advertised endpoint of each listener. In a cluster, it includes the controller listener.
    pub endpoints: Vec<Endpoint>,
}

impl Broker {
    /// Performs a controlled shutdown: hands Raft and partition leadership to other nodes, and
    /// redirects clients to them. Blocks for at most twelve seconds. Returns whether other brokers
    /// have taken over.
    pub fn controlled_shutdown(&self) -> bool {
        let is_confirmed =
            self.cluster.as_ref().is_some_and(|cluster| cluster.controlled_shutdown());
        let image = self.image.load();
        let mut others =
            image.cluster().alive().filter(|broker| broker.broker_id != self.identity.node_id);
        is_confirmed && others.any(|broker| broker.is_active() && image.serves_clients(broker))
    }

    /// Waits until the controller has removed this broker. The node must then stop.
    pub async fn decommissioned(&self) {
        let Some(cluster) = &self.cluster else { return pending().await };
        // This can't fail, because `cluster` holds the sender.
        let _ = cluster.decommissioned.subscribe().wait_for(|is_removed| *is_removed).await;
    }

    /// Calls `on_change` with the number of registered brokers, now and whenever it changes.
    /// Also records the end of the cluster's formation. Returns immediately on a standalone node.
    pub async fn watch_broker_count(&self, on_change: impl Fn(usize)) {
        let Some(cluster) = &self.cluster else { return };
        let (mut published, mut known) = (cluster.published.subscribe(), None);
        loop {
            let count = self.image.load().cluster().brokers().count();
            if known.replace(count) != Some(count) {
                if count >= cluster.founding_seeds.load(Ordering::Relaxed) {
                    cluster.founding_seeds.store(0, Ordering::Relaxed);
                }
                on_change(count);
            }
            if published.changed().await.is_err() {
                return;
            }
        }
    }

    /// Verifies a password for the admin port, as any of these listeners would.
    ///
    /// # Errors
    /// A failure is delayed, counted and audited like that of a SASL login.
    pub async fn authenticate_password(
        &self,
        user: &str,
        password: Secret,
        client: SocketAddr,
        listeners: &[&str],
    ) -> Result<AdminLogin, LoginError> {
        self.logins.authenticate_password(user, password, client, listeners).await
    }

    /// Verifies a bearer token for the admin port.
    ///
    /// # Errors
    /// As [`Broker::authenticate_password`].
    pub async fn authenticate_token(
        &self,
        token: Secret,
        client: SocketAddr,
        listeners: &[&str],
    ) -> Result<AdminLogin, LoginError> {
        self.logins.authenticate_token(token, client, listeners).await
    }

    /// Returns whether the login's token has expired, or its user was deleted.
    #[must_use]
    pub fn has_login_ended(&self, login: &AdminLogin) -> bool {
        self.logins.has_ended(login)
    }

    /// Returns how long a request waits for the controller. Its timeout limits only the wait for
    /// other voters, and not for this node's own sync.
    pub(crate) fn controller_timeout(&self, timeout_ms: i32) -> Duration {
        match self.raft.group().voters.len() {
            ..=1 => timeout(timeout_ms).max(DEFAULT_TIMEOUT),
            _ => timeout(timeout_ms),
        }
    }

    /// Returns the controller handle to use for this request.
    pub(crate) fn controller_for(&self, context: &RequestContext) -> Cow<'_, ControllerHandle> {
        let controller = match (context.forward_error, &context.failure_slot) {
            (None, None) => Cow::Borrowed(&self.controller),
            (None, Some(slot)) => Cow::Owned(self.controller.reporting_to(slot)),
            (Some(code), _) => return Cow::Owned(self.controller.failing_with(code)),
        };
        if context.principal.is_operator() {
            return Cow::Owned(controller.without_topic_policy());
        }
        throttling::with_mutation_quota(&controller, context).map_or(controller, Cow::Owned)
    }

    /// Notices when this broker has caught up, even if nothing probes its readiness at that time.
    pub async fn watch_catching_up(&self) -> Infallible {
        while self.unready_problem().is_some() {
            tokio::time::sleep(CATCH_UP_CHECK_INTERVAL).await;
        }
        pending().await
    }

    /// Returns why this broker is not ready, if its replicas have not all been in sync since
    /// startup. A rolling restart waits until this returns `None`.
    pub(crate) fn catching_up(&self) -> Option<String> {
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
                return Some(format!(
                    "comparing {comparing} logs with those of other replicas before leading their \
                     partitions"
                ));
            }
            self.has_caught_up.store(true, Ordering::Relaxed);
            return None;
        }
        Some(format!("catching up: {behind} replicas are not in sync yet"))
    }

    /// Returns the partitions that reject requests because their log is damaged.
    #[must_use]
    pub fn damaged_partitions(&self) -> DamagedPartitions {
        self.replicas.damaged_partitions()
    }

    /// Updates the metrics that are computed only for a scrape. Takes no partition's lock.
    pub fn refresh_metrics(&self) {
        let topics_max = self.settings.broker.topic_metrics_max as usize;
        scrape::refresh_metrics(
            &self.metrics,
            &self.image.load(),
            &self.replicas.topics(),
            topics_max,
        );
        self.export_health();
    }

    /// Stops the coordinators. Clients with pending requests get an error that makes them find
    /// a new coordinator.
    pub fn stop_coordinators(&self) {
        self.tasks.stop();
        self.shares.stop();
        self.groups.stop();
        self.transaction_coordinator.stop();
    }

    /// Joins the coordinator threads and the metadata thread. The metadata thread exits once the
    /// Raft node has stopped.
    pub fn join(&self) {
        self.stop_coordinators();
        if let Some(replication) = &self.replication {
            replication.stop();
        }
        let thread = lock(&self.thread).take();
        if thread.is_some_and(|thread| thread.join().is_err()) {
            process::abort(); // the thread panicked, so its state is lost
        }
    }

    /// Returns the cluster id in the form that responses use.
    pub(crate) fn cluster_id(&self) -> StrBytes {
        StrBytes::from_string(self.identity.cluster_id.to_string())
    }

    /// Returns the effective settings: the static configuration with dynamic changes applied.
    pub(crate) fn effective_settings(&self, image: &MetadataImage) -> Cow<'_, NodeSettings> {
        dynamic_config::effective(&self.settings, image, self.identity.node_id)
    }

    /// Returns a message for the operator if this broker's session has expired, so its metadata may
    /// be stale.
    pub(crate) fn expired_session_message(&self) -> Option<String> {
        let lost_for = self.cluster.as_ref()?.lease.session_expired_for()?;
        Some(format!(
            "lease expired: this node's session with the controller timed out {} s ago. The node's \
             log says why",
            lost_for.as_secs()
        ))
    }

    /// Returns whether another broker may lead a partition of these topics that this broker's
    /// metadata assigns to it.
    pub(crate) fn may_have_stale_leaders<'a>(
        &self,
        topics: impl IntoIterator<Item = &'a str>,
    ) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.lease.may_have_stale_leaders(self.identity.node_id, &self.image, topics)
    }

    /// Returns whether another broker may lead a partition that this broker's metadata assigns to
    /// it: the lease has expired, and another replica is out of sync or has stopped fetching. Call
    /// this before reading the state that a response reports.
    pub(crate) fn may_be_deposed(&self, id: TopicIdPartition) -> bool {
        let Some(cluster) = &self.cluster else { return false };
        cluster.lease.may_be_deposed(self.identity.node_id, &self.image, id)
    }

    /// Calls `disconnect_clients` each time that another broker may have taken over a leadership.
    /// Runs until it is dropped.
    pub async fn watch_lease(&self, disconnect_clients: impl Fn()) -> Infallible {
        let Some(cluster) = &self.cluster else { return pending().await };
        cluster.lease.watch(self.identity.node_id, &self.image, disconnect_clients).await
    }
}
