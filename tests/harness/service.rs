//! A Java service that writes and reads without a pause and knows nothing of errors.

use crate::{dialogue::Dialogue, programs::java};

/// `Outage.java`.
pub struct Service(Dialogue);

impl Service {
    /// Writes to a new topic, and reads it as a member of this group.
    #[must_use]
    pub fn start(bootstrap: &str, topic: &str, group: &str) -> Service {
        Service::start_with(bootstrap, topic, group, &[])
    }

    /// As [`Service::start`], with settings of its producer and consumer as `key=value`.
    #[must_use]
    pub fn start_with(bootstrap: &str, topic: &str, group: &str, settings: &[&str]) -> Service {
        let mut command = java("java", "clients.Outage");
        command.args([bootstrap, topic, group]).args(settings);
        Service(Dialogue::start(command))
    }

    /// Waits until records that are written from now on have been read from these partitions.
    ///
    /// # Panics
    /// If the service got an error, or its patience ended.
    pub fn expect_news(&mut self, partitions: &[usize]) {
        let names: Vec<String> = partitions.iter().map(ToString::to_string).collect();
        let question = names.join(" ");
        assert_eq!(self.0.ask(&question), format!("goes on: {question}"));
    }

    /// Ends it. It has read everything that it wrote, once and in order.
    ///
    /// # Panics
    /// If not.
    pub fn finish(self) {
        let verdict = self.0.finish();
        assert!(verdict.starts_with("all good: "), "{verdict}");
        eprintln!("records of each partition: {verdict}");
    }
}
