//! Handles FindCoordinator, which locates the coordinator of a group or a transactional id.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        BrokerId as WireBrokerId, FindCoordinatorRequest, FindCoordinatorResponse,
        find_coordinator_response::Coordinator,
    },
    protocol::StrBytes,
};
use tidelog_coordinator::partition_for;
use tidelog_metadata::MetadataImage;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode,
    acl::{AclOperation, Resource},
};
use tokio::time::timeout;

use crate::{
    api::{
        broker::Broker, internal_topic_creation, pending_reply::park,
        request_context::RequestContext, routing::forwarding::forward,
    },
    coordinator::CoordinatorKind,
};

/// The wire values of the coordinator key type.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;
/// The first version whose response is a list (KIP-699).
const BATCHED_FROM: i16 = 4;
/// The first version that supports share group keys.
const SHARE_FROM: i16 = 6;
/// The timeout for creating the internal topics. After it, the client gets a retriable error.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// A broker's id and its address on the client's listener.
struct CoordinatorAddress {
    node_id: i32,
    host: String,
    port: u16,
}

/// A group or transactional id in a request, and whether the client may look it up.
struct RequestedKey {
    key: StrBytes,
    allowed: Result<(), ErrorCode>,
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let mut request: FindCoordinatorRequest = request::decode(context.version(), body)?;
    context.check_items(request.coordinator_keys.len())?;
    if context.version() < BATCHED_FROM {
        request.coordinator_keys = vec![request.key.clone()];
    }
    let keys = request.coordinator_keys.into_iter().map(|key| {
        let allowed = authorize(broker, &context, request.key_type, &key);
        RequestedKey { key, allowed }
    });
    let keys: Vec<RequestedKey> = keys.collect();
    let image = broker.image.load();
    let kind = match request.key_type {
        GROUP => CoordinatorKind::Group,
        TRANSACTION => CoordinatorKind::Transaction,
        other => {
            let code = unsupported_key_error(other, context.version());
            let response = respond(broker, &context, &keys, |_| Err(code));
            return Ok(context.respond(&broker.metrics, &response));
        }
    };
    // The broker creates internal topics with its own rights, but only for an authorized key.
    if keys.iter().all(|key| key.allowed.is_err()) {
        return Ok(context.respond(&broker.metrics, &locate(broker, &context, &keys, kind)));
    }
    if broker.may_have_stale_leaders([kind.topic()]) {
        return Ok(match context.note_cut_off() {
            Ok(()) => context.respond(&broker.metrics, &locate(broker, &context, &keys, kind)),
            Err(reason) => Handled::Close(reason),
        });
    }
    if kind.missing(&image).next().is_none() {
        // Wait for a failover: if librdkafka can't reach the coordinator that it is given, it
        // retries only after a minute.
        let topic = image.topics().get(kind.topic()).map(|topic| topic.topic_id());
        let Some(elected) = broker.await_new_leaders(|| topic.into_iter().collect()) else {
            return Ok(context.respond(&broker.metrics, &locate(broker, &context, &keys, kind)));
        };
        let broker = Arc::clone(broker);
        return Ok(park(elected, None, move |_| {
            context.encode(&broker.metrics, &locate(&broker, &context, &keys, kind))
        }));
    }
    if let Some(original) = context.raw_request.take() {
        return Ok(forward(broker, context, original));
    }
    let broker = Arc::clone(broker);
    Ok(Handled::Wait(Box::pin(async move {
        let controller = broker.controller_for(&context);
        let creation = internal_topic_creation::create(&broker, &controller, kind);
        // Whether or not the creation succeeds, respond from the current image.
        let _ = timeout(CREATE_TIMEOUT, creation).await;
        context.respond(&broker.metrics, &locate(&broker, &context, &keys, kind))
    })))
}

