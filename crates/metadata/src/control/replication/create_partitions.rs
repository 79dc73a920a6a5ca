//! Validation and planning of CreatePartitions requests, following Kafka's rules (KIP-195).

use std::{cmp::Ordering, collections::BTreeMap};

use tidelog_types::{BrokerId, topic_policy::TopicFacts};

use super::{
    create_topics::{check_partition_count, invalid_assignment, invalid_request},
    topic_name::is_internal_topic,
};
use crate::{
    control::limits::Usage,
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::TopicImage,
    record::MetadataRecord,
    replica_placement::place_replicas,
};

/// One topic in a CreatePartitions request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatePartitions {
    /// The topic's name.
    pub name: String,
    /// The new total number of partitions.
    pub count: i32,
    /// The replicas of each new partition, with the preferred leader first. If `None`, the
    /// controller places them.
    pub assignments: Option<Vec<Vec<BrokerId>>>,
}

/// The result for one topic in a CreatePartitions request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreatePartitionsResult {
    /// The topic name from the request.
    pub name: String,
    /// Success, or the reason why no partitions were added.
    pub result: Result<(), ControllerError>,
}

impl Controller {
    /// Plans additional partitions. An invalid topic doesn't fail the others. Results are in
    /// request order, one per distinct name.
    pub fn create_partitions(
        &self,
        topics: &[CreatePartitions],
        validate_only: bool,
    ) -> ControllerResult<Vec<CreatePartitionsResult>> {
        let mut occurrences: BTreeMap<&str, usize> = BTreeMap::new();
        topics.iter().for_each(|topic| *occurrences.entry(&topic.name).or_insert(0) += 1);
        let (mut records, mut response) = (Vec::new(), Vec::new());
        let mut usage = self.usage(self.config.limits);
        for topic in topics {
            let result = match occurrences.remove(topic.name.as_str()) {
                None => continue, // the first occurrence has the result
                Some(1) if self.is_mirrored(&topic.name) => Err(ControllerError::PolicyViolation(
                    "A mirrored topic gets its partitions from the source. Add them there, or \
                     promote the topic first."
                        .to_owned(),
                )),
                Some(1) => self.add_partitions(topic, &mut usage, &mut records),
                Some(_) => Err(invalid_request("Duplicate topic name.")),
            };
            response.push(CreatePartitionsResult { name: topic.name.clone(), result });
        }
        if validate_only {
            records.clear();
        }
        ControllerResult { records, response }
    }

    /// Adds the records for one topic's new partitions. `records` holds only partition records, so
    /// its length is the request's partition count so far.
    pub(in crate::control) fn add_partitions(
        &self,
        request: &CreatePartitions,
        usage: &mut Usage,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<(), ControllerError> {
        let topic = self.image.topics().get(&request.name);
        let topic =
            topic.ok_or_else(|| ControllerError::UnknownTopic { name: request.name.clone() })?;
        check_may_grow(&request.name)?;
        let more = additional(topic, request.count)?;
        check_partition_count(records.len() + more)?;
        let first_replicas = topic.partition(0).map(|partition| partition.target_replicas().len());
        let factor = first_replicas.expect("a topic must have a partition");
        let replicas = match &request.assignments {
            None => self.place_more(&request.name, more, factor, records.len())?,
            Some(assignments) => {
                self.check_new_assignments(topic, assignments, more, factor)?;
                assignments.clone()
            }
        };
        let before = self.topic_facts(topic, factor);
        let after = TopicFacts { partitions: before.partitions + more, ..before };
        self.check_policy(Some(before), after)?;
        usage.add_partitions(&replicas)?;
        let topic_id = topic.topic_id();
        for (partition, replicas) in (topic.partition_count()..).zip(replicas) {
            let registration = self.new_partition(replicas);
            records.push(MetadataRecord::Partition { topic_id, partition, registration });
        }
        Ok(())
    }

    fn is_mirrored(&self, name: &str) -> bool {
        let topic = self.image.topics().get(name);
        topic.is_some_and(|topic| self.image.mirrors().is_mirrored(topic.topic_id()))
    }

    fn place_more(
        &self,
        topic: &str,
        more: usize,
        factor: usize,
        planned: usize,
    ) -> Result<Vec<Vec<BrokerId>>, ControllerError> {
        let first = self.image.topics().partition_count() as usize + planned;
        let min_isr = self.initial_min_isr(topic, None, factor);
        let candidates = self.candidates_for_new_partitions();
        let placed = place_replicas(&candidates, more, factor, min_isr, first);
        placed.map_err(|error| self.unable_to_place(factor, error))
    }

    fn check_new_assignments(
        &self,
        topic: &TopicImage,
        assignments: &[Vec<BrokerId>],
        more: usize,
        factor: usize,
    ) -> Result<(), ControllerError> {
        if assignments.len() != more {
            return Err(invalid_assignment(format!(
                "Attempted to add {more} additional partition(s), but only {} assignment(s) were \
                 specified.",
                assignments.len()
            )));
        }
        for (partition, broker_ids) in (topic.partition_count()..).zip(assignments) {
            self.check_assignment(partition, broker_ids)?;
            if broker_ids.len() != factor {
                return Err(invalid_assignment(format!(
                    "The manual partition assignment includes a partition with {} replica(s), \
                     but this is not consistent with previous partitions, which have {factor} \
                     replica(s).",
                    broker_ids.len()
                )));
            }
        }
        Ok(())
    }
}

/// Rejects adding partitions to an internal topic. The broker maps keys to its partitions by their
/// count, so existing data would no longer be found.
fn check_may_grow(name: &str) -> Result<(), ControllerError> {
    if is_internal_topic(name) {
        return Err(ControllerError::InvalidPartitions(format!(
            "The number of partitions of the internal topic '{name}' cannot be changed: \
             coordinators would no longer find their stored state."
        )));
    }
    Ok(())
}

/// Returns the number of partitions to add to reach `count`, or an error unless that is an
/// increase.
fn additional(topic: &TopicImage, count: i32) -> Result<usize, ControllerError> {
    let current = topic.partition_count();
    let wrong = |text| Err(ControllerError::InvalidPartitions(text));
    match count.cmp(&current) {
        Ordering::Greater => Ok((count - current) as usize),
        Ordering::Equal => wrong(format!("Topic already has {current} partition(s).")),
        Ordering::Less => wrong(format!(
            "The topic {} currently has {current} partition(s); {count} would not be an increase.",
            topic.name()
        )),
    }
}
