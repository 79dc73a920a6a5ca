//! Warns before retention deletes records that a group has not read, and records what groups miss.
//!
//! Each check takes all named groups and the next slice of the others, so an idle node's work
//! doesn't grow with their number. It also takes the offsets that commits have replaced.
//!
//! For a named group, it records only invalid offsets. A leader records what such a group loses
//! before it deletes (`api/operator/deletion_recorder.rs`).

mod checker;
mod entries;
mod forecast;
pub(crate) mod histories;

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    mem,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_coordinator::{
    GroupShard, GroupSummary, partition_for,
    shard::positions::{Activity, GroupPosition, NO_COMMIT},
};
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    recorded_loss::{LossChange, LossKey},
};
use tokio::sync::Notify;

use self::{checker::Checker, entries::elections};
use crate::{
    coordinator::runtime::shard_trait::Shard,
    node_context::NodeContext,
    partition::{OffsetSnapshot, replica_manager::Topic},
};

/// The number of positions at which a slice ends. A group is never split.
const SLICE_POSITIONS: usize = 2_500;
/// The most queued changes of one position. The commits that move it farthest stay.
const CHANGES_MAX: usize = 8;
/// The size of a check's input from which urgent changes wait for the next slice.
const URGENT_MAX: usize = 10_000;
/// The most resets and deletions between two checks whose notes are ended a second time.
const RESETS_MAX: usize = 1_000;

/// A group id and a partition.
type GroupPartition = (Arc<str>, TopicIdPartition);
/// The queued changes of a group's positions in one topic, by partition, oldest first.
type TopicChanges = BTreeMap<i32, Vec<Observation>>;
/// A group's subject in the list of losses, and the topic of its reset, or `None` for its deletion.
type GroupReset = (String, Option<String>);

/// What the coordinator and the handlers share with the check's task.
pub(crate) struct UnreadCheck {
    node: NodeContext,
    wake: Notify,
    next_input: Mutex<CheckInput>,
    /// The positions that plans have changed, until a check has judged them.
    changes: Mutex<HashMap<(Arc<str>, TopicId), TopicChanges>>,
    resets: Mutex<Vec<GroupReset>>,
    /// The log start offsets that the leaders have last reported.
    log_starts: Mutex<HashMap<TopicIdPartition, Offset>>,
}

/// A position at one time.
struct Observation {
    position: GroupPosition,
    /// Whether the topic had the group in `retention.groups` then.
    is_named: bool,
    /// The time on this node's monotonic clock.
    time: Duration,
    source: Source,
}

/// Where an observation comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    /// A slice, which the next pass repeats.
    Slice,
    /// A plan of this coordinator, with the log start that this node knew of then.
    Plan { log_start: Offset },
}

#[derive(Default)]
struct CheckInput {
    /// Those of one group and partition are in order.
    observations: Vec<Observation>,
    /// The resets whose notes these observations may bring back.
    resets: Vec<GroupReset>,
    /// Whether this slice completes a pass over all groups.
    ends_pass: bool,
    has_slice: bool,
}

impl UnreadCheck {
    pub fn new(node: &NodeContext) -> Arc<UnreadCheck> {
        let (wake, next_input, changes, resets, log_starts) = Default::default();
        Arc::new(UnreadCheck { node: node.clone(), wake, next_input, changes, resets, log_starts })
    }

    /// Runs the checks that the coordinator triggers.
    pub async fn run(self: Arc<Self>) {
        let mut checker = Checker::new(&self);
        loop {
            self.wake.notified().await;
            let input = mem::take(&mut *lock(&self.next_input));
            checker.check(input).await;
        }
    }

    /// Ends a group's notes in one topic or in all: now, and again after the next check, which
    /// still sees the earlier offsets.
    pub fn end_notes(&self, group_id: &str, topic: Option<&str>) {
        let reset = (LossKey::group_subject(group_id).to_owned(), topic.map(str::to_owned));
        self.repair_notes(&reset);
        let mut resets = lock(&self.resets);
        resets.truncate(RESETS_MAX - 1);
        resets.push(reset);
    }

