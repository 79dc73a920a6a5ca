//! Moves the group towards the desired membership on the leader, one configuration change at a
//! time.

use std::{collections::BTreeMap, time::Duration};

use protobuf::Message as _;
use raft::{
    StateRole,
    eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType},
};
use tidelog_base::lock;
use tracing::{debug, error, info};

use super::Node;
use crate::{
    config::election_ticks,
    membership_planner::{
        DesiredMembership, GroupStatus, GroupView, MembershipStep, PeerStatus, PeerView, next_step,
    },
};

/// A learner must have been caught up within this many ticks to become a voter.
const CAUGHT_UP_TICKS: usize = 100;
/// The maximum number of peers that get their own lag metric.
const PEERS_MEASURED_MAX: usize = 64;

/// The leader's desired membership and peer progress, beyond what raft-rs tracks. It is reset when
/// leadership changes.
#[derive(Debug, Default)]
pub(super) struct MembershipTracker {
    desired: Option<DesiredMembership>,
    peers: BTreeMap<u64, TrackedPeer>,
    /// Whether something has changed that may require a membership change.
    pub(super) is_due: bool,
    /// The published status is out of date.
    is_changed: bool,
}

/// The liveness and catch-up state of one peer. Times are values of
/// [`TickClock::uptime`](super::election_timer::TickClock::uptime).
#[derive(Debug)]
struct TrackedPeer {
    last_contact: Duration,
    /// The last time at which the peer was caught up.
    caught_up: Option<Duration>,
    /// The log end that the peer must reach, and the time at which it then counts as caught up. The
    /// target is fixed because the end of a busy log moves on before any follower reaches it.
    goal: (u64, Duration),
}

impl Node {
    pub(super) fn poll_control_requests(&mut self) {
        let requests = std::mem::take(&mut *lock(&self.shared.control));
        if let Some(tick) = requests.tick {
            self.clock.set_tick(tick);
        }
        if let Some(interval) = requests.learner_heartbeat_interval {
            self.set_learner_heartbeat_interval(interval);
        }
        if let Some(to) = requests.transfer_to
            && self.raw.raft.state == StateRole::Leader
        {
            self.raw.transfer_leader(to);
        }
        if requests.desired.is_some() {
            self.membership.desired = requests.desired;
            self.membership.is_due = true;
        }
    }

    /// Resets the tracked peer state after any change of leader.
    pub(super) fn reset_peers(&mut self, is_leader: bool) {
        self.membership.peers.clear();
        self.membership.desired = self.membership.desired.take().filter(|_| is_leader);
        (self.membership.is_due, self.membership.is_changed) = (true, true);
        self.update_peers();
    }

    /// Records that a message from a peer was received.
    pub(super) fn on_peer_contact(&mut self, raft_id: u64) {
        self.clock.has_peer_contact = true;
        if let Some(peer) = self.membership.peers.get_mut(&raft_id) {
            peer.last_contact = self.clock.uptime;
        }
    }

    /// Updates each peer's catch-up state at every tick. A new leader assumes that all peers are
    /// alive.
    pub(super) fn update_peers(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || raft.prs().iter().len() < 2 {
            return;
        }
        let (now, last_index) = (self.clock.uptime, raft.raft_log.last_index());
        let peers = &mut self.membership.peers;
        peers.retain(|raft_id, _| raft.prs().get(*raft_id).is_some());
        for (raft_id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let goal = (last_index, now);
            let new = || TrackedPeer { last_contact: now, caught_up: None, goal };
            let peer = peers.entry(*raft_id).or_insert_with(new);
            if progress.matched >= peer.goal.0 && peer.last_contact >= peer.goal.1 {
                peer.caught_up = Some(peer.goal.1);
                peer.goal = goal;
            }
        }
        (self.membership.is_due, self.membership.is_changed) = (true, true);
    }

    /// Takes the next step towards the desired membership, if this node is the leader and no change
    /// is in progress.
    pub(super) fn manage_members(&mut self) {
        let raft = &self.raw.raft;
        let is_free = !raft.has_pending_conf() && raft.lead_transferee.is_none();
        // The reported state lags behind a resignation, and a follower would forward a transfer.
        let may_plan = self.reported.may_plan && raft.state == StateRole::Leader;
        if !self.membership.is_due || !may_plan || !is_free || self.disk.is_overdue() {
            return;
        }
        let step = self.next_step();
        self.membership.is_due = step.is_some();
        let Some(step) = step else { return };
        if let Some(change) = step.to_change() {
            debug!(group = self.config.group, ?step, "proposing a Raft membership change");
            // If raft-rs drops the proposal, the next check proposes it again.
            let _ = self.raw.propose_conf_change(Vec::new(), change);
        } else if let MembershipStep::TransferLeader(to) = step {
            self.raw.transfer_leader(to);
        } else {
            self.force_compaction();
        }
    }

