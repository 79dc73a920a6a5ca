//! Tests that what stops clients, or leaves a cluster open, shows in `status` and in the metrics.

use std::time::Duration;

use kafka_protocol::messages::{JoinGroupRequest, join_group_request::JoinGroupRequestProtocol};
use tempfile::NamedTempFile;
use tidelog_security::tls::CertificateAuthority;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    groups::{await_coordinator, group_id, join_alone},
    node::{NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    ports,
    status::{run_line, wait_for_finding, wait_for_findings, wait_until_fixed},
    topics::NewTopic,
    wire::{Wire, produce_request},
};

const GROUP_MAX_SIZE_REACHED: i16 = 81;

fn flags(node: &Node) -> String {
    format!("-b {}", node.bootstrap())
}

/// Waits until the metrics and `tidelog status` have this problem, and returns its text.
fn wait_for_problem(node: &Node, kind: &str) -> String {
    let series = format!("tidelog_node_problem{{kind=\"{kind}\"}}");
    wait_until(kind, NODE_TIMEOUT, || node.metric(&series).expect("a metric") == 1.0);
    wait_for_finding(&flags(node), kind).text
}

fn set(node: &Node, key: &str, value: &str) {
    assert_eq!(alter(&mut node.wire(), ConfigResource::EveryNode, key, Some(value)), 0);
}

#[test]
fn each_limit_that_rejects_work_is_named() {
    let options = Options::default().set("group.max.size", "1").set("cluster.partitions.max", "2");
    let options = options.set("group.initial.rebalance.delay.ms", "0");
    let node = Node::start(options.expect_log("connections are being refused"));
    let gauge = |name, key| node.metric(&format!("tidelog_limit_{name}{{setting=\"{key}\"}}"));
    let check = |key, reach: &dyn Fn()| {
        assert_eq!(gauge("rejecting", key).unwrap(), 0.0, "{key}");
        reach();
        assert_eq!(gauge("rejecting", key).unwrap(), 1.0, "{key}");
        wait_for_findings(&flags(&node), |all| {
            all.iter().any(|it| it.kind == "limit_reached" && it.text.contains(key))
        });
    };
    NewTopic::new("a", 1, 1).create(&node);
    assert_eq!(gauge("usage_ratio", "cluster.partitions.max").unwrap(), 0.5);
    check("cluster.partitions.max", &|| NewTopic::new("b", 1, 1).create(&node));
    set(&node, "cluster.partitions.max", "3");
    wait_until_fixed(&flags(&node), "limit_reached");
    check("broker.replicas.max", &|| set(&node, "broker.replicas.max", "2"));
    check("group.max.size", &|| {
        await_coordinator(&mut node.wire(), "a");
        join_alone(&mut node.wire(), "full", "a");
        let join = JoinGroupRequest::default()
            .with_group_id(group_id("full"))
            .with_session_timeout_ms(30_000)
            .with_protocol_type("consumer".into())
            .with_protocols(vec![JoinGroupRequestProtocol::default().with_name("range".into())]);
        assert_eq!(node.wire().call(&join, 3).unwrap().error_code, GROUP_MAX_SIZE_REACHED);
    });
    check("max.connections.per.ip", &|| {
        set(&node, "max.connections.per.ip", "10");
        let served = |mut wire: Wire| wire.api_versions().ok().map(|_| wire);
        let connections = (0..20).map_while(|_| served(Wire::connect(node.port()).ok()?));
        assert!(Vec::from_iter(connections).len() < 20);
    });
}

#[test]
fn missing_token_keys_and_an_expired_certificate_are_problems() {
    let authority = CertificateAuthority::generate("CA").unwrap();
    let issued = authority.issue("node", &["127.0.0.1"], Duration::from_secs(6)).unwrap();
    let keys = format!("http://127.0.0.1:{}/keys", ports::free());
    let node = Node::start(
        Options::default()
            .listen(&format!("SASL_SSL://127.0.0.1:{}", ports::free()))
            .set("sasl.enabled.mechanisms", "OAUTHBEARER")
            .set("sasl.oauthbearer.jwks.endpoint.url", &keys)
            .set("sasl.oauthbearer.expected.audience", "kafka")
            .set("sasl.oauthbearer.expected.issuer", "provider")
            .set("ssl.keystore.certificate.chain", &issued.certificate_pem)
            .env("KAFKA_SSL_KEYSTORE_KEY", issued.key_pem.expose())
            .expect_log("token keys"),
    );
    assert!(wait_for_problem(&node, "no_token_keys").contains(&keys));
    let text = wait_for_problem(&node, "certificate_expired");
    assert_eq!(text, "node 1: a certificate of SASL_SSL has expired");
}

