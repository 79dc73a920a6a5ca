//! Checks recorded histories for anomalies, with one function for each guarantee of a log.
//!
//! Architecture invariant: pure, and no slower than sorting. A checker gets one partition's history
//! and its [`ObservedLog`]; [`transactions`] and [`ack_gaps`] look at all partitions.

mod ack_gaps;
mod committed_offsets;
mod lost_writes;
mod observed_log;
mod offset_uniqueness;
mod ordering;
#[cfg(test)]
mod property_tests;
mod range_set;
#[cfg(test)]
mod tests;
mod transactions;
mod visibility_lag;

use std::collections::BTreeMap;

pub(crate) use ack_gaps::{AckGap, longest_ack_gap};
pub(crate) use visibility_lag::longest_lag;

use crate::verify::history::{History, Reader, RecordId};
use observed_log::{ObservedLog, RecordSet};

/// The maximum number of examples reported for each kind of anomaly.
const EXAMPLES_MAX: usize = 5;

/// The kinds of anomaly that the checkers detect, most severe first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AnomalyKind {
    /// An acknowledged record is missing, although later records exist.
    LostWrite,
    /// An acknowledged record is missing, and the log ends before its offset.
    LostTail,
    /// A record that a consumer received is no longer in the log.
    Vanished,
    /// Two records were read at one offset.
    InconsistentOffset,
    /// One record is at two offsets.
    Duplicate,
    /// A record is not at the offset that its acknowledgement returned.
    WrongOffset,
    /// A producer's records are not in the order in which it sent them.
    Reordered,
    /// A consumer received a record that the broker had rejected, or whose transaction was aborted.
    FailedWriteRead,
    /// Only part of a transaction was committed.
    CommittedInPart,
    /// A producer committed a transaction after a newer producer had fenced it.
    FencedCommit,
    /// A group's offset is not the one of the last transaction whose records are committed.
    OffsetDisagrees,
    /// A transaction read its own records before it was committed.
    PrecommittedRead,
    /// Transactions read each other's records in a cycle, so at least one was read before it was
    /// committed.
    CircularRead,
    /// A consumer received a record that no producer wrote to this partition.
    Unwritten,
    /// A consumer skipped records that are in the log.
    PollSkipped,
    /// A consumer received an offset that it had already passed.
    PollWentBack,
    /// The high watermark decreased between two responses on one connection.
    HighWatermarkWentBack,
    /// OffsetFetch returned a stale offset, or none, after a later commit had definitely taken
    /// effect.
    CommittedOffsetWentBack,
    /// OffsetFetch returned an offset that the group never committed.
    NeverCommitted,
}

impl AnomalyKind {
    #[cfg(test)]
    const ALL: [AnomalyKind; 19] = [
        AnomalyKind::LostWrite,
        AnomalyKind::LostTail,
        AnomalyKind::Vanished,
        AnomalyKind::InconsistentOffset,
        AnomalyKind::Duplicate,
        AnomalyKind::WrongOffset,
        AnomalyKind::Reordered,
        AnomalyKind::FailedWriteRead,
        AnomalyKind::CommittedInPart,
        AnomalyKind::FencedCommit,
        AnomalyKind::OffsetDisagrees,
        AnomalyKind::PrecommittedRead,
        AnomalyKind::CircularRead,
        AnomalyKind::Unwritten,
        AnomalyKind::PollSkipped,
        AnomalyKind::PollWentBack,
        AnomalyKind::HighWatermarkWentBack,
        AnomalyKind::CommittedOffsetWentBack,
        AnomalyKind::NeverCommitted,
    ];

