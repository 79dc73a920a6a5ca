//! Runs a client program in the background.

use std::{
    fs::{self, File},
    process::{Child, ChildStdin, Command, ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tidelog_tests::{
    external_programs::{PROGRAM_TIMEOUT, wait_until},
    failure_report::show_file_if_failing,
};

/// A program in a folder of its own, which is killed when this is dropped.
pub struct Running {
    process: Child,
    dir: TempDir,
}

impl Running {
    pub fn start(mut command: Command) -> Running {
        let dir = TempDir::new().expect("a temporary folder");
        let file = |name| File::create(dir.path().join(name)).expect("a writable folder");
        command.current_dir(&dir).stdin(Stdio::piped()).stdout(file("output")).stderr(file("log"));
        Running { process: command.spawn().expect("the program starts"), dir }
    }

    pub fn take_input(&mut self) -> ChildStdin {
        self.process.stdin.take().expect("a pipe")
    }

    /// Returns the standard output so far.
    pub fn output(&self) -> String {
        self.read("output")
    }

    /// Returns the standard error so far.
    pub fn log(&self) -> String {
        self.read("log")
    }

    pub fn assert_running(&mut self) {
        assert_eq!(self.process.try_wait().expect("a child process"), None, "it has ended");
    }

    /// Waits until the program has printed at least so many lines.
    pub fn wait_for_lines(&mut self, count: usize) {
        wait_until(&format!("the program prints {count} lines"), PROGRAM_TIMEOUT, || {
            self.assert_running();
            self.output().lines().count() >= count
        });
    }

    /// Closes the program's input, waits until it has succeeded, and returns its output.
    pub fn finish(mut self) -> String {
        drop(self.take_input());
        let status = self.wait_for_exit();
        assert!(status.success(), "{status}");
        self.output()
    }

    /// Sends SIGTERM, and waits until the program has ended.
    pub fn terminate(&mut self) {
        self.signal(Signal::TERM);
        self.wait_for_exit();
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.process), signal).expect("a child process");
    }

    fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until("the program ends", PROGRAM_TIMEOUT, || {
            self.process.try_wait().expect("a child process").is_some()
        });
        self.process.wait().expect("a child process")
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name)).unwrap_or_default()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.process.kill(); // it may have failed already
        self.process.wait().expect("a child process");
        show_file_if_failing("a program's standard output", &self.dir.path().join("output"));
        show_file_if_failing("a program's standard error", &self.dir.path().join("log"));
    }
}
