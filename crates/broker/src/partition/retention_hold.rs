//! A partition's side of `retention.groups`: it keeps the reports, for retention to read.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_replica::retention_hold::RetentionHold;
use tidelog_types::{
    Offset, TopicId, TopicSettings,
    retention_hold::{Hold, HoldFact, HoldReport},
};
use tokio::sync::watch;

use super::{
    Partition, PartitionInner, pending_deletion::DeletionGate, replica_manager::ReplicaManager,
};

/// Returns whether this broker's lease has expired, so that others may lead its partitions.
pub(super) type LeaseCheck = Arc<dyn Fn() -> bool + Send + Sync>;

/// The reports about a partition's named groups, and the lease without which they don't count.
pub(super) struct PartitionHold {
    pub reports: RetentionHold,
    is_lease_expired: LeaseCheck,
}

/// What is wrong with the holds on this node, as of their last check.
#[derive(Debug, Default)]
pub(crate) struct HoldProblems {
    pub silent: BTreeSet<NamedGroup>,
    /// The topics with holds on this node's disk, if that is low or nearly so.
    pub on_low_disk: Vec<Arc<str>>,
    /// Whether this node's disk is so low that it has suspended holds.
    pub is_suspending: bool,
}

/// A group, and a topic that names it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct NamedGroup {
    pub group_id: String,
    pub topic: String,
}

/// The rewinds that this node's coordinator is still reporting to other nodes.
#[derive(Debug, Default)]
pub(crate) struct UnconfirmedRewinds(Mutex<Vec<UnconfirmedRewind>>);

#[derive(Debug)]
struct UnconfirmedRewind {
    group_id: Arc<str>,
    /// It has a receiver until the report has ended.
    report: watch::Sender<()>,
}

impl UnconfirmedRewinds {
    /// Adds a group's rewind, which is unconfirmed until the result is dropped.
    pub(crate) fn add(&self, group_id: Arc<str>) -> watch::Receiver<()> {
        let ((report, guard), mut rewinds) = (watch::channel(()), lock(&self.0));
        rewinds.retain(|it| !it.report.is_closed());
        rewinds.push(UnconfirmedRewind { group_id, report });
        guard
    }

    /// Returns a future that waits for the group's present rewinds, if it has any. They include
    /// those of earlier requests, because the retry of a rewind doesn't move the group again.
    pub(crate) fn wait_for(&self, group_id: &str) -> Option<impl Future<Output = ()> + use<>> {
        let mut rewinds = lock(&self.0);
        rewinds.retain(|it| !it.report.is_closed());
        let own = rewinds.iter().filter(|it| *it.group_id == *group_id);
        let reports = Vec::from_iter(own.map(|it| it.report.clone()));
        (!reports.is_empty()).then_some(async move {
            for report in reports {
                report.closed().await;
            }
        })
    }
}

impl ReplicaManager {
    /// Makes the holds depend on this broker's lease.
    pub(crate) fn with_lease_check(
        mut self,
        is_expired: impl Fn() -> bool + Send + Sync + 'static,
    ) -> ReplicaManager {
        self.is_lease_expired = Arc::new(is_expired);
        self
    }

    /// Returns whether other brokers may have taken over this one's partitions.
    pub(crate) fn may_be_deposed(&self) -> bool {
        (self.is_lease_expired)()
    }

    /// Returns whether a topic has this group in `retention.groups`.
    pub(crate) fn is_held_for(&self, topic_id: TopicId, group_id: &str) -> bool {
        let topics = self.topics();
        topics
            .with_id(topic_id)
            .is_some_and(|it| it.settings.holding_groups().any(|id| id == group_id))
    }

    /// Passes each report to its partition, if this node has a replica.
    pub(crate) fn apply_hold_reports(&self, reports: &[HoldReport]) {
        let topics = self.topics();
        for HoldReport { id, fact } in reports {
            let partition = topics.with_id(id.topic_id).and_then(|it| it.log(id.partition));
            let Some(partition) = partition else { continue };
            let (mut state, now) = (partition.shared.lock(), partition.shared.clock.elapsed());
            let log_end = state.replica.log_end_offset();
            state.hold.iter_mut().for_each(|hold| hold.reports.on_report(fact, log_end, now));
            if matches!(fact, HoldFact::DiskLow) {
                state.late_arrivals.on_low_disk(now);
            }
            if let (HoldFact::Rewind(to), Some(gate)) = (fact, &mut state.deletions) {
                gate.pending.on_rewind(*to);
            }
        }
    }
}

impl Partition {
    /// Forgets all reports, because the groups or this replica's role may have changed.
    pub(super) fn reset_hold(&self, settings: &TopicSettings, replicas: &ReplicaManager) {
        let new = || PartitionHold {
            reports: RetentionHold::new(settings.holding_groups(), self.shared.clock.elapsed()),
            is_lease_expired: Arc::clone(&replicas.is_lease_expired),
        };
        let mut state = self.shared.lock();
        state.hold = settings.hold_cap().map(|_| Box::new(new()));
        if let Some(gate) = &mut state.deletions {
            gate.pending.invalidate();
        } else if state.hold.is_some() {
            state.deletions = Some(Box::new(DeletionGate::new(self.id(), &replicas.deletions)));
        }
    }

    /// Returns the records that wait for groups under these settings.
    pub(crate) fn hold(&self, settings: &TopicSettings) -> Option<Hold> {
        Some(Hold { cap: settings.hold_cap()?, from: self.shared.first_held_offset()? })
    }

    /// Returns whether late records may take space here, and no hold reports a low disk for them.
    pub(crate) fn has_only_grace(&self) -> bool {
        let (state, now) = (self.shared.lock(), self.shared.clock.elapsed());
        state.hold.is_none()
            && state.tier.is_none()
            && state.late_arrivals.remaining_grace(now).is_some()
    }

    /// Returns the named groups of which no coordinator reports.
    pub(crate) fn silent_groups(&self) -> Vec<String> {
        let (state, now) = (self.shared.lock(), self.shared.clock.elapsed());
        let silent = state.hold.iter().flat_map(|hold| hold.reports.silent_groups(now));
        silent.map(str::to_owned).collect()
    }
}

impl PartitionInner {
    /// The caller's settings name groups. If the partition has none, one of the two is outdated, so
    /// all records stay.
    pub(super) fn first_held_offset(&self) -> Option<Offset> {
        let (state, now) = (self.lock(), self.clock.elapsed());
        let Some(hold) = &state.hold else { return Some(Offset::ZERO) };
        let reported = hold.reports.held_from(now)?;
        // Coordinators report no rewind to a leader that has been replaced.
        Some(if (hold.is_lease_expired)() { Offset::ZERO } else { reported })
    }
}
