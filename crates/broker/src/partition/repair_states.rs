//! The state of this node's range repairs, for the heartbeat, the fetchers and `tidelog status`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_replica::{OtherCopies, RepairDeadline};
use tidelog_types::{TopicIdPartition, replication_messages::DamagedReplica};
use tidelog_wal::LogDamage;

use super::{Partition, damaged_partition_report::NAMED_MAX, replica_manager::ReplicaManager};

/// The partitions whose repair has not ended.
#[derive(Default)]
pub(crate) struct RepairStates(Mutex<BTreeMap<TopicIdPartition, RepairState>>);

pub(crate) struct RepairState {
    pub deadline: RepairDeadline,
    pub last_failure: Option<FailedRepair>,
}

/// What an attempt has found that repaired nothing.
#[derive(Debug, Clone)]
pub(crate) struct FailedRepair {
    /// The damage that the attempt knew of.
    pub damage: LogDamage,
    pub copies: OtherCopies,
    /// Why a segment was not rewritten, although another replica sent batches.
    pub obstacle: Option<String>,
}

impl RepairStates {
    /// Returns whether a range repair is expected to end a partition's damage soon. Until then, the
    /// replica keeps its roles and its log.
    pub fn is_expected(&self, partition: &Partition) -> bool {
        let log = partition.log();
        let now = partition.shared.clock.elapsed();
        let Some(LogDamage { is_suspect, ranges }) = log.damage() else { return true };
        let is_compacted = ranges
            .first()
            .is_some_and(|it| it.start.max(log.log_start_offset()) < log.holes_below());
        !is_suspect && !is_compacted && !self.with(partition, |it| it.deadline.has_expired(now))
    }

    /// Accesses a damaged partition's state. The first access starts its deadline.
    pub fn with<T>(&self, partition: &Partition, access: impl FnOnce(&mut RepairState) -> T) -> T {
        let deadline = RepairDeadline::new(partition.shared.clock.elapsed());
        let new = RepairState { deadline, last_failure: None };
        access(lock(&self.0).entry(partition.id()).or_insert(new))
    }

    pub fn ids(&self) -> Vec<TopicIdPartition> {
        lock(&self.0).keys().copied().collect()
    }

    pub fn remove(&self, id: TopicIdPartition) {
        lock(&self.0).remove(&id);
    }

    /// Says who has a damaged partition's records, and returns whether they are known to be lost.
    fn describe(&self, partition: &Partition, image: &MetadataImage) -> Option<(String, bool)> {
        let damage = partition.log().damage()?;
        let remote_end = partition.shared.lock().remote_log().map(|remote| remote.end());
        let start =
            damage.ranges.first().map(|it| it.start.max(partition.log().log_start_offset()));
        let is_uploaded = !damage.is_suspect && start < remote_end;
        let is_alone = image.topics().partition(partition.id())?.replicas.len() == 1;
        let failure = lock(&self.0).get(&partition.id()).and_then(|it| it.last_failure.clone());
        let (copies, obstacle) = match failure.filter(|failure| failure.damage == damage) {
            _ if is_alone && !is_uploaded => (OtherCopies::NONE, None),
            Some(failure) => (failure.copies, failure.obstacle),
            None => return Some(("the repair is running".to_owned(), false)),
        };
        Some(match obstacle {
            Some(obstacle) => (format!("{copies}, but the repair fails: {obstacle}"), false),
            None if copies.are_lost() && is_uploaded => {
                ("only the remote store may have the records".to_owned(), false)
            }
            None => (copies.to_string(), copies.are_lost()),
        })
    }
}

impl ReplicaManager {
    /// Returns a local replica in any role, also if it serves no clients.
    pub(crate) fn local_replica(&self, id: TopicIdPartition) -> Option<Arc<Partition>> {
        self.topics().with_id(id.topic_id)?.log(id.partition).cloned()
    }

    /// Marks the replicas that the controller must not replace yet, and those that can't replicate
    /// until it does.
    pub(crate) fn mark_repairs(&self, mut damaged: Vec<DamagedReplica>) -> Vec<DamagedReplica> {
        for DamagedReplica { id, is_suspect, is_repairing } in &mut damaged {
            let Some(partition) = self.local_replica(*id) else { continue };
            *is_repairing = self.repairs.is_expected(&partition);
            *is_suspect |= partition.shared.lock().replica.cannot_truncate();
        }
        damaged
    }

    /// Returns a sentence on the other copies of each of the first damaged partitions, and whether
    /// all damaged records of this node are known to have none.
    pub(crate) fn describe_copies(&self, image: &MetadataImage) -> (String, bool) {
        let topics = self.topics();
        let mut found = Vec::new();
        for partition in topics.iter().flat_map(|topic| topic.local_partitions()) {
            if let Some((text, is_lost)) = self.repairs.describe(partition, image) {
                found.push((is_lost, format!(". {}: {text}", partition.log().name())));
            }
        }
        found.sort();
        let are_all_lost = found.first().is_some_and(|(is_lost, _)| *is_lost);
        (found.into_iter().take(NAMED_MAX).map(|(_, text)| text).collect(), are_all_lost)
    }
}
