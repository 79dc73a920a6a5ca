//! Tests kafkajs, whose consumer works only with consumer groups.

use std::process::Command;

use tidelog_tests::external_programs::{root, tool};

use crate::{assert_passes, grouping_node, spilling_node};

#[test]
fn kafkajs_passes_the_basic_checks() {
    assert_passes(kafkajs("client.js"), &spilling_node());
}

#[test]
fn kafkajs_consumes_in_a_group() {
    assert_passes(kafkajs("groups.js"), &grouping_node());
}

pub fn kafkajs(program: &str) -> Command {
    let mut command = Command::new("node");
    command.arg(root().join("tests/clients/node").join(program));
    command.env("NODE_PATH", tool("node/node_modules"));
    command.env("KAFKAJS_NO_PARTITIONER_WARNING", "1");
    command
}
