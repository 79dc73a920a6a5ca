//! The state of this node's range repairs, for the heartbeat, the fetchers and `tidelog status`.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_replica::{OtherCopies, RepairDeadline};
use tidelog_types::{BrokerId, TopicIdPartition, replication_messages::DamagedReplica};
use tidelog_wal::LogDamage;

use super::{Partition, damaged_partition_report::NAMED_MAX, replica_manager::ReplicaManager};

/// The most partitions that one suggested command names.
const COMMAND_PARTITIONS_MAX: usize = 20;

/// What the other replicas have of this node's damaged records.
pub(crate) struct CopiesOfDamage {
    /// A sentence on each of the first damaged partitions.
    pub sentences: String,
    /// The operands of `tidelog wal accept-loss`, if no other replica can supply some partition.
    pub accept_loss_operands: Option<Vec<String>>,
}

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
    fn describe(
        &self,
        me: BrokerId,
        partition: &Partition,
        image: &MetadataImage,
    ) -> Option<(String, bool)> {
        let damage = partition.log().damage()?;
        let remote_end = partition.shared.lock().remote_log().map(|remote| remote.end());
        let start =
            damage.ranges.first().map(|it| it.start.max(partition.log().log_start_offset()));
        let is_uploaded = !damage.is_suspect && start < remote_end;
        let state = image.topics().partition(partition.id())?;
        let is_alone = state.replicas.len() == 1;
        // Such a replica has every committed record, and the controller lets it take over.
        let has_other_complete = state.isr_and_elr().any(|id| id != me);
        let high_watermark = partition.shared.lock().replica.high_watermark();
        let is_uncommitted = !damage.is_suspect && start >= Some(high_watermark);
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
            None if copies.are_lost() && is_uncommitted && has_other_complete => {
                ("the records are not committed, and another replica takes over".to_owned(), false)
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

    /// Describes the other copies of this node's damaged records.
    pub(crate) fn describe_copies(&self, image: &MetadataImage) -> CopiesOfDamage {
        let topics = self.topics();
        let (mut found, mut lost, mut has_lost_single) = (Vec::new(), Vec::new(), false);
        for partition in topics.iter().flat_map(|topic| topic.local_partitions()) {
            let Some((text, is_lost)) = self.repairs.describe(self.me, partition, image) else {
                continue;
            };
            let name = partition.log().name();
            found.push((is_lost, format!(". {name}: {text}")));
            if is_lost {
                let state = image.topics().partition(partition.id());
                has_lost_single |= state.is_some_and(|state| state.replicas.len() == 1);
                lost.push(name);
            }
        }
        found.sort();
        lost.sort();
        let accept_loss_operands = if lost.is_empty() {
            None
        } else if lost.len() > COMMAND_PARTITIONS_MAX && has_lost_single {
            Some(Vec::new()) // without operands, the command takes all that have one replica
        } else {
            Some(lost.into_iter().take(COMMAND_PARTITIONS_MAX).collect())
        };
        let sentences = found.into_iter().take(NAMED_MAX).map(|(_, text)| text).collect();
        CopiesOfDamage { sentences, accept_loss_operands }
    }
}
