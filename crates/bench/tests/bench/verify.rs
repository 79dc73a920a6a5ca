//! Tests of `bench verify` against faulty brokers, and against correct brokers on lossy networks.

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
    lossy_proxy::{self, Loss},
    mock::{Fault, Mock, MockConfig},
    stretch,
};

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    verify: VerifyArgs,
}

fn broker(fault: Fault) -> (Arc<Mock>, SocketAddr) {
    let sync_time = Duration::from_micros(500);
    Mock::start(MockConfig { partitions: 2, sync_time, fault }, 1)
}

/// Verifies a new broker until each partition has received enough requests for every fault.
fn run(fault: Fault, flags: &str) -> Verdict {
    run_until(|| broker(fault), flags, |mock, _| mock.has_received(60)).1
}

/// Verifies a new broker from `start`, for longer each time, until the run `is_enough`.
fn run_until(
    start: impl Fn() -> (Arc<Mock>, SocketAddr),
    flags: &str,
    is_enough: impl Fn(&Mock, &Verdict) -> bool,
) -> (Arc<Mock>, Verdict) {
    let attempt = |scale| {
        let (mock, address) = start();
        (mock, run_for(address, &format!("--duration {}ms {flags}", 500 * scale)))
    };
    stretch(attempt, |(mock, verdict)| is_enough(mock, verdict))
}

/// For a fault that shows only if requests interleave in a certain way: runs until it has.
fn run_until_found(fault: Fault, flags: &str, expected: &str) -> Verdict {
    run_until(|| broker(fault), flags, |_, verdict| verdict.to_string().contains(expected)).1
}

/// Starts a broker whose clients all connect through a proxy.
fn behind_proxy(fault: Fault, loss: Loss) -> (Arc<Mock>, SocketAddr) {
    let (mock, address) = broker(fault);
    let proxy = lossy_proxy::start(address, loss);
    mock.advertise(proxy);
    mock.advertise_coordinator(lossy_proxy::start(mock.coordinator(), loss));
    (mock, proxy)
}

fn run_for(servers: impl Display, flags: &str) -> Verdict {
    let load = "--partitions 2 --concurrency 4 --quiet";
    let arguments = format!("verify --bootstrap-servers {servers} {load} {flags}");
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    verify(arguments).expect("a load that can be run")
}

#[test]
fn a_correct_broker_passes() {
    for flags in ["", "--no-idempotence --acks 1 --inflight 20", "--rate 200 --batch-records 1"] {
        let (_, verdict) =
            run_until(|| broker(Fault::None), flags, |mock, _| mock.has_received(11));
        assert!(verdict.is_clean() && verdict.interruptions() == 0, "{flags}: {verdict}");
        assert!(verdict.acknowledged_records() > 20, "{flags}: {verdict}");
    }
}

#[test]
fn the_duration_begins_once_a_producer_has_connected() {
    let attempt = |scale| {
        let (mock, address) = broker(Fault::InitializesSlowly);
        mock.set_time_scale(scale);
        run_for(address, &format!("--duration {}ms", 100 * scale))
    };
    let verdict = stretch(attempt, Verdict::is_clean);
    assert!(verdict.is_clean() && verdict.acknowledged_records() > 0, "{verdict}");
}

#[test]
fn every_planted_fault_is_found_and_named() {
    for (fault, expected) in [
        (Fault::DropsAcked, "lost"),
        (Fault::Skips, "lost"),
        (Fault::StoresTwice, "written twice"),
        (Fault::Swaps, "acknowledged at another offset"),
        (Fault::AcksWrongOffset, "acknowledged at another offset"),
        (Fault::LosesTail, "lost"),
        (Fault::ServesRejected, "refused or aborted, and yet read"),
    ] {
        let verdict = match fault {
            // Only a consumer that is at the high watermark just then receives the batch.
            Fault::ServesRejected => run_until_found(fault, "", expected),
            _ => run(fault, ""),
        };
        let problems = verdict.problems();
        assert!(!verdict.is_clean(), "{fault:?}: {verdict}");
        assert!(problems.iter().any(|line| line.starts_with(expected)), "{fault:?}: {verdict}");
        let named = problems.iter().any(|line| line.contains("partition") && line.contains("key"));
        assert!(named, "{fault:?}: {verdict}");
    }
}

#[test]
fn correct_transactions_pass() {
    let (_, verdict) =
        run_until(|| broker(Fault::None), "--transactions", |mock, _| mock.has_received(100));
    assert!(verdict.is_clean() && verdict.interruptions() == 0, "{verdict}");
    assert!(verdict.acknowledged_records() > 1_000, "{verdict}");
    let text = verdict.to_string();
    for none in [" 0 aborted", " 0 without a known outcome;", " 0 producers fenced", " 0 offsets"] {
        assert!(!text.contains(none), "{text}");
    }
    assert!(text.contains("transaction version 1: "), "{text}");
    let attempt = |scale| {
        let (mock, address) = broker(Fault::None);
        let (rate, ms) = (50.0 / f64::from(scale), 500 * scale);
        let verdict = run_for(address, &format!("--transactions --rate {rate} --duration {ms}ms"));
        (mock, verdict)
    };
    let (_, verdict) = stretch(attempt, |(mock, _)| mock.has_received(10));
    assert!(verdict.is_clean() && verdict.acknowledged_records() < 600, "{verdict}");
}

