//! Tests that every advertised version of every API gets a response in that version's format.

use bytes::Bytes;
use tidelog_net::request_handler_trait::CloseReason;
use tidelog_protocol::{
    ApiKey,
    api_versions::TABLE,
    kafka_protocol::messages::{
        AlterConfigsRequest, ApiVersionsRequest, BrokerId, CreatePartitionsRequest,
        CreateTopicsRequest, DeleteRecordsRequest, DeleteTopicsRequest, DescribeClusterRequest,
        DescribeConfigsRequest, DescribeLogDirsRequest, DescribeProducersRequest,
        DescribeQuorumRequest, DescribeTopicPartitionsRequest, FindCoordinatorRequest,
        IncrementalAlterConfigsRequest, InitProducerIdRequest, ListConfigResourcesRequest,
        ListOffsetsRequest, MetadataRequest, OffsetForLeaderEpochRequest, TopicName,
        UpdateFeaturesRequest, alter_configs_request,
        create_partitions_request::CreatePartitionsTopic,
        create_topics_request::CreatableTopic,
        delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
        delete_topics_request::DeleteTopicState,
        describe_configs_request::DescribeConfigsResource,
        describe_producers_request, describe_quorum_request,
        fetch_request::FetchTopic,
        incremental_alter_configs_request,
        list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
        metadata_request::MetadataRequestTopic,
        offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    },
};

use crate::{
    groups,
    harness::{BrokerTest, resolve, text},
    quotas,
    record_helpers::{Fetch, batch, batches, first, partition_of, produce_request},
    transaction_coordinator_apis,
    transactional_writes::write_marker,
    unsupported_apis,
};

#[test]
fn every_response_stays_intact_while_its_client_is_throttled() {
    let test = groups::with_groups();
    let id = test.create_topic("topic", 1, &[]);
    quotas::set(&test, &["client-id=test"], "request_percentage", Some(1e-9));
    for api in TABLE {
        for version in api.served_min..=api.max {
            check_api(&test, api.key, version, uuid::Uuid::from_bytes(id.0));
        }
    }
    assert_eq!([2, 3, 12].map(|version| test.metadata(version).throttle_time_ms), [0, 5000, 5000]);
}

#[test]
fn every_advertised_version_gets_a_response() {
    let test = groups::with_groups();
    let id = test.create_topic("topic", 1, &[]);
    for api in TABLE {
        for version in api.served_min..=api.max {
            check_api(&test, api.key, version, uuid::Uuid::from_bytes(id.0));
        }
    }
}

