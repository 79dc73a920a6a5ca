//! Tests `scripts/quickstart`, the first command that a new user runs.

use std::process::Command;

use tidelog_tests::external_programs::{root, run, tidelog};

#[test]
fn quickstart_shows_records_that_survive_a_kill() {
    let mut command = Command::new(root().join("scripts/quickstart"));
    // Reuse the test's binary, so that the script doesn't build the same one again.
    command.env("TIDELOG_BIN", tidelog());
    let output = run(command, "");
    assert!(output.contains("3 records are in tides: partition 0, offsets 0 to 2"), "{output}");
    assert!(output.contains("topics   1 with 1 partition"), "it shows the status: {output}");
    assert!(output.contains("it works"), "{output}");
}
