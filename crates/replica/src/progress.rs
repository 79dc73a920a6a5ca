//! What a leader knows of one follower, from its own word in this leader epoch.

use std::{collections::VecDeque, time::Duration};

use tidelog_types::{BrokerEpoch, Offset};

/// A copy of the whole log that gets no further for this long no longer holds tombstones back.
pub(crate) const FULL_COPY_STALL_MAX: Duration = Duration::from_secs(3600);

/// How far a follower has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Progress {
    /// The registration under which it speaks; `None` before it has.
    pub(crate) broker_epoch: Option<BrokerEpoch>,
    /// Its log was found to be a part of the leader's, in this leader epoch.
    pub(crate) is_matched: bool,
    /// It has everything below on its disk.
    pub(crate) held: Offset,
    /// It has deleted everything below.
    pub(crate) log_start: Offset,
    /// It can't read all of that back.
    pub(crate) is_damaged: bool,
    /// It is about to join the ISR, so that the high watermark waits for it already.
    pub(crate) is_joining: bool,
    /// What it held when it last exceeded the lag limit as a member of the ISR.
    pub(crate) stalled_at: Option<Offset>,
    /// It had everything that the log held at this time; `None` before it ever had.
    caught_up_at: Option<Duration>,
    /// What it has yet to reach.
    goal: Option<Goal>,
    full_copy: Option<FullCopy>,
    /// When the leader last proposed to add it to the ISR. Earlier lag doesn't count.
    joined_at: Option<Duration>,
}

/// The records that the leader appended in its epoch and that are above the high watermark.
pub(crate) struct Uncommitted<'a> {
    /// The high watermark, or the start of the leader epoch if that is higher.
    pub(crate) start_offset: Offset,
    pub(crate) log_end_offset: Offset,
    /// Their batches, oldest first.
    pub(crate) batches: &'a VecDeque<UncommittedBatch>,
}

/// A batch above the high watermark, or several adjacent ones.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UncommittedBatch {
    pub(crate) end_offset: Offset,
    pub(crate) bytes: u64,
    /// When the leader appended it, or the last of them.
    pub(crate) appended_at: Duration,
}

/// The log's end at some moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Goal {
    log_end_offset: Offset,
    at: Duration,
}

/// A copy of the log from its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct FullCopy {
    /// The log's end when the copy began.
    end_offset: Offset,
    advanced_at: Duration,
}

impl Progress {
    /// One that has not spoken. A member of the ISR counts as caught up at its leader's election.
    pub(crate) fn new(is_member: bool, log_end_offset: Offset, now: Duration) -> Progress {
        Progress {
            broker_epoch: None,
            is_matched: false,
            held: Offset::ZERO,
            log_start: Offset::ZERO,
            is_damaged: false,
            is_joining: false,
            stalled_at: None,
            caught_up_at: is_member.then_some(now),
            goal: Some(Goal { log_end_offset, at: now }),
            full_copy: None,
            joined_at: None,
        }
    }

    /// Another process speaks for it. What the last one held may be gone with its disk.
    pub(crate) fn register(&mut self, broker_epoch: BrokerEpoch, log_end: Offset, now: Duration) {
        self.look(log_end, now);
        let caught_up_at = self.caught_up_at;
        *self = Progress { caught_up_at, ..Progress::new(false, log_end, now) };
        self.broker_epoch = Some(broker_epoch);
    }

    /// Notes whether it has reached what was the log's end earlier. A goal stays until it is
    /// reached, however much comes behind it: who is always one sync late is caught up.
    pub(crate) fn look(&mut self, log_end_offset: Offset, now: Duration) {
        if !self.is_matched {
            return;
        }
        match self.goal {
            Some(goal) if self.held < goal.log_end_offset => return,
            Some(goal) => self.caught_up_at = Some(goal.at),
            None => self.caught_up_at = Some(now), // it had everything until just now
        }
        let is_behind = self.held < log_end_offset;
        self.goal = is_behind.then_some(Goal { log_end_offset, at: now });
        if !is_behind {
            self.caught_up_at = Some(now);
        }
    }

    /// How long ago the follower last had the whole log on disk; `None` if it never had.
    ///
    /// At or above the high watermark this is exact: the age of the oldest batch that it lacks.
    /// Below, append times aren't kept, and the sampled log ends give an upper bound.
    pub(crate) fn lag(&self, uncommitted: &Uncommitted<'_>, now: Duration) -> Option<Duration> {
        let caught_up_at = if self.is_matched && self.held >= uncommitted.start_offset {
            let batches = uncommitted.batches;
            let missing = batches.partition_point(|batch| batch.end_offset <= self.held);
            Some(batches.get(missing).map_or(now, |batch| batch.appended_at))
        } else {
            self.caught_up_at
        };
        caught_up_at.max(self.joined_at).map(|at| now.saturating_sub(at))
    }

    /// It has no record of the log, and copies it from its start.
    pub(crate) fn begin_full_copy(&mut self, log_end_offset: Offset, now: Duration) {
        self.full_copy = Some(FullCopy { end_offset: log_end_offset, advanced_at: now });
    }

    /// It is about to report `held`. A full copy that has stalled never counts again: tombstones
    /// may have been removed ahead of it.
    pub(crate) fn advance_full_copy(&mut self, held: Offset, now: Duration) {
        let is_running = self.is_in_full_copy(now);
        self.full_copy = self.full_copy.filter(|copy| is_running && held < copy.end_offset);
        if let Some(copy) = self.full_copy.as_mut().filter(|_| held > self.held) {
            copy.advanced_at = now;
        }
    }

    /// Whether it copies the log from its start, and makes progress.
    pub(crate) fn is_in_full_copy(&self, now: Duration) -> bool {
        self.full_copy
            .is_some_and(|copy| now.saturating_sub(copy.advanced_at) <= FULL_COPY_STALL_MAX)
    }

    /// The leader proposes to add it to the ISR. Its lag counts from now.
    pub(crate) fn on_join(&mut self, now: Duration) {
        self.joined_at = Some(now);
    }
}
