//! Selects the topics of a mirror's way back, and ends it for those whose clients have returned.

use std::collections::BTreeMap;

use tidelog_metadata::{MetadataImage, image::mirrors::Mirror};
use tidelog_protocol::extensions::mirror::WayBackTopics;
use tracing::info;

use super::{
    Mirrors,
    commands::find,
    topics::{TopicPattern, TopicSelection},
};
use crate::common::Rejection;

/// Returns the topics of the way back that match `pattern`.
pub(super) fn way_back_topics(
    image: &MetadataImage,
    name: &str,
    pattern: Option<&str>,
) -> Result<WayBackTopics, Rejection> {
    let mirror = find(image, name)?;
    let selection = TopicSelection::of(mirror)?;
    let exclude = mirror.exclude.as_deref().map(TopicPattern::new).transpose()?;
    let pattern = pattern.map(TopicPattern::new).transpose()?;
    let mut topics = BTreeMap::new();
    let mut unpromoted = Vec::new();
    for topic in image.topics().iter() {
        let id = topic.topic_id();
        let copy = image.mirrors().topic(id).filter(|copy| copy.mirror.is_some());
        let is_selected = match copy {
            Some(copy) => copy.mirror.as_deref() == Some(name),
            None => selection.is_taken_by_promotion(topic.name()),
        };
        let is_left_out = exclude.as_ref().is_some_and(|exclude| exclude.matches(topic.name()))
            || pattern.as_ref().is_some_and(|pattern| !pattern.matches(topic.name()));
        if !is_selected || is_left_out {
            continue;
        }
        if image.mirrors().is_mirrored(id) {
            unpromoted.push(topic.name().to_owned());
        } else {
            let partitions = copy.into_iter().flat_map(|copy| copy.partition_ids(id));
            let cut_overs = partitions.filter_map(|id| image.mirrors().partition(id).cut_over);
            topics.insert(topic.name().to_owned(), cut_overs.map(|it| it.offset.0).collect());
        }
    }
    let source_cluster_id = mirror.source_cluster_id.clone();
    Ok(WayBackTopics { source_cluster_id, exclude: mirror.exclude.clone(), topics, unpromoted })
}

impl Mirrors {
    pub(super) async fn end_way_back(
        &self,
        name: String,
        pattern: Option<String>,
    ) -> Result<(), Rejection> {
        let mirror = find(&self.node.image.load(), &name)?.clone();
        let exclude = extended_exclude(&mirror, pattern);
        exclude.as_deref().map(TopicPattern::new).transpose()?;
        let altered = name.clone();
        let mirror = Mirror { exclude: exclude.clone(), ..mirror };
        self.commit(move |controller| controller.alter_mirror(&altered, mirror)).await?;
        info!(mirror = name, exclude, "ended the way back of a mirror's excluded topics");
        Ok(())
    }
}

fn extended_exclude(mirror: &Mirror, pattern: Option<String>) -> Option<String> {
    let added = match pattern {
        Some(pattern) => vec![pattern],
        None if mirror.is_promoted => return Some(".*".to_owned()),
        None => Vec::from_iter(mirror.promoted_patterns.iter().cloned()),
    };
    // The parentheses keep a pattern's flags to itself.
    let patterns = mirror.exclude.iter().chain(&added).map(|pattern| format!("({pattern})"));
    Some(Vec::from_iter(patterns).join("|")).filter(|exclude| !exclude.is_empty())
}
