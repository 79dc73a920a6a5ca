//! The planted bugs of mirrors.

use tidelog_broker::partition::{
    Partition,
    purgatory::{ProduceWait, ProduceWaiter},
};
use tidelog_peers::{Request, Response};
use tidelog_protocol::batch::validation;
use tidelog_types::{
    LeaderEpoch, Offset,
    mirror::{CopyEvent, CutOver, MirrorPhase, PartitionMirror, PeerMirrorRequest},
    replication_messages::{FetchOutcome, FetchedPartition},
};

use super::{ENABLED, PlantedBug, is_enabled};
use crate::{
    libc_overrides, logging,
    mirror::{GROUP, OUTPUT},
    node::Running,
};

/// How long a leader accepts the source's batches under [`PlantedBug::LateFetchAppended`].
const LATE_FETCH_MS: i64 = 300;
/// How far a group offset is raised under [`PlantedBug::OffsetAheadOfCopy`].
const UNCOPIED_RECORDS: i64 = 1000;

/// Removes the cut-over offsets from a report, under [`PlantedBug::CutOverNotReported`], or raises
/// a round's offsets, under [`PlantedBug::OffsetAheadOfCopy`].
pub(super) fn tamper_request(request: &mut Request) {
    let Request::Mirror(request) = request else { return };
    match (ENABLED.get(), request) {
        (Some(PlantedBug::CutOverNotReported), PeerMirrorRequest::Report(reports)) => {
            reports.retain(|report| !matches!(report.event, CopyEvent::Ended(_)));
        }
        (Some(PlantedBug::OffsetAheadOfCopy), PeerMirrorRequest::StoreOffsets(stored))
            if stored.group.group_id == GROUP && !stored.is_initial =>
        {
            for offset in &mut stored.group.offsets {
                offset.offset = offset.offset.plus(UNCOPIED_RECORDS);
            }
        }
        _ => {}
    }
}

/// Makes the source's output seem empty to a round, under [`PlantedBug::OutputNotAwaited`].
pub fn tamper_listed_offset(topic: &str, offset: Offset) -> Offset {
    if is_enabled(PlantedBug::OutputNotAwaited) && topic == OUTPUT { Offset::ZERO } else { offset }
}

/// Fetches from the start of the source's log, under [`PlantedBug::OldBatchTakenForTruncation`].
pub fn tamper_fetch_offset(offset: Offset) -> Offset {
    if is_enabled(PlantedBug::OldBatchTakenForTruncation) { Offset::ZERO } else { offset }
}

/// Makes a follower discard its log if the leader's uncommitted batches lack records, under
/// [`PlantedBug::SourceGapTakenForTombstone`]. Only a mirror appends such batches.
pub(super) fn tamper_response(response: &mut Response) {
    let Response::Fetched(fetched) = response else { return };
    for FetchedPartition { outcome, .. } in fetched {
        if is_enabled(PlantedBug::SourceGapTakenForTombstone)
            && let FetchOutcome::Records { high_watermark, batches, .. } = outcome
            && *high_watermark > Offset::ZERO
            && batches.iter().cloned().flat_map(validation::split).any(|entry| {
                let batch = entry.batch_header();
                batch.base_offset >= *high_watermark
                    && batch.records_count <= batch.last_offset_delta
            })
        {
            *outcome = FetchOutcome::DISCARD_LOG;
        }
    }
}

/// Gives a node's mirrored partitions the wrong phase or log start, if a planted bug does.
pub fn tamper_partitions(running: &Running) {
    use PlantedBug::{
        CopiedTransactionAborted, CopyDeletedEarly, CutOverNotApplied, LateFetchAppended,
    };
    let bugs = [CopiedTransactionAborted, CopyDeletedEarly, CutOverNotApplied, LateFetchAppended];
    let Some(bug) = ENABLED.get().filter(|bug| bugs.contains(bug)) else { return };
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
            (CutOverNotApplied, Some(_)) => {
                partition.set_mirror(PartitionMirror { phase: MirrorPhase::Promoting, ..mirror });
            }
            (CopyDeletedEarly, None) => {
                if let Ok(view) = partition.local_offsets(LeaderEpoch::NONE) {
                    partition.log().advance_log_start(view.high_watermark, Box::new(|| {}));
                }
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
