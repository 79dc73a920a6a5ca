//! Runs appenders against the model of Kafka.

use proptest::prelude::*;

use super::{
    model::{Kafka, Slot, Write},
    *,
};

const TICK: Duration = Duration::from_millis(500);
/// A time in 2027, in seconds since 1970.
const WALL_SECONDS: i64 = 1_800_000_000;

/// What happens during one step of the copier.
#[derive(Debug, Clone, Copy)]
enum Fault {
    None,
    LostRequest,
    LostResponse,
    DelayedRequest(Duration),
    /// The copier dies while its request is delayed, and its successor has no newer offset than 0.
    Takeover(Duration),
    /// The leader dies, and its successor has only the first of the markers.
    Election,
    ForeignWrite,
    ExpiredProducer,
}

struct Run {
    /// Whether each offset of this cluster has a committed record.
    source: Vec<bool>,
    kafka: Kafka,
    appender: Appender,
    now: Duration,
    has_stopped: bool,
}

impl Run {
    fn new(source: Vec<bool>) -> Run {
        let appender = Appender::new(Offset::ZERO);
        Run { source, kafka: Kafka::default(), appender, now: Duration::ZERO, has_stopped: false }
    }

    fn expected(&self, offset: i64) -> Option<Slot> {
        let is_record = *self.source.get(offset as usize)?;
        Some(if is_record { Slot::Record(offset) } else { Slot::Marker })
    }

    fn first_difference(&self, offsets: Range<Offset>) -> Option<Offset> {
        let differs = |it: &i64| self.kafka.log.get(*it as usize).copied() != self.expected(*it);
        (offsets.start.0..offsets.end.0).find(differs).map(Offset)
    }

    /// A write covers at most `length_max` offsets, so that a repeated one may have another length.
    fn step(&mut self, fault: Fault, length_max: usize) {
        self.now += TICK;
        self.kafka.deliver_until(self.now);
        match fault {
            Fault::ForeignWrite => self.kafka.log.push(Slot::Foreign),
            Fault::ExpiredProducer => self.kafka.expire_producer(),
            _ => {}
        }
        if self.appender.task(self.now) == Task::Locate {
            self.appender.on_located(self.kafka.locate(), self.now);
        }
        if let Task::Compare(offsets) = self.appender.task(self.now) {
            match self.first_difference(offsets.clone()) {
                Some(offset) => {
                    self.has_stopped = true;
                    self.appender.on_difference(offset, self.now);
                }
                None => self.appender.on_equal(offsets.end),
            }
        }
        if self.appender.task(self.now) == Task::Copy {
            match self.begin_write(length_max) {
                Some(write) => self.send(write, fault),
                None if self.appender.task(self.now) == Task::Copy => {
                    self.appender.on_high_watermark(self.kafka.end(), self.now);
                }
                None => {}
            }
        }
        let confirmed = self.appender.confirmed().unwrap_or(Offset::ZERO);
        assert_eq!(self.first_difference(Offset::ZERO..confirmed), None, "{:?}", self.appender);
    }

    fn begin_write(&mut self, length_max: usize) -> Option<Write> {
        let first = self.appender.position().0;
        let rest = &self.source[first as usize..];
        let is_record = *rest.first()?;
        let count = rest.iter().take(length_max).take_while(|it| **it == is_record).count();
        if is_record {
            let count = count as i32;
            return Some(Write::Batch { stamp: self.appender.begin_batch(count), first, count });
        }
        let count = count as i64;
        let wall_seconds = WALL_SECONDS + self.now.as_secs() as i64;
        let stamp = self.appender.begin_markers(count, self.now, wall_seconds)?;
        Some(Write::Markers { stamp, count })
    }

    fn send(&mut self, write: Write, fault: Fault) {
        match (fault, write) {
            (Fault::LostRequest, _) => self.appender.on_failed(Failure::Unanswered, self.now),
            (Fault::LostResponse, _) => {
                self.kafka.execute(write);
                self.appender.on_failed(Failure::Unanswered, self.now);
            }
            (Fault::DelayedRequest(delay), _) => {
                self.kafka.delayed.push((self.now + delay, write));
                self.appender.on_failed(Failure::Unanswered, self.now);
            }
            (Fault::Takeover(delay), _) => {
                self.kafka.delayed.push((self.now + delay, write));
                self.appender = Appender::new(Offset::ZERO);
            }
            (Fault::Election, Write::Markers { stamp, .. }) => {
                self.kafka.execute(Write::Markers { stamp, count: 1 });
                self.appender.on_failed(Failure::Retriable, self.now);
            }
            _ => match self.kafka.execute(write) {
                Some(end) => _ = self.appender.on_stored(end, self.now),
                None => self.appender.on_failed(Failure::Retriable, self.now),
            },
        }
    }

