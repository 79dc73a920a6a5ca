//! In-memory changes to a group that are not written to the log, and how they are applied.

use std::sync::Arc;
use std::time::Duration;

use super::member::{Member, Protocols};
use super::{Group, GroupState, InitialDelay, Timer};
use crate::memory_estimate::PENDING_MEMBER_BYTES;
use crate::request::RequestId;

/// An in-memory change to one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum GroupChange {
    /// A client was issued a member id and is expected to join with it (KIP-394).
    PendingMemberAdded { member_id: Arc<str>, until: Duration },
    /// A pending member id expired, or its client left or was rejected.
    PendingMemberRemoved { member_id: Arc<str> },
    /// A client became a member, and waits for a generation.
    Joined { member: Arc<Member>, protocol_type: Arc<str> },
    /// An existing member sent JoinGroup again, with its current protocols and timeouts.
    Rejoined(Rejoined),
    /// A static member restarted and got a new member id. The plan responds to its pending
    /// requests.
    Replaced(Replaced),
    /// A member was removed. The plan responds to its pending requests.
    Removed { member_id: Arc<str> },
    /// A rebalance began, so all members must rejoin. No SyncGroup is pending any more.
    RebalanceBegan { at_ms: i64, deadline: Duration, initial: Option<InitialDelay> },
    /// The deadline for members to join was extended.
    RebalanceExtended { deadline: Duration, initial: Option<InitialDelay> },
    /// The join phase ended. The plan responds to all pending JoinGroup requests.
    GenerationBegan(Generation),
    /// A member sent SyncGroup and is waiting for the leader's assignment.
    SyncAwaited { member_id: Arc<str>, sync: RequestId },
    /// A member sent SyncGroup and received its assignment.
    Synced { member_id: Arc<str> },
    /// The plan responded to all pending SyncGroup requests.
    SyncsCompleted { at: Duration },
    /// A heartbeat or offset commit extended a member's session.
    SessionRenewed { member_id: Arc<str>, until: Duration },
    /// The group was loaded, and every member starts a full session timeout.
    SessionsBegan { at: Duration },
}

/// The process that takes over a static member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Replaced {
    pub(crate) old_member_id: Arc<str>,
    pub(crate) member_id: Arc<str>,
    /// Kafka keeps the first process's client id and host, and so names one that no longer runs.
    pub(crate) client_id: Arc<str>,
    pub(crate) client_host: Arc<str>,
    pub(crate) session_deadline: Duration,
}

/// The protocols and timeouts from a member's repeated JoinGroup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rejoined {
    pub(crate) member_id: Arc<str>,
    pub(crate) protocols: Protocols,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
    /// The pending JoinGroup, or `None` if the same plan responds to it.
    pub(crate) join: Option<RequestId>,
}

/// A new generation, before its leader has sent the assignment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Generation {
    pub(crate) generation_id: i32,
    pub(crate) protocol_name: Arc<str>,
    pub(crate) leader: Arc<str>,
    pub(crate) at: Duration,
    pub(crate) at_ms: i64,
    /// The time at which members that have not sent SyncGroup are removed.
    pub(crate) deadline: Duration,
}

impl Group {
    /// Applies a change, which must have been planned against this state of the group.
    pub(crate) fn apply(&mut self, change: &GroupChange) {
        match change {
            GroupChange::PendingMemberAdded { member_id, until } => {
                self.add_pending_member(member_id, *until)
            }
            GroupChange::PendingMemberRemoved { member_id } => {
                self.remove_pending_member(member_id)
            }
            GroupChange::Joined { member, protocol_type } => self.add(member, protocol_type),
            GroupChange::Rejoined(rejoined) => {
                self.update(&rejoined.member_id, |member| rejoin(member, rejoined))
            }
            GroupChange::Replaced(replaced) => self.replace(replaced),
            GroupChange::Removed { member_id } => self.remove(member_id),
            GroupChange::RebalanceBegan { at_ms, deadline, initial } => {
                self.begin_rebalance(*at_ms, *deadline, *initial);
            }
            GroupChange::RebalanceExtended { deadline, initial } => {
                assert!(self.is_preparing(), "the join timeout was extended outside a rebalance");
                self.set_state(GroupState::PreparingRebalance { initial: *initial }, self.state_ms);
                self.set_timer(Timer::Rebalance, Some(*deadline));
            }
            GroupChange::GenerationBegan(generation) => self.begin_generation(generation),
            GroupChange::SyncAwaited { member_id, sync } => self.update(member_id, |member| {
                member.sync = Some(*sync);
                member.has_synced = true;
                member.deadline = None;
            }),
            GroupChange::Synced { member_id } => self.update(member_id, |m| m.has_synced = true),
            GroupChange::SyncsCompleted { at } => self.complete_syncs(*at),
            GroupChange::SessionRenewed { member_id, until } => {
                self.update(member_id, |member| member.deadline = Some(*until));
            }
            GroupChange::SessionsBegan { at } => {
                self.update_all(|member| member.deadline = Some(*at + member.session_timeout));
            }
        }
    }

