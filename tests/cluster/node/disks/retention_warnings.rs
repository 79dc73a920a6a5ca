//! Tests retention that would delete records too early, or too late for the disk, and its warnings.

use tidelog_tests::{
    batch::Batch,
    external_programs::wait_until,
    mirror::Commands,
    node::{EXPIRED_ON_ARRIVAL, NODE_TIMEOUT, Node, Options, STANDARD_AUTHORIZER},
    status::{Finding, wait_for_finding, wait_for_findings, wait_until_fixed},
    wire::Wire,
};

use crate::commands::{
    everyday_commands::run,
    names_stay_text::{NAME, SHOWN, shell},
};

/// 30 days and an hour: the node's clock for retention may lag a little, and it rounds ages down.
const MONTH_MS: i64 = 30 * 86_400_000 + 3_600_000;
const EXPIRED: &str = "expired_on_arrival";
const EXCEEDED: &str = "limits_exceed_disk";

fn with_acls(options: Options) -> Options {
    options
        .set("authorizer.class.name", STANDARD_AUTHORIZER)
        .set("allow.everyone.if.no.acl.found", "true")
}

fn operator(node: &Node) -> Commands {
    Commands(format!("unix:{}", node.dir().display()))
}

/// Returns a batch with a key that is dated this long ago.
fn aged(age_ms: i64) -> Batch {
    let mut batch = Batch { keys: vec![b"key".to_vec()], ..Batch::new(vec![b"value".to_vec()]) };
    batch.timestamp_ms -= age_ms;
    batch
}

fn write(wire: &mut Wire, topic: &str, batch: &Batch) {
    assert_eq!(wire.produce(topic, batch.encode().freeze()).expect("a response").0, 0, "{topic}");
}

fn start_offset(wire: &mut Wire, topic: &str) -> i64 {
    wire.list_offset(topic, -2).expect("a response").1
}

/// The grace of late records ends below this free part of the disk.
fn quick_checks(free_percent: &str) -> Options {
    Options::default()
        .set("log.retention.check.interval.ms", "50")
        .set("log.retention.groups.min.free.percent", free_percent)
        .expect_log(EXPIRED_ON_ARRIVAL)
}

/// Waits for a whole check of all logs. The topic `timer` must have `retention.ms=1`.
fn await_retention_check(wire: &mut Wire) {
    // The second deletion comes from a check that began after this call.
    for _ in 0..2 {
        let end = start_offset(wire, "timer") + 1;
        write(wire, "timer", &aged(0));
        wait_until("a retention check", NODE_TIMEOUT, || start_offset(wire, "timer") == end);
    }
}

#[test]
fn a_backfill_outlasts_a_restart_until_retention_is_lowered_or_the_disk_is_low() {
    let mut node = Node::start(quick_checks("0"));
    run(&node, "tidelog topic create lowered kept && tidelog topic create timer -c retention.ms=1");
    let topics = ["lowered", "kept"];
    topics.iter().for_each(|topic| write(&mut node.wire(), topic, &aged(MONTH_MS)));
    assert!(node.terminate().success());
    node.restart();
    let mut wire = node.wire();
    await_retention_check(&mut wire);
    assert_eq!(topics.map(|topic| start_offset(&mut wire, topic)), [0, 0]);
    run(&node, "tidelog topic alter lowered -c retention.ms=6d --yes");
    wait_until("the grace ends", NODE_TIMEOUT, || start_offset(&mut wire, "lowered") == 1);
    assert_eq!(start_offset(&mut wire, "kept"), 0);
    assert!(node.terminate().success());
    node.change(|options| options.set("log.retention.groups.min.free.percent", "100"));
    node.restart();
    wait_until("the disk is low", NODE_TIMEOUT, || start_offset(&mut node.wire(), "kept") == 1);
}

