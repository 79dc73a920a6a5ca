//! Tests of multi-node clusters that share one metadata log, where any node accepts any request.
//!
//! A default run is small. A full run uses 20 kills, 2,000 topics and one-minute
//! outages.

mod authorization;
mod cluster_formation;
mod cluster_restore;
mod console_access;
mod controller_kills;
mod deployment_files;
mod hanging_controller_disk;
mod health_reports;
mod java_client_failover;
mod lease_expiry;
mod lock_out;
mod metadata_comparison;
mod metadata_load;
mod metadata_throughput;
mod network_faults;
mod operator_socket;
mod partition_requests;
mod rejoining_nodes;
mod released_formats;
mod replication_defaults;
mod restored_directories;
mod size_limits;
mod sole_voter;
mod stuck_threads;
mod systemd_notify;
mod tiered_storage_forks;
mod voter_changes;
