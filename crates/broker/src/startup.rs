//! Builds a broker from its parts and starts its threads.

pub(crate) mod stepped;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{Arc, Mutex, atomic::AtomicBool},
    thread::{self, JoinHandle},
    time::Duration,
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Receiver, Sender, bounded};
use tidelog_metadata::{
    BrokerSetting, ControllerConfig, MetadataImage, RegisterBrokerRequest,
    control::features::supported_features,
};
use tidelog_raft::{Event, RaftHandle};
use tidelog_types::{BrokerId, Clock, TopicIdPartition, property::Property};
use tidelog_wal::{RecoveredPartition, Wal};

use crate::{
    api::{
        broker::{Broker, BrokerIdentity},
        fetch_sessions::FetchSessions,
        peer_service::ClusterService,
        recompressor::Recompressor,
        record_walker::RecordWalker,
        unsupported_features::Absent,
    },
    common::clock::ClusterClock,
    config::{BrokerSettings, NodeSettings, listeners::Listeners, topic_config::topic_defaults},
    coordinator::group::GroupCoordinator,
    lifecycle::{
        self, BrokerRequest, Cluster, Joining, Registering,
        startup_signal::{MetadataLoopError, Starter},
    },
    metadata::{
        controller_handle::{COMMANDS_MAX, ControllerHandle},
        coordinator_mailbox::CoordinatorMailbox,
        metadata_loop::{
            Hosted, Members, MembersConfig, MetadataLoop, OnSettings, Publisher, Publishing,
            run_metadata_loop,
        },
    },
    metrics::BrokerMetrics,
    partition::{
        compaction::{self, CompactionTimer},
        replica_manager::ReplicaManager,
        retention::{Retention, RetentionTimer},
    },
    replication::Surroundings,
};

/// Metadata events that may wait to be applied.
const METADATA_EVENTS_MAX: usize = 1024;

/// What a broker is made of.
pub struct BrokerParts {
    /// What the operator set.
    pub settings: NodeSettings,
    /// Who it is.
    pub identity: BrokerIdentity,
    /// The log of its data directory.
    pub wal: Wal,
    /// What that log holds.
    pub recovered: Vec<RecoveredPartition>,
    /// The metadata log.
    pub raft: RaftHandle,
    /// What the metadata log says.
    pub raft_events: Receiver<Event>,
    /// The cluster; `None` where there are no other nodes and will be none.
    pub joining: Option<Joining>,
    /// Time.
    pub clock: Arc<dyn Clock>,
    /// Metrics.
    pub metrics: BrokerMetrics,
    /// Whoever else heeds settings that were changed.
    pub on_settings: OnSettings,
}

/// Why a broker did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Its metadata cannot be followed.
    #[error(transparent)]
    Metadata(#[from] MetadataLoopError),
    /// The system gave no thread.
    #[error("the system gives no thread")]
    Thread(#[source] io::Error),
}

impl Broker {
    /// Starts the metadata thread and waits until this broker is registered and leads its
    /// partitions in leader epochs of its own: only then may it be served. In a cluster that takes
    /// as long as it takes to find a metadata leader.
    ///
    /// # Errors
    /// As [`StartError`] says.
    pub fn start(parts: BrokerParts) -> Result<Arc<Broker>, StartError> {
        let walker = RecordWalker::start().map_err(StartError::Thread)?;
        let recompressor = Recompressor::start().map_err(StartError::Thread)?;
        let BrokerParts { settings, identity, wal, raft, .. } = &parts;
        let (settings, identity) = (settings.clone(), identity.clone());
        let (wal, raft) = (wal.clone(), raft.clone());
        let (followed, service, thread) = follow(parts)?;
        let Followed { image, replicas, metrics, news, controller, clock, cluster } = followed;
        let background = Background::start(
            &settings.broker,
            &wal,
            &replicas,
            &clock,
            &metrics,
            news,
            cluster.clone(),
        );
        let Background { groups, retention, compaction } =
            background.map_err(StartError::Thread)?;
        let (told, counts) = (Arc::clone(&clock), Arc::clone(&metrics));
        let fetch_sessions = FetchSessions::new(&settings.broker, told, counts);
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
            absent: Absent::default(),
            walker,
            raft,
            fetch_sessions,
            recompressor,
            groups,
            _retention: retention,
            _compaction: compaction,
            has_caught_up: AtomicBool::new(false),
            thread: Mutex::new(Some(thread)),
        });
        if let Some(service) = service {
            service.serve(&broker);
        }
        Ok(broker)
    }
}

