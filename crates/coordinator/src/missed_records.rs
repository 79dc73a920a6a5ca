//! Decides which offsets a group has missed. Only its commits count, because no fetch names it.
//!
//! The deletions that a named group misses are not judged here: their leader records them first.

use std::ops::Range;

use tidelog_types::offset_ranges::subtract;
use tidelog_types::replica_history::ReplicaHistory;
use tidelog_types::{LeaderEpoch, Offset};

use crate::shard::positions::{Activity, GroupPosition};

/// The longest range that counts as markers if no search has found a record in it.
const ASSUMED_MARKERS_MAX: i64 = 16;
/// How long after its fetch a consumer may commit. Flink commits only with its checkpoints.
const COMMIT_DELAY_MAX_MS: i64 = 15 * 60_000;

/// What is known about a group in one partition.
#[derive(Debug)]
pub struct Evidence<'a> {
    /// The group's offset.
    pub position: &'a GroupPosition,
    /// Whether the topic has the group in `retention.groups`.
    pub is_named: bool,
    /// A log start that the partition had reached when the group had this position.
    pub deleted_below: Offset,
    /// The offsets that consumers can read now.
    pub readable: Range<Offset>,
    /// Where a search from the position has ended, behind markers and aborted records.
    pub first_unread: Offset,
    /// Whether that search has found a record there.
    pub has_found_record: bool,
    /// The history of the partition's leader.
    pub leader: &'a ReplicaHistory,
    /// Whether the partition may ever have had a transaction.
    pub may_have_markers: bool,
    /// The first unclean election that follows the position.
    pub election: Option<Election>,
}

/// An unclean election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Election {
    /// The elected leader's epoch.
    pub leader_epoch: LeaderEpoch,
    /// When it was recorded, in milliseconds since 1970.
    pub time_ms: i64,
}

/// What a group has missed in one partition.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The offsets that were deleted before it committed them.
    pub deleted: Vec<Range<Offset>>,
    /// The offsets that it may skip, although a reset would let it read them.
    pub skipped: Option<(Range<Offset>, SkipCause)>,
}

/// Why a group's offset no longer leads to its next record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SkipCause {
    /// The offset has expired.
    Expired,
    /// An unclean election has truncated the log below the offset.
    Truncated,
    /// The log ends below the offset.
    BeyondEnd,
}

impl Election {
    /// Returns whether the group read up to its offset before this election. A commit's epoch
    /// counts only for a while, because sarama repeats an old one with any later offset.
    #[must_use]
    pub fn follows(&self, position: &GroupPosition) -> bool {
        let has_old_epoch = position.leader_epoch.is_some_and(|it| it < self.leader_epoch);
        let delay_max_ms = if has_old_epoch { COMMIT_DELAY_MAX_MS } else { 0 };
        position.committed_ms.is_some_and(|ms| ms < self.time_ms.saturating_add(delay_max_ms))
    }
}

