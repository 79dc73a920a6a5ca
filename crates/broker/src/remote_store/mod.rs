//! The remote store: its requests, their failures, and cached reads of remote logs.

mod backup_objects;
mod block_cache;
mod damage_reports;
mod health;
mod holds;
mod log_objects;
mod pacer;
mod reader;
mod store_check;
mod store_trait;
mod transfer_budget;

use std::{ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use tidelog_remote::{FormatError, Sizes, maintenance::MaintenanceError, tiering::TieringError};
use tidelog_types::{Entry, ErrorCode, Offset};
use tokio::sync::oneshot;

pub(crate) use self::health::{Activity, Failure, Health};
pub use self::store_check::Inconsistency;
pub use self::store_trait::{Listing, ObjectStore, StoreError, StoreFuture};
pub use self::{
    block_cache::{LoadWait, Loaded},
    reader::RemoteRead,
};
pub(crate) use self::{
    damage_reports::{damage_key, may_be_damaged, offsets_to_keep, recorded_damage},
    log_objects::LogFolder,
    pacer::Pacer,
    reader::{LogReader, RemoteReader},
    transfer_budget::TransferBudget,
};
use crate::{common::loss_queue::LossQueue, metrics::BrokerMetrics};

/// The store that a broker is started with.
#[derive(Clone)]
pub struct RemoteParts {
    /// The store. It must cost nothing until its first request.
    pub store: Arc<dyn ObjectStore>,
    /// The sizes of the objects that this broker writes.
    pub sizes: Sizes,
    /// Whether this is a single node whose data directory was copied. Its registration then
    /// requests a fork. The server marks the directory as original only after `Broker::start` has
    /// returned, so a crash in between loses nothing.
    pub is_copy: bool,
    /// Whether this is the default store, inside the data directory. A copy of the directory has
    /// its own store and needs no fork, but no other node may join.
    pub is_in_data_dir: bool,
}

/// The reason why work with the remote store failed. The text names the object, if there is one.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RemoteError {
    /// A request failed.
    #[error("cannot {action} {key} in the remote store: {cause}")]
    Request {
        /// A verb, such as `read`.
        action: &'static str,
        /// The object or folder.
        key: String,
        /// The store's error.
        cause: StoreError,
    },
    /// An object can't be decoded.
    #[error("the object {key} in the remote store {cause}")]
    Format {
        /// The object.
        key: String,
        /// What is wrong with it.
        cause: FormatError,
    },
    /// The object with these offsets, or with their index, is missing or damaged.
    #[error("offsets {} to {} are unreadable: {cause}", .offsets.start, .offsets.end - 1)]
    Unreadable {
        /// The offsets.
        offsets: Range<i64>,
        /// The error that names the object.
        cause: Box<RemoteError>,
    },
    /// Records are neither in the remote log nor on this broker.
    #[error(
        "offsets {} to {} are neither in the remote log nor on this node; delete the records below \
         offset {} to let consumers continue",
        .0.start, .0.end - 1, .0.end
    )]
    Gap(Range<i64>),
    /// Each read of this object has returned other invalid bytes, so the object may be intact.
    #[error("each read of {0} in the remote store returns other bytes; check the store's health")]
    Garbled(String),
    /// The store lacks the cluster's claims at this key.
    #[error(
        "the remote store lacks {0}, which this cluster has written: set remote.storage.url to the \
         same bucket or shared directory on every node, check that a directory is mounted, and \
         copy all objects when you move the store. If the store is lost, see \
         docs/operations/tiered-storage.md"
    )]
    WrongStore(String),
    /// The claim with this key has another cluster's token.
    #[error(
        "another cluster has written {0} in the remote store; uploads continue once the active \
         controller has moved this cluster to a new prefix there"
    )]
    ForeignClaim(String),
    /// No controller has chosen a prefix yet.
    #[error("this cluster has no prefix in the remote store yet")]
    NoPrefix,
    /// The store has accepted a second conditional write of this key.
    #[error(
        "the remote store overwrote {0} in a conditional write, so two clusters could overwrite \
         each other's objects; use a store that supports conditional writes"
    )]
    NoConditionalWrites(String),
    /// The store doesn't show what was written to it.
    #[error("the remote store {0}; use a store whose reads and listings show every earlier write")]
    Inconsistent(Inconsistency),
    /// An upload or a repair can't succeed until an operator acts.
    #[error(transparent)]
    Tiering(#[from] TieringError),
    /// A sweep or a fork has stopped for now.
    #[error(transparent)]
    Maintenance(#[from] MaintenanceError),
    /// An intact manifest has a snapshot that this release can't decode.
    #[error("cannot decode the producer state and leader epochs of the remote log: {cause}")]
    InvalidSnapshot {
        /// What is wrong with it.
        cause: String,
    },
    /// This node can't read the records that it should upload.
    #[error("cannot read offset {offset} of the local log: {cause}")]
    LocalLogUnreadable {
        /// The first offset of the read.
        offset: Offset,
        /// The log's error.
        cause: String,
    },
    /// The request to commit a remote log has failed. It may still take effect.
    #[error("cannot record a change of the remote log in the cluster's metadata: {}", .0.text())]
    NotCommitted(ErrorCode),
    /// The list of losses has not taken an entry in time.
    #[error("cannot record the loss; the active controller has not stored it in time")]
    LossNotRecorded,
    /// A shutdown has cancelled the work.
    #[error("the node is stopping")]
    Stopping,
    /// Any other cause, as a whole sentence.
    #[error("{0}")]
    Other(String),
}

impl RemoteError {
    /// Returns the error for work that a shutdown has cancelled.
    pub(crate) fn stopping() -> RemoteError {
        RemoteError::Stopping
    }

    /// Returns the error for a store that lacks the cluster's claims at `key`.
    pub(crate) fn wrong_store(key: &str) -> RemoteError {
        RemoteError::WrongStore(key.to_owned())
    }

    /// Returns whether the object exists, and a policy of the store protects it.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self, RemoteError::Request { cause: StoreError::Locked(_), .. })
    }

    /// Returns whether the store works, but refuses to delete an object.
    pub(crate) fn is_refused_delete(&self) -> bool {
        self.is_locked()
            || matches!(self, RemoteError::Request { cause: StoreError::DeleteDenied(_), .. })
    }

    /// Returns whether the store responded that the object doesn't exist.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(self, RemoteError::Request { cause: StoreError::NotFound, .. })
    }

    /// Returns whether records or their index are missing or damaged, so that no retry helps.
    pub(crate) fn is_damage(&self) -> bool {
        use RemoteError::{Format, Gap, Unreadable};
        self.is_missing() || matches!(self, Format { .. } | Unreadable { .. } | Gap(_))
    }

    /// Adds the affected offsets to damage, so that an operator can delete past them.
    pub(crate) fn affecting(self, offsets: Range<Offset>) -> RemoteError {
        let offsets = offsets.start.0..offsets.end.0;
        match self {
            RemoteError::Unreadable { cause, .. } => RemoteError::Unreadable { offsets, cause },
            cause if cause.is_damage() => {
                RemoteError::Unreadable { offsets, cause: Box::new(cause) }
            }
            other => other,
        }
    }
}

