//! Reads, starts, cancels and throttles reassignments.

pub mod configs;
pub mod progress;
pub mod requests;
pub mod snapshot;
#[cfg(any(test, feature = "test-fixtures"))]
pub mod test_snapshot;
pub mod throttle_settings;

use serde::Serialize;
use tidelog_client::Cluster;
use tidelog_types::BrokerId;

use self::{
    progress::{Copied, first_obstacle, obstacle},
    snapshot::Snapshot,
};
use crate::command_error::Failure;

/// The running moves and removals.
#[derive(Debug, Serialize)]
pub struct Moves {
    pub moves: Vec<MoveRow>,
    pub removals: Vec<Removal>,
    /// Why the removals don't advance, if no partition is moving.
    pub removal_obstacle: Option<String>,
    pub throttle_bytes_per_second: Option<u64>,
}

/// One partition's move.
#[derive(Debug, Serialize)]
pub struct MoveRow {
    pub topic: String,
    pub partition: i32,
    pub from: Vec<i32>,
    pub to: Vec<i32>,
    #[serde(flatten)]
    pub copied: Copied,
    /// What keeps it from finishing, other than the time to copy.
    pub waits_for: Option<String>,
}

/// A node that the controller is removing.
#[derive(Debug, Serialize)]
pub struct Removal {
    pub node: i32,
    pub replicas_left: usize,
}

/// Describes the running moves, and changes nothing.
pub(crate) async fn describe(cluster: &mut Cluster) -> Result<Moves, Failure> {
    let snapshot = Snapshot::read(cluster).await?;
    let rate =
        if snapshot.is_idle() { None } else { throttle_settings::rate(cluster, &snapshot).await? };
    Ok(Moves::of(&snapshot, rate))
}

impl Moves {
    pub fn of(snapshot: &Snapshot, rate: Option<u64>) -> Moves {
        let moves = snapshot.running.iter().map(|(key, running)| MoveRow {
            topic: key.0.clone(),
            partition: key.1,
            from: node_ids(&running.original_replicas()),
            to: node_ids(&running.target_replicas()),
            copied: Copied::of(snapshot, key),
            waits_for: obstacle(snapshot, key),
        });
        let removal = |node: BrokerId| Removal {
            node: node.0,
            replicas_left: snapshot.partitions_on(node).len(),
        };
        Moves {
            moves: moves.collect(),
            removals: snapshot.draining().into_iter().map(removal).collect(),
            removal_obstacle: match snapshot.running.is_empty() {
                true => first_obstacle(snapshot, &snapshot.all_pending()),
                false => None,
            },
            throttle_bytes_per_second: rate,
        }
    }
}

pub fn node_ids(ids: &[BrokerId]) -> Vec<i32> {
    ids.iter().map(|id| id.0).collect()
}
