//! Tests the operator socket of a node that refuses every other client.

use std::{
    fs,
    os::unix::{fs::MetadataExt as _, net::UnixStream},
    path::PathBuf,
    process::Command,
};

use kafka_protocol::messages::MetadataRequest;
use tidelog_tests::{
    cluster::Cluster,
    external_programs::{run, tidelog},
    node::{Node, Options},
    wire::{RESPONSE_TIMEOUT, Wire},
};

const AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;

#[test]
fn an_operator_sees_all_brokers_and_is_a_super_user_on_the_controller_too() {
    let options = Options::default().set("authorizer.class.name", AUTHORIZER);
    let cluster = Cluster::start(3, options.set("cluster.plaintext.allowed", "true"));
    let follower = cluster.follower();
    let refused = cluster[follower].wire().create_topic("orders", &[]).unwrap();
    assert_eq!(refused, TOPIC_AUTHORIZATION_FAILED);
    let mut operator = connect(&cluster[follower]);
    assert_eq!(operator.create_topic("orders", &[]).unwrap(), 0);
    let metadata = operator.call(&MetadataRequest::default().with_topics(None), 12).unwrap();
    let ports: Vec<i32> = metadata.brokers.iter().map(|broker| broker.port).collect();
    assert_eq!(ports, [1, 2, 3].map(|number| i32::from(cluster[number].port())));
    assert_eq!(metadata.controller_id.0 as usize, follower);
    assert_eq!(metadata.topics[0].partitions[0].error_code, 0);
}

#[test]
fn only_a_secured_node_has_the_socket_and_a_stale_one_disturbs_nothing() {
    let mut node = Node::start(Options::default().expect_torn_tails());
    assert!(!path(&node).exists());
    assert!(node.terminate().success());
    node.change(|options| options.set("authorizer.class.name", AUTHORIZER));
    node.restart();
    node.kill();
    assert_eq!(fs::metadata(path(&node)).unwrap().mode(), 0o140_600);
    for arguments in [["wal", "verify"], ["wal", "inspect"], ["raft", "status"]] {
        let mut command = Command::new(tidelog());
        command.args(arguments).arg("--data-dir").arg(node.dir());
        assert!(!run(command, "").contains("operator.sock"));
    }
    node.restart();
    assert_eq!(connect(&node).create_topic("orders", &[]).unwrap(), 0);
    assert!(node.terminate().success());
    assert!(!path(&node).exists());
}

fn path(node: &Node) -> PathBuf {
    node.dir().join("operator.sock")
}

fn connect(node: &Node) -> Wire<UnixStream> {
    let stream = UnixStream::connect(path(node)).expect("the operator socket");
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).expect("an option of every socket");
    Wire::over(stream)
}
