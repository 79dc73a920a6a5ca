//! Tests of the report formats: text, HTML page, SVG picture, table and comparison.

use std::collections::BTreeMap;

use hdrhistogram::{
    Histogram,
    serialization::{Serializer, V2DeflateSerializer},
};
use roxmltree::{Document, Node, ParsingOptions};
use tidelog_bench::report::{
    BrokerStats, Comparison, Durability, Latency, Machine, Operation, OperationResult,
    ProcessUsage, Report, Run, SCHEMA, Second, Storage, Verdict, page, picture, table,
};

/// Builds a two-second run in which each request has 100 records of 100 bytes.
fn run(concurrency: u32, requests: u64, p99: f64) -> Run {
    let mut latencies = Histogram::<u64>::new(3).expect("valid bounds");
    latencies.record_n((p99 * 500.0) as u64, requests - requests / 50).expect("in bounds");
    latencies.record_n((p99 * 1000.0) as u64, requests / 50).expect("in bounds");
    let mut bytes = Vec::new();
    V2DeflateSerializer::new().serialize(&latencies, &mut bytes).expect("memory");
    let second = Second {
        requests: requests / 2,
        records: requests * 50,
        bytes: requests * 5_000,
        p50_ms: p99 / 2.0,
        p99_ms: p99,
        errors: 0,
    };
    let measured = OperationResult {
        requests,
        records: requests * 100,
        bytes: requests * 10_000,
        latency_ms: Latency {
            mean: 0.51 * p99,
            p50: p99 / 2.0,
            p95: p99 / 2.0,
            p99,
            p999: p99,
            max: p99,
        },
        histogram: base64::Engine::encode(&base64::engine::general_purpose::STANDARD, bytes),
        series: vec![second, second],
    };
    let process = ProcessUsage {
        cpu_seconds: requests as f64 * 10e-6,
        resident_bytes: 64 << 20,
        resident_bytes_peak: 96 << 20,
        read_write_calls: requests / 2,
        written_bytes: requests << 14,
    };
    let broker = BrokerStats {
        process: Some(process),
        counters: BTreeMap::from([("tidelog_wal_groups_total".to_owned(), requests as f64 / 4.0)]),
        series: BTreeMap::from([("CPU %".to_owned(), vec![requests as f64 * 5e-4; 2])]),
        ..BrokerStats::default()
    };
    Run {
        concurrency,
        connections: concurrency,
        seconds: 2.0,
        operations: BTreeMap::from([(Operation::Produce, measured)]),
        broker: Some(broker),
        ..Run::default()
    }
}

fn report(label: &str, runs: Vec<Run>) -> Report {
    let settings = [("acks", "all"), ("batch-records", "100"), ("topic", "t")];
    Report {
        schema: SCHEMA,
        label: label.to_owned(),
        storage: None,
        version: "0.1.0".to_owned(),
        started_ms: 1_797_534_000_000,
        settings: settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        machine: Machine { cpu: "any".to_owned(), cores: 2, ..Machine::default() },
        features: BTreeMap::from([("metadata.version".to_owned(), 27)]),
        runs,
    }
}

fn sweep(label: &str) -> Report {
    report(label, vec![run(1, 20_000, 0.5), run(8, 60_000, 2.0), run(64, 50_000, 25.0)])
}

#[test]
fn one_run_is_printed_in_kafkas_perf_test_format_and_as_a_table() {
    let expected = "\
one: acks=all batch-records=100 topic=t
2000000 records sent, 1000000.000000 records/sec (95.37 MB/sec), 1.02 ms avg latency, \
2.00 ms max latency, 1 ms 50th, 1 ms 95th, 2 ms 99th, 2 ms 99.9th.

|                          |           |
|--------------------------|-----------|
| clients                  |         4 |
| requests/s               |    10,000 |
| records/s                | 1,000,000 |
| MiB/s                    |      95.4 |
| mean ms                  |      1.02 |
| p50 ms                   |      1.00 |
| p95 ms                   |      1.00 |
| p99 ms                   |      2.00 |
| p99.9 ms                 |      2.00 |
| max ms                   |      2.00 |
| errors                   |         0 |
| CPU µs/request           |      10.0 |
| CPU s                    |     0.200 |
| memory MiB               |      64.0 |
| peak memory MiB          |      96.0 |
| reads and writes/request |     0.500 |
| written MiB              |       312 |
| requests/sync            |      4.00 |
";
    assert_eq!(report("one", vec![run(4, 20_000, 2.0)]).to_text(), expected);
}

