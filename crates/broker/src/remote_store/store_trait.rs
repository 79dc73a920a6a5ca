//! The interface of an object store, which buckets, a directory and the simulator implement.

use std::{ops::Range, pin::Pin};

use bytes::Bytes;

/// A request in flight. Dropping it abandons the request, which the store may still execute.
pub type StoreFuture<T> = Pin<Box<dyn Future<Output = Result<T, StoreError>> + Send>>;

/// The reason why a request failed. A failed write may still take effect, even much later.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The object doesn't exist.
    #[error("it is missing")]
    NotFound,
    /// [`ObjectStore::create`] found an object with its key.
    #[error("it exists already")]
    AlreadyExists,
    /// A policy of the store keeps an object from being deleted or replaced for now.
    #[error("{0}")]
    Locked(String),
    /// The store has refused to delete an object for another reason, such as a missing right.
    #[error("{0}")]
    DeleteDenied(String),
    /// Any other cause, with what to do about it. The text has no secret.
    #[error("{0}")]
    Failed(String),
}

/// The direct contents of a folder, without the folder's own key, in any order.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Listing {
    /// The name and the size of each object.
    pub objects: Vec<(String, u64)>,
    /// The names of the folders.
    pub folders: Vec<String>,
}

/// A store of immutable objects, whose keys are paths with `/`. A request may take any time
/// while it makes progress, and fails if it stalls. A write is durable once it has succeeded.
pub trait ObjectStore: Send + Sync {
    /// Writes an object that consists of these pieces.
    fn put(&self, key: &str, pieces: Vec<Bytes>) -> StoreFuture<()>;
    /// Writes an object unless the key exists. A retry may find its own object.
    fn create(&self, key: &str, bytes: Bytes) -> StoreFuture<()>;
    /// Reads an object, or a range of it. The result is shorter if the object ends early.
    fn get(&self, key: &str, range: Option<Range<u64>>) -> StoreFuture<Bytes>;
    /// Lists a folder; `""` is the root. A missing folder is empty. A listing that may be
    /// incomplete is an error.
    fn list(&self, folder: &str) -> StoreFuture<Listing>;
    /// Copies an object within the store.
    fn copy(&self, from: &str, to: &str) -> StoreFuture<()>;
    /// Deletes objects. A missing one is no error. If the store refuses some, the others still go.
    fn delete(&self, keys: Vec<String>) -> StoreFuture<()>;
    /// Runs the copies and checksums that prepare an upload. A store with a thread of its own runs
    /// them there. Dropping `work` reports that the node is stopping.
    fn prepare(&self, work: Box<dyn FnOnce() + Send>) {
        work();
    }
}
