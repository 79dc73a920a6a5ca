//! Builds a broker from its parts and starts its threads.
//!
//! The phases are `assemble`, the metadata thread, the coordinators and timers, and
//! `start_services`. The simulator shares the first and the last.

pub(crate) mod simulated_broker;

use std::{
    io,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicBool},
    thread::{self, JoinHandle},
    time::Duration,
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_coordinator::{GroupRequest, GroupResponse, transaction::TransactionShard};
use tidelog_metadata::{
    BrokerSetting, ControllerConfig, RegisterBrokerRequest, control::features::supported_features,
};
use tidelog_peers::Peers;
use tidelog_raft::{RaftEvent, RaftHandle};
use tidelog_types::{BrokerId, Clock, no_effect_settings, setting_definition::Property};
use tidelog_wal::{RecoveredPartition, Wal};
use tokio::{
    runtime::Handle,
    sync::{Semaphore, watch},
};

use crate::{
    api::{
        broker::{Broker, BrokerIdentity},
        fetch_sessions::FetchSessions,
        handlers::produce::DecompressionPools,
        large_responses::LargeResponses,
        operator::{
            console_relay::ConsoleRelay, deletion_recorder::DeletionRecorder,
            loss_recorder::LossRecorder,
        },
        peer_service::{ClusterService, PeerServices},
        policy_defaults::controller_for_clients,
        reports::{
            early_clients::EarlyClients, expired_on_arrival::ExpiredArrivals,
            rack_risks::RackRiskCache,
        },
        unsupported_feature_logging::UnsupportedFeatureLog,
    },
    backup::{self, Backups},
    common::{
        clock::ClusterClock, loss_queue::LossQueue, service_tasks::ServiceTasks,
        timer_thread::TimerThread, timestamp_scan_thread::RecordWalker,
    },
    config::{
        NodeSettings, listener_settings::ListenerKey, listeners::Listeners,
        topic_defaults::topic_defaults,
    },
    coordinator::{
        group::{
            self, GroupCoordinator, empty_partitions::EmptyPartitionSearch, unread::UnreadCheck,
        },
        runtime::{
            command_queue::CoordinatorHandle, coordinator_thread::CoordinatorThread,
            event_loop::Coordinator,
        },
        transaction::{self, TransactionCoordinator, TransactionHandle},
    },
    lifecycle::{
        self, BrokerRequest, Cluster, LifecycleManager, replica_verification,
        startup_signal::{MetadataLoopError, StartupSignal},
    },
    metadata::{
        controller_handle::{COMMANDS_MAX, ControllerHandle},
        coordinator_mailbox::CoordinatorMailbox,
        metadata_loop::{
            Members, MembersConfig, MetadataLoop, PublishMode, Publisher, PublisherParts,
            ReconfigureCallback, Subscriber, initial_users, run_metadata_loop,
        },
    },
    metrics::BrokerMetrics,
    mirror::{self, Mirrors, Sources},
    node_context::NodeContext,
    partition::{
        compaction_scheduler, housekeeping,
        metrics_sampler::MetricsSampler,
        producer_budget::ProducerBudget,
        remote_log::TieringLink,
        replica_manager::ReplicaManager,
        retention_scheduler::Retention,
        scrub_scheduler::{self, ScrubStep},
    },
    range_repair::run_repairs,
    remote_store::{RemoteParts, RemoteReader, RemoteStore},
    replication::ReplicationContext,
    security::{
        audit_log::{AuditLog, AuditSink},
        authorizer::Authorizer,
        logins::{LoginStartError, Logins, SaslListeners},
        quotas::Quotas,
    },
    share::ShareGroups,
    tiering,
    transactions::{MarkerQueue, Transactions},
};

/// Capacity of the queue of metadata events that wait to be applied.
const METADATA_EVENTS_MAX: usize = 1024;
/// The most subscription patterns that wait to be resolved again.
const PATTERN_REFRESHES_MAX: usize = 64;

/// The receiving end of [`metadata_events`].
pub type MetadataEvents = Receiver<RaftEvent>;

