//! Runs a stock idempotent producer at full speed, and verifies its acknowledged records.

use std::{
    fs::{self, File},
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::{
    external_programs::{finish, python, wait_until},
    failure_report::show_log,
    seeded_random::Random,
};

/// The number of partitions of the load's topic.
pub const PARTITIONS: usize = 4;
const ACK_TIMEOUT: Duration = Duration::from_secs(60);

/// A stock idempotent producer at full speed, in a process of its own.
pub struct Load {
    topic: String,
    producer: Option<Child>,
    acked: PathBuf,
    bytes_seen: u64,
    tally: AckCounter,
    dir: TempDir,
}

impl Load {
    /// Produces to a topic of its own until [`Load::finish_and_verify`].
    ///
    /// # Panics
    /// If Python does not run.
    #[must_use]
    pub fn start(bootstrap: &str, topic: &str) -> Load {
        Load::start_with(bootstrap, topic, &[])
    }

    /// Like [`Load::start`], with more arguments for `scripts/produce_bulk.py`.
    ///
    /// # Panics
    /// If Python does not run.
    #[must_use]
    pub fn start_with(bootstrap: &str, topic: &str, arguments: &[&str]) -> Load {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let acked = dir.path().join("acked");
        let mut command = python("scripts/produce_bulk.py");
        command.args(["--bootstrap-server", bootstrap, "--topic", topic]);
        command.args(["--partitions", &PARTITIONS.to_string()]);
        command.args(["--until-stdin-closes", "--size", "200", "--acked"]).arg(&acked);
        command.args(arguments);
        // The producer logs each lost connection and would block on a full pipe, so use a file.
        let complaints = fs::File::create(dir.path().join("complaints")).expect("a new file");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(complaints);
        let producer = Some(command.spawn().expect("python runs"));
        let tally = AckCounter::new(&acked);
        Load { topic: topic.to_owned(), producer, acked, bytes_seen: 0, tally, dir }
    }

    /// Waits for a random number of further acknowledgements.
    ///
    /// # Panics
    /// If the producer exits or the acknowledgements don't arrive in time.
    pub fn wait_for_more(&mut self, random: &mut Random) {
        // The wait ranges from one acknowledgement to about a second at full speed.
        let wanted = self.bytes_seen + 1 + random.below(1_000_000);
        let running = self.producer.as_mut().expect("the producer runs");
        let acked = &self.acked;
        wait_until("more acknowledgements", ACK_TIMEOUT, || {
            assert!(running.try_wait().expect("a child of ours").is_none(), "the producer ended");
            size(acked) >= wanted
        });
        self.bytes_seen = size(acked);
    }

    /// Waits until every partition has `records` more acknowledgements.
    ///
    /// # Panics
    /// If the producer exits or the acknowledgements don't arrive in time.
    pub fn wait_for_each(&mut self, records: u64) {
        self.tally.read();
        let wanted = self.tally.counts.map(|count| count + records);
        let running = self.producer.as_mut().expect("the producer runs");
        let deadline = Instant::now() + ACK_TIMEOUT;
        loop {
            self.tally.read();
            let counts = self.tally.counts;
            if counts.iter().zip(wanted).all(|(count, wanted)| *count >= wanted) {
                return;
            }
            assert!(running.try_wait().expect("a child of ours").is_none(), "the producer ended");
            assert!(Instant::now() < deadline, "acknowledged {counts:?}, expected {wanted:?}");
            // This is only a poll interval; no test depends on its length.
            thread::sleep(Duration::from_millis(5));
        }
    }

    /// Stops the producer, then consumes the topic to check that each acknowledged record is there
    /// once and in order.
    ///
    /// # Panics
    /// If the producer or the check fails.
    pub fn finish_and_verify(&mut self, bootstrap: &str) {
        let producer = self.producer.take().expect("the producer runs");
        // This closes the producer's standard input, which stops it.
        let output = producer.wait_with_output().expect("a child of ours");
        let (said, complaints) = (String::from_utf8_lossy(&output.stdout), self.stderr_text());
        assert!(output.status.success(), "the producer: {complaints}{said}");
        eprint!("{said}");
        let mut command = python("scripts/verify_consumption.py");
        command.args(["--bootstrap-server", bootstrap, "--topic", &self.topic, "--acked"]);
        command.arg(&self.acked);
        let output = finish(command, "");
        let verdict = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{verdict}");
        eprint!("{}", String::from_utf8_lossy(&output.stdout));
    }

    fn stderr_text(&self) -> String {
        fs::read_to_string(self.dir.path().join("complaints")).unwrap_or_default()
    }

    /// Returns the number of records acknowledged so far.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        fs::read_to_string(&self.acked).unwrap_or_default().lines().count()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        if let Some(mut producer) = self.producer.take() {
            let _ = producer.kill();
            let _ = producer.wait();
            show_log("the producer", &self.stderr_text());
        }
    }
}

/// Counts the acknowledgements per partition by tailing the producer's output file.
struct AckCounter {
    path: PathBuf,
    file: Option<BufReader<File>>,
    /// A partial line whose end has not been written yet.
    line: String,
    counts: [u64; PARTITIONS],
}

impl AckCounter {
    fn new(path: &Path) -> AckCounter {
        AckCounter {
            path: path.to_owned(),
            file: None,
            line: String::new(),
            counts: [0; PARTITIONS],
        }
    }

    fn read(&mut self) {
        if self.file.is_none() {
            // The producer may not have created the file yet.
            self.file = File::open(&self.path).ok().map(BufReader::new);
        }
        let Some(file) = &mut self.file else { return };
        loop {
            file.read_line(&mut self.line).expect("text of ours");
            if !self.line.ends_with('\n') {
                return;
            }
            let partition = self.line.split(' ').next().expect("a first word");
            self.counts[partition.parse::<usize>().expect("a partition")] += 1;
            self.line.clear();
        }
    }
}

fn size(path: &Path) -> u64 {
    fs::metadata(path).map_or(0, |metadata| metadata.len())
}

/// The arguments with which `scripts/produce_bulk.py` fails a full run if a partition acknowledges
/// nothing for so many seconds.
#[must_use]
pub fn pause_limit(seconds: &str) -> [&str; 2] {
    ["--pause-max", tidelog_testkit::sized("inf", seconds)]
}
