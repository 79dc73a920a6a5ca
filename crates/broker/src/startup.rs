//! Builds a broker from its parts and starts its threads.

pub(crate) mod simulated_broker;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, OnceLock, atomic::AtomicBool},
    thread::{self, JoinHandle},
    time::Duration,
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_coordinator::{GroupRequest, GroupResponse, transaction::TransactionShard};
use tidelog_metadata::{
    BrokerSetting, ControllerConfig, MetadataImage, RegisterBrokerRequest,
    control::features::supported_features,
};
use tidelog_peers::Peers;
use tidelog_raft::{RaftEvent, RaftHandle};
use tidelog_types::{BrokerId, Clock, TopicIdPartition, setting_definition::Property};
use tidelog_wal::{RecoveredPartition, Wal};
use tokio::{runtime::Handle, sync::Semaphore};

use crate::{
    api::{
        broker::{Broker, BrokerIdentity},
        console_relay::ConsoleRelay,
        fetch_sessions::FetchSessions,
        peer_service::ClusterService,
        recompressor::Recompressor,
        timestamp_scan_thread::RecordWalker,
        unsupported_feature_logging::UnsupportedFeatureLog,
    },
    backup::{BackupParts, BackupTasks, Backups},
    common::{clock::ClusterClock, timer_thread::TimerThread},
    config::{
        BrokerSettings, NodeSettings, listener_settings::ListenerKey, listeners::Listeners,
        no_effect_settings, topic_defaults::topic_defaults,
    },
    coordinator::{
        group::{self, GroupCoordinator},
        runtime::{
            command_queue::CoordinatorHandle, coordinator_thread::CoordinatorThread,
            event_loop::Coordinator,
        },
        transaction::{self, TransactionCoordinator, TransactionHandle},
    },
    lifecycle::{
        self, BrokerRequest, Cluster, LifecycleManager,
        startup_signal::{MetadataLoopError, StartupSignal},
    },
    metadata::{
        controller_handle::{COMMANDS_MAX, ControllerHandle},
        coordinator_mailbox::CoordinatorMailbox,
        metadata_loop::{
            Members, MembersConfig, MetadataLoop, PublishMode, Publisher, PublisherParts,
            ReconfigureCallback, initial_users, run_metadata_loop,
        },
    },
    metrics::BrokerMetrics,
    mirror::{MirrorParts, MirrorTasks, Mirrors, Sources},
    partition::{
        compaction_scheduler, housekeeping, metrics_sampler::MetricsSampler,
        producer_budget::ProducerBudget, remote_log::TieringLink, replica_manager::ReplicaManager,
        retention_scheduler::Retention,
    },
    remote_store::{RemoteParts, RemoteReader, RemoteStore},
    replication::ReplicationContext,
    security::{
        audit_log::{AuditLog, AuditSink},
        authorizer::Authorizer,
        logins::{LoginStartError, Logins, LoginsParts, SaslListeners},
        quotas::Quotas,
    },
    share::{ShareGroups, ShareParts},
    tiering::{MaintenanceParts, TieringTask},
    transactions::{MarkerQueue, TransactionTasks, Transactions, TransactionsParts},
};

