//! How a leader brings the group's members to what is wanted, one change after the other.

use std::{collections::BTreeMap, time::Duration};

use protobuf::Message as _;
use raft::{
    StateRole,
    eraftpb::{ConfChange, ConfChangeV2, ConfState, Entry, EntryType},
};
use tracing::{debug, error, info};

use super::Node;
use crate::{
    config::election_ticks,
    handle::lock,
    membership::{GroupStatus, GroupView, PeerStatus, PeerView, Step, Wanted, next_step},
};

/// Ticks within which a learner must have had everything to become a voter.
const CAUGHT_UP_TICKS: usize = 100;
/// Most members whose lag is a metric of its own.
const PEERS_MEASURED_MAX: usize = 64;

/// What a leader knows of the others, beside what raft-rs keeps. It is forgotten with the
/// leadership.
#[derive(Debug, Default)]
pub(super) struct GroupWatch {
    wanted: Option<Wanted>,
    peers: BTreeMap<u64, WatchedPeer>,
    /// Something happened that may call for a change of members.
    pub(super) is_due: bool,
    /// The published status is out of date.
    is_changed: bool,
}

/// Times are those of [`Clock::ran`](super::clock::Clock::ran).
#[derive(Debug)]
struct WatchedPeer {
    heard: Duration,
    /// When it last had everything.
    caught_up: Option<Duration>,
    /// What it has to have to count as caught up at that time. The end of a busy log moves on
    /// before anybody can have it.
    goal: (u64, Duration),
}

impl Node {
    pub(super) fn take_wishes(&mut self) {
        let wishes = std::mem::take(&mut *lock(&self.shared.wishes));
        if let Some(tick) = wishes.tick {
            self.clock.set_tick(tick);
        }
        if let Some(to) = wishes.transfer_to
            && self.raw.raft.state == StateRole::Leader
        {
            self.raw.transfer_leader(to);
        }
        if wishes.wanted.is_some() {
            self.watch.wanted = wishes.wanted;
            self.watch.is_due = true;
        }
    }

    /// Another leader, or none, or this node: what was known of the others is out of date.
    pub(super) fn forget_peers(&mut self, is_leader: bool) {
        self.watch.peers.clear();
        self.watch.wanted = self.watch.wanted.take().filter(|_| is_leader);
        (self.watch.is_due, self.watch.is_changed) = (true, true);
        self.watch_peers();
    }

    /// A message of a peer came.
    pub(super) fn on_heard(&mut self, raft_id: u64) {
        self.clock.was_answered = true;
        if let Some(peer) = self.watch.peers.get_mut(&raft_id) {
            peer.heard = self.clock.ran;
        }
    }

    /// Notes at each tick how far the others are. A new leader takes everybody for alive.
    pub(super) fn watch_peers(&mut self) {
        let raft = &self.raw.raft;
        if raft.state != StateRole::Leader || raft.prs().iter().len() < 2 {
            return;
        }
        let (now, last_index) = (self.clock.ran, raft.raft_log.last_index());
        let peers = &mut self.watch.peers;
        peers.retain(|raft_id, _| raft.prs().get(*raft_id).is_some());
        for (raft_id, progress) in raft.prs().iter().filter(|(id, _)| **id != raft.id) {
            let goal = (last_index, now);
            let new = || WatchedPeer { heard: now, caught_up: None, goal };
            let peer = peers.entry(*raft_id).or_insert_with(new);
            if progress.matched >= peer.goal.0 && peer.heard >= peer.goal.1 {
                peer.caught_up = Some(peer.goal.1);
                peer.goal = goal;
            }
        }
        (self.watch.is_due, self.watch.is_changed) = (true, true);
    }

    /// Takes the next step towards what is wanted, if this node leads and no other step is open.
    pub(super) fn manage_members(&mut self) {
        let raft = &self.raw.raft;
        let is_free = !raft.has_pending_conf() && raft.lead_transferee.is_none();
        if !self.watch.is_due || !self.told.may_plan || !is_free || self.disk.is_overdue() {
            return;
        }
        let step = self.next_step();
        self.watch.is_due = step.is_some();
        let Some(step) = step else { return };
        if let Some(change) = step.to_change() {
            debug!(group = self.config.group, ?step, "changes the members");
            // Where it is dropped, the next look finds that it is still to be done.
            let _ = self.raw.propose_conf_change(Vec::new(), change);
        } else if let Step::HandOver(to) = step {
            self.raw.transfer_leader(to);
        } else {
            self.open_log();
        }
    }

    fn next_step(&self) -> Option<Step> {
        let (_, members) = self.members.newest();
        let settings = &self.config.settings;
        next_step(&GroupView {
            me: self.config.raft_id,
            members,
            peers: &self.peer_views(),
            wanted: self.watch.wanted.as_ref(),
            is_truncated: self.raw.store().bounds().0 > 0,
            voters_max: settings.voters_max,
            replace_after: Duration::from_millis(settings.voter_replace_after_ms),
        })
    }

    pub(super) fn peer_views(&self) -> BTreeMap<u64, PeerView> {
        let (members_since, _) = self.members.newest();
        let view = |(raft_id, peer): (&u64, &WatchedPeer)| {
            let progress = self.raw.raft.prs().get(*raft_id)?;
            let silent = self.clock.ran - peer.heard;
            let lately = self.clock.span(CAUGHT_UP_TICKS);
            let caught_up = peer.caught_up.map(|at| self.clock.ran - at);
            let view = PeerView {
                matched: progress.matched,
                is_active: silent <= self.clock.span(2 * election_ticks(0)),
                is_caught_up: caught_up.is_some_and(|ago| ago <= lately),
                knows_members: progress.committed_index >= members_since,
                silent,
            };
            Some((*raft_id, view))
        };
        self.watch.peers.iter().filter_map(view).collect()
    }

    /// Applies a change of members; one that does not read or does not fit changes nothing.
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
                    let (voters, learners) = (&members.voters, &members.learners);
                    info!(?voters, ?learners, "the members of the metadata group changed");
                }
                self.raw.mut_store().set_members_since(entry.index);
                self.members.change(entry.index, members);
                (self.watch.is_due, self.watch.is_changed) = (true, true);
            }
            Ok(Err(error)) => {
                error!(index = entry.index, %error, "a committed change of members does not fit");
            }
            Err(error) => {
                error!(index = entry.index, %error, "a committed change of members does not read");
            }
        }
    }

    /// A leader's snapshot brought members with it.
    pub(super) fn replace_members(&mut self, index: u64, members: ConfState) {
        self.members.change(index, members);
        self.watch.is_changed = true;
    }

    pub(super) fn publish_group(&mut self) {
        if !std::mem::take(&mut self.watch.is_changed) {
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
            let caught_up = self.watch.peers.get(&raft_id).and_then(|peer| peer.caught_up);
            let ago = caught_up.map(|at| (self.clock.ran - at).as_millis() as u64);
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
