//! Tests of the APIs for security, elections and newer group types on one node.
//!
//! The node responds like an Apache Kafka on which these features are unused, and never reports
//! success for something that it didn't do.

use bytes::Bytes;
use tidelog_protocol::{
    ApiKey,
    kafka_protocol::messages::{
        AddRaftVoterRequest, AlterPartitionReassignmentsRequest, AlterReplicaLogDirsRequest,
        AlterUserScramCredentialsRequest, BrokerId, CreateAclsRequest,
        CreateDelegationTokenRequest, CreateTopicsRequest, DeleteAclsRequest, DescribeAclsRequest,
        DescribeConfigsRequest, DescribeDelegationTokenRequest, DescribeLogDirsRequest,
        DescribeShareGroupOffsetsRequest, DescribeUserScramCredentialsRequest, ElectLeadersRequest,
        ExpireDelegationTokenRequest, ListPartitionReassignmentsRequest, RemoveRaftVoterRequest,
        RenewDelegationTokenRequest, SaslAuthenticateRequest, SaslHandshakeRequest, TopicName,
        UnregisterBrokerRequest,
        alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
        alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic},
        create_acls_request::AclCreation,
        create_topics_request::CreatableTopic,
        delete_acls_request::DeleteAclsFilter,
        describe_configs_request::DescribeConfigsResource,
        describe_share_group_offsets_request::{
            DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
        },
        elect_leaders_request::TopicPartitions,
    },
};

use crate::harness::{BrokerTest, resolve, text};
use crate::three_broker_cluster::{start_three_nodes, wait_until};

const NONE: i16 = 0;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const ILLEGAL_SASL_STATE: i16 = 34;
const UNSUPPORTED_VERSION: i16 = 35;
const INVALID_REPLICA_ASSIGNMENT: i16 = 39;
const INVALID_REQUEST: i16 = 42;
const SECURITY_DISABLED: i16 = 54;
const REPLICA_NOT_AVAILABLE: i16 = 9;
const LOG_DIR_NOT_FOUND: i16 = 57;
const DELEGATION_TOKEN_REQUEST_NOT_ALLOWED: i16 = 64;
const UNKNOWN_MEMBER_ID: i16 = 25;
const GROUP_ID_NOT_FOUND: i16 = 69;
const ELECTION_NOT_NEEDED: i16 = 84;
const NO_REASSIGNMENT_IN_PROGRESS: i16 = 85;
const BROKER_ID_NOT_REGISTERED: i16 = 102;
const VOTER_NOT_FOUND: i16 = 127;

fn name(name: &str) -> TopicName {
    TopicName(text(name))
}

