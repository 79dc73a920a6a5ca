//! Handles DescribeAcls, CreateAcls and DeleteAcls, which fail because there is no authorizer.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        CreateAclsRequest, CreateAclsResponse, DeleteAclsRequest, DeleteAclsResponse,
        DescribeAclsRequest, DescribeAclsResponse, create_acls_response::AclCreationResult,
        delete_acls_response::DeleteAclsFilterResult,
    },
    protocol::StrBytes,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{broker::Broker, request_context::RequestContext};

/// Returns `SECURITY_DISABLED`. Tools such as MirrorMaker 2 recognize that code and skip ACLs.
fn security_disabled(broker: &Broker, context: &RequestContext) -> (i16, Option<StrBytes>) {
    let code = context.error(&broker.metrics, ErrorCode::SecurityDisabled);
    (code, Some(StrBytes::from_static_str("No Authorizer is configured.")))
}

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let _: DescribeAclsRequest = request::decode(context.version(), body)?;
    let (code, text) = security_disabled(broker, &context);
    let response = DescribeAclsResponse::default().with_error_code(code).with_error_message(text);
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn create(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: CreateAclsRequest = request::decode(context.version(), body)?;
    context.check_items(request.creations.len())?;
    let results = request.creations.iter().map(|_| {
        let (code, text) = security_disabled(broker, &context);
        AclCreationResult::default().with_error_code(code).with_error_message(text)
    });
    let response = CreateAclsResponse::default().with_results(results.collect());
    Ok(context.respond(&broker.metrics, &response))
}

pub(crate) fn delete(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteAclsRequest = request::decode(context.version(), body)?;
    context.check_items(request.filters.len())?;
    let results = request.filters.iter().map(|_| {
        let (code, text) = security_disabled(broker, &context);
        DeleteAclsFilterResult::default().with_error_code(code).with_error_message(text)
    });
    let response = DeleteAclsResponse::default().with_filter_results(results.collect());
    Ok(context.respond(&broker.metrics, &response))
}
