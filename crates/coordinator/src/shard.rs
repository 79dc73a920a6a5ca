//! The groups of one partition of the offsets topic.

pub(crate) mod transactional_producers;
mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::transaction_messages::CoordinatorPosition;
use tidelog_types::{ErrorCode, Offset, TopicId};

use crate::group::classic::{
    check_group_id, check_join, heartbeat, join_error, leave_unknown_group,
};
use crate::group::group_change_planner::{PlanBuilder, volatile};
use crate::group::in_memory_change::GroupChange;
use crate::group::list_describe_delete::{self, CLASSIC};
use crate::group::offsets::{self, Offsets};
use crate::group::{Group, offset_expiration};
use crate::memory_estimate::{GROUP_BYTES, MemoryGrowth};
use crate::record::GroupRecord;
use crate::request::{
    CommitOffsets, DeleteOffsets, GroupRequest, GroupResponse, JoinGroup, LeaveGroup,
    LeaveGroupResult, Now, RequestId, SyncGroup,
};
use crate::settings::GroupSettings;
use crate::state_change_events::{Event, ShardChange, Volatile};
use transactional_producers::TransactionalProducers;

/// The maximum number of groups whose timers one call of [`GroupShard::plan_due`] processes.
const DUE_GROUPS_MAX: usize = 100;
/// The maximum number of timers that one call fires per group.
const DUE_TIMERS_MAX: usize = 1_000;
/// The number of offsets after which an expiration scan step stops. A group is never split.
const SWEPT_OFFSETS_MAX: usize = 10_000;
/// The maximum number of groups in one expiration scan step.
const SWEPT_GROUPS_MAX: usize = 1_000;
/// The maximum reported size of a client's rebalance reason. Kafka's own clients send no more.
const REASON_BYTES_MAX: usize = 255;

/// One partition of the offsets topic: its groups and their offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupShard {
    settings: GroupSettings,
    groups: BTreeMap<Arc<str>, GroupEntry>,
    producers: TransactionalProducers,
    /// The earliest deadline of each group that has a timer.
    due: BTreeSet<(Duration, Arc<str>)>,
    /// The time of the next scan for expired offsets, and the group to resume after. `None` until
    /// loading finishes.
    sweep: Option<(Duration, Option<Arc<str>>)>,
    memory_bytes: usize,
}

/// A group and its offsets, which are created and removed together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct GroupEntry {
    group: Group,
    offsets: Offsets,
}

/// The events and responses that result from a request or from expired timers.
///
/// The records are appended to the log in order. They may be split into several batches, because
/// every prefix of them is a valid shard state. The responses may be sent once these records, and
/// all earlier ones that the plan could have seen, are committed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Planned {
    /// The events to replay, in order, before anything else is planned.
    pub events: Vec<Event>,
    /// The responses to this request and to the pending requests that it completes.
    pub replies: Vec<(RequestId, GroupResponse)>,
    /// The rebalances that begin, for metrics and logs.
    pub rebalances: Vec<Rebalance>,
    /// The memory that a request adds. Not set for timer plans, which are never rejected.
    pub growth: MemoryGrowth,
}

/// A newly started rebalance, reported for metrics and logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebalance {
    /// The id of the rebalancing group.
    pub group_id: Arc<str>,
    /// The generation that ends; 0 for a group that had none.
    pub generation_id: i32,
    /// The event that triggered the rebalance.
    pub cause: RebalanceCause,
    /// The reason given by the client that triggered the rebalance, truncated if too long.
    pub reason: Option<String>,
}

/// The event that triggered a rebalance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebalanceCause {
    /// A client became a member.
    MemberJoined,
    /// A member rejoined with changed metadata, or the leader rejoined to reassign.
    MemberRejoined,
    /// A static member restarted during a rebalance, or with different protocols.
    StaticMemberReplaced,
    /// A member left or was removed by an administrator.
    MemberLeft,
    /// A member's session timed out.
    SessionExpired,
    /// A member did not send SyncGroup in time.
    SyncExpired,
    /// The leader's assignment does not fit into a record.
    AssignmentTooLarge,
    /// The loaded group has more members than are allowed now.
    OverCapacity,
}

impl RebalanceCause {
    /// All causes, for registering metrics.
    pub const ALL: [RebalanceCause; 8] = [
        RebalanceCause::MemberJoined,
        RebalanceCause::MemberRejoined,
        RebalanceCause::StaticMemberReplaced,
        RebalanceCause::MemberLeft,
        RebalanceCause::SessionExpired,
        RebalanceCause::SyncExpired,
        RebalanceCause::AssignmentTooLarge,
        RebalanceCause::OverCapacity,
    ];

