//! The broker's side of the watchdog: the threads to watch, a hung WAL, and the effects of both.

use std::time::Duration;

use tidelog_base::lock;
use tidelog_protocol::extensions::{node_report::NodeProblem, problem_kinds::ProblemKind as Kind};
use tracing::{error, info};

use crate::{api::broker::Broker, common::thread_pulse::Pulse};

const WAL_HANGS: &str = "a write to the write-ahead log is overdue: the disk hangs";
/// The checks in a row that must find a WAL write overdue. A paused process explains only one.
const OVERDUE_CHECKS_MIN: u32 = 2;

/// What the watchdog's latest checks have found.
#[derive(Default)]
pub(crate) struct Stalls {
    stuck_thread: Option<&'static str>,
    overdue_checks: u32,
}

impl Broker {
    /// Returns the name and the pulse of each of the broker's threads that requests depend on.
    #[must_use]
    pub fn pulses(&self) -> Vec<(&'static str, Pulse)> {
        let mut pulses = vec![
            ("metadata", self.metrics.metadata_pulse.clone()),
            ("groups", self.groups.pulse.clone()),
            ("transactions", self.transaction_coordinator.pulse.clone()),
        ];
        if self.cluster.is_some() {
            pulses.push(("publisher", self.metrics.publisher_pulse.clone()));
        }
        pulses
    }

    /// Checks the disk for the watchdog, and returns whether it hangs.
    pub fn check_disk(&self) -> bool {
        let is_overdue = self.is_wal_write_overdue();
        let checks = &mut lock(&self.stalls).overdue_checks;
        *checks = if is_overdue { checks.saturating_add(1) } else { 0 };
        is_overdue || self.raft.status().is_sync_overdue
    }

    /// Applies the result of each of the watchdog's checks. While a thread is stuck, the node is
    /// not ready, and other nodes take over.
    pub fn set_stuck_thread(&self, stuck: Option<&'static str>) {
        let before = std::mem::replace(&mut lock(&self.stalls).stuck_thread, stuck);
        match (before, stuck) {
            (None, Some(thread)) => error!(
                thread,
                "a thread is stuck: this node is not ready, and other nodes take over if they can"
            ),
            (Some(thread), None) => info!(thread, "the stuck thread runs again"),
            (None, None) | (Some(_), Some(_)) => {}
        }
        if let Some(cluster) = &self.cluster {
            cluster.set_stuck(stuck.is_some());
        }
    }

    pub(crate) fn stall_problem(&self) -> Option<NodeProblem> {
        let Stalls { stuck_thread, overdue_checks } = *lock(&self.stalls);
        if overdue_checks >= OVERDUE_CHECKS_MIN && self.is_wal_write_overdue() {
            return Some(Kind::DiskHangs.with_detail(WAL_HANGS));
        }
        Some(Kind::ThreadStuck.with_detail(format!("the {} thread is stuck", stuck_thread?)))
    }

    fn is_wal_write_overdue(&self) -> bool {
        let timeout = Duration::from_millis(self.settings.raft.sync_timeout_ms);
        self.wal.write_in_flight_for().is_some_and(|taken| taken > timeout)
    }
}
