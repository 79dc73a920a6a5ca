//! Tries every kind of request that Tidelog needs, for `tidelog backup check`.

use bytes::Bytes;

use super::{RemoteError, RemoteStore, StoreError};
use crate::common::random_u64;

const CONTENTS: Bytes = Bytes::from_static(b"Written by `tidelog backup check`; safe to delete.");
const NAMES: [&str; 3] = ["copied", "created", "written"];

/// What a check has found wrong with a store. The text continues a sentence about the store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Inconsistency {
    /// The object with this key can be read after its deletion.
    #[error("still has {0} after deleting it")]
    NotDeleted(String),
    /// An object in this folder has other contents than were written.
    #[error("returns other bytes than were written to {0}")]
    OtherBytes(String),
    /// The listing of this folder differs from what was written.
    #[error("doesn't list the objects that were written to {0}")]
    NotListed(String),
}

impl RemoteStore {
    /// Checks the store in a folder of its own, which it then removes unless a policy locks it.
    pub async fn check(&self) -> Result<(), RemoteError> {
        // Some stores would create a missing bucket at the first write.
        self.list("").await?;
        let folder = format!("check-{:016x}", random_u64());
        let keys = NAMES.map(|name| format!("{folder}/{name}"));
        let tried = self.try_requests(&folder, &keys).await;
        let deleted = self.delete(keys.to_vec()).await;
        if deleted.as_ref().is_err_and(RemoteError::is_locked) {
            return tried;
        }
        tried.and(deleted)?;
        match self.get(&keys[0], None).await {
            Ok(_) => Err(RemoteError::Inconsistent(Inconsistency::NotDeleted(keys[0].clone()))),
            Err(error) if error.is_missing() => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn try_requests(&self, folder: &str, keys: &[String; 3]) -> Result<(), RemoteError> {
        let [copied, created, written] = keys;
        self.put(written, vec![CONTENTS]).await?;
        self.create_exclusively(created, CONTENTS).await?;
        self.copy(written, copied).await?;
        let is_intact = self.get(created, None).await? == CONTENTS
            && self.get(copied, Some(3..9)).await? == CONTENTS[3..9];
        if !is_intact {
            return Err(RemoteError::Inconsistent(Inconsistency::OtherBytes(folder.to_owned())));
        }
        let mut listed = self.list(folder).await?.objects;
        listed.sort_unstable();
        if listed != NAMES.map(|name| (name.to_owned(), CONTENTS.len() as u64)) {
            return Err(RemoteError::Inconsistent(Inconsistency::NotListed(folder.to_owned())));
        }
        Ok(())
    }

    /// Writes an object unless its key exists, and checks that the store refuses a second write.
    pub async fn create_exclusively(&self, key: &str, bytes: Bytes) -> Result<(), RemoteError> {
        for _ in 0..2 {
            match self.create(key, bytes.clone()).await {
                Err(RemoteError::Request { cause: StoreError::AlreadyExists, .. }) => return Ok(()),
                Err(error) if error.is_locked() => return Ok(()),
                created => created?,
            }
        }
        Err(RemoteError::NoConditionalWrites(key.to_owned()))
    }
}
