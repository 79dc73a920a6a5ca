//! The groups of one partition of the offsets topic.

mod added_partitions;
mod empty_partitions;
mod eviction;
mod group_entry;
mod mirrored_offsets;
mod modern_groups;
pub(crate) mod new_topics;
mod plan_replay;
pub mod positions;
mod provisional_members;
mod rebalance_cause;
mod restored_offsets;
mod running_reset;
mod streams_groups;
pub(crate) mod transactional_producers;
mod transactions;
mod uncommitted_topics;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::streams_messages::StreamsStatus;
use tidelog_types::transaction_messages::CoordinatorPosition;
use tidelog_types::{ErrorCode, Offset, TopicId, TopicIdPartition};

use crate::cluster_metadata::{ClusterMetadata, MetadataSnapshot};
use crate::group::classic::{
    check_group_id, check_join, heartbeat, join_error, leave_unknown_group,
};
use crate::group::group_change_planner::{PlanBuilder, volatile};
use crate::group::in_memory_change::GroupChange;
use crate::group::modern::{ModernGroup, classic_partitions};
use crate::group::{Group, offsets};
use crate::memory_estimate::{GROUP_BYTES, MemoryGrowth};
use crate::modern_request::GroupKind;
use crate::rebalance_member::RebalanceMember;
use crate::record::{GroupRecord, modern::ModernRecord, streams::StreamsRecord};
use crate::request::{
    CommitOffsets, DeleteOffsets, GroupRequest, GroupResponse, JoinGroup, LeaveGroup,
    LeaveGroupResult, Now, RequestId, SyncGroup,
};
use crate::settings::GroupSettings;
use crate::state_change_events::{Event, ShardChange, Volatile};
use group_entry::GroupEntry;
pub use rebalance_cause::RebalanceCause;
pub use restored_offsets::StoredOffset;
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
    metadata: MetadataSnapshot,
    groups: BTreeMap<Arc<str>, GroupEntry>,
    producers: TransactionalProducers,
    /// The earliest deadline of each group that has a timer.
    due: BTreeSet<(Duration, Arc<str>)>,
    /// The time of the next scan for expired offsets, and the group to resume after. `None` until
    /// loading finishes.
    sweep: Option<(Duration, Option<Arc<str>>)>,
    /// The hashes of the provisional members that have applied an empty assignment, oldest first.
    emptied_members: VecDeque<u64>,
    memory_bytes: usize,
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
    /// The memory that the plan adds. Only a request's plan is ever rejected for it.
    pub growth: MemoryGrowth,
}

/// A newly started rebalance, reported for metrics and logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebalance {
    /// The id of the rebalancing group.
    pub group_id: Arc<str>,
    /// The generation or group epoch that ends; 0 for a group that had none.
    pub generation_id: i32,
    /// The event that triggered the rebalance.
    pub cause: RebalanceCause,
    /// The member that caused it, if one did. Of several that were removed, the first.
    pub member: Option<RebalanceMember>,
    /// The reason given by the client that triggered the rebalance, truncated if too long.
    pub reason: Option<String>,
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
    entry: &'a GroupEntry,
    metadata: &'a MetadataSnapshot,
}

