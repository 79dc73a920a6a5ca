//! The tests whose nodes have the timeouts that users get. Each takes the whole machine.

mod cluster_restore;
mod hanging_controller_disk;
mod lease_expiry;
mod network_faults;
mod rejoining_nodes;
mod released_formats;
mod restored_directories;
mod sole_voter;
mod stuck_threads;
mod tiered_storage_forks;
