//! The metrics of this process's disk traffic, as the kernel counts it.

use std::fs;

use prometheus::IntCounter;
use tidelog_base::{metrics::counter, metrics_table};

metrics_table! {
    /// The counters of `/proc/self/io`.
    pub struct DiskIoMetrics {
        /// Bytes that the process read from disks, not from the page cache (`/proc/self/io`).
        read: IntCounter = counter("tidelog_process_disk_read_bytes_total");
        /// Bytes that the process wrote to disks (`/proc/self/io`).
        written: IntCounter = counter("tidelog_process_disk_written_bytes_total");
    }
}

impl DiskIoMetrics {
    /// Advances the counters to the kernel's. They stay at 0 if the kernel doesn't count I/O.
    pub fn refresh(&self) {
        let Ok(text) = fs::read_to_string("/proc/self/io") else { return };
        for (key, counter) in [("read_bytes: ", &self.read), ("write_bytes: ", &self.written)] {
            let value = text.lines().find_map(|line| line.strip_prefix(key));
            if let Some(Ok(bytes)) = value.map(str::parse::<u64>) {
                counter.inc_by(bytes.saturating_sub(counter.get()));
            }
        }
    }
}
