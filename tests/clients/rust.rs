//! rust-rdkafka.

use std::process::Command;

use tidelog_tests::external_programs::tool;

use crate::{assert_passes, grouping_node, spilling_node};

#[test]
fn rust_rdkafka_finds_what_it_knows() {
    assert_passes(Command::new(tool("rust/debug/stock-client")), &spilling_node());
}

#[test]
fn rust_rdkafka_shares_its_work() {
    assert_passes(Command::new(tool("rust/debug/groups")), &grouping_node());
}
