//! Hands out producer ids from this broker's block, and queues requests until the next block
//! arrives.

use std::{collections::VecDeque, mem};

use tidelog_metadata::{PRODUCER_ID_JUMP, ProducerIdBlock};
use tidelog_types::{ErrorCode, ProducerId};

use crate::metadata::controller_handle::{ReplyTo, send_reply};

/// The unused ids of this broker's block, and the requests that wait for the next block.
#[derive(Default)]
pub(super) struct ProducerIds {
    next: i64,
    end: i64,
    waiting: VecDeque<ReplyTo<ProducerId>>,
}

impl ProducerIds {
    /// Responds with an id, now or from the next block. Returns true if the caller must request
    /// that block. If the cluster's `unallocated` ids have jumped, restored logs may have those of
    /// this block.
    pub fn allocate(&mut self, reply: ReplyTo<ProducerId>, unallocated: ProducerId) -> bool {
        if self.next < self.end && unallocated.0 - self.end < PRODUCER_ID_JUMP {
            self.send_next(reply);
            return false;
        }
        self.waiting.push_back(reply);
        self.waiting.len() == 1 // otherwise a request is already in flight
    }

    fn send_next(&mut self, reply: ReplyTo<ProducerId>) {
        assert!(
            self.next < self.end,
            "producer id {} is not below its block's end {}",
            self.next,
            self.end
        );
        // An id is never reused, even if the client has disconnected.
        send_reply(reply, Ok(ProducerId(self.next)));
        self.next += 1;
    }

    /// Installs the next block. A block that arrives out of order is discarded, and the waiting
    /// clients retry.
    pub fn refill(&mut self, block: ProducerIdBlock) {
        if block.first.0 < self.end {
            return self.fail_all(ErrorCode::CoordinatorLoadInProgress);
        }
        self.next = block.first.0;
        self.end = block.first.0 + block.count;
        while self.next < self.end {
            let Some(reply) = self.waiting.pop_front() else { return };
            self.send_next(reply);
        }
        // Clients that the block couldn't serve retry.
        self.fail_all(ErrorCode::CoordinatorLoadInProgress);
    }

    /// Fails all waiting requests with `code`.
    pub fn fail_all(&mut self, code: ErrorCode) {
        for reply in mem::take(&mut self.waiting) {
            send_reply(reply, Err(code));
        }
    }
}
