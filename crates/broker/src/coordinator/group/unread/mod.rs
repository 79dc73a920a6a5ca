//! Warns before retention deletes records that a group has not read, and records what groups miss.
//!
//! Each check takes the next slice of the groups, so an idle node's work doesn't grow with their
//! number. It also takes the offsets that commits have replaced, so no commit hides a loss.
//!
//! Nor does a coordinator that stops. If this node suspects that a commit erases a loss, a reminder
//! stays in the shard's log until the entry is stored. Replicas elsewhere may know more, so the
//! next coordinator also checks the latest commits again, unless their reminders have ended.

mod checker;
mod entries;
mod forecast;
pub(crate) mod histories;
pub(super) mod suspect;
mod verdict;

use std::{
    collections::{HashMap, HashSet},
    io, mem,
    ops::Range,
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
use tokio::{runtime::Builder, sync::oneshot};

use self::{
    checker::Checker,
    suspect::{Suspect, SuspectFinder},
};
use super::runtime_adapter::GroupNotice;
use crate::{
    coordinator::runtime::{reminders::Reminder, shard_trait::Shard},
    node_context::NodeContext,
    partition::replica_manager::ReplicaManager,
};

/// The number of positions at which a slice ends. A group is never split.
const SLICE_POSITIONS: usize = 2_500;
/// The most queued changes of one position. The commits that move it farthest stay.
const CHANGES_MAX: usize = 8;
/// The size of a check's input from which suspects wait for the next slice.
const URGENT_MAX: usize = 10_000;
/// Stands for the log start that the check first saw, where a named group has no offset.
const FIRST_SEEN_START: Offset = Offset(i64::MAX);

/// A group id and a partition.
type GroupPartition = (Arc<str>, TopicIdPartition);

/// The coordinator's end of the check.
pub(super) struct UnreadCheck {
    sender: CheckSender,
    image: Arc<ArcSwap<MetadataImage>>,
    /// The index of the group with which the next slice begins.
    next_group: usize,
}

/// Passes positions to the check. Its thread exits when all of these are dropped.
#[derive(Clone)]
pub(super) struct CheckSender {
    wake: Sender<()>,
    next_input: Arc<Mutex<CheckInput>>,
    queue: Arc<ChangeQueue>,
    replicas: Arc<ReplicaManager>,
    suspects: Arc<SuspectFinder>,
}

/// The positions that plans have changed, until a check has judged them.
struct ChangeQueue {
    clock: Arc<dyn Clock>,
    changes: Mutex<HashMap<GroupPartition, Vec<Observation>>>,
}

/// A position at one time.
struct Observation {
    position: GroupPosition,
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
    /// A loaded [`Suspect`] of this age.
    Reminder { age_ms: i64, missed: Option<Box<Range<Offset>>> },
}

#[derive(Default)]
struct CheckInput {
    /// Those of one group and partition are in order.
    observations: Vec<Observation>,
    /// The expired positions in partitions that a member owns again.
    returned: Vec<GroupPosition>,
    /// Whether this slice completes a pass over all groups.
    ends_pass: bool,
    has_slice: bool,
}

impl UnreadCheck {
    /// Starts the thread of the check.
    pub fn start(node: &NodeContext) -> io::Result<UnreadCheck> {
        let (wake, woken) = bounded(1);
        let clock = Arc::clone(&node.clock);
        let queue = Arc::new(ChangeQueue { clock, changes: Mutex::default() });
        let mut checker = Checker::new(node, Arc::clone(&queue));
        let runtime = Builder::new_current_thread().enable_time().build()?;
        let next_input = Arc::<Mutex<CheckInput>>::default();
        let replicas = Arc::clone(&node.replicas);
        let suspects = Arc::new(SuspectFinder::new(Arc::clone(&replicas), Arc::clone(&node.image)));
        let sender =
            CheckSender { wake, next_input: Arc::clone(&next_input), queue, replicas, suspects };
        thread::Builder::new().name("group-unread".to_owned()).spawn(move || {
            for () in woken {
                let input = mem::take(&mut *lock(&next_input));
                runtime.block_on(checker.check(input));
            }
        })?;
        Ok(UnreadCheck { sender, image: Arc::clone(&node.image), next_group: 0 })
    }

    pub fn sender(&self) -> CheckSender {
        self.sender.clone()
    }

    /// Starts the check of a slice, unless one is waiting already.
    pub fn trigger(&mut self, groups: &[GroupSummary<'_>], shard_count: usize) {
        let CheckSender { wake, next_input, queue, .. } = &self.sender;
        if lock(next_input).has_slice {
            return;
        }
        let (time, now_ms) = (queue.clock.elapsed(), queue.clock.wall_ms());
        let mut slice = Vec::with_capacity(groups.len().min(SLICE_POSITIONS));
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
        let periodic =
            |position| Observation { position, time, source: Source::Slice, reminder: None };
        let mut input = lock(next_input);
        input.observations.extend(mem::take(&mut *lock(&queue.changes)).into_values().flatten());
        input.observations.extend(slice.into_iter().map(periodic));
        input.returned = self.returned_without_offset(groups);
        (input.has_slice, input.ends_pass) = (true, ends_pass);
        let _ = wake.try_send(()); // one signal is enough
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
        let (topics, mut positions) = (self.sender.replicas.topics(), Vec::new());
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

impl CheckSender {
    /// Queues the positions of a notice. Returns a reminder for each that could erase a loss.
    pub fn on_notice(&self, notice: &GroupNotice) -> Vec<Reminder> {
        let (now_ms, mut reminders) = (self.queue.clock.wall_ms(), Vec::new());
        match notice {
            GroupNotice::Positions(positions) => {
                for position in positions {
                    match self.suspects.find(position, now_ms) {
                        Some(suspect) => reminders.push(self.check_now(&suspect, Source::Plan)),
                        None => self.queue.push(position, Source::Plan, None),
                    }
                }
            }
            GroupNotice::Loaded { positions, written_ms } => {
                let age_ms = now_ms.saturating_sub(*written_ms);
                for position in positions {
                    if matches!(position.activity, Activity::Commits(to) if to > position.offset) {
                        self.queue.push(position, Source::Log { age_ms }, None);
                    }
                }
            }
            GroupNotice::Recalled(value) => reminders.extend(Suspect::decode(value).map(|it| {
                let age_ms = now_ms.saturating_sub(it.time_ms);
                let missed = it.missed.clone().map(Box::new);
                self.check_now(&it, Source::Reminder { age_ms, missed })
            })),
            GroupNotice::Rebalance(_) | GroupNotice::Rewinds(_) => {}
        }
        reminders
    }

    /// Starts a check of a suspect, and of the queued changes before it.
    fn check_now(&self, suspect: &Suspect, source: Source) -> Reminder {
        let ((sender, done), position) = (oneshot::channel(), &suspect.position);
        self.queue.push(position, source, Some(sender));
        let mut input = lock(&self.next_input);
        if input.observations.len() < URGENT_MAX {
            let key = (Arc::clone(&position.group_id), position.id);
            input.observations.extend(lock(&self.queue.changes).remove(&key).unwrap_or_default());
            let _ = self.wake.try_send(()); // one signal is enough
        }
        Reminder { value: suspect.encode(), done }
    }
}

impl ChangeQueue {
    fn push(
        &self,
        position: &GroupPosition,
        source: Source,
        reminder: Option<oneshot::Sender<()>>,
    ) {
        let time = self.clock.elapsed();
        self.insert(Observation { position: position.clone(), time, source, reminder });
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
