//! Tests that a mirror with a way back takes the copier's writes for no late ones. The tests act as
//! the copier.

use tidelog_protocol::extensions::mirror::{
    MirrorProblem, Verification, WayBackReport, way_back_group,
};

use super::{verification::verify, *};
use crate::admin_apis::delete_records;

const NO_TEXT: [&str; 0] = [];

fn report_request(name: &str, problems: Vec<MirrorProblem>) -> MirrorRequest {
    let report = WayBackReport { problems, checked_age_ms: Some(0), ..WayBackReport::default() };
    MirrorRequest::ReportWayBack { name: name.into(), report }
}

#[track_caller]
fn send_report(test: &BrokerTest, problems: Vec<MirrorProblem>) {
    execute(test, &report_request(MIRROR, problems));
}

/// Commits and reports, as the copier does before its first write.
#[track_caller]
fn start_copier(test: &BrokerTest, topic: &str) {
    commit_here(test, &way_back_group(MIRROR), topic, (0, -1));
    send_report(test, Vec::new());
}

/// Runs `verify` while the copier keeps reporting these problems.
#[track_caller]
fn verify_with_copier(test: &BrokerTest, run: u64, problems: &[MirrorProblem]) -> Verification {
    let mut result = None;
    wait_until("the comparison ends", || {
        send_report(test, problems.to_vec());
        result = poll_verify(test, run).filter(|it| it.is_finished);
        result.is_some()
    });
    result.expect("it has just ended")
}

fn poll_verify(test: &BrokerTest, run: u64) -> Option<Verification> {
    execute(test, &MirrorRequest::Verify { name: MIRROR.into(), run }).verification
}

#[track_caller]
fn exclude(test: &BrokerTest, pattern: &str) {
    let definition = MirrorDefinition { exclude: Some(pattern.into()), ..definition(&[]) };
    execute(test, &MirrorRequest::Alter { definition, validate_only: false });
}

#[track_caller]
fn assert_no_alarm(test: &BrokerTest) {
    assert_eq!((describe(test).problems, differences(test)), (vec![], vec![]));
}

#[test]
fn what_the_copier_writes_is_no_late_write_also_for_a_controller_without_a_report() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    assert_eq!(describe(&test).way_back, None);
    start_copier(&test, "topic");
    test.create_topic("new", 1, &[]);
    source.change(|cluster| {
        cluster.log("topic").fill(3);
        cluster.topic("topic").logs.push(Default::default());
        cluster.topic("topic").logs[1].fill(1);
        cluster.commit("group", "topic", 2);
        cluster.create_topic("new", &[]);
    });
    assert_eq!(verify_with_copier(&test, 1, &[]).differences, NO_TEXT);
    assert_no_alarm(&test);

    let stopped = MirrorProblem::new(MirrorProblemKind::Stopped, Some("topic"), "why".into());
    assert_eq!(
        verify_with_copier(&test, 2, &[stopped]).differences,
        ["the way back has stopped: why"]
    );

    let stopped_disk = test.stop();
    source.change(|cluster| cluster.sent_bytes = 0);
    let test = start_on(stopped_disk, &source, None, &[]);
    await_end(&test, "topic", 0);
    committed(&test, &way_back_group(MIRROR), "topic");
    assert!(verify(&test, 3).differences.concat().ends_with("`tidelog mirror copy-back old`"));
    assert_eq!(source.change(|cluster| cluster.sent_bytes), 0, "the copied records were read");
    assert_no_alarm(&test);
    let way_back = describe(&test).way_back.expect("the group shows the way back");
    assert!(way_back.needs_copier);
    assert_eq!((way_back.problems(MIRROR), way_back.report), (vec![], None));
}

#[test]
fn verify_accepts_a_topic_that_the_copier_has_created_again() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    start_copier(&test, "topic");
    source.change(|cluster| {
        cluster.create_topic("topic", &[]);
        cluster.log("topic").fill(3);
    });
    verify_with_copier(&test, 1, &[]); // its cycle finds the new topic
    let result = verify_with_copier(&test, 2, &[]);
    assert_eq!((result.equal, result.differences, result.failures), (1, vec![], vec![]));
    assert_no_alarm(&test);
}

