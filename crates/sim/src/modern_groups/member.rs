//! A member that heartbeats, takes its time to revoke partitions, and sometimes leaves or crashes.

use std::time::Duration;

use rand::{Rng as _, rngs::StdRng};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    modern_request::{
        GroupKind, JOIN_EPOCH, LEAVE_EPOCH, MemberHeartbeat, Partitions, STATIC_LEAVE_EPOCH,
    },
};
use tidelog_types::ErrorCode;
use tokio::sync::oneshot::{Receiver, error::TryRecvError};

use crate::{
    node::Node,
    planted_bugs::{self, PlantedBug},
    scenario_config::TOPIC,
    situation_coverage::{Situation, reach},
};

/// How long after a successful heartbeat no coordinator's clock can have ended the session.
const SURE_SESSION: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(600);

/// A member of the group that is named after its kind.
pub struct Member {
    kind: GroupKind,
    /// The first consumer is static.
    number: usize,
    pub id: String,
    epoch: i32,
    /// The partitions that the member reads, including those that it must revoke.
    pub owned: Partitions,
    assigned: Partitions,
    /// When the last successful heartbeat was sent.
    confirmed_at: Duration,
    in_flight: Option<(Duration, Receiver<Result<GroupResponse, ErrorCode>>)>,
    next_request_at: Duration,
}

impl Member {
    pub fn new(kind: GroupKind, number: usize) -> Member {
        Member {
            kind,
            number,
            id: format!("member-{number}"),
            epoch: JOIN_EPOCH,
            owned: Partitions::new(),
            assigned: Partitions::new(),
            confirmed_at: Duration::ZERO,
            in_flight: None,
            next_request_at: Duration::ZERO,
        }
    }

    pub fn is_surely_member(&self, now: Duration) -> bool {
        now < self.confirmed_at + SURE_SESSION
    }

    pub fn step(
        &mut self,
        coordinator: Option<&Node>,
        random: &mut StdRng,
        now: Duration,
        has_churn: bool,
    ) {
        if let Some((sent_at, mut receiver)) = self.in_flight.take() {
            match receiver.try_recv() {
                Err(TryRecvError::Empty) if now < sent_at + REQUEST_TIMEOUT => {
                    self.in_flight = Some((sent_at, receiver));
                }
                // Some responses are lost.
                Ok(Ok(response)) if random.random_bool(0.95) => self.apply(response, sent_at),
                _ => {}
            }
            return;
        }
        let Some(node) = coordinator.filter(|_| now >= self.next_request_at) else { return };
        let Some(running) = &node.running else { return };
        node.clock.install(now);
        if self.owned != self.assigned && random.random_bool(0.4) {
            self.owned.clone_from(&self.assigned);
            reach(Situation::PartitionRevoked);
        }
        let mut heartbeat = self.heartbeat();
        let restarts = has_churn && random.random_bool(0.04);
        // Half of the restarts are crashes, without a leave.
        if restarts && random.random() {
            let is_static = heartbeat.instance_id.is_some();
            heartbeat.member_epoch = if is_static { STATIC_LEAVE_EPOCH } else { LEAVE_EPOCH };
        }
        let request = GroupRequest::MemberHeartbeat(self.kind, Box::new(heartbeat));
        let sent = running.broker.send_group_request(self.kind.name(), request);
        self.in_flight = sent.map(|receiver| (now, receiver));
        if restarts {
            let id = format!("member-{}-{}", self.number, now.as_millis());
            *self = Member { id, ..Member::new(self.kind, self.number) };
        }
        let pause_max_ms = if restarts { 600 } else { 200 };
        self.next_request_at = now + Duration::from_millis(random.random_range(20..pause_max_ms));
    }

    fn heartbeat(&self) -> MemberHeartbeat {
        let is_consumer = self.kind == GroupKind::Consumer;
        let is_hidden = planted_bugs::is_enabled(PlantedBug::RevocationNotAwaited);
        MemberHeartbeat {
            group_id: self.kind.name().to_owned(),
            member_id: self.id.clone(),
            member_epoch: self.epoch,
            instance_id: (is_consumer && self.number == 0).then(|| "static".to_owned()),
            rebalance_timeout_ms: is_consumer.then_some(60_000),
            topics: Some(vec![TOPIC.to_owned()]),
            // This assignor moves partitions at most joins, even if there is only one.
            assignor: (is_consumer && self.number == 0).then(|| "range".to_owned()),
            owned: is_consumer
                .then(|| if is_hidden { &self.assigned } else { &self.owned }.clone()),
            ..MemberHeartbeat::default()
        }
    }

    fn apply(&mut self, response: GroupResponse, sent_at: Duration) {
        use ErrorCode::{
            FencedInstanceId, FencedMemberEpoch, UnknownMemberId, UnreleasedInstanceId,
        };
        let GroupResponse::MemberHeartbeat(result) = response else {
            panic!("unexpected heartbeat response {response:?}")
        };
        match result.map_err(|error| error.code) {
            Ok(result) => {
                (self.epoch, self.confirmed_at) = (result.member_epoch, sent_at);
                self.assigned = result
                    .assignment
                    .expect("the response to a full heartbeat must have an assignment");
                self.owned.extend(&self.assigned);
            }
            Err(FencedMemberEpoch | UnknownMemberId | UnreleasedInstanceId | FencedInstanceId) => {
                self.epoch = JOIN_EPOCH;
                self.owned.clear();
                self.assigned.clear();
            }
            Err(code) => panic!("a heartbeat failed with {code:?}"),
        }
    }
}
