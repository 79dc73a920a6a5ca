//! Tests clusters whose nodes have one of `process.roles` each, from files like Kafka's.

use std::{
    fs,
    path::Path,
    sync::mpsc::{self, TryRecvError},
    thread,
};

use kafka_protocol::messages::{MetadataRequest, metadata_request::MetadataRequestTopic};
use serde_json::Value;
use tidelog_security::tls::CertificateAuthority;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    node::{Node, Options, STANDARD_AUTHORIZER},
    ports,
    status::{run_line, wait_for_finding, wait_until_fixed},
    wire::topic_name,
};

use crate::node_certificates::DAY;

const PLAIN: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
const VERIFY: &str = "bench verify --concurrency 3 --partitions 3 --replication-factor 3 \
                      --consumers 1 --rate 100 --round 15s --duration 15s";

#[test]
#[ignore = "slow"]
fn three_controllers_and_three_brokers_with_sasl_ssl_pass_verify_through_a_rolling_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (dir, ports) = (dir.path(), [(); 3].map(|()| ports::free()));
    let voters = [1, 2, 3].map(|id| format!("{id}@127.0.0.1:{}", ports[id - 1])).join(",");
    let shared = format!("controller.quorum.voters={voters}\n{}", secure_settings(dir));
    let mut nodes =
        [1, 2, 3, 4, 5, 6].map(|id| spawn(dir, id, ports.get(id - 1).copied(), &shared));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let servers = Vec::from_iter(nodes[3..].iter().map(Node::bootstrap)).join(",");
    let flags = format!("-b {servers} --command-config {}/client.properties", dir.display());
    wait_for_layout(&flags, "brokers 4 5 6, controllers 1* 2* 3*");

    let (more_load, is_wanted) = mpsc::sync_channel::<()>(0);
    let load_flags = flags.clone();
    let load = thread::spawn(move || {
        while is_wanted.try_recv() == Err(TryRecvError::Empty) {
            let verdict = run(VERIFY, &load_flags);
            assert!(verdict.contains("PASSED"), "{verdict}");
        }
    });
    let produced = |nodes: &[Node]| -> f64 {
        nodes[3..].iter().flat_map(|it| it.metric("tidelog_requests_total{api=\"Produce\"}")).sum()
    };
    for id in 1..=6 {
        run(&format!("cluster can-stop {id} --wait"), &flags);
        let before = produced(&nodes);
        wait_until("more records", CLUSTER_TIMEOUT, || {
            load.is_finished() || produced(&nodes) > before
        });
        assert!(nodes[id - 1].terminate().success());
        if id == 1 {
            assert!(wait_for_finding(&flags, "node_down").text.starts_with("node 1 at"));
            let (code, text) = run_line(&format!("tidelog cluster can-stop 2 {flags}"));
            assert!(code == 5 && text.contains("majority (node 1 down)"), "{text}");
            wait_until("a broker misses a voter", CLUSTER_TIMEOUT, || {
                nodes[3].metric("tidelog_raft_voters_unreachable").is_ok_and(|count| count > 0.0)
            });
        }
        nodes[id - 1].restart();
    }
    drop(more_load);
    load.join().expect("bench verify passes");
    wait_for_layout(&flags, "brokers 4 5 6, controllers 1* 2* 3*");
    assert!(nodes.iter().all(|node| !node.log_text().contains("-pw")));
}

#[test]
fn a_sole_controller_admits_brokers_that_get_the_defaults_of_three_nodes() {
    let (dir, port) = (tempfile::tempdir().unwrap(), ports::free());
    let shared = format!(
        "controller.quorum.bootstrap.servers=localhost:{port}\n\
         listener.security.protocol.map=CONTROLLER:PLAINTEXT,BROKER:PLAINTEXT"
    );
    let mut nodes =
        [1, 2, 3, 4].map(|id| spawn(dir.path(), id, (id == 4).then_some(port), &shared));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let flags = format!("-b {}", nodes[0].bootstrap());
    run("topic create orders", &flags);
    nodes[0].wait_for_log("2 (1 for partitions with fewer than 3 replicas)");

    // The brokers return on other ports.
    nodes.iter_mut().for_each(Node::kill);
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let status = wait_for_layout(&flags, "brokers 1 2 3, controllers 4*");
    assert!((0..3).all(|index| status["brokers"][index]["replicas"] == 1), "{status}");
    let roles = |node: &Node| {
        ["node_is_broker", "node_is_voter", "nodes_active_brokers"]
            .map(|name| node.metric(&format!("tidelog_{name}")).expect("metrics"))
    };
    wait_until("the metrics show the roles", CLUSTER_TIMEOUT, || {
        [roles(&nodes[0]), roles(&nodes[3])] == [[1.0, 0.0, 3.0], [0.0, 1.0, 3.0]]
    });
    for (command, refusal) in
        [("can-stop 4", "run three controllers"), ("remove 4 --yes", "Add another voter first")]
    {
        let (code, text) = run_line(&format!("tidelog cluster {command} {flags}"));
        assert!(code != 0 && text.contains(refusal), "{text}");
    }
}

