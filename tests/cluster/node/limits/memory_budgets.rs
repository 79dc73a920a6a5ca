//! Tests that the default budgets follow the node's memory, and that an idle node gives it back.

use std::{process::Command, time::Duration};

use serde_json::Value;
use tidelog_tests::{
    external_programs::{bytes_on_disk, finish, run, tidelog, wait_until},
    node::{Node, Options},
};

const MIB: u64 = 1 << 20;

fn tidelog_output(arguments: &str) -> String {
    let mut command = Command::new(tidelog());
    command.args(arguments.split_whitespace());
    run(command, "")
}

#[test]
fn a_node_uses_logs_and_reports_the_budgets_of_its_memory() {
    let node = Node::start(Options::default().memory(256 * MIB).set("wal.max.bytes", "536870912"));
    node.wait_for_log("using the memory size in node.memory.bytes");
    for (key, metric, bytes, source) in [
        ("wal.tail.max.bytes", "wal_tail", 32 * MIB, "default"),
        ("wal.queue.max.bytes", "wal_queue_depth", 8 * MIB, "default"),
        ("queued.max.request.bytes", "inflight_request", 16 * MIB, "default"),
        ("queued.max.response.bytes", "inflight_response", 16 * MIB, "default"),
        ("wal.max.bytes", "wal", 512 * MIB, "static"),
    ] {
        node.wait_for_log(&format!(" {key}={bytes}"));
        let limit = node.metric(&format!("tidelog_{metric}_bytes_limit")).expect("a metric");
        assert_eq!(limit as u64, bytes, "{key}");
        let described = tidelog_output(&format!("config get {key} -b {}", node.bootstrap()));
        assert!(
            described.contains(&bytes.to_string()) && described.contains(source),
            "{described}"
        );
    }
}

#[test]
fn the_effective_settings_follow_the_detected_memory() {
    let effective = |more: &str| {
        let settings = tidelog_output(&format!("settings --effective -o json {more}"));
        let settings: Vec<Value> = serde_json::from_str(&settings).expect("JSON");
        ["node.memory.bytes", "wal.tail.max.bytes", "group.memory.max.bytes"].map(|key| {
            let setting = settings.iter().find(|setting| setting["key"] == key).expect(key);
            setting["value"].as_str().and_then(|text| text.parse::<u64>().ok()).expect(key)
        })
    };
    let detected = effective("");
    assert_eq!(effective(&format!("--set node.memory.bytes={}", detected[0])), detected);
    assert_eq!(effective("--set node.memory.bytes=536870912"), [512 * MIB, 64 * MIB, 32 * MIB]);
}

/// The memory of an idle node with the partitions of [`load`], without the binary's pages.
const IDLE_BYTES_MAX: u64 = 30 * MIB;

/// Produces to 1,000 partitions while consumers follow, until the segments hold `bytes`.
/// The producers have more in flight than the node's memory. Then consumers read it all again.
fn load(node: &Node, bytes: u64) {
    let bench = |load: &str| {
        let topic = format!("-b {} --topic load --keep-topic --quiet", node.bootstrap());
        let mut command = Command::new(tidelog());
        command.args(format!("bench {topic} --concurrency 200 --warmup 0s {load}").split(' '));
        // The exit code doesn't count: a slow machine may finish no request in time.
        let output = finish(command, "");
        let report = String::from_utf8_lossy(&output.stdout);
        // A tailing consumer gives up after 3 s of empty responses, which it gets while other
        // consumers hold the response memory. The last run reads those records too.
        let is_bad = |line: &str| {
            line.starts_with("error, ")
                || (line.starts_with("problem, ") && !line.contains("consumers got"))
                || line.contains("the topic was not read to its end")
        };
        assert!(report.contains("requests/s") && !report.lines().any(is_bad), "{output:?}");
    };
    while bytes_on_disk(&node.dir().join("topics")) < bytes {
        let batches = "--message-size 10000 --batch-records 30";
        bench(&format!("--mode produce-consume --partitions 1000 --duration 3s {batches}"));
    }
    bench("--mode consume --duration 3m"); // ends when all is read
}

#[test]
#[ignore = "slow"]
fn a_node_stays_within_256_mib_under_a_heavy_load() {
    let node = Node::start(Options::default().memory(256 * MIB));
    load(&node, 512 * MIB);
    // The binary's pages don't count: a test build has several times as many as a release.
    let binary = node.resident_bytes().saturating_sub(node.anonymous_bytes());
    let peak = node.peak_resident_bytes().saturating_sub(binary);
    eprintln!("peak: {} MiB, and {} MiB of the binary", peak / MIB, binary / MIB);
    // The rest is for a release's binary, the socket buffers and the page cache.
    assert!(peak < 176 * MIB, "peak: {} MiB", peak / MIB);
}

#[test]
#[ignore = "writes gigabytes"]
fn a_large_node_is_small_before_and_after_a_load() {
    let node = Node::start(Options::default().memory(64 << 30));
    assert!(node.anonymous_bytes() < IDLE_BYTES_MAX, "{} MiB", node.anonymous_bytes() / MIB);
    load(&node, 256 * MIB);
    eprintln!("peak: {} MiB", node.peak_resident_bytes() / MIB);
    let mut printed_mib = 0;
    wait_until("the node gives its memory back", Duration::from_secs(120), || {
        let bytes = node.anonymous_bytes();
        if bytes / MIB != printed_mib {
            printed_mib = bytes / MIB;
            eprintln!("after the load: {printed_mib} MiB");
        }
        bytes < IDLE_BYTES_MAX
    });
}
