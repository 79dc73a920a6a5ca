//! Tests that the way back and the export skip and rewind nothing, with a node as the source.

use std::process::{Child, Command, Stdio};

use kafka_protocol::messages::OffsetFetchRequest;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tidelog_tests::{
    external_programs::{tidelog, wait_until, wait_with_backoff},
    groups::{commit, committed, group_id},
    mirror::{Commands, SourceFiles},
    node::{NODE_TIMEOUT, Node, Options},
};

const DESCRIBE: &str = "tidelog mirror describe old -o json";

/// Two nodes, whose topics have five records at first. All but `input` are promoted.
struct Pair {
    source: Node,
    destination: Node,
    old: Commands,
    new: Commands,
    files: SourceFiles,
}

/// A running `tidelog mirror copy-back`.
struct Copier(Child);

#[test]
fn no_group_is_rewound_and_no_record_is_skipped_on_the_way_back() {
    let mut pair = Pair::start();
    the_preview_says_that_this_source_takes_no_markers(&pair);
    let copier = Copier::start(&pair);
    an_offset_beyond_the_sources_end_is_replaced(&pair);
    go_back_commits_a_group_that_moved_before_its_input(&pair);
    a_topic_that_is_selected_again_rewinds_no_group(&pair);
    diverge_while_no_copier_runs(&pair, copier);
    let copier = Copier::start(&pair);
    a_returning_copier_reports_and_changes_nothing(&pair);
    copier.stop();
    pair.destination.kill();
    the_export_starts_where_the_logs_differ(&pair);
}

fn the_preview_says_that_this_source_takes_no_markers(pair: &Pair) {
    let flags = format!("--dry-run --source-config {}", pair.source_config());
    pair.new.check(&format!("tidelog mirror copy-back old {flags}"), 1, "the source is Tidelog");
}

fn an_offset_beyond_the_sources_end_is_replaced(pair: &Pair) {
    commit_offset(&pair.source, "stale", "events", 14);
    commit_offset(&pair.destination, "stale", "events", 4);
    wait_with_backoff("the offset is copied", NODE_TIMEOUT, || {
        pair.at_source("stale", "events") == Some(4)
    });
}

fn go_back_commits_a_group_that_moved_before_its_input(pair: &Pair) {
    pair.new.succeed(&["seq 3 | tidelog produce output"]);
    pair.new.succeed(&["tidelog topic alter output -c retention.ms=30d --yes"]);
    commit_offset(&pair.destination, "early", "input", 5);
    commit_offset(&pair.destination, "reader", "output", 6);
    pair.new.wait_for("tidelog mirror describe old", |output| output.contains(" moved "));
    let flags = format!("--topics output --yes --source-config {}", pair.source_config());
    let result = pair.new.check(&format!("tidelog mirror go-back old {flags}"), 0, "verified");
    let alter = result.split('`').rfind(|it| it.starts_with("tidelog topic alter")).expect(&result);
    assert!(alter.ends_with(&format!("--command-config {}", pair.source_config())), "{alter}");
    pair.new.succeed(&[&format!("{alter} --yes")]);
    pair.old.check("tidelog topic describe output", 0, "retention.ms=2592000000");
    pair.new.check("tidelog mirror describe old", 0, "output     excluded");
    assert_eq!(pair.at_source("early", "input"), Some(5));
    assert_eq!(pair.at_source("reader", "output"), Some(6));
}

fn a_topic_that_is_selected_again_rewinds_no_group(pair: &Pair) {
    commit_offset(&pair.source, "reader", "output", 8);
    let warning = "copies these topics again: output\n";
    pair.new.check("tidelog mirror alter old --exclude other --yes", 0, warning);
    pair.new.wait_for(DESCRIBE, |output| output.contains("reader is further in output-0"));
    assert_eq!(pair.at_source("reader", "output"), Some(8));
}

fn diverge_while_no_copier_runs(pair: &Pair, copier: Copier) {
    pair.new.succeed(&["seq 5 | tidelog produce recreated; seq 2 | tidelog produce events"]);
    commit_offset(&pair.destination, "batch", "events", 3);
    wait_with_backoff("the records and the offset are copied", NODE_TIMEOUT, || {
        pair.at_source("batch", "events") == Some(3)
            && pair.progress("recreated") == Some((10, String::new()))
            && pair.progress("events") == Some((7, String::new()))
    });
    copier.stop();
    commit_offset(&pair.source, "batch", "events", 7);
    pair.old.succeed(&[
        "tidelog topic trim recreated --before end --yes",
        "seq 2 | tidelog produce foreign",
    ]);
    assert_eq!(pair.destination.wire().delete_topic("recreated").expect("a response"), 0);
    pair.new.succeed(&[
        "tidelog topic create recreated; seq 20 | tidelog produce recreated",
        "seq 11 14 | tidelog produce foreign",
    ]);
}

