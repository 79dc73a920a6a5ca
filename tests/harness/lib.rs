//! The harness for end-to-end tests: starts, monitors and stops real broker processes.
//!
//! Architecture invariant: black box. Nothing here uses the product's crates; tests observe only
//! the broker's sockets, log and exit status. Only processes that a test started are killed, by
//! pid, and traffic goes only to the loopback address.

pub mod alter_configs;
pub mod apache_kafka;
pub mod batch;
pub mod cluster;
pub mod cluster_under_load;
pub mod console;
pub mod external_programs;
pub mod failover_client;
pub mod failure_report;
pub mod frozen_threads;
pub mod groups;
pub mod hanging_disks;
pub mod http;
pub mod interactive_process;
pub mod java_service;
pub mod keyed_writer;
pub mod machine;
pub mod mirror;
pub mod network_faults;
pub mod node;
pub mod ports;
mod process_log;
pub mod producer_load;
pub mod registry;
pub mod replica_comparison;
pub mod s3_server;
pub mod schema_registry;
pub mod seeded_random;
pub mod short_loads;
pub mod slow_reads;
pub mod small_disk;
pub mod status;
pub mod store_server;
pub mod streams_member;
pub mod tiered_log;
pub mod topics;
pub mod wire;
