//! Computes the next membership change from the current members, their progress and the desired
//! membership.
//!
//! Pure: time is an argument. Every change goes through a joint configuration, even for a single
//! member. Outside of a joint configuration, the number of voters is odd.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

/// The membership that the application wants the group to have.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DesiredMembership {
    /// All desired members. A node that is not listed is removed from the group. An empty list
    /// changes nothing.
    pub members: Vec<DesiredMember>,
}

/// One node that should be in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DesiredMember {
    /// The node's Raft id.
    pub raft_id: u64,
    /// Whether the node may become or remain a voter.
    pub may_vote: bool,
    /// The Raft id of a wiped directory whose voter seat this node takes over once it has caught
    /// up.
    pub replaces: Option<u64>,
    /// A number that the members of one rack share; `None` for a member without a rack.
    pub rack: Option<usize>,
}

/// The group's members and, on the leader, each peer's replication progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The index of the entry or snapshot that established this membership.
    pub index: u64,
    /// The voters, sorted. In a joint configuration, those of both sets.
    pub voters: Vec<u64>,
    /// The non-voting members, sorted.
    pub learners: Vec<u64>,
    /// Whether the group is in a joint configuration, in which decisions need a majority of both
    /// voter sets.
    pub is_joint: bool,
    /// The status of all other members on the leader; empty on other nodes.
    pub peers: Vec<PeerStatus>,
}

/// The leader's view of another member. Times exclude periods in which the leader's process was
/// paused.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// The member's Raft id.
    pub raft_id: u64,
    /// The last index that the member is known to have on disk.
    pub last_index: u64,
    /// Whether the leader received a message from the member within two election timeouts.
    pub is_active: bool,
    /// Milliseconds since the leader last received a message from the member.
    pub silent_ms: u64,
    /// Milliseconds since the member was last caught up with the leader; `None` if it never was in
    /// this term.
    pub caught_up_ms_ago: Option<u64>,
}

/// The leader's inputs for deciding the next membership change.
#[derive(Debug, Clone)]
pub(crate) struct GroupView<'a> {
    /// The leader's own Raft id.
    pub(crate) me: u64,
    /// The committed members.
    pub(crate) members: &'a ConfState,
    /// The progress of the other members.
    pub(crate) peers: &'a BTreeMap<u64, PeerView>,
    /// The desired membership; `None` until the application has set it on this leader.
    pub(crate) desired: Option<&'a DesiredMembership>,
    /// Whether the log's prefix has been compacted into a snapshot. A joiner that replayed from
    /// index 1 would get the wrong membership, because the initial members belong to index 0 and
    /// are not in the log.
    pub(crate) is_truncated: bool,
    /// The maximum number of voters. An even number is rounded down to an odd one.
    pub(crate) voters_max: usize,
    /// How long a voter may be silent before a learner replaces it.
    pub(crate) replace_after: Duration,
}

/// The progress and liveness of another member, as input for membership decisions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PeerView {
    /// The last index that the member has on disk.
    pub(crate) matched: u64,
    /// Whether the leader recently received a message from the member.
    pub(crate) is_active: bool,
    /// Whether the member was recently caught up with the leader.
    pub(crate) is_caught_up: bool,
    /// Whether the member knows that the newest membership change is committed.
    pub(crate) knows_members: bool,
    /// The time since the last message from the member.
    pub(crate) silent: Duration,
}

/// The next step towards the desired membership.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum MembershipStep {
    /// Take a snapshot and compact the log up to it, so that joining nodes start from a snapshot.
    Truncate,
    /// Enter a joint configuration with these changes.
    EnterJoint(Vec<(u64, MemberRole)>),
    /// Leave the joint configuration.
    LeaveJoint,
    /// Transfer leadership to this voter, because the leader is not in the new set of voters.
    TransferLeader(u64),
}

/// The role that a membership change gives to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MemberRole {
    Voter,
    Learner,
    Removed,
}