#[test]
fn a_node_without_the_authorizer_is_a_problem() {
    let mut cluster = Cluster::new(2, Options::default().expect_node_failures());
    cluster[1].change(|options| {
        let options = options.set("authorizer.class.name", STANDARD_AUTHORIZER);
        options
            .set("allow.everyone.if.no.acl.found", "true")
            .set("cluster.plaintext.allowed", "true")
    });
    cluster.restart();
    assert!(wait_for_finding(&flags(&cluster[1]), "authorizer_missing").text.contains("node 2,"));
    assert_eq!(
        [1, 2].map(|it| cluster[it].metric("tidelog_authorizer_enabled").unwrap()),
        [1., 0.]
    );
}

#[test]
fn a_node_without_the_authorizer_never_serves_a_cluster_that_has_acls() {
    let open = Options::default().expect_node_failures().expect_log("the cluster has ACLs");
    let closed = |options: Options| {
        let options = options.set("authorizer.class.name", STANDARD_AUTHORIZER);
        options.set("super.users", "User:ANONYMOUS")
    };
    let mut cluster = Cluster::start(2, closed(open.clone()));
    let add = format!("tidelog acl add -u shop --producer -t orders {}", flags(&cluster[1]));
    assert_eq!(run_line(&add).0, 0);
    let new = cluster.add(open);
    // The first start fetches the ACLs, and the second finds them on its disk.
    for start in 1..=2 {
        cluster[new].spawn();
        assert_eq!(cluster[new].wait_for_exit(CLUSTER_TIMEOUT).code(), Some(1));
        let log = cluster[new].log_text();
        assert_eq!(log.matches("authorizer.class.name is not set").count(), start, "{log}");
    }
    cluster[new].change(closed);
    cluster[new].restart();
}

#[test]
fn a_cluster_is_not_healthy_until_all_seeds_have_joined() {
    // The limit keeps the second seed out once the cluster is founded.
    let options = Options::default().set("cluster.nodes.max", "1").expect_node_failures();
    let mut cluster = Cluster::new(2, options.expect_log("cluster.nodes.max"));
    cluster[1].spawn();
    cluster[1].wait_for_log("waiting for");
    assert_eq!(cluster[1].metric("tidelog_node_serving").unwrap(), 0.0);
    cluster[2].spawn();
    cluster[1].wait_until_ready();
    assert_eq!(cluster[1].metric("tidelog_node_serving").unwrap(), 1.0);
    cluster[2].wait_for_exit(CLUSTER_TIMEOUT);
    assert!(wait_for_problem(&cluster[1], "cluster_forming").contains("1 of 2 seeds"));
    set(&cluster[1], "cluster.nodes.max", "2");
    cluster[2].restart();
    wait_until_fixed(&flags(&cluster[1]), "cluster_forming");
    assert_eq!(cluster[1].metric("tidelog_nodes_registered").unwrap(), 2.0);
}

#[test]
fn the_first_leader_of_a_partition_is_no_election() {
    let mut node = Node::start(Options::default());
    NewTopic::new("orders", 3, 1).create(&node);
    assert_eq!(node.metric("tidelog_partition_elections_total").unwrap(), 0.0);
    assert!(node.terminate().success());
    node.restart();
    assert_eq!(node.metric("tidelog_partition_elections_total").unwrap(), 3.0);
}

#[test]
fn a_standalone_node_reports_a_hung_wal() {
    let disk = NamedTempFile::new().unwrap();
    let options = Options::default().power_loss().set("raft.sync.timeout.ms", "500");
    let options = options.env("TIDELOG_TEST_HANGS_WHILE_LOCKED", disk.path().to_str().unwrap());
    let node = Node::start(options.expect_log("the disk hangs"));
    NewTopic::new("orders", 1, 1).create(&node);
    disk.as_file().lock().unwrap();
    let (mut wire, batch) = (node.wire(), Batch::new(vec![vec![7]]).encode().freeze());
    wire.send(&produce_request("orders", batch, -1), 9).unwrap();
    assert!(wait_for_problem(&node, "disk_hangs").contains("write-ahead log"));
    assert!(!node.is_ready());
    disk.as_file().unlock().unwrap();
    wait_until("the node is ready again", NODE_TIMEOUT, || node.is_ready());
}
