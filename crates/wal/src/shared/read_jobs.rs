//! The reads and timestamp searches that wait for the reader threads.

use std::{
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use tidelog_journal::env::IN_FLIGHT_MAX;

use crate::{
    common::{config::WalConfig, error::ReadError},
    decisions::read_queue::{BLOCKED_AFTER, QueuedRead, ReadClass, ReadLimits, ReadQueue},
    files::segment::REMOTE_READ_BYTES,
    shared::{
        cold_read::{ColdRead, LogSearch, ReadDone, SearchDone, SendDone},
        disk_load::DiskLoad,
        log::LogInner,
    },
    sync::{self, Condvar, lock},
};

/// The maximum number of queued jobs of one class.
const JOBS_MAX: usize = 4096;

/// The time after which an idle thread ends, unless it is the only idle one.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The bytes that a timestamp search is expected to read. A job runs one search at a time.
const SEARCH_BYTES: u64 = 64 << 10;

/// A request to the reader threads.
pub(crate) enum ColdJob {
    Read {
        log: Arc<LogInner>,
        read: ColdRead,
        done: ReadDone,
    },
    /// A read whose caller can send file ranges with `sendfile`.
    Send {
        log: Arc<LogInner>,
        read: ColdRead,
        done: SendDone,
    },
    /// Searches that end early once their batches have `bytes_max`.
    Search {
        searches: Vec<LogSearch>,
        bytes_max: usize,
        done: SearchDone,
    },
}

impl std::fmt::Debug for ColdJob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ColdJob")
    }
}

impl ColdJob {
    /// Estimates the bytes that the job reads from the disk.
    pub(crate) fn expected_bytes(&self) -> u64 {
        match self {
            ColdJob::Read { read, .. } | ColdJob::Send { read, .. } => read.expected_bytes() as u64,
            ColdJob::Search { .. } => SEARCH_BYTES,
        }
    }

    pub(crate) fn class(&self) -> ReadClass {
        match self {
            ColdJob::Read { read, .. } | ColdJob::Send { read, .. } => read.class,
            ColdJob::Search { .. } => ReadClass::Search,
        }
    }

    pub(crate) fn is_cached(&self) -> bool {
        let (ColdJob::Read { log, read, .. } | ColdJob::Send { log, read, .. }) = self else {
            return false;
        };
        log.reader().is_some_and(|reader| reader.is_cached(read.from, read.max_bytes as u64))
    }

    pub(crate) fn is_abandoned(&self) -> bool {
        match self {
            ColdJob::Read { done, .. } => done.is_abandoned(),
            ColdJob::Send { done, .. } => done.is_abandoned(),
            ColdJob::Search { done, .. } => done.is_abandoned(),
        }
    }

    /// Completes the job with `error` without running it.
    pub(crate) fn reject(self, error: ReadError) {
        match self {
            ColdJob::Read { done, .. } => done.done(Err(error)),
            ColdJob::Send { done, .. } => done.done(Err(error)),
            ColdJob::Search { done, .. } => done.done(Err(error)),
        }
    }
}

/// The queue of disk reads, and the threads that wait for it.
#[derive(Debug)]
pub(crate) struct ReadJobs {
    config: Arc<WalConfig>,
    disk_load: Arc<DiskLoad>,
    pub(crate) state: Mutex<ReaderState>,
    wakeup: Condvar,
}

#[derive(Debug, Default)]
pub(crate) struct ReaderState {
    pub(crate) queue: ReadQueue<ColdJob>,
    /// The number of threads. A caller that steps the reader itself has none.
    pub(crate) threads: usize,
    /// Whether an idle thread checks the queue again soon. A job may become ready by time alone.
    is_polled: bool,
    pub(crate) is_closed: bool,
}

impl ReadJobs {
    pub(crate) fn new(config: Arc<WalConfig>, disk_load: Arc<DiskLoad>) -> ReadJobs {
        ReadJobs { config, disk_load, state: Mutex::default(), wakeup: Condvar::default() }
    }

    /// Queues a job for the readers. Returns the job as the error if the queue is full or closed.
    pub(crate) fn push(&self, job: ColdJob) -> Result<(), ColdJob> {
        let bytes_min = if self.disk_load.cost().is_remote() { REMOTE_READ_BYTES } else { 0 };
        let (class, limits) = (job.class(), self.limits());
        let mut state = lock(&self.state);
        if state.is_closed || state.queue.waiting_in(class) >= JOBS_MAX {
            return Err(job);
        }
        state.queue.push(QueuedRead { class, bytes: job.expected_bytes().max(bytes_min), job });
        self.unlock_and_wake(state, limits);
        Ok(())
    }

    pub(crate) fn limits(&self) -> ReadLimits {
        ReadLimits {
            bytes: self.disk_load.background_bytes_max(),
            threads: self.config.open_files_max.read_jobs().max(2),
            processors: self.config.read_threads,
        }
    }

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
    pub(crate) fn unlock_and_wake(&self, state: MutexGuard<'_, ReaderState>, limits: ReadLimits) {
        let is_needed = state.queue.waiting() > 0
            && (!state.is_polled || state.queue.next_mode(limits, sync::now()).is_some());
        drop(state);
        if is_needed {
            self.wakeup.notify_one();
        }
    }

    /// Waits until there may be work. Returns false if the calling thread must end.
    pub(crate) fn wait(&self, limits: ReadLimits) -> bool {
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
