//! The planted bugs of transactions.

use bytes::Bytes;
use tidelog_broker::{TxnOffsetCommit, partition::OffsetSnapshot};
use tidelog_coordinator::{GroupRequest, transaction::TransactionResponse};
use tidelog_peers::{Request, Response};
use tidelog_protocol::batch::validation;
use tidelog_replica::{PartitionSnapshot, StableRange};
use tidelog_types::{
    Entry, ErrorCode, LeaderEpoch, Offset, ProducerEpoch,
    replication_messages::{FetchOutcome, FetchedPartition},
    transaction_messages::{
        CoordinatorPosition, EndTxnMarker, ProducerIdAndEpoch, TransactionResult,
    },
};
use tidelog_wal::RecoveredPartition;

use super::{ENABLED, PlantedBug, is_enabled, memory};
use crate::{invariants::ClusterModel, scenario_config::COMPACTED};

/// Applies the enabled planted bug to a request between nodes.
pub(super) fn tamper_request(request: &mut Request) {
    if let Request::WriteMarkers(markers) = request
        && is_enabled(PlantedBug::CommittedAfterLoss)
    {
        let elected = markers.iter_mut().filter(|it| it.leader_epoch.0 >= LeaderEpoch::UNCLEAN_GAP);
        elected.for_each(|marker| marker.result = TransactionResult::Commit);
    }
    if let Request::WriteMarkers(markers) = request
        && is_enabled(PlantedBug::OppositeMarker)
    {
        markers[0].result = match markers[0].result {
            TransactionResult::Commit => TransactionResult::Abort,
            TransactionResult::Abort => TransactionResult::Commit,
        };
    }
}

/// Makes the late copy of a marker look newer than any verification, under
/// [`PlantedBug::LateMarkerAccepted`].
pub fn tamper_late_copy(mut request: Request) -> Request {
    if let Request::WriteMarkers(markers) = &mut request
        && is_enabled(PlantedBug::LateMarkerAccepted)
    {
        markers.iter_mut().for_each(|marker| marker.prepared_at.offset = Offset(i64::MAX));
    }
    request
}

/// Returns the response that a leader sends as soon as it gets markers, under
/// [`PlantedBug::MarkerAcknowledgedEarly`]. It still appends them.
pub fn early_marker_response(request: &Request) -> Option<Response> {
    let Request::WriteMarkers(markers) = request else { return None };
    is_enabled(PlantedBug::MarkerAcknowledgedEarly)
        .then(|| Response::MarkersWritten(vec![ErrorCode::None; markers.len()]))
}

/// Returns the response that a coordinator sends as soon as it gets an EndTxn for an ongoing
/// transaction, under [`PlantedBug::EndTxnAnsweredEarly`].
pub fn early_end_txn_response(
    producer: ProducerIdAndEpoch,
    model: &ClusterModel,
) -> Option<TransactionResponse> {
    (is_enabled(PlantedBug::EndTxnAnsweredEarly) && model.transactions.is_ongoing(producer))
        .then_some(TransactionResponse::Producer(Ok(producer)))
}

/// Resets the epoch that a new process gets, under [`PlantedBug::ProducerEpochReused`].
pub fn tamper_first_epoch(mut response: TransactionResponse) -> TransactionResponse {
    if let TransactionResponse::Producer(Ok(producer)) = &mut response
        && is_enabled(PlantedBug::ProducerEpochReused)
    {
        producer.epoch = ProducerEpoch(0);
    }
    response
}

/// Removes all offsets but the first, under [`PlantedBug::TransactionalOffsetsDropped`].
pub fn tamper_offset_commit(mut request: TxnOffsetCommit) -> TxnOffsetCommit {
    if is_enabled(PlantedBug::TransactionalOffsetsDropped) {
        request.commit.offsets.truncate(1);
    }
    request
}

/// Clears `require_stable`, under [`PlantedBug::PendingOffsetsIgnored`].
pub fn tamper_offset_fetch(mut request: GroupRequest) -> GroupRequest {
    if let GroupRequest::FetchOffsets(fetch) = &mut request
        && is_enabled(PlantedBug::PendingOffsetsIgnored)
    {
        fetch.require_stable = false;
    }
    request
}

/// Applies the enabled planted bug to a response from a peer.
pub(super) fn tamper_response(response: &mut Response) {
    match (ENABLED.get(), response) {
        (Some(PlantedBug::VerificationAlwaysAgrees), Response::Verified(verdicts)) => {
            let coordinator_epoch = LeaderEpoch(i32::MAX);
            for verdict in verdicts.iter_mut().filter(|verdict| verdict.is_err()) {
                *verdict = Ok(CoordinatorPosition { coordinator_epoch, offset: Offset::ZERO });
            }
        }
        (Some(PlantedBug::MarkersRetriedForEver), Response::MarkersWritten(codes)) => {
            codes.fill(ErrorCode::NotLeaderOrFollower);
        }
        (Some(PlantedBug::DeposedCoordinatorTrusted), Response::TransactionsFound(found)) => {
            found.fill(false);
        }
        (Some(PlantedBug::AbsentReplicaIgnored), Response::Fetched(fetched)) => {
            fetched.iter_mut().for_each(remove_missed_markers);
        }
        _ => {}
    }
}

/// Removes the commit markers that a follower has missed from a fetch response for the compacted
/// topic, as if the leader's cleaner hadn't waited for it. The last batch stays, as it does then.
fn remove_missed_markers(FetchedPartition { id, outcome, .. }: &mut FetchedPartition) {
    let FetchOutcome::Records { high_watermark, batches, .. } = outcome else { return };
    let metadata = memory().metadata.clone().unwrap_or_default();
    if metadata.topics().get(COMPACTED.name).is_none_or(|topic| topic.topic_id() != id.topic_id) {
        return;
    }
    let mut entries: Vec<Entry> = batches.drain(..).flat_map(validation::split).collect();
    let last = entries.pop();
    entries.retain(|entry| {
        entry.batch_header().base_offset >= *high_watermark
            || EndTxnMarker::in_batch(entry).is_none_or(|it| it.result == TransactionResult::Abort)
    });
    let encode = |entry: Entry| Bytes::from([&entry.header[..], &entry.records].concat());
    batches.extend(entries.into_iter().chain(last).map(encode));
}

/// Removes the open or the aborted transactions from a recovered snapshot, if a planted bug does.
pub(super) fn tamper_snapshot(partition: &mut RecoveredPartition) {
    let forget: fn(&mut PartitionSnapshot) = match ENABLED.get() {
        Some(PlantedBug::ForgottenTransactions) => |it| it.transactions.clear_open(),
        Some(PlantedBug::ForgottenAborts) => {
            |it| it.transactions.truncate_from_start(Offset(i64::MAX))
        }
        _ => return,
    };
    let Some(snapshot) = &mut partition.snapshot else { return };
    let mut decoded =
        PartitionSnapshot::decode(&snapshot.bytes).expect("the producer snapshot must decode");
    forget(&mut decoded);
    snapshot.bytes = decoded.encode();
}

/// Returns the offset up to which a `read_committed` consumer may read.
pub fn stable_end(view: &OffsetSnapshot, range: &StableRange) -> Offset {
    if is_enabled(PlantedBug::UnstableRecordsRead) { view.high_watermark } else { range.end_offset }
}
