//! Tests that `verify` and the list of losses name what only the source has after a promotion.

use super::{
    verification::{try_verify, verify},
    *,
};

#[test]
fn the_markers_of_a_forced_promotion_hide_neither_a_commit_nor_a_record() {
    // The transactions of the producers 7 and 8 have the offsets 1 and 2, and are aborted here.
    for (records, results, expected) in [
        (0, [Abort, Abort], None),
        (0, [Commit, Abort], Some("offsets 1 to 2 ")),
        (0, [Abort, Commit], Some("offsets 2 to 2 ")),
        (1, [Abort, Abort], Some("offsets 3 to 3 ")),
        (5, [Abort, Commit], Some("offsets 2 to 4 ")),
    ] {
        let source = MemorySource::with_topics(&["topic"], &[]);
        source.log("topic", |log| {
            log.fill(1);
            [7, 8].map(|id| log.append(&transactional(id, 0, "open")))
        });
        let test = mirroring(&source);
        await_copy(&test, &source, "topic");
        force(&test, None);
        if expected.is_none() {
            assert!(try_verify(&test, 1).failures.concat().contains("may yet commit"));
        }
        source.log("topic", |log| {
            log.fill(records);
            log.end_transaction(7, results[0]);
            log.end_transaction(8, results[1]);
        });
        let test = restart(test, &source);
        await_end(&test, "topic", 5);
        let differences = verify(&test, 2).differences;
        let Some(expected) = expected else {
            assert_eq!((differences, problems(&test)), (vec![], vec![]));
            continue;
        };
        assert!(differences[0].contains(expected), "{expected}: {differences:?}");
        let is_recorded = || describe(&test).problems.iter().any(|it| it.detail.contains(expected));
        wait_until("the loss is recorded", is_recorded);
        source.log("topic", |log| log.start = log.end);
        assert_eq!((verify(&test, 3).differences, is_recorded()), (vec![], true));
    }
}

#[test]
fn verify_fails_if_it_cannot_rule_out_late_commits() {
    let source = MemorySource::with_topics(&["topic", "other"], &[]);
    let test = mirroring(&source);
    force(&test, Some("topic"));
    assert_eq!(verify(&test, 1).differences, [""; 0]);
    source.change(|cluster| cluster.failing = Some("groups"));
    assert!(verify(&test, 2).differences.concat().starts_with("cannot check the source"));
    source.change(|cluster| {
        cluster.failing = None;
        cluster.commit("group", "topic", 0);
    });
    assert!(verify(&test, 3).differences.concat().starts_with("the group group has committed"));
}

#[test]
fn each_topic_that_the_source_creates_again_is_a_loss_of_its_own() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    for (run, records) in [(1, 9), (2, 3)] {
        source.change(|cluster| {
            cluster.create_topic("topic", &[]);
            cluster.log("topic").fill(records);
        });
        try_verify(&test, run);
    }
    let problems = describe(&test).problems;
    let losses = problems.iter().filter(|it| it.detail.contains("created the topic again"));
    assert_eq!(losses.count(), 2, "{problems:?}");
}

#[test]
fn a_late_transaction_counts_until_it_is_aborted_and_hides_no_later_record() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    let test = mirroring(&source);
    force(&test, None);
    source.log("topic", |log| log.append(&transactional(7, 0, "late")));
    assert!(verify(&test, 1).differences.concat().contains("from offset 0 on"));
    source.log("topic", |log| log.end_transaction(7, Abort));
    assert_eq!(verify(&test, 2).differences, [""; 0]);
    wait_until("the entry ends", || problems(&test).is_empty());
    source.log("topic", |log| {
        log.append(&transactional(7, 1, "late"));
        log.fill(1);
        log.end_transaction(7, Abort);
    });
    assert!(verify(&test, 3).differences.concat().contains("from offset 3 on"));
    wait_until("it has one entry", || problems(&test) == [MirrorProblemKind::SourceWritten]);
}

#[test]
fn a_leader_that_cannot_read_the_sources_markers_reports_that() {
    let source = MemorySource::with_topics(&["topic"], &[]);
    source.log("topic", |log| log.append(&transactional(7, 0, "open")));
    let test = mirroring(&source);
    await_copy(&test, &source, "topic");
    source.change(|cluster| {
        cluster.failing = Some("fetch");
        cluster.log("topic").end_transaction(7, Commit);
    });
    force(&test, None);
    let test = restart(test, &source);
    let is_reported = || differences(&test).concat().contains("can't read whether the source");
    wait_until("the failure is reported", is_reported);
    source.change(|cluster| cluster.failing = None);
    wait_until("the loss replaces it", || !is_reported() && !problems(&test).is_empty());
}
