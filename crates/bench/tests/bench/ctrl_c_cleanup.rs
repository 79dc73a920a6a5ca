//! Tests that Ctrl-C stops the load, deletes its topic, and prints the results so far.

use std::{
    io::{BufRead as _, BufReader},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, kill_process};

use crate::mock::{Fault, Mock, MockConfig};

#[test]
fn an_interrupted_load_deletes_its_topic_and_prints_its_results() {
    for load in ["", "--rate 10", "--mode round-trip", "sweep --concurrency 1,2"] {
        let sync_time = Duration::from_micros(100);
        let config = MockConfig { partitions: 4, sync_time, fault: Fault::NoTopic };
        let (mock, address) = Mock::start(config, 1);
        let started = Instant::now();
        let mut bench = Command::new(env!("CARGO_BIN_EXE_tidelog-bench"))
            .args(load.split_whitespace())
            .args(["--bootstrap-servers", &address.to_string(), "--warmup", "0s"])
            .args(["--duration", "10m"])
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the load tool");
        // The tool prints one progress line per second; wait for the first.
        let progress = BufReader::new(bench.stderr.take().expect("piped"));
        let mut progress = progress.lines();
        progress.next().expect("a second is told").expect("text");
        while !mock.has_received(2) {
            progress.next().expect("the load goes on").expect("text");
        }
        kill_process(Pid::from_child(&bench), Signal::INT).expect("the load tool runs");
        progress.for_each(drop);
        let ended = bench.wait_with_output().expect("the load tool");
        let text = String::from_utf8_lossy(&ended.stdout);
        assert!(!ended.status.success(), "{load}: {text}");
        assert!(
            text.contains("client: stopped after ") && text.contains("records"),
            "{load}: {text}"
        );
        assert!(!text.contains("error, "), "{load}: {text}");
        assert!(!mock.has_topic(), "{load}: the topic is left behind");
        assert!(started.elapsed() < Duration::from_mins(5), "{load}");
    }
}
