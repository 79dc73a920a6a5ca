//! Finds leaderless and under-replicated partitions.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    ListPartitionReassignmentsRequest,
    metadata_response::{MetadataResponsePartition, MetadataResponseTopic},
};
use serde_json::{Value, json};
use tidelog_client::Cluster;

use crate::output::{abbreviated_list, count};

/// The maximum number of topics listed for each kind of problem.
const TOPICS_MAX: usize = 10;

/// How many replicas reassignments are adding, by topic and partition.
pub(super) type AddingReplicas = BTreeMap<(String, i32), usize>;

/// Some partitions of one topic.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicPartitions {
    /// Whether the topic is internal. This field is first, so that internal topics sort last.
    is_internal: bool,
    topic: String,
    partitions: Vec<i32>,
}

impl TopicPartitions {
    pub fn to_json(&self) -> Value {
        json!({ "topic": self.topic, "partitions": self.partitions })
    }

    /// Returns the partition names in Kafka's notation, such as `orders-0`.
    fn names(&self) -> Vec<String> {
        self.partitions.iter().map(|partition| format!("{}-{partition}", self.topic)).collect()
    }
}

/// Returns the partitions that have no leader.
pub(super) fn without_leader(topics: &[MetadataResponseTopic]) -> Vec<TopicPartitions> {
    find(topics, |_, partition| partition.leader_id.0 < 0)
}

/// Lists the reassignments, if any partition looks under-replicated. Without a
/// response, replicas that are being added count as missing.
pub(super) async fn adding_replicas(cluster: &mut Cluster) -> AddingReplicas {
    let mut adding = AddingReplicas::new();
    let is_needed = !under_replicated(&cluster.metadata.topics, &adding).is_empty();
    let version = cluster.version::<ListPartitionReassignmentsRequest>(0..=0);
    let Some(version) = version.filter(|_| is_needed) else { return adding };
    let request = ListPartitionReassignmentsRequest::default()
        .with_timeout_ms(cluster.config.timeout_ms())
        .with_topics(None);
    let Ok(response) = cluster.send(&request, version).await else { return adding };
    for topic in response.topics {
        for partition in topic.partitions {
            let key = (topic.name.to_string(), partition.partition_index);
            adding.insert(key, partition.adding_replicas.len());
        }
    }
    adding
}

/// The topics that have a partition with one replica. Always empty for a single broker, which can
/// hold no second copy.
pub(super) fn single_copy(topics: &[MetadataResponseTopic], brokers: usize) -> Vec<String> {
    let found = find(topics, |_, partition| partition.replica_nodes.len() == 1);
    found.into_iter().filter(|_| brokers > 1).map(|of| of.topic).collect()
}

/// Returns one message for each kind of partition problem.
pub(super) fn problems(
    topics: &[MetadataResponseTopic],
    leaderless: &[TopicPartitions],
    adding: &AddingReplicas,
) -> Vec<String> {
    let few_copies = under_replicated(topics, adding);
    [("without a leader", leaderless), ("with fewer copies than they should have", &few_copies)]
        .into_iter()
        .filter(|(_, found)| !found.is_empty())
        .map(|(what, found)| {
            let partitions: usize = found.iter().map(|of| of.partitions.len()).sum();
            format!("{} {what}: {}", count(partitions as u64, "partition"), format_topics(found))
        })
        .collect()
}

/// Replicas that a reassignment is adding don't count as missing (KIP-352).
fn under_replicated(
    topics: &[MetadataResponseTopic],
    adding: &AddingReplicas,
) -> Vec<TopicPartitions> {
    find(topics, |topic, partition| {
        let missing = partition.replica_nodes.len().saturating_sub(partition.isr_nodes.len());
        let added = adding.get(&(topic.to_owned(), partition.partition_index));
        partition.leader_id.0 >= 0 && missing > added.copied().unwrap_or(0)
    })
}

