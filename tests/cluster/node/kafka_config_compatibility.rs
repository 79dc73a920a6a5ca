//! Tests nodes configured entirely by a Kafka properties file or by environment variables.

use std::{fs, path::Path, process::Command};

use kafka_protocol::messages::{ApiVersionsRequest, DescribeClusterRequest};
use tidelog_tests::{
    external_programs::{root, tidelog},
    node::{NO_JOURNAL_WARNING, NODE_TIMEOUT, Node, Options},
    ports,
    wire::Wire,
};

/// The warning that a node logs for settings that have no effect.
const NO_EFFECT: &str = "settings without effect here: ";

/// Returns the contents of Kafka's example `server.properties`, adapted to this node's ports.
fn kafkas_example(node: &Node, controller_port: u16) -> String {
    let (port, dir) = (node.port(), node.dir().display());
    format!(
        "process.roles=broker,controller\nnode.id=1\n\
         controller.quorum.bootstrap.servers=localhost:{controller_port}\n\
         listeners=PLAINTEXT://:{port},CONTROLLER://:{controller_port}\n\
         inter.broker.listener.name=PLAINTEXT\n\
         advertised.listeners=PLAINTEXT://localhost:{port},\
         CONTROLLER://localhost:{controller_port}\n\
         controller.listener.names=CONTROLLER\n\
         listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL\n\
         num.network.threads=3\nnum.io.threads=8\nsocket.send.buffer.bytes=102400\n\
         socket.receive.buffer.bytes=102400\nsocket.request.max.bytes=104857600\n\
         log.dirs={dir}\nnum.partitions=1\nnum.recovery.threads.per.data.dir=1\n\
         offsets.topic.replication.factor=1\nshare.coordinator.state.topic.replication.factor=1\n\
         share.coordinator.state.topic.min.isr=1\ntransaction.state.log.replication.factor=1\n\
         transaction.state.log.min.isr=1\nlog.retention.hours=168\nlog.segment.bytes=1073741824\n\
         log.retention.check.interval.ms=300000\n"
    )
}

/// Returns a node with a new directory and no settings except its admin listener.
fn unconfigured(dir: &Path) -> Node {
    let mut node = Node::at(dir.join("data"), Options::default());
    let admin = format!("127.0.0.1:{}", node.admin_port());
    node.change(|options| options.arguments(&[]).env("TIDELOG_ADMIN_LISTENER", &admin));
    node
}

/// Asserts that the node serves clients and stores its data in the configured directory.
fn assert_serves(node: &Node) {
    assert_eq!(node.wire().create_topic("greetings", &[]).expect("a response"), 0);
    assert!(node.dir().join("identity").exists(), "{}", node.log_text());
}

#[test]
fn kafkas_own_file_starts_a_node() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = unconfigured(dir.path());
    let file = dir.path().join("server.properties");
    fs::write(&file, kafkas_example(&node, ports::free())).expect("a file");
    let file = file.display().to_string();
    node.change(|options| options.arguments(&["--config", &file]).expect_log(NO_EFFECT));
    node.restart();
    assert_serves(&node);
    let warnings = node.log().into_iter().filter(|line| line.contains("WARN"));
    let warnings = warnings.filter(|line| !line.contains(NO_JOURNAL_WARNING)).count();
    assert_eq!(warnings, 1, "{}", node.log_text());
}

#[test]
fn a_file_with_every_key_of_kafkas_at_its_default_starts_a_node() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = unconfigured(dir.path());
    let keys = root().join("crates/server/src/settings/kafka-4.4.properties");
    let keys = fs::read_to_string(keys).expect("the list of keys");
    let defaults: Vec<&str> = keys.lines().filter(|line| line.contains('=')).collect();
    assert!(defaults.len() > 200, "{} keys with a default", defaults.len());
    // The example file adds the keys that have no default in Kafka, and overrides the default ports
    // and directory, which may be in use.
    let example = kafkas_example(&node, ports::free());
    let file = dir.path().join("server.properties");
    fs::write(&file, format!("{}\n{example}", defaults.join("\n"))).expect("a file");
    let file = file.display().to_string();
    node.change(|options| {
        options.arguments(&["--config", &file]).expect_log(NO_EFFECT).expect_log(" overrides ")
    });
    node.restart();
    assert_serves(&node);
}

