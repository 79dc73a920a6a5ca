//! Checks ordering: of each producer's records in the log, and of the records and high watermarks
//! that each reader saw.

use super::{AnomalyKind, AnomalyRecorder, observed_log::ObservedLog};
use crate::verify::history::{PartitionHistory, ReadHistory, Span};

pub(super) fn check(
    seen: &PartitionHistory,
    log: &ObservedLog,
    recorder: &mut AnomalyRecorder<'_>,
) {
    check_producers(log, recorder);
    for reading in &seen.readings {
        check_polls(reading, log, recorder);
        check_high_watermarks(reading, recorder);
    }
}

/// Checks that a producer's later records have higher offsets. For duplicates, which another
/// checker reports, only the first copy counts.
fn check_producers(log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    let mut last: Option<&Span> = None;
    for span in &log.by_value {
        let before = last.filter(|before| before.producer == span.producer);
        if before.is_some_and(|before| span.number < before.numbers().end) {
            continue;
        }
        if let Some(before) = before.filter(|before| span.offset < before.end()) {
            let earlier = before.part(before.numbers().end - 1..before.numbers().end);
            // The reordering is permitted if the earlier record was retried without idempotence.
            let is_permitted =
                recorder.retried.missing(earlier.producer, earlier.numbers()).is_empty();
            recorder.add_unless(
                is_permitted,
                AnomalyKind::Reordered,
                i64::from(span.count),
                || {
                    let (offset, later) = (span.offset, span.first());
                    format!(
                        "offset {offset}: {later} before {} at {}",
                        earlier.first(),
                        earlier.offset
                    )
                },
            );
        }
        last = Some(span);
    }
}

/// Checks that a reader started at offset 0 and received every record in order, without skips or
/// repeats.
fn check_polls(reading: &ReadHistory, log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    let mut next = 0;
    for span in &reading.spans {
        let reader = reading.reader;
        if span.offset < next {
            let count = next.min(span.end()) - span.offset;
            recorder.add(AnomalyKind::PollWentBack, count, || {
                format!("offset {}: delivered to {reader} after offset {}", span.offset, next - 1)
            });
        } else {
            let skipped = log.offsets.common(next..span.offset);
            let count: i64 = skipped.map(|skipped| skipped.end - skipped.start).sum();
            if count > 0 {
                recorder.add(AnomalyKind::PollSkipped, count, || {
                    format!("offset {next}: {reader} received offset {} instead", span.offset)
                });
            }
        }
        next = span.end();
    }
}

/// Checks that the high watermark never decreases within one connection. Across connections it may,
/// because a new leader's high watermark can lag behind what clients have seen.
fn check_high_watermarks(reading: &ReadHistory, recorder: &mut AnomalyRecorder<'_>) {
    for pair in reading.high_watermarks.windows(2) {
        let [before, now] = [pair[0], pair[1]];
        if before.connection == now.connection && now.offset < before.offset {
            recorder.add(AnomalyKind::HighWatermarkWentBack, 1, || {
                let reader = reading.reader;
                format!("offset {}: {reader} received {} before", now.offset, before.offset)
            });
        }
    }
}
