//! Checks that each offset holds one record, and that each record is at exactly the offset that was
//! acknowledged.

use super::{AnomalyKind, AnomalyRecorder, describe_records, observed_log::ObservedLog};
use crate::verify::history::{PartitionHistory, Span};

pub(super) fn check(
    seen: &PartitionHistory,
    log: &ObservedLog,
    recorder: &mut AnomalyRecorder<'_>,
) {
    check_inconsistent(log, recorder);
    check_duplicates(log, recorder);
    for span in seen.sends.iter().filter_map(|send| send.acknowledged()) {
        check_acknowledged_offset(&span, log, recorder);
    }
}

/// Reports offsets at which two records were read. Spans are already merged, so any two that share
/// an offset contradict each other.
fn check_inconsistent(log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    let mut farthest: Option<&Span> = None;
    for span in &log.by_offset {
        if let Some(earlier_span) = farthest.filter(|earlier_span| span.offset < earlier_span.end())
        {
            let count = earlier_span.end().min(span.end()) - span.offset;
            recorder.add(AnomalyKind::InconsistentOffset, count, || {
                let number = earlier_span.number + span.offset - earlier_span.offset;
                let earlier = earlier_span.part(number..number + 1).first();
                format!("offset {}: both {earlier} and {} were read", span.offset, span.first())
            });
        }
        if farthest.is_none_or(|earlier_span| earlier_span.end() < span.end()) {
            farthest = Some(span);
        }
    }
}

fn check_duplicates(log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    let mut farthest: Option<&Span> = None;
    for span in &log.by_value {
        let earlier_span = farthest.filter(|earlier_span| earlier_span.producer == span.producer);
        if let Some(earlier_span) =
            earlier_span.filter(|earlier_span| span.number < earlier_span.numbers().end)
        {
            add_duplicates(earlier_span, span, recorder);
        }
        if earlier_span.is_none_or(|earlier_span| earlier_span.numbers().end < span.numbers().end) {
            farthest = Some(span);
        }
    }
}

/// Reports the records that two spans share as duplicates. Only records retried without idempotence
/// are permitted to be duplicated.
fn add_duplicates(earlier_span: &Span, span: &Span, recorder: &mut AnomalyRecorder<'_>) {
    let twice = span.number..earlier_span.numbers().end.min(span.numbers().end);
    let permitted = recorder.retried.common(span.producer, twice.clone()).into_iter();
    let others = recorder.retried.missing(span.producer, twice).into_iter();
    let parts = permitted.map(|part| (true, part)).chain(others.map(|part| (false, part)));
    for (is_permitted, part) in parts.collect::<Vec<_>>() {
        let (earlier, later) = (earlier_span.part(part.clone()), span.part(part));
        let count = i64::from(later.count);
        recorder.add_unless(is_permitted, AnomalyKind::Duplicate, count, || {
            let record = describe_records(later.first(), count);
            format!(
                "offsets {} and {}: {record} duplicated, read at both offsets",
                earlier.offset, later.offset
            )
        });
    }
}

/// Reports records that were read at an offset other than the acknowledged one. Records that were
/// never read are reported as lost by another checker.
fn check_acknowledged_offset(
    acknowledged: &Span,
    log: &ObservedLog,
    recorder: &mut AnomalyRecorder<'_>,
) {
    for elsewhere in log.missing_at_offsets(acknowledged) {
        for read in log.read.common(acknowledged.producer, elsewhere) {
            let expected = acknowledged.part(read);
            recorder.add(AnomalyKind::WrongOffset, i64::from(expected.count), || {
                let record = describe_records(expected.first(), i64::from(expected.count));
                format!(
                    "offset {}: {record} acknowledged at this offset, but read at another",
                    expected.offset
                )
            });
        }
    }
}
