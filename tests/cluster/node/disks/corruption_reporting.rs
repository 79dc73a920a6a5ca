//! Tests that metrics, readiness, `tidelog status` and `tidelog wal inspect` report the same damage
//! that clients see, also after a restart.

use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::messages::{
    OffsetForLeaderEpochRequest,
    offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
};
use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    external_programs::{files_below, finish, tidelog, wait_until, wait_with_backoff},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    status::{unwrapped, wait_for_finding, wait_until_fixed},
    wire::{Wire, produce_request, topic_name},
};

const KAFKA_STORAGE_ERROR: i16 = 56;
/// The exit code of `tidelog status` for an unhealthy cluster.
const UNHEALTHY: Option<i32> = Some(5);
const VALUE_BYTES: usize = 100_000;
/// Records of the topic that has several segments.
const ORDERS: i64 = 40;

/// Sends OffsetForLeaderEpoch, as a consumer does before it reads from a new leader (KIP-320).
/// Returns the error code.
fn offset_for_leader_epoch(wire: &mut Wire, topic: &str) -> i16 {
    let topic = OffsetForLeaderTopic::default()
        .with_topic(topic_name(topic))
        .with_partitions(vec![OffsetForLeaderPartition::default()]);
    let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
    wire.call(&request, 4).expect("a response").topics[0].partitions[0].error_code
}

fn batch(filler: u8, bytes: usize) -> Bytes {
    Batch::new(vec![vec![filler; bytes]]).encode().freeze()
}

fn create(wire: &mut Wire, topics: &[&str]) {
    for topic in topics {
        assert_eq!(wire.create_topic(topic, &[]).expect("a response"), 0);
    }
}

/// Returns the byte range of a file that holds values made of `filler`, if there are any.
fn value_range(path: &Path, filler: u8) -> Option<(usize, usize)> {
    let bytes = fs::read(path).expect("a file");
    let is_value = |window: &[u8]| window.iter().all(|byte| *byte == filler);
    let first = bytes.windows(1000).position(is_value)?;
    let last = bytes.windows(1000).rposition(is_value)?;
    Some((first, last + 1000))
}

/// Returns the metrics for unavailable partitions and for partitions with some unreadable records.
fn damage_metrics(node: &Node) -> (f64, f64) {
    let (_, page) = http::get(node.admin_port(), "/metrics").expect("a response");
    let value = |name: &str| {
        let line = page.lines().find_map(|line| line.strip_prefix(name)).expect("a metric");
        line.trim().parse::<f64>().expect("a number")
    };
    (value("tidelog_partitions_unavailable "), value("tidelog_partitions_damaged "))
}

