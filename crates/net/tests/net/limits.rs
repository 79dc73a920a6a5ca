//! Tests connection limits over real sockets: connection counts, creation rates and request
//! timeouts.

use std::time::{Duration, Instant};

use tidelog_net::{ListenerLimits, NetConfig};
use tokio::time::sleep;

use crate::common::{Action, NetTest, Peer, padded_request, request};

/// The number of local connections admitted beyond all limits, so that an operator can connect to
/// fix a limit that is too low.
const LOCAL_MIN: usize = 5;

/// Opens `count` connections and asserts that each is served.
async fn served(test: &NetTest, count: usize) -> Vec<Peer> {
    let mut peers = Vec::new();
    for number in 0..count {
        let mut peer = test.connect().await;
        assert!(peer.is_served().await, "connection {number} of {count}");
        peers.push(peer);
    }
    peers
}

/// Returns the default config with one setting overridden.
fn with(key: &str, value: &str) -> NetConfig {
    let mut config = NetConfig::default();
    config.set(key, value).expect("a valid value");
    config
}

/// Starts a listener with one setting of the node or of the listener overridden.
fn start_with(key: &str, value: &str) -> NetTest {
    let Some(key) = key.strip_prefix("listener.name.plaintext.") else {
        return NetTest::start(with(key, value));
    };
    let (test, mut limits) = (NetTest::start(NetConfig::default()), ListenerLimits::default());
    limits.set(key, value).expect("a valid value");
    test.limits.set_listener_limits([("PLAINTEXT".to_owned(), limits)].into());
    test
}

#[tokio::test]
async fn connections_over_a_limit_are_closed_and_counted() {
    for (key, reason) in [
        ("max.connections", "max_connections"),
        ("listener.name.plaintext.max.connections", "listener_max_connections"),
        ("max.connections.per.ip", "max_connections_per_ip"),
    ] {
        let test = start_with(key, "2");
        let mut served = served(&test, 2 + LOCAL_MIN).await;
        assert!(test.connect().await.ended().await, "{key}");
        assert_eq!(test.metric("tidelog_connections_refused_total", reason), 1.0, "{key}");
        assert_eq!(test.metric("tidelog_connections_refused_total", ""), 1.0, "{key}");
        served.pop();
        test.until("there is room", |test| test.metric("tidelog_connections", "") == 6.0).await;
        assert!(test.connect().await.is_served().await, "{key}");
    }
}

#[tokio::test]
async fn an_address_may_have_a_limit_of_its_own() {
    let overrides = "127.0.0.2:3,127.0.0.3:0,127.0.0.5:0";
    let config = NetConfig {
        connections_per_ip_max: 1,
        ..with("max.connections.per.ip.overrides", overrides)
    };
    let test = NetTest::start(config);
    let mut served = Vec::new();
    for _ in 0..LOCAL_MIN {
        served.push(test.connect_from("127.0.0.5").await);
        assert!(served.last_mut().expect("one").is_served().await, "beyond the limits");
    }
    for (ip, is_admitted) in [
        ("127.0.0.1", true),
        ("127.0.0.1", false),
        ("127.0.0.2", true),
        ("127.0.0.2", true),
        ("127.0.0.2", true),
        ("127.0.0.2", false),
        ("127.0.0.3", false),
        ("127.0.0.4", true),
    ] {
        let mut peer = test.connect_from(ip).await;
        assert_eq!(peer.is_served().await, is_admitted, "{ip}");
        served.push(peer);
    }
    assert_eq!(test.metric("tidelog_connections_refused_total", "max_connections_per_ip"), 3.0);
}

#[tokio::test]
async fn limits_can_be_changed_while_connections_are_open() {
    for key in ["max.connections", "max.connections.per.ip"] {
        let test = NetTest::start(with(key, "1"));
        let mut first = served(&test, 1 + LOCAL_MIN).await;
        assert!(test.connect().await.ended().await, "{key}");
        test.limits.reconfigure(&with(key, "9"));
        let mut others = served(&test, 3).await;
        test.limits.reconfigure(&with(key, "1"));
        assert!(first[0].is_served().await && others[2].is_served().await, "who is in stays");
        assert!(test.connect().await.ended().await, "{key}");
    }
    let key = "max.connection.creation.rate";
    let test = NetTest::start(with(key, "1"));
    test.limits.reconfigure(&with(key, "1000000"));
    for _ in 0..20 {
        assert!(test.connect().await.is_served().await);
    }
    assert!(test.metric("tidelog_accept_throttled_seconds_total", "") < 2.0);
}

#[tokio::test]
async fn an_address_over_its_creation_rate_is_delayed_and_then_refused() {
    let test = NetTest::start(NetConfig::default());
    test.service.ip_rates.lock().unwrap().insert([127, 0, 0, 2].into(), 2);
    let start = Instant::now();
    let mut peers = Vec::new();
    for _ in 0..6 {
        peers.push(test.connect_from("127.0.0.2").await);
    }
    assert!(peers[5].ended().await);
    assert_eq!(test.metric("tidelog_connections_refused_total", "connection_creation_rate"), 1.0);
    served(&test, 10).await;
    assert!(peers[3].is_served().await);
    assert!(start.elapsed() >= Duration::from_millis(500), "{:?}", start.elapsed());
}

