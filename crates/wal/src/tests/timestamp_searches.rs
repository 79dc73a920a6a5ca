//! Tests timestamp searches across the tail cache and the segments, and the work that they take.

use std::{
    cmp::Reverse,
    ops::Range,
    sync::{Arc, mpsc},
};

use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    CandidateBatches, Log, ReadError,
    SearchTarget::{self, AtOrAfter, MaxTimestamp},
    threads::Step,
};

/// Returns a log with one record for each timestamp. The first `evicted` are only in segments.
fn log_with(fs: &Arc<dyn FileSystem>, timestamps: &[u8], evicted: i64) -> (Node, Log) {
    let mut node = Node::open(fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    for (offset, timestamp) in (0..).zip(timestamps) {
        let entry = with_records(Offset(offset), 1, vec![*timestamp; 100]);
        let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
        log.append(EPOCH, [entry], &mut reservation).unwrap();
    }
    node.write().unwrap();
    if evicted > 0 {
        node.spill().unwrap();
        let mut state = log.inner.state();
        node.wal.shared().budget.release(0, state.tail.evict(Offset(evicted - 1)).free());
        assert_eq!(state.tail.start().unwrap_or(state.log_end), Offset(evicted));
    }
    (node, log)
}

/// Runs one job, and returns the offset of each finished search's first batch.
fn run(
    node: &mut Node,
    log: &Log,
    searches: &[(SearchTarget, Range<i64>)],
    bytes_max: usize,
) -> Vec<Option<i64>> {
    let (sender, results) = mpsc::sync_channel(1);
    let searches = searches
        .iter()
        .map(|(target, offsets)| log.search(*target, Offset(offsets.start)..Offset(offsets.end)));
    let done = move |found: Result<Vec<CandidateBatches>, ReadError>| sender.send(found).unwrap();
    log.run_searches(searches.collect(), bytes_max, Box::new(done));
    assert_eq!(node.steppers.reader.step(), Step::Worked);
    let results = results.try_recv().unwrap().unwrap().into_iter();
    results.map(|found| Some(found.unwrap().first()?.batch_header().base_offset.0)).collect()
}

#[test]
fn a_search_finds_the_same_batch_wherever_the_tail_cache_starts() {
    for timestamps in [[1, 2, 3, 4, 5, 6], [9, 2, 5, 5, 3, 9], [2, 8, 1, 7, 7, 3]] {
        for evicted in 0..=6 {
            let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
            let (mut node, log) = log_with(&fs, &timestamps, evicted);
            let time_of = |offset: &i64| i64::from(timestamps[*offset as usize]);
            for offsets in (0..=6).flat_map(|from| (from..=6).map(move |upper| from..upper)) {
                for target in (0..=10).map(AtOrAfter).chain([MaxTimestamp]) {
                    let expected = match target {
                        AtOrAfter(time) => offsets.clone().find(|it| time_of(it) >= time),
                        MaxTimestamp => offsets.clone().min_by_key(|it| Reverse(time_of(it))),
                    };
                    let found = run(&mut node, &log, &[(target, offsets.clone())], usize::MAX);
                    assert_eq!(
                        found,
                        [expected],
                        "{timestamps:?} {evicted} {offsets:?} {target:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn a_search_for_a_cached_record_reads_no_file_and_visits_one_batch() {
    let calls = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let fs: Arc<dyn FileSystem> = Arc::new(calls.clone());
    let (mut node, log) = log_with(&fs, &Vec::from_iter(0..40), 20);
    // The first search learns from the index's header that all batches have a max timestamp.
    run(&mut node, &log, &[(MaxTimestamp, 0..40)], usize::MAX);
    let reads = calls.calls(Call::Read);
    for (target, offset) in [(MaxTimestamp, 39), (AtOrAfter(30), 30)] {
        assert_eq!(run(&mut node, &log, &[(target, 0..40)], usize::MAX), [Some(offset)]);
    }
    assert_eq!(calls.calls(Call::Read), reads);
    let (state, offsets) = (log.inner.state(), Offset(0)..Offset(40));
    assert_eq!(state.tail.latest(&offsets).count(), 1);
    assert_eq!(state.tail.reaching(39, &offsets).count(), 1);
}

#[test]
fn a_job_ends_once_its_batches_fill_the_memory_of_its_caller() {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let (mut node, log) = log_with(&fs, &[1, 2], 0);
    let searches = [(AtOrAfter(1), 0..2), (AtOrAfter(2), 0..2)];
    assert_eq!(run(&mut node, &log, &searches, 1), [Some(0)]);
}

#[test]
fn an_intact_range_notices_each_change_that_may_affect_a_record() {
    type Change = fn(&mut Node, &Log);
    let rewrite: Change = |node, log| {
        log.truncate(EPOCH, Offset(2)).unwrap();
        let entry = with_records(Offset(2), 1, vec![9; 100]);
        let mut reservation = node.wal.try_reserve(entry.memory_bytes()).unwrap().unwrap();
        log.append(EPOCH, [entry], &mut reservation).unwrap();
        assert!(log.intact_range(Offset(0)..Offset(3)).is_none(), "the record isn't durable");
        node.write().unwrap();
    };
    let cases: [(&str, Change, bool); 7] = [
        ("nothing", |_, _| {}, true),
        ("compaction before it", |_, log| log.inner.state().expect_holes(Offset(1)), true),
        ("compaction", |_, log| log.inner.state().expect_holes(Offset(2)), false),
        ("truncation", rewrite, false),
        ("deletion", |_, log| log.advance_log_start(Offset(1), Box::new(|| {})), false),
        ("damage", |_, log| log.inner.state().damaged.push(Offset(0)..Offset(1)), false),
        ("repair", |_, log| log.inner.state().repair_count += 1, false),
    ];
    for (name, change, expected) in cases {
        let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
        let (mut node, log) = log_with(&fs, &[1, 3, 2], 3);
        let earlier = log.intact_range(Offset(0)..Offset(3)).unwrap();
        change(&mut node, &log);
        let range = log.intact_range(Offset(0)..Offset(3));
        let has_record = range.is_some_and(|range| range.still_has(&earlier, Offset(1)));
        assert_eq!(has_record, expected, "{name}");
    }
}
