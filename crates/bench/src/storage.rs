//! What an acknowledgement is worth at a broker: whether it syncs first, and onto what.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use kafka_protocol::messages::DescribeConfigsRequest;
use tidelog_client::{Client, ClientConfig, resolve};

use crate::{
    measure::process,
    report::{Durability, Storage},
    requests::{
        self, BROKER_RESOURCE, DESCRIBE_CONFIGS_VERSION, METADATA_VERSION, TOPIC_RESOURCE,
        config_resource,
    },
};

const BROKER_SETTINGS: &[&str] =
    &["wal.durability", "log.dirs", "log.dir", "process.roles", "zookeeper.connect"];

/// Asks the leader of a topic's first partition, whose process may be named. What it does not tell
/// stays unknown.
///
/// # Errors
/// When a broker is gone, or the partition has no leader yet.
pub(crate) async fn ask(client: &Client, topic: &str, pid: Option<u32>) -> Result<Storage> {
    if !client.serves::<DescribeConfigsRequest>().await? {
        return Ok(Storage::default());
    }
    let metadata = client.call(&requests::metadata(topic), METADATA_VERSION).await?;
    let partition = metadata.topics.first().and_then(|topic| topic.partitions.first());
    let leader = partition.map(|partition| partition.leader_id);
    let server = leader.and_then(|leader| requests::server_of(&metadata, leader));
    let address = resolve(&server.context("the topic's first partition has no leader")?)?;
    let request = DescribeConfigsRequest::default().with_resources(vec![
        config_resource(TOPIC_RESOURCE, topic, Some(&["flush.messages"])),
        config_resource(
            BROKER_RESOURCE,
            &leader.unwrap_or_default().0.to_string(),
            Some(BROKER_SETTINGS),
        ),
    ]);
    let client = Client::connect(address, ClientConfig::default()).await?;
    let answer = client.call(&request, DESCRIBE_CONFIGS_VERSION).await?;
    let configs = answer.results.iter().flat_map(|resource| &resource.configs);
    let told = configs.filter_map(|config| Some((config.name.as_str(), config.value.as_deref()?)));
    let told: BTreeMap<&str, &str> = told.collect();
    let directories = told.get("log.dirs").or_else(|| told.get("log.dir"));
    let file_system = pid.zip(directories).and_then(|(pid, of)| process::file_system(pid, of));
    Ok(Storage { file_system, ..judge(&told) })
}

/// What settings say. `flush.messages` alone says nothing: other brokers tell it too, and do as
/// they like.
fn judge(settings: &BTreeMap<&str, &str>) -> Storage {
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
    fn a_brokers_own_settings_say_whether_it_syncs() {
        let kafka = ("process.roles", "broker");
        let forever = ("flush.messages", "9223372036854775807");
        for (settings, expected) in [
            (vec![("wal.durability", "synced"), forever], "synced (wal.durability=synced)"),
            (
                vec![("wal.durability", "page-cache")],
                "in the page cache (wal.durability=page-cache)",
            ),
            (vec![kafka, ("flush.messages", "1")], "synced (flush.messages=1)"),
            (vec![kafka, forever], "in the page cache (flush.messages=9223372036854775807)"),
            (vec![kafka], "unknown"),
            (vec![forever], "unknown"),
        ] {
            let told = judge(&settings.iter().copied().collect()).to_string();
            let expected = format!("Acknowledged: {expected}. File system: unknown. ");
            assert!(told.starts_with(&expected), "{settings:?}: {told}");
        }
    }
}
