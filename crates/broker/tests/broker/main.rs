//! Broker integration tests, which send requests through the dispatcher on a disk that can lose
//! power.

mod acks_wait_for_sync;
mod admin_apis;
mod alter_configs;
mod api_versions;
mod cluster_membership_apis;
mod compression_and_retention;
mod config_docs_up_to_date;
mod disk_failures;
mod fetch;
mod fetch_limits;
mod fetch_sessions;
mod groups;
mod harness;
mod list_offsets;
mod listeners;
mod peer_failures;
mod produce;
mod record_helpers;
mod restart_durability;
mod sync_blocking_fs;
mod three_broker_cluster;
mod topics;
mod unset_max_timestamp;
mod unsupported_apis;
mod unsynced_reads;
