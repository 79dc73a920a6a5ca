//! Tests a cluster with mutual TLS or logins between its nodes.

use std::{
    process::Command,
    time::{Duration, Instant},
};

use tidelog_security::tls::CertificateAuthority;
use tidelog_testkit::{check_speed, sized};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{tidelog, wait_until},
    node::Options,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{
    REPLICAS,
    node_certificates::{DAY, NODE, PLAINTEXT_ALLOWED, STILL_OPEN, issue, trust, with_tls},
    options,
    requests::{elect_preferred, write_at},
};

const TOPIC: &str = "orders";

/// Starts three nodes, of which node n leads partition n - 1. No timeout ever fences one of them.
fn start(authority: &CertificateAuthority) -> Cluster {
    let mut cluster = Cluster::new(3, options());
    for node in cluster.numbers() {
        let add_tls = with_tls(authority, (&cluster, node));
        cluster[node].change(add_tls);
    }
    cluster.restart();
    NewTopic::on(TOPIC, &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]]).create(&cluster[1]);
    cluster
}

#[test]
fn a_crash_is_noticed_at_once_and_a_new_node_joins() {
    let authority = CertificateAuthority::generate("cluster").unwrap();
    let mut cluster = start(&authority);
    for _ in 0..sized(1, 10) {
        wait_until_in_sync(&cluster, TOPIC, REPLICAS);
        let leader = cluster.leader();
        elect_preferred(&mut cluster[leader].wire(), TOPIC, 3);
        write_at(&cluster, &[leader], TOPIC, leader - 1);
        let others: Vec<usize> = cluster.numbers().filter(|node| *node != leader).collect();
        cluster[leader].kill();
        let began = Instant::now();
        write_at(&cluster, &others, TOPIC, leader - 1);
        check_speed("the failover with TLS", began.elapsed(), Duration::from_secs(1));
        cluster.restart();
    }
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);

    // This node starts in plaintext, which the others refuse.
    let options = options().set(PLAINTEXT_ALLOWED, "true").expect_log(STILL_OPEN);
    let new = cluster.join(with_tls(&authority, (&cluster, 4))(options));
    NewTopic::on("joined", &[&[new, 1, 2]]).create(&cluster[new]);
    write_at(&cluster, &[new], "joined", 0);
}

#[test]
fn a_stranger_is_refused_until_it_has_a_nodes_certificate() {
    let [ours, theirs] = ["ours", "theirs"].map(|it| CertificateAuthority::generate(it).unwrap());
    let mut cluster = start(&ours);
    assert!(cluster[3].terminate().success());

    issue(&ours, (&cluster, 3), "alice", DAY);
    cluster[3].spawn();
    assert!(!cluster[3].wait_for_exit(CLUSTER_TIMEOUT).success());
    cluster[3].wait_for_log("add User:CN=alice to cluster.node.principals");

    for node in cluster.numbers() {
        cluster[node].change(|options| options.expect_log("TLS failed"));
    }
    issue(&theirs, (&cluster, 3), NODE, DAY);
    trust(&[&ours, &theirs], (&cluster, 3));
    cluster[3].spawn();
    cluster[1].wait_for_log("add the CA that signed the certificate to the truststore");
    cluster[3].wait_for_log("the peer rejected this end's certificate");
    write_at(&cluster, &[1, 2], TOPIC, 2);
    assert!(!cluster[3].is_ready());

    issue(&ours, (&cluster, 3), NODE, DAY);
    cluster[3].wait_until_ready();
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
}

/// Sets a node's login. Every node also knows the passwords of `node` and of the client `alice`.
fn log_in_as(options: Options, user: &str, password: &str) -> Options {
    let entry = format!(
        "org.apache.kafka.common.security.plain.PlainLoginModule required username={user} \
         password={password} user_node=node-pw user_alice=alice-pw;"
    );
    options
        .set("listener.security.protocol.map", "CONTROLLER:SASL_SSL")
        .set("sasl.mechanism.controller.protocol", "PLAIN")
        .set("listener.name.controller.plain.sasl.jaas.config", &entry)
        .set("cluster.node.principals", "")
}

#[test]
fn a_node_joins_with_the_nodes_password_but_not_with_a_wrong_one_or_a_clients() {
    const WRONG: &str = "the peer has another password for the user node";
    let authority = CertificateAuthority::generate("cluster").unwrap();
    let options =
        [WRONG, "is not a node's", "refused the login", "has no cluster yet", "rejected a broker"]
            .into_iter()
            .fold(options(), Options::expect_log)
            .set("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer")
            .set("super.users", "User:node;User:ANONYMOUS");
    let mut cluster = Cluster::new(3, options);
    for node in cluster.numbers() {
        let add_tls = with_tls(&authority, (&cluster, node));
        cluster[node].change(|options| log_in_as(add_tls(options), "node", "node-pw"));
    }
    cluster.restart();
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    write_at(&cluster, &[1], TOPIC, 0);
    wait_until("status shows the login", CLUSTER_TIMEOUT, || {
        let status =
            Command::new(tidelog()).args(["status", "-b", &cluster[1].bootstrap()]).output();
        let status = status.expect("the command runs");
        let text = String::from_utf8_lossy(&status.stdout);
        text.contains("login and TLS required")
    });
    cluster[3].kill();
    cluster[3].wipe();

    let refusals = |cluster: &Cluster| {
        let log = cluster[3].log();
        log.iter()
            .filter(|it| it.contains("waiting for") && it.contains("refused the login"))
            .count()
    };
    for (user, password, why) in
        [("node", "wrong-pw", WRONG), ("alice", "alice-pw", "the user alice is not a node's")]
    {
        let before = refusals(&cluster);
        cluster[3].change(|options| log_in_as(options, user, password));
        cluster[3].spawn();
        cluster[1].wait_for_log(why);
        wait_until("the node says why it waits", CLUSTER_TIMEOUT, || refusals(&cluster) > before);
        assert!(!cluster[3].dir().join("identity").exists(), "{user} has joined");
        cluster[3].kill();
    }
    cluster[3].change(|options| log_in_as(options, "node", "node-pw"));
    cluster[3].spawn();
    wait_until("the node joins", CLUSTER_TIMEOUT, || cluster[3].dir().join("identity").exists());
    assert!(cluster.numbers().all(|node| !cluster[node].log_text().contains("-pw")));
}
