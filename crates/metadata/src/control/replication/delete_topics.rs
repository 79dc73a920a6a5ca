//! Planning of DeleteTopics requests, by topic name or id.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::TopicId;

use crate::{
    controller::{Controller, ControllerResult},
    error::ControllerError,
    image::TopicImage,
    record::MetadataRecord,
};

/// A reference to a topic in a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum TopicReference {
    /// The topic that currently has this name.
    Name(String),
    /// The topic with this id.
    Id(TopicId),
}

/// The result for one topic in a DeleteTopics request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteTopicResult {
    /// The name or id from the request.
    pub reference: TopicReference,
    /// The deleted topic, or the reason why the deletion was rejected.
    pub result: Result<DeletedTopic, ControllerError>,
}

/// The name and id of a deleted topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedTopic {
    /// The topic's name.
    pub name: String,
    /// The topic's id.
    pub topic_id: TopicId,
}

impl Controller {
    /// Plans the deletion of topics. Results are in request order, one per distinct reference. A
    /// topic that is referenced more than once is rejected as a duplicate and not deleted.
    pub fn delete_topics(
        &self,
        references: &[TopicReference],
    ) -> ControllerResult<Vec<DeleteTopicResult>> {
        let counts = self.count_references(references);
        let mut seen = BTreeSet::new();
        let mut records = Vec::new();
        let mut response = Vec::new();
        for reference in references.iter().filter(|reference| seen.insert(*reference)) {
            let result = self.delete_topic(reference, &counts);
            if let Ok(DeletedTopic { topic_id, .. }) = result {
                records.push(MetadataRecord::RemoveTopic { topic_id });
                records.extend(self.cancelled_by_deletion(topic_id));
            }
            response.push(DeleteTopicResult { reference: reference.clone(), result });
        }
        ControllerResult { records, response }
    }

    fn delete_topic(
        &self,
        reference: &TopicReference,
        counts: &BTreeMap<TopicId, usize>,
    ) -> Result<DeletedTopic, ControllerError> {
        let topic = self.find(reference)?;
        if counts.get(&topic.topic_id()).is_some_and(|times| *times > 1) {
            let what = match reference {
                TopicReference::Name(_) => "name",
                TopicReference::Id(_) => "id",
            };
            let text = format!("Duplicate topic {what}.");
            return Err(ControllerError::InvalidRequest(text));
        }
        Ok(DeletedTopic { name: topic.name().to_owned(), topic_id: topic.topic_id() })
    }

    fn find(&self, reference: &TopicReference) -> Result<&TopicImage, ControllerError> {
        let topics = self.image.topics();
        let topic = match reference {
            TopicReference::Name(name) => {
                topics.get(name).ok_or_else(|| ControllerError::UnknownTopic { name: name.clone() })
            }
            TopicReference::Id(id) => {
                topics.get_by_id(*id).ok_or(ControllerError::UnknownTopicId { topic_id: *id })
            }
        };
        topic.map(AsRef::as_ref)
    }

    fn count_references(&self, references: &[TopicReference]) -> BTreeMap<TopicId, usize> {
        let mut counts = BTreeMap::new();
        for topic in references.iter().filter_map(|reference| self.find(reference).ok()) {
            *counts.entry(topic.topic_id()).or_insert(0) += 1;
        }
        counts
    }
}
