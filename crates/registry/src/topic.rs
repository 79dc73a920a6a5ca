//! The Kafka requests with which the registry finds, checks, creates, reads and writes its topic.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::{
    messages::{
        DescribeClusterRequest, DescribeConfigsRequest, DescribeGroupsRequest, FetchRequest,
        MetadataResponse,
    },
    protocol::Request,
};
use tidelog_client::{Client, ClientConfig, request_builders as build};
use tidelog_protocol::extensions::mirror::{self, MirrorRequest, MirrorResponse};
use tidelog_types::ErrorCode;
use tokio::time::timeout;
use uuid::Uuid;

use crate::RegistryConfig;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a broker may wait for records, for replicas or for the controller.
const BROKER_WAIT_MS: i32 = 4000;
/// How long another node may take to say that it doesn't know the topic either.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_millis(500);
/// Fetched records share a connection with heartbeats.
const FETCH_BYTES: i32 = 1 << 20;
/// The first versions that name the topic by its id, so that a new one of that name isn't used.
const METADATA_VERSION: i16 = 12;
const FETCH_VERSION: i16 = 13;
const PRODUCE_VERSION: i16 = 13;
/// The first version with the leader epoch.
const LIST_OFFSETS_VERSION: i16 = 4;
const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// Its methods fail with the reason, as a part of a sentence.
pub(crate) struct Topic {
    pub config: RegistryConfig,
    client: ClientConfig,
}

/// Where the topic is.
pub(crate) struct Location {
    pub id: Uuid,
    pub partitions: usize,
    pub leader_epoch: i32,
    leader: Option<String>,
}

/// How far a reader has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    /// The end of the last batch. Compaction may have removed that batch's last record.
    pub offset: i64,
    pub leader_epoch: i32,
}

impl Topic {
    pub fn new(config: RegistryConfig) -> Topic {
        let client = ClientConfig {
            client_id: "tidelog-registry".to_owned(),
            request_timeout: REQUEST_TIMEOUT,
            relay: Some(Arc::clone(&config.relay)),
            ..ClientConfig::default()
        };
        Topic { config, client }
    }

    /// Returns `None` if this node's metadata lacks the topic.
    pub async fn locate(&self) -> Result<Option<Location>, String> {
        let metadata = self.metadata(&self.config.server, &self.config.topic).await?;
        let topic = match metadata.topics.first() {
            Some(topic) if has_topic(&metadata) => topic,
            _ => return Ok(None),
        };
        check(topic.error_code)?;
        let first = topic.partitions.iter().find(|partition| partition.partition_index == 0);
        let leader = first.and_then(|partition| build::server_of(&metadata, partition.leader_id));
        let leader_epoch = first.map_or(-1, |partition| partition.leader_epoch);
        Ok(Some(Location {
            id: topic.topic_id,
            partitions: topic.partitions.len(),
            leader_epoch,
            leader,
        }))
    }

    /// Fails unless most nodes lack the topic too. This node's metadata may lag behind the first
    /// write.
    pub async fn confirm_absence(&self) -> Result<(), String> {
        let name = &self.config.topic;
        let own = self.metadata(&self.config.server, name).await?;
        let servers =
            own.brokers.iter().filter_map(|broker| build::server_of(&own, broker.node_id));
        let servers = Vec::from_iter(servers);
        let requests =
            servers.iter().map(|server| timeout(CONFIRMATION_TIMEOUT, self.metadata(server, name)));
        let mut confirmations = 0;
        for response in join_all(requests).await {
            let Ok(Ok(metadata)) = response else { continue };
            if has_topic(&metadata) {
                return Err("this node's metadata doesn't have it yet".to_owned());
            }
            confirmations += 1;
        }
        if 2 * confirmations < servers.len() {
            return Err("most nodes don't respond".to_owned());
        }
        Ok(())
    }

    /// Creates the topic with as many replicas as brokers run. The controller adds the others.
    pub async fn create(&self) -> Result<(), String> {
        let RegistryConfig { server, topic: name, replication_factor, .. } = &self.config;
        let brokers = self.metadata(server, name).await?.brokers.len();
        let replication_factor = (*replication_factor).min(brokers.try_into().unwrap_or(i16::MAX));
        let configs = &[("cleanup.policy", "compact")];
        let topic = build::NewTopic { name, partitions: 1, replication_factor, configs };
        let request = build::create_topic(&topic, BROKER_WAIT_MS);
        let response = self.call(server, &request, build::CREATE_TOPICS_VERSION).await?;
        let created = only(response.topics)?;
        if created.error_code == ErrorCode::TopicAlreadyExists as i16 {
            return Ok(());
        }
        check(created.error_code)
            .map_err(|why| created.error_message.map_or(why, |message| message.to_string()))
    }

    /// A new leader responds only once its high watermark covers all acknowledged records.
    pub async fn offset(
        &self,
        location: &Location,
        spec: build::OffsetSpec,
    ) -> Result<i64, String> {
        let mut request = build::list_offsets(build::topic_name(&self.config.topic), [0], spec);
        // Stale metadata must not hide an unclean election.
        request.topics[0].partitions[0].current_leader_epoch = location.leader_epoch;
        let response = self.call(location.leader()?, &request, LIST_OFFSETS_VERSION).await?;
        let partition = only(only(response.topics)?.partitions)?;
        check(partition.error_code)?;
        Ok(partition.offset)
    }

    /// Returns the next batches, or `None` if the log no longer has what the reader has read.
    pub async fn fetch(
        &self,
        location: &Location,
        from: Position,
    ) -> Result<Option<Bytes>, String> {
        self.fetch_with(location, from, |request| request.with_max_wait_ms(0)).await
    }