    fn finish(&mut self) {
        for _ in 0..400 {
            self.step(Fault::None, 3);
        }
        assert!(self.kafka.delayed.is_empty());
    }

    fn is_complete(&self) -> bool {
        let end = Offset(self.source.len() as i64);
        self.kafka.end() == end && self.appender.confirmed() == Some(end)
    }
}

fn network_fault(delay_max: Duration) -> impl Strategy<Value = Fault> {
    let delay = (0..delay_max.as_millis() as u64).prop_map(Duration::from_millis);
    prop_oneof![
        6 => Just(Fault::None),
        1 => Just(Fault::LostRequest),
        1 => Just(Fault::LostResponse),
        1 => Just(Fault::Election),
        1 => delay.clone().prop_map(Fault::DelayedRequest),
        1 => delay.prop_map(Fault::Takeover),
    ]
}

fn any_fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        200 => network_fault(6 * QUIET_PERIOD),
        1 => Just(Fault::ForeignWrite),
        4 => Just(Fault::ExpiredProducer),
    ]
}

proptest! {
    #[test]
    fn the_copy_survives_all_faults_if_no_request_outlasts_the_quiet_period(
        source in prop::collection::vec(any::<bool>(), 1..80),
        steps in prop::collection::vec((network_fault(QUIET_PERIOD), 1..5_usize), 0..400),
    ) {
        let mut run = Run::new(source);
        steps.into_iter().for_each(|(fault, length_max)| run.step(fault, length_max));
        run.finish();
        prop_assert!(run.is_complete() && !run.has_stopped, "{:?}", run.kafka);
    }

    #[test]
    fn no_offset_shifts_unnoticed_under_any_fault(
        source in prop::collection::vec(any::<bool>(), 1..80),
        steps in prop::collection::vec((any_fault(), 1..5_usize), 0..400),
    ) {
        let mut run = Run::new(source);
        steps.into_iter().for_each(|(fault, length_max)| run.step(fault, length_max));
        run.finish();
        prop_assert!(run.is_complete() || run.has_stopped, "{:?}", run.kafka);
    }
}

#[test]
fn a_marker_that_arrives_long_after_a_takeover_is_fenced() {
    let mut run = Run::new(vec![false, true, true]);
    while run.kafka.delayed.is_empty() {
        run.step(Fault::Takeover(3 * QUIET_PERIOD), 1);
    }
    run.finish();
    assert_eq!(run.kafka.log, [Slot::Marker, Slot::Record(1), Slot::Record(2)]);
}

#[test]
fn a_delayed_batch_is_fenced_by_the_markers_that_replace_its_compacted_records() {
    let mut run = Run::new(vec![true, true]);
    run.step(Fault::DelayedRequest(3 * QUIET_PERIOD), 1);
    run.source[0] = false;
    run.finish();
    assert_eq!(run.kafka.log, [Slot::Marker, Slot::Record(1)]);
}

#[test]
fn markers_whose_response_was_lost_delay_nothing_once_they_are_in_the_log() {
    let mut run = Run::new(vec![true, false, false]);
    for fault in [Fault::None, Fault::LostResponse, Fault::None] {
        run.step(fault, 1);
    }
    assert!(run.is_complete());
}

#[test]
fn nothing_is_confirmed_or_written_while_the_log_end_is_not_stable() {
    let mut appender = Appender::new(Offset(5));
    let log = KafkaLog { producer: Producer::default(), stable: Offset(5), end: Offset(8) };
    appender.on_located(log, Duration::ZERO);
    assert_eq!((appender.confirmed(), appender.task(TICK)), (None, Task::Locate));
}

#[test]
fn a_log_that_has_shrunk_is_compared_before_the_copy_continues() {
    let mut appender = Appender::new(Offset(1000));
    let log = KafkaLog { producer: Producer::default(), stable: Offset(300), end: Offset(300) };
    appender.on_located(log, Duration::ZERO);
    assert_eq!(appender.task(Duration::ZERO), Task::Compare(Offset(200)..Offset(300)));
}

#[test]
fn a_sequence_wraps_as_in_kafka() {
    let mut appender = Appender::new(Offset::ZERO);
    let producer = Producer { next_sequence: i32::MAX - 1, ..Producer::default() };
    appender.on_located(KafkaLog { producer, stable: Offset::ZERO, end: Offset::ZERO }, TICK);
    assert_eq!(appender.begin_batch(5), producer);
    assert!(appender.on_stored(Offset(5), TICK));
    assert_eq!(appender.begin_batch(1).next_sequence, 3);
}
