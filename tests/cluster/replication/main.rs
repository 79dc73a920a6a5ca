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
mod a_commit_hides_no_loss;
mod a_decommissioned_node_leaves_for_good;
mod a_java_service_survives_any_node_failure;
mod a_lagging_coordinator_skips_no_partition;
mod a_moved_tiered_replica_copies_only_the_tail;
mod a_node_is_replaced_under_load;
mod a_reassignment_is_not_under_replication;
mod a_slow_follower_slows_producers;
mod a_stopping_node_redirects_its_clients;
mod a_wrong_clock_deletes_nothing;
mod admin_calls_survive_controller_shutdown;
mod alerts_fire_and_resolve;
mod an_open_cluster_is_closed_without_an_outage;
mod an_unclean_election_names_its_groups;
mod brokers_and_controllers_run_apart;
mod commands_change_topics_and_settings;
mod commands_move_replicas;
mod commands_show_and_abort_transactions;
mod committed_offsets_survive_the_first_node;
mod consumers_read_in_their_rack;
mod damaged_replicas_are_repaired;
mod deleted_keys_stay_deleted;
mod deleted_records_stay_deleted;
mod followers_respond_as_kafkas_do;
mod group_lag_covers_all_partitions;
mod groups_survive_coordinator_failure;
mod kafka_tools_describe_and_reassign;
mod many_partitions_change_together;
mod mirrors_copy_a_secured_source;
mod mirrors_survive_a_broken_source;
mod new_leaders_serve_timestamp_lookups;
mod nodes_authenticate_each_other;
mod planned_elections_double_nothing;
mod power_loss_loses_nothing;
mod real_timeouts;
mod reassignments_obey_their_throttle;
mod retention_waits_for_named_groups;
mod schema_ids_stay_unique;
mod share_groups_follow_a_truncated_log;
mod simultaneous_shutdowns_do_not_block;
mod status_names_causes_and_remedies;
mod waiting_fetches_are_redirected_to_the_new_leader;

use tidelog_tests::cluster_under_load::{REPLICAS, options};
