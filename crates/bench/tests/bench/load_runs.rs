//! Runs loads against an in-process mock broker and checks the measurements and detected faults.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
    net::TcpListener,
    sync::Arc,
    thread,
    time::Duration,
};

use clap::Parser;
use tidelog_bench::{
    BenchArgs, Command, measure, measure_sweep,
    report::{Operation, OperationResult, Report, Run},
};

use crate::{
    mock::{Fault, Mock, MockConfig},
    stretch,
};

/// For a consumer that must stop at the end of the topic, long before this time.
const READ_ALL: &str = "--mode consume --duration 5m";

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    bench: BenchArgs,
}

fn try_run(arguments: &str) -> anyhow::Result<Report> {
    let arguments = ["bench"].into_iter().chain(arguments.split_whitespace());
    let bench = Cli::parse_from(arguments).bench;
    match bench.command {
        None => measure(&bench.run),
        Some(Command::Sweep(args)) => measure_sweep(&args),
        Some(other) => panic!("no load: {other:?}"),
    }
}

fn run(arguments: &str) -> Run {
    let mut report = try_run(arguments).expect("a load that can be run");
    report.runs.pop().expect("a run")
}

fn start(fault: Fault) -> (Arc<Mock>, String) {
    let sync_time = Duration::from_micros(100);
    let (mock, address) = Mock::start(MockConfig { partitions: 4, sync_time, fault }, 1);
    (mock, format!("--bootstrap-servers {address} --topic t --quiet"))
}

fn broker(fault: Fault) -> String {
    start(fault).1
}

fn produced(run: &Run) -> &OperationResult {
    &run.operations[&Operation::Produce]
}

fn requests(run: &Run, operation: Operation) -> u64 {
    run.operations.get(&operation).map_or(0, |measured| measured.requests)
}

/// Runs a load for long enough to measure more than `count` requests.
fn run_to(count: u64, operation: Operation, arguments: &str) -> Run {
    let attempt = |scale| run(&format!("{arguments} --duration {}ms", 200 * scale));
    stretch(attempt, |run| requests(run, operation) > count)
}

/// Starts a broker and produces until each partition has received `count` requests.
fn fill(fault: Fault, count: u64, load: &str) -> (Arc<Mock>, String, Run) {
    let attempt = |scale| {
        let (mock, broker) = start(fault);
        let run = run(&format!("{broker} {load} --duration {}ms --warmup 0s", 100 * scale));
        (mock, broker, run)
    };
    stretch(attempt, |(mock, _, run)| {
        mock.has_received(count) && requests(run, Operation::Produce) > 0
    })
}

/// The same for a load that must be clean.
fn filled(fault: Fault, count: u64) -> (Arc<Mock>, String) {
    let (mock, broker, run) = fill(fault, count, "");
    assert!(run.is_clean(), "{run:?}");
    (mock, broker)
}

/// The flags that send `rate` requests a second for `ms` milliseconds, slowed down by `scale`.
fn paced(rate: u32, ms: u32, warmup_ms: u32, scale: u32) -> String {
    let rate = f64::from(rate) / f64::from(scale);
    format!("--rate {rate} --duration {}ms --warmup {}ms", ms * scale, warmup_ms * scale)
}

#[test]
fn a_closed_loop_completes_with_consistent_totals() {
    let broker = broker(Fault::None);
    for (load, requests_min) in [
        ("--inflight 1 --batch-records 1", 20),
        ("--concurrency 20 --threads 2", 100),
        ("--concurrency 20 --connections 3 --inflight 7", 100),
        ("--concurrency 4 --message-size 100000 --batch-records 10", 2),
        ("--concurrency 4 --compression zstd", 20),
        ("--concurrency 4 --acks 1", 20),
        ("--concurrency 4 --acks 0", 20),
    ] {
        let run =
            run_to(requests_min, Operation::Produce, &format!("{broker} {load} --warmup 100ms"));
        assert!(run.is_clean(), "{load}: {run:?}");
        let produced = produced(&run);
        assert!(produced.requests > requests_min, "{load}: {run:?}");
        assert!(produced.latency_ms.max > 0.0 && produced.latency_ms.max < 10_000.0, "{run:?}");
    }
    let run = run(&format!("{broker} {READ_ALL} --concurrency 3 --check-crcs"));
    assert!(run.is_clean(), "{run:?}");
    assert!(run.operations[&Operation::Fetch].records > 1_000, "{run:?}");
    assert!(run.seconds < 270.0, "the end of the log ends the run: {run:?}");
}

