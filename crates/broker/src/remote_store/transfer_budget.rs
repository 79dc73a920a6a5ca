//! The memory and the quota that uploads and restores share.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Pacer;

/// Limits the whole objects that are in memory, and the rate at which they are uploaded.
pub(crate) struct TransferBudget {
    /// One permit for each KiB.
    memory: Arc<Semaphore>,
    kib_max: u32,
    /// `remote.log.manager.copy.max.bytes.per.second`
    pub upload_quota: Pacer,
}

impl TransferBudget {
    pub fn new(bytes: u64) -> TransferBudget {
        let kib_max = u32::try_from(bytes / 1024).expect("the range of the setting must fit");
        let memory = Arc::new(Semaphore::new(kib_max as usize));
        TransferBudget { memory, kib_max, upload_quota: Pacer::default() }
    }

    /// Waits for this much memory, or for all of it.
    pub async fn reserve(&self, bytes: u64) -> OwnedSemaphorePermit {
        let kib = bytes.div_ceil(1024).min(self.kib_max.into()) as u32;
        let reserved = Arc::clone(&self.memory).acquire_many_owned(kib).await;
        reserved.expect("the semaphore must stay open")
    }

    pub fn bytes_max(&self) -> u64 {
        u64::from(self.kib_max) * 1024
    }

    pub fn reserved_bytes(&self) -> u64 {
        self.bytes_max() - self.memory.available_permits() as u64 * 1024
    }
}
