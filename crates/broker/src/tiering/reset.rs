//! Performs the actions of a [`Reset`], for a repair or at an operator's request.

use std::{ops::Range, time::Duration};

use tidelog_protocol::extensions::loss::{LOST_STORE, ListedLoss};
use tidelog_remote::tiering::reset::{Reset, ResetState};
use tidelog_types::{
    ErrorCode, Offset,
    recorded_loss::{LossKind, LossReport},
    remote_log::RemoteLogChange,
};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::{check_claim, controller_link, jobs::JobError};
use crate::{
    common::{Rejection, rejection},
    node_context::NodeContext,
    partition::Partition,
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
    let Some(state) = image.remote().store().filter(|state| state.is_claimed) else { return false };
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
        Err(RemoteError::WrongStore(_)) => match Reset::of_lost_store(status) {
            Ok(reset) => {
                run(node, partition, reset, LOST_STORE).await.map(|()| GiveUpOutcome::Emptied)
            }
            Err(offsets) => Ok(GiveUpOutcome::Lacks(offsets)),
        },
        Err(error) => Err(error.into()),
    };
    result.map_err(|error| match error {
        JobError::Outdated => outdated(),
        JobError::Failed(error) => Rejection::new(ErrorCode::KafkaStorageError, error.to_string()),
    })
}

/// Returns whether [`give_up_store`] has recorded this loss. A stored loss has no field for that.
pub(crate) fn is_of_lost_store(loss: &ListedLoss) -> bool {
    loss.kind == LossKind::RemoteLogDamaged.name() && loss.detail.contains(LOST_STORE)
}

/// Records the whole remote log as damaged, and then empties it.
pub(super) async fn run(
    node: &NodeContext,
    partition: &Partition,
    mut reset: Reset,
    cause: &str,
) -> Result<(), JobError> {
    loop {
        match reset.state().clone() {
            ResetState::RecordingLoss(offsets) => {
                record_durably(node, partition, offsets, cause).await?;
                reset.on_loss_recorded(partition.id(), &partition.uploaded_offsets());
            }
            ResetState::Committing(change) => return commit(node, partition, change).await,
            ResetState::Outdated => return Err(JobError::Outdated),
        }
    }
}

async fn commit(
    node: &NodeContext,
    partition: &Partition,
    change: RemoteLogChange,
) -> Result<(), JobError> {
    if !matches!(controller_link::commit(node, vec![change]).await.as_deref(), Ok([Ok(())])) {
        return Err(JobError::Outdated);
    }
    warn!(
        partition = partition.log().name(), start_offset = %change.next.start,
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
    timeout(TIMEOUT, stored).await.map_err(|_| RemoteError::LossNotRecorded.into())
}