#[test]
fn an_idempotent_producer_sends_different_compressed_batches() {
    let (mock, _, run) = fill(Fault::None, 10, "--idempotent --compression lz4 --batch-records 5");
    assert!(run.is_clean(), "{run:?}");
    for headers in mock.headers() {
        let lengths: BTreeSet<i32> = headers.iter().map(|header| header.length).collect();
        assert!(lengths.len() > 2, "{lengths:?}");
    }
}

#[test]
fn an_unwritable_report_path_fails_before_connecting() {
    for command in ["", "sweep"] {
        let unreachable = "--bootstrap-servers 127.0.0.1:1 --quiet";
        let failure = try_run(&format!("{command} {unreachable} --report /dev/null/report.json"));
        let message = failure.expect_err("no folder").to_string();
        assert_eq!(message, "cannot write /dev/null/report.json", "{command}");
    }
}

#[test]
fn idempotent_producers_keep_their_sequences_with_many_in_flight() {
    let load = "--idempotent --concurrency 6 --connections 2 --inflight 7 --batch-records 3";
    let (mock, _, run) = fill(Fault::None, 100, load);
    assert!(run.is_clean(), "{run:?}");
    let mut producers = BTreeMap::new();
    for (partition, header) in
        mock.headers().into_iter().zip(0..).flat_map(|(headers, partition)| {
            headers.into_iter().map(move |header| (partition, header))
        })
    {
        let next = producers.entry((header.producer_id.0, partition)).or_insert(0);
        assert_eq!(header.base_sequence, *next, "producer {:?}", header.producer_id);
        *next += 3;
    }
    assert_eq!(producers.len(), 6 * 4, "every loop writes to every partition as itself");
}

#[test]
fn requests_with_many_partitions_rotate_evenly_and_keep_their_sequences() {
    for (per_request, batches) in [(3, 3), (100, 4)] {
        let load = format!("--partitions-per-request {per_request} --idempotent --batch-records 2");
        let (mock, _, run) = fill(Fault::None, 10, &load);
        assert!(run.is_clean(), "{run:?}");
        assert_eq!(produced(&run).records, produced(&run).requests * batches * 2);
        let counts: Vec<usize> = mock.headers().iter().map(Vec::len).collect();
        assert!(counts.iter().all(|count| count.abs_diff(counts[0]) <= 1), "{counts:?}");
        for headers in mock.headers() {
            let sequences = headers.iter().map(|header| header.base_sequence);
            assert!(sequences.eq((0..).step_by(2).take(headers.len())), "{headers:?}");
        }
    }
}

#[test]
fn one_rejected_partition_fails_its_request_and_the_others_are_still_checked() {
    let (mock, broker) = start(Fault::RejectsOnePartition);
    let run =
        run(&format!("{broker} --partitions-per-request 4 --rate 1 --duration 100ms --warmup 0s"));
    assert_eq!(run.errors, [("MESSAGE_TOO_LARGE".to_owned(), 1)].into());
    assert_eq!((run.acknowledged_records, run.problems), (300, vec![]));
    assert_eq!(mock.headers().iter().map(Vec::len).collect::<Vec<_>>(), [1, 0, 1, 1]);
}

#[test]
fn concurrent_consumers_receive_and_time_every_record() {
    let broker = broker(Fault::None);
    for (mode, timed) in [("produce-consume", false), ("round-trip", true)] {
        let load = format!("{broker} --mode {mode} --concurrency 6 --inflight 2");
        let kept_up = |run: &Run| {
            let fetched = run.operations.get(&Operation::Fetch).map_or(0, |m| m.records);
            (900..=1_100).contains(&requests(run, Operation::Produce))
                && (90_000..=110_000).contains(&fetched)
                && (!timed || requests(run, Operation::RoundTrip) >= 900)
        };
        let run =
            stretch(|scale| run(&format!("{load} {}", paced(1000, 1000, 100, scale))), kept_up);
        assert!(run.is_clean(), "{run:?}");
        assert_eq!(run.connections, 6 + 4, "a consumer for each partition");
        let requests = |operation| requests(&run, operation);
        assert!((900..=1_100).contains(&requests(Operation::Produce)), "{run:?}");
        assert!(run.operations[&Operation::Fetch].records >= 90_000, "{run:?}");
        assert!(requests(Operation::Fetch) <= 1_100, "answers without records count: {run:?}");
        assert_eq!(requests(Operation::RoundTrip) >= 900, timed, "{run:?}");
    }
}

