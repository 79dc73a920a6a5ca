//! Warns before retention deletes records that a group has not read, and records what groups miss.
//!
//! Each check takes the next slice of the groups, so an idle node's work doesn't grow with their
//! number. It also takes the offsets that commits have replaced, so no commit hides a loss.

mod checker;
mod entries;
mod forecast;
pub(crate) mod histories;
mod verdict;

use std::{
    collections::{HashMap, HashSet},
    io, mem,
    sync::{Arc, Mutex},
    thread,
    time::Duration,
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Sender, bounded};
use tidelog_base::lock;
use tidelog_coordinator::{
    GroupShard, GroupSummary, partition_for,
    shard::positions::{Activity, GroupPosition},
};
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Clock, Offset, TopicIdPartition,
    recorded_loss::{LossKey, LossKind},
};
use tokio::runtime::Builder;

use self::checker::Checker;
use crate::{
    coordinator::runtime::shard_trait::Shard, node_context::NodeContext,
    partition::replica_manager::ReplicaManager,
};

/// The number of positions at which a slice ends. A group is never split.
const SLICE_POSITIONS: usize = 2_500;
/// The most queued changes of one position. The commits that move it farthest stay.
const CHANGES_MAX: usize = 8;
/// Stands for the log start that the check first saw, where a named group has no offset.
const FIRST_SEEN_START: Offset = Offset(i64::MAX);

/// A group id and a partition.
type GroupPartition = (Arc<str>, TopicIdPartition);

/// The coordinator's end of the check. Its thread exits when this is dropped.
pub(super) struct UnreadCheck {
    inputs: Sender<CheckInput>,
    replicas: Arc<ReplicaManager>,
    image: Arc<ArcSwap<MetadataImage>>,
    queue: Arc<ChangeQueue>,
    /// The index of the group with which the next slice begins.
    next_group: usize,
}

/// The positions that plans have changed, until a check has judged them.
pub(super) struct ChangeQueue {
    clock: Arc<dyn Clock>,
    changes: Mutex<HashMap<GroupPartition, Vec<Observation>>>,
}

/// A position at one time.
struct Observation {
    position: GroupPosition,
    /// The time on this node's monotonic clock.
    time: Duration,
    /// Whether it is part of a slice, which the next pass repeats.
    is_periodic: bool,
}

struct CheckInput {
    /// Those of one group and partition are in order.
    observations: Vec<Observation>,
    /// The expired positions in partitions that a member owns again.
    returned: Vec<GroupPosition>,
    /// Whether this slice completes a pass over all groups.
    ends_pass: bool,
}

impl UnreadCheck {
    /// Starts the thread of the check.
    pub fn start(node: &NodeContext) -> io::Result<UnreadCheck> {
        let (inputs, received) = bounded(1);
        let clock = Arc::clone(&node.clock);
        let queue = Arc::new(ChangeQueue { clock, changes: Mutex::default() });
        let mut checker = Checker::new(node, Arc::clone(&queue));
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let run = move || received.iter().for_each(|input| runtime.block_on(checker.check(input)));
        thread::Builder::new().name("group-unread".to_owned()).spawn(run)?;
        let (replicas, image) = (Arc::clone(&node.replicas), Arc::clone(&node.image));
        Ok(UnreadCheck { inputs, replicas, image, queue, next_group: 0 })
    }

    pub fn queue(&self) -> Arc<ChangeQueue> {
        Arc::clone(&self.queue)
    }

