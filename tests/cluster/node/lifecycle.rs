//! Starting, stopping, and who may do so twice.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener},
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tidelog_tests::{
    batch::Batch,
    full_run::check_speed,
    http,
    node::{Node, Options, PATIENCE},
    ports,
    programs::{bytes_on_disk, wait_until},
    wire::{Wire, encode, fetch_request},
};

/// The variable that chooses what is logged.
const LEVEL: &str = "TIDELOG_LOG";

#[test]
fn a_new_broker_answers_its_first_request_quickly() {
    let mut best = Duration::MAX;
    for _ in 0..5 {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut node = Node::at(dir.path().join("data"), Options::default());
        let started = Instant::now();
        node.spawn();
        let apis = loop {
            if let Ok(mut wire) = Wire::connect(node.port()) {
                break wire.api_versions().expect("an answer");
            }
            assert!(started.elapsed() < PATIENCE, "no answer:\n{}", node.log_text());
            std::thread::yield_now();
        };
        assert!(!apis.is_empty(), "it offers something");
        best = best.min(started.elapsed());
    }
    // The promise, 100 ms, is for a release build on an idle machine; this is neither.
    check_speed("the first ApiVersions response", best, Duration::from_millis(300));
}

#[test]
fn a_second_process_on_the_same_directory_is_refused_and_the_first_serves_on() {
    let first = Node::start(Options::default());
    let mut second = Node::at(first.dir().to_owned(), Options::default().expect_log(""));
    second.spawn();
    let status = second.wait_for_exit(PATIENCE);
    assert!(!status.success(), "the second one ended with {status}");
    let said = second.log_text();
    let dir = first.dir().display().to_string();
    assert!(said.contains(&dir), "names the directory: {said}");
    first.wire().api_versions().expect("the first one serves on");
}

#[test]
fn a_busy_port_is_refused_with_its_name() {
    let first = Node::start(Options::default());
    let dir = tempfile::tempdir().expect("a temporary directory");
    let listeners = format!("PLAINTEXT://{}", first.bootstrap());
    let options = Options::default().set("listeners", &listeners).expect_log("");
    let mut second = Node::at(dir.path().join("data"), options);
    second.spawn();
    assert!(!second.wait_for_exit(PATIENCE).success(), "two on one port");
    assert!(second.log_text().contains(&first.port().to_string()), "{}", second.log_text());
}

#[test]
fn an_idle_broker_takes_no_more_disk_with_each_kill_or_stop() {
    const FILE_BYTES: u64 = 4 << 20;
    let options = Options::default().set("wal.file.bytes", &FILE_BYTES.to_string());
    let mut node = Node::start(options);
    let batch = Batch::new(vec![b"value".to_vec()]).encode().freeze();
    node.wire().create_topic("idle", &[]).expect("an answer");
    assert_eq!(node.wire().produce("idle", batch).expect("an answer"), (0, 0));
    for round in 0..24 {
        match round {
            0..18 => node.kill(),
            _ => assert!(node.terminate().success(), "SIGTERM in round {round}"),
        }
        node.restart();
        // What lies in the files of the starts before is spilled, once there is a moment for it.
        wait_until("few WAL files", PATIENCE, || wal_files(&node) <= 2);
        // A file a start, in the WAL or the Raft log, would be 24 by the end.
        wait_until("few files", PATIENCE, || bytes_on_disk(node.dir()) <= 12 * FILE_BYTES);
    }
}

/// WAL files that a recovery would read.
fn wal_files(node: &Node) -> u32 {
    let (_, metrics) = http::get(node.admin_port(), "/metrics").expect("an answer");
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
    // Five from the node's own machine are let in beyond the limit.
    let let_in = [(); 6].map(|()| {
        let mut wire = connect(Ipv4Addr::LOCALHOST.into()).expect("a connection");
        wire.api_versions().expect("an answer");
        wire
    });
    let refused = connect(Ipv4Addr::LOCALHOST.into());
    assert!(refused.and_then(|mut wire| wire.api_versions()).is_err(), "one too many");
    node.wait_for_log("peer=127.0.0.1:");
    if TcpListener::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
        let mut other = connect(Ipv6Addr::LOCALHOST.into()).expect("a connection");
        other.api_versions().expect("an answer");
    }
    drop(let_in);
}

#[test]
fn a_setting_that_does_not_exist_is_refused_by_name() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let options = Options::default().set("num.partition", "3").expect_log("");
    let mut node = Node::at(dir.path().join("data"), options);
    node.spawn();
    assert!(!node.wait_for_exit(PATIENCE).success(), "an unknown setting is an error");
    let said = node.log_text();
    assert!(said.contains("num.partition") && said.contains("num.partitions"), "{said}");
}

/// A stop that waits for this timeout fails the test.
fn long_drain_timeout() -> Options {
    Options::default().set("connection.drain.timeout.ms", "600000")
}

#[test]
fn a_clean_stop_is_quick_and_closes_connections() {
    let mut node = Node::start(long_drain_timeout());
    let mut idle = node.wire();
    idle.api_versions().expect("an answer");
    let asked = Instant::now();
    assert!(node.terminate().success(), "{}", node.log_text());
    check_speed("the stop", asked.elapsed(), Duration::from_secs(10));
    assert!(idle.receive_frame().is_err(), "the idle connection is closed");
}

