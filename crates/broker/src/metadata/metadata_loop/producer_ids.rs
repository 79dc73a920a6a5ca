//! Hands out producer ids from this broker's block, and queues requests until the next block
//! arrives.
//!
//! A replica knows that it hasn't forgotten a producer whose id is above its floor. That helps new
//! producers only if ids follow time, so a broker replaces its block after a few seconds.

use std::{collections::VecDeque, mem, time::Duration};

use tidelog_metadata::{PRODUCER_ID_JUMP, ProducerIdBlock};
use tidelog_types::{ErrorCode, ProducerId};

use crate::metadata::controller_handle::{ReplyTo, send_reply};

/// The age from which the next request for an id replaces the block.
const BLOCK_AGE_MAX: Duration = Duration::from_secs(10);
/// How long requests wait for a new block while the old one has ids left.
const RENEWAL_TIMEOUT: Duration = Duration::from_millis(500);

/// The unused ids of this broker's block, and the requests that wait for the next block.
#[derive(Default)]
pub(super) struct ProducerIds {
    next: i64,
    end: i64,
    received_at: Duration,
    /// When the next block was requested, if that request is in flight.
    requested_at: Option<Duration>,
    waiting: VecDeque<ReplyTo<ProducerId>>,
}

impl ProducerIds {
    /// Responds with an id, now or from the next block. Returns true if the caller must request
    /// that block. If the cluster's `unallocated` ids have jumped, restored logs may have those of
    /// this block.
    pub fn allocate(
        &mut self,
        reply: ReplyTo<ProducerId>,
        unallocated: ProducerId,
        now: Duration,
    ) -> bool {
        if unallocated.0 - self.end >= PRODUCER_ID_JUMP {
            self.next = self.end;
        }
        self.waiting.push_back(reply);
        if self.next < self.end && now < self.received_at + BLOCK_AGE_MAX {
            self.serve_waiting();
            return false;
        }
        if self.requested_at.is_some() {
            self.check_renewal(now);
            return false;
        }
        self.requested_at = Some(now);
        true
    }

    /// Serves the waiting requests from the old block, if the controller is slow to send a new one.
    pub fn check_renewal(&mut self, now: Duration) {
        if self.requested_at.is_some_and(|requested_at| now >= requested_at + RENEWAL_TIMEOUT) {
            self.serve_waiting();
        }
    }

    /// Installs the next block. A block that arrives out of order is discarded.
    pub fn refill(&mut self, block: ProducerIdBlock, now: Duration) {
        if block.first.0 >= self.end {
            self.next = block.first.0;
            self.end = block.first.0 + block.count;
            self.received_at = now;
        }
        self.end_request(ErrorCode::CoordinatorLoadInProgress);
    }

    /// Ends the request for a block. Waiting clients get the remaining ids, and then `code`.
    pub fn end_request(&mut self, code: ErrorCode) {
        self.requested_at = None;
        self.serve_waiting();
        for reply in mem::take(&mut self.waiting) {
            send_reply(reply, Err(code));
        }
    }

    fn serve_waiting(&mut self) {
        while self.next < self.end {
            let Some(reply) = self.waiting.pop_front() else { return };
            // An id is never reused, even if the client has disconnected.
            send_reply(reply, Ok(ProducerId(self.next)));
            self.next += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot;

    use super::*;

    type Response = oneshot::Receiver<Result<ProducerId, ErrorCode>>;

    fn block(first: i64) -> ProducerIdBlock {
        ProducerIdBlock { first: ProducerId(first), count: 1000 }
    }

    /// Returns whether a block must be requested, and the client's response.
    fn request(ids: &mut ProducerIds, unallocated: i64, now: Duration) -> (bool, Response) {
        let (reply, response) = oneshot::channel();
        (ids.allocate(reply, ProducerId(unallocated), now), response)
    }

    /// Returns a broker whose block is too old, and a request that waits for the next one.
    fn renewing(unallocated: i64) -> (ProducerIds, Response) {
        let mut ids = ProducerIds::default();
        ids.refill(block(0), Duration::ZERO);
        let (must_request, mut early) = request(&mut ids, 1000, BLOCK_AGE_MAX / 2);
        assert_eq!((must_request, early.try_recv()), (false, Ok(Ok(ProducerId(0)))));
        let (must_request, mut late) = request(&mut ids, unallocated, BLOCK_AGE_MAX);
        assert!(must_request && late.try_recv().is_err());
        (ids, late)
    }

    #[test]
    fn an_old_block_is_replaced_before_the_next_id() {
        let (mut ids, mut response) = renewing(5000);
        ids.refill(block(5000), BLOCK_AGE_MAX);
        assert_eq!(response.try_recv(), Ok(Ok(ProducerId(5000))));
    }

    #[test]
    fn an_old_block_serves_while_no_controller_responds() {
        let (mut ids, mut response) = renewing(5000);
        ids.end_request(ErrorCode::NotController);
        assert_eq!(response.try_recv(), Ok(Ok(ProducerId(1))));

        let (mut ids, mut response) = renewing(5000);
        let timed_out = BLOCK_AGE_MAX + RENEWAL_TIMEOUT;
        ids.check_renewal(timed_out);
        assert_eq!(response.try_recv(), Ok(Ok(ProducerId(1))));
        let (must_request, mut next) = request(&mut ids, 5000, timed_out);
        assert_eq!((must_request, next.try_recv()), (false, Ok(Ok(ProducerId(2)))));
    }

    #[test]
    fn a_block_from_before_a_jump_never_serves() {
        let (mut ids, mut response) = renewing(1000 + PRODUCER_ID_JUMP);
        ids.end_request(ErrorCode::NotController);
        assert_eq!(response.try_recv(), Ok(Err(ErrorCode::NotController)));
    }
}
