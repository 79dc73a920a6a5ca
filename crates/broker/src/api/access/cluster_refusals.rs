//! The error responses of the APIs that need one right on the cluster. Each has the error code in
//! the fields in which Kafka puts it, and nothing that the request doesn't contain.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AddRaftVoterRequest, AddRaftVoterResponse, AlterClientQuotasRequest,
        AlterClientQuotasResponse, AlterPartitionReassignmentsRequest,
        AlterPartitionReassignmentsResponse, AlterReplicaLogDirsRequest,
        AlterReplicaLogDirsResponse, AlterUserScramCredentialsRequest,
        AlterUserScramCredentialsResponse, CreateAclsRequest, CreateAclsResponse,
        DeleteAclsRequest, DeleteAclsResponse, DescribeAclsRequest, DescribeAclsResponse,
        DescribeClientQuotasRequest, DescribeClientQuotasResponse, DescribeLogDirsRequest,
        DescribeLogDirsResponse, DescribeQuorumRequest, DescribeQuorumResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        ElectLeadersRequest, ListConfigResourcesRequest, ListConfigResourcesResponse,
        ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
        RemoveRaftVoterRequest, RemoveRaftVoterResponse, UnregisterBrokerRequest,
        UnregisterBrokerResponse, UpdateFeaturesRequest, UpdateFeaturesResponse,
        alter_client_quotas_response::{EntityData, EntryData},
        alter_partition_reassignments_response::{
            ReassignablePartitionResponse, ReassignableTopicResponse,
        },
        alter_replica_log_dirs_response::{
            AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
        },
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        create_acls_response::AclCreationResult,
        delete_acls_response::DeleteAclsFilterResult,
        describe_user_scram_credentials_response::DescribeUserScramCredentialsResult,
    },
    protocol::{Encodable, StrBytes},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    request::{self, CodecRequest},
};
use tidelog_types::ErrorCode;

use crate::api::{broker::Broker, handlers::elect_leaders, request_context::RequestContext};

const REFUSED: i16 = ErrorCode::ClusterAuthorizationFailed as i16;
/// The message for a whole response. Single items have none, so that a response stays about as
/// small as its request.
const MESSAGE: &str =
    "Not authorized for the cluster. Ask an administrator to run `tidelog acl why`.";

/// A request that has a response for `CLUSTER_AUTHORIZATION_FAILED`.
pub(crate) trait Refusable: CodecRequest {
    fn refusal(self, version: i16) -> impl Encodable;
}

/// The handler for a request of type `R` from a client without the right on the cluster.
pub(crate) fn refuse<R: Refusable>(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: R = request::decode(context.version(), body)?;
    context.error(&broker.metrics, ErrorCode::ClusterAuthorizationFailed);
    Ok(context.respond(&broker.metrics, &request.refusal(context.version())))
}

fn message() -> Option<StrBytes> {
    Some(StrBytes::from_static_str(MESSAGE))
}

/// Implements [`Refusable`] for APIs whose refusal is only an error code and a message.
macro_rules! top_level_refusals {
    ($($request:ty => $response:ty,)*) => {$(
        impl Refusable for $request {
            fn refusal(self, _: i16) -> impl Encodable {
                <$response>::default().with_error_code(REFUSED).with_error_message(message())
            }
        }
    )*};
}

top_level_refusals! {
    AddRaftVoterRequest => AddRaftVoterResponse,
    DescribeAclsRequest => DescribeAclsResponse,
    DescribeQuorumRequest => DescribeQuorumResponse,
    ListPartitionReassignmentsRequest => ListPartitionReassignmentsResponse,
    RemoveRaftVoterRequest => RemoveRaftVoterResponse,
    UnregisterBrokerRequest => UnregisterBrokerResponse,
    UpdateFeaturesRequest => UpdateFeaturesResponse,
}

