//! Tests node startup, shutdown and restart, including conflicts over a directory or port.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    external_programs::{bytes_on_disk, wait_until},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    wire::{Wire, encode, fetch_request},
};

/// The environment variable that sets the log level.
const LEVEL: &str = "TIDELOG_LOG";

#[test]
fn a_new_broker_serves_its_first_request_quickly() {
    let mut best = Duration::MAX;
    for _ in 0..5 {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut node = Node::at(dir.path().join("data"), Options::default());
        let started = Instant::now();
        node.spawn();
        let apis = loop {
            if let Ok(mut wire) = Wire::connect(node.port()) {
                break wire.api_versions().expect("a response");
            }
            assert!(started.elapsed() < NODE_TIMEOUT, "no answer:\n{}", node.log_text());
            std::thread::yield_now();
        };
        assert!(!apis.is_empty(), "it offers something");
        best = best.min(started.elapsed());
    }
    // The 100 ms goal applies to a release build on an idle machine, so this limit is looser.
    check_speed("the first ApiVersions response", best, Duration::from_millis(300));
}

#[test]
fn a_second_process_on_the_same_directory_fails_and_the_first_keeps_serving() {
    let first = Node::start(Options::default());
    let mut second = Node::at(first.dir().to_owned(), Options::default().expect_log(""));
    second.spawn();
    let status = second.wait_for_exit(NODE_TIMEOUT);
    assert!(!status.success(), "the second one ended with {status}");
    let output_text = second.log_text();
    let dir = first.dir().display().to_string();
    assert!(output_text.contains(&dir), "names the directory: {output_text}");
    first.wire().api_versions().expect("the first one serves on");
}

#[test]
fn a_node_keeps_serving_after_sighup() {
    let mut node = Node::start(Options::default());
    node.signal(Signal::HUP);
    node.wait_for_log("ignoring SIGHUP");
    node.wire().api_versions().expect("a response");
    assert!(node.terminate().success());
}

#[test]
fn a_busy_port_fails_the_start_and_is_named() {
    let first = Node::start(Options::default());
    let dir = tempfile::tempdir().expect("a temporary directory");
    let listeners = format!("PLAINTEXT://{}", first.bootstrap());
    let options = Options::default().set("listeners", &listeners).expect_log("");
    let mut second = Node::at(dir.path().join("data"), options);
    second.spawn();
    assert!(!second.wait_for_exit(NODE_TIMEOUT).success(), "two on one port");
    assert!(second.log_text().contains(&first.port().to_string()), "{}", second.log_text());
}

#[test]
fn an_idle_broker_takes_no_more_disk_with_each_kill_or_stop() {
    const FILE_BYTES: u64 = 4 << 20;
    const RESERVE_BYTES: u64 = 32 << 20;
    let options = Options::default().set("wal.file.bytes", &FILE_BYTES.to_string());
    let mut node = Node::start(options);
    let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
    node.wire().create_topic("idle", &[]).expect("a response");
    assert_eq!(node.wire().produce("idle", batch).expect("a response"), (0, 0));
    for round in 0..24 {
        match round {
            0..18 => node.kill(),
            _ => assert!(node.terminate().success(), "SIGTERM in round {round}"),
        }
        node.restart();
        // The node spills the WAL files of earlier runs in the background, so wait for that.
        wait_until("few WAL files", NODE_TIMEOUT, || wal_files(&node) <= 2);
        // If each start leaked a WAL or Raft log file, there would be 24 by the end.
        wait_until("few files", NODE_TIMEOUT, || {
            bytes_on_disk(node.dir()) <= RESERVE_BYTES + 12 * FILE_BYTES
        });
    }
}

/// Returns the number of WAL files that recovery would read.
fn wal_files(node: &Node) -> u32 {
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("a response");
    let mut lines = metrics.lines();
    let files = lines.find_map(|line| line.strip_prefix("tidelog_wal_segments "));
    files.expect("the metric").parse().expect("a number")
}

