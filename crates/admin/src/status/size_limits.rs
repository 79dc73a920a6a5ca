//! Queries the settings that limit the size of each topic's replicas on the brokers' disks.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    DescribeConfigsRequest, MetadataRequest, describe_configs_response::DescribeConfigsResult,
};
use tidelog_client::{
    Cluster,
    request_builders::{DESCRIBE_CONFIGS_VERSION, TOPIC_RESOURCE, config_resource, metadata_of},
};
use tidelog_types::acl::AclOperation;

use crate::{
    cluster_facts::{
        ClusterFacts,
        topic_configs::{MIN_INSYNC, SizeLimit, TopicConfig, config_of},
    },
    command_error::Failure,
};

const CLEANUP_POLICY: &str = "cleanup.policy";
const RETENTION_BYTES: &str = "retention.bytes";
const LOCAL_BYTES: &str = "local.retention.bytes";
const LOCAL_MS: &str = "local.retention.ms";
const IS_TIERED: &str = "remote.storage.enable";
const IS_COPY_DISABLED: &str = "remote.log.copy.disable";
/// The value with which a local setting takes that of the whole log.
const AS_WHOLE_LOG: i64 = -2;
/// The first version of Metadata that says what the user may do with a topic (KIP-430).
const RIGHTS_VERSION: i16 = 8;
/// The maximum number of topics in one request.
const TOPICS_AT_ONCE: usize = 1000;

/// The size to which retention lets each replica of a topic grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaLimit {
    pub bytes: u64,
    /// The setting that lowers it. `None` if that would also delete a remote log.
    pub setting: Option<SizeLimit>,
}

/// What one pass over the settings of all topics finds, by topic.
#[derive(Debug, Default)]
pub(super) struct DescribedTopics {
    pub limits: BTreeMap<String, ReplicaLimit>,
    /// Only [`TopicConfig::min_isr`] is valid in these.
    pub min_insync: BTreeMap<String, TopicConfig>,
}

/// Describes the topics whose settings the user may describe. For those in `with_min_insync` it
/// also reads `min.insync.replicas`, which saves a second pass over what may be all topics.
pub(super) async fn describe(
    cluster: &Cluster,
    facts: &ClusterFacts,
    with_min_insync: &BTreeSet<&str>,
) -> Result<DescribedTopics, Failure> {
    let keys =
        [CLEANUP_POLICY, RETENTION_BYTES, LOCAL_BYTES, LOCAL_MS, IS_TIERED, IS_COPY_DISABLED];
    let more_keys = [&keys[..], &[MIN_INSYNC]].concat();
    let resource = |name: &String| {
        let keys = if with_min_insync.contains(name.as_str()) { &more_keys[..] } else { &keys[..] };
        config_resource(TOPIC_RESOURCE, name, Some(keys))
    };
    let mut described = DescribedTopics::default();
    for names in describable_topics(cluster, facts).await?.chunks(TOPICS_AT_ONCE) {
        let resources = names.iter().map(resource).collect();
        let request = DescribeConfigsRequest::default().with_resources(resources);
        for topic in cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await?.results {
            if let Some(limit) = limit_of(|key| value_of(&topic, key)) {
                described.limits.insert(topic.resource_name.to_string(), limit);
            }
            if value_of(&topic, MIN_INSYNC).is_some() {
                let config = config_of(&topic, facts.is_tidelog());
                described.min_insync.insert(topic.resource_name.to_string(), config);
            }
        }
    }
    Ok(described)
}

