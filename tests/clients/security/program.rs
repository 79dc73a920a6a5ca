//! Drives the program of one client library.
//!
//! The program's argument is the directory of [`Keys`]. It reads one [`Task`] from each line, with
//! tabs between the fields, runs it with a new client, and prints one of these lines:
//!
//! * `offsets [0, 1]`, followed by ` throttled` if the library reported a throttle time;
//! * `reauthenticated`;
//! * `error: `, followed by the library's error.

use std::process::Command;

use tidelog_tests::interactive_process::InteractiveProcess;

use super::keys::Keys;

/// The mechanism that stands for mutual TLS without SASL.
pub const CERTIFICATE: &str = "CERTIFICATE";

/// What one client does, from its first connection to its last.
#[derive(Debug, Clone, Copy)]
pub struct Task<'a> {
    /// `produce` sends records of 10,000 bytes, one at a time. `consume` reads such records in a
    /// group and commits. `reauthenticate` produces until the library has renewed a session.
    pub action: &'a str,
    pub bootstrap: &'a str,
    /// A SASL mechanism, or [`CERTIFICATE`].
    pub mechanism: &'a str,
    pub user: &'a str,
    pub password: &'a str,
    pub topic: &'a str,
    pub group: &'a str,
    pub client_id: &'a str,
    pub records: u64,
}

pub struct Program(InteractiveProcess);

impl Program {
    pub fn start(mut command: Command, keys: &Keys) -> Program {
        command.arg(keys.dir());
        Program(InteractiveProcess::start(command))
    }

    pub fn run(&mut self, task: Task<'_>) -> String {
        let Task { action, bootstrap, mechanism, user, password, topic, group, .. } = task;
        let fields = [action, bootstrap, mechanism, user, password, topic, group, task.client_id];
        self.0.request(&format!("{}\t{}", fields.join("\t"), task.records))
    }
}
