//! A consumer group whose leader writes down how far it has come.
//!
//! What it writes down only rises, so that whoever reads it back can tell whether some was lost.

use std::time::Duration;

use bytes::Bytes;
use rand::{Rng as _, rngs::StdRng};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{
        CommitOffsets, FetchOffsets, Heartbeat, JoinGroup, Joined, LeaveGroup, LeavingMember,
        OffsetToCommit, SyncGroup,
    },
};
use tidelog_metadata::MetadataImage;
use tidelog_types::{ErrorCode, LeaderEpoch, Offset, Uuid};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};
use tracing::debug;

use crate::{
    clients::process,
    node::Node,
    scenario::TOPIC,
    violation::{Check, ensure},
};

/// The topic in which groups are written down.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
const GROUP: &str = "readers";
const MEMBERS: usize = 2;
/// Silence after which a member is taken for dead.
const SESSION: Duration = Duration::from_millis(800);
/// How long a member waits for an answer: a rebalance takes some time.
const PATIENCE: Duration = Duration::from_secs(4);
/// Longest time between two requests of a member.
const PAUSE_MAX_MS: u64 = 120;

/// A group, and what it was promised.
pub struct Group {
    members: Vec<Member>,
    /// The newest generation in which somebody has an assignment.
    generation: i32,
    /// The greatest offset that is written down.
    committed: i64,
    /// The greatest one that may be.
    sent: i64,
    read_at: Option<Duration>,
}

#[derive(Default)]
struct Member {
    /// Empty until the group has given it one.
    id: String,
    generation: i32,
    leads: bool,
    has_assignment: bool,
    question: Option<Question>,
    rests_until: Duration,
}

struct Question {
    what: Asked,
    process: Uuid,
    answer: Receiver<Result<GroupResponse, ErrorCode>>,
    at: Duration,
}

#[derive(Debug, Clone, Copy)]
enum Asked {
    Join,
    Sync,
    Heartbeat,
    Leave,
    /// Writes this offset down. `is_old`: another generation had begun before.
    Commit {
        offset: i64,
        is_old: bool,
    },
    /// Reads what is written down: no less than this.
    Read {
        least: i64,
    },
}

impl Group {
    pub fn new() -> Group {
        let members = (0..MEMBERS).map(|_| Member::default()).collect();
        Group { members, generation: 0, committed: 0, sent: 0, read_at: None }
    }

    /// When its offset was last read back.
    pub fn read_at(&self) -> Option<Duration> {
        self.read_at
    }

