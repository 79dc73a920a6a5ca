//! The test harness for `GroupShard`, which simulates clients, admin tools and time.

mod arbitrary_records;
mod arbitrary_requests;
mod described;
mod heartbeat;
mod join;
mod leave;
mod list_describe_delete;
mod memory_estimate;
mod mirrored_offsets;
mod modern;
mod offset_expiration;
mod offsets;
mod randomized_invariants;
mod reload_from_log;
mod static_members;
mod streams;
mod sync;
mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tidelog_types::transaction_messages::CoordinatorPosition;
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, TopicId, Uuid};

use self::described::DescribedGroup;
use crate::request::{
    CommitOffsets, FetchOffsets, Heartbeat, JoinGroup, JoinGroupResult, LeaveGroup,
    LeaveGroupResult, LeavingMember, OffsetToCommit, SyncGroup, SyncGroupResult,
};
use crate::{
    Event, GroupRecord, GroupRequest, GroupResponse, GroupSettings, GroupShard, Now, Planned,
    RebalanceCause, RequestId,
};

/// The group id used by most tests.
const GROUP: &str = "group";
const START_MS: i64 = 1_700_000_000_000;
const SESSION: Duration = Duration::from_secs(10);
const REBALANCE: Duration = Duration::from_secs(60);
/// The default initial rebalance delay.
const INITIAL_DELAY: Duration = Duration::from_secs(3);

/// A shard with its log and the responses to all requests. Time advances only when the test says
/// so.
struct GroupTest {
    settings: GroupSettings,
    shard: GroupShard,
    /// The events that are records or markers. An event's index is its offset.
    log: Vec<Event>,
    leader_epoch: LeaderEpoch,
    /// The partition count of the cluster's only topic.
    partitions: i32,
    now: Now,
    request_count: u64,
    responses: BTreeMap<RequestId, GroupResponse>,
    response_count: u64,
    abandoned: Vec<RequestId>,
    rebalances: Vec<RebalanceCause>,
    /// The id of the member that caused the last rebalance.
    rebalanced_by: Option<Arc<str>>,
}

impl GroupTest {
    fn new() -> GroupTest {
        GroupTest::with(GroupSettings::default())
    }

    fn with(settings: GroupSettings) -> GroupTest {
        let now =
            Now { elapsed: Duration::from_secs(1_000), wall_ms: START_MS, expiry_ms: START_MS };
        let mut test = GroupTest {
            shard: GroupShard::new(settings.clone()),
            settings,
            log: Vec::new(),
            partitions: 0,
            leader_epoch: LeaderEpoch(0),
            now,
            request_count: 0,
            responses: BTreeMap::new(),
            response_count: 0,
            abandoned: Vec::new(),
            rebalances: Vec::new(),
            rebalanced_by: None,
        };
        test.apply_plan(test.shard.plan_loaded(now));
        test
    }

    /// Plans a request and applies the plan.
    fn send(&mut self, request: GroupRequest) -> RequestId {
        self.request_count += 1;
        let id = RequestId(self.request_count);
        let planned = self.shard.plan(id, &request, self.now, self.position());
        self.apply_plan(planned);
        id
    }

    fn position(&self) -> CoordinatorPosition {
        let offset = Offset(self.log.len() as i64);
        CoordinatorPosition { coordinator_epoch: self.leader_epoch, offset }
    }

    /// Plans a request without applying the plan.
    fn plan(&self, request: &GroupRequest) -> Planned {
        self.shard.plan(RequestId(0), request, self.now, self.position())
    }

