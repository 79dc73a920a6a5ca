//! A thread pool that decompresses and recompresses batches, so that this CPU work doesn't stall
//! other connections.

use std::{
    io,
    num::NonZero,
    sync::Arc,
    thread::{self, available_parallelism},
};

use crossbeam::channel::{Receiver, Sender, bounded};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

/// The number of requests per thread that may hold recompressed batches: one in progress, and one
/// waiting for WAL memory. Further requests queue, and their connections read nothing meanwhile.
const PERMITS_PER_THREAD: usize = 2;

type Work = Box<dyn FnOnce() + Send>;

/// A handle to the pool. Its threads exit when the last handle is dropped.
#[derive(Clone)]
pub(crate) struct Recompressor {
    permits: Arc<Semaphore>,
    jobs: Sender<Work>,
}

/// Held while recompressed batches are in memory that no other limit accounts for.
pub(crate) struct RecompressPermit {
    _permit: OwnedSemaphorePermit,
}

impl Recompressor {
    /// Starts one thread per two CPUs, which leaves the rest for requests that need no
    /// recompression, but no more than `threads_max`.
    ///
    /// # Errors
    /// Fails if a thread can't be spawned.
    pub fn start(threads_max: usize) -> io::Result<Recompressor> {
        let threads = available_parallelism().map_or(1, NonZero::get).div_ceil(2).min(threads_max);
        let permits = threads * PERMITS_PER_THREAD;
        let (jobs, queue): (Sender<Work>, Receiver<Work>) = bounded(permits);
        for number in 0..threads {
            let queue = queue.clone();
            let run = move || queue.into_iter().for_each(|work| work());
            thread::Builder::new().name(format!("recompressor-{number}")).spawn(run)?;
        }
        Ok(Recompressor { permits: Arc::new(Semaphore::new(permits)), jobs })
    }

    /// Waits for a permit in FIFO order, and then runs `work` on the pool. Returns `None` if a pool
    /// thread has panicked.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<(T, RecompressPermit)> {
        let permit = Arc::clone(&self.permits).acquire_owned().await.ok()?;
        let (done, outcome) = oneshot::channel();
        let work = move || {
            // Skip the work if the client has disconnected. The permit is released only here,
            // because the job occupied a queue slot until now.
            if !done.is_closed() {
                let _ = done.send((work(), RecompressPermit { _permit: permit }));
            }
        };
        // The queue has one slot per permit, so it is never full.
        self.jobs.try_send(Box::new(work)).ok()?;
        outcome.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{Future as _, poll_fn},
        pin::pin,
        sync::{
            Mutex,
            atomic::{AtomicUsize, Ordering},
            mpsc,
        },
        task::{Context, Poll, Waker},
    };

    use tokio::runtime::Builder;

    use super::*;

    #[test]
    fn jobs_of_disconnected_clients_are_skipped_and_release_their_permits() {
        let recompressor = Recompressor::start(2).expect("threads");
        let permits = recompressor.permits.available_permits();
        let mut context = Context::from_waker(Waker::noop());
        let (go, wait) = mpsc::sync_channel::<()>(1);
        let wait = Arc::new(Mutex::new(wait));
        let worked = Arc::new(AtomicUsize::new(0));
        for _ in 0..4 * permits {
            let (wait, worked) = (Arc::clone(&wait), Arc::clone(&worked));
            let gone = pin!(recompressor.run(move || {
                let _ = wait.lock().expect("no panic").recv();
                worked.fetch_add(1, Ordering::SeqCst);
            }))
            .poll(&mut context);
            assert!(gone.is_pending());
        }
        let mut last = pin!(recompressor.run(|| 7));
        assert!(last.as_mut().poll(&mut context).is_pending(), "it waits for its turn");
        drop(go);
        let outcome = loop {
            match last.as_mut().poll(&mut context) {
                Poll::Ready(outcome) => break outcome.map(|(outcome, _)| outcome),
                Poll::Pending => thread::yield_now(),
            }
        };
        assert_eq!(outcome, Some(7));
        let worked = worked.load(Ordering::SeqCst);
        assert!(worked < permits, "{worked} works were done for nobody");
    }

    #[test]
    fn a_job_without_a_permit_waits_until_one_is_released() {
        let runtime = Builder::new_current_thread().build().expect("a runtime");
        let recompressor = Recompressor::start(2).expect("threads");
        let permits = recompressor.jobs.capacity().expect("a bounded queue");
        runtime.block_on(async {
            let mut held = Vec::new();
            for number in 0..permits {
                let (outcome, permit) = recompressor.run(move || number).await.expect("a thread");
                assert_eq!(outcome, number);
                held.push(permit);
            }
            let mut late = pin!(recompressor.run(|| "late"));
            let polled = poll_fn(|context| Poll::Ready(late.as_mut().poll(context))).await;
            assert!(polled.is_pending(), "what has become of earlier work is in memory still");
            assert_eq!(recompressor.permits.available_permits(), 0);
            held.pop();
            assert!(late.await.is_some_and(|(outcome, _)| outcome == "late"));
        });
    }
}
