//! FindCoordinator: where a group is looked after. There are no transactions yet, which any broker
//! can say.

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
use tidelog_net::service::Handled;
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

/// What a key names, as the wire says it.
const GROUP: i8 = 0;
const TRANSACTION: i8 = 1;
const SHARE: i8 = 2;
/// First version whose answer is a list (KIP-699).
const BATCHED_FROM: i16 = 4;
/// First version that may ask for a share group.
const SHARE_FROM: i16 = 6;
/// How long the offsets topic may take to be created before the client is told to ask again.
const PATIENCE: Duration = Duration::from_secs(10);

/// A broker, as a client on one listener reaches it.
struct Place {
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
        broker.absent.transactions_asked_for(context.client_address());
    }
    if request.key_type == GROUP && broker.may_mislead([OFFSETS_TOPIC]) {
        return Ok(match context.note_cut_off() {
            Ok(()) => context.answer(&broker.metrics, &respond(broker, &context, &request)),
            Err(reason) => Handled::Close(reason),
        });
    }
    let topic = offsets_topic::find(&broker.image.load());
    if request.key_type != GROUP || topic.is_some() {
        // librdkafka asks again after a minute if it can't reach the coordinator that it is told.
        let topic = topic.filter(|_| request.key_type == GROUP);
        let Some(settled) = broker.await_successors(|| topic.into_iter().collect()) else {
            return Ok(context.answer(&broker.metrics, &respond(broker, &context, &request)));
        };
        let broker = Arc::clone(broker);
        return Ok(park(settled, None, move |_| {
            context.encode(&broker.metrics, &respond(&broker, &context, &request))
        }));
    }
    if let Some(original) = context.original.take() {
        return Ok(forward(broker, context, original));
    }
    let created = offsets_topic::create(broker, &broker.controller_for(&context));
    let broker = Arc::clone(broker);
    Ok(park(created, Some(PATIENCE), move |_| {
        // Whatever became of that, the image says where the group is, or that it is nowhere yet.
        context.encode(&broker.metrics, &respond(&broker, &context, &request))
    }))
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let image = broker.image.load();
    let is_cut_off = broker.may_mislead([OFFSETS_TOPIC]);
    let found = request.coordinator_keys.iter().map(|key| match request.key_type {
        GROUP if is_cut_off => Err(ErrorCode::CoordinatorNotAvailable),
        GROUP => find(&image, context.listener(), key),
        TRANSACTION => any_broker(&image, context.listener()),
        other => Err(refusal(other, context.version())),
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
    let alone = coordinators.pop().expect("one key was asked for");
    FindCoordinatorResponse::default()
        .with_error_code(alone.error_code)
        .with_error_message(alone.error_message.filter(|_| context.version() >= 1))
        .with_node_id(alone.node_id)
        .with_host(alone.host)
        .with_port(alone.port)
}

/// The broker that leads the group's partition of the offsets topic.
fn find(image: &MetadataImage, listener: &str, group_id: &str) -> Result<Place, ErrorCode> {
    let topic = image.topics().get(OFFSETS_TOPIC).ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let partition = topic.partition(partition_for(group_id, topic.partition_count()));
    let registration = partition.expect("partitions are numbered without gaps");
    let leader = registration.leader.ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let endpoint = image.cluster().endpoint(leader, listener);
    let endpoint = endpoint.ok_or(ErrorCode::CoordinatorNotAvailable)?;
    Ok(Place { node_id: leader.0, host: endpoint.host.clone(), port: endpoint.port })
}

/// Who is to be asked about a transactional id: no broker knows any.
fn any_broker(image: &MetadataImage, listener: &str) -> Result<Place, ErrorCode> {
    let reachable = ReachableBrokers::of(image, listener);
    let (broker, endpoint) = reachable.iter().next().ok_or(ErrorCode::CoordinatorNotAvailable)?;
    let (host, port) = (endpoint.host.clone(), endpoint.port);
    Ok(Place { node_id: broker.broker_id.0, host, port })
}

fn coordinator(found: Result<Place, ErrorCode>) -> Coordinator {
    let answer = Coordinator::default();
    match found {
        Ok(Place { node_id, host, port }) => answer
            .with_node_id(WireBrokerId(node_id))
            .with_host(StrBytes::from_string(host))
            .with_port(i32::from(port))
            .with_error_message(None),
        Err(code) => answer
            .with_node_id(WireBrokerId(-1))
            .with_port(-1)
            .with_error_message(Some(StrBytes::from_static_str(code.text()))),
    }
}

/// Share groups will come, so a client may ask again.
fn refusal(key_type: i8, version: i16) -> ErrorCode {
    match key_type {
        SHARE if version >= SHARE_FROM => ErrorCode::CoordinatorNotAvailable,
        _ => ErrorCode::InvalidRequest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_groups_may_be_asked_for_again_by_those_who_know_them() {
        let (again, never) = (ErrorCode::CoordinatorNotAvailable, ErrorCode::InvalidRequest);
        for (key_type, version, expected) in [(2, 5, never), (2, 6, again), (9, 6, never)] {
            assert_eq!(refusal(key_type, version), expected, "type {key_type} v{version}");
        }
    }
}
