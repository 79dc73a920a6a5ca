//! Writes the changes of admin requests to the audit log, on the node that executes them.
//!
//! It reads a request and its response, so no handler has to know about the audit log.

mod descriptions;

use std::{
    net::IpAddr,
    sync::Arc,
    task::{Context, Poll},
    time::Instant,
};

use bytes::Bytes;
use tidelog_metadata::CreateTopicResult;
use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{ApiKey, Outgoing, RequestError};
use tidelog_types::{ErrorCode, Identity};
use tokio::{runtime::Handle, time::timeout};

use self::descriptions::{Describe, Exchange};
use crate::{
    api::{
        broker::Broker, dispatch::Handler, peer_service::complete, pending_reply::DEFAULT_TIMEOUT,
        request_context::RequestContext,
    },
    metadata::controller_handle::{FailureSlot, PlanFailure},
    security::audit_log::AuditLog,
};

/// An admin request in progress. Dropping it writes its changes to the audit log.
pub(crate) struct AuditedRequest {
    audit: Arc<AuditLog>,
    identity: Identity,
    address: IpAddr,
    api_key: ApiKey,
    describe: Describe,
    exchange: Exchange,
    failure_slot: Option<FailureSlot>,
}

impl AuditedRequest {
    /// Runs a handler, and audits the request if it is an admin request.
    pub fn run(
        broker: &Arc<Broker>,
        context: RequestContext,
        body: Bytes,
        handler: Handler,
    ) -> Result<Handled, RequestError> {
        let Some(mut request) = AuditedRequest::begin(broker, &context, &body) else {
            return handler(broker, context, body);
        };
        // A request that is rejected as malformed has changed nothing.
        let handled =
            handler(broker, context, body).inspect_err(|_| request.describe = |_| Vec::new())?;
        Ok(request.watch(handled))
    }

    /// Returns `None` if the audit log is off, or if the request can't change anything here.
    fn begin(broker: &Broker, context: &RequestContext, body: &Bytes) -> Option<Self> {
        if !broker.audit.is_enabled() || context.forward_error.is_some() {
            return None;
        }
        let describe = descriptions::for_api(context.header.api_key)?;
        Some(AuditedRequest {
            audit: Arc::clone(&broker.audit),
            identity: context.identity(),
            address: context.client_address().ip(),
            api_key: context.header.api_key,
            describe,
            exchange: Exchange {
                version: context.version(),
                request: body.clone(),
                response: None,
            },
            failure_slot: context.failure_slot.clone(),
        })
    }

    /// Returns the same outcome, and audits the request once its response is ready.
    fn watch(self, handled: Handled) -> Handled {
        match handled {
            Handled::Reply(Reply::Ready(ref response)) => self.finish(response),
            Handled::Reply(Reply::Pending(reply)) => {
                return Handled::Reply(Reply::Pending(Box::new(AuditedReply(Some((reply, self))))));
            }
            Handled::Wait(later) => {
                return Handled::Wait(Box::pin(async move { self.watch(later.await) }));
            }
            Handled::NoReply | Handled::Close(_) | Handled::ReplyAndClose(..) => {}
        }
        handled
    }

    fn finish(mut self, response: &Outgoing) {
        self.exchange.response = Some(response.to_forwarded());
    }
}

impl Drop for AuditedRequest {
    fn drop(&mut self) {
        let failure = self.failure_slot.as_ref().and_then(|slot| slot.get());
        if failure == Some(&PlanFailure::NotProposed(ErrorCode::NotController)) {
            return; // the next controller executes and audits the request
        }
        for (description, code) in (self.describe)(&self.exchange) {
            let result = code.and_then(ErrorCode::from_wire);
            // The authorizer has audited these, and limits how often.
            if !result.is_some_and(is_refusal) {
                let api = self.api_key.name();
                self.audit.change(&self.identity, self.address, api, &description, result);
            }
        }
    }
}

/// Audits the topics that a Metadata request has created. Its response doesn't show them.
pub(crate) fn audit_automatic_creation(
    broker: &Broker,
    context: &RequestContext,
    results: &[CreateTopicResult],
) {
    let (address, api) = (context.client_address().ip(), context.header.api_key.name());
    for created in results.iter().filter(|it| it.result.is_ok()) {
        let description = format!("create topic {} automatically", created.name);
        broker.audit.change(&context.identity(), address, api, &description, Some(ErrorCode::None));
    }
}

fn is_refusal(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::TopicAuthorizationFailed
            | ErrorCode::GroupAuthorizationFailed
            | ErrorCode::ClusterAuthorizationFailed
    )
}

/// A pending reply and its request. Empty once the reply is ready.
struct AuditedReply(Option<(Box<dyn PendingReply>, AuditedRequest)>);

type ReplyPoll = Poll<Result<Outgoing, CloseReason>>;

impl AuditedReply {
    fn advance(&mut self, poll: impl FnOnce(&mut dyn PendingReply) -> ReplyPoll) -> ReplyPoll {
        let (reply, _) = self.0.as_mut().expect("a completed response must not be polled again");
        let polled = poll(reply.as_mut());
        if let Some((_, request)) = self.0.take_if(|_| polled.is_ready())
            && let Poll::Ready(Ok(response)) = &polled
        {
            request.finish(response);
        }
        polled
    }
}

impl PendingReply for AuditedReply {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> ReplyPoll {
        self.advance(|reply| reply.poll_reply(context))
    }

    fn deadline(&self) -> Option<Instant> {
        self.0.as_ref()?.0.deadline()
    }

    fn expire(&mut self) -> ReplyPoll {
        self.advance(|reply| reply.expire())
    }

    fn on_shutdown(&mut self) {
        self.0.iter_mut().for_each(|(reply, _)| reply.on_shutdown());
    }
}

impl Drop for AuditedReply {
    /// A client that disconnects doesn't cancel its change, so a task waits for the result.
    fn drop(&mut self) {
        let (Some((reply, request)), Ok(runtime)) = (self.0.take(), Handle::try_current()) else {
            return;
        };
        runtime.spawn(async move {
            let response = complete(Handled::Reply(Reply::Pending(reply)));
            if let Ok(Ok(response)) = timeout(DEFAULT_TIMEOUT, response).await {
                request.finish(&response);
            }
        });
    }
}
