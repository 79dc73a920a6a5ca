//! A thread that decompresses and scans batches for timestamp lookups. Even a small batch can take
//! milliseconds, which must not stall connections or other log readers.

use std::{io, sync::Arc, thread};

use crossbeam::channel::{Receiver, Sender, bounded};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The memory that one permit stands for.
const PERMIT_BYTES: usize = 64 << 10;

type Walk = (Box<dyn FnOnce() + Send>, WalkerPermit);

/// A handle to the walker thread, which exits when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct RecordWalker {
    /// `None` in the simulator.
    walks: Option<Sender<Walk>>,
    memory: Arc<Semaphore>,
    /// The total number of permits. It also limits concurrent searches, since each takes one.
    permits: usize,
}

/// A memory reservation, held while batches wait to be scanned.
pub(crate) struct WalkerPermit {
    _permit: Option<OwnedSemaphorePermit>,
}

impl RecordWalker {
    /// Starts the walker thread. `memory_bytes` limits all batches that are being read, queued or
    /// scanned.
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(memory_bytes: usize) -> io::Result<RecordWalker> {
        let permits = memory_bytes / PERMIT_BYTES;
        let (walks, queue): (Sender<Walk>, Receiver<Walk>) = bounded(permits);
        let run = move || queue.into_iter().for_each(|(walk, _permit)| walk());
        thread::Builder::new().name("record-walker".to_owned()).spawn(run)?;
        Ok(RecordWalker { walks: Some(walks), memory: Arc::new(Semaphore::new(permits)), permits })
    }

    /// Returns the simulator's walker, which scans on its caller's thread.
    pub fn without_thread() -> RecordWalker {
        RecordWalker { walks: None, memory: Arc::new(Semaphore::new(1)), permits: 1 }
    }

    /// Waits for `bytes` of memory, in FIFO order. A request above the limit takes all of the
    /// memory.
    pub async fn reserve(&self, bytes: usize) -> WalkerPermit {
        let permits = bytes.div_ceil(PERMIT_BYTES).clamp(1, self.permits);
        let permits =
            u32::try_from(permits).expect("the timestamp search's permits must fit a u32");
        // The semaphore is never closed.
        WalkerPermit { _permit: Arc::clone(&self.memory).acquire_many_owned(permits).await.ok() }
    }

    /// Queues `walk` to run on the walker thread. Never waits.
    pub fn queue(&self, permit: WalkerPermit, walk: impl FnOnce() + Send + 'static) {
        match &self.walks {
            // The queue has one slot per permit, so it is never full.
            Some(walks) => _ = walks.try_send((Box::new(walk), permit)),
            None => walk(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        sync::mpsc,
        task::{Context, Poll, Waker},
        thread,
    };

    use super::*;

    const MEMORY_BYTES: usize = 4 << 20;

    #[test]
    fn a_search_without_memory_waits_until_others_are_done() {
        let walker = RecordWalker::start(MEMORY_BYTES).expect("a thread");
        let mut context = Context::from_waker(Waker::noop());
        let mut enter = |bytes| match pin!(walker.reserve(bytes)).poll(&mut context) {
            Poll::Ready(permit) => Some(permit),
            Poll::Pending => None,
        };
        let (go, wait) = mpsc::sync_channel::<()>(1);
        let most = enter(MEMORY_BYTES - PERMIT_BYTES).expect("there is room");
        walker.queue(most, move || {
            let _ = wait.recv();
        });
        let last = enter(1).expect("there is room");
        assert!(enter(1).is_none());
        let (sender, receiver) = mpsc::sync_channel(1);
        walker.queue(last, move || sender.send("opened").expect("it is heard"));
        drop(go);
        assert_eq!(receiver.recv(), Ok("opened"));
        let alone = loop {
            match enter(10 * MEMORY_BYTES) {
                Some(permit) => break permit,
                None => thread::yield_now(),
            }
        };
        assert!(enter(1).is_none());
        drop(alone);
        assert!(enter(1).is_some());
    }
}
