//! The controller's failure detector, which fences dead brokers so that other replicas take over.
//!
//! Epochs decide who may write, so fencing a live broker by mistake causes a short outage but loses
//! no record. Its next heartbeat unfences it.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tidelog_metadata::{
    BrokerSessions, Death, MetadataImage, MetadataRecord, RegisterBrokerRequest,
};
use tidelog_peers::{Peers, Response};
use tidelog_types::{BrokerEpoch, BrokerId};
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{RunningLoop, broker_membership::Members};

/// The shortest silence timeout, in Raft ticks: a lease must outlast the election of a controller.
const SILENT_TICKS: u32 = 40;

/// The minimum number of Raft heartbeats to an idle learner in a silence timeout. A longer gap
/// would shorten its lease noticeably.
const LEARNER_HEARTBEATS_PER_TIMEOUT: u32 = 10;

/// While a broker is leaving, a live node sends a message at least this often: the Raft leader
/// sends it a heartbeat every 50 ms, or every tick if ticks are longer.
const CONTACT_WINDOW: Duration = Duration::from_millis(200);
const CONTACT_WINDOW_TICKS: u32 = 4;

/// The delayed registrations, with their reply channels.
pub(super) type PendingRegistrations =
    BTreeMap<BrokerId, (Box<RegisterBrokerRequest>, oneshot::Sender<Response>)>;

/// The controller's liveness observations of other nodes.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// For each broker that has sent a message: when its links last worked in both directions.
    seen: BTreeMap<BrokerId, Option<Instant>>,
    /// The brokers that count as dead but are not fenced yet, and since when.
    dead: BTreeMap<BrokerId, Instant>,
    /// The brokers that have requested to leave every ISR, and since when.
    leaving: BTreeMap<BrokerId, Instant>,
    /// The Raft id of the most recent controller.
    last_leader: Option<u64>,
}

impl Liveness {
    /// Records the new Raft leader. If there is none, keeps the previous one, which may be dead.
    pub fn on_leader_change(&mut self, leader: Option<u64>) {
        self.last_leader = leader.or(self.last_leader);
    }

    /// Initializes liveness when this node becomes the active controller. The previous controller
    /// may already have been silent for some time.
    pub fn on_activated(
        &mut self,
        peers: &Peers,
        image: &MetadataImage,
        sessions: &mut BrokerSessions,
        election_timeout: Duration,
    ) {
        self.seen.clear();
        self.dead.clear();
        for broker in image.cluster().alive() {
            let id = broker.broker_id;
            let Some(heard_at) = peers.last_received_at(id) else { continue };
            let exchanged_at = peers.exchanged_at(id);
            self.seen.insert(id, exchanged_at);
            // Other voters may have had messages from the old controller, renewing its lease, until
            // the election began.
            let silent_for = exchanged_at.unwrap_or(heard_at).elapsed().min(election_timeout);
            match broker.raft_id.is_some() && broker.raft_id == self.last_leader {
                true => sessions.on_replaced(id, silent_for),
                false => sessions.expect_link_activity(id),
            }
        }
        peers.dead().into_iter().for_each(|id| sessions.on_death(id));
    }

    /// Records that a broker no longer wants to leave its ISRs.
    pub fn cancel_leaving(&mut self, broker_id: BrokerId) {
        self.leaving.remove(&broker_id);
    }

    /// Returns whether a broker has requested to hand over its leaderships, as when its disk is
    /// full.
    pub fn is_leaving(&self, broker_id: BrokerId) -> bool {
        self.leaving.contains_key(&broker_id)
    }

    /// Reports to `sessions` each broker that has exchanged a message since the last call.
    fn poll_contacts(
        &mut self,
        peers: &Peers,
        image: &MetadataImage,
        sessions: &mut BrokerSessions,
        now: Duration,
    ) {
        let is_fenced = |id| image.cluster().broker(id).is_none_or(|broker| broker.fenced);
        self.leaving.retain(|id, _| !is_fenced(*id));
        for broker in image.cluster().alive() {
            let id = broker.broker_id;
            if peers.last_received_at(id).is_none() {
                continue;
            }
            let exchanged_at = peers.exchanged_at(id);
            match self.seen.insert(id, exchanged_at) {
                before if exchanged_at > before.flatten() => sessions.on_link_activity(id, now),
                None => sessions.expect_link_activity(id),
                Some(_) => {}
            }
        }
    }
}

impl Members {
    /// Returns the silence timeout: as configured, or longer if Raft ticks are long.
    pub(super) fn silence_max(&self, image: &MetadataImage) -> Duration {
        self.silence.max(self.tick(image) * SILENT_TICKS).min(self.session)
    }

    fn find_dead(&mut self, image: &MetadataImage) -> Vec<(BrokerId, BrokerEpoch, Death)> {
        let (now, silence_max, quorum_age) =
            (self.now(), self.silence_max(image), self.quorum_age());
        let sessions = self.sessions.as_mut().expect("the active controller must track heartbeats");
        sessions.set_silence_max(silence_max);
        self.cluster.peers.dead().into_iter().for_each(|id| sessions.on_death(id));
        self.liveness.poll_contacts(&self.cluster.peers, image, sessions, now);
        let was_mass_silence = sessions.is_mass_silence();
        let expired = sessions.expired(now, image.cluster(), quorum_age);
        if sessions.is_mass_silence() && !was_mass_silence {
            info!(delay = ?silence_max,
                "most brokers stopped responding: waiting before fencing them, in case the \
                 controller itself is at fault"
            );
        }
        let dead = &mut self.liveness.dead;
        dead.retain(|id, _| expired.iter().any(|(expired, ..)| expired == id));
        for (id, ..) in &expired {
            dead.entry(*id).or_insert_with(Instant::now);
        }
        self.pace_learner_heartbeats(image);
        expired
    }

