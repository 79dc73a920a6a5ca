//! The schemas of all requests that the kafka-protocol crate decodes.

use kafka_protocol::messages::{
    alter_configs_request,
    alter_share_group_offsets_request::{
        AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
    },
    consumer_group_heartbeat_request, create_partitions_request as create_partitions,
    create_topics_request::{CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig},
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
    delete_topics_request::DeleteTopicState,
    describe_configs_request::DescribeConfigsResource,
    describe_log_dirs_request::DescribableLogDirTopic,
    describe_producers_request, describe_quorum_request, describe_topic_partitions_request,
    incremental_alter_configs_request,
    join_group_request::JoinGroupRequestProtocol,
    leave_group_request::MemberIdentity,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
    metadata_request::MetadataRequestTopic,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_delete_request::{OffsetDeleteRequestPartition, OffsetDeleteRequestTopic},
    offset_fetch_request::{
        OffsetFetchRequestGroup, OffsetFetchRequestTopic, OffsetFetchRequestTopics,
    },
    offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic},
    share_acknowledge_request, share_fetch_request,
    sync_group_request::SyncGroupRequestAssignment,
    update_features_request::FeatureUpdateKey,
};

use super::{
    BOOLEAN, Field, FieldKind, INT8, INT16, INT32, INT64, MAY_BE_NULL, NEVER_NULL, NullableSince,
    OPAQUE, TEXT, TEXT_OR_NULL, UUID,
    admin_schemas::{
        ADD_OFFSETS_TO_TXN, ADD_PARTITIONS_TO_TXN, ADD_RAFT_VOTER, ALTER_CLIENT_QUOTAS,
        ALTER_PARTITION_REASSIGNMENTS, ALTER_REPLICA_LOG_DIRS, ALTER_USER_SCRAM_CREDENTIALS,
        CREATE_ACLS, CREATE_DELEGATION_TOKEN, DELETE_ACLS, DELETE_SHARE_GROUP_OFFSETS,
        DESCRIBE_ACLS, DESCRIBE_CLIENT_QUOTAS, DESCRIBE_DELEGATION_TOKEN,
        DESCRIBE_SHARE_GROUP_OFFSETS, DESCRIBE_TRANSACTIONS, DESCRIBE_USER_SCRAM_CREDENTIALS,
        ELECT_LEADERS, END_TXN, LIST_PARTITION_REASSIGNMENTS, LIST_TRANSACTIONS, REMOVE_RAFT_VOTER,
        SASL_AUTHENTICATE, SASL_HANDSHAKE, TOKEN_AND_TIME, TXN_OFFSET_COMMIT, UNREGISTER_BROKER,
        WRITE_TXN_MARKERS,
    },
    field, int8s, int32s, list, texts,
};
use crate::api_versions::ApiKey;

