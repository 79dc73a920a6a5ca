//! Describes and remembers the latest metadata changes: elections, ISR changes, nodes and topics.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
};

use tidelog_metadata::{
    MetadataDelta, MetadataImage, TopicDelta,
    record::{ConfigResource, PartitionRegistration},
};
use tidelog_protocol::extensions::activity::Event;
use tidelog_types::{BrokerId, TopicId, TopicIdPartition};

use super::now_ms;

/// The number of events that each of the two queues keeps.
const EVENTS_MAX: usize = 250;
/// The maximum number of partitions that an event names.
const PARTITIONS_NAMED_MAX: usize = 6;

/// The latest events. Those of nodes have their own queue, so that the elections after a failure
/// don't displace their cause.
#[derive(Debug, Default)]
pub(crate) struct EventLog {
    of_nodes: VecDeque<Event>,
    of_topics: VecDeque<Event>,
    controller_term: u64,
}

/// One aspect in which a partition has changed.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum PartitionChange {
    Added,
    Leader(Option<BrokerId>),
    LeftIsr(BrokerId),
    JoinedIsr(BrokerId),
    Replicas,
}

impl EventLog {
    /// Returns all events, newest first.
    pub fn newest_first(&self) -> Vec<Event> {
        let mut events = Vec::from_iter(self.of_nodes.iter().chain(&self.of_topics).cloned());
        events.sort_by_key(|event| Reverse(event.time_ms));
        events
    }

    /// Records the winner of a Raft election, once for each term.
    pub fn record_controller(&mut self, node: BrokerId, term: u64) {
        if std::mem::replace(&mut self.controller_term, term) != term {
            self.push(now_ms(), None, format!("node {node} is the controller in term {term}"));
        }
    }

    /// Records what `delta` has changed between two images.
    pub fn record_delta(&mut self, images: [&MetadataImage; 2], delta: &MetadataDelta) {
        let time_ms = now_ms();
        for id in &delta.brokers {
            let change = match images.map(|it| it.cluster().broker(*id).map(|it| it.fenced)) {
                [Some(false), Some(true)] => "was fenced: it has stopped or can't be reached",
                [None | Some(true), Some(false)] => "is up",
                [Some(_), None] => "was removed from the cluster",
                _ => continue,
            };
            self.push(time_ms, None, format!("node {id} {change}"));
        }
        for (id, change) in delta.topics.iter().take(EVENTS_MAX) {
            let Some(topic) = images.iter().find_map(|it| it.topics().get_by_id(*id)) else {
                continue;
            };
            let text = match change {
                TopicDelta::Created => "the topic was created".to_owned(),
                TopicDelta::Removed(_) => "the topic was deleted".to_owned(),
                TopicDelta::Changed(partitions) => describe_partitions(images, *id, partitions),
            };
            if !text.is_empty() {
                self.push(time_ms, Some(topic.name()), text);
            }
        }
        for resource in delta.configs.iter().take(EVENTS_MAX) {
            if let ConfigResource::Topic(name) = resource
                && images.iter().all(|image| image.topics().get(name).is_some())
            {
                self.push(time_ms, Some(name), "the topic's settings changed".to_owned());
            }
        }
    }

    fn push(&mut self, time_ms: i64, topic: Option<&str>, text: String) {
        let queue = if topic.is_some() { &mut self.of_topics } else { &mut self.of_nodes };
        queue.truncate(EVENTS_MAX - 1);
        queue.push_front(Event { time_ms, topic: topic.map(str::to_owned), text });
    }
}

fn describe_partitions(
    images: [&MetadataImage; 2],
    topic_id: TopicId,
    partitions: &BTreeSet<i32>,
) -> String {
    let mut changes: BTreeMap<PartitionChange, Vec<i32>> = BTreeMap::new();
    for &partition in partitions {
        let mut add = |change| changes.entry(change).or_default().push(partition);
        match images.map(|it| it.topics().partition(TopicIdPartition { topic_id, partition })) {
            [Some(old), Some(new)] => differences(old, new).for_each(add),
            _ => add(PartitionChange::Added),
        }
    }
    Vec::from_iter(changes.iter().map(|(change, of)| change.describe(of))).join("; ")
}

fn differences(
    old: &PartitionRegistration,
    new: &PartitionRegistration,
) -> impl Iterator<Item = PartitionChange> {
    let left = old.isr.iter().copied().filter(|id| !new.isr.contains(id));
    let joined = new.isr.iter().copied().filter(|id| !old.isr.contains(id));
    (left.map(PartitionChange::LeftIsr))
        .chain(joined.map(PartitionChange::JoinedIsr))
        .chain((old.leader != new.leader).then_some(PartitionChange::Leader(new.leader)))
        .chain((old.replicas != new.replicas).then_some(PartitionChange::Replicas))
}

impl PartitionChange {
    fn describe(&self, partitions: &[i32]) -> String {
        let which = match partitions {
            [only] => format!("partition {only}"),
            many if many.len() > PARTITIONS_NAMED_MAX => format!("{} partitions", many.len()),
            few => {
                format!("partitions {}", Vec::from_iter(few.iter().map(i32::to_string)).join(", "))
            }
        };
        match self {
            PartitionChange::Added => format!("added {which}"),
            PartitionChange::Leader(Some(id)) => format!("node {id} now leads {which}"),
            PartitionChange::Leader(None) => format!("no node leads {which}"),
            PartitionChange::LeftIsr(id) => format!("node {id} left the ISR of {which}"),
            PartitionChange::JoinedIsr(id) => format!("node {id} joined the ISR of {which}"),
            PartitionChange::Replicas => format!("the replicas of {which} changed"),
        }
    }
}
