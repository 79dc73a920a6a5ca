//! Returns the heap's free memory to the operating system after a load has ended.
//!
//! Requests, responses and cached records are freed after use, but glibc keeps most of their pages.
//! A trim holds the allocator's locks, so it waits until the process is quiet.

use std::{fs, io, thread, time::Duration};

use rustix::param::{clock_ticks_per_second, page_size};
use tidelog_base::heap_trim;

/// The interval between two samples of the process's usage.
const INTERVAL: Duration = Duration::from_secs(2);
/// A process is quiet in an interval in which it uses less processor time than this.
const QUIET_TIME: Duration = Duration::from_millis(200);
/// The growth of the resident memory that starts a series of trims, in bytes.
const GROWTH_BYTES: u64 = 4 << 20;
/// The trims of one series. Caches free their entries some time after the load, so one is too few.
const TRIMS: u32 = 30;
/// A node with less memory can't wait for a quiet time: its threads would each keep the memory of
/// the largest batches that they have decompressed.
const SMALL_NODE_BYTES: i64 = 1 << 30;
/// Such a node keeps only smaller blocks, which include the requests of clients with defaults.
const LARGE_BLOCK_BYTES: i32 = 2 << 20;

/// Starts a thread that trims the heap for as long as the process runs.
///
/// # Errors
/// If the thread cannot be spawned.
pub fn start(node_memory_bytes: i64) -> io::Result<()> {
    if node_memory_bytes < SMALL_NODE_BYTES {
        heap_trim::release_large_blocks(LARGE_BLOCK_BYTES);
    }
    let run = || {
        let mut schedule = TrimSchedule::default();
        loop {
            thread::sleep(INTERVAL);
            if ProcessUsage::read().is_some_and(|usage| schedule.is_due(usage)) {
                heap_trim::trim();
            }
        }
    };
    thread::Builder::new().name("heap-trim".to_owned()).spawn(run).map(drop)
}

#[derive(Debug, Clone, Copy)]
struct ProcessUsage {
    processor_time: Duration,
    resident_bytes: u64,
}

impl ProcessUsage {
    fn read() -> Option<ProcessUsage> {
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        // proc(5) numbers the fields from 1. The second is the name, which may contain spaces.
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        let (ticks, pages) = (field(14)? + field(15)?, field(24)?);
        Some(ProcessUsage {
            processor_time: Duration::from_millis(ticks * 1000 / clock_ticks_per_second()),
            resident_bytes: pages * page_size() as u64,
        })
    }
}

/// Decides when to trim. A node whose memory doesn't grow is not trimmed.
#[derive(Debug, Default)]
struct TrimSchedule {
    processor_time: Duration,
    /// The lowest resident memory since the last series began.
    lowest_bytes: u64,
    trims_left: u32,
}

impl TrimSchedule {
    /// Records one interval's sample, and returns whether to trim now.
    fn is_due(&mut self, usage: ProcessUsage) -> bool {
        let is_quiet = usage.processor_time.saturating_sub(self.processor_time) < QUIET_TIME;
        self.processor_time = usage.processor_time;
        if usage.resident_bytes >= self.lowest_bytes + GROWTH_BYTES {
            (self.lowest_bytes, self.trims_left) = (usage.resident_bytes, TRIMS);
        }
        self.lowest_bytes = self.lowest_bytes.min(usage.resident_bytes);
        let is_due = is_quiet && self.trims_left > 0;
        self.trims_left -= u32::from(is_due);
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_heap_is_trimmed_only_after_growth_and_while_the_process_is_quiet() {
        let (mut schedule, mut processor_time) = (TrimSchedule::default(), Duration::ZERO);
        for (phase, busy_ms, resident_mib, expected) in [
            ("start", 10, 15, TRIMS),
            ("idle", 10, 18, 0),
            ("load", 1500, 300, 0),
            ("after the load", 10, 20, TRIMS),
            ("a light load", 100, 30, TRIMS),
        ] {
            let trims = (0..100).filter(|_| {
                processor_time += Duration::from_millis(busy_ms);
                schedule.is_due(ProcessUsage { processor_time, resident_bytes: resident_mib << 20 })
            });
            assert_eq!(trims.count(), expected as usize, "{phase}");
        }
    }

    #[test]
    fn the_usage_of_this_process_is_readable() {
        let usage = ProcessUsage::read().expect("Linux");
        assert!((1 << 20..1 << 40).contains(&usage.resident_bytes), "{usage:?}");
    }
}
