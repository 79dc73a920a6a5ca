//! Who should vote: from the members, what is known of them and what is wanted to one change.
//!
//! Pure: time is an argument. Every change goes through a joint configuration, single ones too, and
//! outside of one the number of voters is odd.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use raft::eraftpb::{
    ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState,
};

/// Who should be in the group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Wanted {
    /// Everybody; whoever is missing here leaves the group. With nobody, nothing changes.
    pub members: Vec<WantedMember>,
}

/// One node that should be in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantedMember {
    /// Its id.
    pub raft_id: u64,
    /// Whether it may become a voter, or stay one.
    pub may_vote: bool,
    /// The id of the wiped directory whose place among the voters it takes once it has caught up.
    pub replaces: Option<u64>,
    /// A number that the members of one rack share; `None` for a member without a rack.
    pub rack: Option<usize>,
}

/// The group's members, and on the leader how far each of the others is.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupStatus {
    /// The index since which these are the members, or that of the snapshot that said so.
    pub index: u64,
    /// Whoever votes, in order; in a joint configuration those of both sets.
    pub voters: Vec<u64>,
    /// Whoever follows and does not vote, in order.
    pub learners: Vec<u64>,
    /// Whether a change of voters is under way: decisions need a majority of both sets.
    pub is_joint: bool,
    /// All other members, where this node leads; else empty.
    pub peers: Vec<PeerStatus>,
}

/// What the leader knows of another member. Time in which the leader itself did not run counts for
/// nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PeerStatus {
    /// Its id.
    pub raft_id: u64,
    /// The last index that it is known to have on disk.
    pub last_index: u64,
    /// Whether it was heard of within two election timeouts.
    pub is_active: bool,
    /// Milliseconds since it was last heard of.
    pub silent_ms: u64,
    /// Milliseconds since it last had everything that the leader had; `None` if it never did in
    /// this leader's term.
    pub caught_up_ms_ago: Option<u64>,
}

/// What a leader knows when it decides.
#[derive(Debug, Clone)]
pub(crate) struct GroupView<'a> {
    /// The leader itself.
    pub(crate) me: u64,
    /// The committed members.
    pub(crate) members: &'a ConfState,
    /// What is known of the others.
    pub(crate) peers: &'a BTreeMap<u64, PeerView>,
    /// `None` until this leader was told.
    pub(crate) wanted: Option<&'a Wanted>,
    /// Whether the log begins behind a snapshot. A joiner that replayed from index 1 would believe
    /// in the wrong members, because the first ones stand at index 0 and not in the log.
    pub(crate) is_truncated: bool,
    /// Most voters; an even number counts as the odd one below.
    pub(crate) voters_max: usize,
    /// How long a voter may be silent before a learner takes its place.
    pub(crate) replace_after: Duration,
}

/// What a leader knows of another member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct PeerView {
    /// The last index that it has on disk.
    pub(crate) matched: u64,
    /// Whether it was heard of lately.
    pub(crate) is_active: bool,
    /// Whether it had everything lately.
    pub(crate) is_caught_up: bool,
    /// Whether it knows that the newest change of members is committed.
    pub(crate) knows_members: bool,
    /// Since when it was not heard of.
    pub(crate) silent: Duration,
}

/// The next step towards what is wanted.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Step {
    /// Take a snapshot and truncate the log behind it, so that whoever joins begins with one.
    Truncate,
    /// Begin a joint configuration.
    Enter(Vec<(u64, Place)>),
    /// End it.
    Leave,
    /// Let another voter lead: this node is none, or will be none.
    HandOver(u64),
}

/// A node's place in the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    Voter,
    Learner,
    Nowhere,
}

/// The next step, if any is needed and possible.
pub(crate) fn next_step(view: &GroupView<'_>) -> Option<Step> {
    if !view.members.voters.contains(&view.me) {
        // It is demoted first and hands over: whoever leads next ends the change.
        return successor(view.members, view.peers).map(Step::HandOver);
    }
    if !view.members.voters_outgoing.is_empty() {
        // Whoever began it may have lost its leadership since.
        return Some(Step::Leave);
    }
    let wanted = view.wanted.filter(|wanted| !wanted.members.is_empty())?;
    let joining = view.joining(wanted);
    if !joining.is_empty() {
        return Some(if view.is_truncated { Step::Enter(joining) } else { Step::Truncate });
    }
    let change = view.change_of_voters(wanted);
    if !change.is_empty() {
        return Some(Step::Enter(change));
    }
    let leaving = view.leaving(wanted);
    (!leaving.is_empty()).then_some(Step::Enter(leaving))
}

impl Step {
    /// The entry that does it, for the two steps that are entries.
    pub(crate) fn to_change(&self) -> Option<ConfChangeV2> {
        let mut entry = ConfChangeV2::default();
        match self {
            Step::Leave => {}
            Step::Enter(places) => {
                // raft-rs' automatic end works only for the leader that began it.
                entry.set_transition(ConfChangeTransition::Explicit);
                entry.set_changes(places.iter().map(single).collect::<Vec<_>>().into());
            }
            Step::Truncate | Step::HandOver(_) => return None,
        }
        Some(entry)
    }
}

