//! Tests of what clients see when a leader or the controller changes.

mod a_java_service_survives_any_node_failure;
mod a_stopping_node_redirects_its_clients;
mod admin_calls_survive_controller_shutdown;
mod many_partitions_change_together;
mod new_leaders_serve_timestamp_lookups;
mod planned_elections_double_nothing;
mod power_loss_loses_nothing;
mod simultaneous_shutdowns_do_not_block;
mod waiting_fetches_are_redirected_to_the_new_leader;
