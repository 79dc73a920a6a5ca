//! Drives a child process that responds to each input line with one output line.

use std::{
    io::{BufRead as _, BufReader, Lines, Write as _},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
};

use tempfile::NamedTempFile;

use crate::failure_report::show_file_if_failing;

/// A child process with a line-based request and response protocol. It enforces its own timeout for
/// each response.
pub struct InteractiveProcess {
    child: Child,
    requests: Option<ChildStdin>,
    responses: Lines<BufReader<ChildStdout>>,
    /// The process's standard error, shown if the test fails. It is a file because nothing would
    /// drain a pipe.
    stderr: NamedTempFile,
}

impl InteractiveProcess {
    /// Starts the program.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn start(mut command: Command) -> InteractiveProcess {
        let stderr = NamedTempFile::new().expect("a temporary file");
        let child_stderr = stderr.reopen().expect("another descriptor");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(child_stderr);
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let requests = child.stdin.take();
        let responses = BufReader::new(child.stdout.take().expect("a piped output")).lines();
        InteractiveProcess { child, requests, responses, stderr }
    }

    /// Sends one line and waits for the response line.
    ///
    /// # Panics
    /// If the program exits instead.
    pub fn request(&mut self, line: &str) -> String {
        let requests = self.requests.as_mut().expect("its input is open");
        writeln!(requests, "{line}").expect("the program goes on");
        self.responses.next().expect("the program goes on").expect("text")
    }

    /// Closes the program's input and waits for it to exit. Returns its remaining output.
    ///
    /// # Panics
    /// If the program fails.
    pub fn finish(mut self) -> String {
        self.requests = None;
        let last: Vec<String> = self.responses.by_ref().map(|line| line.expect("text")).collect();
        let status = self.child.wait().expect("a child of ours");
        assert!(status.success(), "{status}");
        last.join("\n")
    }
}

impl Drop for InteractiveProcess {
    fn drop(&mut self) {
        // The process has already exited unless the test is failing.
        let _ = self.child.kill();
        let _ = self.child.wait();
        show_file_if_failing("a client program", self.stderr.path());
    }
}
