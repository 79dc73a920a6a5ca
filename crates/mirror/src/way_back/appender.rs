//! Decides when the way back may append to one of Kafka's partitions, and how it stamps a write.
//!
//! One extra offset shifts all later ones, and Kafka has no conditional append. So a partition has
//! at most one write in flight, no write is ever repeated, and every surprise has one response:
//! read Kafka's producer state and log end again, and compare the records that are not confirmed.
//!
//! | state | waits for | then |
//! |---|---|---|
//! | `Unlocated` | a log end that is committed | `Comparing`, or `Ready` if it is the position |
//! | `Comparing` | both clusters' records up to that end | `Ready`, or `Unlocated` if they differ |
//! | `Ready` | the next records or unused offsets | `Writing` |
//! | `Writing` | Kafka's offset for the write | `Ready` if that is right, or else `Unlocated` |
//!
//! A batch's sequence makes Kafka refuse a delayed one. Markers have no sequence, so while a
//! request may still arrive, the next marker waits for [`QUIET_PERIOD`], and then fences it.

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;

use std::{ops::Range, time::Duration};

use tidelog_types::{Offset, ProducerEpoch};

/// How long a leader must have reported the same log end before a marker may follow a request
/// whose fate is unknown.
pub const QUIET_PERIOD: Duration = Duration::from_secs(10);
/// How many offsets below a log end are compared if nothing says that they are equal.
pub const RECHECKED_OFFSETS: i64 = 100;
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// The delay after a refusal or a difference, which an operator must usually repair.
const STOPPED_DELAY: Duration = Duration::from_secs(5);
/// The start of 2020, in seconds since 1970. Coordinator epochs count the seconds from there.
const COORDINATOR_EPOCH_ORIGIN: i64 = 1_577_836_800;

/// One partition of the way back.
#[derive(Debug)]
pub struct Appender {
    /// Kafka has committed this cluster's records below this offset.
    position: Offset,
    was_located: bool,
    state: AppenderState,
    outstanding: Option<OutstandingWrite>,
}

#[derive(Debug, Clone, Copy)]
enum AppenderState {
    Unlocated { retry_at: Duration },
    Comparing { producer: Producer, end: Offset },
    Ready(Producer),
    Writing { producer_afterwards: Producer, end: Offset },
}

/// A request that Kafka may still receive.
#[derive(Debug, Clone, Copy)]
struct OutstandingWrite {
    /// The log end once it has arrived.
    end: Offset,
    /// The log end that the leader has reported each time, and since when.
    unchanged: Option<(Offset, Duration)>,
    /// Whether that has lasted for [`QUIET_PERIOD`].
    is_overdue: bool,
}

/// What Kafka's leader knows about the way back's producer id. The default stands for nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Producer {
    /// The producer epoch.
    pub epoch: ProducerEpoch,
    /// The sequence of the next batch.
    pub next_sequence: i32,
    /// The coordinator epoch of the last marker.
    pub coordinator_epoch: i32,
}

/// Three responses of Kafka's leader, which must be requested in this order. If a batch arrives
/// between them, the next one then has an old sequence, and is not stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KafkaLog {
    /// The producer's state.
    pub producer: Producer,
    /// The last stable offset.
    pub stable: Offset,
    /// The leader's log end offset, which includes what is not replicated yet.
    pub end: Offset,
}

/// What the partition needs next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Task {
    /// Nothing for now.
    Wait,
    /// A [`KafkaLog`].
    Locate,
    /// A comparison of these offsets in both clusters.
    Compare(Range<Offset>),
    /// What this cluster has from [`Appender::position`] on.
    Copy,
}

/// How a request has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    /// Kafka has responded with an error that may pass. It may have stored the write.
    Retriable,
    /// Kafka has responded with an error that an operator must repair.
    Refused,
    /// No response has arrived, or the caller has stopped waiting for it.
    Unanswered,
}

impl Default for Producer {
    fn default() -> Producer {
        Producer { epoch: ProducerEpoch(0), next_sequence: 0, coordinator_epoch: -1 }
    }
}

impl Appender {
    /// Starts from an offset below which the logs were equal. An earlier copier's last request may
    /// still arrive.
    #[must_use]
    pub fn new(position: Offset) -> Appender {
        Appender {
            position,
            was_located: false,
            state: AppenderState::Unlocated { retry_at: Duration::ZERO },
            outstanding: Some(OutstandingWrite::up_to(Offset(i64::MAX))),
        }
    }

    /// Returns the offset at which the comparison or the copy continues.
    #[must_use]
    pub fn position(&self) -> Offset {
        self.position
    }

    /// Returns the offset below which Kafka has the same records, once its leader has responded.
    #[must_use]
    pub fn confirmed(&self) -> Option<Offset> {
        self.was_located.then_some(self.position)
    }

    /// Returns what the caller should do.
    #[must_use]
    pub fn task(&self, now: Duration) -> Task {
        match self.state {
            AppenderState::Unlocated { retry_at } if retry_at <= now => Task::Locate,
            AppenderState::Unlocated { .. } | AppenderState::Writing { .. } => Task::Wait,
            AppenderState::Comparing { end, .. } => Task::Compare(self.position..end),
            AppenderState::Ready(_) => Task::Copy,
        }
    }

    /// Takes the result of [`Task::Locate`].
    pub fn on_located(&mut self, log: KafkaLog, now: Duration) {
        // An election could still truncate the log, or a coordinator append a marker to it.
        if log.stable != log.end {
            self.on_failed(Failure::Retriable, now);
            return;
        }
        self.outstanding.take_if(|write| write.end <= log.end);
        if let Some(write) = &mut self.outstanding {
            write.on_log_end(log.end, now);
        }
        // Kafka has lost records, or has a new topic with the same name.
        if log.end < self.position {
            self.position = rechecked_from(log.end);
        }
        self.was_located = true;
        self.state = AppenderState::Comparing { producer: log.producer, end: log.end };
        self.on_equal(self.position);
    }

