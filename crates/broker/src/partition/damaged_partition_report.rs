//! A report for operators of the partitions that reject requests because their log is damaged.

use std::fmt;

/// The maximum number of partitions that are listed by name. All are counted.
pub(super) const NAMED_MAX: usize = 10;

/// The number of partitions on this node, and which of them are damaged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DamagedPartitions {
    /// The number of partitions that this node hosts.
    pub hosted: usize,
    /// Partitions that reject all reads and writes, because records may be missing or the log can't
    /// be opened.
    pub unavailable: PartitionNames,
    /// Partitions that reject reads of damaged records and serve everything else.
    pub damaged: PartitionNames,
}

/// A count of partitions, with the names of the first few.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionNames {
    /// The number of partitions.
    pub count: usize,
    /// The names of the first partitions, as `topic-partition`.
    named: Vec<String>,
}

impl PartitionNames {
    /// Counts a partition, and keeps its name unless the list is full.
    pub fn add(&mut self, topic: &str, partition: i32) {
        self.count += 1;
        if self.named.len() < NAMED_MAX {
            self.named.push(format!("{topic}-{partition}"));
        }
    }
}

impl fmt::Display for PartitionNames {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let more = if self.count > self.named.len() { ", ..." } else { "" };
        write!(f, "{}{more}", self.named.join(", "))
    }
}

impl DamagedPartitions {
    /// Returns whether this node hosts partitions and can serve none of them.
    #[must_use]
    pub fn are_all_unavailable(&self) -> bool {
        self.hosted > 0 && self.unavailable.count == self.hosted
    }

    /// Returns one sentence for each kind of damage.
    pub fn sentences(&self) -> impl Iterator<Item = String> {
        let DamagedPartitions { hosted, unavailable, damaged } = self;
        let kinds = [
            (unavailable, "refuse all reads and writes, because records may be missing"),
            (damaged, "refuse reads of damaged records and serve the rest"),
        ];
        let found = kinds.into_iter().filter(|(partitions, _)| partitions.count > 0);
        found.map(move |(partitions, what)| {
            format!("{} of {hosted} partitions {what}: {partitions}", partitions.count)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_partitions_are_counted_and_a_few_are_named() {
        let mut found = DamagedPartitions { hosted: 20, ..DamagedPartitions::default() };
        assert_eq!(found.sentences().count(), 0);
        found.damaged.add("orders", 3);
        (0..12).for_each(|partition| found.unavailable.add("pay", partition));
        let sentences: Vec<String> = found.sentences().collect();
        assert_eq!(
            sentences,
            [
                "12 of 20 partitions refuse all reads and writes, because records may be missing: \
                 pay-0, pay-1, pay-2, pay-3, pay-4, pay-5, pay-6, pay-7, pay-8, pay-9, ...",
                "1 of 20 partitions refuse reads of damaged records and serve the rest: orders-3",
            ]
        );
    }

    #[test]
    fn a_node_without_partitions_is_not_unavailable() {
        let mut found = DamagedPartitions::default();
        assert!(!found.are_all_unavailable());
        found.unavailable.add("a", 0);
        found.hosted = 2;
        assert!(!found.are_all_unavailable());
        found.hosted = 1;
        assert!(found.are_all_unavailable());
    }
}
