//! The one way to give a thread work: a sender merges its requests into the thread's mailbox, which
//! wakes the thread.
//!
//! The mailbox's lock is the last in the lock order, so a sender may hold any other.

use std::{
    ops::Deref,
    sync::{Arc, Mutex, Weak},
};

use crate::sync::{lock, thread_waker::ThreadWaker};

/// All that a thread has been asked to do and has not done yet.
pub(crate) trait Requests: Default {
    /// Adds requests that were made later.
    fn merge(&mut self, later: Self);
}

/// The end of a mailbox that its thread holds. The thread may also send to itself.
#[derive(Debug, Default)]
pub(crate) struct Mailbox<R>(Sender<R>);

/// The end of a mailbox that all other threads hold.
#[derive(Debug, Default)]
pub(crate) struct Sender<R>(Arc<MailboxSlot<R>>);

/// A sender for a value that may itself wait in the mailbox, and must not keep it alive.
#[derive(Debug)]
pub(crate) struct WeakSender<R>(Weak<MailboxSlot<R>>);

#[derive(Debug, Default)]
struct MailboxSlot<R> {
    requests: Mutex<R>,
    waker: ThreadWaker,
}

impl<R: Requests> Mailbox<R> {
    /// Moves all new requests into `pending`, which the thread owns.
    pub(crate) fn receive(&self, pending: &mut R) {
        let new = std::mem::take(&mut *lock(&self.0.0.requests));
        pending.merge(new);
    }

    /// Returns the signal on which the thread sleeps.
    pub(crate) fn waker(&self) -> &ThreadWaker {
        &self.0.0.waker
    }

    pub(crate) fn sender(&self) -> Sender<R> {
        Sender(Arc::clone(&self.0.0))
    }
}

impl<R: Requests> Clone for Mailbox<R> {
    fn clone(&self) -> Mailbox<R> {
        Mailbox(self.sender())
    }
}

impl<R> Deref for Mailbox<R> {
    type Target = Sender<R>;

    fn deref(&self) -> &Sender<R> {
        &self.0
    }
}

impl<R: Requests> Sender<R> {
    pub(crate) fn send(&self, requests: R) {
        lock(&self.0.requests).merge(requests);
        self.wake();
    }

    /// Makes the thread step without a request, because a shared part that it checks has changed.
    /// Takes no lock.
    pub(crate) fn wake(&self) {
        self.0.waker.wake();
    }

    pub(crate) fn downgrade(&self) -> WeakSender<R> {
        WeakSender(Arc::downgrade(&self.0))
    }
}

impl<R> WeakSender<R> {
    pub(crate) fn upgrade(&self) -> Option<Sender<R>> {
        self.0.upgrade().map(Sender)
    }
}

/// The requests of a thread that is only ever woken.
impl Requests for () {
    fn merge(&mut self, (): ()) {}
}
