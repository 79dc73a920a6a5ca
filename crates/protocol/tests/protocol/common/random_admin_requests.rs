//! Random requests of the security, quota, transaction and replica placement APIs.

use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddRaftVoterRequest,
    AlterClientQuotasRequest, AlterPartitionReassignmentsRequest, AlterReplicaLogDirsRequest,
    AlterUserScramCredentialsRequest, BrokerId, ConsumerGroupDescribeRequest, CreateAclsRequest,
    CreateDelegationTokenRequest, DeleteAclsRequest, DeleteShareGroupOffsetsRequest,
    DescribeAclsRequest, DescribeClientQuotasRequest, DescribeDelegationTokenRequest,
    DescribeShareGroupOffsetsRequest, DescribeTransactionsRequest,
    DescribeUserScramCredentialsRequest, ElectLeadersRequest, EndTxnRequest,
    ExpireDelegationTokenRequest, GroupId, ListPartitionReassignmentsRequest,
    ListTransactionsRequest, ProducerId, RemoveRaftVoterRequest, RenewDelegationTokenRequest,
    SaslAuthenticateRequest, SaslHandshakeRequest, ShareGroupDescribeRequest, TransactionalId,
    TxnOffsetCommitRequest, UnregisterBrokerRequest, WriteTxnMarkersRequest,
    add_partitions_to_txn_request::{AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction},
    add_raft_voter_request::Listener,
    alter_client_quotas_request as alter_quotas,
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

use super::{
    Random,
    random_group_requests::encode_with_topic_ids,
    random_requests::{Sample, tags, text, topic_name, uuid},
};

fn transactional_id(random: &mut Random) -> TransactionalId {
    TransactionalId(text(random))
}

fn group_id(random: &mut Random) -> GroupId {
    GroupId(text(random))
}

fn producer_id(random: &mut Random) -> ProducerId {
    ProducerId(random.int64())
}

fn partitions(random: &mut Random) -> Vec<i32> {
    random.list(Random::int32)
}

impl Sample for AddOffsetsToTxnRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        AddOffsetsToTxnRequest::default()
            .with_transactional_id(transactional_id(random))
            .with_producer_id(producer_id(random))
            .with_producer_epoch(random.int16())
            .with_group_id(group_id(random))
            .with_unknown_tagged_fields(tags(version >= 3, random))
    }
}

impl Sample for AddPartitionsToTxnRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 3;
        let topic = |random: &mut Random| {
            AddPartitionsToTxnTopic::default()
                .with_name(topic_name(random))
                .with_partitions(partitions(random))
                .with_unknown_tagged_fields(tags(flexible, random))
        };
        let request =
            AddPartitionsToTxnRequest::default().with_unknown_tagged_fields(tags(flexible, random));
        if version < 4 {
            return request
                .with_v3_and_below_transactional_id(transactional_id(random))
                .with_v3_and_below_producer_id(producer_id(random))
                .with_v3_and_below_producer_epoch(random.int16())
                .with_v3_and_below_topics(random.list(topic));
        }
        request.with_transactions(random.list(|random| {
            AddPartitionsToTxnTransaction::default()
                .with_transactional_id(transactional_id(random))
                .with_producer_id(producer_id(random))
                .with_producer_epoch(random.int16())
                .with_verify_only(random.bool())
                .with_topics(random.list(topic))
                .with_unknown_tagged_fields(tags(flexible, random))
        }))
    }
}