    /// Starts a check, unless one is waiting already.
    pub fn trigger(&mut self, groups: &[GroupSummary<'_>], shard_count: usize) {
        if self.inputs.is_full() {
            return;
        }
        let (time, now_ms) = (self.queue.clock.elapsed(), self.queue.clock.wall_ms());
        let mut slice = Vec::new();
        while slice.len() < SLICE_POSITIONS
            && let Some(group) = groups.get(self.next_group)
        {
            slice.extend(group.positions(now_ms));
            self.next_group += 1;
        }
        let ends_pass = self.next_group >= groups.len();
        if ends_pass {
            self.next_group = 0;
            slice.extend(self.named_without_offset(groups, shard_count));
        }
        let changes = mem::take(&mut *lock(&self.queue.changes)).into_values().flatten();
        let periodic = |position| Observation { position, time, is_periodic: true };
        let observations = changes.chain(slice.into_iter().map(periodic)).collect();
        let returned = self.returned_without_offset(groups);
        let sent = self.inputs.try_send(CheckInput { observations, returned, ends_pass });
        assert!(sent.is_ok(), "the only sender has found room in the queue");
    }

    /// Returns the expired positions to which groups have returned, and have not committed since.
    fn returned_without_offset(&self, groups: &[GroupSummary<'_>]) -> Vec<GroupPosition> {
        let (image, mut positions) = (self.image.load(), Vec::new());
        let mut notes: HashMap<&str, Vec<_>> = HashMap::new();
        for loss in image.losses().filter(|it| it.report.key.kind == LossKind::OffsetExpired) {
            notes.entry(loss.report.key.subject.as_str()).or_default().push(&loss.report);
        }
        for group in groups.iter().filter(|it| it.members > 0) {
            let Some(notes) = notes.get(LossKey::group_subject(group.group_id)) else { continue };
            let owner_of = group.owners();
            let known: HashSet<_> = group.offsets().map(|it| (it.0, it.1)).collect();
            positions.extend(notes.iter().filter_map(|note| {
                let (topic, partition) = (note.key.topic.as_str(), note.key.partition?);
                owner_of(topic, partition).filter(|_| !known.contains(&(topic, partition)))?;
                let id = TopicIdPartition { topic_id: note.key.topic_id, partition };
                let offset = note.offsets.first()?.start;
                Some(GroupPosition::stopped(&group.group_id.into(), id, offset))
            }));
        }
        positions
    }

    /// Returns the positions of this node's groups that a topic names, and that have no offset.
    fn named_without_offset(
        &self,
        groups: &[GroupSummary<'_>],
        shards: usize,
    ) -> Vec<GroupPosition> {
        let (topics, mut positions) = (self.replicas.topics(), Vec::new());
        let offsets_topic = topics.named(GroupShard::TOPIC).ok();
        if offsets_topic.is_some_and(|it| it.led_partitions().count() != shards) {
            return positions; // a shard that is loading may have the offsets
        }
        let is_local = |name: &&str| {
            offsets_topic
                .is_none_or(|it| it.partition(partition_for(name, it.partition_count())).is_ok())
        };
        let mut by_name: Option<HashMap<_, _>> = None;
        for topic in topics.iter() {
            for name in topic.settings.holding_groups().filter(is_local) {
                let index = || groups.iter().map(|it| (it.group_id, it)).collect();
                let group = by_name.get_or_insert_with(index).get(name).copied();
                let offsets = group.into_iter().flat_map(GroupSummary::offsets);
                let known: HashSet<i32> =
                    offsets.filter(|it| *it.0 == *topic.name).map(|it| it.1).collect();
                let has_members = group.is_some_and(|it| it.members > 0);
                let activity = if has_members { Activity::Unknown } else { Activity::Stopped };
                for partition in (0..topic.partition_count()).filter(|it| !known.contains(it)) {
                    let id = TopicIdPartition { topic_id: topic.id, partition };
                    let stopped = GroupPosition::stopped(&name.into(), id, FIRST_SEEN_START);
                    positions.push(GroupPosition { activity, ..stopped });
                }
            }
        }
        positions
    }
}

impl ChangeQueue {
    pub fn push(&self, positions: &[GroupPosition]) {
        let time = self.clock.elapsed();
        for position in positions.iter().cloned() {
            self.insert(Observation { position, time, is_periodic: false });
        }
    }

    fn insert(&self, new: Observation) {
        let mut all = lock(&self.changes);
        let changes = all.entry(new.key()).or_default();
        changes.retain(|it| it.position != new.position || it.time > new.time);
        changes.reserve_exact(1);
        changes.insert(changes.partition_point(|it| it.time <= new.time), new);
        if changes.len() > CHANGES_MAX {
            // The first stays, because only its commit may precede an unclean election.
            let nearest = (1..changes.len()).min_by_key(|index| changes[*index].distance());
            changes.remove(nearest.expect("the queue is not empty"));
        }
    }
}

impl Observation {
    fn key(&self) -> GroupPartition {
        (Arc::clone(&self.position.group_id), self.position.id)
    }

    fn distance(&self) -> u64 {
        match self.position.activity {
            Activity::Commits(to) => to.0.abs_diff(self.position.offset.0),
            _ => u64::MAX,
        }
    }
}
