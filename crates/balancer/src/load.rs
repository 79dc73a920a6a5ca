//! The replicas or the leaderships of one broker, summed up by count, size and topic.

use std::collections::BTreeMap;

use crate::assignment::PartitionState;

/// A number of bytes, or the difference of two. No sum of partition sizes overflows it.
pub(crate) type Bytes = i128;

/// How many partitions of one source a step compares. A larger sample makes hardly better choices.
pub(crate) const SAMPLE_MAX: usize = 32;

/// The totals of a set of partitions.
#[derive(Debug, Clone, Default)]
pub(crate) struct Load {
    pub count: i32,
    pub bytes: Bytes,
    count_by_topic: BTreeMap<usize, i32>,
}

/// How badly one partition suits a transfer between two brokers. The lowest is the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Misfit {
    /// The part of `size_error` that later transfers can't be expected to correct.
    lasting_size_error: Bytes,
    /// How many more partitions of this topic the receiver has than the donor.
    topic_surplus: i32,
    size_error: Bytes,
}

impl Load {
    pub fn add(&mut self, partition: &PartitionState) {
        self.count += 1;
        self.bytes += partition.size;
        *self.count_by_topic.entry(partition.topic).or_default() += 1;
    }

    pub fn remove(&mut self, partition: &PartitionState) {
        assert!(self.count > 0, "removed a partition from a broker whose partition count is 0");
        self.count -= 1;
        self.bytes -= partition.size;
        *self.count_by_topic.entry(partition.topic).or_default() -= 1;
    }

    /// Returns the number of partitions that belong to the same topic as `partition`.
    pub fn count_of_topic(&self, partition: &PartitionState) -> i32 {
        self.count_by_topic.get(&partition.topic).copied().unwrap_or_default()
    }

    /// Returns the partition size with which the transfers that even out the counts of this broker
    /// and `receiver` also even out their bytes.
    pub fn ideal_size(&self, receiver: &Load) -> Bytes {
        let count_gap = (self.count - receiver.count).max(2);
        (self.bytes - receiver.bytes).max(0) / Bytes::from(count_gap)
    }

    /// Rates the transfer of `partition` to `receiver`. While many transfers remain, spreading each
    /// topic matters most. The last ones correct the bytes.
    pub fn misfit(&self, receiver: &Load, partition: &PartitionState) -> Misfit {
        let ideal_size = self.ideal_size(receiver);
        let later_transfers = ((self.count - receiver.count) / 2 - 1).max(0);
        let correctable = ideal_size * Bytes::from(later_transfers) / 4;
        let size_error = (partition.size - ideal_size).abs();
        Misfit {
            lasting_size_error: (size_error - correctable).max(0),
            topic_surplus: receiver.count_of_topic(partition) - self.count_of_topic(partition),
            size_error,
        }
    }
}
