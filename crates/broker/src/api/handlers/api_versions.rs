//! ApiVersions: what is served, from the table that the dispatcher's match is made of.

use std::sync::Arc;

use bytes::Bytes;
use tidelog_metadata::control::features::FEATURES;
use tidelog_net::service::{CloseReason, Handled, Reply};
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
    let answer = api_versions::respond(&context.header, body, &features, image.features().epoch())?;
    if let Some(software) = answer.software {
        // A client may ask again; what it was first is good enough.
        let _ = context.connection().info.software.set(software.into());
    }
    Ok(match answer.outgoing {
        Ok(outgoing) => Handled::Reply(Reply::Ready(context.finish(&broker.metrics, outgoing))),
        Err(refused) => {
            error!(%refused, "an answer of ours could not be encoded");
            Handled::Close(CloseReason::Internal)
        }
    })
}
