//! Replays a restore point's internal topics, which are never restored as logs.
//!
//! `__transaction_state` decides the transactions that are open in the point, and
//! `__consumer_offsets` has the groups' offsets. Members and transactional ids don't return.

use std::{collections::BTreeMap, mem};

use tidelog_coordinator::{
    GroupSettings, GroupShard,
    transaction::{TransactionMetadata, TransactionRecord, request::TransactionState},
};
use tidelog_metadata::image::backup::{LeftOut, PreparedCommit, Restore};
use tidelog_remote::log_copy::LogCopy;
use tidelog_types::{
    LeaderEpoch, Offset, TopicIdPartition,
    transaction_messages::{EndTxnMarker, OpenTransaction, TransactionResult, TransactionVersion},
};
use tokio::task::yield_now;
use tracing::warn;

use super::{Backups, restore::HeldPoint};
use crate::{
    coordinator::{
        runtime::{
            shard_loader::read_logged,
            shard_trait::{Logged, LoggedRecord, Shard},
        },
        transaction::TRANSACTION_STATE_TOPIC,
    },
    remote_store::RemoteError,
};

/// How many batches are replayed before the thread serves clients again.
const BATCHES_PER_TURN: usize = 64;

/// The transactions that commit, by the name of the topic in the point.
pub(super) type PreparedCommits = BTreeMap<String, Vec<PreparedCommit>>;

impl Backups {
    /// Returns the transactions that were decided to commit, and may lack markers.
    pub(super) async fn prepared_commits(
        &self,
        restore: &Restore,
        held: &HeldPoint,
    ) -> Result<PreparedCommits, RemoteError> {
        let (mut prepared, mut commits) = (BTreeMap::new(), PreparedCommits::new());
        let Some((topic_id, topic)) = held.point.topic_named(TRANSACTION_STATE_TOPIC) else {
            return Ok(commits);
        };
        for (index, partition) in (0..).zip(&topic.partitions) {
            // The coordinator has yet to remove the ids from before an unclean election. In version
            // 1, their markers could commit a later transaction.
            let is_decided = |it: &TransactionMetadata| {
                it.state == TransactionState::PrepareCommit
                    && (it.version == TransactionVersion::V2 || !topic.outdated.contains(&index))
            };
            let mut decided: BTreeMap<_, TransactionMetadata> = BTreeMap::new();
            let load = |logged, _| {
                let Some(logged) = logged else {
                    // Such an id may have begun a later transaction in the damaged records.
                    decided.retain(|_, it| it.version == TransactionVersion::V2);
                    return Ok(());
                };
                let Logged::Record(LoggedRecord { key, value, .. }) = logged else { return Ok(()) };
                let record = TransactionRecord::decode(&key, value.as_ref());
                let TransactionRecord { transactional_id, value } =
                    record.map_err(|error| error.to_string())?;
                match value.filter(is_decided) {
                    Some(metadata) => decided.insert(transactional_id, metadata),
                    None => decided.remove(&transactional_id),
                };
                Ok(())
            };
            let left_out = restore.left_out_of(TopicIdPartition { topic_id, partition: index });
            self.replay(held, &partition.copy, left_out, load).await?;
            prepared.append(&mut decided);
        }
        for metadata in prepared.values() {
            let (producer, version) = (metadata.producer, metadata.version);
            for added in metadata.partitions.iter() {
                let commit = PreparedCommit { partition: added.partition, producer, version };
                commits.entry(added.topic.to_string()).or_default().push(commit);
            }
        }
        Ok(commits)
    }

    /// Returns the groups of one partition of the offsets topic, with all transactions ended.
    pub(super) async fn group_shard(
        &self,
        held: &HeldPoint,
        (partition, copy): (i32, &LogCopy),
        left_out: LeftOut<'_>,
        commits: &PreparedCommits,
    ) -> Result<GroupShard, RemoteError> {
        let (mut shard, mut open) = (GroupShard::new(GroupSettings::default()), BTreeMap::new());
        let load = |logged: Option<Logged>, first_offset| {
            let Some(logged) = logged else {
                // Their markers may be among the damaged records.
                let mut open = mem::take(&mut open).into_values();
                let abort = |it| marker(it, TransactionResult::Abort);
                return open.try_for_each(|it| Shard::load(&mut shard, abort(it), first_offset));
            };
            match logged {
                Logged::Record(LoggedRecord { producer: Some(producer), .. }) => {
                    open.entry(producer.id).or_insert(OpenTransaction { producer, first_offset });
                }
                Logged::Record(_) => {}
                Logged::Marker { producer, .. } => drop(open.remove(&producer.id)),
            }
            Shard::load(&mut shard, logged, first_offset)
        };
        self.replay(held, copy, left_out, load).await?;
        let commits = commits.get(GroupShard::TOPIC).map_or(&[][..], Vec::as_slice);
        for (open, offset) in open.into_values().zip(copy.end.0..) {
            let logged = marker(open, PreparedCommit::outcome(commits, partition, open));
            Shard::load(&mut shard, logged, Offset(offset)).map_err(RemoteError::Other)?;
        }
        Ok(shard)
    }

    /// Passes each record on, and `None` for each gap that is left out. An unreadable record is
    /// skipped, as its coordinator has done.
    async fn replay(
        &self,
        held: &HeldPoint,
        copy: &LogCopy,
        left_out: LeftOut<'_>,
        mut load: impl FnMut(Option<Logged>, Offset) -> Result<(), String>,
    ) -> Result<(), RemoteError> {
        let (store, mut end) = (&self.store, copy.start);
        for piece in &copy.pieces {
            let batches = store.read_restored(&held.source.prefix, (copy, piece), left_out).await?;
            for entries in batches.entries.chunks(BATCHES_PER_TURN) {
                for entry in
                    entries.iter().filter(|it| it.batch_header().next_offset() > copy.start)
                {
                    let header = entry.batch_header();
                    if left_out.overlaps(&(end..header.base_offset)) {
                        load(None, header.base_offset.plus(-1)).map_err(RemoteError::Other)?;
                    }
                    end = header.next_offset();
                    read_logged(entry, |offset, logged| {
                        if let Err(why) = logged.and_then(|logged| load(Some(logged), offset)) {
                            warn!(
                                %offset, why,
                                "the restore has skipped an unreadable record of \
                                 __consumer_offsets or __transaction_state; check the offsets with \
                                 `tidelog group list`"
                            );
                        }
                    });
                }
                yield_now().await;
            }
        }
        if left_out.overlaps(&(end..copy.end)) {
            load(None, copy.end.plus(-1)).map_err(RemoteError::Other)?;
        }
        Ok(())
    }
}

fn marker(open: OpenTransaction, result: TransactionResult) -> Logged {
    let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch::NONE };
    Logged::Marker { producer: open.producer, marker }
}
