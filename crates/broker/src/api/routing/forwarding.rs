//! Forwards client requests to the active controller.
//!
//! The client gets the response once this broker's image has the result. So a new topic can be used
//! here immediately.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_peers::{ClientRequest, Request, Response, RpcError};
use tidelog_protocol::{ApiKey, Outgoing, RequestError, api_versions::Route};
use tidelog_types::ErrorCode;
use tokio::{sync::oneshot, time::timeout_at};
use tracing::{debug, warn};

use crate::{
    api::{
        broker::Broker,
        dispatch,
        peer_service::complete,
        pending_reply::{self, DEFAULT_TIMEOUT, park},
        request_context::{Origin, RequestContext, close_reason},
    },
    lifecycle::Cluster,
    metadata::controller_handle::{FailureSlot, PlanFailure},
};

/// A timeout that comfortably covers one controller election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// The raw bytes of a client request, kept in case it must be forwarded.
#[derive(Debug, Clone)]
pub(crate) struct RawRequest {
    frame: Bytes,
}

impl RawRequest {
    /// Keeps a request that may have to be forwarded to the controller. Returns `None` for others.
    pub fn keep(broker: &Broker, frame: &Bytes) -> Option<RawRequest> {
        let cluster = broker.cluster.as_ref()?;
        let is_kept = match api_key_of(frame)?.api().route {
            Route::Forward => true, // this node may stop being the controller first
            Route::ForwardToCreate => !cluster.is_active_controller(),
            Route::Local => false,
        };
        is_kept.then(|| RawRequest { frame: frame.clone() })
    }
}

fn api_key_of(frame: &Bytes) -> Option<ApiKey> {
    ApiKey::from_wire(i16::from_be_bytes(*frame.first_chunk()?))
}

/// Returns whether the request in `frame` failed only because the controller changed, and can
/// safely be retried on the next controller.
pub(crate) fn is_for_next_controller(frame: &Bytes, failure_slot: &FailureSlot) -> bool {
    match failure_slot.get() {
        Some(PlanFailure::NotProposed(code)) => *code == ErrorCode::NotController,
        Some(PlanFailure::LeadershipLost) => api_key_of(frame).is_some_and(is_idempotent),
        Some(PlanFailure::ElectionsPending) | None => false,
    }
}

/// Returns whether only the active controller can handle this API.
pub(crate) fn is_controller_only(api_key: ApiKey) -> bool {
    api_key.api().route == Route::Forward
}

/// Returns whether another broker may forward requests of this API.
pub(crate) fn is_forwarded(api_key: ApiKey) -> bool {
    api_key.api().route != Route::Local
}

/// Returns whether handling a request twice gives the same response.
fn is_idempotent(api_key: ApiKey) -> bool {
    matches!(
        api_key,
        ApiKey::AlterConfigs
            | ApiKey::IncrementalAlterConfigs
            | ApiKey::CreateAcls
            | ApiKey::AlterClientQuotas
            | ApiKey::DescribeQuorum
            | ApiKey::Metadata
            | ApiKey::FindCoordinator
    )
}

/// Returns the timeout for a forwarded request. Later requests on the same connection wait behind
/// it. So a request that this broker can also handle locally waits for one election at most.
fn forward_timeout(api_key: ApiKey) -> Duration {
    match api_key.api().route {
        _ if api_key == ApiKey::DescribeQuorum => ELECTION_TIMEOUT,
        Route::ForwardToCreate => ELECTION_TIMEOUT,
        Route::Forward | Route::Local => DEFAULT_TIMEOUT,
    }
}

/// Sends a request to the active controller: the local one while this node is active, else a remote
/// one.
pub(crate) fn to_controller(
    broker: &Arc<Broker>,
    context: RequestContext,
    original: RawRequest,
) -> Result<Handled, RequestError> {
    let cluster = broker.cluster.as_ref().expect("a standalone node must not forward requests");
    if !cluster.is_active_controller() {
        return Ok(forward(broker, context, original));
    }
    let (mut local, failure_slot) = (context.clone(), FailureSlot::default());
    local.failure_slot = Some(Arc::clone(&failure_slot));
    let handled = dispatch::handle_again(broker, local, original.frame.clone())?;
    let broker = Arc::clone(broker);
    Ok(respond_later(cluster, async move {
        let response = complete(handled).await;
        match is_for_next_controller(&original.frame, &failure_slot) {
            true => forward_and_respond(&broker, context, original).await,
            false => response,
        }
    }))
}