/// The broker's client of the store, which counts requests and names the key in each error.
pub(crate) struct RemoteStore {
    store: Arc<dyn ObjectStore>,
    pub metrics: Arc<BrokerMetrics>,
    pub health: Health,
    losses: LossQueue,
    pub sizes: Sizes,
    pub transfers: TransferBudget,
}

impl RemoteStore {
    /// `transfer_bytes` is the memory for uploads and restores.
    pub fn new(
        parts: &RemoteParts,
        transfer_bytes: u64,
        metrics: Arc<BrokerMetrics>,
        losses: LossQueue,
    ) -> RemoteStore {
        let store = Arc::clone(&parts.store);
        let health = Health::new(Arc::clone(&metrics));
        let transfers = TransferBudget::new(transfer_bytes);
        RemoteStore { store, metrics, health, losses, sizes: parts.sizes, transfers }
    }

    /// Returns the size of the batches at which a chunk or a pack is full.
    pub fn object_bytes(&self) -> u64 {
        (self.sizes.chunk_bytes as u64).min(self.transfers.bytes_max() / 4 * 3)
    }

    /// Runs the copies and checksums of an upload on the store's thread, which serves no client.
    pub async fn prepare<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RemoteError> {
        let (reply, result) = oneshot::channel();
        self.store.prepare(Box::new(move || drop(reply.send(work()))));
        result.await.or(Err(RemoteError::stopping()))
    }

    pub async fn put(&self, key: &str, pieces: Vec<Bytes>) -> Result<(), RemoteError> {
        let bytes: usize = pieces.iter().map(Bytes::len).sum();
        self.request("write", key, self.store.put(key, pieces)).await?;
        self.metrics.remote.written_bytes.inc_by(bytes as u64);
        Ok(())
    }

    async fn create(&self, key: &str, bytes: Bytes) -> Result<(), RemoteError> {
        self.request("write", key, self.store.create(key, bytes)).await
    }

    pub async fn get(&self, key: &str, range: Option<Range<u64>>) -> Result<Bytes, RemoteError> {
        let bytes = self.request("read", key, self.store.get(key, range)).await?;
        self.metrics.remote.read_bytes.inc_by(bytes.len() as u64);
        Ok(bytes)
    }

    pub async fn list(&self, folder: &str) -> Result<Listing, RemoteError> {
        self.request("list", if folder.is_empty() { "/" } else { folder }, self.store.list(folder))
            .await
    }

    pub async fn copy(&self, from: &str, to: &str) -> Result<(), RemoteError> {
        self.request("copy", from, self.store.copy(from, to)).await
    }

    pub async fn delete(&self, keys: Vec<String>) -> Result<(), RemoteError> {
        let Some(first) = keys.first().cloned() else { return Ok(()) };
        self.request("delete", &first, self.store.delete(keys)).await
    }

    async fn request<T>(
        &self,
        action: &'static str,
        key: &str,
        request: StoreFuture<T>,
    ) -> Result<T, RemoteError> {
        let result = request.await;
        let has_failed =
            !matches!(result, Ok(_) | Err(StoreError::NotFound | StoreError::AlreadyExists));
        let outcome = if has_failed { "failed" } else { "ok" };
        self.metrics.remote.requests.with_label_values(&[action, outcome]).inc();
        result.map_err(|cause| RemoteError::Request { action, key: key.to_owned(), cause })
    }
}

/// Copies batches into one block of an object.
pub(crate) fn block_of(entries: &[Entry]) -> Bytes {
    let mut block = BytesMut::with_capacity(entries.iter().map(Entry::len).sum());
    for entry in entries {
        block.extend_from_slice(&entry.header);
        block.extend_from_slice(&entry.records);
    }
    block.freeze()
}