/// Capacity of the queue of metadata events that wait to be applied.
const METADATA_EVENTS_MAX: usize = 1024;
/// The most subscription patterns that wait to be resolved again.
const PATTERN_REFRESHES_MAX: usize = 64;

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
    pub raft_events: Receiver<RaftEvent>,
    /// The connections to the other nodes of a cluster. `None` on a standalone node.
    pub peers: Option<Peers>,
    /// The runtime that handles client requests, including those forwarded by other brokers.
    pub runtime: Handle,
    /// The machine's clock.
    pub clock: Arc<dyn Clock>,
    /// The broker's metrics.
    pub metrics: BrokerMetrics,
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
        let recompressor = Recompressor::start(parts.settings.recompressor_threads_max())
            .map_err(StartError::Thread)?;
        let BrokerParts { settings, identity, wal, raft, .. } = &parts;
        let (settings, identity) = (settings.clone(), identity.clone());
        let (wal, raft) = (wal.clone(), raft.clone());
        let audit = Arc::new(AuditLog::new(parts.audit_sink.clone(), Arc::clone(&parts.clock)));
        let console = ConsoleRelay::new(&settings, &identity.endpoints, parts.runtime.clone());
        let (shared, service, thread) = start_metadata_thread(parts)?;
        let background =
            Background::start(&settings.broker, &shared).map_err(StartError::Thread)?;
        let Background { groups, transaction_coordinator, timers } = background;
        let (transactions, transaction_tasks) = shared.start_transactions(
            transaction_coordinator.handle.clone(),
            groups.handle.clone(),
            service.as_ref(),
        );
        let authorizer = shared.authorizer(&settings.broker, &audit);
        let shares = shared.share_groups(
            &settings.broker,
            groups.handle.clone(),
            service.as_ref(),
            authorizer.clone(),
        );
        let (remote, tiering) = shared.start_tiering().unzip();
        let backups = shared.start_backups(groups.handle.clone(), service.as_ref());
        let (mirrors, mirror_tasks) = shared.start_mirrors(groups.handle.clone(), service.as_ref());
        let SharedState { image, replicas, metrics, controller, clock, cluster, .. } = shared;
        let (session_clock, session_metrics) = (Arc::clone(&clock), Arc::clone(&metrics));
        let fetch_sessions = FetchSessions::new(&settings.broker, session_clock, session_metrics);
        let logins_parts = LoginsParts {
            image: Arc::clone(&image),
            cluster: cluster.clone(),
            clock: Arc::clone(&clock),
            metrics: Arc::clone(&metrics),
            audit: Arc::clone(&audit),
        };
        let logins = Logins::new(sasl_listeners, &settings, logins_parts);
        let quotas = Quotas::new(&settings.broker, Arc::clone(&clock), metrics.quotas.clone());
        let broker = Arc::new(Broker {
            settings,
            identity,
            image,
            replicas,
            wal,
            controller,
            cluster,
            replication: service.as_ref().and_then(ClusterService::replication).cloned(),
            clock,
            metrics,
            unsupported: UnsupportedFeatureLog::default(),
            logins,
            authorizer,
            audit,
            walker,
            raft,
            fetch_sessions,
            quotas,
            recompressor,
            groups,
            shares,
            heartbeat_pacer: Mutex::default(),
            pattern_turn: Arc::new(Semaphore::new(1)),
            large_response_turn: Arc::new(Semaphore::new(1)),
            pattern_refreshes: Arc::new(Semaphore::new(PATTERN_REFRESHES_MAX)),
            transaction_coordinator,
            transactions,
            transaction_tasks,
            remote,
            tiering,
            backups,
            mirrors,
            mirror_tasks,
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
        Ok(broker)
    }
}

/// Creates the queue from the Raft node to [`BrokerParts::raft_events`]. The Raft node blocks while
/// it is full.
#[must_use]
pub fn metadata_events() -> (Sender<RaftEvent>, Receiver<RaftEvent>) {
    bounded(METADATA_EVENTS_MAX)
}

/// The broker's background threads.
struct Background {
    groups: GroupCoordinator,
    transaction_coordinator: TransactionCoordinator,
    timers: Vec<TimerThread>,
}

impl Background {
    fn start(settings: &BrokerSettings, shared: &SharedState) -> io::Result<Background> {
        let SharedState { groups_mailbox, metrics, cluster, .. } = shared;
        let groups =
            group::start(settings, groups_mailbox, shared.hosted(), metrics, cluster.clone())?;
        let (handle, coordinator) = shared.transaction_coordinator(settings);
        let transaction_coordinator =
            CoordinatorThread::start("transactions", handle, coordinator)?;
        let (replicas, wal, clock) = shared.hosted();
        let compaction = compaction_scheduler::start(&wal, Arc::clone(&clock), settings)?;
        let housekeeping = housekeeping::start(wal.clone(), Arc::clone(&replicas))?;
        let retention = Retention { wal, clock }.start(settings.log_retention_check_interval_ms)?;
        let sampler = MetricsSampler {
            replicas,
            metrics: Arc::clone(metrics),
            topics_max: settings.topic_metrics_max as usize,
            partitions_max: settings.partition_metrics_max as usize,
        };
        let timers = vec![housekeeping, retention, compaction, sampler.start()?];
        Ok(Background { groups, transaction_coordinator, timers })
    }
}