/// The components and settings that a broker is started with.
pub struct BrokerParts {
    /// The node's static configuration.
    pub settings: NodeSettings,
    /// The broker's ids and endpoints.
    pub identity: BrokerIdentity,
    /// The WAL of the data directory.
    pub wal: Wal,
    /// The partitions that WAL recovery found.
    pub recovered: Vec<RecoveredPartition>,
    /// The handle to the Raft metadata log.
    pub raft: RaftHandle,
    /// The events that the Raft node emits.
    pub raft_events: MetadataEvents,
    /// The connections to the other nodes of a cluster. `None` on a standalone node.
    pub peers: Option<Peers>,
    /// The runtime that handles client requests, including those forwarded by other brokers.
    pub runtime: Handle,
    /// The machine's clock.
    pub clock: Arc<dyn Clock>,
    /// The broker's metrics.
    pub metrics: Arc<BrokerMetrics>,
    /// The callback for dynamic configuration changes.
    pub on_reconfigure: ReconfigureCallback,
    /// Stores the audit log. `None` turns it off.
    pub audit_sink: Option<Arc<dyn AuditSink>>,
    /// The store of tiered topics. `None` on a node of a cluster without `remote.storage.url`.
    pub remote: Option<RemoteParts>,
    /// The sources of mirrors.
    pub sources: Arc<dyn Sources>,
}

