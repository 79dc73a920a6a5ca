//! Derives a topology's tasks and internal topics from the partition counts of its source topics.
//!
//! The counts equal Kafka's, so that an application can move here with its internal topics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tidelog_types::streams_messages::{
    CopartitionGroup, InternalTopic, StreamsStatus, StreamsStatusCode, Subtopology, TaskId,
    Topology,
};

use super::request_validation::check_size;
use crate::cluster_metadata::ClusterMetadata;
use crate::group::modern::hash;

/// The maximum number of active tasks in a group. It bounds the assignor's time.
const TASKS_MAX: usize = 20_000;
/// The number of topics that a status names.
const NAMED_TOPICS_MAX: usize = 3;

/// What follows from a topology and the cluster's topics.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ResolvedTopics {
    /// The result of [`topics_hash`].
    pub(super) hash: u64,
    /// The number of tasks of each subtopology. Empty if the topics don't fit the topology.
    pub(super) task_counts: BTreeMap<Arc<str>, i32>,
    /// The internal topics to create.
    pub(super) missing: Vec<InternalTopic>,
    /// Why no task can be assigned.
    pub(super) not_ready: Option<StreamsStatus>,
}

/// The partition counts of a topology's topics, while they are derived. Errors are sentences.
struct PartitionCounts<'a> {
    subtopologies: Vec<&'a Subtopology>,
    existing: BTreeMap<&'a str, i32>,
    /// The repartition topics whose counts the application has set.
    stated: BTreeMap<&'a str, i32>,
    /// The counts that the internal topics must have.
    required: BTreeMap<&'a str, i32>,
}

impl ResolvedTopics {
    pub(super) fn new(topology: &Topology, metadata: &dyn ClusterMetadata) -> ResolvedTopics {
        let hash = topics_hash(topology, metadata);
        let failed = |code, detail| ResolvedTopics {
            hash,
            not_ready: Some(StreamsStatus { code, detail }),
            ..ResolvedTopics::default()
        };
        let existing = topology.topics().filter_map(|name| Some((name, metadata.topic(name)?.1)));
        let counts = PartitionCounts::new(topology, existing.collect());
        let absent = source_topics(topology).filter(|name| !counts.existing.contains_key(name));
        if let Some(names) = summary(BTreeSet::from_iter(absent).into_iter()) {
            let detail = format!("Source topics {names} are missing.");
            return failed(StreamsStatusCode::MissingSourceTopics, detail);
        }
        let conflict = |detail| failed(StreamsStatusCode::IncorrectlyPartitionedTopics, detail);
        counts.resolve(hash).unwrap_or_else(conflict)
    }

    pub(super) fn has_task(&self, task: &TaskId) -> bool {
        let count = self.task_counts.get(&task.subtopology);
        count.is_some_and(|count| (0..*count).contains(&task.partition))
    }
}

/// Hashes the ids and partition counts of a topology's topics.
pub(super) fn topics_hash(topology: &Topology, metadata: &dyn ClusterMetadata) -> u64 {
    topology.topics().fold(0, |all: u64, name| match metadata.topic(name) {
        Some((id, count)) => hash([&all.to_be_bytes()[..], &id.0, &count.to_be_bytes()]),
        None => hash([&all.to_be_bytes()[..]]),
    })
}

/// Rejects a topology that fails even with the smallest source topics.
pub(super) fn check_resolvable(topology: &Topology) -> Result<(), String> {
    let smallest = source_topics(topology).map(|name| (name, 1));
    let mut counts = PartitionCounts::new(topology, smallest.collect());
    counts.derive_repartition_topics()?;
    counts.count_tasks().map(drop)
}

pub(super) fn internal_topics(it: &Subtopology) -> impl Iterator<Item = &InternalTopic> {
    it.repartition_sources.iter().chain(&it.changelog_topics)
}

