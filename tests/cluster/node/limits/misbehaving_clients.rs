//! Tests clients that send incomplete requests, never read responses, or hoard connections.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    external_programs::{raise_open_files, wait_until},
    http,
    node::{NODE_TIMEOUT, Node, Options},
    wire::{Wire, encode, fetch_request, produce_request},
};

const MIB: u64 = 1024 * 1024;

#[test]
fn three_thousand_announcements_of_100_mib_cost_only_what_was_sent() {
    const CONNECTIONS: usize = 3_000;
    const ANNOUNCED: i32 = 100 * 1024 * 1024;
    const SENT: usize = 40_000;
    raise_open_files();
    let budget = 32 * MIB;
    let options = Options::default().set("queued.max.request.bytes", &budget.to_string());
    let node = Node::start(options);
    let idle = node.resident_bytes();
    let mut client = node.wire();
    assert_eq!(client.create_topic("alive", &[]).expect("a response"), 0);
    let nothing = Batch::new(vec![b"x".to_vec()]).encode().freeze();
    let mut partial_request = encode(&produce_request("alive", nothing, 1), 9, 1);
    partial_request.resize(SENT, 0);
    let mut attackers = Vec::with_capacity(CONNECTIONS);
    for number in 0..CONNECTIONS {
        // The broker may refuse or close connections beyond its limit.
        let Ok(mut attacker) = Wire::connect(node.port()) else { continue };
        let stream = attacker.stream();
        let _ = stream.write_all(&ANNOUNCED.to_be_bytes());
        let _ = stream.set_nonblocking(true);
        let _ = stream.write(&partial_request);
        attackers.push(attacker);
        if number % 500 == 0 {
            assert_served(&mut client, "alive", &node);
        }
    }
    assert_served(&mut client, "alive", &node);
    let mut new_client = node.wire();
    assert_served(&mut new_client, "alive", &node);
    let peak = node.peak_resident_bytes();
    eprintln!("{} attackers: idle {} MiB, peak {} MiB", attackers.len(), idle / MIB, peak / MIB);
    // Allows for the request budget, one task per connection, and memory that the allocator retains
    // from closed connections. The clients sent 114 MiB, and their length prefixes claimed 300 GB.
    assert!(peak < idle + budget + 64 * MIB, "peak {} MiB", peak / MIB);
    drop(attackers);
    assert_served(&mut client, "alive", &node);
}

#[test]
fn a_client_that_never_reads_neither_fills_memory_nor_blocks_others() {
    const CONNECTIONS: usize = 20;
    const BATCH_BYTES: usize = 500_000;
    let node = Node::start(Options::default());
    let mut client = node.wire();
    assert_eq!(client.create_topic("alive", &[]).expect("a response"), 0);
    for _ in 0..16 {
        let batch = Batch::new(vec![vec![b'x'; BATCH_BYTES]]).encode().freeze();
        assert_eq!(client.produce("alive", batch).expect("a response").0, 0);
    }
    let before = node.resident_bytes();
    let mut attackers: Vec<Wire> = (0..CONNECTIONS).map(|_| node.wire()).collect();
    let request = encode(&fetch_request("alive", 0, 8_000_000), 11, 1);
    let length = i32::try_from(request.len()).expect("a small request");
    let framed = [&length.to_be_bytes(), &request[..]].concat();
    let mut requests_sent = 0_u64;
    for attacker in &mut attackers {
        requests_sent += send_until_blocked(attacker.stream(), &framed);
        assert_served(&mut client, "alive", &node);
    }
    let peak = node.peak_resident_bytes();
    let wanted = requests_sent * 8 * 1_000_000 / MIB;
    eprintln!("asked for {wanted} MiB: {} MiB before, peak {} MiB", before / MIB, peak / MIB);
    assert!(wanted > 2_000, "asked for only {wanted} MiB");
    assert!(peak < before + 300 * MIB, "peak {} MiB", peak / MIB);
    assert_served(&mut client, "alive", &node);
}

#[test]
fn fetches_of_what_is_on_disk_take_no_more_than_their_bound() {
    const CONNECTIONS: usize = 10;
    let bound = 16 * MIB;
    let options = Options::default().small_bounds();
    let node = Node::start(options.set("queued.max.response.bytes", &bound.to_string()));
    let mut client = node.wire();
    assert_eq!(client.create_topic("alive", &[]).expect("a response"), 0);
    for _ in 0..100 {
        let batch = Batch::new(vec![vec![b'x'; 1_000_000]]).encode().freeze();
        assert_eq!(client.produce("alive", batch).expect("a response").0, 0);
    }
    let before = node.peak_resident_bytes();
    let request = encode(&fetch_request("alive", 0, 50_000_000), 11, 1);
    let length = i32::try_from(request.len()).expect("a small request");
    let framed = [&length.to_be_bytes(), &request[..]].concat().repeat(100);
    let attackers: Vec<Wire> = (0..CONNECTIONS)
        .map(|_| {
            let mut attacker = node.wire();
            attacker.stream().write_all(&framed).expect("sent");
            attacker
        })
        .collect();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(3) {
        // While response memory is exhausted, a fetch with no wait time returns empty, so retry.
        wait_until("others are served", NODE_TIMEOUT, || {
            !client.fetch("alive", 99, 1).expect("a response").records.is_empty()
        });
    }
    let peak = node.peak_resident_bytes();
    eprintln!("{} MiB before, peak {} MiB", before / MIB, peak / MIB);
    assert!(peak < before + bound + 32 * MIB, "peak {} MiB", peak / MIB);
    drop(attackers);
    wait_until("the disk is read again", NODE_TIMEOUT, || {
        !client.fetch("alive", 0, 1).expect("a response").records.is_empty()
    });
}

