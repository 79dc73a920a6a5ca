//! Compatibility tests that run stock Kafka clients and tools against the broker.
//!
//! `scripts/setup` installs the clients; a missing one fails its test. The programs also pass
//! against Apache Kafka, given segments of at least its minimum of 1 MiB.
//!
//! The consumer group programs track which member owns and consumes each partition. They fail as
//! soon as a partition has two owners or a record is consumed twice.

mod acl_oracle;
mod application_fixtures;
mod backup;
mod browser;
mod client_edge_cases;
mod connect;
mod exactly_once;
mod fault_enumeration;
mod go;
mod imported_users;
mod java;
mod kafkajs;
mod kcat;
mod listeners;
mod load_tool;
mod mirror;
mod modern_groups;
mod moving_from_kafka;
mod python;
mod real_timeouts;
mod recompression;
mod registry;
mod running;
mod rust;
mod security;
mod streams_groups;
mod tiered_storage;
mod token_oracle;
mod transactions;
mod way_back;

use std::process::Command;

use tidelog_tests::{
    external_programs::run,
    node::{Node, Options},
};

/// Starts a broker with a tail cache so small that reads are served from segment files.
fn spilling_node() -> Node {
    Node::start(quick_groups().small_bounds().set("wal.tail.max.bytes", "1048576"))
}

/// Starts a broker for the consumer group tests.
fn grouping_node() -> Node {
    Node::start(quick_groups())
}

/// Returns options with no initial rebalance delay and a low minimum session timeout, so that dead
/// members are detected quickly.
fn quick_groups() -> Options {
    let options = Options::default().set("group.initial.rebalance.delay.ms", "0");
    options.set("group.min.session.timeout.ms", "1000")
}

/// Runs a client program with the broker's address as its last argument, and asserts that it
/// reports success.
fn assert_passes(mut program: Command, node: &Node) {
    program.arg(node.bootstrap());
    let output = run(program, "");
    assert!(output.ends_with("all good\n"), "{output}");
}