#[test]
fn a_start_with_the_clock_far_ahead_deletes_nothing_and_raises_no_alarm() {
    // Without a grace, only the clock decides.
    let mut node = Node::start(quick_checks("100"));
    run(&node, "tidelog topic create current expired");
    write(&mut node.wire(), "current", &aged(0));
    assert!(node.terminate().success());
    node.change(|options| options.env("TIDELOG_TEST_CLOCK_AHEAD_MS", &MONTH_MS.to_string()));
    node.restart();
    let mut wire = node.wire();
    for end in [1, 2] {
        write(&mut wire, "expired", &aged(MONTH_MS));
        wait_until("a retention check", NODE_TIMEOUT, || start_offset(&mut wire, "expired") == end);
    }
    assert_eq!(start_offset(&mut wire, "current"), 0);
    assert_eq!(node.metric("tidelog_clock_skew_seconds").unwrap(), 0.0);
    node.wait_for_log("last wrote more than a day ago");
}

#[test]
fn records_that_arrive_expired_are_named_and_each_remedy_keeps_the_next() {
    let node = Node::start(quick_checks("0"));
    let (mut wire, flags) = (node.wire(), format!("-b {}", node.bootstrap()));
    run(&node, "tidelog topic create raised stamped");
    run(&node, "tidelog topic create timer -c retention.ms=1");
    for (topic, quoted) in [
        ("raised", "tidelog topic alter raised -c retention.ms=60d"),
        ("stamped", "tidelog topic alter stamped -c message.timestamp.type="),
    ] {
        write(&mut wire, topic, &aged(MONTH_MS));
        write(&mut wire, topic, &aged(MONTH_MS / 2));
        await_retention_check(&mut wire);
        assert_eq!(start_offset(&mut wire, topic), 0, "the warning comes before the deletion");
        let finding = wait_for_finding(&flags, EXPIRED);
        let expected = format!(
            "topic {topic} keeps records for 7d, and got 2 batches up to 30d old, the last from \
             client \"test\" of \"User:ANONYMOUS\" at 127.0.0.1"
        );
        assert!(finding.text.ends_with(&expected), "{finding:?}");
        run(&node, "tidelog status"); // a warning leaves the exit code at 0
        assert_eq!(
            node.metric(&format!("tidelog_node_problem{{kind=\"{EXPIRED}\"}}")).unwrap(),
            1.0
        );
        let remedy = finding.remedy.replace("TOPIC", topic).replace("TIME", "60d");
        Finding { remedy, ..finding }.run_quoted(quoted, &format!("--yes {flags}"));
        write(&mut wire, topic, &aged(MONTH_MS));
        wait_until_fixed(&flags, EXPIRED);
    }
    // A lower retention ends the grace, so only the remedies keep the records now.
    run(&node, "tidelog topic alter raised -c retention.ms=59d --yes");
    run(&node, "tidelog topic alter stamped -c retention.ms=6d --yes");
    await_retention_check(&mut wire);
    assert_eq!(start_offset(&mut wire, "raised"), 0);
    assert!(start_offset(&mut wire, "stamped") <= 2);
    write(&mut wire, "timer", &aged(MONTH_MS));
    node.wait_for_log("timer");
    let lines = node.log().into_iter().filter(|line| line.contains(EXPIRED_ON_ARRIVAL));
    let lines = Vec::from_iter(lines.filter(|line| line.contains("raised")));
    assert!(lines.len() == 1 && lines[0].contains("30d") && lines[0].contains("test"), "{lines:?}");
}