#[test]
fn a_listener_without_a_host_serves_clients_of_ipv4_and_ipv6() {
    let refusal = "connections are being refused";
    let port = ports::free();
    let options = Options::default()
        .set("listeners", &format!("PLAINTEXT://:{port}"))
        .set("max.connections.per.ip.overrides", "127.0.0.1:1");
    let node = Node::start(options.expect_log(refusal));
    let connect = |host: IpAddr| Wire::connect_to((host, port).into());
    // The broker accepts five local connections beyond the limit of one.
    let accepted = [(); 6].map(|()| {
        let mut wire = connect(Ipv4Addr::LOCALHOST.into()).expect("a connection");
        wire.api_versions().expect("a response");
        wire
    });
    let refused = connect(Ipv4Addr::LOCALHOST.into());
    assert!(refused.and_then(|mut wire| wire.api_versions()).is_err(), "one too many");
    node.wait_for_log("peer=127.0.0.1:");
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
        let mut other = connect(Ipv6Addr::LOCALHOST.into()).expect("a connection");
        other.api_versions().expect("a response");
    }
    drop(accepted);
}

#[test]
fn an_unknown_setting_is_rejected_by_name() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options::default().set("num.partition", "3").expect_log("");
    let mut node = Node::at(dir.path().join("data"), options);
    node.spawn();
    assert!(!node.wait_for_exit(NODE_TIMEOUT).success(), "an unknown setting is an error");
    let output_text = node.log_text();
    assert!(
        output_text.contains("num.partition") && output_text.contains("num.partitions"),
        "{output_text}"
    );
}

/// A stop that waits for this timeout fails the test.
fn long_drain_timeout() -> Options {
    Options::default().set("connection.drain.timeout.ms", "600000")
}

#[test]
fn a_clean_stop_is_quick_and_closes_connections() {
    let mut node = Node::start(long_drain_timeout());
    let mut idle = node.wire();
    idle.api_versions().expect("a response");
    let started = Instant::now();
    assert!(node.terminate().success(), "{}", node.log_text());
    check_speed("the stop", started.elapsed(), Duration::from_secs(10));
    assert!(idle.receive_frame().is_err(), "the idle connection is closed");
}

#[test]
fn a_long_poll_completes_when_the_broker_stops() {
    let mut node = Node::start(long_drain_timeout());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("quiet", &[]).expect("a response"), 0);
    let request = fetch_request("quiet", 0, 1).with_max_wait_ms(i32::MAX).with_min_bytes(1);
    wire.send_frame(&encode(&request, 11, 7)).expect("sent");
    wait_until("it waits", NODE_TIMEOUT, || {
        let (_, page) = http::get(node.admin_port(), "/metrics").expect("a page");
        page.contains("tidelog_inflight_requests{listener=\"PLAINTEXT\"} 1")
    });
    let started = Instant::now();
    assert!(node.terminate().success(), "{}", node.log_text());
    check_speed("the stop", started.elapsed(), Duration::from_secs(4));
    let response = wire.receive_frame().expect("a response");
    assert_eq!(response[..4], 7_i32.to_be_bytes());
}

#[test]
fn a_node_with_log_level_warn_serves_until_it_is_stopped() {
    let options = Options::default();
    for options in [options.clone().set("logging.level", "warn"), options.env(LEVEL, "warn")] {
        let mut node = Node::start(options);
        assert_eq!(node.wire().create_topic("quiet", &[]).expect("a response"), 0);
        assert_eq!(node.exit_status(), None, "nobody told it to stop");
        assert!(node.terminate().success(), "{}", node.log_text());
        assert!(!node.log_text().contains("INFO"), "{}", node.log_text());
    }
}

