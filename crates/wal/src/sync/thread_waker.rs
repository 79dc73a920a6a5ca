//! Wakes a sleeping background thread, at almost no cost while the thread is awake.

use std::{
    sync::{OnceLock, atomic::Ordering},
    time::Duration,
};

use crate::sync::{self, AtomicBool, Thread};
#[cfg(test)]
use crate::tests::interleavings::Race;

/// A wakeup signal with one waiting thread and any number of notifiers.
#[derive(Debug, Default)]
pub(crate) struct ThreadWaker {
    is_asleep: AtomicBool,
    is_signalled: AtomicBool,
    sleeper: OnceLock<Thread>,
}

impl ThreadWaker {
    /// Registers the calling thread as the one to wake.
    pub(crate) fn register_current_thread(&self) {
        self.sleeper.get_or_init(sync::current_thread);
    }

    /// Wakes the registered thread. A signal sent while the thread is awake is not lost: its next
    /// wait returns immediately.
    pub(crate) fn wake(&self) {
        self.is_signalled.store(true, Ordering::SeqCst);
        if self.is_asleep.load(Ordering::SeqCst)
            && self.is_asleep.swap(false, Ordering::SeqCst)
            && let Some(sleeper) = self.sleeper.get()
        {
            sleeper.unpark();
        }
    }

    /// Returns whether `wake` was called since the last wait or the last call of this function.
    #[cfg(test)]
    pub(crate) fn take_signal(&self) -> bool {
        self.is_signalled.swap(false, Ordering::SeqCst)
    }

    /// Sleeps until `wake` is called or `timeout` has passed.
    pub(crate) fn wait(&self, timeout: Duration) {
        self.is_asleep.store(true, Ordering::SeqCst);
        let is_signalled = self.is_signalled.load(Ordering::SeqCst);
        #[cfg(test)]
        let is_signalled = is_signalled && !Race::LostWakeup.is_planted();
        if !is_signalled {
            sync::park_timeout(timeout);
        }
        self.is_asleep.store(false, Ordering::SeqCst);
        // Unlike a store, a swap also acquires the work of a signal that it clears.
        self.is_signalled.swap(false, Ordering::SeqCst);
    }
}
