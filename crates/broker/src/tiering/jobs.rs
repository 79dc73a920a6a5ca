//! The jobs that the scheduler starts for a partition.

use std::sync::Arc;

use tidelog_remote::{Extent, retention::Retention};
use tidelog_replica::PartitionSnapshot;
use tidelog_types::{
    LeaderEpoch, Offset,
    backup::SparedRecords,
    remote_log::{RemoteLog, RemoteLogChange, RemoteRecords},
};

use super::{Tiering, repair, upload};
use crate::{
    common::spawn_blocking::spawn_blocking,
    partition::{Partition, remote_log::TierStatus, replica_manager::Topic},
    remote_store::{LogReader, RemoteError},
};

/// Work on one partition, with the store or the controller. A job may wait long for its turn, so
/// it reads the partition and its settings when it starts.
#[derive(Debug, Clone, Copy)]
pub(super) enum Job {
    /// The leader commits a new start. That needs no store.
    RaiseStart,
    /// A replica reads the manifest, and acts on it.
    ApplyManifest,
    /// The leader applies retention to the remote log, uploads, or both.
    Extend { applies_retention: bool, uploads: bool },
    /// A replica checks the recorded damage, and repairs what it can.
    Repair,
}

/// The reason why a job must be repeated.
#[derive(Debug)]
pub(super) enum JobError {
    /// The leader, the controller or the remote log has changed meanwhile.
    Outdated,
    /// An operator may have to act.
    Failed(RemoteError),
}

/// A leader's view of its partition, on which one change of the remote log builds.
pub(super) struct LedPartition<'a> {
    pub tiering: &'a Arc<Tiering>,
    pub partition: &'a Partition,
    pub status: TierStatus,
    topic: Arc<Topic>,
    leader_epoch: LeaderEpoch,
}

impl From<RemoteError> for JobError {
    fn from(error: RemoteError) -> JobError {
        JobError::Failed(error)
    }
}

impl Job {
    pub async fn run(
        self,
        tiering: &Arc<Tiering>,
        partition: &Arc<Partition>,
    ) -> Result<(), JobError> {
        let led = || LedPartition::of(tiering, partition);
        match self {
            Job::RaiseStart => {
                let led = led()?;
                let start = led.status.start_to_commit(&led.topic.settings);
                let mut start = start.ok_or(JobError::Outdated)?;
                if start > led.status.requested_start && partition.defers_retention(start) {
                    start = led.status.requested_start;
                }
                if start <= led.status.log.start {
                    return Err(JobError::Outdated);
                }
                led.commit(led.status.log.starting_at(start)).await
            }
            Job::ApplyManifest => apply_manifest(tiering, partition).await,
            Job::Repair => repair::run(tiering, partition).await,
            // Neither failure may stop the other part.
            Job::Extend { applies_retention, uploads } => {
                let retained =
                    if applies_retention { led()?.apply_retention().await } else { Ok(()) };
                if uploads {
                    upload::run(&led()?).await?;
                }
                retained
            }
        }
    }
}

impl<'a> LedPartition<'a> {
    fn of(tiering: &'a Arc<Tiering>, partition: &'a Partition) -> Result<Self, JobError> {
        let status = partition.tier_status().ok_or(JobError::Outdated)?;
        let leader_epoch = status.leader_epoch.ok_or(JobError::Outdated)?;
        let topic = tiering.node.replicas.topics().with_id(partition.id().topic_id).cloned();
        let topic = topic.ok_or(JobError::Outdated)?;
        Ok(LedPartition { tiering, partition, status, topic, leader_epoch })
    }

    /// Replaces the remote log, unless the leader or the manifest has changed since this view.
    pub async fn commit(&self, next: RemoteLog) -> Result<(), JobError> {
        let (id, previous_manifest) = (self.partition.id(), self.status.log.manifest());
        let change =
            RemoteLogChange { id, leader_epoch: self.leader_epoch, previous_manifest, next };
        self.tiering.commits.commit(change).await
    }

    /// Returns the time by which retention judges a new chunk. In a topic that names groups, it
    /// expires no earlier than now, so that a backfill waits for them too.
    pub fn retention_time_ms(&self, newest_ms: i64, now_ms: i64) -> i64 {
        let settings = &self.topic.settings;
        match settings.hold_cap().is_some() && settings.retention_ms >= 0 {
            true => newest_ms.max(now_ms.saturating_sub(settings.retention_ms)),
            false => newest_ms,
        }
    }

