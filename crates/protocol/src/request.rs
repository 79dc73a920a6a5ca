//! Decodes requests with the kafka-protocol crate, after checking them against their schema.

use bytes::Bytes;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, AddRaftVoterRequest,
    AlterClientQuotasRequest, AlterConfigsRequest, AlterPartitionReassignmentsRequest,
    AlterReplicaLogDirsRequest, AlterShareGroupOffsetsRequest, AlterUserScramCredentialsRequest,
    ApiVersionsRequest, ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest,
    CreateAclsRequest, CreateDelegationTokenRequest, CreatePartitionsRequest, CreateTopicsRequest,
    DeleteAclsRequest, DeleteGroupsRequest, DeleteRecordsRequest, DeleteShareGroupOffsetsRequest,
    DeleteTopicsRequest, DescribeAclsRequest, DescribeClientQuotasRequest, DescribeClusterRequest,
    DescribeConfigsRequest, DescribeDelegationTokenRequest, DescribeGroupsRequest,
    DescribeLogDirsRequest, DescribeProducersRequest, DescribeQuorumRequest,
    DescribeShareGroupOffsetsRequest, DescribeTopicPartitionsRequest, DescribeTransactionsRequest,
    DescribeUserScramCredentialsRequest, ElectLeadersRequest, EndTxnRequest,
    ExpireDelegationTokenRequest, FindCoordinatorRequest, HeartbeatRequest,
    IncrementalAlterConfigsRequest, InitProducerIdRequest, JoinGroupRequest, LeaveGroupRequest,
    ListConfigResourcesRequest, ListGroupsRequest, ListOffsetsRequest,
    ListPartitionReassignmentsRequest, ListTransactionsRequest, MetadataRequest,
    OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchRequest, OffsetForLeaderEpochRequest,
    RemoveRaftVoterRequest, RenewDelegationTokenRequest, SaslAuthenticateRequest,
    SaslHandshakeRequest, ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupDescribeRequest,
    ShareGroupHeartbeatRequest, SyncGroupRequest, TxnOffsetCommitRequest, UnregisterBrokerRequest,
    UpdateFeaturesRequest, WriteTxnMarkersRequest,
};
use kafka_protocol::protocol::Decodable;
use tidelog_types::share_messages::Acknowledgement;

use crate::{
    api_versions::ApiKey,
    error::{Malformed, RequestError},
    fetch::FetchRequest,
    header::decode_request_header,
    newest_requests,
    produce::ProduceRequest,
    request_schema_check, share_groups, streams_groups,
};

/// With this empty tagged field, AlterPartitionReassignments changes nothing. Kafka would ignore
/// it, so it needs a finalized `tidelog.security.version` of 2.
pub const VALIDATE_MOVES_TAG: i32 = 10_000;

/// A request type of the kafka-protocol crate, linked to its API key.
pub trait CodecRequest: Decodable {
    /// The request's API key.
    const API: ApiKey;

    /// Decodes a body that has passed `request_schema_check::check`.
    ///
    /// # Errors
    /// If the kafka-protocol crate rejects the body, which indicates a bug in the schema check.
    fn decode_checked(version: i16, mut body: Bytes) -> Result<Self, Malformed> {
        let reason = "the request passed the schema check, but cannot be decoded";
        Self::decode(&mut body, codec_version(Self::API, version))
            .map_err(|_| Malformed { reason, position: 0 })
    }
}

macro_rules! codec_requests {
    ($($request:ident: $api:ident $({ $behind:item })?,)*) => {
        $(impl CodecRequest for $request {
            const API: ApiKey = ApiKey::$api;
            $($behind)?
        })*

        /// Decodes a request of any API and discards the result, to check that the request is
        /// valid.
        ///
        /// # Errors
        /// If the request is invalid. The caller must close the connection.
        pub fn decode_any(api: ApiKey, version: i16, body: Bytes) -> Result<(), RequestError> {
            match api {
                ApiKey::Produce => ProduceRequest::decode(version, body).map(drop),
                ApiKey::Fetch => FetchRequest::decode(version, body).map(drop),
                ApiKey::StreamsGroupHeartbeat => {
                    Ok(streams_groups::decode_heartbeat(&body).map(drop)?)
                }
                ApiKey::StreamsGroupDescribe => {
                    Ok(streams_groups::DescribeRequest::decode(version, &body).map(drop)?)
                }
                ApiKey::StreamsGroupTopologyDescriptionUpdate => {
                    Ok(streams_groups::decode_description_group(&body).map(drop)?)
                }
                $(ApiKey::$api => decode::<$request>(version, body).map(drop),)*
            }
        }
    };
}

