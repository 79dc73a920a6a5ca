//! Helpers that compare metadata across nodes, both as reported to clients and as stored on disk.

use std::{
    collections::BTreeMap,
    io,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use kafka_protocol::messages::{
    DescribeConfigsRequest, MetadataRequest, describe_configs_request::DescribeConfigsResource,
    metadata_response::MetadataResponsePartition,
};
use serde_json::Value;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{run, tidelog},
    wire::{Wire, text},
};
use uuid::Uuid;

/// Kafka's resource type for topics. `TOPIC_CONFIG_SOURCE` is its `DYNAMIC_TOPIC_CONFIG` source.
const TOPIC: i8 = 2;
const TOPIC_CONFIG_SOURCE: i8 = 1;
/// Interval between polls while the nodes' metadata still differs.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// All metadata that one node reports to clients.
#[derive(Debug, Clone, PartialEq)]
pub struct Image {
    cluster_id: String,
    /// Address of each broker.
    brokers: BTreeMap<i32, String>,
    pub topics: BTreeMap<String, Topic>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct Topic {
    pub id: Uuid,
    pub partitions: Vec<MetadataResponsePartition>,
    /// The topic's config overrides.
    pub settings: BTreeMap<String, String>,
}

impl Image {
    pub fn of(wire: &mut Wire) -> io::Result<Image> {
        let response = wire.call(&MetadataRequest::default().with_topics(None), 12)?;
        let brokers = response.brokers.iter();
        let brokers = brokers.map(|it| (it.node_id.0, format!("{}:{}", it.host, it.port)));
        let topics = response.topics.into_iter().map(|mut topic| {
            assert_eq!(topic.error_code, 0, "{:?}", topic.name);
            topic.partitions.sort_by_key(|partition| partition.partition_index);
            let name = topic.name.expect("this version tells names").0.to_string();
            let (id, partitions) = (topic.topic_id, topic.partitions);
            (name, Topic { id, partitions, settings: BTreeMap::new() })
        });
        let mut image = Image {
            cluster_id: response.cluster_id.expect("every node has one").to_string(),
            brokers: brokers.collect(),
            topics: topics.collect(),
        };
        image.add_settings(wire)?;
        Ok(image)
    }

    fn add_settings(&mut self, wire: &mut Wire) -> io::Result<()> {
        let resource = |name: &String| {
            DescribeConfigsResource::default()
                .with_resource_type(TOPIC)
                .with_resource_name(text(name))
                .with_configuration_keys(None)
        };
        let resources = self.topics.keys().map(resource).collect();
        let request = DescribeConfigsRequest::default().with_resources(resources);
        for described in wire.call(&request, 4)?.results {
            // The topic may have been deleted since the Metadata request.
            let Some(topic) = self.topics.get_mut(&*described.resource_name) else { continue };
            let own =
                described.configs.into_iter().filter(|it| it.config_source == TOPIC_CONFIG_SOURCE);
            let own = own.map(|it| (it.name.to_string(), it.value.unwrap_or_default().to_string()));
            topic.settings = own.collect();
        }
        Ok(())
    }

    /// Describes the first difference between the two images, if any.
    fn difference(&self, other: &Image) -> Option<String> {
        if (&self.cluster_id, &self.brokers) != (&other.cluster_id, &other.brokers) {
            let [one, other] =
                [self, other].map(|it| format!("{} {:?}", it.cluster_id, it.brokers));
            return Some(format!("{one} and {other}"));
        }
        let mut names = self.topics.keys().chain(other.topics.keys());
        let name = names.find(|name| self.topics.get(*name) != other.topics.get(*name))?;
        Some(format!("{name}: {:?} and {:?}", self.topics.get(name), other.topics.get(name)))
    }
}

/// Waits until all nodes report the same metadata, and returns it.
pub fn common_image(cluster: &Cluster) -> Image {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    loop {
        // A broker that is still fenced closes a connection at its second Metadata request.
        let image = |node: usize| Image::of(&mut cluster[node].wire()).expect("a response");
        let images: Vec<Image> = cluster.numbers().map(image).collect();
        let differs = images.iter().find_map(|image| images[0].difference(image));
        let Some(difference) = differs else { return images.into_iter().next().expect("a node") };
        assert!(Instant::now() < deadline, "nodes differ: {difference}");
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Asserts that the stopped nodes' metadata logs match at every index that they share with node 1.
pub fn assert_same_logs(cluster: &Cluster) {
    let logs: Vec<_> = cluster.numbers().map(|node| log(cluster[node].dir())).collect();
    for (node, log) in cluster.numbers().zip(&logs) {
        let common: Vec<u64> = log.keys().copied().filter(|i| logs[0].contains_key(i)).collect();
        assert!(!common.is_empty(), "nodes 1 and {node} have no index in common");
        for index in common {
            assert_eq!(log[&index], logs[0][&index], "index {index} on nodes 1 and {node}");
        }
    }
}

/// Returns the term and records of each committed entry still in a data directory, by index.
fn log(dir: &Path) -> BTreeMap<u64, (u64, Value)> {
    let raft = |arguments: &[&str]| -> Value {
        let mut command = Command::new(tidelog());
        command.arg("raft").args(arguments).args(["--output", "json", "--data-dir"]).arg(dir);
        serde_json::from_str(&run(command, "")).expect("JSON")
    };
    let committed = raft(&["status"])["commit_index"].as_u64().expect("an index");
    let entries = raft(&["log", "--count", "100000000"]);
    let entries = entries.as_array().expect("a list").iter().map(|entry| {
        let number = |name: &str| entry[name].as_u64().expect("a number");
        (number("index"), (number("term"), entry["records"].clone()))
    });
    entries.filter(|(index, _)| *index <= committed).collect()
}
