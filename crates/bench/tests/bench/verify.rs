//! `bench verify` against brokers that err, and against right ones behind bad networks.

use std::{
    fmt::Display,
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::Duration,
};

use clap::Parser;
use tidelog_bench::{
    report::{Report, page},
    verify::{Verdict, VerifyArgs, verify},
};

use crate::{
    mock::{Fault, Mock, MockConfig},
    proxy::{self, Loss},
};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    verify: VerifyArgs,
}

fn broker(fault: Fault) -> (Arc<Mock>, SocketAddr) {
    let sync_time = Duration::from_micros(500);
    Mock::start(MockConfig { partitions: 2, sync_time, keep: true, fault }, 1)
}

fn run(address: SocketAddr, flags: &str) -> Verdict {
    run_for(address, &format!("--duration 500ms --patience 10s {flags}"))
}

fn run_for(servers: impl Display, flags: &str) -> Verdict {
    let load = "--partitions 2 --concurrency 4 --quiet";
    let arguments = format!("verify --bootstrap-servers {servers} {load} {flags}");
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    verify(arguments).expect("a load that can be run")
}

#[test]
fn a_broker_that_keeps_everything_passes() {
    for flags in ["", "--no-idempotence --acks 1 --inflight 20", "--rate 200 --batch-records 1"] {
        let verdict = run(broker(Fault::None).1, flags);
        assert!(verdict.is_clean() && verdict.interruptions() == 0, "{flags}: {verdict}");
        assert!(verdict.acknowledged_records() > 20, "{flags}: {verdict}");
    }
}

#[test]
fn every_planted_fault_is_found_and_named() {
    for (fault, expected) in [
        (Fault::Forgets, "lost"),
        (Fault::Skips, "lost"),
        (Fault::StoresTwice, "written twice"),
        (Fault::Swaps, "acknowledged at another offset"),
        (Fault::AcksElsewhere, "acknowledged at another offset"),
        (Fault::LosesTail, "lost"),
        (Fault::ServesRefused, "refused or aborted, and yet read"),
    ] {
        let verdict = run(broker(fault).1, "");
        let problems = verdict.problems();
        assert!(!verdict.is_clean(), "{fault:?}: {verdict}");
        assert!(problems.iter().any(|line| line.starts_with(expected)), "{fault:?}: {verdict}");
        let named = problems.iter().any(|line| line.contains("partition") && line.contains("key"));
        assert!(named, "{fault:?}: {verdict}");
    }
}

#[test]
fn transactions_that_are_kept_pass() {
    let verdict = run(broker(Fault::None).1, "--transactions");
    assert!(verdict.is_clean() && verdict.interruptions() == 0, "{verdict}");
    assert!(verdict.acknowledged_records() > 1_000, "{verdict}");
    let said = verdict.to_string();
    assert!(!said.contains(" 0 aborted") && said.contains(", 0 without a final answer;"), "{said}");
    let verdict = run(broker(Fault::None).1, "--transactions --rate 50");
    assert!(verdict.is_clean() && verdict.acknowledged_records() < 600, "{verdict}");
}

#[test]
fn transactions_that_are_not_kept_are_found() {
    for (fault, expected) in [
        (Fault::ServesUncommitted, "refused or aborted, and yet read"),
        (Fault::ServesUncommitted, "read by its own transaction"),
        (Fault::ServesUncommitted, "transactions that read one another"),
        (Fault::CommitsAborted, "refused or aborted, and yet read"),
        (Fault::CommitsInPart, "lost"),
    ] {
        let verdict = run(broker(fault).1, "--transactions");
        let problems = verdict.problems();
        assert!(problems.iter().any(|line| line.starts_with(expected)), "{fault:?}: {verdict}");
    }
    // What is read in transactions is judged as all else is.
    let verdict = run(broker(Fault::ServesTwice).1, "--transactions --consumers 0");
    assert!(verdict.to_string().contains("given to transactional producer"), "{verdict}");
}

#[test]
fn a_broker_that_ends_no_transaction_is_not_waited_for_for_ever() {
    let verdict = run_for(
        broker(Fault::TakesNothing).1,
        "--transactions --duration 200ms --patience 300ms --consumers 0",
    );
    let problems = verdict.problems().join("\n");
    assert!(problems.contains("gave up: no transaction ended for"), "{verdict}");
}

#[test]
fn no_late_request_can_end_another_transaction() {
    let (mock, address) = broker(Fault::LosesEnds);
    let verdict = run(address, "--transactions");
    assert!(verdict.is_clean() && verdict.interruptions() > 0, "{verdict}");
    assert_eq!(mock.spent_epochs_used(), 0);
}

#[test]
fn a_transaction_waits_for_all_replicas() {
    let arguments = "verify --transactions --acks 1";
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    let failure = verify(arguments).expect_err("nothing is promised").to_string();
    assert_eq!(failure, "--acks 1: a transaction waits for all");
}

#[test]
fn transactions_are_asked_for_only_where_there_are_any() {
    let (mock, address) = broker(Fault::NoTransactions);
    let arguments = format!("verify --bootstrap-servers {address} --transactions");
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    let failure = format!("{:#}", verify(arguments).expect_err("nothing to verify"));
    assert!(failure.contains("--transactions: this broker has none"), "{failure}");
    assert_eq!(mock.creations(), 0, "no topic is left behind");
}

#[test]
fn without_idempotence_only_a_retry_may_write_twice() {
    let verdict = run(broker(Fault::StoresTwice).1, "--no-idempotence");
    let problems = verdict.problems();
    assert!(problems.iter().any(|line| line.starts_with("written twice")), "{verdict}");
    assert_eq!(verdict.interruptions(), 0, "{verdict}");
}