/// kafka-go reads a response only as fast as the application takes its records.
#[test]
fn a_consumer_may_pause_in_a_response_while_memory_is_free() {
    let options = Options::default().set("connection.write.stall.timeout.ms", "1");
    let node = Node::start(options.set("socket.send.buffer.bytes", "65536"));
    let mut client = node.wire();
    assert_eq!(client.create_topic("alive", &[]).expect("a response"), 0);
    for _ in 0..8 {
        let batch = Batch::new(vec![vec![b'x'; 1_000_000]]).encode().freeze();
        assert_eq!(client.produce("alive", batch).expect("a response").0, 0);
    }
    let request = encode(&fetch_request("alive", 0, 50_000_000), 11, 1);
    let length = i32::try_from(request.len()).expect("a small request");
    client.stream().write_all(&[&length.to_be_bytes(), &request[..]].concat()).expect("sent");
    let mut length = [0; 4];
    client.stream().read_exact(&mut length).expect("a response");
    std::thread::sleep(Duration::from_millis(300)); // the application works
    let mut response = vec![0; u32::from_be_bytes(length) as usize];
    client.stream().read_exact(&mut response).expect("the rest of the response");
}

#[test]
fn half_sent_http_requests_do_not_block_the_admin_port() {
    let node = Node::start(Options::default());
    let connections: Vec<TcpStream> = (0..100)
        .map(|_| {
            let mut stream = TcpStream::connect(("127.0.0.1", node.admin_port())).expect("a port");
            stream.write_all(b"GET /metrics HTTP/1.1\r\n").expect("sent");
            stream
        })
        .collect();
    let timeout = Duration::from_secs(20);
    wait_until("a page is served", timeout, || {
        http::get(node.admin_port(), "/healthz").is_ok_and(|(status, _)| status == 200)
    });
    drop(connections);
}

#[test]
fn a_node_recovers_from_running_out_of_descriptors() {
    // The node logs rejected connections, and that it can't create files until descriptors are
    // freed.
    let options = Options::default().open_files_max(128);
    let node =
        Node::start(options.expect_log("limit=\"open files\"").expect_log("too many open files"));
    let mut client = node.wire();
    assert_eq!(client.create_topic("alive", &[]).expect("a response"), 0);
    let mut connections: Vec<TcpStream> = Vec::new();
    for _ in 0..400 {
        connections.extend(TcpStream::connect(node.bootstrap()));
    }
    assert_served(&mut client, "alive", &node);
    drop(connections);
    wait_until("newcomers are served again", NODE_TIMEOUT, || {
        Wire::connect(node.port()).and_then(|mut wire| wire.api_versions()).is_ok()
    });
}

/// Asserts that a well-behaved client can produce and fetch promptly.
fn assert_served(client: &mut Wire, topic: &str, node: &Node) {
    let started = Instant::now();
    let batch = Batch::new(vec![b"still here".to_vec()]).encode().freeze();
    let served = client.produce(topic, batch).and_then(|(code, offset)| {
        assert_eq!(code, 0, "produced");
        client.fetch(topic, offset, 1)
    });
    let got = served.as_ref().is_ok_and(|fetched| !fetched.records.is_empty());
    assert!(got, "{served:?}:\n{}", node.log_text());
    check_speed("a produce and a fetch", started.elapsed(), Duration::from_secs(5));
}

/// Sends a request repeatedly until the broker stops reading. Returns the number of requests sent.
fn send_until_blocked(stream: &mut TcpStream, framed: &[u8]) -> u64 {
    const BLOCKED: Duration = Duration::from_millis(200);
    const REQUESTS_MAX: u64 = 100_000;
    stream.set_write_timeout(Some(BLOCKED)).expect("a socket");
    for sent in 0..REQUESTS_MAX {
        match stream.write_all(framed) {
            Ok(()) => {}
            // Retry after an interrupt. Any other error means the broker closed the connection or
            // stopped reading.
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(_) => return sent,
        }
    }
    REQUESTS_MAX
}