impl<'a> PartitionCounts<'a> {
    fn new(topology: &'a Topology, existing: BTreeMap<&'a str, i32>) -> PartitionCounts<'a> {
        let subtopologies = in_kafkas_order(topology);
        let topics = subtopologies.iter().copied().flat_map(|it| &it.repartition_sources);
        let stated = topics.filter(|topic| topic.partitions > 0);
        let stated = BTreeMap::from_iter(stated.map(|it| (it.name.as_str(), it.partitions)));
        PartitionCounts { subtopologies, existing, required: stated.clone(), stated }
    }

    fn resolve(mut self, hash: u64) -> Result<ResolvedTopics, String> {
        self.derive_repartition_topics()?;
        let stated = self.common_count(self.stated.keys().copied());
        for it in self.subtopologies.clone() {
            it.copartition_groups
                .iter()
                .try_for_each(|group| self.copartition(it, group, &stated))?;
        }
        let task_counts = self.count_tasks()?;
        for &it in &self.subtopologies {
            let changelogs = it.changelog_topics.iter().map(|topic| topic.name.as_str());
            self.required.extend(changelogs.map(|name| (name, task_counts[&it.id])));
        }
        let missing = self.missing_topics()?;
        let not_ready = summary(missing.iter().map(|it| it.name.as_str())).map(|names| {
            let detail = format!("Internal topics are missing: {names}");
            StreamsStatus { code: StreamsStatusCode::MissingInternalTopics, detail }
        });
        Ok(ResolvedTopics { hash, task_counts, missing, not_ready })
    }

    /// Gives each repartition topic the largest known count among its first writer's inputs. It
    /// goes round the subtopologies, and visits each once, as soon as one of its inputs is known.
    fn derive_repartition_topics(&mut self) -> Result<(), String> {
        let mut readers: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
        let mut ready = BTreeSet::new();
        let mut visited = BTreeSet::new();
        let mut next = 0;
        for (index, &it) in self.subtopologies.iter().enumerate() {
            ready.extend(self.largest_known_input(it).map(|_| index));
            for topic in &it.repartition_sources {
                readers.entry(&topic.name).or_default().push(index);
            }
        }
        while let Some(&index) = ready.range(next..).next().or(ready.first()) {
            ready.remove(&index);
            assert!(visited.insert(index), "subtopology {index} was visited twice");
            next = index + 1;
            let writer = self.subtopologies[index];
            let count = self.largest_known_input(writer).expect("a ready writer has a known input");
            for sink in &writer.repartition_sinks {
                self.required.entry(sink).or_insert(count);
                let unblocked = readers.remove(sink.as_str()).into_iter().flatten();
                ready.extend(unblocked.filter(|reader| !visited.contains(reader)));
            }
        }
        match readers.into_keys().find(|name| !self.required.contains_key(name)) {
            Some(name) => Err(format!(
                "The partition count of repartition topic {name} can't be derived, because no \
                 source topic leads to it. Set its number of partitions."
            )),
            None => Ok(()),
        }
    }

    fn largest_known_input(&self, it: &Subtopology) -> Option<i32> {
        let external = it.source_topics.iter().map(|name| self.existing.get(name.as_str()));
        let internal = it.repartition_sources.iter().map(|it| self.required.get(it.name.as_str()));
        external.chain(internal).flatten().copied().max()
    }

    /// Gives the repartition topics of a join one count. Without external topics, Kafka takes the
    /// count that is `stated` anywhere in the topology, even outside the join.
    fn copartition(
        &mut self,
        it: &'a Subtopology,
        group: &CopartitionGroup,
        stated: &Result<Option<i32>, String>,
    ) -> Result<(), String> {
        let external = pick(&it.source_topics, &group.source_topics).map(String::as_str);
        let internal = pick(&it.repartition_sources, &group.repartition_sources);
        let internal = Vec::from_iter(internal.map(|topic| topic.name.as_str()));
        let fixed = internal.iter().copied().filter(|name| self.stated.contains_key(name));
        let common = match group.source_topics.is_empty() && !internal.is_empty() {
            true => stated.clone()?,
            false => self.common_count(external.chain(fixed))?,
        };
        if let Some(count) = common.or(internal.iter().map(|name| self.count(name)).max()) {
            let flexible = internal.into_iter().filter(|name| !self.stated.contains_key(name));
            self.required.extend(flexible.map(|name| (name, count)));
        }
        Ok(())
    }

    /// Returns the count of topics that must agree, or `None` without topics.
    fn common_count(&self, names: impl Iterator<Item = &'a str>) -> Result<Option<i32>, String> {
        let mut counts = names.map(|name| (name, self.count(name)));
        let Some((first, count)) = counts.next() else { return Ok(None) };
        match counts.find(|(_, other)| *other != count) {
            Some((second, other)) => Err(format!(
                "A join needs equal partition counts, but topic {first} has {count} and topic \
                 {second} has {other}. Give them the same count, or repartition one."
            )),
            None => Ok(Some(count)),
        }
    }

    fn count_tasks(&self) -> Result<BTreeMap<Arc<str>, i32>, String> {
        let largest = |it: &Subtopology| it.inputs().map(|name| self.count(name)).max();
        let counts = self.subtopologies.iter().map(|it| (it.id.clone(), largest(it).unwrap_or(0)));
        let counts = BTreeMap::from_iter(counts);
        let total = counts.values().map(|count| count.unsigned_abs() as usize).sum();
        check_size("tasks", total, TASKS_MAX).map(|()| counts)
    }

    /// Returns the internal topics that don't exist, and checks the others.
    fn missing_topics(&self) -> Result<Vec<InternalTopic>, String> {
        let mut missing = BTreeMap::new();
        for topic in self.subtopologies.iter().copied().flat_map(internal_topics) {
            let name = topic.name.as_str();
            let partitions = self.required[name];
            match self.existing.get(name) {
                None => drop(missing.insert(name, InternalTopic { partitions, ..topic.clone() })),
                Some(found) if *found == partitions => {}
                Some(found) => {
                    return Err(format!(
                        "Internal topic {name} has {found} partitions, but the topology needs \
                         {partitions}. Reset the application with kafka-streams-application-reset."
                    ));
                }
            }
        }
        Ok(missing.into_values().collect())
    }

    /// Returns the count that an input has, or will have once it is created.
    fn count(&self, name: &str) -> i32 {
        *self.existing.get(name).or(self.required.get(name)).expect("all inputs must be resolved")
    }
}

