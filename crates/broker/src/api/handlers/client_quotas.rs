//! Handles DescribeClientQuotas and AlterClientQuotas (KIP-546).

use std::{collections::BTreeSet, sync::Arc};

use bytes::Bytes;
use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, alter_client_quotas_request as alter_request,
    alter_client_quotas_response as alter_response, describe_client_quotas_request::ComponentData,
};
use tidelog_metadata::AlterClientQuota;
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request, security_responses::describe_client_quotas};
use tidelog_types::{ErrorCode, client_quota::QuotaEntity};

use crate::api::{
    broker::Broker,
    config_resource::ResourceError,
    pending_reply::{DEFAULT_TIMEOUT, park},
    request_context::{RequestContext, message},
};

/// The entity types that a quota can apply to.
const ENTITY_TYPES: [&str; 3] = [QuotaEntity::USER, QuotaEntity::CLIENT_ID, QuotaEntity::IP];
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
    if let Err((code, text)) = check_filter(&request.components) {
        let response = DescribeClientQuotasResponse::default()
            .with_error_code(context.error(&broker.metrics, code))
            .with_error_message(Some(message(text)))
            .with_entries(None);
        return Ok(context.respond(&broker.metrics, &response));
    }
    let image = broker.image.load();
    let found = image.client_quotas().iter().filter(|(entity, _)| matches(&request, entity));
    let found = found.map(|(entity, quotas)| (entity, quotas.iter()));
    let encoded = describe_client_quotas(&context.header, found);
    Ok(context.respond_encoded(&broker.metrics, Ok(encoded)))
}

pub(crate) fn alter(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterClientQuotasRequest = request::decode(context.version(), body)?;
    let items = request.entries.iter().map(|entry| 1 + entry.entity.len() + entry.ops.len());
    context.check_items(items.sum())?;
    let entries = request.entries.iter().map(alteration).collect();
    let controller = broker.controller_for(&context);
    let receiver = controller.alter_client_quotas(entries, request.validate_only);
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(DEFAULT_TIMEOUT), move |outcome| {
        let results = outcome.into_result();
        let entries = request.entries.into_iter().enumerate().map(|(index, entry)| {
            let (code, text) = match results.as_ref().map(|results| &results[index]) {
                Ok(Ok(())) => (ErrorCode::None, None),
                Ok(Err(error)) => (error.error_code(), Some(error.to_string())),
                Err(code) => (*code, Some(code.text().to_owned())),
            };
            let entity = entry.entity.into_iter().map(|entity| {
                alter_response::EntityData::default()
                    .with_entity_type(entity.entity_type)
                    .with_entity_name(entity.entity_name)
            });
            alter_response::EntryData::default()
                .with_error_code(context.error(&broker.metrics, code))
                .with_error_message(text.map(message))
                .with_entity(entity.collect())
        });
        let response = AlterClientQuotasResponse::default().with_entries(entries.collect());
        context.encode(&broker.metrics, &response)
    }))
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
                return invalid(format!("An exact-match filter for {entity_type} needs a name."));
            }
            (MATCH_DEFAULT | MATCH_SPECIFIED, Some(_)) => {
                return invalid(format!(
                    "Only an exact-match filter for {entity_type} may have a name."
                ));
            }
            (other, _) => return invalid(format!("Unknown match type {other}")),
        }
    }
    match seen.contains(QuotaEntity::IP) && seen.len() > 1 {
        true => invalid("An ip filter can't be combined with user or client-id.".to_owned()),
        false => Ok(()),
    }
}

/// Returns whether the entity has every component of the filter, and no other if it is strict.
fn matches(filter: &DescribeClientQuotasRequest, entity: &QuotaEntity) -> bool {
    let has = |wanted: &ComponentData| {
        entity.borrowed_components().any(|(entity_type, name)| {
            entity_type == wanted.entity_type.as_str()
                && (wanted.match_type == MATCH_SPECIFIED
                    || name.as_deref() == wanted._match.as_deref())
        })
    };
    filter.components.iter().all(has)
        && (!filter.strict || entity.borrowed_components().count() == filter.components.len())
}

fn alteration(entry: &alter_request::EntryData) -> AlterClientQuota {
    let entity = entry.entity.iter().map(|component| {
        (component.entity_type.to_string(), component.entity_name.as_deref().map(str::to_owned))
    });
    let changes = entry.ops.iter().map(|op| (op.key.to_string(), (!op.remove).then_some(op.value)));
    AlterClientQuota { entity: entity.collect(), changes: changes.collect() }
}
