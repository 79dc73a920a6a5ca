//! Creates a mirror's topics and partitions, and keeps their settings equal to the source's.

use std::{collections::BTreeMap, sync::Arc};

use regex::bytes::Regex;
use tidelog_metadata::{
    CreateTopic, EPOCH_JUMP, MetadataImage,
    broker_defaults::BrokerDefaults,
    image::mirrors::{Mirror, MirroredTopic},
    is_internal_topic,
};
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    LeaderEpoch, TopicSettings,
    deletion_settings::{keeps_all, keeps_most},
};

use super::{Mirrors, Source, SourceConfigs, SourceError, SourceListing, SourceTopic};
use crate::common::{Rejection, concurrently::concurrently, random_uuid, topic_pattern};

/// The beginnings of the keys of replication and tiering settings, which stay this cluster's.
const OWN_SETTINGS: [&str; 6] =
    ["min.insync.", "unclean.", "leader.", "follower.", "remote.", "local.retention."];
/// The topics of the source's brokers that Kafka doesn't call internal.
const BROKERS_TOPICS: [&str; 2] = ["__cluster_metadata", "__remote_log_metadata"];
/// The only limit on timestamps up to Kafka 3.5, and the two that have replaced it.
pub(super) const OLD_TIMESTAMP_LIMIT: &str = "message.timestamp.difference.max.ms";
const TIMESTAMP_LIMITS: [&str; 2] =
    ["message.timestamp.before.max.ms", "message.timestamp.after.max.ms"];
/// The source's highest leader epoch that leaves room for this cluster's.
const SOURCE_EPOCH_MAX: i32 = i32::MAX / 2;
const PLANS_IN_FLIGHT: usize = 16;

/// Topic settings by key.
pub(super) type Configs = BTreeMap<String, String>;

/// A regular expression for whole names of topics.
#[derive(Clone)]
pub(super) struct TopicPattern(Regex);

/// The names that a mirror selects for new topics.
pub(crate) struct TopicSelection {
    pattern: TopicPattern,
    exclude: Option<TopicPattern>,
    promoted: Vec<TopicPattern>,
    is_promoted: bool,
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
    pub(super) fn of(mirror: &Mirror) -> Result<TopicSelection, Rejection> {
        let promoted = mirror.promoted_patterns.iter().map(|it| TopicPattern::new(it));
        Ok(TopicSelection {
            pattern: TopicPattern::new(&mirror.pattern)?,
            exclude: mirror.exclude.as_deref().map(TopicPattern::new).transpose()?,
            promoted: promoted.collect::<Result<_, _>>()?,
            is_promoted: mirror.is_promoted,
        })
    }

    /// Returns whether the mirror copies a new topic of this name.
    pub fn matches(&self, name: &str) -> bool {
        self.is_defined_for(name)
            && !self.is_promoted
            && !self.promoted.iter().any(|it| it.matches(name))
    }

    /// Returns whether it would, had no promotion given the name to this cluster.
    pub(super) fn is_defined_for(&self, name: &str) -> bool {
        self.pattern.matches(name)
            && !self.exclude.as_ref().is_some_and(|it| it.matches(name))
            && !is_internal_topic(name)
            && !BROKERS_TOPICS.contains(&name)
    }
}

impl Mirrors {
    /// Brings the listed topics up to date. Returns their settings at the source, and problems.
    /// `image` has selected them. With a newer one, a topic that was just deleted would return.
    pub(super) async fn copy_topics(
        &self,
        source: &mut dyn Source,
        image: &MetadataImage,
        (name, mirror): (&str, &Mirror),
        listing: &SourceListing,
    ) -> Result<(BTreeMap<Arc<str>, SourceConfigs>, Vec<MirrorProblem>), SourceError> {
        let is_promoted = |topic: &str| {
            mirrored_by(image, name, topic).is_some_and(|it| it.promoted_ms.is_some())
        };
        let names = Vec::from_iter(listing.topics.keys().filter(|it| !is_promoted(it)).cloned());
        let configs = source.configs(names.clone()).await?;
        let topics = Vec::from_iter(names.into_iter().zip(configs));
        let defaults = &self.node.broker_defaults().await;
        let copy = |index: usize| {
            let (topic, configs) = &topics[index];
            async move {
                let found = listing
                    .topic(topic)
                    .and_then(|it| Ok((it, configs.as_ref().map_err(Clone::clone)?)));
                let is_mirrored = mirrored_by(image, name, topic).is_some();
                let mut remedy = None;
                let result = match found {
                    Ok(_) if !is_mirrored && image.topics().get(topic).is_some() => {
                        remedy = Some("delete it in one of the clusters");
                        Err("this cluster has another topic of that name".to_owned())
                    }
                    Ok((found, configs)) => {
                        let stored = image
                            .topics()
                            .get(topic)
                            .map(|_| image.configs().topic(topic).collect());
                        let changes = changes(defaults, configs, &mirror.configs, stored.as_ref());
                        self.copy_topic(image, name, (topic, found), changes).await
                    }
                    Err(error) => Err(error.0),
                };
                let kind = match is_mirrored {
                    true => MirrorProblemKind::Failing,
                    false => MirrorProblemKind::Missing,
                };
                let cause = format!("topic {topic}: {}", result.err()?);
                Some(MirrorProblem::new(kind, Some(topic), cause).with_remedy(remedy))
            }
        };
        let problems = concurrently(0..topics.len(), PLANS_IN_FLIGHT, copy).await;
        let configs = topics.into_iter().filter_map(|(topic, it)| Some((topic, it.ok()?)));
        Ok((configs.collect(), problems.into_iter().flatten().collect()))
    }

