//! The state of one classic group: its members, generation, pending requests and timers.
//!
//! The maps are persistent (copies share their nodes), so a plan can work on a cheap copy of a
//! group of any size.

pub(crate) mod classic;
pub(crate) mod group_change_planner;
pub(crate) mod in_memory_change;
pub(crate) mod member;
pub(crate) mod member_deadlines;
pub(crate) mod modern;
pub(crate) mod offset_expiration;
pub(crate) mod offsets;
pub(crate) mod pending_offsets;
pub(crate) mod streams;
pub(crate) mod subscription;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use imbl::{OrdMap, OrdSet};

use crate::record::GroupMetadataValue;
use member::{Member, Protocols};

/// A classic consumer group. The default value stands for a group that does not exist yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) state: GroupState,
    /// The time of the last state transition, in milliseconds since the epoch, as stored in the
    /// log.
    pub(crate) state_ms: Option<i64>,
    /// The current generation: 0 before the first, then incremented by each rebalance.
    pub(crate) generation_id: i32,
    /// The protocol type, which is kept after the members leave. `None` if the group only stores
    /// offsets.
    pub(crate) protocol_type: Option<Arc<str>>,
    pub(crate) protocol_name: Option<Arc<str>>,
    pub(crate) leader: Option<Arc<str>>,
    pub(crate) members: OrdMap<Arc<str>, Arc<Member>>,
    /// The member id of each static member, by instance id.
    pub(crate) static_members: OrdMap<Arc<str>, Arc<str>>,
    /// Member ids issued to clients that have not joined yet, with their deadlines (KIP-394).
    pub(crate) pending_members: OrdMap<Arc<str>, Duration>,
    /// Whether the log has a group metadata record for this group, not only offsets.
    pub(crate) is_recorded: bool,
    /// Whether the record names no leader, because it was converted from a consumer group.
    pub(crate) needs_assignment: bool,
    /// The number of members with a pending JoinGroup.
    joins_waiting: usize,
    /// The number of members that have not sent SyncGroup in this generation.
    unsynced: usize,
    /// The number of members that support each protocol.
    supported: BTreeMap<Arc<str>, usize>,
    /// The estimated memory used by members and pending member ids.
    memory_bytes: usize,
    /// All timers of the group, ordered by deadline.
    deadlines: OrdSet<(Duration, Timer)>,
    /// The deadlines of the group's join and sync phases.
    rebalance_deadline: Option<Duration>,
    sync_deadline: Option<Duration>,
}

/// The state of a group in the classic rebalance protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum GroupState {
    /// No members.
    #[default]
    Empty,
    /// The group is waiting for its members to send JoinGroup.
    PreparingRebalance {
        /// The initial rebalance delay, if the group was empty before.
        initial: Option<InitialDelay>,
    },
    /// The members have joined, and the group is waiting for the leader's assignment.
    CompletingRebalance,
    /// Members have their assignments.
    Stable,
}

/// The delay of an empty group's first rebalance, which is extended while new members keep joining.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct InitialDelay {
    /// The length of the current delay.
    pub(crate) delay: Duration,
    /// The total time by which the delay may still be extended.
    pub(crate) remaining: Duration,
    /// Whether a member joined during the current delay.
    pub(crate) new_member_added: bool,
}

/// The kinds of timeout in a group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    /// The timeout for members to send JoinGroup.
    Rebalance,
    /// The timeout for members to send SyncGroup.
    Sync,
    /// The timeout for a pending member to join with the id it was issued.
    PendingMember(Arc<str>),
    /// A member's session timeout.
    Session(Arc<str>),
}

impl GroupState {
    /// Returns Kafka's name for the state.
    pub(crate) fn name(self) -> &'static str {
        match self {
            GroupState::Empty => "Empty",
            GroupState::PreparingRebalance { .. } => "PreparingRebalance",
            GroupState::CompletingRebalance => "CompletingRebalance",
            GroupState::Stable => "Stable",
        }
    }
}

impl Group {
    /// Returns the earliest timer and its deadline.
    pub(crate) fn next_due(&self) -> Option<&(Duration, Timer)> {
        self.deadlines.get_min()
    }

    pub(crate) fn is_preparing(&self) -> bool {
        matches!(self.state, GroupState::PreparingRebalance { .. })
    }

    /// Returns whether the group has no state worth keeping, apart from its offsets.
    pub(crate) fn is_unused(&self) -> bool {
        !self.is_recorded
            && self.members.is_empty()
            && self.pending_members.is_empty()
            && self.state == GroupState::Empty
    }

