//! The operating system's locking, threads and clock.

pub(crate) use std::thread::{Thread, current as current_thread, park_timeout};
use std::{
    io,
    sync::{Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    thread::{self, Scope},
    time::{Duration, Instant},
};

pub(crate) use tidelog_base::lock;
pub(crate) use tidelog_journal::error::die;

/// The work of each thread of a pool. Its argument adds a thread to the pool.
pub(crate) type PoolWork<'a> = dyn Fn(&dyn Fn() -> io::Result<()>) + Sync + 'a;

/// A running thread.
#[derive(Debug)]
pub(crate) struct JoinHandle(thread::JoinHandle<()>);

impl JoinHandle {
    pub(crate) fn join(self) {
        // A thread that panicked has already reported it.
        let _ = self.0.join();
    }
}

/// A condition variable that ignores poisoning, as [`lock`] does.
#[derive(Debug, Default)]
pub(crate) struct Condvar(std::sync::Condvar);

impl Condvar {
    /// Releases `guard`, which locks `_mutex`, until a notification. Also returns whether the wait
    /// timed out.
    pub(crate) fn wait_timeout<'a, T>(
        &self,
        _mutex: &'a Mutex<T>,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> (MutexGuard<'a, T>, bool) {
        let (guard, result) =
            self.0.wait_timeout(guard, timeout).unwrap_or_else(PoisonError::into_inner);
        (guard, result.timed_out())
    }

    pub(crate) fn notify_one(&self) {
        self.0.notify_one();
    }

    pub(crate) fn notify_all(&self) {
        self.0.notify_all();
    }
}

pub(crate) fn now() -> Instant {
    Instant::now()
}

pub(crate) fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

pub(crate) fn write_lock<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    lock.write().unwrap_or_else(PoisonError::into_inner)
}

/// Starts a thread that calls `set_priority` and then `work`.
pub(crate) fn spawn_thread(
    name: &str,
    set_priority: fn(),
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle> {
    let spawned = thread::Builder::new().name(name.to_owned()).spawn(move || {
        set_priority();
        work();
    });
    spawned.map(JoinHandle)
}

/// Runs `work` on this thread and on each thread that it adds. Returns when all have ended.
pub(crate) fn run_pool(work: &PoolWork<'_>) {
    thread::scope(|scope| work_in_pool(scope, work));
}

fn work_in_pool<'scope>(scope: &'scope Scope<'scope, '_>, work: &'scope PoolWork<'_>) {
    work(&|| thread::Builder::new().spawn_scoped(scope, || work_in_pool(scope, work)).map(drop));
}