#[test]
fn metadata_mode_sends_requests_back_to_back() {
    let run = run_to(
        100,
        Operation::Metadata,
        &format!("{} --mode metadata --concurrency 4", broker(Fault::None)),
    );
    assert!(run.is_clean() && run.operations[&Operation::Metadata].requests > 100, "{run:?}");
}

#[test]
fn thousands_of_connections_fit_in_one_process() {
    let load = "--concurrency 3000 --inflight 1 --batch-records 1 --warmup 500ms";
    let attempt = |scale| run(&format!("{} {load} --duration {scale}s", broker(Fault::None)));
    let run = stretch(attempt, |run| requests(run, Operation::Produce) > 3000);
    assert!(run.is_clean(), "{:?} {:?}", run.errors, run.problems);
    assert_eq!(run.connections, 3000);
    assert!(produced(&run).requests > 3000, "every connection had its turn");
}

#[test]
fn an_open_loop_keeps_its_rate() {
    let broker = broker(Fault::None);
    let load = format!("{broker} --concurrency 8 --batch-records 1");
    let expected = 3_900..=4_100;
    let (scale, run) = stretch(
        |scale| (scale, run(&format!("{load} {}", paced(2000, 2000, 200, scale)))),
        |(_, run)| expected.contains(&requests(run, Operation::Produce)),
    );
    assert!(run.is_clean(), "{run:?}");
    let produced = produced(&run);
    assert!(expected.contains(&produced.requests), "{run:?}");
    let by_second: Vec<u64> = produced.series.iter().map(|second| second.requests).collect();
    assert_eq!(by_second.len(), 2 * scale as usize, "{run:?}");
    assert_eq!(by_second.iter().sum::<u64>(), produced.requests, "{run:?}");
}

#[test]
fn a_low_rate_is_measured_until_the_time_is_up() {
    let broker = broker(Fault::None);
    let (scale, run) = stretch(
        |scale| (scale, run(&format!("{broker} {}", paced(4, 1000, 0, scale)))),
        |(_, run)| requests(run, Operation::Produce) >= 4,
    );
    assert_eq!((produced(&run).requests, run.seconds), (4, f64::from(scale)), "{run:?}");
}

#[test]
fn a_faulty_broker_is_detected() {
    let load = "--concurrency 2";
    let refusing = fill(Fault::Rejects, 30, load).2;
    assert!(refusing.errors.contains_key("NOT_ENOUGH_REPLICAS"), "{refusing:?}");
    let forgetting = fill(Fault::DropsAcked, 30, load).2;
    assert!(!forgetting.is_clean(), "{forgetting:?}");
    let repeating = fill(Fault::Repeats, 30, load).2;
    assert!(!repeating.is_clean(), "{repeating:?}");
    let (_, skipping) = filled(Fault::Skips, 30);
    let skipped = run(&format!("{skipping} --mode consume"));
    assert!(skipped.errors.keys().any(|error| error.contains("a batch at")), "{skipped:?}");
}

#[test]
fn consumers_skip_deleted_and_compacted_offsets() {
    for fault in [Fault::Deletes, Fault::Compacts] {
        let (_, broker, written) = fill(fault, 30, "");
        assert!(written.is_clean(), "{written:?}");
        let read = run(&format!("{broker} {READ_ALL}"));
        assert!(read.is_clean() && read.skipped > 0, "{fault:?}: {read:?}");
        let records = read.operations[&Operation::Fetch].records;
        assert!(records + read.skipped >= produced(&written).records, "{fault:?}: {read:?}");
    }
}

