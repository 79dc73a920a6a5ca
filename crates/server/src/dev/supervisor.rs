//! Reports what happens to the nodes of `tidelog dev`, and restarts them when Enter is pressed.

use std::{
    io::{self, Write},
    pin::pin,
};

use anyhow::bail;

use super::{
    enter_key::EnterKey,
    node_processes::{NodeEvent, Nodes},
};
use crate::tools::inspect::Output;

/// The nodes after their start, and the user's means to control them.
pub struct Supervisor<'a> {
    /// The node processes.
    pub nodes: &'a mut Nodes,
    /// The program's name as it was typed.
    pub program: String,
    /// The standard input.
    pub enter: EnterKey,
    /// Whether the end of standard input ends the nodes.
    pub ends_with_input: bool,
    /// The format of standard output.
    pub output: Output,
}

/// Ends the supervision without a failure.
#[derive(Debug, thiserror::Error)]
#[error("standard input has ended")]
pub struct InputEnded;

impl Supervisor<'_> {
    /// Supervises the nodes until `work` completes.
    ///
    /// # Errors
    /// If the last running node exits or a node can't be started, and with [`InputEnded`].
    pub async fn during<T>(&mut self, work: impl Future<Output = T>) -> anyhow::Result<T> {
        let mut work = pin!(work);
        loop {
            let reads_input = self.enter.is_possible || self.ends_with_input;
            tokio::select! {
                done = &mut work => return Ok(done),
                Some((node, event)) = self.nodes.next_event() => self.report(node, event)?,
                is_pressed = self.enter.pressed(), if reads_input => match is_pressed {
                    true => self.nodes.start_missing()?,
                    false if self.ends_with_input => bail!(InputEnded),
                    false => {}
                },
            }
        }
    }

    fn report(&self, node: usize, event: NodeEvent) -> anyhow::Result<()> {
        let (nodes, number) = (&self.nodes, node + 1);
        let text = match event {
            NodeEvent::Ready => {
                let process = nodes.process_id(node).expect("a ready node must have a process id");
                format!("node {number} is ready again (process {process})")
            }
            NodeEvent::NotReady(why) => format!("node {number} runs again, but isn't ready: {why}"),
            NodeEvent::Exited(status) if nodes.is_any_running() => {
                let then = match self.enter.is_possible {
                    true => "Enter starts it again".to_owned(),
                    false => format!(
                        "this starts it again:\n  {}",
                        nodes.shell_command(&self.program, node)
                    ),
                };
                let log = nodes.log(node).display();
                format!("node {number} has ended ({status}); its log is {log}; {then}")
            }
            NodeEvent::Exited(status) => bail!(
                "node {number} has ended ({status}), and no other node is running\n{}",
                nodes.last_lines(node)
            ),
        };
        print_note(self.output, &text);
        Ok(())
    }
}

/// Prints a line for the user. It goes to standard error if a program reads standard output.
pub fn print_note(output: Output, text: &str) {
    match output {
        Output::Table => print_text(io::stdout(), &format!("{text}\n")),
        Output::Json => print_text(io::stderr(), &format!("{text}\n")),
    }
}

/// Prints a text at once, ignoring write errors.
pub fn print_text(mut out: impl Write, text: &str) {
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}
