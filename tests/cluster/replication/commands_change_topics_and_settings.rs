//! Tests `topic alter`, `topic trim`, `config` and `group describe`, on three nodes and on Kafka.

use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    time::{SystemTime, UNIX_EPOCH},
};

use serde_json::{Value, json};
use tidelog_tests::{
    apache_kafka::ApacheKafka,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{finish, tidelog, wait_until},
    ports,
    topics::wait_until_in_sync,
};

use crate::{REPLICAS, options};

const HOUR_MS: u64 = 3_600_000;
const SECRET: &str = "hunter2";

#[test]
fn topics_and_settings_change_as_previewed_on_three_nodes() {
    let options = options().set("offsets.topic.num.partitions", "3");
    let options = options.set("ssl.key.password", SECRET).expect_log("without effect here");
    let mut cluster = Cluster::start(3, options);
    let cli = Cli { servers: cluster.bootstrap() };
    alter_topics(&cli);
    trim_and_measure_lag(&cli);
    change_broker_settings(&cli);
    cli.exits("config set num.io.threads=many -y", 1, "a whole number");
    cli.exits("config set num.io.threads=16 -y", 0, "num.io.threads has no effect in Tidelog");
    cli.wait_for("config get num.io.threads", "16     cluster");
    change_one_of_three_nodes(&cli);
    change_replicas(&cli, &cluster);

    cluster[3].kill();
    let down = cli.succeeds("config set message.max.bytes=4000 --node 3 --yes");
    assert!(down.contains("unknown  4 kB (node)"), "{down}");
    cluster[3].restart();
    cli.wait_for("config get message.max.bytes --node 3", "4000   node");
}

#[test]
#[ignore = "needs Apache Kafka"]
fn topics_and_settings_change_as_previewed_on_apache_kafka() {
    let settings = [
        ("offsets.topic.replication.factor", "1"),
        ("offsets.topic.num.partitions", "1"),
        ("ssl.key.password", SECRET),
        ("sasl.enabled.mechanisms", "PLAIN"),
        (
            "listener.name.sasl_plaintext.plain.sasl.jaas.config",
            "org.apache.kafka.common.security.plain.PlainLoginModule required;",
        ),
    ];
    let listener = format!("SASL_PLAINTEXT://127.0.0.1:{}", ports::free());
    let kafka = ApacheKafka::start(&listener, &settings.map(|(key, it)| (key, it.to_owned())));
    let cli = Cli { servers: format!("127.0.0.1:{}", kafka.port()) };
    alter_topics(&cli);
    trim_and_measure_lag(&cli);
    change_broker_settings(&cli);
    // Unlike Tidelog, Kafka has dynamic secrets.
    let key = "listener.name.plaintext.ssl.key.password";
    let preview = cli.succeeds(&format!("config set {key}={SECRET} --node 1 --dry-run"));
    assert!(preview.contains("[hidden] (node)"), "{preview}");
}

fn alter_topics(cli: &Cli) {
    cli.succeeds("topic create a b -p 2 -c max.message.bytes=5000");
    let shape = |topic: &str| {
        let described = &cli.json(&format!("topic describe {topic}"))[0];
        let config = &described["config"];
        let partitions = described["partitions"].as_array().map(Vec::len);
        json!([partitions, config["retention.ms"], config["max.message.bytes"]])
    };
    let alter = "topic alter a -c retention.ms=3600000 --unset max.message.bytes -p 3";
    let preview = cli.succeeds(&format!("{alter} --dry-run"));
    for expected in [
        "max.message.bytes  5 kB (topic)      1048588 (default)  a\n",
        "partitions         2                 3                  a\n",
        "retention.ms       7 days (default)  1 hour (topic)     a\n",
        "warning: topic a: keys will map to other partitions",
        "warning: topic a: shorter retention: records older than 1h will be deleted",
    ] {
        assert!(preview.contains(expected), "no {expected:?}: {preview}");
    }
    for (line, code, expected) in [
        (alter, 2, "--yes skips the confirmation"),
        ("topic alter a", 2, "--partitions"),
        ("topic alter a -p 3 --throttle 1MB", 2, "--replicas"),
        ("topic alter a -c retention.ms=1 --unset retention.ms", 2, "retention.ms is named twice"),
        ("topic alter a -p 1 -y", 1, "has 2 partitions, and none can be removed"),
        ("topic alter a --unset retention.mss -y", 3, "did you mean retention.ms"),
        ("topic alter a -p 3 -c retention.ms=-77 --dry-run", 1, "-77"),
        ("topic alter a c -p 3 -y", 3, "there is no topic c"),
    ] {
        cli.exits(line, code, expected);
    }
    assert_eq!(shape("a"), json!([2, null, "5000"]));
    assert!(cli.succeeds(&format!("{alter} --yes")).contains("changed 1 topic\n"));
    cli.wait_for(&format!("{alter} --dry-run"), "nothing to change\n");
    wait_until("a has changed", CLUSTER_TIMEOUT, || shape("a") == json!([3, "3600000", null]));
    assert_eq!(shape("b"), json!([2, null, "5000"]));
}

