//! Runs `tidelog bench` against a real node, with each mode and each flag that changes the
//! requests.

use std::process::Command;

use tidelog_tests::{
    external_programs::{finish, tidelog},
    node::{Node, Options},
    short_loads::run_until_measured,
};

const LOADS: [&str; 15] = [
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
    "--topics 3 --partitions-per-request 5 --idempotent --mode round-trip --rate 200 --check-crcs",
    "--topics 2 --keep-topic --batch-records 1 --partitions-per-request 8 --rate 200",
    "--topics 2 --mode produce-consume --backlog 50ms --rate 200 --fetch-bytes 1000",
];

#[test]
fn every_load_runs_without_an_error() {
    let node = Node::start(Options::default());
    assert_eq!(node.wire().create_topic("asked-for", &[]).expect("a response"), 0);
    for load in LOADS.into_iter().chain(["--mode metadata --topic asked-for"]) {
        let output_text = run_until_measured(200, |duration| {
            let mut bench = Command::new(tidelog());
            bench.args(["bench", "--quiet", "--bootstrap-servers", &node.bootstrap()]);
            bench.args(format!("{duration} --warmup 0s {load}").split(' '));
            eprintln!("{duration} {load}");
            let output = finish(bench, "");
            let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
            (output.status.code().expect("no signal"), text)
        });
        let went_wrong = output_text
            .lines()
            .find(|line| line.starts_with("error, ") || line.starts_with("problem, "));
        assert_eq!(went_wrong, None, "{load}: {output_text}");
        assert!(output_text.contains("| requests/s "), "{load}: {output_text}");
        assert_eq!(output_text.contains("| drain MiB/s "), load.contains("--backlog"), "{load}");
    }
}