/// The queue from a Raft node to [`BrokerParts::raft_events`]. When it is full the node waits.
#[must_use]
pub fn metadata_events() -> (Sender<Event>, Receiver<Event>) {
    bounded(METADATA_EVENTS_MAX)
}

/// What goes on beside the requests.
struct Background {
    groups: GroupCoordinator,
    retention: RetentionTimer,
    compaction: CompactionTimer,
}

impl Background {
    fn start(
        settings: &BrokerSettings,
        wal: &Wal,
        replicas: &Arc<ReplicaManager>,
        clock: &Arc<dyn Clock>,
        metrics: &Arc<BrokerMetrics>,
        news: Arc<CoordinatorMailbox>,
        cluster: Option<Arc<Cluster>>,
    ) -> io::Result<Background> {
        let (replicas, clock) = (Arc::clone(replicas), Arc::clone(clock));
        let hosted = (Arc::clone(&replicas), wal.clone(), Arc::clone(&clock));
        let groups = GroupCoordinator::start(
            settings, news, hosted.0, hosted.1, hosted.2, metrics, cluster,
        )?;
        let compaction = compaction::start(wal, Arc::clone(&clock), settings)?;
        let (wal, metrics) = (wal.clone(), Arc::clone(metrics));
        let retention = Retention { wal, replicas, clock, metrics };
        let retention = retention.start(settings.log_retention_check_interval_ms)?;
        Ok(Background { groups, retention, compaction })
    }
}

/// What the metadata thread shares with others.
pub(crate) struct Followed {
    pub image: Arc<ArcSwap<MetadataImage>>,
    pub replicas: Arc<ReplicaManager>,
    pub metrics: Arc<BrokerMetrics>,
    pub news: Arc<CoordinatorMailbox>,
    pub controller: ControllerHandle,
    pub clock: Arc<dyn Clock>,
    cluster: Option<Arc<Cluster>>,
}

/// What follows the metadata, before any of it runs.
pub(crate) struct Assembled {
    pub followed: Followed,
    pub metadata_loop: MetadataLoop,
    pub publisher: Publisher,
    /// What a broker of a cluster needs: first to register, then to copy records.
    pub joining: Option<(Registering, Surroundings)>,
    /// Told once this broker leads its partitions.
    pub registered: Receiver<Result<(), MetadataLoopError>>,
}

/// Follows the metadata on a thread of its own. Returns once this broker leads its partitions.
fn follow(
    parts: BrokerParts,
) -> Result<(Followed, Option<ClusterService>, JoinHandle<()>), StartError> {
    let Assembled { followed, metadata_loop, publisher, joining, registered } = assemble(parts);
    let publishing = match &followed.cluster {
        None => Publishing::here(publisher),
        Some(_) => Publishing::beside(publisher).map_err(StartError::Thread)?,
    };
    let builder = thread::Builder::new().name("metadata".to_owned());
    let thread = builder.spawn(move || run_metadata_loop(metadata_loop, publishing));
    let thread = thread.map_err(StartError::Thread)?;
    let joined = joining
        .map(|(registering, around)| (ClusterService::join(&around.cluster, registering), around));
    registered.recv().unwrap_or(Err(MetadataLoopError::Stopped))?;
    let service = joined.map(|(service, around)| {
        service.replicate(around);
        service
    });
    Ok((followed, service, thread))
}

