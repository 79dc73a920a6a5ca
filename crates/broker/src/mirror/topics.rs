//! Creates a mirror's topics and partitions, and keeps their settings equal to the source's.

use std::{collections::BTreeMap, sync::Arc};

use regex::bytes::Regex;
use tidelog_metadata::{
    CreateTopic, MetadataImage,
    broker_defaults::BrokerDefaults,
    image::mirrors::{Mirror, MirroredTopic},
    is_internal_topic,
};
use tidelog_mirror::{
    lookup::{TopicCopy, copy_of, is_promoted},
    new_topics::{EpochTooHigh, first_epoch},
    settings::{Configs, changes, is_compacted},
};
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};

use super::{Mirrors, Source, SourceConfigs, SourceError, SourceListing, SourceTopic};
use crate::common::{Rejection, concurrently::concurrently, random_uuid, topic_pattern};

/// The topics of the source's brokers that Kafka doesn't call internal.
const BROKERS_TOPICS: [&str; 2] = ["__cluster_metadata", "__remote_log_metadata"];
const PLANS_IN_FLIGHT: usize = 16;

/// A regular expression for whole names of topics.
#[derive(Clone)]
pub(super) struct TopicPattern(Regex);

/// The names that a mirror selects for new topics.
pub struct TopicSelection {
    pattern: TopicPattern,
    exclude: Option<TopicPattern>,
    promoted: Vec<TopicPattern>,
    is_promoted: bool,
}

/// One cycle's update of a mirror's topics.
struct TopicUpdate<'a> {
    mirrors: &'a Mirrors,
    /// The image that has selected the topics. With a newer one, a deleted topic would return.
    image: &'a MetadataImage,
    name: &'a str,
    mirror: &'a Mirror,
    listing: &'a SourceListing,
    defaults: &'a BrokerDefaults,
}

/// The reason why a topic or its settings are not copied. The next cycle tries again.
#[derive(Debug, thiserror::Error)]
enum TopicError {
    #[error("{0}")]
    Source(#[from] SourceError),
    #[error("this cluster has another topic of that name")]
    NameTaken,
    #[error("{0}")]
    EpochTooHigh(#[from] EpochTooHigh),
    #[error("cannot create the topic in this cluster: {0}")]
    Create(Rejection),
    #[error("cannot add partitions in this cluster: {0}")]
    AddPartitions(Rejection),
    #[error("cannot copy the topic's settings: {0}")]
    Configure(Rejection),
    #[error(
        "the topic is now compacted at the source, but it is tiered in this cluster; delete the \
         topic in this cluster, and the mirror copies it again without tiering"
    )]
    CompactedButTiered,
}

/// Returns the names that mirrors may yet create, so that no client takes them by auto-creation.
pub(crate) fn reserved_names(image: &MetadataImage) -> Vec<TopicSelection> {
    let copying = image.mirrors().iter().filter(|(_, mirror)| !mirror.is_promoted);
    copying.filter_map(|(_, mirror)| TopicSelection::of(mirror).ok()).collect()
}

impl TopicPattern {
    pub fn new(pattern: &str) -> Result<TopicPattern, Rejection> {
        topic_pattern::compile(pattern).map(TopicPattern).map_err(Rejection::invalid)
    }

    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name.as_bytes())
    }
}

impl TopicSelection {
    /// Returns the selection of a new mirror with this pattern, or why the pattern is invalid.
    pub fn matching(pattern: &str) -> Result<TopicSelection, String> {
        let pattern = TopicPattern(topic_pattern::compile(pattern)?);
        Ok(TopicSelection { pattern, exclude: None, promoted: Vec::new(), is_promoted: false })
    }

    pub(super) fn of(mirror: &Mirror) -> Result<TopicSelection, Rejection> {
        let promoted = mirror.promoted_patterns.iter().map(|pattern| TopicPattern::new(pattern));
        Ok(TopicSelection {
            pattern: TopicPattern::new(&mirror.pattern)?,
            exclude: mirror.exclude.as_deref().map(TopicPattern::new).transpose()?,
            promoted: promoted.collect::<Result<_, _>>()?,
            is_promoted: mirror.is_promoted,
        })
    }

    /// Returns whether the mirror copies a new topic of this name.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        self.is_defined_for(name) && !self.is_promoted_name(name)
    }

    /// Returns whether it would, had no promotion given the name to this cluster.
    pub(super) fn is_taken_by_promotion(&self, name: &str) -> bool {
        self.is_defined_for(name) && self.is_promoted_name(name)
    }

    fn is_defined_for(&self, name: &str) -> bool {
        self.pattern.matches(name)
            && !self.exclude.as_ref().is_some_and(|exclude| exclude.matches(name))
            && !is_internal_topic(name)
            && !BROKERS_TOPICS.contains(&name)
    }

    fn is_promoted_name(&self, name: &str) -> bool {
        self.is_promoted || self.promoted.iter().any(|pattern| pattern.matches(name))
    }
}