    async fn copy_topic(
        &self,
        image: &MetadataImage,
        mirror: &str,
        (name, source): (&str, &SourceTopic),
        mut changes: Configs,
    ) -> Result<(), String> {
        let count = i32::try_from(source.partitions.len()).unwrap_or(i32::MAX);
        let is_misfit = image.is_tiered(name) && is_compacted(&changes);
        changes.retain(|key, _| !(is_misfit && key == "cleanup.policy"));
        let Some(topic_id) = image.topics().get(name).map(|topic| topic.topic_id()) else {
            let topic = MirroredTopic {
                mirror: Some(mirror.to_owned()),
                source_id: source.id,
                first_epoch: first_epoch(source)?,
                partitions: count,
                created_ms: self.node.clock.wall_ms(),
                promoted_ms: None,
                is_forced: false,
            };
            let configs = changes.into_iter().map(|(key, value)| (key, Some(value))).collect();
            let request = CreateTopic { configs, ..CreateTopic::with_defaults(name) };
            let created =
                self.commit(|it| it.create_mirrored_topic(request, topic, &mut random_uuid));
            return created
                .await
                .map_err(|error| format!("cannot create the topic in this cluster: {error}"));
        };
        let mirrored = mirrored_by(image, mirror, name).expect("the topic must be the mirror's");
        if mirrored.source_id != source.id {
            return Ok(()); // its leaders stop
        }
        if count > mirrored.partitions {
            let grown = self.commit(move |it| it.grow_mirrored_topic(topic_id, count)).await;
            grown.map_err(|error| format!("cannot add partitions in this cluster: {error}"))?;
        }
        if !changes.is_empty() {
            let changes = Vec::from_iter(changes);
            let altered =
                self.commit(move |it| it.configure_mirrored_topic(topic_id, changes)).await;
            altered.map_err(|error| format!("cannot copy the topic's settings: {error}"))?;
        }
        match is_misfit {
            true => {
                Err("the topic is now compacted at the source, but it is tiered in this cluster; \
                     delete the topic in this cluster, and the mirror copies it again without \
                     tiering"
                    .to_owned())
            }
            false => Ok(()),
        }
    }
}

/// Returns the state of the topic with this name, if it is the mirror's.
pub(super) fn mirrored_by<'a>(
    image: &'a MetadataImage,
    mirror: &str,
    topic: &str,
) -> Option<&'a MirroredTopic> {
    let mirrored = image.mirrors().topic(image.topics().get(topic)?.topic_id());
    mirrored.filter(|mirrored| mirrored.mirror.as_deref() == Some(mirror))
}

/// Returns the settings to store for a topic that has the `stored` ones, or is new.
fn changes(
    here: &BrokerDefaults,
    source: &SourceConfigs,
    overrides: &Configs,
    stored: Option<&BTreeMap<&str, &str>>,
) -> Configs {
    let own = here.controller.with_stored(stored.into_iter().flatten().map(|(k, v)| (*k, *v)));
    let mut wanted = wanted_settings(&here.controller, &source.values, overrides);
    wanted.retain(|key, value| {
        let key = key.as_str();
        let origin = if source.values.contains_key(key) { key } else { OLD_TIMESTAMP_LIMIT };
        let is_default = source.inherited.contains(origin) && !overrides.contains_key(key);
        // The last cycle before the source dies may reach only a broker that keeps less.
        if is_default && source.lacks_leader && stored.is_some() && keeps_all(key).is_some() {
            *value = keeps_most(value, &own.get(key).unwrap_or_default());
        }
        match stored.is_some_and(|stored| stored.contains_key(key)) {
            true => !own.has_value(key, value),
            // A tiered topic can't follow a default of `compact`, and the caller must learn that.
            false if own.remote_storage_enable && value.contains("compact") => true,
            false => !is_default || here.must_store(key, value, stored.is_none()),
        }
    });
    wanted
}

