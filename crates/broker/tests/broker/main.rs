//! Broker integration tests, which send requests through the dispatcher on a disk that can lose
//! power.

mod admin_apis;
mod alter_configs;
mod api_versions;
mod cluster;
mod configuration;
mod disk_failures;
mod fake_peers;
mod fetch;
mod fetch_limits;
mod fetch_sessions;
mod groups;
mod harness;
mod held_syncs;
mod list_offsets;
mod listeners;
mod produce;
mod quorum;
mod record_helpers;
mod restart;
mod timestamps;
mod topic_settings;
mod topics;
mod unsupported_apis;
mod unsynced_acks;
mod unsynced_reads;