#[test]
fn a_sweep_is_a_table_with_a_row_for_each_step_and_names_what_went_wrong() {
    let mut sweep = sweep("steps");
    sweep.runs[2].errors.insert("NOT_ENOUGH_REPLICAS".to_owned(), 3);
    sweep.runs[0].problems.push("partition 0 lost 7 records".to_owned());
    sweep.runs[1].notes.push("it was noisy".to_owned());
    let expected = "\
steps: acks=all batch-records=100 topic=t

| clients | requests/s | records/s | MiB/s | p50 ms | p99 ms | p99.9 ms | errors | CPU µs/request |
|---------|------------|-----------|-------|--------|--------|----------|--------|----------------|
|       1 |     10,000 | 1,000,000 |  95.4 |  0.250 |  0.500 |    0.500 |      0 |           10.0 |
|       8 |     30,000 | 3,000,000 |   286 |   1.00 |   2.00 |     2.00 |      0 |           10.0 |
|      64 |     25,000 | 2,500,000 |   238 |   12.5 |   25.0 |     25.0 |      3 |           10.0 |

Throughput peaks at 8 clients (3,000,000 records/s, p99 2.00 ms).
p99 breaks at 64 clients (2,500,000 records/s, p99 25.0 ms).
Throughput collapses at 64 clients (2,500,000 records/s, p99 25.0 ms).
problem, in the run with 1 client: partition 0 lost 7 records
note, in the run with 8 clients: it was noisy
error, in the run with 64 clients: 3 × NOT_ENOUGH_REPLICAS
";
    assert_eq!(sweep.to_text(), expected);
    sweep.settings.insert("rate".to_owned(), "10000".to_owned());
    assert!(!sweep.to_text().contains("peaks"), "every step did what it was told");
}

#[test]
fn per_run_figures_appear_once_however_many_operations_ran() {
    let mut both = run(8, 60_000, 2.0);
    let fetched = run(8, 20_000, 1.0).operations.remove(&Operation::Produce).unwrap();
    both.operations.insert(Operation::Fetch, fetched);
    both.errors.insert("NOT_LEADER_OR_FOLLOWER".to_owned(), 2);
    let table = table(&[report("both", vec![both])]).replace(' ', "");
    let rows: Vec<&str> = table.lines().skip(2).collect();
    // The last two columns are the errors and the broker's CPU time.
    let expected = [
        "|produce|8|30,000|3,000,000|286|1.00|2.00|2.00|2|7.50|",
        "|fetch|8|10,000|1,000,000|95.4|0.500|1.00|1.00|||",
    ];
    assert_eq!(rows, expected);
}

/// Parses an HTML page or SVG picture as strict XML.
fn parse(text: &str) -> Document<'_> {
    let options = ParsingOptions { allow_dtd: true, ..ParsingOptions::default() };
    Document::parse_with_options(text, options).expect("a well-formed document")
}

fn text(node: Node) -> String {
    node.descendants().filter(Node::is_text).filter_map(|node| node.text()).collect()
}

fn with_class<'a>(root: Node<'a, 'a>, class: &str) -> Vec<Node<'a, 'a>> {
    let has = |node: &Node| {
        node.attribute("class").is_some_and(|all| all.split(' ').any(|one| one == class))
    };
    root.descendants().filter(has).collect()
}

/// The cells of the page's first table, row by row.
fn results(page: &Document) -> Vec<Vec<String>> {
    let table = page.descendants().find(|node| node.has_tag_name("table")).expect("a table");
    let rows = table.descendants().filter(|node| node.has_tag_name("tr"));
    rows.map(|row| row.children().map(text).collect()).collect()
}

