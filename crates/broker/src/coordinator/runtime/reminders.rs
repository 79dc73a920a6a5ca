//! Keeps unfinished work in a shard's log, so that the next coordinator repeats it.
//!
//! A reminder precedes the records of its plan, and a tombstone ends it. No response waits for the
//! work. Kafka's tools and release 0.3.0 skip these records, because they don't know the key.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tidelog_types::Offset;
use tokio::sync::oneshot;

use super::shard_trait::{Logged, LoggedRecord};

/// A key has this version, and then the offset of its first record.
const KEY_VERSION: [u8; 2] = 10_000_i16.to_be_bytes();
/// The most open reminders of a shard. Further work is only in memory.
const OPEN_MAX: usize = 10_000;

/// Work outside the shard that a notice has started.
pub(crate) struct Reminder {
    /// What `Shard::recall` needs to start it again.
    pub value: Bytes,
    /// The work is done when the sender is dropped.
    pub done: oneshot::Receiver<()>,
}

/// The reminders of one shard that have no tombstone.
#[derive(Default)]
pub(crate) struct OpenReminders(FuturesUnordered<BoxFuture<'static, Bytes>>);

impl OpenReminders {
    /// Returns the record to append at `offset`, unless too many reminders are open.
    pub fn open(&mut self, reminder: Reminder, offset: Offset) -> Option<Logged> {
        (self.0.len() < OPEN_MAX).then(|| {
            let key = Bytes::from([&KEY_VERSION[..], &offset.0.to_be_bytes()].concat());
            self.watch(key.clone(), reminder.done);
            Logged::Record(LoggedRecord { key, value: Some(reminder.value), producer: None })
        })
    }

    /// Adds a reminder that has its record already.
    pub fn watch(&mut self, key: Bytes, done: oneshot::Receiver<()>) {
        self.0.push(Box::pin(async move {
            let _ = done.await;
            key
        }));
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the tombstone of a reminder whose work is done.
    pub fn poll_done(&mut self, task: &mut Context<'_>) -> Option<Logged> {
        let Poll::Ready(Some(key)) = self.0.poll_next_unpin(task) else { return None };
        Some(Logged::Record(LoggedRecord { key, value: None, producer: None }))
    }
}

pub(super) fn is_reminder(record: &LoggedRecord) -> bool {
    record.key.starts_with(&KEY_VERSION)
}
