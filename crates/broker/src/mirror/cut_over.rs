//! The second step of a promotion: each leader aborts its open transactions, waits until its log
//! is committed, and reports the end. The partition is writable once the controller has stored it.

use std::{sync::Arc, time::Duration};

use tidelog_base::Backoff;
use tidelog_protocol::batch::builder::marker_batch;
use tidelog_types::{
    Entry, LeaderEpoch, Offset,
    mirror::{CopyEvent, CopyReport, MirrorPhase},
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tokio::time::timeout;
use tracing::warn;

use super::Mirrors;
use crate::partition::Partition;

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));
/// The most transactions that one append aborts.
const ABORTS_MAX: usize = 1000;
/// The marker with which a mirror aborts a transaction. No coordinator has that epoch.
pub(super) const OWN_ABORT: EndTxnMarker =
    EndTxnMarker { result: TransactionResult::Abort, coordinator_epoch: LeaderEpoch::NONE };

/// Finishes the promotion of the partitions that this node leads. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>) {
    let mut changes = mirrors.node.mirrors_changed.subscribe();
    let mut backoff = POLL_BACKOFF;
    loop {
        let promoting = mirrors.promoting_partitions();
        if promoting.is_empty() {
            backoff.reset();
            let _ = changes.changed().await; // the replica manager has the sender
            continue;
        }
        let mut reports = Vec::new();
        for (partition, leader_epoch) in promoting {
            if let Some(end) = mirrors.end_log(&partition, leader_epoch).await {
                let event = CopyEvent::Ended(end);
                reports.push(CopyReport { id: partition.id(), leader_epoch, event });
            }
        }
        mirrors.report(&reports).await;
        let _ = timeout(backoff.delay(), changes.changed()).await;
    }
}

/// Builds the markers that abort `count` of a partition's open transactions, from this offset on.
pub(super) fn abort_markers(
    partition: &Partition,
    from: Offset,
    count: usize,
    now_ms: i64,
) -> Vec<Entry> {
    let mut open = partition.open_transactions();
    open.sort_by_key(|open| open.first_offset);
    let markers = open.into_iter().take(count).zip(from.0..).map(|(open, offset)| {
        let mut entry = marker_batch(open.producer, OWN_ABORT, now_ms);
        entry.assign_offset_and_epoch(Offset(offset), LeaderEpoch::NONE);
        entry
    });
    markers.collect()
}

impl Mirrors {
    fn promoting_partitions(&self) -> Vec<(Arc<Partition>, LeaderEpoch)> {
        let (image, topics) = (self.node.image.load(), self.node.replicas.topics());
        let promoting = image.mirrors().promoting().filter_map(|id| topics.with_id(id));
        let led = promoting.flat_map(|topic| topic.leaderships());
        let waiting = led.filter(|(partition, _)| image.mirrors().is_read_only(partition.id()));
        waiting.map(|(partition, epoch)| (Arc::clone(partition), epoch)).collect()
    }

    /// Returns the cut-over offset, or `None` if the call must be repeated.
    async fn end_log(&self, partition: &Partition, leader_epoch: LeaderEpoch) -> Option<Offset> {
        let log = partition.mirrored_log(leader_epoch, MirrorPhase::Promoting).ok()?;
        if log.open_transactions == 0 {
            let high_watermark = partition.offsets(leader_epoch).ok()?.high_watermark;
            return (high_watermark == log.end_offset).then_some(high_watermark);
        }
        let now_ms = self.node.clock.wall_ms();
        let markers = abort_markers(partition, log.end_offset, ABORTS_MAX, now_ms);
        let (transactions, mut reservation) = (markers.len(), self.reserve(&markers).await.ok()?);
        let expected = (leader_epoch, MirrorPhase::Promoting, log.end_offset);
        partition.append_mirrored(expected, markers, &mut reservation).ok()?;
        warn!(
            partition = partition.log().name(),
            transactions,
            "promoting a mirrored partition has aborted the transactions that were \
                still open in it"
        );
        None
    }
}