impl<'a> GroupSummary<'a> {
    /// Returns the committed offsets as `(topic, partition, offset)`. For a share group, that is
    /// the start offset plus the finished records after it, from which its lag follows. An added
    /// partition without a commit has offset 0.
    pub fn offsets(&self) -> impl Iterator<Item = (&'a str, i32, Offset)> + use<'a> {
        let GroupSummary { group_id, entry, metadata, .. } = *self;
        let added = entry.added_partitions(group_id, &**metadata);
        let added = added.map(|(topic, partition)| (&**topic, partition, Offset::ZERO));
        let shared = entry.modern.iter().flat_map(|group| group.share_offsets());
        let shared = shared.filter_map(|(id, it)| {
            let offset = it.start_offset?.plus(it.finished_count);
            Some((metadata.topic_name(id.topic_id)?, id.partition, offset))
        });
        let committed = entry.offsets.iter();
        let committed = committed.map(|(topic, index, value)| (&**topic, index, value.offset));
        committed.chain(added).chain(shared)
    }

    /// Returns the committed offsets, or those of a share group's first unfinished records.
    /// An open transaction's offset counts if it is lower.
    pub fn first_needed_offsets(&self) -> impl Iterator<Item = (&'a str, i32, Offset)> + use<'a> {
        let GroupSummary { entry, metadata, .. } = *self;
        let shared = entry.modern.iter().flat_map(|group| group.share_offsets());
        let shared = shared.filter_map(|(id, it)| {
            Some((metadata.topic_name(id.topic_id)?, id.partition, it.start_offset?))
        });
        shared.chain(entry.offsets.iter().map(|(topic, index, it)| {
            (&**topic, index, entry.offsets.pending.lowest(topic, index, it.offset))
        }))
    }

    /// Returns a function from a topic and partition to the index of the member that owns it.
    pub fn owners(&self) -> impl Fn(&str, i32) -> Option<usize> + use<'a> {
        let GroupSummary { entry, metadata, .. } = *self;
        let mut owners = BTreeMap::new();
        if let Some(group) = entry.modern() {
            owners.extend(group.owned_partitions());
        } else if let Some(group) = entry.streams() {
            owners.extend(group.owned_partitions(&**metadata));
        } else if entry.group.uses_consumer_protocol() {
            for (index, member) in entry.group.members.values().enumerate() {
                let partitions = classic_partitions(&member.assignment, &**metadata);
                owners.extend(partitions.into_iter().map(|id| (id, index)));
            }
        }
        move |topic, partition| {
            let (topic_id, _) = metadata.topic(topic)?;
            owners.get(&TopicIdPartition { topic_id, partition }).copied()
        }
    }

    /// Returns why the members of a Streams group get no tasks.
    #[must_use]
    pub fn not_ready(&self) -> Option<&'a StreamsStatus> {
        self.entry.streams()?.not_ready()
    }

    /// Returns the time of the group's latest offset commit, or 0.
    #[must_use]
    pub fn last_commit_ms(&self) -> i64 {
        self.entry.offsets.last_commit_ms
    }

    /// Returns whether the group is known to have committed more than once in some partition.
    #[must_use]
    pub fn has_recommitted(&self) -> bool {
        self.entry.offsets.has_recommitted
    }

    /// Returns the number of partitions with a committed offset.
    #[must_use]
    pub fn offsets_len(&self) -> usize {
        self.entry.offsets.len()
    }
}

impl GroupShard {
    /// Creates an empty shard.
    #[must_use]
    pub fn new(settings: GroupSettings) -> GroupShard {
        let (groups, due) = (BTreeMap::new(), BTreeSet::new());
        let producers = TransactionalProducers::default();
        let metadata = MetadataSnapshot::default();
        GroupShard {
            settings,
            metadata,
            groups,
            producers,
            due,
            sweep: None,
            emptied_members: VecDeque::new(),
            memory_bytes: 0,
        }
    }

