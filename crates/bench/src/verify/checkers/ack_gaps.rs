//! Measures the longest time that a partition went without an acknowledgement, which is reported
//! but is not an anomaly.

use std::time::Duration;

use crate::verify::history::{History, PartitionHistory, SendOutcome};

/// The longest time that a partition went without an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct AckGap {
    pub partition: i32,
    /// The start of the gap, relative to the start of the load.
    pub after: Duration,
    pub length: Duration,
}

pub(crate) fn longest_ack_gap(history: &History) -> AckGap {
    let sends = history.partitions.values().flat_map(|partition| &partition.sends);
    let end_ns = sends.map(|send| send.end_ns).max().unwrap_or(0);
    let partitions = history.partitions.iter();
    let gaps = partitions.map(|(&partition, seen)| longest_in(partition, seen, end_ns));
    gaps.max_by_key(|gap| gap.length).unwrap_or_default()
}

fn longest_in(partition: i32, seen: &PartitionHistory, end_ns: u64) -> AckGap {
    let acknowledged =
        seen.sends.iter().filter(|send| matches!(send.outcome, SendOutcome::Ok { .. }));
    let mut times: Vec<u64> = acknowledged.map(|send| send.end_ns).collect();
    times.extend([0, end_ns]);
    times.sort_unstable();
    let gaps = times.windows(2).map(|pair| (pair[1] - pair[0], pair[0]));
    let (length, after) = gaps.max().unwrap_or_default();
    AckGap { partition, after: Duration::from_nanos(after), length: Duration::from_nanos(length) }
}
