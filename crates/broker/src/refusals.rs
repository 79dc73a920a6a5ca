//! What was refused on one connection.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use tidelog_net::service::CloseReason;
use tidelog_protocol::TopicRef;
use tidelog_types::{BatchHeader, ErrorCode};

use crate::refused::{RefusedBatches, Sent};

/// The refused batches of one connection: a client sends all of a partition's over the same one.
#[derive(Debug, Default)]
pub struct Refusals {
    refused: Mutex<RefusedBatches>,
    /// Partitions are remembered by a hash: names could take any memory.
    partitions: RandomState,
    /// The connection has had a response that this broker gave while it was cut off.
    has_cut_off_response: AtomicBool,
}

impl Refusals {
    /// Where a batch belongs; `None` if its producer keeps no order.
    pub(crate) fn place(
        &self,
        topic: &TopicRef,
        partition: i32,
        batch: &BatchHeader,
    ) -> Option<Sent> {
        Sent::new(self.partitions.hash_one((topic, partition)), batch)
    }

    /// As [`RefusedBatches::refusal`].
    pub(crate) fn refusal(
        &self,
        sent: &Sent,
        may_judge: impl FnOnce() -> bool,
    ) -> Option<ErrorCode> {
        self.lock().refusal(sent, may_judge)
    }

    /// As [`RefusedBatches::note`].
    pub(crate) fn note(&self, sent: &Sent, code: ErrorCode) {
        self.lock().note(sent, code);
    }

    /// Notes a request that a broker which is cut off can't serve. The first gets a response with a
    /// retriable error: franz-go takes a connection that closes before its first response for a
    /// wrong SASL setup, and fails all buffered records.
    ///
    /// # Errors
    /// The next one closes the connection, because clients keep asking a broker that responds.
    pub(crate) fn note_cut_off(&self) -> Result<(), CloseReason> {
        match self.has_cut_off_response.swap(true, Ordering::Relaxed) {
            true => Err(CloseReason::Shutdown),
            false => Ok(()),
        }
    }

    fn lock(&self) -> MutexGuard<'_, RefusedBatches> {
        // Nothing panics under this lock.
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
