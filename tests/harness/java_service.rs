//! Drives a Java application that produces and consumes continuously, without any error handling.

use crate::{external_programs::java, interactive_process::InteractiveProcess};

/// A running `Outage.java` process.
pub struct Service(InteractiveProcess);

impl Service {
    /// Starts the service, which produces to a new topic and consumes it as a member of `group`.
    #[must_use]
    pub fn start(bootstrap: &str, topic: &str, group: &str) -> Service {
        Service::start_with(bootstrap, topic, group, &[])
    }

    /// Like [`Service::start`], with producer and consumer settings as `key=value`.
    #[must_use]
    pub fn start_with(bootstrap: &str, topic: &str, group: &str, settings: &[&str]) -> Service {
        let mut command = java("java", "clients.Outage");
        command.args([bootstrap, topic, group]).args(settings);
        Service(InteractiveProcess::start(command))
    }

    /// Waits until records produced from now on have been consumed from these partitions.
    ///
    /// # Panics
    /// If the service got an error or timed out.
    pub fn expect_progress(&mut self, partitions: &[usize]) {
        let names: Vec<String> = partitions.iter().map(ToString::to_string).collect();
        let request = names.join(" ");
        assert_eq!(self.0.request(&request), format!("goes on: {request}"));
    }

    /// Stops the service and checks that it consumed everything that it produced, once and in
    /// order.
    ///
    /// # Panics
    /// If the check fails.
    pub fn finish(self) {
        let verdict = self.0.finish();
        assert!(verdict.starts_with("all good: "), "{verdict}");
        eprintln!("records of each partition: {verdict}");
    }
}