/// Calls one of these APIs in one version, and checks the expected error code.
pub fn check_api(test: &BrokerTest, key: ApiKey, version: i16) {
    let (code, expected) = match key {
        ApiKey::SaslHandshake => {
            let request = SaslHandshakeRequest::default().with_mechanism(text("PLAIN"));
            (test.call(version, &request).error_code, ILLEGAL_SASL_STATE)
        }
        ApiKey::SaslAuthenticate => {
            let response = test.call(version, &SaslAuthenticateRequest::default());
            (response.error_code, ILLEGAL_SASL_STATE)
        }
        ApiKey::CreateDelegationToken => {
            let response = test.call(version, &CreateDelegationTokenRequest::default());
            (response.error_code, DELEGATION_TOKEN_REQUEST_NOT_ALLOWED)
        }
        ApiKey::RenewDelegationToken => {
            let response = test.call(version, &RenewDelegationTokenRequest::default());
            (response.error_code, DELEGATION_TOKEN_REQUEST_NOT_ALLOWED)
        }
        ApiKey::ExpireDelegationToken => {
            let response = test.call(version, &ExpireDelegationTokenRequest::default());
            (response.error_code, DELEGATION_TOKEN_REQUEST_NOT_ALLOWED)
        }
        ApiKey::DescribeDelegationToken => {
            let response = test.call(version, &DescribeDelegationTokenRequest::default());
            (response.error_code, DELEGATION_TOKEN_REQUEST_NOT_ALLOWED)
        }
        ApiKey::DescribeAcls => {
            let response = test.call(version, &DescribeAclsRequest::default());
            (response.error_code, SECURITY_DISABLED)
        }
        ApiKey::CreateAcls => {
            let request = CreateAclsRequest::default().with_creations(vec![AclCreation::default()]);
            (test.call(version, &request).results[0].error_code, SECURITY_DISABLED)
        }
        ApiKey::DeleteAcls => {
            let request =
                DeleteAclsRequest::default().with_filters(vec![DeleteAclsFilter::default()]);
            (test.call(version, &request).filter_results[0].error_code, SECURITY_DISABLED)
        }
        ApiKey::DescribeUserScramCredentials => {
            let request = DescribeUserScramCredentialsRequest::default().with_users(None);
            let response = test.call(version, &request);
            assert_eq!(response.results, vec![], "v{version}");
            (response.error_code, NONE)
        }
        ApiKey::AlterUserScramCredentials => {
            let response = test.call(version, &AlterUserScramCredentialsRequest::default());
            (response.results.len() as i16, 0)
        }
        ApiKey::AlterPartitionReassignments => {
            let response = test.call(version, &AlterPartitionReassignmentsRequest::default());
            (response.error_code, NONE)
        }
        ApiKey::ListPartitionReassignments => {
            let request = ListPartitionReassignmentsRequest::default().with_topics(None);
            let response = test.call(version, &request);
            assert_eq!(response.topics, vec![], "v{version}");
            (response.error_code, NONE)
        }
        ApiKey::AlterReplicaLogDirs => (move_to(test, version, "/elsewhere"), LOG_DIR_NOT_FOUND),
        ApiKey::ElectLeaders => (elect(test, version, "topic", 0), ELECTION_NOT_NEEDED),
        ApiKey::UnregisterBroker => {
            let request = UnregisterBrokerRequest::default().with_broker_id(BrokerId(7));
            (test.call(version, &request).error_code, BROKER_ID_NOT_REGISTERED)
        }
        ApiKey::AddRaftVoter => {
            let request = AddRaftVoterRequest::default().with_cluster_id(None).with_voter_id(7);
            let request = request.with_timeout_ms(10_000);
            (test.call(version, &request).error_code, VOTER_NOT_FOUND)
        }
        ApiKey::RemoveRaftVoter => {
            let request = RemoveRaftVoterRequest::default().with_cluster_id(None).with_voter_id(7);
            (test.call(version, &request).error_code, VOTER_NOT_FOUND)
        }
        // The codec lacks these APIs. The requests name the missing group `a`.
        ApiKey::StreamsGroupDescribe
        | ApiKey::StreamsGroupHeartbeat
        | ApiKey::StreamsGroupTopologyDescriptionUpdate => {
            let (body, code_position, expected): (&[u8], _, _) = match key {
                ApiKey::StreamsGroupDescribe => (b"\x02\x02a\0\0\0", 14, GROUP_ID_NOT_FOUND),
                ApiKey::StreamsGroupTopologyDescriptionUpdate => {
                    (b"\x02a\x02m\0\0\0\0\x01\x01\0\0", 13, UNSUPPORTED_VERSION)
                }
                _ => (
                    b"\x02a\x02m\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\xff\0\0\0\0\xff\0\0\0\0\0",
                    13,
                    UNKNOWN_MEMBER_ID,
                ),
            };
            let header = [0, key as u8, 0, version as u8, 0, 0, 0, 42, 255, 255, 0];
            let answer = resolve(test.send_frame(Bytes::from([&header[..], body].concat())));
            let answer = answer.expect("the connection stays").expect("a response");
            let code = [answer[code_position], answer[code_position + 1]];
            (i16::from_be_bytes(code), expected)
        }
        other => panic!("{other:?} is checked elsewhere"),
    };
    assert_eq!(code, expected, "{key:?} v{version}");
}

fn elect(test: &BrokerTest, version: i16, topic: &str, partition: i32) -> i16 {
    let topic = TopicPartitions::default().with_topic(name(topic)).with_partitions(vec![partition]);
    let request = ElectLeadersRequest::default().with_topic_partitions(Some(vec![topic]));
    let response = test.call(version, &request);
    assert_eq!(response.error_code, NONE);
    response.replica_election_results[0].partition_result[0].error_code
}

#[test]
fn no_election_is_needed_where_the_only_broker_leads() {
    let test = BrokerTest::new();
    test.create_topic("topic", 2, &[]);
    for (topic, partition, expected) in [
        ("topic", 1, ELECTION_NOT_NEEDED),
        ("topic", 2, UNKNOWN_TOPIC_OR_PARTITION),
        ("topic", -1, UNKNOWN_TOPIC_OR_PARTITION),
        ("none", 0, UNKNOWN_TOPIC_OR_PARTITION),
    ] {
        assert_eq!(elect(&test, 2, topic, partition), expected, "{topic} {partition}");
    }
    // Election types: preferred, unclean, and an invalid one.
    for (election, expected) in [(0, NONE), (1, NONE), (2, INVALID_REQUEST)] {
        let request = ElectLeadersRequest::default().with_election_type(election);
        let response = test.call(2, &request.with_topic_partitions(None));
        assert_eq!((response.error_code, response.replica_election_results), (expected, vec![]));
    }
}