#[test]
fn broken_transaction_guarantees_are_found() {
    for (fault, expected) in [
        (Fault::ServesUncommitted, "refused or aborted, and yet read"),
        (Fault::ServesUncommitted, "read while its transaction was open"),
        (Fault::ServesUncommitted, "transactions that read one another"),
        (Fault::CommitsAborted, "refused or aborted, and yet read"),
        (Fault::CommitsInPart, "lost"),
        (Fault::CommitsInPart, "committed in part"),
        (Fault::DropsTransactionalOffsets, "offset disagrees with the committed records"),
        (Fault::CommitsAbortedOffsets, "offset disagrees with the committed records"),
        (Fault::NoFencing, "committed by a fenced producer"),
    ] {
        let verdict = run_until_found(fault, "--transactions", expected);
        let problems = verdict.problems();
        assert!(problems.iter().any(|line| line.starts_with(expected)), "{fault:?}: {verdict}");
    }
    // Reads inside transactions are checked like all other reads.
    let expected = "delivered to transactional producer";
    let verdict = run_until_found(Fault::ServesTwice, "--transactions --consumers 0", expected);
    assert!(verdict.to_string().contains(expected), "{verdict}");
}

#[test]
fn verify_gives_up_if_no_transaction_ever_ends() {
    let flags = "--transactions --patience 300ms --consumers 0";
    let verdict = run_until_found(Fault::AcceptsNothing, flags, "gave up");
    let problems = verdict.problems().join("\n");
    assert!(problems.contains("gave up: no transaction ended for"), "{verdict}");
}

#[test]
fn no_late_request_can_end_another_transaction() {
    let (mock, verdict) = run_until(
        || broker(Fault::LosesEndTxnResponses),
        "--transactions",
        |mock, _| mock.has_received(20),
    );
    assert!(verdict.is_clean() && verdict.interruptions() > 0, "{verdict}");
    assert_eq!(mock.spent_epochs_used(), 0);
}

#[test]
fn a_transaction_waits_for_all_replicas() {
    let arguments = "verify --transactions --acks 1";
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    let failure = verify(arguments).expect_err("nothing is promised").to_string();
    assert_eq!(failure, "--acks 1: transactions need --acks all");
}

#[test]
fn the_transactions_flag_fails_if_the_broker_lacks_support() {
    let (mock, address) = broker(Fault::NoTransactions);
    let arguments = format!("verify --bootstrap-servers {address} --transactions");
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    let failure = format!("{:#}", verify(arguments).expect_err("nothing to verify"));
    assert!(failure.contains("--transactions: this broker doesn't support"), "{failure}");
    assert_eq!(mock.creations(), 0, "no topic is left behind");
}

#[test]
fn without_idempotence_only_a_retry_may_write_twice() {
    let verdict = run(Fault::StoresTwice, "--no-idempotence");
    let problems = verdict.problems();
    assert!(problems.iter().any(|line| line.starts_with("written twice")), "{verdict}");
    assert_eq!(verdict.interruptions(), 0, "{verdict}");
}

#[test]
fn verify_gives_up_on_a_record_that_never_arrives() {
    let verdict = run_until(
        || broker(Fault::ServesNothing),
        "--patience 300ms",
        |mock, _| mock.has_received(1),
    )
    .1;
    let problems = verdict.problems().join("\n");
    assert!(problems.contains("from offset 0 returned nothing for 300ms"), "{verdict}");
}

#[test]
fn a_batch_delivered_twice_is_found() {
    let verdict = run(Fault::ServesTwice, "");
    let problems = verdict.problems();
    let again = problems.iter().any(|line| line.starts_with("redelivered to a consumer: "));
    assert!(again, "{verdict}");
}

#[test]
fn a_committed_offset_that_is_lost_is_found() {
    let verdict = run_until_found(Fault::LosesCommits, "", "committed offset went back");
    let problems = verdict.problems();
    assert!(
        problems.iter().any(|line| line.starts_with("committed offset went back")),
        "{verdict}"
    );
    assert!(problems.iter().any(|line| line.contains("returned to the group of consumer 0")));
}

#[test]
fn unchecked_committed_offsets_are_a_note_not_an_error() {
    let cases = [
        (Fault::NoGroups, "", "the broker serves no consumer groups"),
        (Fault::None, "--consumers 0", "there are no consumers"),
    ];
    for (fault, flags, why) in cases {
        let verdict = run(fault, flags);
        assert!(verdict.is_clean(), "{verdict}");
        let expected = format!("committed offsets were not checked: {why}");
        assert!(verdict.to_string().contains(&expected), "{verdict}");
    }
}