#[test]
fn topics_that_have_gone_back_raise_no_alarm_but_verify_keeps_them_at_the_source() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    start_copier(&test, "topic");
    source.change(|cluster| cluster.is_down = true);
    exclude(&test, "topic");
    let other = MirrorDefinition { pattern: "other".into(), ..definition(&[]) };
    let refusal = call(&test, &MirrorRequest::Alter { definition: other, validate_only: false });
    assert!(refusal.unwrap_err().1.contains("only its --exclude can change"));
    source.change(|cluster| {
        cluster.is_down = false;
        cluster.log("topic").fill(3);
        cluster.commit("group", "topic", 3);
        cluster.create_topic("later", &[]);
    });
    let test = restart(test, &source);
    await_end(&test, "topic", 0);
    committed(&test, &way_back_group(MIRROR), "topic");
    let reasons = verify(&test, 1).differences.join("\n");
    assert!(reasons.contains("the topic topic has gone back") && !reasons.contains("copy-back"));
    assert_no_alarm(&test);
    assert!(!describe(&test).way_back.expect("the group shows the way back").needs_copier);
}

#[test]
fn after_a_partial_promotion_the_mirror_ignores_the_copiers_topics_and_group() {
    let source = MemorySource::with_topics(&["moved", "staying"], &[]);
    let test = mirroring(&source);
    force(&test, Some("moved|own"));
    start_copier(&test, "moved");
    commit_here(&test, &way_back_group(MIRROR), "staying", (0, -1));
    test.create_topic("own", 1, &[]);
    source.change(|cluster| {
        cluster.create_topic("own", &[]);
        for topic in ["own", "moved", "staying"] {
            cluster.log(topic).fill(2);
        }
        cluster.commit("group", "staying", 1);
        cluster.commit(&way_back_group("of-the-source"), "staying", 1);
    });
    cycle_until(&test, "a round completes", || committed(&test, "group", "staying").0 == 1);
    exclude(&test, "moved");
    run_cycle(&test);
    assert_eq!(problems(&test), []);
    assert!(!differences(&test).concat().contains("not copied"));
    let groups = Vec::from_iter(describe(&test).groups.into_iter().map(|report| report.group));
    assert_eq!(groups, ["group"]);
    assert_eq!(committed(&test, &way_back_group("of-the-source"), "staying").0, -1);
}

#[test]
fn a_report_needs_a_mirror_and_has_a_limited_size() {
    let test = mirroring(&MemorySource::with_topics(&["topic"], &[]));
    let long = MirrorProblem::new(MirrorProblemKind::Failing, None, "x".repeat(300_000));
    for (request, expected) in [
        (report_request("other", vec![]), ErrorCode::ResourceNotFound),
        (report_request(MIRROR, vec![long]), ErrorCode::InvalidRequest),
    ] {
        assert_eq!(call(&test, &request).unwrap_err().0, expected);
    }
    assert_eq!(describe(&test).way_back, None);
}

#[test]
fn a_trim_beyond_the_copiers_offset_is_no_loss() {
    let test = start(&MemorySource::default(), &[]);
    let copier = way_back_group(MIRROR);
    test.create_topic("topic", 1, &[("retention.groups", &format!("{copier},reader"))]);
    retry(|| produce(&test, "topic", batch(&["a", "b"])));
    for group_id in [copier.as_str(), "reader"] {
        commit_here(&test, group_id, "topic", (0, -1));
    }
    assert_eq!(delete_records(&test, "topic", 2), (0, 2));
    let losses = format!("{:?}", super::definition::losses(&test));
    assert!(losses.contains("reader") && !losses.contains(&copier), "{losses}");
}

#[test]
fn verify_trusts_no_report_from_before_it_began() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    start_copier(&test, "topic");
    let differences = verify(&test, 1).differences;
    assert!(differences.concat().contains("has sent no current report"), "{differences:?}");
}