/// Returns the fields of an API's request, in wire order.
pub(super) fn of(api: ApiKey) -> &'static [Field] {
    match api {
        ApiKey::AddOffsetsToTxn => ADD_OFFSETS_TO_TXN,
        ApiKey::AddPartitionsToTxn => ADD_PARTITIONS_TO_TXN,
        ApiKey::AddRaftVoter => ADD_RAFT_VOTER,
        ApiKey::AlterClientQuotas => ALTER_CLIENT_QUOTAS,
        ApiKey::AlterConfigs => ALTER_CONFIGS,
        ApiKey::AlterPartitionReassignments => ALTER_PARTITION_REASSIGNMENTS,
        ApiKey::AlterReplicaLogDirs => ALTER_REPLICA_LOG_DIRS,
        ApiKey::AlterShareGroupOffsets => ALTER_SHARE_GROUP_OFFSETS,
        ApiKey::AlterUserScramCredentials => ALTER_USER_SCRAM_CREDENTIALS,
        ApiKey::ApiVersions => API_VERSIONS,
        ApiKey::ConsumerGroupDescribe | ApiKey::ShareGroupDescribe => GROUP_DESCRIBE,
        ApiKey::ConsumerGroupHeartbeat => CONSUMER_GROUP_HEARTBEAT,
        ApiKey::CreateAcls => CREATE_ACLS,
        ApiKey::CreateDelegationToken => CREATE_DELEGATION_TOKEN,
        ApiKey::CreatePartitions => CREATE_PARTITIONS,
        ApiKey::CreateTopics => CREATE_TOPICS,
        ApiKey::DeleteAcls => DELETE_ACLS,
        ApiKey::DeleteGroups => DELETE_GROUPS,
        ApiKey::DeleteRecords => DELETE_RECORDS,
        ApiKey::DeleteShareGroupOffsets => DELETE_SHARE_GROUP_OFFSETS,
        ApiKey::DeleteTopics => DELETE_TOPICS,
        ApiKey::DescribeAcls => DESCRIBE_ACLS,
        ApiKey::DescribeClientQuotas => DESCRIBE_CLIENT_QUOTAS,
        ApiKey::DescribeCluster => DESCRIBE_CLUSTER,
        ApiKey::DescribeConfigs => DESCRIBE_CONFIGS,
        ApiKey::DescribeDelegationToken => DESCRIBE_DELEGATION_TOKEN,
        ApiKey::DescribeGroups => DESCRIBE_GROUPS,
        ApiKey::DescribeLogDirs => DESCRIBE_LOG_DIRS,
        ApiKey::DescribeProducers => DESCRIBE_PRODUCERS,
        ApiKey::DescribeQuorum => DESCRIBE_QUORUM,
        ApiKey::DescribeShareGroupOffsets => DESCRIBE_SHARE_GROUP_OFFSETS,
        ApiKey::DescribeTopicPartitions => DESCRIBE_TOPIC_PARTITIONS,
        ApiKey::DescribeTransactions => DESCRIBE_TRANSACTIONS,
        ApiKey::DescribeUserScramCredentials => DESCRIBE_USER_SCRAM_CREDENTIALS,
        ApiKey::ElectLeaders => ELECT_LEADERS,
        ApiKey::EndTxn => END_TXN,
        ApiKey::ExpireDelegationToken | ApiKey::RenewDelegationToken => TOKEN_AND_TIME,
        ApiKey::FindCoordinator => FIND_COORDINATOR,
        ApiKey::Heartbeat => HEARTBEAT,
        ApiKey::IncrementalAlterConfigs => INCREMENTAL_ALTER_CONFIGS,
        ApiKey::InitProducerId => INIT_PRODUCER_ID,
        ApiKey::JoinGroup => JOIN_GROUP,
        ApiKey::LeaveGroup => LEAVE_GROUP,
        ApiKey::ListConfigResources => LIST_CONFIG_RESOURCES,
        ApiKey::ListGroups => LIST_GROUPS,
        ApiKey::ListOffsets => LIST_OFFSETS,
        ApiKey::ListPartitionReassignments => LIST_PARTITION_REASSIGNMENTS,
        ApiKey::ListTransactions => LIST_TRANSACTIONS,
        ApiKey::Metadata => METADATA,
        ApiKey::OffsetCommit => OFFSET_COMMIT,
        ApiKey::OffsetDelete => OFFSET_DELETE,
        ApiKey::OffsetFetch => OFFSET_FETCH,
        ApiKey::OffsetForLeaderEpoch => OFFSET_FOR_LEADER_EPOCH,
        ApiKey::RemoveRaftVoter => REMOVE_RAFT_VOTER,
        ApiKey::SaslAuthenticate => SASL_AUTHENTICATE,
        ApiKey::SaslHandshake => SASL_HANDSHAKE,
        ApiKey::ShareAcknowledge => SHARE_ACKNOWLEDGE,
        ApiKey::ShareFetch => SHARE_FETCH,
        ApiKey::ShareGroupHeartbeat => SHARE_GROUP_HEARTBEAT,
        ApiKey::SyncGroup => SYNC_GROUP,
        ApiKey::TxnOffsetCommit => TXN_OFFSET_COMMIT,
        ApiKey::UnregisterBroker => UNREGISTER_BROKER,
        ApiKey::UpdateFeatures => UPDATE_FEATURES,
        ApiKey::WriteTxnMarkers => WRITE_TXN_MARKERS,
        ApiKey::Produce
        | ApiKey::Fetch
        | ApiKey::StreamsGroupHeartbeat
        | ApiKey::StreamsGroupDescribe
        | ApiKey::StreamsGroupTopologyDescriptionUpdate => {
            unreachable!("{api:?} must not use the generic request decoder")
        }
    }
}

const ALTER_CONFIGS: &[Field] = &[
    list::<alter_configs_request::AlterConfigsResource>(
        NEVER_NULL,
        &[
            INT8,
            TEXT,
            list::<alter_configs_request::AlterableConfig>(NEVER_NULL, &[TEXT, TEXT_OR_NULL]),
        ],
    ),
    BOOLEAN,
];

const ALTER_SHARE_GROUP_OFFSETS: &[Field] = &[
    TEXT,
    list::<AlterShareGroupOffsetsRequestTopic>(
        NEVER_NULL,
        &[TEXT, list::<AlterShareGroupOffsetsRequestPartition>(NEVER_NULL, &[INT32, INT64])],
    ),
];

const API_VERSIONS: &[Field] =
    &[TEXT.since(3), TEXT.since(3), TEXT_OR_NULL.since(5), INT32.since(5)];

