//! The overall result of `bench verify`, as text and as a [`Report`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt, fs,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result};
use tidelog_types::transaction_messages::TransactionVersion;

use super::{
    args::VerifyArgs,
    checkers::{AckGap, AnomalyKind, Findings, Occurrences, check, longest_ack_gap, longest_lag},
    history::{SendOutcome, SentBatch, TransactionOutcome},
    round::Round,
};
use crate::{
    measure::machine_info,
    report::{Operation, OperationResult, Report, Run, SCHEMA, Storage},
};

/// The accumulated result of all verification rounds.
#[derive(Debug)]
pub struct Verdict {
    args: VerifyArgs,
    started_ms: i64,
    /// The broker's durability settings, as seen in the first round.
    storage: Option<Storage>,
    /// The total time spent producing: from each round's start to its last response.
    sending: Duration,
    counts: Counts,
    findings: Findings,
    /// The errors that kept the load from completing.
    problems: Vec<String>,
    /// The errors that were retried, counted by message.
    retried_errors: BTreeMap<String, u64>,
    /// The topics that could not be deleted, with the reasons. These do not fail the verification.
    left_behind: Vec<String>,
    /// Whether groups could commit offsets in every round.
    serves_offset_commits: bool,
    /// The protocols that the transactional producers followed.
    transaction_versions: BTreeSet<TransactionVersion>,
    /// The partitions to which at least one batch was sent.
    tried: BTreeSet<i32>,
    longest_gap: AckGap,
    /// The longest time that an acknowledged record stayed invisible to a reader.
    longest_lag: Duration,
}

/// Counts of batches, records, offset commits and transactions, by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Counts {
    acknowledged_batches: u64,
    acknowledged_records: u64,
    /// Rejected records, including those of aborted transactions.
    refused_records: u64,
    unknown_records: u64,
    /// The number of acknowledged offset commits.
    offset_commits: u64,
    /// The number of successful OffsetFetch requests.
    offset_fetches: u64,
    transactions: TransactionCounts,
}

/// Transaction counts, by outcome.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct TransactionCounts {
    committed: u64,
    aborted: u64,
    unknown: u64,
    /// The transactions whose producer was fenced. They are also counted by their outcome.
    fenced: u64,
    /// The number of times that a group's offset was compared with the committed records.
    stable_offsets: u64,
}

impl Verdict {
    pub(super) fn new(args: &VerifyArgs, started_ms: i64) -> Verdict {
        Verdict {
            args: args.clone(),
            started_ms,
            storage: None,
            sending: Duration::ZERO,
            counts: Counts::default(),
            findings: Findings::default(),
            problems: Vec::new(),
            retried_errors: BTreeMap::new(),
            left_behind: Vec::new(),
            serves_offset_commits: true,
            transaction_versions: BTreeSet::new(),
            tried: BTreeSet::new(),
            longest_gap: AckGap::default(),
            longest_lag: Duration::ZERO,
        }
    }

    /// Checks a round's history, merges in the result, and returns a one-line summary.
    pub(super) fn add(&mut self, round: &Round) -> String {
        let counts = Counts::of(round);
        let gap = longest_ack_gap(&round.history);
        let findings = check(&round.history);
        let silent = self.unacknowledged_partitions(round);
        let anomalies = findings.anomalies.len() + round.problems.len() + silent.len();
        self.problems.extend(silent);
        self.serves_offset_commits &= round.serves_offset_commits;
        self.transaction_versions.extend(&round.transaction_versions);
        self.storage.get_or_insert_with(|| round.storage.clone());
        self.sending += sending_time(round);
        self.counts.merge(counts);
        self.findings.merge(findings);
        self.problems.extend(round.problems.iter().cloned());
        for (trouble, count) in &round.retried_errors {
            *self.retried_errors.entry(trouble.clone()).or_default() += count;
        }
        self.longest_lag = self.longest_lag.max(longest_lag(&round.history));
        if gap.length > self.longest_gap.length {
            self.longest_gap = gap;
        }
        let retried_errors: u64 = round.retried_errors.values().sum();
        let outcome = match anomalies {
            0 => "all there, once and in order".to_owned(),
            _ => format!("the records read are NOT AS ACKNOWLEDGED, see topic {}", round.topic),
        };
        format!(
            "{} records acknowledged, {retried_errors} retried errors, longest time without an \
             acknowledgement {}: {outcome}",
            counts.acknowledged_records,
            seconds(gap.length)
        )
    }

