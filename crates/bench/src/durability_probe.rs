//! Determines from a broker's settings whether it syncs before acknowledging, and which file system
//! it uses.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use kafka_protocol::messages::DescribeConfigsRequest;
use tidelog_client::{Client, ClientConfig};

use crate::{
    measure::process_usage,
    report::{Durability, Storage},
    request_builders::{
        self, BROKER_RESOURCE, DESCRIBE_CONFIGS_VERSION, METADATA_VERSION, TOPIC_RESOURCE,
        config_resource,
    },
};

const BROKER_SETTINGS: &[&str] =
    &["wal.durability", "log.dirs", "log.dir", "process.roles", "zookeeper.connect"];

/// Queries the durability settings of the leader of the topic's first partition. With `pid`, also
/// looks up that process's file system. Anything that the broker does not report stays unknown.
///
/// # Errors
/// When a broker is unreachable, or the partition has no leader yet.
pub(crate) async fn probe(
    client: &Client,
    config: &ClientConfig,
    topic: &str,
    pid: Option<u32>,
) -> Result<Storage> {
    if !client.serves::<DescribeConfigsRequest>().await? {
        return Ok(Storage::default());
    }
    let metadata = client.call(&request_builders::metadata(topic), METADATA_VERSION).await?;
    let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
    let leader = partition.map(|partition| partition.leader_id);
    let server = leader.and_then(|leader| request_builders::server_of(&metadata, leader));
    let server = server.context("the topic's first partition has no leader")?;
    let request = DescribeConfigsRequest::default().with_resources(vec![
        config_resource(TOPIC_RESOURCE, topic, Some(&["flush.messages"])),
        config_resource(
            BROKER_RESOURCE,
            &leader.unwrap_or_default().0.to_string(),
            Some(BROKER_SETTINGS),
        ),
    ]);
    let client = Client::connect(&server, config).await?;
    let response = client.call(&request, DESCRIBE_CONFIGS_VERSION).await?;
    let configs = response.results.iter().flat_map(|resource| &resource.configs);
    let settings =
        configs.filter_map(|config| Some((config.name.as_str(), config.value.as_deref()?)));
    let settings: BTreeMap<&str, &str> = settings.collect();
    let directories = settings.get("log.dirs").or_else(|| settings.get("log.dir"));
    let file_system =
        pid.zip(directories).and_then(|(pid, of)| process_usage::file_system(pid, of));
    Ok(Storage { file_system, ..infer_durability(&settings) })
}

/// Infers the broker implementation and its durability from its settings. `flush.messages` is
/// trusted only for Apache Kafka, because other brokers report it without honouring it.
fn infer_durability(settings: &BTreeMap<&str, &str>) -> Storage {
    let is_kafka =
        ["process.roles", "zookeeper.connect"].iter().any(|of| settings.contains_key(of));
    let (software, setting, synced) = match settings.get("wal.durability") {
        Some(_) => ("Tidelog", "wal.durability", "synced"),
        None if is_kafka => ("Apache Kafka", "flush.messages", "1"),
        None => return Storage::default(),
    };
    let value = settings.get(setting).copied();
    let durability = match value {
        None => Durability::Unknown,
        Some(value) if value == synced => Durability::Synced,
        Some(_) => Durability::PageCache,
    };
    Storage {
        software: Some(software.to_owned()),
        durability,
        setting: value.map(|value| format!("{setting}={value}")),
        file_system: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durability_is_inferred_from_the_brokers_own_settings() {
        let kafka = ("process.roles", "broker");
        let forever = ("flush.messages", "9223372036854775807");
        for (settings, expected) in [
            (vec![("wal.durability", "synced"), forever], "synced (wal.durability=synced)"),
            (
                vec![("wal.durability", "page-cache")],
                "in the page cache, not synced to disk (wal.durability=page-cache)",
            ),
            (vec![kafka, ("flush.messages", "1")], "synced (flush.messages=1)"),
            (
                vec![kafka, forever],
                "in the page cache, not synced to disk (flush.messages=9223372036854775807)",
            ),
            (vec![kafka], "unknown"),
            (vec![forever], "unknown"),
        ] {
            let told = infer_durability(&settings.iter().copied().collect()).to_string();
            let expected = format!("Acknowledged: {expected}. File system: unknown. ");
            assert!(told.starts_with(&expected), "{settings:?}: {told}");
        }
    }
}