const CONSUMER_GROUP_HEARTBEAT: &[Field] = &[
    TEXT,
    TEXT,
    INT32,
    TEXT_OR_NULL,
    TEXT_OR_NULL,
    INT32,
    texts(MAY_BE_NULL),
    TEXT_OR_NULL.since(1),
    TEXT_OR_NULL,
    list::<consumer_group_heartbeat_request::TopicPartitions>(
        MAY_BE_NULL,
        &[UUID, int32s(NEVER_NULL)],
    ),
];

const CREATE_PARTITIONS: &[Field] = &[
    list::<create_partitions::CreatePartitionsTopic>(
        NEVER_NULL,
        &[
            TEXT,
            INT32,
            list::<create_partitions::CreatePartitionsAssignment>(
                MAY_BE_NULL,
                &[int32s(NEVER_NULL)],
            ),
        ],
    ),
    INT32,
    BOOLEAN,
];

const CREATE_TOPICS: &[Field] = &[
    list::<CreatableTopic>(
        NEVER_NULL,
        &[
            TEXT,
            INT32,
            INT16,
            list::<CreatableReplicaAssignment>(NEVER_NULL, &[INT32, int32s(NEVER_NULL)]),
            list::<CreatableTopicConfig>(NEVER_NULL, &[TEXT, TEXT_OR_NULL]),
        ],
    ),
    INT32,
    BOOLEAN,
];

const DELETE_GROUPS: &[Field] = &[texts(NEVER_NULL)];

/// The schema shared by the describe APIs of consumer and share groups (KIP-848, KIP-932).
const GROUP_DESCRIBE: &[Field] = &[texts(NEVER_NULL), BOOLEAN];

const DELETE_RECORDS: &[Field] = &[
    list::<DeleteRecordsTopic>(
        NEVER_NULL,
        &[TEXT, list::<DeleteRecordsPartition>(NEVER_NULL, &[INT32, INT64])],
    ),
    INT32,
];

const DELETE_TOPICS: &[Field] = &[
    list::<DeleteTopicState>(NEVER_NULL, &[TEXT_OR_NULL, UUID]).since(6),
    texts(NEVER_NULL).until(5),
    INT32,
];

const DESCRIBE_CLUSTER: &[Field] = &[BOOLEAN, INT8.since(1), BOOLEAN.since(2)];

const DESCRIBE_CONFIGS: &[Field] = &[
    list::<DescribeConfigsResource>(NEVER_NULL, &[INT8, TEXT, texts(MAY_BE_NULL)]),
    BOOLEAN,
    BOOLEAN.since(3),
];

const DESCRIBE_GROUPS: &[Field] = &[texts(NEVER_NULL), BOOLEAN.since(3)];

const DESCRIBE_LOG_DIRS: &[Field] =
    &[list::<DescribableLogDirTopic>(MAY_BE_NULL, &[TEXT, int32s(NEVER_NULL)])];

const DESCRIBE_PRODUCERS: &[Field] =
    &[list::<describe_producers_request::TopicRequest>(NEVER_NULL, &[TEXT, int32s(NEVER_NULL)])];

const DESCRIBE_QUORUM: &[Field] = &[list::<describe_quorum_request::TopicData>(
    NEVER_NULL,
    &[TEXT, list::<describe_quorum_request::PartitionData>(NEVER_NULL, &[INT32])],
)];

const DESCRIBE_TOPIC_PARTITIONS: &[Field] = &[
    list::<describe_topic_partitions_request::TopicRequest>(NEVER_NULL, &[TEXT]),
    INT32,
    field(FieldKind::NullableStruct(&[TEXT, INT32])),
];

const FIND_COORDINATOR: &[Field] = &[TEXT.until(3), INT8.since(1), texts(NEVER_NULL).since(4)];

const HEARTBEAT: &[Field] = &[TEXT, INT32, TEXT, TEXT_OR_NULL.since(3)];

const INCREMENTAL_ALTER_CONFIGS: &[Field] = &[
    list::<incremental_alter_configs_request::AlterConfigsResource>(
        NEVER_NULL,
        &[
            INT8,
            TEXT,
            list::<incremental_alter_configs_request::AlterableConfig>(
                NEVER_NULL,
                &[TEXT, INT8, TEXT_OR_NULL],
            ),
        ],
    ),
    BOOLEAN,
];

const INIT_PRODUCER_ID: &[Field] = &[TEXT_OR_NULL, INT32, INT64.since(3), INT16.since(3)];

const JOIN_GROUP: &[Field] = &[
    TEXT,
    INT32,
    INT32.since(1),
    TEXT,
    TEXT_OR_NULL.since(5),
    TEXT,
    list::<JoinGroupRequestProtocol>(NEVER_NULL, &[TEXT, OPAQUE]),
    TEXT_OR_NULL.since(8),
];

const LEAVE_GROUP: &[Field] = &[
    TEXT,
    TEXT.until(2),
    list::<MemberIdentity>(NEVER_NULL, &[TEXT, TEXT_OR_NULL, TEXT_OR_NULL.since(5)]).since(3),
];