/// The state that the metadata thread shares with the rest of the broker.
pub(crate) struct SharedState {
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub replicas: Arc<ReplicaManager>,
    pub metrics: Arc<BrokerMetrics>,
    pub groups_mailbox: Arc<CoordinatorMailbox>,
    pub transactions_mailbox: Arc<CoordinatorMailbox>,
    pub controller: ControllerHandle,
    pub clock: Arc<dyn Clock>,
    me: BrokerId,
    wal: Wal,
    runtime: Handle,
    markers: Arc<MarkerQueue>,
    cluster: Option<Arc<Cluster>>,
    remote: Option<(Arc<RemoteStore>, RemoteParts)>,
    sources: Arc<dyn Sources>,
    settings: Arc<NodeSettings>,
}

impl SharedState {
    /// Returns the components with which a coordinator reads and writes its partitions.
    fn hosted(&self) -> (Arc<ReplicaManager>, Wal, Arc<dyn Clock>) {
        (Arc::clone(&self.replicas), self.wal.clone(), Arc::clone(&self.clock))
    }

    /// Builds the transaction coordinator, whose markers wait for [`Self::start_transactions`].
    fn transaction_coordinator(
        &self,
        settings: &BrokerSettings,
    ) -> (TransactionHandle, Coordinator<TransactionShard>) {
        let (mailbox, markers) = (&self.transactions_mailbox, Arc::clone(&self.markers));
        let effects = Arc::new(move |shard, effect| markers.push(shard, effect));
        transaction::coordinator(settings, mailbox, self.hosted(), &self.metrics, effects)
    }

    fn authorizer(
        &self,
        settings: &BrokerSettings,
        audit: &Arc<AuditLog>,
    ) -> Option<Arc<Authorizer>> {
        Authorizer::new(settings, &self.image, &self.clock, &self.metrics, audit).map(Arc::new)
    }

    /// Builds the partition leaders' side of share groups.
    fn share_groups(
        &self,
        settings: &BrokerSettings,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        service: Option<&ClusterService>,
        authorizer: Option<Arc<Authorizer>>,
    ) -> Arc<ShareGroups> {
        let (replicas, wal, clock) = self.hosted();
        let (image, metrics) = (Arc::clone(&self.image), Arc::clone(&self.metrics));
        let (me, cluster) = (self.me, self.cluster.clone());
        let authorizer = authorizer.map(Authorizer::for_dead_letters);
        let parts =
            ShareParts { me, image, replicas, wal, clock, metrics, cluster, groups, authorizer };
        let shares = Arc::new(ShareGroups::new(parts, settings));
        service.inspect(|service| service.accept_share_requests(&shares));
        shares
    }

    /// Starts the tiering task, if the node has a store.
    fn start_tiering(&self) -> Option<(Arc<RemoteStore>, TieringTask)> {
        let (store, RemoteParts { is_in_data_dir, .. }) = self.remote.clone()?;
        let parts = MaintenanceParts {
            store: Arc::clone(&store),
            controller: self.controller.clone(),
            cluster: self.cluster.clone(),
            image: Arc::clone(&self.image),
            settings: Arc::clone(&self.settings),
            me: self.me,
            clock: Arc::clone(&self.clock),
            is_in_data_dir,
        };
        Some((store, TieringTask::start(parts, Arc::clone(&self.replicas), &self.runtime)))
    }

    /// Starts the tasks of backups and restores, if the node has a store.
    fn start_backups(
        &self,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        service: Option<&ClusterService>,
    ) -> Option<(Arc<Backups>, BackupTasks)> {
        let (replicas, wal, clock) = self.hosted();
        let parts = BackupParts {
            me: self.me,
            store: Arc::clone(&self.remote.as_ref()?.0),
            image: Arc::clone(&self.image),
            replicas,
            wal,
            clock,
            settings: Arc::clone(&self.settings),
            controller: self.controller.clone(),
            cluster: self.cluster.clone(),
            groups,
        };
        let (backups, tasks) = Backups::start(parts, &self.runtime);
        service.inspect(|service| service.accept_backup_requests(&backups));
        Some((backups, tasks))
    }

    /// Starts the tasks of mirrors.
    fn start_mirrors(
        &self,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        service: Option<&ClusterService>,
    ) -> (Arc<Mirrors>, MirrorTasks) {
        let (replicas, wal, clock) = self.hosted();
        let parts = MirrorParts {
            me: self.me,
            sources: Arc::clone(&self.sources),
            image: Arc::clone(&self.image),
            replicas,
            wal,
            clock,
            metrics: Arc::clone(&self.metrics),
            settings: Arc::clone(&self.settings),
            controller: self.controller.clone(),
            cluster: self.cluster.clone(),
            groups,
        };
        let (mirrors, tasks) = Mirrors::start(parts, &self.runtime);
        service.inspect(|service| service.accept_mirror_requests(&mirrors));
        (mirrors, tasks)
    }

