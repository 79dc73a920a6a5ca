//! The part of the metadata image that holds topics and their partitions, indexed by name and by
//! id.

use std::{ops::Bound, sync::Arc};

use imbl::{OrdMap, Vector};
use tidelog_types::{BrokerId, TopicId, TopicIdPartition};

use crate::record::{MetadataRecord, PartitionChange, PartitionRegistration};

/// The number of deleted topics that the image retains. A broker that was offline for more
/// deletions than this keeps its data of the older ones.
const DELETED_MAX: usize = 10_000;

/// All topics.
///
/// Invariant: `names`, `collision_names` and the counts are derived from `topics`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TopicsImage {
    topics: OrdMap<TopicId, Arc<TopicImage>>,
    names: OrdMap<Arc<str>, TopicId>,
    /// The topic names that contain `.` or `_`, keyed by their form in metric names, where `.`
    /// becomes `_`.
    collision_names: OrdMap<String, Arc<str>>,
    partition_count: u64,
    /// The number of partitions with a reassignment in progress.
    reassigning_count: u64,
    /// The number of replicas on each broker that has any.
    replica_counts: OrdMap<BrokerId, u64>,
    /// The id and name of the most recently deleted topics, oldest first.
    deleted: Vector<(TopicId, Arc<str>)>,
}

/// The name, id and partitions of one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicImage {
    name: Arc<str>,
    topic_id: TopicId,
    partitions: Vector<Arc<PartitionRegistration>>,
}

impl TopicImage {
    /// Returns the topic's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the topic's name as a shared string, which the caller can keep without copying.
    #[must_use]
    pub fn shared_name(&self) -> Arc<str> {
        Arc::clone(&self.name)
    }

    /// Returns the topic's id.
    #[must_use]
    pub fn topic_id(&self) -> TopicId {
        self.topic_id
    }

    /// Returns a partition's state, or `None` if the topic has no such partition.
    #[must_use]
    pub fn partition(&self, partition: i32) -> Option<&Arc<PartitionRegistration>> {
        self.partitions.get(usize::try_from(partition).ok()?)
    }

    /// Returns all partitions with their indexes, in order from 0.
    pub fn partitions(&self) -> impl ExactSizeIterator<Item = (i32, &Arc<PartitionRegistration>)> {
        self.partitions.iter().enumerate().map(|(number, state)| (number as i32, state))
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn partition_count(&self) -> i32 {
        self.partitions.len() as i32
    }
}

impl TopicsImage {
    /// A topic by name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Arc<TopicImage>> {
        let topic = self.topics.get(self.names.get(name)?);
        assert!(topic.is_some(), "topic {name} is in the name index but has no metadata");
        topic
    }

    /// A topic by id.
    #[must_use]
    pub fn get_by_id(&self, topic_id: TopicId) -> Option<&Arc<TopicImage>> {
        self.topics.get(&topic_id)
    }

    /// Returns a partition's state by topic id and index.
    #[must_use]
    pub fn partition(&self, id: TopicIdPartition) -> Option<&Arc<PartitionRegistration>> {
        self.get_by_id(id.topic_id)?.partition(id.partition)
    }