#[test]
fn the_report_shows_the_actual_topic_not_the_requested_one() {
    let sync_time = Duration::ZERO;
    let config = MockConfig { partitions: 2, sync_time, fault: Fault::None };
    let (_mock, address) = Mock::start(config, 1);
    let load = format!("--bootstrap-servers {address} --quiet --duration 100ms --warmup 0s");
    let report = try_run(&load).expect("a load that can be run");
    assert_eq!((report.settings["partitions"].as_str(), report.runs[0].partitions), ("2", 2));
    for flag in ["--partitions 8", "--replication-factor 3"] {
        let error = try_run(&format!("{load} {flag}")).expect_err(flag).to_string();
        assert!(error.starts_with(&format!("{flag}: topic bench exists and has")), "{error}");
    }
}

#[test]
fn requests_unsent_after_a_disconnect_count_as_latency_and_errors() {
    let load = |mode, scale| {
        let (broker, pace) = (broker(Fault::Disconnects), paced(500, 2000, 0, scale));
        run(&format!("{broker} --mode {mode} --batch-records 1 {pace}"))
    };
    // One error for the connection, and one for the request that was in flight on it.
    let fails_early = |(scale, run): &(u32, Run)| {
        let first_half = produced(run).series.iter().take(*scale as usize);
        first_half.map(|second| second.errors).sum::<u64>() >= 2
    };
    let outcome = stretch(|scale| (scale, load("produce", scale)), fails_early);
    assert!(fails_early(&outcome), "{outcome:?}");
    let (scale, run) = outcome;
    assert!(run.errors["NOT_SENT"] > 900, "{run:?}");
    assert!(produced(&run).latency_ms.p50 > 900.0 * f64::from(scale), "{run:?}");
    assert!(run.seconds > 1.9 * f64::from(scale), "{run:?}");
    let timed = load("round-trip", scale);
    assert!(
        timed.operations[&Operation::RoundTrip].latency_ms.p50 > 900.0 * f64::from(scale),
        "{timed:?}"
    );
}

#[test]
fn a_run_counts_its_full_duration_after_the_broker_disconnects() {
    let run = run(&format!("{} --duration 4s --warmup 0s", broker(Fault::Disconnects)));
    assert_eq!((run.seconds, produced(&run).series.len()), (4.0, 4), "{run:?}");
}

#[test]
fn a_run_of_a_century_is_reported_after_the_broker_disconnects() {
    let load = format!("{} --duration 100years --warmup 0s", broker(Fault::Disconnects));
    let report = try_run(&load).expect("a load that can be run");
    assert!(report.to_text().contains("error, in the run with 1 client"), "{}", report.to_text());
    tidelog_bench::report::page(&[report]).expect("a page");
}

#[test]
fn records_acknowledged_before_replication_are_not_reported_lost() {
    let sync_time = Duration::from_millis(400);
    let config = MockConfig { partitions: 4, sync_time, fault: Fault::AcksEarly };
    let (_mock, address) = Mock::start(config, 1);
    for mode in ["produce", "round-trip"] {
        let load = "--acks 1 --rate 200 --warmup 0s --quiet";
        let run = run_to(
            20,
            Operation::Produce,
            &format!("--bootstrap-servers {address} --mode {mode} {load}"),
        );
        assert!(run.is_clean(), "{mode}: {run:?}");
    }
}

#[test]
fn an_unfinished_read_is_a_note_not_an_error() {
    // A fetch of one byte returns one batch, so the time is enough for 10 of at least 40.
    let (mock, broker) = filled(Fault::ServesSlowly, 10);
    let attempt = |scale| {
        mock.set_time_scale(scale);
        let ms = 200 * u64::from(scale);
        let read = run(&format!("{broker} --mode consume --fetch-bytes 1 --duration {ms}ms"));
        (Duration::from_millis(ms), read)
    };
    let (duration, read) = stretch(attempt, |(_, read)| requests(read, Operation::Fetch) > 0);
    assert!(read.is_clean() && read.seconds == duration.as_secs_f64(), "{read:?}");
    let is_unfinished_note =
        |note: &String| note.starts_with("the topic was not read to its end: ");
    assert!(read.notes.iter().any(is_unfinished_note), "{read:?}");
    mock.set_time_scale(1);
    let read = run(&format!("{broker} {READ_ALL}"));
    assert!(!read.notes.iter().any(is_unfinished_note), "{read:?}");
}

