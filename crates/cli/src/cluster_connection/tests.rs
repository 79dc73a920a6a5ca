//! Tests of bootstrapping, leader lookup and broker checks against scripted brokers.

use std::{slice, sync::Arc, time::Instant};

use kafka_protocol::messages::{ApiKey, BrokerId};
use tidelog_client::request_builders::METADATA_VERSION;
use tokio::net::TcpListener;

use super::*;
use crate::scripted_broker::{ScriptedBroker, bind, encoded, metadata, reserve};

async fn connect_to(ports: &[u16], timeout: Duration) -> Cluster {
    let bootstrap_servers = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    connect(&BrokerArgs { bootstrap_servers, command_config: None, timeout })
        .await
        .expect("a broker")
}

/// A test case: each partition's leader, the partitions used, and the expected result.
type Case<'a> = (&'a [i32], &'a [i32], Result<&'a [i32], &'a str>);

#[tokio::test]
async fn only_the_partitions_that_are_used_need_a_leader() {
    let topic = "t".to_owned();
    let cases: [Case<'_>; 5] = [
        (&[1, -1, 2], &[0], Ok(&[0])),
        (&[1, -1, 2, 1], &[0, 1, 2, 3], Ok(&[0, 3])),
        (&[1, -1, 2], &[1], Err("partition 1 of topic t has no leader")),
        (&[-1, -1, 1], &[0, 1], Err("partitions 0, 1 of topic t have no leader")),
        (&[1, -1, 2], &[1, 2], Err("broker 2 should be at ")),
    ];
    let (_reserved, closed_port) = reserve(0);
    for (leaders, wanted, expected) in cases {
        let (listener, port) = bind().await;
        let metadata_bytes = encoded(&metadata(&[port, closed_port], leaders), METADATA_VERSION);
        let script = move |key| metadata_bytes.clone().filter(|_| key == ApiKey::Metadata);
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let mut cluster = connect_to(&[port], Duration::from_secs(1)).await;
        cluster.find_topics(slice::from_ref(&topic)).await.expect("it is there");
        let found = cluster.reachable(&topic, wanted).await.map_err(Failure::from);
        match (&found, expected) {
            (Ok(found), Ok(expected)) => assert_eq!(found, expected),
            (Err(Failure::Message { exit: Exit::Unavailable, message, .. }), Err(expected)) => {
                assert!(message.starts_with(expected), "{message}");
            }
            _ => panic!("{leaders:?}, {wanted:?}: {found:?}"),
        }
    }
}

/// Starts a broker that advertises these ports as its cluster's brokers.
async fn start(listener: TcpListener, ports: &[u16], cluster_id: &str) -> ScriptedBroker {
    let response = metadata(ports, &[1]).with_cluster_id(Some(cluster_id.to_owned().into()));
    let response = encoded(&response, METADATA_VERSION);
    ScriptedBroker::start(
        listener,
        Arc::new(move |key| response.clone().filter(|_| key == ApiKey::Metadata)),
    )
}

#[tokio::test]
async fn a_broker_of_another_cluster_is_detected() {
    let [(a, own), (b, second), (c, taken), (d, elsewhere)] =
        [bind().await, bind().await, bind().await, bind().await];
    let ports = [own, second, taken];
    let _own = [start(a, &ports, "ours").await, start(b, &ports, "ours").await];
    let _others = [start(c, &[taken], "theirs").await, start(d, &[elsewhere], "third").await];
    let mut cluster = connect_to(&[own, second, taken], Duration::from_secs(30)).await;
    cluster.refresh(None).await.expect("an answer");
    for id in [1, 2] {
        cluster.check(BrokerId(id)).await.expect("it belongs here");
    }
    let expected = format!(
        "broker 3 should be at 127.0.0.1:{taken}, but a broker of another cluster (theirs) is there"
    );
    for failure in [
        cluster.check(BrokerId(3)).await.expect_err("a stranger"),
        cluster.broker(BrokerId(3)).await.expect_err("nothing else is asked of it"),
    ] {
        let failure = Failure::from(failure);
        assert!(failure.to_string().contains(&expected), "{failure}");
    }
    let expected =
        format!("127.0.0.1:{elsewhere} belongs to another cluster (third) than 127.0.0.1:{own}");
    let missing = [elsewhere, taken, second].map(|port| format!("127.0.0.1:{port}"));
    assert_eq!(cluster.foreign_servers(missing).await, [expected]);
}

#[tokio::test]
async fn a_refused_connection_suggests_restarting_the_node_first() {
    let (_reserved, port) = reserve(0);
    let bootstrap_servers = vec![format!("127.0.0.1:{port}")];
    let args =
        BrokerArgs { bootstrap_servers, command_config: None, timeout: Duration::from_secs(30) };
    let text = connect(&args).await.expect_err("nobody").to_string();
    let expected = format!(
        "tidelog: 127.0.0.1:{port}: nothing listens there\n  tip: if a node ran there, start it \
         again with its own settings; for a first try, `tidelog` starts a new one. "
    );
    assert!(text.starts_with(&expected), "{text}");
}

/// Models a paused process, for which the kernel still accepts connections.
#[tokio::test]
async fn a_broker_that_accepts_but_never_responds_does_not_block_the_client() {
    let (_silent, silent_port) = bind().await;
    let (listener, port) = bind().await;
    let metadata_bytes = encoded(&metadata(&[port, silent_port], &[1, 2]), METADATA_VERSION);
    let script = move |key| metadata_bytes.clone().filter(|_| key == ApiKey::Metadata);
    let _broker = ScriptedBroker::start(listener, Arc::new(script));
    let began = Instant::now();
    let mut cluster = connect_to(&[silent_port, port], Duration::from_hours(1)).await;
    assert_eq!(cluster.server, format!("127.0.0.1:{port}"));
    cluster.refresh(None).await.expect("an answer");
    cluster.check(BrokerId(1)).await.expect("it answers");
    let expected = "broker 2 accepts connections, but doesn't answer";
    let text = |failure| match Failure::from(failure) {
        Failure::Message { message, .. } => message,
        other => panic!("{other:?}"),
    };
    assert_eq!(text(cluster.check(BrokerId(2)).await.expect_err("silence")), expected);
    assert_eq!(text(cluster.broker(BrokerId(2)).await.expect_err("silence")), expected);
    assert!(began.elapsed() < Duration::from_mins(1), "{:?}", began.elapsed());
}
