//! What the cleaner remembers of a log between runs, and when that starts or delays a pass.
//!
//! Architecture invariant: pure. Times are the node's, in milliseconds since 1970.

use tidelog_types::Offset;

use super::record_filter::{RecordAction, TombstoneRules};
use crate::common::compaction::CompactionConfig;

/// The most runs that skip a log after a failed pass: four minutes by default.
const SKIPPED_RUNS_MAX: u32 = 15;

/// What is known of the tombstones in the compacted part of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeptTombstones {
    /// No pass has read the log since the start.
    Unknown,
    Absent,
    /// The lowest offset of any, and the earliest delete horizon.
    From {
        offset: Offset,
        horizon_ms: i64,
    },
}

impl KeptTombstones {
    pub(crate) fn add(&mut self, added: Offset, added_horizon_ms: i64) {
        *self = match *self {
            KeptTombstones::From { offset, horizon_ms } => KeptTombstones::From {
                offset: offset.min(added),
                horizon_ms: horizon_ms.min(added_horizon_ms),
            },
            KeptTombstones::Unknown | KeptTombstones::Absent => {
                KeptTombstones::From { offset: added, horizon_ms: added_horizon_ms }
            }
        };
    }

    /// Returns whether a pass under these rules might remove one.
    pub(crate) fn may_be_removable(self, rules: &TombstoneRules) -> bool {
        match self {
            KeptTombstones::Unknown => true,
            KeptTombstones::Absent => false,
            KeptTombstones::From { offset, horizon_ms } => {
                rules.action(offset, horizon_ms) == RecordAction::RemoveTombstone
            }
        }
    }
}

/// One compacted log's history since the start.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogSchedule {
    pub(crate) tombstones: KeptTombstones,
    /// The time of the last pass, or of the first run that saw the log.
    last_pass_ms: i64,
    last_lag_seal_ms: Option<i64>,
    /// The number of passes that have failed in a row.
    failures: u32,
    runs_to_skip: u32,
}

impl LogSchedule {
    pub(crate) fn new(now_ms: i64) -> LogSchedule {
        LogSchedule {
            tombstones: KeptTombstones::Unknown,
            last_pass_ms: now_ms,
            last_lag_seal_ms: None,
            failures: 0,
            runs_to_skip: 0,
        }
    }

    /// Returns whether an overdue record may seal the active segment now, and records that. Late
    /// records are overdue on arrival, and would otherwise make every run rewrite the log.
    pub(crate) fn take_lag_seal(&mut self, limits: &CompactionConfig, now_ms: i64) -> bool {
        let is_allowed = match self.last_lag_seal_ms {
            Some(last_ms) => now_ms.abs_diff(last_ms) >= limits.max_lag_ms.unsigned_abs(),
            None => true,
        };
        if is_allowed {
            self.last_lag_seal_ms = Some(now_ms);
        }
        is_allowed
    }

    /// Returns whether tombstones alone start a pass. A busy log has passes anyway, so only one
    /// that had none for as long as a tombstone or a replaced record may stay gets another.
    pub(crate) fn are_tombstones_due(
        &self,
        limits: &CompactionConfig,
        rules: &TombstoneRules,
    ) -> bool {
        let quiet_ms = rules.now_ms.saturating_sub(self.last_pass_ms);
        quiet_ms >= limits.delete_retention_ms.min(limits.max_lag_ms)
            && self.tombstones.may_be_removable(rules)
    }

    pub(crate) fn on_pass_done(&mut self, tombstones: KeptTombstones, began_ms: i64) {
        assert!(tombstones != KeptTombstones::Unknown, "a pass has not looked for tombstones");
        self.tombstones = tombstones;
        self.last_pass_ms = began_ms;
        self.failures = 0;
    }

    /// Records a failed pass, and returns whether the one before it has failed too. The next run
    /// tries again at first, and then ever fewer do.
    pub(crate) fn on_pass_failed(&mut self) -> bool {
        self.runs_to_skip = (2u32.saturating_pow(self.failures) - 1).min(SKIPPED_RUNS_MAX);
        self.failures = self.failures.saturating_add(1);
        self.failures > 1
    }

    /// Returns whether this run leaves the log out because of failures, and counts that.
    pub(crate) fn skips_run(&mut self) -> bool {
        let skips = self.runs_to_skip > 0;
        self.runs_to_skip = self.runs_to_skip.saturating_sub(1);
        skips
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::common::compaction::ReplicaProgress;

    const LIMITS: CompactionConfig = CompactionConfig {
        min_dirty_ratio: 0.5,
        min_lag_ms: 0,
        max_lag_ms: 100,
        delete_retention_ms: 1000,
    };

    #[test]
    fn a_log_is_sealed_at_once_and_then_once_in_each_lag() {
        let mut schedule = LogSchedule::new(0);
        let sealed = [0, 1, 99, 100, 199, 250].map(|ms| schedule.take_lag_seal(&LIMITS, ms));
        assert_eq!(sealed, [true, false, false, true, false, true]);
    }

    #[test]
    fn a_tombstone_is_due_on_a_quiet_log_after_its_horizon_and_its_replicas() {
        let kept = KeptTombstones::From { offset: Offset(5), horizon_ms: 1000 };
        for (tombstones, last_pass_ms, replicated_below, now_ms, is_due) in [
            (kept, 0, 6, 999, false),
            (kept, 0, 6, 1000, true),
            (kept, 950, 6, 1000, false),
            (kept, 0, 5, 1000, false),
            (kept, 0, 5, 1500, true),
            (KeptTombstones::Absent, 0, 6, 9000, false),
            (KeptTombstones::Unknown, 0, 6, 99, false),
            (KeptTombstones::Unknown, 0, 6, 100, true),
        ] {
            let schedule = LogSchedule { tombstones, ..LogSchedule::new(last_pass_ms) };
            let replicas = ReplicaProgress {
                replicated_below: Offset(replicated_below),
                ..ReplicaProgress::NO_OTHER_REPLICAS
            };
            let rules =
                TombstoneRules { now_ms, clean_below: Offset(9), replicas, replica_wait_ms: 500 };
            assert_eq!(schedule.are_tombstones_due(&LIMITS, &rules), is_due, "{schedule:?}");
        }
    }

    #[test]
    fn failures_double_the_runs_between_attempts_up_to_a_limit() {
        let mut schedule = LogSchedule::new(0);
        let skipped = [(); 7].map(|()| {
            schedule.on_pass_failed();
            (0..).take_while(|_| schedule.skips_run()).count()
        });
        assert_eq!(skipped, [0, 1, 3, 7, 15, 15, 15]);
        schedule.on_pass_done(KeptTombstones::Absent, 0);
        assert!(!schedule.on_pass_failed() && !schedule.skips_run());
    }
}