fn authorize(
    broker: &Broker,
    context: &RequestContext,
    key_type: i8,
    key: &str,
) -> Result<(), ErrorCode> {
    match key_type {
        GROUP => broker.require(context, AclOperation::Describe, Resource::group(key)),
        TRANSACTION => {
            broker.require(context, AclOperation::Describe, Resource::transactional_id(key))
        }
        SHARE if context.version() >= SHARE_FROM => {
            broker.require(context, AclOperation::ClusterAction, Resource::CLUSTER)
        }
        _ => Ok(()), // rejected as unsupported
    }
}

/// Builds the response from the current metadata.
fn locate(
    broker: &Broker,
    context: &RequestContext,
    keys: &[RequestedKey],
    kind: CoordinatorKind,
) -> FindCoordinatorResponse {
    let image = broker.image.load();
    let is_stale = broker.may_have_stale_leaders([kind.topic()]);
    respond(broker, context, keys, |key| {
        let leader = leader_for(&image, context.listener(), kind.topic(), key);
        leader.filter(|_| !is_stale).ok_or(ErrorCode::CoordinatorNotAvailable)
    })
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    keys: &[RequestedKey],
    find: impl Fn(&str) -> Result<CoordinatorAddress, ErrorCode>,
) -> FindCoordinatorResponse {
    let coordinators = keys.iter().map(|RequestedKey { key, allowed }| {
        let found = allowed.and_then(|()| find(key));
        let code = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let error_code = context.error(&broker.metrics, code);
        coordinator(found).with_key(key.clone()).with_error_code(error_code)
    });
    let mut coordinators: Vec<Coordinator> = coordinators.collect();
    if context.version() >= BATCHED_FROM {
        return FindCoordinatorResponse::default().with_coordinators(coordinators);
    }
    let single = coordinators.pop().expect("FindCoordinator must have a result for its key");
    FindCoordinatorResponse::default()
        .with_error_code(single.error_code)
        .with_error_message(single.error_message.filter(|_| context.version() >= 1))
        .with_node_id(single.node_id)
        .with_host(single.host)
        .with_port(single.port)
}

/// Returns the broker that leads the key's partition of an internal topic.
fn leader_for(
    image: &MetadataImage,
    listener: &str,
    topic: &str,
    key: &str,
) -> Option<CoordinatorAddress> {
    let topic = image.topics().get(topic)?;
    let partition = topic.partition(partition_for(key, topic.partition_count()));
    let leader = partition.expect("the coordinator's partition must exist").leader?;
    let endpoint = image.cluster().endpoint(leader, listener)?;
    Some(CoordinatorAddress { node_id: leader.0, host: endpoint.host.clone(), port: endpoint.port })
}

fn coordinator(found: Result<CoordinatorAddress, ErrorCode>) -> Coordinator {
    let base = Coordinator::default();
    match found {
        Ok(CoordinatorAddress { node_id, host, port }) => base
            .with_node_id(WireBrokerId(node_id))
            .with_host(StrBytes::from_string(host))
            .with_port(i32::from(port))
            .with_error_message(None),
        Err(code) => base
            .with_node_id(WireBrokerId(-1))
            .with_port(-1)
            .with_error_message(Some(StrBytes::from_static_str(code.text()))),
    }
}

/// Returns the error for an unsupported key type. Only Kafka's brokers look for a share
/// coordinator, and Tidelog has none.
fn unsupported_key_error(key_type: i8, version: i16) -> ErrorCode {
    match key_type {
        SHARE if version >= SHARE_FROM => ErrorCode::CoordinatorNotAvailable,
        _ => ErrorCode::InvalidRequest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_group_keys_get_a_retriable_error_in_versions_that_have_them() {
        let (again, never) = (ErrorCode::CoordinatorNotAvailable, ErrorCode::InvalidRequest);
        for (key_type, version, expected) in [(2, 5, never), (2, 6, again), (9, 6, never)] {
            assert_eq!(
                unsupported_key_error(key_type, version),
                expected,
                "type {key_type} v{version}"
            );
        }
    }
}
