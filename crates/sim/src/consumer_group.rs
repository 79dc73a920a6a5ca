//! A simulated consumer group whose leader commits offsets.
//!
//! The committed offset only increases, so a member that fetches it can detect a lost commit.

use std::time::Duration;

use bytes::Bytes;
use rand::{Rng as _, rngs::StdRng};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{
        CommitOffsets, FetchOffsets, Heartbeat, JoinGroup, JoinGroupResult, LeaveGroup,
        LeavingMember, OffsetToCommit, SyncGroup,
    },
};
use tidelog_metadata::MetadataImage;
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, Uuid};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use tracing::debug;

use crate::{
    consumer::node_of_process,
    node::Node,
    planted_bugs::{self, PlantedBug},
    scenario_config::TOPIC,
    violation::{Check, ensure},
};

/// The internal topic that stores group metadata and committed offsets.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The id of the group.
pub const GROUP: &str = "readers";
const MEMBERS: usize = 2;
/// The session timeout of a group member.
const SESSION_TIMEOUT: Duration = Duration::from_millis(800);
/// How long a member waits for a response. It must allow for a rebalance.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Longest time between two requests of a member.
const REQUEST_INTERVAL_MAX_MS: u64 = 120;

/// A simulated consumer group, and the offset commits that its coordinator has acknowledged.
pub struct Group {
    members: Vec<Member>,
    /// The newest generation in which a member has received an assignment.
    generation: i32,
    /// The highest offset whose commit was acknowledged.
    committed: i64,
    /// The highest offset sent in a commit, acknowledged or not.
    sent: i64,
    read_at: Option<Duration>,
}

#[derive(Default)]
struct Member {
    /// The member id. Empty until the coordinator assigns one.
    id: String,
    generation: i32,
    is_leader: bool,
    has_assignment: bool,
    in_flight: Option<InFlightRequest>,
    next_request_at: Duration,
}

struct InFlightRequest {
    kind: RequestKind,
    process: Uuid,
    response: Receiver<Result<GroupResponse, ErrorCode>>,
    sent_at: Duration,
}

#[derive(Debug, Clone, Copy)]
enum RequestKind {
    Join,
    Sync,
    Heartbeat,
    Leave,
    /// Commits this offset. `is_old` means that a newer generation had already begun.
    Commit {
        offset: i64,
        is_old: bool,
    },
    /// Fetches the committed offset, which must be at least `least`.
    Read {
        least: i64,
    },
}

impl Group {
    pub fn new() -> Group {
        let members = (0..MEMBERS).map(|_| Member::default()).collect();
        Group { members, generation: 0, committed: 0, sent: 0, read_at: None }
    }

    /// Returns the highest offset whose commit was acknowledged.
    pub fn committed(&self) -> Offset {
        Offset(self.committed)
    }

    /// Returns when the committed offset was last fetched successfully.
    pub fn read_at(&self) -> Option<Duration> {
        self.read_at
    }

    /// Lets each member handle its response, or send its next request to the coordinator named in
    /// the newest metadata.
    pub fn step(
        &mut self,
        nodes: &[Node],
        metadata: &MetadataImage,
        random: &mut StdRng,
        now: Duration,
    ) {
        let topic = metadata.topics().get(OFFSETS_TOPIC);
        let leader = topic.and_then(|topic| topic.partition(0)?.leader);
        let node = nodes.iter().find(|node| Some(node.id) == leader && !node.is_paused(now));
        let coordinator = node.and_then(|node| node.running.as_ref());
        for number in 0..self.members.len() {
            let member = &mut self.members[number];
            if let Some(mut in_flight) = member.in_flight.take() {
                match in_flight.response.try_recv() {
                    Ok(response) => {
                        let is_current =
                            coordinator.is_some_and(|it| it.incarnation_id == in_flight.process);
                        self.on_response(
                            number,
                            in_flight.kind,
                            response,
                            is_current.then_some(now),
                        );
                    }
                    Err(TryRecvError::Empty)
                        if now < in_flight.sent_at + REQUEST_TIMEOUT
                            && node_of_process(nodes, in_flight.process).is_some() =>
                    {
                        member.in_flight = Some(in_flight);
                    }
                    Err(_) => {} // the request's outcome is unknown
                }
                continue;
            }
            let Some(running) = coordinator.filter(|_| now >= member.next_request_at) else {
                continue;
            };
            member.next_request_at =
                now + Duration::from_millis(random.random_range(0..REQUEST_INTERVAL_MAX_MS));
            let (kind, request) = self.next_request(number, metadata, random);
            let Some(response) = running.broker.send_group_request(GROUP, request) else {
                continue;
            };
            let process = running.incarnation_id;
            self.members[number].in_flight =
                Some(InFlightRequest { kind, process, response, sent_at: now });
        }
    }

