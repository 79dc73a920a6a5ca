//! Decides which group offsets the way back commits in Kafka.
//!
//! A snapshot has the groups' offsets, and the end offsets that were read after them. It becomes a
//! round once Kafka has all partitions up to those ends, so no group is ahead of its output. An
//! offset that only repeats input needs no round: a lower one, or a new group's log start.
//!
//! An offset in Kafka is lowered only if the copier has seen the group that far in this cluster.
//! Otherwise a consumer may have committed it in Kafka, after the clients have returned.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::Offset;

use crate::obstacle::PartitionName;

/// A group's offsets.
pub type GroupOffsets = BTreeMap<PartitionName, CommittedOffset>;

/// A group.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Group {
    /// The group id.
    pub id: String,
    /// Whether its offsets are the start offsets of a share group.
    pub is_share_group: bool,
}

/// A group's offset in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedOffset {
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// The string that the client committed with it.
    pub metadata: String,
}

/// This cluster's offsets in the partitions of the way back.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// When the copier began to read them.
    pub began_at: Duration,
    /// The groups' offsets.
    pub groups: BTreeMap<Group, GroupOffsets>,
    /// The high watermarks.
    pub ends: BTreeMap<PartitionName, Offset>,
}

/// The rounds of one copier.
#[derive(Debug, Default)]
pub struct Rounds {
    /// The last snapshot that Kafka has reached.
    reached: Option<Snapshot>,
    /// The oldest one that it hasn't. A newer one doesn't replace it, or none might ever complete.
    pending: Option<Snapshot>,
    newest: Snapshot,
    /// The highest offsets that the groups of the newest snapshot have had.
    highest: BTreeMap<Group, BTreeMap<PartitionName, Offset>>,
}

/// What to commit in Kafka for a group in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Commit {
    /// This offset.
    Offset(CommittedOffset),
    /// Kafka's log start, but at most this offset. A group without any could reset to the end.
    LogStart(Offset),
    /// Nothing, although Kafka's offset is ahead of this one.
    Conflict(Offset),
}

impl Snapshot {
    /// Drops the offsets in other partitions, and lowers those beyond the end of the log.
    #[must_use]
    pub fn within_logs(mut self) -> Snapshot {
        for offsets in self.groups.values_mut() {
            offsets.retain(|partition, committed| {
                let Some(end) = self.ends.get(partition) else { return false };
                committed.offset = committed.offset.min(*end);
                true
            });
        }
        self.groups.retain(|_, offsets| !offsets.is_empty());
        self
    }

    fn first_unreached(
        &self,
        confirmed: impl Fn(&PartitionName) -> Option<Offset>,
    ) -> Option<&PartitionName> {
        let is_unreached = |(name, end): &(&PartitionName, &Offset)| {
            confirmed(name).is_none_or(|confirmed| confirmed < **end)
        };
        self.ends.iter().find(is_unreached).map(|(name, _)| name)
    }

    /// Follows a newer snapshot wherever that has less: a group was reset, or a topic replaced.
    fn lower_to(&mut self, newer: &Snapshot) {
        self.ends.retain(|name, end| {
            let Some(newer_end) = newer.ends.get(name) else { return false };
            *end = (*end).min(*newer_end);
            true
        });
        self.groups.retain(|group, offsets| {
            let Some(newer_offsets) = newer.groups.get(group) else { return false };
            offsets.retain(|name, committed| {
                let Some(newer) = newer_offsets.get(name) else { return false };
                if newer.offset < committed.offset {
                    committed.clone_from(newer);
                }
                true
            });
            true
        });
    }
}

impl Rounds {
    /// Takes a new snapshot, and the offsets below which Kafka has the same records. Returns a
    /// partition for which the groups' offsets wait, unless a round has completed.
    pub fn on_snapshot(
        &mut self,
        snapshot: Snapshot,
        confirmed: impl Fn(&PartitionName) -> Option<Offset>,
    ) -> Option<PartitionName> {
        self.newest = snapshot.within_logs();
        let mut earlier = std::mem::take(&mut self.highest);
        for (group, offsets) in &self.newest.groups {
            let earlier = earlier.remove(group).unwrap_or_default();
            let highest = offsets.iter().map(|(name, committed)| {
                let earlier = earlier.get(name).copied().unwrap_or(Offset::ZERO);
                (name.clone(), committed.offset.max(earlier))
            });
            self.highest.insert(group.clone(), highest.collect());
        }
        for older in [&mut self.reached, &mut self.pending].into_iter().flatten() {
            older.lower_to(&self.newest);
        }
        if self.newest.first_unreached(&confirmed).is_none() {
            self.reached = Some(self.newest.clone());
            self.pending = None;
            return None;
        }
        let pending = self.pending.get_or_insert_with(|| self.newest.clone());
        if let Some(name) = pending.first_unreached(&confirmed) {
            return Some(name.clone());
        }
        self.reached = self.pending.replace(self.newest.clone());
        None
    }

    /// Returns the last snapshot.
    #[must_use]
    pub fn newest(&self) -> &Snapshot {
        &self.newest
    }