#[tokio::test]
async fn connections_over_the_creation_rate_are_delayed_and_served() {
    for key in
        ["max.connection.creation.rate", "listener.name.plaintext.max.connection.creation.rate"]
    {
        let test = start_with(key, "2");
        let start = Instant::now();
        let mut peers = Vec::new();
        for _ in 0..5 {
            peers.push(test.connect().await);
        }
        for peer in &mut peers {
            assert!(peer.is_served().await, "{key}");
        }
        // Three are accepted at once. The others wait half a second each, far longer than a stall.
        assert!(start.elapsed() >= Duration::from_millis(400), "{key}: {:?}", start.elapsed());
        let waited = test.metric("tidelog_accept_throttled_seconds_total", "");
        assert!((0.3..2.0).contains(&waited), "{key}: {waited} s");
        assert_eq!(test.metric("tidelog_connections_refused_total", ""), 0.0, "{key}");
    }
}

#[tokio::test]
async fn a_request_that_trickles_in_times_out() {
    let test = NetTest::start(with("connection.request.timeout.ms", "300"));
    let mut peer = test.connect().await;
    assert!(peer.is_served().await);
    let (start, frame) = (Instant::now(), padded_request(1, Action::Respond(0), 1000));
    for byte in frame.chunks(1) {
        if tokio::io::AsyncWriteExt::write_all(&mut peer.0, byte).await.is_err() {
            break;
        }
        sleep(Duration::from_millis(10)).await;
    }
    assert!(start.elapsed() >= Duration::from_millis(300));
    assert_eq!(test.metric("tidelog_connections_closed_total", "slow_sender"), 1.0);
    assert_eq!((test.service.seen(), test.limits.request_bytes()), (vec![7], 0));
}

#[tokio::test]
async fn the_request_timeout_restarts_for_each_request() {
    let test = NetTest::start(with("connection.request.timeout.ms", "1800"));
    let mut peer = test.connect().await;
    // Each write ends one request and starts the next, so some request is incomplete for longer
    // than the timeout.
    let frames: Vec<u8> = (0..12).flat_map(|id| request(id, Action::Respond(0))).collect();
    let (start, rest) = frames.split_at(10);
    peer.send(start).await;
    for piece in rest.chunks(request(0, Action::Respond(0)).len()) {
        sleep(Duration::from_millis(200)).await;
        peer.send(piece).await;
    }
    assert_eq!(peer.receive_ids(12).await, (0..12).collect::<Vec<_>>());
}

#[tokio::test]
async fn under_memory_pressure_a_trickling_sender_is_evicted_for_a_fast_one() {
    let config = NetConfig {
        request_bytes_max: 1 << 20,
        queued_bytes_max: 1 << 20,
        request_stall_ms: 200,
        ..NetConfig::default()
    };
    let test = NetTest::start(config);
    let large = padded_request(1, Action::Respond(0), (1 << 20) - 100);
    // The first connection uses up the memory limit, and the second is allowed to exceed it.
    let mut trickling = [test.connect().await, test.connect().await];
    for (peer, received) in trickling.iter_mut().zip([900_000.0, 1_800_000.0]) {
        peer.send(&large[..900_000]).await;
        let name = "tidelog_network_received_bytes_total";
        test.until("it is read", |test| test.metric(name, "") == received).await;
    }
    let mut sending = test.connect().await;
    let whole = large.clone();
    let sent = tokio::spawn(async move {
        sending.send(&whole).await;
        sending.receive_ids(1).await
    });
    for byte in large[900_000..].chunks(1).take_while(|_| !sent.is_finished()) {
        for peer in &mut trickling {
            let _ = tokio::io::AsyncWriteExt::write_all(&mut peer.0, byte).await;
        }
        sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(sent.await.expect("no panic"), [1]);
    assert!(test.metric("tidelog_connections_closed_total", "evicted") >= 1.0);
    assert_eq!(test.metric("tidelog_connections_closed_total", "slow_sender"), 0.0);
}

#[tokio::test]
async fn an_unused_connection_is_closed_early_only_for_a_new_one() {
    let test = NetTest::start(NetConfig { first_request_ms: 0, ..with("max.connections", "2") });
    let (mut late, mut unused) = (test.connect().await, test.connect().await);
    test.until("both are open", |test| test.metric("tidelog_connections", "") == 2.0).await;
    assert!(late.is_served().await);
    let mut new = test.connect().await;
    assert!(new.is_served().await && unused.ended().await && late.is_served().await);
    test.until_closed("no_request", 1).await;
    assert_eq!(test.limits.exceeded_connection_limit(), None);
}