    /// Connects the coordinators to the partition leaders.
    fn start_transactions(
        &self,
        coordinator: TransactionHandle,
        groups: CoordinatorHandle<GroupRequest, GroupResponse>,
        service: Option<&ClusterService>,
    ) -> (Arc<Transactions>, TransactionTasks) {
        let (replicas, wal, clock) = self.hosted();
        let parts = TransactionsParts {
            me: self.me,
            image: Arc::clone(&self.image),
            replicas,
            wal,
            clock,
            metrics: Arc::clone(&self.metrics),
            cluster: self.cluster.clone(),
            coordinator,
            groups,
            markers: Arc::clone(&self.markers),
        };
        let (transactions, tasks) = Transactions::start(parts, &self.runtime);
        if let Some(service) = service {
            service.accept_transactions(&transactions);
        }
        (transactions, tasks)
    }
}

/// The metadata components of a broker, constructed but not yet running.
pub(crate) struct MetadataComponents {
    pub shared: SharedState,
    pub metadata_loop: MetadataLoop,
    pub publisher: Publisher,
    /// In a cluster, the parts for registering the broker and then for replicating records.
    pub joining: Option<(LifecycleManager, ReplicationContext)>,
    /// Receives the startup result once this broker leads its partitions.
    pub registered: Receiver<Result<(), MetadataLoopError>>,
}

