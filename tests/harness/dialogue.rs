//! A program that answers each line with one of its own, for as long as a test has questions.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, Lines, Seek as _, Write as _},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    thread,
};

/// The program, which has a deadline of its own for each answer.
pub struct Dialogue {
    child: Child,
    questions: Option<ChildStdin>,
    answers: Lines<BufReader<ChildStdout>>,
    /// Shown if the test fails. A file, because nobody would empty a pipe.
    complaints: File,
}

impl Dialogue {
    /// Starts the program.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn start(mut command: Command) -> Dialogue {
        let complaints = tempfile::tempfile().expect("a temporary file");
        let its = complaints.try_clone().expect("another descriptor");
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(its);
        let mut child = command.spawn().unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let questions = child.stdin.take();
        let answers = BufReader::new(child.stdout.take().expect("a piped output")).lines();
        Dialogue { child, questions, answers, complaints }
    }

    /// Waits for the answer.
    ///
    /// # Panics
    /// If the program has ended instead.
    pub fn ask(&mut self, question: &str) -> String {
        let questions = self.questions.as_mut().expect("its input is open");
        writeln!(questions, "{question}").expect("the program goes on");
        self.answers.next().expect("the program goes on").expect("text")
    }

    /// Ends the program's input, and waits for its end. Returns what it still has to say.
    ///
    /// # Panics
    /// If it fails.
    pub fn finish(mut self) -> String {
        self.questions = None;
        let last: Vec<String> = self.answers.by_ref().map(|line| line.expect("text")).collect();
        let status = self.child.wait().expect("a child of ours");
        assert!(status.success(), "{status}");
        last.join("\n")
    }
}

impl Drop for Dialogue {
    fn drop(&mut self) {
        // It has ended already, unless the test fails.
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() && self.complaints.rewind().is_ok() {
            let _ = io::copy(&mut self.complaints, &mut io::stderr());
        }
    }
}
