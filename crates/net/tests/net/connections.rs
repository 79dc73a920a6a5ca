//! Connections over real sockets: order, back-pressure, limits, deadlines, drain.

use std::{
    collections::BTreeMap,
    io::Write as _,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use tidelog_net::{Drained, NetConfig, Phase};
use tidelog_types::FileBytes;
use tokio::io::AsyncReadExt as _;

use crate::common::{Action, NetTest, padded_request, request, with_timeout};

#[tokio::test]
async fn responses_are_sent_in_request_order() {
    let test = NetTest::start(NetConfig::default());
    let mut peer = test.connect().await;
    let actions = [
        Action::AtGate,
        Action::Respond(10),
        Action::Nothing,
        Action::After(5),
        Action::Respond(0),
    ];
    let ids = 0..200;
    let frames: Vec<u8> =
        ids.clone().flat_map(|id| request(id, actions[id as usize % actions.len()])).collect();
    peer.send(&frames).await;
    // Requests are pipelined: all are handled while the first response is still pending.
    test.until("all requests handled", |test| test.service.seen().len() == 200).await;
    test.service.gate.open();
    let answered: Vec<i32> = ids.clone().filter(|id| id % 5 != 2).collect();
    assert_eq!(peer.receive_ids(answered.len()).await, answered);
    assert_eq!(test.service.seen(), ids.collect::<Vec<_>>());
}

#[tokio::test]
async fn requests_of_any_size_are_reassembled_from_arbitrary_splits() {
    let test = NetTest::start(NetConfig::default());
    let sizes = [0, 1, 300, 70_000, 11_000, 3_000_000, 64 * 1024, 262_144, 5];
    let frames: Vec<Vec<u8>> = sizes
        .iter()
        .enumerate()
        .map(|(id, size)| padded_request(id as i32, Action::Respond(*size as u32), *size))
        .collect();
    let stream = frames.concat();
    for step in [stream.len(), 1_000_003, 65_537, 4_099] {
        let mut peer = test.connect().await;
        let (mut reader, mut writer) = peer.0.into_split();
        let stream = stream.clone();
        let sending = tokio::spawn(async move {
            for piece in stream.chunks(step) {
                tokio::io::AsyncWriteExt::write_all(&mut writer, piece).await.expect("open");
                tokio::task::yield_now().await;
            }
            writer
        });
        for (id, size) in sizes.iter().enumerate() {
            let length = tokio::io::AsyncReadExt::read_u32(&mut reader).await.expect("a reply");
            let mut body = vec![0; length as usize];
            tokio::io::AsyncReadExt::read_exact(&mut reader, &mut body).await.expect("a reply");
            assert_eq!(body[..4], (id as i32).to_be_bytes());
            assert!(body.len() >= *size);
        }
        let writer = sending.await.expect("no panic");
        peer = crate::common::Peer(reader.reunite(writer).expect("halves of one socket"));
        drop(peer);
    }
    let bytes = frames.iter().map(|frame| frame.len() - 4).sum::<usize>();
    assert_eq!(test.service.frame_bytes.load(Ordering::SeqCst), 4 * bytes);
    test.until("all closed", |test| test.metric("tidelog_connections", "") == 0.0).await;
    assert_eq!(test.limits.request_bytes(), 0);
}

/// Writes 5 MB of position-dependent bytes to a file, then truncates the file to `file_len`.
/// Returns the file range and its expected content, both without the first and last 100 bytes.
fn file_bytes(file_len: u64) -> (FileBytes, Vec<u8>) {
    let content: Vec<u8> = (0..5_000_000_u32).map(|n| (n / 251) as u8).collect();
    let mut file = tempfile::tempfile().expect("a directory for temporary files");
    file.write_all(&content).expect("room for it");
    file.set_len(file_len).expect("a file that may be shortened");
    let len = content.len() - 200;
    (
        FileBytes { file: Arc::new(file.into()), position: 100, len },
        content[100..100 + len].to_vec(),
    )
}

#[tokio::test]
async fn file_chunks_are_sent_in_order_with_in_memory_chunks() {
    let test = NetTest::start(NetConfig::default());
    let (file, content) = file_bytes(5_000_000);
    *test.service.file.lock().unwrap() = Some(file);
    let mut peer = test.connect().await;
    let actions =
        [Action::Respond(3), Action::File, Action::File, Action::Respond(70_000), Action::File];
    peer.send(
        &(0..).zip(actions).flat_map(|(id, action)| request(id, action)).collect::<Vec<u8>>(),
    )
    .await;
    for (id, action) in (0_i32..).zip(actions) {
        let body = peer.receive_body().await;
        assert_eq!(body[..4], id.to_be_bytes());
        if let Action::File = action {
            let start = body.len() - content.len();
            assert_eq!(body[start - 2..start], *b"ab");
            assert!(body[start..] == content);
        }
    }
}

#[tokio::test]
async fn a_truncated_file_closes_the_connection() {
    let test = NetTest::start(NetConfig::default());
    let (file, _) = file_bytes(1_000_000);
    *test.service.file.lock().unwrap() = Some(file);
    let mut peer = test.connect().await;
    peer.send(&[request(1, Action::File), request(2, Action::Respond(0))].concat()).await;
    let mut received = Vec::new();
    with_timeout(peer.0.read_to_end(&mut received)).await.expect("an end, not a wrong answer");
    assert!(received.len() < 1_000_100, "nothing takes the place of what is missing");
}

#[tokio::test]
async fn requests_over_the_in_flight_limit_are_not_read_until_responses_are_sent() {
    let config = NetConfig { requests_in_flight_max: 4, ..NetConfig::default() };
    let test = NetTest::start(config);
    let mut peer = test.connect().await;
    let frames: Vec<u8> = (0..10).flat_map(|id| request(id, Action::AtGate)).collect();
    peer.send(&frames).await;
    test.until("four are handled", |test| test.service.seen().len() == 4).await;
    // A round trip on a second connection gives the first connection time to read more, if it
    // would.
    let mut other = test.connect().await;
    other.send(&request(100, Action::Respond(0))).await;
    assert_eq!(other.receive_ids(1).await, [100]);
    assert_eq!(test.service.seen(), [0, 1, 2, 3, 100]);
    assert_eq!(test.metric("tidelog_inflight_requests", ""), 4.0);
    test.service.gate.open();
    assert_eq!(peer.receive_ids(10).await, (0..10).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_disconnect_is_detected_while_reads_are_paused() {
    let test = NetTest::start(NetConfig { requests_in_flight_max: 4, ..NetConfig::default() });
    let mut peer = test.connect().await;
    let frames: Vec<u8> = (0..10).flat_map(|id| request(id, Action::AtGate)).collect();
    peer.send(&frames).await;
    test.until("four are handled", |test| test.service.seen().len() == 4).await;
    drop(peer);
    let closed = |test: &NetTest| test.metric("tidelog_connections_closed_total", "disconnected");
    test.until("it has left", |test| closed(test) == 1.0).await;
    assert_eq!(test.service.seen(), [0, 1, 2, 3]);
    assert_eq!(test.limits.request_bytes(), 0);
}

#[tokio::test]
async fn a_slow_reader_is_closed_when_response_memory_runs_out() {
    let config = NetConfig { reply_bytes_max: 0, request_stall_ms: 100, ..NetConfig::default() };
    let test = NetTest::start(config);
    let buffered = |test: &NetTest| test.metric("tidelog_inflight_response_bytes", "");
    let closed = |test: &NetTest| test.metric("tidelog_connections_closed_total", "slow_reader");
    let [mut small, mut large] = [test.connect().await, test.connect().await];
    // The response is about 2 MB larger than the kernel's socket buffers.
    small.send(&request(1, Action::Respond(6_000_000))).await;
    let is_partly_buffered = |test: &NetTest| buffered(test) > 0.0 && buffered(test) < 3_000_000.0;
    test.until("what no buffer takes waits for its client", is_partly_buffered).await;
    assert_eq!(small.receive_ids(1).await, [1]);
    large.send(&request(2, Action::Respond(20_000_000))).await;
    test.until("the slow reader is closed", |test| closed(test) == 1.0).await;
    assert_eq!(buffered(&test), 0.0);
}

#[tokio::test]
async fn a_waiting_request_blocks_later_requests_on_its_connection() {
    let test = NetTest::start(NetConfig::default());
    let mut peer = test.connect().await;
    let actions = [Action::Respond(1), Action::Wait, Action::Respond(1)];
    let frames: Vec<u8> = (0..).zip(actions).flat_map(|(id, action)| request(id, action)).collect();
    peer.send(&frames).await;
    assert_eq!(peer.receive_ids(1).await, [0]);
    assert_eq!(test.service.seen(), [0, 1]);
    test.service.gate.open();
    assert_eq!(peer.receive_ids(2).await, [1, 2]);
}

#[tokio::test]
async fn the_time_of_each_request_phase_is_reported() {
    const MS: u32 = 1500;
    let test = NetTest::start(NetConfig::default());
    let (mut peer, mut clock) = (test.connect().await, test.connect().await);
    // The second response is queued behind the first.
    peer.send(&[request(1, Action::After(MS)), request(2, Action::Respond(10))].concat()).await;
    assert_eq!(peer.receive_ids(2).await, [1, 2]);
    // The fourth request is queued behind the third.
    peer.send(&[request(3, Action::Wait), request(4, Action::Respond(0))].concat()).await;
    test.until("the third is handled", |test| test.service.seen().len() == 3).await;
    clock.send(&request(5, Action::After(MS))).await;
    assert_eq!(clock.receive_ids(1).await, [5]);
    test.service.gate.open();
    assert_eq!(peer.receive_ids(2).await, [3, 4]);
    use Phase::{Handle, Queue, Wait, Write};
    let all = BTreeMap::from([(Queue, 5), (Handle, 5), (Wait, 3), (Write, 5)]);
    test.until("all is told", |test| test.service.spent(Duration::ZERO) == all).await;
    let long = test.service.spent(Duration::from_millis(u64::from(MS) * 2 / 3));
    assert_eq!(long, BTreeMap::from([(Queue, 1), (Wait, 3), (Write, 1)]));
}

#[tokio::test]
async fn a_pending_response_completes_at_its_deadline() {
    let test = NetTest::start(NetConfig::default());
    let mut peer = test.connect().await;
    let start = std::time::Instant::now();
    peer.send(&[request(1, Action::After(30)), request(2, Action::After(10))].concat()).await;
    assert_eq!(peer.receive_ids(2).await, [1, 2]);
    assert!(start.elapsed() >= Duration::from_millis(25), "not before its deadline");
}

#[tokio::test]
async fn earlier_responses_are_sent_before_a_connection_is_closed() {
    let test = NetTest::start(NetConfig::default());
    let cases = [
        ("unsupported", request(2, Action::Close)),
        ("oversized", 104_857_601_u32.to_be_bytes().into()),
        ("malformed", (-1_i32).to_be_bytes().into()),
        ("malformed", 3_u32.to_be_bytes().into()),
    ];
    for (reason, end) in cases {
        let before = test.metric("tidelog_connections_closed_total", reason);
        let mut peer = test.connect().await;
        peer.send(&[request(1, Action::After(20)), end, request(3, Action::Respond(0))].concat())
            .await;
        assert_eq!(peer.receive_ids(1).await, [1], "{reason}");
        assert!(peer.ended().await, "{reason}");
        let closed = |test: &NetTest| test.metric("tidelog_connections_closed_total", reason);
        test.until(reason, |test| closed(test) == before + 1.0).await;
    }
    assert!(!test.service.seen().contains(&3));
}

#[tokio::test]
async fn a_client_that_never_reads_is_bounded_and_closed() {
    let config =
        NetConfig { write_stall_ms: 150, output_bytes_max: 100_000, ..NetConfig::default() };
    let test = NetTest::start(config);
    let mut peer = test.connect().await;
    // The responses total 400 MB.
    let frames: Vec<u8> = (0..400).flat_map(|id| request(id, Action::Respond(1_000_000))).collect();
    peer.send(&frames).await;
    let closed = |test: &NetTest| test.metric("tidelog_connections_closed_total", "slow_reader");
    test.until("the slow reader is closed", |test| closed(test) == 1.0).await;
    let handled = test.service.seen().len();
    assert!(handled < 50, "the kernel's buffers and one reply more, not {handled} MB");
    assert_eq!(test.limits.request_bytes(), 0);
}

#[tokio::test]
async fn a_slow_reader_that_makes_progress_is_not_closed() {
    let config = NetConfig { write_stall_ms: 2000, ..NetConfig::default() };
    let test = NetTest::start(config);
    let mut peer = test.connect().await;
    let frames: Vec<u8> = (0..20).flat_map(|id| request(id, Action::Respond(500_000))).collect();
    peer.send(&frames).await;
    for id in 0..20 {
        // The sleep paces the reader, so that the total read time exceeds the write stall
        // timeout.
        tokio::time::sleep(Duration::from_millis(120)).await;
        assert_eq!(peer.receive_ids(1).await, [id]);
    }
}

#[tokio::test]
async fn silent_connections_are_closed_only_by_the_idle_timeout() {
    let config = NetConfig { idle_ms: 2000, first_request_ms: 1, ..NetConfig::default() };
    let test = NetTest::start(config);
    let mut silent = test.connect().await;
    let mut dripping = test.connect().await;
    let mut once = test.connect().await;
    let mut waiting = test.connect().await;
    once.send(&request(1, Action::Respond(0))).await;
    waiting.send(&request(2, Action::AtGate)).await;
    dripping.send(&request(3, Action::Respond(0))[..7]).await;
    assert_eq!(once.receive_ids(1).await, [1]);
    assert!(silent.ended().await);
    assert!(dripping.ended().await);
    assert!(once.ended().await);
    let closed = |reason| test.metric("tidelog_connections_closed_total", reason);
    assert_eq!((closed("no_request"), closed("idle")), (0.0, 3.0));
    // A connection that waits for a response is not idle, however long the response takes.
    test.service.gate.open();
    assert_eq!(waiting.receive_ids(1).await, [2]);
    assert!(waiting.ended().await);
}

#[tokio::test]
async fn the_longest_stalled_partial_request_is_evicted() {
    let config = NetConfig { request_stall_ms: 1500, ..two_megabytes() };
    let test = NetTest::start(config);
    let large = padded_request(1, Action::Respond(0), (1 << 20) - 100);
    let (start, end) = large.split_at(900_000);
    let [mut first, mut second] = [test.connect().await, test.connect().await];
    first.send(start).await;
    test.until("one is held", |test| test.limits.request_bytes() >= 900_000).await;
    // Stall for longer than `request_stall_ms`, so that the first request can be evicted.
    tokio::time::sleep(Duration::from_millis(1600)).await;
    second.send(start).await;
    test.until("both are held", |test| test.limits.request_bytes() >= 1_800_000).await;
    let mut third = test.connect().await;
    third.send(&large).await;
    assert!(first.ended().await);
    assert_eq!(third.receive_ids(1).await, [1]);
    second.send(end).await;
    assert_eq!(second.receive_ids(1).await, [1]);
    assert_eq!(test.metric("tidelog_connections_closed_total", "evicted"), 1.0);
    drop((second, third));
    test.until("all closed", |test| test.metric("tidelog_connections", "") == 0.0).await;
    assert_eq!(test.limits.request_bytes(), 0);
}

#[tokio::test]
async fn a_request_that_the_broker_reads_late_is_not_evicted() {
    let test = NetTest::start(NetConfig { request_stall_ms: 1, ..two_megabytes() });
    let large = padded_request(1, Action::Respond(0), (1 << 20) - 100);
    let (start, end) = large.split_at(large.len() - 1000);
    let [mut sender, mut filler, mut waiter] =
        [test.connect().await, test.connect().await, test.connect().await];
    let received = |test: &NetTest| test.metric("tidelog_network_received_bytes_total", "");
    sender.send(start).await;
    test.until("the start is read", |test| received(test) == start.len() as f64).await;
    waiter.send(&padded_request(2, Action::AtGate, (1 << 20) - 5000)).await;
    test.until("the memory is nearly full", |test| test.service.seen() == [2]).await;
    filler.send(&padded_request(3, Action::AtGate, 10_000)).await;
    test.until("the memory is full", |test| test.limits.request_bytes() >= 2 << 20).await;

    // Both arrive while the broker's only thread is blocked, and it serves the waiter first.
    waiter.send(&request(4, Action::Respond(0))).await;
    sender.send(end).await;
    std::thread::sleep(Duration::from_millis(5));
    assert!(test.connect().await.is_served().await);

    test.service.gate.open();
    assert_eq!(sender.receive_ids(1).await, [1]);
    assert_eq!(test.metric("tidelog_connections_closed_total", "evicted"), 0.0);
}

#[tokio::test]
async fn clients_that_keep_sending_are_all_served_under_memory_pressure() {
    let test = NetTest::start(NetConfig { request_stall_ms: 15_000, ..two_megabytes() });
    let mut peers = Vec::new();
    for id in 0..12 {
        let mut peer = test.connect().await;
        let frame = padded_request(id, Action::AtGate, 500_000);
        tokio::io::AsyncWriteExt::write_all(&mut peer.0, &frame[..400_000]).await.expect("open");
        peers.push((id, peer, frame));
    }
    test.until("the bound is reached", |test| test.limits.request_bytes() >= 1 << 20).await;
    let mut tasks = Vec::new();
    for (id, mut peer, frame) in peers {
        tasks.push(tokio::spawn(async move {
            let sent = tokio::io::AsyncWriteExt::write_all(&mut peer.0, &frame[400_000..]).await;
            sent.is_ok() && tokio::io::AsyncReadExt::read_u32(&mut peer.0).await.is_ok() && id >= 0
        }));
    }
    test.service.gate.open();
    for task in tasks {
        assert!(crate::common::with_timeout(task).await.expect("no panic"), "each is answered");
    }
    assert_eq!(test.metric("tidelog_connections_closed_total", "evicted"), 0.0);
    test.until("all closed", |test| test.metric("tidelog_connections", "") == 0.0).await;
    assert_eq!(test.limits.request_bytes(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn only_one_request_at_a_time_may_exceed_the_memory_limit() {
    const COST: u32 = 3 << 20;
    let test = NetTest::start(two_megabytes());
    let _awake = keep_awake();
    let [mut first, mut second] = [test.connect().await, test.connect().await];
    // The second connection's costly request is read before memory runs out, but handled
    // afterwards.
    second.send(&[request(1, Action::Wait), request(3, Action::Costly(COST))].concat()).await;
    test.until("the second waits", |test| test.service.seen() == [1]).await;
    first.send(&request(2, Action::Costly(COST))).await;
    test.until("the first goes beyond", |test| test.service.seen() == [1, 2]).await;
    let held = test.limits.request_bytes();
    assert!(held > u64::from(COST), "{held} bytes");
    test.service.gate.open();
    assert_eq!(second.receive().await.0, 1);
    let has_advanced =
        |test: &NetTest| test.limits.request_bytes() < held || test.service.seen().len() > 2;
    test.until("the second comes to its costly request", has_advanced).await;
    assert_eq!(test.service.seen(), [1, 2], "it waits for the first");
    test.service.thread_gate.open();
    assert_eq!((first.receive().await.0, second.receive().await.0), (2, 3));
    drop((first, second));
    test.until("all closed", |test| test.metric("tidelog_connections", "") == 0.0).await;
    assert_eq!(test.limits.request_bytes(), 0);
}

/// Wakes a runtime worker repeatedly until the returned sender is dropped. A handler may block the
/// worker that drives sockets and timers, and another worker takes over the driver only when it
/// parks again.
fn keep_awake() -> std::sync::mpsc::SyncSender<()> {
    let runtime = tokio::runtime::Handle::current();
    let (sender, dropped) = std::sync::mpsc::sync_channel(0);
    std::thread::spawn(move || {
        let interval = Duration::from_millis(5);
        while dropped.recv_timeout(interval) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            runtime.spawn(async {});
        }
    });
    sender
}

/// Returns a config whose request memory limit fits two maximum-size requests.
fn two_megabytes() -> NetConfig {
    NetConfig { request_bytes_max: 1 << 20, queued_bytes_max: 2 << 20, ..NetConfig::default() }
}

#[tokio::test]
async fn a_stopping_listener_completes_in_flight_requests() {
    let mut test = NetTest::start(NetConfig::default());
    let [mut idle, mut busy, mut half] =
        [test.connect().await, test.connect().await, test.connect().await];
    busy.send(&[request(1, Action::AtGate), request(2, Action::Respond(500_000))].concat()).await;
    half.send(&request(3, Action::Respond(0))[..12]).await;
    test.until("handled", |test| test.service.seen().len() == 2).await;
    test.until("connected", |test| test.metric("tidelog_connections", "") == 3.0).await;
    test.stop();
    assert!(idle.ended().await);
    assert!(half.ended().await);
    test.service.gate.open();
    assert_eq!(busy.receive_ids(2).await, [1, 2]);
    assert!(busy.ended().await);
    assert_eq!(test.stopped().await, Drained { connections: 3, aborted: 0 });
    assert!(tokio::net::TcpStream::connect(test.address).await.is_err());
}

#[tokio::test]
async fn a_stopping_listener_expires_pending_responses_early() {
    let mut test = NetTest::start(NetConfig::default());
    let mut peer = test.connect().await;
    let frames: Vec<u8> = (0..3).flat_map(|id| request(id, Action::After(1_000_000))).collect();
    peer.send(&frames).await;
    test.until("handled", |test| test.service.seen().len() == 3).await;
    test.stop();
    assert_eq!(peer.receive_ids(3).await, [0, 1, 2]);
    assert_eq!(test.stopped().await, Drained { connections: 1, aborted: 0 });
}

#[tokio::test]
async fn a_stopping_listener_aborts_connections_after_the_drain_timeout() {
    let mut test = NetTest::start(NetConfig { drain_ms: 50, ..NetConfig::default() });
    let mut peer = test.connect().await;
    peer.send(&request(1, Action::AtGate)).await;
    test.until("handled", |test| test.service.seen().len() == 1).await;
    test.stop();
    assert_eq!(test.stopped().await, Drained { connections: 1, aborted: 1 });
    assert!(peer.ended().await);
}

#[tokio::test]
async fn a_stopping_listener_does_not_reset_a_connection_with_unread_requests() {
    let mut test = NetTest::start(NetConfig::default());
    let (mut idle, mut peer) = (test.connect().await, test.connect().await);
    peer.send(&request(1, Action::AtGate)).await;
    test.until("handled", |test| test.service.seen() == [1]).await;
    test.stop();
    assert!(idle.ended().await);
    peer.send(&request(2, Action::Nothing)).await;
    test.service.gate.open();
    assert_eq!(test.stopped().await, Drained { connections: 2, aborted: 0 });
    assert!(peer.0.take_error().unwrap().is_none(), "the connection was reset");
    assert_eq!((peer.receive().await.0, test.service.seen()), (1, vec![1]));
}
