//! Compares a restore point with the committed logs, and with what was acknowledged before it.

use std::collections::BTreeMap;

use bytes::Bytes;
use tidelog_metadata::{MetadataImage, image::backup::PreparedCommit};
use tidelog_remote::{log_copy::LogCopy, restore_point::CopyFailure::Loading};
use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition, transaction_messages::TransactionResult,
};

use super::contents::{LatestValues, LogContents, PointContents, first_difference, latest_values};
use crate::{
    committed_log::CommittedLog,
    consumer::local_partition,
    consumer_group,
    invariants::ClusterModel,
    node::Node,
    records::BatchId,
    scenario_config::TOPIC,
    situation_coverage::{Situation, reach},
    transactions::{self, clients::TransactionClients},
    violation::{Check, ensure},
};

/// When each record and each offset commit was acknowledged.
///
/// A point's time comes from its controller's clock, which may be wrong. So the times here are the
/// latest date that any clock may have shown. What is below a point's time happened before its
/// pause.
#[derive(Default)]
pub struct Acknowledgements {
    date_ms: i64,
    high_watermarks: BTreeMap<TopicIdPartition, Timeline>,
    group_offsets: Timeline,
}

/// The times at which an offset has risen.
#[derive(Default)]
struct Timeline(Vec<(i64, Offset)>);

impl Acknowledgements {
    /// Records the high watermarks, and the acknowledged offset of the classic group.
    pub fn observe(&mut self, nodes: &[Node], model: &ClusterModel, group_offset: Offset) {
        // A broker extrapolates the voters' date with its own clock, which drifts and is rounded.
        let error_ms = model.time.drift_max.as_millis() as i64 + 1;
        let dates = nodes.iter().map(|node| node.clock.date_ms(model.time.now) + error_ms);
        self.date_ms = dates.fold(self.date_ms, i64::max);
        self.group_offsets.raise(self.date_ms, group_offset);
        for topic in model.metadata().topics().iter() {
            for (partition, state) in topic.partitions() {
                let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
                let known = model.partitions.get(&id).map(|log| log.high_watermark).or_else(|| {
                    let leader = nodes.iter().find(|node| Some(node.id) == state.leader)?;
                    let view = local_partition(leader, id)?.offsets(LeaderEpoch::NONE);
                    Some(view.ok()?.high_watermark)
                });
                let timeline = self.high_watermarks.entry(id).or_default();
                timeline.raise(self.date_ms, known.unwrap_or_default());
            }
        }
    }

    /// Checks that a point has all that was acknowledged before `time_ms`, except in the partitions
    /// that it names as failed.
    pub fn check(&self, contents: &PointContents, time_ms: i64, metadata: &MetadataImage) {
        let name = contents.name;
        for (id, timeline) in &self.high_watermarks {
            let Some(least) = timeline.before(time_ms) else { continue };
            let (holds, found) = match contents.point.partition(*id) {
                Some(it) if it.failure.is_some() => {
                    // A complete point may lack a topic whose restore has not finished.
                    let is_restored = metadata.backup().topic(id.topic_id).is_some()
                        || metadata.topics().partition(*id).is_none();
                    (!name.is_complete || is_restored && it.failure == Some(Loading), None)
                }
                Some(it) => (it.copy.end >= least, Some(it.copy.end)),
                None => (metadata.topics().partition(*id).is_none(), None),
            };
            ensure!(
                Check::PointRecords,
                holds,
                "{name} has {id} up to {found:?}, and {least} was committed before {time_ms}"
            );
        }
        let least = self.group_offsets.before(time_ms).unwrap_or_default();
        let found = offset_of(contents, consumer_group::GROUP, 0);
        ensure!(
            Check::PointRecords,
            found >= least || !name.is_complete,
            "{name} has the group's offset {found}, and {least} was committed before {time_ms}"
        );
    }
}

impl Timeline {
    fn raise(&mut self, date_ms: i64, offset: Offset) {
        if self.0.last().is_none_or(|(_, last)| *last < offset) {
            self.0.push((date_ms, offset));
        }
    }

    fn before(&self, time_ms: i64) -> Option<Offset> {
        self.0.iter().rfind(|(date_ms, _)| *date_ms < time_ms).map(|(_, offset)| *offset)
    }
}

