//! The controller's side of AlterPartition: it gathers what it knows about a leader's followers.

use std::time::Duration;

use tidelog_metadata::{ControllerResult, ElectionReason, LeaderIsolation, MetadataImage};
use tidelog_peers::Answer;
use tidelog_types::{BrokerEpoch, BrokerId, ErrorCode, replication::IsrRequest};
use tokio::sync::oneshot;

use super::{Members, Reply, RunningLoop};

/// A broker replaces an isolated leader only if the controller heard from it within this time. A
/// leader reports a follower after a longer silence, so the broker was alive after it fell silent.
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
        reply: oneshot::Sender<Answer>,
    ) {
        let controller = &self.leading.as_ref().expect("only the controller plans").controller;
        let members = self.given.members.as_mut().expect("only a cluster has followers");
        let isolation = members.isolation(silent, &self.image);
        let ControllerResult { records, response } =
            controller.alter_isr(leader, broker_epoch, requests, &isolation);
        let mut results = response.iter().flatten().map(|answer| &answer.result);
        if !isolation.silent.is_empty() && results.any(|it| *it == Err(ErrorCode::NewLeaderElected))
        {
            members.isolated_at.insert(leader, members.now());
        }
        let answer = |answers, index| Answer::IsrAltered { answers, index };
        let reply = Reply::to_broker(response, reply, answer);
        self.propose_for(Some(ElectionReason::Isolated), records, vec![reply]);
    }
}

impl Members {
    fn isolation(&mut self, silent: Vec<BrokerId>, image: &MetadataImage) -> LeaderIsolation {
        let now = self.now();
        self.isolated_at.retain(|_, at| now.saturating_sub(*at) < ISOLATION_BACKOFF);
        let sessions = self.sessions.as_ref().expect("the controller has sessions");
        let is_responsive = |id: &BrokerId| {
            let heard_at = self.cluster.peers.heard_at(*id);
            let is_recent = heard_at.is_some_and(|at| at.elapsed() <= RESPONSIVE_WITHIN);
            *id == self.me || is_recent && sessions.is_in_touch(*id)
        };
        let brokers = image.cluster().alive().map(|broker| broker.broker_id);
        LeaderIsolation {
            silent,
            responsive: brokers.filter(is_responsive).collect(),
            recently_isolated: self.isolated_at.keys().copied().collect(),
        }
    }
}
