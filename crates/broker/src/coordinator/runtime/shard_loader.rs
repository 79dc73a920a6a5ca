//! Loads a coordinator shard by replaying its partition's log in chunks, on a leader or a follower.

use std::{
    collections::BTreeSet,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tidelog_protocol::batch::{
    record_iterator::{Records, RecordsError},
    validation,
};
use tidelog_types::{
    Entry, LeaderEpoch, Offset,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch},
};
use tidelog_wal::{Log, ReadError, ReadOutcome};
use tokio::sync::oneshot;
use tracing::warn;

use super::{
    shard_context::ShardContext,
    shard_trait::{Logged, LoggedRecord, Shard},
};
use crate::partition::Partition;

/// The maximum decompressed size of a batch. The coordinator's own batches are not compressed.
const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;
/// The key version of the reminders that 0.4.0 and 0.5.0 wrote for their check of lost records.
const REMINDER_KEY_VERSION: [u8; 2] = 10_000_i16.to_be_bytes();

/// The reason why a shard's log can't be read to its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The log returned a read error.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A read returned no records before the log end offset.
    #[error("found no records at offset {from}, below the log end offset {end}")]
    MissingRecords {
        /// The offset of the read.
        from: Offset,
        /// The offset up to which the log must be replayed.
        end: Offset,
    },
}

/// How far a loader replays its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoadTarget {
    /// For a standby shard or a committed copy. Later records may still be truncated.
    HighWatermark,
    /// For the leader. Only the coordinator appends, so the log doesn't grow during the load.
    LogEnd,
}

/// A shard that replays its log.
pub(crate) struct ShardLoader<S: Shard> {
    context: Arc<ShardContext<S>>,
    partition: Arc<Partition>,
    target: LoadTarget,
    shard: S,
    /// The offset of the next batch to replay.
    next: Offset,
    /// The offset of the target when it was last set.
    end: Offset,
    /// The log's removals when the shard was last known to match the log.
    removals: LogRemovals,
    reading: Option<oneshot::Receiver<Result<Vec<Bytes>, ReadError>>>,
    /// The keys of the reminders without a tombstone.
    old_reminders: BTreeSet<Bytes>,
}

/// A shard that has replayed its whole log.
pub(crate) struct LoadedShard<S> {
    pub shard: S,
    pub end_offset: Offset,
    pub old_reminders: BTreeSet<Bytes>,
}

/// The removals from a log after which a replayed prefix may differ from a new replay.
#[derive(Debug, Clone, Copy)]
struct LogRemovals {
    truncations: u64,
    log_start_offset: Offset,
    tombstones_removed_below: Offset,
}

impl<S: Shard> ShardLoader<S> {
    /// Starts with an empty shard at the log start offset.
    pub fn new(
        context: Arc<ShardContext<S>>,
        partition: Arc<Partition>,
        target: LoadTarget,
    ) -> ShardLoader<S> {
        // Read before the target's offset, so that a truncation in between is noticed.
        let removals = LogRemovals::of(partition.log());
        let (shard, next) = (S::new(&context.settings), removals.log_start_offset);
        let mut loader = ShardLoader {
            context,
            partition,
            target,
            shard,
            next,
            end: next,
            removals,
            reading: None,
            old_reminders: BTreeSet::new(),
        };
        loader.end = loader.target_offset();
        loader
    }

    /// Continues to where `target` is now. Restarts if the shard no longer matches the log.
    pub fn set_target(&mut self, target: LoadTarget) {
        self.target = target;
        if !self.restart_if_stale() {
            self.end = self.target_offset();
        }
    }

    /// Reads and replays about `chunk_bytes`. Returns `Ready` after each chunk, so that other work
    /// gets a turn.
    pub fn poll(
        &mut self,
        chunk_bytes: usize,
        task: &mut Context<'_>,
    ) -> Poll<Result<(), LoadError>> {
        if self.is_complete() {
            return Poll::Ready(Ok(()));
        }
        let chunk = ready!(self.poll_chunk(chunk_bytes, task));
        if self.restart_if_stale() {
            return Poll::Ready(Ok(()));
        }
        let entries = chunk?;
        if entries.is_empty() {
            // Continuing would silently lose the missing records.
            return Poll::Ready(Err(LoadError::MissingRecords { from: self.next, end: self.end }));
        }
        for entry in &entries {
            self.load_batch(entry);
        }
        Poll::Ready(Ok(()))
    }

    /// Returns whether the log was replayed up to the target.
    pub fn is_complete(&self) -> bool {
        self.next >= self.end
    }

    /// Returns the estimated memory use of the shard.
    pub fn memory_bytes(&self) -> usize {
        self.shard.memory_bytes()
    }

    /// Returns the shard if it has replayed exactly the records below `offset`.
    pub fn shard_at(&mut self, offset: Offset) -> Option<&mut S> {
        (self.next == offset).then_some(&mut self.shard)
    }

    /// Returns the shard. The whole log must have been replayed.
    pub fn finish(self) -> LoadedShard<S> {
        assert!(
            self.target == LoadTarget::LogEnd && self.is_complete(),
            "the coordinator has not loaded its partition up to the log end offset"
        );
        LoadedShard { shard: self.shard, end_offset: self.end, old_reminders: self.old_reminders }
    }