    /// Returns all topics, ordered by name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<TopicImage>> {
        self.names.values().map(|topic_id| {
            self.topics.get(topic_id).expect("a topic in the name index must have metadata")
        })
    }

    /// Returns the topics whose names are at or after `name`, ordered by name.
    pub fn iter_from(&self, name: &str) -> impl Iterator<Item = &Arc<TopicImage>> {
        let from_there = (Bound::Included(name), Bound::Unbounded);
        let named = self.names.range::<(Bound<&str>, Bound<&str>), str>(from_there);
        named.map(|(_, id)| {
            self.topics.get(id).expect("a topic in the name index must have metadata")
        })
    }

    /// Returns the partitions with an empty ISR and ELR, where no replica is known to have all
    /// acknowledged records. They stay leaderless until an unclean election.
    pub fn lost_partitions(&self) -> impl Iterator<Item = (&Arc<TopicImage>, i32)> {
        self.iter().flat_map(|topic| {
            let lost = topic.partitions().filter(|(_, p)| p.isr.is_empty() && p.elr.is_empty());
            lost.map(move |(number, _)| (topic, number))
        })
    }

    /// Returns the number of topics.
    #[must_use]
    pub fn len(&self) -> usize {
        self.topics.len()
    }

    /// Whether there is no topic.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.topics.is_empty()
    }

    /// Returns the total number of partitions in all topics.
    #[must_use]
    pub fn partition_count(&self) -> u64 {
        self.partition_count
    }

    /// Returns whether any partition has a reassignment in progress.
    #[must_use]
    pub fn has_reassignments(&self) -> bool {
        self.reassigning_count > 0
    }

    /// Returns the number of replicas on each broker that has any, ordered by broker id.
    pub fn replica_counts(&self) -> impl Iterator<Item = (BrokerId, u64)> {
        self.replica_counts.iter().map(|(id, count)| (*id, *count))
    }

    /// Returns the existing topic whose name collides with `name` in metric names, where `.` and
    /// `_` are equivalent.
    #[must_use]
    pub fn colliding_name(&self, name: &str) -> Option<&str> {
        self.collision_names.get(&collision_key(name)?).map(AsRef::as_ref)
    }

    /// Returns the most recently deleted topics. A broker that stopped during a deletion may still
    /// have their logs and offsets. Some of the names may have been reused.
    pub fn deleted(&self) -> impl Iterator<Item = (TopicId, &str)> {
        self.deleted.iter().map(|(topic_id, name)| (*topic_id, &**name))
    }

    pub(super) fn replay_topic(&mut self, name: &str, topic_id: TopicId) {
        let name: Arc<str> = Arc::from(name);
        let other = self.names.insert(Arc::clone(&name), topic_id);
        assert!(other.is_none(), "two topics are called {name}");
        if let Some(key) = collision_key(&name) {
            self.collision_names.insert(key, Arc::clone(&name));
        }
        let topic = Arc::new(TopicImage { name, topic_id, partitions: Vector::new() });
        let other = self.topics.insert(topic_id, topic);
        assert!(other.is_none(), "two topics have the id {topic_id}");
    }

    pub(super) fn replay_partition(
        &mut self,
        topic_id: TopicId,
        partition: i32,
        registration: &PartitionRegistration,
    ) {
        let topic = self.topic_mut(topic_id);
        assert_eq!(
            partition,
            topic.partition_count(),
            "a topic's partition records are out of order"
        );
        assert_partition_invariants(registration);
        topic.partitions.push_back(Arc::new(registration.clone()));
        self.count(registration);
    }

    pub(super) fn replay_change(&mut self, change: &PartitionChange) {
        let number =
            usize::try_from(change.partition).expect("a partition number must not be negative");
        let topic = self.topic_mut(change.topic_id);
        let partition =
            topic.partitions.get_mut(number).expect("a partition in a change record must exist");
        let lists = [&change.replicas, &change.adding_replicas, &change.removing_replicas];
        if lists.iter().all(|list| list.is_none()) {
            return Arc::make_mut(partition).replay(change);
        }
        let before = Arc::clone(partition);
        Arc::make_mut(partition).replay(change);
        let after = Arc::clone(partition);
        self.uncount(&before);
        self.count(&after);
    }

    pub(super) fn replay_remove(&mut self, topic_id: TopicId) -> Arc<TopicImage> {
        let topic = self.topics.remove(&topic_id).expect("cannot delete an unknown topic");
        self.names.remove(&topic.name);
        if let Some(key) = collision_key(&topic.name) {
            self.collision_names.remove(&key);
        }
        topic.partitions.iter().for_each(|state| self.uncount(state));
        self.deleted.push_back((topic_id, Arc::clone(&topic.name)));
        if self.deleted.len() > DELETED_MAX {
            self.deleted.pop_front();
        }
        topic
    }

    /// Deleted topics are written first, because existing topics may have reused their names.
    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        for (topic_id, name) in self.deleted() {
            records.push(MetadataRecord::Topic { name: name.to_owned(), topic_id });
            records.push(MetadataRecord::RemoveTopic { topic_id });
        }
        for topic in self.topics.values() {
            let topic_id = topic.topic_id;
            records.push(MetadataRecord::Topic { name: topic.name().to_owned(), topic_id });
            for (partition, registration) in topic.partitions() {
                let registration = registration.as_ref().clone();
                records.push(MetadataRecord::Partition { topic_id, partition, registration });
            }
        }
    }

    fn count(&mut self, state: &PartitionRegistration) {
        self.partition_count += 1;
        self.reassigning_count += u64::from(state.is_reassigning());
        state.replicas.iter().for_each(|id| *self.replica_counts.entry(*id).or_insert(0) += 1);
    }

    fn uncount(&mut self, state: &PartitionRegistration) {
        self.partition_count -= 1;
        self.reassigning_count -= u64::from(state.is_reassigning());
        for id in &state.replicas {
            let count = self
                .replica_counts
                .get_mut(id)
                .expect("a broker with replicas must have a replica count");
            *count -= 1;
            if *count == 0 {
                self.replica_counts.remove(id);
            }
        }
    }

    fn topic_mut(&mut self, topic_id: TopicId) -> &mut TopicImage {
        Arc::make_mut(self.topics.get_mut(&topic_id).expect("a partition's topic must exist"))
    }
}