    fn next_step(&self) -> Option<MembershipStep> {
        let (_, members) = self.members.newest();
        let settings = &self.config.settings;
        next_step(&GroupView {
            me: self.config.raft_id,
            members,
            peers: &self.peer_views(),
            desired: self.membership.desired.as_ref(),
            is_truncated: self.raw.store().bounds().0 > 0,
            voters_max: settings.voters_max,
            replace_after: Duration::from_millis(settings.voter_replace_after_ms),
        })
    }

    pub(super) fn peer_views(&self) -> BTreeMap<u64, PeerView> {
        let (members_since, _) = self.members.newest();
        let view = |(raft_id, peer): (&u64, &TrackedPeer)| {
            let progress = self.raw.raft.prs().get(*raft_id)?;
            let silent = self.clock.uptime - peer.last_contact;
            let lately = self.clock.span(CAUGHT_UP_TICKS);
            let caught_up = peer.caught_up.map(|at| self.clock.uptime - at);
            let view = PeerView {
                matched: progress.matched,
                is_active: silent <= self.clock.span(2 * election_ticks(0)),
                is_caught_up: caught_up.is_some_and(|ago| ago <= lately),
                knows_members: progress.committed_index >= members_since,
                silent,
            };
            Some((*raft_id, view))
        };
        self.membership.peers.iter().filter_map(view).collect()
    }

    /// Applies a committed configuration change. One that cannot be parsed or applied is logged and
    /// ignored.
    pub(super) fn change_members(&mut self, entry: &Entry) {
        let changed = match entry.get_entry_type() {
            EntryType::EntryConfChange => ConfChange::parse_from_carllerche_bytes(&entry.data)
                .map(|change| self.raw.apply_conf_change(&change)),
            _ => ConfChangeV2::parse_from_carllerche_bytes(&entry.data)
                .map(|change| self.raw.apply_conf_change(&change)),
        };
        match changed {
            Ok(Ok(members)) => {
                if self.raw.raft.state == StateRole::Leader && members.voters_outgoing.is_empty() {
                    let voters = self.node_ids(&members.voters);
                    let learners = self.node_ids(&members.learners);
                    info!(%voters, %learners, "the members of the metadata quorum changed");
                }
                self.raw.mut_store().set_members_since(entry.index);
                self.members.change(entry.index, members);
                (self.membership.is_due, self.membership.is_changed) = (true, true);
            }
            Ok(Err(error)) => {
                error!(index = entry.index, %error, "cannot apply a committed membership change");
            }
            Err(error) => {
                error!(index = entry.index, %error, "cannot decode a committed membership change");
            }
        }
    }

    /// Formats members for the log, by node id where it is known.
    fn node_ids(&self, raft_ids: &[u64]) -> String {
        let name = |&raft_id: &u64| match self.transport.node_id(raft_id) {
            Some(node_id) => node_id.to_string(),
            None => format!("Raft id {raft_id}"),
        };
        format!("[{}]", raft_ids.iter().map(name).collect::<Vec<_>>().join(", "))
    }

    /// Adopts the membership of a snapshot from the leader.
    pub(super) fn replace_members(&mut self, index: u64, members: ConfState) {
        self.members.change(index, members);
        self.membership.is_changed = true;
    }

    pub(super) fn publish_group(&mut self) {
        if !std::mem::take(&mut self.membership.is_changed) {
            return;
        }
        let status = self.group_status();
        let metrics = &self.metrics;
        metrics.voters.set(status.voters.len() as i64);
        metrics.learners.set(status.learners.len() as i64);
        let last_index = self.raw.raft.raft_log.last_index();
        let mut published = lock(&self.shared.group);
        let ids = |status: &GroupStatus| status.peers.iter().map(|p| p.raft_id).collect::<Vec<_>>();
        if ids(&published) != ids(&status) {
            metrics.peer_lag.reset();
        }
        for peer in status.peers.iter().take(PEERS_MEASURED_MAX) {
            let lag = last_index.saturating_sub(peer.last_index);
            metrics.peer_lag.with_label_values(&[&peer.raft_id.to_string()]).set(lag as i64);
        }
        *published = status;
    }

    fn group_status(&self) -> GroupStatus {
        let (index, members) = self.members.newest();
        let mut voters = [&members.voters[..], &members.voters_outgoing[..]].concat();
        voters.sort_unstable();
        voters.dedup();
        let mut learners = members.learners.clone();
        learners.sort_unstable();
        let peers = self.peer_views().into_iter().map(|(raft_id, view)| {
            let caught_up = self.membership.peers.get(&raft_id).and_then(|peer| peer.caught_up);
            let ago = caught_up.map(|at| (self.clock.uptime - at).as_millis() as u64);
            PeerStatus {
                raft_id,
                last_index: view.matched,
                is_active: view.is_active,
                silent_ms: view.silent.as_millis() as u64,
                caught_up_ms_ago: ago,
            }
        });
        let is_joint = !members.voters_outgoing.is_empty();
        GroupStatus { index, voters, learners, is_joint, peers: peers.collect() }
    }
}
