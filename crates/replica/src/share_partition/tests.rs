//! Tests of a share partition's rules, and a comparison with a model that tracks each record.

use proptest::prelude::*;
use tidelog_types::share_messages::AcknowledgeType::{Accept, Reject, Release, Renew};

use super::*;

const LIMITS: ShareLimits =
    ShareLimits { deliveries_max: 5, in_flight_max: 2000, has_dead_letters: true };

fn lock(session: u64) -> RecordLock {
    RecordLock { session, until: Duration::from_secs(30) }
}

fn batch(first: i64, end: i64) -> LogBatch {
    LogBatch { offsets: Offset(first)..Offset(end), is_deliverable: true }
}

/// A partition and its log.
struct ShareTest {
    partition: SharePartition,
    log: Vec<LogBatch>,
    limits: ShareLimits,
}

impl ShareTest {
    fn new(start: i64, log: &[LogBatch]) -> ShareTest {
        let partition = SharePartition::new(Offset(start), &[]);
        ShareTest { partition, log: log.to_vec(), limits: LIMITS }
    }

    /// Returns the first offset, the end and the delivery count of each acquired range.
    fn fetch(&mut self, session: u64, records: i64, is_strict: bool) -> Vec<(i64, i64, i16)> {
        let Some(from) = self.partition.fetch_offset(self.limits) else { return Vec::new() };
        let read = &self.log[self.log.partition_point(|batch| batch.offsets.end <= from)..];
        let mut budget = RecordBudget { records, is_strict, is_used: false };
        let all = self.partition.acquire(from, read, lock(session), self.limits, &mut budget);
        all.iter().map(|it| (it.offsets.start.0, it.offsets.end.0, it.delivery_count)).collect()
    }

    fn acknowledge(&mut self, session: u64, first: i64, end: i64, kind: AcknowledgeType) -> bool {
        let acknowledgement = Acknowledgement { offsets: Offset(first)..Offset(end), kind };
        self.partition.acknowledge(&acknowledgement, lock(session), self.limits)
    }

    fn start(&self) -> i64 {
        self.partition.snapshot().0.0
    }
}

#[test]
fn a_fetch_ends_at_a_batch_boundary_unless_it_has_a_record_limit() {
    let mut test = ShareTest::new(0, &[batch(0, 10), batch(10, 20), batch(20, 30)]);
    assert_eq!(test.fetch(1, 12, false), [(0, 20, 1)]);
    assert_eq!(test.fetch(2, 3, true), [(20, 23, 1)]);
}

#[test]
fn a_start_offset_inside_a_batch_causes_no_overlap() {
    let mut test = ShareTest::new(4, &[batch(0, 10), batch(10, 20)]);
    assert_eq!(test.fetch(1, 3, true), [(4, 7, 1)]);
    assert!(test.acknowledge(1, 5, 6, Release));
    assert_eq!(test.fetch(2, 100, false), [(5, 6, 2), (7, 20, 1)]);
}

#[test]
fn redeliveries_shrink_until_only_the_record_that_crashes_consumers_is_given_up() {
    let mut test = ShareTest::new(0, &[batch(0, 500)]);
    let mut crashes = Vec::new();
    while let [(first, end, _), ..] = test.fetch(1, 500, false)[..] {
        match (first..end).contains(&77) {
            true => crashes.push(test.partition.release(|_| true, LIMITS)),
            false => assert!(test.acknowledge(1, first, end, Accept)),
        }
    }
    assert_eq!(crashes, [500, 500, 256, 16, 1]);
    assert_eq!(test.partition.archiving().collect::<Vec<_>>(), [(Offset(77), 5)]);
    test.partition.archive(Offset(77));
    assert_eq!(test.partition.snapshot(), (Offset(500), vec![]));
}

#[test]
fn acknowledging_records_that_retention_has_passed_leaves_the_start_at_the_log_start() {
    let mut test = ShareTest::new(0, &[batch(0, 10), batch(10, 20)]);
    assert_eq!([test.fetch(1, 10, true), test.fetch(2, 10, true)], [[(0, 10, 1)], [(10, 20, 1)]]);
    test.partition.advance_log_start(Offset(15));
    assert!(test.acknowledge(1, 0, 10, Release));
    assert_eq!(test.start(), 15);
    assert!(test.acknowledge(2, 10, 18, Accept));
    assert_eq!(test.start(), 18);
}

