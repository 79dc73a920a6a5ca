//! A consumer that moves before the promotion. Like sarama, it commits the leader epoch that it has
//! fetched, and it must always get its own offset back.

use std::time::Duration;

use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{CommitOffsets, FetchOffsets, FetchedOffset, OffsetToCommit},
};
use tidelog_types::{ErrorCode, Offset};
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use super::copied_log::CopiedLog;
use crate::{
    node::Node,
    planted_bugs::{self, PlantedBug},
    violation::{Check, ensure},
};

/// The group, which never moves at the source.
pub const EARLY_GROUP: &str = "early";
const REQUEST_INTERVAL: Duration = Duration::from_millis(150);

type PendingResponse = Receiver<Result<GroupResponse, ErrorCode>>;

/// The consumer of one partition. Its requests go to the coordinator that FindCoordinator names.
#[derive(Default)]
pub struct EarlyConsumer {
    /// The highest offset that a coordinator has acknowledged.
    acknowledged: Option<Offset>,
    /// The highest offset that it has fetched.
    pub fetched: Option<Offset>,
    /// Each request with the offset that it commits, or else with the lowest that it may fetch.
    in_flight: Vec<(PendingResponse, Option<Offset>)>,
    next_request_at: Duration,
}

/// Returns the request for all stable offsets of a group.
pub fn fetch_offsets(group: &str) -> GroupRequest {
    GroupRequest::FetchOffsets(FetchOffsets {
        group_id: group.to_owned(),
        member_id: None,
        member_epoch: -1,
        partitions: None,
        require_stable: true,
    })
}

impl EarlyConsumer {
    pub fn step(&mut self, nodes: &[Node], log: &CopiedLog, now: Duration) {
        for (mut response, offset) in std::mem::take(&mut self.in_flight) {
            match response.try_recv() {
                Err(TryRecvError::Empty) => self.in_flight.push((response, offset)),
                Ok(Ok(GroupResponse::CommitOffsets(codes))) if codes == [ErrorCode::None] => {
                    self.acknowledged = self.acknowledged.max(offset);
                }
                Ok(Ok(GroupResponse::FetchOffsets(Ok(offsets)))) => {
                    let fetched = offsets.first();
                    let found = fetched.and_then(|it| it.offset);
                    ensure!(
                        Check::GroupRewound,
                        found >= offset,
                        "{log}: the group has {found:?} after {offset:?}"
                    );
                    self.fetched = self.fetched.max(found);
                    fetched.into_iter().for_each(|fetched| self.commit(nodes, log, fetched));
                }
                _ => {}
            }
        }
        if now >= self.next_request_at {
            self.next_request_at = now + REQUEST_INTERVAL;
            self.send(nodes, &fetch_offsets(EARLY_GROUP), self.acknowledged);
        }
    }

    fn commit(&mut self, nodes: &[Node], log: &CopiedLog, fetched: &FetchedOffset) {
        let offset = OffsetToCommit {
            topic: log.topic.as_str().into(),
            topic_id: log.id.topic_id,
            partition: log.id.partition,
            offset: planted_bugs::committed_offset(PlantedBug::EarlyCommitOverwritten, log.end),
            leader_epoch: fetched.leader_epoch,
            metadata: String::new(),
        };
        let commit = CommitOffsets {
            group_id: EARLY_GROUP.to_owned(),
            generation_id: -1,
            member_id: String::new(),
            group_instance_id: None,
            retention: None,
            unknown_group: ErrorCode::GroupIdNotFound,
            allows_member_epoch: true,
            offsets: vec![offset],
        };
        if fetched.offset < Some(log.end) {
            self.send(nodes, &GroupRequest::CommitOffsets(commit), Some(log.end));
        }
    }

    fn send(&mut self, nodes: &[Node], request: &GroupRequest, offset: Option<Offset>) {
        let running = nodes.iter().filter_map(|node| node.running.as_ref());
        let sent =
            running.filter_map(|it| it.broker.send_group_request(EARLY_GROUP, request.clone()));
        self.in_flight.extend(sent.map(|response| (response, offset)));
    }
}
