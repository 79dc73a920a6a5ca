//! Loads the restored partitions that this node is to lead, and ends their open transactions.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    sync::Arc,
    time::Duration,
};

use tidelog_base::lock;
use tidelog_metadata::{
    EPOCH_JUMP, MetadataImage,
    image::backup::{LeftOut, PreparedCommit, RestorePhase},
};
use tidelog_protocol::{
    batch::builder::{empty_batch, marker_batch},
    extensions::released_texts::RESTORE_WAITS,
};
use tidelog_remote::{
    log_copy::{LogCopy, Piece},
    restore_point::TopicBackup,
};
use tidelog_types::{
    Entry, LeaderEpoch, Offset, TopicIdPartition,
    backup::{PeerBackupResponse, RestoreSource},
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch, TransactionResult},
};
use tidelog_wal::ReserveTicket;
use tokio::{
    task::{JoinSet, yield_now},
    time::{Instant, sleep, sleep_until, timeout_at},
};

use super::{Backups, POLL_INTERVAL, restore::HeldPoint};
use crate::{
    common::spawn_blocking::spawn_blocking,
    partition::{LoadError, Partition},
    remote_store::{Activity, RemoteError},
};

/// How many partitions are loaded at once, as far as memory allows.
const PARTITIONS_IN_FLIGHT: usize = 32;
/// The size of the batches that are appended together.
const APPEND_BYTES: usize = 256 << 10;
/// The delay before a failed load is tried again.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// One leader's load.
struct Load<'a> {
    backups: &'a Backups,
    held: &'a HeldPoint,
    partition: &'a Partition,
    leader_epoch: LeaderEpoch,
}

/// Loads partitions whenever a restore has reached its records. Never returns.
pub(super) async fn run(backups: Arc<Backups>) {
    let mut changes = backups.node.backups_changed.subscribe();
    loop {
        let Some(source) = loading_source(&backups.node.image.load()) else {
            let _ = changes.changed().await; // the replica manager has the sender
            continue;
        };
        let held = backups.read_held(&source).await;
        // The controller deletes the hold just before it ends the restore.
        let is_needed = backups.node.image.load().backup().loading_topics().next().is_some();
        let failure = held.as_ref().err().filter(|_| is_needed);
        backups.store.health.record(Activity::Restore, "point", failure);
        match held {
            Ok(held) => backups.load_all(Arc::new(held)).await,
            Err(_) => drop(timeout_at(Instant::now() + FAILURE_BACKOFF, changes.changed()).await),
        }
    }
}

impl Backups {
    /// Reports how far this node's leaders are.
    pub(super) fn describe_loads(&self) -> PeerBackupResponse {
        let (held, image) = (lock(&self.loaded).clone(), self.node.image.load());
        let (mut ready, mut remaining_bytes) = (Vec::new(), 0);
        for partition in self.loading_partitions(&image) {
            if partition.offsets(LeaderEpoch::NONE).is_ok_and(|it| it.is_high_watermark_current) {
                ready.push(partition.id());
            } else if let Some((_, copy)) =
                held.as_ref().and_then(|it| find(it, &image, partition.id()))
            {
                remaining_bytes += copy.bytes_from(partition.log().log_end_offset());
            }
        }
        let mut failures = self.store.health.failures().into_iter();
        let failure = failures.find(|failure| failure.activity == Activity::Restore);
        let is_damaged = failure.as_ref().map(|failure| failure.error.is_damage());
        let error = failure.map(|it| {
            let remedy = if it.error.is_damage() { RESTORE_WAITS } else { "" };
            format!("{}: {}{remedy}", it.subject, it.error)
        });
        PeerBackupResponse::Loads {
            ready,
            remaining_bytes: held.map(|_| remaining_bytes),
            error,
            is_damaged,
        }
    }

    /// Returns when the restore has ended.
    async fn load_all(self: &Arc<Backups>, held: Arc<HeldPoint>) {
        *lock(&self.loaded) = Some(Arc::clone(&held));
        // The partitions that are being loaded, and those that wait for a retry.
        let mut busy_until: BTreeMap<TopicIdPartition, Option<Instant>> = BTreeMap::new();
        let mut loads = JoinSet::new();
        while loading_source(&self.node.image.load()).as_ref() == Some(&held.source) {
            busy_until.retain(|_, until| until.is_none_or(|until| Instant::now() < until));
            let (mut queue, scan_at) = (VecDeque::new(), Instant::now() + POLL_INTERVAL);
            let image = self.node.image.load_full();
            for partition in self.loading_partitions(&image) {
                if partition.awaited_epoch().is_some() && !busy_until.contains_key(&partition.id())
                {
                    let copy = find(&held, &image, partition.id());
                    // A failover of a loaded partition must not wait for the others.
                    match copy.is_none_or(|(_, it)| it.end <= partition.log().log_end_offset()) {
                        true => queue.push_front((partition, usize::MAX)),
                        false => queue.push_back((partition, PARTITIONS_IN_FLIGHT)),
                    }
                }
            }
            loop {
                while let Some((partition, _)) =
                    queue.pop_front_if(|(_, limit)| loads.len() < *limit)
                {
                    busy_until.insert(partition.id(), None);
                    loads.spawn(Box::pin(Arc::clone(self).load(Arc::clone(&held), partition)));
                }
                match timeout_at(scan_at, loads.join_next()).await {
                    Ok(Some(Ok((id, retry_at)))) => drop(busy_until.insert(id, Some(retry_at))),
                    Ok(Some(Err(_)) | None) | Err(_) => break,
                }
            }
            sleep_until(scan_at).await;
        }
        loads.shutdown().await;
        *lock(&self.loaded) = None;
        self.store.health.clear(Activity::Restore);
    }

