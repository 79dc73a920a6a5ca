//! Replays a restore point's internal topics, which are never restored as logs.
//!
//! `__transaction_state` decides the transactions that are open in the point, and
//! `__consumer_offsets` has the groups' offsets. Members and transactional ids don't return.

use std::collections::BTreeMap;

use tidelog_coordinator::{
    GroupSettings, GroupShard,
    transaction::{TransactionMetadata, TransactionRecord, request::TransactionState},
};
use tidelog_metadata::image::backup::{PreparedCommit, Restore};
use tidelog_remote::backup::{
    restore::HeldPoint,
    transactions::{DecidedCommits, OpenOffsetCommits},
};
use tidelog_types::{
    Entry, LeaderEpoch, Offset, TopicIdPartition,
    transaction_messages::{EndTxnMarker, OpenTransaction, TransactionResult},
};
use tokio::task::yield_now;
use tracing::warn;

use super::{
    Backups,
    errors::{StepError, UndecodableRecord},
};
use crate::coordinator::{
    runtime::{
        shard_loader::read_logged,
        shard_trait::{Logged, LoggedRecord, Shard},
    },
    transaction::TRANSACTION_STATE_TOPIC,
};

/// How many batches are replayed before the thread serves clients again.
const BATCHES_PER_TURN: usize = 64;

/// The transactions that commit, by the name of the topic in the point.
pub(super) type PreparedCommits = BTreeMap<String, Vec<PreparedCommit>>;

/// The state that the replay of one partition of an internal topic builds.
trait Replay {
    fn on_logged(&mut self, logged: Logged, offset: Offset) -> Result<(), UndecodableRecord>;

    /// Skips damaged records that the restore leaves out, up to and including `last_offset`.
    fn on_gap(&mut self, last_offset: Offset) -> Result<(), UndecodableRecord>;
}

struct GroupReplay {
    shard: GroupShard,
    open: OpenOffsetCommits,
}

impl Backups {
    /// Returns the transactions that were decided to commit, and may lack markers.
    pub(super) async fn prepared_commits(
        &self,
        restore: &Restore,
        held: &HeldPoint,
    ) -> Result<PreparedCommits, StepError> {
        let mut commits = PreparedCommits::new();
        let Some((topic_id, topic)) = held.point.topic_named(TRANSACTION_STATE_TOPIC) else {
            return Ok(commits);
        };
        let mut transactions: BTreeMap<String, TransactionMetadata> = BTreeMap::new();
        for partition in (0..).take(topic.partitions.len()) {
            let mut decided = DecidedCommits::new(topic.outdated.contains(&partition));
            let id = TopicIdPartition { topic_id, partition };
            self.replay(restore, held, id, &mut decided).await?;
            transactions.extend(decided.finish());
        }
        for transaction in transactions.values() {
            let TransactionMetadata { producer, version, .. } = *transaction;
            for added in transaction.partitions.iter() {
                let commit = PreparedCommit { partition: added.partition, producer, version };
                commits.entry(added.topic.to_string()).or_default().push(commit);
            }
        }
        Ok(commits)
    }

    /// Returns the groups of one partition of the offsets topic, with all transactions ended.
    pub(super) async fn group_shard(
        &self,
        restore: &Restore,
        held: &HeldPoint,
        id: TopicIdPartition,
        commits: &PreparedCommits,
    ) -> Result<GroupShard, StepError> {
        let mut replay = GroupReplay {
            shard: GroupShard::new(GroupSettings::default()),
            open: OpenOffsetCommits::default(),
        };
        self.replay(restore, held, id, &mut replay).await?;
        let GroupReplay { mut shard, open } = replay;
        let commits = commits.get(GroupShard::TOPIC).map_or(&[][..], Vec::as_slice);
        let end = held.point.partition_or_empty(id).copy.end;
        for (open, offset) in open.finish().into_iter().zip(end.0..) {
            let result = PreparedCommit::outcome(commits, id.partition, open);
            end_transaction(&mut shard, open, result, Offset(offset))?;
        }
        Ok(shard)
    }

