//! Performs the actions of [`PartitionLoad`] for the restored partitions that this node is to lead.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    mem,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use tidelog_base::lock;
use tidelog_metadata::{
    MetadataImage,
    image::backup::{LeftOut, PreparedCommit, RestorePhase},
};
use tidelog_protocol::batch::builder::{empty_batch, marker_batch};
use tidelog_remote::backup::{
    load::{Action, Event, LoadSource, LocalLog, PartitionLoad, RestoreDecisions, RestoredBatch},
    restore::HeldPoint,
};
use tidelog_types::{
    Entry, LeaderEpoch, Offset, TopicIdPartition,
    backup::{PeerBackupResponse, RestoreSource},
    transaction_messages::{OpenTransaction, TransactionResult},
};
use tidelog_wal::ReserveTicket;
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep, sleep_until, timeout, timeout_at},
};

use super::{Backups, POLL_INTERVAL, errors::PartitionLoadError};
use crate::{
    common::spawn_blocking::spawn_blocking,
    partition::{LoadError, Partition},
    remote_store::Activity,
};

/// How many partitions are loaded at once, as far as memory allows.
const PARTITIONS_IN_FLIGHT: usize = 32;
/// The size of the batches that are appended together.
const APPEND_BYTES: usize = 256 << 10;
/// The delay before a failed load is tried again.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The reason why a partition's load doesn't begin now.
enum Busy {
    Loading,
    UntilRetry(Instant),
}

/// A partition whose leader epoch waits for a load.
struct QueuedLoad {
    partition: Arc<Partition>,
    /// Whether its log has all records already. Such a failover must not wait for other loads.
    is_failover: bool,
}

struct EndedLoad {
    id: TopicIdPartition,
    /// When the partition may be loaded again.
    retry_at: Instant,
}

/// One leader's load.
struct Load<'a> {
    backups: &'a Backups,
    held: &'a HeldPoint,
    partition: &'a Partition,
    leader_epoch: LeaderEpoch,
}

/// What the metadata has fixed for one partition.
#[derive(Clone, Copy)]
struct Decisions<'a> {
    left_out: LeftOut<'a>,
    commits: &'a [PreparedCommit],
    partition: i32,
}

/// Loads partitions whenever a restore has reached its records. Never returns.
pub(super) async fn run(backups: Arc<Backups>) {
    let mut changes = backups.node.backups_changed.subscribe();
    let health = &backups.store.health;
    loop {
        let Some(source) = loading_source(&backups.node.image.load()) else {
            let _ = changes.changed().await; // the replica manager has the sender
            continue;
        };
        match backups.read_held(&source).await {
            Ok(point) => {
                health.record(Activity::Restore, "point", None);
                backups.load_all(Arc::new(HeldPoint { source, point })).await;
            }
            Err(error) => {
                // The controller deletes the hold just before it ends the restore.
                let is_needed = backups.node.image.load().backup().loading_topics().count() > 0;
                health.record(Activity::Restore, "point", is_needed.then_some(&error));
                let _ = timeout(FAILURE_BACKOFF, changes.changed()).await;
            }
        }
    }
}

impl Backups {
    /// Reports how far this node's leaders are.
    pub(super) fn describe_loads(&self) -> PeerBackupResponse {
        let held = lock(&self.loaded).clone();
        let image = self.node.image.load();
        let mut ready = Vec::new();
        let mut remaining_bytes = 0;
        for partition in self.loading_partitions(&image) {
            let offsets = partition.offsets(LeaderEpoch::NONE);
            if offsets.is_ok_and(|offsets| offsets.is_high_watermark_current) {
                ready.push(partition.id());
            } else if let Some(held) = &held
                && let Some(source) = load_source(held, &image, partition.id())
            {
                remaining_bytes += source.copy.bytes_from(partition.log().log_end_offset());
            }
        }
        let remaining_bytes = held.is_some().then_some(remaining_bytes);
        let mut failures = self.store.health.failures().into_iter();
        let Some(failure) = failures.find(|failure| failure.activity == Activity::Restore) else {
            return PeerBackupResponse::Loads {
                ready,
                remaining_bytes,
                error: None,
                is_damaged: None,
            };
        };
        let is_damaged = failure.error.is_damage();
        let remedy = if is_damaged { "; the restore waits for that object" } else { "" };
        let error = Some(format!("{}: {}{remedy}", failure.subject, failure.error));
        PeerBackupResponse::Loads { ready, remaining_bytes, error, is_damaged: Some(is_damaged) }
    }