#[test]
fn a_page_has_the_numbers_and_is_self_contained() {
    let reports = [sweep("A & <b>"), sweep("B")];
    let html = page(&reports).unwrap();
    for foreign in ["<script", "http", "url(", "@import"] {
        assert!(!html.contains(foreign), "{foreign}");
    }
    let page = parse(&html);
    let expected = "\
report|clients|requests/s|records/s|MiB/s|mean ms|p50 ms|p95 ms|p99 ms|p99.9 ms|\
max ms|errors|CPU µs/request
A & <b>|1|10,000|1,000,000|95.4|0.255|0.250|0.250|0.500|0.500|0.500|0|10.0
B|1|10,000|1,000,000|95.4|0.255|0.250|0.250|0.500|0.500|0.500|0|10.0
A & <b>|8|30,000|3,000,000|286|1.02|1.00|1.00|2.00|2.00|2.00|0|10.0
B|8|30,000|3,000,000|286|1.02|1.00|1.00|2.00|2.00|2.00|0|10.0
A & <b>|64|25,000|2,500,000|238|12.8|12.5|12.5|25.0|25.0|25.0|0|10.0
B|64|25,000|2,500,000|238|12.8|12.5|12.5|25.0|25.0|25.0|0|10.0";
    let rows: Vec<String> = results(&page).iter().map(|row| row.join("|")).collect();
    assert_eq!(rows.join("\n"), expected);
    assert!(text(page.root()).contains("brokermetadata.version 27"), "whose figures these are");
    let titles = page.descendants().filter(|node| node.has_tag_name("figcaption")).map(text);
    let expected = [
        "Throughput",
        "99th percentile of latency",
        "p99 against throughputLower right is better. Labels show the number of clients.",
        "Broker CPU per request",
        "Throughput over timeLabels show each step's number of clients.",
        "Latency over timeDashed: p50. Labels show each step's number of clients.",
        "Latency by percentile, 64 clients",
        "Broker: CPULabels show each step's number of clients.",
    ];
    assert_eq!(titles.collect::<Vec<_>>(), expected);
}

#[test]
fn hovering_over_a_chart_shows_its_values() {
    let html = page(&[sweep("A")]).unwrap();
    let page = parse(&html);
    let values = with_class(page.root(), "at").into_iter().map(text);
    let throughput: Vec<String> = values.take(3).collect();
    assert_eq!(throughput, ["1 clientA 10,000", "8 clientsA 30,000", "64 clientsA 25,000"]);
}

#[test]
fn a_partial_last_second_is_drawn_at_its_rate() {
    let html = page(&[report("one", vec![Run { seconds: 1.5, ..run(4, 20_000, 2.0) }])]).unwrap();
    let page = parse(&html);
    let values = with_class(page.root(), "at").into_iter().map(text);
    let throughput: Vec<String> = values.take(2).collect();
    assert_eq!(throughput, ["1 sone 1,000,000", "2 sone 2,000,000"]);
}

#[test]
fn a_picture_has_a_mark_for_each_step_of_each_report() {
    let svg = picture(&[sweep("A"), sweep("B & C")]);
    let picture = parse(&svg);
    // One mark per step and report in each of two charts, plus one per legend entry.
    assert_eq!(with_class(picture.root(), "mark").len(), 2 * 2 * 3 + 2);
    let names: Vec<String> = with_class(picture.root(), "name").into_iter().map(text).collect();
    assert_eq!(names, ["A", "B & C"]);
}

#[test]
fn a_picture_of_one_run_shows_its_time_series() {
    let svg = picture(&[report("one", vec![run(4, 20_000, 2.0)])]);
    let titles: Vec<String> =
        with_class(parse(&svg).root(), "title").into_iter().map(text).collect();
    assert_eq!(titles, ["Throughput over time", "Latency over time"]);
    let names: Vec<String> = with_class(parse(&svg).root(), "name").into_iter().map(text).collect();
    assert_eq!(names, ["one", "p99", "p50"]);
}

/// Builds a report with one round per request count, all at the same concurrency.
fn rounds(requests: &[u64]) -> Report {
    report("rounds", requests.iter().map(|requests| run(8, *requests, 2.0)).collect())
}

#[test]
fn a_difference_counts_only_beyond_the_noise_and_fails_only_beyond_the_limit() {
    let base = [60_000, 61_000, 62_000];
    let cases = [
        // The median changes by less than the spread of the rounds, so it is within noise.
        ([59_500, 59_600, 59_700], Verdict::WithinNoise, false),
        // Noise in the new rounds doesn't excuse a regression.
        ([30_000, 50_000, 61_000], Verdict::Worse, true),
        ([10_000, 30_000, 50_000], Verdict::Worse, true),
        // Noisy new rounds don't prove an improvement either.
        ([50_000, 64_000, 90_000], Verdict::WithinNoise, false),
        ([57_000, 57_500, 58_000], Verdict::Worse, false),
        ([52_000, 53_000, 54_000], Verdict::Worse, true),
        ([70_000, 71_000, 72_000], Verdict::Better, false),
    ];
    for (new, verdict, fails) in cases {
        let comparison = Comparison::of(&rounds(&base), &rounds(&new)).unwrap();
        let throughput = &comparison.findings[0];
        assert_eq!((throughput.figure, throughput.verdict), ("requests/s", verdict), "{new:?}");
        assert_eq!(comparison.fails(0.1), fails, "{new:?}: {}", comparison.to_text(Some(0.1)));
    }
}