pub(crate) fn assemble(parts: BrokerParts) -> Assembled {
    let BrokerParts { settings, identity, wal, raft, clock, .. } = parts;
    let (image, metrics) = (Arc::new(ArcSwap::default()), Arc::new(parts.metrics));
    let skew = metrics.clock_skew_seconds.clone();
    let cluster_clock = Arc::new(ClusterClock::new(clock, parts.joining.is_none(), skew));
    let clock = Arc::clone(&cluster_clock) as Arc<dyn Clock>;
    let told = Arc::clone(&clock);
    let replicas = ReplicaManager::new(identity.node_id, wal.clone(), told, Arc::clone(&metrics));
    let (replicas, news) = (Arc::new(replicas), Arc::new(CoordinatorMailbox::default()));
    let (commands, command_queue) = bounded(COMMANDS_MAX);
    let (starter, registered) = Starter::new();
    let (starter, settings) = (Arc::new(starter), Arc::new(settings));
    let suspects = parts.recovered.iter().filter(|found| found.suspect).map(|found| found.id);
    let suspects = suspects.collect();
    let registration = registration(&settings, &identity, raft.status().raft_id, suspects);
    let joined = parts.joining.map(|joining| {
        let (requests, queue) = bounded(lifecycle::REQUESTS_MAX);
        let cluster = Arc::new(Cluster::new(joining, raft.clone(), cluster_clock, requests));
        let members = members(&settings, Arc::clone(&cluster), raft.clone(), queue);
        (cluster, members)
    });
    let (cluster, members) = joined.unzip();
    let recovered: BTreeMap<_, _> =
        parts.recovered.into_iter().map(|found| (found.id, found)).collect();
    let metadata_loop = MetadataLoop {
        raft,
        events: parts.raft_events,
        commands: command_queue,
        metrics: Arc::clone(&metrics),
        registration: registration.clone(),
        controller: controller_config(&settings),
        settings: Arc::clone(&settings),
        logs_found: recovered.len(),
        starter: Arc::clone(&starter),
        members,
    };
    let hosted = Hosted {
        wal: wal.clone(),
        replicas: Arc::clone(&replicas),
        published: Arc::clone(&image),
        settings: Arc::clone(&settings),
        recovered,
        coordinators: vec![Arc::clone(&news)],
        on_settings: parts.on_settings,
        starter: Arc::clone(&starter),
        cluster: cluster.clone(),
    };
    let publisher = Publisher::new(hosted, &registration);
    let joining = cluster.as_ref().map(|cluster| {
        let lag_max = settings.broker.replica_lag_time_max_ms;
        let around = Surroundings {
            me: identity.node_id,
            cluster: Arc::clone(cluster),
            replicas: Arc::clone(&replicas),
            image: Arc::clone(&image),
            wal: wal.clone(),
            clock: Arc::clone(&clock),
            metrics: Arc::clone(&metrics),
            queue_bytes_max: settings.broker.wal_queue_max_bytes.try_into().unwrap_or(usize::MAX),
            lag_max: Duration::from_millis(lag_max.try_into().expect("a positive setting")),
        };
        (registering(&settings, cluster, registration, starter, wal), around)
    });
    let controller = ControllerHandle::new(commands);
    let followed = Followed { image, replicas, metrics, news, controller, clock, cluster };
    Assembled { followed, metadata_loop, publisher, joining, registered }
}

fn members(
    settings: &NodeSettings,
    cluster: Arc<Cluster>,
    raft: RaftHandle,
    requests: Receiver<BrokerRequest>,
) -> Members {
    let listeners = Listeners::read(&settings.broker).expect("the settings were checked before");
    Members::new(MembersConfig {
        cluster,
        requests,
        raft,
        me: BrokerId(settings.broker.node_id),
        listener: listeners.for_nodes(&settings.broker).name,
        session: milliseconds(settings.broker.broker_session_timeout_ms),
        silence: milliseconds(settings.broker.broker_silence_timeout_ms),
        tick: Duration::from_millis(settings.raft.tick_ms),
    })
}

fn registering(
    settings: &NodeSettings,
    cluster: &Arc<Cluster>,
    registration: RegisterBrokerRequest,
    starter: Arc<Starter>,
    wal: Wal,
) -> Registering {
    Registering {
        cluster: Arc::clone(cluster),
        registration,
        starter,
        wal,
        heartbeat_interval: milliseconds(settings.broker.broker_heartbeat_interval_ms),
        session: milliseconds(settings.broker.broker_session_timeout_ms),
        silence: milliseconds(settings.broker.broker_silence_timeout_ms),
        sync_timeout: Duration::from_millis(settings.raft.sync_timeout_ms),
    }
}

fn milliseconds(setting: i32) -> Duration {
    Duration::from_millis(setting.try_into().expect("the setting's bounds begin above 0"))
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
    }
}

fn controller_config(settings: &NodeSettings) -> ControllerConfig {
    let factor = settings.broker.default_replication_factor;
    let setting = |property: &'static Property| {
        let value = settings.get(property.key).expect("a key of the tables");
        BrokerSetting { property, value }
    };
    let keys = NodeSettings::properties().map(|property| property.key);
    ControllerConfig {
        num_partitions: settings.broker.num_partitions,
        replication_factor: i16::try_from(factor).expect("the setting's bounds are an i16's"),
        topic_defaults: topic_defaults(settings),
        broker_settings: NodeSettings::properties().map(setting).collect(),
        explicit: keys.filter(|key| settings.is_explicit(key)).collect(),
    }
}
