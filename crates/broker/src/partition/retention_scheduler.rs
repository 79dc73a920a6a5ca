//! Triggers log retention periodically, and updates the log size metrics.
//!
//! The WAL decides what to delete and deletes it. This module only supplies the time.

use std::{cmp::Reverse, io, sync::Arc, thread, time::Duration};

use crossbeam::channel::{Receiver, RecvTimeoutError, Sender, bounded};
use tidelog_types::Clock;
use tidelog_wal::Wal;

use crate::{metrics::BrokerMetrics, partition::replica_manager::ReplicaManager};

/// The maximum delay from startup to the first retention check, as in Kafka.
const INITIAL_DELAY: Duration = Duration::from_secs(30);
/// The number of largest logs that get their own size series. The others count only in the total.
const LARGEST_LOGS: usize = 50;

/// The inputs of a retention check.
pub(crate) struct Retention {
    pub wal: Wal,
    pub replicas: Arc<ReplicaManager>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<BrokerMetrics>,
}

/// Stops the retention thread when it is dropped.
pub(crate) struct RetentionTimer {
    _running: Sender<()>,
}

impl Retention {
    /// Starts a thread that checks retention every `interval_ms`. `log.retention.check.interval.ms`
    ///
    /// # Errors
    /// Fails if the thread can't be spawned.
    pub fn start(self, interval_ms: i64) -> io::Result<RetentionTimer> {
        let interval = Duration::from_millis(u64::try_from(interval_ms).unwrap_or(1));
        let (running, stopped) = bounded(0);
        let run = move || self.run(interval, &stopped);
        thread::Builder::new().name("retention".to_owned()).spawn(run)?;
        Ok(RetentionTimer { _running: running })
    }

    fn run(&self, interval: Duration, stopped: &Receiver<()>) {
        let mut delay = interval.min(INITIAL_DELAY);
        while let Err(RecvTimeoutError::Timeout) = stopped.recv_timeout(delay) {
            self.check();
            delay = interval;
        }
    }

    /// Runs one retention check.
    pub fn check(&self) {
        self.wal.run_retention(self.clock.expiry_ms());
        self.wal.delete_truncated(|records| records.is_expired(self.clock.expiry_ms()));
        self.measure();
    }

    fn measure(&self) {
        let topics = self.replicas.topics();
        let partitions = topics.iter().flat_map(|topic| {
            topic.led_partitions().map(move |partition| (&topic.name, partition))
        });
        let mut logs: Vec<_> = partitions
            .map(|(name, partition)| (partition.log().size_bytes(), name, partition.id().partition))
            .collect();
        let all: u64 = logs.iter().map(|(bytes, ..)| bytes).sum();
        self.metrics.logs.size.set(gauge(all));
        logs.retain(|(bytes, ..)| *bytes > 0);
        logs.sort_unstable_by_key(|(bytes, name, partition)| (Reverse(*bytes), *name, *partition));
        // Remove the series of logs that are no longer among the largest.
        self.metrics.logs.largest.reset();
        for (bytes, name, partition) in logs.into_iter().take(LARGEST_LOGS) {
            let labels = [&**name, &partition.to_string()];
            self.metrics.logs.largest.with_label_values(&labels).set(gauge(bytes));
        }
    }
}

fn gauge(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
