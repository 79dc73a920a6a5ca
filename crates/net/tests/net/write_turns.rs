//! Tests that large responses don't delay the requests of other connections.

use tidelog_net::{NetConfig, Phase};

use crate::common::{Action, NetTest, request};

#[tokio::test]
async fn ready_requests_are_handled_before_large_responses_are_written() {
    const CLIENTS: usize = 16;
    let test = NetTest::start(NetConfig::default());
    let mut peers = Vec::new();
    for _ in 0..CLIENTS {
        let mut peer = test.connect().await;
        peer.send(&[request(1, Action::Wait), request(2, Action::Respond(70_000))].concat()).await;
        peers.push(peer);
    }
    test.until("all wait", |test| test.service.seen().len() == CLIENTS).await;
    test.service.gate.open();
    for peer in &mut peers {
        assert_eq!(peer.receive_ids(2).await, [1, 2]);
    }
    let phases = test.service.phases();
    let last_writes = phases.iter().rev().take_while(|phase| **phase == Phase::Write);
    assert_eq!(last_writes.count(), CLIENTS, "{phases:?}");
}
