//! Tests the manual's way from an open cluster to a closed one, and the renewal of its
//! certificates, while `tidelog bench verify` runs.

use std::{
    fs,
    process::{Command, Output, Stdio},
    sync::mpsc::{self, SyncSender, TryRecvError},
    thread::{self, JoinHandle},
    time::Duration,
};

use tidelog_security::tls::CertificateAuthority;
use tidelog_testkit::sized;
use tidelog_tests::{
    alter_configs::{ConfigResource, alter},
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until},
    node::{Node, Options},
    ports,
};
use tidelog_types::ErrorCode;

use crate::{
    node_certificates::{DAY, NODE, PLAINTEXT_ALLOWED, STILL_OPEN, issue, with_tls},
    options,
};

const LOAD: &str = "bench verify --concurrency 3 --partitions 3 --replication-factor 3 --rate 100";
const AUTHORIZER: &str = "org.apache.kafka.metadata.authorizer.StandardAuthorizer";

#[test]
#[ignore = "slow: keeps a core busy"]
fn no_write_fails_while_a_cluster_is_closed_and_its_certificates_are_renewed() {
    let authority = CertificateAuthority::generate("cluster").unwrap();
    let mut cluster = Cluster::start(3, options().set("offsets.topic.num.partitions", "3"));
    let secure: Vec<String> = (0..3).map(|_| format!("127.0.0.1:{}", ports::free())).collect();
    let as_anonymous = format!("--bootstrap-servers {}", cluster.bootstrap());
    let anonymous_load = Load::start(&cluster, &as_anonymous);

    // The first rolling restart adds keys, a secure listener and the authorizer in observe mode.
    for node in cluster.numbers() {
        let refused = forbid_plaintext(&cluster);
        assert_eq!(refused, ErrorCode::InvalidConfig.code(), "node {node} would be cut off");
        let (add_tls, open) = (with_tls(&authority, (&cluster, node)), cluster[node].bootstrap());
        let listeners = format!("PLAINTEXT://{open},SASL_SSL://{}", secure[node - 1]);
        restart(&mut cluster, node, &listeners, |options| observing(add_tls(options)));
        let peers = ["plaintext with nodes 2, 3", "plaintext with node 3", "no plaintext peer"];
        wait_for_status(&cluster[1], peers[node - 1]);
    }

    assert_eq!(forbid_plaintext(&cluster), 0);
    cluster.numbers().for_each(|node| wait_for_status(&cluster[node], "mutual TLS required"));
    // The node's own settings still allow plaintext, but it stays closed from its first moment.
    assert!(cluster[2].terminate().success());
    cluster[2].restart();
    assert_eq!(cluster[2].log_text().matches(STILL_OPEN).count(), 1);
    assert_eq!(cluster[2].metric("tidelog_peer_tls_required").unwrap(), 1.0);

    // The clients get users and ACLs, and move to the secure listener. Then the ACLs are enforced.
    let [as_shop, as_guest] = ["shop", "guest"].map(|user| {
        let file = create_user(&cluster, user, &as_anonymous);
        format!("--bootstrap-servers {} --command-config {file}", secure.join(","))
    });
    let rights = "--operation all --topic bench-verify --group bench-verify --prefix";
    succeed(&format!("acl add --user shop {rights} {as_anonymous}"));
    let load = Load::start(&cluster, &as_shop);
    anonymous_load.finish();
    let enforce = Some("enforce");
    let mut wire = cluster[1].wire();
    assert_eq!(alter(&mut wire, ConfigResource::EveryNode, "authorizer.mode", enforce), 0);

    for renewal in 1..=sized(2, 20) {
        renew(&cluster, &authority, DAY * (1 + renewal));
        wait_for_writes(&cluster);
    }

    // The second rolling restart removes the open listener.
    for node in cluster.numbers() {
        let listeners = format!("SASL_SSL://{}", secure[node - 1]);
        restart(&mut cluster, node, &listeners, |options| {
            options.set(PLAINTEXT_ALLOWED, "false").set("authorizer.mode", "enforce")
        });
        assert!(!cluster[node].port_is_open());
    }
    load.finish();

    // Each node is the only one that the client knows, so two of them forward its principal.
    for (number, address) in secure.iter().enumerate() {
        let create = |flags: &str| {
            let flags = flags.replace(&secure.join(","), address);
            run(&format!("topic create bench-verify-{number} {flags}"))
        };
        let refusal = String::from_utf8(create(&as_guest).stderr).unwrap();
        assert!(refusal.to_lowercase().contains("authoriz"), "{refusal}");
        assert!(create(&as_shop).status.success());
    }
}

fn observing(options: Options) -> Options {
    options
        .set(PLAINTEXT_ALLOWED, "true")
        .expect_log(STILL_OPEN)
        .set("sasl.enabled.mechanisms", "SCRAM-SHA-256")
        .set("authorizer.class.name", AUTHORIZER)
        .set("authorizer.mode", "observe")
        .set("admin.metrics.anonymous", "true")
}

