//! Reads, starts, cancels and throttles reassignments.

pub mod configs;
pub mod progress;
pub mod requests;
pub mod snapshot;
#[cfg(any(test, feature = "test-fixtures"))]
pub mod test_snapshot;
pub mod throttle_settings;

use serde_json::{Value, json};
use tidelog_client::Cluster;
use tidelog_types::BrokerId;

use self::{
    progress::{Copied, obstacle},
    snapshot::Snapshot,
};
use crate::command_error::Failure;

/// Describes the running moves, and changes nothing.
pub(crate) async fn describe(cluster: &mut Cluster) -> Result<Value, Failure> {
    let snapshot = Snapshot::read(cluster).await?;
    let rate =
        if snapshot.is_idle() { None } else { throttle_settings::rate(cluster, &snapshot).await? };
    Ok(to_json(&snapshot, rate))
}

pub fn to_json(snapshot: &Snapshot, rate: Option<u64>) -> Value {
    let ids = |ids: Vec<BrokerId>| ids.iter().map(|id| id.0).collect::<Vec<i32>>();
    let moves = snapshot.running.iter().map(|(key, running)| {
        let copied = Copied::of(snapshot, key);
        json!({
            "topic": key.0,
            "partition": key.1,
            "from": ids(running.original_replicas()),
            "to": ids(running.target_replicas()),
            "copied_bytes": copied.done_bytes,
            "total_bytes": copied.total_bytes,
            "waits_for": obstacle(snapshot, key),
        })
    });
    let removals = snapshot
        .draining()
        .into_iter()
        .map(|node| json!({ "node": node.0, "replicas_left": snapshot.partitions_on(node).len() }));
    json!({
        "moves": moves.collect::<Vec<_>>(),
        "removals": removals.collect::<Vec<_>>(),
        "throttle_bytes_per_second": rate,
    })
}