    /// Loads one partition. Returns its id, and when it may be loaded again.
    async fn load(
        self: Arc<Backups>,
        held: Arc<HeldPoint>,
        partition: Arc<Partition>,
    ) -> (TopicIdPartition, Instant) {
        let id = partition.id();
        let Some(leader_epoch) = partition.awaited_epoch() else { return (id, Instant::now()) };
        let load = Load { backups: &self, held: &held, partition: &partition, leader_epoch };
        let result = load.run().await;
        let failure =
            result.as_ref().err().filter(|_| partition.awaited_epoch() == Some(leader_epoch));
        self.store.health.record(Activity::Restore, &partition.log().name(), failure);
        if failure.is_some() {
            return (id, Instant::now() + FAILURE_BACKOFF);
        }
        if let Ok(copy_end) = result {
            let _ = spawn_blocking(move || partition.finish_load(leader_epoch, copy_end)).await;
        }
        (id, Instant::now())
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
    async fn run(&self) -> Result<Offset, RemoteError> {
        let (image, id) = (self.backups.node.image.load_full(), self.partition.id());
        let is_held = loading_source(&image).as_ref() == Some(&self.held.source);
        let state = image.backup().loading_topic(id.topic_id).filter(|_| is_held);
        let state = state.ok_or(LoadError::Deposed)?;
        // A partition that was added since has nothing to load.
        let Some((topic, copy)) = find(self.held, &image, id) else { return Ok(Offset::ZERO) };
        let restore = image.backup().restore().ok_or(LoadError::Deposed)?;
        let left_out = restore.left_out_of(TopicIdPartition { topic_id: state.source_id, ..id });
        self.load_records(copy, left_out).await?;

        // Every replica would write the same markers, in an epoch that no leader has had.
        let epoch = LeaderEpoch(topic.leader_epoch.0.saturating_add(EPOCH_JUMP) - 1);
        let open = self.partition.open_transactions().into_iter();
        let open = open.filter(|open| open.first_offset < copy.end);
        let markers = open.zip(self.partition.log().log_end_offset().0..).map(|(open, offset)| {
            let result = match left_out.aborts(open, copy.end) {
                true => TransactionResult::Abort,
                false => PreparedCommit::outcome(&state.commits, id.partition, open),
            };
            let marker = EndTxnMarker { result, coordinator_epoch: LeaderEpoch::NONE };
            let mut entry = marker_batch(open.producer, marker, self.held.source.point.time_ms);
            entry.assign_offset_and_epoch(Offset(offset), epoch);
            entry
        });
        let markers = Vec::from_iter(markers);
        self.append(&markers).await?;
        Ok(copy.end)
    }

    /// Continues the log up to the end of the copy.
    async fn load_records(&self, copy: &LogCopy, left_out: LeftOut<'_>) -> Result<(), RemoteError> {
        let (store, log) = (&self.backups.store, self.partition.log());
        let start = copy.start.max(log.log_start_offset());
        for piece in copy.pieces_from(log.log_end_offset()) {
            let mut batches =
                store.read_restored(&self.held.source.prefix, (copy, piece), left_out).await?;
            if !left_out.is_empty() {
                batches.entries = self.with_fillers(batches.entries, (copy, piece), left_out);
            }
            let entries = &batches.entries;
            let end = log.log_end_offset();
            let skipped =
                entries.partition_point(|it| it.batch_header().next_offset() <= end.max(start));
            let Some(first) = entries.get(skipped).map(Entry::batch_header) else { continue };
            // The log may start inside a batch, which it then has whole.
            let is_empty = log.log_start_offset() == end;
            if end < start.min(first.base_offset) || (is_empty && first.base_offset < end) {
                self.partition.restart_load(self.leader_epoch, start.min(first.base_offset))?;
            }
            self.append_piece(&entries[skipped..], left_out).await?;
            store.health.record(Activity::Restore, &log.name(), None);
        }
        if log.log_end_offset() < start {
            self.partition.restart_load(self.leader_epoch, start)?;
        }
        if log.log_end_offset() < copy.end {
            return Err(LoadError::OutOfOrder(log.log_end_offset()).into());
        }
        if log.log_start_offset() < start {
            while log.durable_end_offset() < start {
                self.partition.awaited_epoch().ok_or(LoadError::Deposed)?;
                sleep(SYNC_POLL_INTERVAL).await;
            }
            log.advance_log_start(start, Box::new(|| {}));
        }
        Ok(())
    }

    /// Ends each gap that is left out with an empty batch, so that no offset is used again.
    fn with_fillers(
        &self,
        entries: Vec<Entry>,
        (copy, piece): (&LogCopy, &Piece),
        left_out: LeftOut<'_>,
    ) -> Vec<Entry> {
        let local = self.partition.epoch_of(self.partition.log().log_end_offset().plus(-1));
        let remote = copy.remote.and_then(|log| log.records).map(|records| records.last_epoch);
        let mut epoch = local.max(remote.unwrap_or(LeaderEpoch(0)));
        let (mut filled, mut end) = (Vec::new(), copy.offsets_of(piece).start);
        for entry in entries.into_iter().map(Some).chain([None]) {
            let header = entry.as_ref().map(Entry::batch_header);
            let next = header.map_or(piece.end, |it| it.base_offset);
            if left_out.overlaps(&(end..next)) {
                let mut filler = empty_batch(1);
                filler.assign_offset_and_epoch(next.plus(-1), epoch);
                filled.push(filler);
            }
            (end, epoch) = header.map_or((end, epoch), |it| (it.next_offset(), it.leader_epoch));
            filled.extend(entry);
        }
        filled
    }

    /// Appends batches. A marker aborts instead, if its transaction began before damaged records.
    async fn append_piece(
        &self,
        entries: &[Entry],
        left_out: LeftOut<'_>,
    ) -> Result<(), RemoteError> {
        let mut appended = 0;
        for (index, entry) in entries.iter().enumerate().take_while(|_| !left_out.is_empty()) {
            let Some(marker) = EndTxnMarker::in_batch(entry) else { continue };
            self.append(&entries[appended..index]).await?;
            appended = index;
            let header = entry.batch_header();
            let mut open = self.partition.open_transactions().into_iter();
            let open = open.find(|open| open.producer.id == header.producer_id);
            if open.is_some_and(|open| left_out.aborts(open, header.base_offset)) {
                let (id, epoch) = (header.producer_id, header.producer_epoch);
                let marker = EndTxnMarker { result: TransactionResult::Abort, ..marker };
                let mut abort =
                    marker_batch(ProducerIdAndEpoch { id, epoch }, marker, header.max_timestamp);
                abort.assign_offset_and_epoch(header.base_offset, header.leader_epoch);
                self.append(&[abort]).await?;
                appended += 1;
            }
        }
        self.append(&entries[appended..]).await
    }

    async fn append(&self, mut entries: &[Entry]) -> Result<(), RemoteError> {
        while !entries.is_empty() {
            let mut bytes = 0;
            let fitting = entries.iter().take_while(|entry| {
                bytes += entry.len();
                bytes <= APPEND_BYTES
            });
            let (next, rest) = entries.split_at(fitting.count().max(1));
            let (wal, mut ticket) = (&self.backups.node.wal, ReserveTicket::default());
            let bytes = next.iter().map(Entry::memory_bytes).sum();
            let reserved = poll_fn(|context| wal.poll_reserve(&mut ticket, bytes, context.waker()));
            let mut reservation = reserved.await.map_err(LoadError::Storage)?;
            self.partition.append_restored(self.leader_epoch, next, &mut reservation)?;
            drop(reservation);
            entries = rest;
            yield_now().await;
        }
        Ok(())
    }
}

impl From<LoadError> for RemoteError {
    fn from(error: LoadError) -> RemoteError {
        RemoteError::Other(error.to_string())
    }
}

/// Returns the source of a restore that has reached its records.
fn loading_source(image: &MetadataImage) -> Option<RestoreSource> {
    let restore = image.backup().restore().filter(|it| it.phase == RestorePhase::Records);
    restore.map(|restore| restore.source.clone())
}

/// Returns the backup of a partition that is loading.
fn find<'a>(
    held: &'a HeldPoint,
    image: &MetadataImage,
    id: TopicIdPartition,
) -> Option<(&'a TopicBackup, &'a LogCopy)> {
    let topic_id = image.backup().loading_topic(id.topic_id)?.source_id;
    let backup = held.point.partition(TopicIdPartition { topic_id, ..id })?;
    Some((held.point.topics.get(&topic_id)?, &backup.copy))
}
