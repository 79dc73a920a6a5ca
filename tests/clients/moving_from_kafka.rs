//! Follows `docs/operations/mirrormaker.md` with its own settings and commands: from Apache
//! Kafka to three nodes, and back.

use std::{
    fs::{self, File},
    ops::Range,
    os::unix::fs::symlink,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;
use tidelog_tests::{
    apache_kafka::ApacheKafka,
    cluster::Cluster,
    external_programs::{PROGRAM_TIMEOUT, finish, java, root, run, tidelog, tool},
    node::STANDARD_AUTHORIZER,
    ports,
};

const AUTHORIZER: [(&str, &str); 2] =
    [("authorizer.class.name", STANDARD_AUTHORIZER), ("super.users", "User:ANONYMOUS")];
/// Each poll starts a process, which takes processor time from the JVMs.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Writes records that must not be copied. They also make the two clusters' offsets differ.
const ABORTED_TRANSACTION: &str = "
import sys, confluent_kafka
producer = confluent_kafka.Producer({'bootstrap.servers': sys.argv[1], 'transactional.id': 'shop'})
producer.init_transactions()
producer.begin_transaction()
for number in range(100):
    producer.produce('orders', 'aborted', partition=number % 2)
producer.flush()
producer.abort_transaction()
";

#[test]
#[ignore = "needs Apache Kafka"]
fn records_settings_acls_and_offsets_move_from_kafka_and_back() {
    let kafka = start_kafka();
    let options = AUTHORIZER.iter().fold(crate::quick_groups(), |it, (k, v)| it.set(k, v));
    let cluster = Cluster::start(3, options.expect_node_failures());
    let mut shell = Shell::new(format!("127.0.0.1:{}", kafka.port()), cluster[1].bootstrap());
    fill_old_cluster(&shell);

    let mirror_maker = MirrorMaker::start(&shell, 1);
    shell.wait_for("tidelog acl list -b $NEW", |acls| acls.contains("User:billing"));
    check_topic_settings(&shell);
    check_acls(&shell);
    shell.wait_until_translated("lagging");
    shell.produce("$OLD", 1000..1100);
    shell.run("tidelog consume orders --group lagging --max 60 -b $OLD");
    cut_over(&shell, mirror_maker, 1100..1200);
    check_lagging_group(&shell);

    shell.run("tidelog topic delete orders --yes -b $OLD");
    (shell.old, shell.new) = (shell.new, shell.old);
    let mirror_maker = MirrorMaker::start(&shell, 2);
    cut_over(&shell, mirror_maker, 1200..1300);
}

fn start_kafka() -> ApacheKafka {
    let one_node = [
        ("offsets.topic.replication.factor", "1"),
        ("offsets.topic.num.partitions", "1"),
        ("transaction.state.log.replication.factor", "1"),
        ("transaction.state.log.min.isr", "1"),
        ("transaction.state.log.num.partitions", "1"),
        ("group.initial.rebalance.delay.ms", "0"),
        ("auto.create.topics.enable", "false"),
    ];
    let settings = one_node.iter().chain(&AUTHORIZER).map(|&(key, value)| (key, value.to_owned()));
    let listener = format!("SASL_PLAINTEXT://127.0.0.1:{}", ports::free());
    let jaas = "org.apache.kafka.common.security.scram.ScramLoginModule required;";
    let logins = [
        ("sasl.enabled.mechanisms", "SCRAM-SHA-256".to_owned()),
        ("listener.name.sasl_plaintext.scram-sha-256.sasl.jaas.config", jaas.to_owned()),
    ];
    ApacheKafka::start(&listener, &settings.chain(logins).collect::<Vec<_>>())
}

fn fill_old_cluster(shell: &Shell) {
    shell.run(
        "export TIDELOG_BOOTSTRAP_SERVERS=$OLD
        tidelog topic create orders -p 2 -c retention.ms=123456789 -c local.retention.ms=3600000
        echo correct-horse > shop.password
        tidelog user create shop --password-file shop.password
        tidelog quota set --user shop --produce 10MiB
        tidelog acl add --user shop --operation write --topic orders
        tidelog acl add --user billing --operation all --topic orders
        tidelog acl add --user billing --operation read --group billing
        tidelog acl add --user guest --deny --operation read --topic orders
        tidelog acl add --user intern --deny --operation read --topic ord --prefix",
    );
    let mut python = Command::new(tool("python/bin/python"));
    python.args(["-c", ABORTED_TRANSACTION, &shell.old]);
    run(python, "");
    shell.produce("$OLD", 0..1000);
    shell.run("tidelog consume orders --group lagging -b $OLD");
}

fn check_topic_settings(shell: &Shell) {
    let topic = shell.wait_for("tidelog topic describe orders -b $NEW", |_| true);
    assert!(topic.contains("retention.ms") && topic.contains("123456789"), "{topic}");
    assert!(!topic.contains("local.retention.ms"), "{topic}");
    shell.run("tidelog topic alter orders -c retention.ms=987654321 --yes -b $OLD");
    shell.wait_for("tidelog topic describe orders -b $NEW", |topic| topic.contains("987654321"));
}

/// Checks that MirrorMaker copies just the ACLs that the page says, then runs the page's commands.
fn check_acls(shell: &Shell) {
    let listed = shell.run("tidelog acl list -b $NEW");
    let words = |row: &str| row.split_whitespace().collect::<Vec<_>>().join(" ");
    let mut acls: Vec<_> = listed.lines().skip(1).map(words).collect();
    acls.sort();
    let expected = [
        "User:billing Allow Read Topic orders Literal *",
        "User:guest Deny Read Topic orders Literal *",
    ];
    assert_eq!(acls, expected);

    let inventory = shell.run(&page_block("tidelog user list"));
    for part in ["SCRAM-SHA-256", "User:intern", "10"] {
        assert!(inventory.contains(part), "no {part} in {inventory}");
    }
    shell.run(&page_block("tidelog user create"));
}

/// Moves the group `billing` and the producer, which then writes `numbers` to the new cluster.
fn cut_over(shell: &Shell, mirror_maker: MirrorMaker, numbers: Range<u32>) {
    shell.run("tidelog consume orders --group billing -b $OLD");
    let records = |cluster| {
        format!("tidelog consume orders --format '%p %k %s %h %T\\n' -b {cluster} | sort -s -k1,1")
    };
    let expected = shell.run(&records("$OLD"));
    assert_eq!(expected.lines().count(), numbers.start as usize);
    shell.wait_for(&records("$NEW"), |copied| copied == expected);
    shell.wait_until_translated("billing");
    shell.run(&page_block("tidelog group describe"));
    drop(mirror_maker);

    shell.produce("$NEW", numbers.clone());
    assert_eq!(shell.resume("billing"), numbers.collect::<Vec<_>>());
}

fn check_lagging_group(shell: &Shell) {
    let unread = shell.run("tidelog consume orders --group lagging -b $OLD");
    let resumed = shell.resume("lagging");
    assert_eq!(unread.lines().count(), 40);
    let mut skipped = sorted_numbers(&unread);
    skipped.retain(|number| !resumed.contains(number));
    assert!(skipped.is_empty(), "the group skipped {skipped:?}");
    assert!(resumed[0] >= 1000, "the group went back to {}", resumed[0]);
}

fn sorted_numbers(lines: &str) -> Vec<u32> {
    let mut numbers: Vec<_> = lines.lines().map(|line| line.parse().expect("a number")).collect();
    numbers.sort_unstable();
    numbers
}

/// Returns the language and the code of each block of the page.
fn page_blocks() -> Vec<(String, String)> {
    let page = fs::read_to_string(root().join("docs/operations/mirrormaker.md"));
    let page = page.expect("the page");
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.map(|(language, code)| (language.to_owned(), code.to_owned())).collect()
}

fn page_block(start: &str) -> String {
    let block = page_blocks().into_iter().find(|(_, code)| code.trim_start().starts_with(start));
    block.unwrap_or_else(|| panic!("no block of the page begins with {start}")).1
}

/// Runs scripts with the page's variables `OLD` and `NEW`.
struct Shell {
    old: String,
    new: String,
    dir: TempDir,
}

impl Shell {
    fn new(old: String, new: String) -> Shell {
        let dir = tempfile::tempdir().expect("a temporary directory");
        symlink(tidelog(), dir.path().join("tidelog")).expect("a link");
        Shell { old, new, dir }
    }

    fn command(&self, script: &str) -> Command {
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &format!("PATH=$PWD:$PATH\n{script}")]);
        bash.current_dir(self.dir.path()).env("OLD", &self.old).env("NEW", &self.new);
        bash
    }

    fn run(&self, script: &str) -> String {
        run(self.command(script), "")
    }

    /// Repeats a script until it succeeds with the expected output, and returns that.
    fn wait_for(&self, script: &str, is_expected: impl Fn(&str) -> bool) -> String {
        let deadline = Instant::now() + PROGRAM_TIMEOUT;
        loop {
            let output = finish(self.command(script), "");
            let stdout = String::from_utf8_lossy(&output.stdout);
            if output.status.success() && is_expected(&stdout) {
                return stdout.into_owned();
            }
            assert!(Instant::now() < deadline, "{script}: {output:?}");
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until a group is at the end of both partitions in the new cluster.
    fn wait_until_translated(&self, group: &str) {
        self.wait_for(&format!("tidelog group describe {group} -o json -b $NEW"), |json| {
            let group = &serde_json::from_str::<serde_json::Value>(json).expect("JSON")[0];
            group["lag"] == 0 && group["partitions"].as_array().is_some_and(|it| it.len() == 2)
        });
    }

    fn produce(&self, cluster: &str, numbers: Range<u32>) {
        let script = format!("tidelog produce orders --key-separator : --header a=b -b {cluster}");
        let lines: String = numbers.map(|number| format!("key-{number}:{number}\n")).collect();
        run(self.command(&script), &lines);
    }

    /// Joins a group in the new cluster with a stock consumer, and reads to the end. A partition
    /// without a committed offset yields nothing.
    fn resume(&self, group: &str) -> Vec<u32> {
        let script = format!("kcat -b $NEW -G {group} -X auto.offset.reset=latest -e -q orders");
        sorted_numbers(&self.run(&script))
    }
}

/// A MirrorMaker process. Dropping it kills the process.
struct MirrorMaker {
    process: Child,
    dir: TempDir,
}

impl MirrorMaker {
    /// Starts it with the first `blocks` of the page's settings. The second is for a single node.
    fn start(shell: &Shell, blocks: usize) -> MirrorMaker {
        let properties = page_blocks().into_iter().filter(|(language, _)| language == "properties");
        let settings: String = properties.take(blocks).map(|(_, code)| code).collect();
        let settings =
            settings.replace("kafka-1:9092", &shell.old).replace("tidelog-1:9092", &shell.new);
        // This only skips a slow scan of the class path.
        let discovery = "plugin.discovery=service_load\nnew.plugin.discovery=service_load\n";
        let dir = tempfile::tempdir().expect("a temporary directory");
        let file = dir.path().join("mirror.properties");
        fs::write(&file, settings + discovery).expect("a writable directory");
        let log = File::create(dir.path().join("log")).expect("a writable directory");
        let mut command = java("connect", "org.apache.kafka.connect.mirror.MirrorMaker");
        command.arg(file).stdin(Stdio::null()).stdout(Stdio::null()).stderr(log);
        MirrorMaker { process: command.spawn().expect("java runs"), dir }
    }
}

impl Drop for MirrorMaker {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.process.kill();
        let _ = self.process.wait();
        let log = fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
        let is_problem =
            |line: &&str| ["WARN", "ERROR", "Exception"].iter().any(|it| line.contains(it));
        log.lines().filter(is_problem).for_each(|line| eprintln!("MirrorMaker: {line}"));
    }
}
