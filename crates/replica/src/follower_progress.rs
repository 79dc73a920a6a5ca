//! A leader's record of one follower's progress and lag, from that follower's reports in the
//! current leader epoch.

use std::{collections::VecDeque, ops::Range, time::Duration};

use tidelog_types::{BrokerEpoch, Offset};

/// The time after which a follower's full copy of the log counts as stalled, and no longer delays
/// tombstone removal.
pub(crate) const FULL_COPY_STALL_MAX: Duration = Duration::from_secs(3600);

/// The lag up to which a follower that makes progress stays in the ISR. It is Kafka's default for
/// `replica.lag.time.max.ms`.
const PROGRESSING_LAG_MAX: Duration = Duration::from_secs(30);
/// How long a follower with a slow disk may take to reach the log end of a new leader.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The replication progress of one follower, as tracked by the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FollowerProgress {
    /// The broker epoch in the follower's requests, or `None` before its first request.
    pub(crate) broker_epoch: Option<BrokerEpoch>,
    /// Whether the follower's log has been confirmed as a prefix of the leader's in this leader
    /// epoch.
    pub(crate) is_matched: bool,
    /// The offset below which the follower has synced all records.
    pub(crate) durable_end: Offset,
    /// The size of this epoch's batches above `durable_end`. It falls in proportion to the records.
    pub(crate) missing_bytes: u64,
    /// The follower's durable log start offset.
    pub(crate) log_start: Offset,
    /// Whether some of the follower's records are unreadable.
    pub(crate) is_damaged: bool,
    /// Whether the follower is about to join the ISR. The high watermark already waits for such a
    /// follower.
    pub(crate) is_joining: bool,
    /// The follower's durable end offset when it last exceeded the lag limit as an ISR member.
    pub(crate) stalled_at: Option<Offset>,
    /// The last time at which the follower's disk completed work, for any partition.
    pub(crate) progressed_at: Option<Duration>,
    /// Whether the follower has repeated its fetch position and synced nothing here since. Its
    /// fetches of this partition may be failing, so its other progress doesn't count.
    pub(crate) is_retrying: bool,
    /// Whether the last check found that the follower has neither stopped nor fallen far behind.
    pub(crate) keeps_up: bool,
    /// Whether the follower has been the slow broker since it was last in the ISR.
    pub(crate) was_slow: bool,
    /// The last time at which the follower was caught up with the leader's log end, or `None` if it
    /// never was.
    caught_up_at: Option<Duration>,
    /// An earlier log end offset of the leader that the follower has yet to reach.
    target: Option<CatchUpTarget>,
    full_copy: Option<FullCopy>,
    /// The Raft id of the follower's data directory, if the leader knows it.
    raft_id: Option<u64>,
    /// When the leader last proposed adding the follower to the ISR. Earlier lag doesn't count.
    joined_at: Option<Duration>,
}

/// The records that the leader appended in its epoch and that are above the high watermark.
pub(crate) struct Uncommitted<'a> {
    /// The high watermark, or the start of the leader epoch if that is higher.
    pub(crate) start_offset: Offset,
    pub(crate) log_end_offset: Offset,
    /// The uncommitted batches, oldest first.
    pub(crate) batches: &'a VecDeque<UncommittedBatch>,
}

/// A batch above the high watermark, or several adjacent ones.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UncommittedBatch {
    pub(crate) end_offset: Offset,
    pub(crate) bytes: u64,
    /// When the leader appended the batch, or the last of the merged batches.
    pub(crate) appended_at: Duration,
}

/// The leader's log end offset at a point in time. A follower that reaches it was caught up as of
/// that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CatchUpTarget {
    log_end_offset: Offset,
    sampled_at: Duration,
}

/// A follower's replication of the whole log from its start offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FullCopy {
    /// The leader's log end offset when the full copy began.
    end_offset: Offset,
    advanced_at: Duration,
    start_offset: Offset,
    /// The follower's log ends between these two offsets, also after a crash.
    synced_end: Offset,
    sent_end: Offset,
}

impl FollowerProgress {
    /// Creates the progress of a follower that hasn't fetched yet. An ISR member counts as caught
    /// up at the time of the election.
    pub(crate) fn new(is_member: bool, log_end_offset: Offset, now: Duration) -> FollowerProgress {
        FollowerProgress {
            broker_epoch: None,
            is_matched: false,
            durable_end: Offset::ZERO,
            missing_bytes: 0,
            log_start: Offset::ZERO,
            is_damaged: false,
            is_joining: false,
            stalled_at: None,
            progressed_at: None,
            is_retrying: false,
            keeps_up: is_member,
            was_slow: false,
            caught_up_at: is_member.then_some(now),
            target: Some(CatchUpTarget { log_end_offset, sampled_at: now }),
            full_copy: None,
            raft_id: None,
            joined_at: None,
        }
    }

    /// Resets the progress for a new broker epoch, because the restarted follower may have lost its
    /// disk.
    pub(crate) fn register(&mut self, broker_epoch: BrokerEpoch, log_end: Offset, now: Duration) {
        self.update_caught_up(log_end, now);
        let FollowerProgress { caught_up_at, missing_bytes, full_copy, raft_id, .. } = *self;
        let keeps_up = self.keeps_up && self.broker_epoch.is_none();
        *self = FollowerProgress {
            caught_up_at,
            keeps_up,
            missing_bytes,
            full_copy,
            raft_id,
            ..FollowerProgress::new(false, log_end, now)
        };
        self.broker_epoch = Some(broker_epoch);
    }