    /// Replaces the metadata. A group notices a change of its topics at its next heartbeat.
    pub fn set_metadata(&mut self, metadata: Arc<dyn ClusterMetadata>) {
        if self.metadata.version() == 0 {
            // The assignments were loaded without metadata.
            self.groups.iter_mut().for_each(|(id, entry)| entry.on_first_metadata(id, &*metadata));
        }
        self.metadata = MetadataSnapshot(metadata);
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
        if let Some(planned) = self.plan_provisional_member(id, request, now) {
            return planned;
        }
        if let Some(planned) = self.plan_classic_member(id, request, now) {
            return planned;
        }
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
            GroupRequest::ResetOffsets(request) => self.plan_reset(id, request, now),
            GroupRequest::DescribeReset(group_id) => {
                self.respond(id, GroupResponse::LastReset(Ok(self.last_reset(group_id, now))))
            }
            GroupRequest::Progress(group_id, partition) => {
                self.respond(id, GroupResponse::Progress(self.progress(group_id, *partition)))
            }
            GroupRequest::FetchOffsets(request) => {
                self.respond(id, GroupResponse::FetchOffsets(self.fetch_offsets(request)))
            }
            GroupRequest::FetchOffsetsWithStarts(request) => {
                self.respond(id, GroupResponse::FetchOffsets(self.fetch_with_starts(request)))
            }
            GroupRequest::ReportLogs(group_id, logs) => self.plan_logs(id, group_id, logs, now),
            GroupRequest::DeleteOffsets(request) => self.plan_delete_offsets(id, request, now),
            GroupRequest::List(request) => {
                let groups = self.groups.iter();
                let mut listed = Vec::with_capacity(groups.len());
                listed.extend(groups.filter_map(|(id, entry)| entry.listed(id, request)));
                self.respond(id, GroupResponse::List(listed))
            }
            GroupRequest::Describe { group_id } => {
                let group = self.group(group_id).ok_or(ErrorCode::GroupIdNotFound);
                self.respond(id, GroupResponse::Describe(group.map(Group::snapshot)))
            }
            GroupRequest::Delete { group_id } => self.plan_delete(id, group_id, now),
            GroupRequest::MemberHeartbeat(kind, request) => {
                self.plan_member_heartbeat(id, *kind, request, now)
            }
            GroupRequest::UpdatePattern { group_id, member_id, pattern, resolved } => {
                let group = self.existing(GroupKind::Consumer, group_id);
                let (planned, _) = self.try_plan(group_id, group, now, |planner| {
                    planner.update_pattern(member_id, pattern, resolved);
                    Ok(())
                });
                planned.with_reply(id, GroupResponse::PatternUpdated)
            }
            GroupRequest::DescribeModern(kind, group_id) => {
                let snapshot = self.find(*kind, group_id).map(ModernGroup::snapshot);
                self.respond(id, GroupResponse::DescribeModern(snapshot))
            }
            GroupRequest::StreamsHeartbeat(request) => {
                self.plan_streams_heartbeat(id, request, now)
            }
            GroupRequest::DescribeStreams(group_id) => {
                let group = self.streams_group(group_id).map(|it| it.described(&*self.metadata));
                self.respond(id, GroupResponse::DescribeStreams(group))
            }
            GroupRequest::ShareState(request) => {
                self.plan_share_state(id, request, now, position.offset)
            }
            GroupRequest::ShareOffsets(group_id, request) => {
                self.plan_share_offsets(id, group_id, request, now)
            }
            GroupRequest::RestoreOffsets(request) => self.plan_restored_offsets(id, request, now),
            GroupRequest::MirrorOffsets(request) => self.plan_mirrored_offsets(id, request, now),
            GroupRequest::DeleteMirroredOffsets(request) => {
                self.plan_mirrored_deletion(id, request)
            }
            GroupRequest::ListMirroredOffsets(after) => self.list_mirrored(id, after.as_deref()),
            GroupRequest::Reads(requests) => {
                let read = |request| self.plan(id, request, now, position).into_read_response();
                self.respond(id, GroupResponse::Reads(requests.iter().map(read).collect()))
            }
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
            Event::Volatile(Volatile(ShardChange::Modern { kind, group_id, change })) => {
                self.with_group(group_id, |entry| entry.with_modern(*kind, |it| it.apply(change)));
            }
            Event::Volatile(Volatile(ShardChange::Streams { group_id, change })) => {
                self.with_group(group_id, |entry| entry.with_streams(|it| it.apply(change)));
            }
            Event::Volatile(Volatile(ShardChange::Emptied { member_hash })) => {
                self.replay_emptied_member(*member_hash);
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
                if let Some(value) = value {
                    self.on_assignment(group_id, value.state_timestamp_ms, value.notes.as_deref());
                }
            }
            GroupRecord::Modern { kind, group_id, record } => {
                self.with_group(group_id, |entry| entry.with_modern(*kind, |it| it.replay(record)));
                if let ModernRecord::TargetEpoch(Some(it)) = record {
                    self.on_assignment(group_id, Some(it.timestamp_ms), it.notes.as_deref());
                }
            }
            GroupRecord::Streams { group_id, record } => {
                self.with_group(group_id, |entry| entry.with_streams(|it| it.replay(record)));
                if let StreamsRecord::TargetEpoch(Some(it)) = record {
                    self.on_assignment(group_id, Some(it.timestamp_ms), it.notes.as_deref());
                }
            }
            GroupRecord::TopicStart { group_id, topic_id, value } => {
                self.with_group(group_id, |entry| entry.starts.replay(*topic_id, value.as_ref()));
            }
            GroupRecord::Unknown { .. } => {}
        }
    }

    /// Plans the end of loading: starts every member's session and schedules offset expiration.
    #[must_use]
    pub fn plan_loaded(&self, now: Now) -> Planned {
        let mut planned = Planned::default();
        for (group_id, entry) in &self.groups {
            for group in &entry.modern {
                let mut planner = self.modern_planner(group_id, group.clone(), now);
                planner.finish_loading();
                planned.append(planner.into_planned());
            }
            if let Some(group) = &entry.streams {
                let mut planner = self.streams_planner(group_id, group, now);
                match entry.streams() {
                    Some(_) => planner.finish_loading(),
                    None => planner.delete_group(),
                }
                planned.append(planner.into_planned());
            }
            if entry.is_classic() && !entry.group.members.is_empty() {
                let mut builder = self.plan_builder(group_id, Some(entry), now);
                builder.start_sessions();
                planned.append(builder.into_planned());
            }
        }
        let next = now.elapsed + self.settings.offsets_retention_check_interval;
        planned.events.push(swept(None, next));
        planned
    }

    /// Makes the offsets agree with the topics that exist: deletes the offsets of all other topics,
    /// stores missing topic ids and partition counts, and lowers offsets beyond a cut-over offset.
    ///
    /// `topic_id_of` looks a topic up by name. Its metadata must be at least as new as any that an
    /// offset in this shard was committed with.
    #[must_use]
    pub fn plan_reconcile(&self, topic_id_of: impl Fn(&str) -> Option<TopicId>) -> Planned {
        let records = self.groups.iter().flat_map(|(id, entry)| {
            let offsets = entry.offsets.reconcile(id, &topic_id_of);
            let lowered = entry.offsets.iter().filter_map(|it| self.lowered_to_cut_over(id, it));
            let counts = self.missing_counts(id, entry).into_iter();
            let stale = [self.stale_share_states(id, entry), self.stale_starts(id, entry)];
            counts.chain(offsets).chain(lowered).chain(stale.into_iter().flatten())
        });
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
            let entry = self.groups.get(group_id);
            if let Some(group) = entry.and_then(GroupEntry::modern) {
                let mut planner = self.modern_planner(group_id, group.clone(), now);
                planner.expire_members(DUE_TIMERS_MAX);
                planned.append(planner.into_planned());
            } else if let Some(group) = entry.and_then(GroupEntry::streams) {
                let mut planner = self.streams_planner(group_id, group, now);
                planner.expire_members(DUE_TIMERS_MAX);
                planned.append(planner.into_planned());
            } else {
                let mut builder = self.plan_builder(group_id, entry, now);
                builder.fire_expired_timers(DUE_TIMERS_MAX);
                planned.append(builder.into_planned());
            }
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

    /// Returns the shard's copy of a group's id, and the group's estimated memory.
    #[must_use]
    pub fn memory_of(&self, group_id: &str) -> Option<(&Arc<str>, usize)> {
        let (group_id, entry) = self.groups.get_key_value(group_id)?;
        Some((group_id, GROUP_BYTES + group_id.len() + entry.memory_bytes()))
    }

    /// All groups, for metrics.
    pub fn groups(&self) -> impl Iterator<Item = GroupSummary<'_>> {
        self.groups.iter().map(|(group_id, entry)| self.summary(group_id, entry))
    }

    fn summary<'a>(&'a self, group_id: &'a str, entry: &'a GroupEntry) -> GroupSummary<'a> {
        GroupSummary {
            group_id,
            state: entry.state(),
            group_type: entry.group_type(),
            members: entry.member_count(),
            entry,
            metadata: &self.metadata,
        }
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
        if let Some(group) = entry.and_then(GroupEntry::streams) {
            return self.plan_join_of_streams_group(id, request, group, now);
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
        let entry = self.groups.get(request.group_id.as_str());
        if let Err(error) = GroupEntry::check_commit(entry, request, now) {
            let codes = vec![error; request.offsets.len()];
            return self.respond(id, GroupResponse::CommitOffsets(codes));
        }
        let group_id = self.intern_group_id(&request.group_id);
        let (records, codes) = self.commit_records(&group_id, request, now);
        let bytes = offsets::growth_of(entry.map(|entry| &entry.offsets), &records);
        let mut planned =
            self.respond(id, GroupResponse::CommitOffsets(codes)).with_records(records);
        planned.growth.bytes = bytes;
        let renewal = entry.and_then(|entry| entry.group.renewal(&request.member_id, now));
        let planned = self.with_change(planned, &request.group_id, renewal);
        self.with_new_group(planned, &request.group_id)
    }

    fn plan_delete_offsets(&self, id: RequestId, request: &DeleteOffsets, now: Now) -> Planned {
        let found = self.groups.get_key_value(request.group_id.as_str());
        let deleted = check_group_id(&request.group_id).and_then(|()| {
            let (group_id, entry) = found.ok_or(ErrorCode::GroupIdNotFound)?;
            if entry.awaits_removed_members(now) {
                return Err(ErrorCode::NonEmptyGroup);
            }
            let (records, codes) =
                offsets::delete(group_id, &entry.protected_topics()?, &entry.offsets, request);
            let accepted = request.partitions.iter().zip(&codes);
            let accepted = accepted.filter(|(_, code)| **code == ErrorCode::None);
            let mut topics = Vec::from_iter(accepted.map(|((topic, _), _)| &**topic));
            topics.dedup();
            let planned = self.plan_lost_offsets(group_id, topics.into_iter().collect());
            Ok((planned.with_records(self.with_new_counts(group_id, records)), codes))
        });
        match deleted {
            Ok((planned, codes)) => planned.with_reply(id, GroupResponse::DeleteOffsets(Ok(codes))),
            Err(error) => self.respond(id, GroupResponse::DeleteOffsets(Err(error))),
        }
    }

    fn plan_delete(&self, id: RequestId, group_id: &str, now: Now) -> Planned {
        let found = self.groups.get_key_value(group_id).ok_or(ErrorCode::GroupIdNotFound);
        let deleted = found.and_then(|(group_id, entry)| {
            if entry.awaits_removed_members(now) {
                return Err(ErrorCode::NonEmptyGroup);
            }
            entry.delete(group_id)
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
        let (mut planned, mut offsets_seen, mut last) = (Planned::default(), 0, None);
        let mut rest = self.groups.range((from, Bound::Unbounded));
        for (group_id, entry) in rest.by_ref().take(SWEPT_GROUPS_MAX) {
            let expired = entry.expire(&self.settings, &*self.metadata, group_id, now);
            planned.append(self.plan_expired_offsets(group_id, &expired));
            planned = planned.with_records(self.with_new_counts(group_id, expired));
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
        planned.events.push(swept);
        planned
    }

    /// Returns the group if it is a classic one.
    fn group(&self, group_id: &str) -> Option<&Group> {
        self.groups.get(group_id).filter(|it| it.is_classic()).map(|entry| &entry.group)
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
        PlanBuilder::new(self, &self.settings, now, group_id.clone(), group)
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
        let entry = self.groups.entry(group_id.clone()).or_insert_with(|| {
            self.memory_bytes += GROUP_BYTES + group_id.len();
            GroupEntry::default()
        });
        let before = entry.next_deadline();
        self.memory_bytes -= entry.memory_bytes();
        change(entry);
        self.memory_bytes += entry.memory_bytes();
        let after = entry.next_deadline();
        if entry.is_unused() {
            assert_eq!(after, None, "removed group {group_id:?} still has a timeout");
            self.groups.remove(group_id);
            self.memory_bytes -= GROUP_BYTES + group_id.len();
        }
        if before != after {
            before.map(|before| self.due.remove(&(before, group_id.clone())));
            after.map(|after| self.due.insert((after, group_id.clone())));
        }
    }
}

impl Planned {
    fn into_read_response(mut self) -> GroupResponse {
        assert!(self.events.is_empty(), "a read must not change the shard");
        self.replies.pop().expect("a read must respond at once").1
    }

    fn with_records(mut self, records: Vec<GroupRecord>) -> Planned {
        self.events.extend(records.into_iter().map(Event::Record));
        self
    }

    fn with_reply(mut self, id: RequestId, response: GroupResponse) -> Planned {
        self.replies.push((id, response));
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
        self.growth.bytes += other.growth.bytes;
    }
}

fn swept(up_to: Option<Arc<str>>, next: Duration) -> Event {
    Event::Volatile(Volatile(ShardChange::Swept { up_to, next }))
}
