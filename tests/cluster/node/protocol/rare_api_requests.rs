//! Builds one well-formed request for each API of a feature that a single node lacks: security,
//! quotas, transactions, reassignments and newer group types.

use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddRaftVoterRequest,
    AlterClientQuotasRequest, AlterPartitionReassignmentsRequest, AlterReplicaLogDirsRequest,
    AlterShareGroupOffsetsRequest, AlterUserScramCredentialsRequest, ApiKey, BrokerId,
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, CreateAclsRequest,
    CreateDelegationTokenRequest, DeleteAclsRequest, DeleteShareGroupOffsetsRequest,
    DescribeAclsRequest, DescribeClientQuotasRequest, DescribeDelegationTokenRequest,
    DescribeShareGroupOffsetsRequest, DescribeTransactionsRequest,
    DescribeUserScramCredentialsRequest, ElectLeadersRequest, EndTxnRequest,
    ExpireDelegationTokenRequest, GroupId, ListPartitionReassignmentsRequest,
    ListTransactionsRequest, RemoveRaftVoterRequest, RenewDelegationTokenRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest, ShareAcknowledgeRequest, ShareFetchRequest,
    ShareGroupDescribeRequest, ShareGroupHeartbeatRequest, TransactionalId, TxnOffsetCommitRequest,
    UnregisterBrokerRequest, WriteTxnMarkersRequest,
    add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction},
    add_raft_voter_request::Listener,
    alter_client_quotas_request::{EntityData, EntryData, OpData},
    alter_partition_reassignments_request::{ReassignablePartition, ReassignableTopic},
    alter_replica_log_dirs_request::{AlterReplicaLogDir, AlterReplicaLogDirTopic},
    alter_user_scram_credentials_request::{ScramCredentialDeletion, ScramCredentialUpsertion},
    create_acls_request::AclCreation,
    create_delegation_token_request::CreatableRenewers,
    delete_acls_request::DeleteAclsFilter,
    delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic,
    describe_client_quotas_request::ComponentData,
    describe_delegation_token_request::DescribeDelegationTokenOwner,
    describe_share_group_offsets_request::{
        DescribeShareGroupOffsetsRequestGroup, DescribeShareGroupOffsetsRequestTopic,
    },
    describe_user_scram_credentials_request::UserName,
    elect_leaders_request::TopicPartitions,
    list_partition_reassignments_request::ListPartitionReassignmentsTopics,
    txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    write_txn_markers_request::{WritableTxnMarker, WritableTxnMarkerTopic},
};
use tidelog_tests::{streams_member::StreamsMember, wire::topic_name};

use crate::protocol::malformed_requests::{frame, text};

/// Returns a well-formed request frame for `api`, or `None` if this file doesn't cover the API.
pub fn valid_frame(api: ApiKey, version: i16) -> Option<Vec<u8>> {
    let frame = match api {
        ApiKey::SaslHandshake => {
            frame(&SaslHandshakeRequest::default().with_mechanism(text("PLAIN")), version)
        }
        ApiKey::SaslAuthenticate => frame(&SaslAuthenticateRequest::default(), version),
        ApiKey::CreateDelegationToken => {
            let renewers = vec![CreatableRenewers::default()];
            frame(&CreateDelegationTokenRequest::default().with_renewers(renewers), version)
        }
        ApiKey::RenewDelegationToken => frame(&RenewDelegationTokenRequest::default(), version),
        ApiKey::ExpireDelegationToken => frame(&ExpireDelegationTokenRequest::default(), version),
        ApiKey::DescribeDelegationToken => {
            let owners = Some(vec![DescribeDelegationTokenOwner::default()]);
            frame(&DescribeDelegationTokenRequest::default().with_owners(owners), version)
        }
        ApiKey::DescribeAcls => frame(&DescribeAclsRequest::default(), version),
        ApiKey::CreateAcls => {
            let creations = vec![AclCreation::default()];
            frame(&CreateAclsRequest::default().with_creations(creations), version)
        }
        ApiKey::DeleteAcls => {
            let filters = vec![DeleteAclsFilter::default()];
            frame(&DeleteAclsRequest::default().with_filters(filters), version)
        }
        ApiKey::DescribeClientQuotas => {
            let components = vec![ComponentData::default()];
            frame(&DescribeClientQuotasRequest::default().with_components(components), version)
        }
        ApiKey::AlterClientQuotas => {
            let entry = EntryData::default()
                .with_entity(vec![EntityData::default()])
                .with_ops(vec![OpData::default()]);
            frame(&AlterClientQuotasRequest::default().with_entries(vec![entry]), version)
        }
        ApiKey::DescribeUserScramCredentials => {
            let users = Some(vec![UserName::default()]);
            frame(&DescribeUserScramCredentialsRequest::default().with_users(users), version)
        }
        ApiKey::AlterUserScramCredentials => {
            let request = AlterUserScramCredentialsRequest::default()
                .with_deletions(vec![ScramCredentialDeletion::default()])
                .with_upsertions(vec![ScramCredentialUpsertion::default()]);
            frame(&request, version)
        }
        _ => return placement_frame(api, version).or_else(|| group_frame(api, version)),
    };
    Some(frame)
}