#[test]
fn only_appended_batches_that_retention_would_delete_are_counted() {
    let node = Node::start(Options::default().expect_log(EXPIRED_ON_ARRIVAL));
    let mut wire = node.wire();
    for (topic, setting, batch) in [
        ("compacted", "cleanup.policy=compact", aged(MONTH_MS)),
        ("held", "retention.groups=billing", aged(MONTH_MS)),
        ("unlimited", "retention.ms=-1", aged(MONTH_MS)),
        ("stamped", "message.timestamp.type=LogAppendTime", aged(MONTH_MS)),
        ("undated", "retention.ms=7d", Batch { timestamp_ms: -1, ..aged(0) }),
        ("recent", "retention.ms=7d", aged(MONTH_MS / 5)),
    ] {
        run(&node, &format!("tidelog topic create {topic} -c {setting}"));
        write(&mut wire, topic, &batch);
    }
    run(&node, "tidelog topic create strict -c message.timestamp.before.max.ms=1d");
    assert_ne!(wire.produce("strict", aged(MONTH_MS).encode().freeze()).unwrap().0, 0);
    run(&node, "tidelog topic create retried");
    let producer_id = wire.init_producer_id().unwrap();
    let retried = Batch { producer_id, producer_epoch: 0, base_sequence: 0, ..aged(MONTH_MS) };
    write(&mut wire, "retried", &retried);
    write(&mut wire, "retried", &retried);
    let flags = format!("-b {}", node.bootstrap());
    let finding = wait_for_finding(&flags, EXPIRED);
    let only = "low: topic retried keeps records for 7d, and got 1 batch up to";
    assert!(finding.text.contains(only) && !finding.text.contains(';'), "{finding:?}");
    run(&node, "tidelog topic delete retried --yes");
    wait_until_fixed(&flags, EXPIRED);
}

#[test]
fn the_warning_hides_forbidden_topics_and_shows_a_client_id_as_text() {
    let node = Node::start(with_acls(Options::default()).expect_log(EXPIRED_ON_ARRIVAL));
    run(&node, "tidelog topic create open secret");
    let mut wire = node.wire();
    // A connection is listed under the client id of its first request.
    let mut metadata = vec![0, 3, 0, 1, 0, 0, 0, 0, 0, NAME.len() as u8];
    metadata.extend(NAME.as_bytes().iter().chain(&[0; 4]));
    wire.send_frame(&metadata).and_then(|()| wire.receive_frame()).unwrap();
    write(&mut wire, "open", &aged(MONTH_MS));
    write(&mut wire, "secret", &aged(MONTH_MS));
    operator(&node).succeed(&["tidelog acl add -u other --operation describe --topic secret"]);
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), EXPIRED);
    assert!(finding.text.contains("topic open") && finding.text.contains(SHOWN), "{finding:?}");
    assert!(finding.text.ends_with("; 1 topic is not listed here"), "{finding:?}");
    assert!(!shell(&node, "tidelog status").contains("secret"));
    operator(&node).check("tidelog status -o json", 0, "topic secret");
    node.wait_for_log(SHOWN);
}

#[test]
fn limits_beyond_the_disk_are_named_and_lowered() {
    let node = Node::start(Options::default());
    let flags = format!("-b {}", node.bootstrap());
    run(
        &node,
        "tidelog topic create small -c retention.bytes=1MiB
         tidelog topic create compacted -c retention.bytes=9000TiB -c cleanup.policy=compact
         tidelog topic create unlimited",
    );
    let findings = wait_for_findings(&flags, |_| true);
    assert!(findings.iter().all(|finding| finding.kind != EXCEEDED), "{findings:?}");
    run(&node, "tidelog topic create large -p 3 -c retention.bytes=1000TiB; tidelog status");
    let finding = wait_for_finding(&flags, EXCEEDED);
    assert!(finding.text.ends_with("large may take the most: 3 replicas of 1000.0 TiB"));
    assert!(finding.command.starts_with("tidelog topic alter large -c "), "{finding:?}");
    finding.run_command(&format!("--yes {flags}"));
    wait_until_fixed(&flags, EXCEEDED);
}

#[test]
fn limits_that_the_user_may_not_read_are_left_out_without_a_refusal() {
    let node = Node::start(with_acls(Options::default()));
    run(&node, "tidelog topic create open secret -c retention.bytes=1000TiB");
    let allow = "tidelog acl add -u ANONYMOUS --operation describe --topic secret";
    operator(&node).succeed(&[allow]);
    let refusals = || node.metric("tidelog_authorizer_refusals_total").unwrap();
    let before = refusals();
    let finding = wait_for_finding(&format!("-b {}", node.bootstrap()), EXCEEDED);
    assert!(finding.text.contains("add up to 1000.0 TiB"), "{finding:?}");
    assert!(finding.command.starts_with("tidelog topic alter open -c "), "{finding:?}");
    assert_eq!(refusals(), before);
}
