//! Handles the SASL, delegation token and SCRAM APIs. There is no authentication, so clients get
//! the responses of a Kafka PLAINTEXT listener.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AlterUserScramCredentialsRequest, AlterUserScramCredentialsResponse,
        CreateDelegationTokenRequest, CreateDelegationTokenResponse,
        DescribeDelegationTokenRequest, DescribeDelegationTokenResponse,
        DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
        ExpireDelegationTokenRequest, ExpireDelegationTokenResponse, RenewDelegationTokenRequest,
        RenewDelegationTokenResponse, SaslAuthenticateRequest, SaslAuthenticateResponse,
        SaslHandshakeRequest, SaslHandshakeResponse,
        alter_user_scram_credentials_response::AlterUserScramCredentialsResult,
        describe_user_scram_credentials_response::DescribeUserScramCredentialsResult,
    },
    protocol::StrBytes,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    request_context::{RequestContext, message},
};

/// The timestamp of a token that doesn't exist.
const NO_TIME: i64 = -1;

pub(crate) fn sasl_handshake(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: SaslHandshakeRequest = request::decode(context.version(), body)?;
    broker.unsupported.on_sasl_request(&context, &request.mechanism);
    let code = context.error(&broker.metrics, ErrorCode::IllegalSaslState);
    let response = SaslHandshakeResponse::default().with_error_code(code);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn sasl_authenticate(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: SaslAuthenticateRequest = request::decode(context.version(), body)?;
    let text = "This listener asks for no login.";
    let response = SaslAuthenticateResponse::default()
        .with_error_code(context.error(&broker.metrics, ErrorCode::IllegalSaslState))
        .with_error_message(Some(StrBytes::from_static_str(text)));
    Ok(context.respond(&broker.metrics, &response))
}

/// Returns the error for token requests. A token needs an authenticated principal, and there is
/// none.
fn no_tokens(broker: &Broker, context: &RequestContext) -> i16 {
    context.error(&broker.metrics, ErrorCode::DelegationTokenRequestNotAllowed)
}

pub(crate) fn create_token(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: CreateDelegationTokenRequest = request::decode(context.version(), body)?;
    let response = CreateDelegationTokenResponse::default()
        .with_error_code(no_tokens(broker, &context))
        .with_issue_timestamp_ms(NO_TIME)
        .with_expiry_timestamp_ms(NO_TIME)
        .with_max_timestamp_ms(NO_TIME);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn renew_token(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: RenewDelegationTokenRequest = request::decode(context.version(), body)?;
    let response = RenewDelegationTokenResponse::default()
        .with_error_code(no_tokens(broker, &context))
        .with_expiry_timestamp_ms(NO_TIME);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn expire_token(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: ExpireDelegationTokenRequest = request::decode(context.version(), body)?;
    let response = ExpireDelegationTokenResponse::default()
        .with_error_code(no_tokens(broker, &context))
        .with_expiry_timestamp_ms(NO_TIME);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn describe_tokens(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: DescribeDelegationTokenRequest = request::decode(context.version(), body)?;
    let code = no_tokens(broker, &context);
    let response = DescribeDelegationTokenResponse::default().with_error_code(code);
    Ok(context.respond(&broker.metrics, &response))
}

/// Handles DescribeUserScramCredentials. No user has credentials, so a request for all users gets
/// an empty list.
pub(crate) fn describe_credentials(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeUserScramCredentialsRequest = request::decode(context.version(), body)?;
    let users = request.users.unwrap_or_default();
    context.check_items(users.len())?;
    let mut counts: BTreeMap<StrBytes, usize> = BTreeMap::new();
    users.into_iter().for_each(|user| *counts.entry(user.name).or_default() += 1);
    let results = counts.into_iter().map(|(user, counts)| {
        let code = match counts {
            1 => ErrorCode::ResourceNotFound,
            _ => ErrorCode::DuplicateResource,
        };
        DescribeUserScramCredentialsResult::default()
            .with_user(user)
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(StrBytes::from_static_str(code.text())))
    });
    let response = DescribeUserScramCredentialsResponse::default()
        .with_error_message(None)
        .with_results(results.collect());
    Ok(context.respond(&broker.metrics, &response))
}

/// Handles AlterUserScramCredentials. Deletions find nothing, and new credentials are rejected.
pub(crate) fn alter_credentials(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterUserScramCredentialsRequest = request::decode(context.version(), body)?;
    context.check_items(request.deletions.len() + request.upsertions.len())?;
    let missing = ErrorCode::ResourceNotFound;
    let deletions = request.deletions.into_iter().map(|deletion| (deletion.name, missing));
    let mut users: BTreeMap<StrBytes, ErrorCode> = deletions.collect();
    let upsertions = request.upsertions.into_iter();
    users.extend(upsertions.map(|upsertion| (upsertion.name, ErrorCode::UnsupportedVersion)));
    let results = users.into_iter().map(|(user, code)| {
        let text = match code {
            ErrorCode::UnsupportedVersion => "Logins are not served yet: nothing would use this.",
            other => other.text(),
        };
        AlterUserScramCredentialsResult::default()
            .with_user(user)
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(message(text.to_owned())))
    });
    let response = AlterUserScramCredentialsResponse::default().with_results(results.collect());
    Ok(context.respond(&broker.metrics, &response))
}