/// The next step, if any is needed and possible.
pub(crate) fn next_step(view: &GroupView<'_>) -> Option<MembershipStep> {
    if !view.members.voters.contains(&view.me) {
        // A demoted leader transfers leadership first. The next leader leaves the joint
        // configuration.
        return successor(view.members, view.peers).map(MembershipStep::TransferLeader);
    }
    if !view.members.voters_outgoing.is_empty() {
        // Finish the open change, even if an earlier leader began it.
        return Some(MembershipStep::LeaveJoint);
    }
    let desired = view.desired.filter(|desired| !desired.members.is_empty())?;
    let joining = view.joining(desired);
    if !joining.is_empty() {
        return Some(if view.is_truncated {
            MembershipStep::EnterJoint(joining)
        } else {
            MembershipStep::Truncate
        });
    }
    let change = view.change_of_voters(desired);
    if !change.is_empty() {
        return Some(MembershipStep::EnterJoint(change));
    }
    let leaving = view.leaving(desired);
    (!leaving.is_empty()).then_some(MembershipStep::EnterJoint(leaving))
}

impl MembershipStep {
    /// Returns the configuration change entry for this step, if it needs one.
    pub(crate) fn to_change(&self) -> Option<ConfChangeV2> {
        let mut entry = ConfChangeV2::default();
        match self {
            MembershipStep::LeaveJoint => {}
            MembershipStep::EnterJoint(changes) => {
                // Leave explicitly: the automatic leave of raft-rs works only on the leader that
                // began the change.
                entry.set_transition(ConfChangeTransition::Explicit);
                entry.set_changes(changes.iter().map(single).collect::<Vec<_>>().into());
            }
            MembershipStep::Truncate | MembershipStep::TransferLeader(_) => return None,
        }
        Some(entry)
    }
}

/// Picks the target of a leadership transfer: the voter with the longest log that can campaign
/// immediately.
pub(crate) fn successor(members: &ConfState, peers: &BTreeMap<u64, PeerView>) -> Option<u64> {
    let peers = members.voters.iter().filter_map(|id| Some((*id, peers.get(id)?)));
    let able = peers.filter(|(_, peer)| peer.is_active && peer.knows_members);
    able.max_by_key(|(id, peer)| (peer.matched, u64::MAX - id)).map(|(id, _)| id)
}

/// Reorders candidates so that no rack has its second before every rack has its first, and so on.
/// Otherwise the order stays. A candidate without a rack counts as a rack of its own.
fn spread_over_racks(mut candidates: Vec<u64>, desired: &DesiredMembership) -> Vec<u64> {
    let mut seen: BTreeMap<usize, usize> = BTreeMap::new();
    let mut position_in_rack = |id: u64| {
        let is_it = |member: &&DesiredMember| member.raft_id == id || member.replaces == Some(id);
        let rack = desired.members.iter().find(is_it).and_then(|member| member.rack);
        rack.map_or(0, |rack| *seen.entry(rack).and_modify(|count| *count += 1).or_default())
    };
    let positions: BTreeMap<u64, usize> =
        candidates.iter().map(|id| (*id, position_in_rack(*id))).collect();
    candidates.sort_by_key(|id| positions[id]);
    candidates
}

fn single((raft_id, role): &(u64, MemberRole)) -> ConfChangeSingle {
    let mut change = ConfChangeSingle { node_id: *raft_id, ..ConfChangeSingle::default() };
    change.set_change_type(match role {
        MemberRole::Voter => ConfChangeType::AddNode,
        MemberRole::Learner => ConfChangeType::AddLearnerNode,
        MemberRole::Removed => ConfChangeType::RemoveNode,
    });
    change
}

