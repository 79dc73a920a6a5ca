//! Tests of the progress lines printed while a load runs.

use std::{process::Command, time::Duration};

use crate::{
    mock::{Fault, Mock, MockConfig},
    stretch,
};

/// Runs the load tool, and returns its report and its progress lines.
fn bench(address: &str, load: &str) -> (String, Vec<String>) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_tidelog-bench"));
    command.args(load.split_whitespace()).args(["--bootstrap-servers", address, "--topic", "t"]);
    let ended = command.output().expect("the load tool");
    let [report, progress] =
        [ended.stdout, ended.stderr].map(|text| String::from_utf8(text).expect("text"));
    assert!(ended.status.success(), "{load}: {report}{progress}");
    (report, progress.lines().map(str::to_owned).collect())
}

fn start() -> String {
    let sync_time = Duration::from_micros(100);
    let config = MockConfig { partitions: 4, sync_time, fault: Fault::None };
    Mock::start(config, 1).1.to_string()
}

#[test]
fn a_topic_that_is_read_within_a_second_has_one_rate() {
    // Ten small batches, however fast the machine writes.
    let attempt = |scale| {
        let (broker, rate) = (start(), 10.0 / f64::from(scale));
        bench(&broker, &format!("--rate {rate} --duration {scale}s --warmup 0s"));
        bench(&broker, "--mode consume")
    };
    let (report, progress) = stretch(attempt, |(_, progress)| progress.len() == 1);
    let [line] = progress.as_slice() else { panic!("no single line: {progress:?}") };
    let before = |text: &str, unit: &str| -> f64 {
        let number = text.split(unit).next().and_then(|text| text.split(' ').next_back());
        number.and_then(|number| number.parse().ok()).expect("a number")
    };
    let (in_progress, reported) = (before(line, " records/s,"), before(&report, " records/sec "));
    assert!((in_progress - reported).abs() <= 0.5, "{line}\n{report}");
}

#[test]
fn each_line_of_a_sweep_names_its_step() {
    let (_, progress) = bench(&start(), "sweep --concurrency 1,12 --duration 900ms --warmup 0s");
    let steps: Vec<&str> = progress.iter().filter_map(|line| line.split("  ").next()).collect();
    assert_eq!(steps, ["1 client", "12 clients"], "{progress:?}");
}