    /// Returns the cause as a metric label value.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RebalanceCause::MemberJoined => "member_joined",
            RebalanceCause::MemberRejoined => "member_rejoined",
            RebalanceCause::StaticMemberReplaced => "static_member_replaced",
            RebalanceCause::MemberLeft => "member_left",
            RebalanceCause::SessionExpired => "session_expired",
            RebalanceCause::SyncExpired => "sync_expired",
            RebalanceCause::AssignmentTooLarge => "assignment_too_large",
            RebalanceCause::OverCapacity => "over_capacity",
        }
    }
}

/// A read-only view of a group, for metrics.
#[derive(Debug, Clone, Copy)]
pub struct GroupSummary<'a> {
    /// The group id.
    pub group_id: &'a str,
    /// The state name, as in [`crate::request::ListedGroup`].
    pub state: &'static str,
    /// The group type, as in [`crate::request::ListedGroup`].
    pub group_type: &'static str,
    /// The number of members.
    pub members: usize,
    offsets: &'a Offsets,
}

impl<'a> GroupSummary<'a> {
    /// Returns the committed offsets as `(topic, partition, offset)`.
    pub fn offsets(&self) -> impl Iterator<Item = (&'a str, i32, Offset)> + use<'a> {
        self.offsets.iter().map(|(topic, partition, value)| (&**topic, partition, value.offset))
    }

    /// Returns the number of partitions with a committed offset.
    #[must_use]
    pub fn offsets_len(&self) -> usize {
        self.offsets.len()
    }
}

impl GroupShard {
    /// Creates an empty shard.
    #[must_use]
    pub fn new(settings: GroupSettings) -> GroupShard {
        let (groups, due) = (BTreeMap::new(), BTreeSet::new());
        let producers = TransactionalProducers::default();
        GroupShard { settings, groups, producers, due, sweep: None, memory_bytes: 0 }
    }

    /// Updates the size limit for group metadata records. Existing groups are not affected.
    pub fn set_group_record_bytes_max(&mut self, bytes: usize) {
        self.settings.group_record_bytes_max = bytes;
    }

    /// Plans a request without changing the shard. `position` is the leader epoch in which the
    /// shard serves, and the offset that the plan's first record will get.
    #[must_use]
    pub fn plan(
        &self,
        id: RequestId,
        request: &GroupRequest,
        now: Now,
        position: CoordinatorPosition,
    ) -> Planned {
        match request {
            GroupRequest::Join(request) => self.plan_join(id, request, now),
            GroupRequest::Sync(request) => self.plan_sync(id, request, now),
            GroupRequest::Heartbeat(request) => {
                let group = self.group(&request.group_id);
                let (code, change) = heartbeat(group, request, now);
                let planned = self.respond(id, GroupResponse::Heartbeat(code));
                self.with_change(planned, &request.group_id, change)
            }
            GroupRequest::Leave(request) => self.plan_leave(id, request, now),
            GroupRequest::CommitOffsets(request) => self.plan_commit(id, request, now),
            GroupRequest::CommitTxnOffsets(request) => {
                self.plan_txn_commit(id, request, now, position)
            }
            GroupRequest::WriteMarker(request) => self.plan_marker(id, request, position),
            GroupRequest::AbortHanging(hanging) => self.plan_abort_hanging(id, *hanging, position),
            GroupRequest::FetchOffsets(request) => {
                let entry = self.groups.get(request.group_id.as_str());
                let fetched = offsets::fetch(entry.map(|entry| &entry.offsets), request);
                self.respond(id, GroupResponse::FetchOffsets(Ok(fetched)))
            }
            GroupRequest::DeleteOffsets(request) => self.plan_delete_offsets(id, request),
            GroupRequest::List(request) => {
                let groups = self.groups.iter();
                let listed = groups.filter_map(|(id, entry)| entry.group.listed(id, request));
                self.respond(id, GroupResponse::List(listed.collect()))
            }
            GroupRequest::Describe { group_id } => {
                let group = self.group(group_id).ok_or(ErrorCode::GroupIdNotFound);
                self.respond(id, GroupResponse::Describe(group.map(Group::described)))
            }
            GroupRequest::Delete { group_id } => self.plan_delete(id, group_id),
        }
    }