#[test]
fn a_record_that_never_comes_ends_the_wait_for_it() {
    let verdict = run_for(broker(Fault::ServesNothing).1, "--duration 200ms --patience 300ms");
    let problems = verdict.problems().join("\n");
    assert!(problems.contains("and nothing comes from 0 on, 300ms long"), "{verdict}");
}

#[test]
fn a_batch_that_a_consumer_is_given_again_is_seen() {
    let verdict = run(broker(Fault::ServesTwice).1, "");
    let problems = verdict.problems();
    let again = problems.iter().any(|line| line.starts_with("given to a consumer again: "));
    assert!(again, "{verdict}");
}

#[test]
fn a_committed_offset_that_is_lost_is_found() {
    let verdict = run(broker(Fault::LosesCommits).1, "");
    let problems = verdict.problems();
    assert!(
        problems.iter().any(|line| line.starts_with("committed offset went back")),
        "{verdict}"
    );
    assert!(problems.iter().any(|line| line.contains("told to the group of consumer 0")));
}

#[test]
fn committed_offsets_that_cannot_be_checked_are_told_and_no_fault() {
    let cases = [
        (Fault::NoGroups, "", "the broker serves no consumer groups"),
        (Fault::None, "--consumers 0", "there are no consumers"),
    ];
    for (fault, flags, why) in cases {
        let verdict = run(broker(fault).1, flags);
        assert!(verdict.is_clean(), "{verdict}");
        let expected = format!("committed offsets were not checked: {why}");
        assert!(verdict.to_string().contains(&expected), "{verdict}");
    }
}

#[test]
fn a_partition_that_acknowledges_nothing_is_named() {
    let verdict = run(broker(Fault::RefusesOne).1, "");
    let problems = verdict.problems();
    let named = |line: &String| line.starts_with("nothing was acknowledged in partition 1 of ");
    assert!(problems.len() == 1 && problems.iter().all(named), "{verdict}");
    // At this rate, only producer 0 has its turn.
    let verdict = run(broker(Fault::None).1, "--rate 1");
    let expected = "nothing was sent to partition 1: the rate or the duration is too low";
    assert_eq!(verdict.problems(), [expected], "{verdict}");
}

#[test]
fn a_seldom_producer_has_as_much_patience_as_a_busy_one() {
    // A batch a second each: the last acknowledgement is always longer ago than patience lasts.
    let load = "--rate 4 --batch-records 1 --duration 6s --patience 500ms";
    let verdict = run_for(broker(Fault::HangsUp).1, load);
    assert!(verdict.is_clean() && verdict.interruptions() > 0, "{verdict}");
}

#[test]
fn a_topic_that_cannot_be_deleted_costs_no_verdict() {
    let verdict = run(broker(Fault::KeepsTopics).1, "");
    assert!(verdict.is_clean(), "{verdict}");
    assert!(verdict.to_string().contains("could not delete topic bench-verify-"), "{verdict}");
}

#[test]
fn a_bad_network_is_no_fault_of_an_idempotent_broker() {
    for loss in [Loss::Requests, Loss::Answers, Loss::Silence] {
        for flags in ["", "--transactions --message-size 2000"] {
            let (mock, address) = broker(Fault::None);
            let proxy = proxy::start(address, loss);
            mock.advertise(proxy);
            mock.advertise_coordinator(proxy::start(mock.coordinator(), loss));
            let verdict = run(proxy, &format!("--request-timeout 300ms {flags}"));
            assert!(verdict.is_clean(), "{loss:?} {flags}: {verdict}");
            assert!(verdict.interruptions() > 2, "{loss:?} {flags}: {verdict}");
        }
    }
}

#[test]
fn a_broker_that_writes_retries_again_is_found_unless_nothing_else_was_asked() {
    let (mock, address) = broker(Fault::KnowsNoRetries);
    let proxy = proxy::start(address, Loss::Answers);
    mock.advertise(proxy);
    let verdict = run(proxy, "");
    let twice = verdict.problems().iter().any(|line| line.starts_with("written twice"));
    assert!(twice, "{verdict}");

    let (mock, address) = broker(Fault::KnowsNoRetries);
    let proxy = proxy::start(address, Loss::Answers);
    mock.advertise(proxy);
    let verdict = run(proxy, "--no-idempotence");
    assert!(verdict.is_clean(), "{verdict}");
    assert!(verdict.to_string().contains("as may happen without idempotence"), "{verdict}");
}

#[test]
fn a_server_that_never_answers_is_asked_once() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let servers = format!("{},{}", silent.local_addr().expect("bound"), broker(Fault::None).1);
    let verdict = run_for(servers, "--duration 100ms --request-timeout 200ms");
    assert!(verdict.is_clean(), "{verdict}");
    silent.set_nonblocking(true).expect("a socket");
    assert_eq!(silent.incoming().take_while(Result::is_ok).count(), 1);
}

#[test]
fn a_broker_that_is_not_there_is_said_so() {
    let arguments = "verify --bootstrap-servers 127.0.0.1:1 --patience 100ms";
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    let failure = format!("{:#}", verify(arguments).expect_err("nobody listens"));
    assert!(failure.contains("cannot create topic"), "{failure}");
}

#[test]
fn a_page_of_a_verified_broker_has_the_verdict_and_no_latency_that_nobody_measured() {
    for (fault, expected) in [(Fault::None, "PASSED: "), (Fault::Forgets, "FAILED: ")] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("report.json");
        run(broker(fault).1, "").write_report(&path).expect("a writable file");
        let report = Report::read(&path).expect("a report");
        assert!(report.to_text().contains(expected), "{}", report.to_text());
        let page = page(&[report]).expect("a page");
        assert!(page.contains(expected) && !page.contains("ms p99"), "{page}");
    }
}