#[test]
fn the_tools_own_cpu_use_is_reported() {
    let run = fill(Fault::None, 30, "").2;
    let percent = run.tool_cpu_percent.expect("it is measured");
    assert!(percent > 0.0 && percent < 110.0, "{run:?}");
    let has_note = run.notes.iter().any(|note| note.starts_with("the load tool may be the limit"));
    assert_eq!(has_note, percent > 90.0, "{run:?}");
}

#[test]
fn a_non_empty_topic_that_returns_no_records_is_a_problem() {
    let (_, broker) = filled(Fault::ServesNothing, 1);
    let read = run(&format!("{broker} --mode consume --duration 200ms"));
    assert_eq!(read.problems, ["the topic is not empty, and not one record of it was read"]);
}

#[test]
fn reading_at_a_rate_ends_with_the_topic() {
    let (_, broker) = filled(Fault::None, 1);
    let read = run(&format!("{broker} {READ_ALL} --rate 1000"));
    assert!(read.is_clean() && read.operations[&Operation::Fetch].records > 0, "{read:?}");
    assert!(read.seconds < 200.0, "{read:?}");
}

#[test]
fn a_slow_broker_does_not_delay_the_send_schedule() {
    let (mock, broker) = filled(Fault::ServesSlowly, 1);
    let attempt = |scale| {
        mock.set_time_scale(scale);
        let load = paced(200, 600, 0, scale);
        (f64::from(scale), run(&format!("{broker} --mode consume --repeat {load}")))
    };
    let is_punctual = |(scale, read): &(f64, Run)| {
        read.late_ms.as_ref().is_some_and(|late| late.p50 < 10.0 * scale)
    };
    let outcome = stretch(attempt, |outcome| {
        is_punctual(outcome) && requests(&outcome.1, Operation::Fetch) > 0
    });
    assert!(is_punctual(&outcome), "{outcome:?}");
    let (scale, read) = outcome;
    assert!(read.operations[&Operation::Fetch].latency_ms.p50 >= 20.0 * scale, "{read:?}");
}

#[test]
fn not_leader_errors_from_new_leaders_are_retried() {
    let run = fill(Fault::LateLeader, 1, "").2;
    assert!(run.is_clean(), "{run:?}");
}

#[test]
fn a_fresh_topic_that_does_not_work_is_removed() {
    let (mock, broker) = start(Fault::AcceptsNothing);
    try_run(&format!("{broker} --duration 100ms")).expect_err("no record is taken");
    assert!(!mock.has_topic());
}

#[test]
fn a_failed_topic_deletion_keeps_the_result() {
    let attempt = |scale| {
        let (mock, broker) = start(Fault::KeepsTopics);
        mock.remove_topic();
        run(&format!("{broker} --duration {}ms --warmup 0s", 100 * scale))
    };
    let run = stretch(attempt, |run| requests(run, Operation::Produce) > 0);
    assert!(produced(&run).requests > 0, "{run:?}");
    let expected = "topic t is left behind: cannot delete topic t, which this run created: \
                    TOPIC_DELETION_DISABLED";
    assert_eq!(run.problems, [expected]);
}

#[test]
fn a_failed_sweep_step_keeps_the_earlier_steps() {
    let attempt = |scale| {
        let load = format!("--concurrency 1,2,3 --duration {}ms --warmup 0s", 100 * scale);
        let sweep = format!("sweep {} {load}", broker(Fault::OneTopic));
        try_run(&sweep).expect("the first step can be run")
    };
    let report = stretch(attempt, |report| requests(&report.runs[0], Operation::Produce) > 0);
    let steps: Vec<_> = report.runs.iter().map(|run| (run.concurrency, run.is_clean())).collect();
    assert_eq!(steps, [(1, true), (2, false)]);
    let text = report.to_text();
    assert!(
        text.contains("problem, in the run with 2 clients: the sweep ended here: cannot create"),
        "{text}"
    );
}

