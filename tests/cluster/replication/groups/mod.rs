//! Tests of groups and their offsets while nodes fail.

mod a_commit_hides_no_loss;
mod a_lagging_coordinator_skips_no_partition;
mod an_election_waits_for_a_replay;
mod an_unclean_election_names_its_groups;
mod committed_offsets_survive_the_first_node;
mod group_lag_covers_all_partitions;
mod groups_survive_coordinator_failure;
mod retention_waits_for_named_groups;
mod share_groups_follow_a_truncated_log;