    /// Returns when the restore has ended.
    async fn load_all(self: &Arc<Backups>, held: Arc<HeldPoint>) {
        *lock(&self.loaded) = Some(Arc::clone(&held));
        let mut busy: BTreeMap<TopicIdPartition, Busy> = BTreeMap::new();
        let mut loads = JoinSet::new();
        while loading_source(&self.node.image.load()).as_ref() == Some(&held.source) {
            busy.retain(|_, busy| match busy {
                Busy::Loading => true,
                Busy::UntilRetry(retry_at) => Instant::now() < *retry_at,
            });
            let next_scan_at = Instant::now() + POLL_INTERVAL;
            let mut queue = self.queue_loads(&held, &busy);
            loop {
                while let Some(QueuedLoad { partition, .. }) = queue
                    .pop_front_if(|next| next.is_failover || loads.len() < PARTITIONS_IN_FLIGHT)
                {
                    busy.insert(partition.id(), Busy::Loading);
                    loads.spawn(Box::pin(Arc::clone(self).load(Arc::clone(&held), partition)));
                }
                // The next scan follows if its time has come, or no load is left.
                let Ok(Some(Ok(ended))) = timeout_at(next_scan_at, loads.join_next()).await else {
                    break;
                };
                busy.insert(ended.id, Busy::UntilRetry(ended.retry_at));
            }
            sleep_until(next_scan_at).await;
        }
        loads.shutdown().await;
        *lock(&self.loaded) = None;
        self.store.health.clear(Activity::Restore);
    }

    /// Returns the partitions that wait for a load, with the failovers first.
    fn queue_loads(
        &self,
        held: &HeldPoint,
        busy: &BTreeMap<TopicIdPartition, Busy>,
    ) -> VecDeque<QueuedLoad> {
        let image = self.node.image.load_full();
        let mut queue = VecDeque::new();
        for partition in self.loading_partitions(&image) {
            if partition.awaited_epoch().is_none() || busy.contains_key(&partition.id()) {
                continue;
            }
            let source = load_source(held, &image, partition.id());
            let log_end = partition.log().log_end_offset();
            if source.is_none_or(|source| source.copy.end <= log_end) {
                queue.push_front(QueuedLoad { partition, is_failover: true });
            } else {
                queue.push_back(QueuedLoad { partition, is_failover: false });
            }
        }
        queue
    }

    /// Loads one partition, and begins its leader epoch.
    async fn load(
        self: Arc<Backups>,
        held: Arc<HeldPoint>,
        partition: Arc<Partition>,
    ) -> EndedLoad {
        let id = partition.id();
        let Some(leader_epoch) = partition.awaited_epoch() else {
            return EndedLoad { id, retry_at: Instant::now() };
        };
        let load = Load { backups: &self, held: &held, partition: &partition, leader_epoch };
        let result = load.run().await;
        let health = &self.store.health;
        let name = partition.log().name();
        match result {
            Ok(copy_end) => {
                health.record(Activity::Restore, &name, None);
                let _ = spawn_blocking(move || partition.finish_load(leader_epoch, copy_end)).await;
            }
            Err(error) if partition.awaited_epoch() == Some(leader_epoch) => {
                health.record(Activity::Restore, &name, Some(&error.to_report()));
                return EndedLoad { id, retry_at: Instant::now() + FAILURE_BACKOFF };
            }
            // The leader of a later epoch continues the load.
            Err(_) => health.record(Activity::Restore, &name, None),
        }
        EndedLoad { id, retry_at: Instant::now() }
    }

    /// Returns the partitions of the loading topics that the metadata has this node lead.
    fn loading_partitions(&self, image: &MetadataImage) -> Vec<Arc<Partition>> {
        let topics = self.node.replicas.topics();
        let loading = image.backup().loading_topics().filter_map(|(id, _)| topics.with_id(id));
        loading.flat_map(|topic| topic.led_partitions()).cloned().collect()
    }
}

