//! `tidelog bench` against a real node: each kind of load, and each flag that changes what is sent.

use std::process::Command;

use tidelog_tests::{
    node::{Node, Options},
    programs::{run, tidelog},
};

const LOADS: [&str; 12] = [
    "--concurrency 4 --connections 2 --inflight 3",
    "--idempotent --concurrency 4 --connections 2",
    "--acks 0",
    "--acks 1 --compression gzip",
    "--compression snappy --key-distribution uniform",
    "--compression lz4 --key-distribution zipf --key-range 10",
    "--compression zstd --partitions 2 --replication-factor 1",
    "--rate 200 --batch-records 1 --message-size 10",
    "--mode produce-consume --check-crcs",
    "--mode round-trip --rate 200",
    "--topic kept --keep-topic",
    "--mode consume --topic kept --check-crcs",
];

#[test]
fn every_load_runs_without_an_error() {
    let node = Node::start(Options::default());
    assert_eq!(node.wire().create_topic("asked-for", &[]).expect("an answer"), 0);
    for load in LOADS.into_iter().chain(["--mode metadata --topic asked-for"]) {
        let mut bench = Command::new(tidelog());
        bench.args(["bench", "--quiet", "--bootstrap-servers", &node.bootstrap()]);
        bench.args("--duration 200ms --warmup 0s".split(' ')).args(load.split(' '));
        let said = run(bench, "");
        let went_wrong =
            said.lines().find(|line| line.starts_with("error, ") || line.starts_with("problem, "));
        assert_eq!(went_wrong, None, "{load}: {said}");
        assert!(said.contains("| requests/s "), "{load}: {said}");
    }
}