/// Calls one API in one version, as its clients do. The main check is that the response decodes.
fn check_api(test: &BrokerTest, key: ApiKey, version: i16, id: uuid::Uuid) {
    match key {
        _ if crate::newest_versions::VERSIONS.contains(&(key, version)) => {}
        ApiKey::Produce => produce(test, version, id),
        ApiKey::Fetch => fetch(test, version, id),
        ApiKey::ListOffsets => list_offsets(test, version),
        ApiKey::Metadata => metadata(test, version),
        ApiKey::FindCoordinator => find_coordinator(test, version),
        ApiKey::OffsetCommit
        | ApiKey::OffsetFetch
        | ApiKey::JoinGroup
        | ApiKey::Heartbeat
        | ApiKey::LeaveGroup
        | ApiKey::SyncGroup
        | ApiKey::DescribeGroups
        | ApiKey::ListGroups
        | ApiKey::DeleteGroups
        | ApiKey::OffsetDelete => groups::check_api(test, key, version),
        ApiKey::ApiVersions => api_versions(test, version),
        ApiKey::CreateTopics => create_topics(test, version),
        ApiKey::DeleteTopics => delete_topics(test, version),
        ApiKey::InitProducerId => init_producer_id(test, version),
        ApiKey::OffsetForLeaderEpoch => offset_for_leader_epoch(test, version),
        ApiKey::DescribeConfigs => describe_configs(test, version),
        ApiKey::DescribeCluster => {
            let response = test.call(version, &DescribeClusterRequest::default());
            assert_eq!((response.error_code, response.brokers.len()), (0, 1), "v{version}");
        }
        ApiKey::DeleteRecords => delete_records(test, version),
        ApiKey::AlterConfigs => alter_configs(test, version),
        ApiKey::DescribeLogDirs => {
            let response = test.call(version, &DescribeLogDirsRequest::default().with_topics(None));
            assert_eq!((response.error_code, response.results.len()), (0, 1), "v{version}");
        }
        ApiKey::CreatePartitions => create_partitions(test, version),
        ApiKey::IncrementalAlterConfigs => incremental_alter_configs(test, version),
        ApiKey::DescribeQuorum => describe_quorum(test, version),
        ApiKey::UpdateFeatures => update_features(test, version),
        ApiKey::DescribeProducers => describe_producers(test, version),
        ApiKey::ListConfigResources => {
            let response = test.call(version, &ListConfigResourcesRequest::default());
            let listed = !response.config_resources.is_empty();
            assert_eq!((response.error_code, listed), (0, version >= 1), "v{version}");
        }
        ApiKey::DescribeTopicPartitions => {
            let response = test.call(version, &DescribeTopicPartitionsRequest::default());
            assert_eq!(response.topics[0].error_code, 0, "v{version}");
        }
        ApiKey::WriteTxnMarkers => {
            let code = write_marker(test, version, "topic", (1, 0), false);
            assert_eq!(code.code(), 48, "v{version}: no transaction is open");
        }
        ApiKey::AddOffsetsToTxn
        | ApiKey::AddPartitionsToTxn
        | ApiKey::DescribeTransactions
        | ApiKey::EndTxn
        | ApiKey::ListTransactions
        | ApiKey::TxnOffsetCommit => transaction_coordinator_apis::check_api(test, key, version),
        ApiKey::AlterClientQuotas | ApiKey::DescribeClientQuotas => {
            quotas::check_api(test, version)
        }
        ApiKey::ConsumerGroupHeartbeat
        | ApiKey::ShareGroupHeartbeat
        | ApiKey::ShareFetch
        | ApiKey::ShareAcknowledge
        | ApiKey::AlterShareGroupOffsets
        | ApiKey::ConsumerGroupDescribe
        | ApiKey::ShareGroupDescribe
        | ApiKey::DescribeShareGroupOffsets
        | ApiKey::DeleteShareGroupOffsets => {
            crate::modern_group_apis::check_api(test, key, version)
        }
        ApiKey::AddRaftVoter
        | ApiKey::AlterPartitionReassignments
        | ApiKey::AlterReplicaLogDirs
        | ApiKey::AlterUserScramCredentials
        | ApiKey::CreateAcls
        | ApiKey::CreateDelegationToken
        | ApiKey::DeleteAcls
        | ApiKey::DescribeAcls
        | ApiKey::DescribeDelegationToken
        | ApiKey::DescribeUserScramCredentials
        | ApiKey::ElectLeaders
        | ApiKey::ExpireDelegationToken
        | ApiKey::ListPartitionReassignments
        | ApiKey::RemoveRaftVoter
        | ApiKey::RenewDelegationToken
        | ApiKey::SaslAuthenticate
        | ApiKey::SaslHandshake
        | ApiKey::StreamsGroupDescribe
        | ApiKey::StreamsGroupHeartbeat
        | ApiKey::StreamsGroupTopologyDescriptionUpdate
        | ApiKey::UnregisterBroker => {
            unsupported_apis::check_api(test, key, version);
        }
    }
}

fn produce(test: &BrokerTest, version: i16, id: uuid::Uuid) {
    let mut request = produce_request("topic", -1, &[(0, batch(&["value"]))]);
    if version >= 13 {
        request.topic_data[0].name = TopicName::default();
        request.topic_data[0].topic_id = id;
    }
    let response = test.call(version, &request);
    assert_eq!(first(&response).error_code, 0, "v{version}");
}

fn fetch(test: &BrokerTest, version: i16, id: uuid::Uuid) {
    let mut request = Fetch::default().request();
    if version >= 13 {
        let topic = FetchTopic::default().with_topic_id(id);
        let partitions = std::mem::take(&mut request.topics[0].partitions);
        request.topics = vec![topic.with_partitions(partitions)];
    }
    if version >= 15 {
        request.replica_id = BrokerId(-1);
    }
    let response = test.call(version, &request);
    assert_eq!((response.error_code, response.session_id), (0, 0), "v{version}");
    let data = partition_of(response);
    assert_eq!(data.error_code, 0, "v{version}");
    assert!(!batches(&data).is_empty(), "v{version}");
}

