//! Tests `wal.dir` with the real binary: moves, refusals and the offline tools.

use std::{fs, process::Command};

use tidelog_tests::{
    batch::Batch,
    external_programs::tidelog,
    node::{NODE_TIMEOUT, Node, Options},
};

const TOPIC: &str = "orders";

fn produce(node: &Node) -> (i16, i64) {
    let batch = Batch::new(vec![b"record".to_vec()]).encode().freeze();
    node.wire().produce(TOPIC, batch).expect("a response")
}

/// Runs `tidelog wal` on the node's data directory, and returns its success and all its output.
fn wal_command(node: &Node, arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(tidelog());
    let output = command.arg("wal").args(arguments).arg("--data-dir").arg(node.dir()).output();
    let output = output.expect("the binary runs");
    (
        output.status.success(),
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into(),
    )
}

fn assert_refused(node: &mut Node, text: &str) {
    node.change(|options| options.expect_log(text));
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(1), "{}", node.log_text());
    assert!(node.log_text().contains(text), "{}", node.log_text());
}

#[test]
fn the_wal_moves_after_a_clean_stop_and_a_missing_directory_stops_the_start() {
    let mut node = Node::start(Options::default().small_bounds().expect_torn_tails());
    assert_eq!(node.wire().create_topic(TOPIC, &[]).expect("a response"), 0);
    assert_eq!(produce(&node), (0, 0));
    assert!(node.terminate().success());
    let [wal_dir, away] = ["fast", "away"].map(|name| node.dir().with_file_name(name));
    let set = |value: &str| {
        let value = value.to_owned();
        move |options: Options| options.set("wal.dir", &value)
    };
    node.change(set(wal_dir.to_str().expect("text")));
    node.restart();
    assert_eq!(produce(&node), (0, 1));
    let (is_inspected, inspected) = wal_command(&node, &["inspect"]);
    assert!(is_inspected && inspected.contains(".wal"), "{inspected}");
    node.kill();

    fs::rename(node.dir(), &away).expect("a directory of ours");
    assert_refused(&mut node, "is empty; mount its volume");
    assert!(!node.dir().join("identity").exists(), "the node took itself for a new one");
    fs::remove_dir_all(node.dir()).expect("a directory of ours");
    fs::rename(&away, node.dir()).expect("a directory of ours");

    fs::rename(&wal_dir, &away).expect("a directory of ours");
    assert_refused(&mut node, "is missing here; mount the wal.dir volume");
    assert!(!wal_dir.exists() && !wal_command(&node, &["verify"]).0);
    fs::rename(&away, &wal_dir).expect("a directory of ours");
    for command in ["verify", "accept-loss"] {
        let (is_intact, said) = wal_command(&node, &[command]);
        assert!(is_intact, "{said}");
    }
    fs::rename(node.dir(), &away).expect("a directory of ours");
    for (flags, refusal) in [(&[][..], "had another path"), (&["--lost-wal-dir"], "is not lost")] {
        let mut command = Command::new(tidelog());
        command.args(["wal", "accept-loss", "--yes", "--data-dir"]).arg(&away).args(flags);
        let said = command.output().expect("the binary runs").stderr;
        assert!(String::from_utf8_lossy(&said).contains(refusal), "{flags:?}");
    }
    fs::rename(&away, node.dir()).expect("a directory of ours");
    node.restart();
    assert_eq!(produce(&node), (0, 2));
    node.kill();

    node.change(set(""));
    assert_refused(&mut node, "after an unclean stop");
    fs::remove_dir_all(&wal_dir).expect("a directory of ours");
    let (is_abandoned, said) = wal_command(&node, &["accept-loss", "--lost-wal-dir", "--yes"]);
    assert!(is_abandoned, "{said}");
    let (is_accepted, said) = wal_command(&node, &["accept-loss", "--yes"]);
    assert!(is_accepted, "{said}");
    node.restart();
    let (code, offset) = produce(&node);
    assert!(code == 0 && offset > 2, "error {code}, or the acknowledged offset {offset} is reused");
    assert_eq!(node.wire().fetch(TOPIC, 0, 1 << 20).expect("a response").error_code, 0);
}
