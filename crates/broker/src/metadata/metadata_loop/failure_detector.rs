//! Which brokers the metadata leader takes for dead. Others then lead what they led.
//!
//! Epochs decide who may write, so a broker that is fenced by mistake costs a moment and no record.
//! It is let in again with its next heartbeat.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use tidelog_metadata::{
    BrokerSessions, Death, MetadataImage, MetadataRecord, RegisterBrokerRequest,
};
use tidelog_peers::{Answer, Peers};
use tidelog_types::{BrokerEpoch, BrokerId};
use tokio::sync::oneshot;
use tracing::{info, warn};

use super::{RunningLoop, broker_membership::Members};

/// The shortest silence timeout, in Raft ticks: a lease must outlast the election of a controller.
const SILENT_TICKS: u32 = 40;

/// A living node gives a sign at least so often: the metadata leader sends it a heartbeat of Raft
/// every 50 ms, or with each tick where those are longer.
const LATELY: Duration = Duration::from_millis(200);
const LATELY_TICKS: u32 = 4;

/// Brokers that wait to be registered, and whoever is to be told.
pub(super) type Arriving =
    BTreeMap<BrokerId, (Box<RegisterBrokerRequest>, oneshot::Sender<Answer>)>;

/// What was last seen of other nodes.
#[derive(Debug, Default)]
pub(super) struct Signs {
    /// When the links to and from each broker that was ever heard last both worked.
    seen: BTreeMap<BrokerId, Option<Instant>>,
    /// Brokers that count as dead and are not fenced yet, and since when.
    dead: BTreeMap<BrokerId, Instant>,
    /// Brokers that want to leave every ISR, and since when.
    leaving: BTreeMap<BrokerId, Instant>,
    /// The Raft id of whoever led the metadata last.
    last_leader: Option<u64>,
}

impl Signs {
    /// Another node leads. Where nobody does, whoever led before may be dead.
    pub fn follow(&mut self, leader: Option<u64>) {
        self.last_leader = leader.or(self.last_leader);
    }

    /// This node leads from now on. Whoever led before it may have been silent for a while.
    pub fn begin(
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
            let Some(heard_at) = peers.heard_at(id) else { continue };
            let exchanged_at = peers.exchanged_at(id);
            self.seen.insert(id, exchanged_at);
            // Other voters may have heard it, and so renewed its lease, until the election began.
            let silent_for = exchanged_at.unwrap_or(heard_at).elapsed().min(election_timeout);
            match broker.raft_id.is_some() && broker.raft_id == self.last_leader {
                true => sessions.on_replaced(id, silent_for),
                false => sessions.expect_sign(id),
            }
        }
        peers.dead().into_iter().for_each(|id| sessions.on_death(id));
    }

    /// A broker is in sync where it was, and means to stay.
    pub fn stays(&mut self, broker_id: BrokerId) {
        self.leaving.remove(&broker_id);
    }

    /// Whether a broker has asked others to take over, as when its disk is full.
    pub fn is_leaving(&self, broker_id: BrokerId) -> bool {
        self.leaving.contains_key(&broker_id)
    }

    /// Counts whoever gave a sign since the last look.
    fn look(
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
            if peers.heard_at(id).is_none() {
                continue;
            }
            let exchanged_at = peers.exchanged_at(id);
            match self.seen.insert(id, exchanged_at) {
                before if exchanged_at > before.flatten() => sessions.on_sign(id, now),
                None => sessions.expect_sign(id),
                Some(_) => {}
            }
        }
    }
}

impl Members {
    /// How long a node may give no sign of life: as configured, or longer with long ticks.
    pub(super) fn silence_max(&self, image: &MetadataImage) -> Duration {
        self.silence.max(self.tick(image) * SILENT_TICKS).min(self.session)
    }

    fn dead(&mut self, image: &MetadataImage) -> Vec<(BrokerId, BrokerEpoch, Death)> {
        let (now, silence_max, quorum_age) =
            (self.now(), self.silence_max(image), self.quorum_age());
        let sessions = self.sessions.as_mut().expect("a leader has sessions");
        sessions.set_silence_max(silence_max);
        self.cluster.peers.dead().into_iter().for_each(|id| sessions.on_death(id));
        self.signs.look(&self.cluster.peers, image, sessions, now);
        let was_mass_silence = sessions.is_mass_silence();
        let expired = sessions.expired(now, image.cluster(), quorum_age);
        if sessions.is_mass_silence() && !was_mass_silence {
            info!(delay = ?silence_max, "most brokers are silent: waiting before fencing them");
        }
        let dead = &mut self.signs.dead;
        dead.retain(|id, _| expired.iter().any(|(expired, ..)| expired == id));
        for (id, ..) in &expired {
            dead.entry(*id).or_insert_with(Instant::now);
        }
        expired
    }