    /// Returns the log start offset of the last check or of this node's replica, or else 0.
    pub fn last_log_start(&self, id: TopicIdPartition) -> Offset {
        self.last_log_starts([id].into_iter())[0]
    }

    fn last_log_starts(&self, ids: impl Iterator<Item = TopicIdPartition> + Clone) -> Vec<Offset> {
        let checked = lock(&self.log_starts);
        let mut starts =
            Vec::from_iter(ids.clone().map(|id| checked.get(&id).copied().unwrap_or_default()));
        drop(checked);
        let topics = self.node.replicas.topics();
        let mut topic: Option<&Arc<Topic>> = None;
        for (id, start) in ids.zip(&mut starts) {
            topic = topic.filter(|it| it.id == id.topic_id).or_else(|| topics.with_id(id.topic_id));
            if let Some(log) = topic.and_then(|topic| local_log(topic, id.partition)) {
                *start = log.log_start_offset.max(*start);
            }
        }
        starts
    }

    /// Starts the check of the slice that begins at `next_group`, unless one is waiting already.
    pub(super) fn trigger(
        &self,
        groups: &[GroupSummary<'_>],
        shards: usize,
        next_group: &mut usize,
    ) {
        if lock(&self.next_input).has_slice {
            return;
        }
        let mut slice = Vec::with_capacity(groups.len().min(SLICE_POSITIONS));
        while slice.len() < SLICE_POSITIONS
            && let Some(group) = groups.get(*next_group)
        {
            slice.extend(group.positions());
            *next_group += 1;
        }
        let ends_pass = *next_group >= groups.len();
        if ends_pass {
            *next_group = 0;
        }
        let observe = |position| self.observe(position, Source::Slice);
        let mut input = lock(&self.next_input);
        input.resets = mem::take(&mut *lock(&self.resets));
        let changes = mem::take(&mut *lock(&self.changes)).into_values();
        input.observations.extend(changes.flat_map(TopicChanges::into_values).flatten());
        input.observations.extend(self.named_positions(groups, shards).into_iter().map(observe));
        input.observations.extend(slice.into_iter().map(observe).filter(|it| !it.is_named));
        (input.has_slice, input.ends_pass) = (true, ends_pass);
        self.wake.notify_one();
    }

    /// Queues the positions that a plan changes.
    pub(super) fn on_changes(&self, positions: &[GroupPosition]) {
        let log_starts = self.last_log_starts(positions.iter().map(|position| position.id));
        let mut log_starts = log_starts.into_iter();
        let time = self.node.clock.elapsed();
        let mut urgent = Vec::new();
        let is_same = |a: &GroupPosition, b: &GroupPosition| {
            a.id.topic_id == b.id.topic_id && a.group_id == b.group_id
        };
        for of_topic in positions.chunk_by(is_same) {
            let GroupPosition { group_id, id, .. } = &of_topic[0];
            let is_named = self.node.replicas.is_held_for(id.topic_id, group_id);
            if is_named {
                urgent.extend(of_topic.iter().filter(|position| self.may_be_invalid(position)));
            }
            let mut changes = lock(&self.changes);
            let queues = changes.entry((Arc::clone(group_id), id.topic_id)).or_default();
            for (position, log_start) in of_topic.iter().zip(&mut log_starts) {
                let source = Source::Plan { log_start };
                enqueue(queues, Observation { position: position.clone(), is_named, time, source });
            }
        }
        urgent.into_iter().for_each(|position| self.check_now(position));
    }

    /// Returns the position of each of this node's named groups in every partition held for it.
    fn named_positions(&self, groups: &[GroupSummary<'_>], shards: usize) -> Vec<GroupPosition> {
        let topics = self.node.replicas.topics();
        let mut named = HashMap::<&str, HashSet<TopicIdPartition>>::new();
        for topic in topics.iter() {
            let id = |partition| TopicIdPartition { topic_id: topic.id, partition };
            for name in topic.settings.holding_groups() {
                named.entry(name).or_default().extend((0..topic.partition_count()).map(id));
            }
        }
        let mut positions = Vec::new();
        for group in groups {
            let Some(ids) = named.get_mut(group.group_id) else { continue };
            positions.extend(group.positions().into_iter().filter(|it| ids.remove(&it.id)));
        }
        let offsets_topic = topics.named(GroupShard::TOPIC).ok();
        if offsets_topic.is_some_and(|it| it.led_partitions().count() != shards) {
            return positions; // a shard that is loading may have the other offsets
        }
        named.retain(|name, _| {
            offsets_topic
                .is_none_or(|it| it.partition(partition_for(name, it.partition_count())).is_ok())
        });
        for (name, ids) in named {
            let name = name.into();
            positions
                .extend(ids.into_iter().map(|id| GroupPosition::stopped(&name, id, NO_COMMIT)));
        }
        positions
    }

    /// Returns whether a commit may pass the log's end or an unclean election. New records or a
    /// restart of this node would hide that.
    fn may_be_invalid(&self, position: &GroupPosition) -> bool {
        let Activity::Commits(to) = position.activity else { return false };
        let (topics, id) = (self.node.replicas.topics(), position.id);
        let log = topics.with_id(id.topic_id).and_then(|topic| local_log(topic, id.partition));
        log.is_some_and(|log| to != position.offset && to > log.log_end_offset)
            || elections(&self.node.image.load(), position.id).any(|it| it.follows(position))
    }

    /// Starts a check of one position's queued changes.
    fn check_now(&self, GroupPosition { group_id, id, .. }: &GroupPosition) {
        let mut input = lock(&self.next_input);
        if input.observations.len() < URGENT_MAX {
            if let Some(queues) = lock(&self.changes).get_mut(&(Arc::clone(group_id), id.topic_id))
            {
                input.observations.extend(queues.remove(&id.partition).unwrap_or_default());
            }
            self.wake.notify_one();
        }
    }

    fn repair_notes(&self, (subject, topic): &GroupReset) {
        let (pending, image) = (self.node.losses.pending(), self.node.image.load());
        let keys = image.losses().map(|it| &it.report).chain(&pending).map(|it| &it.key);
        let notes =
            keys.filter(|it| it.kind.is_note() && it.subject == *subject && !it.is_overflow());
        for key in notes.filter(|it| topic.as_ref().is_none_or(|topic| *topic == it.topic)) {
            self.node.losses.push(LossChange::Repaired { key: key.clone(), offsets: None });
        }
    }

    fn observe(&self, position: GroupPosition, source: Source) -> Observation {
        let is_named = self.node.replicas.is_held_for(position.id.topic_id, &position.group_id);
        Observation { position, is_named, time: self.node.clock.elapsed(), source }
    }

    /// Queues a change again that a check could not judge.
    fn requeue(&self, observed: Observation) {
        let key = (Arc::clone(&observed.position.group_id), observed.position.id.topic_id);
        enqueue(lock(&self.changes).entry(key).or_default(), observed);
    }
}

fn enqueue(queues: &mut TopicChanges, new: Observation) {
    let changes = queues.entry(new.position.id.partition).or_default();
    // The offsets usually differ, and are the cheapest to compare.
    changes.retain(|it| {
        it.position.offset != new.position.offset
            || it.position != new.position
            || it.time > new.time
    });
    if changes.len() == changes.capacity() {
        // Most queues get only one change.
        changes.reserve_exact(if changes.len() < CHANGES_MAX { changes.len().max(1) } else { 1 });
    }
    changes.insert(changes.partition_point(|it| it.time <= new.time), new);
    // The first stays, because only its commit may precede an unclean election.
    if changes.len() > CHANGES_MAX {
        let nearest = (1..changes.len()).min_by_key(|index| changes[*index].distance());
        changes.remove(nearest.expect("the queue is not empty"));
    }
}

fn local_log(topic: &Topic, partition: i32) -> Option<OffsetSnapshot> {
    topic.log(partition)?.local_offsets(LeaderEpoch::NONE).ok()
}

impl Observation {
    fn key(&self) -> GroupPartition {
        (Arc::clone(&self.position.group_id), self.position.id)
    }

    fn is_periodic(&self) -> bool {
        self.source == Source::Slice
    }

    fn distance(&self) -> u64 {
        match self.position.activity {
            Activity::Commits(to) => to.0.abs_diff(self.position.offset.0),
            _ => u64::MAX,
        }
    }
}
