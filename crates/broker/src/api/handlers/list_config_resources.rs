//! Handles ListConfigResources (KIP-1142). Version 0 is called ListClientMetricsResources and lists
//! only client metrics (KIP-714).

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ListConfigResourcesRequest, ListConfigResourcesResponse,
        list_config_resources_response::ConfigResource,
    },
    protocol::StrBytes,
};
use tidelog_metadata::MetadataImage;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    config_resource::{BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP, TOPIC},
    request_context::RequestContext,
};

/// All resource types, in response order.
const TYPES: [i8; 5] = [TOPIC, BROKER, BROKER_LOGGER, CLIENT_METRICS, GROUP];
/// The first version with resource types in the request and the response.
const TYPES_FROM: i16 = 1;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListConfigResourcesRequest = request::decode(context.version(), body)?;
    let wanted: BTreeSet<i8> = match request.resource_types.as_slice() {
        [] if context.version() < TYPES_FROM => [CLIENT_METRICS].into(),
        [] => TYPES.into(),
        types => types.iter().copied().collect(),
    };
    if !wanted.iter().all(|kind| TYPES.contains(kind)) {
        let code = context.error(&broker.metrics, ErrorCode::UnsupportedVersion);
        let response = ListConfigResourcesResponse::default().with_error_code(code);
        return Ok(context.respond(&broker.metrics, &response));
    }
    let image = broker.image.load();
    let mut resources = Vec::new();
    for kind in TYPES.into_iter().filter(|kind| wanted.contains(kind)) {
        resources.extend(names(&image, kind).into_iter().map(|name| {
            let resource = ConfigResource::default().with_resource_name(name);
            match context.version() {
                ..TYPES_FROM => resource,
                TYPES_FROM.. => resource.with_resource_type(kind),
            }
        }));
    }
    let response = ListConfigResourcesResponse::default().with_config_resources(resources);
    Ok(context.respond(&broker.metrics, &response))
}

/// Returns the names of all resources of one type. Groups are listed if they have settings.
/// Loggers and client metrics have none.
fn names(image: &MetadataImage, kind: i8) -> Vec<StrBytes> {
    let brokers = image.cluster().brokers().filter(|node| image.serves_clients(node));
    let brokers = brokers.map(|broker| broker.broker_id.to_string());
    let topics = image.topics().iter().map(|topic| topic.name().to_owned());
    match kind {
        TOPIC => topics.map(StrBytes::from_string).collect(),
        BROKER => brokers.map(StrBytes::from_string).collect(),
        GROUP => image.configs().groups().map(|id| StrBytes::from_string(id.to_owned())).collect(),
        _ => Vec::new(),
    }
}