    /// Applies one event of a plan, or a transactional record or marker during loading.
    pub fn replay(&mut self, event: &Event) {
        match event {
            Event::Record(record) => self.load(record),
            Event::TxnRecord { producer, record, offset } => {
                self.replay_txn_record(*producer, record, *offset);
            }
            Event::Marker { producer, marker, offset } => {
                self.replay_marker(*producer, *marker, *offset);
            }
            Event::Volatile(Volatile(ShardChange::Verified { producer_id, at })) => {
                self.producers.replay_verification(*producer_id, *at);
            }
            Event::Volatile(Volatile(ShardChange::Group { group_id, change })) => {
                self.with_group(group_id, |entry| entry.group.apply(change));
            }
            Event::Volatile(Volatile(ShardChange::Swept { up_to, next })) => {
                self.sweep = Some((*next, up_to.clone()));
            }
        }
    }

    /// Applies a record outside a transaction, either during loading or as part of a plan.
    pub fn load(&mut self, record: &GroupRecord) {
        match record {
            GroupRecord::OffsetCommit { group_id, topic, partition, value } => {
                self.with_group(group_id, |entry| {
                    entry.offsets.replay(topic, *partition, value.as_ref());
                });
            }
            GroupRecord::GroupMetadata { group_id, value } => {
                self.with_group(group_id, |entry| entry.group.replay(value.as_ref()));
            }
            GroupRecord::Unknown { .. } => {}
        }
    }

    /// Plans the end of loading: starts every member's session and schedules offset expiration.
    #[must_use]
    pub fn plan_loaded(&self, now: Now) -> Planned {
        let mut planned = Planned::default();
        for (group_id, entry) in
            self.groups.iter().filter(|(_, entry)| !entry.group.members.is_empty())
        {
            let mut builder = self.plan_builder(group_id, Some(entry), now);
            builder.start_sessions();
            planned.append(builder.into_planned());
        }
        let next = now.elapsed + self.settings.offsets_retention_check_interval;
        planned.events.push(swept(None, next));
        planned
    }

    /// Makes the offsets agree with the topics that exist: deletes the offsets of all other topics,
    /// and stores the topic id with offsets that have none.
    ///
    /// `topic_id_of` looks a topic up by name. Its metadata must be at least as new as any that an
    /// offset in this shard was committed with.
    #[must_use]
    pub fn plan_reconcile(&self, topic_id_of: impl Fn(&str) -> Option<TopicId>) -> Planned {
        let groups = self.groups.iter();
        let records = groups.flat_map(|(id, entry)| entry.offsets.reconcile(id, &topic_id_of));
        Planned::default().with_records(records.collect())
    }

    /// When [`GroupShard::plan_due`] will have something to do.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Duration> {
        let due = self.due.first().map(|(deadline, _)| *deadline);
        let sweep = self.sweep.as_ref().map(|(next, _)| *next);
        due.into_iter().chain(sweep).min()
    }

    /// Plans the work that is due: expired sessions, rebalance timeouts and expired offsets. One
    /// call does a bounded amount, and the rest stays due.
    #[must_use]
    pub fn plan_due(&self, now: Now) -> Planned {
        let mut planned = Planned::default();
        let due = self.due.iter().take_while(|(deadline, _)| *deadline <= now.elapsed);
        for (_, group_id) in due.take(DUE_GROUPS_MAX) {
            let mut builder = self.plan_builder(group_id, self.groups.get(group_id), now);
            builder.fire_expired_timers(DUE_TIMERS_MAX);
            planned.append(builder.into_planned());
        }
        match &self.sweep {
            Some((next, after)) if planned.events.is_empty() && *next <= now.elapsed => {
                self.plan_sweep(after.as_ref(), now)
            }
            _ => planned,
        }
    }

    /// Returns the pending requests. The caller must fail them when it unloads the shard.
    pub fn waiting(&self) -> impl Iterator<Item = RequestId> {
        let members = self.groups.values().flat_map(|entry| entry.group.members.values());
        members.flat_map(|member| member.join.into_iter().chain(member.sync))
    }