impl Sample for AddRaftVoterRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        AddRaftVoterRequest::default()
            .with_cluster_id(random.maybe(text))
            .with_timeout_ms(random.int32())
            .with_voter_id(random.int32())
            .with_voter_directory_id(uuid(random))
            .with_listeners(random.list(|random| {
                Listener::default()
                    .with_name(text(random))
                    .with_host(text(random))
                    .with_port(random.int16() as u16)
                    .with_unknown_tagged_fields(tags(true, random))
            }))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for AlterClientQuotasRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 1;
        AlterClientQuotasRequest::default()
            .with_entries(random.list(|random| {
                alter_quotas::EntryData::default()
                    .with_entity(random.list(|random| {
                        alter_quotas::EntityData::default()
                            .with_entity_type(text(random))
                            .with_entity_name(random.maybe(text))
                            .with_unknown_tagged_fields(tags(flexible, random))
                    }))
                    .with_ops(random.list(|random| {
                        alter_quotas::OpData::default()
                            .with_key(text(random))
                            .with_value(f64::from(random.int32()))
                            .with_remove(random.bool())
                            .with_unknown_tagged_fields(tags(flexible, random))
                    }))
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_validate_only(random.bool())
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for AlterPartitionReassignmentsRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let brokers = |random: &mut Random| random.list(|random| BrokerId(random.int32()));
        AlterPartitionReassignmentsRequest::default()
            .with_timeout_ms(random.int32())
            .with_allow_replication_factor_change(version < 1 || random.bool())
            .with_topics(random.list(|random| {
                ReassignableTopic::default()
                    .with_name(topic_name(random))
                    .with_partitions(random.list(|random| {
                        ReassignablePartition::default()
                            .with_partition_index(random.int32())
                            .with_replicas(random.maybe(brokers))
                            .with_unknown_tagged_fields(tags(true, random))
                    }))
                    .with_unknown_tagged_fields(tags(true, random))
            }))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for AlterReplicaLogDirsRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 2;
        AlterReplicaLogDirsRequest::default()
            .with_dirs(random.list(|random| {
                AlterReplicaLogDir::default()
                    .with_path(text(random))
                    .with_topics(random.list(|random| {
                        AlterReplicaLogDirTopic::default()
                            .with_name(topic_name(random))
                            .with_partitions(partitions(random))
                            .with_unknown_tagged_fields(tags(flexible, random))
                    }))
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for AlterUserScramCredentialsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        AlterUserScramCredentialsRequest::default()
            .with_deletions(random.list(|random| {
                ScramCredentialDeletion::default()
                    .with_name(text(random))
                    .with_mechanism(random.int8())
                    .with_unknown_tagged_fields(tags(true, random))
            }))
            .with_upsertions(random.list(|random| {
                ScramCredentialUpsertion::default()
                    .with_name(text(random))
                    .with_mechanism(random.int8())
                    .with_iterations(random.int32())
                    .with_salt(random.bytes(20).into())
                    .with_salted_password(random.bytes(20).into())
                    .with_unknown_tagged_fields(tags(true, random))
            }))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for ConsumerGroupDescribeRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        ConsumerGroupDescribeRequest::default()
            .with_group_ids(random.list(group_id))
            .with_include_authorized_operations(random.bool())
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for CreateAclsRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 2;
        CreateAclsRequest::default()
            .with_creations(random.list(|random| {
                AclCreation::default()
                    .with_resource_type(random.int8())
                    .with_resource_name(text(random))
                    .with_resource_pattern_type(random.int8())
                    .with_principal(text(random))
                    .with_host(text(random))
                    .with_operation(random.int8())
                    .with_permission_type(random.int8())
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for CreateDelegationTokenRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 2;
        let mut request = CreateDelegationTokenRequest::default()
            .with_renewers(random.list(|random| {
                CreatableRenewers::default()
                    .with_principal_type(text(random))
                    .with_principal_name(text(random))
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_max_lifetime_ms(random.int64())
            .with_unknown_tagged_fields(tags(flexible, random));
        if version >= 3 {
            request.owner_principal_type = random.maybe(text);
            request.owner_principal_name = random.maybe(text);
        }
        request
    }
}

impl Sample for DeleteAclsRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 2;
        DeleteAclsRequest::default()
            .with_filters(random.list(|random| {
                DeleteAclsFilter::default()
                    .with_resource_type_filter(random.int8())
                    .with_resource_name_filter(random.maybe(text))
                    .with_pattern_type_filter(random.int8())
                    .with_principal_filter(random.maybe(text))
                    .with_host_filter(random.maybe(text))
                    .with_operation(random.int8())
                    .with_permission_type(random.int8())
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for DeleteShareGroupOffsetsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        DeleteShareGroupOffsetsRequest::default()
            .with_group_id(group_id(random))
            .with_topics(random.list(|random| {
                DeleteShareGroupOffsetsRequestTopic::default()
                    .with_topic_name(topic_name(random))
                    .with_unknown_tagged_fields(tags(true, random))
            }))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for DescribeAclsRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        DescribeAclsRequest::default()
            .with_resource_type_filter(random.int8())
            .with_resource_name_filter(random.maybe(text))
            .with_pattern_type_filter(random.int8())
            .with_principal_filter(random.maybe(text))
            .with_host_filter(random.maybe(text))
            .with_operation(random.int8())
            .with_permission_type(random.int8())
            .with_unknown_tagged_fields(tags(version >= 2, random))
    }
}

impl Sample for DescribeClientQuotasRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 1;
        DescribeClientQuotasRequest::default()
            .with_components(random.list(|random| {
                ComponentData::default()
                    .with_entity_type(text(random))
                    .with_match_type(random.int8())
                    .with_match(random.maybe(text))
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_strict(random.bool())
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for DescribeDelegationTokenRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 2;
        let owner = |random: &mut Random| {
            DescribeDelegationTokenOwner::default()
                .with_principal_type(text(random))
                .with_principal_name(text(random))
                .with_unknown_tagged_fields(tags(flexible, random))
        };
        DescribeDelegationTokenRequest::default()
            .with_owners(random.maybe(|random| random.list(owner)))
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for DescribeShareGroupOffsetsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        let topic = |random: &mut Random| {
            DescribeShareGroupOffsetsRequestTopic::default()
                .with_topic_name(topic_name(random))
                .with_partitions(partitions(random))
                .with_unknown_tagged_fields(tags(true, random))
        };
        DescribeShareGroupOffsetsRequest::default()
            .with_groups(random.list(|random| {
                DescribeShareGroupOffsetsRequestGroup::default()
                    .with_group_id(group_id(random))
                    .with_topics(random.maybe(|random| random.list(topic)))
                    .with_unknown_tagged_fields(tags(true, random))
            }))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for DescribeTransactionsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        DescribeTransactionsRequest::default()
            .with_transactional_ids(random.list(transactional_id))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for DescribeUserScramCredentialsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        let user = |random: &mut Random| {
            UserName::default()
                .with_name(text(random))
                .with_unknown_tagged_fields(tags(true, random))
        };
        DescribeUserScramCredentialsRequest::default()
            .with_users(random.maybe(|random| random.list(user)))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for ElectLeadersRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 2;
        let topic = |random: &mut Random| {
            TopicPartitions::default()
                .with_topic(topic_name(random))
                .with_partitions(partitions(random))
                .with_unknown_tagged_fields(tags(flexible, random))
        };
        ElectLeadersRequest::default()
            .with_election_type(if version >= 1 { random.int8() } else { 0 })
            .with_topic_partitions(random.maybe(|random| random.list(topic)))
            .with_timeout_ms(random.int32())
            .with_unknown_tagged_fields(tags(flexible, random))
    }
}

impl Sample for EndTxnRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        EndTxnRequest::default()
            .with_transactional_id(transactional_id(random))
            .with_producer_id(producer_id(random))
            .with_producer_epoch(random.int16())
            .with_committed(random.bool())
            .with_unknown_tagged_fields(tags(version >= 3, random))
    }
}

impl Sample for ExpireDelegationTokenRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        ExpireDelegationTokenRequest::default()
            .with_hmac(random.bytes(20).into())
            .with_expiry_time_period_ms(random.int64())
            .with_unknown_tagged_fields(tags(version >= 2, random))
    }
}

impl Sample for ListPartitionReassignmentsRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        let topic = |random: &mut Random| {
            ListPartitionReassignmentsTopics::default()
                .with_name(topic_name(random))
                .with_partition_indexes(partitions(random))
                .with_unknown_tagged_fields(tags(true, random))
        };
        ListPartitionReassignmentsRequest::default()
            .with_timeout_ms(random.int32())
            .with_topics(random.maybe(|random| random.list(topic)))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for ListTransactionsRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let mut request = ListTransactionsRequest::default()
            .with_state_filters(random.list(text))
            .with_producer_id_filters(random.list(producer_id))
            .with_unknown_tagged_fields(tags(true, random));
        if version >= 1 {
            request.duration_filter = random.int64();
        }
        if version >= 2 {
            request.transactional_id_pattern = random.maybe(text);
        }
        request
    }
}

impl Sample for RemoveRaftVoterRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        RemoveRaftVoterRequest::default()
            .with_cluster_id(random.maybe(text))
            .with_voter_id(random.int32())
            .with_voter_directory_id(uuid(random))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for RenewDelegationTokenRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        RenewDelegationTokenRequest::default()
            .with_hmac(random.bytes(20).into())
            .with_renew_period_ms(random.int64())
            .with_unknown_tagged_fields(tags(version >= 2, random))
    }
}

impl Sample for SaslAuthenticateRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        SaslAuthenticateRequest::default()
            .with_auth_bytes(random.bytes(20).into())
            .with_unknown_tagged_fields(tags(version >= 2, random))
    }
}

impl Sample for SaslHandshakeRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        SaslHandshakeRequest::default().with_mechanism(text(random))
    }
}