#[test]
fn a_long_poll_is_answered_when_the_broker_stops() {
    let mut node = Node::start(long_drain_timeout());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("quiet", &[]).expect("an answer"), 0);
    let request = fetch_request("quiet", 0, 1).with_max_wait_ms(i32::MAX).with_min_bytes(1);
    wire.send_frame(&encode(&request, 11, 7)).expect("sent");
    wait_until("it waits", PATIENCE, || {
        let (_, page) = http::get(node.admin_port(), "/metrics").expect("a page");
        page.contains("tidelog_inflight_requests{listener=\"PLAINTEXT\"} 1")
    });
    let asked = Instant::now();
    assert!(node.terminate().success(), "{}", node.log_text());
    check_speed("the stop", asked.elapsed(), Duration::from_secs(4));
    let answer = wire.receive_frame().expect("an answer");
    assert_eq!(answer[..4], 7_i32.to_be_bytes());
}

#[test]
fn a_node_that_logs_little_serves_until_it_is_told_to_stop() {
    let options = Options::default();
    for options in [options.clone().set("logging.level", "warn"), options.env(LEVEL, "warn")] {
        let mut node = Node::start(options);
        assert_eq!(node.wire().create_topic("quiet", &[]).expect("an answer"), 0);
        assert_eq!(node.exit_status(), None, "nobody told it to stop");
        assert!(node.terminate().success(), "{}", node.log_text());
        assert!(!node.log_text().contains("INFO"), "{}", node.log_text());
    }
}

#[test]
fn a_second_signal_cuts_a_long_stop_short_unless_it_comes_with_the_first() {
    let mut node = Node::start(long_drain_timeout());
    let mut wire = node.wire();
    assert_eq!(wire.create_topic("large", &[]).expect("an answer"), 0);
    for _ in 0..20 {
        let batch = Batch::new(vec![vec![b'v'; 1_000_000]]).encode().freeze();
        assert_eq!(wire.produce("large", batch).expect("an answer").0, 0);
    }
    // Its client does not take the answer, so the stop waits for it.
    let request = fetch_request("large", 0, i32::MAX).with_max_bytes(i32::MAX);
    wire.send_frame(&encode(&request, 11, 7)).expect("sent");
    wait_until("it is answered", PATIENCE, || {
        let (_, page) = http::get(node.admin_port(), "/metrics").expect("a page");
        page.contains("tidelog_inflight_requests{listener=\"PLAINTEXT\"} 1")
    });
    let asked = Instant::now();
    wait_until("it is cut short", PATIENCE, || {
        node.signal(Signal::TERM);
        node.exit_status().is_some()
    });
    assert!(asked.elapsed() >= Duration::from_secs(1), "after {:?}", asked.elapsed());
    assert_eq!(node.wait_for_exit(PATIENCE).code(), Some(1));
    assert!(node.log_text().contains("SIGTERM again"), "{}", node.log_text());
}

#[test]
fn a_start_that_fails_says_so_in_the_format_that_was_asked_for() {
    let taken = Node::start(Options::default());
    let listeners = format!("PLAINTEXT://{}", taken.bootstrap());
    for (key, value) in [("num.partition", "3"), ("listeners", &listeners)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = Options::default().set("logging.format", "json").set(key, value);
        let mut node = Node::at(dir.path().join("data"), options.expect_log(key));
        node.spawn();
        assert!(!node.wait_for_exit(PATIENCE).success(), "{key}");
        let said = node.log();
        let [line] = &said[..] else { panic!("one line: {said:?}") };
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
    assert_eq!(wire.create_topic("kept", &[("segment.bytes", "100000")]).expect("an answer"), 0);
    assert_eq!(wire.create_topic("kept", &[]).expect("an answer"), 36, "exists");
    let before = wire.describe().expect("an answer");
    node.kill();
    node.restart();
    let after = node.wire().describe().expect("an answer");
    assert_eq!(before, after);
}

#[test]
fn topics_created_and_deleted_stay_so_through_kills() {
    const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
    for options in [Options::default(), Options::default().held()] {
        let mut node = Node::start(options.expect_torn_tails());
        for round in 0..5 {
            let mut wire = node.wire();
            for number in 0..10 {
                let name = format!("topic-{round}-{number}");
                assert_eq!(wire.create_topic(&name, &[]).expect("an answer"), 0, "{name}");
            }
            for number in 0..5 {
                let name = format!("topic-{round}-{number}");
                assert_eq!(wire.delete_topic(&name).expect("an answer"), 0, "{name}");
            }
            // The answer was heard: no later moment is owed anything.
            node.kill();
            node.restart();
        }
        let mut wire = node.wire();
        for (round, number) in (0..5).flat_map(|round| (0..10).map(move |number| (round, number))) {
            let name = format!("topic-{round}-{number}");
            let expected = if number < 5 { UNKNOWN_TOPIC_OR_PARTITION } else { 0 };
            let (code, _) = wire.list_offset(&name, -1).expect("an answer");
            assert_eq!(code, expected, "{name}");
        }
    }
}

#[test]
fn every_start_is_a_new_leader_epoch() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    assert_eq!(node.wire().create_topic("epochs", &[]).expect("an answer"), 0);
    let mut epochs = Vec::new();
    for start in 0..4 {
        epochs.push(node.wire().leader_epoch("epochs").expect("an answer"));
        if start % 2 == 0 {
            node.kill()
        } else {
            assert!(node.terminate().success())
        }
        node.restart();
    }
    assert!(epochs.is_sorted_by(|earlier, later| earlier < later), "{epochs:?}");
}
