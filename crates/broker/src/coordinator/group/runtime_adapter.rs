//! Adapts `GroupShard` to the coordinator runtime.

use std::{convert::Infallible, sync::Arc, time::Duration};

use bytes::BytesMut;
use tidelog_coordinator::{
    Event, Evictable, GroupRecord, GroupRequest, GroupResponse, GroupSettings, GroupShard, Now,
    Planned, Rebalance, RequestId,
    record::modern::ModernRecord,
    shard::positions::{Activity, GroupPosition},
};
use tidelog_types::{ErrorCode, Offset, TopicId, transaction_messages::CoordinatorPosition};

use crate::{
    coordinator::runtime::shard_trait::{Logged, LoggedRecord, Plan, Shard},
    metadata::coordinator_metadata::CoordinatorMetadata,
    partition::replica_manager::Topics,
};

/// The maximum size of a one-record batch without the record's value: a group id plus headers.
const FRAME_BYTES_MAX: usize = 34 << 10;

/// What a plan reports besides its responses.
pub(crate) enum GroupNotice {
    Rebalance(Rebalance),
    /// See [`GroupShard::positions_before`].
    Positions(Vec<GroupPosition>),
    /// The positions that a client deletes, or that an open transaction may move back.
    Rewinds(Vec<GroupPosition>),
}

impl Shard for GroupShard {
    type Settings = GroupSettings;
    type Request = GroupRequest;
    type Response = GroupResponse;
    type Event = Event;
    type Notice = GroupNotice;
    type Effect = Infallible;

    const TOPIC: &'static str = "__consumer_offsets";
    const MEMORY_SETTING: &'static str = "group.memory.max.bytes";
    const MEMORY_ADVICE: &'static str = "delete unused groups, or raise group.memory.max.bytes";

    fn new(settings: &GroupSettings) -> GroupShard {
        GroupShard::new(settings.clone())
    }

    fn load(&mut self, logged: Logged, offset: Offset) -> Result<(), String> {
        GroupShard::replay(self, &decode(logged, offset)?);
        Ok(())
    }

    fn events_for_reload(&self) -> Vec<Event> {
        GroupShard::events_for_reload(self)
    }

    fn plan_loaded(&self, now: Now, _: CoordinatorPosition) -> Plan<GroupShard> {
        GroupShard::plan_loaded(self, now).into()
    }

    fn plan(
        &self,
        id: RequestId,
        request: &GroupRequest,
        now: Now,
        position: CoordinatorPosition,
    ) -> Plan<GroupShard> {
        let planned = GroupShard::plan(self, id, request, now, position);
        if matches!(request, GroupRequest::MirrorOffsets(_) | GroupRequest::RestoreOffsets(_)) {
            return planned.into(); // the group has read these records elsewhere
        }
        let mut positions = self.positions_before(&planned);
        let deleted = positions.extract_if(.., |it| it.activity == Activity::Expires);
        let mut rewinds = Vec::from_iter(deleted.chain(deleted_share_states(&planned)));
        rewinds.extend(self.pending_rewinds(&planned));
        let mut plan = with_positions(positions, planned);
        plan.notices.extend((!rewinds.is_empty()).then_some(GroupNotice::Rewinds(rewinds)));
        plan
    }

    fn plan_due(&self, now: Now, _: CoordinatorPosition) -> Plan<GroupShard> {
        let planned = GroupShard::plan_due(self, now);
        let mut positions = self.positions_before(&planned);
        positions.retain(|it| it.activity == Activity::Expires);
        with_positions(positions, planned)
    }

    fn replay(&mut self, event: &Event) {
        GroupShard::replay(self, event);
    }

    fn replay_all(&mut self, events: &[Event]) {
        GroupShard::replay_all(self, events);
    }

    fn logged(event: &Event, buffer: &mut BytesMut) -> Option<Logged> {
        let (record, producer) = match *event {
            Event::Record(ref record) => (record, None),
            Event::TxnRecord { producer, ref record, .. } => (record, Some(producer)),
            Event::Marker { producer, marker, .. } => {
                return Some(Logged::Marker { producer, marker });
            }
            Event::Volatile(_) => return None,
        };
        let (key, value) = record.encode_in(buffer);
        Some(Logged::Record(LoggedRecord { key, value, producer }))
    }

    fn next_deadline(&self) -> Option<Duration> {
        GroupShard::next_deadline(self)
    }

    fn memory_bytes(&self) -> usize {
        GroupShard::memory_bytes(self)
    }

    fn entry_id(request: &GroupRequest) -> Option<&str> {
        match request {
            GroupRequest::Join(join) => Some(&join.group_id),
            GroupRequest::Sync(sync) => Some(&sync.group_id),
            GroupRequest::Heartbeat(heartbeat) => Some(&heartbeat.group_id),
            GroupRequest::Leave(leave) => Some(&leave.group_id),
            GroupRequest::CommitOffsets(commit) => Some(&commit.group_id),
            GroupRequest::CommitTxnOffsets(request) => Some(&request.commit.group_id),
            GroupRequest::ResetOffsets(request) => Some(&request.commit.group_id),
            GroupRequest::MemberHeartbeat(_, heartbeat) => Some(&heartbeat.group_id),
            GroupRequest::StreamsHeartbeat(heartbeat) => Some(&heartbeat.group_id),
            GroupRequest::DeleteOffsets(request) => Some(&request.group_id),
            GroupRequest::ShareState(request) => Some(&request.group_id),
            GroupRequest::RestoreOffsets(request) => Some(&request.group_id),
            GroupRequest::MirrorOffsets(request) => Some(&request.group.group_id),
            GroupRequest::UpdatePattern { group_id, .. }
            | GroupRequest::ReportLogs(group_id, _)
            | GroupRequest::ShareOffsets(group_id, _) => Some(group_id),
            _ => None,
        }
    }

