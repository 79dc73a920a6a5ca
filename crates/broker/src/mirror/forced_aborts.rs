//! Finds out how the source has ended the transactions that a forced promotion has aborted here.
//!
//! The abort markers take offsets below the cut-over offset, at which the source has other batches.
//! So equal end offsets can hide a commit, or records. Each leader finds those markers in its log.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use tidelog_types::{
    Entry, LeaderEpoch, Offset, ProducerId, TopicIdPartition,
    recorded_loss::{LossChange, LossKind, LossReport},
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tokio::time::sleep;
use tracing::debug;

use super::{
    Mirrors, RunningMirror,
    cut_over::OWN_ABORT,
    late_writes::loss_key,
    log_comparison::{Logs, unreadable},
    rounds::CYCLE_INTERVAL,
    snapshot::list,
};
use crate::partition::Partition;

/// One partition's aborts, and what the source has in their place.
#[derive(Debug)]
pub(super) struct ForcedAborts {
    /// The offsets of the markers. The copy ends where they begin.
    pub markers: Range<Offset>,
    /// The first offset of each transaction whose marker at the source is not read yet.
    undecided: BTreeMap<ProducerId, Offset>,
    /// The next offset to read at the source.
    next: Offset,
    /// The span of the committed records that only the source has.
    pub lost: Option<Range<Offset>>,
}

/// Records the lost commits of the partitions that this node leads. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let (mut changes, mut known) = (mirrors.node.mirrors_changed.subscribe(), BTreeMap::new());
    loop {
        match mirrors.check_forced_aborts(&running.name, &mut known).await {
            true => drop(changes.changed().await), // the replica manager has the sender
            false => sleep(CYCLE_INTERVAL).await,
        }
    }
}

impl Mirrors {
    /// Returns whether no partition needs another check.
    async fn check_forced_aborts(
        &self,
        mirror: &str,
        known: &mut BTreeMap<TopicIdPartition, ForcedAborts>,
    ) -> bool {
        let (image, topics) =
            (self.node.image.load_full(), Arc::clone(&self.node.replicas.topics()));
        let (mut led, mut session, mut is_finished) = (Vec::new(), None, true);
        // Release 0.2.0 didn't record whether a promotion was forced.
        for (id, _) in image.mirrors().topics_of(mirror).filter(|it| it.1.promoted_ms.is_some()) {
            let Some(topic) = topics.with_id(id) else { continue };
            led.extend(topic.leaderships().map(|(partition, _)| (topic, partition)));
        }
        for (topic, own) in led {
            let id = own.id();
            let Some(cut_over) = image.mirrors().partition(id).cut_over else { continue };
            let read = match known.remove(&id) {
                Some(aborts) => Ok(aborts),
                None => ForcedAborts::read(own, cut_over.offset).await,
            };
            let Ok(mut aborts) = read else {
                is_finished = false;
                continue;
            };
            if !aborts.is_decided() && session.is_none() {
                let mut source = self.sources.open(mirror);
                let listing = list(&mut *source, &image, mirror, None).await;
                // The controller reports a source that can't be read.
                session = Some(listing.ok().map(|listing| (source, listing)));
            }
            if let Some(Some((source, listing))) = session.as_mut().filter(|_| !aborts.is_decided())
            {
                let read = match Logs::new(self, &image, (&mut **source, listing), (topic, own)) {
                    Ok(mut logs) => logs.read_outcomes(&mut aborts).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = read {
                    debug!(partition = own.log().name(), error, "cannot read the source's markers");
                }
                if let Some(offsets) = aborts.lost.clone() {
                    self.node.losses.push(LossChange::Found(LossReport {
                        key: loss_key(LossKind::CommitAborted, mirror, &topic.name, id),
                        detail: format!("{}-{}: {}", topic.name, id.partition, describe(&offsets)),
                        offsets: vec![offsets],
                        count: 0,
                    }));
                }
            }
            is_finished &= aborts.is_decided();
            known.insert(id, aborts);
        }
        is_finished
    }
}

impl Logs<'_> {
    /// Reads the source's log until all transactions are decided, or up to its last stable offset.
    pub async fn read_outcomes(&mut self, aborts: &mut ForcedAborts) -> Result<(), String> {
        let [stable, end, start] = self.source_offsets().await?;
        aborts.on_source_start(start);
        while !aborts.is_decided() && aborts.next < stable {
            let page = self.read_source(aborts.next).await?;
            if page.batches.is_empty() {
                return Err(format!("the source sends no records from offset {}", aborts.next));
            }
            aborts.on_source_start(self.start);
            aborts.on_source_batches(&page.batches);
        }
        if stable >= end {
            aborts.undecided.clear(); // compaction removes a marker only after its records
        }
        Ok(())
    }
}

impl ForcedAborts {
    /// Finds the promotion's markers, which are the last batches below the cut-over offset.
    pub async fn read(own: &Partition, cut_over: Offset) -> Result<ForcedAborts, String> {
        let (mut next, mut undecided) = (cut_over, BTreeMap::new());
        if own.offsets(LeaderEpoch::NONE).map_err(unreadable)?.last_stable_offset < cut_over {
            return Err(format!("this cluster's log ends below its cut-over offset {cut_over}"));
        }
        while next > own.log_start_offset() {
            let (offset, mut disk_reads) = (next.plus(-1), usize::MAX);
            let mut range = own.stable_range(offset, next).map_err(unreadable)?;
            let read = own.read_batches(offset, &mut range, 1, &mut disk_reads).await;
            let marker = read.map_err(unreadable)?.into_iter().find(|it| {
                it.batch_header().base_offset == offset
                    && EndTxnMarker::in_batch(it) == Some(OWN_ABORT)
            });
            let Some(marker) = marker else { break };
            let aborted = range.aborts.iter().find(|it| it.marker_offset == offset);
            let first = aborted.map_or(Offset::ZERO, |it| it.first_offset);
            undecided.insert(marker.batch_header().producer_id, first);
            next = offset;
        }
        Ok(ForcedAborts { markers: next..cut_over, undecided, next, lost: None })
    }

    pub fn has_open_transaction(&self) -> bool {
        !self.undecided.is_empty()
    }

    fn is_decided(&self) -> bool {
        !self.has_open_transaction() && self.next >= self.markers.end
    }

    /// After a gap, a producer's next marker may be that of a later transaction.
    fn on_source_start(&mut self, start: Offset) {
        if start > self.next {
            self.undecided.clear();
            self.next = start;
        }
    }

    /// Takes the source's next batches, each with whether its records are committed.
    fn on_source_batches(&mut self, batches: &[(Entry, bool)]) {
        for (entry, is_committed) in batches {
            let batch = entry.batch_header();
            self.next = batch.next_offset();
            let lost = match EndTxnMarker::in_batch(entry) {
                Some(marker) => match self.undecided.remove(&batch.producer_id) {
                    Some(first) if marker.result == TransactionResult::Commit => {
                        first..self.markers.start
                    }
                    _ => continue,
                },
                None if *is_committed && batch.records_count > 0 => {
                    batch.base_offset..self.next.min(self.markers.end)
                }
                None => continue,
            };
            if !lost.is_empty() {
                let known = self.lost.take().unwrap_or(lost.clone());
                self.lost = Some(known.start.min(lost.start)..known.end.max(lost.end));
            }
        }
    }
}

pub(super) fn describe(lost: &Range<Offset>) -> String {
    format!(
        "the forced promotion has aborted the open transactions, and the source has committed \
         records among the offsets {} to {} that this cluster lacks",
        lost.start,
        lost.end.plus(-1)
    )
}
