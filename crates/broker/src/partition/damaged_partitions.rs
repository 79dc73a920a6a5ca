//! Which partitions refuse requests because their log is damaged: what clients see, for operators.

use std::fmt;

/// Partitions that are named at most; all are counted.
const NAMED_MAX: usize = 10;

/// The partitions of this node, and those that do not serve all that they should.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DamagedPartitions {
    /// All partitions that this node hosts.
    pub hosted: usize,
    /// Those that refuse every read and write: records may be missing, or the log cannot be opened.
    pub unavailable: PartitionNames,
    /// Those that refuse reads of damaged records and serve everything else.
    pub damaged: PartitionNames,
}

/// Partitions, some of them by name.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionNames {
    /// How many there are.
    pub count: usize,
    /// The first of them, as `topic-partition`.
    named: Vec<String>,
}

impl PartitionNames {
    /// Adds one.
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
    /// Whether there is nothing that this node can serve, though it should.
    #[must_use]
    pub fn are_all_unavailable(&self) -> bool {
        self.hosted > 0 && self.unavailable.count == self.hosted
    }

    /// One sentence for each kind of damage.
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
    fn a_node_without_partitions_lacks_none() {
        let mut found = DamagedPartitions::default();
        assert!(!found.are_all_unavailable());
        found.unavailable.add("a", 0);
        found.hosted = 2;
        assert!(!found.are_all_unavailable());
        found.hosted = 1;
        assert!(found.are_all_unavailable());
    }
}
