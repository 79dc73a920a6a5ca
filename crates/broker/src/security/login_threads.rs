//! The threads that verify passwords and tokens. That takes milliseconds, and any client can ask
//! for it, so it must not run on the tasks that serve requests.

use std::{io, thread};

use crossbeam::channel::{Sender, bounded};
use tokio::sync::oneshot;

/// The most verifications that may wait for a thread.
const QUEUED_MAX: usize = 1024;
/// The threads use one core in this many, so a flood of logins leaves the others to requests.
const CORES_PER_THREAD: usize = 4;
const THREADS_MAX: usize = 4;

type Job = Box<dyn FnOnce() + Send>;

/// A handle to the threads, which exit when it is dropped.
pub(super) struct LoginThreads {
    jobs: Sender<Job>,
}

impl LoginThreads {
    pub fn start() -> io::Result<LoginThreads> {
        let (jobs, queue) = bounded::<Job>(QUEUED_MAX);
        let cores = thread::available_parallelism().map_or(1, usize::from);
        for number in 0..(cores / CORES_PER_THREAD).clamp(1, THREADS_MAX) {
            let queue = queue.clone();
            let run = move || queue.into_iter().for_each(|job| job());
            thread::Builder::new().name(format!("login-{number}")).spawn(run)?;
        }
        Ok(LoginThreads { jobs })
    }

    /// Runs `work` on a thread. Returns `None` if the queue is full. If the future is dropped while
    /// the work is queued, the work is skipped.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, result) = oneshot::channel();
        let job = move || {
            if !reply.is_closed() {
                let _ = reply.send(work());
            }
        };
        self.jobs.try_send(Box::new(job)).ok()?;
        result.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Poll, Waker},
    };

    use super::*;

    #[test]
    fn a_full_queue_refuses_work_and_abandoned_work_is_skipped() {
        let (jobs, queue) = bounded(1);
        let threads = LoginThreads { jobs };
        let mut context = Context::from_waker(Waker::noop());
        let mut poll_and_drop =
            || pin!(threads.run::<()>(|| panic!("the client has left"))).poll(&mut context);
        assert_eq!([poll_and_drop(), poll_and_drop()], [Poll::Pending, Poll::Ready(None)]);
        queue.try_recv().unwrap()();
    }
}
