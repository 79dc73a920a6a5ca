//! Decides when each of a partition's jobs runs.
//!
//! A partition has four [`Lane`]s, and each is idle, running or waiting. Nothing here is durable:
//! after a restart all lanes are idle, and the day after which a small chunk is due starts again.

use std::{ops::Range, time::Duration};

use tidelog_types::{Offset, remote_log::RemoteLog};

use super::{NewStart, TierStatus};
use crate::{damage::first_damaged, retention::Retention};

/// The shortest time between two checks of a partition.
pub const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
/// The age at which records are uploaded even if they fill no chunk.
const UPLOAD_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
/// The task intervals between two checks of damage that no replica has repaired.
const DAMAGE_CHECK_INTERVALS: u32 = 10;

/// A partition runs one job at a time in each lane, and lanes don't wait for each other. So a
/// hanging upload delays neither DeleteRecords nor a new replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lane {
    /// Runs [`Job::RaiseStart`].
    Start,
    /// Runs [`Job::ApplyManifest`].
    Replica,
    /// Runs [`Job::Extend`].
    Upload,
    /// Runs [`Job::Repair`].
    Repair,
}

/// Work on one partition, with the store or the controller. A job may wait long for its turn, so
/// it reads the partition and its settings when it starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// The leader commits a new start. That needs no store.
    RaiseStart,
    /// A replica reads the manifest, and acts on it.
    ApplyManifest,
    /// The leader applies retention to the remote log, uploads, or both.
    Extend {
        /// Whether retention is due.
        applies_retention: bool,
        /// Whether an upload is due.
        uploads: bool,
    },
    /// A replica checks the recorded damage, and repairs what it can.
    Repair,
}

/// How a job has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobOutcome {
    /// The job has done its work.
    Succeeded,
    /// The job has failed, or was outdated. Its lane backs off.
    Failed,
}

/// What a check knows about a partition.
#[derive(Debug, Clone, Copy)]
pub struct PartitionFacts<'a> {
    /// The state of this replica.
    pub status: TierStatus,
    /// `remote.log.copy.disable`
    pub is_copy_disabled: bool,
    /// The topic's retention at this time.
    pub retention: Retention,
    /// The offsets of the remote log that the list of losses has.
    pub damage: &'a [Range<Offset>],
}

/// What the scheduler remembers of one partition.
#[derive(Debug)]
pub struct PartitionSchedule {
    /// `remote.log.manager.task.interval.ms`
    task_interval: Duration,
    chunk_bytes: u64,
    lanes: [LaneProgress; Lane::ALL.len()],
    pending: Option<PendingRecords>,
    due_upload: Option<DueUpload>,
    next_retention_check: Duration,
    /// What retention by size last saw, so that a quiet partition causes no request.
    size_checked: Option<CheckedSizes>,
    /// The recorded damage that this replica has to check.
    damage: Vec<Range<Offset>>,
    next_repair: Option<Duration>,
}

#[derive(Debug, Clone, Copy)]
struct LaneProgress {
    state: LaneState,
    /// The delay after the next failure.
    backoff: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LaneState {
    Idle,
    Running,
    Waiting { until: Duration },
}

/// Decided records wait above the remote end.
#[derive(Debug, Clone, Copy)]
struct PendingRecords {
    remote_end: Offset,
    since: Duration,
}

/// An upload has been due since a time at which the decided records ended at `stable_end`.
#[derive(Debug, Clone, Copy)]
struct DueUpload {
    since: Duration,
    stable_end: Offset,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct CheckedSizes {
    log: RemoteLog,
    local_bytes: u64,
    retention_bytes: i64,
}

impl Lane {
    /// All lanes, in the order in which their jobs start.
    pub const ALL: [Lane; 4] = [Lane::Start, Lane::Replica, Lane::Upload, Lane::Repair];
}

impl Job {
    /// Returns the lane in which the job runs.
    #[must_use]
    pub fn lane(self) -> Lane {
        match self {
            Job::RaiseStart => Lane::Start,
            Job::ApplyManifest => Lane::Replica,
            Job::Extend { .. } => Lane::Upload,
            Job::Repair => Lane::Repair,
        }
    }
}

impl PartitionSchedule {
    /// Returns a schedule whose lanes are idle. A chunk is full at `chunk_bytes`.
    #[must_use]
    pub fn new(task_interval: Duration, chunk_bytes: u64) -> PartitionSchedule {
        let idle = LaneProgress { state: LaneState::Idle, backoff: FIRST_BACKOFF };
        PartitionSchedule {
            task_interval,
            chunk_bytes,
            lanes: [idle; Lane::ALL.len()],
            pending: None,
            due_upload: None,
            next_retention_check: Duration::ZERO,
            size_checked: None,
            damage: Vec::new(),
            next_repair: None,
        }
    }

