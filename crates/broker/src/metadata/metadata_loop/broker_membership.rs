//! The brokers of other nodes, as the metadata thread deals with them: it registers them, fences
//! those that are silent, and tells Raft who should be in its group.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam::channel::{Receiver, tick};
use tidelog_metadata::{
    BrokerSessions, DamagedReplicas, MetadataDelta, MetadataImage, ProducerIdBlock, QuorumMember,
};
use tidelog_peers::{Answer, KnownPeer, Request};
use tidelog_raft::{RaftHandle, Wanted, WantedMember};
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode};

use super::{
    controller_handover::BetterController,
    failure_detector::{Arriving, Signs},
    periodic_tasks::Balanced,
    raft_tick::{ELECTION_TICKS, ElectionPace},
};
use crate::lifecycle::{BrokerRequest, Cluster};

/// Checks for dead brokers in the length of a session.
const CHECKS_A_SESSION: u32 = 20;
/// The longest time between two of them.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// How long the metadata leader may take to hand out a block of producer ids: clients ask again.
const PRODUCER_IDS_PATIENCE: Duration = Duration::from_secs(10);

/// What a broker has to do with the others of its cluster.
pub(crate) struct Members {
    /// What brokers ask, this one included.
    pub requests: Receiver<BrokerRequest>,
    /// When to look for silent ones.
    pub ticks: Receiver<Instant>,
    pub(super) cluster: Arc<Cluster>,
    raft: RaftHandle,
    pub(super) me: BrokerId,
    /// The listener of other nodes.
    listener: String,
    pub(super) session: Duration,
    pub(super) silence: Duration,
    started: Instant,
    /// Index at which each broker last registered or changed.
    changed_at: BTreeMap<BrokerId, u64>,
    pub(super) sessions: Option<BrokerSessions>,
    pub(super) signs: Signs,
    /// Brokers that wait to be registered.
    pub(super) arriving: Arriving,
    pub(super) damaged: DamagedReplicas,
    /// When each broker was last replaced as a leader because no follower fetched from it.
    pub(super) isolated_at: BTreeMap<BrokerId, Duration>,
    pub(super) pace: ElectionPace,
    pub(super) balanced: Balanced,
    pub(super) better_controller: Option<BetterController>,
    /// Whether a block of producer ids is on its way.
    asks_for_ids: bool,
}

/// What [`Members`] are made of.
pub(crate) struct MembersConfig {
    pub cluster: Arc<Cluster>,
    pub requests: Receiver<BrokerRequest>,
    pub raft: RaftHandle,
    pub me: BrokerId,
    /// The listener of other nodes.
    pub listener: String,
    /// `broker.session.timeout.ms`
    pub session: Duration,
    /// `broker.silence.timeout.ms`
    pub silence: Duration,
    /// The shortest length of a tick: the configured one.
    pub tick: Duration,
}

impl Members {
    pub fn new(config: MembersConfig) -> Members {
        let MembersConfig {
            cluster,
            requests,
            raft,
            me,
            listener,
            session,
            silence,
            tick: tick_min,
        } = config;
        Members {
            requests,
            ticks: tick(check_interval(session)),
            cluster,
            raft,
            me,
            listener,
            session,
            silence,
            started: Instant::now(),
            changed_at: BTreeMap::new(),
            sessions: None,
            signs: Signs::default(),
            arriving: Arriving::new(),
            damaged: DamagedReplicas::default(),
            isolated_at: BTreeMap::new(),
            pace: ElectionPace::new(tick_min),
            balanced: Balanced::default(),
            better_controller: None,
            asks_for_ids: false,
        }
    }

    /// Time since some fixed moment of this process.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// This broker plans from now on.
    pub fn begin_to_lead(&mut self, term: u64, image: &MetadataImage) {
        let interval = check_interval(self.session);
        let mut sessions = BrokerSessions::new(self.me, self.session, interval, self.now());
        sessions.set_silence_max(self.silence_max(image));
        let election_timeout = self.tick(image) * ELECTION_TICKS;
        self.signs.begin(&self.cluster.peers, image, &mut sessions, election_timeout);
        self.better_controller = None;
        self.sessions = Some(sessions);
        self.damaged = DamagedReplicas::default();
        self.cluster.set_leading(term);
        self.cluster.is_missed.notify_one();
        self.tell_raft(image);
    }

    /// Another node leads, or nobody is known to.
    pub fn end_to_lead(&mut self, leader: Option<u64>) {
        self.sessions = None;
        self.arriving.clear(); // they ask whoever leads by now
        self.signs.follow(leader);
        self.cluster.set_leading(0);
        if leader.is_some() {
            self.cluster.is_missed.notify_one();
        }
    }

