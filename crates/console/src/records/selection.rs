//! Chooses the records of one page from partitions that are read in any order.

use std::collections::BTreeMap;

/// Which records a page keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    /// The earliest, in ascending order. The next page continues after them.
    Earliest,
    /// The latest, in descending order. The next page ends before them.
    Latest,
}

/// A record's place on a page: its time, its partition and its offset.
type Rank<Time> = (Time, i32, i64);

/// The best records so far.
pub(super) struct Selection<T, Time = i64> {
    keep: Keep,
    capacity: usize,
    kept: BTreeMap<Rank<Time>, T>,
    /// The highest time so far in each partition. Ranking by it keeps a partition in offset order,
    /// whatever timestamps its producers chose.
    times: BTreeMap<i32, Time>,
    /// The partitions with records that don't fit, and the offset at which the next page adjoins.
    pub deferred: BTreeMap<i32, i64>,
}

impl<T, Time: Ord + Copy> Selection<T, Time> {
    pub fn new(keep: Keep, capacity: usize) -> Selection<T, Time> {
        let (kept, times, deferred) = Default::default();
        Selection { keep, capacity, kept, times, deferred }
    }

    /// Offers a partition's next record. If there is room, `matched` may return its content.
    /// Returns a partition that need not be read any further.
    pub fn offer(
        &mut self,
        (time, partition, offset): Rank<Time>,
        matched: impl FnOnce() -> Option<T>,
    ) -> Option<i32> {
        let time = self.times.entry(partition).and_modify(|it| *it = time.max(*it)).or_insert(time);
        let rank = (*time, partition, offset);
        let is_full = self.kept.len() == self.capacity;
        if is_full && self.keep == Keep::Earliest && self.kept.keys().next_back() < Some(&rank) {
            return Some(self.defer(rank));
        }
        self.kept.insert(rank, matched()?);
        match self.keep {
            _ if !is_full => None,
            Keep::Earliest => self.kept.pop_last().map(|(displaced, _)| self.defer(displaced)),
            Keep::Latest => {
                let ((_, partition, offset), _) = self.kept.pop_first()?;
                self.deferred.insert(partition, offset + 1);
                None
            }
        }
    }

    fn defer(&mut self, (_, partition, offset): Rank<Time>) -> i32 {
        self.deferred.entry(partition).and_modify(|it| *it = offset.min(*it)).or_insert(offset);
        partition
    }

    /// Drops a partition's records, so that it can be offered again from an earlier offset.
    pub fn forget(&mut self, partition: i32) {
        self.kept.retain(|rank, _| rank.1 != partition);
        self.times.remove(&partition);
    }

    pub fn is_empty(&self) -> bool {
        self.kept.is_empty()
    }

    /// Returns the partition, the offset and the content of each record, in the page's order.
    pub fn records(&self) -> Vec<(i32, i64, &T)> {
        let mut records = Vec::from_iter(self.kept.iter().map(|(rank, it)| (rank.1, rank.2, it)));
        if self.keep == Keep::Latest {
            records.reverse();
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The timestamps of three partitions. The second is out of order.
    const LOGS: [&[i64]; 3] = [&[5, 6, 7, 20, 21], &[1, 9, 2, 8], &[3, 4, 30]];

    fn page(keep: Keep, capacity: usize, starts: BTreeMap<i32, i64>) -> Selection<i64> {
        let mut selection = Selection::new(keep, capacity);
        for (partition, start) in starts {
            for (offset, time) in (0..).zip(LOGS[partition as usize]).skip(start as usize) {
                selection.offer((*time, partition, offset), || Some(*time).filter(|it| *it != 6));
            }
        }
        selection
    }

    #[test]
    fn pages_of_any_size_show_each_match_once_and_in_order() {
        for capacity in 1..14 {
            let (mut starts, mut shown) = (BTreeMap::from([(0, 0), (1, 0), (2, 0)]), Vec::new());
            while !starts.is_empty() {
                let page = page(Keep::Earliest, capacity, starts);
                shown.extend(page.records().into_iter().map(|(_, _, time)| *time));
                starts = page.deferred;
            }
            assert_eq!(shown, [1, 3, 4, 5, 7, 9, 2, 8, 20, 21, 30], "{capacity}");
        }
    }

    #[test]
    fn the_latest_records_of_all_partitions_come_newest_first() {
        let page = page(Keep::Latest, 3, [(0, 0), (1, 0), (2, 0)].into());
        assert_eq!(page.records(), [(2, 2, &30), (0, 4, &21), (0, 3, &20)]);
        assert_eq!(page.deferred, [(0, 3), (1, 4), (2, 2)].into());
    }
}
