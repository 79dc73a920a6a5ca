//! The controller's side of AlterPartition: plans ISR changes and detects isolated leaders.

use std::time::Duration;

use tidelog_metadata::{ControllerResult, ElectionReason, LeaderIsolation, MetadataImage};
use tidelog_peers::Response;
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode, replication_messages::IsrRequest};
use tokio::sync::oneshot;

use super::{Members, OnCommit, RunningLoop};

/// A broker may replace an isolated leader only if the controller had a message from it within this
/// time. A leader reports a follower only after a longer silence, so that broker was alive after it
/// stopped fetching.
const RESPONSIVE_WITHIN: Duration = Duration::from_millis(750);
/// How long a broker that was replaced as an isolated leader counts as recently isolated.
const ISOLATION_BACKOFF: Duration = Duration::from_secs(30);

impl RunningLoop {
    /// Plans the ISR changes that a leader requests. `silent` followers have stopped fetching.
    pub(super) fn alter_isr(
        &mut self,
        (leader, broker_epoch): (BrokerId, BrokerEpoch),
        requests: &[IsrRequest],
        silent: Vec<BrokerId>,
        reply: oneshot::Sender<Response>,
    ) {
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let isolation = members.isolation(silent, &self.image);
        let ControllerResult { records, response } =
            controller.alter_isr(leader, broker_epoch, requests, &isolation);
        let mut results = response.iter().flatten().map(|to_response| &to_response.result);
        if !isolation.silent.is_empty() && results.any(|it| *it == Err(ErrorCode::NewLeaderElected))
        {
            members.isolated_at.insert(leader, members.now());
        }
        let to_response = |answers, index| Response::IsrAltered { results: answers, index };
        let reply = OnCommit::to_broker(response, reply, to_response);
        self.propose_for(Some(ElectionReason::Isolated), records, vec![reply]);
    }
}

impl Members {
    fn isolation(&mut self, silent: Vec<BrokerId>, image: &MetadataImage) -> LeaderIsolation {
        let now = self.now();
        self.isolated_at.retain(|_, at| now.saturating_sub(*at) < ISOLATION_BACKOFF);
        let sessions = self.sessions.as_ref().expect("the active controller must track heartbeats");
        let is_responsive = |id: &BrokerId| {
            let heard_at = self.cluster.peers.last_received_at(*id);
            let is_recent = heard_at.is_some_and(|at| at.elapsed() <= RESPONSIVE_WITHIN);
            *id == self.me || is_recent && sessions.is_responsive(*id)
        };
        let brokers = image.cluster().alive().map(|broker| broker.broker_id);
        LeaderIsolation {
            silent,
            responsive: brokers.filter(is_responsive).collect(),
            recently_isolated: self.isolated_at.keys().copied().collect(),
        }
    }
}
