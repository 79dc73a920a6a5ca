//! Decodes a request header, applies the access rule of its API, and dispatches the request to the
//! API's handler.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::messages as codec;
use tidelog_base::lock;
use tidelog_net::request_handler_trait::{CloseReason, ConnectionInfo, Handled, Phase, Service};
use tidelog_peers::ClientRequest;
use tidelog_protocol::{ApiKey, RequestError, header::decode_request_header, request};
use tidelog_types::{
    Identity,
    acl::{AclOperation, Resource},
};
use tracing::{debug, info};

use super::{
    access::{change_audit::AuditedRequest, cluster_refusals::refuse, throttling},
    broker::Broker,
    handlers::{
        acls, add_partitions_to_txn, alter_configs, alter_replica_log_dirs, api_versions,
        client_quotas, create_partitions, create_topics, delegation_tokens, delete_groups,
        delete_records, delete_topics, describe_cluster, describe_configs, describe_groups,
        describe_log_dirs, describe_producers, describe_quorum, describe_topic_partitions,
        describe_transactions, elect_leaders, end_txn, fetch, find_coordinator, heartbeat,
        incremental_alter_configs, init_producer_id, join_group, leave_group,
        list_config_resources, list_groups, list_offsets, list_transactions, member_heartbeat,
        metadata, modern_group_describe, offset_commit, offset_delete, offset_fetch,
        offset_for_leader_epoch, produce, raft_voters, reassignments, sasl, scram_credentials,
        share_fetch, share_group_offsets, streams_group_describe, streams_heartbeat, sync_group,
        txn_offset_commit, unregister_broker, update_features, write_txn_markers,
    },
    request_context::{ClientConnection, ConnectionState, Origin, RequestContext, close_reason},
    routing::forwarding::{self, RawRequest},
};
use crate::{metadata::controller_handle::FailureSlot, security::quotas::QuotaCache};

/// The signature of every handler. The last argument is the request's body.
pub(super) type Handler = fn(&Arc<Broker>, RequestContext, Bytes) -> Result<Handled, RequestError>;

/// The rights that a client needs for an API.
enum AccessRule {
    /// None.
    Open,
    /// This operation on the cluster. Without it, the second field handles the request.
    Cluster(AclOperation, Handler),
    /// Rights that depend on what the request names. The API's handler checks them.
    InHandler,
}

/// The broker's implementation of the network `Service`.
pub struct BrokerService(pub Arc<Broker>);

impl Service for BrokerService {
    type ConnectionState = ConnectionState;

    fn cost(&self, frame: &Bytes) -> u64 {
        request::cost(frame)
    }

    fn record_phase(&self, api_key: i16, phase: Phase, time: Duration) {
        if let Some(api_key) = ApiKey::from_wire(api_key) {
            self.0.metrics.api(api_key).spent(phase, time);
        }
    }

    fn http_address(&self) -> Option<&str> {
        Some(self.0.settings.broker.admin_listener.as_str()).filter(|address| !address.is_empty())
    }

    fn connection_creation_rate(&self, ip: IpAddr) -> Option<u32> {
        self.0.image.load().client_quotas().ip_creation_rate(ip)
    }

    fn handle(
        &self,
        connection: &Arc<ConnectionInfo>,
        state: &Arc<ConnectionState>,
        frame: Bytes,
        now: Instant,
    ) -> Handled {
        let client = ClientConnection { info: Arc::clone(connection), state: Arc::clone(state) };
        if connection.expects_bare_tokens() {
            return sasl::bare_token(&self.0, client, frame);
        }
        match dispatch(&self.0, client, frame, now) {
            Ok(handled) => handled,
            Err(error) => {
                log_refusal(&self.0, connection.peer, &error, now);
                Handled::Close(close_reason(&error))
            }
        }
    }
}

/// Logs why a request closes its connection. A client whose valid request exceeds a limit gets no
/// error code, so only this line can explain it.
fn log_refusal(broker: &Broker, peer: SocketAddr, error: &RequestError, now: Instant) {
    match error {
        RequestError::TooMany { .. }
        | RequestError::TooLarge { .. }
        | RequestError::TooCostly { .. } => {
            let Some(suppressed) = lock(&broker.oversized_requests).should_log(now) else { return };
            info!(
                %peer, %error, suppressed,
                "refused a request that is too large; make the client send smaller requests"
            );
        }
        RequestError::NotServed { .. } | RequestError::Malformed(_) => {
            debug!(%peer, %error, "closing a connection");
        }
    }
}