#[test]
fn only_unfinished_records_count_against_the_lock_limit() {
    let mut test = ShareTest::new(0, &[batch(0, 5000)]);
    assert_eq!(test.fetch(1, 1, false), [(0, 2000, 1)]);
    assert_eq!(test.fetch(2, 1, false), []);
    assert!(test.acknowledge(1, 1, 2000, Accept));
    assert_eq!(test.fetch(2, 1, false), [(2000, 3999, 1)]);
}

#[test]
fn a_renewed_lock_outlasts_the_others() {
    let mut test = ShareTest::new(0, &[batch(0, 3)]);
    test.fetch(1, 3, true);
    let renewal = Acknowledgement { offsets: Offset(1)..Offset(2), kind: Renew };
    assert!(test.partition.acknowledge(
        &renewal,
        RecordLock { until: Duration::MAX, ..lock(1) },
        LIMITS
    ));
    assert_eq!(test.partition.release(|it| it.until <= lock(1).until, LIMITS), 2);
    assert_eq!(test.fetch(2, 3, true), [(0, 1, 2), (2, 3, 2)]);
}

/// The session that holds a record, and its ended deliveries. A finished record has no entry.
type Model = BTreeMap<i64, (Option<u64>, i16)>;

fn fetch_in_model(test: &mut ShareTest, model: &mut Model, session: u64, records: i64) -> usize {
    let acquired = test.fetch(session, records, records % 2 == 0);
    for &(first, end, count) in &acquired {
        for offset in first..end {
            let before = model.insert(offset, (Some(session), count - 1));
            assert_eq!(before, Some((None, count - 1)), "offset {offset}");
        }
    }
    acquired.len()
}

fn acknowledge_in_model(
    model: &mut Model,
    session: u64,
    offset: i64,
    kind: AcknowledgeType,
) -> bool {
    let Some(&(_, count)) = model.get(&offset).filter(|it| it.0 == Some(session)) else {
        return false;
    };
    match kind == Release && count + 1 < LIMITS.deliveries_max {
        true => model.insert(offset, (None, count + 1)),
        false => model.remove(&offset),
    };
    true
}

fn compare_with_model(steps: Vec<(usize, u64, i64, i64)>) {
    let marker = LogBatch { is_deliverable: false, ..batch(9, 10) };
    let log = [batch(2, 9), marker, batch(10, 11), batch(11, 20), batch(25, 40)];
    let mut test = ShareTest::new(0, &log);
    test.limits = ShareLimits { in_flight_max: 12, has_dead_letters: false, ..LIMITS };
    let mut model: Model = (2..9).chain(10..20).chain(25..40).map(|it| (it, (None, 0))).collect();
    for (action, session, first, count) in steps {
        if let Some(&kind) = [Accept, Reject, Release, Release, Release].get(action) {
            let held = (first..first + count)
                .filter(|it| acknowledge_in_model(&mut model, session, *it, kind));
            let is_valid = held.count() as i64 == count;
            assert_eq!(test.acknowledge(session, first, first + count, kind), is_valid);
        } else if action == 5 {
            let (start, batches) = test.partition.snapshot();
            test.partition = SharePartition::new(start, &batches);
            model.values_mut().for_each(|(holder, _)| *holder = None);
        } else {
            fetch_in_model(&mut test, &mut model, session, count);
        }
    }
    while fetch_in_model(&mut test, &mut model, 0, 10) + test.partition.locks().count() > 0 {
        model.retain(|_, (holder, _)| holder.is_none());
        (0..2).for_each(|session| _ = test.acknowledge(session, 0, 40, Accept));
    }
    assert_eq!((model, test.start()), (Model::new(), 40), "no record was skipped");
}

proptest! {
    #[test]
    fn each_record_has_one_holder_and_is_delivered_until_it_is_finished(
        steps in prop::collection::vec((0..10_usize, 0..2_u64, 0..40_i64, 1..12_i64), 0..200),
    ) {
        compare_with_model(steps);
    }
}

#[test]
fn progress_beyond_the_end_of_the_log_is_forgotten() {
    let (first_offset, state) = (Offset(5), DeliveryState::Available);
    let until =
        |last| StateBatch { first_offset, last_offset: Offset(last), state, delivery_count: 1 };
    let mut records = SharePartition::new(first_offset, &[until(9)]);
    for (log_end, is_lost, start, batches) in
        [(10, false, 5, vec![until(9)]), (8, true, 5, vec![until(7)]), (3, true, 3, vec![])]
    {
        assert_eq!(records.truncate(Offset(log_end)), is_lost);
        assert_eq!(records.snapshot(), (Offset(start), batches));
    }
}
