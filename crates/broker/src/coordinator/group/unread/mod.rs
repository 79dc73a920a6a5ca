//! Warns before retention deletes records that a group has not read, and records what groups miss.
//!
//! Each check takes all named groups and the next slice of the others, so an idle node's work
//! doesn't grow with their number. It also takes the offsets that commits have replaced.
//!
//! If a commit may erase a named group's loss, a reminder stays in the shard's
//! log until the entry is stored. Replicas elsewhere may know more, so the next coordinator also
//! checks those groups' latest commits again, unless their reminders have ended.

mod checker;
mod entries;
mod forecast;
pub(crate) mod histories;
pub(super) mod pending_check;

use std::{
    collections::{HashMap, HashSet},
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
    LeaderEpoch, Offset, TopicIdPartition,
    recorded_loss::{LossChange, LossKey},
};
use tokio::sync::{Notify, oneshot};

use self::{checker::Checker, pending_check::PendingCheck};
use super::runtime_adapter::GroupNotice;
use crate::{
    coordinator::runtime::{reminders::Reminder, shard_trait::Shard},
    node_context::NodeContext,
};

/// The number of positions at which a slice ends. A group is never split.
const SLICE_POSITIONS: usize = 2_500;
/// The most queued changes of one position. The commits that move it farthest stay.
const CHANGES_MAX: usize = 8;
/// The size of a check's input from which pending checks wait for the next slice.
const URGENT_MAX: usize = 10_000;
/// The most resets and deletions between two checks whose notes are ended a second time.
const RESETS_MAX: usize = 1_000;

/// A group id and a partition.
type GroupPartition = (Arc<str>, TopicIdPartition);
/// A group's subject in the list of losses, and the topic of its reset, or `None` for its deletion.
type GroupReset = (String, Option<String>);

/// What the coordinator and the handlers share with the check's task.
pub(crate) struct UnreadCheck {
    node: NodeContext,
    wake: Notify,
    next_input: Mutex<CheckInput>,
    /// The positions that plans have changed, until a check has judged them.
    changes: Mutex<HashMap<GroupPartition, Vec<Observation>>>,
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
    /// Dropping it ends the reminder.
    reminder: Option<oneshot::Sender<()>>,
}

/// Where an observation comes from.
#[derive(Clone, PartialEq, Eq)]
enum Source {
    /// A slice, which the next pass repeats.
    Slice,
    /// A plan of this coordinator.
    Plan,
    /// A loaded commit of this age, which the previous coordinator may have checked.
    Log { age_ms: i64 },
    /// A [`PendingCheck`] of this age.
    Reminder { age_ms: i64, log_start: Option<Offset> },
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
        let topics = self.node.replicas.topics();
        let replica = topics.with_id(id.topic_id).and_then(|it| it.log(id.partition));
        let local = replica.and_then(|it| it.local_offsets(LeaderEpoch::NONE).ok());
        let checked = lock(&self.log_starts).get(&id).copied();
        checked.max(local.map(|it| it.log_start_offset)).unwrap_or_default()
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
        input.observations.extend(mem::take(&mut *lock(&self.changes)).into_values().flatten());
        input.observations.extend(self.named_positions(groups, shards).into_iter().map(observe));
        input.observations.extend(slice.into_iter().map(observe).filter(|it| !it.is_named));
        (input.has_slice, input.ends_pass) = (true, ends_pass);
        self.wake.notify_one();
    }

    /// Queues the positions of a notice. Returns a reminder for each that could erase a loss.
    pub(super) fn on_notice(&self, notice: &GroupNotice) -> Vec<Reminder> {
        let (now_ms, mut reminders) = (self.node.clock.wall_ms(), Vec::new());
        match notice {
            GroupNotice::Positions(positions) => {
                for position in positions {
                    let observed = self.observe(position.clone(), Source::Plan);
                    match observed
                        .is_named
                        .then(|| PendingCheck::find(&self.node, position))
                        .flatten()
                    {
                        Some(pending) => reminders.push(self.check_now(&pending)),
                        None => self.insert(observed),
                    }
                }
            }
            // A standalone node has all replicas, so its reminders are complete.
            GroupNotice::Loaded { positions, written_ms } if self.node.cluster.is_some() => {
                let age_ms = now_ms.saturating_sub(*written_ms);
                let advances = positions
                    .iter()
                    .filter(|it| matches!(it.activity, Activity::Commits(to) if to > it.offset));
                let observed = advances.map(|it| self.observe(it.clone(), Source::Log { age_ms }));
                observed.filter(|it| it.is_named).for_each(|it| self.insert(it));
            }
            GroupNotice::Recalled(value) => {
                reminders.extend(PendingCheck::decode(value).map(|it| self.check_now(&it)))
            }
            GroupNotice::Loaded { .. } | GroupNotice::Rebalance(_) | GroupNotice::Rewinds(_) => {}
        }
        reminders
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

    /// Starts a pending check, and that of the queued changes before it.
    fn check_now(&self, pending: &PendingCheck) -> Reminder {
        let age_ms = self.node.clock.wall_ms().saturating_sub(pending.time_ms);
        let source =
            Source::Reminder { age_ms, log_start: pending.missed.as_ref().map(|it| it.end) };
        let (sender, done) = oneshot::channel();
        let observed = self.observe(pending.position.clone(), source);
        let key = observed.key();
        self.insert(Observation { reminder: Some(sender), ..observed });
        let mut input = lock(&self.next_input);
        if input.observations.len() < URGENT_MAX {
            input.observations.extend(lock(&self.changes).remove(&key).unwrap_or_default());
            self.wake.notify_one();
        }
        Reminder { value: pending.encode(), done }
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
        Observation { position, is_named, time: self.node.clock.elapsed(), source, reminder: None }
    }

    fn insert(&self, new: Observation) {
        let mut all = lock(&self.changes);
        let changes = all.entry(new.key()).or_default();
        changes.retain(|it| {
            (&it.position, &it.source) != (&new.position, &new.source)
                || it.time > new.time
                || it.has_reminder()
        });
        changes.reserve_exact(1);
        changes.insert(changes.partition_point(|it| it.time <= new.time), new);
        // The first stays, because only its commit may precede an unclean election.
        let spare = (1..changes.len()).filter(|index| !changes[*index].has_reminder());
        if spare.clone().count() >= CHANGES_MAX {
            let nearest = spare.min_by_key(|index| changes[*index].distance());
            changes.remove(nearest.expect("the queue is not empty"));
        }
    }
}

impl Observation {
    fn key(&self) -> GroupPartition {
        (Arc::clone(&self.position.group_id), self.position.id)
    }

    fn has_reminder(&self) -> bool {
        self.reminder.as_ref().is_some_and(|it| !it.is_closed())
    }

    fn is_periodic(&self) -> bool {
        self.source == Source::Slice
    }

    fn is_loaded(&self) -> bool {
        matches!(self.source, Source::Log { .. })
    }

    /// Returns when the group had the position. That may be before this node's clock began.
    fn time_us(&self) -> i64 {
        let age_ms = match self.source {
            Source::Log { age_ms } | Source::Reminder { age_ms, .. } => age_ms.max(0),
            Source::Slice | Source::Plan => 0,
        };
        (self.time.as_micros() as i64).saturating_sub(age_ms.saturating_mul(1000))
    }

    fn distance(&self) -> u64 {
        match self.position.activity {
            Activity::Commits(to) => to.0.abs_diff(self.position.offset.0),
            _ => u64::MAX,
        }
    }
}
