//! Handles ConsumerGroupHeartbeat (KIP-848) and ShareGroupHeartbeat (KIP-932).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, ShareGroupHeartbeatRequest,
    TopicName,
    consumer_group_heartbeat_response::{Assignment, TopicPartitions},
};
use tidelog_base::lock;
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    modern_request::{
        GroupError, GroupKind, HeartbeatResult, JOIN_EPOCH, MemberHeartbeat, by_topic,
    },
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};
use tracing::warn;

use crate::{
    api::{
        access::subscription_patterns::resolve,
        broker::Broker,
        handlers::{
            group_api_helpers::{optional, partition_ids, string, text, unexpected},
            metadata::uuid,
        },
        pending_reply::ready,
        request_context::{RequestContext, message},
        routing::group_shard_routing::{COMMIT_TIMEOUT, GroupCall, call_group, call_shards},
    },
    common::random_uuid,
};

/// The first version in which the client generates its member id (KIP-1082).
const CLIENT_IDS_FROM: i16 = 1;

pub(crate) fn consumer(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ConsumerGroupHeartbeatRequest = request::decode(context.version(), body)?;
    let needs_id = context.version() < CLIENT_IDS_FROM
        && request.member_epoch == JOIN_EPOCH
        && request.member_id.is_empty();
    let owned = request.topic_partitions.map(|topics| {
        topics.iter().flat_map(|it| partition_ids(it.topic_id, &it.partitions)).collect()
    });
    let heartbeat = MemberHeartbeat {
        group_id: string(&request.group_id),
        member_id: if needs_id { random_uuid().to_string() } else { string(&request.member_id) },
        member_epoch: request.member_epoch,
        instance_id: optional(request.instance_id.as_ref()),
        rack_id: optional(request.rack_id.as_ref()),
        rebalance_timeout_ms: Some(request.rebalance_timeout_ms).filter(|ms| *ms >= 0),
        pattern: request.subscribed_topic_regex.map(|it| (string(&it), Default::default())),
        assignor: optional(request.server_assignor.as_ref()),
        owned,
        ..common_fields(&context, request.subscribed_topic_names)
    };
    Ok(handle(broker, context, GroupKind::Consumer, heartbeat))
}

pub(crate) fn share(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ShareGroupHeartbeatRequest = request::decode(context.version(), body)?;
    let heartbeat = MemberHeartbeat {
        group_id: string(&request.group_id),
        member_id: string(&request.member_id),
        member_epoch: request.member_epoch,
        rack_id: optional(request.rack_id.as_ref()),
        ..common_fields(&context, request.subscribed_topic_names)
    };
    Ok(handle(broker, context, GroupKind::Share, heartbeat))
}

fn common_fields(context: &RequestContext, topics: Option<Vec<TopicName>>) -> MemberHeartbeat {
    MemberHeartbeat {
        client_id: context.header.client_id.as_deref().unwrap_or_default().to_owned(),
        client_host: format!("/{}", context.client_address().ip()),
        topics: topics.map(|names| names.iter().map(|name| string(name)).collect()),
        ..MemberHeartbeat::default()
    }
}

fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    kind: GroupKind,
    mut heartbeat: MemberHeartbeat,
) -> Handled {
    // As in Kafka, the setting has no effect on share groups.
    let protocols = &broker.settings.broker.group_rebalance_protocols;
    if kind == GroupKind::Consumer && !protocols.has_consumer() {
        let text = "This broker's group.coordinator.rebalance.protocols doesn't include \
                    'consumer'. Add it there, or set group.protocol=classic in the client.";
        return ready(fail(broker, &context, GroupError::new(ErrorCode::UnsupportedVersion, text)));
    }
    if let Err(code) = authorize(broker, &context, &heartbeat) {
        return ready(fail(broker, &context, code.into()));
    }
    let Some((pattern, _)) = heartbeat.pattern.take_if(|(pattern, _)| !pattern.is_empty()) else {
        return send(broker, context, kind, heartbeat);
    };
    let broker = Arc::clone(broker);
    Handled::Wait(Box::pin(async move {
        match resolve(&broker, &context, &pattern).await {
            Ok(resolved) => {
                heartbeat.pattern = Some((pattern, resolved));
                send(&broker, context, kind, heartbeat)
            }
            Err(error) => ready(fail(&broker, &context, error)),
        }
    }))
}