    /// Records an error that keeps the load from completing.
    pub(super) fn record_problem(&mut self, problem: String) {
        self.problems.push(problem);
    }

    /// Records a topic that could not be deleted, with the reason.
    pub(super) fn record_undeleted_topic(&mut self, topic: String) {
        self.left_behind.push(topic);
    }

    /// Returns a problem for each partition that was sent batches but acknowledged none, which
    /// leaves nothing to verify.
    fn unacknowledged_partitions(&mut self, round: &Round) -> Vec<String> {
        let mut silent = Vec::new();
        for (partition, seen) in &round.history.partitions {
            let acknowledged = |send: &SentBatch| matches!(send.outcome, SendOutcome::Ok { .. });
            if !seen.sends.is_empty() {
                self.tried.insert(*partition);
                if !seen.sends.iter().any(acknowledged) {
                    let topic = &round.topic;
                    silent.push(format!(
                        "nothing was acknowledged in partition {partition} of {topic}"
                    ));
                }
            }
        }
        silent
    }

    /// Partitions that no round has sent anything to.
    fn untried(&self) -> Vec<String> {
        let partitions = (0..self.args.partitions).filter(|of| !self.tried.contains(of));
        partitions.map(|partition| partition.to_string()).collect()
    }

    /// Returns whether every acknowledged record was found exactly once and in order, and the load
    /// completed.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.is_clean_so_far() && self.untried().is_empty()
    }

    /// Returns whether no anomaly or problem has been found yet. Unlike `is_clean`, ignores
    /// partitions that have not been written to.
    pub(super) fn is_clean_so_far(&self) -> bool {
        self.findings.anomalies.is_empty() && self.problems.is_empty()
    }

    /// Returns the number of records that the broker acknowledged.
    #[must_use]
    pub fn acknowledged_records(&self) -> u64 {
        self.counts.acknowledged_records
    }

    /// Returns the number of retried failures: lost connections, rejected requests and timeouts.
    #[must_use]
    pub fn interruptions(&self) -> u64 {
        self.retried_errors.values().sum()
    }

    /// Lists all problems, one per line, with each anomaly's count and its first few examples.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.problems.clone();
        let untried = self.untried();
        if !untried.is_empty() {
            let which = untried.join(", ");
            problems.push(format!(
                "nothing was sent to partition {which}: the rate or the duration is too low"
            ));
        }
        for (kind, found) in &self.findings.anomalies {
            problems.push(count_of(*kind, found));
            problems.extend(found.examples.iter().map(|example| format!("  {example}")));
        }
        problems
    }

    /// Summarizes the transactions' outcomes and protocols.
    fn transactions(&self) -> String {
        let TransactionCounts { committed, aborted, unknown, fenced, stable_offsets } =
            self.counts.transactions;
        let versions = self.transaction_versions.iter().map(|version| match version {
            TransactionVersion::V1 => "1",
            TransactionVersion::V2 => "2",
        });
        let producers = if fenced == 1 { "producer" } else { "producers" };
        let offsets = if stable_offsets == 1 { "offset" } else { "offsets" };
        format!(
            "{committed} transactions committed, {aborted} aborted, {unknown} without a known \
             outcome; the records of those that were aborted count as refused\n\
             transaction version {}: {fenced} {producers} fenced, {stable_offsets} {offsets} \
             compared with the committed records",
            versions.collect::<Vec<_>>().join(" and ")
        )
    }

    /// Summarizes the offset commit checks, or explains why none were made.
    fn offset_commits(&self) -> String {
        let Counts { offset_commits, offset_fetches, .. } = self.counts;
        let why = match (self.serves_offset_commits, self.args.consumers) {
            (false, _) => "the broker serves no consumer groups",
            (true, 0) => "there are no consumers",
            (true, _) if offset_commits + offset_fetches == 0 => {
                "no group coordinator was ever available"
            }
            (true, _) => {
                return format!(
                    "{offset_commits} offset commits acknowledged, committed offsets fetched \
                     {offset_fetches} times"
                );
            }
        };
        format!("committed offsets were not checked: {why}")
    }

    /// Writes a [`Report`].
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn write_report(&self, path: &Path) -> Result<()> {
        let json = serde_json::to_string_pretty(&self.report())?;
        fs::write(path, json + "\n").with_context(|| format!("cannot write {}", path.display()))
    }

    fn report(&self) -> Report {
        let Counts { acknowledged_batches, acknowledged_records, .. } = self.counts;
        let bytes = acknowledged_records * self.args.message_size as u64;
        let produced = OperationResult {
            requests: acknowledged_batches,
            records: acknowledged_records,
            bytes,
            ..OperationResult::default()
        };
        let run = Run {
            concurrency: self.args.concurrency,
            connections: self.args.connections(),
            seconds: self.sending.as_secs_f64(),
            operations: BTreeMap::from([(Operation::Produce, produced)]),
            problems: self.problems(),
            ..Run::default()
        };
        Report {
            schema: SCHEMA,
            label: self.args.label.clone(),
            storage: self.storage.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_ms: self.started_ms,
            settings: self.args.settings(),
            machine: machine_info::describe(),
            features: BTreeMap::new(),
            runs: vec![run],
        }
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Counts { acknowledged_records, refused_records, unknown_records, .. } = self.counts;
        if let Some(storage) = &self.storage {
            writeln!(f, "{storage}.")?;
        }
        writeln!(
            f,
            "{acknowledged_records} records acknowledged, {refused_records} refused, \
             {unknown_records} without a final response"
        )?;
        if self.args.transactions {
            writeln!(f, "{}", self.transactions())?;
        }
        for (trouble, count) in &self.retried_errors {
            writeln!(f, "retried {count} times: {trouble}")?;
        }
        let AckGap { partition, after, length } = self.longest_gap;
        writeln!(
            f,
            "longest time without an acknowledgement: {} in partition {partition}, {} after the \
             start of the round",
            seconds(length),
            seconds(after)
        )?;
        let lag = seconds(self.longest_lag);
        writeln!(f, "longest time that an acknowledged record was invisible to a reader: {lag}")?;
        writeln!(f, "{}", self.offset_commits())?;
        for topic in &self.left_behind {
            writeln!(f, "could not delete topic {topic}")?;
        }
        for (kind, found) in &self.findings.permitted {
            writeln!(f, "{}, as may happen without idempotence", count_of(*kind, found))?;
        }
        if self.is_clean() {
            return writeln!(f, "PASSED: everything acknowledged is there, once and in order");
        }
        writeln!(f, "FAILED:")?;
        self.problems().iter().try_for_each(|problem| writeln!(f, "  {problem}"))
    }
}