    /// Each member takes its answer, or asks whoever looks after the group by the newest metadata.
    pub fn turn(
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
            if let Some(mut question) = member.question.take() {
                match question.answer.try_recv() {
                    Ok(answer) => {
                        let is_current =
                            coordinator.is_some_and(|it| it.incarnation_id == question.process);
                        self.take(number, question.what, answer, is_current.then_some(now));
                    }
                    Err(TryRecvError::Empty)
                        if now < question.at + PATIENCE
                            && process(nodes, question.process).is_some() =>
                    {
                        member.question = Some(question);
                    }
                    Err(_) => {} // nobody knows what became of it
                }
                continue;
            }
            let Some(running) = coordinator.filter(|_| now >= member.rests_until) else { continue };
            member.rests_until = now + Duration::from_millis(random.random_range(0..PAUSE_MAX_MS));
            let (what, request) = self.next(number, metadata, random);
            let Some(answer) = running.broker.ask_group(GROUP, request) else { continue };
            let process = running.incarnation_id;
            self.members[number].question = Some(Question { what, process, answer, at: now });
        }
    }

    fn next(
        &mut self,
        number: usize,
        metadata: &MetadataImage,
        random: &mut StdRng,
    ) -> (Asked, GroupRequest) {
        let member = &self.members[number];
        let (group_id, member_id) = (GROUP.to_owned(), member.id.clone());
        let generation_id = member.generation;
        if generation_id == 0 {
            return (Asked::Join, join(member_id, random));
        }
        if !member.has_assignment {
            let all = if member.leads { vec![(member_id.clone(), Bytes::new())] } else { vec![] };
            let sync = SyncGroup {
                group_id,
                generation_id,
                member_id,
                group_instance_id: None,
                protocol_type: None,
                protocol_name: None,
                assignments: all,
            };
            return (Asked::Sync, GroupRequest::Sync(sync));
        }
        match random.random_range(0..100) {
            0 => {
                let (group_instance_id, reason) = (None, None);
                let members = vec![LeavingMember { member_id, group_instance_id, reason }];
                (Asked::Leave, GroupRequest::Leave(LeaveGroup { group_id, members }))
            }
            1..40 => {
                let read = FetchOffsets {
                    group_id,
                    member_id: None,
                    member_epoch: -1,
                    partitions: Some(vec![(TOPIC.to_owned(), 0)]),
                    require_stable: true,
                };
                (Asked::Read { least: self.committed }, GroupRequest::FetchOffsets(read))
            }
            40..80 if member.leads => {
                let is_old = generation_id < self.generation;
                self.sent += 1;
                let commit = CommitOffsets {
                    group_id,
                    generation_id,
                    member_id,
                    group_instance_id: None,
                    retention: None,
                    unknown_group: ErrorCode::IllegalGeneration,
                    offsets: vec![offset(self.sent, metadata)],
                };
                let what = Asked::Commit { offset: self.sent, is_old };
                (what, GroupRequest::CommitOffsets(commit))
            }
            _ => {
                let group_instance_id = None;
                let beat = Heartbeat { group_id, generation_id, member_id, group_instance_id };
                (Asked::Heartbeat, GroupRequest::Heartbeat(beat))
            }
        }
    }

    /// `now` where whoever answers still looks after the group: one that others have replaced may
    /// not know it yet.
    fn take(
        &mut self,
        number: usize,
        what: Asked,
        answer: Result<GroupResponse, ErrorCode>,
        now: Option<Duration>,
    ) {
        let member = &mut self.members[number];
        let code = match (what, answer) {
            (Asked::Join, Ok(GroupResponse::Join(joined))) => member.join(joined),
            (Asked::Sync, Ok(GroupResponse::Sync(synced))) => {
                member.has_assignment = synced.error_code == ErrorCode::None;
                // A group without offsets is removed when it is empty, and starts anew.
                if member.has_assignment && self.committed > 0 {
                    self.generation = self.generation.max(member.generation);
                }
                synced.error_code
            }
            (Asked::Commit { offset, is_old }, Ok(GroupResponse::CommitOffsets(codes))) => {
                if codes == [ErrorCode::None] {
                    ensure!(
                        Check::GroupOffsets,
                        !is_old,
                        "offset {offset}: a member of an old generation wrote it down"
                    );
                    self.committed = self.committed.max(offset);
                }
                codes[0]
            }
            (Asked::Read { least }, Ok(GroupResponse::FetchOffsets(Ok(read)))) => {
                let found = read.first().and_then(|read| read.offset).map_or(0, |offset| offset.0);
                if now.is_some() {
                    ensure!(
                        Check::GroupOffsets,
                        (least..=self.sent).contains(&found),
                        "a group reads that it has come to {found}; it had written down {least}"
                    );
                    self.read_at = now;
                }
                ErrorCode::None
            }
            (_, Ok(GroupResponse::Heartbeat(code))) => code,
            (Asked::Leave, Ok(_)) => ErrorCode::UnknownMemberId,
            (_, Err(code) | Ok(GroupResponse::FetchOffsets(Err(code)))) => code,
            (_, Ok(other)) => unreachable!("{what:?} was answered with {other:?}"),
        };
        match code {
            ErrorCode::UnknownMemberId => *member = Member::default(),
            ErrorCode::RebalanceInProgress | ErrorCode::IllegalGeneration => {
                (member.generation, member.has_assignment) = (0, false);
            }
            _ => {}
        }
        if code != ErrorCode::None {
            debug!(member = number, ?what, ?code, "a group refuses");
        }
    }
}

impl Member {
    fn join(&mut self, joined: Joined) -> ErrorCode {
        if joined.error_code == ErrorCode::None {
            self.leads = joined.leader == joined.member_id;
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
        session_timeout: SESSION,
        rebalance_timeout: SESSION,
        protocol_type: "consumer".to_owned(),
        protocols: vec![("range".to_owned(), Bytes::new())],
        requires_known_member_id: false,
        supports_skipping_assignment: false,
        reason: None,
    })
}

fn offset(offset: i64, metadata: &MetadataImage) -> OffsetToCommit {
    OffsetToCommit {
        topic: TOPIC.to_owned(),
        topic_id: metadata.topics().get(TOPIC).map(|topic| topic.topic_id()).unwrap_or_default(),
        partition: 0,
        offset: Offset(offset),
        leader_epoch: LeaderEpoch::NONE,
        metadata: String::new(),
    }
}
