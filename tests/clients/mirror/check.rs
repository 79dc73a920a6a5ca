//! Tests `tidelog mirror check` against each supported version of Kafka.

use std::{
    fs,
    io::Write as _,
    process::Stdio,
    sync::mpsc::{RecvTimeoutError, sync_channel},
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use tidelog_tests::{
    apache_kafka::NEWEST_VERSION,
    mirror::Commands,
    node::{Node, Options, STANDARD_AUTHORIZER},
    ports,
};

use super::{Servers, start_kafka};

const LOGIN_MODULE: &str = "org.apache.kafka.common.security.plain.PlainLoginModule required";
const PASSWORD: &str = "hunter2";
const VALUE_BYTES: usize = 500;
const RECORD_INTERVAL: Duration = Duration::from_millis(5);
/// The rights that the manual gives a mirror's user.
const RIGHTS: [&str; 3] = [
    "--operation read,describe-configs --topic '*'",
    "--operation describe --group '*'",
    "--operation describe,describe-configs --cluster",
];
const FINDINGS: [&str; 4] = [
    "refused delegation.token.secret.key",
    "failover replica.lag.time.max.ms=30000",
    "way_back message.timestamp.type=LogAppendTime",
    "no_effect num.network.threads",
];

#[test]
#[ignore = "slow"]
fn kafka_2_8_is_checked() {
    assert_checks("2.8.2", "kafka.security.authorizer.AclAuthorizer");
}

#[test]
#[ignore = "slow"]
fn kafka_3_9_is_checked() {
    assert_checks("3.9.2", STANDARD_AUTHORIZER);
}

#[test]
fn kafka_4_is_checked() {
    assert_checks(NEWEST_VERSION, STANDARD_AUTHORIZER);
}

#[test]
#[ignore = "slow"]
fn a_plain_kafka_has_no_findings() {
    for version in ["2.8.2", "3.9.2", NEWEST_VERSION] {
        let kafka = start_kafka(version, "", &[]);
        let old = Servers(kafka.bootstrap());
        old.tidelog("topic create orders");
        let report = parse(&old.tidelog("mirror check --duration 100ms -o json"));
        assert_eq!(report["findings"], json!([]), "{version}");
        assert_eq!(report["load"]["records_per_second"], 0.0, "{version}");
        assert_eq!(report["bench_command"], Value::Null, "{version}");
    }
}

/// Kafka's plain listener is for a super user, and the other one for the user `checker`.
fn assert_checks(version: &'static str, authorizer: &str) {
    let logins = format!("127.0.0.1:{}", ports::free());
    let users = format!("{LOGIN_MODULE} user_checker=\"{PASSWORD}\";");
    let settings = [
        ("authorizer.class.name", authorizer),
        ("super.users", "User:ANONYMOUS"),
        ("sasl.enabled.mechanisms", "PLAIN"),
        ("listener.name.sasl_plaintext.plain.sasl.jaas.config", &users),
        ("replica.lag.time.max.ms", "30000"),
        ("delegation.token.secret.key", PASSWORD),
        ("num.io.threads", "8"),
        ("num.network.threads", "2"),
    ];
    let kafka = start_kafka(version, &format!("SASL_PLAINTEXT://{logins}"), &settings);
    let (admin, checker) = (Servers(kafka.bootstrap()), Commands(logins));
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("client.properties");
    let properties = format!(
        "security.protocol=SASL_PLAINTEXT
        sasl.mechanism=PLAIN
        sasl.jaas.config={LOGIN_MODULE} username=\"checker\" password=\"{PASSWORD}\";"
    );
    fs::write(&file, properties).expect("a directory of ours");
    let check = format!("tidelog mirror check --command-config {}", file.display());
    admin.tidelog("topic create orders --partitions 2");
    admin.tidelog("topic create stamped -c message.timestamp.type=LogAppendTime");

    admin.tidelog("acl add --user checker --operation describe --topic orders");
    let report = under_load(&admin, || {
        assert_missing_rights_are_named(&checker, &check);
        for rights in RIGHTS {
            admin.tidelog(&format!("acl add --user checker {rights}"));
        }
        let line = format!("{check} --duration 1s -o json");
        checker.wait_for(&line, |output| !output.contains("\"unknown\""));
        parse(&checker.check(&format!("{check} --duration 2s -o json"), 1, ""))
    });
    let mut expected = Vec::from(FINDINGS.map(str::to_owned));
    if authorizer != STANDARD_AUTHORIZER {
        expected.insert(0, format!("refused authorizer.class.name = {authorizer:?}"));
    }
    assert_eq!(findings(&report), expected);
    assert!(!report.to_string().contains(PASSWORD), "{report}");
    let text = checker.check(&format!("{check} --duration 100ms --topics 'ord.*'"), 1, "refused ");
    assert!(text.contains("1 topic with 2 partitions") && !text.contains("stamped"), "{text}");
    let topics = admin.tidelog("topic list --internal");
    assert!(topics.contains("orders") && !topics.contains("__"), "{topics}");
    drop(kafka);

    assert_load_is_imitated(&report);
}

fn assert_missing_rights_are_named(checker: &Commands, check: &str) {
    let line = format!("{check} --duration 500ms");
    let text = checker.wait_for(&line, |output| output.contains("Read on these topics"));
    for expected in [
        "DescribeConfigs on the cluster",
        "Describe on the cluster",
        "DescribeConfigs on these topics",
        "stored    unknown",
        "writes    unknown",
        "batches   unknown",
        "reads     unknown",
        "nodes     unknown",
        "the check is incomplete",
    ] {
        assert!(text.contains(expected), "no {expected:?} in {text}");
    }
}

/// Runs the printed command against a node, and compares what that stores with Kafka's load.
fn assert_load_is_imitated(report: &Value) {
    let figure = |name: &str| report["load"][name].as_f64().expect("a known figure");
    let record_bytes = figure("written_bytes_per_second") / figure("records_per_second");
    let expected = VALUE_BYTES as f64;
    assert!((expected * 0.7..expected * 1.5).contains(&record_bytes), "{report}");
    assert_eq!(report["machines"]["nodes"], 3, "{report}");

    let node = Node::start(Options::default());
    let command = report["bench_command"].as_str().expect("a command");
    let new = Commands(node.bootstrap());
    new.check(&format!("NEW={}; {command} --keep-topic", node.bootstrap()), 0, "");
    let stored = parse(&new.check("tidelog mirror check --duration 100ms -o json", 0, ""));
    // The command warms up for a second, and then measures for ten.
    let imitated = stored["load"]["stored_bytes"].as_f64().expect("a known figure") / 11.0;
    let ratio = imitated / figure("written_bytes_per_second");
    assert!((0.8..1.2).contains(&ratio), "{imitated} bytes a second for {report}");
}

/// Runs `action` while librdkafka writes to `orders`.
fn under_load<T>(kafka: &Servers, action: impl FnOnce() -> T) -> T {
    let mut command = kafka.producer("orders");
    let mut producer = command.stdin(Stdio::piped()).spawn().expect("kcat runs");
    let mut input = producer.stdin.take().expect("a pipe");
    let (stop, stopped) = sync_channel::<()>(0);
    let writer = thread::spawn(move || {
        let record = "x".repeat(VALUE_BYTES) + "\n";
        while stopped.recv_timeout(RECORD_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            input.write_all(record.as_bytes()).expect("kcat reads");
        }
    });
    let result = action();
    drop(stop);
    writer.join().expect("no panic");
    assert!(producer.wait().expect("a child of ours").success());
    result
}

/// Returns each finding's kind, and its text up to the first colon.
fn findings(report: &Value) -> Vec<String> {
    let summary = |finding: &Value| {
        let [kind, text] = ["kind", "text"].map(|field| finding[field].as_str().expect("text"));
        format!("{kind} {}", text.split(':').next().unwrap_or(text))
    };
    report["findings"].as_array().expect("a list").iter().map(summary).collect()
}

fn parse(output: &str) -> Value {
    serde_json::from_str(output).unwrap_or_else(|error| panic!("{error}: {output}"))
}