#[test]
fn a_reassignment_on_one_broker_is_a_no_op_or_is_rejected() {
    let test = BrokerTest::new();
    test.create_topic("topic", 1, &[]);
    let reassign = |topic: &str, partition, replicas: Option<&[i32]>| {
        let replicas = replicas.map(|ids| ids.iter().copied().map(BrokerId).collect());
        let partition = ReassignablePartition::default()
            .with_partition_index(partition)
            .with_replicas(replicas);
        let topic = ReassignableTopic::default().with_name(name(topic));
        let topic = topic.with_partitions(vec![partition]);
        let request = AlterPartitionReassignmentsRequest::default().with_topics(vec![topic]);
        test.call(1, &request).responses[0].partitions[0].error_code
    };
    for (topic, partition, replicas, expected) in [
        ("topic", 0, Some(&[1][..]), NONE),
        ("topic", 0, Some(&[]), INVALID_REPLICA_ASSIGNMENT),
        ("topic", 0, Some(&[1, 1]), INVALID_REPLICA_ASSIGNMENT),
        ("topic", 0, Some(&[1, 2]), INVALID_REPLICA_ASSIGNMENT),
        ("topic", 0, None, NO_REASSIGNMENT_IN_PROGRESS),
        ("topic", 1, Some(&[1]), UNKNOWN_TOPIC_OR_PARTITION),
        ("none", 0, Some(&[1]), UNKNOWN_TOPIC_OR_PARTITION),
    ] {
        assert_eq!(reassign(topic, partition, replicas), expected, "{topic} {replicas:?}");
    }
}

fn move_to(test: &BrokerTest, version: i16, path: &str) -> i16 {
    let topic = AlterReplicaLogDirTopic::default().with_name(name("topic"));
    let topic = topic.with_partitions(vec![0]);
    let dir = AlterReplicaLogDir::default().with_path(text(path)).with_topics(vec![topic]);
    let request = AlterReplicaLogDirsRequest::default().with_dirs(vec![dir]);
    test.call(version, &request).results[0].partitions[0].error_code
}

#[test]
fn a_follower_has_its_replica_in_the_directory_and_another_node_does_not_have_it_yet() {
    let nodes = start_three_nodes();
    let topic = CreatableTopic::default().with_name(name("topic")).with_num_partitions(1);
    let topics = vec![topic.with_replication_factor(2)];
    wait_until("all brokers are listed", || nodes[0].test.metadata(12).brokers.len() == 3);
    let created = nodes[0].test.call(7, &CreateTopicsRequest::default().with_topics(topics));
    assert_eq!(created.topics[0].error_code, NONE);
    let described = nodes[0].test.call(4, &DescribeLogDirsRequest::default());
    wait_until("two nodes have the replica", || {
        let codes = nodes.iter().map(|node| move_to(&node.test, 2, &described.results[0].log_dir));
        let mut codes = Vec::from_iter(codes);
        codes.sort_unstable();
        codes == [NONE, NONE, REPLICA_NOT_AVAILABLE]
    });
}

#[test]
fn a_partition_is_in_the_only_directory_already() {
    let test = BrokerTest::new();
    let described = test.call(4, &DescribeLogDirsRequest::default().with_topics(None));
    let here = described.results[0].log_dir.to_string();
    assert_eq!(move_to(&test, 2, &here), UNKNOWN_TOPIC_OR_PARTITION);
    test.create_topic("topic", 1, &[]);
    assert_eq!(move_to(&test, 2, &here), NONE);
    assert_eq!(move_to(&test, 2, &format!("{here}/other")), LOG_DIR_NOT_FOUND);
}

#[test]
fn the_only_broker_cannot_be_unregistered() {
    let test = BrokerTest::new();
    let request = UnregisterBrokerRequest::default().with_broker_id(BrokerId(1));
    assert_eq!(test.call(0, &request).error_code, INVALID_REQUEST);
    assert_eq!(test.metadata(12).brokers.len(), 1);
}

#[test]
fn a_share_group_that_does_not_exist_has_no_offsets() {
    let test = BrokerTest::new();
    let id = test.create_topic("topic", 1, &[]);
    let topic = |topic: &str| {
        let topic = DescribeShareGroupOffsetsRequestTopic::default().with_topic_name(name(topic));
        topic.with_partitions(vec![0])
    };
    let topics = Some(vec![topic("topic"), topic("none")]);
    let group = DescribeShareGroupOffsetsRequestGroup::default().with_topics(topics);
    let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![group]);
    let results = test.call(0, &request).groups.remove(0).topics;
    let results: Vec<_> = results
        .iter()
        .map(|topic| (topic.topic_id.into_bytes(), topic.partitions[0].start_offset))
        .collect();
    assert_eq!(results, [(id.0, -1), ([0; 16], -1)]);
}

#[test]
fn loggers_and_client_metrics_have_no_settings_of_their_own() {
    const BROKER_LOGGER: i8 = 8;
    let test = BrokerTest::new();
    for (kind, resource, expected) in
        [(BROKER_LOGGER, "1", NONE), (BROKER_LOGGER, "2", INVALID_REQUEST), (16, "metrics", NONE)]
    {
        let resource = DescribeConfigsResource::default()
            .with_resource_type(kind)
            .with_resource_name(text(resource))
            .with_configuration_keys(None);
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        let result = test.call(4, &request).results.remove(0);
        assert_eq!((result.error_code, result.configs), (expected, vec![]), "{kind}");
    }
}