    fn next_request(
        &mut self,
        number: usize,
        metadata: &MetadataImage,
        random: &mut StdRng,
    ) -> (RequestKind, GroupRequest) {
        let member = &self.members[number];
        let (group_id, member_id) = (GROUP.to_owned(), member.id.clone());
        let generation_id = member.generation;
        if generation_id == 0 {
            return (RequestKind::Join, join(member_id, random));
        }
        if !member.has_assignment {
            let all =
                if member.is_leader { vec![(member_id.clone(), Bytes::new())] } else { vec![] };
            let sync = SyncGroup {
                group_id,
                generation_id,
                member_id,
                group_instance_id: None,
                protocol_type: None,
                protocol_name: None,
                assignments: all,
            };
            return (RequestKind::Sync, GroupRequest::Sync(sync));
        }
        match random.random_range(0..100) {
            0 => {
                let (group_instance_id, reason) = (None, None);
                let members = vec![LeavingMember { member_id, group_instance_id, reason }];
                (RequestKind::Leave, GroupRequest::Leave(LeaveGroup { group_id, members }))
            }
            1..40 => {
                let read = FetchOffsets {
                    group_id,
                    member_id: None,
                    member_epoch: -1,
                    partitions: Some(vec![(TOPIC.into(), 0)]),
                    require_stable: true,
                };
                (RequestKind::Read { least: self.committed }, GroupRequest::FetchOffsets(read))
            }
            40..80 if member.is_leader => {
                let is_old = generation_id < self.generation;
                self.sent += 1;
                let commit = CommitOffsets {
                    group_id,
                    generation_id,
                    member_id,
                    group_instance_id: None,
                    retention: None,
                    unknown_group: ErrorCode::IllegalGeneration,
                    allows_member_epoch: true,
                    offsets: vec![offset(self.sent, metadata)],
                };
                let what = RequestKind::Commit { offset: self.sent, is_old };
                (what, GroupRequest::CommitOffsets(commit))
            }
            _ => {
                let group_instance_id = None;
                let beat = Heartbeat { group_id, generation_id, member_id, group_instance_id };
                (RequestKind::Heartbeat, GroupRequest::Heartbeat(beat))
            }
        }
    }

    /// Handles a member's response. `now` is `None` if the responding broker is no longer the
    /// coordinator: a replaced coordinator may not know that yet, and may return stale offsets.
    fn on_response(
        &mut self,
        number: usize,
        what: RequestKind,
        response: Result<GroupResponse, ErrorCode>,
        now: Option<Duration>,
    ) {
        let member = &mut self.members[number];
        let code = match (what, response) {
            (RequestKind::Join, Ok(GroupResponse::Join(joined))) => member.join(joined),
            (RequestKind::Sync, Ok(GroupResponse::Sync(synced))) => {
                member.has_assignment = synced.error_code == ErrorCode::None;
                // A group without offsets is removed when it becomes empty, and its generation
                // restarts.
                if member.has_assignment && self.committed > 0 {
                    self.generation = self.generation.max(member.generation);
                }
                synced.error_code
            }
            (RequestKind::Commit { offset, is_old }, Ok(GroupResponse::CommitOffsets(codes))) => {
                if codes == [ErrorCode::None] {
                    ensure!(
                        Check::GroupOffsets,
                        !is_old,
                        "offset {offset} was committed by a member of an old generation"
                    );
                    self.committed = self.committed.max(offset);
                }
                codes[0]
            }
            (RequestKind::Read { least }, Ok(GroupResponse::FetchOffsets(Ok(read)))) => {
                let found = read.first().and_then(|read| read.offset).map_or(0, |offset| offset.0);
                if now.is_some() {
                    ensure!(
                        Check::GroupOffsets,
                        (least..=self.sent).contains(&found),
                        "OffsetFetch returned {found}, but the group had committed {least}"
                    );
                    self.read_at = now;
                }
                ErrorCode::None
            }
            (_, Ok(GroupResponse::Heartbeat(code))) => code,
            (RequestKind::Leave, Ok(_)) => ErrorCode::UnknownMemberId,
            (_, Err(code) | Ok(GroupResponse::FetchOffsets(Err(code)))) => code,
            (_, Ok(other)) => unreachable!("{what:?} got the unexpected response {other:?}"),
        };
        match code {
            ErrorCode::UnknownMemberId => *member = Member::default(),
            ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration => {
                (member.generation, member.has_assignment) = (0, false);
            }
            _ => {}
        }
        if code != ErrorCode::None {
            debug!(member = number, ?what, ?code, "a group request failed");
        }
    }
}

impl Member {
    fn join(&mut self, joined: JoinGroupResult) -> ErrorCode {
        if joined.error_code == ErrorCode::None {
            self.is_leader = joined.leader == joined.member_id;
            (self.id, self.generation) = (joined.member_id, joined.generation_id);
            self.has_assignment = false;
        }
        joined.error_code
    }
}

fn join(member_id: String, random: &mut StdRng) -> GroupRequest {
    GroupRequest::Join(JoinGroup {
        group_id: GROUP.to_owned(),
        member_id,
        group_instance_id: None,
        client_id: "reader".to_owned(),
        client_host: "/127.0.0.1".to_owned(),
        new_member: Uuid(random.random()),
        session_timeout: SESSION_TIMEOUT,
        rebalance_timeout: SESSION_TIMEOUT,
        protocol_type: "consumer".to_owned(),
        protocols: vec![("range".to_owned(), Bytes::new())],
        requires_known_member_id: false,
        supports_skipping_assignment: false,
        hides_kept_partitions: false,
        reason: None,
    })
}

pub fn offset(offset: i64, metadata: &MetadataImage) -> OffsetToCommit {
    OffsetToCommit {
        topic: TOPIC.into(),
        topic_id: metadata.topics().get(TOPIC).map(|topic| topic.topic_id()).unwrap_or_default(),
        partition: 0,
        offset: planted_bugs::committed_offset(PlantedBug::OffsetCommitLost, Offset(offset)),
        leader_epoch: LeaderEpoch::NONE,
        metadata: String::new(),
    }
}
