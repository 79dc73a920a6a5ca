//! Has the metadata leader answer a client's request, and answers the client once this broker knows
//! what it led to: a topic that was created can be used here at once.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_net::service::{CloseReason, Handled};
use tidelog_peers::{Answer, AskError, Request};
use tidelog_protocol::{ApiKey, Outgoing, RequestError, api_versions::Route};
use tidelog_types::ErrorCode;
use tokio::{sync::oneshot, time::timeout_at};
use tracing::{debug, warn};

use super::{
    broker::Broker,
    dispatch,
    peer_service::complete,
    pending_reply::{self, PATIENCE, park},
    request_context::{Origin, RequestContext, close_reason},
};
use crate::{
    lifecycle::Cluster,
    metadata::controller_handle::{FailureSlot, PlanFailure},
};

/// How long an election takes, and more.
const ELECTION_PATIENCE: Duration = Duration::from_secs(2);

/// A request as it came, for as long as it may have to be forwarded.
#[derive(Debug, Clone)]
pub(crate) struct Original {
    frame: Bytes,
}

impl Original {
    /// Keeps a request that the metadata leader may have to answer; `None` for others.
    pub fn keep(broker: &Broker, frame: &Bytes) -> Option<Original> {
        let cluster = broker.cluster.as_ref()?;
        let is_kept = match api_key_of(frame)?.api().route {
            Route::Forward => true, // this node may lose the leadership before it has planned
            Route::ForwardToCreate => !cluster.leads(),
            Route::Local => false,
        };
        is_kept.then(|| Original { frame: frame.clone() })
    }
}

fn api_key_of(frame: &Bytes) -> Option<ApiKey> {
    ApiKey::from_wire(i16::from_be_bytes(*frame.first_chunk()?))
}

/// Whether the request in `frame` failed only because the controller changed, and can safely go to
/// the next one.
pub(crate) fn is_for_next_controller(frame: &Bytes, failure_slot: &FailureSlot) -> bool {
    match failure_slot.get() {
        Some(PlanFailure::NotProposed(code)) => *code == ErrorCode::NotController,
        Some(PlanFailure::LeadershipLost) => api_key_of(frame).is_some_and(is_repeatable),
        Some(PlanFailure::ElectionsPending) | None => false,
    }
}

/// Whether only the metadata leader can answer requests of this kind.
pub(crate) fn is_for_leader(api_key: ApiKey) -> bool {
    api_key.api().route == Route::Forward
}

/// Whether another broker may send a client's request of this kind here.
pub(crate) fn is_forwarded(api_key: ApiKey) -> bool {
    api_key.api().route != Route::Local
}

/// Whether a request can be carried out twice and say the same.
fn is_repeatable(api_key: ApiKey) -> bool {
    matches!(
        api_key,
        ApiKey::AlterConfigs
            | ApiKey::IncrementalAlterConfigs
            | ApiKey::DescribeQuorum
            | ApiKey::Metadata
            | ApiKey::FindCoordinator
    )
}

/// How long a metadata leader may take. Other requests of the same connection wait behind this one,
/// and those that this broker can answer by itself wait for an election at most.
fn patience(api_key: ApiKey) -> Duration {
    match api_key.api().route {
        _ if api_key == ApiKey::DescribeQuorum => ELECTION_PATIENCE,
        Route::ForwardToCreate => ELECTION_PATIENCE,
        Route::Forward | Route::Local => PATIENCE,
    }
}

/// Has the controller answer a request: the one on this node, as long as it leads, or another.
pub(crate) fn to_controller(
    broker: &Arc<Broker>,
    context: RequestContext,
    original: Original,
) -> Result<Handled, RequestError> {
    let cluster = broker.cluster.as_ref().expect("a single node forwards nothing");
    if !cluster.leads() {
        return Ok(forward(broker, context, original));
    }
    let (mut local, failure_slot) = (context.clone(), FailureSlot::default());
    local.failure_slot = Some(Arc::clone(&failure_slot));
    let handled = dispatch::handle_again(broker, local, original.frame.clone())?;
    let broker = Arc::clone(broker);
    Ok(respond_later(cluster, async move {
        let response = complete(handled).await;
        match is_for_next_controller(&original.frame, &failure_slot) {
            true => answer(&broker, context, original).await,
            false => response,
        }
    }))
}

