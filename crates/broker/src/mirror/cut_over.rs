//! Finishes the promotion of the partitions that this node leads. [`PromotingLog`] decides each
//! step, and this file performs it.

use std::{sync::Arc, time::Duration};

use tidelog_base::Backoff;
use tidelog_mirror::cut_over::{
    CutOverStep, OWN_ABORT, OpenTransaction, PromotingLog, abort_oldest,
};
use tidelog_protocol::batch::builder::marker_batch;
use tidelog_types::{
    Entry, LeaderEpoch, Offset,
    mirror::{CopyEvent, CopyReport, MirrorPhase},
};
use tokio::time::timeout;
use tracing::warn;

use super::Mirrors;
use crate::partition::Partition;

const POLL_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(500));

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
    let open = partition.open_transactions().into_iter();
    let open = open
        .map(|open| OpenTransaction { producer: open.producer, first_offset: open.first_offset });
    let mut entries = Vec::new();
    for marker in abort_oldest(open.collect(), count, from) {
        let mut entry = marker_batch(marker.producer, OWN_ABORT, now_ms);
        entry.assign_offset_and_epoch(marker.offset, LeaderEpoch::NONE);
        entries.push(entry);
    }
    entries
}

impl Mirrors {
    fn promoting_partitions(&self) -> Vec<(Arc<Partition>, LeaderEpoch)> {
        let image = self.node.image.load();
        let topics = self.node.replicas.topics();
        let mut promoting = Vec::new();
        for topic in image.mirrors().promoting().filter_map(|id| topics.with_id(id)) {
            for (partition, leader_epoch) in topic.leaderships() {
                if image.mirrors().is_read_only(partition.id()) {
                    promoting.push((Arc::clone(partition), leader_epoch));
                }
            }
        }
        promoting
    }

    /// Performs one step. Returns the cut-over offset, or `None` if the call must be repeated.
    async fn end_log(&self, partition: &Partition, leader_epoch: LeaderEpoch) -> Option<Offset> {
        let log = partition.mirrored_log(leader_epoch, MirrorPhase::Promoting).ok()?;
        let log = PromotingLog {
            end_offset: log.end_offset,
            high_watermark: partition.offsets(leader_epoch).ok()?.high_watermark,
            open_transactions: log.open_transactions,
        };
        let count = match log.next_step() {
            CutOverStep::Report(cut_over) => return Some(cut_over),
            CutOverStep::AwaitReplication => return None,
            CutOverStep::AbortTransactions(count) => count,
        };
        let markers = abort_markers(partition, log.end_offset, count, self.node.clock.wall_ms());
        let transactions = markers.len();
        let mut reservation = self.reserve(&markers).await.ok()?;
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