/// Orders the subtopologies as a Java `HashMap` orders their ids. The order decides the count of a
/// repartition topic with several writers, or whose writer merges topics of different sizes.
fn in_kafkas_order(topology: &Topology) -> Vec<&Subtopology> {
    let mut ordered = Vec::from_iter(&topology.subtopologies);
    let buckets = (ordered.len() * 4).div_ceil(3).next_power_of_two().max(16);
    ordered.sort_by_cached_key(|it| {
        let units = it.id.encode_utf16().map(u32::from);
        let code = units.fold(0_u32, |code, unit| code.wrapping_mul(31).wrapping_add(unit));
        (code ^ (code >> 16)) as usize % buckets
    });
    ordered
}

fn source_topics(topology: &Topology) -> impl Iterator<Item = &str> {
    topology.subtopologies.iter().flat_map(|it| &it.source_topics).map(String::as_str)
}

fn pick<'a, T>(items: &'a [T], indexes: &[i16]) -> impl Iterator<Item = &'a T> {
    indexes.iter().filter_map(move |index| items.get(usize::try_from(*index).ok()?))
}

/// Lists the first few names, or returns `None` if there are none.
fn summary<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> Option<String> {
    let count = names.len();
    let first = Vec::from_iter(names.take(NAMED_TOPICS_MAX)).join(", ");
    match count {
        0 => None,
        1..=NAMED_TOPICS_MAX => Some(first),
        _ => Some(format!("{first} and {} more", count - NAMED_TOPICS_MAX)),
    }
}
