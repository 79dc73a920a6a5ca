//! Checks that `tidelog bench` measures the same as reference tools: itself with librdkafka as its
//! client, and the performance tools of Kafka and librdkafka.

use std::{
    cell::Cell,
    fs,
    process::Command,
    sync::{Mutex, PoisonError},
};

use tempfile::NamedTempFile;
use tidelog_testkit::sized;
use tidelog_tests::{
    external_programs::{finish, java, run, tidelog, tool},
    machine::expect_jvms,
    node::{Node, Options},
    short_loads::run_until_measured,
};

/// The minimum number of rounds for which the two tools alternate.
const ROUNDS_MIN: usize = 3;
/// The maximum number of rounds, reached only while the tools disagree.
const ROUNDS_MAX: usize = 10;
/// The maximum ratio between the two tools' rates.
const RATES_APART: f64 = 1.1;
/// The allowed difference between median latencies: a factor, plus a margin in milliseconds.
const MEDIANS_APART: (f64, f64) = (2.0, 1.0);

/// Flags that send one record per request, like a producer with `linger.ms=0`.
const ONE_BY_ONE: &str = "--batch-records 1 --message-size 100 --rate";

/// The throughput and median latency that a load tool reports.
#[derive(Debug, Clone, Copy)]
struct Measurement {
    records_per_second: f64,
    median_ms: f64,
}

#[test]
#[ignore = "needs a build with the feature rdkafka"]
fn the_load_tool_and_librdkafka_agree_on_a_rate_and_its_latency() {
    const LOAD: &str = "--rate 200 --concurrency 2 --batch-records 10 --warmup 300ms";
    let node = Node::start(Options::default());
    let with = |client| bench(&node, 1000, &format!("{LOAD} --client {client}"));
    assert_agreement(0.0, || with("own"), || with("rdkafka"));
}

#[test]
#[ignore = "a measurement, for an idle machine"]
fn the_load_tool_and_kafkas_own_agree_on_a_rate_and_its_latency() {
    expect_jvms(1);
    // The first records wait for Java's JIT compiler, so use a warm-up.
    const THEIRS: &str =
        "--throughput\t500\t--record-size\t100\t--num-records\t2000\t--warmup-records\t1000";
    let node = node_with_topic();
    let theirs = || {
        let at = format!("--bootstrap-server\t{}\t--topic\tbench", node.bootstrap());
        let alone = "--producer-props\tacks=all\tlinger.ms=0";
        let command = format!("kafka-producer-perf-test\t{at}\t{THEIRS}\t{alone}\n");
        let output = run(java("java", "clients.Tools"), &command);
        let mut summaries = output.lines().filter(|line| line.contains(" ms 50th"));
        let of_all = summaries.next().expect("a summary");
        // The tool catches up on its warm-up backlog afterwards, so take only the latency from the
        // second summary.
        let of_warm = summaries.next().expect("a summary of what came after the warm-up");
        Measurement {
            records_per_second: number_before(" records/sec", of_all),
            median_ms: number_before(" ms 50th", of_warm),
        }
    };
    // Kafka's tool reports whole milliseconds, rounded down.
    assert_agreement(1.0, || bench(&node, 2000, &format!("{ONE_BY_ONE} 500")), theirs);
}

#[test]
#[ignore = "a measurement, for an idle machine"]
fn the_load_tool_and_librdkafkas_own_agree_on_a_rate_and_its_latency() {
    const THEIRS: &str = "-P -q -t bench -r 100 -s 100 -c 200 -a all -X linger.ms=0 -l -A";
    let node = node_with_topic();
    // `rdkafka_performance` sleeps after each record and never catches up, so run our tool at the
    // rate that it achieved.
    let rate = Cell::new(0.0);
    let theirs = || {
        let latencies = NamedTempFile::new().expect("a file");
        let mut command = Command::new(tool("rust/rdkafka_performance"));
        command.args(["-b", &node.bootstrap()]).args(THEIRS.split(' ')).arg(latencies.path());
        let records_per_second = number_before(" msgs/s", &run(command, ""));
        rate.set(records_per_second);
        // A line for each record, in microseconds.
        let latencies = fs::read_to_string(latencies.path()).expect("what it wrote");
        let mut latencies: Vec<f64> = latencies.lines().map(number).collect();
        latencies.sort_by(f64::total_cmp);
        Measurement { records_per_second, median_ms: latencies[latencies.len() / 2] / 1000.0 }
    };
    assert_agreement(0.0, theirs, || bench(&node, 2000, &format!("{ONE_BY_ONE} {}", rate.get())));
}

/// A node with the topic that the load goes to.
fn node_with_topic() -> Node {
    let node = Node::start(Options::default());
    assert_eq!(node.wire().create_topic("bench", &[]).expect("a response"), 0);
    node
}

/// Runs two tools alternately and asserts that their results agree. Other load on the machine only
/// adds latency and lowers rates, so each tool's best round counts. The comparison needs an idle
/// machine, so an ordinary run only checks that both tools write and report a rate.
fn assert_agreement(
    rounded_ms: f64,
    one: impl Fn() -> Measurement,
    other: impl Fn() -> Measurement,
) {
    // Run these tests one at a time, because they would disturb each other's measurements.
    static MEASURING: Mutex<()> = Mutex::new(());
    let _alone = MEASURING.lock().unwrap_or_else(PoisonError::into_inner);
    let (mut ones, mut others) = (Vec::new(), Vec::new());
    loop {
        ones.push(one());
        others.push(other());
        if sized(true, false) {
            let rates = [ones[0].records_per_second, others[0].records_per_second];
            assert!(rates.iter().all(|rate| *rate > 0.0), "{rates:?}");
            return;
        }
        let [one, other] = [&ones, &others].map(|rounds| {
            let best = |best: Measurement, round: &Measurement| Measurement {
                records_per_second: best.records_per_second.max(round.records_per_second),
                median_ms: best.median_ms.min(round.median_ms),
            };
            rounds.iter().fold(rounds[0], best)
        });
        let (factor, more_ms) = MEDIANS_APART;
        let agree = [(one, other), (other, one)].iter().all(|(high, low)| {
            high.records_per_second <= RATES_APART * low.records_per_second
                && high.median_ms <= factor * low.median_ms + more_ms + rounded_ms
        });
        if agree && ones.len() >= ROUNDS_MIN {
            return;
        }
        assert!(ones.len() < ROUNDS_MAX, "{ones:#?} and {others:#?}");
    }
}

fn bench(node: &Node, duration_ms: u64, flags: &str) -> Measurement {
    let output = run_until_measured(duration_ms, |duration| {
        let mut bench = Command::new(tidelog());
        bench.args(["bench", "--quiet", "--bootstrap-servers", &node.bootstrap()]);
        bench.args(duration.split(' ')).args(flags.split(' '));
        let output = finish(bench, "");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code().expect("no signal"), text)
    });
    let row = |name: &str| {
        let row = output.lines().find_map(|line| line.strip_prefix(&format!("| {name} ")));
        number(row.unwrap_or_else(|| panic!("no {name} in {output}")).trim_end_matches(" |"))
    };
    Measurement { records_per_second: row("records/s"), median_ms: row("p50 ms") }
}

/// Returns the number before the first occurrence of `unit` in `text`.
fn number_before(unit: &str, text: &str) -> f64 {
    number(text.split(unit).next().expect("a first part"))
}

/// The number that a text ends with.
fn number(text: &str) -> f64 {
    let last = text.rsplit(' ').next().expect("a last word").replace(',', "");
    last.parse().unwrap_or_else(|_| panic!("no number at the end of {text}"))
}
