//! Decides which offsets a group has missed. Only its commits count, because no fetch names it.

use std::ops::Range;

use tidelog_types::offset_ranges::subtract;
use tidelog_types::replica_history::ReplicaHistory;
use tidelog_types::{LeaderEpoch, Offset};

use crate::shard::positions::{Activity, GroupPosition};

/// The longest range that counts as markers if no replica remembers what it had.
const ASSUMED_MARKERS_MAX: u32 = 16;
/// How long after its fetch a consumer may commit. Flink commits only with its checkpoints.
const COMMIT_DELAY_MAX_MS: i64 = 15 * 60_000;

/// What is known about a group in one partition.
#[derive(Debug)]
pub struct Evidence<'a> {
    /// The group's offset.
    pub position: &'a GroupPosition,
    /// Whether the topic has the group in `retention.groups`.
    pub is_named: bool,
    /// When the group had this position, on the clock of the replicas' log starts.
    pub time_us: i64,
    /// The log start at that time, if the replicas' histories are not needed for it.
    pub known_start: Option<Offset>,
    /// The offsets that consumers can read now.
    pub readable: Range<Offset>,
    /// Where a search from the position has ended, behind markers and aborted records.
    pub first_unread: Offset,
    /// Whether that search has found a record there.
    pub has_found_record: bool,
    /// The histories of the replicas that respond.
    pub replicas: &'a [ReplicaHistory],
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
        // Retention deletes held records soon after their commit, and so does Streams.
        let starts = self.replicas.iter().flat_map(|it| &it.starts);
        let then = starts.filter(|it| it.since_us <= self.time_us).map(|it| it.offset).max();
        let mut end = then.unwrap_or_default().min(self.readable.start);
        end = end.max(self.known_start.unwrap_or_default());
        if let Activity::Commits(to) = activity {
            end = end.min(to);
        }
        // Even a deleted marker makes a new member apply `auto.offset.reset`.
        let may_jump = activity == Activity::Joins && committed_ms.is_some() && !self.is_named;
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
        let (end, cuts) = self.replicas.iter().find_map(|it| Some((it.leader_end?, &it.cuts)))?;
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

    /// Returns whether these offsets are more than markers and aborted records.
    fn has_records(&self, offsets: &Range<Offset>) -> bool {
        let covers = |it: &Range<Offset>| it.start <= offsets.start && offsets.end <= it.end;
        if self.replicas.iter().any(|it| covers(&it.without_records)) {
            return false;
        }
        let counted = self.replicas.iter().map(|it| &it.markers).find(|it| covers(&it.offsets));
        let assumed = if self.may_have_markers { ASSUMED_MARKERS_MAX } else { 0 };
        let markers_max = counted.map_or(assumed, |it| it.longest);
        (self.has_found_record && offsets.contains(&self.first_unread))
            || offsets.end.0.saturating_sub(offsets.start.0) > markers_max.into()
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::{TopicId, TopicIdPartition, replica_history::LogStart};

    use super::*;

    fn position(offset: i64, activity: Activity) -> GroupPosition {
        let id = TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 };
        let stopped = GroupPosition::stopped(&"g".into(), id, Offset(offset));
        GroupPosition { activity, committed_ms: Some(0), ..stopped }
    }

    /// The log has had the offsets from 90 to 100 since microsecond 5.
    fn history(change: impl FnOnce(&mut ReplicaHistory)) -> [ReplicaHistory; 1] {
        let mut leader = ReplicaHistory { leader_end: Some(Offset(100)), ..Default::default() };
        LogStart { offset: Offset(90), since_us: 5 }.add_to(&mut leader.starts);
        change(&mut leader);
        [leader]
    }

    fn evidence<'a>(position: &'a GroupPosition, replicas: &'a [ReplicaHistory]) -> Evidence<'a> {
        Evidence {
            position,
            is_named: true,
            time_us: 9,
            known_start: None,
            readable: Offset(90)..Offset(100),
            first_unread: position.offset,
            has_found_record: false,
            replicas,
            may_have_markers: true,
            election: None,
        }
    }

    #[test]
    fn only_offsets_that_were_deleted_before_their_commit_are_missed() {
        use Activity::{Commits, Consuming, Stopped};
        for (activity, time_us, known_start, missed_end) in [
            (Stopped, 9, None, Some(90)),
            (Consuming, 9, None, Some(90)),
            (Commits(Offset(100)), 9, None, Some(90)),
            (Commits(Offset(30)), 9, None, Some(30)),
            (Commits(Offset(100)), 4, None, None),
            (Commits(Offset(100)), 4, Some(Offset(50)), Some(50)),
        ] {
            let (position, history) = (position(10, activity), history(|_| ()));
            let it = Evidence { time_us, known_start, ..evidence(&position, &history) };
            let deleted = Vec::from_iter(missed_end.map(|end| Offset(10)..Offset(end)));
            assert_eq!(it.verdict(), Verdict { deleted, skipped: None }, "{it:?}");
        }
    }

    #[test]
    fn a_deleted_marker_counts_only_when_a_member_of_an_unnamed_group_starts_there() {
        use Activity::{Joins, Stopped};
        let history = history(|it| it.without_records = Offset(50)..Offset(90));
        for (offset, activity, is_named, is_missed) in [
            (50, Joins, false, true),
            (50, Joins, true, false),
            (50, Stopped, false, false),
            (49, Stopped, true, true),
        ] {
            let position = position(offset, activity);
            let it = Evidence { is_named, ..evidence(&position, &history) };
            assert_eq!(!it.verdict().deleted.is_empty(), is_missed, "{it:?}");
        }
    }

    #[test]
    fn a_rest_of_markers_is_no_loss() {
        // The replica has appended from some offset on, and the last offsets were markers.
        for (appended_from, markers, may_have_markers, has_found_record, is_loss) in [
            (0, 0, true, false, true),
            (0, 1, true, false, true),
            (0, 2, true, false, false),
            (89, 0, true, false, false),
            (89, 0, false, false, true),
            (89, 0, true, true, true),
        ] {
            let history = history(|it| {
                for n in appended_from..90 {
                    it.markers.on_batch(Offset(n)..Offset(n + 1), n >= 90 - markers);
                }
            });
            let position = position(88, Activity::Stopped);
            let it =
                Evidence { may_have_markers, has_found_record, ..evidence(&position, &history) };
            assert_eq!(!it.verdict().deleted.is_empty(), is_loss, "{appended_from}, {markers}");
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