    /// Updates the last caught-up time if the follower has reached the sampled log end offset. The
    /// target stays fixed until it is reached, so a follower that is always one sync behind still
    /// counts as caught up.
    pub(crate) fn update_caught_up(&mut self, log_end_offset: Offset, now: Duration) {
        if !self.is_matched {
            return;
        }
        match self.target {
            Some(target) if self.durable_end < target.log_end_offset => return,
            Some(target) => self.caught_up_at = Some(target.sampled_at),
            None => self.caught_up_at = Some(now), // it was caught up until this call
        }
        let is_behind = self.durable_end < log_end_offset;
        self.target = is_behind.then_some(CatchUpTarget { log_end_offset, sampled_at: now });
        if !is_behind {
            self.caught_up_at = Some(now);
        }
    }

    /// Returns the time since the follower last had the whole log on disk, or `None` if it never
    /// had.
    ///
    /// At or above the high watermark this is exact: the age of the oldest batch that the follower
    /// lacks. Below it, append times aren't kept, and the sampled log end offsets give an upper
    /// bound.
    pub(crate) fn lag(&self, uncommitted: &Uncommitted<'_>, now: Duration) -> Option<Duration> {
        let caught_up_at = if self.is_matched && self.durable_end >= uncommitted.start_offset {
            let batches = uncommitted.batches;
            let missing = batches.partition_point(|batch| batch.end_offset <= self.durable_end);
            Some(batches.get(missing).map_or(now, |batch| batch.appended_at))
        } else {
            self.caught_up_at
        };
        caught_up_at.max(self.joined_at).map(|at| now.saturating_sub(at))
    }

    /// Returns whether the leader has only just begun to track this follower.
    pub(crate) fn is_new(&self, now: Duration) -> bool {
        self.caught_up_at.is_none()
            && self.target.is_some_and(|target| now <= target.sampled_at + NEW_LEADER_TIMEOUT)
    }

    /// Returns whether an ISR member with this lag is overloaded rather than stuck, because it has
    /// made progress within `lag_max`. Far behind, it must make progress more often: a write may
    /// wait for four of its syncs.
    pub(crate) fn is_progressing(&self, lag: Duration, now: Duration, lag_max: Duration) -> bool {
        let timeout = if lag / 2 > lag_max { lag_max / 3 * 2 } else { lag_max };
        self.is_matched
            && !self.is_retrying
            && lag <= PROGRESSING_LAG_MAX
            && self.progressed_at.is_some_and(|at| now.saturating_sub(at) <= timeout)
    }

    /// Records that the follower has an empty log and starts to replicate from the log start
    /// offset.
    pub(crate) fn begin_full_copy(&mut self, Range { start, end }: Range<Offset>, now: Duration) {
        self.full_copy = Some(FullCopy {
            end_offset: end,
            advanced_at: now,
            start_offset: start,
            synced_end: start,
            sent_end: start,
        });
    }

    /// Ends the full copy of a restarted follower, unless its log ends where the copy had got to.
    /// Until the copy's first sync, a crash can bring back the log that the follower has discarded.
    pub(crate) fn resume_full_copy(&mut self, fetch_offset: Offset) {
        self.full_copy = self.full_copy.filter(|copy| {
            copy.start_offset < copy.synced_end
                && (copy.synced_end..=copy.sent_end).contains(&fetch_offset)
        });
    }

    pub(crate) fn on_directory(&mut self, raft_id: Option<u64>) {
        if std::mem::replace(&mut self.raft_id, raft_id) != raft_id {
            self.full_copy = None;
        }
    }

    pub(crate) fn on_sent(&mut self, end_offset: Offset) {
        self.full_copy.iter_mut().for_each(|copy| copy.sent_end = copy.sent_end.max(end_offset));
    }

    pub(crate) fn extend_full_copy(&mut self, end_offset: Offset) {
        self.full_copy.iter_mut().for_each(|copy| copy.end_offset = end_offset);
    }

    /// Updates the full copy before a newly reported durable end offset is stored. A stalled full
    /// copy is dropped for good, because tombstones ahead of it may have been removed.
    pub(crate) fn advance_full_copy(&mut self, durable_end: Offset, now: Duration) {
        let is_running = self.is_in_full_copy(now);
        self.full_copy = self.full_copy.filter(|copy| is_running && durable_end < copy.end_offset);
        if let Some(copy) = self.full_copy.as_mut().filter(|_| durable_end > self.durable_end) {
            copy.advanced_at = now;
            copy.synced_end = copy.synced_end.max(durable_end);
        }
    }

    /// Returns whether the follower is replicating the whole log and has not stalled.
    pub(crate) fn is_in_full_copy(&self, now: Duration) -> bool {
        self.full_copy
            .is_some_and(|copy| now.saturating_sub(copy.advanced_at) <= FULL_COPY_STALL_MAX)
    }

    /// Records that the leader proposed adding the follower to the ISR. The follower's lag counts
    /// from now.
    pub(crate) fn on_join(&mut self, now: Duration) {
        self.joined_at = Some(now);
    }
}