impl Evidence<'_> {
    /// Returns what the group had missed at the time of its position.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        Verdict { deleted: self.deleted(), skipped: self.skipped() }
    }

    fn deleted(&self) -> Vec<Range<Offset>> {
        let GroupPosition { offset, activity, committed_ms, ref finished, .. } = *self.position;
        if self.is_named {
            return Vec::new();
        }
        let mut end = self.deleted_below.min(self.readable.start);
        if let Activity::Commits(to) = activity {
            end = end.min(to);
        }
        // Even a deleted marker makes a new member apply `auto.offset.reset`.
        let may_jump = activity == Activity::Joins && committed_ms.is_some();
        if may_jump && !self.readable.is_empty() {
            return subtract(vec![offset..end], finished);
        }
        let mut deleted = subtract(vec![self.first_unread..end], finished);
        deleted.retain(|offsets| self.has_records(offsets));
        deleted
    }

    fn skipped(&self) -> Option<(Range<Offset>, SkipCause)> {
        if self.position.activity == Activity::Expires {
            let unread = self.first_unread.max(self.readable.start)..self.readable.end;
            return self.has_records(&unread).then_some((unread, SkipCause::Expired));
        }
        self.position.committed_ms?; // a share group goes back by itself
        let offset = self.position.offset;
        let end = self.leader.leader_end?;
        let cuts = &self.leader.cuts;
        let first = self.election.and_then(|it| cuts.iter().find(|cut| cut.0 >= it.leader_epoch));
        // A consumer may commit its position in the lost records only after the election.
        let last = cuts.last().filter(|cut| cut.0.is_unclean_since(LeaderEpoch(0)));
        if let Activity::Commits(to) = self.position.activity
            && (self.is_named && last.is_none() && (offset..to).contains(&end))
        {
            return Some((offset.max(self.readable.start)..to, SkipCause::BeyondEnd));
        }
        let last = last.filter(|_| offset > end);
        let (from, cause) =
            first.or(last).map_or((end, SkipCause::BeyondEnd), |cut| (cut.1, SkipCause::Truncated));
        (from < offset).then_some((from..offset, cause))
    }

    /// Estimates whether these offsets are more than markers and aborted records.
    fn has_records(&self, offsets: &Range<Offset>) -> bool {
        let markers_max = if self.may_have_markers { ASSUMED_MARKERS_MAX } else { 0 };
        (self.has_found_record && offsets.contains(&self.first_unread))
            || offsets.end.0.saturating_sub(offsets.start.0) > markers_max
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{TopicId, TopicIdPartition};

    use super::*;

    fn position(offset: i64, activity: Activity) -> GroupPosition {
        let id = TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 };
        let stopped = GroupPosition::stopped(&"g".into(), id, Offset(offset));
        GroupPosition { activity, committed_ms: Some(0), ..stopped }
    }

    /// The log has the offsets from 90 to 100.
    fn history(change: impl FnOnce(&mut ReplicaHistory)) -> ReplicaHistory {
        let mut leader = ReplicaHistory { leader_end: Some(Offset(100)), cuts: Vec::new() };
        change(&mut leader);
        leader
    }

    fn evidence<'a>(position: &'a GroupPosition, leader: &'a ReplicaHistory) -> Evidence<'a> {
        Evidence {
            position,
            is_named: true,
            deleted_below: Offset(90),
            readable: Offset(90)..Offset(100),
            first_unread: position.offset,
            has_found_record: false,
            leader,
            may_have_markers: true,
            election: None,
        }
    }

    #[test]
    fn only_offsets_that_were_deleted_before_their_commit_get_a_note() {
        use Activity::{Commits, Consuming, Stopped};
        for (activity, is_named, deleted_below, missed_end) in [
            (Stopped, false, 90, Some(90)),
            (Stopped, true, 90, None),
            (Consuming, false, 90, Some(90)),
            (Commits(Offset(100)), false, 90, Some(90)),
            (Commits(Offset(30)), false, 90, Some(30)),
            (Commits(Offset(100)), false, 0, None),
            (Commits(Offset(100)), false, 50, Some(50)),
        ] {
            let (position, history) = (position(10, activity), history(|_| ()));
            let deleted_below = Offset(deleted_below);
            let it = Evidence { is_named, deleted_below, ..evidence(&position, &history) };
            let deleted = Vec::from_iter(missed_end.map(|end| Offset(10)..Offset(end)));
            assert_eq!(it.verdict(), Verdict { deleted, skipped: None }, "{it:?}");
        }
    }

    #[test]
    fn a_few_offsets_that_may_be_markers_count_only_when_a_member_starts_there() {
        use Activity::{Joins, Stopped};
        for (activity, may_have_markers, has_found_record, is_missed) in [
            (Stopped, true, false, false),
            (Stopped, false, false, true),
            (Stopped, true, true, true),
            (Joins, true, false, true),
        ] {
            let (position, history) = (position(88, activity), history(|_| ()));
            let named = evidence(&position, &history);
            let it = Evidence { is_named: false, may_have_markers, has_found_record, ..named };
            assert_eq!(!it.verdict().deleted.is_empty(), is_missed, "{it:?}");
        }
    }

    #[test]
    fn a_commit_beyond_the_end_skips_from_the_previous_commit() {
        for (to, from) in [(100, None), (101, Some(95))] {
            let (position, history) =
                (position(95, Activity::Commits(Offset(to))), history(|_| ()));
            let expected = from.map(|from| (Offset(from)..Offset(to), SkipCause::BeyondEnd));
            assert_eq!(evidence(&position, &history).verdict().skipped, expected);
        }
    }

    #[test]
    fn a_late_commit_precedes_an_election_by_its_leader_epoch() {
        for (time_ms, epoch, expected) in [
            (1, None, true),
            (0, None, false),
            (0, Some(4), true),
            (0, Some(5), false),
            (-COMMIT_DELAY_MAX_MS, Some(4), false),
        ] {
            let leader_epoch = epoch.map(LeaderEpoch);
            let position = GroupPosition { leader_epoch, ..position(9, Activity::Stopped) };
            let election = Election { leader_epoch: LeaderEpoch(5), time_ms };
            assert_eq!(election.follows(&position), expected, "{time_ms}, {epoch:?}");
        }
    }

    #[test]
    fn an_offset_beyond_the_cut_is_invalid_unless_it_is_of_the_new_records() {
        let leader_epoch = LeaderEpoch(10_002);
        let history =
            history(|it| it.cuts = vec![(LeaderEpoch(1), Offset(90)), (leader_epoch, Offset(95))]);
        let later = Some(Election { leader_epoch, time_ms: 1 });
        for (offset, election, is_invalid) in
            [(95, later, false), (96, later, true), (100, None, false), (101, None, true)]
        {
            let position = position(offset, Activity::Stopped);
            let expected = is_invalid.then_some((Offset(95)..Offset(offset), SkipCause::Truncated));
            assert_eq!(
                Evidence { election, ..evidence(&position, &history) }.verdict().skipped,
                expected
            );
        }
    }
}
