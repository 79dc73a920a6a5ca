//! Handles DescribeClientQuotas and AlterClientQuotas (KIP-546). Clients are never throttled, so no
//! quota can be set.

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
        DescribeClientQuotasResponse,
        alter_client_quotas_request::EntryData as Wanted,
        alter_client_quotas_response::{EntityData, EntryData},
        describe_client_quotas_request::ComponentData,
    },
    protocol::StrBytes,
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker,
    config_resource::ResourceError,
    request_context::{RequestContext, message},
};

/// The entity types that a quota can apply to.
const ENTITY_TYPES: [&str; 3] = ["user", "client-id", "ip"];
/// The wire values of a quota filter's match type.
const MATCH_EXACT: i8 = 0;
const MATCH_DEFAULT: i8 = 1;
const MATCH_SPECIFIED: i8 = 2;

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeClientQuotasRequest = request::decode(context.version(), body)?;
    let response = DescribeClientQuotasResponse::default();
    let response = match check_filter(&request.components) {
        Ok(()) => response.with_error_message(None).with_entries(Some(Vec::new())),
        Err((code, text)) => response
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(message(text)))
            .with_entries(None),
    };
    Ok(context.respond(&broker.metrics, &response))
}

fn check_filter(components: &[ComponentData]) -> Result<(), ResourceError> {
    let invalid = |text: String| Err((ErrorCode::InvalidRequest, text));
    let mut seen = BTreeSet::new();
    for component in components {
        let entity_type = component.entity_type.as_str();
        if !ENTITY_TYPES.contains(&entity_type) {
            let text = format!("Unsupported entity type {entity_type:?}");
            return Err((ErrorCode::UnsupportedVersion, text));
        }
        if !seen.insert(entity_type) {
            return invalid(format!("The filter names {entity_type} twice."));
        }
        match (component.match_type, &component._match) {
            (MATCH_EXACT, Some(_)) | (MATCH_DEFAULT | MATCH_SPECIFIED, None) => {}
            (MATCH_EXACT, None) => {
                return invalid(format!("The filter for one {entity_type} does not name it."));
            }
            (MATCH_DEFAULT | MATCH_SPECIFIED, Some(_)) => {
                return invalid(format!("The filter for any {entity_type} names one."));
            }
            (other, _) => return invalid(format!("Unknown match type {other}")),
        }
    }
    match seen.contains("ip") && seen.len() > 1 {
        true => invalid("A quota for an ip has no user or client-id.".to_owned()),
        false => Ok(()),
    }
}

pub(crate) fn alter(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterClientQuotasRequest = request::decode(context.version(), body)?;
    context.check_items(request.entries.iter().map(|entry| 1 + entry.entity.len()).sum())?;
    let entries = request.entries.into_iter().map(|entry| {
        let (code, text) = match check_alteration(&entry) {
            Ok(()) => (ErrorCode::None, None),
            Err((code, text)) => (code, Some(message(text))),
        };
        let entity = entry.entity.into_iter().map(|entity| {
            EntityData::default()
                .with_entity_type(entity.entity_type)
                .with_entity_name(entity.entity_name)
        });
        EntryData::default()
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(text)
            .with_entity(entity.collect())
    });
    let response = AlterClientQuotasResponse::default().with_entries(entries.collect());
    Ok(context.respond(&broker.metrics, &response))
}

/// Validates a quota alteration. Removing a quota that doesn't exist succeeds, as in Kafka.
fn check_alteration(entry: &Wanted) -> Result<(), ResourceError> {
    let is_known = |name: &StrBytes| ENTITY_TYPES.contains(&name.as_str());
    if let Some(unknown) = entry.entity.iter().find(|entity| !is_known(&entity.entity_type)) {
        let text = format!("Unhandled client quota entity type: {}", unknown.entity_type.as_str());
        return Err((ErrorCode::InvalidRequest, text));
    }
    if entry.entity.is_empty() {
        return Err((ErrorCode::InvalidRequest, "The quota names nobody.".to_owned()));
    }
    match entry.ops.iter().find(|op| !op.remove) {
        None => Ok(()),
        Some(op) => {
            let text = format!("{} cannot be set: quotas are not served yet.", op.key.as_str());
            Err((ErrorCode::UnsupportedVersion, text))
        }
    }
}
