//! A memory budget that several connections share for their large responses.

use std::{
    borrow::Cow,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// The size from which a response counts against the budget.
pub(crate) const LARGE_BYTES_MIN: usize = 1 << 20;

type Acquiring = Pin<Box<dyn Future<Output = Result<OwnedSemaphorePermit, AcquireError>> + Send>>;

/// The budget. A connection reads a large response only once it fits, and the response counts until
/// its last slice is dropped. One that exceeds the whole budget waits until it is the only one.
#[derive(Debug, Clone)]
pub struct ResponseMemory {
    free_kib: Arc<Semaphore>,
    total_kib: u32,
}

/// One connection's share of a budget, for the response that it is receiving.
#[derive(Default)]
pub(crate) struct Reservation {
    memory: Option<ResponseMemory>,
    acquiring: Option<Acquiring>,
    permit: Option<OwnedSemaphorePermit>,
}

struct ReservedFrame {
    bytes: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl ResponseMemory {
    /// Returns a budget of this size.
    #[must_use]
    pub fn new(bytes: u64) -> ResponseMemory {
        let total_kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX).max(1);
        ResponseMemory { free_kib: Arc::new(Semaphore::new(total_kib as usize)), total_kib }
    }
}

impl Reservation {
    pub(crate) fn new(memory: Option<ResponseMemory>) -> Reservation {
        Reservation { memory, ..Reservation::default() }
    }

    /// Ready once a response of this size may be read.
    pub(crate) fn poll_reserve(&mut self, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        let is_needed = bytes >= LARGE_BYTES_MIN && self.permit.is_none();
        let Some(memory) = self.memory.as_ref().filter(|_| is_needed) else {
            return Poll::Ready(());
        };
        let kib = u32::try_from(bytes >> 10).unwrap_or(u32::MAX).min(memory.total_kib);
        let acquire =
            || Box::pin(Arc::clone(&memory.free_kib).acquire_many_owned(kib)) as Acquiring;
        let acquired = ready!(self.acquiring.get_or_insert_with(acquire).as_mut().poll(cx));
        (self.acquiring, self.permit) =
            (None, Some(acquired.expect("the semaphore must stay open")));
        Poll::Ready(())
    }

    /// Returns a received response, which takes the reservation with it.
    pub(crate) fn take_frame(&mut self, frame: Cow<'_, [u8]>) -> Bytes {
        match frame {
            Cow::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
            Cow::Owned(bytes) => {
                Bytes::from_owner(ReservedFrame { bytes, _permit: self.permit.take() })
            }
        }
    }
}

impl AsRef<[u8]> for ReservedFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    #[test]
    fn a_large_response_waits_until_the_last_slice_of_an_earlier_one_is_dropped() {
        let (memory, cx) = (ResponseMemory::new(3 << 20), &mut Context::from_waker(Waker::noop()));
        let [mut first, mut second] = [(); 2].map(|()| Reservation::new(Some(memory.clone())));
        assert!(first.poll_reserve(2 << 20, cx).is_ready());
        let slice = first.take_frame(vec![0; 10].into()).slice(2..4);
        assert!(second.poll_reserve(LARGE_BYTES_MIN - 1, cx).is_ready());
        assert!(second.poll_reserve(100 << 20, cx).is_pending());
        drop(slice);
        assert!(second.poll_reserve(100 << 20, cx).is_ready());
    }
}
