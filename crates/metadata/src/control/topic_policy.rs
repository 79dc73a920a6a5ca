//! Stores `topic.policy`, and rejects the changes of topics that would add a violation of it.
//!
//! Every planner obeys the policy. An exempt caller plans on [`Controller::without_topic_policy`].

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::Arc,
};

use tidelog_types::{
    TopicSettings,
    topic_policy::{TOPIC_POLICY, TopicFacts, TopicPolicy, Violation},
};

use super::replication::FULL_FACTOR;
use crate::{
    Controller, ControllerError, MIN_INSYNC, MetadataImage, MetadataRecord, MinInsync,
    broker_defaults::BrokerDefaults,
    image::{ConfigsImage, TopicImage},
    is_internal_topic,
    record::ConfigResource,
};

/// The stored policy, or the reason why this release can't read it.
pub(crate) type ParsedPolicy = Arc<Result<TopicPolicy, String>>;

impl ConfigsImage {
    /// Returns the text of the cluster's topic policy.
    #[must_use]
    pub fn topic_policy(&self) -> Option<&str> {
        self.get(&ConfigResource::Broker(None))?.get(TOPIC_POLICY).map(String::as_str)
    }
}

impl MetadataImage {
    /// Parses the cluster's topic policy. An error says what fails, and what to do.
    #[must_use]
    pub fn parse_topic_policy(&self) -> Option<Result<TopicPolicy, String>> {
        Some(TopicPolicy::parse(self.configs().topic_policy()?).map_err(|problem| {
            format!(
                "topics can't be created or changed until `tidelog topic policy set` replaces \
                 the {TOPIC_POLICY} of another release ({problem})"
            )
        }))
    }
}

impl MetadataRecord {
    /// Returns whether this record sets or removes the topic policy.
    #[must_use]
    pub fn is_topic_policy(&self) -> bool {
        matches!(self, MetadataRecord::Config { resource: ConfigResource::Broker(None), key, .. }
            if key == TOPIC_POLICY)
    }
}

impl Controller {
    /// Returns this controller for a plan that the policy doesn't apply to.
    #[must_use]
    pub fn without_topic_policy(&self) -> Cow<'_, Controller> {
        match self.topic_policy {
            None => Cow::Borrowed(self),
            Some(_) => Cow::Owned(Controller { topic_policy: None, ..self.clone() }),
        }
    }

    /// Returns this controller for a plan that must obey the policy with the defaults of every
    /// broker, because a replica may move to any of them.
    #[must_use]
    pub fn with_broker_defaults(&self, defaults: BrokerDefaults) -> Controller {
        let mut policy_defaults = Vec::new();
        for settings in defaults.brokers.into_values().flatten() {
            if !policy_defaults.contains(&settings) {
                policy_defaults.push(settings);
            }
        }
        Controller { policy_defaults, ..self.clone() }
    }

    /// Checks a topic's new settings, for each number of replicas that its partitions will have.
    pub(super) fn check_policy_of_settings(
        &self,
        name: &str,
        overrides: &BTreeMap<String, String>,
    ) -> Result<(), ControllerError> {
        let topic = self.image.topics().get(name).expect("an altered topic must exist");
        let is_growing = self.image.configs().is_growing(topic.topic_id());
        let counts = topic.partitions().map(|(_, state)| state.target_replicas().len());
        BTreeSet::from_iter(counts).into_iter().try_for_each(|replicas| {
            let before = self.topic_facts(topic, final_replicas(replicas, is_growing));
            self.check_policy(Some(before), TopicFacts { overrides, ..before })
        })
    }

    /// Rejects a change that adds a violation. `before` is `None` for a new topic.
    pub(super) fn check_policy(
        &self,
        before: Option<TopicFacts<'_>>,
        after: TopicFacts<'_>,
    ) -> Result<(), ControllerError> {
        let name = after.name;
        assert!(before.is_none_or(|it| it.name == name), "{name} is compared with another topic");
        let refuse = |why: &str| Err(ControllerError::PolicyViolation(format!("{name}: {why}")));
        let is_exempt =
            is_internal_topic(name) || self.image.registry_topics().any(|topic| topic == name);
        let policy = match self.topic_policy.as_deref().filter(|_| !is_exempt) {
            None => return Ok(()),
            Some(Err(unreadable)) => return refuse(unreadable),
            Some(Ok(policy)) => policy,
        };
        let all_defaults = match self.policy_defaults.as_slice() {
            [] => slice::from_ref(&self.config.topic_defaults),
            known => known,
        };
        let mut added = BTreeSet::new();
        for defaults in all_defaults {
            let existing = before.map_or(Vec::new(), |it| self.violations(policy, it, defaults));
            let found = self.violations(policy, after, defaults);
            added.extend(found.into_iter().filter(|it| !existing.contains(it)));
        }
        let added = Vec::from_iter(added.iter().map(Violation::to_string));
        if added.is_empty() { Ok(()) } else { refuse(&added.join("; ")) }
    }

    /// Describes a topic, for those of its partitions that have this many replicas.
    pub(super) fn topic_facts<'a>(
        &'a self,
        topic: &'a TopicImage,
        replicas: usize,
    ) -> TopicFacts<'a> {
        static NONE: BTreeMap<String, String> = BTreeMap::new();
        let name = topic.name();
        let partitions = topic.partitions().len();
        let overrides = self.image.configs().get(&ConfigResource::Topic(name.to_owned()));
        TopicFacts { name, partitions, replicas, overrides: overrides.map_or(&NONE, AsRef::as_ref) }
    }

    fn violations(
        &self,
        policy: &TopicPolicy,
        topic: TopicFacts<'_>,
        defaults: &TopicSettings,
    ) -> Vec<Violation> {
        assert!(topic.partitions > 0, "{} has no partition", topic.name);
        let overrides = topic.overrides.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        let mut settings = defaults.with_stored(overrides);
        if let Some(stored) = self.image.configs().min_insync_defaults()
            && !topic.overrides.contains_key(MIN_INSYNC)
        {
            settings.min_insync_replicas = MinInsync::from(stored).for_replicas(topic.replicas);
        }
        policy.violations(topic, &settings)
    }
}

/// Returns the replicas that a partition has once enough brokers have registered.
pub(super) fn final_replicas(replicas: usize, is_growing: bool) -> usize {
    if is_growing { replicas.max(FULL_FACTOR) } else { replicas }
}

/// Validates a new policy among the config records of brokers.
pub(super) fn check_new_policy(records: &[MetadataRecord]) -> Result<(), ControllerError> {
    let policy = records.iter().find(|record| record.is_topic_policy());
    if let Some(MetadataRecord::Config { value: Some(text), .. }) = policy {
        let invalid = |why| ControllerError::InvalidConfig(format!("{TOPIC_POLICY}: {why}"));
        TopicPolicy::parse(text).map_err(invalid)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