    /// Returns the jobs to start now. The shell must report the end of each.
    pub fn on_check(&mut self, facts: &PartitionFacts<'_>, now: Duration) -> Vec<Job> {
        self.track_upload(facts, now);
        let mut jobs = Vec::new();
        for lane in Lane::ALL {
            let is_free = match self.lanes[lane as usize].state {
                LaneState::Idle => true,
                LaneState::Running => false,
                LaneState::Waiting { until } => until <= now,
            };
            if is_free && let Some(job) = self.due_job(lane, facts, now) {
                self.lanes[lane as usize].state = LaneState::Running;
                jobs.push(job);
            }
        }
        self.check_invariants();
        jobs
    }

    /// Frees a lane: at once after an upload, which may have left more to do, and otherwise later.
    pub fn on_job_end(&mut self, lane: Lane, outcome: JobOutcome, now: Duration) {
        let backoff_max = self.backoff_max();
        let progress = &mut self.lanes[lane as usize];
        assert_eq!(progress.state, LaneState::Running, "no job runs in the lane {lane:?}");
        match outcome {
            JobOutcome::Succeeded => {
                progress.backoff = FIRST_BACKOFF;
                progress.state = match lane {
                    Lane::Upload => LaneState::Idle,
                    _ => LaneState::Waiting { until: now + CHECK_INTERVAL_MIN },
                };
            }
            JobOutcome::Failed => {
                progress.state = LaneState::Waiting { until: now + progress.backoff };
                progress.backoff = (progress.backoff * 2).min(backoff_max);
                self.size_checked = None;
                if lane == Lane::Repair {
                    self.next_repair = Some(now);
                }
            }
        }
        self.check_invariants();
    }

    /// Returns whether any job has yet to end.
    #[must_use]
    pub fn has_running_job(&self) -> bool {
        self.lanes.iter().any(|lane| lane.state == LaneState::Running)
    }

    /// Returns since when records that are still not uploaded have been due.
    #[must_use]
    pub fn upload_due_since(&self) -> Option<Duration> {
        self.due_upload.map(|due| due.since)
    }

    fn check_invariants(&self) {
        assert!(
            self.due_upload.is_none() || self.pending.is_some(),
            "an upload is due although no record waits: {self:?}"
        );
        assert!(
            self.damage.is_empty() || self.next_repair.is_some(),
            "recorded damage would never be checked again: {self:?}"
        );
    }

    fn backoff_max(&self) -> Duration {
        self.task_interval.max(FIRST_BACKOFF)
    }

    fn due_job(&mut self, lane: Lane, facts: &PartitionFacts<'_>, now: Duration) -> Option<Job> {
        match lane {
            Lane::Start => {
                let new_start = facts.status.new_start(facts.is_copy_disabled);
                (new_start != NewStart::Unchanged).then_some(Job::RaiseStart)
            }
            Lane::Replica => facts.status.needs_manifest.then_some(Job::ApplyManifest),
            Lane::Upload => {
                let applies_retention = self.is_retention_due(facts, now);
                let uploads = self.due_upload.is_some();
                (applies_retention || uploads).then_some(Job::Extend { applies_retention, uploads })
            }
            Lane::Repair => self.is_repair_due(facts, now).then_some(Job::Repair),
        }
    }