fn placement_frame(api: ApiKey, version: i16) -> Option<Vec<u8>> {
    let victim = || topic_name("victim");
    let frame = match api {
        ApiKey::AlterPartitionReassignments => {
            let partition = ReassignablePartition::default().with_replicas(Some(vec![BrokerId(1)]));
            let topic = ReassignableTopic::default().with_name(victim());
            let topics = vec![topic.with_partitions(vec![partition])];
            frame(&AlterPartitionReassignmentsRequest::default().with_topics(topics), version)
        }
        ApiKey::ListPartitionReassignments => {
            let topic = ListPartitionReassignmentsTopics::default().with_name(victim());
            let topics = Some(vec![topic.with_partition_indexes(vec![0])]);
            frame(&ListPartitionReassignmentsRequest::default().with_topics(topics), version)
        }
        ApiKey::AlterReplicaLogDirs => {
            let topic = AlterReplicaLogDirTopic::default().with_name(victim());
            let topic = topic.with_partitions(vec![0]);
            let dir = AlterReplicaLogDir::default().with_topics(vec![topic]);
            frame(&AlterReplicaLogDirsRequest::default().with_dirs(vec![dir]), version)
        }
        ApiKey::ElectLeaders => {
            let topic = TopicPartitions::default().with_topic(victim()).with_partitions(vec![0]);
            let topics = Some(vec![topic]);
            frame(&ElectLeadersRequest::default().with_topic_partitions(topics), version)
        }
        ApiKey::UnregisterBroker => frame(&UnregisterBrokerRequest::default(), version),
        ApiKey::AddRaftVoter => {
            let listeners = vec![Listener::default()];
            frame(&AddRaftVoterRequest::default().with_listeners(listeners), version)
        }
        ApiKey::RemoveRaftVoter => frame(&RemoveRaftVoterRequest::default(), version),
        _ => return None,
    };
    Some(frame)
}

