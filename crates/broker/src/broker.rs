//! One broker: what its handlers share, and how it starts and stops.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io, process,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Receiver, Sender, bounded};
use kafka_protocol::protocol::StrBytes;
use tidelog_metadata::{
    BrokerSetting, ControllerConfig, MetadataImage, RegisterBrokerRequest,
    control::features::supported_features,
    record::{Endpoint, PartitionRegistration},
};
use tidelog_net::NetConfig;
use tidelog_peers::Peers;
use tidelog_raft::{Event, RaftHandle};
use tidelog_types::{BrokerId, Clock, TopicIdPartition, Uuid, property::Property};
use tidelog_wal::{RecoveredPartition, Wal};
use tokio::runtime::Handle;

use crate::{
    absent::Absent,
    clock::ClusterClock,
    cluster::{self, BrokerRequest, Cluster, Registering},
    compaction::{self, CompactionTimer},
    config::{BrokerSettings, NodeSettings, listeners::Listeners},
    controller_handle::{COMMANDS_MAX, ControllerHandle},
    coordinator::{commands::GroupsMailbox, groups::GroupCoordinator},
    damage::DamagedPartitions,
    dynamic_config,
    fetch_sessions::FetchSessions,
    metadata_loop::{
        Hosted, Members, MembersConfig, MetadataLoop, MetadataLoopError, Publisher, Publishing,
        Starter, run_metadata_loop,
    },
    metrics::BrokerMetrics,
    recompressor::Recompressor,
    record_walker::RecordWalker,
    replica_manager::ReplicaManager,
    replication::Surroundings,
    request_context::RequestContext,
    retention::{Retention, RetentionTimer},
    topic_config::topic_defaults,
};

/// Metadata events that may wait to be applied.
const METADATA_EVENTS_MAX: usize = 1024;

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
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) metrics: Arc<BrokerMetrics>,
    pub(crate) absent: Absent,
    pub(crate) walker: RecordWalker,
    pub(crate) raft: RaftHandle,
    pub(crate) fetch_sessions: FetchSessions,
    pub(crate) recompressor: Recompressor,
    pub(crate) groups: GroupCoordinator,
    _retention: RetentionTimer,
    _compaction: CompactionTimer,
    /// Whether all replicas here were in sync at some moment since the start.
    has_caught_up: AtomicBool,
    /// The metadata thread.
    thread: Mutex<Option<JoinHandle<()>>>,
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

/// What it takes to be one of several.
pub struct Joining {
    /// The other nodes.
    pub peers: Peers,
    /// Where requests of clients are handled, those of other nodes' clients too.
    pub runtime: Handle,
}

/// Told what holds of the sockets' settings, and what `logging.level` was changed to, whenever
/// brokers' settings were changed while they run. `None` for the level where it holds what the
/// process was started with. Called by whoever publishes the metadata.
pub type OnSettings = Box<dyn Fn(&NetConfig, Option<&str>) + Send>;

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
        let (followed, thread) = follow(parts)?;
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
        if let Some(cluster) = &broker.cluster {
            cluster.serve(&broker);
        }
        Ok(broker)
    }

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
        if let Some(replication) = self.cluster.as_ref().and_then(|it| it.replication.get()) {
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
}

/// The queue from a Raft node to [`BrokerParts::raft_events`]. When it is full the node waits.
#[must_use]
pub fn metadata_events() -> (Sender<Event>, Receiver<Event>) {
    bounded(METADATA_EVENTS_MAX)
}

/// Sixteen random bytes (UUID version 4) whose text does not look like a command line's option.
#[must_use]
pub fn random_uuid() -> Uuid {
    loop {
        let id = Uuid(uuid::Uuid::new_v4().into_bytes());
        if !id.to_string().starts_with('-') {
            return id;
        }
    }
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
        news: Arc<GroupsMailbox>,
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
    pub news: Arc<GroupsMailbox>,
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
fn follow(parts: BrokerParts) -> Result<(Followed, JoinHandle<()>), StartError> {
    let Assembled { followed, metadata_loop, publisher, joining, registered } = assemble(parts);
    let publishing = match &followed.cluster {
        None => Publishing::here(publisher),
        Some(_) => Publishing::beside(publisher).map_err(StartError::Thread)?,
    };
    let builder = thread::Builder::new().name("metadata".to_owned());
    let thread = builder.spawn(move || run_metadata_loop(metadata_loop, publishing));
    let thread = thread.map_err(StartError::Thread)?;
    let around = joining.map(|(registering, around)| {
        around.cluster.join(registering);
        around
    });
    registered.recv().unwrap_or(Err(MetadataLoopError::Stopped))?;
    if let Some(around) = around {
        Arc::clone(&around.cluster).replicate(around);
    }
    Ok((followed, thread))
}

pub(crate) fn assemble(parts: BrokerParts) -> Assembled {
    let BrokerParts { settings, identity, wal, raft, clock, .. } = parts;
    let (image, metrics) = (Arc::new(ArcSwap::default()), Arc::new(parts.metrics));
    let skew = metrics.clock_skew_seconds.clone();
    let cluster_clock = Arc::new(ClusterClock::new(clock, parts.joining.is_none(), skew));
    let clock = Arc::clone(&cluster_clock) as Arc<dyn Clock>;
    let told = Arc::clone(&clock);
    let replicas = ReplicaManager::new(identity.node_id, wal.clone(), told, Arc::clone(&metrics));
    let (replicas, news) = (Arc::new(replicas), Arc::new(GroupsMailbox::default()));
    let (commands, command_queue) = bounded(COMMANDS_MAX);
    let (starter, registered) = Starter::new();
    let (starter, settings) = (Arc::new(starter), Arc::new(settings));
    let suspects = parts.recovered.iter().filter(|found| found.suspect).map(|found| found.id);
    let suspects = suspects.collect();
    let registration = registration(&settings, &identity, raft.status().raft_id, suspects);
    let joined = parts.joining.map(|joining| {
        let (requests, queue) = bounded(cluster::REQUESTS_MAX);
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
        groups: Arc::clone(&news),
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
