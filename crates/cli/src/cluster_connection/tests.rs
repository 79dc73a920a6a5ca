//! Tests of bootstrapping and leader lookup against scripted brokers.

use std::{
    slice,
    sync::Arc,
    time::{Duration, Instant},
};

use kafka_protocol::messages::ApiKey;
use tidelog_admin::scripted_broker::{ScriptedBroker, bind, encoded, metadata, reserve};
use tidelog_client::request_builders::METADATA_VERSION;

use super::*;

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
        (&[1, -1, 2], &[1, 2], Err("node 2 should be at ")),
    ];
    let (_reserved, closed_port) = reserve(0);
    for (leaders, wanted, expected) in cases {
        let (listener, port) = bind().await;
        let metadata_bytes = encoded(&metadata(&[port, closed_port], leaders), METADATA_VERSION);
        let script = move |key| metadata_bytes.clone().filter(|_| key == ApiKey::Metadata);
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let mut cluster = connect_to(&[port], Duration::from_mins(1)).await;
        cluster.find_topics(slice::from_ref(&topic)).await.expect("it is there");
        cluster.retry.timeout = RETRY_BACKOFF; // no leader will appear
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

#[tokio::test]
async fn a_refused_connection_suggests_restarting_the_node_first() {
    let (_reserved, port) = reserve(0);
    let bootstrap_servers = vec![format!("127.0.0.1:{port}")];
    let args =
        BrokerArgs { bootstrap_servers, command_config: None, timeout: Duration::from_secs(30) };
    let text = connect(&args).await.expect_err("nobody").to_string();
    let expected = format!(
        "tidelog: 127.0.0.1:{port}: nothing listens there\n  tip: if a node ran at this address, \
         restart it with its settings. To start a new node, run `tidelog`. "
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
    let cluster = connect_to(&[silent_port, port], Duration::from_hours(1)).await;
    assert_eq!(cluster.server, format!("127.0.0.1:{port}"));
    assert!(began.elapsed() < Duration::from_mins(1), "{:?}", began.elapsed());
}