impl Load<'_> {
    /// Returns the end of the copy, which the log has then reached.
    async fn run(&self) -> Result<Offset, PartitionLoadError> {
        let image = self.backups.node.image.load_full();
        let id = self.partition.id();
        if loading_source(&image).as_ref() != Some(&self.held.source) {
            return Err(LoadError::Deposed.into());
        }
        let restore = image.backup().restore().ok_or(LoadError::Deposed)?;
        let topic = image.backup().loading_topic(id.topic_id).ok_or(LoadError::Deposed)?;
        // A partition that was added since has nothing to load.
        let Some(source) = load_source(self.held, &image, id) else { return Ok(Offset::ZERO) };
        let decisions = Decisions {
            left_out: restore.left_out_of(TopicIdPartition { topic_id: topic.source_id, ..id }),
            commits: &topic.commits,
            partition: id.partition,
        };
        self.perform_actions(source, decisions).await
    }

    async fn perform_actions(
        &self,
        source: LoadSource<'_>,
        decisions: Decisions<'_>,
    ) -> Result<Offset, PartitionLoadError> {
        let store = &self.backups.store;
        let mut load = PartitionLoad::new(source, decisions);
        // The current piece counts against the memory for transfers while this has it.
        let mut reserved_piece = None;
        let mut event = Event::Started;
        loop {
            let action = load.on_event(event, &self.local_log()?);
            event = Event::Done;
            match action {
                Action::ReadPiece(piece) => {
                    drop(reserved_piece.take());
                    let prefix = &self.held.source.prefix;
                    let read =
                        store.read_restored(prefix, (source.copy, &piece), decisions.left_out);
                    let batches = reserved_piece.insert(read.await?);
                    event = Event::PieceRead(mem::take(&mut batches.entries));
                }
                Action::RestartLog(start) => {
                    self.partition.restart_load(self.leader_epoch, start)?
                }
                Action::Append(batches) => {
                    let entries = Vec::from_iter(batches.into_iter().map(to_entry));
                    self.append(&entries).await?;
                }
                Action::ReleasePiece => {
                    store.health.record(Activity::Restore, &self.partition.log().name(), None);
                    drop(reserved_piece.take());
                }
                Action::AdvanceLogStart(start) => self.advance_log_start(start).await?,
                Action::Lead { copy_end } => return Ok(copy_end),
                Action::RejectOutOfOrder { log_end } => {
                    return Err(LoadError::OutOfOrder(log_end).into());
                }
            }
        }
    }

    fn local_log(&self) -> Result<LocalLog, LoadError> {
        let start = self.partition.log().log_start_offset();
        let end = self.partition.log().log_end_offset();
        let last_epoch = self.partition.epoch_of(end.plus(-1));
        let open_transactions = self.partition.open_transactions();
        // A follower's log may change at any time, so its facts may contradict each other.
        if self.partition.awaited_epoch() != Some(self.leader_epoch) {
            return Err(LoadError::Deposed);
        }
        Ok(LocalLog { start, end, last_epoch, open_transactions })
    }

    async fn append(&self, mut entries: &[Entry]) -> Result<(), LoadError> {
        let wal = &self.backups.node.wal;
        while !entries.is_empty() {
            let (next, rest) = entries.split_at(entries_per_append(entries));
            let bytes = next.iter().map(Entry::memory_bytes).sum();
            let mut ticket = ReserveTicket::default();
            let reserved = poll_fn(|context| wal.poll_reserve(&mut ticket, bytes, context.waker()));
            let mut reservation = reserved.await?;
            self.partition.append_restored(self.leader_epoch, next, &mut reservation)?;
            drop(reservation);
            entries = rest;
            yield_now().await;
        }
        Ok(())
    }

    async fn advance_log_start(&self, start: Offset) -> Result<(), LoadError> {
        let log = self.partition.log();
        while log.durable_end_offset() < start {
            if self.partition.awaited_epoch().is_none() {
                return Err(LoadError::Deposed);
            }
            sleep(SYNC_POLL_INTERVAL).await;
        }
        log.advance_log_start(start, Box::new(|| {}));
        Ok(())
    }
}

impl RestoreDecisions for Decisions<'_> {
    fn has_gaps(&self) -> bool {
        !self.left_out.is_empty()
    }

    fn overlaps_gap(&self, offsets: &Range<Offset>) -> bool {
        self.left_out.overlaps(offsets)
    }

    fn spans_gap(&self, open: OpenTransaction, marker: Offset) -> bool {
        self.left_out.aborts(open, marker)
    }

    fn outcome(&self, open: OpenTransaction) -> TransactionResult {
        PreparedCommit::outcome(self.commits, self.partition, open)
    }
}

fn to_entry(batch: RestoredBatch) -> Entry {
    match batch {
        RestoredBatch::Copied(entry) => entry,
        RestoredBatch::Empty { offset, leader_epoch } => {
            let mut entry = empty_batch(1);
            entry.assign_offset_and_epoch(offset, leader_epoch);
            entry
        }
        RestoredBatch::Marker { offset, leader_epoch, producer, marker, time_ms } => {
            let mut entry = marker_batch(producer, marker, time_ms);
            entry.assign_offset_and_epoch(offset, leader_epoch);
            entry
        }
    }
}

/// Returns how many of these batches fit into [`APPEND_BYTES`], and at least one.
fn entries_per_append(entries: &[Entry]) -> usize {
    let mut bytes = 0;
    for (count, entry) in entries.iter().enumerate() {
        bytes += entry.len();
        if bytes > APPEND_BYTES {
            return count.max(1);
        }
    }
    entries.len()
}

/// Returns the source of a restore that has reached its records.
fn loading_source(image: &MetadataImage) -> Option<RestoreSource> {
    match image.backup().restore() {
        Some(restore) if restore.phase == RestorePhase::Records => Some(restore.source.clone()),
        Some(_) | None => None,
    }
}

/// Returns what the point has of a partition that is loading.
fn load_source<'a>(
    held: &'a HeldPoint,
    image: &MetadataImage,
    id: TopicIdPartition,
) -> Option<LoadSource<'a>> {
    let topic_id = image.backup().loading_topic(id.topic_id)?.source_id;
    let backup = held.point.partition(TopicIdPartition { topic_id, ..id })?;
    let leader_epoch = held.point.topics[&topic_id].leader_epoch;
    Some(LoadSource { copy: &backup.copy, leader_epoch, time_ms: held.source.point.time_ms })
}
