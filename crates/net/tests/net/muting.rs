//! Muted connections, which a quota keeps from sending further requests.

use std::time::{Duration, Instant};

use tidelog_net::{Drained, NetConfig};

use crate::common::{Action, NetTest, padded_request, request};

/// A mute that outlasts every test.
const FOREVER: Action = Action::Mute(3_600_000);

#[tokio::test]
async fn a_mute_delays_later_requests_but_no_response() {
    let test = NetTest::start(NetConfig::default());
    let mut peer = test.connect().await;
    peer.send(
        &[request(1, Action::After(5)), request(2, FOREVER), request(3, Action::Close)].concat(),
    )
    .await;
    assert_eq!(peer.receive_ids(2).await, [1, 2]);
    assert_eq!(test.service.seen(), [1, 2]);
}

#[tokio::test]
async fn a_muted_connection_is_neither_idle_nor_slow() {
    let test =
        NetTest::start(NetConfig { idle_ms: 1500, request_ms: 1500, ..NetConfig::default() });
    let (mut peer, start) = (test.connect().await, Instant::now());
    let next = padded_request(2, Action::Respond(0), 300_000);
    peer.send(&[request(1, Action::Mute(2000)), next].concat()).await;
    assert_eq!(peer.receive_ids(2).await, [1, 2]);
    assert!(start.elapsed() >= Duration::from_millis(2000), "{:?}", start.elapsed());
    peer.send(&request(3, Action::Mute(1600))).await;
    assert_eq!(peer.receive().await.0, 3);
    assert!(peer.ended().await);
    assert!(start.elapsed() >= Duration::from_millis(5100), "idle time begins after the mute");
    test.until_closed("idle", 1).await;
}

#[tokio::test]
async fn a_client_that_leaves_while_muted_is_noticed_and_loses_no_request() {
    let test = NetTest::start(NetConfig::default());
    let (mut done, mut one_way) = (test.connect().await, test.connect().await);
    done.send(&request(1, FOREVER)).await;
    assert_eq!(done.receive().await.0, 1);
    // Longer than the interval of the check for a disconnect.
    one_way.send(&[request(2, Action::Mute(1300)), request(3, Action::Nothing)].concat()).await;
    assert_eq!(one_way.receive().await.0, 2);
    drop((done, one_way));
    test.until_closed("disconnected", 2).await;
    assert_eq!(test.service.seen(), [1, 2, 3]);
}

#[tokio::test]
async fn a_mute_does_not_delay_the_shutdown() {
    let mut test = NetTest::start(NetConfig { drain_ms: 3_600_000, ..NetConfig::default() });
    let mut peer = test.connect().await;
    peer.send(&request(1, FOREVER)).await;
    peer.receive().await;
    test.stop();
    assert_eq!(test.stopped().await, Drained { connections: 1, aborted: 0 });
}

#[tokio::test]
async fn muted_connections_leave_the_request_memory_to_others() {
    let mut config = NetConfig::default();
    config.set("queued.max.request.bytes", "1048576").unwrap();
    let test = NetTest::start(config);
    let mut muted = Vec::new();
    for _ in 0..60 {
        let mut peer = test.connect().await;
        let next = padded_request(2, Action::Nothing, 60_000);
        peer.send(&[&request(1, FOREVER), &next[..50_000]].concat()).await;
        assert_eq!(peer.receive().await.0, 1);
        peer.send(&[&next[50_000..], &request(3, Action::Nothing)].concat()).await;
        muted.push(peer);
    }
    let mut other = test.connect().await;
    other.send(&padded_request(4, Action::Respond(0), 200_000)).await;
    assert_eq!(other.receive().await.0, 4);
    test.until("the memory is free", |test| test.limits.request_bytes() == 0).await;
    let count = |id| test.service.seen().into_iter().filter(|seen| *seen == id).count();
    assert_eq!([count(2), count(3)], [55, 0], "five requests fit, and no later one is begun");
}