#[test]
fn the_environment_of_kafkas_image_starts_a_node() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = unconfigured(dir.path());
    let (outside, [inside, controller]) = (node.port(), [(); 2].map(|()| ports::free()));
    let log_dirs = node.dir().display().to_string();
    let listeners =
        format!("CONTROLLER://:{controller},PLAINTEXT_HOST://:{outside},PLAINTEXT://:{inside}");
    let advertised = format!("PLAINTEXT_HOST://localhost:{outside},PLAINTEXT://broker:{inside}");
    let protocols = "CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT";
    let voters = format!("1@broker:{controller}");
    for (name, value) in [
        ("KAFKA_NODE_ID", "1"),
        ("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", protocols),
        ("KAFKA_ADVERTISED_LISTENERS", &advertised),
        ("KAFKA_PROCESS_ROLES", "broker,controller"),
        ("KAFKA_CONTROLLER_QUORUM_VOTERS", &voters),
        ("KAFKA_LISTENERS", &listeners),
        ("KAFKA_INTER_BROKER_LISTENER_NAME", "PLAINTEXT"),
        ("KAFKA_CONTROLLER_LISTENER_NAMES", "CONTROLLER"),
        ("CLUSTER_ID", "4L6g3nShT-eMCtK--X86sw"),
        ("KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR", "1"),
        ("KAFKA_GROUP_INITIAL_REBALANCE_DELAY_MS", "0"),
        ("KAFKA_TRANSACTION_STATE_LOG_MIN_ISR", "1"),
        ("KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR", "1"),
        ("KAFKA_LOG_DIRS", &log_dirs),
    ] {
        node.change(|options| options.env(name, value));
    }
    node.restart();
    assert_serves(&node);
    let request = DescribeClusterRequest::default().with_endpoint_type(2);
    let mut wire = Wire::connect(controller).expect("it listens");
    wire.call(&ApiVersionsRequest::default(), 0).expect("every Kafka client begins so");
    let refusal = wire.call(&request, 1).expect("an error");
    assert!(refusal.error_message.is_some_and(|it| it.contains("Use --bootstrap-server")));
}

/// Returns the environment variables that the Dockerfile sets, and asserts its entrypoint and
/// volume.
fn image_environment() -> Vec<(String, String)> {
    let dockerfile = fs::read_to_string(root().join("Dockerfile")).expect("the Dockerfile");
    let dockerfile = dockerfile.replace("\\\n", " ");
    let lines = dockerfile.lines().filter_map(|line| line.strip_prefix("ENV "));
    let variables = lines.flat_map(str::split_whitespace).filter_map(|word| word.split_once('='));
    assert!(dockerfile.ends_with("ENTRYPOINT [\"tidelog\"]\nCMD []\n"), "arguments are the node's");
    assert!(dockerfile.contains("\nVOLUME /var/lib/tidelog\n"), "the volume has moved");
    variables.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[test]
fn a_container_keeps_its_volume_whatever_its_arguments() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = unconfigured(dir.path());
    let advertised = format!("localhost:{}", node.port());
    let listeners = format!("PLAINTEXT://:{}", node.port());
    let volume = node.dir().display().to_string();
    // The others need a container's mounts, so `tests/deploy` checks them.
    let is_default = |(name, _): &(String, String)| name.starts_with("TIDELOG_FALLBACK_");
    for (name, value) in image_environment().into_iter().filter(is_default) {
        let value = value.replace("/var/lib/tidelog", &volume);
        node.change(|options| options.env(&name, &value));
    }
    // The image's default port may be in use on this machine.
    node.change(|options| {
        options.arguments(&["--advertise", &advertised]).env("TIDELOG_LISTENERS", &listeners)
    });
    node.restart();
    assert_serves(&node);
}

#[test]
fn a_directory_with_apache_kafka_data_is_rejected_and_left_unchanged() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = Node::at(dir.path().to_owned(), Options::default().expect_log(""));
    fs::write(dir.path().join("meta.properties"), "version=1\nnode.id=1\n").expect("a file");
    node.spawn();
    assert_eq!(node.wait_for_exit(NODE_TIMEOUT).code(), Some(2));
    assert!(node.log_text().contains("holds data of Apache Kafka"), "{}", node.log_text());
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1);
}

