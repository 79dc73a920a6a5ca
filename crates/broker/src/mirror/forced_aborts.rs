//! Finds out how the source has ended the transactions that a forced promotion has aborted here.
//!
//! The abort markers take offsets below the cut-over offset, at which the source has other batches.
//! So equal end offsets can hide a commit, or records. Each leader finds those markers in its log.

use std::{collections::BTreeMap, ops::Range, sync::Arc, time::Duration};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Entry, LeaderEpoch, Offset, ProducerId, TopicIdPartition,
    mirror::CopyProgress,
    recorded_loss::{LossChange, LossKind, LossReport},
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tokio::time::{sleep, timeout};

use super::{
    Mirrors, RunningMirror,
    cut_over::OWN_ABORT,
    late_writes::loss_key,
    log_comparison::{Logs, unreadable},
    rounds::CYCLE_INTERVAL,
    snapshot::list,
    verify::Session,
};
use crate::partition::{Partition, replica_manager::Topic};

/// How long one partition is read at a time. A source may withhold its records without an error.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// One check of the promoted partitions that this node leads.
struct AbortCheck<'a> {
    mirrors: &'a Mirrors,
    mirror: &'a str,
    image: &'a MetadataImage,
    /// `None` until a partition needs it. A source that can't be reached is tried only once.
    session: Option<Result<Session, String>>,
}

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
    let mut changes = mirrors.node.mirrors_changed.subscribe();
    let mut known = BTreeMap::new();
    loop {
        match mirrors.check_forced_aborts(&running, &mut known).await {
            true => drop(changes.changed().await), // the replica manager has the sender
            false => sleep(CYCLE_INTERVAL).await,
        }
    }
}

impl Mirrors {
    /// Returns whether no partition needs another check.
    async fn check_forced_aborts(
        &self,
        running: &RunningMirror,
        known: &mut BTreeMap<TopicIdPartition, ForcedAborts>,
    ) -> bool {
        let image = self.node.image.load_full();
        let topics = Arc::clone(&self.node.replicas.topics());
        let mirror = running.name.as_str();
        let mut led = Vec::new();
        // Release 0.2.0 didn't record whether a promotion was forced.
        for (id, _) in image.mirrors().topics_of(mirror).filter(|it| it.1.promoted_ms.is_some()) {
            let Some(topic) = topics.with_id(id) else { continue };
            led.extend(topic.leaderships().map(|(partition, _)| (topic, partition)));
        }
        let mut check = AbortCheck { mirrors: self, mirror, image: &image, session: None };
        let mut failed = Vec::new();
        let mut is_finished = true;
        for (topic, own) in led {
            let id = own.id();
            let Some(cut_over) = image.mirrors().partition(id).cut_over else { continue };
            let read = match known.remove(&id) {
                Some(aborts) => Ok(aborts),
                None => ForcedAborts::read(own, cut_over.offset).await,
            };
            let result = match read {
                Ok(aborts) => check.decide(topic, own, known.entry(id).or_insert(aborts)).await,
                Err(error) => Err(error),
            };
            failed.extend(result.err().and_then(|error| to_progress(own, cut_over.offset, error)));
            is_finished &= known.get(&id).is_some_and(ForcedAborts::is_decided);
        }
        *lock(&running.unread_markers) = failed;
        is_finished
    }
}

impl AbortCheck<'_> {
    /// Reads the outcomes that are still unknown, and records a loss.
    async fn decide(
        &mut self,
        topic: &Topic,
        own: &Partition,
        aborts: &mut ForcedAborts,
    ) -> Result<(), String> {
        if aborts.is_decided() {
            return Ok(());
        }
        let id = own.id();
        let result = self.read_source(topic, own, aborts).await;
        if let Some(offsets) = aborts.lost.clone() {
            self.mirrors.node.losses.push(LossChange::Found(LossReport {
                key: loss_key(LossKind::CommitAborted, self.mirror, &topic.name, id),
                detail: format!("{}-{}: {}", topic.name, id.partition, describe(&offsets)),
                offsets: vec![offsets],
                count: 0,
            }));
        }
        result
    }

    async fn read_source(
        &mut self,
        topic: &Topic,
        own: &Partition,
        aborts: &mut ForcedAborts,
    ) -> Result<(), String> {
        let session = match self.session.take() {
            Some(session) => session,
            None => open(self.mirrors, self.image, self.mirror).await,
        };
        let (source, listing) = self.session.insert(session).as_mut().map_err(|it| it.clone())?;
        let source_id = self.image.mirrors().topic(topic.id).map(|it| it.source_id);
        let listed = listing.topics.get(&topic.name);
        if listed.is_none_or(|it| it.as_ref().is_ok_and(|it| Some(it.id) != source_id)) {
            return Ok(()); // the source has deleted the topic, so nothing is left to find
        }
        let mut logs = Logs::new(self.mirrors, self.image, (&mut **source, listing), (topic, own))?;
        let read = timeout(READ_TIMEOUT, logs.read_outcomes(aborts)).await;
        let read = read.unwrap_or_else(|_| Err("the source is too slow".to_owned()));
        read.inspect_err(|_| self.session = None)
    }
}

/// Lists the topics by name, so that a hidden one is an error.
async fn open(mirrors: &Mirrors, image: &MetadataImage, mirror: &str) -> Result<Session, String> {
    let mut names = Vec::new();
    for (id, _) in image.mirrors().topics_of(mirror) {
        names.extend(image.topics().get_by_id(id).map(|topic| topic.shared_name()));
    }
    let mut source = mirrors.sources.open(mirror);
    let listing = list(&mut *source, image, mirror, Some(names)).await?;
    Ok((source, listing))
}

/// Describes a failure for the controller, unless this leader is too new to have tried.
fn to_progress(own: &Partition, cut_over: Offset, error: String) -> Option<CopyProgress> {
    let offsets = own.offsets(LeaderEpoch::NONE).ok()?;
    (offsets.last_stable_offset >= cut_over).then(|| CopyProgress {
        id: own.id(),
        log_start_offset: offsets.log_start_offset,
        last_stable_offset: cut_over,
        log_end_offset: cut_over,
        open_transactions: 0,
        source_end_offset: None,
        confirmed_epoch: LeaderEpoch::NONE,
        caught_up_ms: 0,
        error: Some(error),
    })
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
        let mut next = cut_over;
        let mut undecided = BTreeMap::new();
        if own.offsets(LeaderEpoch::NONE).map_err(unreadable)?.last_stable_offset < cut_over {
            return Err(format!("this cluster's log ends below its cut-over offset {cut_over}"));
        }
        while next > own.log_start_offset() {
            let offset = next.plus(-1);
            let mut disk_reads = usize::MAX;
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
