//! The committed log of one mirrored partition, and its comparison with the source's history.

use std::{collections::BTreeMap, fmt, ops::Range};

use tidelog_broker::partition::Partition;
use tidelog_metadata::image::mirrors::MirroredPartition;
use tidelog_types::{
    BatchHeader, Entry, LeaderEpoch, Offset, ProducerId, TopicIdPartition, Uuid,
    transaction_messages::{EndTxnMarker, TransactionResult},
};
use tracing::debug;

use super::{
    source_cluster::{KEYED, LATE, LogId},
    source_log::{SourceBatch, SourceLog, records},
};
use crate::{
    backups::contents::{LogContents, first_difference, latest_values},
    consumer::local_partition,
    invariants::{ClusterModel, headers_from},
    node::Node,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The checker's model of a mirrored partition.
#[derive(Default)]
pub struct CopiedLog {
    pub id: TopicIdPartition,
    pub topic: String,
    pub source: LogId,
    /// The batches below the high watermark, by base offset.
    committed: BTreeMap<Offset, CopiedBatch>,
    /// The base offsets of the batches of each open transaction.
    open: BTreeMap<ProducerId, Vec<Offset>>,
    pub end: Offset,
    /// The highest high watermark of any replica.
    pub high_watermark: Offset,
    /// The highest log start offset of any replica.
    start: Offset,
    /// The offset below which the log was deleted before the model could read it.
    unread_below: Offset,
    /// The history index of the last copied batch.
    last_copied: Option<usize>,
    was_unverified: bool,
    /// The log end at which each leader has learned of the promotion.
    final_ends: BTreeMap<LeaderEpoch, Offset>,
    /// For each process: its leader epoch and truncation count, and the end of what was compared.
    compared: BTreeMap<Uuid, ((LeaderEpoch, u64), Offset)>,
    /// The batch of a new producer, which has the id of one at the source.
    pub first_write: Option<Entry>,
    pub has_first_write: bool,
}

struct CopiedBatch {
    header: BatchHeader,
    /// The index in the source's history, unless the batch was written here.
    origin: Option<usize>,
    /// `None` for a batch without records, and for a marker.
    records: Option<Entry>,
    result: Option<TransactionResult>,
}

impl CopiedLog {
    pub fn new(id: TopicIdPartition, topic: &str, source: LogId) -> CopiedLog {
        CopiedLog { id, topic: topic.to_owned(), source, ..CopiedLog::default() }
    }

    /// Extends the model to the highest high watermark, and checks every replica against it.
    pub fn check(&mut self, nodes: &[Node], model: &ClusterModel, source: &mut SourceLog) {
        let (id, mirrors) = (self.id, model.metadata().mirrors());
        self.was_unverified |= mirrors.partition(id).unverified_below.is_some();
        let replica = |node| Some((node, local_partition(node, id)?));
        let replicas = Vec::from_iter(nodes.iter().filter_map(replica));
        for (node, partition) in &replicas {
            self.observe(node, partition, model, source);
        }
        source.copied_end = self.end;
        for (node, partition) in &replicas {
            self.check_replica(node, partition, model, source);
        }
    }

    /// Returns whether the copy has all that it can get from a source that no longer changes.
    ///
    /// # Errors
    /// Names what is missing, which may be a stop.
    pub fn has_settled(
        &self,
        source: &SourceLog,
        stored: MirroredPartition,
        is_recreated: bool,
    ) -> Result<(), String> {
        let has_diverged = self.last_copied.is_some_and(|index| source.history[index].is_lost);
        // An empty batch may stand in for offsets that the source has lost.
        let may_stop = has_diverged || (self.topic == KEYED && source.lost_below > Offset::ZERO);
        let is_settled = match stored.stop {
            Some(_) => is_recreated || may_stop,
            None => !is_recreated && self.end == source.end && !self.must_stop(source),
        };
        is_settled.then_some(()).ok_or_else(|| {
            let (end, SourceLog { start, end: source_end, .. }) = (self.end, source);
            format!(
                "{self} ends at {end} with {stored:?}, and the source has {start}..{source_end} \
                 (recreated: {is_recreated}, diverged: {has_diverged})"
            )
        })
    }

    /// Returns whether a transaction stays open because the source has removed its marker.
    pub fn has_missed_marker(&self, source: &SourceLog) -> bool {
        source.has_removed_uncopied && !self.open.is_empty()
    }

    /// Returns the result here of a batch in the source's history, if the batch was copied.
    pub fn result_of(&self, index: usize, source: &SourceLog) -> Option<TransactionResult> {
        let copied = self.committed.get(&source.history[index].header.base_offset)?;
        copied.result.filter(|_| copied.origin == Some(index))
    }

    /// Returns whether the source has deleted this batch, or a later one, before it was copied.
    pub fn may_lack(&self, batch: &SourceBatch, source: &SourceLog) -> bool {
        batch.header.base_offset < source.skipped_below.max(self.unread_below)
    }

    /// Checks that a copied group offset skips only records that are committed here, or that the
    /// source has deleted.
    pub fn check_group_offset(&self, offset: Offset, source: &SourceLog) {
        ensure!(
            Check::CopiedOffsets,
            offset <= self.high_watermark.max(source.start),
            "{self}: the group gets offset {offset}, and the copy is committed up to {}",
            self.high_watermark
        );
    }

    /// Checks that a consumer gets here what it would have got at the source.
    pub fn check_planned_promotion(&self, source: &SourceLog, cut_over: Offset) {
        let (end, check) = (source.end, Check::PlannedPromotion);
        ensure!(check, cut_over == end, "{self} is cut over at {cut_over}, not at {end}");
        let kept = source.history.iter().enumerate().filter(|(_, batch)| {
            !batch.is_lost && batch.result.is_some() && batch.header.next_offset() > source.start
        });
        if self.topic == KEYED {
            let theirs = kept.filter_map(|(_, it)| Some((it.versions[0].clone(), it.result?)));
            let mut theirs = latest_values(&Vec::from_iter(theirs));
            let mut ours = latest_values(&self.contents(cut_over).batches);
            // The source may have compacted a key's earlier values before it lost the last one.
            let lost = source.history.iter().filter(|batch| batch.is_lost);
            for (key, _) in lost.flat_map(|batch| records(&batch.versions[0])) {
                if ours.get(&key) < theirs.get(&key) {
                    ours.remove(&key);
                    theirs.remove(&key);
                }
            }
            let difference = first_difference(&ours, &theirs);
            ensure!(check, difference.is_none(), "{self} and the source: {difference:?}");
            return;
        }
        for (index, SourceBatch { header, result, .. }) in kept {
            let found = self.result_of(index, source);
            let is_same = found == *result || header.next_offset() <= self.unread_below;
            ensure!(check, is_same, "{self} has {found:?}, not {result:?}, for {header:?}");
        }
    }

    /// Returns what a `read_committed` consumer must get below this offset.
    pub fn contents(&self, end: Offset) -> LogContents {
        let batches = self.committed.range(..end).map(|(_, batch)| batch);
        LogContents {
            is_compacted: self.topic == KEYED,
            start: self.start,
            end,
            batches: batches.filter_map(|it| it.records.clone().zip(it.result)).collect(),
            open: Vec::new(),
            commits: Vec::new(),
        }
    }

    fn observe(&mut self, node: &Node, it: &Partition, model: &ClusterModel, source: &SourceLog) {
        if let Some(running) = &node.running
            && let Ok(view) = it.offsets(LeaderEpoch::NONE)
            && let Some(topic) = running.broker.published().mirrors().topic(self.id.topic_id)
            && topic.promoted_ms.is_some()
        {
            self.final_ends.entry(view.leader_epoch).or_insert(view.log_end_offset);
        }
        let Ok(view) = it.local_offsets(LeaderEpoch::NONE) else { return };
        self.high_watermark = self.high_watermark.max(view.high_watermark);
        let from = self.end.max(it.log().log_start_offset());
        if from >= view.high_watermark {
            if from > self.end && from == view.high_watermark {
                (self.unread_below, self.end) = (from, from);
                self.skip_unread();
            }
            return;
        }
        let Some(found) = headers_from(&model.damage, node, it, from) else { return };
        if from > self.end {
            self.unread_below = from;
            self.skip_unread();
        }
        let range = from.plus(1)..=view.high_watermark;
        for header in found.headers.into_iter().filter(|it| range.contains(&it.next_offset())) {
            let marker = found.markers.get(&header.base_offset).copied();
            self.commit(header, marker, model, source);
        }
    }

    /// The unread offsets may have ended any transaction.
    fn skip_unread(&mut self) {
        self.open.clear();
        self.last_copied = None;
    }

    fn commit(
        &mut self,
        header: BatchHeader,
        marker: Option<EndTxnMarker>,
        model: &ClusterModel,
        source: &SourceLog,
    ) {
        let (base, end) = (header.base_offset, header.next_offset());
        let is_own = marker.is_some_and(|it| it.coordinator_epoch == LeaderEpoch::NONE);
        let found = source.history.iter().enumerate().rev().find_map(|(index, batch)| {
            let mut versions = batch.versions.iter().filter(|_| batch.header.base_offset == base);
            // If the leader's log is damaged, compaction here may precede the model.
            let is_recompacted = self.topic == KEYED
                && model.damage.has_flipped()
                && !is_own
                && identity(&batch.header) == identity(&header);
            let version = versions.find(|it| it.batch_header().crc == header.crc);
            Some((index, version.or(is_recompacted.then(|| batch.entry()))?.clone()))
        });
        let (origin, mut records) = found.unzip();
        debug!(log = %self, %base, %end, header.records_count, ?origin, ?marker, "committed");
        self.check_gap(self.end..base, source);
        let cut_over = model.metadata().mirrors().partition(self.id).cut_over.map(|it| it.offset);
        let final_end = self.final_ends.get(&header.leader_epoch).copied();
        if let Some(index) = origin {
            ensure!(
                Check::CopyAfterPromotion,
                [final_end, cut_over].iter().flatten().all(|limit| end <= *limit),
                "{self} has copied offset {base}, but the promotion began at {final_end:?}"
            );
            ensure!(
                Check::SourceChanges,
                source.history[index].is_lost || !self.must_stop(source),
                "{self} continues at offset {base}, although the source has lost copied records"
            );
            self.last_copied = origin;
            reach_for_copied(&header, source);
        } else if let Some(write) = self.first_write.as_ref().filter(|_| cut_over <= Some(base)) {
            let is_same = write.batch_header().crc == header.crc;
            ensure!(Check::CopiedRecords, is_same, "{self}: no producer sent {header:?}");
            (records, self.has_first_write) = (Some(write.clone()), true);
        } else if marker.is_some_and(|it| it.result == TransactionResult::Abort) {
            let is_promoting = model.metadata().mirrors().topic(self.id.topic_id);
            let is_promoting = is_promoting.is_some_and(|topic| topic.promoted_ms.is_some());
            let is_allowed = is_promoting || base < source.start;
            ensure!(Check::CopiedRecords, is_allowed, "{self} has an own marker at {base}");
            reach(match base < source.start {
                true => Situation::AbortedInSourceGap,
                false => Situation::AbortedByPromotion,
            });
        } else {
            let is_filler = header.records_count == 0 && !header.is_transactional();
            ensure!(Check::CopiedRecords, is_filler, "{self}: the source never had {header:?}");
            self.check_gap(base..end, source);
            reach(Situation::SourceGapFilled);
        }
        let mut result = Some(TransactionResult::Commit);
        if let Some(marker) = marker {
            for offset in self.open.remove(&header.producer_id).unwrap_or_default() {
                self.committed.entry(offset).and_modify(|it| it.result = Some(marker.result));
            }
        } else if header.is_transactional() && !header.is_control() {
            self.open.entry(header.producer_id).or_default().push(base);
            result = None;
        }
        records.take_if(|_| header.is_control() || header.records_count == 0);
        records.iter_mut().for_each(|it| it.assign_offset_and_epoch(base, header.leader_epoch));
        self.committed.insert(base, CopiedBatch { header, origin, records, result });
        self.end = end;
    }

    /// Checks that the source has no records at offsets that the copy has skipped.
    fn check_gap(&self, offsets: Range<Offset>, source: &SourceLog) {
        let from = offsets.start.max(self.unread_below).max(source.lost_below);
        let mut batches = source.batches_from(from).map(|(_, batch)| batch.entry().batch_header());
        let skipped = batches.find(|header| header.records_count > 0);
        let skipped = skipped.filter(|it| it.base_offset.max(from) < offsets.end);
        ensure!(Check::CopiedRecords, skipped.is_none(), "{self} lacks the source's {skipped:?}");
    }

    /// Returns whether the source has lost the last copied batch, and the mirror can notice that.
    fn must_stop(&self, source: &SourceLog) -> bool {
        let last = self.last_copied.map(|index| &source.history[index]).filter(|it| it.is_lost);
        last.is_some_and(|SourceBatch { header, .. }| {
            let copied = self.committed.values().next_back();
            let is_empty = copied.is_some_and(|it| it.header.records_count == 0);
            source.start < header.next_offset() && !is_empty && !self.was_unverified
        })
    }

    fn check_replica(
        &mut self,
        node: &Node,
        partition: &Partition,
        model: &ClusterModel,
        source: &SourceLog,
    ) {
        let (state, log, name) = (model.state(self.id), partition.log(), node.id);
        if let Some(damage) = log.damage() {
            model.damage.check_report(node.id, self.id, &format!("{damage:?}"));
        }
        let (start, end) = (log.log_start_offset(), log.durable_end_offset());
        let has_retention = self.topic == LATE && !model.metadata().mirrors().is_read_only(self.id);
        ensure!(
            Check::CopiedStart,
            start <= source.start || has_retention,
            "{self}: node {name} starts at {start}, and the source at {}",
            source.start
        );
        self.start = self.start.max(start);
        let is_complete = state.isr_and_elr().any(|id| id == name) && !model.damage.is_lossy(name);
        ensure!(
            Check::InSyncCopy,
            !is_complete || end >= self.high_watermark,
            "{self}: node {name} counts as complete and ends at {end}, not at {}",
            self.high_watermark
        );
        let led = partition.offsets(LeaderEpoch::NONE).ok().map(|view| view.leader_epoch);
        let epoch = led.or_else(|| Some(partition.durable_offsets()?.leader_epoch));
        let Some(running) = node.running.as_ref().filter(|_| epoch == Some(state.leader_epoch))
        else {
            return; // the replica's log may diverge
        };
        let (current, to) = ((state.leader_epoch, log.truncation_count()), end.min(self.end));
        let before = self.compared.insert(running.incarnation_id, (current, to));
        let from = before.filter(|(known, _)| *known == current).map_or(start, |(_, end)| end);
        let from = from.max(start).max(self.unread_below);
        let found = (from < to).then(|| headers_from(&model.damage, node, partition, from));
        let headers = found.flatten().into_iter().flat_map(|found| found.headers);
        for header in headers.filter(|it| it.base_offset >= from && it.next_offset() <= to) {
            let expected = self.committed.get(&header.base_offset).map(|batch| batch.header);
            let is_same = expected.is_some_and(|it| match self.topic == KEYED {
                true => {
                    identity(&it) == identity(&header) && it.leader_epoch == header.leader_epoch
                }
                false => it == header,
            });
            ensure!(
                Check::CopiedRecords,
                is_same && partition.epoch_of(header.base_offset) == header.leader_epoch,
                "{self}: node {name} has {header:?}, not {expected:?}"
            );
        }
    }
}

impl fmt::Display for CopiedLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, self.id.partition)
    }
}

/// Returns the fields of a header that compaction doesn't change.
fn identity(it: &BatchHeader) -> impl PartialEq + use<> {
    (it.base_offset, it.last_offset_delta, it.producer_id, it.producer_epoch, it.base_sequence)
}

fn reach_for_copied(header: &BatchHeader, source: &SourceLog) {
    if header.base_offset < source.start && source.start < header.next_offset() {
        reach(Situation::CopiedBelowSourceStart);
    }
    if header.records_count <= header.last_offset_delta {
        reach(match header.is_control() {
            true => Situation::EmptyMarkerCopied,
            false => Situation::CompactedBatchCopied,
        });
    }
}
