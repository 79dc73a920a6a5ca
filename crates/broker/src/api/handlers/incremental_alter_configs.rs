//! Handles IncrementalAlterConfigs, which changes individual settings (KIP-339).

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
    incremental_alter_configs_response::AlterConfigsResourceResponse,
};
use tidelog_metadata::{Alteration, ConfigOperation};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    config_resource::{self, AlterOutcome, NamedResource, ResourceError},
    request_context::RequestContext,
};

/// The wire values of the config operations.
const SET: i8 = 0;
const DELETE: i8 = 1;
const APPEND: i8 = 2;
const SUBTRACT: i8 = 3;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: IncrementalAlterConfigsRequest = request::decode(context.version(), body)?;
    context
        .check_items(request.resources.iter().map(|resource| 1 + resource.configs.len()).sum())?;
    let resources = request.resources.into_iter().map(named).collect();
    Ok(config_resource::alter(broker, context, resources, request.validate_only, respond))
}

fn named(resource: AlterConfigsResource) -> NamedResource<Alteration> {
    let changes = resource.configs.iter().map(|config| {
        let operation = operation(config)?;
        Ok((config.name.to_string(), operation))
    });
    let change = changes.collect::<Result<Vec<_>, ResourceError>>().map(Alteration::Incremental);
    NamedResource { kind: resource.resource_type, name: resource.resource_name, change }
}

fn operation(config: &AlterableConfig) -> Result<ConfigOperation, ResourceError> {
    let reject = |text: String| Err((ErrorCode::InvalidRequest, text));
    let value = config.value.as_ref().map(ToString::to_string);
    match (config.config_operation, value) {
        (DELETE, _) => Ok(ConfigOperation::Delete),
        (SET, Some(value)) => Ok(ConfigOperation::Set(value)),
        (APPEND, Some(words)) => Ok(ConfigOperation::Append(words)),
        (SUBTRACT, Some(words)) => Ok(ConfigOperation::Subtract(words)),
        (SET | APPEND | SUBTRACT, None) => {
            reject(format!("Null value not supported for : {}", config.name))
        }
        (other, _) => reject(format!("Unknown operation type {other} for {}", config.name)),
    }
}

fn respond(outcome: Vec<AlterOutcome>) -> IncrementalAlterConfigsResponse {
    let response = |outcome: AlterOutcome| {
        AlterConfigsResourceResponse::default()
            .with_error_code(outcome.error_code)
            .with_error_message(outcome.error_message)
            .with_resource_type(outcome.kind)
            .with_resource_name(outcome.name)
    };
    let responses = outcome.into_iter().map(response).collect();
    IncrementalAlterConfigsResponse::default().with_responses(responses)
}
