//! The threads that run the queued disk reads. They start when they are needed, and all but one
//! end when they are idle.

use std::{
    io,
    sync::{Mutex, MutexGuard},
    time::Duration,
};

use tidelog_journal::env::IN_FLIGHT_MAX;

use crate::{
    decisions::read_queue::{
        BLOCKED_AFTER, QueuedRead, ReadClass, ReadLimits, ReadMode, ReadQueue,
    },
    files::segment::REMOTE_READ_BYTES,
    shared::state::WalShared,
    sync::{self, Condvar, lock},
    threads::{
        Step,
        readers::{ColdJob, ColdReader},
    },
};

/// The maximum number of queued jobs of one class.
const JOBS_MAX: usize = 4096;
/// The time after which an idle thread ends, unless it is the only idle one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The queue of disk reads, and the threads that wait for it.
#[derive(Debug, Default)]
pub(crate) struct ReaderThreads {
    state: Mutex<ReaderState>,
    wakeup: Condvar,
}

#[derive(Debug, Default)]
struct ReaderState {
    queue: ReadQueue<ColdJob>,
    /// The number of threads. A caller that steps the reader itself has none.
    threads: usize,
    /// Whether an idle thread checks the queue again soon. A job may become ready by time alone.
    is_polled: bool,
    is_closed: bool,
}

impl ReaderThreads {
    /// Rejects further jobs. The threads end once they have run the queued ones.
    pub(crate) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.wakeup.notify_all();
    }

    /// Returns whether enough consumers' reads are queued to keep the disk busy.
    pub(crate) fn is_saturated(&self) -> bool {
        lock(&self.state).queue.waiting_in(ReadClass::Consumer) >= 2 * IN_FLIGHT_MAX
    }

    /// Wakes a thread if a job can start, or if no thread would notice when one can.
    fn unlock_and_wake(&self, state: MutexGuard<'_, ReaderState>, limits: ReadLimits) {
        let is_needed = state.queue.waiting() > 0
            && (!state.is_polled || state.queue.next_mode(limits, sync::now()).is_some());
        drop(state);
        if is_needed {
            self.wakeup.notify_one();
        }
    }

    /// Waits until there may be work. Returns false if the calling thread must end.
    fn wait(&self, limits: ReadLimits) -> bool {
        let mut state = lock(&self.state);
        let has_jobs = state.queue.waiting() > 0;
        if state.is_closed && !has_jobs || state.queue.next_mode(limits, sync::now()).is_some() {
            return true;
        }
        let polls = has_jobs && !std::mem::replace(&mut state.is_polled, true);
        let timeout = if polls || state.is_closed { BLOCKED_AFTER } else { IDLE_TIMEOUT };
        let (mut state, has_timed_out) = self.wakeup.wait_timeout(&self.state, state, timeout);
        state.is_polled &= !polls;
        let ends = !polls && has_timed_out && state.threads > state.queue.jobs() + 1;
        state.threads -= usize::from(ends);
        !ends
    }
}

impl WalShared {
    /// Queues a job for the readers. Returns the job as the error if the queue is full or closed.
    pub(crate) fn queue_cold(&self, job: ColdJob) -> Result<(), ColdJob> {
        let bytes_min = if self.disk_cost().is_remote() { REMOTE_READ_BYTES } else { 0 };
        let (class, limits) = (job.class(), self.read_limits());
        let mut state = lock(&self.readers.state);
        if state.is_closed || state.queue.waiting_in(class) >= JOBS_MAX {
            return Err(job);
        }
        state.queue.push(QueuedRead { class, bytes: job.expected_bytes().max(bytes_min), job });
        self.readers.unlock_and_wake(state, limits);
        Ok(())
    }

    fn read_limits(&self) -> ReadLimits {
        ReadLimits {
            bytes: self.background_bytes_max(),
            threads: self.config.open_files_max.read_jobs().max(2),
            processors: self.config.read_threads,
        }
    }
}

impl ColdReader {
    /// Runs jobs until the WAL closes, on this thread and on others with its name and priority.
    pub(crate) fn serve(&self) {
        lock(&self.shared.readers.state).threads = 1;
        sync::run_pool(&|spawn| self.work(spawn));
    }

    /// Runs the next job, or reads ahead if there is none.
    #[cfg(any(test, feature = "test-fs"))]
    pub(crate) fn step(&self) -> Step {
        self.run_next(|| {})
    }

    fn work(&self, spawn: &dyn Fn() -> io::Result<()>) {
        let readers = &self.shared.readers;
        let add_thread = || {
            // At the system's limit on threads, those that exist run the jobs.
            if spawn().is_err() {
                lock(&readers.state).threads -= 1;
            }
        };
        loop {
            match self.run_next(add_thread) {
                Step::Worked => {}
                Step::Idle if readers.wait(self.shared.read_limits()) => {}
                _ => return,
            }
        }
    }

    /// Calls `add_thread` before a job that leaves no thread for the next one.
    fn run_next(&self, add_thread: impl FnOnce()) -> Step {
        let (readers, limits) = (&self.shared.readers, self.shared.read_limits());
        let mut state = lock(&readers.state);
        let Some((permit, read)) = state.queue.start(limits, sync::now()) else {
            return self.use_idle_time(state);
        };
        let jobs = state.queue.jobs();
        let is_last_thread = state.threads == jobs - state.queue.waiting();
        let adds_thread = is_last_thread && state.threads < limits.threads;
        state.threads += usize::from(adds_thread);
        readers.unlock_and_wake(state, limits);
        if adds_thread {
            add_thread();
        }
        if permit.mode == ReadMode::IfCached && !read.job.is_cached() {
            lock(&readers.state).queue.push_uncached(read);
        } else {
            self.run(read.job, limits.bytes / jobs.min(limits.threads) as u64);
        }
        lock(&readers.state).queue.finish(permit, sync::now());
        Step::Worked
    }

    fn use_idle_time(&self, mut state: MutexGuard<'_, ReaderState>) -> Step {
        if state.is_closed && state.queue.waiting() == 0 {
            return Step::Done;
        }
        let Some(permit) = state.queue.start_ahead(sync::now()) else { return Step::Idle };
        drop(state);
        let step = self.read_ahead();
        lock(&self.shared.readers.state).queue.finish(permit, sync::now());
        step
    }
}