/// Starts the metadata thread. Returns once this broker leads its partitions.
fn start_metadata_thread(
    parts: BrokerParts,
) -> Result<(SharedState, Option<ClusterService>, JoinHandle<()>), StartError> {
    let MetadataComponents { shared, metadata_loop, publisher, joining, registered } =
        assemble(parts);
    let publishing = match &shared.cluster {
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
    Ok((shared, service, thread))
}

pub(crate) fn assemble(parts: BrokerParts) -> MetadataComponents {
    let BrokerParts { settings, identity, wal, raft, runtime, clock, .. } = parts;
    let (image, metrics) = (Arc::new(ArcSwap::default()), Arc::new(parts.metrics));
    let skew = metrics.clock_skew_seconds.clone();
    let cluster_clock = Arc::new(ClusterClock::new(clock, parts.peers.is_none(), skew));
    let clock = Arc::clone(&cluster_clock) as Arc<dyn Clock>;
    // Transfers of whole objects have one half, and the cache of remote reads the other.
    let half = settings.broker.remote_memory_max_bytes.unsigned_abs() / 2;
    let new_store =
        |remote: &RemoteParts| Arc::new(RemoteStore::new(remote, half, Arc::clone(&metrics)));
    let remote = parts.remote.as_ref().map(|remote| (new_store(remote), remote.clone()));
    let reader = remote.as_ref().map(|(store, _)| {
        let bytes = (half, store.sizes.block_bytes as u64);
        Arc::new(RemoteReader::new(Arc::clone(store), Arc::clone(&image), runtime.clone(), bytes))
    });
    let replica_clock = Arc::clone(&clock);
    let replicas =
        ReplicaManager::new(identity.node_id, wal.clone(), replica_clock, Arc::clone(&metrics))
            .with_producer_budget(ProducerBudget::new(
                usize::try_from(settings.broker.producer_memory_max_bytes).unwrap_or(usize::MAX),
                settings.broker.producer_id_expiration_ms.into(),
            ))
            .with_tiering_link(TieringLink { reader, ..TieringLink::default() })
            .with_open_transactions_max(settings.broker.transaction_partition_max_open as usize);
    let (replicas, groups_mailbox) = (Arc::new(replicas), Arc::new(CoordinatorMailbox::default()));
    let transactions_mailbox = Arc::new(CoordinatorMailbox::default());
    let (commands, command_queue) = bounded(COMMANDS_MAX);
    let (startup, registered) = StartupSignal::new();
    let (startup, settings) = (Arc::new(startup), Arc::new(settings));
    let suspects =
        parts.recovered.iter().filter(|partition| partition.suspect).map(|partition| partition.id);
    let suspects = suspects.collect();
    let registration = registration(&settings, &identity, raft.status().raft_id, suspects);
    let joined = parts.peers.map(|peers| {
        let (requests, queue) = bounded(lifecycle::REQUESTS_MAX);
        let cluster = Cluster::new(peers, runtime.clone(), raft.clone(), cluster_clock, requests);
        let cluster = Arc::new(cluster);
        let members = members(&settings, Arc::clone(&cluster), raft.clone(), queue);
        (cluster, members)
    });
    let (cluster, members) = joined.unzip();
    let recovered: BTreeMap<_, _> =
        parts.recovered.into_iter().map(|partition| (partition.id, partition)).collect();
    let metadata_loop = MetadataLoop {
        raft,
        events: parts.raft_events,
        commands: command_queue,
        metrics: Arc::clone(&metrics),
        registration: registration.clone(),
        controller: controller_config(&settings, parts.remote.as_ref()),
        settings: Arc::clone(&settings),
        initial_users: initial_users(&settings.broker),
        logs_found: recovered.len(),
        startup: Arc::clone(&startup),
        members,
    };
    let hosted = PublisherParts {
        wal: wal.clone(),
        replicas: Arc::clone(&replicas),
        published: Arc::clone(&image),
        settings: Arc::clone(&settings),
        metrics: Arc::clone(&metrics),
        recovered,
        coordinators: vec![Arc::clone(&groups_mailbox), Arc::clone(&transactions_mailbox)],
        on_reconfigure: parts.on_reconfigure,
        startup: Arc::clone(&startup),
        cluster: cluster.clone(),
    };
    let publisher = Publisher::new(hosted, &registration);
    let joining = cluster.as_ref().map(|cluster| {
        let lag_max = settings.broker.replica_lag_time_max_ms;
        let context = ReplicationContext {
            me: identity.node_id,
            cluster: Arc::clone(cluster),
            replicas: Arc::clone(&replicas),
            image: Arc::clone(&image),
            wal: wal.clone(),
            clock: Arc::clone(&clock),
            metrics: Arc::clone(&metrics),
            queue_bytes_max: settings.broker.wal_queue_max_bytes.try_into().unwrap_or(usize::MAX),
            lag_max: Duration::from_millis(
                lag_max.try_into().expect("the replica lag limit must be positive"),
            ),
        };
        (lifecycle_manager(&settings, cluster, registration, startup, wal.clone()), context)
    });
    let controller = ControllerHandle::new(commands);
    let shared = SharedState {
        image,
        replicas,
        metrics,
        groups_mailbox,
        transactions_mailbox,
        controller,
        clock,
        me: identity.node_id,
        wal,
        runtime,
        markers: Arc::default(),
        sources: parts.sources,
        remote,
        settings,
        cluster,
    };
    MetadataComponents { shared, metadata_loop, publisher, joining, registered }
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
        tick: Duration::from_millis(settings.raft.tick_ms),
    })
}

fn lifecycle_manager(
    settings: &NodeSettings,
    cluster: &Arc<Cluster>,
    registration: RegisterBrokerRequest,
    startup: Arc<StartupSignal>,
    wal: Wal,
) -> LifecycleManager {
    LifecycleManager {
        cluster: Arc::clone(cluster),
        registration,
        startup,
        wal,
        heartbeat_interval: milliseconds(settings.broker.broker_heartbeat_interval_ms),
        session: milliseconds(settings.broker.broker_session_timeout_ms),
        silence: milliseconds(settings.broker.broker_silence_timeout_ms),
        sync_timeout: Duration::from_millis(settings.raft.sync_timeout_ms),
    }
}

fn milliseconds(setting: i32) -> Duration {
    Duration::from_millis(setting.try_into().expect("a configured interval must be positive"))
}

fn registration(
    settings: &NodeSettings,
    identity: &BrokerIdentity,
    raft_id: u64,
    suspects: BTreeSet<TopicIdPartition>,
) -> RegisterBrokerRequest {
    let rack = Some(settings.broker.broker_rack.clone()).filter(|rack| !rack.is_empty());
    RegisterBrokerRequest {
        broker_id: identity.node_id,
        cluster_id: identity.cluster_id,
        incarnation_id: identity.incarnation_id,
        endpoints: identity.endpoints.clone(),
        rack,
        directories: vec![identity.directory_id],
        features: supported_features(),
        raft_id,
        suspects,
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
        must_fork: remote.is_some_and(|remote| remote.is_copy && !remote.is_in_data_dir),
    }
}