#[test]
fn config_check_reports_the_same_problems_and_exit_code_as_a_start() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let file = dir.path().join("server.properties");
    let wrong = "num.io.threads=8\nauthorizer.class.name=A\nnum.partitions=0\n";
    for (text, code) in [("num.io.threads=8\n", Some(0)), (wrong, Some(2))] {
        fs::write(&file, text).expect("a file");
        let run = |arguments: &[&str]| {
            let mut command = Command::new(tidelog());
            let output = command.args(arguments).arg(&file).output().expect("it runs");
            let output_text = [output.stdout, output.stderr].concat();
            (output.status.code(), String::from_utf8(output_text).expect("text"))
        };
        let (checked, list) = run(&["config", "check"]);
        assert_eq!(checked, code, "{list}");
        assert!(list.contains("num.io.threads has no effect"), "{list}");
        if code == Some(0) {
            continue;
        }
        let (started, problems) = run(&["--config"]);
        assert_eq!(started, code, "{problems}");
        let problems: Vec<&str> = problems.lines().skip(1).map(str::trim).collect();
        assert_eq!(problems.len(), 2, "{problems:?}");
        for problem in problems {
            assert!(list.contains(&format!("error: {problem}\n")), "{problem} in {list}");
        }
    }
}

#[test]
fn bitnamis_variables_apply_and_a_node_that_has_run_alone_still_starts_with_them() {
    let mut used = Node::start(Options::default());
    assert!(used.terminate().success());
    used.change(|options| {
        let voters = "0@127.0.0.1:1,1@127.0.0.1:2,2@127.0.0.1:3";
        let options = options.env("KAFKA_CFG_CONTROLLER_QUORUM_VOTERS", voters);
        options.env("KAFKA_CFG_LOG_RETENTION_HOURS", "12345").expect_log("KAFKA_CFG_")
    });
    used.restart();
    assert_serves(&used);
    used.wait_for_log("KAFKA_CFG_CONTROLLER_QUORUM_VOTERS: ignored");
    let get = format!("config get log.retention.hours -o json -b {}", used.bootstrap());
    assert!(output_of(used.dir(), &get).contains("12345"));

    // Without the variables, it would now delete records that it has kept so far.
    assert!(used.terminate().success());
    used.change(|options| options.env("KAFKA_CFG_LOG_RETENTION_HOURS", "long"));
    used.spawn();
    assert_eq!(used.wait_for_exit(NODE_TIMEOUT).code(), Some(2));
}

/// Runs a command in `dir`, and returns all its output.
fn output_of(dir: &Path, line: &str) -> String {
    let mut command = Command::new(tidelog());
    command.args(line.split(' ')).current_dir(dir).env("MY_PROTOCOL", "PLAINTEXT");
    let output = command.output().expect("the binary");
    String::from_utf8([output.stdout, output.stderr].concat()).expect("text")
}

#[test]
fn config_check_finds_all_refusals_at_once_and_names_listeners_without_ipv6() {
    let (node, dir) = (Node::start(Options::default()), tempfile::tempdir().unwrap());
    let secure = "log.dirs=a,b\nlisteners=SASL_SSL://0.0.0.0:1\nssl.keystore.location=no.jks\n\
        sasl.enabled.mechanisms=OAUTHBEARER\nsasl.oauthbearer.jwks.endpoint.url=file:no.json";
    let other_id = format!("node.id=77\nlog.dirs={}", node.dir().display());
    let mut missed = Vec::new();
    for (text, parts) in [
        (secure, &["several are not supported", "no.jks", "no.json", "only IPv4"][..]),
        (&other_id, &["cannot start"]),
    ] {
        fs::write(dir.path().join("a.properties"), text).unwrap();
        let output = output_of(dir.path(), "config check a.properties");
        missed.extend(parts.iter().copied().filter(|part| !output.contains(part)));
    }
    assert_eq!(missed, [""; 0]);
}

#[test]
fn commands_take_kafkas_addresses_config_providers_and_files_from_windows() {
    let (node, dir) = (Node::start(Options::default()), tempfile::tempdir().unwrap());
    let providers = "\u{feff}config.providers=env\r\nsecurity.protocol=${env:MY_PROTOCOL}\r\n\
        config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider";
    for (options, text) in [
        ("a -b ", "\u{feff}marked\r\n"),
        ("a -b ", "\u{feff}"),
        ("a --input json -b ", "\u{feff}{\"value\":\"json\"}\n"),
        ("a --input json -b ", "\r\n{\"value\":\"blank\"}\n \n"),
        ("a --input whole -b ", "\u{feff}whole"),
        ("a -b PLAINTEXT://", "named"),
        ("a --command-config client -b ", "provided"),
    ] {
        fs::write(dir.path().join("a"), text).unwrap();
        fs::write(dir.path().join("client"), providers).unwrap();
        output_of(dir.path(), &format!("produce t --create {options}{}", node.bootstrap()));
    }
    let line = format!("consume t --from start --until end -b {}", node.bootstrap());
    let expected = "marked\njson\nblank\n\u{feff}whole\nnamed\nprovided\n";
    assert_eq!(output_of(dir.path(), &line), expected);
}
