//! Logs committed leader changes: which partition, from which broker to which, and why.

use std::collections::BTreeMap;

use tidelog_metadata::LeaderChange;
use tidelog_types::BrokerId;
use tracing::{debug, info};

/// The maximum number of leader changes per plan that get their own INFO line.
const LINES_MAX: usize = 50;

/// Logs the leader changes of one plan. Those beyond [`LINES_MAX`] are counted by old leader and
/// reason, and named at DEBUG.
pub(super) fn log_elections(changes: &[LeaderChange]) {
    let id = |leader: Option<BrokerId>| leader.map_or(-1, |leader| leader.0);
    let mut unnamed = BTreeMap::new();
    for (number, change) in changes.iter().enumerate() {
        let LeaderChange { partition, from, to, leader_epoch, reason } = change;
        let (from, to, leader_epoch, reason) =
            (id(*from), id(*to), leader_epoch.0, reason.to_string());
        if number < LINES_MAX {
            info!(%partition, from, to, leader_epoch, reason, "partition leader changed");
        } else {
            debug!(%partition, from, to, leader_epoch, reason, "partition leader changed");
            *unnamed.entry((from, reason)).or_insert(0_usize) += 1;
        }
    }
    for ((from, reason), partitions) in unnamed {
        info!(
            partitions,
            from,
            reason,
            "more partition leaders changed than are listed above; the rest are logged at DEBUG \
             level"
        );
    }
}