impl GroupView<'_> {
    fn joining(&self, desired: &DesiredMembership) -> Vec<(u64, MemberRole)> {
        let is_member =
            |id: &u64| self.members.voters.contains(id) || self.members.learners.contains(id);
        let ids: BTreeSet<u64> = desired.members.iter().map(|member| member.raft_id).collect();
        ids.into_iter().filter(|id| !is_member(id)).map(|id| (id, MemberRole::Learner)).collect()
    }

    fn leaving(&self, desired: &DesiredMembership) -> Vec<(u64, MemberRole)> {
        let is_wanted = |id: &u64| desired.members.iter().any(|member| member.raft_id == *id);
        let learners = self.members.learners.iter().copied();
        let mut leaving: Vec<u64> = learners.filter(|id| !is_wanted(id)).collect();
        leaving.sort_unstable();
        leaving.into_iter().map(|id| (id, MemberRole::Removed)).collect()
    }

    /// Returns the changes that move the voters towards the desired set, adding at most two. A
    /// removed voter first becomes a learner, so that it still receives the change.
    fn change_of_voters(&self, desired: &DesiredMembership) -> Vec<(u64, MemberRole)> {
        let current: BTreeSet<u64> = self.members.voters.iter().copied().collect();
        let candidates = self.candidates(desired);
        let most = self.voters_max.max(1).min(current.len() + 2).min(candidates.len());
        let count = if most.is_multiple_of(2) { most.saturating_sub(1) } else { most };
        let next: BTreeSet<u64> = candidates.into_iter().take(count).collect();
        let active = next.iter().filter(|id| self.is_active(**id)).count();
        if next.is_empty() || active <= next.len() / 2 {
            return Vec::new();
        }
        let promoted = next.difference(&current).map(|id| (*id, MemberRole::Voter));
        let demoted = current.difference(&next).map(|id| (*id, MemberRole::Learner));
        promoted.chain(demoted).collect()
    }

    /// Returns the voter candidates in order of preference. A learner displaces a voter only if the
    /// voter is lost, or if the learner's rack has fewer voters.
    ///
    /// For each candidate that is still catching up, one voter that is no longer desired stays,
    /// with the lowest preference. Otherwise the count might be even, and a desired voter would
    /// have to be demoted.
    fn candidates(&self, desired: &DesiredMembership) -> Vec<u64> {
        let voters = &self.members.voters;
        let is_ready = |id: u64| self.peers.get(&id).is_some_and(|p| p.is_active && p.is_caught_up);
        let may_vote = desired.members.iter().filter(|member| member.may_vote);
        let mut ranked: BTreeSet<(u8, bool, u64)> = BTreeSet::new();
        let mut late = 0;
        for member in may_vote {
            let id = member.raft_id;
            if voters.contains(&id) {
                ranked.insert(self.rank_of_voter(id));
                continue;
            }
            let replaced = member.replaces.filter(|old| voters.contains(old));
            if is_ready(id) {
                ranked.insert((2 + u8::from(replaced.is_none()), false, id));
            } else if let Some(old) = replaced {
                // The wiped voter keeps its seat until its replacement has caught up.
                ranked.insert(self.rank_of_voter(old));
            } else if !self.is_lost(id) {
                late += 1;
            }
        }
        let (lost, usable): (Vec<u64>, Vec<u64>) =
            ranked.into_iter().map(|(_, _, id)| id).partition(|id| self.is_lost(*id));
        let mut candidates = spread_over_racks(usable, desired);
        candidates.extend(lost);
        let mut unwanted = voters.clone();
        unwanted.retain(|id| !candidates.contains(id));
        unwanted.sort_unstable_by_key(|id| self.rank_of_voter(*id));
        candidates.extend(unwanted.into_iter().take(late));
        candidates
    }

    /// Returns a voter's sort key. A voter that has been silent too long ranks after every
    /// caught-up learner.
    fn rank_of_voter(&self, id: u64) -> (u8, bool, u64) {
        let rank = if id == self.me { 0 } else { 1 + 3 * u8::from(self.is_lost(id)) };
        (rank, !self.is_active(id), id)
    }

    /// Returns whether a member has been silent long enough to be replaced.
    fn is_lost(&self, id: u64) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.silent >= self.replace_after)
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.me || self.peers.get(&id).is_some_and(|peer| peer.is_active)
    }
}
