//! Tries every kind of request that Tidelog needs, for `tidelog backup check`.

use bytes::Bytes;

use super::{RemoteError, RemoteStore, StoreError};
use crate::common::random_u64;

const CONTENTS: Bytes = Bytes::from_static(b"Written by `tidelog backup check`; safe to delete.");
const NAMES: [&str; 3] = ["copied", "created", "written"];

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
        let is_deleted = match self.get(&keys[0], None).await {
            Err(error) if !error.is_missing() => return Err(error),
            read => read.is_err(),
        };
        require(is_deleted, || format!("still has {} after deleting it", keys[0]))
    }

    async fn try_requests(&self, folder: &str, keys: &[String; 3]) -> Result<(), RemoteError> {
        let [copied, created, written] = keys;
        self.put(written, vec![CONTENTS]).await?;
        self.create_exclusively(created, CONTENTS).await?;
        self.copy(written, copied).await?;
        let is_intact = self.get(created, None).await? == CONTENTS
            && self.get(copied, Some(3..9)).await? == CONTENTS[3..9];
        require(is_intact, || format!("returns other bytes than were written to {folder}"))?;
        let mut listed = self.list(folder).await?.objects;
        listed.sort_unstable();
        let is_listed = listed == NAMES.map(|name| (name.to_owned(), CONTENTS.len() as u64));
        require(is_listed, || format!("doesn't list the objects that were written to {folder}"))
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
        Err(RemoteError::Other(format!(
            "the remote store overwrote {key} in a conditional write, so two clusters could \
             overwrite each other's objects; use a store that supports conditional writes"
        )))
    }
}

fn require(holds: bool, what: impl FnOnce() -> String) -> Result<(), RemoteError> {
    let advice = "use a store whose reads and listings show every earlier write";
    match holds {
        true => Ok(()),
        false => Err(RemoteError::Other(format!("the remote store {}; {advice}", what()))),
    }
}