/// Checks the logs of a new point that the model has, and the transactions of a complete one.
pub fn check_against_model(
    contents: &PointContents,
    previous: Option<&PointContents>,
    model: &ClusterModel,
    clients: Option<&TransactionClients>,
) {
    let name = contents.name;
    for (id, log) in contents.changed_since(previous) {
        let copies =
            previous.and_then(|it| it.point.partition(id)).zip(contents.point.partition(id));
        copies.iter().for_each(|(old, new)| note_coverage(&old.copy, &new.copy, log));
        let Some(committed) = model.partitions.get(&id) else { continue };
        ensure!(
            Check::PointRecords,
            log.start <= committed.log_start_offset,
            "{name} lacks the records of {committed} below {}",
            log.start
        );
        if model.unclean_elections.is_none() {
            check_log(contents, (id, log), committed);
            continue;
        }
        for (batch, _) in log.batches.iter().filter(|it| it.1 == TransactionResult::Commit) {
            model.transactions.check_read_as_committed(id, &batch.batch_header());
        }
    }
    if let Some(clients) = clients.filter(|_| name.is_complete && model.unclean_elections.is_none())
    {
        check_atomicity(contents, model, clients);
    }
}

fn check_log(
    PointContents { name, .. }: &PointContents,
    (id, log): (TopicIdPartition, &LogContents),
    committed: &CommittedLog,
) {
    ensure!(
        Check::PointRecords,
        log.end <= committed.high_watermark,
        "{name} has {committed} up to {}, and the high watermark is {}",
        log.end,
        committed.high_watermark
    );
    if log.end > committed.committed_end {
        return; // a flipped bit hides some batches from the model for now
    }
    for (batch, result) in &log.batches {
        let header = batch.batch_header();
        ensure!(Check::PointRecords, committed.has(&header), "{name}: {committed} has {header:?}");
        // The restore aborts an open transaction even if the source went on to commit it.
        let ended = committed.transactions.at(header.base_offset).and_then(|it| it.end);
        let ended = ended.filter(|(at, _)| *at < log.end || *result == TransactionResult::Commit);
        ensure!(
            Check::PointTransactions,
            ended.is_none_or(|(_, expected)| expected == *result),
            "{name}: {committed} has {result:?} for {header:?}, whose marker is {ended:?}"
        );
    }
    if log.is_compacted {
        let difference =
            first_difference(&latest_values(&log.batches), &values(id, log, committed));
        ensure!(
            Check::PointKeys,
            difference.is_none(),
            "{name} differs from {committed} at its cut {} in {difference:?}",
            log.end
        );
    }
}

/// Every transaction commits its outputs together with the offsets of their inputs. So if one is
/// torn, some offset differs from the number of records in its output.
fn check_atomicity(contents: &PointContents, model: &ClusterModel, clients: &TransactionClients) {
    for (&(copier, id), &input) in clients.inputs() {
        let Some((log, committed)) = contents.logs.get(&id).zip(model.partitions.get(&id)) else {
            continue;
        };
        if log.end > committed.committed_end || model.transactions.clients.is_excused(copier) {
            continue;
        }
        let last = visible(id, log, committed).rfind(|(_, it)| it.producer == copier.author());
        let copied = last.map_or(0, |(_, batch)| batch.record + batch.count);
        let offset = offset_of(contents, transactions::GROUP, input);
        ensure!(
            Check::PointTransactions,
            offset.0 == i64::from(copied),
            "{}: {committed} has {copied} records of {copier:?}, whose offset is {offset}",
            contents.name
        );
    }
}

/// Returns the model's batches that a consumer of the restored log gets.
fn visible<'a>(
    id: TopicIdPartition,
    log: &'a LogContents,
    committed: &'a CommittedLog,
) -> impl DoubleEndedIterator<Item = (Offset, BatchId)> + 'a {
    let outcome = move |open| PreparedCommit::outcome(&log.commits, id.partition, open);
    committed.committed_below(log.end, outcome)
}

/// Returns each key's value at the cut, according to the model.
fn values(id: TopicIdPartition, log: &LogContents, committed: &CommittedLog) -> LatestValues {
    let mut latest = BTreeMap::new();
    for (base, batch) in visible(id, log, committed) {
        for delta in 0..batch.count {
            let record = batch.record(delta);
            latest.insert(record.key(), (base.plus(delta.into()), record));
        }
    }
    let values = latest.into_iter().filter_map(|(key, (offset, record))| {
        Some((Bytes::from(key.bytes()), (offset, Bytes::from(record.value()?))))
    });
    values.collect()
}

fn offset_of(contents: &PointContents, group: &str, partition: i32) -> Offset {
    let found = contents.offsets.get(&(group.to_owned(), TOPIC.to_owned(), partition));
    found.map_or(Offset::ZERO, |(offset, _)| *offset)
}

fn note_coverage(old: &LogCopy, new: &LogCopy, log: &LogContents) {
    if log.open.contains(&TransactionResult::Commit) {
        reach(Situation::PreparedCommitInPoint);
    }
    let mut kept = old.pieces_from(new.start).iter();
    if kept.any(|piece| !new.pieces.contains(piece)) {
        match old.began_ms == new.began_ms {
            true => reach(Situation::PiecesRewritten),
            false if log.is_compacted => reach(Situation::CompactedLogCopiedAgain),
            false => {}
        }
    }
}
