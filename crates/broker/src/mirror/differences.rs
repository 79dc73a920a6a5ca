//! Collects what differs between a copy and its source, for previews and reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_metadata::{MetadataImage, broker_defaults::BrokerDefaults, record::ConfigResource};
use tidelog_mirror::settings::{Configs, OLD_TIMESTAMP_LIMIT, is_compacted, is_copied};
use tidelog_protocol::extensions::mirror::Difference;
use tidelog_types::TopicSettings;

use super::{SourceAccess, SourceConfigs, SourceGroup, SourceTopic, access::plan_access};
use crate::config::topic_defaults::describe_other_default;

/// The most names that one difference lists.
pub(super) const NAMES_MAX: usize = 10;
/// Settings of older versions of Kafka that have no effect on records in format 2, or successors.
const OBSOLETE_SETTINGS: [&str; 3] =
    ["message.format.version", "message.downconversion.enable", OLD_TIMESTAMP_LIMIT];
const MIN_ISR: &str = "min.insync.replicas";

/// The differences, by their text.
#[derive(Debug, Clone, Default)]
pub struct Differences(BTreeMap<String, Difference>);

/// A topic as it is or will be in this cluster.
#[derive(Debug)]
pub struct OwnTopic<'a> {
    /// Its name.
    pub name: &'a str,
    /// Its replication factor.
    pub replicas: usize,
    /// Unlike that in `settings`, it includes the default that the cluster was formed with.
    pub min_insync: u32,
    /// Its effective settings.
    pub settings: &'a TopicSettings,
    /// The mirror's own settings.
    pub overrides: &'a Configs,
}

impl Differences {
    /// Adds a difference that concerns these groups, users or ACLs, if there are any.
    pub fn add(&mut self, text: &str, names: impl IntoIterator<Item: ToString>) {
        for name in names {
            let new = || Difference { text: text.to_owned(), ..Difference::default() };
            let difference = self.0.entry(text.to_owned()).or_insert_with(new);
            difference.count += 1;
            if difference.count <= NAMES_MAX {
                difference.names.push(name.to_string());
            }
        }
    }

    /// Adds a difference that concerns this topic.
    pub fn add_topic(&mut self, text: &str, topic: &str) {
        self.add(text, [topic]);
        if let Some(difference) = self.0.get_mut(text) {
            difference.are_topics = true;
        }
    }

    /// Adds the replicas and the settings that a topic has only at the source.
    pub fn compare_topic(
        &mut self,
        own: &OwnTopic<'_>,
        source: &SourceTopic,
        configs: &SourceConfigs,
    ) {
        let SourceConfigs { values: configs, built_in, .. } = configs;
        let replicas =
            source.partitions.iter().map(|partition| partition.replicas).min().unwrap_or(0);
        let mut add = |text: String| self.add_topic(&text, own.name);
        if own.replicas < replicas {
            add(format!(
                "The replication factor is {} in this cluster, and {replicas} at the source",
                own.replicas
            ));
        }
        let here = own.replicas.min(own.min_insync as usize);
        let configured = configs.get(MIN_ISR).and_then(|value| value.parse().ok());
        let there = replicas.min(configured.unwrap_or(1));
        if here < there {
            add(format!("{MIN_ISR} is {here} in this cluster, and {there} at the source"));
        }
        let counts = |key: &str| !built_in.contains(key) && !own.overrides.contains_key(key);
        for (key, value) in configs.iter().filter(|(key, _)| counts(key)) {
            if is_copied(key) {
                let is_lost = TopicSettings::check(key, value).is_err();
                if is_lost && !OBSOLETE_SETTINGS.contains(&key.as_str()) {
                    add(format!("Tidelog doesn't support {key}={value}"));
                }
            } else if value == "true" && own.settings.get(key).is_some_and(|own| own != *value) {
                add(format!(
                    "{key}={value} is not copied, unless you set it with `tidelog mirror alter -c`"
                ));
            }
        }
        if is_compacted(configs) && own.overrides.keys().any(|key| key.starts_with("remote.")) {
            add("Compacted topics are not tiered".to_owned());
        }
    }

