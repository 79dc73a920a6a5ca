//! Checks that transactions commit their records and offsets atomically, respect fencing, and
//! read only committed records.

use std::collections::{BTreeMap, BTreeSet};

use petgraph::{algo::kosaraju_scc, graph::DiGraph};

use super::{AnomalyKind, AnomalyRecorder, Findings, describe_records, observed_log::RecordSet};
use crate::{
    transactional_client::OFFSET_PARTITION,
    verify::history::{
        History, RecordId, Span, StableOffset, Transaction, TransactionOutcome, Write,
    },
};

/// Checks all transactions. `last` holds the records that the final reader received, by partition.
pub(super) fn check(history: &History, last: &BTreeMap<i32, RecordSet>, findings: &mut Findings) {
    for transaction in &history.transactions {
        match transaction.end {
            TransactionOutcome::Unknown => check_atomicity(transaction, last, findings),
            TransactionOutcome::Committed => check_fencing(transaction, findings),
            TransactionOutcome::Aborted => {}
        }
    }
    check_offsets(history, last, findings);
    check_reads(&history.transactions, findings);
}

/// Checks that a committed transaction's producer was not fenced.
fn check_fencing(transaction: &Transaction, findings: &mut Findings) {
    if let Some(write) = transaction.writes.first().filter(|_| transaction.is_fenced) {
        record_anomaly(findings, write.partition, AnomalyKind::FencedCommit, 1, || {
            format!("{} committed after its transactional id was initialized again", write.first)
        });
    }
}

/// Checks that each stable offset is that of its producer's last committed transaction. A lower
/// offset would make an application write records twice, and a higher one would make it skip some.
fn check_offsets(history: &History, last: &BTreeMap<i32, RecordSet>, findings: &mut Findings) {
    // The offset of each committed transaction, as the record after its last.
    let mut committed = BTreeSet::new();
    for transaction in &history.transactions {
        let Some(write) = transaction.writes.first() else { continue };
        let is_committed = match transaction.end {
            TransactionOutcome::Committed => true,
            TransactionOutcome::Aborted => false,
            TransactionOutcome::Unknown => {
                // Only the final reader knows the outcome. The verdict reports that it failed.
                let Some(read) = last.get(&write.partition) else { return };
                !read.common(write.first.producer, write.numbers()).is_empty()
            }
        };
        if is_committed {
            committed.insert(RecordId { number: write.numbers().end, ..write.first });
        }
    }
    for &StableOffset { before, offset } in &history.stable_offsets {
        let newest = committed.range(RecordId { number: 0, ..before }..=before).next_back();
        let expected = newest.map(|record| record.number);
        if offset != expected {
            record_anomaly(findings, OFFSET_PARTITION, AnomalyKind::OffsetDisagrees, 1, || {
                let [offset, expected] = [offset, expected].map(|offset| {
                    offset.map_or("no offset".to_owned(), |offset| format!("offset {offset}"))
                });
                format!(
                    "OffsetFetch returned {offset} to transactional producer {}, but its \
                     transactions last committed {expected}",
                    before.producer
                )
            });
        }
    }
}

/// Checks the atomicity of a transaction whose outcome is unknown: if any of its records is
/// visible, all must be. Transactions with a known outcome are checked record by record instead.
fn check_atomicity(
    transaction: &Transaction,
    last: &BTreeMap<i32, RecordSet>,
    findings: &mut Findings,
) {
    let missing = |write: &Write| {
        // Skip a partition that the final reader did not read, because its contents are unknown.
        let read = last.get(&write.partition)?;
        Some((*write, read.missing(write.first.producer, write.numbers())))
    };
    let known: Vec<_> = transaction.writes.iter().filter_map(missing).collect();
    let is_there = |(write, missing): &&(Write, _)| *missing != [write.numbers()];
    let Some((there, _)) = known.iter().find(is_there) else { return };
    for (write, missing) in &known {
        for missing in missing {
            let count = missing.end - missing.start;
            record_anomaly(findings, write.partition, AnomalyKind::CommittedInPart, count, || {
                let lost =
                    describe_records(RecordId { number: missing.start, ..write.first }, count);
                format!(
                    "{lost} missing, but the same transaction's records in partition {} are \
                     present",
                    there.partition
                )
            });
        }
    }
}

/// Checks that no transaction reads its own records, directly or through a cycle of other
/// transactions (Adya's G1c). A reader is ordered after the transaction whose records it read.
fn check_reads(transactions: &[Transaction], findings: &mut Findings) {
    let writers = Writers::new(transactions);
    let mut order = DiGraph::<(), ()>::with_capacity(transactions.len(), 0);
    let nodes: Vec<_> = transactions.iter().map(|_| order.add_node(())).collect();
    for (reader, transaction) in transactions.iter().enumerate() {
        for (partition, span) in &transaction.reads {
            for (write, writer) in writers.of(*partition, span) {
                if *writer != reader {
                    order.add_edge(nodes[*writer], nodes[reader], ());
                    continue;
                }
                let records = overlap(write, span);
                record_anomaly(
                    findings,
                    *partition,
                    AnomalyKind::PrecommittedRead,
                    records,
                    || format!("offset {}: {} read before its commit", span.offset, write.first),
                );
            }
        }
    }
    for cycle in kosaraju_scc(&order).into_iter().filter(|cycle| cycle.len() > 1) {
        let some = cycle.iter().filter_map(|node| transactions[node.index()].writes.first());
        let Some(first) = some.clone().min() else { continue };
        record_anomaly(
            findings,
            first.partition,
            AnomalyKind::CircularRead,
            cycle.len() as i64,
            || {
                let some: Vec<String> = some.take(3).map(|write| write.first.to_string()).collect();
                format!(
                    "transactions read each other's records in a cycle; the cycle includes \
                     the transactions that wrote {}",
                    some.join(", ")
                )
            },
        );
    }
}

/// A sorted index from each write to the transaction that made it.
struct Writers(Vec<(Write, usize)>);

impl Writers {
    fn new(transactions: &[Transaction]) -> Writers {
        let of = |(number, transaction): (usize, &Transaction)| {
            transaction.writes.iter().map(move |write| (*write, number)).collect::<Vec<_>>()
        };
        let mut writers: Vec<_> = transactions.iter().enumerate().flat_map(of).collect();
        writers.sort_unstable();
        Writers(writers)
    }

    /// Returns the writes, with their transactions, that have records in the span.
    fn of(&self, partition: i32, span: &Span) -> impl Iterator<Item = &(Write, usize)> {
        let key_of = |write: &Write| (write.partition, write.first.producer);
        let (key, numbers) = ((partition, span.producer), span.numbers());
        let first = self.0.partition_point(|(write, _)| {
            (key_of(write), write.numbers().end) <= (key, numbers.start)
        });
        let touched = self.0[first..].iter();
        touched
            .take_while(move |(write, _)| key_of(write) == key && write.first.number < numbers.end)
    }
}

fn overlap(write: &Write, span: &Span) -> i64 {
    let (written, read) = (write.numbers(), span.numbers());
    written.end.min(read.end) - written.start.max(read.start)
}

fn record_anomaly(
    findings: &mut Findings,
    partition: i32,
    kind: AnomalyKind,
    count: i64,
    describe: impl FnOnce() -> String,
) {
    AnomalyRecorder { findings, retried: RecordSet::default(), partition }
        .add(kind, count, describe);
}