/// The reason why a broker failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The metadata loop failed.
    #[error(transparent)]
    Metadata(#[from] MetadataLoopError),
    /// Logins can't be offered.
    #[error(transparent)]
    Logins(#[from] LoginStartError),
    /// A thread could not be spawned.
    #[error("cannot start a thread")]
    Thread(#[source] io::Error),
}

impl Broker {
    /// Starts the metadata thread, and waits until this broker is registered and leads its
    /// partitions in new leader epochs. Only then may it serve requests. In a cluster, this blocks
    /// until an active controller is found.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(parts: BrokerParts) -> Result<Arc<Broker>, StartError> {
        let sasl_listeners = SaslListeners::start(&parts.settings)?;
        let walker = RecordWalker::start(parts.settings.timestamp_search_bytes())
            .map_err(StartError::Thread)?;
        let decompression =
            DecompressionPools::start(&parts.settings).map_err(StartError::Thread)?;
        let identity = parts.identity.clone();
        let raft = parts.raft.clone();
        let audit_sink = parts.audit_sink.clone();
        let console =
            ConsoleRelay::new(&parts.settings, &identity.endpoints, parts.runtime.clone());

        let (wiring, service, thread) = start_metadata_thread(parts)?;
        let node = &wiring.node;
        let (groups, transaction_coordinator) =
            start_coordinator_threads(&wiring).map_err(StartError::Thread)?;
        let timers = start_timer_threads(node).map_err(StartError::Thread)?;
        let audit =
            Arc::new(AuditLog::new(audit_sink, Arc::clone(&node.clock), Arc::clone(&node.image)));
        let authorizer = Authorizer::new(node, &audit).map(Arc::new);
        let Services { transactions, tasks, backups, mirrors, shares, losses } = wiring
            .start_services(
                &groups.handle,
                &transaction_coordinator.handle,
                authorizer.clone(),
                walker.clone(),
                service.as_ref(),
            );

        let NodeContext { settings, image, replicas, wal, clock, metrics, .. } = node.clone();
        let broker = Arc::new(Broker {
            logins: Logins::new(sasl_listeners, node, Arc::clone(&audit)),
            fetch_sessions: FetchSessions::new(
                &settings.broker,
                Arc::clone(&clock),
                Arc::clone(&metrics),
            ),
            quotas: Quotas::new(&settings.broker, Arc::clone(&clock), metrics.quotas.clone()),
            settings: NodeSettings::clone(&settings),
            identity,
            image,
            replicas,
            wal,
            controller: controller_for_clients(node),
            cluster: wiring.node.cluster,
            replication: service.as_ref().and_then(ClusterService::replication).cloned(),
            clock,
            metrics,
            unsupported: UnsupportedFeatureLog::default(),
            expired_arrivals: ExpiredArrivals::default(),
            early_clients: EarlyClients::default(),
            rack_risk_cache: RackRiskCache::default(),
            authorizer,
            audit,
            walker,
            raft,
            decompression,
            awaited_brokers: Default::default(),
            groups,
            shares,
            unread: wiring.unread,
            empty_partitions: wiring.empty_partitions,
            heartbeat_pacer: Mutex::default(),
            streams_topics: Default::default(),
            pattern_turn: Arc::new(Semaphore::new(1)),
            large_responses: LargeResponses::new(settings.net.queued_bytes()),
            oversized_requests: Mutex::default(),
            pattern_refreshes: Arc::new(Semaphore::new(PATTERN_REFRESHES_MAX)),
            transaction_coordinator,
            transactions,
            remote: wiring.store,
            backups,
            mirrors,
            losses,
            tasks,
            _timers: timers,
            traffic_sampler: OnceLock::new(),
            console,
            has_caught_up: AtomicBool::new(false),
            stalls: Mutex::default(),
            process: OnceLock::new(),
            thread: Mutex::new(Some(thread)),
        });
        if let Some(service) = service {
            service.serve(&broker);
        }
        if let Some(cluster) = &broker.cluster {
            let session = milliseconds(settings.broker.broker_session_timeout_ms);
            cluster.lease.wait_for_first_renewal(session);
        }
        Ok(broker)
    }
}

/// Creates the queue from the Raft node to [`BrokerParts::raft_events`]. The Raft node blocks while
/// it is full.
#[must_use]
pub fn metadata_events() -> (Sender<RaftEvent>, MetadataEvents) {
    bounded(METADATA_EVENTS_MAX)
}

/// The metadata components of a broker, constructed but not yet running.
struct MetadataComponents {
    wiring: Wiring,
    metadata_loop: MetadataLoop,
    publisher: Publisher,
    /// In a cluster, the parts for registering the broker and then for replicating records.
    joining: Option<(LifecycleManager, ReplicationContext)>,
    /// Receives the startup result once this broker leads its partitions.
    registered: Receiver<Result<(), MetadataLoopError>>,
}

/// What the coordinators and the services are started with.
struct Wiring {
    node: NodeContext,
    unread: Arc<UnreadCheck>,
    empty_partitions: Arc<EmptyPartitionSearch>,
    runtime: Handle,
    groups_mailbox: Arc<CoordinatorMailbox>,
    transactions_mailbox: Arc<CoordinatorMailbox>,
    markers: Arc<MarkerQueue>,
    store: Option<Arc<RemoteStore>>,
    is_store_in_data_dir: bool,
    sources: Arc<dyn Sources>,
}

/// The running services of a node.
struct Services {
    transactions: Arc<Transactions>,
    tasks: ServiceTasks,
    /// `None` on a node without a store.
    backups: Option<Arc<Backups>>,
    mirrors: Arc<Mirrors>,
    shares: Arc<ShareGroups>,
    losses: Arc<LossRecorder>,
}

impl Wiring {
    /// Builds the transaction coordinator, whose markers wait for [`Self::start_services`].
    fn transaction_coordinator(&self) -> (TransactionHandle, Coordinator<TransactionShard>) {
        let markers = Arc::clone(&self.markers);
        let effects = Arc::new(move |shard, effect| markers.push(shard, effect));
        transaction::coordinator(&self.node, &self.transactions_mailbox, effects)
    }

    /// Starts transactions, share groups, tiering, backups and mirrors, and lets other nodes send
    /// them requests. The simulator's histories depend on the order of the tasks.
    fn start_services(
        &self,
        groups: &CoordinatorHandle<GroupRequest, GroupResponse>,
        coordinator: &TransactionHandle,
        authorizer: Option<Arc<Authorizer>>,
        walker: RecordWalker,
        service: Option<&ClusterService>,
    ) -> Services {
        let Wiring { node, markers, sources, .. } = self;
        let mut tasks = ServiceTasks::new(self.runtime.clone());
        let transactions = Transactions::start(
            node.clone(),
            coordinator.clone(),
            groups.clone(),
            Arc::clone(markers),
            &mut tasks,
        );
        let authorizer = authorizer.map(Authorizer::for_dead_letters);
        let shares = Arc::new(ShareGroups::new(node, groups.clone(), authorizer, walker));
        let backups = self.store.clone().map(|store| {
            tasks.spawn(tiering::run(node.clone(), Arc::clone(&store), self.is_store_in_data_dir));
            Backups::start(node.clone(), store, groups.clone(), &mut tasks)
        });
        tasks.spawn(backup::sparing::run(node.clone()));
        let mirrors = Mirrors::start(node.clone(), Arc::clone(sources), groups.clone(), &mut tasks);
        let losses = LossRecorder::start(node.clone(), &mut tasks);
        tasks.spawn(run_repairs(node.clone()));
        if let Some(cluster) = node.cluster.clone() {
            let replicas = Arc::clone(&node.replicas);
            tasks.spawn(replica_verification::run(cluster, replicas, node.wal.clone()));
        }
        tasks.spawn(Arc::clone(&self.unread).run());
        let deletions = DeletionRecorder::start(Arc::clone(&losses), groups.clone(), &mut tasks);
        tasks.spawn(Arc::clone(&self.empty_partitions).run(groups.clone()));
        if let Some(service) = service {
            service.accept_requests(PeerServices {
                transactions: Arc::downgrade(&transactions),
                shares: Arc::downgrade(&shares),
                backups: backups.as_ref().map(Arc::downgrade).unwrap_or_default(),
                mirrors: Arc::downgrade(&mirrors),
                losses: Arc::downgrade(&losses),
                deletions: Arc::downgrade(&deletions),
            });
        }
        Services { transactions, tasks, backups, mirrors, shares, losses }
    }
}

/// Starts the metadata thread. Returns once this broker leads its partitions.
fn start_metadata_thread(
    parts: BrokerParts,
) -> Result<(Wiring, Option<ClusterService>, JoinHandle<()>), StartError> {
    let MetadataComponents { wiring, metadata_loop, publisher, joining, registered } =
        assemble(parts);
    let publishing = match &wiring.node.cluster {
        None => PublishMode::inline(publisher),
        Some(_) => PublishMode::threaded(publisher).map_err(StartError::Thread)?,
    };
    let builder = thread::Builder::new().name("metadata".to_owned());
    let thread = builder.spawn(move || run_metadata_loop(metadata_loop, publishing));
    let thread = thread.map_err(StartError::Thread)?;
    let joined = joining.map(|(registering, context)| {
        (ClusterService::join(&context.cluster, registering), context)
    });
    registered.recv().unwrap_or(Err(MetadataLoopError::Stopped))?;
    let service = joined.map(|(service, context)| {
        service.replicate(context);
        service
    });
    Ok((wiring, service, thread))
}

fn start_coordinator_threads(
    wiring: &Wiring,
) -> io::Result<(GroupCoordinator, TransactionCoordinator)> {
    let Wiring { node, groups_mailbox, unread, empty_partitions, .. } = wiring;
    let groups = group::start(node, groups_mailbox, unread, empty_partitions)?;
    let (handle, coordinator) = wiring.transaction_coordinator();
    Ok((groups, CoordinatorThread::start("transactions", handle, coordinator)?))
}

fn start_timer_threads(node: &NodeContext) -> io::Result<Vec<TimerThread>> {
    let NodeContext { replicas, wal, clock, metrics, .. } = node.clone();
    let settings = &node.settings.broker;
    let compaction = compaction_scheduler::start(&wal, Arc::clone(&clock), settings)?;
    let housekeeping = housekeeping::start(wal.clone(), Arc::clone(&replicas))?;
    let retention = Retention { wal, clock }.start(settings)?;
    let sampler = MetricsSampler {
        replicas,
        metrics,
        topics_max: settings.topic_metrics_max as usize,
        partitions_max: settings.partition_metrics_max as usize,
    };
    let scrub = TimerThread::start("scrub", Duration::ZERO, scrub_steps(node))?;
    let holds = group::hold_reports::start_checks(node)?;
    Ok(vec![housekeeping, retention, holds, scrub, compaction, sampler.start()?])
}

fn scrub_steps(node: &NodeContext) -> ScrubStep {
    let NodeContext { wal, clock, settings, image, .. } = node.clone();
    scrub_scheduler::steps(wal, clock, &settings, image)
}

/// Connects a broker's components, and starts none of them.
fn assemble(parts: BrokerParts) -> MetadataComponents {
    let (commands, command_queue) = bounded(COMMANDS_MAX);
    let (requests, request_queue) = bounded(lifecycle::REQUESTS_MAX);
    let wiring = wire(&parts, ControllerHandle::new(commands), requests);
    let node = &wiring.node;
    let (startup, registered) = StartupSignal::new();
    let startup = Arc::new(startup);
    let registration = registration(&parts);
    let metadata_loop = MetadataLoop {
        raft: parts.raft.clone(),
        events: parts.raft_events,
        commands: command_queue,
        clock: Arc::clone(&node.clock),
        metrics: Arc::clone(&node.metrics),
        registration: registration.clone(),
        controller: controller_config(&node.settings, parts.remote.as_ref()),
        settings: Arc::clone(&node.settings),
        initial_users: initial_users(&node.settings.broker),
        logs_found: parts.recovered.len(),
        startup: Arc::clone(&startup),
        members: node
            .cluster
            .clone()
            .map(|it| members(&node.settings, it, parts.raft, request_queue)),
    };
    let hosted = PublisherParts {
        wal: node.wal.clone(),
        replicas: Arc::clone(&node.replicas),
        published: Arc::clone(&node.image),
        settings: Arc::clone(&node.settings),
        metrics: Arc::clone(&node.metrics),
        recovered: parts.recovered.into_iter().map(|partition| (partition.id, partition)).collect(),
        coordinators: [&wiring.groups_mailbox, &wiring.transactions_mailbox].map(Arc::clone).into(),
        subscribers: subscribers(node),
        on_reconfigure: parts.on_reconfigure,
        startup: Arc::clone(&startup),
        cluster: node.cluster.clone(),
    };
    let publisher = Publisher::new(hosted, &registration);
    let joining = node.cluster.as_ref().map(|cluster| {
        let lifecycle = lifecycle_manager(node, cluster, registration, startup);
        (lifecycle, replication_context(node, cluster))
    });
    MetadataComponents { wiring, metadata_loop, publisher, joining, registered }
}

/// Builds the node's context, and what its services need beyond that.
fn wire(
    parts: &BrokerParts,
    controller: ControllerHandle,
    requests: Sender<BrokerRequest>,
) -> Wiring {
    let BrokerParts { wal, raft, runtime, .. } = parts;
    let (me, settings) = (parts.identity.node_id, &parts.settings.broker);
    let image = Arc::new(ArcSwap::default());
    let losses = LossQueue::new(Arc::clone(&image));
    let metrics = Arc::clone(&parts.metrics);
    let skew = metrics.clock_skew_seconds.clone();
    let clock = ClusterClock::new(Arc::clone(&parts.clock), parts.peers.is_none(), skew);
    let clock = Arc::new(clock.after_run_at(wal.last_run_ms()));
    // Transfers of whole objects have one half, and the cache of remote reads the other.
    let half = settings.remote_memory_max_bytes.unsigned_abs() / 2;
    let store = parts
        .remote
        .as_ref()
        .map(|it| Arc::new(RemoteStore::new(it, half, Arc::clone(&metrics), losses.clone())));
    let reader = store.as_ref().map(|store| {
        let bytes = (half, store.sizes.block_bytes as u64);
        Arc::new(RemoteReader::new(Arc::clone(store), Arc::clone(&image), runtime.clone(), bytes))
    });
    let cluster = parts.peers.clone().map(|peers| {
        Arc::new(Cluster::new(peers, runtime.clone(), raft.clone(), Arc::clone(&clock), requests))
    });
    let lease = cluster.as_ref().map(|it| Arc::clone(&it.lease));
    let may_be_deposed = {
        let (lease, image) = (lease.clone(), Arc::clone(&image));
        move |id| lease.as_ref().is_some_and(|lease| lease.may_be_deposed(me, &image, id))
    };
    let replicas =
        ReplicaManager::new(me, wal.clone(), Arc::clone(&clock) as _, Arc::clone(&metrics))
            .with_producer_budget(ProducerBudget::new(
                usize::try_from(settings.producer_memory_max_bytes).unwrap_or(usize::MAX),
                settings.producer_id_expiration_ms.into(),
            ))
            .with_lease_check(move || lease.as_ref().is_some_and(|it| it.is_expired()))
            .with_leadership_check(may_be_deposed)
            .with_tiering_link(TieringLink { reader, ..TieringLink::default() })
            .with_open_transactions_max(settings.transaction_partition_max_open as usize);
    let node = NodeContext {
        me,
        settings: Arc::new(parts.settings.clone()),
        image,
        replicas: Arc::new(replicas),
        wal: wal.clone(),
        clock,
        metrics,
        controller,
        losses,
        cluster,
        backups_changed: watch::Sender::default(),
        mirrors_changed: watch::Sender::default(),
    };
    Wiring {
        unread: UnreadCheck::new(&node),
        empty_partitions: EmptyPartitionSearch::new(&node),
        node,
        runtime: runtime.clone(),
        groups_mailbox: Arc::default(),
        transactions_mailbox: Arc::default(),
        markers: Arc::default(),
        store,
        is_store_in_data_dir: parts.remote.as_ref().is_some_and(|remote| remote.is_in_data_dir),
        sources: Arc::clone(&parts.sources),
    }
}

/// Lists all that a published image wakes. The simulator's histories depend on the order.
fn subscribers(node: &NodeContext) -> Vec<Subscriber> {
    let cluster = node.cluster.clone();
    let waiting_tasks: Subscriber = Box::new(move |change| {
        if let Some(cluster) = &cluster {
            cluster.published.send_replace(change.image.index());
        }
    });
    vec![
        tiering::subscriber(node),
        backup::subscriber(node),
        mirror::subscriber(node),
        waiting_tasks,
    ]
}

fn replication_context(node: &NodeContext, cluster: &Arc<Cluster>) -> ReplicationContext {
    let NodeContext { me, settings, image, replicas, wal, clock, metrics, .. } = node.clone();
    let lag_max = settings.broker.replica_lag_time_max_ms.try_into();
    ReplicationContext {
        me,
        cluster: Arc::clone(cluster),
        replicas,
        image,
        wal,
        clock,
        metrics,
        queue_bytes_max: settings.broker.wal_queue_max_bytes.try_into().unwrap_or(usize::MAX),
        lag_max: Duration::from_millis(lag_max.expect("the replica lag limit must be positive")),
    }
}

fn members(
    settings: &NodeSettings,
    cluster: Arc<Cluster>,
    raft: RaftHandle,
    requests: Receiver<BrokerRequest>,
) -> Members {
    let listeners =
        Listeners::read(&settings.broker).expect("the settings must be valid after startup");
    Members::new(MembersConfig {
        cluster,
        requests,
        raft,
        me: BrokerId(settings.broker.node_id),
        listener: listeners.controller_listener(&settings.broker).name,
        session: milliseconds(settings.broker.broker_session_timeout_ms),
        silence: milliseconds(settings.broker.broker_silence_timeout_ms),
        heartbeat_interval: milliseconds(settings.broker.broker_heartbeat_interval_ms),
        tick: Duration::from_millis(settings.raft.tick_ms),
    })
}

fn lifecycle_manager(
    node: &NodeContext,
    cluster: &Arc<Cluster>,
    registration: RegisterBrokerRequest,
    startup: Arc<StartupSignal>,
) -> LifecycleManager {
    let settings = &node.settings;
    LifecycleManager {
        cluster: Arc::clone(cluster),
        registration,
        startup,
        wal: node.wal.clone(),
        replicas: Arc::clone(&node.replicas),
        metrics: Arc::clone(&node.metrics),
        heartbeat_interval: milliseconds(settings.broker.broker_heartbeat_interval_ms),
        session: milliseconds(settings.broker.broker_session_timeout_ms),
        sync_timeout: Duration::from_millis(settings.raft.sync_timeout_ms),
    }
}

fn milliseconds(setting: i32) -> Duration {
    Duration::from_millis(setting.try_into().expect("a configured interval must be positive"))
}

fn registration(parts: &BrokerParts) -> RegisterBrokerRequest {
    let BrokerParts { settings, identity, raft, recovered, .. } = parts;
    let rack = Some(settings.broker.broker_rack.clone()).filter(|rack| !rack.is_empty());
    RegisterBrokerRequest {
        broker_id: identity.node_id,
        cluster_id: identity.cluster_id,
        incarnation_id: identity.incarnation_id,
        endpoints: identity.endpoints.clone(),
        rack,
        directories: vec![identity.directory_id],
        features: supported_features(),
        raft_id: raft.status().raft_id,
        suspects: recovered.iter().filter(|it| it.suspect).map(|it| it.id).collect(),
        accepts_loss: settings.broker.node_accept_loss,
        is_cordoned: !settings.broker.cordoned_log_dirs.is_empty()
            || settings.broker.is_only_controller(),
        only_role: settings.broker.only_role(),
    }
}

fn controller_config(settings: &NodeSettings, remote: Option<&RemoteParts>) -> ControllerConfig {
    let factor = settings.broker.default_replication_factor;
    let setting = |property: &'static Property| {
        let value =
            settings.get(property.key).expect("the config key must be a known node setting");
        BrokerSetting { property, value }
    };
    let no_effect = no_effect_settings::PROPERTIES;
    let unset = no_effect.iter().map(|property| BrokerSetting { property, value: String::new() });
    let keys = NodeSettings::properties().map(|property| property.key);
    ControllerConfig {
        num_partitions: settings.broker.num_partitions,
        replication_factor: i16::try_from(factor).expect("the replication factor must fit an i16"),
        topic_defaults: topic_defaults(settings),
        broker_settings: NodeSettings::properties().map(setting).chain(unset).collect(),
        listener_settings: ListenerKey::properties().chain(no_effect).collect(),
        explicit: keys.filter(|key| settings.is_explicit(key)).collect(),
        limits: settings.cluster_limits(),
        has_remote_store: remote.is_some(),
        is_store_in_data_dir: remote.is_some_and(|remote| remote.is_in_data_dir),
        is_copy: remote.is_some_and(|remote| remote.is_copy),
    }
}