    fn target_offset(&self) -> Offset {
        match self.target {
            LoadTarget::LogEnd => self.partition.log().log_end_offset(),
            LoadTarget::HighWatermark => {
                let offsets = self.partition.local_offsets(LeaderEpoch::NONE);
                offsets.map_or(self.next, |offsets| offsets.high_watermark)
            }
        }
    }

    /// Restarts the load if the log has lost a record that was replayed, or a tombstone that wasn't
    /// yet. Returns whether it did. Other compaction is harmless: it keeps each key's last record.
    fn restart_if_stale(&mut self) -> bool {
        let (before, now) = (self.removals, LogRemovals::of(self.partition.log()));
        let is_stale = now.truncations != before.truncations
            || now.log_start_offset != before.log_start_offset
            || now.tombstones_removed_below > before.tombstones_removed_below.max(self.next);
        if is_stale {
            let (context, partition) = (Arc::clone(&self.context), Arc::clone(&self.partition));
            *self = ShardLoader::new(context, partition, self.target);
        }
        is_stale
    }

    fn poll_chunk(
        &mut self,
        chunk_bytes: usize,
        task: &mut Context<'_>,
    ) -> Poll<Result<Vec<Entry>, ReadError>> {
        if self.reading.is_none() {
            match self.partition.read(self.next, self.end, chunk_bytes, true)? {
                ReadOutcome::Entries(entries) => return Poll::Ready(Ok(entries)),
                ReadOutcome::Cold(cold) => {
                    let (sender, receiver) = oneshot::channel();
                    let done = move |outcome| {
                        let _ = sender.send(outcome); // the shard may have been unloaded meanwhile
                    };
                    self.partition.log().read_cold(cold.for_replica(), Box::new(done))?;
                    self.reading = Some(receiver);
                }
            }
        }
        let reading = self.reading.as_mut().expect("a log read must be in flight");
        let outcome = ready!(Pin::new(reading).poll(task));
        self.reading = None;
        let chunks = outcome.unwrap_or(Err(ReadError::Closed))?;
        Poll::Ready(Ok(chunks.into_iter().flat_map(validation::split).collect()))
    }

    fn load_batch(&mut self, entry: &Entry) {
        let header = entry.batch_header();
        self.next = header.next_offset();
        read_logged(entry, |offset, logged| {
            let loaded = logged.and_then(|logged| match logged {
                Logged::Record(record) if record.key.starts_with(&REMINDER_KEY_VERSION) => {
                    self.load_reminder(&record);
                    Ok(())
                }
                _ => self.shard.load(logged, offset),
            });
            if let Err(why) = loaded {
                self.skip(offset, &why);
            }
        });
    }

    /// Copies the key, which would otherwise keep its whole chunk in memory.
    fn load_reminder(&mut self, LoggedRecord { key, value, .. }: &LoggedRecord) {
        if value.is_some() {
            self.old_reminders.insert(Bytes::copy_from_slice(key));
        } else {
            self.old_reminders.remove(key);
        }
    }

    /// Skips an unreadable record, as Kafka does, so that the rest of the log can still be loaded.
    fn skip(&self, offset: Offset, why: &str) {
        self.context.metrics.unreadable_records.inc();
        let (topic, partition) = (S::TOPIC, self.partition.id().partition);
        warn!(
            topic, partition, %offset, why,
            "skipped a record that cannot be read; follow the LogDamaged runbook"
        );
    }
}

/// Passes each record or marker of a coordinator's batch on, or the reason why it is unreadable.
pub(crate) fn read_logged(entry: &Entry, mut visit: impl FnMut(Offset, Result<Logged, String>)) {
    let header = entry.batch_header();
    let producer = ProducerIdAndEpoch { id: header.producer_id, epoch: header.producer_epoch };
    if header.is_control() {
        let marker =
            EndTxnMarker::in_batch(entry).map(|marker| Logged::Marker { producer, marker });
        let unknown = || "the control record is not a transaction marker".to_owned();
        return visit(header.base_offset, marker.ok_or_else(unknown));
    }
    let producer = header.is_transactional().then_some(producer);
    let read = Records::open(entry, DECOMPRESSED_BYTES_MAX).map(|records| {
        records.keyed().for_each(|record| match record {
            Ok(record) => {
                let key = record.key.ok_or_else(|| "the record has no key".to_owned());
                let logged = key.map(|key| LoggedRecord { key, value: record.value, producer });
                visit(record.info.offset, logged.map(Logged::Record));
            }
            Err(error) => visit(header.base_offset, Err(error.to_string())),
        });
    });
    read.unwrap_or_else(|error: RecordsError| visit(header.base_offset, Err(error.to_string())));
}

impl LogRemovals {
    fn of(log: &Log) -> LogRemovals {
        LogRemovals {
            truncations: log.truncation_count(),
            log_start_offset: log.log_start_offset(),
            tombstones_removed_below: log.tombstones_removed_below(),
        }
    }
}