#[test]
fn a_report_begins_with_the_durability_of_acknowledgements() {
    let load = format!("{} --duration 100ms --warmup 0s", broker(Fault::None));
    let text = try_run(&load).expect("a load that can be run").to_text();
    let expected = "Acknowledged: synced (flush.messages=1). File system: unknown. \
                    Broker: Apache Kafka.\n";
    assert!(text.starts_with(expected), "{text}");
}

#[test]
fn a_load_that_fails_leaves_no_report() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("report.json");
    let unreachable = "--bootstrap-servers 127.0.0.1:1 --quiet";
    try_run(&format!("{unreachable} --report {}", path.display())).expect_err("nobody listens");
    assert!(!path.exists());
}

#[test]
fn a_missing_topic_is_created_for_producing_and_deleted_afterwards() {
    let (mock, broker) = start(Fault::NoTopic);
    let failure = try_run(&format!("{broker} --mode consume")).expect_err("no topic");
    let message = "topic t does not exist; `--mode produce --keep-topic` creates and fills it";
    assert_eq!(failure.to_string(), message);
    for (flag, kept) in [("", false), ("--keep-topic", true), ("", true)] {
        let existed = mock.has_topic();
        let attempt = |scale| {
            if !existed {
                mock.remove_topic(); // an attempt that was too short may have kept it
            }
            run(&format!("{broker} {flag} --duration {}ms --warmup 0s", 100 * scale))
        };
        let run = stretch(attempt, |run| requests(run, Operation::Produce) > 0);
        assert!(run.is_clean(), "{run:?}");
        assert_eq!(run.first_produce_ms.is_some(), !existed, "{run:?}");
        assert_eq!(run.first_produce_of_loops_ms.is_some(), !existed, "{run:?}");
        assert_eq!(mock.has_topic(), kept, "{flag:?}: what was there is left alone");
    }
}

#[test]
fn a_sweep_has_a_run_for_each_step() {
    let (mock, broker) = start(Fault::NoTopic);
    let attempt = |scale| {
        let load = format!("--concurrency 1,3 --duration {}ms --warmup 0s", 200 * scale);
        try_run(&format!("sweep {broker} {load}")).expect("a load that can be run")
    };
    let has_requests = |run: &Run| requests(run, Operation::Produce) > 0;
    let report = stretch(attempt, |report| report.runs.iter().all(has_requests));
    let steps: Vec<_> =
        report.runs.iter().map(|run| (run.concurrency, run.first_produce_ms.is_some())).collect();
    assert_eq!(steps, [(1, true), (3, true)]);
    assert!(report.is_clean() && !mock.has_topic(), "{report:?}");
}

#[test]
fn invalid_arguments_fail_immediately() {
    for (flags, message) in [
        (
            "--bootstrap-servers 127.0.0.1:1",
            "no broker responds at 127.0.0.1:1 (--bootstrap-servers): no connection to the broker",
        ),
        ("--inflight 0", "--inflight 0: at least 1 is needed"),
        ("--connections 3 --concurrency 2", "--connections 3: there are only 2 clients"),
        ("--topics 0", "--topics 0: at least 1 is needed"),
        ("--topics 2 --mode metadata", "--topics can't be used with --mode metadata"),
        ("--partitions-per-request 2 --mode consume", "--partitions-per-request needs --mode"),
        (
            "--partitions-per-request 2 --key-distribution zipf",
            "--partitions-per-request can't be used with",
        ),
        ("--backlog 1s", "--backlog needs --mode produce-consume"),
        ("--backlog 10s --mode produce-consume", "--backlog must be shorter than --duration"),
        ("--rate 0", "--rate 0: expected requests per second"),
        ("--duration 0s", "--duration 0: there is nothing to measure"),
    ] {
        let failure = try_run(flags).expect_err(flags);
        assert!(format!("{failure:#}").starts_with(message), "{flags}: {failure:#}");
    }
    let several = Cli::try_parse_from(["bench", "--concurrency", "1,8"]);
    let several = several.err().expect("one load");
    assert!(several.to_string().contains("`sweep --concurrency 1,8`"), "{several}");
    let unknown_pid = format!("{} --pid 4194305 --duration 100ms", broker(Fault::None));
    let failure = try_run(&unknown_pid).expect_err("beyond the greatest process id");
    assert_eq!(failure.to_string(), "--pid 4194305: there is no such process here");
}

