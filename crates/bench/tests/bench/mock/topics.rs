//! The mock broker's topic APIs: Metadata, ListOffsets, DescribeConfigs, create and delete.

use std::sync::atomic::Ordering;

use kafka_protocol::{
    messages::{
        BrokerId, CreateTopicsRequest, CreateTopicsResponse, DeleteTopicsResponse,
        DescribeConfigsResponse, ListOffsetsRequest, ListOffsetsResponse, MetadataRequest,
        MetadataResponse, TopicName,
        create_topics_response::CreatableTopicResult,
        delete_topics_response::DeletableTopicResult,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult},
        list_offsets_request::ListOffsetsPartition,
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        metadata_response::{
            MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
        },
    },
    protocol::StrBytes,
};
use tidelog_base::lock;
use tidelog_types::ErrorCode;

use super::{Fault, Mock};

impl Mock {
    pub(super) fn list_offsets(&self, request: &ListOffsetsRequest) -> ListOffsetsResponse {
        let topic = &request.topics[0];
        let earlier_requests = self.offset_requests.fetch_add(1, Ordering::SeqCst);
        let late = self.config.fault == Fault::LateLeader && earlier_requests < 3;
        let code = if late { ErrorCode::NotLeaderOrFollower } else { ErrorCode::None };
        let response = |requested: &ListOffsetsPartition| {
            let log = &self.logs[requested.partition_index as usize];
            let end = log.durable_end.load(Ordering::SeqCst);
            ListOffsetsPartitionResponse::default()
                .with_partition_index(requested.partition_index)
                .with_error_code(code.code())
                .with_offset(if requested.timestamp == -2 { lock(&log.state).start } else { end })
        };
        let topic = ListOffsetsTopicResponse::default()
            .with_name(topic.name.clone())
            .with_partitions(topic.partitions.iter().map(response).collect());
        ListOffsetsResponse::default().with_topics(vec![topic])
    }

    pub(super) fn metadata(&self, request: &MetadataRequest) -> MetadataResponse {
        let address = *lock(&self.advertised);
        let broker = MetadataResponseBroker::default()
            .with_node_id(BrokerId(1))
            .with_host(StrBytes::from_string(address.ip().to_string()))
            .with_port(i32::from(address.port()));
        let partition = |index| {
            MetadataResponsePartition::default()
                .with_partition_index(index)
                .with_leader_id(BrokerId(1))
        };
        let partitions = (0..self.logs.len() as i32).map(partition).collect();
        let name = request.topics.as_ref().and_then(|topics| topics[0].name.clone());
        let topic = MetadataResponseTopic::default().with_name(name);
        let topic = if self.has_topic() {
            topic.with_partitions(partitions)
        } else {
            topic.with_error_code(ErrorCode::UnknownTopicOrPartition.code())
        };
        MetadataResponse::default().with_brokers(vec![broker]).with_topics(vec![topic])
    }

    pub(super) fn create_topics(&self, request: &CreateTopicsRequest) -> CreateTopicsResponse {
        let name: &TopicName = &request.topics[0].name;
        let created_before = self.creations.fetch_add(1, Ordering::SeqCst);
        let code = if self.config.fault == Fault::OneTopic && created_before > 0 {
            ErrorCode::PolicyViolation
        } else if self.has_topic.swap(true, Ordering::SeqCst) {
            ErrorCode::TopicAlreadyExists
        } else {
            ErrorCode::None
        };
        let topic =
            CreatableTopicResult::default().with_name(name.clone()).with_error_code(code.code());
        CreateTopicsResponse::default().with_topics(vec![topic])
    }

    pub(super) fn delete_topics(&self) -> DeleteTopicsResponse {
        let keeps = self.config.fault == Fault::KeepsTopics;
        let code = if keeps { ErrorCode::TopicDeletionDisabled } else { ErrorCode::None };
        self.has_topic.store(keeps, Ordering::SeqCst);
        let topics = vec![DeletableTopicResult::default().with_error_code(code.code())];
        DeleteTopicsResponse::default().with_responses(topics)
    }

    pub(super) fn describe_configs(&self) -> DescribeConfigsResponse {
        let compacts = self.config.fault == Fault::Compacts;
        let policy = if compacts { "compact,delete" } else { "delete" };
        // Imitates Apache Kafka with a topic that syncs every message.
        let configs =
            [("cleanup.policy", policy), ("flush.messages", "1"), ("process.roles", "broker")];
        let configs = configs.map(|(name, value)| {
            DescribeConfigsResourceResult::default()
                .with_name(StrBytes::from_static_str(name))
                .with_value(Some(StrBytes::from_static_str(value)))
        });
        let topic = DescribeConfigsResult::default().with_configs(configs.into());
        DescribeConfigsResponse::default().with_results(vec![topic])
    }
}