/// Forwards a request. The metadata leader knows the listener too, and names addresses of it.
pub(crate) fn forward(
    broker: &Arc<Broker>,
    context: RequestContext,
    original: Original,
) -> Handled {
    let cluster = broker.cluster.as_ref().expect("a single node forwards nothing");
    let broker = Arc::clone(broker);
    respond_later(cluster, async move { answer(&broker, context, original).await })
}

fn respond_later(
    cluster: &Cluster,
    response: impl Future<Output = Result<Outgoing, CloseReason>> + Send + 'static,
) -> Handled {
    let (mut reply, answered) = oneshot::channel();
    cluster.runtime.spawn(async move {
        let answered = tokio::select! {
            answered = response => answered,
            () = reply.closed() => return, // the client has gone, and its request need not stay
        };
        let _ = reply.send(answered);
    });
    park(answered, None, |answer| match answer {
        pending_reply::Answer::Got(answer) => answer,
        pending_reply::Answer::TimedOut | pending_reply::Answer::Lost => Err(CloseReason::Shutdown),
    })
}

async fn answer(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    original: Original,
) -> Result<Outgoing, CloseReason> {
    let cluster = broker.cluster.as_ref().expect("whoever is alone forwards nothing");
    match ask(cluster, &context, &original).await {
        Ok(response) => Ok(context.finish(&broker.metrics, Outgoing::from_other_node(&response))),
        // Its own handler knows how to say so.
        Err(code) => {
            context.refusal = Some(code);
            // Like the controller's response, this one doesn't depend on the connection's state.
            let (listener, client) = (Arc::clone(context.listener()), context.client_address());
            context.origin = Origin::Forwarded { listener, client };
            let refused = dispatch::handle_again(broker, context, original.frame);
            complete(refused.map_err(|error| close_reason(&error))?).await
        }
    }
}

async fn ask(
    cluster: &Cluster,
    context: &RequestContext,
    original: &Original,
) -> Result<Bytes, ErrorCode> {
    let api_key = context.header.api_key;
    let deadline = Instant::now() + patience(api_key);
    loop {
        let request = Request::Forward {
            frame: original.frame.clone(),
            listener: context.listener().to_string(),
            client: context.client_address(),
        };
        match cluster.peers.ask_leader(request, deadline).await {
            Ok(Answer::Forwarded { frame, index }) => {
                let mut published = cluster.published.subscribe();
                let follows = published.wait_for(|published| *published >= index);
                // What is true is told, even where this broker does not get there in time.
                let _ = timeout_at(deadline.into(), follows).await;
                return Ok(frame);
            }
            Ok(Answer::Refused { code, message }) => {
                debug!(api = api_key.name(), message, "the metadata leader refused a request");
                return Err(code);
            }
            Ok(other) => {
                warn!(api = api_key.name(), ?other, "the metadata leader answered something else");
                return Err(ErrorCode::UnknownServerError);
            }
            Err(error) => {
                debug!(api = api_key.name(), %error, "a request was not forwarded");
                match error {
                    AskError::NotAsked { .. } => return Err(ErrorCode::NotController),
                    AskError::Unsupported { .. } => return Err(ErrorCode::UnsupportedVersion),
                    AskError::NoAnswer { .. }
                        if is_repeatable(api_key) && Instant::now() < deadline => {}
                    AskError::NoAnswer { .. } => return Err(ErrorCode::RequestTimedOut),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_goes_to_the_next_controller_only_if_repeating_it_is_safe() {
        let dropped = PlanFailure::NotProposed(ErrorCode::NotController);
        for (api_key, failure, expected) in [
            (ApiKey::CreateTopics, None, false),
            (ApiKey::CreateTopics, Some(dropped), true),
            (
                ApiKey::CreateTopics,
                Some(PlanFailure::NotProposed(ErrorCode::PolicyViolation)),
                false,
            ),
            (ApiKey::CreateTopics, Some(PlanFailure::LeadershipLost), false),
            (ApiKey::AlterConfigs, Some(PlanFailure::LeadershipLost), true),
        ] {
            let frame = Bytes::copy_from_slice(&api_key.code().to_be_bytes());
            let slot = FailureSlot::new(failure.map(Into::into).unwrap_or_default());
            assert_eq!(is_for_next_controller(&frame, &slot), expected, "{api_key:?} {failure:?}");
        }
    }
}
