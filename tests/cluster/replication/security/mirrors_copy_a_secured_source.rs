//! Tests a mirror from a node with TLS, SCRAM and ACLs into three nodes.

use std::fs;

use serde_json::json;
use tempfile::TempDir;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    mirror::{Commands, SourceFiles},
    node::{Node, Options, STANDARD_AUTHORIZER},
    ports,
};

use crate::options;

const PASSWORD: &str = "correct-horse-battery";
const CREATE: &str = "tidelog mirror create old --acls";
const FETCHED_BYTES: &str = "tidelog_mirror_fetched_bytes_total";

/// A secure source with the user `mirror`, and a cluster that has the file `old.properties`.
struct Clusters {
    source: Node,
    cluster: Cluster,
    old: Commands,
    new: Commands,
    files: SourceFiles,
    _source_dir: TempDir,
}

#[test]
fn failures_are_named_and_retried_until_a_lost_source_is_promoted_by_force() {
    let mut test = Clusters::start();
    let Clusters { old, new, files, .. } = &test;
    old.succeed(&[
        "tidelog topic create orders --partitions 3 && seq 30 | tidelog produce orders",
        "tidelog topic create hidden && tidelog consume orders --group billing",
        "tidelog acl add --user mirror --operation describe --topic orders",
    ]);
    let (good, create) = (test.properties(PASSWORD), "tidelog mirror create old --yes");
    let (wrong_password, closed) = (test.properties("hunter2-hunter2"), ports::free());
    let unreachable = format!("{good}bootstrap.servers=127.0.0.1:{closed}");
    let bootstrap = format!("bootstrap.servers={}", test.source.bootstrap());
    for (properties, text) in [
        (&unreachable, &*format!("cannot reach the source at 127.0.0.1:{closed}")),
        (&bootstrap, "security.protocol"),
        (&format!("{bootstrap}\nsecurity.protocol=SSL"), "signed by an unknown CA"),
        (&wrong_password, "login failed"),
        (&good, "lacks the right DescribeConfigs on the topic orders"),
    ] {
        files.write("old", properties);
        let output = new.check(create, 1, text);
        assert!(!output.contains("hunter2") && !output.contains("--command-config"), "{output}");
    }

    old.succeed(&["tidelog acl add --user mirror --operation describe-configs --topic orders"]);
    let preview = new.check(create, 0, "orders");
    assert!(!preview.contains("hidden") && preview.contains("describe"), "{preview}");
    new.wait_for_problem("old", "lacks the right Read on the topic orders");
    // The right on the cluster lists all groups, so the mirror names those that it can't describe.
    old.succeed(&["tidelog acl add --user mirror --operation describe --cluster"]);
    new.wait_for_mirror("old", |it| it["differences"].to_string().contains("billing"));

    // A session reads the file when it connects, so the restart ends all that have the old one.
    files.write("old", &wrong_password);
    test.source.kill();
    test.new.wait_for_problem("old", "cannot reach the source");
    test.source.restart();
    let Clusters { old, new, files, .. } = &test;
    let report = new.wait_for_problem("old", "login failed");
    assert!(!report.to_string().contains("hunter2"), "{report}");
    old.succeed(&[
        "tidelog acl add --user mirror --operation read --topic orders",
        "tidelog acl add --user mirror --operation describe --group '*'",
    ]);
    files.write("old", &good);
    new.wait_for_mirror("old", |it| it["round_age_ms"].is_u64() && it["problems"] == json!([]));

    test.source.kill();
    let Clusters { new, cluster, .. } = &test;
    new.wait_for_problem("old", "the source");
    new.check("tidelog mirror promote old --timeout 1s --yes", 1, "nothing was changed");
    new.succeed(&[
        "tidelog mirror promote old --force --yes",
        "echo 31 | tidelog produce orders",
        "diff <(tidelog consume orders | sort -n) <(seq 31)",
    ]);
    new.check("echo [$(tidelog consume orders --group billing)]", 0, "[31]");
    for log in cluster.numbers().map(|node| cluster[node].log_text()) {
        assert!(!log.contains("hunter2") && !log.contains(PASSWORD), "{log}");
    }
}