    /// Takes the offset up to which a comparison has found no difference.
    pub fn on_equal(&mut self, offset: Offset) {
        let AppenderState::Comparing { producer, end } = self.state else {
            unreachable!("no comparison was requested: {self:?}")
        };
        assert!((self.position..=end).contains(&offset), "{offset} is out of range: {self:?}");
        self.position = offset;
        if offset == end {
            self.state = AppenderState::Ready(producer);
        }
    }

    /// Takes the first offset at which the logs differ. The comparison is repeated now and then,
    /// so nothing stores that a partition has stopped.
    pub fn on_difference(&mut self, offset: Offset, now: Duration) {
        self.position = match self.state {
            AppenderState::Comparing { .. } => offset,
            _ => self.position.min(offset),
        };
        self.on_failed(Failure::Refused, now);
    }

    /// Begins to write a batch. Returns its producer epoch and base sequence.
    pub fn begin_batch(&mut self, records: i32) -> Producer {
        let producer = self.producer();
        let next_sequence = producer.next_sequence.wrapping_add(records) & i32::MAX;
        self.state = AppenderState::Writing {
            producer_afterwards: Producer { next_sequence, ..producer },
            end: self.position.plus(records.into()),
        };
        producer
    }

    /// Begins to write markers, and returns their epochs, unless they must wait. `wall_seconds`
    /// counts from 1970.
    pub fn begin_markers(
        &mut self,
        count: i64,
        now: Duration,
        wall_seconds: i64,
    ) -> Option<Producer> {
        let mut producer = self.producer();
        if let Some(write) = self.outstanding {
            if !write.is_overdue {
                let since = write.unchanged.map_or(now, |(_, since)| since);
                let retry_at = (since + QUIET_PERIOD).min(now + 4 * RETRY_DELAY);
                self.state = AppenderState::Unlocated { retry_at };
                return None;
            }
            // At the last epoch, only the coordinator epoch fences.
            if let Some(epoch) = producer.epoch.0.checked_add(1) {
                producer.epoch = ProducerEpoch(epoch);
                producer.next_sequence = 0;
            }
            producer.coordinator_epoch = producer.coordinator_epoch.saturating_add(1);
        }
        // The outstanding markers may have raised the same epochs, but in an earlier second.
        let seconds = i32::try_from(wall_seconds - COORDINATOR_EPOCH_ORIGIN).unwrap_or(0);
        producer.coordinator_epoch = producer.coordinator_epoch.max(seconds).max(0);
        let end = self.position.plus(count);
        self.state = AppenderState::Writing { producer_afterwards: producer, end };
        Some(producer)
    }

    /// Takes the offset after a write that Kafka has acknowledged: the end of a batch, or the high
    /// watermark after markers. Returns whether it is the expected one.
    ///
    /// A batch that Kafka calls a duplicate is a [`Failure::Retriable`] instead. Once Kafka has
    /// expired the producer, a delayed batch with other records may have had the same sequence.
    pub fn on_stored(&mut self, stored_end: Offset, now: Duration) -> bool {
        let AppenderState::Writing { producer_afterwards, end } = self.state else {
            unreachable!("no write is in flight: {self:?}")
        };
        if stored_end != end {
            self.on_failed(Failure::Retriable, now);
            return false;
        }
        self.position = end;
        self.outstanding = None;
        self.state = AppenderState::Ready(producer_afterwards);
        true
    }

    /// Takes the high watermark of a partition without a write in flight, which reveals a foreign
    /// write before the next batch is appended after it.
    pub fn on_high_watermark(&mut self, offset: Offset, now: Duration) {
        if offset != self.position {
            self.on_failed(Failure::Retriable, now);
        }
    }

    /// Takes the failure of any request to Kafka.
    pub fn on_failed(&mut self, failure: Failure, now: Duration) {
        let mut outstanding_end = self.outstanding.map(|write| write.end);
        if let (AppenderState::Writing { end, .. }, Failure::Unanswered) = (self.state, failure) {
            // An earlier request that was overdue is given up, so that one write is in doubt.
            outstanding_end = Some(end);
        }
        // A leader that was paused executes its queued requests when it responds again.
        self.outstanding = outstanding_end.map(OutstandingWrite::up_to);
        let delay = if failure == Failure::Refused { STOPPED_DELAY } else { RETRY_DELAY };
        self.state = AppenderState::Unlocated { retry_at: now + delay };
    }

    fn producer(&self) -> Producer {
        let AppenderState::Ready(producer) = self.state else {
            unreachable!("the partition is not ready for a write: {self:?}")
        };
        producer
    }
}

/// Returns the offset from which a log with this end is compared if nothing else is known.
#[must_use]
pub fn rechecked_from(end: Offset) -> Offset {
    end.plus(-RECHECKED_OFFSETS).max(Offset::ZERO)
}

impl OutstandingWrite {
    fn up_to(end: Offset) -> OutstandingWrite {
        OutstandingWrite { end, unchanged: None, is_overdue: false }
    }

    fn on_log_end(&mut self, end: Offset, now: Duration) {
        let since = match self.unchanged {
            Some((earlier_end, since)) if earlier_end == end => since,
            Some(_) | None => now,
        };
        self.unchanged = Some((end, since));
        self.is_overdue = now >= since + QUIET_PERIOD;
    }
}
