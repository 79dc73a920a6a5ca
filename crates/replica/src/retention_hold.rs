//! Decides from which offset on a partition's records wait for the groups that its topic names.
//!
//! Nothing here is stored. Whatever a replica doesn't know, or has not been sent lately, holds.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::{Offset, retention_hold::HoldFact};

/// How long a report counts. Senders repeat theirs at least every five seconds.
pub const REPORT_LIFETIME: Duration = Duration::from_secs(15);
/// How long a rewind holds. It outlasts an older report that it has overtaken.
const REWIND_LIFETIME: Duration = REPORT_LIFETIME.saturating_mul(2);

/// What a replica knows about the named groups and the other replicas' disks.
#[derive(Debug)]
pub struct RetentionHold {
    groups: BTreeMap<String, GroupPosition>,
    /// The lowest offsets of recent rewinds, by the last second in which they hold.
    rewinds: BTreeMap<u64, Offset>,
    suspended_until: Duration,
}

#[derive(Debug, Clone, Copy)]
struct GroupPosition {
    offset: Option<Offset>,
    /// The time from which the group counts as silent.
    expires_at: Duration,
}

impl RetentionHold {
    /// Holds all records for these groups.
    pub fn new<'a>(group_ids: impl Iterator<Item = &'a str>, now: Duration) -> RetentionHold {
        let unknown = GroupPosition { offset: None, expires_at: now + REPORT_LIFETIME };
        let groups = BTreeMap::from_iter(group_ids.map(|id| (id.to_owned(), unknown)));
        assert!(!groups.is_empty(), "a hold needs a group");
        RetentionHold { groups, rewinds: BTreeMap::new(), suspended_until: Duration::ZERO }
    }

    /// Applies a report. An offset beyond the log's end refers to lost records, so it is unknown.
    /// Even a marker is held, because a paused consumer continues there.
    pub fn on_report(&mut self, fact: &HoldFact, log_end: Offset, now: Duration) {
        let expires_at = now + REPORT_LIFETIME;
        match fact {
            HoldFact::Group { group_id, offset } => {
                let offset = offset.filter(|it| (Offset::ZERO..=log_end).contains(it));
                if let Some(position) = self.groups.get_mut(group_id) {
                    *position = GroupPosition { offset, expires_at };
                }
            }
            HoldFact::DiskLow => self.suspended_until = expires_at,
            HoldFact::Rewind(to) => {
                self.rewinds.retain(|last_second, _| *last_second >= now.as_secs());
                let lowest = self.rewinds.entry((now + REWIND_LIFETIME).as_secs()).or_insert(*to);
                *lowest = (*lowest).min(*to).max(Offset::ZERO);
            }
        }
    }

    /// Returns the first offset that a group may need, or `None` while a replica's disk is low.
    #[must_use]
    pub fn held_from(&self, now: Duration) -> Option<Offset> {
        let offsets = self.groups.values().map(|it| it.offset.filter(|_| now < it.expires_at));
        let rewinds = self.rewinds.range(now.as_secs()..).map(|(_, offset)| *offset);
        let lowest = offsets.map(|offset| offset.unwrap_or(Offset::ZERO)).chain(rewinds).min();
        lowest.filter(|_| now >= self.suspended_until)
    }

    /// Returns each named group, with the offset of its last report. That may have expired.
    pub fn groups(&self) -> impl Iterator<Item = (&str, Option<Offset>)> {
        self.groups.iter().map(|(id, position)| (id.as_str(), position.offset))
    }

    /// Returns the groups that have no offset in the topic, or whose coordinator reports nothing.
    pub fn silent_groups(&self, now: Duration) -> impl Iterator<Item = &str> {
        self.groups.iter().filter(move |(_, it)| now >= it.expires_at).map(|(id, _)| id.as_str())
    }
}

/// Returns the partitions whose holds a low disk ends. The smallest keep theirs, as far as they
/// take no more than a thousandth of the disk together.
#[must_use]
pub fn holds_to_end<P: Ord>(mut sizes: Vec<(u64, P)>, disk_bytes: u64) -> Vec<P> {
    sizes.sort_unstable();
    let mut kept_bytes = 0;
    let ended = sizes.into_iter().skip_while(|(bytes, _)| {
        kept_bytes += bytes;
        kept_bytes <= disk_bytes / 1000
    });
    ended.map(|(_, partition)| partition).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_low_disk_spares_only_the_holds_that_are_small_together() {
        let sizes = vec![(900, 'a'), (4, 'b'), (5, 'c'), (3, 'd')];
        assert_eq!(holds_to_end(sizes, 10_000), ['c', 'a']);
    }

    #[test]
    fn records_wait_for_the_slowest_group_and_for_any_that_is_unknown() {
        let group = |id: &str, offset: Option<i64>| HoldFact::Group {
            group_id: id.to_owned(),
            offset: offset.map(Offset),
        };
        let mut hold = RetentionHold::new(["a", "b"].into_iter(), Duration::ZERO);
        for (second, fact, held_from, silent) in [
            (0, group("a", Some(50)), Some(0), ""),
            (1, group("b", Some(70)), Some(50), ""),
            (2, group("other", Some(1)), Some(50), ""),
            (3, group("b", Some(20)), Some(20), ""),
            (4, group("b", None), Some(0), ""),
            (5, group("b", Some(101)), Some(0), ""),
            (14, group("b", Some(100)), Some(50), ""),
            (15, group("b", Some(100)), Some(0), "a"),
            (16, HoldFact::DiskLow, None, "a"),
            (30, group("a", Some(60)), None, "b"),
            (31, group("b", Some(100)), Some(60), ""),
            (33, group("a", Some(99)), Some(99), ""),
            (34, HoldFact::Rewind(Offset(10)), Some(10), ""),
            (34, HoldFact::Rewind(Offset(20)), Some(10), ""),
            (35, group("a", Some(90)), Some(10), ""),
            (60, group("a", Some(90)), Some(0), "b"),
            (61, group("b", Some(90)), Some(10), ""),
            (64, HoldFact::Rewind(Offset(30)), Some(10), ""),
            (65, group("b", Some(90)), Some(30), ""),
            (66, HoldFact::Rewind(Offset(-1)), Some(0), ""),
        ] {
            let now = Duration::from_secs(second);
            hold.on_report(&fact, Offset(100), now);
            let found = (hold.held_from(now), String::from_iter(hold.silent_groups(now)));
            assert_eq!(found, (held_from.map(Offset), silent.to_owned()), "at {second}");
        }
    }
}
