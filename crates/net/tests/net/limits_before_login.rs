//! The limits on connections that haven't logged in: time, frame size, pipelining and number.

use tidelog_net::{ListenerSecurity, NetConfig};
use tokio::io::AsyncWriteExt as _;

use crate::common::{Action, NetTest, padded_request, request};

const LARGE: usize = 64 * 1024;

fn start(config: NetConfig) -> NetTest {
    let security = ListenerSecurity { requires_login: true, ..ListenerSecurity::default() };
    NetTest::start_secure(config, security)
}

#[tokio::test]
async fn a_large_frame_is_accepted_only_after_the_login() {
    let test = start(NetConfig::default());
    let large = padded_request(2, Action::Respond(0), LARGE);
    let mut early = test.connect().await;
    early.send(&large[..8]).await;
    assert!(early.ended().await);
    test.until_closed("oversized", 1).await;
    let mut peer = test.connect().await;
    peer.send(&[request(1, Action::LogIn), large].concat()).await;
    assert_eq!(peer.receive_ids(2).await, [1, 2]);
}

#[tokio::test]
async fn requests_are_pipelined_only_after_the_login() {
    let test = start(NetConfig::default());
    let pipelined = |first| [request(first, Action::AtGate), request(first + 1, Action::Nothing)];
    let (mut early, mut known) = (test.connect().await, test.connect().await);
    early.send(&pipelined(1).concat()).await;
    test.until("the first is handled", |test| test.service.seen() == [1]).await;
    known.send(&[request(10, Action::LogIn), pipelined(11).concat()].concat()).await;
    test.until("only those of the login", |test| test.service.seen() == [1, 10, 11, 12]).await;
    test.service.gate.open();
    test.until("the second is handled", |test| test.service.seen().last() == Some(&2)).await;
}

/// After SaslHandshake version 0, clients send tokens without a request header.
#[tokio::test]
async fn a_bare_token_of_any_length_may_lie_between_requests() {
    let test = start(NetConfig::default());
    for length in [0, 1, 20, LARGE] {
        let token = [&(length as u32).to_be_bytes()[..], &vec![0xff; length]].concat();
        let mut peer = test.connect().await;
        peer.send(
            &[request(-1, Action::BareToken), token, request(-2, Action::Respond(0))].concat(),
        )
        .await;
        assert_eq!(peer.receive_ids(3).await, [-1, length as i32, -2]);
    }
}

#[tokio::test]
async fn requests_do_not_extend_the_time_for_a_login() {
    let test = start(NetConfig { idle_ms: 1500, ..NetConfig::default() });
    let mut known = test.connect().await;
    known.send(&[request(1, Action::LogIn), request(2, Action::AtGate)].concat()).await;
    known.receive().await;
    let (mut silent, mut busy) = (test.connect().await, test.connect().await);
    let requests: Vec<u8> = (0..1000).flat_map(|id| request(id, Action::After(500))).collect();
    busy.send(&requests).await;
    assert!(silent.ended().await);
    test.until_closed("idle", 2).await;
    test.service.gate.open();
    assert_eq!(known.receive().await.0, 2);
}

#[tokio::test]
async fn a_client_that_never_falls_silent_still_has_to_log_in_in_time() {
    let test = start(NetConfig { idle_ms: 50, ..NetConfig::default() });
    let requests = request(0, Action::Nothing).repeat(100_000);
    let mut busy = test.connect().await;
    tokio::spawn(async move { while busy.0.write_all(&requests).await.is_ok() {} });
    test.until_closed("idle", 1).await;
}

#[tokio::test]
async fn a_late_login_succeeds_unless_a_new_connection_has_needed_its_place() {
    let test = start(NetConfig { login_ms: 0, pending_logins_max: 3, ..NetConfig::default() });
    let mut stale = test.connect_from("127.0.0.2").await;
    stale.send(&request(1, Action::Respond(0))).await;
    stale.receive().await;
    // The busiest address loses nothing.
    let late = [test.connect().await, test.connect().await, test.connect().await];
    assert!(stale.ended().await);
    test.until_closed("login_timeout", 1).await;
    for mut peer in late {
        peer.send(&request(1, Action::LogIn)).await;
        assert_eq!(peer.receive().await.0, 1);
    }
}

#[tokio::test]
async fn a_flood_displaces_neither_a_login_in_progress_nor_another_address() {
    let test = start(NetConfig { pending_logins_max: 10, ..NetConfig::default() });
    let mut known = test.connect().await;
    known.send(&request(1, Action::LogIn)).await;
    let mut logging_in = test.connect().await;
    logging_in.send(&request(2, Action::Respond(0))).await;
    assert_eq!((known.receive().await.0, logging_in.receive().await.0), (1, 2));
    let elsewhere = test.connect_from("127.0.0.2").await;
    let mut flood = Vec::new();
    for _ in 0..100 {
        flood.push(test.connect().await);
    }
    test.until_closed("displaced_before_login", 92).await;
    assert!(flood[91].ended().await);
    for mut survivor in [known, logging_in, elsewhere, flood.remove(92)] {
        survivor.send(&request(3, Action::LogIn)).await;
        assert_eq!(survivor.receive().await.0, 3);
    }
}

#[tokio::test]
async fn a_listener_without_a_login_has_none_of_these_limits() {
    let test =
        NetTest::start(NetConfig { pending_logins_max: 1, login_ms: 1, ..NetConfig::default() });
    for mut peer in [test.connect().await, test.connect().await] {
        peer.send(&padded_request(1, Action::After(5), LARGE)).await;
        assert_eq!(peer.receive().await.0, 1);
    }
}
