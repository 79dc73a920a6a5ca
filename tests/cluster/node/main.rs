//! Tests that run the real broker process under kills, power loss, disk damage and bad clients.

mod admin;
mod commands;
mod disks;
mod documentation;
mod group_positions;
mod group_rebalances;
mod harness;
mod housekeeping;
mod kafka_config_compatibility;
mod labelled_metrics;
mod lifecycle;
mod limits;
mod model;
mod observability;
mod protocol;
mod registry;
mod security;
mod share_groups;
mod splitting;