fn group_frame(api: ApiKey, version: i16) -> Option<Vec<u8>> {
    let groups = vec![GroupId(text("group"))];
    let victim = || topic_name("victim");
    let frame = match api {
        ApiKey::AddPartitionsToTxn => {
            let topic = AddPartitionsToTxnTopic::default().with_name(victim());
            let topics = vec![topic.with_partitions(vec![0])];
            let request = AddPartitionsToTxnRequest::default();
            let transaction = AddPartitionsToTxnTransaction::default();
            let request = match version {
                ..4 => request.with_v3_and_below_topics(topics),
                4.. => request.with_transactions(vec![transaction.with_topics(topics)]),
            };
            frame(&request, version)
        }
        ApiKey::AddOffsetsToTxn => frame(&AddOffsetsToTxnRequest::default(), version),
        ApiKey::EndTxn => frame(&EndTxnRequest::default(), version),
        ApiKey::WriteTxnMarkers => {
            let topic = WritableTxnMarkerTopic::default().with_partition_indexes(vec![0]);
            let marker = WritableTxnMarker::default().with_topics(vec![topic]);
            frame(&WriteTxnMarkersRequest::default().with_markers(vec![marker]), version)
        }
        ApiKey::TxnOffsetCommit => {
            let partitions = vec![TxnOffsetCommitRequestPartition::default()];
            let topic = TxnOffsetCommitRequestTopic::default().with_partitions(partitions);
            // With its length, this name reads as the topic id of version 6.
            let topic = topic.with_name(text("fifteen-letters").into());
            frame(&TxnOffsetCommitRequest::default().with_topics(vec![topic]), version)
        }
        ApiKey::DescribeTransactions => {
            let ids = vec![TransactionalId(text("id"))];
            frame(&DescribeTransactionsRequest::default().with_transactional_ids(ids), version)
        }
        ApiKey::ListTransactions => {
            let states = vec![text("Ongoing")];
            frame(&ListTransactionsRequest::default().with_state_filters(states), version)
        }
        ApiKey::ConsumerGroupDescribe => {
            frame(&ConsumerGroupDescribeRequest::default().with_group_ids(groups), version)
        }
        ApiKey::ConsumerGroupHeartbeat => {
            let request = ConsumerGroupHeartbeatRequest::default()
                .with_group_id(text("consumers").into())
                .with_member_id(text("member"))
                .with_rebalance_timeout_ms(1000)
                .with_subscribed_topic_names(Some(vec![victim()]))
                .with_subscribed_topic_regex((version >= 1).then(|| text("v.*")))
                .with_topic_partitions(Some(Vec::new()));
            frame(&request, version)
        }
        ApiKey::ShareGroupHeartbeat => {
            let request = ShareGroupHeartbeatRequest::default()
                .with_group_id(text("sharers").into())
                .with_member_id(text("member"))
                .with_subscribed_topic_names(Some(vec![victim()]));
            frame(&request, version)
        }
        ApiKey::ShareFetch => {
            let request = ShareFetchRequest::default()
                .with_group_id(Some(text("sharers").into()))
                .with_member_id(Some(text("member")));
            with_flags(frame(&request, version), version, 2)
        }
        ApiKey::ShareAcknowledge => {
            with_flags(frame(&ShareAcknowledgeRequest::default(), version), version, 1)
        }
        ApiKey::AlterShareGroupOffsets => frame(
            &AlterShareGroupOffsetsRequest::default().with_group_id(text("idle").into()),
            version,
        ),
        ApiKey::ShareGroupDescribe => {
            frame(&ShareGroupDescribeRequest::default().with_group_ids(groups), version)
        }
        ApiKey::DescribeShareGroupOffsets => {
            let topic = DescribeShareGroupOffsetsRequestTopic::default().with_topic_name(victim());
            let topics = Some(vec![topic.with_partitions(vec![0])]);
            let group = DescribeShareGroupOffsetsRequestGroup::default().with_topics(topics);
            frame(&DescribeShareGroupOffsetsRequest::default().with_groups(vec![group]), version)
        }
        ApiKey::DeleteShareGroupOffsets => {
            let topics = vec![DeleteShareGroupOffsetsRequestTopic::default()];
            frame(&DeleteShareGroupOffsetsRequest::default().with_topics(topics), version)
        }
        _ => return None,
    };
    Some(frame)
}

/// A request for an API that the codec does not know.
pub fn unknown_frame(key: i16, version: i16) -> Vec<u8> {
    match key {
        88 => StreamsMember { version, ..StreamsMember::new("streams", "input") }.heartbeat_frame(),
        // StreamsGroupDescribe: no client id, one group of one letter, no flags.
        89 => vec![0, 89, 0, version as u8, 0, 0, 0, 1, 255, 255, 0, 2, 2, b'a', 0, 0, 0],
        93 => StreamsMember::new("streams", "input").description_frame(),
        _ => panic!("give API {key} an honest request here"),
    }
}

/// Adds the flags of version 2 to a share request. It ends with as many empty arrays, and its tags.
fn with_flags(mut frame: Vec<u8>, version: i16, flags: usize) -> Vec<u8> {
    let position = frame.len() - flags - 1;
    frame.splice(position..position, vec![0; if version == 2 { flags } else { 0 }]);
    frame
}