    fn entry_memory(&self, id: &str) -> Option<(&Arc<str>, usize)> {
        self.memory_of(id)
    }

    fn choose_evictions(shards: &[&Self], bytes: usize, now: Now) -> Vec<Evictable> {
        GroupShard::choose_evictions(shards, bytes, now)
    }

    /// A group with unread records gets the note of an expired offset.
    fn plan_eviction(&self, ids: &[Arc<str>], _: Now, _: CoordinatorPosition) -> Plan<Self> {
        let (planned, positions) = GroupShard::plan_eviction(self, ids);
        with_positions(positions, planned)
    }

    fn plan_reconcile(&self, topics: &Topics) -> Plan<GroupShard> {
        GroupShard::plan_reconcile(self, |name| Some(topics.named(name).ok()?.id)).into()
    }

    fn set_metadata(&mut self, metadata: Arc<CoordinatorMetadata>) {
        GroupShard::set_metadata(self, metadata);
    }

    fn set_unclean_election_offset(&mut self, offset: Offset) {
        GroupShard::set_unclean_election_offset(self, offset);
    }

    fn set_batch_bytes_max(&mut self, bytes: usize) {
        self.set_group_record_bytes_max(bytes - FRAME_BYTES_MAX.min(bytes / 2));
    }

    fn topics(request: &GroupRequest) -> impl Iterator<Item = (&str, TopicId)> {
        let offsets = match request {
            GroupRequest::CommitOffsets(commit) => commit.offsets.as_slice(),
            GroupRequest::CommitTxnOffsets(request) => request.commit.offsets.as_slice(),
            GroupRequest::ResetOffsets(request) => request.commit.offsets.as_slice(),
            _ => &[],
        };
        let by_topic = offsets.chunk_by(|a, b| a.topic_id == b.topic_id && a.topic == b.topic);
        by_topic.map(|offsets| (&*offsets[0].topic, offsets[0].topic_id))
    }

    fn too_large(request: &GroupRequest) -> ErrorCode {
        match request {
            GroupRequest::CommitOffsets(_)
            | GroupRequest::ResetOffsets(_)
            | GroupRequest::CommitTxnOffsets(_) => ErrorCode::InvalidCommitOffsetSize,
            GroupRequest::MemberHeartbeat(..)
            | GroupRequest::StreamsHeartbeat(_)
            | GroupRequest::UpdatePattern { .. } => ErrorCode::MessageTooLarge,
            GroupRequest::Join(_)
            | GroupRequest::DescribeModern(..)
            | GroupRequest::DescribeStreams(_)
            | GroupRequest::ShareState(_)
            | GroupRequest::ShareOffsets(..)
            | GroupRequest::RestoreOffsets(_)
            | GroupRequest::MirrorOffsets(_)
            | GroupRequest::DeleteMirroredOffsets(_)
            | GroupRequest::ListMirroredOffsets(_)
            | GroupRequest::Sync(_)
            | GroupRequest::Heartbeat(_)
            | GroupRequest::Leave(_)
            | GroupRequest::WriteMarker(_)
            | GroupRequest::AbortHanging(_)
            | GroupRequest::FetchOffsets(_)
            | GroupRequest::FetchOffsetsWithStarts(_)
            | GroupRequest::ReportLogs(..)
            | GroupRequest::DeleteOffsets(_)
            | GroupRequest::DescribeReset(_)
            | GroupRequest::Progress(..)
            | GroupRequest::List(_)
            | GroupRequest::Reads(_)
            | GroupRequest::Describe { .. }
            | GroupRequest::Delete { .. } => ErrorCode::UnknownServerError,
        }
    }

    fn needs_one_batch(request: &GroupRequest) -> bool {
        matches!(request, GroupRequest::ResetOffsets(_))
    }

    fn is_read(request: &GroupRequest) -> bool {
        matches!(request, GroupRequest::Reads(_) | GroupRequest::List(_))
    }

    fn finishes_work(request: &GroupRequest) -> bool {
        matches!(
            request,
            GroupRequest::WriteMarker(_)
                | GroupRequest::AbortHanging(_)
                | GroupRequest::ShareState(_)
        )
    }
}

impl From<Planned> for Plan<GroupShard> {
    fn from(Planned { events, replies, rebalances, growth }: Planned) -> Plan<GroupShard> {
        let notices = rebalances.into_iter().map(GroupNotice::Rebalance).collect();
        Plan { events, replies, effects: Vec::new(), notices, growth }
    }
}

fn deleted_share_states(planned: &Planned) -> impl Iterator<Item = GroupPosition> {
    planned.events.iter().filter_map(|event| {
        let Event::Record(GroupRecord::Modern { group_id, record, .. }) = event else {
            return None;
        };
        let ModernRecord::ShareState(id, None) = record else { return None };
        let activity = Activity::Expires;
        Some(GroupPosition { activity, ..GroupPosition::stopped(group_id, *id, Offset::ZERO) })
    })
}

fn decode(logged: Logged, offset: Offset) -> Result<Event, String> {
    Ok(match logged {
        Logged::Record(LoggedRecord { key, value, producer }) => {
            let record = GroupRecord::decode(&key, value.as_ref());
            let record = record.map_err(|error| error.to_string())?;
            match producer {
                Some(producer) => Event::TxnRecord { producer, record, offset },
                None => Event::Record(record),
            }
        }
        Logged::Marker { producer, marker } => Event::Marker { producer, marker, offset },
    })
}

fn with_positions(positions: Vec<GroupPosition>, planned: Planned) -> Plan<GroupShard> {
    let mut plan = Plan::from(planned);
    plan.notices.extend((!positions.is_empty()).then_some(GroupNotice::Positions(positions)));
    plan
}