#[test]
fn a_second_signal_aborts_a_long_shutdown_unless_it_comes_with_the_first() {
    let mut node = Node::start(long_drain_timeout());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("large", &[]).expect("a response"), 0);
    for _ in 0..20 {
        let batch = Batch::new(vec![vec![b'v'; 1_000_000]]).encode().freeze();
        assert_eq!(wire.produce("large", batch).expect("a response").0, 0);
    }
    // The client never reads this response, so shutdown waits for the connection to drain.
    let request = fetch_request("large", 0, i32::MAX).with_max_bytes(i32::MAX);
    wire.send_frame(&encode(&request, 11, 7)).expect("sent");
    wait_until("it is answered", NODE_TIMEOUT, || {
        let (_, page) = http::get(node.admin_port(), "/metrics").expect("a page");
        page.contains("tidelog_inflight_requests{listener=\"PLAINTEXT\"} 1")
    });
    let started = Instant::now();
    wait_until("it is cut short", NODE_TIMEOUT, || {
        node.signal(Signal::TERM);
        node.exit_status().is_some()
    });
    assert!(started.elapsed() >= Duration::from_secs(1), "after {:?}", started.elapsed());
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(1));
    assert!(node.log_text().contains("SIGTERM again"), "{}", node.log_text());
}

#[test]
fn a_failed_start_is_logged_in_the_configured_format() {
    let running = Node::start(Options::default());
    let listeners = format!("PLAINTEXT://{}", running.bootstrap());
    for (key, value) in [("num.partition", "3"), ("listeners", &listeners)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = Options::default().set("logging.format", "json").set(key, value);
        let mut node = Node::at(dir.path().join("data"), options.expect_log(key));
        node.spawn();
        assert!(!node.wait_for_exit(NODE_TIMEOUT).success(), "{key}");
        let lines = node.log();
        let [line] = &lines[..] else { panic!("one line: {lines:?}") };
        assert!(line.starts_with('{') && line.contains("\"level\":\"ERROR\""), "{line}");
        assert!(line.contains(key), "{line}");
    }
}

#[test]
fn more_replicas_than_there_are_nodes_are_warned_of_at_the_start() {
    let warning = "default.replication.factor = 3: there is one node";
    let options = Options::default().set("default.replication.factor", "3");
    Node::start(options.expect_log(warning)).wait_for_log(warning);
}

#[test]
fn topics_their_ids_and_the_cluster_id_survive_a_kill() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("kept", &[("segment.bytes", "100000")]).expect("a response"), 0);
    assert_eq!(wire.create_topic("kept", &[]).expect("a response"), 36, "exists");
    let before = wire.describe().expect("a response");
    node.kill();
    node.restart();
    let after = node.wire().describe().expect("a response");
    assert_eq!(before, after);
}

#[test]
fn topics_created_and_deleted_stay_so_through_kills() {
    const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
    for options in [Options::default(), Options::default().power_loss()] {
        let mut node = Node::start(options.expect_torn_tails());
        for round in 0..5 {
            let mut wire = node.wire();
            for number in 0..10 {
                let name = format!("topic-{round}-{number}");
                assert_eq!(wire.create_topic(&name, &[]).expect("a response"), 0, "{name}");
            }
            for number in 0..5 {
                let name = format!("topic-{round}-{number}");
                assert_eq!(wire.delete_topic(&name).expect("a response"), 0, "{name}");
            }
            // The client has received the responses, so the changes must already be durable.
            node.kill();
            node.restart();
        }
        let mut wire = node.wire();
        for (round, number) in (0..5).flat_map(|round| (0..10).map(move |number| (round, number))) {
            let name = format!("topic-{round}-{number}");
            let expected = if number < 5 { UNKNOWN_TOPIC_OR_PARTITION } else { 0 };
            let (code, _) = wire.list_offset(&name, -1).expect("a response");
            assert_eq!(code, expected, "{name}");
        }
    }
}

#[test]
fn every_start_is_a_new_leader_epoch() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    assert_eq!(node.wire().create_topic("epochs", &[]).expect("a response"), 0);
    let mut epochs = Vec::new();
    for start in 0..4 {
        epochs.push(node.wire().leader_epoch("epochs").expect("a response"));
        if start % 2 == 0 {
            node.kill()
        } else {
            assert!(node.terminate().success())
        }
        node.restart();
    }
    assert!(epochs.is_sorted_by(|earlier, later| earlier < later), "{epochs:?}");
}