    /// Returns the estimated memory used by members and pending member ids.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Returns whether every member has sent JoinGroup and no member id is pending.
    pub(crate) fn has_all_members_joined(&self) -> bool {
        self.joins_waiting == self.members.len() && self.pending_members.is_empty()
    }

    pub(crate) fn joins_waiting(&self) -> usize {
        self.joins_waiting
    }

    /// Returns the largest rebalance timeout among the members.
    pub(crate) fn rebalance_timeout(&self) -> Duration {
        self.members.values().map(|member| member.rebalance_timeout).max().unwrap_or_default()
    }

    pub(crate) fn is_led_by(&self, member_id: &str) -> bool {
        self.leader.as_deref() == Some(member_id)
    }

    /// Returns whether a client may join with these protocols. All members must support one of
    /// them.
    pub(crate) fn supports_protocols(
        &self,
        protocol_type: &str,
        mut protocols: impl Iterator<Item: AsRef<str>>,
    ) -> bool {
        if self.members.is_empty() {
            return !protocol_type.is_empty() && protocols.next().is_some();
        }
        self.protocol_type.as_deref() == Some(protocol_type)
            && protocols.any(|name| self.is_common(name.as_ref()))
    }

    /// Selects the protocol that most members prefer among those that all support. Ties go by name.
    pub(crate) fn most_voted_protocol(&self) -> Arc<str> {
        let mut votes: BTreeMap<&Arc<str>, usize> = BTreeMap::new();
        for member in self.members.values() {
            let mut names = member.protocols.iter().map(|(name, _)| name);
            let choice = names.find(|name| self.is_common(name));
            *votes
                .entry(choice.expect("the group's members must have a protocol in common"))
                .or_default() += 1;
        }
        let best = votes.into_iter().rev().max_by_key(|(_, votes)| *votes);
        best.expect("a group that selects a protocol must have members").0.clone()
    }

    fn is_common(&self, protocol_name: &str) -> bool {
        self.supported.get(protocol_name) == Some(&self.members.len())
    }

    /// Sets the group to the state in a group metadata record. A member that matches the record
    /// keeps its in-memory state and only takes the assignment.
    pub(crate) fn replay(&mut self, value: Option<&GroupMetadataValue>) {
        assert_eq!(
            self.joins_waiting, 0,
            "JoinGroup requests are pending while the group's record is replayed"
        );
        let Some(value) = value else {
            *self = Group::default();
            return;
        };
        self.is_recorded = true;
        self.needs_assignment = value.leader.is_none() && !value.members.is_empty();
        self.generation_id = value.generation_id;
        self.protocol_type =
            Some(value.protocol_type.clone()).filter(|protocol_type| !protocol_type.is_empty());
        self.protocol_name = value.protocol_name.clone();
        self.replay_members(value);
        let leader = value.leader.as_ref().filter(|leader| self.members.contains_key(*leader));
        self.leader = leader.or(self.members.keys().next()).cloned();
        let state = if self.members.is_empty() { GroupState::Empty } else { GroupState::Stable };
        self.set_state(state, value.state_timestamp_ms);
        self.set_timer(Timer::Rebalance, None);
        if self.members.is_empty() {
            self.set_timer(Timer::Sync, None);
        }
    }

    fn replay_members(&mut self, value: &GroupMetadataValue) {
        let mut gone = self.members.clone();
        let protocol_name = value.protocol_name.as_ref();
        for recorded in &value.members {
            let known = gone.remove(&recorded.member_id).filter(|known| {
                // An earlier member in this record may have taken over this member's instance id.
                self.members.contains_key(&recorded.member_id)
                    && protocol_name.is_some_and(|name| known.matches_record(recorded, name))
            });
            if known.is_some() {
                let assignment = recorded.assignment.clone();
                self.update(&recorded.member_id, |member| member.assignment = assignment);
            } else {
                let loaded = Member::loaded(recorded, protocol_name);
                self.remove_conflicting(&loaded);
                self.insert(Arc::new(loaded));
            }
        }
        gone.keys().for_each(|member_id| self.remove_if_present(member_id));
    }

    /// Removes any member with the same member id or instance id. The log is untrusted and may
    /// contain duplicates, in which case the later member wins.
    fn remove_conflicting(&mut self, member: &Member) {
        self.remove_if_present(&member.member_id);
        let instance_id = member.group_instance_id.as_ref();
        if let Some(other) = instance_id.and_then(|id| self.static_members.get(id)).cloned() {
            self.remove_if_present(&other);
        }
    }

