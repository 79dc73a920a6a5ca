//! Transfers the controller role to a voter that can reach more brokers.

use std::time::Duration;

use tidelog_types::BrokerId;
use tracing::info;

use super::RunningLoop;

/// A voter that reaches more brokers than the controller, and since when.
#[derive(Debug, Clone, Copy)]
pub(super) struct BetterController {
    broker_id: BrokerId,
    since: Duration,
}

impl RunningLoop {
    /// Transfers Raft leadership once the same voter has been better for a whole silence timeout.
    /// Nodes detect a broker's failure at different times within that period.
    pub(super) fn hand_over_to_better_controller(&mut self) {
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let (cluster, group) = (controller.image().cluster(), self.inputs.raft.group());
        let brokers = cluster.brokers().filter_map(|it| Some((it.broker_id, it.raft_id?)));
        let (voters, raft_ids): (Vec<_>, Vec<_>) =
            brokers.filter(|(_, raft_id)| group.voters.contains(raft_id)).unzip();
        let better = controller.reachability().better_controller(members.me, &voters, cluster);
        let earlier = members.better_controller.take();
        // A voter that can't write couldn't take over, and each attempt drops proposals.
        let Some(broker_id) = better.filter(|id| !members.liveness.is_leaving(*id)) else { return };
        let now = members.now();
        let since = earlier.filter(|it| it.broker_id == broker_id).map_or(now, |it| it.since);
        if now - since < members.silence_max(&self.image) {
            members.better_controller = Some(BetterController { broker_id, since });
            return;
        }
        info!(
            to_node_id = %broker_id,
            "transferring controller leadership to a voter that reaches more brokers"
        );
        let index = voters
            .iter()
            .position(|id| *id == broker_id)
            .expect("the next controller must be a voter");
        self.inputs.raft.transfer_leadership(raft_ids[index]);
    }
}
