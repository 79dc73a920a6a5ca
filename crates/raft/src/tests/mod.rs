//! Tests of whole nodes: threaded ones on a real disk, and stepped ones on disks that inject
//! faults.

mod chaos;
mod cluster_harness;
mod crash_during_quorum_growth;
mod crash_recovery;
mod disk_stall;
mod fast_failover;
mod follower_catch_up;
mod force_sole_voter;
mod fuzz_corpus;
mod idle_learners;
mod invalid_messages;
mod invariant_checker;
mod membership;
mod membership_chaos;
mod regressions;
mod restart_disk_usage;
mod slow_disks;
mod sole_voter;
mod storage_contract;
mod storage_harness;
mod storage_vs_mem_storage;

use prometheus::Registry;
use raft::eraftpb::Entry;

use crate::RaftMetrics;

/// Metrics with a registry of their own.
fn metrics() -> RaftMetrics {
    RaftMetrics::register(&Registry::new()).expect("a registry of its own")
}

/// Returns an entry whose data is unique to its index and term.
fn entry(index: u64, term: u64) -> Entry {
    let data = format!("entry {index} of term {term}").into_bytes().into();
    Entry { index, term, data, ..Entry::default() }
}

fn entries(range: std::ops::RangeInclusive<u64>, term: u64) -> Vec<Entry> {
    range.map(|index| entry(index, term)).collect()
}

/// Returns the random seeds to run: `0..count`, unless `TIDELOG_SEEDS` gives a count like `5000` or
/// a range like `17..18`.
fn seeds(count: u64) -> std::ops::Range<u64> {
    let Ok(asked) = std::env::var("TIDELOG_SEEDS") else { return 0..count };
    let (first, end) = asked.split_once("..").unwrap_or(("0", &asked));
    let number = |text: &str| text.parse().expect("TIDELOG_SEEDS is a number or a range");
    number(first)..number(end)
}

/// A guard that prints the random seed if the test panics.
struct Seed(u64);

impl Drop for Seed {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("failed with seed {}", self.0);
        }
    }
}