fn trim_and_measure_lag(cli: &Cli) {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock that was set");
    let now_ms = u64::try_from(since.as_millis()).expect("this age");
    // One batch, with one record for each of the last ten hours. It exceeds a fetch's size limit.
    let record = |offset: u64| {
        let timestamp = now_ms - (10 - offset) * HOUR_MS;
        format!("{}\n", json!({"value": "x".repeat(1000), "timestamp": timestamp}))
    };
    cli.succeeds("topic create log -p 3");
    for partition in 0..3 {
        let line = format!("produce log -p {partition} --input json --compression none");
        assert_eq!(cli.run(&line, &(0..10).map(record).collect::<String>()).0, 0);
    }
    let described = &cli.json("topic describe log")[0];
    assert!((30_000..31_000).contains(&described["bytes"].as_u64().unwrap_or(0)), "{described}");
    cli.succeeds("group reset readers --create -t log --to 3 --yes");
    cli.succeeds("group reset readers -t log -p 2 --to end --yes");
    assert_eq!(lag_hours(cli), json!([7, [7, 7, 0]]));

    let starts = || {
        let partitions = &cli.json("topic describe log")[0]["partitions"];
        json!([partitions[0]["start"], partitions[1]["start"], partitions[2]["start"]])
    };
    let trim = format!("topic trim log --before @{}", now_ms - 8 * HOUR_MS);
    assert_eq!(cli.json(&format!("{trim} --dry-run"))["partitions"][2]["deleted"], 2);
    cli.exits(&trim, 2, "nothing was changed");
    cli.exits("topic trim log --before 11 -y", 1, "ends at 10, before 11");
    cli.exits("topic trim log --before 1 -p 3 -y", 3, "has no partition 3");
    cli.exits("topic trim __consumer_offsets --before end --dry-run", 1, "can't be trimmed");
    assert_eq!(starts(), json!([0, 0, 0]));
    assert!(cli.succeeds(&format!("{trim} -y")).contains("deleted 6 records of topic log\n"));
    cli.succeeds("topic trim log --before 5 -p 1 -y");
    assert_eq!(starts(), json!([2, 5, 2]));
    assert_eq!(lag_hours(cli), json!([7, [7, 5, 0]]));
    watch_until_caught_up(cli);

    let all = cli.succeeds("topic alter --all -c cleanup.policy=compact -y");
    assert!(all.contains("topics a, b, log: compaction") && all.contains("changed 3 "), "{all}");
    cli.wait_for("topic trim log --before end --dry-run", "topic log is compacted");
}

/// Returns the lag of the group and of each partition, in whole hours.
fn lag_hours(cli: &Cli) -> Value {
    let group = &cli.json("group describe readers")[0];
    let hours = |of: &Value| of["lag_seconds"].as_u64().map(|seconds| seconds / 3600);
    let partitions = [0, 1, 2].map(|index| hours(&group["partitions"][index]));
    json!([hours(group), partitions])
}

fn watch_until_caught_up(cli: &Cli) {
    let mut watch = cli.command("group describe readers --watch");
    let mut watch = watch.stdout(Stdio::piped()).spawn().expect("it starts");
    let lines = BufReader::new(watch.stdout.take().expect("a pipe")).lines();
    // There is a screen every 2 s, so this bounds the wait.
    let mut lines = lines.take(1_000).map(|line| line.expect("text"));
    let first = lines.next();
    cli.succeeds("group reset readers -t log --to end --yes");
    let has_caught_up = lines.any(|line| line.starts_with("readers: 0 records behind"));
    watch.kill().and_then(|()| watch.wait()).expect("a child of ours");
    assert_eq!(first.as_deref(), Some("readers: 12 records behind, 0 members, empty"));
    assert!(has_caught_up);
}