impl Counts {
    fn of(round: &Round) -> Counts {
        let mut counts = Counts::default();
        for transaction in &round.history.transactions {
            let TransactionCounts { committed, aborted, unknown, fenced, .. } =
                &mut counts.transactions;
            *fenced += u64::from(transaction.is_fenced);
            *match transaction.end {
                TransactionOutcome::Committed => committed,
                TransactionOutcome::Aborted => aborted,
                TransactionOutcome::Unknown => unknown,
            } += 1;
        }
        counts.transactions.stable_offsets = round.history.stable_offsets.len() as u64;
        for partition in round.history.partitions.values() {
            partition.sends.iter().for_each(|send| counts.add(send));
            for group in &partition.groups {
                let acknowledged = group.commits.iter().filter(|commit| commit.is_acknowledged);
                counts.offset_commits += acknowledged.count() as u64;
                counts.offset_fetches += group.fetches.len() as u64;
            }
        }
        counts
    }

    fn add(&mut self, send: &SentBatch) {
        let records = u64::from(send.count);
        match send.outcome {
            SendOutcome::Ok { .. } => {
                self.acknowledged_batches += 1;
                self.acknowledged_records += records;
            }
            SendOutcome::Fail => self.refused_records += records,
            SendOutcome::Unknown => self.unknown_records += records,
        }
    }

    fn merge(&mut self, other: Counts) {
        self.acknowledged_batches += other.acknowledged_batches;
        self.acknowledged_records += other.acknowledged_records;
        self.refused_records += other.refused_records;
        self.unknown_records += other.unknown_records;
        self.offset_commits += other.offset_commits;
        self.offset_fetches += other.offset_fetches;
        self.transactions.committed += other.transactions.committed;
        self.transactions.aborted += other.transactions.aborted;
        self.transactions.unknown += other.transactions.unknown;
        self.transactions.fenced += other.transactions.fenced;
        self.transactions.stable_offsets += other.transactions.stable_offsets;
    }
}

fn sending_time(round: &Round) -> Duration {
    let sends = round.history.partitions.values().flat_map(|partition| &partition.sends);
    Duration::from_nanos(sends.map(|send| send.end_ns).max().unwrap_or(0))
}

fn count_of(kind: AnomalyKind, found: &Occurrences) -> String {
    format!("{}: {}", kind.name(), found.count)
}

fn seconds(time: Duration) -> String {
    format!("{:.3} s", time.as_secs_f64())
}
