//! The partitions that this broker follows, grouped by leader.
//!
//! The metadata publisher updates them, and one fetcher per leader reads them.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tidelog_types::{BrokerId, TopicIdPartition, replication_messages::DurableOffsets};
use tokio::sync::Notify;

use crate::partition::Partition;

/// All partitions that this broker follows, grouped by leader.
#[derive(Default)]
pub(crate) struct FetcherAssignments {
    /// One entry per leader, in the order in which they first appeared.
    leaders: Mutex<Vec<Arc<LeaderAssignment>>>,
    /// Notified when a new leader is added.
    pub leader_added: Notify,
}

/// The partitions that this broker follows at one leader.
pub(crate) struct LeaderAssignment {
    /// The leader's broker id.
    pub leader: BrokerId,
    state: Mutex<AssignmentState>,
    /// When the leader last responded to a fetch.
    responded_at: Mutex<Option<Instant>>,
    /// Notified when partitions are added or removed.
    pub changed: Notify,
    /// Notified when there are new durable offsets to report to the leader.
    pub report_due: Notify,
}

/// The followed partitions, and the updates that the fetcher and the offset reporter have not taken
/// yet.
#[derive(Default)]
struct AssignmentState {
    /// The partitions that are currently followed at this leader.
    followed: BTreeMap<TopicIdPartition, Arc<Partition>>,
    changes: AssignmentChanges,
    /// The partitions whose durable offsets must be reported. The offsets are read only when sent,
    /// because a truncation may happen in between.
    unreported: BTreeSet<TopicIdPartition>,
    /// The last partition of the previous report. The next one starts after it, so that busy
    /// partitions with low ids can't starve the others.
    reported_last: TopicIdPartition,
}

/// The partitions that were added or got a new leader epoch, and `None` for those that were
/// removed.
pub(crate) type AssignmentChanges = BTreeMap<TopicIdPartition, Option<Arc<Partition>>>;

impl FetcherAssignments {
    /// Returns the assignment for this leader, creating it if necessary.
    pub fn for_leader(&self, leader: BrokerId) -> Arc<LeaderAssignment> {
        let mut leaders = lock(&self.leaders);
        if let Some(known) = leaders.iter().find(|at| at.leader == leader) {
            return Arc::clone(known);
        }
        let at = Arc::new(LeaderAssignment {
            leader,
            state: Mutex::default(),
            responded_at: Mutex::default(),
            changed: Notify::new(),
            report_due: Notify::new(),
        });
        leaders.push(Arc::clone(&at));
        self.leader_added.notify_one();
        at
    }

    /// Returns the assignment of every leader that this broker has ever followed, newest last.
    pub fn all(&self) -> Vec<Arc<LeaderAssignment>> {
        lock(&self.leaders).clone()
    }
}

impl LeaderAssignment {
    /// Starts following a partition from its current position.
    pub fn add(&self, partition: &Arc<Partition>) {
        lock(&self.state).followed.insert(partition.id(), Arc::clone(partition));
        self.push_change(partition.id(), Some(Arc::clone(partition)));
        self.report_due.notify_one(); // starts the keepalives
    }

    /// Returns whether this broker follows any partition at this leader.
    pub fn is_following(&self) -> bool {
        !lock(&self.state).followed.is_empty()
    }

    /// Stops following a partition.
    pub fn remove(&self, id: TopicIdPartition) {
        {
            let mut state = lock(&self.state);
            state.followed.remove(&id);
            state.unreported.remove(&id);
        }
        self.push_change(id, None);
    }

    /// Schedules a report of these partitions' durable offsets to the leader.
    pub fn mark_unreported(&self, ids: impl IntoIterator<Item = TopicIdPartition>) {
        let mut state = lock(&self.state);
        let AssignmentState { followed, unreported, .. } = &mut *state;
        unreported.extend(ids.into_iter().filter(|id| followed.contains_key(id)));
        drop(state);
        self.report_due.notify_one();
    }

    /// Records that the leader has responded to a fetch.
    pub fn on_response(&self) {
        *lock(&self.responded_at) = Some(Instant::now());
    }

    /// Returns whether the leader has responded to a fetch within this time.
    pub fn has_responded(&self, within: Duration) -> bool {
        lock(&self.responded_at).is_some_and(|responded_at| responded_at.elapsed() <= within)
    }

    /// Takes the assignment changes since the last call.
    pub fn take_changes(&self) -> AssignmentChanges {
        mem::take(&mut lock(&self.state).changes)
    }

    /// Takes the current durable offsets of up to `limit` unreported partitions.
    pub fn take_durable_offsets(&self, limit: usize) -> Vec<DurableOffsets> {
        let partitions: Vec<Arc<Partition>> = {
            let AssignmentState { followed, unreported, reported_last, .. } =
                &mut *lock(&self.state);
            let later = unreported.range((Bound::Excluded(*reported_last), Bound::Unbounded));
            let taken = later.chain(unreported.range(..=*reported_last)).take(limit);
            let taken: Vec<_> = taken.copied().collect();
            for id in &taken {
                unreported.remove(id);
            }
            *reported_last =
                taken.last().copied().filter(|_| !unreported.is_empty()).unwrap_or_default();
            taken.iter().filter_map(|id| followed.get(id).cloned()).collect()
        };
        partitions.iter().filter_map(|partition| partition.durable_offsets()).collect()
    }

    fn push_change(&self, id: TopicIdPartition, partition: Option<Arc<Partition>>) {
        lock(&self.state).changes.insert(id, partition);
        self.changed.notify_one();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics under these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