fn dispatch(
    broker: &Arc<Broker>,
    connection: ClientConnection,
    frame: Bytes,
    now: Instant,
) -> Result<Handled, RequestError> {
    let bytes = frame.len();
    let original = RawRequest::keep(broker, &frame);
    let (header, body) = decode_request_header(frame)?;
    let api_key = header.api_key;
    broker.metrics.api(api_key).received(bytes);
    let Some(identity) = broker.logins.admit(&connection.info, &connection.state.login, api_key)
    else {
        return Ok(Handled::Close(CloseReason::Unauthorized));
    };
    let quotas =
        throttling::quotas_of(broker, &header, &identity.principal, &connection.state.quotas);
    let origin = Origin::Connection(connection);
    let mut context = RequestContext::new(header, bytes, origin, identity, now);
    context.quotas = quotas;
    broker.record_if_anonymous(&context);
    context.count_for_client(&broker.metrics);
    if throttling::is_console_write_over_quota(&context) {
        return super::handlers::produce::reject_over_quota(broker, context, body);
    }
    match original {
        Some(original) if forwarding::is_controller_only(api_key) => {
            return forwarding::to_controller(broker, context, original);
        }
        original => context.raw_request = original,
    }
    handle(broker, context, body)
}

/// Handles a request that another broker forwarded for a client with this identity.
pub(crate) fn handle_forwarded(
    broker: &Arc<Broker>,
    identity: Identity,
    request: &ClientRequest,
    failure_slot: &FailureSlot,
) -> Result<Handled, RequestError> {
    let (header, body) = decode_request_header(request.frame.clone())?;
    if !forwarding::is_forwarded(header.api_key) {
        let (api_key, api_version) = (header.api_key.code(), header.api_version);
        return Err(RequestError::NotServed { api_key, api_version });
    }
    broker.metrics.api(header.api_key).received(body.len());
    let origin =
        Origin::Forwarded { listener: request.listener.as_str().into(), client: request.client };
    let quotas =
        throttling::quotas_of(broker, &header, &identity.principal, &QuotaCache::default());
    let bytes = request.frame.len();
    let mut context = RequestContext::new(header, bytes, origin, identity, Instant::now());
    context.quotas = quotas;
    context.failure_slot = Some(Arc::clone(failure_slot));
    handle(broker, context, body)
}

/// Handles a request on this node although it was kept for forwarding.
pub(crate) fn handle_again(
    broker: &Arc<Broker>,
    context: RequestContext,
    frame: Bytes,
) -> Result<Handled, RequestError> {
    let (_, body) = decode_request_header(frame)?;
    handle(broker, context, body)
}

/// Every request passes here on the node that executes it, whether or not it was forwarded.
fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let api_key = context.header.api_key;
    throttling::metered(context, body.len(), |context| {
        if let AccessRule::Cluster(operation, refuse) = access_rule_for(api_key)
            && !broker.authorize(&context, operation, Resource::CLUSTER)
        {
            return refuse(broker, context, body);
        }
        AuditedRequest::run(broker, context, body, handler_for(api_key))
    })
}

