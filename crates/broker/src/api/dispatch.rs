//! From a frame to the handler of its API: one exhaustive match.

use std::{
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_net::{
    ReplyBudget,
    service::{ConnectionInfo, Handled, Phase, Service},
};
use tidelog_protocol::{ApiKey, RequestError, header::decode_request_header, request};
use tracing::debug;

use super::{
    broker::Broker,
    forwarding::{self, Original},
    handlers::{
        acls, alter_configs, alter_replica_log_dirs, api_versions, authentication, client_quotas,
        create_partitions, create_topics, delete_groups, delete_records, delete_topics,
        describe_cluster, describe_configs, describe_groups, describe_log_dirs, describe_producers,
        describe_quorum, describe_topic_partitions, elect_leaders, fetch, find_coordinator,
        heartbeat, incremental_alter_configs, init_producer_id, join_group, leave_group,
        list_config_resources, list_groups, list_offsets, metadata, newer_groups, offset_commit,
        offset_delete, offset_fetch, offset_for_leader_epoch, produce, raft_voters, reassignments,
        sync_group, transactions, unregister_broker, update_features,
    },
    request_context::{RequestContext, close_reason},
};
use crate::{metadata::controller_handle::FailureSlot, partition::rejected_batches::Refusals};

/// A broker as a listener's connections see it.
pub struct BrokerService(pub Arc<Broker>);

impl Service for BrokerService {
    type Notes = Refusals;

    fn cost(&self, frame: &Bytes) -> u64 {
        request::cost(frame)
    }

    fn spent(&self, api_key: i16, phase: Phase, time: Duration) {
        if let Some(api_key) = ApiKey::from_wire(api_key) {
            self.0.metrics.api(api_key).spent(phase, time);
        }
    }

    fn http_address(&self) -> Option<&str> {
        Some(self.0.settings.broker.admin_listener.as_str()).filter(|address| !address.is_empty())
    }

    fn handle(
        &self,
        connection: &ConnectionInfo,
        refusals: &Arc<Refusals>,
        frame: Bytes,
        now: Instant,
    ) -> Handled {
        match dispatch(&self.0, (connection, refusals), frame, now) {
            Ok(handled) => handled,
            Err(error) => {
                debug!(peer = %connection.peer, %error, "closing a connection");
                Handled::Close(close_reason(&error))
            }
        }
    }
}

fn dispatch(
    broker: &Arc<Broker>,
    (connection, refusals): (&ConnectionInfo, &Arc<Refusals>),
    frame: Bytes,
    now: Instant,
) -> Result<Handled, RequestError> {
    let bytes = frame.len();
    let original = Original::keep(broker, connection, &frame);
    let (header, body) = decode_request_header(frame)?;
    let api_key = header.api_key;
    broker.metrics.api(api_key).received(bytes);
    let mut context = RequestContext::new(header, Arc::clone(&connection.listener), now);
    match original {
        Some(original) if forwarding::is_for_leader(api_key) => {
            return forwarding::to_controller(broker, context, original);
        }
        original => context.original = original,
    }
    handle(broker, context, connection, refusals, body)
}

/// Handles a request that came to another broker, whose client is at `client`.
pub(crate) fn handle_forwarded(
    broker: &Arc<Broker>,
    frame: Bytes,
    listener: &str,
    client: SocketAddr,
    failure_slot: &FailureSlot,
) -> Result<Handled, RequestError> {
    let (header, body) = decode_request_header(frame)?;
    if !forwarding::is_forwarded(header.api_key) {
        let (api_key, api_version) = (header.api_key.code(), header.api_version);
        return Err(RequestError::NotServed { api_key, api_version });
    }
    broker.metrics.api(header.api_key).received(body.len());
    let mut context = RequestContext::new(header, listener.into(), Instant::now());
    context.failure_slot = Some(Arc::clone(failure_slot));
    let connection = connection_to(&context, client);
    handle(broker, context, &connection, &Arc::default(), body)
}

/// Handles a request on this node although it was kept for forwarding.
pub(crate) fn handle_again(
    broker: &Arc<Broker>,
    context: RequestContext,
    frame: Bytes,
    client: SocketAddr,
) -> Result<Handled, RequestError> {
    let (_, body) = decode_request_header(frame)?;
    let connection = connection_to(&context, client);
    handle(broker, context, &connection, &Arc::default(), body)
}

/// The connection as far as requests that are forwarded look at it: none has a large reply.
fn connection_to(context: &RequestContext, client: SocketAddr) -> ConnectionInfo {
    ConnectionInfo {
        id: 0,
        listener: Arc::clone(&context.listener),
        peer: client,
        local: client,
        replies: ReplyBudget::unshared(u64::MAX),
        software: OnceLock::new(),
    }
}

fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    connection: &ConnectionInfo,
    refusals: &Arc<Refusals>,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let peer = connection.peer;
    match context.header.api_key {
        ApiKey::Produce => produce::handle(broker, context, refusals, body),
        ApiKey::Fetch => fetch::handle(broker, context, connection, body),
        ApiKey::ListOffsets => list_offsets::handle(broker, context, body),
        ApiKey::Metadata => metadata::handle(broker, context, connection, refusals, body),
        ApiKey::OffsetCommit => offset_commit::handle(broker, context, body),
        ApiKey::OffsetFetch => offset_fetch::handle(broker, context, body),
        ApiKey::FindCoordinator => find_coordinator::handle(broker, context, peer, refusals, body),
        ApiKey::JoinGroup => join_group::handle(broker, context, peer, body),
        ApiKey::Heartbeat => heartbeat::handle(broker, context, body),
        ApiKey::LeaveGroup => leave_group::handle(broker, context, body),
        ApiKey::SyncGroup => sync_group::handle(broker, context, body),
        ApiKey::DescribeGroups => describe_groups::handle(broker, context, body),
        ApiKey::ListGroups => list_groups::handle(broker, context, body),
        ApiKey::ApiVersions => api_versions::handle(broker, &context, connection, body),
        ApiKey::CreateTopics => create_topics::handle(broker, context, body),
        ApiKey::DeleteTopics => delete_topics::handle(broker, context, body),
        ApiKey::InitProducerId => init_producer_id::handle(broker, context, peer, refusals, body),
        ApiKey::OffsetForLeaderEpoch => offset_for_leader_epoch::handle(broker, &context, body),
        ApiKey::DescribeConfigs => describe_configs::handle(broker, &context, body),
        ApiKey::DescribeCluster => describe_cluster::handle(broker, &context, body),
        ApiKey::DeleteRecords => delete_records::handle(broker, context, body),
        ApiKey::AlterConfigs => alter_configs::handle(broker, context, body),
        ApiKey::DescribeLogDirs => describe_log_dirs::handle(broker, &context, body),
        ApiKey::CreatePartitions => create_partitions::handle(broker, context, body),
        ApiKey::DeleteGroups => delete_groups::handle(broker, context, body),
        ApiKey::IncrementalAlterConfigs => incremental_alter_configs::handle(broker, context, body),
        ApiKey::OffsetDelete => offset_delete::handle(broker, context, body),
        ApiKey::DescribeQuorum => describe_quorum::handle(broker, &context, body),
        ApiKey::UpdateFeatures => update_features::handle(broker, context, body),
        ApiKey::DescribeProducers => describe_producers::handle(broker, context, connection, body),
        ApiKey::ListConfigResources => list_config_resources::handle(broker, &context, body),
        ApiKey::DescribeTopicPartitions => {
            describe_topic_partitions::handle(broker, &context, body)
        }
        ApiKey::SaslHandshake => authentication::sasl_handshake(broker, &context, connection, body),
        ApiKey::SaslAuthenticate => authentication::sasl_authenticate(broker, &context, body),
        ApiKey::CreateDelegationToken => authentication::create_token(broker, &context, body),
        ApiKey::RenewDelegationToken => authentication::renew_token(broker, &context, body),
        ApiKey::ExpireDelegationToken => authentication::expire_token(broker, &context, body),
        ApiKey::DescribeDelegationToken => authentication::describe_tokens(broker, &context, body),
        ApiKey::DescribeUserScramCredentials => {
            authentication::describe_credentials(broker, &context, body)
        }
        ApiKey::AlterUserScramCredentials => {
            authentication::alter_credentials(broker, &context, body)
        }
        ApiKey::DescribeAcls => acls::describe(broker, &context, body),
        ApiKey::CreateAcls => acls::create(broker, &context, body),
        ApiKey::DeleteAcls => acls::delete(broker, &context, body),
        ApiKey::DescribeClientQuotas => client_quotas::describe(broker, &context, body),
        ApiKey::AlterClientQuotas => client_quotas::alter(broker, &context, body),
        ApiKey::AddPartitionsToTxn => transactions::add_partitions(broker, &context, body),
        ApiKey::AddOffsetsToTxn => transactions::add_offsets(broker, &context, body),
        ApiKey::EndTxn => transactions::end(broker, &context, body),
        ApiKey::TxnOffsetCommit => transactions::commit_offsets(broker, &context, body),
        ApiKey::DescribeTransactions => transactions::describe(broker, &context, body),
        ApiKey::ListTransactions => transactions::list(broker, &context, body),
        ApiKey::ElectLeaders => elect_leaders::handle(broker, context, body),
        ApiKey::AlterPartitionReassignments => reassignments::alter(broker, context, body),
        ApiKey::ListPartitionReassignments => reassignments::list(broker, &context, body),
        ApiKey::AlterReplicaLogDirs => alter_replica_log_dirs::handle(broker, &context, body),
        ApiKey::UnregisterBroker => unregister_broker::handle(broker, context, body),
        ApiKey::AddRaftVoter => raft_voters::add(broker, context, body),
        ApiKey::RemoveRaftVoter => raft_voters::remove(broker, context, body),
        ApiKey::ConsumerGroupDescribe => {
            newer_groups::describe_consumer_groups(broker, &context, body)
        }
        ApiKey::ShareGroupDescribe => newer_groups::describe_share_groups(broker, &context, body),
        ApiKey::StreamsGroupDescribe => {
            newer_groups::describe_streams_groups(broker, &context, body)
        }
        ApiKey::DescribeShareGroupOffsets => {
            newer_groups::describe_share_offsets(broker, &context, body)
        }
        ApiKey::DeleteShareGroupOffsets => {
            newer_groups::delete_share_offsets(broker, &context, body)
        }
    }
}
