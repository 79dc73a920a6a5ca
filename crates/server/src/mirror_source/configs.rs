//! Reads the settings of the source's topics.
//!
//! A broker describes any topic with the defaults of its own file, but only a leader's defaults
//! delete records. So one broker describes all topics, and each leader a few.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use kafka_protocol::messages::DescribeConfigsRequest;
use tidelog_broker::mirror::SourceConfigs;
use tidelog_client::request_builders::{TOPIC_RESOURCE, config_resource};
use tidelog_types::{
    BrokerId,
    deletion_settings::{DELETION_SETTINGS, keeps_most},
};

use super::{
    Result,
    connection::{Connection, check, malformed, try_join_requests},
    session::Session,
};

const TOPICS_PER_REQUEST: usize = 200;
/// Kafka's source of a value that a topic has of its own.
const TOPIC_CONFIG: i8 = 1;
/// Kafka's source of a value that is set nowhere.
pub(super) const DEFAULT_CONFIG: i8 = 5;

/// Each broker's defaults, by key.
type Defaults = BTreeMap<BrokerId, BTreeMap<String, String>>;

pub(super) async fn read(
    session: &mut Session,
    topics: Vec<Arc<str>>,
) -> Result<Vec<Result<SourceConfigs>>> {
    if topics.is_empty() {
        return Ok(Vec::new());
    }
    let broker = session.any_broker().await?;
    let calls = Vec::from_iter(topics.chunks(TOPICS_PER_REQUEST).map(|it| describe(&broker, it)));
    let mut all = Vec::from_iter(try_join_requests(calls).await?.into_iter().flatten());
    let samples = Vec::from_iter(BTreeSet::from_iter(DELETION_SETTINGS.iter().filter_map(|it| {
        let inherits = |found: &SourceConfigs| found.inherited.contains(it.0);
        Some(Arc::clone(&topics[all.iter().position(|it| it.as_ref().is_ok_and(inherits))?]))
    })));
    let leaders = topics.iter().filter_map(|topic| session.leaders.get(topic));
    let leaders = Vec::from_iter(BTreeSet::from_iter(leaders.flatten().flatten().copied()));
    // The requests for offsets report a leader that fails.
    let defaults = read_defaults(session, &leaders, &samples).await.unwrap_or_default();
    for (topic, configs) in topics.iter().zip(&mut all) {
        if let (Some(leaders), Ok(configs)) = (session.leaders.get(topic), configs) {
            apply_defaults(configs, leaders, &defaults);
        }
    }
    Ok(all)
}

/// Returns the defaults that these topics inherit on each of these brokers.
async fn read_defaults(
    session: &mut Session,
    brokers: &[BrokerId],
    topics: &[Arc<str>],
) -> Result<Defaults> {
    let connections = session.brokers(if topics.is_empty() { &[] } else { brokers }).await?;
    let calls = Vec::from_iter(connections.iter().map(|broker| describe(broker, topics)));
    let inherited = |SourceConfigs { values, inherited, .. }| {
        values.into_iter().filter(move |(key, _)| inherited.contains(key))
    };
    let described = try_join_requests(calls).await?.into_iter();
    let defaults = described.map(|it| it.into_iter().flatten().flat_map(inherited).collect());
    Ok(brokers.iter().copied().zip(defaults).collect())
}

fn apply_defaults(
    configs: &mut SourceConfigs,
    leaders: &BTreeSet<Option<BrokerId>>,
    defaults: &Defaults,
) {
    for (key, _) in DELETION_SETTINGS.iter().filter(|it| configs.inherited.contains(it.0)) {
        let values = leaders.iter().filter_map(|id| defaults.get(&(*id)?)?.get(*key).cloned());
        configs.lacks_leader |= values.clone().count() < leaders.len();
        let most = values.reduce(|a, b| if a == b { a } else { keeps_most(&a, &b) });
        if most.is_some() && most.as_ref() != configs.values.get(*key) {
            configs.built_in.remove(*key);
        }
        configs.values.extend(most.map(|value| ((*key).to_owned(), value)));
    }
}

async fn describe(broker: &Connection, topics: &[Arc<str>]) -> Result<Vec<Result<SourceConfigs>>> {
    let resources = topics.iter().map(|topic| config_resource(TOPIC_RESOURCE, topic, None));
    let request = DescribeConfigsRequest::default().with_resources(resources.collect());
    let results = broker.call(&request).await?.results;
    let results = BTreeMap::from_iter(results.iter().map(|it| (it.resource_name.as_str(), it)));
    let of_topic = |topic: &Arc<str>| {
        let result = results.get(&**topic).ok_or_else(|| malformed("no settings for the topic"))?;
        check(result.error_code, "DescribeConfigs", format_args!("the topic {topic}"))?;
        let mut configs = SourceConfigs::default();
        for config in &result.configs {
            let (key, Some(value)) = (config.name.to_string(), &config.value) else { continue };
            configs.inherited.extend((config.config_source != TOPIC_CONFIG).then(|| key.clone()));
            configs.built_in.extend((config.config_source == DEFAULT_CONFIG).then(|| key.clone()));
            configs.values.insert(key, value.to_string());
        }
        Ok(configs)
    };
    Ok(topics.iter().map(of_topic).collect())
}