#[test]
fn a_run_that_decays_is_worse_however_much_its_thirds_differ() {
    let run_of = |thirds: [f64; 3]| {
        let mut run = run(8, 60_000, 2.0);
        let measured = run.operations.get_mut(&Operation::Produce).expect("it produces");
        measured.latency_ms.p99 = thirds[2];
        let second = measured.series[0];
        measured.series = thirds.map(|p99_ms| Second { p99_ms, ..second }).into();
        run.seconds = 3.0;
        report("run", vec![run])
    };
    let comparison = Comparison::of(&run_of([2.0; 3]), &run_of([2.0, 20.0, 200.0])).unwrap();
    assert!(comparison.fails(0.1), "{}", comparison.to_text(Some(0.1)));
}

#[test]
fn a_durability_difference_is_noted_unless_a_report_lacks_the_data() {
    let with = |storage| Report { storage, ..rounds(&[60_000, 61_000]) };
    let synced = Storage {
        durability: Durability::Synced,
        setting: Some("flush.messages=1".to_owned()),
        file_system: Some("ext4".to_owned()),
        software: Some("Apache Kafka".to_owned()),
    };
    let cached = Storage {
        durability: Durability::PageCache,
        file_system: Some("tmpfs".to_owned()),
        ..synced.clone()
    };
    let expected = "Acknowledged: synced (flush.messages=1). File system: ext4. \
                    Broker: Apache Kafka metadata.version 27.\nrounds: acks=all";
    let synced_report = with(Some(synced.clone()));
    assert!(synced_report.to_text().starts_with(expected), "{}", synced_report.to_text());
    assert!(
        page(&[synced_report])
            .expect("a page")
            .contains("Acknowledged: synced (flush.messages=1).")
    );
    let notes = |base, new| {
        let comparison = Comparison::of(&with(base), &with(new)).expect("the same load");
        assert!(!comparison.fails(0.1));
        comparison.notes
    };
    let expected = [
        "the durability of acknowledged records differs: synced (baseline) versus in the page \
         cache, not synced to disk (new report)",
        "the brokers' file systems differ: ext4 (baseline) versus tmpfs (new report)",
    ];
    assert_eq!(notes(Some(synced.clone()), Some(cached)), expected);
    assert!(notes(None, Some(synced.clone())).is_empty());
    assert!(notes(Some(Storage::default()), Some(synced.clone())).is_empty());
    let mut unacknowledged = with(Some(synced.clone()));
    unacknowledged.settings.insert("acks".to_owned(), "0".to_owned());
    assert!(unacknowledged.to_text().starts_with("Acknowledged: nothing (acks=0).\n"));
    assert!(notes(Some(synced.clone()), Some(synced)).is_empty());
}

#[test]
fn more_latency_or_processor_time_is_worse_and_less_is_better() {
    let (base, mut new) =
        (report("base", vec![run(8, 60_000, 2.0)]), report("new", vec![run(8, 60_000, 2.5)]));
    let process = new.runs[0].broker.as_mut().and_then(|broker| broker.process.as_mut()).unwrap();
    process.cpu_seconds /= 2.0;
    let expected = "\
| clients | operation | figure                |   base |    new | change | noise |                 |
|---------|-----------|-----------------------|--------|--------|--------|-------|-----------------|
| 8       | produce   | requests/s            | 30,000 | 30,000 |  +0.0% |  0.0% | within noise    |
| 8       | produce   | p50 ms                |   1.00 |   1.25 | +25.0% |  0.0% | worse, over 10% |
| 8       | produce   | p99 ms                |   2.00 |   2.50 | +25.0% |  0.0% | worse, over 10% |
| 8       | produce   | broker CPU µs/request |   10.0 |   5.00 | -50.0% |  0.0% | better          |
note: for a single run, noise is estimated by splitting the run into three parts: \
repeat the steps for a better estimate
";
    assert_eq!(Comparison::of(&base, &new).unwrap().to_text(Some(0.1)), expected);
}

#[test]
fn fetching_is_compared_by_bytes_not_by_request_count() {
    let reading = |requests: u64| {
        let mut run = run(8, 60_000, 2.0);
        let mut read = run.operations.remove(&Operation::Produce).expect("it produces");
        read.requests = requests;
        read.series.iter_mut().for_each(|second| second.requests = requests / 2);
        run.operations.insert(Operation::Fetch, read);
        report("reading", vec![run])
    };
    let comparison = Comparison::of(&reading(60_000), &reading(600)).unwrap();
    assert!(!comparison.fails(0.1), "{}", comparison.to_text(Some(0.1)));
    let figures: Vec<&str> = comparison.findings.iter().map(|finding| finding.figure).collect();
    assert_eq!(figures, ["MiB/s", "broker CPU µs/MiB"]);
}