#[test]
fn the_brokers_defaults_apply_to_a_topic_that_is_created_automatically() {
    let (dir, port) = (tempfile::tempdir().unwrap(), ports::free());
    let of_controller = format!(
        "controller.quorum.bootstrap.servers=localhost:{port}\n\
         listener.security.protocol.map=CONTROLLER:PLAINTEXT,BROKER:PLAINTEXT"
    );
    let of_broker = format!("{of_controller}\nnum.partitions=5\ndefault.replication.factor=1");
    let mut nodes = [
        spawn(dir.path(), 1, None, &of_broker),
        spawn(dir.path(), 2, None, &of_controller),
        spawn(dir.path(), 3, Some(port), &of_controller),
    ];
    nodes.iter_mut().for_each(Node::wait_until_ready);
    for (node, name, replicas) in [(&nodes[0], "own", vec![1; 5]), (&nodes[1], "other", vec![2])] {
        let topic = MetadataRequestTopic::default().with_name(Some(topic_name(name)));
        let request = MetadataRequest::default().with_topics(Some(vec![topic]));
        let mut partitions = Vec::new();
        wait_until("the topic", CLUSTER_TIMEOUT, || {
            partitions = node.wire().call(&request, 12).unwrap().topics.remove(0).partitions;
            !partitions.is_empty()
        });
        assert_eq!(Vec::from_iter(partitions.iter().map(|it| it.replica_nodes.len())), replicas);
    }
}

#[test]
fn the_unclean_election_of_a_separate_controller_is_reported_until_it_is_acknowledged() {
    let (dir, port) = (tempfile::tempdir().unwrap(), ports::free());
    let shared = format!(
        "controller.quorum.bootstrap.servers=localhost:{port}\n\
         listener.security.protocol.map=CONTROLLER:PLAINTEXT,BROKER:PLAINTEXT"
    );
    let mut nodes = [1, 2, 3].map(|id| spawn(dir.path(), id, (id == 3).then_some(port), &shared));
    nodes.iter_mut().for_each(Node::wait_until_ready);
    let flags = format!("-b {},{}", nodes[0].bootstrap(), nodes[1].bootstrap());
    run("topic create orders", &flags);
    nodes.iter_mut().for_each(|node| node.change(|it| it.expect_log("unclean election")));
    nodes[0].kill();
    let (code, text) = run_line(&format!("echo lost | tidelog produce orders {flags}"));
    assert_eq!(code, 0, "{text}");
    nodes[1].kill();
    nodes[0].spawn();
    wait_until("an election", CLUSTER_TIMEOUT, || {
        run_line(&format!("tidelog cluster recover --yes {flags}")).1.contains("has a new leader")
    });
    wait_for_finding(&flags, "records_lost");
    [0, 2].into_iter().for_each(|node| nodes[node].kill());
    [0, 2].into_iter().for_each(|node| nodes[node].spawn());
    let text = wait_for_finding(&flags, "records_lost").text;
    assert!(text.contains("orders-0") && text.contains("ended at offset 0"), "{text}");
    run("loss acknowledge --all --yes", &flags);
    wait_until_fixed(&flags, "records_lost");
}

#[test]
#[ignore = "waits for replica moves and for a node's removal"]
fn nodes_that_lose_a_role_keep_their_replicas_and_votes_until_those_have_moved() {
    let options = Options::default().expect_node_failures();
    let mut cluster = Cluster::start(3, options.clone());
    let flags = format!("-b {}", cluster[3].bootstrap());
    run("topic create orders --partitions 3 --replication-factor 1", &flags);
    assert_eq!(run_line(&format!("seq 100 | tidelog produce orders {flags}")).0, 0);
    for (node, role) in [(1, "controller"), (2, "broker")] {
        assert!(cluster[node].terminate().success());
        cluster[node].change(|options| options.set("process.roles", role));
        cluster[node].restart();
    }
    wait_for_layout(&flags, "brokers 2* 3*, controllers 1*");
    cluster.join(options.clone().set("process.roles", "controller"));
    wait_for_layout(&flags, "brokers 2 3*, controllers 1* 4*");
    cluster.join(options.set("process.roles", "controller"));
    run("cluster remove 1 --yes", &flags);
    assert!(cluster[1].wait_for_exit(CLUSTER_TIMEOUT).success());
    wait_for_layout(&flags, "brokers 2 3*, controllers 4* 5*");
    let records = run("consume orders", &flags);
    assert_eq!(records.lines().flat_map(str::parse::<u32>).sum::<u32>(), 5050);
}

