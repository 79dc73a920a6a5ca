//! A set of integers stored as ranges, so that a log without gaps takes a single range.

use std::ops::Range;

/// Sorted, disjoint ranges. Adjacent ranges are merged.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Ranges(Vec<Range<i64>>);

impl Ranges {
    /// The parts of `of` that are in the set.
    pub fn common(&self, of: Range<i64>) -> impl Iterator<Item = Range<i64>> {
        let first = self.0.partition_point(|range| range.end <= of.start);
        let touched = self.0[first..].iter().take_while(move |range| range.start < of.end);
        touched.map(move |range| range.start.max(of.start)..range.end.min(of.end))
    }

    /// Returns the parts of `of` that are not in the set.
    pub fn missing(&self, of: Range<i64>) -> Vec<Range<i64>> {
        let (mut missing, mut from) = (Vec::new(), of.start);
        for range in self.common(of.clone()) {
            if from < range.start {
                missing.push(from..range.start);
            }
            from = range.end;
        }
        if from < of.end {
            missing.push(from..of.end);
        }
        missing
    }

    /// Appends a range, merging it into the last one if possible. Ranges that arrive in order need
    /// no sorting.
    fn push(&mut self, range: Range<i64>) {
        match self.0.last_mut() {
            Some(last) if last.start <= range.start && range.start <= last.end => {
                last.end = last.end.max(range.end);
            }
            _ => self.0.push(range),
        }
    }
}

impl FromIterator<Range<i64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<i64>>>(ranges: I) -> Ranges {
        let mut gathered = Ranges::default();
        ranges.into_iter().for_each(|range| gathered.push(range));
        if !gathered.0.is_sorted_by(|a, b| a.end < b.start) {
            let mut unsorted = std::mem::take(&mut gathered.0);
            unsorted.sort_unstable_by_key(|range| range.start);
            unsorted.into_iter().for_each(|range| gathered.push(range));
        }
        gathered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::single_range_in_vec_init, reason = "lists of ranges are meant")]
    fn missing_and_common_parts_partition_a_range() {
        let set: Ranges = [8..9, 0..3, 3..5, 12..15, 8..10, 13..14].into_iter().collect();
        assert_eq!(set.0, [0..5, 8..10, 12..15]);
        for (of, common, missing) in [
            (0..5, vec![0..5], vec![]),
            (4..9, vec![4..5, 8..9], vec![5..8]),
            (5..8, vec![], vec![5..8]),
            (9..20, vec![9..10, 12..15], vec![10..12, 15..20]),
            (20..22, vec![], vec![20..22]),
        ] {
            assert_eq!(set.common(of.clone()).collect::<Vec<_>>(), common, "{of:?}");
            assert_eq!(set.missing(of.clone()), missing, "{of:?}");
        }
    }
}
