//! Decides which offsets a group has missed.
//!
//! Architecture invariant: pure.

use std::ops::Range;

use tidelog_coordinator::shard::positions::{Activity, COMMIT_INTERVAL_MAX_MS, GroupPosition};
use tidelog_metadata::losses::unite;
use tidelog_peers::NextRecord;
use tidelog_types::{LeaderEpoch, Offset};

use super::histories::PartitionHistory;

/// The longest range that counts as markers if no replica remembers what it had.
const ASSUMED_MARKERS_MAX: u32 = 16;

/// An unclean election, from the list of losses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Election {
    pub leader_epoch: LeaderEpoch,
    pub time_ms: i64,
}

impl Election {
    /// Returns whether the group read up to its offset before this election. A commit's epoch
    /// counts only for a while, because sarama repeats an old one with any later offset.
    pub fn follows(&self, position: &GroupPosition) -> bool {
        let has_old_epoch = position.leader_epoch.is_some_and(|it| it < self.leader_epoch);
        let delay_max_ms = if has_old_epoch { COMMIT_INTERVAL_MAX_MS } else { 0 };
        position.committed_ms.is_some_and(|ms| ms < self.time_ms.saturating_add(delay_max_ms))
    }
}

/// What is known about a group in one partition.
pub(super) struct Evidence<'a> {
    pub position: &'a GroupPosition,
    /// When the group had this position.
    pub time_us: i64,
    /// The offsets that consumers can read now.
    pub readable: Range<Offset>,
    /// The result of a search from the position, while the log still had that offset.
    pub first_unread: Option<NextRecord>,
    pub history: &'a PartitionHistory,
    /// Whether a consumer may have received offsets that the history lacks.
    pub lacks_deliveries: bool,
    /// Whether all replicas have restarted since `time_us`, and forgotten when they deleted what.
    pub lacks_starts: bool,
    /// Whether the coordinator may have had no history that covers the commit when it took it.
    pub is_unscreened: bool,
    /// The deleted offsets that the coordinator's replica had not delivered at the time.
    pub known_gap: Option<Range<Offset>>,
    /// Whether the partition may ever have had a transaction.
    pub may_have_markers: bool,
}