/// Forwards a request. The controller also gets the listener name, so that its response has that
/// listener's endpoints.
pub(crate) fn forward(
    broker: &Arc<Broker>,
    context: RequestContext,
    original: RawRequest,
) -> Handled {
    let cluster = broker.cluster.as_ref().expect("a standalone node must not forward requests");
    let broker = Arc::clone(broker);
    respond_later(cluster, async move { forward_and_respond(&broker, context, original).await })
}

/// Responds with a future's result. The future starts at once.
pub(crate) fn respond_later(
    cluster: &Cluster,
    response: impl Future<Output = Result<Outgoing, CloseReason>> + Send + 'static,
) -> Handled {
    let (mut reply, result) = oneshot::channel();
    let mut decommissioned = cluster.decommissioned.subscribe();
    cluster.runtime.spawn(async move {
        let result = tokio::select! {
            result = response => result,
            () = reply.closed() => return, // the client disconnected, so drop its request
            // A removed broker gets no more metadata, so the request would wait until its timeout.
            _ = decommissioned.wait_for(|is_removed| *is_removed) => return,
        };
        let _ = reply.send(result);
    });
    park(result, None, |outcome| match outcome {
        pending_reply::WaitOutcome::Received(outcome) => outcome,
        pending_reply::WaitOutcome::TimedOut | pending_reply::WaitOutcome::Dropped => {
            Err(CloseReason::Shutdown)
        }
    })
}

async fn forward_and_respond(
    broker: &Arc<Broker>,
    mut context: RequestContext,
    original: RawRequest,
) -> Result<Outgoing, CloseReason> {
    match send_for_client(broker, &context, original.frame.clone()).await {
        Ok(response) => Ok(context.finish(&broker.metrics, Outgoing::from_forwarded(&response))),
        // The API's own handler builds the error response.
        Err(code) => {
            context.forward_error = Some(code);
            // Like the controller's response, this one doesn't depend on the connection's state.
            let (listener, client) = (Arc::clone(context.listener()), context.client_address());
            context.origin = Origin::Forwarded { listener, client };
            let rejected = dispatch::handle_again(broker, context, original.frame);
            complete(rejected.map_err(|error| close_reason(&error))?).await
        }
    }
}

/// Sends a frame to the active controller in the client's name, and returns the response. The
/// client's own API decides the timeout, and whether the frame may be sent twice.
pub(crate) async fn send_for_client(
    broker: &Broker,
    context: &RequestContext,
    frame: Bytes,
) -> Result<Bytes, ErrorCode> {
    let cluster = broker.cluster.as_ref().expect("a standalone node must not forward requests");
    let (api_key, request) = (context.header.api_key, peer_request(broker, context, frame));
    let deadline = Instant::now() + forward_timeout(api_key);
    loop {
        match cluster.peers.send_to_controller(request.clone(), deadline).await {
            Ok(Response::Forwarded { frame, index }) => {
                let mut published = cluster.published.subscribe();
                let caught_up = published.wait_for(|published| *published >= index);
                // Return the controller's response even if this broker's image doesn't catch up in
                // time.
                let _ = timeout_at(deadline.into(), caught_up).await;
                return Ok(frame);
            }
            Ok(Response::Rejected { code, message }) => {
                debug!(
                    api = api_key.name(),
                    message, "the active controller rejected a forwarded request"
                );
                return Err(code);
            }
            Ok(other) => {
                warn!(api = api_key.name(), ?other, "the controller sent an unexpected response");
                return Err(ErrorCode::UnknownServerError);
            }
            Err(error) => {
                debug!(
                    api = api_key.name(), %error,
                    "cannot forward a request to the active controller"
                );
                match error {
                    RpcError::NotSent { .. } => return Err(ErrorCode::NotController),
                    RpcError::NoResponse { .. }
                        if is_idempotent(api_key) && Instant::now() < deadline => {}
                    RpcError::NoResponse { .. } => return Err(ErrorCode::RequestTimedOut),
                }
            }
        }
    }
}

/// Wraps a client's request for the controller. It carries no identity only if this broker would
/// allow it without any check.
fn peer_request(broker: &Broker, context: &RequestContext, frame: Bytes) -> Request {
    let request = ClientRequest {
        frame,
        listener: context.listener().to_string(),
        client: context.client_address(),
    };
    match context.principal.is_anonymous() && !broker.has_authorizer() {
        true => Request::Forward(request),
        false => Request::ForwardAs { identity: context.identity(), request },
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
