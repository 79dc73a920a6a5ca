//! Handles ApiVersions, from the same API table that the dispatcher matches on.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_metadata::control::features::FEATURES;
use tidelog_net::request_handler_trait::{CloseReason, Handled, Reply};
use tidelog_protocol::{
    RequestError,
    api_versions::{self, Feature},
};
use tracing::error;

use crate::api::{broker::Broker, request_context::RequestContext};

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
        .collect();
    let response =
        api_versions::respond(&context.header, body, &features, image.features().epoch())?;
    if let Some(software) = response.software {
        // A client may repeat the request. Keep the software name from the first one.
        let _ = context.connection().info.software.set(software.into());
    }
    Ok(match response.outgoing {
        Ok(outgoing) => Handled::Reply(Reply::Ready(context.finish(&broker.metrics, outgoing))),
        Err(refused) => {
            error!(%refused, "an answer of ours could not be encoded");
            Handled::Close(CloseReason::Internal)
        }
    })
}