#[test]
fn an_http_server_is_not_mistaken_for_a_broker() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a free port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        let (mut client, _) = listener.accept().expect("a client");
        client.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("a client that listens");
        let _ = client.read_to_end(&mut Vec::new()); // keeps the connection until the client leaves
    });
    let failure = try_run(&format!("--bootstrap-servers {address}")).expect_err("no broker");
    let failure = format!("{failure:#}");
    assert!(failure.ends_with("it speaks HTTP, not Kafka's protocol"), "{failure}");
}

/// librdkafka's mock cluster only auto-creates topics on request, and deletes none.
#[cfg(feature = "rdkafka")]
#[test]
fn librdkafkas_mock_cluster_can_be_loaded_by_one_client() {
    let cluster = rdkafka::mocking::MockCluster::new(3).expect("a mock cluster");
    cluster.create_topic("led-by-three", 3, 1).expect("a new topic");
    for partition in 0..3 {
        let leader = Some(partition + 1);
        cluster.partition_leader("led-by-three", partition, leader).expect("a partition");
    }
    let broker = format!("--bootstrap-servers {} --quiet", cluster.bootstrap_servers());
    let load = "--duration 200ms --warmup 0s --batch-records 10";
    let read_along = run(&format!("{broker} {load} --topic led-by-three --mode round-trip"));
    assert!(read_along.is_clean(), "{read_along:?}");
    assert_eq!(read_along.connections, 3 + 3, "one to each leader, and the consumer's");
    // The first broker leads three of the four partitions, so the second broker's extra client loop
    // is idle.
    cluster.create_topic("uneven", 4, 1).expect("a new topic");
    for partition in 0..4 {
        let leader = Some(1 + partition / 3);
        cluster.partition_leader("uneven", partition, leader).expect("a partition");
    }
    let uneven = format!("{broker} {load} --topic uneven --concurrency 4 --mode round-trip");
    let read_once = run(&uneven);
    assert!(read_once.is_clean(), "{read_once:?}");
    assert_eq!(read_once.connections, 4 + 3, "nobody reads what another one reads");
    let many = "--topic many --topics 3 --partitions-per-request 3 --mode round-trip";
    let many = run(&format!("{broker} {load} {many}"));
    assert!(many.is_clean(), "{many:?}");
    let created = run(&format!("{broker} {load} --topic fresh"));
    assert!(created.is_clean() && created.first_produce_ms.is_some(), "{created:?}");
}

#[test]
fn a_transaction_has_a_batch_for_every_partition_and_its_commit_is_timed() {
    let load = "--mode transactions --concurrency 3 --threads 2 --batch-records 10 --warmup 0s";
    let attempt =
        |scale| run(&format!("{} {load} --duration {}ms", broker(Fault::None), 300 * scale));
    let run = stretch(attempt, |run| run.operations[&Operation::Transaction].requests > 6);
    assert!(run.is_clean(), "{run:?}");
    let transactions = &run.operations[&Operation::Transaction];
    let (count, commits) = (transactions.requests, &run.operations[&Operation::EndTxn]);
    assert_eq!((transactions.records, transactions.bytes), (40 * count, 4000 * count));
    assert_eq!(commits.requests, count);
    // The mock rejects the first attempt of each later transaction with CONCURRENT_TRANSACTIONS.
    assert!(transactions.latency_ms.max >= 20.0, "{transactions:?}");
}

#[test]
fn a_transactional_load_that_cannot_run_as_requested_is_refused() {
    for (fault, flags, expected) in [
        (Fault::None, "--transaction-version 1", "--transaction-version needs --mode transactions"),
        (
            Fault::None,
            "--mode transactions --rate 5",
            "--rate can't be used with --mode transactions",
        ),
        (Fault::None, "--mode transactions --transaction-version 2", "transaction.version is 0"),
        (Fault::NoTransactions, "--mode transactions", "transactions: this broker doesn't support"),
    ] {
        let error = try_run(&format!("{} {flags}", broker(fault))).expect_err("no load");
        assert!(format!("{error:#}").contains(expected), "{flags}: {error:#}");
    }
}
