//! Tests that nodes form one cluster, and that any node accepts any request.

use std::{collections::BTreeSet, fs, thread};

use kafka_protocol::messages::{
    ApiVersionsRequest, BrokerId, DescribeClusterRequest, FetchRequest, ProduceRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest,
};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{python, run, wait_until},
    node::{Node, Options},
    ports,
    topics::{NewTopic, wait_until_all},
    wire::{Wire, fetch_request, produce_request},
};

use crate::{
    metadata_comparison::common_image,
    partition_requests::{NOT_LEADER_OR_FOLLOWER, fetch, leaders, partition_of, produce, record},
};

fn cluster_id(cluster: &Cluster, node: usize) -> String {
    cluster[node].wire().describe().expect("a response").remove(0)
}

/// Asserts that a topic created through a node is usable through that node without a retry.
fn usable_at_once(cluster: &Cluster, node: usize, topic: &str) {
    let mut wire = cluster[node].wire();
    NewTopic::new(topic, 3, 1).create(&cluster[node]);
    let mut led = leaders(&mut wire, topic);
    let own = led.iter().position(|leader| *leader == Some(node)).expect("it leads one");
    let response = produce(&mut wire, topic, own as i32, record("first"));
    assert_eq!(response.expect("a response"), (0, 0), "{topic}-{own} through its own node");
    led.sort_unstable();
    assert_eq!(led, [Some(1), Some(2), Some(3)], "each node has a partition");
}

fn the_wrong_node_names_the_leader(cluster: &Cluster) {
    const TOPIC: &str = "through-1";
    let partition = partition_of(cluster, 1, TOPIC);
    let leader = (BrokerId(1), i32::from(cluster[1].port()));
    let mut wire = cluster[2].wire();

    let mut request = produce_request(TOPIC, record("lost"), -1);
    request.topic_data[0].partition_data[0].index = partition;
    let response = wire.call::<ProduceRequest>(&request, 11).expect("a response");
    let rejected = &response.responses[0].partition_responses[0];
    assert_eq!(rejected.error_code, NOT_LEADER_OR_FOLLOWER);
    let named = response.node_endpoints.iter().map(|it| (it.node_id, it.port));
    assert_eq!(rejected.current_leader.leader_id, leader.0);
    assert_eq!(named.collect::<Vec<_>>(), [leader], "a producer needn't ask for metadata");

    let mut request = fetch_request(TOPIC, 0, 1);
    request.topics[0].topic_id = wire.topic_id(TOPIC).expect("a response");
    request.topics[0].partitions[0].partition = partition;
    let response = wire.call::<FetchRequest>(&request, 16).expect("a response");
    let rejected = &response.responses[0].partitions[0];
    assert_eq!(rejected.error_code, NOT_LEADER_OR_FOLLOWER);
    assert_eq!(rejected.current_leader.leader_id, leader.0);
    let named = response.node_endpoints.iter().map(|it| (it.node_id, it.port));
    assert_eq!(named.collect::<Vec<_>>(), [leader], "nor does a consumer");
}

fn idempotent_producers_work_through(cluster: &Cluster) {
    let ids: BTreeSet<_> = cluster
        .numbers()
        .map(|node| cluster[node].wire().init_producer_id().expect("a response"))
        .collect();
    assert_eq!(ids.len(), 3, "no id is given twice: {ids:?}");
    // Run stock producers, each bootstrapped from one node, and consume through a different node.
    thread::scope(|scope| {
        for node in cluster.numbers() {
            scope.spawn(move || {
                let (topic, reader) = (format!("stock-{node}"), cluster[node % 3 + 1].bootstrap());
                let mut producer = python("scripts/produce_bulk.py");
                producer.args(["--bootstrap-server", &cluster[node].bootstrap()]);
                producer.args(["--topic", &topic, "--records", "4000"]);
                run(producer, "");
                let mut consumer = python("scripts/verify_consumption.py");
                consumer.args(["--bootstrap-server", &reader, "--topic", &topic]);
                run(consumer, "");
            });
        }
    });
}