    fn add_pending_member(&mut self, member_id: &Arc<str>, until: Duration) {
        assert!(
            !self.members.contains_key(member_id),
            "pending member {member_id:?} is already in the group"
        );
        let before = self.pending_members.insert(member_id.clone(), until);
        assert!(before.is_none(), "member id {member_id:?} was assigned twice");
        self.memory_bytes += PENDING_MEMBER_BYTES + member_id.len();
        self.deadlines.insert((until, Timer::PendingMember(member_id.clone())));
    }

    fn remove_pending_member(&mut self, member_id: &Arc<str>) {
        let until = self
            .pending_members
            .remove(member_id)
            .expect("cannot remove a pending member: it is not in the group");
        self.memory_bytes -= PENDING_MEMBER_BYTES + member_id.len();
        self.deadlines.remove(&(until, Timer::PendingMember(member_id.clone())));
    }

    fn add(&mut self, member: &Arc<Member>, protocol_type: &Arc<str>) {
        if self.members.is_empty() {
            self.protocol_type = Some(protocol_type.clone());
        }
        if self.pending_members.contains_key(&member.member_id) {
            self.remove_pending_member(&member.member_id);
        }
        if let GroupState::PreparingRebalance { initial: Some(initial) } = &mut self.state {
            initial.new_member_added = true;
        }
        self.insert(member.clone());
    }

    fn replace(&mut self, replaced: &Replaced) {
        let led = self.leader.as_ref() == Some(&replaced.old_member_id);
        let mut member = Arc::unwrap_or_clone(self.take(&replaced.old_member_id));
        member.member_id = replaced.member_id.clone();
        member.client_id = replaced.client_id.clone();
        member.client_host = replaced.client_host.clone();
        member.join = None;
        member.sync = None;
        member.is_new = false;
        member.deadline = Some(replaced.session_deadline);
        self.insert(Arc::new(member));
        if led {
            self.leader = Some(replaced.member_id.clone());
        }
    }

    /// Removes a member. If it was the leader, another member takes over, so a non-empty group
    /// always has a leader.
    fn remove(&mut self, member_id: &Arc<str>) {
        self.take(member_id);
        if self.leader.as_ref() == Some(member_id) {
            self.leader = self.members.keys().next().cloned();
        }
    }

    fn begin_rebalance(&mut self, at_ms: i64, deadline: Duration, initial: Option<InitialDelay>) {
        assert!(!self.is_preparing(), "the group is already in the PreparingRebalance state");
        if self.state == GroupState::CompletingRebalance {
            self.update_all(|member| {
                assert_eq!(
                    member.sync, None,
                    "a SyncGroup request is pending at the end of its generation"
                );
                member.assignment.clear();
            });
        }
        self.set_state(GroupState::PreparingRebalance { initial }, Some(at_ms));
        self.set_timer(Timer::Sync, None);
        self.set_timer(Timer::Rebalance, Some(deadline));
    }

    fn begin_generation(&mut self, began: &Generation) {
        assert!(self.is_preparing(), "a group generation began outside a rebalance");
        assert!(
            self.members.contains_key(&began.leader),
            "group leader {:?} is not a member",
            began.leader
        );
        self.generation_id = began.generation_id;
        self.protocol_name = Some(began.protocol_name.clone());
        self.leader = Some(began.leader.clone());
        self.update_all(|member| {
            member.join = None;
            member.is_new = false;
            member.has_synced = false;
            member.deadline = Some(began.at + member.session_timeout);
        });
        self.set_state(GroupState::CompletingRebalance, Some(began.at_ms));
        self.set_timer(Timer::Rebalance, None);
        self.set_timer(Timer::Sync, Some(began.deadline));
    }

    /// Clears the pending SyncGroups. Those members could not heartbeat, so their sessions restart.
    fn complete_syncs(&mut self, at: Duration) {
        self.update_all(|member| {
            if member.sync.take().is_some() {
                member.deadline = Some(at + member.session_timeout);
            }
        });
    }
}

fn rejoin(member: &mut Member, rejoined: &Rejoined) {
    member.protocols = rejoined.protocols.clone();
    member.session_timeout = rejoined.session_timeout;
    member.rebalance_timeout = rejoined.rebalance_timeout;
    member.join = rejoined.join;
    // A pending JoinGroup suspends the session timeout. A new member keeps its deadline, because it
    // never got a response and its client may be long gone.
    if rejoined.join.is_some() && !member.is_new {
        member.deadline = None;
    }
}