impl<'a> Evidence<'a> {
    /// Returns the evidence for a position that is later than all of a complete history.
    pub fn current(
        position: &'a GroupPosition,
        readable: Range<Offset>,
        history: &'a PartitionHistory,
    ) -> Evidence<'a> {
        Evidence {
            position,
            time_us: i64::MAX,
            readable,
            first_unread: None,
            history,
            lacks_deliveries: false,
            lacks_starts: false,
            is_unscreened: false,
            known_gap: None,
            may_have_markers: false,
        }
    }

    /// Returns the offsets that were deleted before the group read them.
    pub fn deleted_unread(&self) -> Vec<Range<Offset>> {
        let gap = self.first_unread_offset()..self.log_start_then();
        let gap = self.known_gap.clone().unwrap_or(gap);
        let unread = match self.position.activity {
            Activity::Stopped | Activity::Expires => vec![gap],
            Activity::ProbablyStopped | Activity::Unknown | Activity::Consuming => {
                self.not_received(gap, self.lacks_deliveries)
            }
            Activity::Commits(to) => self.passed_unread(gap, to),
        };
        let mut unread = subtract(unread, &self.position.finished);
        unread.retain(|offsets| self.has_records(offsets));
        unread
    }

    /// Returns the offsets that the group can still read, if they have records.
    pub fn still_unread(&self) -> Option<Range<Offset>> {
        let unread = self.first_unread_offset().max(self.readable.start)..self.readable.end;
        self.has_records(&unread).then_some(unread)
    }

    /// Returns the offsets from where an unclean election has cut the log to the group's offset.
    /// `election` is the first that follows it. A share group goes back by itself.
    pub fn invalidated(&self, election: Option<Election>) -> Option<Range<Offset>> {
        let (leader, offset) = (self.history.leader()?, self.position.offset);
        self.position.committed_ms?;
        let first = election.and_then(|it| leader.cuts.iter().find(|cut| cut.0 >= it.leader_epoch));
        // A consumer may commit its position in the lost records only after the election.
        let is_beyond_end = Some(offset) > leader.leader_end;
        let last = leader.cuts.last().filter(|cut| cut.0.is_unclean_since(LeaderEpoch(0)));
        let (_, cut) = *first.or(last.filter(|_| is_beyond_end))?;
        (cut < offset).then_some(cut..offset)
    }

    /// Returns whether the offsets up to the log start may have had a record.
    pub fn has_gap(&self) -> bool {
        self.has_records(&(self.first_unread_offset()..self.readable.start))
    }

    /// Returns the log start offset at the time of the position. Streams deletes records right
    /// after their commit, and so may an operator after a reset.
    pub fn log_start_then(&self) -> Offset {
        if self.history.replicas.is_empty() {
            return self.readable.start;
        }
        let starts = self.history.replicas.iter().flat_map(|it| &it.reads.starts);
        let earlier = starts.filter(|it| it.since_us <= self.time_us);
        earlier.map(|it| it.offset).max().unwrap_or_default().min(self.readable.start)
    }

    fn first_unread_offset(&self) -> Offset {
        self.first_unread.map_or(self.position.offset, |it| it.offset)
    }

    /// Missing history counts against an unscreened commit that crosses the log start. An
    /// application that deletes what it has committed, as Streams does, makes no such commit.
    fn passed_unread(&self, gap: Range<Offset>, to: Offset) -> Vec<Range<Offset>> {
        let log_start = if self.lacks_starts { self.readable.start } else { gap.end };
        match self.is_unscreened && log_start < to {
            true => self.not_received(gap.start..log_start, false),
            false => self.not_received(gap.start..gap.end.min(to), self.lacks_deliveries),
        }
    }

    /// Returns the part of a gap that no consumer has received, or that one has requested in vain.
    fn not_received(&self, gap: Range<Offset>, only_refused: bool) -> Vec<Range<Offset>> {
        let reads = || self.history.replicas.iter().map(|it| &it.reads);
        let delivered = Vec::from_iter(reads().flat_map(|it| it.delivered.iter().cloned()));
        let mut missed = match only_refused {
            true => Vec::new(),
            false => subtract(vec![gap.clone()], &delivered),
        };
        // The group's own consumer doesn't fetch below its commit.
        let refused = reads().flat_map(|it| &it.refused);
        let own = refused.filter(|it| it.start >= self.position.offset);
        missed.extend(own.map(|it| it.start.max(gap.start)..it.end.min(gap.end)));
        unite(missed)
    }

    /// Returns whether these offsets are more than a run of markers.
    fn has_records(&self, offsets: &Range<Offset>) -> bool {
        let found = self.first_unread.filter(|it| it.timestamp_ms.is_some());
        let mut counted = self.history.replicas.iter().map(|it| &it.markers);
        let counted =
            counted.find(|it| it.offsets.start <= offsets.start && offsets.end <= it.offsets.end);
        let assumed = if self.may_have_markers { ASSUMED_MARKERS_MAX } else { 0 };
        let markers_max = counted.map_or(assumed, |it| it.longest);
        found.is_some_and(|it| offsets.contains(&it.offset))
            || offsets.end.0.saturating_sub(offsets.start.0) > markers_max.into()
    }
}

/// Returns the offsets of `ranges` that are not in `removed`.
pub(super) fn subtract(
    ranges: Vec<Range<Offset>>,
    removed: &[Range<Offset>],
) -> Vec<Range<Offset>> {
    removed.iter().fold(unite(ranges), |rest, &Range { start, end }| {
        let around = |it: Range<Offset>| [it.start..it.end.min(start), it.start.max(end)..it.end];
        unite(rest.into_iter().flat_map(around).collect())
    })
}

#[cfg(test)]
mod tests {
    use tidelog_types::{
        TopicId, TopicIdPartition,
        read_history::{LogStart, ReplicaHistory},
    };

    use super::*;

    fn position(offset: i64, activity: Activity) -> GroupPosition {
        let id = TopicIdPartition { topic_id: TopicId::ZERO, partition: 0 };
        let stopped = GroupPosition::stopped(&"g".into(), id, Offset(offset));
        GroupPosition { activity, committed_ms: Some(0), ..stopped }
    }

    /// The log has had the offsets from 90 to 100 since microsecond 5.
    fn history(change: impl FnOnce(&mut ReplicaHistory)) -> PartitionHistory {
        let mut leader = ReplicaHistory { leader_end: Some(Offset(100)), ..Default::default() };
        leader.reads.on_log_start(LogStart { offset: Offset(90), since_us: 5 });
        change(&mut leader);
        PartitionHistory { replicas: vec![leader], has_old_replica: false }
    }

    fn evidence<'a>(position: &'a GroupPosition, history: &'a PartitionHistory) -> Evidence<'a> {
        let current = Evidence::current(position, Offset(90)..Offset(100), history);
        Evidence { time_us: 9, may_have_markers: true, ..current }
    }

