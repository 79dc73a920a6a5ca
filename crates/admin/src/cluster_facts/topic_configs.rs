//! Queries the topic settings that health checks depend on.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    DescribeConfigsRequest, describe_configs_response::DescribeConfigsResult,
};
use tidelog_client::{
    Cluster,
    request_builders::{DESCRIBE_CONFIGS_VERSION, TOPIC_RESOURCE, config_resource},
};
use tidelog_types::ErrorCode;

use crate::{
    command_error::Failure, config::settings::Origin,
    reassignment::throttle_settings::KAFKA_REPLICAS,
};

pub(crate) const MIN_INSYNC: &str = "min.insync.replicas";
const CLEANUP_POLICY: &str = "cleanup.policy";
const SEGMENT_BYTES: &str = "segment.bytes";
const IS_TIERED: &str = "remote.storage.enable";
const IS_COPY_DISABLED: &str = "remote.log.copy.disable";
/// Tidelog's default `min.insync.replicas` for a partition with at least `DEFAULT_REPLICAS`.
const DEFAULT_MIN_ISR: usize = 2;
const DEFAULT_REPLICAS: usize = 3;
/// The maximum number of topics in one request.
const TOPICS_AT_ONCE: usize = 1000;

/// Some settings of a topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct TopicConfig {
    pub min_insync_replicas: usize,
    /// Whether Tidelog's default minimum applies. It depends on each partition's replica count, and
    /// DescribeConfigs reports that of the smallest partition.
    pub has_default_minimum: bool,
    /// The setting that limits the topic's size on the brokers' disks, if one does.
    pub size_limit: Option<SizeLimit>,
    /// `segment.bytes`
    pub segment_bytes: u64,
    /// Whether it lists replicas for Kafka's replication throttle.
    pub has_throttled_replicas: bool,
}

/// A setting that limits the size of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeLimit {
    /// `retention.bytes`, which deletes records.
    Retention,
    /// `local.retention.bytes` of a tiered topic, whose records stay in the remote store.
    LocalRetention,
}

impl TopicConfig {
    /// Returns how many of a partition's `replicas` must be in sync for a write with `acks=all`.
    pub fn min_isr(&self, replicas: usize) -> usize {
        let configured = match self.has_default_minimum {
            true if replicas >= DEFAULT_REPLICAS => DEFAULT_MIN_ISR,
            true => 1,
            false => self.min_insync_replicas,
        };
        configured.min(replicas).max(1)
    }
}

/// Describes these topics, except for those that were deleted meanwhile.
///
/// # Errors
/// Fails if the user may not describe the settings of one of them.
pub async fn describe_topic_configs(
    cluster: &Cluster,
    is_tidelog: bool,
    topics: BTreeSet<&str>,
) -> Result<BTreeMap<String, TopicConfig>, Failure> {
    let keys = [MIN_INSYNC, CLEANUP_POLICY, SEGMENT_BYTES, IS_TIERED, IS_COPY_DISABLED];
    let keys = [&keys[..], &KAFKA_REPLICAS].concat();
    let resource = |name: &&str| config_resource(TOPIC_RESOURCE, name, Some(&keys));
    let mut configs = BTreeMap::new();
    for names in Vec::from_iter(topics).chunks(TOPICS_AT_ONCE) {
        let resources = names.iter().map(resource).collect();
        let request = DescribeConfigsRequest::default().with_resources(resources);
        for topic in cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results {
            let name = topic.resource_name.to_string();
            if topic.error_code == 0 {
                configs.insert(name, config_of(&topic, is_tidelog));
            } else if topic.error_code != ErrorCode::UnknownTopicOrPartition.code() {
                let what = format!("cannot read the settings of topic {name}");
                let message = topic.error_message.as_deref();
                return Err(Failure::from_code(topic.error_code, what, message));
            }
        }
    }
    Ok(configs)
}

pub(crate) fn config_of(topic: &DescribeConfigsResult, is_tidelog: bool) -> TopicConfig {
    let config = |key| topic.configs.iter().find(|it| it.name.as_str() == key);
    let value = |key| config(key)?.value.as_deref();
    let origin = config(MIN_INSYNC).map(|it| Origin::from_wire(it.config_source));
    let is_on = |key| value(key).is_some_and(|text| text.trim().eq_ignore_ascii_case("true"));
    let has_retention = value(CLEANUP_POLICY).is_some_and(|policy| policy.contains("delete"));
    let size_limit = match is_on(IS_TIERED) {
        true => (!is_on(IS_COPY_DISABLED)).then_some(SizeLimit::LocalRetention),
        false => has_retention.then_some(SizeLimit::Retention),
    };
    TopicConfig {
        has_default_minimum: is_tidelog && origin == Some(Origin::Default),
        min_insync_replicas: value(MIN_INSYNC).and_then(|text| text.parse().ok()).unwrap_or(1),
        size_limit,
        segment_bytes: value(SEGMENT_BYTES).and_then(|text| text.parse().ok()).unwrap_or(0),
        has_throttled_replicas: KAFKA_REPLICAS
            .iter()
            .any(|key| value(key).is_some_and(|list| !list.trim().is_empty())),
    }
}
