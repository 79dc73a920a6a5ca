//! Handles ApiVersions, from the same API table that the dispatcher matches on.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_metadata::control::features::{FEATURES, FIXED_FEATURES};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    api_versions::{self, Feature, IntendedNode},
};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    request_context::{ClientConnection, RequestContext},
    routing::silent_brokers,
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let image = broker.image.load();
    let features: Vec<Feature<'_>> = FEATURES
        .iter()
        .map(|feature| Feature {
            name: feature.name,
            min: feature.min_level,
            max: feature.max_level,
            finalized: Some(image.features().level(feature.name)).filter(|level| *level > 0),
        })
        .chain(FIXED_FEATURES.map(|(name, level)| Feature {
            name,
            min: level,
            max: level,
            finalized: Some(level),
        }))
        .collect();
    let epoch = image.features().epoch();
    let response = api_versions::respond(&context.header, body, &features, epoch, |intended| {
        accepts(broker, &context, intended)
    })?;
    record_software(broker, context.connection(), response.software);
    Ok(context.respond_encoded(&broker.metrics, response.outgoing))
}

/// Returns whether the client has reached the node that it means, or follows this node's hint.
fn accepts(broker: &Broker, context: &RequestContext, intended: IntendedNode<'_>) -> bool {
    let IntendedNode { cluster_id, node_id, client_software } = intended;
    let is_accepted = cluster_id == broker.cluster_id().as_str()
        && (node_id == broker.identity.node_id
            || silent_brokers::stands_in_for(broker, node_id, client_software));
    if !is_accepted {
        context.error(&broker.metrics, ErrorCode::RebootstrapRequired);
    }
    is_accepted
}

/// Stores the client's software and counts its connection. A client may repeat the request, and
/// the first name stays.
fn record_software(broker: &Broker, connection: &ClientConnection, software: Option<String>) {
    let mut counted = lock(&connection.state.counted);
    let is_first_name = software.is_some_and(|it| connection.info.software.set(it.into()).is_ok());
    if is_first_name || counted.is_none() {
        let software = connection.info.software.get().map(|name| &**name);
        *counted = Some(broker.metrics.client_software.count(software));
    }
}
