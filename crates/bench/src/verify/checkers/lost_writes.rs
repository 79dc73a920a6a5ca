//! Compares the writes with the log, to find lost records and records that should not exist.

use super::{
    AnomalyKind, AnomalyRecorder, describe_records,
    observed_log::{ObservedLog, RecordSet},
};
use crate::verify::history::{PartitionHistory, Reader, RecordId, SendOutcome, SentBatch};

pub(super) fn check(
    seen: &PartitionHistory,
    log: &ObservedLog,
    recorder: &mut AnomalyRecorder<'_>,
) {
    // Missing records can only be detected if the final reader read the partition.
    let read_again = seen.readings.iter().any(|reading| reading.reader == Reader::Final);
    for send in &seen.sends {
        match send.outcome {
            SendOutcome::Ok { base_offset } if read_again => {
                check_acknowledged(send, base_offset, log, recorder);
            }
            SendOutcome::Fail => check_failed(send, log, recorder),
            SendOutcome::Ok { .. } | SendOutcome::Unknown => {}
        }
    }
    if read_again {
        check_vanished(log, recorder);
    }
    check_unwritten(seen, log, recorder);
}

/// Checks that the final reader received every record of an acknowledged batch.
fn check_acknowledged(
    send: &SentBatch,
    base: Option<i64>,
    log: &ObservedLog,
    recorder: &mut AnomalyRecorder<'_>,
) {
    for lost in log.last.missing(send.producer, send.numbers()) {
        let value = RecordId { producer: send.producer, number: lost.start };
        let offset = base.map(|base| base + lost.start - send.number);
        let tail = offset.is_some_and(|offset| offset >= log.last_end);
        let kind = if tail { AnomalyKind::LostTail } else { AnomalyKind::LostWrite };
        recorder.add(kind, lost.end - lost.start, || {
            let record = describe_records(value, lost.end - lost.start);
            let location = offset.map_or_else(String::new, |offset| format!("offset {offset}: "));
            let end = log.last_end;
            format!("{location}{record} acknowledged but missing; the log ends at {end}")
        });
    }
}

fn check_failed(send: &SentBatch, log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    for read in log.read.common(send.producer, send.numbers()) {
        let value = RecordId { producer: send.producer, number: read.start };
        let count = read.end - read.start;
        recorder.add(AnomalyKind::FailedWriteRead, count, || {
            format!("{} refused or aborted, and yet read", describe_records(value, count))
        });
    }
}

/// Checks that the final reader also received every record that any consumer received earlier.
fn check_vanished(log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    for span in &log.by_value {
        for gone in log.last.missing(span.producer, span.numbers()) {
            let gone = span.part(gone);
            recorder.add(AnomalyKind::Vanished, i64::from(gone.count), || {
                let record = describe_records(gone.first(), i64::from(gone.count));
                format!(
                    "offset {}: {record} read while the producers ran, but missing from the final \
                     read",
                    gone.offset
                )
            });
        }
    }
}

fn check_unwritten(seen: &PartitionHistory, log: &ObservedLog, recorder: &mut AnomalyRecorder<'_>) {
    let sent = RecordSet::new(seen.sends.iter().map(|send| (send.producer, send.numbers())));
    for span in &log.by_value {
        for unwritten in sent.missing(span.producer, span.numbers()) {
            let unwritten = span.part(unwritten);
            recorder.add(AnomalyKind::Unwritten, i64::from(unwritten.count), || {
                let record = describe_records(unwritten.first(), i64::from(unwritten.count));
                format!(
                    "offset {}: {record} read by a consumer, but never sent by a producer",
                    unwritten.offset
                )
            });
        }
    }
    for reading in &seen.readings {
        for offset in &reading.foreign_offsets {
            recorder.add(AnomalyKind::Unwritten, 1, || {
                let reader = reading.reader;
                format!("offset {offset}: {reader} received a damaged or unknown record")
            });
        }
    }
}
