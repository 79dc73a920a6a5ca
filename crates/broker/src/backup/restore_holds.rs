//! Writes, reads and deletes a restore's hold: a copy of its point that stops the source's sweep.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use tidelog_metadata::image::backup::RestorePhase;
use tidelog_remote::{keys, restore_point::RestorePoint};
use tidelog_types::backup::RestoreSource;
use tokio::time::timeout;
use tracing::warn;

use super::{Backups, RESPONSE_TIMEOUT};
use crate::remote_store::RemoteError;

impl Backups {
    pub(super) async fn write_hold(&self, source: &RestoreSource) -> Result<(), RemoteError> {
        let point = self.store.restore_point(&source.prefix, source.point).await?;
        self.store.hold(&source.prefix, &self.holder(), point.encode(source.point.id)).await
    }

    /// Checks that the source's sweep has not deleted the point.
    pub(super) async fn confirm_point(&self, source: &RestoreSource) -> Result<(), RemoteError> {
        self.store.get(&keys::restore_point(&source.prefix, source.point), Some(0..1)).await?;
        Ok(())
    }

    /// Reads the copy of the point that is the restore's hold. A deposed controller's late deletion
    /// of the previous hold may have removed that, and the point itself serves then.
    pub(super) async fn read_held(
        &self,
        source: &RestoreSource,
    ) -> Result<RestorePoint, RemoteError> {
        match self.read_from_holds(source).await? {
            Some(point) => Ok(point),
            None => self.store.restore_point(&source.prefix, source.point).await,
        }
    }

    /// Returns `None` if no hold of this cluster has an intact copy of the point.
    pub(super) async fn read_from_holds(
        &self,
        source: &RestoreSource,
    ) -> Result<Option<RestorePoint>, RemoteError> {
        match self.store.restore_point_at(self.hold_key(source), source.point).await {
            Err(error) if error.is_damage() => {}
            read => return read.map(Some),
        }
        for key in self.listed_holds(source).await? {
            match self.store.restore_point_at(key, source.point).await {
                Err(error) if error.is_damage() => {}
                read => return read.map(Some),
            }
        }
        Ok(None)
    }

    pub(super) async fn release_holds(&self, source: &RestoreSource) -> Result<(), RemoteError> {
        let mut holds = BTreeSet::from_iter(self.listed_holds(source).await?);
        holds.insert(self.hold_key(source));
        try_join_all(holds.iter().map(|key| self.store.release(key))).await?;
        Ok(())
    }

    /// Deletes the hold that a cancelled restore may have left. Returns false if that has failed.
    pub(super) async fn release_left_hold(&self, source: &RestoreSource) -> bool {
        let error = match timeout(RESPONSE_TIMEOUT, self.release_unless_needed(source)).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the store doesn't respond".to_owned(),
        };
        warn!(
            key = self.hold_key(source),
            error,
            "cannot delete the hold of a finished restore (an object that protects the backup from \
             deletion), so the cluster that wrote the backup deletes no objects from the remote \
             store; if that lasts, run `tidelog backup release` in that cluster"
        );
        false
    }

    async fn release_unless_needed(&self, source: &RestoreSource) -> Result<(), RemoteError> {
        // A cluster that may not write the hold may not delete it either.
        let listed = self.listed_holds(source).await?;
        let is_needed = self.node.image.load().backup().restore().is_some_and(|restore| {
            restore.source.prefix == source.prefix && restore.phase > RestorePhase::Hold
        });
        if !is_needed && self.is_active_controller() {
            try_join_all(listed.iter().map(|key| self.store.release(key))).await?;
        }
        Ok(())
    }

    /// Returns the keys of this cluster's holds on the source.
    async fn listed_holds(&self, source: &RestoreSource) -> Result<Vec<String>, RemoteError> {
        let names = self.store.holds(&source.prefix).await?.active_of(&self.holder());
        Ok(names.iter().map(|name| keys::hold(&source.prefix, name)).collect())
    }

    /// Returns the key that the hold has unless the store has refused to delete an earlier one.
    fn hold_key(&self, source: &RestoreSource) -> String {
        keys::hold(&source.prefix, &self.holder())
    }

    fn holder(&self) -> String {
        keys::restore_holder(self.node.image.load().cluster().cluster_id().unwrap_or_default())
    }
}