    /// Whether each other broker that isn't fenced has given a sign since then, but for the dead
    /// and one more.
    fn have_lived_since(&self, since: Instant, but: BrokerId, image: &MetadataImage) -> bool {
        let mut others = image.cluster().alive().map(|broker| broker.broker_id);
        let has_lived = |id| self.cluster.peers.heard_at(id).is_some_and(|at| at >= since);
        others.all(|id| {
            id == but || id == self.me || self.signs.dead.contains_key(&id) || has_lived(id)
        })
    }

    /// Whether nobody may have died just after the last one that did.
    fn knows_all_dead(&self, image: &MetadataImage) -> bool {
        let last = self.signs.dead.values().max().copied();
        last.is_none_or(|last| self.have_lived_since(last, self.me, image))
    }
}

impl RunningLoop {
    /// A broker's process has ended: nobody waits for its session's end.
    pub(super) fn on_death(&mut self, broker_id: BrokerId) {
        let members = self.given.members.as_mut().expect("it is one of them");
        members.sessions.as_mut().expect("a leader has sessions").on_death(broker_id);
        self.fence_dead();
    }

    /// Fences whoever counts as dead. In the same change others lead what it led, and it leaves
    /// every ISR, so that nobody waits for it.
    pub(super) fn fence_dead(&mut self) {
        let members = self.given.members.as_mut().expect("only they are watched");
        let dead = members.dead(&self.image);
        if dead.is_empty() {
            return;
        }
        let controller = &mut self.leading.as_mut().expect("only a leader fences").controller;
        let brokers: Vec<_> = dead.iter().map(|(id, epoch, _)| (*id, *epoch)).collect();
        let planned = controller.fence_all(&brokers);
        if planned.records.iter().any(leaves_one) && !members.knows_all_dead(&self.image) {
            return; // the next look knows more
        }
        for (broker, _, death) in dead.iter().filter(|(id, ..)| planned.response.contains(id)) {
            controller.reachability_mut().forget(*broker);
            let why = match death {
                Death::Ended => "its process has ended",
                Death::Silent => "it and the controller don't reach each other in both directions",
                Death::Expired => "it sends no heartbeats",
                Death::Stale => "its metadata is behind and makes no progress",
            };
            warn!(%broker, why, "a broker counts as dead: others lead what it led");
        }
        if !planned.records.is_empty() {
            self.propose(planned.records, Vec::new());
        }
    }

    /// Whether each broker that could take over from this one is known to live. Otherwise the only
    /// complete replica might be a dead one, and this one's would not count any more.
    ///
    /// Each has to give a sign after this one has asked for the first time: those that it died
    /// with were heard a moment before too.
    pub(super) fn knows_who_lives(&mut self, but: BrokerId) -> bool {
        let members = self.given.members.as_mut().expect("it was asked by one of them");
        let lately = LATELY.max(members.tick(&self.image) * LATELY_TICKS);
        let now = Instant::now();
        let asked_at = *members.signs.leaving.entry(but).or_insert(now);
        let since = now.checked_sub(lately).map_or(asked_at, |lately| lately.max(asked_at));
        let sessions = members.sessions.as_ref().expect("a leader has sessions");
        members.signs.dead.is_empty()
            && sessions.has_heard_all(but, self.image.cluster())
            && members.have_lived_since(since, but, &self.image)
    }

    /// Whether a new process has to wait before its broker leaves every ISR: only until the others
    /// have given a sign of life, or count as dead.
    pub(super) fn must_wait(&mut self, registration: &RegisterBrokerRequest) -> bool {
        let broker_id = registration.broker_id;
        let known = self.image.cluster().broker(broker_id).filter(|known| !known.fenced);
        let is_restart = known.is_some_and(|known| {
            known.directories == registration.directories
                && known.incarnation_id != registration.incarnation_id
        });
        if !is_restart {
            return false;
        }
        let members = self.given.members.as_mut().expect("it was asked by one of them");
        members.sessions.as_mut().expect("a leader has sessions").on_arrival(broker_id);
        !self.knows_who_lives(broker_id)
    }

    /// Registers whoever has waited for long enough.
    pub(super) fn admit_arriving(&mut self) {
        let members = self.given.members.as_mut().expect("only they arrive");
        for (registration, reply) in std::mem::take(&mut members.arriving).into_values() {
            self.admit(registration, reply);
        }
    }
}

/// Whether a single replica would be left in sync. If that one is dead too, nobody else counts as
/// complete any more, though everybody was.
fn leaves_one(record: &MetadataRecord) -> bool {
    let MetadataRecord::PartitionChange(change) = record else { return false };
    change.isr.as_ref().is_some_and(|isr| isr.len() == 1)
}