    /// Returns the time of the last round's snapshot.
    #[must_use]
    pub fn reached_at(&self) -> Option<Duration> {
        self.reached.as_ref().map(|snapshot| snapshot.began_at)
    }

    /// Returns the commits for a group that has these offsets in Kafka.
    #[must_use]
    pub fn commits(&self, group: &Group, in_kafka: &GroupOffsets) -> Vec<(PartitionName, Commit)> {
        let reached = self.reached.as_ref().and_then(|snapshot| snapshot.groups.get(group));
        let mut commits = Vec::new();
        for (name, newest) in self.newest.groups.get(group).into_iter().flatten() {
            let stored = in_kafka.get(name);
            if stored.is_some_and(|stored| stored.offset > self.highest[group][name]) {
                commits.push((name.clone(), Commit::Conflict(newest.offset)));
                continue;
            }
            let wanted = match (reached.and_then(|offsets| offsets.get(name)), stored) {
                (Some(reached), _) => reached,
                (None, Some(stored)) if newest.offset < stored.offset => newest,
                (None, Some(stored)) => stored,
                (None, None) => {
                    commits.push((name.clone(), Commit::LogStart(newest.offset)));
                    continue;
                }
            };
            if stored != Some(wanted) {
                commits.push((name.clone(), Commit::Offset(wanted.clone())));
            }
        }
        commits
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::name;

    fn group() -> Group {
        Group { id: "g".to_owned(), is_share_group: false }
    }

    fn committed(offset: i64) -> CommittedOffset {
        CommittedOffset { offset: Offset(offset), metadata: String::new() }
    }

    /// The group reads `in`, which ends at 100, and writes to `out`.
    fn snapshot(offset: i64, output_end: i64) -> Snapshot {
        Snapshot {
            began_at: Duration::ZERO,
            groups: [(group(), [(name("in", 0), committed(offset))].into())].into(),
            ends: [(name("in", 0), Offset(100)), (name("out", 0), Offset(output_end))].into(),
        }
    }

    /// Each step has the group's offset, the end of its output, and how much of that Kafka has.
    fn last_commit(steps: &[(i64, i64, i64)], in_kafka: Option<i64>) -> Option<Commit> {
        let mut rounds = Rounds::default();
        let in_kafka = GroupOffsets::from_iter(in_kafka.map(|it| (name("in", 0), committed(it))));
        let mut commits = Vec::new();
        for &(offset, output_end, copied) in steps {
            let confirmed =
                |it: &PartitionName| Some(Offset(if &*it.topic == "in" { 100 } else { copied }));
            rounds.on_snapshot(snapshot(offset, output_end), confirmed);
            commits = rounds.commits(&group(), &in_kafka);
        }
        commits.pop().map(|(_, commit)| commit)
    }

    #[test]
    fn a_group_is_never_ahead_of_its_output() {
        let offset = |it| Some(Commit::Offset(committed(it)));
        for (steps, in_kafka, expected) in [
            (&[(10, 5, 5)][..], Some(3), offset(10)),
            (&[(10, 5, 5)], Some(10), None),
            (&[(10, 5, 4)], Some(3), None),
            (&[(10, 5, 4), (20, 9, 5)], Some(3), offset(10)),
            (&[(10, 5, 4), (20, 9, 4), (30, 12, 9)], Some(3), offset(10)),
            (&[(10, 5, 4), (20, 9, 5), (30, 12, 9)], Some(10), offset(20)),
            // A new group gets the log start, and an offset that Kafka has expired returns.
            (&[(10, 5, 4)], None, Some(Commit::LogStart(Offset(10)))),
            (&[(10, 5, 5), (20, 9, 5)], None, offset(10)),
            // A reset takes effect at once, also in a round that was waiting.
            (&[(3, 5, 4), (2, 5, 4)], Some(3), offset(2)),
            (&[(10, 5, 5), (2, 9, 5), (7, 12, 5)], Some(10), offset(2)),
            (&[(10, 5, 4), (2, 9, 4), (7, 12, 5)], Some(3), offset(2)),
            // An offset beyond the log becomes its end.
            (&[(500, 5, 5)], Some(3), offset(100)),
            // The group may have continued in Kafka.
            (&[(10, 5, 5)], Some(20), Some(Commit::Conflict(Offset(10)))),
            (&[(10, 5, 5), (25, 5, 5)], Some(20), offset(25)),
        ] {
            assert_eq!(last_commit(steps, in_kafka), expected, "{steps:?} {in_kafka:?}");
        }
    }

    #[test]
    fn a_round_waits_for_a_partition_until_that_is_left_out() {
        let mut rounds = Rounds::default();
        let confirmed = |it: &PartitionName| (&*it.topic == "in").then_some(Offset(100));
        assert_eq!(rounds.on_snapshot(snapshot(10, 0), confirmed), Some(name("out", 0)));
        assert_eq!(rounds.reached_at(), None);
        let mut without_output = snapshot(10, 0);
        without_output.ends.remove(&name("out", 0));
        assert_eq!(rounds.on_snapshot(without_output, confirmed), None);
        assert_eq!(rounds.reached_at(), Some(Duration::ZERO));
    }
}