    /// Returns the estimated memory used by all groups and open transactions.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes + self.producers.memory_bytes()
    }

    /// All groups, for metrics.
    pub fn groups(&self) -> impl Iterator<Item = GroupSummary<'_>> {
        self.groups.iter().map(|(group_id, entry)| GroupSummary {
            group_id,
            state: entry.group.state.name(),
            group_type: CLASSIC,
            members: entry.group.members.len(),
            offsets: &entry.offsets,
        })
    }

    fn plan_join(&self, id: RequestId, request: &JoinGroup, now: Now) -> Planned {
        let entry = self.groups.get(request.group_id.as_str());
        let checked = check_join(&self.settings, request).and_then(|()| {
            let can_begin = entry.is_some() || request.member_id.is_empty();
            if can_begin { Ok(()) } else { Err(ErrorCode::UnknownMemberId) }
        });
        if let Err(error) = checked {
            return self.respond(id, GroupResponse::Join(join_error(error, &request.member_id)));
        }
        let mut builder = self.plan_builder(&self.intern_group_id(&request.group_id), entry, now);
        builder.join(id, request);
        let planned = builder.into_planned().with_reason(request.reason.as_deref());
        self.with_new_group(planned, &request.group_id)
    }

    fn plan_sync(&self, id: RequestId, request: &SyncGroup, now: Now) -> Planned {
        let entry = self.groups.get(request.group_id.as_str());
        let mut builder = self.plan_builder(&self.intern_group_id(&request.group_id), entry, now);
        builder.sync(id, request);
        builder.into_planned()
    }

    fn plan_leave(&self, id: RequestId, request: &LeaveGroup, now: Now) -> Planned {
        if let Err(error_code) = check_group_id(&request.group_id) {
            let left = LeaveGroupResult { error_code, members: Vec::new() };
            return self.respond(id, GroupResponse::Leave(left));
        }
        let Some(entry) = self.groups.get(request.group_id.as_str()) else {
            return self.respond(id, GroupResponse::Leave(leave_unknown_group(request)));
        };
        let mut builder =
            self.plan_builder(&self.intern_group_id(&request.group_id), Some(entry), now);
        builder.leave(id, request);
        let mut reasons = request.members.iter().filter_map(|member| member.reason.as_deref());
        builder.into_planned().with_reason(reasons.next())
    }

    fn plan_commit(&self, id: RequestId, request: &CommitOffsets, now: Now) -> Planned {
        let group = self.group(&request.group_id);
        if let Err(error) = offsets::check_commit(group, request) {
            let codes = vec![error; request.offsets.len()];
            return self.respond(id, GroupResponse::CommitOffsets(codes));
        }
        let group_id = self.intern_group_id(&request.group_id);
        let (records, codes) = offsets::commit(&self.settings, &group_id, request, now);
        let entry = self.groups.get(&group_id);
        let bytes = offsets::growth_of(entry.map(|entry| &entry.offsets), &records);
        let mut planned =
            self.respond(id, GroupResponse::CommitOffsets(codes)).with_records(records);
        planned.growth.bytes = bytes;
        let renewal = group.and_then(|group| group.renewal(&request.member_id, now));
        let planned = self.with_change(planned, &request.group_id, renewal);
        self.with_new_group(planned, &request.group_id)
    }

    fn plan_delete_offsets(&self, id: RequestId, request: &DeleteOffsets) -> Planned {
        let found = self.groups.get_key_value(request.group_id.as_str());
        let checked = check_group_id(&request.group_id)
            .and_then(|()| offsets::check_delete(found.map(|(_, entry)| &entry.group)));
        match (checked, found) {
            (Ok(group), Some((group_id, entry))) => {
                let (records, codes) = offsets::delete(group_id, group, &entry.offsets, request);
                self.respond(id, GroupResponse::DeleteOffsets(Ok(codes))).with_records(records)
            }
            (Err(error), _) => self.respond(id, GroupResponse::DeleteOffsets(Err(error))),
            (Ok(_), None) => unreachable!("a group that was checked is there"),
        }
    }

    fn plan_delete(&self, id: RequestId, group_id: &str) -> Planned {
        let found = self.groups.get_key_value(group_id).ok_or(ErrorCode::GroupIdNotFound);
        let deleted = found.and_then(|(group_id, entry)| {
            list_describe_delete::delete(group_id, &entry.group, &entry.offsets)
        });
        match deleted {
            Ok(records) => {
                self.respond(id, GroupResponse::Delete(ErrorCode::None)).with_records(records)
            }
            Err(error) => self.respond(id, GroupResponse::Delete(error)),
        }
    }

    fn plan_sweep(&self, after: Option<&Arc<str>>, now: Now) -> Planned {
        let from = after.map_or(Bound::Unbounded, |after| Bound::Excluded(after.clone()));
        let (mut records, mut offsets_seen, mut last) = (Vec::new(), 0, None);
        let mut rest = self.groups.range((from, Bound::Unbounded));
        for (group_id, entry) in rest.by_ref().take(SWEPT_GROUPS_MAX) {
            records.extend(offset_expiration::expire(
                &self.settings,
                group_id,
                &entry.group,
                &entry.offsets,
                now,
            ));
            offsets_seen += entry.offsets.len();
            last = Some(group_id.clone());
            if offsets_seen >= SWEPT_OFFSETS_MAX {
                break;
            }
        }
        let interval = self.settings.offsets_retention_check_interval;
        let swept = match rest.next() {
            Some(_) => swept(last, now.elapsed),
            None => swept(None, now.elapsed + interval),
        };
        let mut planned = Planned::default().with_records(records);
        planned.events.push(swept);
        planned
    }

    fn group(&self, group_id: &str) -> Option<&Group> {
        self.groups.get(group_id).map(|entry| &entry.group)
    }

    /// Returns the group id as an `Arc`, reusing the existing group's allocation if there is one.
    fn intern_group_id(&self, group_id: &str) -> Arc<str> {
        let known = self.groups.get_key_value(group_id);
        known.map_or_else(|| group_id.into(), |(group_id, _)| group_id.clone())
    }

    fn plan_builder(
        &self,
        group_id: &Arc<str>,
        entry: Option<&GroupEntry>,
        now: Now,
    ) -> PlanBuilder<'_> {
        let group = entry.map(|entry| entry.group.clone()).unwrap_or_default();
        PlanBuilder::new(&self.settings, now, group_id.clone(), group)
    }

    fn respond(&self, id: RequestId, response: GroupResponse) -> Planned {
        Planned { replies: vec![(id, response)], ..Planned::default() }
    }

    fn with_change(
        &self,
        mut planned: Planned,
        group_id: &str,
        change: Option<GroupChange>,
    ) -> Planned {
        planned
            .events
            .extend(change.map(|change| volatile(&self.intern_group_id(group_id), change)));
        planned
    }

    /// Adds a new group's fixed overhead to the plan's memory growth, if the plan creates the
    /// group.
    fn with_new_group(&self, mut planned: Planned, group_id: &str) -> Planned {
        if !planned.events.is_empty() && !self.groups.contains_key(group_id) {
            planned.growth.bytes += GROUP_BYTES + group_id.len();
            planned.growth.adds_entry = true;
        }
        planned
    }

    /// Applies `change` to a group, creating the group if needed and removing it if it ends up
    /// unused. Keeps the deadline index and the memory estimate up to date.
    fn with_group(&mut self, group_id: &Arc<str>, change: impl FnOnce(&mut GroupEntry)) {
        if !self.groups.contains_key(group_id) {
            self.groups.insert(group_id.clone(), GroupEntry::default());
            self.memory_bytes += GROUP_BYTES + group_id.len();
        }
        let entry = self.groups.get_mut(group_id).expect("a group that is there");
        let before = entry.group.next_due().map(|(deadline, _)| *deadline);
        self.memory_bytes -= entry.memory_bytes();
        change(entry);
        self.memory_bytes += entry.memory_bytes();
        let after = entry.group.next_due().map(|(deadline, _)| *deadline);
        if entry.group.is_unused() && entry.offsets.is_empty() {
            assert_eq!(after, None, "a group that is nothing waits for nothing");
            self.groups.remove(group_id);
            self.memory_bytes -= GROUP_BYTES + group_id.len();
        }
        if before != after {
            before.map(|before| self.due.remove(&(before, group_id.clone())));
            after.map(|after| self.due.insert((after, group_id.clone())));
        }
    }
}

impl GroupEntry {
    fn memory_bytes(&self) -> usize {
        self.group.memory_bytes() + self.offsets.memory_bytes()
    }
}

impl Planned {
    fn with_records(mut self, records: Vec<GroupRecord>) -> Planned {
        self.events.extend(records.into_iter().map(Event::Record));
        self
    }

    fn with_reason(mut self, reason: Option<&str>) -> Planned {
        let reason = reason.map(|reason| &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)]);
        self.rebalances.iter_mut().for_each(|begun| begun.reason = reason.map(str::to_owned));
        self
    }

    fn append(&mut self, other: Planned) {
        self.events.extend(other.events);
        self.replies.extend(other.replies);
        self.rebalances.extend(other.rebalances);
    }
}

fn swept(up_to: Option<Arc<str>>, next: Duration) -> Event {
    Event::Volatile(Volatile(ShardChange::Swept { up_to, next }))
}