/// Returns the matching partitions grouped by topic, so that a topic with many partitions doesn't
/// hide the others.
fn find(
    topics: &[MetadataResponseTopic],
    is_wrong: impl Fn(&str, &MetadataResponsePartition) -> bool,
) -> Vec<TopicPartitions> {
    let wrong = |topic: &MetadataResponseTopic| {
        let topic_name = topic.name.as_ref().map_or(String::new(), |name| name.to_string());
        let partitions = topic.partitions.iter().filter(|it| is_wrong(&topic_name, it));
        let mut partitions: Vec<i32> = partitions.map(|p| p.partition_index).collect();
        partitions.sort_unstable();
        let found =
            TopicPartitions { is_internal: topic.is_internal, topic: topic_name, partitions };
        (!found.partitions.is_empty()).then_some(found)
    };
    let mut found: Vec<TopicPartitions> = topics.iter().filter_map(wrong).collect();
    found.sort_unstable();
    found
}

fn format_topics(found: &[TopicPartitions]) -> String {
    let shown = found.iter().take(TOPICS_MAX);
    let shown = shown.map(|of| abbreviated_list(&of.names()));
    let mut shown: Vec<String> = shown.collect();
    if let more @ 1.. = found.len().saturating_sub(TOPICS_MAX) {
        shown.push(format!("and {}", count(more as u64, "more topic")));
    }
    shown.join("; ")
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::BrokerId;
    use tidelog_client::request_builders::topic_name;

    use super::*;

    fn topic(name: &str, leaders: &[i32]) -> MetadataResponseTopic {
        let partition = |(index, leader): (i32, &i32)| {
            MetadataResponsePartition::default()
                .with_partition_index(index)
                .with_leader_id(BrokerId(*leader))
                .with_replica_nodes(vec![BrokerId(1), BrokerId(2)])
                .with_isr_nodes(vec![BrokerId(1); if *leader == 2 { 1 } else { 2 }])
        };
        MetadataResponseTopic::default()
            .with_name(Some(topic_name(name)))
            .with_is_internal(name.starts_with("__"))
            .with_partitions((0..).zip(leaders).map(partition).collect())
    }

    #[test]
    fn every_topic_is_listed_even_if_another_has_many_partitions() {
        let topics = [topic("__i", &[-1; 12]), topic("b", &[1, -1, 2]), topic("a", &[-1])];
        let leaderless = without_leader(&topics);
        assert_eq!(
            problems(&topics, &leaderless, &AddingReplicas::new()),
            [
                "14 partitions without a leader: a-0; b-1; __i-0, __i-1, __i-2, __i-3, __i-4, \
                 __i-5, __i-6, __i-7, __i-8, __i-9, ...",
                "1 partition with fewer copies than they should have: b-2",
            ]
        );
        assert_eq!(leaderless[1].to_json(), json!({ "topic": "b", "partitions": [1] }));
        assert_eq!(problems(&topics[2..], &[], &AddingReplicas::new()), Vec::<String>::new());
    }

    #[test]
    fn a_topic_with_a_single_copy_is_noted_only_in_a_cluster_and_is_no_problem() {
        let mut single = topic("single", &[1, 1]);
        single.partitions[1].replica_nodes.truncate(1);
        let topics = [topic("pair", &[1]), single];
        assert_eq!(single_copy(&topics, 3), ["single"]);
        assert_eq!(single_copy(&topics, 1), [""; 0]);
        assert_eq!(problems(&topics, &[], &AddingReplicas::new()), [""; 0]);
    }

    #[test]
    fn many_topics_are_counted() {
        let topics: Vec<_> = (10..22).map(|n| topic(&format!("t{n}"), &[-1])).collect();
        let found = problems(&topics, &without_leader(&topics), &AddingReplicas::new());
        assert!(
            found[0].starts_with("12 partitions without a leader: t10-0; t11-0; "),
            "{found:?}"
        );
        assert!(found[0].ends_with("; t19-0; and 2 more topics"), "{found:?}");
    }
}
