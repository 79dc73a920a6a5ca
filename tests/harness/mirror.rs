//! Writes the files of mirrors' sources, runs commands, and waits for a mirror's state.

use std::{fs, path::Path, thread, time::Duration};

use serde_json::Value;
use tempfile::TempDir;

use crate::{external_programs::wait_until, node::Options, status::run_line};

/// The timeout for a change to arrive, which may take several cycles of 5 s.
const MIRROR_TIMEOUT: Duration = Duration::from_secs(120);
/// The interval between two commands that poll, each of which is a process.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A `mirror.sources.dir`, which all nodes of a test share.
pub struct SourceFiles(TempDir);

impl SourceFiles {
    /// Creates an empty directory. Returns it with the options for nodes that read it.
    pub fn new(options: Options) -> (SourceFiles, Options) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = options.set("mirror.sources.dir", &dir.path().to_string_lossy());
        (SourceFiles(dir), options.expect_log("a mirror has a problem"))
    }

    /// Returns the directory.
    pub fn dir(&self) -> &Path {
        self.0.path()
    }

    /// Replaces a mirror's file at once.
    pub fn write(&self, mirror: &str, properties: &str) {
        let new = self.0.path().join("new");
        fs::write(&new, properties).expect("a directory of ours");
        fs::rename(new, self.0.path().join(format!("{mirror}.properties"))).expect("a new file");
    }
}

/// Runs shell lines whose `tidelog` commands go to these bootstrap servers.
pub struct Commands(pub String);

impl Commands {
    /// Checks a line's exit code and a part of its output, and returns the output.
    #[track_caller]
    pub fn check(&self, line: &str, expected_exit: i32, text: &str) -> String {
        let (exit, output) = self.run(line);
        assert!(exit == expected_exit && output.contains(text), "{line}: {exit}: {output}");
        output
    }

    /// Runs lines that must succeed.
    #[track_caller]
    pub fn succeed(&self, lines: &[&str]) {
        for line in lines {
            self.check(line, 0, "");
        }
    }

    /// Repeats a line until its output satisfies the condition, and returns that output. The last
    /// output is printed in case of a timeout.
    pub fn wait_for(&self, line: &str, condition: impl Fn(&str) -> bool) -> String {
        let mut last = LastOutput(String::new());
        wait_until(&format!("`{line}` has the expected output"), MIRROR_TIMEOUT, || {
            if !last.0.is_empty() {
                thread::sleep(POLL_INTERVAL);
            }
            last.0 = self.run(line).1 + "\n";
            condition(&last.0)
        });
        last.0.clone()
    }

    /// Waits until a mirror's report in `mirror describe` satisfies the condition, and returns it.
    pub fn wait_for_mirror(&self, name: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let report = |output: &str| {
            serde_json::from_str::<Value>(output).ok().map(|json| json["mirrors"][0].clone())
        };
        let line = format!("tidelog mirror describe {name} -o json");
        let output = self.wait_for(&line, |output| report(output).is_some_and(|it| condition(&it)));
        report(&output).expect("the condition has held")
    }

    /// Waits until a mirror reports a problem with this text, and returns the report.
    pub fn wait_for_problem(&self, name: &str, text: &str) -> Value {
        self.wait_for_mirror(name, |report| report["problems"].to_string().contains(text))
    }

    fn run(&self, line: &str) -> (i32, String) {
        run_line(&format!("export TIDELOG_BOOTSTRAP_SERVERS={}; {line}", self.0))
    }
}

struct LastOutput(String);

impl Drop for LastOutput {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the last output: {}", self.0);
        }
    }
}