#[test]
fn acls_quotas_and_share_groups_arrive_and_the_rate_limit_changes_at_run_time() {
    let test = Clusters::start();
    let Clusters { old, new, cluster, .. } = &test;
    old.succeed(&[
        "tidelog topic create jobs && seq 10 | tidelog produce jobs",
        "tidelog group config workers share.auto.offset.reset=earliest",
        "tidelog consume jobs --share-group workers --max 4 --follow",
        "tidelog acl add --user mirror --operation read,describe-configs --topic '*'",
        "tidelog acl add --user mirror --operation describe --group '*'",
        "tidelog acl add --user shop --operation write --topic copied --topic common",
        "tidelog acl add --user '*' --deny --operation write --topic fenced",
        "tidelog quota set --user shop --produce 1MiB",
    ]);
    new.succeed(&["tidelog acl add --user shop --operation write --topic common --topic own"]);
    for right in ["Describe on the cluster", "DescribeConfigs on the cluster"] {
        new.check(&format!("{CREATE} --yes"), 1, right);
        let operation = if right.contains("Configs") { "describe-configs" } else { "describe" };
        old.succeed(&[&format!("tidelog acl add --user mirror --operation {operation} --cluster")]);
    }
    let preview = new.check(
        &format!("{CREATE} --yes"),
        0,
        "copy these users with `tidelog user import`: admin, mirror",
    );
    assert!(preview.contains("deny all writes are not copied"), "{preview}");
    new.wait_for_mirror("old", |it| it["round_age_ms"].is_u64());
    let acls = new.wait_for("tidelog acl list", |acls| acls.contains("copied"));
    assert!(!acls.contains("fenced"), "{acls}");
    new.wait_for("tidelog quota list", |quotas| quotas.contains("shop"));

    // At this rate, the first large batch delays the next fetch by ten minutes.
    new.succeed(&["tidelog config set mirror.max.bytes.per.second=1001 --yes"]);
    for node in cluster.numbers() {
        let line = format!("tidelog config get mirror.max.bytes.per.second --node {node} -o json");
        new.wait_for(&line, |output| output.contains("1001"));
    }
    let fetched = || -> f64 {
        cluster.numbers().map(|node| cluster[node].metric(FETCHED_BYTES).unwrap()).sum()
    };
    let (before, produce) =
        (fetched(), "head -c 500000 /dev/urandom | base64 -w0 | tidelog produce");
    old.succeed(&[format!("{produce} jobs").as_str(); 4]);
    wait_until("a large batch is fetched", CLUSTER_TIMEOUT, || fetched() > before + 500_000.0);
    old.succeed(&["tidelog acl delete --user shop --yes", "tidelog quota unset --user shop"]);
    let acls = new.wait_for("tidelog acl list", |acls| {
        acls.contains("own") && acls.contains("common") && !acls.contains("copied")
    });
    assert!(acls.contains("mirror"), "{acls}");
    new.wait_for("tidelog quota list", |quotas| !quotas.contains("shop"));
    let end = |report: &serde_json::Value| report["topics"][0]["partitions"][0].clone();
    let held = end(&new.wait_for_mirror("old", |it| end(it)["source_end_offset"] == 14));
    assert!(held["end_offset"].as_i64().unwrap() < 14, "{held}");

    new.succeed(&[
        "tidelog config unset mirror.max.bytes.per.second --yes",
        "tidelog mirror promote old --timeout 2m --yes",
        "tidelog mirror verify old",
    ]);
    new.check("echo [$(tidelog consume jobs --share-group workers --max 2 --follow)]", 0, "[5 6]");
}

impl Clusters {
    fn start() -> Clusters {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let source_options = Options::default().set("offsets.topic.num.partitions", "2");
        let source_options = source_options.expect_torn_tails();
        let mut source = Node::at(dir.path().join("data"), source_options);
        let data = source.dir().display().to_string();
        let (listen, admin) = (source.bootstrap(), format!("127.0.0.1:{}", source.admin_port()));
        let flags = ["--data-dir", &data, "--listen", &listen, "--admin", &admin];
        source.change(|it| it.arguments(&[&["serve", "--secure"], &flags[..]].concat()));
        source.restart();
        let (files, options) = SourceFiles::new(options().set("offsets.topic.num.partitions", "2"));
        let options = options.set("authorizer.class.name", STANDARD_AUTHORIZER);
        let cluster = Cluster::start(3, options.set("super.users", "User:ANONYMOUS"));
        let admin = format!("{listen} TIDELOG_COMMAND_CONFIG={data}/security/client.properties");
        let (old, new) = (Commands(admin), Commands(cluster.bootstrap()));
        old.succeed(&[&format!("echo {PASSWORD} | tidelog user create mirror --password-stdin")]);
        let test = Clusters { source, cluster, old, new, files, _source_dir: dir };
        test.files.write("old", &test.properties(PASSWORD));
        test
    }

    fn properties(&self, password: &str) -> String {
        let ca = fs::read_to_string(self.source.dir().join("security/ca.pem")).expect("a CA");
        format!(
            "bootstrap.servers={}\nsecurity.protocol=SASL_SSL\nssl.truststore.certificates={}\n\
             sasl.mechanism=SCRAM-SHA-256\nsasl.username=mirror\nsasl.password={password}\n",
            self.source.bootstrap(),
            ca.replace('\n', "\\n")
        )
    }
}
