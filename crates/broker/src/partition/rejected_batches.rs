//! Keeps an idempotent producer's batches in order where one of them is refused.
//!
//! A client has several batches on their way, and hears of a refusal only after it has sent what
//! follows. By then this broker may be able to append. If it took what follows, stock librdkafka
//! would count the refused batch as stored; and if it answered that a batch is missing, librdkafka
//! would begin a new producer epoch and store again whatever is stored and unanswered. So what
//! follows a refused batch is refused too, until that batch comes again, or the log misses nothing:
//! the client has been elsewhere meanwhile.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use tidelog_net::service::CloseReason;
use tidelog_protocol::TopicRef;
use tidelog_replica::producer_state::BATCHES_PER_PRODUCER;
use tidelog_types::{BatchHeader, ErrorCode, ProducerEpoch, ProducerId};

/// Batches that may be on their way behind a refused one.
const FOLLOWERS_MAX: usize = BATCHES_PER_PRODUCER - 1;
/// Refused batches that are remembered, in half a megabyte. At the limit the older half is
/// forgotten: what was on its way behind them has come long ago.
const REFUSED_MAX: usize = 10_000;

/// The refused batches of one connection: a client sends all of a partition's over the same one.
#[derive(Debug, Default)]
pub struct RefusedBatches {
    by_source: HashMap<Source, Refused>,
    /// How many were ever noted.
    noted: usize,
}

/// Where a batch belongs among those of its producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sent {
    source: Source,
    epoch: ProducerEpoch,
    sequence: i32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Source {
    partition: u64,
    producer_id: ProducerId,
}

#[derive(Debug, Clone, Copy)]
struct Refused {
    epoch: ProducerEpoch,
    sequence: i32,
    code: ErrorCode,
    /// How many were noted before it.
    number: usize,
    /// So many more may have been sent before the client heard of it.
    followers_left: usize,
}

impl RefusedBatches {
    /// What a batch is to be answered because one before it was refused. Asked once for each batch,
    /// before it is appended. `may_judge`: the log misses nothing before it, or won't take it.
    pub fn refusal(&mut self, sent: &Sent, may_judge: impl FnOnce() -> bool) -> Option<ErrorCode> {
        let before = self.by_source.get_mut(&sent.source)?;
        if before.is_followed_by(sent) && before.followers_left > 0 && !may_judge() {
            before.followers_left -= 1;
            return Some(before.code);
        }
        self.by_source.remove(&sent.source);
        None
    }

    /// A batch was refused. It counts if its client sends it again after this code.
    pub fn note(&mut self, sent: &Sent, code: ErrorCode) {
        let before = self.by_source.get(&sent.source);
        if !code.is_retriable() || before.is_some_and(|before| before.is_followed_by(sent)) {
            return;
        }
        if self.by_source.len() >= REFUSED_MAX {
            let kept_from = self.noted - REFUSED_MAX / 2;
            self.by_source.retain(|_, refused| refused.number >= kept_from);
        }
        let Sent { source, epoch, sequence } = *sent;
        let (number, followers_left) = (self.noted, FOLLOWERS_MAX);
        self.by_source.insert(source, Refused { epoch, sequence, code, number, followers_left });
        self.noted += 1;
    }
}

impl Sent {
    /// `None` if the batch's producer keeps no order. `partition` is any number that stands for the
    /// partition; that two have the same costs a retry.
    #[must_use]
    pub fn new(partition: u64, batch: &BatchHeader) -> Option<Sent> {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence: sequence, .. } =
            *batch;
        let source = Source { partition, producer_id };
        (producer_id.0 >= 0).then_some(Sent { source, epoch, sequence })
    }
}

impl Refused {
    fn is_followed_by(&self, sent: &Sent) -> bool {
        // Sequences begin again at 0 behind the greatest.
        let distance = sent.sequence.wrapping_sub(self.sequence) & i32::MAX;
        sent.epoch == self.epoch && (1..=i32::MAX / 2).contains(&distance)
    }
}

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

#[cfg(test)]
mod tests {
    use tidelog_types::BATCH_HEADER_LEN;

    use super::*;

    fn sent(partition: u64, epoch: i16, sequence: i32) -> Sent {
        let batch = BatchHeader {
            producer_id: ProducerId(7),
            producer_epoch: ProducerEpoch(epoch),
            base_sequence: sequence,
            ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
        };
        Sent::new(partition, &batch).expect("it has a producer")
    }

    #[test]
    fn what_follows_a_refused_batch_is_refused_until_that_batch_comes_again() {
        let code = ErrorCode::NotEnoughReplicas;
        for (next, answer) in [
            (sent(0, 0, 11), Some(code)),
            (sent(0, 0, 10), None),
            (sent(0, 0, 5), None),
            (sent(0, 1, 0), None),
            (sent(1, 0, 11), None),
        ] {
            let mut refused = RefusedBatches::default();
            refused.note(&sent(0, 0, 10), code);
            assert_eq!(refused.refusal(&next, || false), answer, "{next:?}");
        }
    }

    #[test]
    fn a_batch_that_misses_nothing_in_the_log_is_judged_by_itself() {
        let mut refused = RefusedBatches::default();
        refused.note(&sent(0, 0, 10), ErrorCode::NotLeaderOrFollower);
        assert_eq!(refused.refusal(&sent(0, 0, 101), || true), None);
        assert!(refused.by_source.is_empty());
    }

    #[test]
    fn a_new_refusal_is_remembered_however_many_there_were() {
        let mut refused = RefusedBatches::default();
        let code = ErrorCode::NotLeaderOrFollower;
        for partition in 0..3 * REFUSED_MAX as u64 {
            refused.note(&sent(partition, 0, 10), code);
            assert_eq!(refused.refusal(&sent(partition, 0, 11), || false), Some(code));
            assert!(refused.by_source.len() <= REFUSED_MAX);
        }
    }

    #[test]
    fn no_more_are_refused_than_can_be_on_their_way() {
        let (mut refused, code) = (RefusedBatches::default(), ErrorCode::NotLeaderOrFollower);
        refused.note(&sent(0, 0, i32::MAX), code);
        for sequence in 0..4 {
            let next = sent(0, 0, sequence);
            assert_eq!(refused.refusal(&next, || false), Some(code), "{sequence}");
            refused.note(&next, code);
        }
        assert_eq!(refused.refusal(&sent(0, 0, 4), || false), None);
        assert!(refused.by_source.is_empty());
    }

    #[test]
    fn a_batch_that_its_client_gives_up_holds_nothing_up() {
        let mut refused = RefusedBatches::default();
        refused.note(&sent(0, 0, 10), ErrorCode::MessageTooLarge);
        assert!(refused.by_source.is_empty());
    }
}