fn list_offsets(test: &BrokerTest, version: i16) {
    let partition = ListOffsetsPartition::default().with_timestamp(-2);
    let topic = ListOffsetsTopic::default().with_name(TopicName(text("topic")));
    let topic = topic.with_partitions(vec![partition]);
    let request = ListOffsetsRequest::default().with_replica_id(BrokerId(-1));
    let response = test.call(
        version,
        &request.with_topics(vec![topic]).with_timeout_ms(if version >= 10 { 1000 } else { 0 }),
    );
    let answer = &response.topics[0].partitions[0];
    assert_eq!((answer.error_code, answer.offset), (0, 0), "v{version}");
}

fn metadata(test: &BrokerTest, version: i16) {
    let topic = MetadataRequestTopic::default().with_name(Some(TopicName(text("topic"))));
    let response = test.call(version, &MetadataRequest::default().with_topics(Some(vec![topic])));
    assert_eq!((response.brokers.len(), response.topics.len()), (1, 1), "v{version}");
    assert_eq!(response.topics[0].error_code, 0, "v{version}");
    let all = if version == 0 { Some(Vec::new()) } else { None };
    let response = test.call(version, &MetadataRequest::default().with_topics(all));
    assert!(!response.topics.is_empty(), "v{version}");
    let none = test.call(version.max(1), &MetadataRequest::default().with_topics(Some(vec![])));
    assert!(none.topics.is_empty(), "v{version}");
}

fn find_coordinator(test: &BrokerTest, version: i16) {
    let mut request = FindCoordinatorRequest::default();
    match version {
        ..=3 => request.key = text("group"),
        _ => request.coordinator_keys = vec![text("group")],
    }
    let response = test.call(version, &request);
    let (code, node_id) = match response.coordinators.first() {
        Some(found) => (found.error_code, found.node_id.0),
        None => (response.error_code, response.node_id.0),
    };
    assert_eq!((code, node_id), (0, 1), "v{version}");
}

fn api_versions(test: &BrokerTest, version: i16) {
    let request = ApiVersionsRequest::default()
        .with_client_software_name(text("test"))
        .with_client_software_version(text("1.0"));
    let response = test.call(version, &request);
    assert_eq!((response.error_code, response.api_keys.len()), (0, TABLE.len()), "v{version}");
}

fn create_topics(test: &BrokerTest, version: i16) {
    let name = TopicName(text(&format!("created-by-{version}")));
    let topic = CreatableTopic::default().with_name(name).with_num_partitions(1);
    let topic = topic.with_replication_factor(1);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(10_000);
    let response = test.call(version, &request);
    assert_eq!(response.topics[0].error_code, 0, "v{version}");
}

fn delete_topics(test: &BrokerTest, version: i16) {
    let name = TopicName(text(&format!("deleted-by-{version}")));
    test.create_topic(&name, 1, &[]);
    let mut request = DeleteTopicsRequest::default().with_timeout_ms(10_000);
    match version {
        ..=5 => request.topic_names = vec![name],
        _ => request.topics = vec![DeleteTopicState::default().with_name(Some(name))],
    }
    let response = test.call(version, &request);
    assert_eq!(response.responses[0].error_code, 0, "v{version}");
}

fn init_producer_id(test: &BrokerTest, version: i16) {
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    let response = test.call(version, &request);
    assert_eq!((response.error_code, response.producer_epoch), (0, 0), "v{version}");
}

fn offset_for_leader_epoch(test: &BrokerTest, version: i16) {
    let partition =
        OffsetForLeaderPartition::default().with_leader_epoch(0).with_current_leader_epoch(-1);
    let topic = OffsetForLeaderTopic::default().with_topic(TopicName(text("topic")));
    let topic = topic.with_partitions(vec![partition]);
    let request = OffsetForLeaderEpochRequest::default().with_topics(vec![topic]);
    let request = if version >= 3 { request.with_replica_id(BrokerId(-2)) } else { request };
    let response = test.call(version, &request);
    assert_eq!(response.topics[0].partitions[0].error_code, 0, "v{version}");
}

fn describe_configs(test: &BrokerTest, version: i16) {
    let resource = |kind, name| {
        DescribeConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(name))
            .with_configuration_keys(None)
    };
    let resources = vec![resource(2, "topic"), resource(4, "1")];
    let request = DescribeConfigsRequest::default().with_resources(resources);
    let response = test.call(version, &request.with_include_synonyms(true));
    let errors: Vec<i16> = response.results.iter().map(|result| result.error_code).collect();
    assert_eq!(errors, [0, 0], "v{version}");
}