impl Sample for ShareGroupDescribeRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        ShareGroupDescribeRequest::default()
            .with_group_ids(random.list(group_id))
            .with_include_authorized_operations(random.bool())
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for TxnOffsetCommitRequest {
    fn sample(version: i16, random: &mut Random) -> Self {
        let flexible = version >= 3;
        let mut request = TxnOffsetCommitRequest::default()
            .with_transactional_id(transactional_id(random))
            .with_group_id(group_id(random))
            .with_producer_id(producer_id(random))
            .with_producer_epoch(random.int16())
            .with_topics(random.list(|random| {
                TxnOffsetCommitRequestTopic::default()
                    .with_name(if version < 6 { topic_name(random) } else { Default::default() })
                    .with_partitions(random.list(|random| {
                        TxnOffsetCommitRequestPartition::default()
                            .with_partition_index(random.int32())
                            .with_committed_offset(random.int64())
                            .with_committed_leader_epoch(if version >= 2 {
                                random.int32()
                            } else {
                                -1
                            })
                            .with_committed_metadata(random.maybe(text))
                            .with_unknown_tagged_fields(tags(flexible, random))
                    }))
                    .with_unknown_tagged_fields(tags(flexible, random))
            }))
            .with_unknown_tagged_fields(tags(flexible, random));
        if version >= 3 {
            request.generation_id = random.int32();
            request.member_id = text(random);
            request.group_instance_id = random.maybe(text);
        }
        request
    }

    fn encode_in(&self, version: i16) -> Vec<u8> {
        let ids = vec![uuid::Uuid::from_u128(7); self.topics.len()];
        encode_with_topic_ids(self.clone(), version, ids, |request, names| {
            request.topics.iter_mut().zip(names).for_each(|(topic, name)| topic.name = name);
        })
    }
}

impl Sample for UnregisterBrokerRequest {
    fn sample(_: i16, random: &mut Random) -> Self {
        UnregisterBrokerRequest::default()
            .with_broker_id(BrokerId(random.int32()))
            .with_unknown_tagged_fields(tags(true, random))
    }
}

impl Sample for WriteTxnMarkersRequest {
    fn sample(_version: i16, random: &mut Random) -> Self {
        let topic = |random: &mut Random| {
            WritableTxnMarkerTopic::default()
                .with_name(topic_name(random))
                .with_partition_indexes(random.list(Random::int32))
                .with_unknown_tagged_fields(tags(true, random))
        };
        let marker = |random: &mut Random| {
            WritableTxnMarker::default()
                .with_producer_id(producer_id(random))
                .with_producer_epoch(random.int16())
                .with_transaction_result(random.bool())
                .with_topics(random.list(topic))
                .with_coordinator_epoch(random.int32())
                .with_unknown_tagged_fields(tags(true, random))
        };
        WriteTxnMarkersRequest::default()
            .with_markers(random.list(marker))
            .with_unknown_tagged_fields(tags(true, random))
    }
}
