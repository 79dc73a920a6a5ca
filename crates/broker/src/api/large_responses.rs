//! Bounds the memory of responses that are larger than the budget for responses, and of the
//! requests that wait for them.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Lets one large response exist at a time, from its encoding until the client has read it.
pub(crate) struct LargeResponses {
    turn: Arc<Semaphore>,
    /// One permit for each byte that waiting requests may hold.
    waiting: Arc<Semaphore>,
    waiting_bytes_max: u32,
}

impl LargeResponses {
    /// Waiting requests get half of `request_bytes_max`, so that producers keep the rest.
    pub fn new(request_bytes_max: u64) -> LargeResponses {
        let waiting_bytes_max = u32::try_from(request_bytes_max / 2).unwrap_or(u32::MAX);
        let [turn, waiting] = [1, waiting_bytes_max as usize].map(Semaphore::new).map(Arc::new);
        LargeResponses { turn, waiting, waiting_bytes_max }
    }

    /// Lets a request wait, unless there is no room for it. One of any size fits if it is alone.
    pub fn admit(&self, request_bytes: usize) -> Option<OwnedSemaphorePermit> {
        let bytes = u32::try_from(request_bytes).unwrap_or(u32::MAX).min(self.waiting_bytes_max);
        Arc::clone(&self.waiting).try_acquire_many_owned(bytes).ok()
    }

    /// Waits until the previous large response is gone.
    pub async fn turn(&self) -> OwnedSemaphorePermit {
        Arc::clone(&self.turn).acquire_owned().await.expect("the semaphore is never closed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_requests_get_half_of_the_memory_unless_one_is_alone() {
        let responses = LargeResponses::new(100);
        let alone = responses.admit(1000).expect("nothing waits");
        assert!(responses.admit(1).is_none());
        drop(alone);
        let admitted = [30, 30, 20].map(|bytes| responses.admit(bytes));
        assert_eq!(admitted.each_ref().map(Option::is_some), [true, false, true]);
    }
}