    #[test]
    fn missing_history_counts_against_an_unscreened_commit_across_the_log_start() {
        for (is_unscreened, to, time_us, lacks_starts, is_loss) in [
            (true, 91, 9, false, true),
            (true, 91, 4, true, true),
            (true, 91, 4, false, false), // deleted after the commit
            (true, 90, 9, false, false), // as with Streams
            (true, 90, 4, true, false),
            (false, 91, 4, true, false), // a loss would have a reminder
        ] {
            let (position, history) =
                (position(10, Activity::Commits(Offset(to))), history(|_| ()));
            let it = Evidence { lacks_deliveries: true, ..evidence(&position, &history) };
            let missed = Evidence { is_unscreened, time_us, lacks_starts, ..it }.deleted_unread();
            let expected = Vec::from_iter(is_loss.then_some(Offset(10)..Offset(90)));
            assert_eq!(missed, expected, "{is_unscreened}, {to}, {time_us}, {lacks_starts}");
        }
    }

    #[test]
    fn a_running_consumer_has_missed_only_what_it_did_not_receive() {
        use Activity::{Commits, Consuming, Stopped, Unknown};
        for (activity, time_us, delivered_end, refused_at, first_missed) in [
            (Stopped, 9, 100, None, Some(10)),
            (Consuming, 9, 100, None, None),
            (Unknown, 9, 40, None, Some(40)),
            (Commits(Offset(100)), 9, 100, None, None),
            (Commits(Offset(100)), 9, 100, Some(30), Some(30)),
            (Commits(Offset(100)), 9, 100, Some(9), None), // another consumer
            (Commits(Offset(30)), 9, 100, Some(30), None),
            (Commits(Offset(100)), 9, 0, None, Some(10)),
            (Commits(Offset(100)), 4, 0, None, None), // deleted after the commit
        ] {
            let history = history(|it| {
                (0..delivered_end).for_each(|n| it.reads.on_delivered(Offset(n)..Offset(n + 1)));
                refused_at.into_iter().for_each(|n| it.reads.on_refused(Offset(n)..Offset(90)));
            });
            let position = position(10, activity);
            let missed = Evidence { time_us, ..evidence(&position, &history) }.deleted_unread();
            let expected = Vec::from_iter(first_missed.map(|it| Offset(it)..Offset(90)));
            assert_eq!(missed, expected, "{activity:?}, {delivered_end}, {refused_at:?}");
        }
    }

    #[test]
    fn without_a_full_history_only_a_refused_fetch_counts_against_a_screened_commit() {
        let position = position(10, Activity::Commits(Offset(100)));
        for refused in [None, Some(Offset(30)..Offset(90))] {
            let history = history(|it| {
                if let Some(offsets) = refused.clone() {
                    it.reads.on_refused(offsets);
                }
            });
            let it = Evidence { lacks_deliveries: true, ..evidence(&position, &history) };
            assert_eq!(it.deleted_unread(), Vec::from_iter(refused));
        }
    }

    #[test]
    fn a_rest_of_markers_is_no_loss() {
        let record = NextRecord { offset: Offset(88), timestamp_ms: Some(0), is_stable: true };
        // The replica has appended from some offset on, and the last offsets were markers.
        for (appended_from, markers, may_have_markers, first_unread, is_loss) in [
            (0, 0, true, None, true),
            (0, 1, true, None, true),
            (0, 2, true, None, false),
            (89, 0, true, None, false),
            (89, 0, false, None, true),
            (89, 0, true, Some(record), true),
        ] {
            let history = history(|it| {
                for n in appended_from..90 {
                    it.markers.on_batch(Offset(n)..Offset(n + 1), n >= 90 - markers);
                }
            });
            let position = position(88, Activity::Stopped);
            let it = Evidence { may_have_markers, first_unread, ..evidence(&position, &history) };
            assert_eq!(!it.deleted_unread().is_empty(), is_loss, "{appended_from}, {markers}");
        }
    }

    #[test]
    fn a_late_commit_precedes_an_election_by_its_leader_epoch() {
        for (time_ms, epoch, expected) in [
            (1, None, true),
            (0, None, false),
            (0, Some(4), true),
            (0, Some(5), false),
            (-COMMIT_INTERVAL_MAX_MS, Some(4), false),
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
            let expected = is_invalid.then_some(Offset(95)..Offset(offset));
            assert_eq!(evidence(&position, &history).invalidated(election), expected);
        }
    }
}
