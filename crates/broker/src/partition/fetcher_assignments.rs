//! The partitions that this broker follows, grouped by leader.
//!
//! The metadata publisher updates them, and one fetcher per leader reads them.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    mem,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use tidelog_base::lock;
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
    /// When the last fetch was sent to the leader.
    fetched_at: Mutex<Option<Instant>>,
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
    followed: HashMap<TopicIdPartition, FollowedPartition>,
    changes: AssignmentChanges,
    /// The partitions whose durable offsets must be reported, oldest first, so that busy ones can't
    /// starve the others. The offsets are read only when sent, because a truncation may happen in
    /// between.
    unreported: VecDeque<TopicIdPartition>,
}

struct FollowedPartition {
    partition: Arc<Partition>,
    /// Whether the partition is in the queue of unreported ones.
    is_unreported: bool,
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
            fetched_at: Mutex::default(),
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
        let followed = FollowedPartition { partition: Arc::clone(partition), is_unreported: false };
        lock(&self.state).followed.insert(partition.id(), followed);
        self.push_change(partition.id(), Some(Arc::clone(partition)));
        self.report_due.notify_one(); // starts the keepalives
    }

    /// Returns whether this broker follows any partition at this leader.
    pub fn is_following(&self) -> bool {
        !lock(&self.state).followed.is_empty()
    }

    /// Stops following a partition.
    pub fn remove(&self, id: TopicIdPartition) {
        lock(&self.state).followed.remove(&id);
        self.push_change(id, None);
    }

    /// Schedules a report of these partitions' durable offsets to the leader.
    pub fn mark_unreported(&self, ids: impl IntoIterator<Item = TopicIdPartition>) {
        let mut state = lock(&self.state);
        let AssignmentState { followed, unreported, .. } = &mut *state;
        unreported.extend(ids.into_iter().filter(|id| {
            followed.get_mut(id).is_some_and(|it| !mem::replace(&mut it.is_unreported, true))
        }));
        drop(state);
        self.report_due.notify_one();
    }

    /// Records that a fetch is being sent to the leader.
    pub fn on_fetch(&self) {
        *lock(&self.fetched_at) = Some(Instant::now());
    }

    /// Returns when the last fetch was sent to the leader.
    pub fn fetched_at(&self) -> Option<Instant> {
        *lock(&self.fetched_at)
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
        let mut state = lock(&self.state);
        let AssignmentState { followed, unreported, .. } = &mut *state;
        let mut partitions = Vec::with_capacity(limit.min(unreported.len()));
        for id in unreported.drain(..limit.min(unreported.len())) {
            // The partition may have been removed since it was queued.
            if let Some(followed) = followed.get_mut(&id).filter(|it| it.is_unreported) {
                followed.is_unreported = false;
                partitions.push(Arc::clone(&followed.partition));
            }
        }
        if !unreported.is_empty() {
            self.report_due.notify_one(); // those taken may have nothing to report
        }
        drop(state);
        partitions.iter().filter_map(|partition| partition.durable_offsets()).collect()
    }

    /// Returns the durable offsets of the first partition that has any, changed or not.
    pub fn first_durable_offsets(&self) -> Option<DurableOffsets> {
        let mut partitions: Vec<_> =
            lock(&self.state).followed.values().map(|it| Arc::clone(&it.partition)).collect();
        partitions.sort_unstable_by_key(|partition| partition.id());
        partitions.iter().find_map(|partition| partition.durable_offsets())
    }

    fn push_change(&self, id: TopicIdPartition, partition: Option<Arc<Partition>>) {
        lock(&self.state).changes.insert(id, partition);
        self.changed.notify_one();
    }
}