/// Who is to lead instead: the one with most of the log that can stand for election at once.
pub(crate) fn successor(members: &ConfState, peers: &BTreeMap<u64, PeerView>) -> Option<u64> {
    let peers = members.voters.iter().filter_map(|id| Some((*id, peers.get(id)?)));
    let able = peers.filter(|(_, peer)| peer.is_active && peer.knows_members);
    able.max_by_key(|(id, peer)| (peer.matched, u64::MAX - id)).map(|(id, _)| id)
}

/// Reorders candidates so that no rack has its second before every rack has its first, and so on.
/// Otherwise the order stays. A candidate without a rack counts as a rack of its own.
fn spread_over_racks(mut candidates: Vec<u64>, wanted: &Wanted) -> Vec<u64> {
    let mut seen: BTreeMap<usize, usize> = BTreeMap::new();
    let mut position_in_rack = |id: u64| {
        let is_it = |member: &&WantedMember| member.raft_id == id || member.replaces == Some(id);
        let rack = wanted.members.iter().find(is_it).and_then(|member| member.rack);
        rack.map_or(0, |rack| *seen.entry(rack).and_modify(|count| *count += 1).or_default())
    };
    let positions: BTreeMap<u64, usize> =
        candidates.iter().map(|id| (*id, position_in_rack(*id))).collect();
    candidates.sort_by_key(|id| positions[id]);
    candidates
}

fn single((raft_id, place): &(u64, Place)) -> ConfChangeSingle {
    let mut change = ConfChangeSingle { node_id: *raft_id, ..ConfChangeSingle::default() };
    change.set_change_type(match place {
        Place::Voter => ConfChangeType::AddNode,
        Place::Learner => ConfChangeType::AddLearnerNode,
        Place::Nowhere => ConfChangeType::RemoveNode,
    });
    change
}

impl GroupView<'_> {
    fn joining(&self, wanted: &Wanted) -> Vec<(u64, Place)> {
        let is_member =
            |id: &u64| self.members.voters.contains(id) || self.members.learners.contains(id);
        let ids: BTreeSet<u64> = wanted.members.iter().map(|member| member.raft_id).collect();
        ids.into_iter().filter(|id| !is_member(id)).map(|id| (id, Place::Learner)).collect()
    }

    fn leaving(&self, wanted: &Wanted) -> Vec<(u64, Place)> {
        let is_wanted = |id: &u64| wanted.members.iter().any(|member| member.raft_id == *id);
        let learners = self.members.learners.iter().copied();
        let mut leaving: Vec<u64> = learners.filter(|id| !is_wanted(id)).collect();
        leaving.sort_unstable();
        leaving.into_iter().map(|id| (id, Place::Nowhere)).collect()
    }

    /// From the voters there are to those there should be, two more at most. Whoever votes no more
    /// becomes a learner first, so that it hears of it.
    fn change_of_voters(&self, wanted: &Wanted) -> Vec<(u64, Place)> {
        let current: BTreeSet<u64> = self.members.voters.iter().copied().collect();
        let candidates = self.candidates(wanted);
        let most = self.voters_max.max(1).min(current.len() + 2).min(candidates.len());
        let count = if most.is_multiple_of(2) { most.saturating_sub(1) } else { most };
        let next: BTreeSet<u64> = candidates.into_iter().take(count).collect();
        let in_touch = next.iter().filter(|id| self.is_active(**id)).count();
        if next.is_empty() || in_touch <= next.len() / 2 {
            return Vec::new();
        }
        let promoted = next.difference(&current).map(|id| (*id, Place::Voter));
        let demoted = current.difference(&next).map(|id| (*id, Place::Learner));
        promoted.chain(demoted).collect()
    }

    /// Whoever may vote, the ones to keep first. A voter loses its place to a learner only if it is
    /// lost, or if the learner's rack has fewer voters.
    ///
    /// For each one that is still catching up, a voter that nobody wants any more keeps its place,
    /// behind all others. Without it their number might be even, and one of them would have to go.
    fn candidates(&self, wanted: &Wanted) -> Vec<u64> {
        let voters = &self.members.voters;
        let is_ready = |id: u64| self.peers.get(&id).is_some_and(|p| p.is_active && p.is_caught_up);
        let may_vote = wanted.members.iter().filter(|member| member.may_vote);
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
                // Its place is kept until the new directory has caught up.
                ranked.insert(self.rank_of_voter(old));
            } else if !self.is_lost(id) {
                late += 1;
            }
        }
        let (lost, usable): (Vec<u64>, Vec<u64>) =
            ranked.into_iter().map(|(_, _, id)| id).partition(|id| self.is_lost(*id));
        let mut candidates = spread_over_racks(usable, wanted);
        candidates.extend(lost);
        let mut unwanted = voters.clone();
        unwanted.retain(|id| !candidates.contains(id));
        unwanted.sort_unstable_by_key(|id| self.rank_of_voter(*id));
        candidates.extend(unwanted.into_iter().take(late));
        candidates
    }

    /// One that was silent for too long comes behind every learner that is ready.
    fn rank_of_voter(&self, id: u64) -> (u8, bool, u64) {
        let rank = if id == self.me { 0 } else { 1 + 3 * u8::from(self.is_lost(id)) };
        (rank, !self.is_active(id), id)
    }

    /// Whether it was silent for so long that nobody waits for it.
    fn is_lost(&self, id: u64) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.silent >= self.replace_after)
    }

    fn is_active(&self, id: u64) -> bool {
        id == self.me || self.peers.get(&id).is_some_and(|peer| peer.is_active)
    }
}