    /// Returns the anomaly's description as printed in the verdict.
    pub fn name(self) -> &'static str {
        match self {
            AnomalyKind::LostWrite => "lost",
            AnomalyKind::LostTail => "lost at the end of the log",
            AnomalyKind::Vanished => "read once but missing later",
            AnomalyKind::InconsistentOffset => "two records at one offset",
            AnomalyKind::Duplicate => "written twice",
            AnomalyKind::WrongOffset => "acknowledged at another offset",
            AnomalyKind::Reordered => "out of order",
            AnomalyKind::FailedWriteRead => "refused or aborted, and yet read",
            AnomalyKind::CommittedInPart => "committed in part",
            AnomalyKind::FencedCommit => "committed by a fenced producer",
            AnomalyKind::OffsetDisagrees => "offset disagrees with the committed records",
            AnomalyKind::PrecommittedRead => "read while its transaction was open",
            AnomalyKind::CircularRead => "transactions that read one another",
            AnomalyKind::Unwritten => "read and never written",
            AnomalyKind::PollSkipped => "skipped by a consumer",
            AnomalyKind::PollWentBack => "redelivered to a consumer",
            AnomalyKind::HighWatermarkWentBack => "high watermark went back",
            AnomalyKind::CommittedOffsetWentBack => "committed offset went back",
            AnomalyKind::NeverCommitted => "fetched offset was never committed",
        }
    }
}

/// The occurrences of one kind of anomaly.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Occurrences {
    /// The number of affected records, or of affected high watermarks, committed offsets or
    /// transactions in a read cycle.
    pub count: u64,
    /// Descriptions of the first few occurrences, with partition, offset, key and number.
    pub examples: Vec<String>,
}

/// The anomalies that the checkers found, by kind.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    pub anomalies: BTreeMap<AnomalyKind, Occurrences>,
    /// Duplicates and reorderings that are permitted because the producer is not idempotent.
    pub permitted: BTreeMap<AnomalyKind, Occurrences>,
}

impl Findings {
    /// Merges in the findings from another history.
    pub fn merge(&mut self, other: Findings) {
        for (total, added) in
            [(&mut self.anomalies, other.anomalies), (&mut self.permitted, other.permitted)]
        {
            for (kind, occurrences) in added {
                let existing = total.entry(kind).or_default();
                existing.count += occurrences.count;
                existing.examples.extend(occurrences.examples);
                existing.examples.truncate(EXAMPLES_MAX);
            }
        }
    }
}

/// Records the anomalies that the checkers find in one partition.
struct AnomalyRecorder<'a> {
    findings: &'a mut Findings,
    /// The records that were retried without idempotence. They may be duplicated, or appear after
    /// later records.
    retried: RecordSet,
    partition: i32,
}

impl AnomalyRecorder<'_> {
    fn add(&mut self, kind: AnomalyKind, count: i64, describe: impl FnOnce() -> String) {
        self.add_unless(false, kind, count, describe);
    }

    /// Records an anomaly, or a permitted deviation if `is_permitted` is set.
    fn add_unless(
        &mut self,
        is_permitted: bool,
        kind: AnomalyKind,
        count: i64,
        describe: impl FnOnce() -> String,
    ) {
        assert!(count > 0, "an anomaly was reported for 0 records");
        let findings = &mut *self.findings;
        let kinds = if is_permitted { &mut findings.permitted } else { &mut findings.anomalies };
        let occurrences = kinds.entry(kind).or_default();
        occurrences.count += count.unsigned_abs();
        if occurrences.examples.len() < EXAMPLES_MAX {
            occurrences.examples.push(format!("partition {}, {}", self.partition, describe()));
        }
    }
}

/// Runs all checkers on a topic's history.
pub(crate) fn check(history: &History) -> Findings {
    let (mut findings, mut last) = (Findings::default(), BTreeMap::new());
    for (&partition, seen) in &history.partitions {
        let log = ObservedLog::new(seen);
        let retried = seen.sends.iter().filter(|send| send.is_retried && !history.idempotent);
        let retried = RecordSet::new(retried.map(|send| (send.producer, send.numbers())));
        let mut recorder = AnomalyRecorder { findings: &mut findings, retried, partition };
        lost_writes::check(seen, &log, &mut recorder);
        offset_uniqueness::check(seen, &log, &mut recorder);
        ordering::check(seen, &log, &mut recorder);
        seen.groups.iter().for_each(|group| committed_offsets::check(group, &mut recorder));
        if seen.readings.iter().any(|reading| reading.reader == Reader::Final) {
            last.insert(partition, log.last);
        }
    }
    transactions::check(history, &last, &mut findings);
    findings
}

/// Describes a run of `count` records by its first one, such as `key 3-5 number 812`, and the
/// number that follow.
fn describe_records(value: RecordId, count: i64) -> String {
    match count {
        1 => value.to_string(),
        _ => format!("{value} and the {} that follow it", count - 1),
    }
}
