//! Empties a remote log whose manifest is lost, so that its leader uploads the records again.
//!
//! A lost store looks like one that isn't mounted, so only an operator's request gives it up. That
//! request ends once the empty log is committed, and no node has to remember it.

use std::{ops::Range, time::Duration};

use tidelog_protocol::extensions::{loss::ListedLoss, released_texts::LOST_STORE};
use tidelog_types::{
    ErrorCode, Offset,
    recorded_loss::{LossKind, LossReport},
    remote_log::{RemoteLog, RemoteLogChange},
};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{check_claim, controller_link, jobs::JobError};
use crate::{
    common::{Rejection, rejection},
    node_context::NodeContext,
    partition::{Partition, remote_log::TierStatus},
    remote_store::{RemoteError, RemoteStore, damage_key, may_be_damaged},
};

/// How long a trim waits for the store, and a reset for the list of losses.
const TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What has become of a remote log whose store an operator gives up.
pub(crate) enum GiveUpOutcome {
    /// It is empty, or the store has its manifest.
    NotNeeded,
    Emptied,
    /// It is unchanged, because the leader lacks these offsets.
    Lacks(Range<Offset>),
}

/// Returns whether the store responds, but lacks this cluster's claim.
pub(crate) async fn is_store_missing(node: &NodeContext, store: &RemoteStore) -> bool {
    let image = node.image.load_full();
    let Some(state) = image.remote().store().filter(|it| it.is_claimed) else { return false };
    matches!(timeout(TIMEOUT, check_claim(store, state)).await, Ok(Err(RemoteError::WrongStore(_))))
}

/// Empties a remote log if its store is missing, and this leader has all its records.
pub(crate) async fn give_up_store(
    node: &NodeContext,
    store: &RemoteStore,
    partition: &Partition,
) -> Result<GiveUpOutcome, Rejection> {
    let outdated = || rejection(ErrorCode::NotLeaderOrFollower);
    let Some(status) = partition.tier_status() else { return Ok(GiveUpOutcome::NotNeeded) };
    status.leader_epoch.ok_or_else(outdated)?;
    let Some(manifest) = status.log.manifest() else { return Ok(GiveUpOutcome::NotNeeded) };
    let folder = store.folder(&node.image.load(), partition.id());
    let result = match folder.manifest(manifest).await {
        Ok(_) => Ok(GiveUpOutcome::NotNeeded),
        Err(RemoteError::WrongStore(_)) if status.log.start < status.local_start => {
            Ok(GiveUpOutcome::Lacks(status.log.start..status.local_start))
        }
        Err(RemoteError::WrongStore(_)) => {
            reset(node, partition, &status, LOST_STORE).await.map(|()| GiveUpOutcome::Emptied)
        }
        Err(error) => Err(error.into()),
    };
    result.map_err(|error| match error {
        JobError::Outdated => outdated(),
        JobError::Failed(error) => Rejection::new(ErrorCode::KafkaStorageError, error.to_string()),
    })
}

/// Returns whether [`give_up_store`] has recorded this loss. The stored format of 0.4.0 has no
/// field for that.
pub(crate) fn is_of_lost_store(loss: &ListedLoss) -> bool {
    loss.kind == LossKind::RemoteLogDamaged.name() && loss.detail.contains(LOST_STORE)
}

/// Returns whether this broker leads, and has all records of the remote log.
pub(super) fn may_reset(partition: &Partition, status: &TierStatus) -> bool {
    let local = partition.uploaded_offsets();
    let log = status.log;
    status.leader_epoch.is_some() && local.start <= log.start && log.end() <= local.end
}

/// Records the whole remote log as damaged, and then empties it. Without that entry, a later leader
/// with fewer records would take the others for expired.
pub(super) async fn reset(
    node: &NodeContext,
    partition: &Partition,
    status: &TierStatus,
    cause: &str,
) -> Result<(), JobError> {
    let id = partition.id();
    let log = status.log;
    record_durably(node, partition, log.start..log.end(), cause).await?;
    let leader_epoch = status.leader_epoch.filter(|_| may_reset(partition, status));
    let leader_epoch = leader_epoch.ok_or(JobError::Outdated)?;
    let next = RemoteLog { records: None, ..log };
    let change = RemoteLogChange { id, leader_epoch, previous_manifest: log.manifest(), next };
    if !matches!(controller_link::commit(node, vec![change]).await.as_deref(), Ok([Ok(())])) {
        return Err(JobError::Outdated);
    }
    warn!(
        partition = partition.log().name(), start_offset = %log.start,
        "the remote store has lost a partition's records; uploading them again"
    );
    Ok(())
}

async fn record_durably(
    node: &NodeContext,
    partition: &Partition,
    offsets: Range<Offset>,
    cause: &str,
) -> Result<(), JobError> {
    let id = partition.id();
    let name = partition.log().name();
    let key = damage_key(&node.image.load(), id).ok_or(JobError::Outdated)?;
    let detail =
        format!("records of {name} are only on the disks until they are uploaded again: {cause}");
    node.losses.reopen(LossReport { key, offsets: vec![offsets.clone()], count: 0, detail });
    let stored = async {
        while !may_be_damaged(&node.image.load(), id, &offsets) {
            sleep(POLL_INTERVAL).await;
        }
    };
    let text = "cannot record the loss; that needs an active controller of 0.4.0 or later";
    timeout(TIMEOUT, stored).await.map_err(|_| RemoteError::Other(text.to_owned()).into())
}