fn delete_records(test: &BrokerTest, version: i16) {
    let topic = DeleteRecordsTopic::default()
        .with_name(TopicName(text("topic")))
        .with_partitions(vec![DeleteRecordsPartition::default().with_offset(0)]);
    let request = DeleteRecordsRequest::default().with_topics(vec![topic]).with_timeout_ms(10_000);
    let response = test.call(version, &request);
    let answer = &response.topics[0].partitions[0];
    assert_eq!((answer.error_code, answer.low_watermark), (0, 0), "v{version}");
}

fn alter_configs(test: &BrokerTest, version: i16) {
    let config = alter_configs_request::AlterableConfig::default()
        .with_name(text("flush.ms"))
        .with_value(Some(text("1000")));
    let resource = alter_configs_request::AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(text("topic"))
        .with_configs(vec![config]);
    let request = AlterConfigsRequest::default().with_resources(vec![resource]);
    let response = test.call(version, &request);
    assert_eq!(response.responses[0].error_code, 0, "v{version}");
}

fn create_partitions(test: &BrokerTest, version: i16) {
    let name = TopicName(text(&format!("grown-by-{version}")));
    test.create_topic(&name, 1, &[]);
    let topic = CreatePartitionsTopic::default().with_name(name).with_count(2);
    let request = CreatePartitionsRequest::default()
        .with_topics(vec![topic.with_assignments(None)])
        .with_timeout_ms(10_000);
    let response = test.call(version, &request);
    assert_eq!(response.results[0].error_code, 0, "v{version}");
}

fn incremental_alter_configs(test: &BrokerTest, version: i16) {
    let config = incremental_alter_configs_request::AlterableConfig::default()
        .with_name(text("flush.ms"))
        .with_value(Some(text("2000")));
    let resource = incremental_alter_configs_request::AlterConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(text("topic"))
        .with_configs(vec![config]);
    let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
    let response = test.call(version, &request);
    assert_eq!(response.responses[0].error_code, 0, "v{version}");
}

fn describe_quorum(test: &BrokerTest, version: i16) {
    let topic = describe_quorum_request::TopicData::default()
        .with_topic_name(TopicName(text("__cluster_metadata")))
        .with_partitions(vec![describe_quorum_request::PartitionData::default()]);
    let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
    let response = test.call(version, &request);
    let quorum = &response.topics[0].partitions[0];
    assert_eq!((quorum.error_code, quorum.leader_id), (0, BrokerId(1)), "v{version}");
    assert_eq!(quorum.current_voters.len(), 1, "v{version}");
}

fn update_features(test: &BrokerTest, version: i16) {
    let request = UpdateFeaturesRequest::default().with_timeout_ms(10_000);
    assert_eq!(test.call(version, &request).error_code, 0, "v{version}");
}

fn describe_producers(test: &BrokerTest, version: i16) {
    let topic = describe_producers_request::TopicRequest::default()
        .with_name(TopicName(text("topic")))
        .with_partition_indexes(vec![0]);
    let request = DescribeProducersRequest::default().with_topics(vec![topic]);
    let response = test.call(version, &request);
    assert_eq!(response.topics[0].partitions[0].error_code, 0, "v{version}");
}

#[test]
fn an_unknown_api_versions_version_gets_the_supported_range_in_version_0() {
    let test = BrokerTest::new();
    let frame = Bytes::from_static(&[0, 18, 0, 99, 0, 0, 0, 42, 1, 2, 3]);
    let answer =
        resolve(test.send_frame(frame)).expect("the connection stays").expect("a response");
    let response = crate::harness::decode::<ApiVersionsRequest>(0, answer);
    assert_eq!(response.error_code, 35);
    let served: Vec<_> = response.api_keys.iter().map(|k| (k.api_key, k.max_version)).collect();
    assert_eq!(served, [(18, 5)]);
}

#[test]
fn an_unsupported_or_malformed_request_closes_the_connection() {
    let test = BrokerTest::new();
    let telemetry = vec![0, 72, 0, 0, 0, 0, 0, 42, 255, 255]; // PushTelemetry
    for (frame, reason) in [
        (&telemetry[..], CloseReason::Unsupported),
        (&[0, 3, 0, 99, 0, 0, 0, 42, 255, 255], CloseReason::Unsupported),
        (&[0, 3], CloseReason::Malformed),
        (&[0, 3, 0, 1, 0, 0, 0, 42, 255, 255, 127, 255, 255, 255], CloseReason::Malformed),
    ] {
        assert_eq!(resolve(test.send_frame(Bytes::copy_from_slice(frame))), Err(reason));
    }
}
