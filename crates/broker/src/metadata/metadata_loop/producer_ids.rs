//! Producer ids that this broker has to give, and who waits for more of them.

use std::{collections::VecDeque, mem};

use tidelog_metadata::ProducerIdBlock;
use tidelog_types::{ErrorCode, ProducerId};

use crate::metadata::controller_handle::{ReplyTo, tell};

/// Ids of a block that is this broker's, and who waits for the next block.
#[derive(Default)]
pub(super) struct ProducerIds {
    next: i64,
    end: i64,
    waiting: VecDeque<ReplyTo<ProducerId>>,
}

impl ProducerIds {
    /// Gives an id, now or out of the next block. True where somebody has to ask for that block.
    pub fn ask(&mut self, reply: ReplyTo<ProducerId>) -> bool {
        if self.next < self.end {
            self.give(reply);
            return false;
        }
        self.waiting.push_back(reply);
        self.waiting.len() == 1 // else it is on its way
    }

    fn give(&mut self, reply: ReplyTo<ProducerId>) {
        assert!(self.next < self.end, "an id is given out of a block");
        // An id that is not taken, because the client has gone, is not given out again.
        tell(reply, Ok(ProducerId(self.next)));
        self.next += 1;
    }

    /// Takes the next block. One that came later than the next one is left: whoever waits asks
    /// again.
    pub fn refill(&mut self, block: ProducerIdBlock) {
        if block.first.0 < self.end {
            return self.refuse_all(ErrorCode::CoordinatorLoadInProgress);
        }
        self.next = block.first.0;
        self.end = block.first.0 + block.count;
        while self.next < self.end {
            let Some(reply) = self.waiting.pop_front() else { return };
            self.give(reply);
        }
        // More waited than a block holds: they ask again.
        self.refuse_all(ErrorCode::CoordinatorLoadInProgress);
    }

    /// Whoever waits is told that there is none.
    pub fn refuse_all(&mut self, code: ErrorCode) {
        for reply in mem::take(&mut self.waiting) {
            tell(reply, Err(code));
        }
    }
}
