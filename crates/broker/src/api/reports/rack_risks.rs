//! Finds, for the metrics, whether the loss of one rack would stop a partition or the voters.

use std::sync::Mutex;

use tidelog_base::lock;
use tidelog_protocol::extensions::problem_kinds::ProblemKind;

use crate::api::broker::Broker;

/// The latest check of the partitions. It reads all of them, so only new metadata repeats it.
#[derive(Debug, Default)]
pub(crate) struct RackRiskCache(Mutex<Option<PartitionCheck>>);

#[derive(Debug, Clone, Copy)]
struct PartitionCheck {
    metadata_index: u64,
    has_risk: bool,
}

impl Broker {
    /// Returns the kinds of risk that the cluster has. `tidelog status` finds the details itself.
    pub(super) fn rack_risks(&self) -> Vec<ProblemKind> {
        let image = self.image.load_full();
        let cached = *lock(&self.rack_risk_cache.0);
        let check = match cached {
            Some(check) if check.metadata_index == image.index() => check,
            _ => PartitionCheck { metadata_index: image.index(), has_risk: image.has_rack_risk() },
        };
        *lock(&self.rack_risk_cache.0) = Some(check);

        let mut kinds = Vec::new();
        if check.has_risk {
            kinds.push(ProblemKind::ReplicasInOneRack);
        }
        // With fewer racks nothing can end the risk, so it must not raise an alert.
        let racks = image.racks();
        if racks.are_enough() && racks.quorum_risk(self.voter_ids(&image).into_iter()).is_some() {
            kinds.push(ProblemKind::VotersInOneRack);
        }
        kinds
    }
}