/// Restarts a node with these client listeners and changed options, and waits for more writes.
fn restart(
    cluster: &mut Cluster,
    number: usize,
    listeners: &str,
    change: impl FnOnce(Options) -> Options,
) {
    let listeners = format!("{listeners},CONTROLLER://{}", cluster.address(number));
    let node = &mut cluster[number];
    let (dir, admin) =
        (node.dir().display().to_string(), format!("127.0.0.1:{}", node.admin_port()));
    assert!(node.terminate().success());
    node.change(|options| {
        let options = change(options).arguments(&["serve", "--data-dir", &dir, "--admin", &admin]);
        options.set("listeners", &listeners).set("advertised.listeners", &listeners)
    });
    node.restart();
    wait_for_writes(cluster);
}

fn forbid_plaintext(cluster: &Cluster) -> i16 {
    alter(&mut cluster[1].wire(), ConfigResource::EveryNode, PLAINTEXT_ALLOWED, Some("false"))
}

fn wait_for_status(node: &Node, peers: &str) {
    wait_until(peers, CLUSTER_TIMEOUT, || {
        let status = run(&format!("status --bootstrap-servers {}", node.bootstrap())).stdout;
        String::from_utf8_lossy(&status).contains(&format!("\npeers    {peers}"))
    });
}

/// Creates a user, and returns the path of its `client.properties`.
fn create_user(cluster: &Cluster, user: &str, flags: &str) -> String {
    let password = succeed(&format!("user create {user} --generate {flags}"));
    let properties = format!(
        "security.protocol=SASL_SSL\nssl.ca.location={}\nsasl.mechanism=SCRAM-SHA-256\n\
         sasl.username={user}\nsasl.password={password}",
        cluster.scratch_path("truststore-1.pem").display()
    );
    let path = cluster.scratch_path(&format!("{user}.properties"));
    fs::write(&path, properties).expect("a scratch file");
    path.display().to_string()
}

/// Gives each node a new key, and waits until both of its listeners use it.
fn renew(cluster: &Cluster, authority: &CertificateAuthority, validity: Duration) {
    for node in cluster.numbers() {
        let expiries = || {
            ["CONTROLLER", "SASL_SSL"].map(|listener| {
                let labels =
                    format!(r#"listener="{listener}",store="keystore",subject="CN={NODE}""#);
                let series =
                    format!("tidelog_tls_certificate_expiry_timestamp_seconds{{{labels}}}");
                cluster[node].metric(&series).expect("a certificate")
            })
        };
        let before = expiries();
        issue(authority, (cluster, node), NODE, validity);
        wait_until("the new certificate is in use", CLUSTER_TIMEOUT, || {
            expiries().iter().zip(&before).all(|(now, before)| now > before)
        });
    }
}

fn wait_for_writes(cluster: &Cluster) {
    let of_node = |node| cluster[node].metric("tidelog_requests_total{api=\"Produce\"}");
    let requests = || cluster.numbers().map(|node| of_node(node).unwrap_or(0.0)).sum::<f64>();
    let wanted = requests() + sized(5.0, 200.0);
    wait_until("more writes", CLUSTER_TIMEOUT, || requests() >= wanted);
}

fn run(arguments: &str) -> Output {
    let mut command = Command::new(tidelog());
    command.args(arguments.split_whitespace());
    finish(command, "")
}

fn succeed(arguments: &str) -> String {
    let Output { status, stdout, stderr } = run(arguments);
    assert!(status.success(), "{arguments}: {}", String::from_utf8_lossy(&stderr));
    String::from_utf8(stdout).expect("text")
}

/// Runs `bench verify` again and again. Every record of every run must be acknowledged.
struct Load {
    is_wanted: SyncSender<()>,
    runs: JoinHandle<()>,
}

impl Load {
    fn start(cluster: &Cluster, flags: &str) -> Load {
        let mut command = Command::new(tidelog());
        command.args(LOAD.split_whitespace()).args(flags.split_whitespace());
        command.args(["--duration", sized("2s", "15s")]).stderr(Stdio::inherit());
        let (is_wanted, ended) = mpsc::sync_channel(0);
        let runs = thread::spawn(move || {
            loop {
                let output = command.output().expect("it runs");
                let verdict = String::from_utf8_lossy(&output.stdout);
                let none_failed = verdict.contains(" 0 refused, 0 without a final response");
                // On a busy machine, a short run may end before its producers have logged in.
                let was_too_short = verdict.split_once("FAILED:\n").is_some_and(|(_, problems)| {
                    problems.lines().all(|line| line.starts_with("  nothing was sent to"))
                });
                assert!((output.status.success() || was_too_short) && none_failed, "{verdict}");
                eprintln!("{verdict}");
                if ended.try_recv() == Err(TryRecvError::Disconnected) {
                    return;
                }
            }
        });
        wait_for_writes(cluster);
        Load { is_wanted, runs }
    }

    fn finish(self) {
        drop(self.is_wanted);
        self.runs.join().expect("no write fails");
    }
}