/// Returns the settings that a mirrored topic should have: the source's effective values as far as
/// they are valid here, and then the mirror's own as far as they fit.
pub(super) fn wanted_settings(
    defaults: &TopicSettings,
    source: &Configs,
    own: &Configs,
) -> Configs {
    let mut wanted = source.clone();
    if let Some(old) = source.get(OLD_TIMESTAMP_LIMIT) {
        // Up to Kafka 3.9, the old limit applies wherever a new one is unlimited.
        let is_unset = |key: &&str| source.get(*key).is_none_or(|it| it.parse() == Ok(i64::MAX));
        wanted.extend(
            TIMESTAMP_LIMITS.into_iter().filter(is_unset).map(|key| (key.into(), old.clone())),
        );
    }
    for (key, value) in wanted.iter_mut().filter(|(key, it)| TopicSettings::check(key, it).is_err())
    {
        if let Some(all) = keeps_all(key) {
            all.clone_into(value); // without a value, a default would delete records
        }
    }
    wanted.retain(|key, value| is_copied(key) && TopicSettings::check(key, value).is_ok());
    let is_compacted = is_compacted(&wanted);
    wanted.extend(own.clone());
    // A compacted topic can't be tiered, and local retention can't exceed the total.
    wanted.retain(|key, _| {
        !(is_compacted && ["remote.", "local.retention."].iter().any(|it| key.starts_with(it)))
    });
    let settings = defaults.with_overrides(wanted.iter().map(|(key, it)| (&**key, &**it)));
    if let Ok(TopicSettings { local_retention_ms, local_retention_bytes, .. }) = settings {
        for (key, local) in [("ms", local_retention_ms), ("bytes", local_retention_bytes)] {
            let total = format!("retention.{key}");
            let total = wanted.get(&total).cloned().or_else(|| defaults.get(&total));
            let total = total.and_then(|total| total.parse::<i64>().ok()).unwrap_or(-1);
            if total >= 0 && (local == -1 || local > total) {
                wanted.insert(format!("local.retention.{key}"), "-2".to_owned());
            }
        }
    }
    wanted
}

pub(super) fn is_compacted(configs: &Configs) -> bool {
    configs.get("cleanup.policy").is_some_and(|it| it.contains("compact"))
}

/// Returns whether a setting follows the source.
pub(super) fn is_copied(key: &str) -> bool {
    !OWN_SETTINGS.iter().any(|prefix| key.starts_with(prefix))
}

/// A running consumer brings the source's leader epoch. If that were above this cluster's, it would
/// skip to the end.
fn first_epoch(source: &SourceTopic) -> Result<LeaderEpoch, String> {
    match source.partitions.iter().map(|it| it.leader_epoch.0).max().unwrap_or(0) {
        highest @ ..=SOURCE_EPOCH_MAX => Ok(LeaderEpoch(highest.max(0) + EPOCH_JUMP)),
        highest => Err(format!(
            "the topic's leader epoch {highest} at the source is too high: this cluster must \
             continue with a higher epoch"
        )),
    }
}

#[cfg(test)]
mod tests {
    use tidelog_types::BrokerId;

    use super::*;

    #[test]
    fn a_topics_own_setting_is_always_stored_and_a_default_if_it_differs() {
        const KEY: &str = "retention.ms";
        let controller = TopicSettings { retention_ms: 7, ..TopicSettings::default() };
        let brokers = [(BrokerId(1), Some(controller.clone()))].into();
        let here = BrokerDefaults { controller, brokers };
        for case @ (value, is_default, lacks_leader, stored, expected) in [
            ("7", false, false, None, Some("7")),
            ("7", false, false, Some("07"), None),
            ("7", true, false, None, None),
            ("30", true, false, None, Some("30")),
            ("7", true, false, Some("30"), Some("7")),
            ("7", true, true, Some("30"), None),
            ("-2", false, false, None, Some("-1")),
        ] {
            let inherited = is_default.then(|| KEY.into()).into_iter().collect();
            let source = SourceConfigs {
                values: [(KEY.into(), value.into())].into(),
                inherited,
                lacks_leader,
                ..SourceConfigs::default()
            };
            let stored = BTreeMap::from_iter(stored.map(|it| (KEY, it)));
            let found = changes(&here, &source, &Configs::new(), Some(&stored));
            assert_eq!(found.get(KEY).map(String::as_str), expected, "{case:?}");
        }
    }
}
