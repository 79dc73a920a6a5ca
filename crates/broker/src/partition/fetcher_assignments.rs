//! Which partitions this broker follows, by the broker that leads them.
//!
//! Whoever publishes the metadata says so; one fetcher for each leader heeds it.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    ops::Bound,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tidelog_types::{BrokerId, TopicIdPartition, replication::Held};
use tokio::sync::Notify;

use crate::partition::Partition;

/// All partitions that this broker follows.
#[derive(Default)]
pub(crate) struct Followed {
    /// In the order in which they became leaders.
    leaders: Mutex<Vec<Arc<AtLeader>>>,
    /// Rung when there is a leader that was none before.
    pub bell: Notify,
}

/// What this broker follows at one leader.
pub(crate) struct AtLeader {
    /// Who leads.
    pub leader: BrokerId,
    news: Mutex<News>,
    /// When the leader last responded to a fetch.
    responded_at: Mutex<Option<Instant>>,
    /// Rung when partitions are to be followed, or not any more.
    pub bell: Notify,
    /// Rung when there is more on disk than the leader was told.
    pub held_bell: Notify,
}

/// What the fetcher has not heard of.
#[derive(Default)]
struct News {
    /// What is followed there now.
    followed: BTreeMap<TopicIdPartition, Arc<Partition>>,
    changes: Changes,
    /// Of which the leader is to hear what is on disk. Not what was: a cut may come between.
    unheard: BTreeSet<TopicIdPartition>,
    /// The last partition of the previous report. The next one starts after it, so that busy
    /// partitions with low ids can't starve the others.
    reported_last: TopicIdPartition,
}

/// Partitions to be followed from now on, or in another epoch; `None` for those that are not any
/// more.
pub(crate) type Changes = BTreeMap<TopicIdPartition, Option<Arc<Partition>>>;

impl Followed {
    /// What is followed at this leader.
    pub fn at(&self, leader: BrokerId) -> Arc<AtLeader> {
        let mut leaders = lock(&self.leaders);
        if let Some(known) = leaders.iter().find(|at| at.leader == leader) {
            return Arc::clone(known);
        }
        let at = Arc::new(AtLeader {
            leader,
            news: Mutex::default(),
            responded_at: Mutex::default(),
            bell: Notify::new(),
            held_bell: Notify::new(),
        });
        leaders.push(Arc::clone(&at));
        self.bell.notify_one();
        at
    }

    /// Every broker that ever led something that this one followed, the newest last.
    pub fn all(&self) -> Vec<Arc<AtLeader>> {
        lock(&self.leaders).clone()
    }
}

impl AtLeader {
    /// The partition is followed, from its present position on.
    pub fn join(&self, partition: &Arc<Partition>) {
        lock(&self.news).followed.insert(partition.id(), Arc::clone(partition));
        self.tell(partition.id(), Some(Arc::clone(partition)));
        self.held_bell.notify_one(); // starts the keepalives
    }

    /// Whether this broker follows any partition at this leader.
    pub fn is_following(&self) -> bool {
        !lock(&self.news).followed.is_empty()
    }

    /// The partition isn't followed any more.
    pub fn leave(&self, id: TopicIdPartition) {
        {
            let mut news = lock(&self.news);
            news.followed.remove(&id);
            news.unheard.remove(&id);
        }
        self.tell(id, None);
    }

    /// More of these partitions is on disk, or the leader has not heard how much.
    pub fn hold(&self, ids: impl IntoIterator<Item = TopicIdPartition>) {
        let mut news = lock(&self.news);
        let News { followed, unheard, .. } = &mut *news;
        unheard.extend(ids.into_iter().filter(|id| followed.contains_key(id)));
        drop(news);
        self.held_bell.notify_one();
    }

    /// The leader has responded to a fetch.
    pub fn on_response(&self) {
        *lock(&self.responded_at) = Some(Instant::now());
    }

    /// Whether the leader has responded to a fetch within this time.
    pub fn has_responded(&self, within: Duration) -> bool {
        lock(&self.responded_at).is_some_and(|responded_at| responded_at.elapsed() <= within)
    }

    /// What has changed since the last call.
    pub fn take_changes(&self) -> Changes {
        mem::take(&mut lock(&self.news).changes)
    }

    /// What is on disk at this moment and the leader is to hear of, `most` partitions at most.
    pub fn take_held(&self, most: usize) -> Vec<Held> {
        let partitions: Vec<Arc<Partition>> = {
            let News { followed, unheard, reported_last, .. } = &mut *lock(&self.news);
            let later = unheard.range((Bound::Excluded(*reported_last), Bound::Unbounded));
            let taken = later.chain(unheard.range(..=*reported_last)).take(most);
            let taken: Vec<_> = taken.copied().collect();
            for id in &taken {
                unheard.remove(id);
            }
            *reported_last =
                taken.last().copied().filter(|_| !unheard.is_empty()).unwrap_or_default();
            taken.iter().filter_map(|id| followed.get(id).cloned()).collect()
        };
        partitions.iter().filter_map(|partition| partition.held()).collect()
    }

    fn tell(&self, id: TopicIdPartition, partition: Option<Arc<Partition>>) {
        lock(&self.news).changes.insert(id, partition);
        self.bell.notify_one();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics under these locks.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
