//! Checks a replica's last stable offset, and what it serves to `read_committed` consumers.

use std::{collections::BTreeSet, fmt::Arguments};

use tidelog_broker::partition::OffsetSnapshot;
use tidelog_types::{
    BatchHeader, Entry, Offset,
    transaction_messages::{AbortedTransaction, EndTxnMarker, TransactionResult},
};

use super::transaction_index::{LoggedTransaction, TransactionIndex};
use crate::{
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// Checks that the last stable offset passes no transaction without a marker below `known_end`. A
/// replica need not know of batches below its local log: a remote block lists its own aborts.
pub fn check_stable_records(
    replica: Arguments<'_>,
    index: &TransactionIndex,
    view: &OffsetSnapshot,
    known_end: Offset,
) {
    let OffsetSnapshot { log_start_offset, high_watermark, last_stable_offset, .. } = *view;
    let batches =
        index.unfinished_at(known_end).flat_map(|transaction| &transaction.batches).copied();
    let known_start = log_start_offset.max(view.local_start_offset);
    let first_open = batches.filter(|offset| *offset >= known_start).min();
    ensure!(
        Check::LastStableOffset,
        last_stable_offset <= high_watermark.max(log_start_offset)
            && first_open.is_none_or(|first| last_stable_offset <= first),
        "{replica} has {view:?}, and the first batch without a marker is at {first_open:?}"
    );
    if index.open().any(|transaction| transaction.first_offset() < log_start_offset) {
        reach(Situation::RetentionPassedTransaction);
    }
}

/// Checks that no transaction with a marker below the replica's high watermark blocks its readers.
pub fn check_markers_applied(
    replica: Arguments<'_>,
    index: &TransactionIndex,
    view: &OffsetSnapshot,
) {
    let unfinished = index.unfinished_at(view.high_watermark);
    let least = unfinished.map(LoggedTransaction::first_offset).fold(view.high_watermark, Ord::min);
    ensure!(
        Check::MarkersApplied,
        view.last_stable_offset >= least,
        "{replica} has {view:?}, although every transaction below {least} has ended: {:?}",
        index.at(view.last_stable_offset)
    );
}

/// Checks that a fetch response lists the abort of each aborted batch in it, and only real aborts.
pub fn check_aborts(
    replica: Arguments<'_>,
    index: &TransactionIndex,
    batches: &[Entry],
    aborts: &[AbortedTransaction],
) {
    let mut listed = BTreeSet::new();
    for AbortedTransaction { producer_id: producer, first_offset, .. } in aborts {
        let transaction = index.spanning(*producer, *first_offset);
        let aborted = transaction.filter(|it| it.result() == Some(TransactionResult::Abort));
        ensure!(
            Check::Aborts,
            aborted.is_some(),
            "{replica} lists an abort at {first_offset}, where {producer:?} has {transaction:?}"
        );
        let batches = aborted.into_iter().flat_map(|transaction| &transaction.batches);
        listed.extend(batches.copied().filter(|offset| offset >= first_offset));
    }
    for header in batches.iter().map(Entry::batch_header).filter(has_records) {
        let transaction = index.at(header.base_offset);
        ensure!(
            Check::Aborts,
            listed.contains(&header.base_offset)
                || transaction.is_none_or(|it| it.result() != Some(TransactionResult::Abort)),
            "{replica} serves offset {} of {transaction:?} with the aborts {aborts:?}",
            header.base_offset
        );
    }
}

/// Checks that a consumer gets exactly the committed records of a fetch response.
pub fn check_delivered(
    replica: Arguments<'_>,
    index: &TransactionIndex,
    batches: &[Entry],
    aborts: Vec<AbortedTransaction>,
) {
    for (header, seen_as) in results_for_consumer(batches, aborts) {
        let Some(transaction) = index.at(header.base_offset) else { continue };
        ensure!(
            Check::ReadCommitted,
            transaction.result() == Some(seen_as),
            "{replica} serves offset {} as {seen_as:?}, and its transaction is {transaction:?}",
            header.base_offset
        );
        if seen_as == TransactionResult::Abort {
            reach(Situation::AbortedRecordSkipped);
        }
    }
}

/// Returns each batch with records in a fetch response, and its result as Kafka's consumer sees it.
pub fn results_for_consumer(
    batches: &[Entry],
    mut upcoming: Vec<AbortedTransaction>,
) -> impl Iterator<Item = (BatchHeader, TransactionResult)> {
    let mut aborting = BTreeSet::new();
    batches.iter().filter_map(move |batch| {
        let header = batch.batch_header();
        let begun = upcoming.extract_if(.., |abort| abort.first_offset < header.next_offset());
        aborting.extend(begun.map(|abort| abort.producer_id));
        if EndTxnMarker::in_batch(batch).is_some_and(|it| it.result == TransactionResult::Abort) {
            aborting.remove(&header.producer_id);
        }
        let result = match aborting.contains(&header.producer_id) {
            true => TransactionResult::Abort,
            false => TransactionResult::Commit,
        };
        has_records(&header).then_some((header, result))
    })
}

/// Whether a batch has records for the application. Compaction may have emptied it.
fn has_records(header: &BatchHeader) -> bool {
    !header.is_control() && header.records_count > 0
}
