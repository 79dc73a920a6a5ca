//! Handles DescribeAcls, CreateAcls and DeleteAcls.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
        DescribeAclsRequest, DescribeAclsResponse, create_acls_response::AclCreationResult,
        delete_acls_response::DeleteAclsFilterResult,
    },
    protocol::Encodable,
};
use tidelog_metadata::{ControllerError, control::acls::AclResults};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{
    RequestError,
    acl_messages::{self, InvalidAclField},
    extensions::authorizer::AuthorizerQuery,
    request,
    security_responses::describe_acls,
};
use tidelog_types::ErrorCode;

use crate::{
    api::{
        broker::Broker,
        pending_reply::{DEFAULT_TIMEOUT, park},
        request_context::{RequestContext, message},
    },
    metadata::controller_handle::{ControllerHandle, ResponseReceiver},
};

/// An error code and its message.
type AclError = (ErrorCode, String);

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeAclsRequest = request::decode(context.version(), body)?;
    Ok(describe_or_explain(broker, &context, &request).unwrap_or_else(|(code, text)| {
        let response = DescribeAclsResponse::default()
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(message(text)));
        context.respond(&broker.metrics, &response)
    }))
}

fn describe_or_explain(
    broker: &Broker,
    context: &RequestContext,
    request: &DescribeAclsRequest,
) -> Result<Handled, AclError> {
    let authorizer = broker.authorizer.as_ref().ok_or_else(security_disabled)?;
    let query = AuthorizerQuery::from_tagged_fields(&request.unknown_tagged_fields);
    if let Some(query) = query.map_err(invalid)? {
        let response = DescribeAclsResponse::default()
            .with_error_message(None)
            .with_unknown_tagged_fields(authorizer.report(query).to_tagged_fields());
        return Ok(context.respond(&broker.metrics, &response));
    }
    let filter = acl_messages::from_describe_request(request).map_err(invalid)?;
    let image = broker.image.load();
    let encoded = describe_acls(&context.header, image.acls().matching(&filter));
    Ok(context.respond_encoded(&broker.metrics, Ok(encoded)))
}

pub(crate) fn create(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: CreateAclsRequest = request::decode(context.version(), body)?;
    context.check_items(request.creations.len())?;
    let acls = request.creations.iter().map(acl_messages::from_creation).collect();
    Ok(alter(broker, context, acls, ControllerHandle::create_acls, |results| {
        let results = results.into_iter().map(|result| match result {
            Ok(()) => AclCreationResult::default().with_error_message(None),
            Err((code, text)) => AclCreationResult::default()
                .with_error_code(code.code())
                .with_error_message(Some(message(text))),
        });
        CreateAclsResponse::default().with_results(results.collect())
    }))
}

pub(crate) fn delete(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteAclsRequest = request::decode(context.version(), body)?;
    context.check_items(request.filters.len())?;
    let filters = request.filters.iter().map(acl_messages::from_delete_filter).collect();
    Ok(alter(broker, context, filters, ControllerHandle::delete_acls, |results| {
        let results = results.into_iter().map(|result| match result {
            Ok(acls) => DeleteAclsFilterResult::default()
                .with_error_message(None)
                .with_matching_acls(acls.iter().map(acl_messages::to_matching_acl).collect()),
            Err((code, text)) => DeleteAclsFilterResult::default()
                .with_error_code(code.code())
                .with_error_message(Some(message(text))),
        });
        DeleteAclsResponse::default().with_filter_results(results.collect())
    }))
}

/// Sends a request's valid items to the controller, and responds with a result for every item.
fn alter<Item, T: Send + 'static, R: Encodable + 'static>(
    broker: &Arc<Broker>,
    context: RequestContext,
    items: Vec<Result<Item, InvalidAclField>>,
    send: fn(&ControllerHandle, Vec<Item>) -> ResponseReceiver<AclResults<T>>,
    to_response: fn(Vec<Result<T, AclError>>) -> R,
) -> Handled {
    let respond = move |broker: &Broker, context: &RequestContext, results: Vec<_>| {
        for (code, _) in results.iter().filter_map(|it: &Result<T, AclError>| it.as_ref().err()) {
            context.error(&broker.metrics, *code);
        }
        to_response(results)
    };
    if !broker.has_authorizer() {
        let results = items.iter().map(|_| Err(security_disabled())).collect();
        return context.respond(&broker.metrics, &respond(broker, &context, results));
    }
    let problems: Vec<_> = items.iter().map(|item| item.as_ref().err().map(invalid)).collect();
    let receiver = send(&broker.controller_for(&context), items.into_iter().flatten().collect());
    let broker = Arc::clone(broker);
    park(receiver, Some(DEFAULT_TIMEOUT), move |planned| {
        let rejected = |error: ControllerError| (error.error_code(), error.to_string());
        let mut planned = match planned.into_result() {
            Ok(planned) => planned.map(Vec::into_iter).map_err(rejected),
            Err(code) => Err((code, code.text().to_owned())),
        };
        let results = problems.into_iter().map(|problem| match (problem, &mut planned) {
            (Some(problem), _) => Err(problem),
            (None, Ok(results)) => results
                .next()
                .expect("each ACL in the request must have a result")
                .map_err(rejected),
            (None, Err(error)) => Err(error.clone()),
        });
        context.encode(&broker.metrics, &respond(&broker, &context, results.collect()))
    })
}

/// Tools such as MirrorMaker 2 recognize this code and skip ACLs.
fn security_disabled() -> AclError {
    (ErrorCode::SecurityDisabled, "No Authorizer is configured.".to_owned())
}

fn invalid(error: impl ToString) -> AclError {
    (ErrorCode::InvalidRequest, error.to_string())
}