    /// Takes the next image.
    pub fn follow(&mut self, image: &MetadataImage, delta: &MetadataDelta) {
        if !delta.brokers.is_empty() {
            self.changed_at.extend(delta.brokers.iter().map(|id| (*id, image.index())));
            self.changed_at.retain(|id, _| image.cluster().broker(*id).is_some());
            if image.cluster().broker(self.me).is_some_and(|me| me.fenced) {
                self.cluster.is_missed.notify_one();
            }
            self.cluster.departed.follow(image, delta);
            self.cluster.peers.know(self.known_peers(image));
            let brokers = image.cluster().brokers();
            let starts = brokers.filter_map(|known| Some((known.raft_id?, known.incarnation_id)));
            self.cluster.peers.remember(starts);
            if self.sessions.is_some() {
                self.tell_raft(image);
            }
        }
        if let Some(tick_ms) = image.cluster().tick_ms().filter(|_| delta.tick_length) {
            self.raft.set_tick(Duration::from_millis(tick_ms.into()));
        }
        self.cluster.followed.send_replace(image.index());
    }

    /// Whether a broker whose image has come this far knows of its own registration.
    pub fn knows_itself(&self, broker_id: BrokerId, metadata_index: u64) -> bool {
        self.changed_at.get(&broker_id).is_none_or(|changed_at| metadata_index >= *changed_at)
    }

    fn tell_raft(&self, image: &MetadataImage) {
        let cluster = image.cluster();
        let wanted = |member: QuorumMember| {
            let QuorumMember { broker_id, raft_id, may_vote, replaces } = member;
            let name = cluster.broker(broker_id).and_then(|broker| broker.rack.as_ref());
            // A rack's number is the position of its first broker.
            let rack = name.and_then(|_| cluster.brokers().position(|of| of.rack.as_ref() == name));
            WantedMember { raft_id, may_vote, replaces, rack }
        };
        let members = image.wanted_members().into_iter().map(wanted).collect();
        self.raft.want(Wanted { members });
    }

    fn known_peers(&self, image: &MetadataImage) -> Vec<KnownPeer> {
        let known = image.cluster().brokers().filter(|broker| broker.broker_id != self.me);
        let known = known.filter_map(|broker| {
            let endpoint = broker.endpoint(&self.listener)?;
            let address = match endpoint.host.contains(':') {
                true => format!("[{}]:{}", endpoint.host, endpoint.port),
                false => format!("{}:{}", endpoint.host, endpoint.port),
            };
            Some(KnownPeer { raft_id: broker.raft_id?, node_id: broker.broker_id, address })
        });
        known.collect()
    }

    /// Asks the metadata leader for a block of producer ids; the answer comes as a request.
    pub fn ask_for_producer_ids(&mut self, broker_epoch: BrokerEpoch) {
        if std::mem::replace(&mut self.asks_for_ids, true) {
            return;
        }
        let (cluster, broker_id) = (Arc::clone(&self.cluster), self.me);
        self.cluster.peers.runtime().spawn(async move {
            let request = Request::ProducerIds { broker_id, broker_epoch };
            let deadline = Instant::now() + PRODUCER_IDS_PATIENCE;
            let block = match cluster.peers.ask_leader(request, deadline).await {
                Ok(Answer::ProducerIds { first, count }) => {
                    Ok(ProducerIdBlock { first, count: count.into() })
                }
                _ => Err(ErrorCode::CoordinatorLoadInProgress),
            };
            cluster.tell(BrokerRequest::OwnProducerIds(block)).await;
        });
    }

    /// The length of a Raft tick.
    pub fn tick(&self, image: &MetadataImage) -> Duration {
        let replicated = image.cluster().tick_ms();
        replicated.map_or(self.pace.tick_min(), |tick_ms| Duration::from_millis(tick_ms.into()))
    }

    /// How long the slowest of the other voters takes to acknowledge a message.
    pub fn slowest_voter(&self) -> Option<Duration> {
        let group = self.raft.group();
        group.voters.iter().filter_map(|raft_id| self.cluster.peers.round_trip(*raft_id)).max()
    }

    /// How long ago a majority of voters last responded to this controller.
    pub fn quorum_age(&self) -> Duration {
        let group = self.raft.group();
        let voters = group.peers.iter().filter(|peer| group.voters.contains(&peer.raft_id));
        let mut silent_ms: Vec<u64> = voters.map(|peer| peer.silent_ms).chain([0]).collect();
        silent_ms.sort_unstable();
        Duration::from_millis(silent_ms[silent_ms.len() / 2])
    }

    /// The block has come, or there is none.
    pub fn got_producer_ids(&mut self) {
        self.asks_for_ids = false;
    }
}

fn check_interval(session: Duration) -> Duration {
    (session / CHECKS_A_SESSION).min(CHECK_INTERVAL_MAX)
}
