//! Tests of topics with three replicas: any node may fail, and no acknowledged record is lost.
//!
//! Stock clients produce and consume while nodes are killed, partitioned off, wiped and replaced.
//! At the end, each acknowledged record must be present once and in order, and all replicas must be
//! identical.
//!
//! A default run is small. A full run uses 20 kills and one-minute outages, and runs
//! Java clients alongside librdkafka while nodes are silent, catch up, or are wiped or replaced.

// Helpers shared by the scenarios. No scenario imports from another.
mod faults;
mod node_certificates;
mod requests;

// The scenarios, each named after its claim.
mod a_slow_follower_slows_producers;
mod a_wrong_clock_deletes_nothing;
mod alerts_fire_and_resolve;
mod brokers_and_controllers_run_apart;
mod commands_change_topics_and_settings;
mod commands_show_and_abort_transactions;
mod consumers_read_in_their_rack;
mod damaged_replicas_are_repaired;
mod deleted_keys_stay_deleted;
mod deleted_records_stay_deleted;
mod disks;
mod failover;
mod followers_respond_as_kafkas_do;
mod groups;
mod kept_records;
mod mirrors_survive_a_broken_source;
mod moves;
mod real_timeouts;
mod schema_ids_stay_unique;
mod security;
mod status_names_causes_and_remedies;

use tidelog_tests::cluster_under_load::{REPLICAS, options};
