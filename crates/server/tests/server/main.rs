//! Integration tests that run the `tidelog` binary.

mod cluster_start_script;
mod dev_and_cluster_formation;
mod reserved_ports;

/// Variables that keep a stalled machine from fencing a node, shrinking an ISR or moving a leader.
const LONG_TIMEOUTS: [(&str, &str); 4] = [
    ("TIDELOG_AUTO_LEADER_REBALANCE_ENABLE", "false"),
    ("TIDELOG_BROKER_SESSION_TIMEOUT_MS", "600000"),
    ("TIDELOG_RAFT_SYNC_TIMEOUT_MS", "600000"),
    ("TIDELOG_REPLICA_LAG_TIME_MAX_MS", "600000"),
];