    fn remove_if_present(&mut self, member_id: &Arc<str>) {
        if self.members.contains_key(member_id) {
            self.take(member_id);
        }
    }

    fn insert(&mut self, member: Arc<Member>) {
        let member_id = member.member_id.clone();
        if let Some(instance_id) = &member.group_instance_id {
            let before = self.static_members.insert(instance_id.clone(), member_id.clone());
            assert_eq!(before, None, "two members have the same group.instance.id");
        }
        self.leader.get_or_insert_with(|| member_id.clone());
        self.count(&member_id, &MemberCounts::of(&member));
        let before = self.members.insert(member_id, member);
        assert!(before.is_none(), "a member was added to its group twice");
    }

    fn take(&mut self, member_id: &Arc<str>) -> Arc<Member> {
        let member = self.members.remove(member_id).expect("cannot remove an unknown group member");
        if let Some(instance_id) = &member.group_instance_id {
            let owner = self.static_members.remove(instance_id);
            assert_eq!(
                owner.as_ref(),
                Some(member_id),
                "the group.instance.id belongs to another member"
            );
        }
        self.discount(member_id, &MemberCounts::of(&member));
        member
    }

    fn update(&mut self, member_id: &Arc<str>, change: impl FnOnce(&mut Member)) {
        let member =
            self.members.get_mut(member_id).expect("cannot update an unknown group member");
        let member = Arc::make_mut(member);
        let before = MemberCounts::of(member);
        change(member);
        let after = MemberCounts::of(member);
        self.discount(member_id, &before);
        self.count(member_id, &after);
        if self.unsynced == 0 {
            self.set_timer(Timer::Sync, None);
        }
    }

    fn update_all(&mut self, change: impl Fn(&mut Member)) {
        let members: Vec<Arc<str>> = self.members.keys().cloned().collect();
        members.iter().for_each(|member_id| self.update(member_id, &change));
    }

    fn count(&mut self, member_id: &Arc<str>, counted: &MemberCounts) {
        self.joins_waiting += usize::from(counted.waits_to_join);
        self.unsynced += usize::from(counted.is_unsynced);
        self.memory_bytes += counted.memory_bytes;
        for (name, _) in counted.protocols.iter() {
            *self.supported.entry(name.clone()).or_default() += 1;
        }
        if let Some(deadline) = counted.deadline {
            self.deadlines.insert((deadline, Timer::Session(member_id.clone())));
        }
    }

    fn discount(&mut self, member_id: &Arc<str>, counted: &MemberCounts) {
        self.joins_waiting -= usize::from(counted.waits_to_join);
        self.unsynced -= usize::from(counted.is_unsynced);
        self.memory_bytes -= counted.memory_bytes;
        for (name, _) in counted.protocols.iter() {
            let count = self
                .supported
                .get_mut(name)
                .expect("a member's protocol must be known to its group");
            *count -= 1;
            if *count == 0 {
                self.supported.remove(name);
            }
        }
        if let Some(deadline) = counted.deadline {
            self.deadlines.remove(&(deadline, Timer::Session(member_id.clone())));
        }
    }

    fn set_state(&mut self, state: GroupState, since_ms: Option<i64>) {
        self.state = state;
        self.state_ms = since_ms;
    }

    /// Starts, moves or stops one of the group's own two timers.
    fn set_timer(&mut self, timer: Timer, deadline: Option<Duration>) {
        let slot = match timer {
            Timer::Rebalance => &mut self.rebalance_deadline,
            Timer::Sync => &mut self.sync_deadline,
            Timer::PendingMember(_) | Timer::Session(_) => {
                unreachable!("a member's timeout was used as a group's timeout")
            }
        };
        if let Some(before) = std::mem::replace(slot, deadline) {
            self.deadlines.remove(&(before, timer.clone()));
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, timer));
        }
    }
}

/// One member's contribution to the group's counters and timers.
struct MemberCounts {
    waits_to_join: bool,
    is_unsynced: bool,
    memory_bytes: usize,
    protocols: Protocols,
    deadline: Option<Duration>,
}

impl MemberCounts {
    fn of(member: &Member) -> MemberCounts {
        MemberCounts {
            waits_to_join: member.join.is_some(),
            is_unsynced: !member.has_synced,
            memory_bytes: member.memory_bytes(),
            protocols: member.protocols.clone(),
            deadline: member.deadline,
        }
    }
}