    /// Commits the start that retention allows, and the summary of the chunks that remain.
    async fn apply_retention(&self) -> Result<(), JobError> {
        let log = self.status.log;
        let retention = self.tiering.retention(self.partition, &self.topic.settings);
        let reader = self.partition.remote_reader().filter(|it| it.log == log);
        let (reader, local) = (reader.ok_or(JobError::Outdated)?, self.partition.log().clone());
        let pending_bytes = spawn_blocking(move || local.min_bytes_from(log.end())).await;
        let pending_bytes = pending_bytes.or(Err(JobError::Outdated))?;
        let (mut start, mut extents) = retained(&reader, retention, pending_bytes).await?;
        if self.spares_restored(start, retention) {
            let by_size = Retention { retention_ms: -1, ..retention };
            (start, extents) = retained(&reader, by_size, pending_bytes).await?;
        }
        self.partition.set_remote_blocked_below(retention.blocked_below(&extents));
        if start > log.start && self.partition.defers_retention(start) {
            // The gate requests this start once the losses of named groups are recorded.
            start = log.start;
            extents = reader.extents_from(start).await?;
        }
        let records = log.records.and_then(|records| summarize(records, &extents));
        let next = RemoteLog { start, records };
        if next == log { Ok(()) } else { self.commit(next).await }
    }

    /// Returns whether the remote records below `start` stay, because the topic was just restored.
    fn spares_restored(&self, start: Offset, retention: Retention) -> bool {
        let Some(restored_ms) = self.tiering.node.replicas.restored_ms(self.topic.id) else {
            return false;
        };
        // Without uploads, the later records expire in the local log.
        let is_local = self.topic.settings.remote_log_copy_disable;
        let expired_below = if is_local { start.max(self.status.deletable_below) } else { start };
        let spared = SparedRecords { restored_ms, end_offset: self.status.restored_end };
        spared.must_stay(expired_below, retention.retention_ms, retention.now_ms)
    }
}

/// Returns the start and the extents that a remote log has after this retention.
async fn retained(
    reader: &LogReader,
    retention: Retention,
    pending_bytes: u64,
) -> Result<(Offset, Vec<Extent>), RemoteError> {
    let mut start = reader.log.start;
    let mut extents = reader.extents_from(start).await?;
    while let Some(higher) = retention.new_start(&extents, pending_bytes) {
        (start, extents) = (higher, reader.extents_from(higher).await?);
    }
    Ok((start, extents))
}

/// Returns `records` with the size and the first chunk of these extents, if there are any.
pub(super) fn summarize(records: RemoteRecords, extents: &[Extent]) -> Option<RemoteRecords> {
    let first = extents.first()?;
    let bytes = extents.iter().map(|extent| extent.bytes).sum();
    Some(RemoteRecords {
        bytes,
        first_chunk_end: first.end,
        first_chunk_ms: first.newest_ms,
        ..records
    })
}

/// Decodes a manifest's snapshot.
pub(super) fn decode_snapshot(bytes: &[u8]) -> Result<PartitionSnapshot, RemoteError> {
    PartitionSnapshot::decode(bytes).map_err(|error| {
        RemoteError::Other(format!(
            "cannot decode the producer state and leader epochs of the remote log: {error}"
        ))
    })
}

/// Reads the manifest past all caches, because it must prove that this node can reach the records.
async fn apply_manifest(tiering: &Tiering, partition: &Arc<Partition>) -> Result<(), JobError> {
    let log = partition.tier_status().ok_or(JobError::Outdated)?.log;
    let snapshot = match log.manifest() {
        Some(id) => {
            let folder = tiering.store.folder(&tiering.node.image.load(), partition.id());
            let manifest = folder.manifest(id).await;
            decode_snapshot(&manifest.map_err(|it| it.affecting(log.start..log.end()))?.snapshot)?
        }
        None => PartitionSnapshot::default(),
    };
    tiering.keep_damaged(partition);
    let partition = Arc::clone(partition);
    match spawn_blocking(move || partition.apply_manifest(log, snapshot)).await {
        Ok(Ok(())) => Ok(()),
        Ok(Err(_)) | Err(_) => Err(JobError::Outdated), // the log is closing, or busy
    }
}