codec_requests! {
    AddOffsetsToTxnRequest: AddOffsetsToTxn,
    AddPartitionsToTxnRequest: AddPartitionsToTxn,
    AddRaftVoterRequest: AddRaftVoter,
    AlterClientQuotasRequest: AlterClientQuotas,
    AlterConfigsRequest: AlterConfigs,
    AlterPartitionReassignmentsRequest: AlterPartitionReassignments,
    AlterReplicaLogDirsRequest: AlterReplicaLogDirs,
    AlterShareGroupOffsetsRequest: AlterShareGroupOffsets,
    AlterUserScramCredentialsRequest: AlterUserScramCredentials,
    ApiVersionsRequest: ApiVersions {
        fn decode_checked(version: i16, body: Bytes) -> Result<Self, Malformed> {
            newest_requests::decode_api_versions(version, body).map(|decoded| decoded.request)
        }
    },
    ConsumerGroupDescribeRequest: ConsumerGroupDescribe,
    ConsumerGroupHeartbeatRequest: ConsumerGroupHeartbeat,
    CreateAclsRequest: CreateAcls,
    CreateDelegationTokenRequest: CreateDelegationToken,
    CreatePartitionsRequest: CreatePartitions,
    CreateTopicsRequest: CreateTopics,
    DeleteAclsRequest: DeleteAcls,
    DeleteGroupsRequest: DeleteGroups,
    DeleteRecordsRequest: DeleteRecords,
    DeleteShareGroupOffsetsRequest: DeleteShareGroupOffsets,
    DeleteTopicsRequest: DeleteTopics,
    DescribeAclsRequest: DescribeAcls,
    DescribeClientQuotasRequest: DescribeClientQuotas,
    DescribeClusterRequest: DescribeCluster,
    DescribeConfigsRequest: DescribeConfigs,
    DescribeDelegationTokenRequest: DescribeDelegationToken,
    DescribeGroupsRequest: DescribeGroups,
    DescribeLogDirsRequest: DescribeLogDirs,
    DescribeProducersRequest: DescribeProducers,
    DescribeQuorumRequest: DescribeQuorum,
    DescribeShareGroupOffsetsRequest: DescribeShareGroupOffsets,
    DescribeTopicPartitionsRequest: DescribeTopicPartitions,
    DescribeTransactionsRequest: DescribeTransactions,
    DescribeUserScramCredentialsRequest: DescribeUserScramCredentials,
    ElectLeadersRequest: ElectLeaders,
    EndTxnRequest: EndTxn,
    ExpireDelegationTokenRequest: ExpireDelegationToken,
    FindCoordinatorRequest: FindCoordinator,
    HeartbeatRequest: Heartbeat,
    IncrementalAlterConfigsRequest: IncrementalAlterConfigs,
    InitProducerIdRequest: InitProducerId,
    JoinGroupRequest: JoinGroup,
    LeaveGroupRequest: LeaveGroup,
    ListConfigResourcesRequest: ListConfigResources,
    ListGroupsRequest: ListGroups,
    ListOffsetsRequest: ListOffsets,
    ListPartitionReassignmentsRequest: ListPartitionReassignments,
    ListTransactionsRequest: ListTransactions,
    MetadataRequest: Metadata,
    OffsetCommitRequest: OffsetCommit {
        fn decode_checked(version: i16, body: Bytes) -> Result<Self, Malformed> {
            newest_requests::decode_offset_commit(version, body)
        }
    },
    OffsetDeleteRequest: OffsetDelete,
    OffsetFetchRequest: OffsetFetch {
        fn decode_checked(version: i16, body: Bytes) -> Result<Self, Malformed> {
            newest_requests::decode_offset_fetch(version, body)
        }
    },
    OffsetForLeaderEpochRequest: OffsetForLeaderEpoch,
    RemoveRaftVoterRequest: RemoveRaftVoter,
    RenewDelegationTokenRequest: RenewDelegationToken,
    SaslAuthenticateRequest: SaslAuthenticate,
    SaslHandshakeRequest: SaslHandshake,
    ShareAcknowledgeRequest: ShareAcknowledge {
        fn decode_checked(version: i16, body: Bytes) -> Result<Self, Malformed> {
            share_groups::decode(Self::API, version, &body)
        }
    },
    ShareFetchRequest: ShareFetch {
        fn decode_checked(version: i16, body: Bytes) -> Result<Self, Malformed> {
            share_groups::decode(Self::API, version, &body)
        }
    },
    ShareGroupDescribeRequest: ShareGroupDescribe,
    ShareGroupHeartbeatRequest: ShareGroupHeartbeat,
    SyncGroupRequest: SyncGroup,
    TxnOffsetCommitRequest: TxnOffsetCommit {
        fn decode_checked(version: i16, body: Bytes) -> Result<Self, Malformed> {
            newest_requests::decode_txn_offset_commit(version, body, drop)
        }
    },
    UnregisterBrokerRequest: UnregisterBroker,
    UpdateFeaturesRequest: UpdateFeatures,
    WriteTxnMarkersRequest: WriteTxnMarkers,
}

