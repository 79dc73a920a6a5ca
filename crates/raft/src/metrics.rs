//! The metrics of a Raft node.

use prometheus::{Gauge, Histogram, IntCounter, IntGauge, IntGaugeVec, Opts, Registry};
use tidelog_base::metrics::{counter, float_gauge, gauge, gauges, histogram, register};

/// Histogram buckets for reads of entries that were not in memory, in seconds. The alert on slow
/// reads needs a bucket at exactly 0.05.
const FALLBACK_SECONDS: &[f64] =
    &[0.000_01, 0.000_05, 0.000_1, 0.000_5, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0];
/// Histogram buckets for the time from proposal to commit, in seconds.
const PROPOSE_SECONDS: &[f64] =
    &[0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

tidelog_base::metrics_table! {
    /// Handles of every metric of one Raft node; clones share them.
    pub struct RaftMetrics {
        /// Reads of metadata log entries that were in memory.
        pub entries_hit: IntCounter = counter("tidelog_raft_entries_hit_total");
        /// Reads of older metadata log entries, from the read cache or from disk.
        pub fallback_cache: IntCounter =
            counter_of("tidelog_raft_wal_fallback_total", "cache");
        /// Reads of older metadata log entries, from the read cache or from disk.
        pub fallback_disk: IntCounter =
            counter_of("tidelog_raft_wal_fallback_total", "disk");
        /// Time to read metadata log entries that were evicted from memory, in seconds.
        pub(crate) fallback_seconds: Histogram =
            histogram("tidelog_raft_wal_fallback_duration_seconds", FALLBACK_SECONDS);
        /// Memory for old metadata log entries that were read back, in bytes.
        pub(crate) cold_cache_bytes: IntGauge = gauge("tidelog_raft_cold_cache_bytes");
        /// Memory for recent metadata log entries, in bytes.
        pub(crate) memory_bytes: IntGauge = gauge("tidelog_raft_entries_memory_bytes");
        /// Recent metadata log entries in memory.
        pub(crate) memory_entries: IntGauge = gauge("tidelog_raft_entries_memory");
        /// Raft's term, which each election raises. If it keeps rising, elections are failing.
        pub(crate) term: IntGauge = gauge("tidelog_raft_term");
        /// 1 while this node is the active controller.
        pub(crate) is_leader: IntGauge = gauge("tidelog_raft_is_leader");
        /// Raft id of the active controller. With 0 there is none, and topics can't change.
        pub(crate) leader_id: IntGauge = gauge("tidelog_raft_leader_id");
        /// Changes of the active controller. Many mean a slow disk or network.
        pub(crate) leader_changes: IntCounter = counter("tidelog_raft_leader_changes_total");
        /// Controller elections that this node started. Many mean that it receives no heartbeats.
        pub(crate) elections: IntCounter = counter("tidelog_raft_elections_total");
        /// Time without a leader after which this node begins an election, in seconds.
        pub(crate) election_timeout: Gauge = float_gauge("tidelog_raft_election_timeout_seconds");
        /// Nodes that vote in the metadata group. A majority of them must run.
        pub(crate) voters: IntGauge = gauge("tidelog_raft_voters");
        /// Nodes that follow the metadata log and don't vote.
        pub(crate) learners: IntGauge = gauge("tidelog_raft_learners");
        /// Metadata log lag of each other node in entries, by Raft id. Active controller only.
        pub(crate) peer_lag: IntGaugeVec = gauges("tidelog_raft_peer_lag_entries", &["peer"]);
        /// First index of the metadata log on disk.
        pub(crate) first_index: IntGauge = gauge("tidelog_raft_first_index");
        /// Last index of the metadata log.
        pub(crate) last_index: IntGauge = gauge("tidelog_raft_last_index");
        /// Highest index of the metadata log that is committed.
        pub(crate) commit_index: IntGauge = gauge("tidelog_raft_commit_index");
        /// Highest index of the metadata log that this node has applied.
        pub(crate) applied_index: IntGauge = gauge("tidelog_raft_applied_index");
        /// Changes of metadata that wait to be committed.
        pub(crate) proposals_pending: IntGauge = gauge("tidelog_raft_proposals_pending");
        /// Time to commit a change of metadata, in seconds.
        pub(crate) propose_seconds: Histogram =
            histogram("tidelog_raft_propose_duration_seconds", PROPOSE_SECONDS);
        /// Raft messages dropped because a queue was full.
        pub(crate) messages_dropped: IntCounter = counter("tidelog_raft_messages_dropped_total");
        /// Files of the metadata log.
        pub(crate) log_files: IntGauge = gauge("tidelog_raft_log_files");
        /// Bytes written to the metadata log.
        pub(crate) log_write_bytes: IntCounter = counter("tidelog_raft_log_write_bytes_total");
        /// Time of one sync of the metadata log, in seconds.
        pub(crate) log_sync_seconds: Histogram =
            histogram("tidelog_raft_log_sync_duration_seconds", PROPOSE_SECONDS);
        /// 1 while a sync of the metadata log is overdue (`raft.sync.timeout.ms`).
        pub(crate) sync_overdue: IntGauge = gauge("tidelog_raft_log_sync_overdue");
        /// Snapshots of the metadata that this node took.
        pub(crate) snapshots_taken: IntCounter = counter("tidelog_raft_snapshots_taken_total");
        /// Snapshots of the metadata sent to nodes that lag.
        pub(crate) snapshots_sent: IntCounter = counter("tidelog_raft_snapshots_sent_total");
        /// Snapshots of the metadata received from the leader.
        pub(crate) snapshots_installed: IntCounter =
            counter("tidelog_raft_snapshots_installed_total");
    }
}

/// Registers one series of the counter for reads that missed memory. The series share a name and
/// differ in the `result` label.
fn counter_of(
    registry: &Registry,
    name: &str,
    help: &str,
    result: &str,
) -> Result<IntCounter, prometheus::Error> {
    register(registry, IntCounter::with_opts(Opts::new(name, help).const_label("result", result))?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_registers_once_and_the_alert_finds_its_bucket() {
        let registry = Registry::new();
        RaftMetrics::register(&registry).expect("first registration");
        assert!(RaftMetrics::register(&registry).is_err(), "names are taken");
        assert!(FALLBACK_SECONDS.contains(&0.05));
        let families = registry.gather();
        let fallback = families.iter().find(|f| f.name() == "tidelog_raft_wal_fallback_total");
        assert_eq!(fallback.map(|family| family.get_metric().len()), Some(2), "cache and disk");
        for family in families {
            assert!(family.name().starts_with("tidelog_raft_"), "{}", family.name());
            assert!(!family.help().is_empty(), "{}", family.name());
        }
    }
}
