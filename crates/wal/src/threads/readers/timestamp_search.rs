//! Finds the candidate batches of timestamp searches, in the tail cache and in the segments.

use std::ops::Range;

use tidelog_types::{Entry, Offset};

use super::ColdReader;
use crate::{
    common::error::ReadError,
    decisions::{read_queue::BLOCKED_AFTER, tail_cache::Tail},
    files::segment::{MaxTimestampCandidates, TimestampCandidates},
    shared::cold_read::{CandidateBatches, LogSearch, SearchTarget},
    sync,
};

impl ColdReader {
    /// Runs the first searches. It leaves the rest to another job, so that other readers get their
    /// turn and the results stay within the caller's memory.
    pub(super) fn run_searches(
        &self,
        searches: &[LogSearch],
        bytes_max: usize,
    ) -> Vec<CandidateBatches> {
        let started = sync::now();
        let mut results = Vec::with_capacity(searches.len());
        let mut bytes = 0;
        for search in searches {
            let truncation_count = search.log.state().truncation_count;
            let found = find_batches(search);
            match &found {
                Ok(batches) => bytes += batches.iter().map(Entry::len).sum::<usize>(),
                Err(error) => {
                    self.shared.damage.report_read_error(&search.log, truncation_count, error);
                }
            }
            results.push(found);
            if bytes >= bytes_max || sync::elapsed(started) >= BLOCKED_AFTER {
                break;
            }
        }
        results
    }
}

/// Searches the tail cache, and the segments only below it.
fn find_batches(LogSearch { log, target, offsets }: &LogSearch) -> CandidateBatches {
    if log.is_removed() {
        return Err(ReadError::Closed);
    }
    // Search the tail cache and read its start under one lock, so that a concurrent eviction can't
    // hide a batch from both searches.
    let state = log.state();
    if state.is_suspect {
        return Err(ReadError::Suspect);
    }
    // Deleted records stay in the tail cache for a while.
    let from = offsets.start.max(state.log_start);
    let in_tail = find_in_tail(&state.tail, *target, &(from..offsets.end));
    // The tail cache may lack the batches of a damaged range.
    let cached_from = state.tail.start().filter(|_| state.damaged.is_empty());
    let cached_from = cached_from.unwrap_or(state.spilled_end);
    let upper = offsets.end.min(state.spilled_end).min(cached_from);
    drop(state);

    let Some(reader) = log.reader().filter(|_| from < upper) else { return Ok(in_tail) };
    match *target {
        SearchTarget::AtOrAfter(timestamp_ms) => {
            let in_segments = reader.find_by_timestamp(timestamp_ms, from, upper)?;
            Ok(if in_segments.is_empty() { in_tail } else { in_segments })
        }
        SearchTarget::MaxTimestamp => {
            let cached = in_tail.iter().map(Entry::batch_header).filter(|it| it.records_count > 0);
            let least_ms = cached.map(|header| header.latest_timestamp()).max();
            let in_segments = reader.find_max_timestamp(least_ms, from, upper)?;
            Ok(MaxTimestampCandidates::among(in_segments.iter().chain(&in_tail)))
        }
    }
}

fn find_in_tail(tail: &Tail, target: SearchTarget, offsets: &Range<Offset>) -> Vec<Entry> {
    match target {
        SearchTarget::AtOrAfter(timestamp_ms) => {
            let mut found = TimestampCandidates::new(timestamp_ms);
            for entry in tail.reaching(timestamp_ms, offsets) {
                if !found.add(entry) {
                    break;
                }
            }
            found.into_entries()
        }
        SearchTarget::MaxTimestamp => MaxTimestampCandidates::among(tail.latest(offsets)),
    }
}
