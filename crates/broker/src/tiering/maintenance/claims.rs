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
        Some(_) => Err(RemoteError::ForeignClaim(keys::claim(&state.prefix, state.epoch))),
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

/// Claims an epoch unless it has a claim, and returns the token in that claim. A retried request,
/// or an earlier controller, may have written this cluster's own token.
pub(super) async fn claim(
    store: &RemoteStore,
    state: &StoreState,
    epoch: SweepEpoch,
    token: Uuid,
) -> Result<Uuid, RemoteError> {
    let key = keys::claim(&state.prefix, epoch);
    store.create_exclusively(&key, encode_claim(epoch, token)).await?;
    read(store, &state.prefix, epoch).await?.ok_or_else(|| RemoteError::wrong_store(&key))
}
