//! Handles FindCoordinator, which locates a group's coordinator. For a transactional id it names an
//! arbitrary broker, because all of them reject transactions.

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
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    forwarding::forward,
    offsets_topic::{self, OFFSETS_TOPIC},
    pending_reply::park,
    reachable_brokers::ReachableBrokers,
    request_context::RequestContext,
};

/// The wire values of the coordinator key type.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;
/// The first version whose response is a list (KIP-699).
const BATCHED_FROM: i16 = 4;
/// The first version that supports share group keys.
const SHARE_FROM: i16 = 6;
/// The timeout for creating the offsets topic. After it, the client gets a retriable error.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

/// A broker's id and its address on the client's listener.
struct CoordinatorAddress {
    node_id: i32,
    host: String,
    port: u16,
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
    if request.key_type == TRANSACTION {
        broker.unsupported.on_transactional_request(context.client_address());
    }
    if request.key_type == GROUP && broker.may_have_stale_leaders([OFFSETS_TOPIC]) {
        return Ok(match context.note_cut_off() {
            Ok(()) => context.respond(&broker.metrics, &respond(broker, &context, &request)),
            Err(reason) => Handled::Close(reason),
        });
    }
    let topic = offsets_topic::find(&broker.image.load());
    if request.key_type != GROUP || topic.is_some() {
        // Wait for a failover: if librdkafka can't reach the coordinator that it is given, it
        // retries only after a minute.
        let topic = topic.filter(|_| request.key_type == GROUP);
        let Some(elected) = broker.await_new_leaders(|| topic.into_iter().collect()) else {
            return Ok(context.respond(&broker.metrics, &respond(broker, &context, &request)));
        };
        let broker = Arc::clone(broker);
        return Ok(park(elected, None, move |_| {
            context.encode(&broker.metrics, &respond(&broker, &context, &request))
        }));
    }
    if let Some(original) = context.raw_request.take() {
        return Ok(forward(broker, context, original));
    }
    let created = offsets_topic::create(broker, &broker.controller_for(&context));
    let broker = Arc::clone(broker);
    Ok(park(created, Some(CREATE_TIMEOUT), move |_| {
        // Whether or not the creation succeeded, respond from the current image.
        context.encode(&broker.metrics, &respond(&broker, &context, &request))
    }))
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let image = broker.image.load();
    let is_stale = broker.may_have_stale_leaders([OFFSETS_TOPIC]);
    let found = request.coordinator_keys.iter().map(|key| match request.key_type {
        GROUP if is_stale => Err(ErrorCode::CoordinatorNotAvailable),
        GROUP => find(&image, context.listener(), key),
        TRANSACTION => any_broker(&image, context.listener()),
        other => Err(unsupported_key_error(other, context.version())),
    });
    let coordinators = found.zip(&request.coordinator_keys).map(|(found, key)| {
        let code = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
        let error_code = context.error(&broker.metrics, code);
        coordinator(found).with_key(key.clone()).with_error_code(error_code)
    });
    let mut coordinators: Vec<Coordinator> = coordinators.collect();
    if context.version() >= BATCHED_FROM {
        return FindCoordinatorResponse::default().with_coordinators(coordinators);
    }
    let single = coordinators.pop().expect("one key was asked for");
    FindCoordinatorResponse::default()
        .with_error_code(single.error_code)
        .with_error_message(single.error_message.filter(|_| context.version() >= 1))
        .with_node_id(single.node_id)
        .with_host(single.host)
        .with_port(single.port)
}

/// Returns the broker that leads the group's partition of the offsets topic.
fn find(
    image: &MetadataImage,
    listener: &str,
    group_id: &str,
) -> Result<CoordinatorAddress, ErrorCode> {
    let topic = image.topics().get(OFFSETS_TOPIC).ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let partition = topic.partition(partition_for(group_id, topic.partition_count()));
    let registration = partition.expect("partitions are numbered without gaps");
    let leader = registration.leader.ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let endpoint = image.cluster().endpoint(leader, listener);
    let endpoint = endpoint.ok_or(ErrorCode::CoordinatorNotAvailable)?;
    Ok(CoordinatorAddress { node_id: leader.0, host: endpoint.host.clone(), port: endpoint.port })
}

/// Returns an arbitrary broker as the coordinator of a transactional id, which no broker knows.
fn any_broker(image: &MetadataImage, listener: &str) -> Result<CoordinatorAddress, ErrorCode> {
    let reachable = ReachableBrokers::of(image, listener);
    let (broker, endpoint) = reachable.iter().next().ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let (host, port) = (endpoint.host.clone(), endpoint.port);
    Ok(CoordinatorAddress { node_id: broker.broker_id.0, host, port })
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

/// Returns the error for an unsupported key type. Share groups are planned, so their error is
/// retriable.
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
