//! Refuses the delegation token APIs (KIP-48), as Kafka does when tokens are not configured.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    CreateDelegationTokenRequest, CreateDelegationTokenResponse, DescribeDelegationTokenRequest,
    DescribeDelegationTokenResponse, ExpireDelegationTokenRequest, ExpireDelegationTokenResponse,
    RenewDelegationTokenRequest, RenewDelegationTokenResponse,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{broker::Broker, request_context::RequestContext};

/// The timestamp of a token that doesn't exist.
const NO_TIME: i64 = -1;

pub(crate) fn create(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: CreateDelegationTokenRequest = request::decode(context.version(), body)?;
    let response = CreateDelegationTokenResponse::default()
        .with_error_code(refusal(broker, &context))
        .with_issue_timestamp_ms(NO_TIME)
        .with_expiry_timestamp_ms(NO_TIME)
        .with_max_timestamp_ms(NO_TIME);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn renew(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: RenewDelegationTokenRequest = request::decode(context.version(), body)?;
    let response = RenewDelegationTokenResponse::default()
        .with_error_code(refusal(broker, &context))
        .with_expiry_timestamp_ms(NO_TIME);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn expire(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: ExpireDelegationTokenRequest = request::decode(context.version(), body)?;
    let response = ExpireDelegationTokenResponse::default()
        .with_error_code(refusal(broker, &context))
        .with_expiry_timestamp_ms(NO_TIME);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: DescribeDelegationTokenRequest = request::decode(context.version(), body)?;
    let code = refusal(broker, &context);
    let response = DescribeDelegationTokenResponse::default().with_error_code(code);
    Ok(context.respond(&broker.metrics, &response))
}

fn refusal(broker: &Broker, context: &RequestContext) -> i16 {
    let code = match context.principal.is_anonymous() {
        true => ErrorCode::DelegationTokenRequestNotAllowed,
        false => ErrorCode::DelegationTokenAuthDisabled,
    };
    context.error(&broker.metrics, code)
}