/// Asserts that `/readyz`, `tidelog status` and `tidelog wal inspect` all report `text`.
fn assert_reported(node: &Node, text: &str) {
    let (status, ready) = http::get(node.admin_port(), "/readyz").expect("a response");
    assert!(status == 200 && ready.starts_with("ready\n"), "{status} {ready}");
    let run = |arguments: &[&str]| {
        let output = Command::new(tidelog()).args(arguments).output().expect("tidelog runs");
        (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let admin = format!("127.0.0.1:{}", node.admin_port());
    let (code, status_text) = run(&["status", "-b", &node.bootstrap(), "--admin", &admin]);
    assert_eq!(code, UNHEALTHY, "{status_text}");
    assert!(
        ready.contains(text) && unwrapped(&status_text).contains(text),
        "no {text}:\n{ready}\n{status_text}"
    );
    let dir = node.dir().to_str().expect("text");
    let inspected = || run(&["wal", "inspect", "--data-dir", dir]).1;
    wait_until("the next checkpoint says so", NODE_TIMEOUT, || {
        inspected().contains(&format!("DAMAGED {text}: "))
    });
}

#[test]
fn a_damaged_record_is_counted_and_named_once_it_was_read_and_after_a_restart() {
    let (mut node, file) = stopped_with_damaged_record(Options::default());
    node.restart();
    assert_eq!(damage_metrics(&node), (0.0, 0.0), "the producer snapshot covers the record");
    assert_record_stays_reported(node, &file);
}

#[test]
fn a_damaged_record_is_counted_at_once_by_a_start_without_a_producer_snapshot() {
    let options = Options::default()
        .expect_log("from the partitions' own snapshots and logs")
        .expect_log("idempotent producers must start over");
    let (mut node, file) = stopped_with_damaged_record(options);
    let mut snapshots = files_below(node.dir());
    snapshots.retain(|path| path.extension().is_some_and(|it| it == "snapshots"));
    assert_eq!(snapshots.len(), 1, "{snapshots:?}");
    fs::remove_file(&snapshots[0]).expect("a file");
    node.restart();
    assert_eq!(damage_metrics(&node), (0.0, 1.0), "the replay has read the record");
    assert_record_stays_reported(node, &file);
}

/// A stopped node with one damaged record in `orders`, and the segment file of that record.
fn stopped_with_damaged_record(options: Options) -> (Node, PathBuf) {
    let options = options
        .small_bounds()
        .expect_log("a segment is damaged: reads of these offsets are refused")
        .expect_log("a partition refuses reads of damaged records");
    let mut node = Node::start(options);
    let mut wire = node.wire();
    create(&mut wire, &["orders", "whole"]);
    for _ in 0..30 {
        for (topic, filler) in [("orders", b'o'), ("whole", b'w')] {
            assert_eq!(wire.produce(topic, batch(filler, VALUE_BYTES)).expect("a response").0, 0);
        }
    }
    assert!(node.terminate().success());
    let files = files_below(&node.dir().join("topics"));
    let mut found = files.iter().filter_map(|path| Some((path, value_range(path, b'o')?)));
    let (file, (first, _)) = found.next().expect("a segment of orders");
    let mut bytes = fs::read(file).expect("a file");
    bytes[first] ^= 1;
    fs::write(file, bytes).expect("a file");
    (node, file.clone())
}

/// Reads all of `orders`, and checks the reports of its damaged record before and after a restart.
fn assert_record_stays_reported(mut node: Node, file: &Path) {
    let refused = (0..30).filter(|offset| {
        let fetched = node.wire().fetch("orders", *offset, 1).expect("a response");
        assert!([0, KAFKA_STORAGE_ERROR].contains(&fetched.error_code), "{fetched:?}");
        fetched.error_code != 0
    });
    assert_eq!(refused.count(), 1);
    wait_with_backoff("the damage is sampled", NODE_TIMEOUT, || {
        damage_metrics(&node) != (0.0, 0.0)
    });
    for _ in 0..2 {
        assert_eq!(damage_metrics(&node), (0.0, 1.0));
        assert_reported(&node, "orders-0");
        let logged = node.log_text();
        let name = file.file_name().and_then(|name| name.to_str()).expect("text");
        assert!(logged.contains("partition=\"orders-0\"") && logged.contains(name), "{logged}");
        node.kill();
        node.change(Options::expect_torn_tails);
        node.restart();
    }
}

/// A stopped node with the topic `orders`, and its segment files in order: ten records in each.
fn stopped_with_segments(options: Options) -> (Node, Vec<PathBuf>) {
    let mut node = Node::start(options);
    let mut wire = node.wire();
    let small = [("segment.bytes", "1048576")];
    assert_eq!(wire.create_topic("orders", &small).expect("a response"), 0);
    for _ in 0..ORDERS {
        assert_eq!(wire.produce("orders", batch(b'o', VALUE_BYTES)).expect("a response").0, 0);
    }
    assert!(node.terminate().success());
    let mut segments = files_below(&node.dir().join("topics"));
    segments.retain(|path| path.extension().is_some_and(|found| found == "log"));
    segments.sort();
    assert_eq!(segments.len(), 4, "{segments:?}");
    (node, segments)
}

/// Returns the offsets in this range of `orders` that can't be read.
fn unreadable_offsets(node: &Node, offsets: Range<i64>) -> Vec<i64> {
    let mut wire = node.wire();
    offsets.filter(|at| wire.fetch("orders", *at, 1).expect("a response").error_code != 0).collect()
}

#[test]
fn a_truncated_segment_reports_all_lost_offsets_at_once_and_recovers_when_restored() {
    let options = Options::default()
        .small_bounds()
        .expect_log("idempotent producers must start over")
        .expect_log("a segment is damaged: reads of these offsets are refused")
        .expect_log("a partition refuses reads of damaged records");
    let (mut node, segments) = stopped_with_segments(options);
    let whole = fs::read(&segments[1]).expect("a file");
    let index = segments[1].with_extension("seek");
    let whole_index = fs::read(&index).expect("a file");
    fs::write(&segments[1], &whole[..VALUE_BYTES * 9 / 2]).expect("a file");
    node.restart();
    assert_eq!(unreadable_offsets(&node, 16..17), [16]);
    assert!(node.log_text().contains("first_offset=14 last_offset=19"), "{}", node.log_text());
    assert_eq!(unreadable_offsets(&node, 0..ORDERS), [14, 15, 16, 17, 18, 19]);
    assert_eq!(node.log_text().matches("a segment is damaged").count(), 1);

    assert!(node.terminate().success());
    fs::write(&segments[1], whole).expect("a file");
    fs::write(&index, whole_index).expect("a file");
    node.restart();
    assert_eq!(unreadable_offsets(&node, 0..ORDERS), [0; 0]);
    wait_with_backoff("the repair is sampled", NODE_TIMEOUT, || {
        damage_metrics(&node) == (0.0, 0.0)
    });
}

#[test]
fn a_segment_that_is_gone_is_named_and_its_neighbours_are_not_blamed() {
    let options = Options::default()
        .small_bounds()
        .expect_log("idempotent producers must start over")
        .expect_log("a segment is missing or cut short: reads of these offsets are refused")
        .expect_log("a partition refuses reads of damaged records");
    for which in ["first", "second", "second with its index", "last"] {
        let (mut node, segments) = stopped_with_segments(options.clone());
        let gone = match which {
            "first" => &segments[0],
            "last" => &segments[segments.len() - 1],
            _ => &segments[1],
        };
        fs::remove_file(gone).expect("a file");
        let leaves_no_trace = which.ends_with("index");
        if leaves_no_trace {
            fs::remove_file(gone.with_extension("seek")).expect("a file");
        }

        node.restart();
        if !leaves_no_trace {
            assert_eq!(damage_metrics(&node), (0.0, 1.0), "{which}: known before anybody reads");
        }
        assert!((1..=10).contains(&unreadable_offsets(&node, 0..ORDERS).len()), "{which}");
        assert_reported(&node, "orders-0");
        let status_flags = format!("-b {}", node.bootstrap());
        let finding = wait_for_finding(&status_flags, "partition_damaged");
        let logged = node.log_text();
        assert!(logged.contains(&format!(" file={}", gone.display())), "{which}: {logged}");
        assert!(node.terminate().success());
        let wal = |arguments: &[&str]| {
            let mut command = Command::new(tidelog());
            command.arg("wal").args(arguments).arg("--data-dir").arg(node.dir());
            let output = command.output().expect("tidelog runs");
            assert!(output.status.success(), "{which}: {output:?}");
            String::from_utf8(output.stdout).expect("text")
        };
        let inspected = wal(&["inspect"]);
        assert!(inspected.contains(&format!("there is no {}", gone.display())), "{inspected}");
        let mut verify = Command::new(tidelog());
        let verified = verify.args(["wal", "verify", "--data-dir"]).arg(node.dir()).output();
        let verified = String::from_utf8(verified.expect("tidelog runs").stdout).expect("text");
        let line = format!("DAMAGED {} (orders-0): offsets ", gone.display());
        assert!(verified.contains(&line), "{verified}");
        finding.run_command("--yes");
        wal(&["verify"]);
        node.restart();
        wait_until_fixed(&status_flags, "partition_damaged");
    }
}

#[test]
fn a_partition_that_may_have_lost_records_is_counted_and_named_after_each_start() {
    let options = Options::default()
        .expect_torn_tails()
        .expect_log("frames of the WAL are lost")
        .expect_log("a batch in the WAL is damaged")
        .expect_log("a partition refuses all reads and writes: records may be missing");
    let mut node = Node::start(options);
    let mut wire = node.wire();
    create(&mut wire, &["lost", "whole"]);
    let mut produce = |topic, filler, bytes| {
        assert_eq!(wire.produce(topic, batch(filler, bytes)).expect("a response").0, 0);
    };
    produce("whole", b'w', 100);
    (0..20).for_each(|_| produce("lost", b'l', 20_000));
    // These later frames name their partitions' previous frames, which shows recovery which
    // partition lost data.
    produce("lost", b'm', 100);
    produce("whole", b'w', 100);
    node.kill();
    let files = files_below(&node.wal_files_dir());
    let mut found = files.iter().filter_map(|path| Some((path, value_range(path, b'l')?)));
    let (file, (first, last)) = found.next().expect("a WAL file");
    let mut bytes = fs::read(file).expect("a file");
    bytes[first..last].fill(0);
    fs::write(file, bytes).expect("a file");
    for _ in 0..2 {
        node.restart();
        assert_eq!(damage_metrics(&node), (1.0, 0.0));
        assert_reported(&node, "lost-0");
        let mut wire = node.wire();
        assert_eq!(
            wire.produce("lost", batch(b'n', 10)).expect("a response").0,
            KAFKA_STORAGE_ERROR
        );
        // Fetches also fail at the partition's apparent end offset and beyond it.
        for offset in [0, 21, 1000] {
            let fetched = wire.fetch("lost", offset, 1).expect("a response");
            assert_eq!(fetched.error_code, KAFKA_STORAGE_ERROR, "at {offset}");
        }
        assert_eq!(offset_for_leader_epoch(&mut wire, "lost"), KAFKA_STORAGE_ERROR);
        assert_eq!(offset_for_leader_epoch(&mut wire, "whole"), 0);
        let mut consume = Command::new(tidelog());
        consume.args(["consume", "lost", "-b", &node.bootstrap()]);
        let output = consume.output().expect("tidelog runs");
        let logged = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{logged}");
        assert!(
            logged.contains("tidelog wal accept-loss") && !logged.contains("--from"),
            "{logged}"
        );
        assert_eq!(wire.produce("whole", batch(b'n', 10)).expect("a response").0, 0);
        assert!(node.log_text().contains("partition=\"lost-0\""), "{}", node.log_text());
        node.kill();
    }
}

#[test]
fn a_consumer_prints_what_can_be_read_and_then_says_where_damage_begins() {
    const RECORDS: i64 = 30;
    let options = Options::default()
        .small_bounds()
        .expect_log("a segment is damaged: reads of these offsets are refused")
        .expect_log("idempotent producers must start over")
        .expect_log("a partition refuses reads of damaged records");
    let mut node = Node::start(options);
    let mut wire = node.wire();
    let mut create = Command::new(tidelog());
    create.args(["topic", "create", "pay", "--partitions", "2", "-b", &node.bootstrap()]);
    assert!(create.status().expect("tidelog runs").success());
    for _ in 0..RECORDS {
        for (partition, filler) in [(0, b'p'), (1, b'q')] {
            let mut request = produce_request("pay", batch(filler, VALUE_BYTES), -1);
            request.topic_data[0].partition_data[0].index = partition;
            let response = wire.call(&request, 9).expect("a response");
            assert_eq!(response.responses[0].partition_responses[0].error_code, 0);
        }
    }
    assert!(node.terminate().success());
    let files = files_below(&node.dir().join("topics"));
    let mut found = files.iter().filter_map(|path| Some((path, value_range(path, b'p')?)));
    let (file, (_, last)) = found.next().expect("a segment of partition 0");
    let mut bytes = fs::read(file).expect("a file");
    bytes[last - 1] ^= 1;
    fs::write(file, bytes).expect("a file");
    node.restart();

    // Returns the number of records printed for each partition, stderr and the exit code.
    let consume = |more: &[&str]| {
        let mut command = Command::new(tidelog());
        command.args(["consume", "pay", "-b", &node.bootstrap(), "--format", "%p\\n"]).args(more);
        // A consumer that retries the damaged records until its timeout fails the test.
        command.args(["--timeout", "1h"]);
        let output = finish(command, "");
        let printed = String::from_utf8(output.stdout).expect("text");
        let count = |partition| printed.lines().filter(|line| *line == partition).count() as i64;
        let logged = String::from_utf8(output.stderr).expect("text");
        (count("0"), count("1"), logged, output.status.code())
    };
    let start = Instant::now();
    let (damaged, whole, logged, code) = consume(&["--group", "readers"]);
    check_speed("consuming up to the damage", start.elapsed(), Duration::from_secs(15));
    assert_eq!((whole, code), (RECORDS, Some(1)), "{logged}");
    assert!((1..RECORDS).contains(&damaged), "{damaged} records: {logged}");
    let location =
        format!("cannot read partition 0 of pay at offset {damaged}: the records are corr");
    let tip = "tidelog group reset --topic pay --partition 0 --to OFFSET readers";
    assert!(logged.contains(&location) && logged.contains(tip), "{logged}");
    let (again, whole, logged, code) = consume(&["--group", "readers"]);
    assert_eq!((again, whole, code), (0, 0, Some(1)), "what was printed is committed: {logged}");
    assert!(logged.contains(&location), "{logged}");

    let behind = (damaged + 1).to_string();
    let (rest, _, logged, code) = consume(&["--partition", "0", "--from", &behind]);
    assert_eq!((rest, code), (RECORDS - damaged - 1, Some(0)), "{logged}");
    let (_, whole, logged, code) = consume(&["--follow"]);
    assert_eq!((whole, code), (RECORDS, Some(1)), "{logged}");
}
