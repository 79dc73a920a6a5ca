//! Lists, writes and releases holds, also in a store that refuses to delete or replace them.

use bytes::Bytes;
use tidelog_remote::{
    holds::{Holds, release_marker},
    keys,
};

use super::{RemoteError, RemoteStore};
use crate::common::random_u64;

impl RemoteStore {
    /// Lists the holds on a prefix.
    pub async fn holds(&self, prefix: &str) -> Result<Holds, RemoteError> {
        let objects = self.list(&keys::holds_folder(prefix)).await?.objects;
        Ok(Holds(objects.into_iter().map(|(name, _)| name).collect()))
    }

    /// Writes a hold for a holder that may have had one before.
    pub async fn hold(
        &self,
        prefix: &str,
        holder: &str,
        contents: Bytes,
    ) -> Result<(), RemoteError> {
        let key = keys::hold(prefix, holder);
        if !self.holds(prefix).await?.is_released(holder) {
            match self.put(&key, vec![contents.clone()]).await {
                Err(error) if error.is_locked() => {}
                written => return written,
            }
        }
        self.put(&format!("{key}.{:016x}", random_u64()), vec![contents]).await
    }

    /// Ends the hold with this key.
    pub async fn release(&self, key: &str) -> Result<(), RemoteError> {
        match self.delete(vec![key.to_owned()]).await {
            Err(error) if error.is_refused_delete() => {
                self.mark(&release_marker(key), Bytes::new()).await
            }
            deleted => deleted,
        }
    }

    /// Writes an object of which only the key matters. It may exist already.
    pub async fn mark(&self, key: &str, contents: Bytes) -> Result<(), RemoteError> {
        match self.put(key, vec![contents]).await {
            Err(error) if error.is_locked() => Ok(()),
            written => written,
        }
    }
}
