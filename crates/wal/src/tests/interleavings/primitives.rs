//! What [`crate::sync`] provides in tests: under a schedule, each operation lets another thread run
//! first. In all other tests, these are the operating system's.

use std::{
    collections::VecDeque,
    io,
    sync::{
        Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, TryLockError, TryLockResult,
        atomic::{self, Ordering},
    },
    time::{Duration, Instant},
};

use shuttle::thread::Scope;
use tidelog_journal::error::Fatal;

use super::scheduler::{self, fail_on_panic, is_scheduled, switch};
use crate::sync::os::{self, PoolWork};

/// Defines an atomic type with `load`, `store` and these operations, which return the old value.
macro_rules! atomic {
    ($name:ident, $value:ty, $($update:ident),*) => {
        #[derive(Debug, Default)]
        pub(crate) struct $name(atomic::$name);

        #[allow(dead_code, reason = "no type needs all of these")]
        impl $name {
            pub(crate) fn new(value: $value) -> $name {
                $name(atomic::$name::new(value))
            }

            pub(crate) fn store(&self, value: $value, order: Ordering) {
                switch();
                self.0.store(value, order);
            }

            $(pub(crate) fn $update(&self, value: $value, order: Ordering) -> $value {
                switch();
                self.0.$update(value, order)
            })*

            pub(crate) fn load(&self, order: Ordering) -> $value {
                switch();
                self.0.load(order)
            }
        }
    };
}

atomic!(AtomicBool, bool, swap);
atomic!(AtomicI64, i64,);
atomic!(AtomicU8, u8,);
atomic!(AtomicU32, u32, fetch_add);
atomic!(AtomicU64, u64, swap, fetch_add, fetch_max);
atomic!(AtomicUsize, usize, fetch_add, fetch_sub, fetch_min);

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    if is_scheduled() { acquire(|| mutex.try_lock()) } else { os::lock(mutex) }
}

pub(crate) fn read_lock<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    if is_scheduled() { acquire(|| lock.try_read()) } else { os::read_lock(lock) }
}

pub(crate) fn write_lock<T>(lock: &RwLock<T>) -> RwLockWriteGuard<'_, T> {
    if is_scheduled() { acquire(|| lock.try_write()) } else { os::write_lock(lock) }
}

fn acquire<Guard>(try_lock: impl Fn() -> TryLockResult<Guard>) -> Guard {
    switch();
    loop {
        match try_lock() {
            Ok(guard) => return guard,
            Err(TryLockError::Poisoned(poisoned)) => return poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => scheduler::wait_for_lock(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Condvar {
    os: os::Condvar,
    /// The scheduled threads that wait and have not been notified.
    waiters: Mutex<VecDeque<usize>>,
}

impl Condvar {
    pub(crate) fn wait_timeout<'a, T>(
        &self,
        mutex: &'a Mutex<T>,
        guard: MutexGuard<'a, T>,
        timeout: Duration,
    ) -> (MutexGuard<'a, T>, bool) {
        if !is_scheduled() {
            return self.os.wait_timeout(mutex, guard, timeout);
        }
        let thread = scheduler::current_thread();
        os::lock(&self.waiters).push_back(thread);
        drop(guard);
        scheduler::park_timeout(timeout);
        let has_timed_out = os::lock(&self.waiters).contains(&thread);
        os::lock(&self.waiters).retain(|waiter| *waiter != thread);
        (lock(mutex), has_timed_out)
    }

    pub(crate) fn notify_one(&self) {
        self.os.notify_one();
        let oldest = os::lock(&self.waiters).pop_front();
        oldest.into_iter().for_each(scheduler::unpark);
    }

    pub(crate) fn notify_all(&self) {
        self.os.notify_all();
        let all = std::mem::take(&mut *os::lock(&self.waiters));
        all.into_iter().for_each(scheduler::unpark);
    }
}

#[derive(Debug)]
pub(crate) enum Thread {
    Os(os::Thread),
    Scheduled(usize),
}

impl Thread {
    pub(crate) fn unpark(&self) {
        match self {
            Thread::Os(thread) => thread.unpark(),
            Thread::Scheduled(thread) => scheduler::unpark(*thread),
        }
    }
}

pub(crate) fn current_thread() -> Thread {
    match is_scheduled() {
        true => Thread::Scheduled(scheduler::current_thread()),
        false => Thread::Os(os::current_thread()),
    }
}

pub(crate) fn park_timeout(timeout: Duration) {
    if is_scheduled() { scheduler::park_timeout(timeout) } else { os::park_timeout(timeout) }
}

#[derive(Debug)]
pub(crate) enum JoinHandle {
    Os(os::JoinHandle),
    Scheduled(shuttle::thread::JoinHandle<()>),
}

impl JoinHandle {
    pub(crate) fn join(self) {
        match self {
            JoinHandle::Os(thread) => thread.join(),
            JoinHandle::Scheduled(thread) => thread.join().expect("a panic ends the schedule"),
        }
    }
}

pub(crate) fn spawn_thread(
    name: &str,
    set_priority: fn(),
    work: impl FnOnce() + Send + 'static,
) -> io::Result<JoinHandle> {
    if !is_scheduled() {
        return os::spawn_thread(name, set_priority, work).map(JoinHandle::Os);
    }
    let builder = shuttle::thread::Builder::new().name(name.to_owned());
    builder.spawn(|| fail_on_panic(work)).map(JoinHandle::Scheduled)
}

pub(crate) fn run_pool(work: &PoolWork<'_>) {
    match is_scheduled() {
        true => shuttle::thread::scope(|scope| work_in_pool(scope, work)),
        false => os::run_pool(work),
    }
}

fn work_in_pool<'scope>(scope: &'scope Scope<'scope, '_>, work: &'scope PoolWork<'_>) {
    let add_thread = || {
        scope.spawn(|| work_in_pool(scope, work));
        Ok(())
    };
    fail_on_panic(|| work(&add_thread));
}

pub(crate) fn now() -> Instant {
    if is_scheduled() { scheduler::now() } else { os::now() }
}

pub(crate) fn die(fatal: &Fatal) -> ! {
    assert!(!is_scheduled(), "a fatal error: {fatal:?}");
    os::die(fatal)
}
