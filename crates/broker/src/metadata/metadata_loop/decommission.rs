//! The active controller's work after replicas have moved: it unregisters decommissioned brokers
//! and deletes the reassignment throttle.

use tracing::info;

use super::RunningLoop;

impl RunningLoop {
    /// Unregisters the decommissioned brokers that have neither a replica nor a vote.
    pub(super) fn finish_decommissions(&mut self) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let now = self.inputs.members.as_ref().expect("this node is not in cluster mode").now();
        let group = self.inputs.raft.group();
        let planned = active.decommissions.plan(&active.controller, &group.voters, now);
        for broker_id in &planned.response {
            info!(node_id = %broker_id,
                "removing a broker from the cluster: it has no replicas left and is not a voter"
            );
        }
        if !planned.records.is_empty() {
            self.propose(planned.records, Vec::new());
        }
    }

    /// Deletes `reassignment.throttled.rate` once no reassignment is left.
    pub(super) fn expire_reassignment_throttle(&mut self) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let now = self.inputs.members.as_ref().expect("this node is not in cluster mode").now();
        if let Some(record) = active.throttle_expiry.plan(&active.controller, now) {
            info!("deleting the reassignment throttle, because no reassignment is left");
            self.propose(vec![record], Vec::new());
        }
    }
}
