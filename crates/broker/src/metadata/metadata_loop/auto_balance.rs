//! The active controller's automatic moves: it collects the brokers' disk usage, plans on another
//! thread, and starts the reassignments.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_metadata::{AutoBalanceSettings, DiskUsage, MovePlan, PlanningJob};
use tidelog_peers::{Request, Response};
use tracing::{debug, info};

use super::RunningLoop;
use crate::{
    common::spawn_blocking::spawn_blocking,
    config::dynamic_config,
    lifecycle::{BrokerRequest, Cluster},
};

/// How long a plan waits for one broker's disk usage.
const DISK_USAGE_TIMEOUT: Duration = Duration::from_secs(2);

impl RunningLoop {
    /// Runs a round of the automatic balancer, if one is due.
    pub(super) fn move_replicas(&mut self) {
        let active = self.active.as_mut().expect("this node is not the active controller");
        let members = self.inputs.members.as_ref().expect("this node is not in cluster mode");
        let now = members.now();
        if !active.auto_balancer.is_due(now) {
            return;
        }
        let effective = dynamic_config::effective(&self.inputs.settings, &self.image, members.me);
        let settings = AutoBalanceSettings {
            is_enabled: effective.broker.auto_balance_enable,
            rebuild_delay: Duration::from_millis(effective.broker.auto_balance_rebuild_delay_ms),
        };
        let planned =
            active.auto_balancer.run_round(&active.controller, self.image.index(), settings, now);
        if let Some(job) = planned.response {
            members.cluster.runtime.spawn(plan(Arc::clone(&members.cluster), active.term, job));
        }
        if !planned.records.is_empty() {
            info!(partitions = planned.records.len(), "starting automatic reassignments");
            self.propose(planned.records, Vec::new());
        }
    }

    /// Queues the moves of a plan whose job began in `term`.
    pub(super) fn on_moves_planned(&mut self, term: u64, plan: MovePlan) {
        let Some(active) = self.active.as_mut().filter(|it| it.term == term) else { return };
        let skipped = active.auto_balancer.on_plan(plan);
        if let Some(first) = skipped.first() {
            info!(
                partitions = skipped.len(),
                topic = first.topic, partition = first.partition, reason = %first.reason,
                "replicas can't move off a broker that is decommissioned or gone"
            );
        }
    }
}

async fn plan(cluster: Arc<Cluster>, term: u64, job: PlanningJob) {
    let mut usage = BTreeMap::new();
    for broker_id in job.brokers() {
        let deadline = Instant::now() + DISK_USAGE_TIMEOUT;
        match cluster.peers.send(broker_id, Request::DiskUsage, deadline).await {
            Ok(Response::DiskUsage { free_bytes, replica_bytes }) => {
                usage.insert(broker_id, DiskUsage { free_bytes, replica_bytes });
            }
            other => debug!(node_id = %broker_id, ?other, "a broker did not report its disk usage"),
        }
    }
    // The job fails only if the node is stopping.
    if let Ok(plan) = spawn_blocking(move || job.run(&usage)).await {
        cluster.send(BrokerRequest::MovesPlanned { term, plan: Box::new(plan) }).await;
    }
}
