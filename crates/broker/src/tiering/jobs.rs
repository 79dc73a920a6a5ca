//! Runs the jobs that the scheduler starts for a partition.

use std::sync::Arc;

use tidelog_remote::tiering::{
    NewStart, TierStatus, TieringError,
    expiry::{ExpiryEvent, ExpiryFacts, ExpiryRound, ExpiryState},
    schedule::Job,
};
use tidelog_replica::PartitionSnapshot;
use tidelog_types::{
    LeaderEpoch,
    remote_log::{RemoteLog, RemoteLogChange},
};

use super::{Tiering, repair, upload};
use crate::{
    common::spawn_blocking::spawn_blocking,
    partition::{Partition, replica_manager::Topic},
    remote_store::RemoteError,
};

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
    pub tiering: &'a Tiering,
    pub partition: &'a Partition,
    pub status: TierStatus,
    pub topic: Arc<Topic>,
    pub leader_epoch: LeaderEpoch,
}

impl From<RemoteError> for JobError {
    fn from(error: RemoteError) -> JobError {
        JobError::Failed(error)
    }
}

impl From<TieringError> for JobError {
    fn from(error: TieringError) -> JobError {
        JobError::Failed(error.into())
    }
}

/// Runs one job, with the state that the partition has now.
pub(super) async fn run(
    job: Job,
    tiering: &Tiering,
    partition: &Arc<Partition>,
) -> Result<(), JobError> {
    match job {
        Job::RaiseStart => LedPartition::of(tiering, partition)?.raise_start().await,
        Job::ApplyManifest => apply_manifest(tiering, partition).await,
        Job::Repair => repair::run(tiering, partition).await,
        Job::Extend { applies_retention, uploads } => {
            // A failure of retention must not stop the upload.
            let mut retained = Ok(());
            if applies_retention {
                retained = LedPartition::of(tiering, partition)?.apply_retention().await;
            }
            if uploads {
                upload::run(&LedPartition::of(tiering, partition)?).await?;
            }
            retained
        }
    }
}

impl<'a> LedPartition<'a> {
    fn of(tiering: &'a Tiering, partition: &'a Partition) -> Result<Self, JobError> {
        let status = partition.tier_status().ok_or(JobError::Outdated)?;
        let leader_epoch = status.leader_epoch.ok_or(JobError::Outdated)?;
        let topic = tiering.node.replicas.topics().with_id(partition.id().topic_id).cloned();
        let topic = topic.ok_or(JobError::Outdated)?;
        Ok(LedPartition { tiering, partition, status, topic, leader_epoch })
    }

    /// Replaces the remote log, unless the leader or the manifest has changed since this view.
    pub async fn commit(&self, next: RemoteLog) -> Result<(), JobError> {
        let change = RemoteLogChange {
            id: self.partition.id(),
            leader_epoch: self.leader_epoch,
            previous_manifest: self.status.log.manifest(),
            next,
        };
        self.tiering.commits.commit(change).await
    }

    async fn raise_start(&self) -> Result<(), JobError> {
        let mut new_start = self.status.new_start(self.topic.settings.remote_log_copy_disable);
        if let NewStart::Expired(start) = new_start
            && self.partition.defers_retention(start)
        {
            new_start = self.status.new_start_on_request();
        }
        match new_start {
            NewStart::Unchanged => Err(JobError::Outdated),
            NewStart::Requested(start) | NewStart::Expired(start) => {
                self.commit(self.status.log.starting_at(start)).await
            }
        }
    }

    /// Performs the actions of an [`ExpiryRound`].
    async fn apply_retention(&self) -> Result<(), JobError> {
        let LedPartition { tiering, partition, status, topic, .. } = self;
        let retention = tiering.retention(partition, &topic.settings);
        let reader = match partition.remote_reader() {
            Some(reader) if reader.log == status.log => reader,
            _ => return Err(JobError::Outdated),
        };
        let local = partition.log().clone();
        let remote_end = status.log.end();
        let pending_bytes = spawn_blocking(move || local.min_bytes_from(remote_end)).await;
        let mut round = ExpiryRound::new(ExpiryFacts {
            status: *status,
            retention,
            pending_bytes: pending_bytes.or(Err(JobError::Outdated))?,
            restored_ms: tiering.node.replicas.restored_ms(topic.id),
            is_copy_disabled: topic.settings.remote_log_copy_disable,
        });
        loop {
            let event = match round.state() {
                ExpiryState::LoadingExtents(start) => {
                    ExpiryEvent::ExtentsLoaded(reader.extents_from(start).await?)
                }
                ExpiryState::ReportingBlocked(below) => {
                    partition.set_remote_blocked_below(below);
                    ExpiryEvent::Reported
                }
                ExpiryState::ConsultingGate(start) => {
                    if partition.defers_retention(start) {
                        ExpiryEvent::GateDeferred
                    } else {
                        ExpiryEvent::GateOpen
                    }
                }
                ExpiryState::Committing(next) => return self.commit(next).await,
                ExpiryState::Unchanged => return Ok(()),
            };
            round.on_event(event);
        }
    }
}

/// Decodes a manifest's snapshot.
pub(super) fn decode_snapshot(bytes: &[u8]) -> Result<PartitionSnapshot, RemoteError> {
    PartitionSnapshot::decode(bytes)
        .map_err(|error| RemoteError::InvalidSnapshot { cause: error.to_string() })
}

/// Reads the manifest past all caches, because it must prove that this node can reach the records.
async fn apply_manifest(tiering: &Tiering, partition: &Arc<Partition>) -> Result<(), JobError> {
    let log = partition.tier_status().ok_or(JobError::Outdated)?.log;
    let snapshot = match log.manifest() {
        Some(id) => {
            let folder = tiering.store.folder(&tiering.node.image.load(), partition.id());
            let manifest = folder.manifest(id).await;
            let manifest = manifest.map_err(|error| error.affecting(log.start..log.end()))?;
            decode_snapshot(&manifest.snapshot)?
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