#[test]
fn a_partial_last_second_does_not_count_as_noise() {
    let base = |seconds: f64| {
        let mut run = run(8, 60_000, 2.0);
        let measured = run.operations.get_mut(&Operation::Produce).expect("it produces");
        let second = measured.series[0];
        measured.series.push(Second { requests: second.requests / 4, ..second });
        run.seconds = seconds;
        report("base", vec![run])
    };
    for (seconds, noise) in [(2.25, 0.0), (3.0, 0.75)] {
        let base = base(seconds);
        assert_eq!(Comparison::of(&base, &base).unwrap().findings[0].noise, noise, "{seconds} s");
    }
}

#[test]
fn a_figure_that_the_new_report_lacks_fails() {
    let (base, mut new) = (rounds(&[60_000]), rounds(&[60_000]));
    new.runs[0].broker = None;
    let comparison = Comparison::of(&base, &new).unwrap();
    assert_eq!(comparison.errors, ["no broker CPU µs/request of produce with 8 clients"]);
    assert!(comparison.fails(0.1));
    assert!(!Comparison::of(&new, &base).unwrap().fails(0.1), "more figures are no fault");
}

#[test]
fn new_errors_fail_whatever_the_figures_say() {
    let (base, mut new) = (rounds(&[60_000]), rounds(&[90_000]));
    new.runs[0].errors.insert("REQUEST_TIMED_OUT".to_owned(), 2);
    let comparison = Comparison::of(&base, &new).unwrap();
    assert_eq!(comparison.errors, ["2 × REQUEST_TIMED_OUT with 8 clients"]);
    assert!(comparison.fails(0.1));
    assert!(!Comparison::of(&new, &new).unwrap().fails(0.1), "the base has them too");
    let mut worse = new.clone();
    worse.runs[0].errors.insert("NO_ANSWER".to_owned(), 1);
    worse.runs[0].problems.push("records are missing".to_owned());
    let expected = ["1 × NO_ANSWER with 8 clients", "records are missing with 8 clients"];
    assert_eq!(Comparison::of(&new, &worse).unwrap().errors, expected);
    let mut often = new.clone();
    often.runs[0].errors.insert("REQUEST_TIMED_OUT".to_owned(), 5);
    let expected = ["5 × REQUEST_TIMED_OUT with 8 clients, far more often than before"];
    assert_eq!(Comparison::of(&new, &often).unwrap().errors, expected);
}

#[test]
fn a_step_that_the_new_report_lacks_fails() {
    let (base, mut new) = (sweep("base"), sweep("new"));
    new.runs.pop();
    let comparison = Comparison::of(&base, &new).unwrap();
    assert_eq!(comparison.errors, ["nothing of produce with 64 clients"]);
    assert!(comparison.fails(0.1));
    assert!(!Comparison::of(&new, &base).unwrap().fails(0.1), "more steps are no fault");
}

#[test]
fn a_round_trip_does_not_count_as_a_separate_request() {
    let mut run = run(4, 20_000, 2.0);
    let produced = run.operations[&Operation::Produce].clone();
    run.operations.insert(Operation::RoundTrip, produced);
    let text = report("one", vec![run]).to_text();
    assert!(text.contains(" 10.0 |"), "200 ms for 20,000 requests: {text}");
}

#[test]
fn loads_that_differ_are_not_compared() {
    let mut other = rounds(&[60_000]);
    other.settings.insert("topic".to_owned(), "elsewhere".to_owned());
    assert!(Comparison::of(&rounds(&[60_000]), &other).is_ok(), "the same load elsewhere");
    other.settings.insert("acks".to_owned(), "1".to_owned());
    other.settings.remove("batch-records");
    let cases = [
        (other, "the loads differ: acks all and 1, batch-records 100 and nothing"),
        (
            report("new", vec![run(1, 10, 1.0)]),
            "no step in common: rounds has produce with 8 clients, new has produce with 1 client",
        ),
    ];
    for (new, expected) in cases {
        let error = Comparison::of(&rounds(&[60_000]), &new).unwrap_err();
        assert_eq!(error.to_string(), expected);
    }
}
