//! Tests the commands and the load tool against a node with TLS, SASL, ACLs and quotas.

use std::{
    fs,
    io::Write as _,
    process::{Command, Stdio},
    time::Duration,
};

use tempfile::TempDir;
use tidelog_security::tls::CertificateAuthority;
use tidelog_tests::{
    external_programs::{finish, tidelog, wait_until},
    node::{NODE_TIMEOUT, Node, Options},
    ports,
    short_loads::run_until_measured,
    status::unwrapped,
};

/// A node whose SASL_SSL listener knows `alice`. She has all rights for names that begin with `a`.
struct ClosedNode {
    node: Node,
    /// The address of the SASL_SSL listener.
    server: String,
    dir: TempDir,
}

impl ClosedNode {
    fn start(options: Options) -> ClosedNode {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let [ours, other] =
            ["ours", "other"].map(|name| CertificateAuthority::generate(name).expect("a name"));
        let own = ours.issue("node", &["127.0.0.1"], Duration::from_hours(1)).expect("an address");
        let keystore = format!("{}{}", own.key_pem.expose(), own.certificate_pem);
        let (ours, other) = (ours.certificate_pem(), other.certificate_pem());
        for (name, pem) in [("ca.pem", ours), ("other.pem", other), ("node.pem", &keystore)] {
            fs::write(dir.path().join(name), pem).expect("a directory of ours");
        }
        let server = format!("127.0.0.1:{}", ports::free());
        let options = options
            .listen(&format!("SASL_SSL://{server}"))
            .set("ssl.keystore.location", &dir.path().join("node.pem").to_string_lossy())
            .set("sasl.enabled.mechanisms", "SCRAM-SHA-512")
            .set("sasl.scram.initial.users", "SCRAM-SHA-512=[name=alice,password=hunter2]")
            .set("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer")
            .set("offsets.topic.num.partitions", "1");
        let closed = ClosedNode { node: Node::start(options), server, dir };
        for kind in ["topic", "group", "transactional-id"] {
            closed.operate(&format!("acl add --user alice --operation all --{kind} a --prefix"));
        }
        closed
    }

    /// Runs a command through the operator socket, which ignores `--command-config`.
    fn operate(&self, line: &str) {
        let socket = format!("unix:{}", self.node.dir().display());
        let (code, output) = self.run(&format!("{line} -b {socket}"), "security.protocol=?", "");
        assert_eq!(code, 0, "{line}: {output}");
    }

    /// Returns a command for `alice`, with one more line in her properties.
    fn command(&self, line: &str, property: &str) -> Command {
        let properties = format!(
            "security.protocol=SASL_SSL\nssl.ca.location=ca.pem\nsasl.mechanisms=SCRAM-SHA-512\n\
             sasl.username=alice\nsasl.password=hunter2\n{property}"
        );
        fs::write(self.dir.path().join("client.properties"), properties).expect("a file of ours");
        let mut command = Command::new(tidelog());
        command.args(line.split(' ')).current_dir(&self.dir);
        command.env("TIDELOG_COMMAND_CONFIG", "client.properties");
        command.env("TIDELOG_BOOTSTRAP_SERVERS", &self.server);
        command
    }

    /// Returns a command's exit code and all its output.
    fn run(&self, line: &str, property: &str, input: &str) -> (i32, String) {
        let ended = finish(self.command(line, property), input);
        let output = String::from_utf8([ended.stdout, ended.stderr].concat()).expect("text");
        assert!(!output.contains("hunter"), "{line}: {output}");
        (ended.status.code().expect("no signal"), output)
    }

    fn succeeds(&self, line: &str, input: &str) -> String {
        let (code, output) = self.run(line, "", input);
        assert_eq!(code, 0, "{line}: {output}");
        output
    }
}

#[test]
fn the_commands_work_for_a_user_with_few_rights() {
    let closed = ClosedNode::start(Options::default());
    closed.operate("topic create hidden");
    closed.succeeds("produce a --create", "one\ntwo\n");
    assert!(closed.succeeds("consume a --group a --max 1", "").starts_with("one\n"));
    for line in ["topic list", "topic describe a", "group list", "transaction list", "status"] {
        let output = closed.succeeds(line, "");
        assert!(!output.contains("hidden"), "{line}: {output}");
    }
    assert!(closed.succeeds("topic describe a", "").contains("the sizes are left out"));
    assert!(closed.succeeds("group describe a", "").contains("the oldest unread record is "));
    let status = closed.succeeds("status", "");
    assert!(status.contains("1 of 1 behind") && status.contains("not checked: "), "{status}");
    // The operator also sees the disk, which may be almost full.
    let (_, status) =
        closed.run(&format!("status -b unix:{}", closed.node.dir().display()), "", "");
    assert!(
        status.contains("topics   2 ") && !unwrapped(&status).contains("lacks Describe"),
        "{status}"
    );
}