    /// Gives idle learners few Raft heartbeats, unless a decision waits for their responses.
    fn pace_learner_heartbeats(&mut self, image: &MetadataImage) {
        let interval = match self.liveness.dead.is_empty() && self.liveness.leaving.is_empty() {
            true => self.silence_max(image) / LEARNER_HEARTBEATS_PER_TIMEOUT,
            false => Duration::ZERO,
        };
        if std::mem::replace(&mut self.learner_heartbeat_interval, interval) != interval {
            self.raft.set_learner_heartbeat_interval(interval);
        }
    }

    /// Returns whether every other unfenced broker has sent a message since `since`, ignoring dead
    /// brokers and `except`.
    fn all_alive_since(&self, since: Instant, except: BrokerId, image: &MetadataImage) -> bool {
        let mut others = image.cluster().alive().map(|broker| broker.broker_id);
        let is_alive = |id| self.cluster.peers.last_received_at(id).is_some_and(|at| at >= since);
        others.all(|id| {
            id == except || id == self.me || self.liveness.dead.contains_key(&id) || is_alive(id)
        })
    }

    /// Returns whether all other brokers have sent a message since the latest death, so none died
    /// along with it.
    fn are_all_deaths_known(&self, image: &MetadataImage) -> bool {
        let last = self.liveness.dead.values().max().copied();
        last.is_none_or(|last| self.all_alive_since(last, self.me, image))
    }
}

impl RunningLoop {
    /// Fences a broker whose process has exited, without waiting for its session to expire.
    pub(super) fn on_death(&mut self, broker_id: BrokerId) {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        members
            .sessions
            .as_mut()
            .expect("the active controller must track heartbeats")
            .on_death(broker_id);
        self.fence_dead();
    }

    /// Fences the brokers that count as dead. The same change moves their leaderships and removes
    /// them from every ISR, so that no write waits for them.
    pub(super) fn fence_dead(&mut self) {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let dead = members.find_dead(&self.image);
        if dead.is_empty() {
            return;
        }
        let controller =
            &mut self.active.as_mut().expect("this node is not the active controller").controller;
        let brokers: Vec<_> = dead.iter().map(|(id, epoch, _)| (*id, *epoch)).collect();
        let planned = controller.fence_all(&brokers);
        if planned.records.iter().any(shrinks_isr_to_one)
            && !members.are_all_deaths_known(&self.image)
        {
            return; // retry on the next tick
        }
        for (broker, _, death) in dead.iter().filter(|(id, ..)| planned.response.contains(id)) {
            controller.reachability_mut().remove_report(*broker);
            let why = match death {
                Death::Ended => "its process has ended",
                Death::Silent => {
                    "the broker can't reach the controller, or the controller can't reach the \
                     broker"
                }
                Death::Expired => "it sends no heartbeats",
                Death::Stale => "its metadata is behind and makes no progress",
            };
            warn!(
                node_id = %broker, why,
                "fencing a broker: moving its partition leaderships to other brokers"
            );
        }
        if !planned.records.is_empty() {
            self.propose(planned.records, Vec::new());
        }
    }

    /// Returns whether every broker that could take over from `except` is known to be alive.
    /// Otherwise the only complete replica left might be on a dead broker.
    ///
    /// Each must have sent a message after the first request of `except`. Brokers that died
    /// together with it were also seen shortly before.
    pub(super) fn are_successors_alive(&mut self, except: BrokerId) -> bool {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let window = CONTACT_WINDOW.max(members.tick(&self.image) * CONTACT_WINDOW_TICKS);
        let now = Instant::now();
        let requested_at = *members.liveness.leaving.entry(except).or_insert(now);
        members.pace_learner_heartbeats(&self.image);
        let since = now.checked_sub(window).map_or(requested_at, |window| window.max(requested_at));
        let sessions =
            members.sessions.as_ref().expect("the active controller must track heartbeats");
        members.liveness.dead.is_empty()
            && sessions.has_contact_with_all(except, self.image.cluster())
            && members.all_alive_since(since, except, &self.image)
    }

    /// Returns whether a restarted broker's registration, which removes it from every ISR, must be
    /// delayed. It waits only until the other brokers have shown that they are alive, or count as
    /// dead.
    pub(super) fn must_wait(&mut self, registration: &RegisterBrokerRequest) -> bool {
        let broker_id = registration.broker_id;
        let known = self.image.cluster().broker(broker_id).filter(|known| !known.fenced);
        let is_restart = known.is_some_and(|known| {
            known.directories == registration.directories
                && known.incarnation_id != registration.incarnation_id
                && !known.is_replaced_by_copy(registration)
        });
        if !is_restart {
            return false;
        }
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        members
            .sessions
            .as_mut()
            .expect("the active controller must track heartbeats")
            .on_registration_request(broker_id);
        !self.are_successors_alive(broker_id)
    }

    /// Retries the delayed registrations.
    pub(super) fn retry_registrations(&mut self) {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        for (registration, reply) in
            std::mem::take(&mut members.pending_registrations).into_values()
        {
            self.on_register(registration, reply);
        }
    }
}

/// Returns whether a record shrinks an ISR to one replica. If that replica is dead too, no other
/// replica counts as complete, although all were.
fn shrinks_isr_to_one(record: &MetadataRecord) -> bool {
    let MetadataRecord::PartitionChange(change) = record else { return false };
    change.isr.as_ref().is_some_and(|isr| isr.len() == 1)
}
