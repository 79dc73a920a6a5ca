//! Makes a test with short timeouts run alone, so that other tests can't stall its nodes.

use std::{
    cell::RefCell,
    sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard},
    thread,
};

static MACHINE: RwLock<()> = RwLock::new(());

// A test has a thread of its own, so it holds the lock until it ends.
thread_local! {
    static SHARED: RefCell<Option<RwLockReadGuard<'static, ()>>> = const { RefCell::new(None) };
    static ALONE: RefCell<Option<RwLockWriteGuard<'static, ()>>> = const { RefCell::new(None) };
}

/// Waits until the calling test may run nodes, alone or beside other tests.
pub(crate) fn acquire(is_alone: bool) {
    // A thread that a test has spawned has no name, and runs under the test's lock.
    if thread::current().name().is_none() || ALONE.with_borrow(Option::is_some) {
        return;
    }
    if is_alone {
        SHARED.take();
        ALONE.set(Some(MACHINE.write().unwrap_or_else(PoisonError::into_inner)));
    } else if SHARED.with_borrow(Option::is_none) {
        SHARED.set(Some(MACHINE.read().unwrap_or_else(PoisonError::into_inner)));
    }
}