fn authorize(
    broker: &Broker,
    context: &RequestContext,
    heartbeat: &MemberHeartbeat,
) -> Result<(), ErrorCode> {
    broker.require(context, AclOperation::Read, Resource::group(&heartbeat.group_id))?;
    let mut topics = heartbeat.topics.iter().flatten();
    topics
        .try_for_each(|name| broker.require(context, AclOperation::Describe, Resource::topic(name)))
}

fn send(
    broker: &Arc<Broker>,
    context: RequestContext,
    kind: GroupKind,
    heartbeat: MemberHeartbeat,
) -> Handled {
    let (group_id, member_id) = (heartbeat.group_id.clone(), heartbeat.member_id.clone());
    let request = GroupRequest::MemberHeartbeat(kind, Box::new(heartbeat));
    let (call, owner) = (GroupCall::ForGroup(group_id.clone(), request), Arc::clone(broker));
    call_shards(broker, context.user(), vec![call], Some(COMMIT_TIMEOUT), move |mut results| {
        match results.pop().expect("the coordinator must return a response") {
            Ok(GroupResponse::MemberHeartbeat(Ok(mut result))) => {
                if let Some(pattern) = result.stale_pattern.take() {
                    refresh_pattern(&owner, &context, group_id, member_id.clone(), pattern);
                }
                context.encode(&owner.metrics, &response(&owner, member_id, result))
            }
            Ok(GroupResponse::MemberHeartbeat(Err(error))) => {
                // Some clients show only the code, which suggests that the group is missing.
                if error.code == ErrorCode::GroupIdNotFound {
                    let reason = &error.message;
                    warn!(group = group_id, reason, "refused a member of another group protocol");
                }
                fail(&owner, &context, error)
            }
            Ok(other) => fail(&owner, &context, unexpected(&other).into()),
            Err(code) => fail(&owner, &context, code.into()),
        }
    })
}

/// Resolves a pattern again in the background. If too many are queued, or the attempt fails, a
/// later heartbeat repeats it.
fn refresh_pattern(
    broker: &Arc<Broker>,
    context: &RequestContext,
    id: String,
    member_id: String,
    pattern: Arc<str>,
) {
    let Ok(slot) = Arc::clone(&broker.pattern_refreshes).try_acquire_owned() else { return };
    let (broker, context) = (Arc::clone(broker), context.clone());
    tokio::spawn(async move {
        let _slot = slot;
        let update = async {
            let resolved = resolve(&broker, &context, &pattern).await.map_err(|it| it.code)?;
            let request =
                GroupRequest::UpdatePattern { group_id: id.clone(), member_id, pattern, resolved };
            call_group(&broker, context.user(), &id, request).await
        };
        let remedy = match update.await {
            Err(ErrorCode::InvalidRegularExpression) => "simplify it",
            Err(ErrorCode::MessageTooLarge) => "raise max.message.bytes of __consumer_offsets",
            _ => return,
        };
        broker.metrics.oversized_pattern.record();
        warn!(group = id, "cannot add new topics to a group's regex subscription; {remedy}");
    });
}

/// Builds the response of either API: ShareGroupHeartbeat 1 has the same fields.
fn response(
    broker: &Broker,
    member_id: String,
    result: HeartbeatResult,
) -> ConsumerGroupHeartbeatResponse {
    let now = broker.clock.elapsed();
    let interval = lock(&broker.heartbeat_pacer).next_interval(now, result.is_waiting);
    let assignment = result.assignment.map(|partitions| {
        let topics = by_topic(&partitions).into_iter().map(|(topic_id, indexes)| {
            TopicPartitions::default().with_topic_id(uuid(topic_id)).with_partitions(indexes)
        });
        Assignment::default().with_topic_partitions(topics.collect())
    });
    ConsumerGroupHeartbeatResponse::default()
        .with_member_id(Some(text(member_id)))
        .with_member_epoch(result.member_epoch)
        .with_heartbeat_interval_ms(interval.min(result.interval_max).as_millis() as i32)
        .with_assignment(assignment)
}

fn fail(
    broker: &Broker,
    context: &RequestContext,
    error: GroupError,
) -> Result<Outgoing, CloseReason> {
    let response = ConsumerGroupHeartbeatResponse::default()
        .with_error_code(context.error(&broker.metrics, error.code))
        .with_error_message(Some(message(error.message)));
    context.encode(&broker.metrics, &response)
}
