//! Tests of multi-node clusters that share one metadata log, where any node accepts any request.
//!
//! A default run is small. A full run uses 20 kills, 2,000 topics and one-minute
//! outages.

mod authorization;
mod cluster_formation;
mod console_access;
mod console_failover;
mod console_nodes;
mod controller_kills;
mod copied_settings;
mod deployment_files;
mod group_acls;
mod health_reports;
mod java_client_failover;
mod lock_out;
mod metadata_comparison;
mod metadata_load;
mod metadata_throughput;
mod operator_socket;
mod outdated_nodes;
mod partition_requests;
mod real_timeouts;
mod released_json;
mod replication_defaults;
mod size_limits;
mod streams_groups;
mod systemd_notify;
mod topic_policy;
mod unstored_damage;
mod voter_changes;
