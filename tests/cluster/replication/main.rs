//! Topics with three replicas: any node may die, and nothing that was acknowledged is lost.
//!
//! Stock clients write and read while nodes are killed, cut off, wiped and moved. At the end each
//! acknowledged record is there once and in order, and all replicas are the same.
//!
//! An ordinary run is small. `TIDELOG_TEST_FULL=1` asks for 20 kills and outages of a minute, and
//! for Java's clients beside librdkafka while nodes are silent, catch up, or are wiped or replaced.

// What the scenarios share. No scenario imports from another.
mod faults;
mod requests;
mod scene;

// The scenarios, each named after its claim.
mod a_cancelled_move_loses_nothing;
mod a_full_disk_keeps_no_node_from_voting;
mod a_full_disk_stops_no_partition;
mod a_hanging_disk_stops_no_partition;
mod a_java_service_outlives_any_node;
mod a_move_is_no_fault;
mod a_node_is_replaced_under_load;
mod a_returned_node_leads_again;
mod a_slow_follower_slows_producers;
mod a_wiped_node_refills;
mod a_wrong_clock_deletes_nothing;
mod absent_nodes_catch_up;
mod admin_calls_outlive_the_controller;
mod an_unfollowed_leader_is_replaced;
mod bench_verify_finds_nothing;
mod consumers_read_in_their_rack;
mod damaged_replicas_are_repaired;
mod deleted_keys_stay_deleted;
mod deleted_records_stay_deleted;
mod deposed_leaders_report_nothing_stale;
mod either_dead_replica_may_lead_again;
mod failover_times;
mod followers_respond_as_kafkas_do;
mod group_lag_covers_all_partitions;
mod groups_outlive_any_node;
mod kafka_tools_describe_and_move;
mod kills_lose_nothing;
mod lagging_followers_never_take_over;
mod many_partitions_change_together;
mod moves_keep_to_their_throttle;
mod new_leaders_find_times;
mod offsets_belong_to_a_topic_id;
mod offsets_outlive_the_first_node;
mod one_way_cuts_stop_no_partition;
mod partitions_need_no_metadata_leader;
mod power_loss_loses_nothing;
mod rolling_restarts_lose_nothing;
mod short_pauses_change_no_leader;
mod silence_loses_nothing;
mod stopping_nodes_wait_for_nobody;
mod the_best_log_leads;
mod waiting_clients_hear_of_the_new_leader;
mod writing_goes_on_soon_after_a_failure;

use tidelog_tests::{full_run::sized, node::Options};

/// Of each partition.
const REPLICAS: usize = 3;

/// Nodes that acknowledge what two of them have, and expect others to be gone at times.
fn options() -> Options {
    let options = Options::default().set("min.insync.replicas", "2");
    options.set("group.initial.rebalance.delay.ms", "0").expect_torn_tails().expect_absences()
}

/// As [`options`], and nodes notice soon that one of them sends no heartbeats.
fn short_sessions() -> Options {
    options().set("broker.session.timeout.ms", "1500").set("broker.heartbeat.interval.ms", "300")
}

/// As [`options`], but no node is fenced and no follower leaves the ISR because it is slow. Only a
/// crash or a stop changes leaders, however busy the machine is.
fn long_timeouts() -> Options {
    let keys = ["broker.session.timeout.ms", "replica.lag.time.max.ms", "raft.sync.timeout.ms"];
    keys.iter().fold(options(), |options, key| options.set(key, "600000"))
}