impl Mirrors {
    /// Brings the listed topics up to date, and returns their settings at the source. `image` has
    /// selected them.
    pub(super) async fn copy_topics(
        &self,
        source: &mut dyn Source,
        image: &MetadataImage,
        name: &str,
        mirror: &Mirror,
        listing: &SourceListing,
        problems: &mut Vec<MirrorProblem>,
    ) -> Result<BTreeMap<Arc<str>, SourceConfigs>, SourceError> {
        let mut topics = Vec::from_iter(listing.topics.keys().cloned());
        topics.retain(|topic| !is_promoted(image, name, topic));
        let configs = source.configs(topics.clone()).await?;
        let defaults = &self.node.broker_defaults().await;
        let update = TopicUpdate { mirrors: self, image, name, mirror, listing, defaults };
        let count = topics.len().min(configs.len());
        let copy = |index: usize| update.find_problem(&topics[index], &configs[index]);
        problems.extend(concurrently(0..count, PLANS_IN_FLIGHT, copy).await.into_iter().flatten());

        let mut readable = BTreeMap::new();
        for (topic, configs) in topics.into_iter().zip(configs) {
            if let Ok(configs) = configs {
                readable.insert(topic, configs);
            }
        }
        Ok(readable)
    }
}

impl TopicUpdate<'_> {
    /// Copies a topic, and describes a failure.
    async fn find_problem(
        &self,
        topic: &str,
        configs: &Result<SourceConfigs, SourceError>,
    ) -> Option<MirrorProblem> {
        let error = self.copy_topic(topic, configs).await.err()?;
        let kind = match copy_of(self.image, self.name, topic) {
            Some(_) => MirrorProblemKind::Failing,
            None => MirrorProblemKind::Missing,
        };
        let problem = MirrorProblem::new(kind, Some(topic), format!("topic {topic}: {error}"));
        if matches!(error, TopicError::NameTaken) {
            return Some(problem.with_remedy("delete it in one of the clusters"));
        }
        Some(problem)
    }

    async fn copy_topic(
        &self,
        topic: &str,
        configs: &Result<SourceConfigs, SourceError>,
    ) -> Result<(), TopicError> {
        let source = self.listing.topic(topic)?;
        let configs = configs.as_ref().map_err(Clone::clone)?;
        let overrides = &self.mirror.configs;
        match copy_of(self.image, self.name, topic) {
            // The source has created the topic again, so its leaders stop.
            Some(copy) if copy.state.source_id != source.id => Ok(()),
            Some(copy) => {
                let stored = self.image.configs().topic(topic).collect();
                let changes = changes(self.defaults, configs, overrides, Some(&stored));
                self.update(topic, copy, source, changes).await
            }
            None if self.image.topics().get(topic).is_some() => Err(TopicError::NameTaken),
            None => {
                let configs = changes(self.defaults, configs, overrides, None);
                self.create(topic, source, configs).await
            }
        }
    }

    async fn create(
        &self,
        topic: &str,
        source: &SourceTopic,
        configs: Configs,
    ) -> Result<(), TopicError> {
        let mirrored = MirroredTopic {
            mirror: Some(self.name.to_owned()),
            source_id: source.id,
            first_epoch: first_epoch(source)?,
            partitions: partition_count(source),
            created_ms: self.mirrors.node.clock.wall_ms(),
            promoted_ms: None,
            is_forced: false,
        };
        let configs = configs.into_iter().map(|(key, value)| (key, Some(value))).collect();
        let request = CreateTopic { configs, ..CreateTopic::with_defaults(topic) };
        let created = self.mirrors.commit(|controller| {
            controller.create_mirrored_topic(request, mirrored, &mut random_uuid)
        });
        created.await.map_err(TopicError::Create)
    }

    async fn update(
        &self,
        topic: &str,
        copy: TopicCopy<'_>,
        source: &SourceTopic,
        mut changes: Configs,
    ) -> Result<(), TopicError> {
        let topic_id = copy.id;
        let count = partition_count(source);
        if count > copy.state.partitions {
            let grown = self
                .mirrors
                .commit(move |controller| controller.grow_mirrored_topic(topic_id, count));
            grown.await.map_err(TopicError::AddPartitions)?;
        }
        // A tiered topic can't be compacted, but its other settings still follow the source.
        let is_compacted_but_tiered = self.image.is_tiered(topic) && is_compacted(&changes);
        if is_compacted_but_tiered {
            changes.remove("cleanup.policy");
        }
        if !changes.is_empty() {
            let changes = Vec::from_iter(changes);
            let altered = self
                .mirrors
                .commit(move |controller| controller.configure_mirrored_topic(topic_id, changes));
            altered.await.map_err(TopicError::Configure)?;
        }
        if is_compacted_but_tiered {
            return Err(TopicError::CompactedButTiered);
        }
        Ok(())
    }
}

fn partition_count(source: &SourceTopic) -> i32 {
    i32::try_from(source.partitions.len()).unwrap_or(i32::MAX)
}
