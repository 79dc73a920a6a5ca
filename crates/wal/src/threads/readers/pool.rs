//! The threads that run the queued disk reads. They start when they are needed, and all but one
//! end when they are idle.

use std::{io, sync::MutexGuard};

use crate::{
    decisions::read_queue::ReadMode,
    shared::read_jobs::ReaderState,
    sync::{self, lock},
    threads::{Step, readers::ColdReader},
};

impl ColdReader {
    /// Runs jobs until the WAL closes, on this thread and on others with its name and priority.
    pub(crate) fn serve(&self) {
        lock(&self.shared.read_jobs.state).threads = 1;
        sync::run_pool(&|spawn| self.work(spawn));
    }

    /// Runs the next job, or reads ahead if there is none.
    #[cfg(any(test, feature = "test-fs"))]
    pub(crate) fn step(&self) -> Step {
        self.run_next(|| {})
    }

    fn work(&self, spawn: &dyn Fn() -> io::Result<()>) {
        let read_jobs = &self.shared.read_jobs;
        let add_thread = || {
            // At the system's limit on threads, those that exist run the jobs.
            if spawn().is_err() {
                lock(&read_jobs.state).threads -= 1;
            }
        };
        loop {
            match self.run_next(add_thread) {
                Step::Worked => {}
                Step::Idle if read_jobs.wait(read_jobs.limits()) => {}
                _ => return,
            }
        }
    }

    /// Calls `add_thread` before a job that leaves no thread for the next one.
    fn run_next(&self, add_thread: impl FnOnce()) -> Step {
        let read_jobs = &self.shared.read_jobs;
        let limits = read_jobs.limits();
        let mut state = lock(&read_jobs.state);
        let Some((permit, read)) = state.queue.start(limits, sync::now()) else {
            return self.use_idle_time(state);
        };
        let jobs = state.queue.jobs();
        let is_last_thread = state.threads == jobs - state.queue.waiting();
        let adds_thread = is_last_thread && state.threads < limits.threads;
        state.threads += usize::from(adds_thread);
        read_jobs.unlock_and_wake(state, limits);
        if adds_thread {
            add_thread();
        }
        if permit.mode == ReadMode::IfCached && !read.job.is_cached() {
            lock(&read_jobs.state).queue.push_uncached(read);
        } else {
            self.run(read.job, limits.bytes / jobs.min(limits.threads) as u64);
        }
        lock(&read_jobs.state).queue.finish(permit, sync::now());
        Step::Worked
    }

    fn use_idle_time(&self, mut state: MutexGuard<'_, ReaderState>) -> Step {
        if state.is_closed && state.queue.waiting() == 0 {
            return Step::Done;
        }
        let Some(permit) = state.queue.start_ahead(sync::now()) else { return Step::Idle };
        drop(state);
        let step = self.read_ahead();
        lock(&self.shared.read_jobs.state).queue.finish(permit, sync::now());
        step
    }
}
