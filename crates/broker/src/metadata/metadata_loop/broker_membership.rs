//! The metadata thread's view of the cluster's brokers: their sessions and liveness, and the
//! desired Raft membership.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use crossbeam::channel::{Receiver, tick};
use tidelog_metadata::{
    BrokerSessions, BrokerStability, MetadataDelta, MetadataImage, ProducerIdBlock, QuorumMember,
    SlowDisks, record::ConfigResource,
};
use tidelog_peers::{KnownPeer, Request, Response};
use tidelog_raft::{DesiredMember, DesiredMembership, RaftHandle};
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode};

use super::{
    controller_handover::BetterController,
    failure_detector::{Liveness, PendingRegistrations},
    periodic_tasks::LastRebalance,
    raft_tick_tuner::{ELECTION_TICKS, TickTuner},
};
use crate::lifecycle::{BrokerRequest, Cluster};

/// The number of checks for dead brokers per session timeout.
const CHECKS_PER_SESSION: u32 = 20;
/// The maximum interval between two checks for dead brokers.
const CHECK_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// The timeout for requesting a block of producer ids from the controller. After it, clients retry.
const PRODUCER_IDS_TIMEOUT: Duration = Duration::from_secs(10);

/// The metadata thread's state about the cluster's brokers. A standalone node has none.
pub(crate) struct Members {
    /// The requests from all brokers, including this one.
    pub requests: Receiver<BrokerRequest>,
    /// The timer for the periodic checks.
    pub ticks: Receiver<Instant>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) raft: RaftHandle,
    pub(super) me: BrokerId,
    /// The name of the controller listener.
    listener: String,
    pub(super) session: Duration,
    pub(super) silence: Duration,
    heartbeat_interval: Duration,
    started: Instant,
    /// The metadata index at which each broker last registered or changed.
    changed_at: BTreeMap<BrokerId, u64>,
    pub(super) sessions: Option<BrokerSessions>,
    pub(super) liveness: Liveness,
    /// The registrations that are delayed until other brokers' liveness is known.
    pub(super) pending_registrations: PendingRegistrations,
    /// When each broker was last replaced as a leader because no follower fetched from it.
    pub(super) isolated_at: BTreeMap<BrokerId, Duration>,
    pub(super) tick_tuner: TickTuner,
    pub(super) last_rebalance: LastRebalance,
    pub(super) stability: BrokerStability,
    pub(super) slow_disks: SlowDisks,
    pub(super) better_controller: Option<BetterController>,
    /// The interval of Raft heartbeats to idle learners, as last set.
    pub(super) learner_heartbeat_interval: Duration,
    /// Whether a request for a block of producer ids is in flight.
    is_requesting_ids: bool,
    /// Whether the desired membership lets a node without the controller role keep its vote.
    has_voting_broker: bool,
}

