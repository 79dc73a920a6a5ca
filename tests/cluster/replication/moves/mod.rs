//! Tests of reassignments, and of nodes that join or leave.

mod a_decommissioned_node_leaves_for_good;
mod a_moved_tiered_replica_copies_only_the_tail;
mod a_node_is_replaced_under_load;
mod a_reassignment_is_not_under_replication;
mod commands_move_replicas;
mod crowded_racks_are_named_and_repaired;
mod kafka_tools_describe_and_reassign;
mod reassignments_obey_their_throttle;