fn a_returning_copier_reports_and_changes_nothing(pair: &Pair) {
    let problems = [
        "batch is further in events-0",
        "recreated-0 differs at offset 0",
        "foreign-0 differs at offset 5",
    ];
    pair.new.wait_for(DESCRIBE, |output| problems.iter().all(|text| output.contains(text)));
    wait_with_backoff("the copier commits the stop", NODE_TIMEOUT, || {
        pair.progress("foreign") == Some((5, "unverified".to_owned()))
    });
    assert_eq!(pair.at_source("batch", "events"), Some(7));
    let described = pair.old.check("tidelog topic describe recreated -o json", 0, "");
    let described: Value = described.parse().expect("JSON");
    assert_eq!(described[0]["partitions"][0]["end"], 10);
}

fn the_export_starts_where_the_logs_differ(pair: &Pair) {
    let topics = "events foreign recreated";
    let export = format!(
        "tidelog wal export {topics} --data-dir {} --from <(tidelog topic describe {topics} \
         -o json)",
        pair.destination.dir().display()
    );
    let output = pair.old.check(&export, 0, "foreign-0: exported from offset 5 instead of 7");
    let records = output.lines().filter_map(|line| line.parse::<Value>().ok());
    let found = records.map(|record| format!("{} {}", record["topic"], record["offset"]));
    let foreign = (5..9).map(|offset| format!("\"foreign\" {offset}"));
    let recreated = (0..20).map(|offset| format!("\"recreated\" {offset}"));
    assert_eq!(Vec::from_iter(found), Vec::from_iter(foreign.chain(recreated)));

    pair.old.succeed(&["seq 3 | tidelog produce foreign"]);
    pair.old.check(&export, 1, "foreign-0: offsets 9 to 9 are only in the other cluster");
}

fn commit_offset(node: &Node, group: &str, topic: &str, offset: i64) {
    wait_with_backoff("the coordinator accepts the commit", NODE_TIMEOUT, || {
        commit(&mut node.wire(), group, topic, offset).is_ok_and(|code| code == 0)
    });
}

impl Pair {
    fn start() -> Pair {
        let options = Options::default().set("offsets.topic.num.partitions", "3");
        let options = options.set("transaction.state.log.num.partitions", "1");
        let source = Node::start(options.clone());
        let (files, options) = SourceFiles::new(options);
        files.write("old", &format!("bootstrap.servers={}\n", source.bootstrap()));
        let destination = Node::start(options);
        let old = Commands(source.bootstrap());
        let new = Commands(destination.bootstrap());
        for topic in ["input", "output", "events", "foreign", "recreated"] {
            old.succeed(&[&format!("seq 5 | tidelog produce {topic} --create")]);
        }
        old.succeed(&["tidelog group reset early --create -t input --to 2 --yes"]);
        new.succeed(&[
            "tidelog mirror create old --yes",
            "tidelog mirror promote old --topics 'output|events|foreign|recreated' --yes",
            "tidelog mirror verify old --group early",
        ]);
        Pair { source, destination, old, new, files }
    }

    fn source_config(&self) -> String {
        self.files.dir().join("old.properties").display().to_string()
    }

    fn at_source(&self, group: &str, topic: &str) -> Option<i64> {
        committed(&mut self.source.wire(), group, topic)
    }

    /// Returns the offset and the metadata that the copier has committed.
    fn progress(&self, topic: &str) -> Option<(i64, String)> {
        let group = group_id("tidelog-way-back-old");
        let request = OffsetFetchRequest::default().with_group_id(group).with_topics(None);
        let response = self.destination.wire().call(&request, 7).expect("a response");
        let found = response.topics.iter().find(|found| found.name.as_str() == topic)?;
        let partition = found.partitions.first()?;
        let metadata = partition.metadata.as_deref().unwrap_or_default();
        Some((partition.committed_offset, metadata.to_owned()))
    }
}

impl Copier {
    fn start(pair: &Pair) -> Copier {
        let mut command = Command::new(tidelog());
        command.args(["mirror", "copy-back", "old", "--yes", "-b", &pair.new.0]);
        command.args(["--source-config", &pair.source_config()]);
        Copier(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn().expect("a process"))
    }

    /// After SIGTERM, the next copier need not wait for a session timeout.
    fn stop(mut self) {
        kill_process(Pid::from_child(&self.0), Signal::TERM).expect("a child of ours");
        wait_until("the copier exits", NODE_TIMEOUT, || {
            self.0.try_wait().expect("a child of ours").is_some()
        });
        assert!(self.0.wait().expect("a child of ours").success());
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
