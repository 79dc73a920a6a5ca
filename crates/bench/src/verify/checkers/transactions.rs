//! Checks that transactions commit atomically and read only committed records.

use std::collections::BTreeMap;

use petgraph::{algo::kosaraju_scc, graph::DiGraph};

use super::{AnomalyKind, AnomalyRecorder, Findings, describe_records, observed_log::RecordSet};
use crate::verify::history::{RecordId, Span, Transaction, TransactionOutcome, Write};

/// Checks all transactions. `last` holds the records that the final reader received, by partition.
pub(super) fn check(
    transactions: &[Transaction],
    last: &BTreeMap<i32, RecordSet>,
    findings: &mut Findings,
) {
    for transaction in transactions.iter().filter(|of| of.end == TransactionOutcome::Unknown) {
        check_atomicity(transaction, last, findings);
    }
    check_reads(transactions, findings);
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
                format!("{lost} not there; but some of partition {} are", there.partition)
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
                    || format!("offset {}: {} given before the end", span.offset, write.first),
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
                format!("among them those that wrote {}", some.join(", "))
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
