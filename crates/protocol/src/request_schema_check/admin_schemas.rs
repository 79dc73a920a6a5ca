//! The request schemas of the security, quota, transaction and replica placement APIs.

use kafka_protocol::messages::{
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
    BOOLEAN, FLOAT64, Field, INT8, INT16, INT32, INT64, MAY_BE_NULL, NEVER_NULL, OPAQUE, TEXT,
    TEXT_OR_NULL, UUID, int32s, int64s, list, texts,
};

pub(super) const ADD_OFFSETS_TO_TXN: &[Field] = &[TEXT, INT64, INT16, TEXT];

const TXN_TOPICS: Field = list::<AddPartitionsToTxnTopic>(NEVER_NULL, &[TEXT, int32s(NEVER_NULL)]);

/// From version 4 on, brokers send this request, batching many transactions.
pub(super) const ADD_PARTITIONS_TO_TXN: &[Field] = &[
    list::<AddPartitionsToTxnTransaction>(NEVER_NULL, &[TEXT, INT64, INT16, BOOLEAN, TXN_TOPICS])
        .since(4),
    TEXT.until(3),
    INT64.until(3),
    INT16.until(3),
    TXN_TOPICS.until(3),
];

pub(super) const ADD_RAFT_VOTER: &[Field] =
    &[TEXT_OR_NULL, INT32, INT32, UUID, list::<Listener>(NEVER_NULL, &[TEXT, TEXT, INT16])];

pub(super) const ALTER_CLIENT_QUOTAS: &[Field] = &[
    list::<alter_quotas::EntryData>(
        NEVER_NULL,
        &[
            list::<alter_quotas::EntityData>(NEVER_NULL, &[TEXT, TEXT_OR_NULL]),
            list::<alter_quotas::OpData>(NEVER_NULL, &[TEXT, FLOAT64, BOOLEAN]),
        ],
    ),
    BOOLEAN,
];

pub(super) const ALTER_PARTITION_REASSIGNMENTS: &[Field] = &[
    INT32,
    BOOLEAN.since(1),
    list::<ReassignableTopic>(
        NEVER_NULL,
        &[TEXT, list::<ReassignablePartition>(NEVER_NULL, &[INT32, int32s(MAY_BE_NULL)])],
    ),
];

pub(super) const ALTER_REPLICA_LOG_DIRS: &[Field] = &[list::<AlterReplicaLogDir>(
    NEVER_NULL,
    &[TEXT, list::<AlterReplicaLogDirTopic>(NEVER_NULL, &[TEXT, int32s(NEVER_NULL)])],
)];

pub(super) const ALTER_USER_SCRAM_CREDENTIALS: &[Field] = &[
    list::<ScramCredentialDeletion>(NEVER_NULL, &[TEXT, INT8]),
    list::<ScramCredentialUpsertion>(NEVER_NULL, &[TEXT, INT8, INT32, OPAQUE, OPAQUE]),
];

pub(super) const CREATE_ACLS: &[Field] =
    &[list::<AclCreation>(NEVER_NULL, &[INT8, TEXT, INT8, TEXT, TEXT, INT8, INT8])];

pub(super) const CREATE_DELEGATION_TOKEN: &[Field] = &[
    TEXT_OR_NULL.since(3),
    TEXT_OR_NULL.since(3),
    list::<CreatableRenewers>(NEVER_NULL, &[TEXT, TEXT]),
    INT64,
];

const ACL_FILTER: &[Field] = &[INT8, TEXT_OR_NULL, INT8, TEXT_OR_NULL, TEXT_OR_NULL, INT8, INT8];

pub(super) const DELETE_ACLS: &[Field] = &[list::<DeleteAclsFilter>(NEVER_NULL, ACL_FILTER)];

pub(super) const DELETE_SHARE_GROUP_OFFSETS: &[Field] =
    &[TEXT, list::<DeleteShareGroupOffsetsRequestTopic>(NEVER_NULL, &[TEXT])];

pub(super) const DESCRIBE_ACLS: &[Field] = ACL_FILTER;

pub(super) const DESCRIBE_CLIENT_QUOTAS: &[Field] =
    &[list::<ComponentData>(NEVER_NULL, &[TEXT, INT8, TEXT_OR_NULL]), BOOLEAN];

pub(super) const DESCRIBE_DELEGATION_TOKEN: &[Field] =
    &[list::<DescribeDelegationTokenOwner>(MAY_BE_NULL, &[TEXT, TEXT])];

pub(super) const DESCRIBE_SHARE_GROUP_OFFSETS: &[Field] =
    &[list::<DescribeShareGroupOffsetsRequestGroup>(
        NEVER_NULL,
        &[
            TEXT,
            list::<DescribeShareGroupOffsetsRequestTopic>(MAY_BE_NULL, &[TEXT, int32s(NEVER_NULL)]),
        ],
    )];

pub(super) const DESCRIBE_TRANSACTIONS: &[Field] = &[texts(NEVER_NULL)];

pub(super) const DESCRIBE_USER_SCRAM_CREDENTIALS: &[Field] =
    &[list::<UserName>(MAY_BE_NULL, &[TEXT])];

pub(super) const ELECT_LEADERS: &[Field] =
    &[INT8.since(1), list::<TopicPartitions>(MAY_BE_NULL, &[TEXT, int32s(NEVER_NULL)]), INT32];

pub(super) const END_TXN: &[Field] = &[TEXT, INT64, INT16, BOOLEAN];

pub(super) const LIST_PARTITION_REASSIGNMENTS: &[Field] =
    &[INT32, list::<ListPartitionReassignmentsTopics>(MAY_BE_NULL, &[TEXT, int32s(NEVER_NULL)])];

pub(super) const LIST_TRANSACTIONS: &[Field] =
    &[texts(NEVER_NULL), int64s(), INT64.since(1), TEXT_OR_NULL.since(2)];

pub(super) const REMOVE_RAFT_VOTER: &[Field] = &[TEXT_OR_NULL, INT32, UUID];

pub(super) const SASL_AUTHENTICATE: &[Field] = &[OPAQUE];

pub(super) const SASL_HANDSHAKE: &[Field] = &[TEXT];

/// The schema of ExpireDelegationToken and RenewDelegationToken: an HMAC and a time period.
pub(super) const TOKEN_AND_TIME: &[Field] = &[OPAQUE, INT64];

pub(super) const TXN_OFFSET_COMMIT: &[Field] = &[
    TEXT,
    TEXT,
    INT64,
    INT16,
    INT32.since(3),
    TEXT.since(3),
    TEXT_OR_NULL.since(3),
    list::<TxnOffsetCommitRequestTopic>(
        NEVER_NULL,
        &[
            TEXT.until(5),
            UUID.since(6),
            list::<TxnOffsetCommitRequestPartition>(
                NEVER_NULL,
                &[INT32, INT64, INT32.since(2), TEXT_OR_NULL],
            ),
        ],
    ),
];

pub(super) const UNREGISTER_BROKER: &[Field] = &[INT32];

pub(super) const WRITE_TXN_MARKERS: &[Field] = &[list::<WritableTxnMarker>(
    NEVER_NULL,
    &[
        INT64,
        INT16,
        BOOLEAN,
        list::<WritableTxnMarkerTopic>(NEVER_NULL, &[TEXT, int32s(NEVER_NULL)]),
        INT32,
    ],
)];