    fn apply_plan(&mut self, planned: Planned) {
        let before = self.shard.memory_bytes();
        for event in &planned.events {
            if let Event::TxnRecord { offset, .. } | Event::Marker { offset, .. } = event {
                assert_eq!(*offset, self.position().offset);
            }
            if !matches!(event, Event::Volatile(_)) {
                self.log.push(event.clone());
            }
        }
        self.shard.replay_all(&planned.events);
        let after = self.shard.memory_bytes();
        assert!(after <= before + planned.growth.bytes, "{before} to {after}: {planned:?}");
        let is_empty = self.shard.groups().next().is_none() && !self.has_open_transaction();
        assert!(after == 0 || !is_empty, "{after} bytes of nothing");
        for (id, response) in planned.replies {
            self.response_count += 1;
            let before = self.responses.insert(id, response);
            assert_eq!(before, None, "{id:?} is answered once");
        }
        if let Some(last) = planned.rebalances.last() {
            self.rebalanced_by = last.member.as_ref().map(|member| member.member_id.clone());
        }
        self.rebalances.extend(planned.rebalances.iter().map(|rebalance| rebalance.cause));
    }

    /// Advances time, firing each timer at its deadline.
    fn advance(&mut self, duration: Duration) {
        let until = self.now.elapsed + duration;
        let mut rounds = 0;
        while let Some(deadline) = self.shard.next_deadline().filter(|next| *next <= until) {
            self.pass(deadline.saturating_sub(self.now.elapsed));
            let planned = self.shard.plan_due(self.now);
            assert_ne!(planned.events, [], "what is due happens");
            rounds += 1;
            assert!(rounds < 100_000, "time passes: {:?}", planned.events);
            self.apply_plan(planned);
        }
        self.pass(until - self.now.elapsed);
    }

    fn pass(&mut self, duration: Duration) {
        self.now.elapsed += duration;
        self.now.wall_ms += i64::try_from(duration.as_millis()).unwrap();
        self.now.expiry_ms += i64::try_from(duration.as_millis()).unwrap();
    }

    /// Returns the shard as another broker would load it from the log.
    fn reloaded(&self) -> GroupShard {
        self.loaded_from(&self.log)
    }

    fn loaded_from(&self, log: &[Event]) -> GroupShard {
        let mut shard = GroupShard::new(self.settings.clone());
        shard.set_metadata(Arc::new(modern::OneTopic(self.partitions)));
        replay_encoded(&mut shard, log);
        shard
    }

    /// Abandons the pending requests and reloads the shard from its log, in a new leader epoch.
    fn restart(&mut self) {
        self.leader_epoch.0 += 1;
        self.abandoned.extend(self.shard.waiting());
        self.shard = self.reloaded();
        self.apply_plan(self.shard.plan_loaded(self.now));
    }

    fn take_response(&mut self, id: RequestId) -> Option<GroupResponse> {
        self.responses.remove(&id)
    }

    fn call(&mut self, request: GroupRequest) -> GroupResponse {
        let id = self.send(request);
        self.take_response(id).expect("answered at once")
    }

    fn waits(&self, id: RequestId) -> bool {
        !self.responses.contains_key(&id)
    }

    fn joined(&mut self, id: RequestId) -> JoinGroupResult {
        match self.take_response(id) {
            Some(GroupResponse::Join(joined)) => joined,
            other => panic!("not joined: {other:?}"),
        }
    }

    /// Advances time just until the JoinGroup gets its response.
    fn joined_later(&mut self, id: RequestId) -> JoinGroupResult {
        while self.waits(id) {
            let next = self.shard.next_deadline().expect("what waits is waited for");
            self.advance(next.saturating_sub(self.now.elapsed));
        }
        self.joined(id)
    }

    fn synced(&mut self, id: RequestId) -> SyncGroupResult {
        match self.take_response(id) {
            Some(GroupResponse::Sync(synced)) => synced,
            other => panic!("not synced: {other:?}"),
        }
    }

    fn join(&mut self, request: JoinGroup) -> RequestId {
        self.send(GroupRequest::Join(request))
    }

    fn join_now(&mut self, request: JoinGroup) -> JoinGroupResult {
        let id = self.join(request);
        self.joined(id)
    }

    fn sync(&mut self, request: SyncGroup) -> RequestId {
        self.send(GroupRequest::Sync(request))
    }

    fn sync_now(&mut self, request: SyncGroup) -> SyncGroupResult {
        let id = self.sync(request);
        self.synced(id)
    }

