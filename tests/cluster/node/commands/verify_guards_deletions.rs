//! Tests the checks that the manual puts before the deletion of a promoted mirror's source.

use std::fs;

use tidelog_tests::{
    external_programs::root,
    mirror::{Commands, SourceFiles},
    node::{Node, Options},
    status::{wait_for_finding, wait_for_findings, wait_until_fixed},
};

use crate::disks::lost_transaction_records::Producer;

const LATE: &str = "only at the source";
const VERIFY: &str = "tidelog mirror verify old";

/// A source with one record in `orders`, and a node that has copied it with the mirror `old`.
struct Pair {
    source: Node,
    destination: Node,
    old: Commands,
    new: Commands,
    _files: SourceFiles,
}

#[test]
fn a_record_that_is_written_just_before_a_procedures_check_fails_it() {
    let pair @ Pair { old, new, .. } = &Pair::start();
    pair.promote_at(1);
    for (page, heading, mirror) in [
        ("moving-from-kafka.md", "Cut over", "kafka"),
        ("mirrors.md", "A standby cluster", "primary"),
    ] {
        let page = fs::read_to_string(root().join("docs/operations").join(page)).expect("the page");
        let section = page.split("\n## ").find(|it| it.starts_with(heading)).expect("the heading");
        let check = section.split('`').find(|it| it.starts_with("tidelog mirror verify"));
        let check = check.expect("a check").replace(mirror, "old").replace("REGEX", "orders");
        let check = check.replace("$NEW", &new.0);
        new.succeed(&[&check]);
        old.check(&format!("echo late | tidelog produce orders && {check}"), 1, LATE);
        old.succeed(&["tidelog topic trim orders --before end --yes"]);
    }
}

#[test]
fn a_topic_that_only_the_source_has_fails_the_check_if_it_is_selected() {
    let pair @ Pair { old, new, .. } = &Pair::start();
    pair.promote_at(1);
    old.succeed(&["echo late | tidelog produce refunds --create"]);
    new.check(VERIFY, 1, "the source has the topic refunds");
    new.succeed(&[&format!("{VERIFY} --topics orders")]);
}

#[test]
fn records_that_only_this_cluster_has_deleted_fail_the_check_until_they_expire() {
    let pair @ Pair { old, new, .. } = &Pair::start();
    pair.promote_at(1);
    new.succeed(&["tidelog topic trim orders --before end --yes"]);
    new.check(VERIFY, 1, "this cluster has deleted the offsets 0 to 0");
    old.succeed(&["tidelog topic alter orders -c retention.ms=1 --yes"]);
    new.succeed(&[VERIFY]);
}

#[test]
fn a_late_write_stays_reported_without_the_source_until_it_is_acknowledged() {
    let mut pair = Pair::start();
    pair.promote_at(1);
    pair.old.succeed(&["echo late | tidelog produce orders"]);
    pair.new.wait_for(VERIFY, |output| output.contains(LATE));
    wait_for_findings(&format!("-b {}", pair.new.0), |all| {
        all.iter().any(|it| it.text.contains(LATE))
            && all.iter().all(|it| !it.text.contains("not stored yet"))
    });
    pair.source.kill();
    assert!(pair.destination.terminate().success());
    pair.destination.restart();
    let new = &pair.new;
    new.check("tidelog mirror delete old --yes", 0, LATE);
    new.check("tidelog status -o json", 5, LATE);
    new.succeed(&["tidelog loss acknowledge --all --yes", "tidelog status"]);
}

#[test]
fn status_reports_a_commit_that_a_forced_promotion_has_aborted() {
    let pair @ Pair { source, new, .. } = &Pair::start();
    let mut producer = Producer::init(source);
    producer.write(source, "committed");
    pair.promote_at(2);
    producer.end(source, true);
    let finding = wait_for_finding(&format!("-b {}", new.0), "mirror_source_written");
    assert!(finding.text.contains("committed records among the offsets 1 to 1"), "{finding:?}");
}

#[test]
fn the_advice_for_a_topic_that_the_source_has_deleted_promotes_only_that_topic() {
    let Pair { old, new, .. } = &Pair::start();
    for topic in ["eu.sales", "eu-sales"] {
        old.succeed(&[&format!("echo kept | tidelog produce {topic} --create")]);
        new.wait_for(&format!("tidelog consume {topic}"), |output| output.contains("kept"));
    }
    old.succeed(&["tidelog topic delete eu.sales --yes"]);
    let flags = format!("-b {}", new.0);
    let missing = wait_for_finding(&flags, "mirror_topic_missing");
    missing.run_quoted("tidelog mirror promote", &format!("--yes {flags}"));
    wait_until_fixed(&flags, "mirror_topic_missing");
    new.succeed(&["echo own | tidelog produce eu.sales"]);
    new.check("tidelog consume eu.sales", 0, "kept\nown");
    new.check("echo own | tidelog produce eu-sales", 1, "mirrored");
}

impl Pair {
    fn start() -> Pair {
        let options = Options::default().set("transaction.state.log.num.partitions", "1");
        let source = Node::start(options.clone());
        let (files, options) = SourceFiles::new(options);
        files.write("old", &format!("bootstrap.servers={}\n", source.bootstrap()));
        let destination = Node::start(options.expect_log("has aborted the transactions"));
        let (old, new) = (Commands(source.bootstrap()), Commands(destination.bootstrap()));
        old.succeed(&["echo first | tidelog produce orders --create"]);
        new.succeed(&["tidelog mirror create old --yes"]);
        Pair { source, destination, old, new, _files: files }
    }

    fn promote_at(&self, end: i64) {
        self.new.wait_for_mirror("old", |it| it["topics"][0]["partitions"][0]["end_offset"] == end);
        self.new.succeed(&["tidelog mirror promote old --force --yes"]);
    }
}