/// Nodes are often started before their DNS names resolve.
#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn nodes_whose_names_resolve_late_form_their_cluster_by_themselves() {
    // Reconnecting is no failure here: the nodes find each other at different times.
    let options = Options::default().expect_log("not connected to another node; trying again");
    let mut cluster = Cluster::new(3, options);
    let hosts = cluster.scratch_path("hosts");
    fs::write(&hosts, "127.0.0.1 localhost\n").expect("a file of ours");
    let name = |node| format!("node{node}.tidelog.test");
    let seeds: Vec<String> = cluster
        .numbers()
        .map(|node| cluster.address(node).replace("127.0.0.1", &name(node)))
        .collect();
    for node in cluster.numbers() {
        let (clients, own) = (cluster[node].bootstrap(), &seeds[node - 1]);
        let advertised = format!("PLAINTEXT://{clients},CONTROLLER://{own}");
        cluster[node].change(|options| {
            let options = options.hosts_file(&hosts);
            options.set("cluster.seeds", &seeds.join(",")).set("advertised.listeners", &advertised)
        });
    }
    cluster.spawn();
    for node in cluster.numbers() {
        cluster[node].wait_for_log("waiting for the seeds");
        assert!(!cluster[node].is_ready(), "nobody is there yet");
    }
    let known = cluster.numbers().map(|node| format!("127.0.0.1 {}\n", name(node)));
    fs::write(&hosts, known.collect::<String>()).expect("a file of ours");
    cluster.wait_until_ready();
    cluster.wait_for_full_quorum();
    usable_at_once(&cluster, 2, "named");
}

/// At first, and again for a wiped node, the name has only the node's own address.
#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn one_seed_name_for_three_nodes_forms_one_cluster_with_three_replicas() {
    let options =
        Options::default().expect_log("has no cluster yet").expect_log("rejected a broker");
    let mut cluster = Cluster::new(3, options.expect_node_failures());
    let files = [1, 2, 3].map(|node| cluster.scratch_path(&format!("hosts{node}")));
    let resolve = |node: usize, to: &[usize]| {
        let lines =
            to.iter().map(|last| format!("127.0.1.{last} pod{last}\n127.0.1.{last} pods\n"));
        fs::write(&files[node - 1], lines.collect::<String>()).expect("a file of ours");
    };
    let port = ports::free();
    for node in cluster.numbers() {
        resolve(node, &[node]);
        let clients = format!("PLAINTEXT://{}", cluster[node].bootstrap());
        cluster[node].change(|options| {
            (options.hosts_file(&files[node - 1]).env("RESOLV_MULTI", "on"))
                .listen(&format!("CONTROLLER://pod{node}:{port}"))
                .set("advertised.listeners", &clients)
                .set("cluster.seeds", &format!("pods:{port}"))
        });
    }
    cluster.spawn();
    for node in cluster.numbers() {
        cluster[node].wait_for_log("the only seed; found 1");
        resolve(node, &[node, 1, 2, 3]);
    }
    cluster.wait_until_ready();
    cluster.wait_for_full_quorum();
    wait_until_all(&cluster, "orders", "replicated", |it| it.replicas.len() == 3);

    cluster[1].kill();
    cluster[1].wipe();
    resolve(1, &[1]);
    let waits = |node: &Node| node.log_text().matches("the only seed; found 1").count();
    let before = waits(&cluster[1]);
    cluster[1].spawn();
    wait_until("the wiped node waits", CLUSTER_TIMEOUT, || waits(&cluster[1]) > before);
    resolve(1, &[1, 2, 3]);
    cluster[1].wait_for_log("joining the cluster");
}