    /// Returns once the log has grown, or after a few seconds.
    pub async fn wait_for_records(
        &self,
        location: &Location,
        from: Position,
    ) -> Result<(), String> {
        let waiting =
            |request: FetchRequest| request.with_max_wait_ms(BROKER_WAIT_MS).with_max_bytes(1);
        self.fetch_with(location, from, waiting).await.map(drop)
    }

    async fn fetch_with(
        &self,
        location: &Location,
        from: Position,
        adjust: fn(FetchRequest) -> FetchRequest,
    ) -> Result<Option<Bytes>, String> {
        let mut request = adjust(build::fetch(Default::default(), [(0, from.offset)], FETCH_BYTES));
        request.topics[0].topic_id = location.id;
        request.topics[0].partitions[0].last_fetched_epoch = from.leader_epoch;
        let response = self.call(location.leader()?, &request, FETCH_VERSION).await?;
        let partition = only(only(response.responses)?.partitions)?;
        if partition.error_code == ErrorCode::OffsetOutOfRange as i16
            || partition.diverging_epoch.end_offset >= 0
        {
            return Ok(None);
        }
        check(partition.error_code)?;
        Ok(Some(partition.records.unwrap_or_default()))
    }

    /// Returns the partition's error code.
    pub async fn produce(&self, location: &Location, batch: Bytes) -> Result<i16, String> {
        let mut request = build::produce(Default::default(), 0, batch, -1, BROKER_WAIT_MS);
        request.topic_data[0].topic_id = location.id;
        let response = self.call(location.leader()?, &request, PRODUCE_VERSION).await?;
        Ok(only(only(response.responses)?.partition_responses)?.error_code)
    }

    pub async fn cleanup_policy(&self) -> Result<String, String> {
        let keys = Some(&["cleanup.policy"][..]);
        let resource = build::config_resource(build::TOPIC_RESOURCE, &self.config.topic, keys);
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        let response = self.call(&self.config.server, &request, build::DESCRIBE_CONFIGS_VERSION);
        let result = only(response.await?.results)?;
        check(result.error_code)?;
        Ok(only(result.configs)?.value.unwrap_or_default().to_string())
    }

    /// Returns the name of the mirror that copies the topic, if one does.
    pub async fn mirror(&self) -> Result<Option<String>, String> {
        let describe = MirrorRequest::Describe { name: None, with_partitions: false };
        let fields = [(mirror::TAG, mirror::encode(&describe))].into();
        let request = DescribeClusterRequest::default().with_unknown_tagged_fields(fields);
        let response = self.call(&self.config.server, &request, 0).await?;
        check(response.error_code)?;
        let field = response.unknown_tagged_fields.get(&mirror::TAG);
        let described = field.and_then(|bytes| mirror::decode(bytes));
        let MirrorResponse { mirrors, .. } = described.ok_or("the response is malformed")?;
        let is_copied = |topic: &mirror::TopicReport| {
            topic.name == self.config.topic && topic.state != mirror::TopicState::Promoted
        };
        let copying = mirrors.into_iter().find(|mirror| mirror.topics.iter().any(is_copied));
        Ok(copying.map(|mirror| mirror.definition.name))
    }

    /// Returns whether the group of Confluent's registry has members.
    pub async fn has_other_registry(&self) -> Result<bool, String> {
        let RegistryConfig { server, confluent_group: group, .. } = &self.config;
        // Looking for a coordinator would create that topic.
        if group.is_empty() || !has_topic(&self.metadata(server, OFFSETS_TOPIC).await?) {
            return Ok(false);
        }
        let request = build::find_coordinator(build::CoordinatorType::Group, group);
        let found = self.call(server, &request, build::FIND_COORDINATOR_VERSION).await?;
        check(found.error_code)?;
        let request = DescribeGroupsRequest::default().with_groups(vec![build::group_id(group)]);
        let response = self.call(&format!("{}:{}", found.host, found.port), &request, 0).await?;
        let described = only(response.groups)?;
        check(described.error_code)?;
        Ok(!described.members.is_empty())
    }

    async fn metadata(&self, server: &str, topic: &str) -> Result<MetadataResponse, String> {
        self.call(server, &build::metadata(topic), METADATA_VERSION).await
    }

    async fn call<R: Request>(
        &self,
        server: &str,
        request: &R,
        version: i16,
    ) -> Result<R::Response, String> {
        let client = Client::connect(server, &self.client).await.map_err(|why| why.to_string())?;
        client.call(request, version).await.map_err(|why| format!("broker {server}: {why}"))
    }
}

impl Location {
    fn leader(&self) -> Result<&str, String> {
        self.leader.as_deref().ok_or_else(|| "it has no leader".to_owned())
    }
}

pub(crate) fn check(code: i16) -> Result<(), String> {
    match ErrorCode::from_wire(code) {
        Some(ErrorCode::None) => Ok(()),
        known => {
            let name = known.map_or_else(|| code.to_string(), ErrorCode::name);
            Err(format!("a broker responds with {name}"))
        }
    }
}

fn has_topic(metadata: &MetadataResponse) -> bool {
    metadata
        .topics
        .iter()
        .any(|topic| topic.error_code != ErrorCode::UnknownTopicOrPartition as i16)
}

fn only<T>(items: Vec<T>) -> Result<T, String> {
    items.into_iter().next().ok_or_else(|| "a broker's response is empty".to_owned())
}