/// Starts a controller that has only this port, or else a broker without a controller listener.
fn spawn(dir: &Path, id: usize, controller_port: Option<u16>, shared: &str) -> Node {
    let options = Options::default().expect_node_failures().expect_torn_tails();
    let mut node = Node::at(dir.join(format!("node-{id}")), options.env("SECRET_NODE", "node-pw"));
    let (role, listener) = match controller_port {
        Some(port) => ("controller", format!("CONTROLLER://127.0.0.1:{port}")),
        None => ("broker", format!("BROKER://{}", node.bootstrap())),
    };
    let is_used = |line: &&str| role == "broker" || !line.starts_with("listener.name.broker.");
    let text = format!(
        "process.roles={role}\nnode.id={id}\nlisteners={listener}\nlog.dirs={}\n\
         controller.listener.names=CONTROLLER\ninter.broker.listener.name=BROKER\n\
         offsets.topic.num.partitions=3\n{}",
        node.dir().display(),
        Vec::from_iter(shared.lines().filter(is_used)).join("\n")
    );
    let file = format!("{}/{id}.properties", dir.display());
    fs::write(&file, text).expect("a writable file");
    let (code, check) = run_line(&format!("SECRET_NODE=node-pw tidelog config check {file}"));
    assert_eq!(code, 0, "{check}");
    assert_eq!(check.contains("also listens for other nodes"), role == "broker", "{check}");
    let admin = format!("127.0.0.1:{}", node.admin_port());
    node.change(|options| options.arguments(&["serve", "--config", &file, "--admin", &admin]));
    node.spawn();
    node
}

/// Writes the secrets and a client's file. Returns the settings that refer to those secrets.
fn secure_settings(dir: &Path) -> String {
    let authority = CertificateAuthority::generate("cluster").expect("a certificate");
    let issued = authority.issue("node", &["127.0.0.1"], DAY).expect("a certificate");
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).expect("a writable file");
    let dir = dir.display();
    let trust = format!("ssl.truststore.type=PEM\nssl.truststore.location={dir}/ca.pem");
    write("ca.pem", &String::from_iter([authority.certificate_pem()]));
    write("tls.key", issued.key_pem.expose());
    write("tls.crt", &issued.certificate_pem);
    write("users", "alice=alice-pw");
    let client = format!(
        "{trust}\nsecurity.protocol=SASL_SSL\nsasl.mechanism=PLAIN\n\
         sasl.jaas.config={PLAIN} username=alice password=alice-pw;"
    );
    write("client.properties", &client);
    let login = r#"username="node" password="${env:SECRET_NODE}" user_node="${env:SECRET_NODE}""#;
    let providers = "org.apache.kafka.common.config.provider";
    format!(
        "config.providers=env,file,dir\n\
         config.providers.env.class={providers}.EnvVarConfigProvider\n\
         config.providers.file.class={providers}.FileConfigProvider\n\
         config.providers.dir.class={providers}.DirectoryConfigProvider\n\
         listener.security.protocol.map=CONTROLLER:SASL_SSL,BROKER:SASL_SSL\n\
         {trust}\n\
         ssl.keystore.type=PEM\n\
         ssl.keystore.key=${{dir:{dir}:tls.key}}\n\
         ssl.keystore.certificate.chain=${{dir:{dir}:tls.crt}}\n\
         sasl.enabled.mechanisms=PLAIN\n\
         sasl.mechanism.controller.protocol=PLAIN\n\
         listener.name.controller.plain.sasl.jaas.config={PLAIN} {login};\n\
         listener.name.broker.plain.sasl.jaas.config={PLAIN} {login} \
         user_alice=\"${{file:{dir}/users:alice}}\";\n\
         authorizer.class.name={STANDARD_AUTHORIZER}\n\
         super.users=User:node;User:alice\n\
         admin.metrics.anonymous=true"
    )
}

fn run(command: &str, flags: &str) -> String {
    let (code, text) = run_line(&format!("tidelog {command} {flags}"));
    assert_eq!(code, 0, "{command}: {text}");
    text
}

/// Waits for a healthy status with the reports of these nodes, and returns it. Voters have a star.
fn wait_for_layout(flags: &str, expected: &str) -> Value {
    let mut status = Value::Null;
    wait_until(expected, CLUSTER_TIMEOUT, || {
        let (code, text) = run_line(&format!("tidelog status -o json {flags}"));
        status = serde_json::from_str(&text).unwrap_or_default();
        let layout = ["brokers", "controllers"].map(|kind| {
            let nodes = status[kind].as_array().into_iter().flatten();
            let ids = nodes.filter(|node| node["version"].is_string()).map(|node| {
                format!(" {}{}", node["id"], if node["role"] == "observer" { "" } else { "*" })
            });
            format!("{kind}{}", String::from_iter(ids))
        });
        eprintln!("exit code {code}, {layout:?}, problems {}", status["problems"]);
        code == 0 && layout.join(", ") == expected
    });
    status
}