fn access_rule_for(api_key: ApiKey) -> AccessRule {
    use AccessRule::{Cluster, InHandler, Open};
    use AclOperation::{Alter, AlterConfigs, Describe, DescribeConfigs};
    match api_key {
        ApiKey::ApiVersions
        | ApiKey::SaslHandshake
        | ApiKey::SaslAuthenticate
        | ApiKey::DescribeCluster
        | ApiKey::CreateDelegationToken
        | ApiKey::RenewDelegationToken
        | ApiKey::ExpireDelegationToken
        | ApiKey::DescribeDelegationToken => Open,
        ApiKey::DescribeAcls => Cluster(Describe, refuse::<codec::DescribeAclsRequest>),
        ApiKey::DescribeLogDirs => Cluster(Describe, refuse::<codec::DescribeLogDirsRequest>),
        ApiKey::DescribeQuorum => Cluster(Describe, refuse::<codec::DescribeQuorumRequest>),
        ApiKey::DescribeUserScramCredentials => {
            Cluster(Describe, refuse::<codec::DescribeUserScramCredentialsRequest>)
        }
        ApiKey::ListPartitionReassignments => {
            Cluster(Describe, refuse::<codec::ListPartitionReassignmentsRequest>)
        }
        ApiKey::DescribeClientQuotas => {
            Cluster(DescribeConfigs, refuse::<codec::DescribeClientQuotasRequest>)
        }
        ApiKey::ListConfigResources => {
            Cluster(DescribeConfigs, refuse::<codec::ListConfigResourcesRequest>)
        }
        ApiKey::AlterClientQuotas => {
            Cluster(AlterConfigs, refuse::<codec::AlterClientQuotasRequest>)
        }
        ApiKey::AddRaftVoter => Cluster(Alter, refuse::<codec::AddRaftVoterRequest>),
        ApiKey::AlterPartitionReassignments => {
            Cluster(Alter, refuse::<codec::AlterPartitionReassignmentsRequest>)
        }
        ApiKey::AlterReplicaLogDirs => Cluster(Alter, refuse::<codec::AlterReplicaLogDirsRequest>),
        ApiKey::AlterUserScramCredentials => {
            Cluster(Alter, refuse::<codec::AlterUserScramCredentialsRequest>)
        }
        ApiKey::CreateAcls => Cluster(Alter, refuse::<codec::CreateAclsRequest>),
        ApiKey::DeleteAcls => Cluster(Alter, refuse::<codec::DeleteAclsRequest>),
        ApiKey::ElectLeaders => Cluster(Alter, refuse::<codec::ElectLeadersRequest>),
        ApiKey::RemoveRaftVoter => Cluster(Alter, refuse::<codec::RemoveRaftVoterRequest>),
        ApiKey::UnregisterBroker => Cluster(Alter, refuse::<codec::UnregisterBrokerRequest>),
        ApiKey::UpdateFeatures => Cluster(Alter, refuse::<codec::UpdateFeaturesRequest>),
        ApiKey::Produce
        | ApiKey::Fetch
        | ApiKey::ListOffsets
        | ApiKey::Metadata
        | ApiKey::OffsetCommit
        | ApiKey::OffsetFetch
        | ApiKey::FindCoordinator
        | ApiKey::JoinGroup
        | ApiKey::Heartbeat
        | ApiKey::LeaveGroup
        | ApiKey::SyncGroup
        | ApiKey::DescribeGroups
        | ApiKey::ListGroups
        | ApiKey::CreateTopics
        | ApiKey::DeleteTopics
        | ApiKey::DeleteRecords
        | ApiKey::InitProducerId
        | ApiKey::OffsetForLeaderEpoch
        | ApiKey::AddPartitionsToTxn
        | ApiKey::AddOffsetsToTxn
        | ApiKey::EndTxn
        | ApiKey::WriteTxnMarkers
        | ApiKey::TxnOffsetCommit
        | ApiKey::DescribeConfigs
        | ApiKey::AlterConfigs
        | ApiKey::CreatePartitions
        | ApiKey::DeleteGroups
        | ApiKey::IncrementalAlterConfigs
        | ApiKey::OffsetDelete
        | ApiKey::DescribeProducers
        | ApiKey::DescribeTransactions
        | ApiKey::ListTransactions
        | ApiKey::ConsumerGroupDescribe
        | ApiKey::DescribeTopicPartitions
        | ApiKey::ShareGroupDescribe
        | ApiKey::StreamsGroupDescribe
        | ApiKey::StreamsGroupHeartbeat
        | ApiKey::StreamsGroupTopologyDescriptionUpdate
        | ApiKey::DescribeShareGroupOffsets
        | ApiKey::ConsumerGroupHeartbeat
        | ApiKey::ShareGroupHeartbeat
        | ApiKey::ShareFetch
        | ApiKey::ShareAcknowledge
        | ApiKey::AlterShareGroupOffsets
        | ApiKey::DeleteShareGroupOffsets => InHandler,
    }
}

