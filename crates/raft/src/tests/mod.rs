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
use tidelog_testkit::{SeedGuard, by_size};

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

/// Returns the seeds to run, given their number in a small and in a medium run.
fn seeds(small: u64, medium: u64) -> std::ops::Range<u64> {
    tidelog_testkit::seeds(0, by_size(small, medium, 1000))
}
