//! The active controller's handling of a broker whose disk is slow.

use tidelog_metadata::{ElectionReason, MetadataImage, SlowDisks};
use tidelog_peers::Heartbeat;
use tidelog_types::BrokerId;
use tracing::{info, warn};

use super::RunningLoop;
use crate::config::dynamic_config;

impl RunningLoop {
    /// Applies a heartbeat's report on its disk. Returns whether the sender is the slow broker.
    pub(super) fn on_disk_report(&mut self, heartbeat: &Heartbeat) -> bool {
        let members = self.inputs.members.as_mut().expect("this node is not in cluster mode");
        let (now, me, disks) = (members.now(), members.me, &mut members.slow_disks);
        let before = disks.slow_broker();
        let report = heartbeat.disk.unwrap_or_default();
        disks.on_report(heartbeat.broker_id, report, &active_brokers(&self.image), now);
        let settings = || dynamic_config::effective(&self.inputs.settings, &self.image, me);
        if disks.slow_broker().is_some() && !settings().broker.broker_slow_disk_removal_enable {
            *disks = SlowDisks::default();
        }
        let slow = disks.slow_broker();
        if let Some(node_id) = before.filter(|_| slow != before) {
            info!(%node_id, "a broker whose disk was slow may join the ISRs again");
        }
        if let Some(node_id) = slow.filter(|_| slow != before) {
            warn!(%node_id, "a broker's disk is slow: removing it from ISRs with enough replicas");
        }
        slow == Some(heartbeat.broker_id)
    }

    /// Moves work from a broker with a slow disk to brokers that report no disk problem.
    pub(super) fn replace_slow_broker(&mut self, heartbeat: &Heartbeat) {
        let slow = heartbeat.broker_id;
        if !self.are_successors_alive(slow) {
            return; // the next heartbeat tries again
        }
        let members = self.inputs.members.as_ref().expect("this node is not in cluster mode");
        let controller =
            &self.active.as_ref().expect("this node is not the active controller").controller;
        let mut healthy = active_brokers(&self.image);
        let must_leave = members.slow_disks.must_leave(slow, &healthy);
        healthy.retain(|id| !members.liveness.is_leaving(*id));
        let mut records = match heartbeat.is_disk_slow {
            true => controller.replace_slow_leader(slow, &healthy),
            false => Vec::new(),
        };
        if must_leave && records.is_empty() {
            healthy.retain(|id| members.slow_disks.can_replace(*id, slow, members.now()));
            records = controller.remove_slow_replicas(slow, &healthy);
        }
        if !records.is_empty() {
            self.propose_for(Some(ElectionReason::SlowDisk), records, Vec::new());
        }
    }
}

fn active_brokers(image: &MetadataImage) -> Vec<BrokerId> {
    image.cluster().brokers().filter(|it| it.is_active()).map(|it| it.broker_id).collect()
}