impl PartitionRegistration {
    fn replay(&mut self, change: &PartitionChange) {
        assert!(
            change.partition_epoch > self.partition_epoch,
            "{}-{}: the partition epoch did not increase",
            change.topic_id,
            change.partition
        );
        self.partition_epoch = change.partition_epoch;
        if let Some(leader_epoch) = change.leader_epoch {
            assert!(
                leader_epoch > self.leader_epoch,
                "new leader epoch {leader_epoch} is not above the current epoch, {}",
                self.leader_epoch
            );
            self.leader_epoch = leader_epoch;
        }
        if let Some(leader) = change.leader {
            let rose = change.leader_epoch.is_some();
            assert!(
                rose || leader == self.leader,
                "the leader changed from {:?} to {leader:?} without a new leader epoch",
                self.leader
            );
            self.leader = leader;
        }
        replace(&mut self.replicas, &change.replicas);
        replace(&mut self.isr, &change.isr);
        replace(&mut self.elr, &change.elr);
        replace(&mut self.last_known_elr, &change.last_known_elr);
        replace(&mut self.adding_replicas, &change.adding_replicas);
        replace(&mut self.removing_replicas, &change.removing_replicas);
        replace(&mut self.directories, &change.directories);
        self.leader_recovery_state =
            change.leader_recovery_state.unwrap_or(self.leader_recovery_state);
        assert_partition_invariants(self);
    }
}

fn replace<T: Clone>(field: &mut Vec<T>, change: &Option<Vec<T>>) {
    if let Some(changed) = change {
        field.clone_from(changed);
    }
}

/// Asserts the invariants that every partition state must satisfy.
fn assert_partition_invariants(partition: &PartitionRegistration) {
    let assigned = |ids: &[_]| ids.iter().all(|id| partition.replicas.contains(id));
    assert!(!partition.replicas.is_empty(), "a partition has no replicas: {partition:?}");
    assert!(assigned(&partition.isr), "an ISR member is not a replica: {partition:?}");
    assert!(assigned(&partition.elr), "an ELR member is not a replica: {partition:?}");
    assert!(
        partition.leader.is_none_or(|leader| partition.isr.contains(&leader)),
        "the leader is not in the ISR: {partition:?}"
    );
    assert!(
        partition.elr.iter().all(|id| !partition.isr.contains(id)),
        "the ISR and the ELR overlap: {partition:?}"
    );
    assert!(
        [0, partition.replicas.len()].contains(&partition.directories.len()),
        "the numbers of log directories and replicas differ: {partition:?}"
    );
}

/// Returns a topic name's form in metric names, or `None` if it has no `.` or `_` and so can't
/// collide.
pub(crate) fn collision_key(name: &str) -> Option<String> {
    name.contains(['.', '_']).then(|| name.replace('.', "_"))
}