    fn heartbeat(&mut self, member_id: &str, generation_id: i32) -> ErrorCode {
        self.heartbeat_as(member_id, generation_id, None)
    }

    fn heartbeat_as(
        &mut self,
        member_id: &str,
        generation_id: i32,
        group_instance_id: Option<&str>,
    ) -> ErrorCode {
        let heartbeat = Heartbeat {
            group_id: GROUP.into(),
            generation_id,
            member_id: member_id.into(),
            group_instance_id: group_instance_id.map(str::to_owned),
        };
        match self.call(GroupRequest::Heartbeat(heartbeat)) {
            GroupResponse::Heartbeat(code) => code,
            other => panic!("not of a heartbeat: {other:?}"),
        }
    }

    /// Sends LeaveGroup for these `(member id, instance id)` pairs.
    fn leave(&mut self, members: &[(&str, Option<&str>)]) -> LeaveGroupResult {
        let leaving = |(member_id, instance_id): &(&str, Option<&str>)| LeavingMember {
            member_id: (*member_id).into(),
            group_instance_id: instance_id.map(str::to_owned),
            reason: None,
        };
        let members = members.iter().map(leaving).collect();
        match self.call(GroupRequest::Leave(LeaveGroup { group_id: GROUP.into(), members })) {
            GroupResponse::Leave(left) => left,
            other => panic!("not left: {other:?}"),
        }
    }

    fn commit(&mut self, request: CommitOffsets) -> Vec<ErrorCode> {
        match self.call(GroupRequest::CommitOffsets(request)) {
            GroupResponse::CommitOffsets(codes) => codes,
            other => panic!("not committed: {other:?}"),
        }
    }

    /// All offsets of a group: topic, partition, offset.
    fn offsets(&mut self, group_id: &str) -> Vec<(String, i32, i64)> {
        match self.call(GroupRequest::FetchOffsets(fetch_all(group_id))) {
            GroupResponse::FetchOffsets(Ok(offsets)) => offsets
                .into_iter()
                .map(|at| {
                    (at.topic.to_string(), at.partition, at.offset.map_or(-1, |offset| offset.0))
                })
                .collect(),
            other => panic!("not fetched: {other:?}"),
        }
    }

    fn describe(&mut self) -> Result<DescribedGroup, ErrorCode> {
        match self.call(GroupRequest::Describe { group_id: GROUP.into() }) {
            GroupResponse::Describe(snapshot) => snapshot.map(DescribedGroup::from),
            other => panic!("not described: {other:?}"),
        }
    }

    fn state(&mut self) -> &'static str {
        self.describe().map_or("none", |described| described.state)
    }

    /// Joins `members` new members and completes the join phase. Returns their ids, the leader
    /// first.
    fn begin_generation(&mut self, members: usize) -> Vec<String> {
        let ids: Vec<RequestId> = (0..members).map(|_| self.join(dynamic(""))).collect();
        let joined: Vec<JoinGroupResult> =
            ids.into_iter().map(|id| self.joined_later(id)).collect();
        let leader = joined[0].leader.clone();
        let mut member_ids: Vec<String> = joined.into_iter().map(|one| one.member_id).collect();
        member_ids.sort_by_key(|member_id| *member_id != leader);
        member_ids
    }

    /// Creates a stable group in its first generation and returns the member ids, the leader first.
    /// Each member's assignment is its own id.
    fn stable(&mut self, members: usize) -> Vec<String> {
        let member_ids = self.begin_generation(members);
        self.assign(&member_ids, 1);
        member_ids
    }

    /// Syncs all members. The leader, `member_ids[0]`, assigns each member its own id.
    fn assign(&mut self, member_ids: &[String], generation_id: i32) {
        for member_id in &member_ids[1..] {
            self.sync(follower(member_id, generation_id));
        }
        let leader = leader_of(member_ids, generation_id);
        assert_eq!(self.sync_now(leader).error_code, ErrorCode::None);
        assert_eq!(self.state(), "Stable");
    }
}