/// Queries the user's rights first. Otherwise each run would add a refusal for every topic to the
/// audit log, and raise the alert for refused requests.
async fn describable_topics(
    cluster: &Cluster,
    facts: &ClusterFacts,
) -> Result<Vec<String>, Failure> {
    let mut reports = facts.nodes.values().filter_map(|node| node.report.as_ref()).peekable();
    if reports.peek().is_some() && reports.all(|report| !report.has_authorizer) {
        let partitions = facts.partitions.iter().filter(|it| !it.is_internal && it.index == 0);
        return Ok(partitions.map(|partition| partition.topic.clone()).collect());
    }
    let Some(version) = cluster.version::<MetadataRequest>(RIGHTS_VERSION..=RIGHTS_VERSION) else {
        return Ok(Vec::new());
    };
    let request = metadata_of(None).with_include_topic_authorized_operations(true);
    let right = 1 << AclOperation::DescribeConfigs.code();
    let mut topics = cluster.send(&request, version).await?.topics;
    topics.retain(|topic| !topic.is_internal && topic.topic_authorized_operations & right != 0);
    Ok(topics.into_iter().filter_map(|topic| Some(topic.name?.to_string())).collect())
}

fn value_of<'a>(topic: &'a DescribeConfigsResult, key: &str) -> Option<&'a str> {
    let config = topic.configs.iter().find(|config| config.name.as_str() == key)?;
    config.value.as_deref().map(str::trim)
}

/// Returns `None` if no size limits the replicas, or a setting is unknown.
fn limit_of<'a>(value: impl Fn(&str) -> Option<&'a str>) -> Option<ReplicaLimit> {
    let is_on = |key| value(key).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    let number = |key| value(key)?.parse::<i64>().ok();
    if !value(CLEANUP_POLICY)?.contains("delete") {
        return None;
    }
    let (bytes, setting) = if !is_on(IS_TIERED) {
        (number(RETENTION_BYTES)?, Some(SizeLimit::Retention))
    } else if is_on(IS_COPY_DISABLED) {
        (number(RETENTION_BYTES)?, None)
    } else if number(LOCAL_BYTES)? != AS_WHOLE_LOG {
        (number(LOCAL_BYTES)?, Some(SizeLimit::LocalRetention))
    } else if number(LOCAL_MS)? == AS_WHOLE_LOG {
        (number(RETENTION_BYTES)?, Some(SizeLimit::LocalRetention))
    } else {
        // A time limits the local log, and `retention.bytes` is meant for the remote store.
        return None;
    };
    // Some tools write the largest number instead of -1.
    (0..i64::MAX).contains(&bytes).then(|| ReplicaLimit { bytes: bytes.unsigned_abs(), setting })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_size_that_applies_to_the_local_disk_is_a_limit() {
        let usual = [
            (CLEANUP_POLICY, "delete"),
            (RETENTION_BYTES, "900"),
            (LOCAL_BYTES, "-2"),
            (LOCAL_MS, "-2"),
        ];
        let (total, local) = (Some(SizeLimit::Retention), Some(SizeLimit::LocalRetention));
        let tiered = (IS_TIERED, "true");
        for (changes, expected) in [
            (&[][..], Some((900, total))),
            (&[(RETENTION_BYTES, "-1")], None),
            (&[(RETENTION_BYTES, "9223372036854775807")], None),
            (&[(RETENTION_BYTES, "")], None),
            (&[(CLEANUP_POLICY, "compact")], None),
            (&[(CLEANUP_POLICY, "compact,delete")], Some((900, total))),
            (&[(LOCAL_BYTES, "50")], Some((900, total))),
            (&[tiered], Some((900, local))),
            (&[tiered, (LOCAL_BYTES, "50")], Some((50, local))),
            (&[tiered, (LOCAL_BYTES, "-1")], None),
            (&[tiered, (LOCAL_MS, "3600000")], None),
            (&[tiered, (IS_COPY_DISABLED, "true")], Some((900, None))),
        ] {
            let settings = BTreeMap::from_iter(usual.iter().chain(changes).copied());
            let limit = limit_of(|key| settings.get(key).copied());
            assert_eq!(limit.map(|limit| (limit.bytes, limit.setting)), expected, "{changes:?}");
        }
        assert_eq!(limit_of(|_| None), None, "a refused or deleted topic has no settings");
    }
}