/// The memory that a waiting Fetch request uses per byte of its frame: about 250 bytes per
/// partition.
const FETCH_COST_FACTOR: u64 = 8;

/// Estimates the memory that a request needs in addition to its frame, while it is decoded or
/// waiting.
///
/// Returns 0 for Produce, whose records stay in the frame, and for requests that will be rejected.
#[must_use]
pub fn cost(frame: &Bytes) -> u64 {
    let Some(key) = frame.first_chunk().map(|key| i16::from_be_bytes(*key)) else { return 0 };
    match ApiKey::from_wire(key) {
        None | Some(ApiKey::Produce) => 0,
        Some(ApiKey::Fetch) => FETCH_COST_FACTOR * frame.len() as u64,
        Some(
            ApiKey::StreamsGroupHeartbeat
            | ApiKey::StreamsGroupDescribe
            | ApiKey::StreamsGroupTopologyDescriptionUpdate,
        ) => streams_groups::memory_max(frame.len()) as u64,
        // Each byte can become an acknowledgement of its own.
        Some(ApiKey::ShareFetch | ApiKey::ShareAcknowledge) => {
            (codec_cost(frame.clone()).unwrap_or(0) + size_of::<Acknowledgement>() * frame.len())
                as u64
        }
        Some(_) => codec_cost(frame.clone()).unwrap_or(0) as u64,
    }
}

fn codec_cost(frame: Bytes) -> Result<usize, RequestError> {
    let (header, body) = decode_request_header(frame)?;
    Ok(request_schema_check::check(header.api_key, header.api_version, &body)?.bytes_in_memory)
}

/// Checks a request against its schema, then decodes it. Trailing bytes are ignored, as in Kafka.
///
/// # Errors
/// If the request is malformed or too large. The caller must close the connection.
pub fn decode<R: CodecRequest>(version: i16, body: Bytes) -> Result<R, RequestError> {
    request_schema_check::check(R::API, version, &body)?;
    Ok(R::decode_checked(version, body)?)
}

/// Maps an API version to the kafka-protocol crate's version with the same fields. The crate lacks
/// ListOffsets version 11, which only adds a special timestamp value (KIP-1023).
pub(crate) fn codec_version(api: ApiKey, version: i16) -> i16 {
    match api {
        ApiKey::ListOffsets => version.min(10),
        ApiKey::ApiVersions => version.min(4), // only its request differs
        // Only the results in the responses of these differ.
        ApiKey::DeleteGroups => version.min(2),
        ApiKey::DescribeLogDirs => version.min(4),
        ApiKey::DescribeShareGroupOffsets => 0,
        _ => version,
    }
}
