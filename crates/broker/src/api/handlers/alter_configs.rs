//! Handles AlterConfigs, which replaces all settings of a resource. Clients since Kafka 2.3 send
//! IncrementalAlterConfigs instead.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    AlterConfigsRequest, AlterConfigsResponse, alter_configs_request::AlterConfigsResource,
    alter_configs_response::AlterConfigsResourceResponse,
};
use tidelog_metadata::Alteration;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    config_resource::{self, AlterOutcome, NamedResource, ResourceError},
    request_context::RequestContext,
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterConfigsRequest = request::decode(context.version(), body)?;
    context
        .check_items(request.resources.iter().map(|resource| 1 + resource.configs.len()).sum())?;
    let resources = request.resources.into_iter().map(named).collect();
    Ok(config_resource::alter(broker, context, resources, request.validate_only, respond))
}

fn named(resource: AlterConfigsResource) -> NamedResource<Alteration> {
    let change = alteration(&resource);
    NamedResource { kind: resource.resource_type, name: resource.resource_name, change }
}

fn alteration(resource: &AlterConfigsResource) -> Result<Alteration, ResourceError> {
    let mut values = Vec::with_capacity(resource.configs.len());
    for config in &resource.configs {
        let Some(value) = &config.value else {
            let text = format!("Null value not supported for : {}", config.name);
            return Err((ErrorCode::InvalidRequest, text));
        };
        values.push((config.name.to_string(), value.to_string()));
    }
    Ok(Alteration::ReplaceAll(values))
}

fn respond(outcome: Vec<AlterOutcome>) -> AlterConfigsResponse {
    let response = |outcome: AlterOutcome| {
        AlterConfigsResourceResponse::default()
            .with_error_code(outcome.error_code)
            .with_error_message(outcome.error_message)
            .with_resource_type(outcome.kind)
            .with_resource_name(outcome.name)
    };
    AlterConfigsResponse::default().with_responses(outcome.into_iter().map(response).collect())
}