/// All nodes restart with new addresses, and only node 1 gets the new seed list.
#[test]
fn a_cluster_whose_addresses_have_all_changed_finds_itself() {
    let mut cluster = Cluster::start(3, Options::default().expect_node_failures());
    NewTopic::new("moved", 3, 1).create(&cluster[1]);
    let partition = partition_of(&cluster, 3, "moved");
    let response = produce(&mut cluster[3].wire(), "moved", partition, record("kept"));
    assert_eq!(response.expect("a response"), (0, 0));
    let old: Vec<String> = cluster.numbers().map(|node| cluster.address(node)).collect();
    cluster.terminate();
    cluster.numbers().for_each(|node| cluster.change_ports(node));
    for node in cluster.numbers() {
        cluster.configure_node(node);
        if node != 1 {
            cluster[node].change(|options| options.set("cluster.seeds", &old.join(",")));
        }
    }
    cluster.restart();
    let ports = cluster.numbers().map(|node| (node, cluster[node].port())).collect::<Vec<_>>();
    for node in cluster.numbers() {
        let mut wire = cluster[node].wire();
        wait_until("clients are told the new addresses", CLUSTER_TIMEOUT, || {
            crate::partition_requests::ports(&mut wire) == ports
        });
    }
    let fetched = fetch(&mut cluster[3].wire(), "moved", partition);
    assert_eq!(fetched.expect("a response"), (0, 1));
}

/// The first node can't distinguish these settings from those of a single-node cluster.
#[test]
fn nodes_that_share_a_single_voter_stop_and_say_what_to_write() {
    let seed = format!("127.0.0.1:{}", ports::free());
    let options = Options::default().set("controller.quorum.voters", &format!("1@{seed}"));
    let mut first = Node::start(options.clone().listen(&format!("CONTROLLER://{seed}")));
    let listener = format!("CONTROLLER://127.0.0.1:{}", ports::free());
    let options = options.listen(&listener);
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut second = Node::at(dir.path().join("data"), options.set("node.id", "2"));
    second.spawn();
    assert!(!second.wait_for_exit(CLUSTER_TIMEOUT).success());
    let log = second.log_text();
    assert!(log.contains("List the controller listeners of all nodes in cluster.seeds"), "{log}");
    assert!(log.contains("that node is standalone"), "{log}");
    assert!(first.terminate().success());
}

#[test]
fn a_kafka_client_at_the_controller_listener_gets_an_error_that_says_what_to_use() {
    const WHY: &str = "--bootstrap-controller is not supported. Use --bootstrap-server";
    const UNSUPPORTED_VERSION: i16 = 35;
    const UNSUPPORTED_ENDPOINT_TYPE: i16 = 115;
    let cluster = Cluster::start(3, Options::default().expect_log(WHY));
    let mut wire = Wire::connect_to(cluster.address(1).parse().expect("an address")).expect("open");
    // Like the Java client, try the newest version first.
    for (version, error_code) in [(3, UNSUPPORTED_VERSION), (0, 0)] {
        wire.send(&ApiVersionsRequest::default(), version).expect("an open connection");
        let response = wire.receive::<ApiVersionsRequest>(0).expect("a response");
        let keys: Vec<i16> = response.api_keys.iter().map(|api| api.api_key).collect();
        assert_eq!((response.error_code, keys), (error_code, vec![17, 36, 18, 60]));
    }
    assert_eq!(wire.call(&SaslHandshakeRequest::default(), 1).expect("a response").error_code, 0);
    let login = wire.call(&SaslAuthenticateRequest::default(), 0).expect("a response");
    assert!(login.error_message.is_some_and(|it| it.contains("Use --bootstrap-server")));
    let request = DescribeClusterRequest::default().with_endpoint_type(2);
    let response = wire.call(&request, 1).expect("a response");
    assert_eq!(response.error_code, UNSUPPORTED_ENDPOINT_TYPE);
    assert!(response.error_message.is_some_and(|it| it.contains("Use --bootstrap-server")));
    cluster[1].wait_for_log(WHY);
}

mod real_timeouts {
    use super::*;

    #[test]
    fn three_new_nodes_form_one_cluster_and_each_takes_every_request() {
        let cluster = Cluster::start(3, Options::default().real_timeouts());
        let ids: BTreeSet<_> = cluster.numbers().map(|node| cluster_id(&cluster, node)).collect();
        assert_eq!(ids.len(), 1, "one cluster: {ids:?}");
        for node in cluster.numbers() {
            usable_at_once(&cluster, node, &format!("through-{node}"));
        }
        assert_eq!(common_image(&cluster).topics.len(), 3);
        the_wrong_node_names_the_leader(&cluster);
        idempotent_producers_work_through(&cluster);
    }
}