#[test]
fn a_partition_that_acknowledges_nothing_is_named() {
    let has_records = |_: &Mock, verdict: &Verdict| verdict.acknowledged_records() > 100;
    let (_, verdict) = run_until(|| broker(Fault::RejectsOnePartition), "", has_records);
    let problems = verdict.problems();
    let named = |line: &String| line.starts_with("nothing was acknowledged in partition 1 of ");
    assert!(problems.len() == 1 && problems.iter().all(named), "{verdict}");
    // At this rate, only producer 0 gets to send.
    let has_record = |_: &Mock, verdict: &Verdict| verdict.acknowledged_records() > 0;
    let (_, verdict) = run_until(|| broker(Fault::None), "--rate 0.01", has_record);
    let expected = "nothing was sent to partition 1: the rate or the duration is too low";
    assert_eq!(verdict.problems(), [expected], "{verdict}");
}

#[test]
fn a_low_rate_producer_gets_the_full_retry_timeout() {
    // Each producer sends one batch per second, so its last acknowledgement is always older than
    // `--patience`.
    let attempt = |scale| {
        let (rate, seconds, ms) = (4.0 / f64::from(scale), 6 * scale, 500 * scale);
        let load =
            format!("--rate {rate} --batch-records 1 --duration {seconds}s --patience {ms}ms");
        run_for(broker(Fault::Disconnects).1, &load)
    };
    let verdict = stretch(attempt, |verdict| verdict.is_clean() && verdict.interruptions() > 0);
    assert!(verdict.is_clean() && verdict.interruptions() > 0, "{verdict}");
}

#[test]
fn a_failed_topic_deletion_keeps_the_verdict() {
    let verdict = run(Fault::KeepsTopics, "");
    assert!(verdict.is_clean(), "{verdict}");
    assert!(verdict.to_string().contains("could not delete topic bench-verify-"), "{verdict}");
}

#[test]
fn an_idempotent_broker_passes_on_a_lossy_network() {
    for loss in [Loss::Requests, Loss::Responses, Loss::Silence] {
        for flags in ["", "--transactions --message-size 2000"] {
            let flags = format!("--request-timeout 300ms {flags}");
            let is_enough = |mock: &Mock, verdict: &Verdict| {
                mock.has_received(20) && verdict.interruptions() > 2
            };
            let (_, verdict) = run_until(|| behind_proxy(Fault::None, loss), &flags, is_enough);
            assert!(verdict.is_clean(), "{loss:?} {flags}: {verdict}");
            assert!(verdict.interruptions() > 2, "{loss:?} {flags}: {verdict}");
        }
    }
}

#[test]
fn duplicated_retries_fail_unless_idempotence_is_off() {
    let start = || behind_proxy(Fault::NoDeduplication, Loss::Responses);
    let has_duplicates =
        |_: &Mock, verdict: &Verdict| verdict.to_string().contains("written twice");
    let (_, verdict) = run_until(start, "", has_duplicates);
    let twice = verdict.problems().iter().any(|line| line.starts_with("written twice"));
    assert!(twice, "{verdict}");

    let expected = "as may happen without idempotence";
    let is_enough = |mock: &Mock, verdict: &Verdict| {
        mock.has_received(20) && verdict.to_string().contains(expected)
    };
    let (_, verdict) = run_until(start, "--no-idempotence", is_enough);
    assert!(verdict.is_clean(), "{verdict}");
    assert!(verdict.to_string().contains(expected), "{verdict}");
}

#[test]
fn an_unresponsive_bootstrap_server_is_tried_once() {
    let attempt = |scale| {
        let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let (mock, address) = broker(Fault::None);
        let servers = format!("{},{address}", silent.local_addr().expect("bound"));
        let flags = format!("--duration {}ms --request-timeout {}ms", 100 * scale, 200 * scale);
        let verdict = run_for(servers, &flags);
        silent.set_nonblocking(true).expect("a socket");
        (mock, verdict, silent.incoming().take_while(Result::is_ok).count())
    };
    // If the real broker misses the timeout too, the silent server rightly gets another turn.
    let (_, verdict, connections) =
        stretch(attempt, |(mock, _, connections)| mock.has_received(1) && *connections == 1);
    assert!(verdict.is_clean(), "{verdict}");
    assert_eq!(connections, 1);
}

#[test]
fn an_unreachable_broker_is_reported() {
    let arguments = "verify --bootstrap-servers 127.0.0.1:1 --patience 100ms";
    let arguments = Cli::parse_from(arguments.split_whitespace()).verify;
    let failure = format!("{:#}", verify(arguments).expect_err("nobody listens"));
    assert!(failure.contains("cannot create topic"), "{failure}");
}

#[test]
fn a_verify_page_has_the_verdict_and_no_unmeasured_latency() {
    for (fault, expected) in [(Fault::None, "PASSED: "), (Fault::DropsAcked, "FAILED: ")] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("report.json");
        run(fault, "").write_report(&path).expect("a writable file");
        let report = Report::read(&path).expect("a report");
        assert!(report.to_text().contains(expected), "{}", report.to_text());
        let page = page(&[report]).expect("a page");
        assert!(page.contains(expected) && !page.contains("ms p99"), "{page}");
    }
}
