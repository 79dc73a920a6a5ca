//! The active controller ends the day for which `retention.ms` spares the records of a restore or
//! of a forced promotion. This needs no remote store.

use std::time::Duration;

use tidelog_metadata::ControllerResult;
use tokio::time::timeout;
use tracing::info;

use crate::node_context::NodeContext;

const CHECK_INTERVAL: Duration = Duration::from_mins(1);
const PLAN_TOPICS_MAX: usize = 1000;

/// Never returns. It runs no timer while no records are spared.
pub(crate) async fn run(node: NodeContext) {
    let mut changes = node.backups_changed.subscribe();
    loop {
        if node.image.load().backup().spared().next().is_none() {
            let _ = changes.changed().await; // `node` has the sender
            continue;
        }
        let _ = timeout(CHECK_INTERVAL, changes.changed()).await;
        if node.cluster.as_ref().is_none_or(|cluster| cluster.is_active_controller()) {
            end_due(&node).await;
        }
    }
}

async fn end_due(node: &NodeContext) {
    let now_ms = node.clock.expiry_ms();
    let mut due = Vec::new();
    for (topic_id, until_ms) in node.image.load().backup().spared() {
        if until_ms <= now_ms {
            due.push(topic_id);
        }
    }
    for due in due.chunks(PLAN_TOPICS_MAX) {
        let due = due.to_vec();
        let planned = node.controller.plan(1, move |controller| {
            let backup = controller.image().backup();
            let records = Vec::from_iter(due.iter().filter_map(|id| backup.end_sparing(*id)));
            ControllerResult { response: records.len(), records }
        });
        if let Ok(Ok(topics)) = planned.await {
            info!(topics, "retention applies to the restored or promoted topics again");
        }
    }
}
