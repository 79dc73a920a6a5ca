//! The planted bugs of the rule for slow disks.

use std::time::Duration;

use tidelog_peers::{Heartbeat, Request};
use tidelog_types::BrokerId;

use super::{ENABLED, PlantedBug};

pub(super) fn tamper_request(request: &mut Request) {
    let Some(bug) = ENABLED.get() else { return };
    match (bug, request) {
        (PlantedBug::SlowSyncsNotReported, Request::Heartbeat(Heartbeat { disk, .. })) => {
            disk.iter_mut().for_each(|disk| disk.syncs = None);
        }
        // Node 1 is the controller in the scenarios of these two bugs.
        (PlantedBug::PeersSeemFast, Request::Heartbeat(it)) if it.broker_id != BrokerId(1) => {
            let syncs = it.disk.iter_mut().flat_map(|disk| &mut disk.syncs);
            syncs.for_each(|syncs| syncs.time = Duration::from_millis(1));
        }
        (PlantedBug::SlowReplicaNeverJoins, Request::AlterIsr { proposals, .. }) => {
            let pairs = proposals.iter_mut().filter(|proposal| proposal.isr.len() == 2);
            pairs.for_each(|proposal| proposal.isr.retain(|(id, _)| *id != BrokerId(1)));
        }
        (
            PlantedBug::SlowWritesNotFinished,
            Request::FinishWrites { epochs, is_disk_slow: true, .. },
        ) => {
            epochs.clear();
        }
        _ => {}
    }
}
