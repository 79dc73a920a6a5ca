//! Numbers the partitions of a run's topics consecutively, so that one integer identifies each.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use kafka_protocol::messages::{FetchRequest, ListOffsetsRequest, TopicName};

use crate::request_builders::{self, OffsetSpec, topic_name};

/// Topics with the same partition count. With a single topic, a partition's number is its index.
#[derive(Debug)]
pub(crate) struct TopicSet {
    names: Vec<TopicName>,
    /// The number of each topic's first partition.
    first_numbers: BTreeMap<Vec<u8>, i32>,
    pub partitions_per_topic: i32,
}

impl TopicSet {
    pub fn new(names: &[String], partitions_per_topic: i32) -> TopicSet {
        let first_number =
            |(name, rank): (&String, i32)| (name.clone().into(), rank * partitions_per_topic);
        TopicSet {
            names: names.iter().map(|name| topic_name(name)).collect(),
            first_numbers: names.iter().zip(0..).map(first_number).collect(),
            partitions_per_topic,
        }
    }

    /// Returns the first topic's name, for the loads that have only one.
    pub fn first(&self) -> &str {
        &self.names[0]
    }

    /// Returns the number of partitions in all topics.
    pub fn partition_count(&self) -> usize {
        self.names.len() * self.partitions_per_topic as usize
    }

    /// Returns a numbered partition's topic and its index there.
    pub fn locate(&self, number: i32) -> (&TopicName, i32) {
        let per_topic = self.partitions_per_topic;
        (&self.names[(number / per_topic) as usize], number % per_topic)
    }

    /// Returns whether two numbered partitions belong to the same topic.
    pub fn share_topic(&self, one: i32, other: i32) -> bool {
        one / self.partitions_per_topic == other / self.partitions_per_topic
    }

    /// Returns the number of a partition that a response names.
    pub fn number(&self, topic: &[u8], index: i32) -> Result<i32> {
        let exists = (0..self.partitions_per_topic).contains(&index);
        let first = self.first_numbers.get(topic).filter(|_| exists).with_context(|| {
            let topic = String::from_utf8_lossy(topic);
            format!("received a response for partition {index} of {topic}, which was not requested")
        })?;
        Ok(first + index)
    }

    /// Names a numbered partition in a message.
    pub fn describe(&self, number: i32) -> String {
        match self.locate(number) {
            (_, index) if self.names.len() == 1 => format!("partition {index}"),
            (topic, index) => format!("partition {index} of {}", topic.as_str()),
        }
    }

    /// Builds a Fetch request from `(number, fetch offset)` pairs in ascending order.
    pub fn fetch(&self, positions: &[(i32, i64)], bytes_max: i32) -> FetchRequest {
        let of_topic = |positions: &[(i32, i64)]| {
            let topic = self.locate(positions[0].0).0.clone();
            let indexed = positions.iter().map(|(number, at)| (self.locate(*number).1, *at));
            request_builders::fetch(topic, indexed, bytes_max).topics
        };
        let topics = positions.chunk_by(|one, next| self.share_topic(one.0, next.0));
        request_builders::fetch(TopicName::default(), [], bytes_max)
            .with_topics(topics.flat_map(of_topic).collect())
    }

    /// Builds a ListOffsets request for numbered partitions in ascending order.
    pub fn list_offsets(&self, numbers: &[i32], spec: OffsetSpec) -> ListOffsetsRequest {
        let of_topic = |numbers: &[i32]| {
            let indexes = numbers.iter().map(|number| self.locate(*number).1);
            request_builders::list_offsets(self.locate(numbers[0]).0.clone(), indexes, spec).topics
        };
        let topics = numbers.chunk_by(|one, next| self.share_topic(*one, *next));
        request_builders::list_offsets(TopicName::default(), [], spec)
            .with_topics(topics.flat_map(of_topic).collect())
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Topics `a` and `b`, with three partitions each.
    pub(crate) fn two_topics() -> TopicSet {
        TopicSet::new(&["a".to_owned(), "b".to_owned()], 3)
    }

    #[test]
    fn a_number_identifies_a_partition_of_one_topic() {
        let topics = two_topics();
        for number in 0..6 {
            let (topic, index) = topics.locate(number);
            assert_eq!(topics.number(topic.as_bytes(), index).expect("it exists"), number);
        }
        assert_eq!(topics.describe(4), "partition 1 of b");
        for (topic, index) in [("a", 3), ("b", -1), ("c", 0)] {
            assert!(topics.number(topic.as_bytes(), index).is_err(), "{topic} {index}");
        }
    }
}