    /// A full chunk is due at once; a smaller one when local retention waits for it, or after a
    /// day. So are a gap, which the upload has to explain, and records that the store has lost.
    fn track_upload(&mut self, facts: &PartitionFacts<'_>, now: Duration) {
        let status = &facts.status;
        let remote_end = status.log.end();
        let has_records = remote_end < status.stable_end && !facts.is_copy_disabled;
        let may_upload = status.is_leader() && (has_records || status.has_gap());
        if !may_upload {
            self.pending = None;
            self.due_upload = None;
            return;
        }
        let pending = match self.pending {
            Some(pending) if pending.remote_end == remote_end => pending,
            _ => PendingRecords { remote_end, since: now },
        };
        self.pending = Some(pending);
        let is_due = status.has_gap()
            || first_damaged(facts.damage, remote_end).is_some()
            || status.wants_chunk_at(remote_end, self.chunk_bytes)
            || now >= pending.since + UPLOAD_AFTER;
        self.due_upload = match self.due_upload {
            _ if !is_due => None,
            Some(unfinished) if remote_end < unfinished.stable_end => Some(unfinished),
            _ => Some(DueUpload { since: now, stable_end: status.stable_end }),
        };
    }

    /// The leader checks damage whenever it changes. A follower checks it only if it has some of
    /// those records, and gives the leader time to be first.
    fn is_repair_due(&mut self, facts: &PartitionFacts<'_>, now: Duration) -> bool {
        let status = &facts.status;
        let mut start = status.log.start;
        let mut delay = Duration::ZERO;
        if !status.is_leader() {
            start = start.max(status.local_start);
            delay = self.task_interval;
        }
        let end = status.log.end();
        let clamped = facts.damage.iter().map(|range| range.start.max(start)..range.end.min(end));
        let damage: Vec<_> = clamped.filter(|range| !range.is_empty()).collect();
        if damage != self.damage {
            // A last round after the damage has gone clears the failure that `status` shows.
            self.damage = damage;
            self.next_repair = Some(now + delay);
        }
        if self.next_repair.is_none_or(|at| now < at) {
            return false;
        }
        self.next_repair = if self.damage.is_empty() {
            None
        } else {
            Some(now + self.task_interval * DAMAGE_CHECK_INTERVALS)
        };
        true
    }

    /// Returns whether retention may delete remote records or be blocked, or DeleteRecords has
    /// deleted some.
    fn is_retention_due(&mut self, facts: &PartitionFacts<'_>, now: Duration) -> bool {
        let TierStatus { log, local_bytes, .. } = facts.status;
        let Some(records) = log.records else { return false };
        if !facts.status.is_leader() || now < self.next_retention_check {
            return false;
        }
        self.next_retention_check = now + self.task_interval;
        let retention = facts.retention.up_to(records.first_chunk_end);
        if retention.is_exceeded_by(records.bytes + local_bytes) {
            if facts.retention.hold.is_some() {
                return true; // a hold moves while the sizes stay the same
            }
            let retention_bytes = retention.retention_bytes;
            let sizes = Some(CheckedSizes { log, local_bytes, retention_bytes });
            if self.size_checked != sizes {
                self.size_checked = sizes;
                return true;
            }
        }
        retention.is_expired(records.first_chunk_ms)
            || retention.is_future(records.first_chunk_ms)
            || records.first_chunk_end <= log.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "would never be checked again")]
    fn recorded_damage_always_has_a_next_check() {
        let mut schedule = PartitionSchedule::new(Duration::ZERO, 1);
        schedule.damage.push(Offset(0)..Offset(1));
        schedule.check_invariants();
    }
}
