//! Measures how long acknowledged records stayed invisible to readers, which is reported but is not
//! an anomaly.

use std::time::Duration;

use crate::verify::history::{History, PartitionHistory, SentBatch};

/// Returns the longest time after an acknowledgement at which a reader's fetch still returned a
/// high watermark that excluded the record.
pub(crate) fn longest_lag(history: &History) -> Duration {
    let longest = history.partitions.values().map(longest_in).max();
    Duration::from_nanos(longest.unwrap_or(0))
}

fn longest_in(seen: &PartitionHistory) -> u64 {
    let acknowledged = |send: &SentBatch| Some((send.acknowledged()?.end(), send.end_ns));
    let mut acknowledged: Vec<(i64, u64)> = seen.sends.iter().filter_map(acknowledged).collect();
    acknowledged.sort_unstable();
    // Replace each time with the earliest acknowledgement time of any batch that ends at or beyond
    // this offset.
    let mut first_ns = u64::MAX;
    for (_, time_ns) in acknowledged.iter_mut().rev() {
        first_ns = first_ns.min(*time_ns);
        *time_ns = first_ns;
    }
    let observed = seen.readings.iter().flat_map(|reading| &reading.high_watermarks);
    let lags = observed.filter_map(|observed| {
        let beyond = acknowledged.partition_point(|(end, _)| *end <= observed.offset);
        let (_, acknowledged_ns) = acknowledged.get(beyond)?;
        Some(observed.requested_ns.saturating_sub(*acknowledged_ns))
    });
    lags.max().unwrap_or(0)
}
