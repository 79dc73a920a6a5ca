//! Handles SaslHandshake, SaslAuthenticate, and the bare tokens that follow SaslHandshake v0.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        SaslAuthenticateRequest, SaslAuthenticateResponse, SaslHandshakeRequest,
        SaslHandshakeResponse,
    },
    protocol::{Encodable, StrBytes},
};
use tidelog_net::request_handler_trait::{CloseReason, Handled, Reply};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_security::sasl::LoginError;
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    request_context::{ClientConnection, RequestContext, message},
};

pub(crate) fn handshake(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: SaslHandshakeRequest = request::decode(context.version(), body)?;
    let ClientConnection { info, state } = context.connection();
    let mut response = SaslHandshakeResponse::default();
    let begun = match broker.logins.config(&info.listener) {
        Some(config) => {
            response.mechanisms =
                config.mechanisms().map(|enabled| enabled.name().into()).collect();
            let uses_bare_tokens = context.version() == 0;
            broker.logins.begin(config, info, &state.login, &request.mechanism, uses_bare_tokens)
        }
        None => {
            broker.unsupported.on_sasl_request(&context, &request.mechanism);
            Err(ErrorCode::IllegalSaslState)
        }
    };
    response.error_code = context.error(&broker.metrics, begun.err().unwrap_or(ErrorCode::None));
    Ok(match begun {
        Err(ErrorCode::UnsupportedSaslMechanism) => respond_and_close(broker, &context, &response),
        _ => context.respond(&broker.metrics, &response),
    })
}

pub(crate) fn authenticate(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: SaslAuthenticateRequest = request::decode(context.version(), body)?;
    let broker = Arc::clone(broker);
    Ok(Handled::Wait(Box::pin(async move {
        let ClientConnection { info, state } = context.connection();
        let response = SaslAuthenticateResponse::default().with_error_message(None);
        let failed = |code, text: StrBytes| {
            let code = context.error(&broker.metrics, code);
            response.clone().with_error_code(code).with_error_message(Some(text))
        };
        match broker.logins.step(info, &state.login, request.auth_bytes).await {
            Some(Ok(accepted)) => {
                let lifetime_ms = accepted.session_lifetime.unwrap_or_default().as_millis();
                let response = response
                    .with_auth_bytes(accepted.message.into())
                    .with_session_lifetime_ms(lifetime_ms.try_into().unwrap_or(i64::MAX));
                context.respond(&broker.metrics, &response)
            }
            Some(Err(error @ LoginError::Rejected { .. })) => {
                let text = message(format!("Authentication failed: {error}"));
                let response = failed(ErrorCode::SaslAuthenticationFailed, text);
                respond_and_close(&broker, &context, &response)
            }
            Some(Err(LoginError::Unavailable(_))) => Handled::Close(CloseReason::Unauthorized),
            None => {
                let text = "No login is in progress on this connection.".into();
                context.respond(&broker.metrics, &failed(ErrorCode::IllegalSaslState, text))
            }
        }
    })))
}

/// Handles a login message without a request header. Its response has no header either, and so no
/// error code: a failure only closes the connection.
pub(crate) fn bare_token(
    broker: &Arc<Broker>,
    ClientConnection { info, state }: ClientConnection,
    token: Bytes,
) -> Handled {
    let broker = Arc::clone(broker);
    Handled::Wait(Box::pin(async move {
        match broker.logins.step(&info, &state.login, token).await {
            Some(Ok(accepted)) => {
                Handled::Reply(Reply::Ready(Outgoing::from_bare_token(&accepted.message)))
            }
            Some(Err(_)) | None => Handled::Close(CloseReason::Unauthorized),
        }
    }))
}

fn respond_and_close(
    broker: &Broker,
    context: &RequestContext,
    response: &impl Encodable,
) -> Handled {
    match context.encode(&broker.metrics, response) {
        Ok(outgoing) => Handled::ReplyAndClose(outgoing, CloseReason::Unauthorized),
        Err(reason) => Handled::Close(reason),
    }
}