/// The inputs of [`Members`].
pub(crate) struct MembersConfig {
    pub cluster: Arc<Cluster>,
    pub requests: Receiver<BrokerRequest>,
    pub raft: RaftHandle,
    pub me: BrokerId,
    /// The name of the controller listener.
    pub listener: String,
    /// `broker.session.timeout.ms`
    pub session: Duration,
    /// `broker.silence.timeout.ms`
    pub silence: Duration,
    /// `broker.heartbeat.interval.ms`
    pub heartbeat_interval: Duration,
    /// The configured Raft tick length, which is also the minimum.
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
            heartbeat_interval,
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
            heartbeat_interval,
            started: Instant::now(),
            changed_at: BTreeMap::new(),
            sessions: None,
            liveness: Liveness::default(),
            pending_registrations: PendingRegistrations::new(),
            isolated_at: BTreeMap::new(),
            tick_tuner: TickTuner::new(tick_min),
            last_rebalance: LastRebalance::default(),
            stability: BrokerStability::default(),
            slow_disks: SlowDisks::default(),
            better_controller: None,
            learner_heartbeat_interval: Duration::ZERO,
            is_requesting_ids: false,
            has_voting_broker: false,
        }
    }

    /// Returns the monotonic time since this value was created.
    pub fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Starts tracking broker sessions, because this node has become the active controller.
    pub fn on_activated(&mut self, term: u64, image: &MetadataImage) {
        let interval = check_interval(self.session);
        let mut sessions = BrokerSessions::new(self.me, self.session, interval, self.now());
        sessions.set_silence_max(self.silence_max(image));
        sessions.set_heartbeat_interval(self.heartbeat_interval);
        let election_timeout = self.tick(image) * ELECTION_TICKS;
        self.liveness.on_activated(&self.cluster.peers, image, &mut sessions, election_timeout);
        self.better_controller = None;
        self.sessions = Some(sessions);
        self.stability = BrokerStability::default();
        self.slow_disks = SlowDisks::default();
        self.cluster.set_active_term(term);
        self.cluster.heartbeat_now.notify_one();
        self.update_raft_membership(image);
    }

    /// Stops tracking broker sessions, because another node is the Raft leader or none is known.
    pub fn on_resigned(&mut self, leader: Option<u64>) {
        self.sessions = None;
        self.pending_registrations.clear(); // those brokers retry on the new controller
        self.liveness.on_leader_change(leader);
        self.cluster.set_active_term(0);
        if leader.is_some() {
            self.cluster.heartbeat_now.notify_one();
        }
    }

    /// Applies a committed metadata change.
    pub fn apply_delta(&mut self, image: &MetadataImage, delta: &MetadataDelta) {
        if !delta.brokers.is_empty() {
            self.changed_at.extend(delta.brokers.iter().map(|id| (*id, image.index())));
            self.changed_at.retain(|id, _| image.cluster().broker(*id).is_some());
            if image.cluster().broker(self.me).is_some_and(|me| me.fenced) {
                self.cluster.heartbeat_now.notify_one();
            }
            let may_be_silent = |id| id != self.me && !self.cluster.peers.dead().contains(&id);
            self.cluster.recently_fenced.apply_delta(image, delta, may_be_silent);
            self.cluster.peers.set_members(self.known_peers(image));
            let brokers = image.cluster().brokers();
            let starts = brokers.filter_map(|known| Some((known.raft_id?, known.incarnation_id)));
            self.cluster.peers.set_incarnations(starts);
        }
        if self.sessions.is_some() && may_change_quorum(image, delta) {
            self.update_raft_membership(image);
        }
        if let Some(tick_ms) = image.cluster().tick_ms().filter(|_| delta.tick_length) {
            self.raft.set_tick(Duration::from_millis(tick_ms.into()));
        }
        self.cluster.kept_replicas.replace(image.replicas_to_verify(self.me));
        self.cluster.applied.send_replace(image.index());
    }

    /// Returns whether a broker at this metadata index has applied the latest change to its own
    /// registration.
    pub fn is_caught_up(&self, broker_id: BrokerId, metadata_index: u64) -> bool {
        self.changed_at.get(&broker_id).is_none_or(|changed_at| metadata_index >= *changed_at)
    }

    /// Follows changes of the voters, so that a broker that has lost its vote doesn't regain it.
    pub fn review_voting_brokers(&mut self, image: &MetadataImage) {
        if self.has_voting_broker && !self.raft.group().is_joint {
            self.update_raft_membership(image);
        }
    }

    fn update_raft_membership(&mut self, image: &MetadataImage) {
        let cluster = image.cluster();
        let wanted = |member: QuorumMember| {
            let QuorumMember { broker_id, raft_id, may_vote, replaces } = member;
            let name = cluster.broker(broker_id).and_then(|broker| broker.rack.as_ref());
            // A rack's number is the position of its first broker.
            let rack = name.and_then(|_| cluster.brokers().position(|of| of.rack.as_ref() == name));
            DesiredMember { raft_id, may_vote, replaces, rack }
        };
        let members = image.quorum_members_after(&self.raft.group().voters);
        self.has_voting_broker = members != image.desired_quorum_members();
        let members = members.into_iter().map(wanted).collect();
        self.raft.set_desired_members(DesiredMembership { members });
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

    /// Requests a block of producer ids from the controller. The response arrives as a
    /// `BrokerRequest`.
    pub fn request_producer_ids(&mut self, broker_epoch: BrokerEpoch) {
        if std::mem::replace(&mut self.is_requesting_ids, true) {
            return;
        }
        let (cluster, broker_id) = (Arc::clone(&self.cluster), self.me);
        self.cluster.peers.runtime().spawn(async move {
            let request = Request::ProducerIds { broker_id, broker_epoch };
            let deadline = Instant::now() + PRODUCER_IDS_TIMEOUT;
            let block = match cluster.peers.send_to_controller(request, deadline).await {
                Ok(Response::ProducerIds { first, count }) => {
                    Ok(ProducerIdBlock { first, count: count.into() })
                }
                _ => Err(ErrorCode::CoordinatorLoadInProgress),
            };
            cluster.send(BrokerRequest::OwnProducerIds(block)).await;
        });
    }

    /// Returns the current Raft tick length.
    pub fn tick(&self, image: &MetadataImage) -> Duration {
        let replicated = image.cluster().tick_ms();
        replicated
            .map_or(self.tick_tuner.tick_min(), |tick_ms| Duration::from_millis(tick_ms.into()))
    }

    /// Returns the round-trip time of the slowest other voter.
    pub fn slowest_voter(&self) -> Option<Duration> {
        let group = self.raft.group();
        group.voters.iter().filter_map(|raft_id| self.cluster.peers.round_trip(*raft_id)).max()
    }

    /// Returns how long ago a majority of voters last responded to this controller.
    pub fn quorum_age(&self) -> Duration {
        let group = self.raft.group();
        let voters = group.peers.iter().filter(|peer| group.voters.contains(&peer.raft_id));
        let mut silent_ms: Vec<u64> = voters.map(|peer| peer.silent_ms).chain([0]).collect();
        silent_ms.sort_unstable();
        Duration::from_millis(silent_ms[silent_ms.len() / 2])
    }

    /// Records that the request for producer ids has succeeded or failed.
    pub fn on_producer_ids_response(&mut self) {
        self.is_requesting_ids = false;
    }
}

/// Returns whether a change may affect the desired members of the quorum. A broker's settings start
/// and cancel its decommission, and its vote goes with its last replica.
fn may_change_quorum(image: &MetadataImage, delta: &MetadataDelta) -> bool {
    !delta.brokers.is_empty()
        || delta.configs.iter().any(|changed| matches!(changed, ConfigResource::Broker(Some(_))))
        || !delta.topics.is_empty() && image.draining_brokers().next().is_some()
}

fn check_interval(session: Duration) -> Duration {
    (session / CHECKS_PER_SESSION).min(CHECK_INTERVAL_MAX)
}