fn replay_encoded(shard: &mut GroupShard, log: &[Event]) {
    for mut event in log.iter().cloned() {
        if let Event::Record(record) | Event::TxnRecord { record, .. } = &mut event {
            let (key, value) = record.encode();
            *record = GroupRecord::decode(&key, value.as_ref()).unwrap();
        }
        shard.replay(&event);
    }
}

fn dynamic(member_id: &str) -> JoinGroup {
    JoinGroup {
        group_id: GROUP.into(),
        member_id: member_id.into(),
        group_instance_id: None,
        client_id: "client".into(),
        client_host: "/127.0.0.1".into(),
        new_member: unique(),
        session_timeout: SESSION,
        rebalance_timeout: REBALANCE,
        protocol_type: "consumer".into(),
        protocols: protocols(&["range"]),
        requires_known_member_id: false,
        supports_skipping_assignment: true,
        hides_kept_partitions: false,
        reason: None,
    }
}

fn static_join(group_instance_id: &str) -> JoinGroup {
    JoinGroup { group_instance_id: Some(group_instance_id.into()), ..dynamic("") }
}

/// Builds protocols whose metadata contains the protocol name.
fn protocols(names: &[&str]) -> Vec<(String, Bytes)> {
    let told = |name: &str| Bytes::from(format!("told {name}"));
    names.iter().map(|name| ((*name).to_owned(), told(name))).collect()
}

/// Returns a new UUID from a counter.
fn unique() -> Uuid {
    use std::cell::Cell;
    thread_local!(static COUNT: Cell<u128> = const { Cell::new(0) });
    COUNT.with(|count| {
        count.set(count.get() + 1);
        Uuid(count.get().to_be_bytes())
    })
}

fn follower(member_id: &str, generation_id: i32) -> SyncGroup {
    SyncGroup {
        group_id: GROUP.into(),
        generation_id,
        member_id: member_id.into(),
        group_instance_id: None,
        protocol_type: Some("consumer".into()),
        protocol_name: None,
        assignments: Vec::new(),
    }
}

fn leader_of(member_ids: &[String], generation_id: i32) -> SyncGroup {
    let assignment = |id: &String| (id.clone(), Bytes::from(id.clone()));
    let assignments = member_ids.iter().map(assignment).collect();
    SyncGroup { assignments, ..follower(&member_ids[0], generation_id) }
}

/// Builds a commit of one offset by a non-member.
fn non_member_commit(group_id: &str, topic: &str, partition: i32, offset: i64) -> CommitOffsets {
    CommitOffsets {
        group_id: group_id.into(),
        generation_id: -1,
        member_id: String::new(),
        group_instance_id: None,
        retention: None,
        unknown_group: ErrorCode::GroupIdNotFound,
        allows_member_epoch: true,
        offsets: vec![OffsetToCommit {
            topic: topic.into(),
            topic_id: TopicId::ZERO,
            partition,
            offset: Offset(offset),
            leader_epoch: LeaderEpoch::NONE,
            metadata: String::new(),
        }],
    }
}

fn member_commit(member_id: &str, generation_id: i32) -> CommitOffsets {
    CommitOffsets {
        member_id: member_id.into(),
        generation_id,
        ..non_member_commit(GROUP, "topic", 0, 7)
    }
}

fn fetch_all(group_id: &str) -> FetchOffsets {
    FetchOffsets {
        group_id: group_id.into(),
        member_id: None,
        member_epoch: -1,
        partitions: None,
        require_stable: false,
    }
}

/// A consumer's subscription, as the consumer protocol writes it.
fn subscription(topics: &[&str]) -> Bytes {
    let mut bytes = vec![0, 3];
    bytes.extend(i32::try_from(topics.len()).unwrap().to_be_bytes());
    for topic in topics {
        bytes.extend(i16::try_from(topic.len()).unwrap().to_be_bytes());
        bytes.extend(topic.as_bytes());
    }
    bytes.extend([0xff; 4]);
    bytes.into()
}
