//! Handles ShareFetch and ShareAcknowledge (KIP-932).

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{ShareAcknowledgeRequest, ShareFetchRequest};
use tidelog_base::lock;
use tidelog_coordinator::{modern_request::GroupError, record::STRING_BYTES_MAX};
use tidelog_net::{ReplyReservation, request_handler_trait::Handled};
use tidelog_protocol::{
    ApiKey, Outgoing, RequestError, TopicRef, request,
    share_groups::{ShareFlags, ShareResponse, acknowledgements},
};
use tidelog_types::{
    ErrorCode, TopicIdPartition,
    acl::{AclOperation, Resource},
};
use tokio::time::sleep;

use crate::{
    api::{
        broker::Broker,
        handlers::group_api_helpers::{duration, optional, partition_ids, topic_id},
        pending_reply::respond_with,
        request_context::RequestContext,
        routing::leader_hints::hint_share,
    },
    share::{ShareFetchLimits, ShareRequest, ShareSession},
};

/// The cap on `max_wait_ms`.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Converts the fields that both requests have, in types of their own.
macro_rules! share_request {
    ($request:ident, $flags:ident) => {{
        let partitions = $request.topics.iter().flat_map(|topic| {
            topic.partitions.iter().map(|it| {
                let batches = it.acknowledgement_batches.iter();
                let batches =
                    batches.map(|it| (it.first_offset, it.last_offset, &*it.acknowledge_types));
                let (topic_id, partition) = (topic_id(topic.topic_id), it.partition_index);
                (TopicIdPartition { topic_id, partition }, acknowledgements(batches, $flags))
            })
        });
        ShareRequest {
            group_id: optional($request.group_id.as_deref()).unwrap_or_default(),
            member_id: optional($request.member_id.as_ref()).unwrap_or_default(),
            session_epoch: $request.share_session_epoch,
            partitions: partitions.collect(),
            ..ShareRequest::default()
        }
    }};
}

pub(crate) fn fetch(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let flags = ShareFlags::of(ApiKey::ShareFetch, context.version(), &body)?;
    let request: ShareFetchRequest = request::decode(context.version(), body)?;
    let bytes_max = request.max_bytes.min(broker.settings.broker.fetch_max_bytes).max(0) as usize;
    let (allowance, connection) = (context.fetch_allowance(), &context.connection().info);
    connection.allow_read_pauses();
    let limits = ShareFetchLimits {
        records_max: if flags.renews || allowance == Some(0) { 0 } else { request.max_records },
        has_record_limit: flags.has_record_limit,
        bytes_max: bytes_max.min(allowance.unwrap_or(usize::MAX)),
        bytes_min: request.min_bytes.max(0) as usize,
        wait: duration(request.max_wait_ms).min(WAIT_MAX),
        memory: Some(ReplyReservation::new(&connection.replies, connection.id)),
    };
    let forgotten = request.forgotten_topics_data.iter();
    let forgotten = forgotten.flat_map(|it| partition_ids(it.topic_id, &it.partitions)).collect();
    let user = context.user();
    let request =
        ShareRequest { forgotten, user, fetch: Some(limits), ..share_request!(request, flags) };
    Ok(serve(broker, context, request))
}

pub(crate) fn acknowledge(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let flags = ShareFlags::of(ApiKey::ShareAcknowledge, context.version(), &body)?;
    let request: ShareAcknowledgeRequest = request::decode(context.version(), body)?;
    Ok(serve(broker, context, share_request!(request, flags)))
}

fn serve(broker: &Arc<Broker>, context: RequestContext, request: ShareRequest) -> Handled {
    let broker = Arc::clone(broker);
    respond_with(async move {
        let authorize = |topic_id| {
            let (topics, topic) = (broker.replicas.topics(), TopicRef::Id(topic_id));
            let found = broker.authorized_topic(&context, AclOperation::Read, &topics, &topic);
            found.map(drop).map_err(|error| error.error_code())
        };
        let response = match session(&broker, &context, &request) {
            Ok(session) => session.serve(request, &authorize).await,
            Err(GroupError { code, message }) => {
                // Clients retry this error without a backoff.
                if code == ErrorCode::ShareSessionLimitReached {
                    sleep(request.fetch.map_or(Duration::ZERO, |limits| limits.wait)).await;
                }
                ShareResponse { error: Some((code, message)), ..ShareResponse::default() }
            }
        };
        Ok(encode(&broker, &context, response))
    })
}

/// Returns the request's session. A new one ends when this connection closes.
fn session(
    broker: &Broker,
    context: &RequestContext,
    request: &ShareRequest,
) -> Result<Arc<ShareSession>, GroupError> {
    broker.require(context, AclOperation::Read, Resource::group(&request.group_id))?;
    let is_valid = |id: &String| (1..=STRING_BYTES_MAX).contains(&id.len());
    if !is_valid(&request.group_id) || !is_valid(&request.member_id) {
        let message = "The request needs a group id and a member id of at most 32,767 bytes.";
        return Err(GroupError::new(ErrorCode::InvalidRequest, message));
    }
    let session = broker.shares.session(request)?;
    if request.opens_session() {
        let mut owned = lock(&context.connection().state.share_sessions);
        owned.retain(|session| !session.is_closed());
        owned.push(Arc::clone(&session));
    }
    Ok(session)
}

fn encode(broker: &Broker, context: &RequestContext, mut response: ShareResponse) -> Outgoing {
    let errors = response.partitions.values().flat_map(|it| [it.fetch_error, it.acknowledge_error]);
    for code in errors.flatten().chain(response.error.as_ref().map(|(code, _)| *code)) {
        context.error(&broker.metrics, code);
    }
    hint_share(broker, context, &mut response);
    if context.header.api_key == ApiKey::ShareFetch {
        response.throttle_time_ms = context.throttle_fetch(response.record_bytes() as u64);
    }
    context.finish(&broker.metrics, response.encode(&context.header))
}