    /// Adds the source's defaults that its topics rely on, and that the brokers here lack.
    pub fn compare_defaults(
        &mut self,
        here: &BrokerDefaults,
        topics: &BTreeMap<Arc<str>, SourceConfigs>,
        overrides: &Configs,
    ) {
        let mut texts = BTreeMap::new();
        let changed = TopicSettings::PROPERTIES
            .iter()
            .filter(|setting| here.other_than(setting.key, setting.default).is_some());
        let chosen_here = BTreeSet::from_iter(changed.map(|setting| setting.key));
        for (topic, SourceConfigs { values, inherited, built_in, .. }) in topics {
            // Releases differ in their defaults. That counts only if an operator chose one of them.
            let is_chosen = |key: &str| !built_in.contains(key) || chosen_here.contains(key);
            let applies = |key: &str| {
                inherited.contains(key)
                    && is_chosen(key)
                    && is_copied(key)
                    && !overrides.contains_key(key)
            };
            for (key, value) in values.iter().filter(|(key, _)| applies(key)) {
                let describe = || describe_other_default(here, key, value);
                if let Some(text) = texts.entry((key, value)).or_insert_with(describe) {
                    self.add_topic(text, topic);
                }
            }
        }
    }

    /// Adds the groups whose offsets can't be read, and the settings of those that read a topic.
    pub fn compare_groups(
        &mut self,
        image: &MetadataImage,
        groups: &[SourceGroup],
        topics: &BTreeSet<&str>,
    ) {
        let denied = groups.iter().filter(|group| group.is_denied).map(|group| &group.id);
        self.add(
            "The mirror's user may not describe these groups, so their offsets are not copied",
            denied,
        );
        for group in groups.iter().filter(|group| reads_any(group, topics)) {
            let own = image.configs().get(&ConfigResource::Group(group.id.clone()));
            for (key, value) in &group.configs {
                if own.and_then(|own| own.get(key)) != Some(value) {
                    self.add(
                        &format!("The setting {key}={value} of groups is not copied"),
                        [&group.id],
                    );
                }
            }
        }
    }

    /// Adds the ACLs, quotas and users that a mirror can't copy, or that mean something else here.
    pub fn compare_access(&mut self, image: &MetadataImage, mirror: &str, access: &SourceAccess) {
        plan_access(image, mirror, access, self);
        self.add(
            "These ACLs apply only to the groups in tokens (sasl.oauthbearer.groups.claim.name)",
            access.acls.iter().filter(|acl| acl.principal.is_group()),
        );
        let known = BTreeSet::from_iter(image.scram().iter().map(|(user, ..)| user));
        let users = access.scram_users.iter().filter(|user| !known.contains(user.as_str()));
        self.add(
            "A mirror can't read passwords, so copy these users with `tidelog user import`",
            users,
        );
    }

    /// Returns the differences in the order of their texts.
    #[must_use]
    pub fn into_vec(self) -> Vec<Difference> {
        self.0.into_values().collect()
    }
}

/// Returns whether a group has offsets in one of these topics.
pub(super) fn reads_any(group: &SourceGroup, topics: &BTreeSet<&str>) -> bool {
    group.offsets.iter().any(|offset| topics.contains(offset.topic.as_str()))
}

#[cfg(test)]
mod tests {
    use tidelog_types::{BrokerId, TopicId};

    use super::*;

    #[test]
    fn a_default_of_the_source_differs_only_if_an_operator_chose_one_of_the_two() {
        let settings = &TopicSettings { retention_ms: 1, ..TopicSettings::default() };
        let brokers = [(BrokerId(1), Some(settings.clone()))].into();
        let (here, overrides) = (BrokerDefaults { brokers, ..Default::default() }, &Configs::new());
        let own = OwnTopic { name: "t", replicas: 1, min_insync: 1, settings, overrides };
        let source = SourceTopic { id: TopicId::ZERO, partitions: Vec::new() };
        for (key, is_built_in, expected) in [
            ("key.of.kafka.5", true, 0),
            ("key.of.kafka.5", false, 1),
            ("message.timestamp.after.max.ms", true, 0),
            ("message.timestamp.after.max.ms", false, 1),
            ("retention.ms", true, 1),
        ] {
            let configs = SourceConfigs {
                values: [(key.into(), "7".into())].into(),
                inherited: [key.into()].into(),
                built_in: is_built_in.then(|| key.into()).into_iter().collect(),
                lacks_leader: false,
            };
            let mut found = Differences::default();
            found.compare_topic(&own, &source, &configs);
            found.compare_defaults(&here, &[("t".into(), configs)].into(), overrides);
            assert_eq!(found.into_vec().len(), expected, "{key} {is_built_in}");
        }
    }
}
