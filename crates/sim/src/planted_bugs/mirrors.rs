//! The planted bugs of mirrors.

use tidelog_broker::partition::{
    Partition,
    purgatory::{ProduceWait, ProduceWaiter},
};
use tidelog_peers::Response;
use tidelog_protocol::batch_validation;
use tidelog_types::{
    LeaderEpoch, Offset,
    mirror::{CutOver, MirrorPhase, PartitionMirror},
    replication_messages::{FetchOutcome, FetchedPartition},
};

use super::{ENABLED, PlantedBug, is_enabled};
use crate::{libc_overrides, logging, node::Running};

/// How long a leader accepts the source's batches under [`PlantedBug::LateFetchAppended`].
const LATE_FETCH_MS: i64 = 300;

/// Makes a follower discard its log if the leader's uncommitted batches lack records, under
/// [`PlantedBug::SourceGapTakenForTombstone`]. Only a mirror appends such batches.
pub(super) fn tamper_response(response: &mut Response) {
    let Response::Fetched(fetched) = response else { return };
    for FetchedPartition { outcome, .. } in fetched {
        if is_enabled(PlantedBug::SourceGapTakenForTombstone)
            && let FetchOutcome::Records { high_watermark, batches, .. } = outcome
            && *high_watermark > Offset::ZERO
            && batches.iter().cloned().flat_map(batch_validation::split).any(|entry| {
                let batch = entry.batch_header();
                batch.base_offset >= *high_watermark
                    && batch.records_count <= batch.last_offset_delta
            })
        {
            *outcome = FetchOutcome::DISCARD_LOG;
        }
    }
}

/// Gives a node's mirrored partitions the wrong phase, if a planted bug does.
pub fn tamper_phases(running: &Running) {
    use PlantedBug::{CopiedTransactionAborted, LateFetchAppended};
    let Some(bug @ (CopiedTransactionAborted | LateFetchAppended)) = ENABLED.get() else { return };
    let (image, topics) = (running.broker.published(), running.broker.replicas().topics());
    for partition in topics.iter().flat_map(|topic| topic.local_partitions()) {
        let Some(mirror) = image.mirrors().phase(partition.id()) else { continue };
        let promoted_ms =
            image.mirrors().topic(partition.id().topic_id).and_then(|it| it.promoted_ms);
        let now_ms = libc_overrides::date_ms(logging::now());
        partition.set_mirror(mirror);
        match (bug, promoted_ms) {
            (CopiedTransactionAborted, None) => abort_as_hanging(running, partition, mirror),
            (LateFetchAppended, Some(ms)) if (ms..ms + LATE_FETCH_MS).contains(&now_ms) => {
                partition.set_mirror(PartitionMirror { phase: MirrorPhase::Copying, ..mirror });
            }
            _ => {}
        }
    }
}

/// Aborts a leader's open transaction, as it does if no coordinator here has it.
fn abort_as_hanging(running: &Running, partition: &Partition, mirror: PartitionMirror) {
    let (Some(open), Ok(view), Ok(Some(mut reservation))) = (
        partition.open_transactions().pop(),
        partition.offsets(LeaderEpoch::NONE),
        running.wal.wal().try_reserve(1 << 10),
    ) else {
        return;
    };
    let cut_over = CutOver { offset: Offset::ZERO, leader_epoch: view.leader_epoch };
    partition.set_mirror(PartitionMirror { phase: MirrorPhase::Promoted(cut_over), ..mirror });
    let waiter = ProduceWaiter { wait: ProduceWait::new(1), slot: 0 };
    let _ = partition.abort_hanging(open, view.leader_epoch, waiter, &mut reservation);
    partition.set_mirror(mirror);
}