fn handler_for(api_key: ApiKey) -> Handler {
    match api_key {
        ApiKey::Produce => produce::handle,
        ApiKey::Fetch => fetch::handle,
        ApiKey::ListOffsets => list_offsets::handle,
        ApiKey::Metadata => metadata::handle,
        ApiKey::OffsetCommit => offset_commit::handle,
        ApiKey::OffsetFetch => offset_fetch::handle,
        ApiKey::FindCoordinator => find_coordinator::handle,
        ApiKey::JoinGroup => join_group::handle,
        ApiKey::Heartbeat => heartbeat::handle,
        ApiKey::LeaveGroup => leave_group::handle,
        ApiKey::SyncGroup => sync_group::handle,
        ApiKey::DescribeGroups => describe_groups::handle,
        ApiKey::ListGroups => list_groups::handle,
        ApiKey::ApiVersions => api_versions::handle,
        ApiKey::CreateTopics => create_topics::handle,
        ApiKey::DeleteTopics => delete_topics::handle,
        ApiKey::InitProducerId => init_producer_id::handle,
        ApiKey::OffsetForLeaderEpoch => offset_for_leader_epoch::handle,
        ApiKey::DescribeConfigs => describe_configs::handle,
        ApiKey::DescribeCluster => describe_cluster::handle,
        ApiKey::DeleteRecords => delete_records::handle,
        ApiKey::AlterConfigs => alter_configs::handle,
        ApiKey::DescribeLogDirs => describe_log_dirs::handle,
        ApiKey::CreatePartitions => create_partitions::handle,
        ApiKey::DeleteGroups => delete_groups::handle,
        ApiKey::IncrementalAlterConfigs => incremental_alter_configs::handle,
        ApiKey::OffsetDelete => offset_delete::handle,
        ApiKey::DescribeQuorum => describe_quorum::handle,
        ApiKey::WriteTxnMarkers => write_txn_markers::handle,
        ApiKey::UpdateFeatures => update_features::handle,
        ApiKey::DescribeProducers => describe_producers::handle,
        ApiKey::ListConfigResources => list_config_resources::handle,
        ApiKey::DescribeTopicPartitions => describe_topic_partitions::handle,
        ApiKey::SaslHandshake => sasl::handshake,
        ApiKey::SaslAuthenticate => sasl::authenticate,
        ApiKey::CreateDelegationToken => delegation_tokens::create,
        ApiKey::RenewDelegationToken => delegation_tokens::renew,
        ApiKey::ExpireDelegationToken => delegation_tokens::expire,
        ApiKey::DescribeDelegationToken => delegation_tokens::describe,
        ApiKey::DescribeUserScramCredentials => scram_credentials::describe,
        ApiKey::AlterUserScramCredentials => scram_credentials::alter,
        ApiKey::DescribeAcls => acls::describe,
        ApiKey::CreateAcls => acls::create,
        ApiKey::DeleteAcls => acls::delete,
        ApiKey::DescribeClientQuotas => client_quotas::describe,
        ApiKey::AlterClientQuotas => client_quotas::alter,
        ApiKey::AddPartitionsToTxn => add_partitions_to_txn::add_partitions,
        ApiKey::AddOffsetsToTxn => add_partitions_to_txn::add_offsets,
        ApiKey::EndTxn => end_txn::handle,
        ApiKey::TxnOffsetCommit => txn_offset_commit::handle,
        ApiKey::DescribeTransactions => describe_transactions::handle,
        ApiKey::ListTransactions => list_transactions::handle,
        ApiKey::ElectLeaders => elect_leaders::handle,
        ApiKey::AlterPartitionReassignments => reassignments::alter,
        ApiKey::ListPartitionReassignments => reassignments::list,
        ApiKey::AlterReplicaLogDirs => alter_replica_log_dirs::handle,
        ApiKey::UnregisterBroker => unregister_broker::handle,
        ApiKey::AddRaftVoter => raft_voters::add,
        ApiKey::RemoveRaftVoter => raft_voters::remove,
        ApiKey::ConsumerGroupHeartbeat => member_heartbeat::consumer,
        ApiKey::ConsumerGroupDescribe => modern_group_describe::consumer,
        ApiKey::ShareGroupHeartbeat => member_heartbeat::share,
        ApiKey::ShareGroupDescribe => modern_group_describe::share,
        ApiKey::ShareFetch => share_fetch::fetch,
        ApiKey::ShareAcknowledge => share_fetch::acknowledge,
        ApiKey::DescribeShareGroupOffsets => share_group_offsets::describe,
        ApiKey::AlterShareGroupOffsets => share_group_offsets::alter,
        ApiKey::DeleteShareGroupOffsets => share_group_offsets::delete,
        ApiKey::StreamsGroupHeartbeat => streams_heartbeat::handle,
        ApiKey::StreamsGroupDescribe => streams_group_describe::handle,
        ApiKey::StreamsGroupTopologyDescriptionUpdate => streams_group_describe::update_description,
    }
}