fn change_broker_settings(cli: &Cli) {
    let get = "config get message.max.bytes --node 1";
    for (line, code, expected) in [
        ("config set message.max.bytes=2000", 2, "1048588 (default)  2 kB (cluster)"),
        ("config set message.max.bytes=2000 --dry-run", 0, "dry run: nothing was changed"),
        ("config set message.max.bytes=-77 --dry-run", 1, "-77"),
        ("config set message.max.byte=2000 -y", 3, "did you mean message.max.bytes"),
        ("config get retention.ms", 3, "`tidelog topic alter TOPIC -c retention.ms=VALUE`"),
        ("config set node.id=7 -y", 1, "node.id can't change while a node runs"),
        ("config set ssl.key.password:hunter2", 2, "argument 1: expected KEY=VALUE"),
        ("config set message.max.bytes=2000 --node 9 -y", 3, "no node 9"),
        ("config get --node 9", 3, "no node 9 is running"),
        ("config get ssl.key.password", 0, "[hidden]  static"),
        ("config get --all -o json", 0, "\"secret\": true"),
        ("config set log.retention.ms=60000 --dry-run", 0, "older than 1m will be deleted"),
        ("config unset message.max.bytes -y", 0, "nothing to change"),
        (get, 0, "1048588  default"),
    ] {
        cli.exits(line, code, expected);
    }
    for (line, expected) in [
        ("config set message.max.bytes=2000", "2000   cluster"),
        ("config set message.max.bytes=3000 --node 1", "3000   node"),
        ("config unset message.max.bytes --node 1", "2000   cluster"),
        ("config unset message.max.bytes", "1048588  default"),
    ] {
        cli.succeeds(&format!("{line} --yes"));
        cli.wait_for(get, expected);
    }
}

fn change_one_of_three_nodes(cli: &Cli) {
    cli.succeeds("config set max.connections=500 --node 2 --yes");
    cli.wait_for("config get max.connections", "500 ");
    let set = cli.succeeds("config set max.connections=600 --yes");
    assert!(set.contains("`tidelog config unset max.connections --node 2` removes it"), "{set}");
    let table = "SETTING          VALUE  ORIGIN   CHANGES   NODES\n\
                 max.connections  600    cluster  any time  1, 3\n\
                 max.connections  500    node     any time  2\n";
    cli.wait_for("config get max.connections", table);
}

fn change_replicas(cli: &Cli, cluster: &Cluster) {
    cli.succeeds("topic create single -p 2 -r 1");
    cli.succeeds("topic alter single --replicas 3 -c min.insync.replicas=2 --yes");
    wait_until_in_sync(cluster, "single", REPLICAS);
    cli.wait_for("topic describe single", "min.insync.replicas=2");
    let fewer = cli.succeeds("topic alter single --replicas 1 --yes");
    assert!(fewer.contains("min.insync.replicas is 2, but with 1 replica"), "{fewer}");
    wait_until_in_sync(cluster, "single", 1);
}

/// Runs commands against one cluster.
struct Cli {
    servers: String,
}

impl Cli {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(tidelog());
        command.args(line.split(' ')).env("TIDELOG_BOOTSTRAP_SERVERS", &self.servers);
        command
    }

    /// Returns a command's exit code, and its standard output followed by its standard error.
    fn run(&self, line: &str, input: &str) -> (i32, String) {
        let ended = finish(self.command(line), input);
        let output = String::from_utf8([ended.stdout, ended.stderr].concat()).expect("text");
        assert!(!output.contains(SECRET), "{line}: {output}");
        (ended.status.code().expect("no signal"), output)
    }

    #[track_caller]
    fn succeeds(&self, line: &str) -> String {
        self.exits(line, 0, "")
    }

    #[track_caller]
    fn exits(&self, line: &str, code: i32, expected: &str) -> String {
        let (ended, output) = self.run(line, "");
        assert!(ended == code && output.contains(expected), "{line}: {ended}: {output}");
        output
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        let output = self.succeeds(&format!("{line} -o json"));
        let mut values = serde_json::Deserializer::from_str(&output).into_iter();
        values.next().expect("a value").expect("JSON")
    }

    /// Repeats a command until it prints `expected`. Brokers learn of a change at different times.
    fn wait_for(&self, line: &str, expected: &str) {
        let what = format!("`{line}` prints {expected:?}");
        wait_until(&what, CLUSTER_TIMEOUT, || self.run(line, "").1.contains(expected));
    }
}