impl Refusable for AlterClientQuotasRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let entries = self.entries.into_iter().map(|entry| {
            let entity = entry.entity.into_iter().map(|entity| {
                EntityData::default()
                    .with_entity_type(entity.entity_type)
                    .with_entity_name(entity.entity_name)
            });
            let refused = EntryData::default().with_error_code(REFUSED).with_error_message(None);
            refused.with_entity(entity.collect())
        });
        AlterClientQuotasResponse::default().with_entries(entries.collect())
    }
}

impl Refusable for AlterPartitionReassignmentsRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let topics = self.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|partition| {
                ReassignablePartitionResponse::default()
                    .with_partition_index(partition.partition_index)
                    .with_error_code(REFUSED)
                    .with_error_message(None)
            });
            let partitions = partitions.collect();
            ReassignableTopicResponse::default().with_name(topic.name).with_partitions(partitions)
        });
        AlterPartitionReassignmentsResponse::default()
            .with_error_code(REFUSED)
            .with_error_message(message())
            .with_responses(topics.collect())
    }
}

impl Refusable for AlterReplicaLogDirsRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let topics = self.dirs.into_iter().flat_map(|dir| dir.topics).map(|topic| {
            let partitions = topic.partitions.into_iter().map(|index| {
                let result = AlterReplicaLogDirPartitionResult::default();
                result.with_partition_index(index).with_error_code(REFUSED)
            });
            let result = AlterReplicaLogDirTopicResult::default();
            result.with_topic_name(topic.name).with_partitions(partitions.collect())
        });
        AlterReplicaLogDirsResponse::default().with_results(topics.collect())
    }
}

impl Refusable for AlterUserScramCredentialsRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let deleted = self.deletions.into_iter().map(|deletion| deletion.name);
        let upserted = self.upsertions.into_iter().map(|upsertion| upsertion.name);
        let users: BTreeSet<StrBytes> = deleted.chain(upserted).collect();
        let results = users.into_iter().map(|user| {
            let result = AlterUserScramCredentialsResult::default().with_user(user);
            result.with_error_code(REFUSED).with_error_message(None)
        });
        AlterUserScramCredentialsResponse::default().with_results(results.collect())
    }
}

impl Refusable for CreateAclsRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let result = AclCreationResult::default().with_error_code(REFUSED).with_error_message(None);
        CreateAclsResponse::default().with_results(vec![result; self.creations.len()])
    }
}

impl Refusable for DeleteAclsRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let result = DeleteAclsFilterResult::default().with_error_code(REFUSED);
        let results = vec![result.with_error_message(None); self.filters.len()];
        DeleteAclsResponse::default().with_filter_results(results)
    }
}

impl Refusable for DescribeClientQuotasRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let response = DescribeClientQuotasResponse::default().with_entries(None);
        response.with_error_code(REFUSED).with_error_message(message())
    }
}

impl Refusable for DescribeLogDirsRequest {
    /// Before version 3, the empty list of directories is the only sign of the refusal (KIP-784).
    fn refusal(self, _: i16) -> impl Encodable {
        DescribeLogDirsResponse::default().with_error_code(REFUSED)
    }
}

impl Refusable for DescribeUserScramCredentialsRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        let result = DescribeUserScramCredentialsResult::default().with_error_code(REFUSED);
        let users = self.users.map_or(0, |users| users.len());
        DescribeUserScramCredentialsResponse::default()
            .with_error_code(REFUSED)
            .with_error_message(message())
            .with_results(vec![result.with_error_message(None); users])
    }
}

impl Refusable for ElectLeadersRequest {
    fn refusal(self, version: i16) -> impl Encodable {
        let requested = self.topic_partitions.unwrap_or_default();
        elect_leaders::error_response(version, &requested, REFUSED)
    }
}

impl Refusable for ListConfigResourcesRequest {
    fn refusal(self, _: i16) -> impl Encodable {
        ListConfigResourcesResponse::default().with_error_code(REFUSED)
    }
}