#[test]
fn a_user_who_may_not_read_a_topic_gets_the_lag_without_seconds() {
    let closed = ClosedNode::start(Options::default());
    closed.succeeds("produce a --create", "one\ntwo\n");
    closed.succeeds("consume a --group a --max 1", "");
    closed.operate("acl add --user alice --deny --operation read --topic a");
    let described = closed.succeeds("group describe a", "");
    let expected = "a: 1 record behind, 0 members, empty\n\
                    showing the lag in seconds needs the right to read a\n";
    assert!(described.starts_with(expected), "{described}");
}

/// A retry would outlast the test's own timeout.
#[test]
fn a_refusal_is_not_retried_and_names_its_remedy() {
    let closed = ClosedNode::start(Options::default());
    closed.operate("topic create a read-only");
    closed.operate("acl add --user alice --operation read --topic read-only");
    let by_name = format!("-b {}", closed.server.replace("127.0.0.1", "localhost"));
    let open = format!("-b {}", closed.node.bootstrap());
    let list = |flags: &str| format!("topic list --timeout 1h {flags}").trim().to_owned();
    let verify = |topic| format!("bench verify --patience 60m --topic {topic}");
    for (line, property, code, expected) in [
        (list(""), "sasl.password=hunter3", 1, "the SCRAM-SHA-512 login failed"),
        (
            list(""),
            "sasl.mechanisms=PLAIN",
            1,
            "the broker has no mechanism PLAIN, only SCRAM-SHA-512",
        ),
        (list(""), "ssl.ca.location=other.pem", 1, "signed by an unknown CA"),
        (list(""), "ssl.ca.location=none.pem", 2, "client.properties: ssl.truststore.location"),
        (list(&by_name), "", 1, "wrong host name"),
        (list(""), "security.protocol=PLAINTEXT", 4, "if this port has TLS, pass --command"),
        (list(""), "security.protocol=SASL_PLAINTEXT", 4, "set security.protocol=SASL_SSL"),
        (list(""), "security.protocol=SSL", 4, "if this port requires a login"),
        (list(&open), "", 4, "if this port has no TLS"),
        (list(&open), "security.protocol=SASL_PLAINTEXT", 1, "it accepts no SASL login"),
        (list("-b unix:."), "", 4, "must be the data directory of a running node"),
        ("produce hidden --timeout 1h".to_owned(), "", 1, "`tidelog acl why"),
        ("produce read-only --timeout 1h".to_owned(), "", 1, "`tidelog acl why"),
        ("consume a --group hidden --timeout 1h".to_owned(), "", 1, "`tidelog acl why"),
        (format!("raft status -b {}", closed.server), "", 1, "`tidelog acl why"),
        ("raft status --timeout 1h".to_owned(), "", 1, "`tidelog acl why"),
        ("config get --timeout 1h".to_owned(), "", 1, "`tidelog acl why"),
        ("topic alter read-only -p 2 -y".to_owned(), "", 1, "`tidelog acl why"),
        ("bench --topic hidden".to_owned(), "", 1, "`tidelog acl why"),
        ("bench --topic a".to_owned(), "security.protocol=PLAINTEXT", 1, "needs --command-config"),
        (verify("hidden"), "", 1, "`tidelog acl why"),
        (verify("a"), "sasl.password=hunter3", 1, "the SCRAM-SHA-512 login failed"),
    ] {
        let (ended, output) = closed.run(&line, property, "record\n");
        assert!(
            ended == code && output.contains(expected),
            "{line}, {property}: {ended}: {output}"
        );
    }
}

#[test]
fn a_long_running_command_renews_its_session() {
    let closed = ClosedNode::start(Options::default().set("connections.max.reauth.ms", "2000"));
    let mut produce = closed.command("produce a --create", "");
    let mut produce = produce.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut input = produce.stdin.take().unwrap();
    let count = |series: &str| closed.node.metric(series).unwrap_or(0.0);
    wait_until("more logins than connections", NODE_TIMEOUT, || {
        writeln!(input, "record").unwrap();
        count("tidelog_logins_total{listener=\"SASL_SSL\",result=\"accepted\"}")
            > count("tidelog_connections_total{listener=\"SASL_SSL\"}")
    });
    drop(input);
    assert!(produce.wait().unwrap().success());
}

#[test]
fn loads_run_over_tls_and_wait_for_a_quota() {
    let closed = ClosedNode::start(Options::default().set("quota.window.num", "2"));
    closed.succeeds(
        "bench verify --topic a --concurrency 1 --partitions 1 --duration 3s --rate 100",
        "",
    );
    closed.operate("quota set --user alice --produce 20000 --fetch 20000");
    let load = "--mode produce-consume --partitions 1 --inflight 1 --warmup 0s";
    run_until_measured(1000, |duration| {
        let line = format!("bench --topic a {load} {duration} --report report.json");
        match closed.run(&line, "", "") {
            // A slow machine needs a longer run to reach the quota.
            (0, output) if !output.contains("a quota limits this load") => (1, output),
            ended => ended,
        }
    });
    let report = fs::read_to_string(closed.dir.path().join("report.json")).unwrap();
    assert!(report.contains("client.properties") && !report.contains("hunter2"), "{report}");
}