const LIST_CONFIG_RESOURCES: &[Field] = &[int8s().since(1)];

const LIST_GROUPS: &[Field] = &[texts(NEVER_NULL).since(4), texts(NEVER_NULL).since(5)];

const LIST_OFFSETS: &[Field] = &[
    INT32,
    INT8.since(2),
    list::<ListOffsetsTopic>(
        NEVER_NULL,
        &[TEXT, list::<ListOffsetsPartition>(NEVER_NULL, &[INT32, INT32.since(4), INT64])],
    ),
    INT32.since(10),
];

const METADATA: &[Field] = &[
    list::<MetadataRequestTopic>(
        NullableSince(1),
        &[UUID.since(10), field(FieldKind::Text(NullableSince(10)))],
    ),
    BOOLEAN.since(4),
    BOOLEAN.since(8).until(10),
    BOOLEAN.since(8),
];

const OFFSET_COMMIT: &[Field] = &[
    TEXT,
    INT32,
    TEXT,
    TEXT_OR_NULL.since(7),
    INT64.until(4),
    list::<OffsetCommitRequestTopic>(
        NEVER_NULL,
        &[
            TEXT.until(9),
            UUID.since(10),
            list::<OffsetCommitRequestPartition>(
                NEVER_NULL,
                &[INT32, INT64, INT32.since(6), TEXT_OR_NULL],
            ),
        ],
    ),
];

const OFFSET_DELETE: &[Field] = &[
    TEXT,
    list::<OffsetDeleteRequestTopic>(
        NEVER_NULL,
        &[TEXT, list::<OffsetDeleteRequestPartition>(NEVER_NULL, &[INT32])],
    ),
];

const OFFSET_FETCH: &[Field] = &[
    TEXT.until(7),
    list::<OffsetFetchRequestTopic>(NullableSince(2), &[TEXT, int32s(NEVER_NULL)]).until(7),
    list::<OffsetFetchRequestGroup>(
        NEVER_NULL,
        &[
            TEXT,
            TEXT_OR_NULL.since(9),
            INT32.since(9),
            list::<OffsetFetchRequestTopics>(
                MAY_BE_NULL,
                &[TEXT.until(9), UUID.since(10), int32s(NEVER_NULL)],
            ),
        ],
    )
    .since(8),
    BOOLEAN.since(7),
];

const OFFSET_FOR_LEADER_EPOCH: &[Field] = &[
    INT32.since(3),
    list::<OffsetForLeaderTopic>(
        NEVER_NULL,
        &[TEXT, list::<OffsetForLeaderPartition>(NEVER_NULL, &[INT32, INT32, INT32])],
    ),
];

/// A partition of ShareAcknowledge or ShareFetch, with its acknowledgements.
const SHARE_PARTITION: &[Field] = &[
    INT32,
    list::<share_fetch_request::AcknowledgementBatch>(NEVER_NULL, &[INT64, INT64, int8s()]),
];

const SHARE_ACKNOWLEDGE: &[Field] = &[
    TEXT_OR_NULL,
    TEXT_OR_NULL,
    INT32,
    BOOLEAN.since(2),
    list::<share_acknowledge_request::AcknowledgeTopic>(
        NEVER_NULL,
        &[
            UUID,
            list::<share_acknowledge_request::AcknowledgePartition>(NEVER_NULL, SHARE_PARTITION),
        ],
    ),
];

const SHARE_FETCH: &[Field] = &[
    TEXT_OR_NULL,
    TEXT_OR_NULL,
    INT32,
    INT32,
    INT32,
    INT32,
    INT32,
    INT32,
    INT8.since(2),
    BOOLEAN.since(2),
    list::<share_fetch_request::FetchTopic>(
        NEVER_NULL,
        &[UUID, list::<share_fetch_request::FetchPartition>(NEVER_NULL, SHARE_PARTITION)],
    ),
    list::<share_fetch_request::ForgottenTopic>(NEVER_NULL, &[UUID, int32s(NEVER_NULL)]),
];

const SHARE_GROUP_HEARTBEAT: &[Field] = &[TEXT, TEXT, INT32, TEXT_OR_NULL, texts(MAY_BE_NULL)];

const SYNC_GROUP: &[Field] = &[
    TEXT,
    INT32,
    TEXT,
    TEXT_OR_NULL.since(3),
    TEXT_OR_NULL.since(5),
    TEXT_OR_NULL.since(5),
    list::<SyncGroupRequestAssignment>(NEVER_NULL, &[TEXT, OPAQUE]),
];

const UPDATE_FEATURES: &[Field] = &[
    INT32,
    list::<FeatureUpdateKey>(NEVER_NULL, &[TEXT, INT16, BOOLEAN.until(0), INT8.since(1)]),
    BOOLEAN.since(1),
];