    /// Passes on each record of one of the point's partitions, and each gap that is left out.
    async fn replay(
        &self,
        restore: &Restore,
        held: &HeldPoint,
        id: TopicIdPartition,
        replay: &mut impl Replay,
    ) -> Result<(), StepError> {
        let copy = &held.point.partition_or_empty(id).copy;
        let left_out = restore.left_out_of(id);
        let mut end = copy.start;
        for piece in &copy.pieces {
            let prefix = &held.source.prefix;
            let batches = self.store.read_restored(prefix, (copy, piece), left_out).await?;
            for entries in batches.entries.chunks(BATCHES_PER_TURN) {
                for entry in entries {
                    let header = entry.batch_header();
                    if header.next_offset() <= copy.start {
                        continue;
                    }
                    if left_out.overlaps(&(end..header.base_offset)) {
                        replay.on_gap(header.base_offset.plus(-1))?;
                    }
                    replay_batch(entry, replay);
                    end = header.next_offset();
                }
                yield_now().await;
            }
        }
        if left_out.overlaps(&(end..copy.end)) {
            replay.on_gap(copy.end.plus(-1))?;
        }
        Ok(())
    }
}

impl Replay for DecidedCommits<TransactionMetadata> {
    fn on_logged(&mut self, logged: Logged, _: Offset) -> Result<(), UndecodableRecord> {
        let Logged::Record(LoggedRecord { key, value, .. }) = logged else { return Ok(()) };
        let record = TransactionRecord::decode(&key, value.as_ref())
            .map_err(|error| UndecodableRecord(error.to_string()))?;
        match record.value {
            Some(transaction) if transaction.state == TransactionState::PrepareCommit => {
                self.on_prepare_commit(&record.transactional_id, transaction.version, transaction);
            }
            Some(_) | None => self.on_other_record(&record.transactional_id),
        }
        Ok(())
    }

    fn on_gap(&mut self, _: Offset) -> Result<(), UndecodableRecord> {
        DecidedCommits::on_gap(self);
        Ok(())
    }
}

impl Replay for GroupReplay {
    fn on_logged(&mut self, logged: Logged, offset: Offset) -> Result<(), UndecodableRecord> {
        match logged {
            Logged::Record(LoggedRecord { producer: Some(producer), .. }) => {
                self.open.on_record(producer, offset);
            }
            Logged::Record(_) => {}
            Logged::Marker { producer, .. } => self.open.on_marker(producer.id),
        }
        Shard::load(&mut self.shard, logged, offset).map_err(UndecodableRecord)
    }

    fn on_gap(&mut self, last_offset: Offset) -> Result<(), UndecodableRecord> {
        for open in self.open.on_gap() {
            end_transaction(&mut self.shard, open, TransactionResult::Abort, last_offset)?;
        }
        Ok(())
    }
}

/// Replays the records of a batch. An unreadable one is skipped, as its coordinator has done.
fn replay_batch(entry: &Entry, replay: &mut impl Replay) {
    read_logged(entry, |offset, logged| {
        let result = match logged {
            Ok(logged) => replay.on_logged(logged, offset),
            Err(why) => Err(UndecodableRecord(why)),
        };
        if let Err(UndecodableRecord(why)) = result {
            warn!(
                %offset, why,
                "the restore has skipped an unreadable record of __consumer_offsets or \
                 __transaction_state; check the offsets with `tidelog group list`"
            );
        }
    });
}

fn end_transaction(
    shard: &mut GroupShard,
    open: OpenTransaction,
    result: TransactionResult,
    offset: Offset,
) -> Result<(), UndecodableRecord> {
    let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch::NONE };
    let logged = Logged::Marker { producer: open.producer, marker };
    Shard::load(shard, logged, offset).map_err(UndecodableRecord)
}
