//! The claims with which a cluster owns its prefix, one for each epoch.

use tidelog_metadata::StoreState;
use tidelog_remote::{
    keys,
    sweep::{decode_claim, encode_claim},
};
use tidelog_types::{Uuid, remote_log::SweepEpoch};

use crate::remote_store::{RemoteError, RemoteStore};

/// Checks that this node sees the store in which the controller has claimed the current epoch.
pub(crate) async fn check_claim(
    store: &RemoteStore,
    state: &StoreState,
) -> Result<(), RemoteError> {
    match read(store, &state.prefix, state.epoch).await? {
        Some(token) if token == state.token => Ok(()),
        Some(_) => Err(RemoteError::Other(format!(
            "another cluster has written {} in the remote store; uploads continue once the active \
             controller has moved this cluster to a new prefix there",
            keys::claim(&state.prefix, state.epoch)
        ))),
        None => Err(RemoteError::wrong_store(&keys::claim(&state.prefix, state.epoch))),
    }
}

/// Returns the token in an epoch's claim, or `None` if it has no claim.
pub(super) async fn read(
    store: &RemoteStore,
    prefix: &str,
    epoch: SweepEpoch,
) -> Result<Option<Uuid>, RemoteError> {
    let key = keys::claim(prefix, epoch);
    match store.get(&key, None).await {
        Ok(bytes) => match decode_claim(epoch, &bytes) {
            Ok(token) => Ok(Some(token)),
            Err(cause) => Err(RemoteError::Format { key, cause }),
        },
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Claims an epoch. Returns false if another cluster has claimed it.
pub(super) async fn claim(
    store: &RemoteStore,
    prefix: &str,
    epoch: SweepEpoch,
    token: Uuid,
) -> Result<bool, RemoteError> {
    let key = keys::claim(prefix, epoch);
    store.create_exclusively(&key, encode_claim(epoch, token)).await?;
    // A retried request, or an earlier controller, may have written this cluster's own token.
    Ok(read(store, prefix, epoch).await?.ok_or_else(|| RemoteError::wrong_store(&key))? == token)
}
