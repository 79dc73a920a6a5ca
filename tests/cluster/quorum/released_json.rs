//! Tests that the JSON of every command and console page has the latest release's keys and types.
//!
//! `tests/clients/python/json_shapes` starts the nodes, and says how to record the shapes again.

use std::process::Command;

use tidelog_tests::{
    external_programs::{root, run, tidelog, tool},
    machine, ports,
};

const NODES: usize = 5;
const PORTS: usize = 24;

#[test]
fn every_command_and_page_keeps_its_keys_and_types() {
    machine::take_share_for_nodes(NODES);
    let mut check = Command::new(tool("python/bin/python"));
    check.current_dir(root().join("tests/clients/python"));
    check.args(["-B", "-m", "json_shapes", "check"]).arg(tidelog()).arg("json_shapes/released.txt");
    check.args((0..PORTS).map(|_| ports::free().to_string()));
    run(check, "");
}
