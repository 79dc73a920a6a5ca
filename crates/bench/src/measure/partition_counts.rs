//! A count for each partition, at a cost that doesn't depend on the number of partitions.

/// Counts, indexed by partition number.
#[derive(Debug, Clone, Default)]
pub(crate) struct PartitionCounts(Vec<u64>);

impl PartitionCounts {
    pub fn add(&mut self, partition: i32, count: u64) {
        let index = usize::try_from(partition).expect("a partition number must not be negative");
        if index >= self.0.len() {
            self.0.resize(index + 1, 0);
        }
        self.0[index] += count;
    }

    pub fn merge(&mut self, other: &PartitionCounts) {
        other.iter().for_each(|(partition, count)| self.add(partition, count));
    }

    pub fn get(&self, partition: i32) -> u64 {
        self.0.get(partition as usize).copied().unwrap_or(0)
    }

    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }

    /// Returns the partitions whose count is not zero, with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (i32, u64)> {
        (0..).zip(self.0.iter().copied()).filter(|(_, count)| *count > 0)
    }
}
