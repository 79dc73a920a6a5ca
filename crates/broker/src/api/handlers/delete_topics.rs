//! Handles DeleteTopics, by name or, since version 6, also by topic id.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        DeleteTopicsRequest, DeleteTopicsResponse, TopicName,
        delete_topics_request::DeleteTopicState, delete_topics_response::DeletableTopicResult,
    },
    protocol::StrBytes,
};
use tidelog_metadata::{DeleteTopicResult, DeletedTopic, TopicReference};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{ErrorCode, Uuid};

use crate::api::{
    broker::Broker,
    handlers::metadata::uuid,
    pending_reply::{park, timeout},
    request_context::{RequestContext, message},
};

/// The first version that may identify topics by id, and whose response has both name and id.
const TOPIC_ID_FROM: i16 = 6;
/// The first version with a dedicated error code for disabled topic deletion (KIP-322).
const DISABLED_CODE_FROM: i16 = 3;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteTopicsRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.len().max(request.topic_names.len()))?;
    let (references, invalid) = references(&request, context.version());
    let mut responses = reject_invalid(broker, &context, invalid);
    if !broker.settings.broker.delete_topic_enable {
        let code = match context.version() {
            DISABLED_CODE_FROM.. => ErrorCode::TopicDeletionDisabled,
            _ => ErrorCode::InvalidRequest,
        };
        responses.extend(all_failed(broker, &context, &references, code));
        let response = DeleteTopicsResponse::default().with_responses(responses);
        return Ok(context.respond(&broker.metrics, &response));
    }
    let receiver = broker.controller_for(&context).delete_topics(references.clone());
    let broker = Arc::clone(broker);
    Ok(park(receiver, Some(timeout(request.timeout_ms)), move |deleted| {
        responses.extend(match deleted.into_result() {
            Ok(deleted) => {
                deleted.into_iter().map(|deleted| result(&broker, &context, deleted)).collect()
            }
            Err(code) => all_failed(&broker, &context, &references, code),
        });
        let response = DeleteTopicsResponse::default().with_responses(responses);
        context.encode(&broker.metrics, &response)
    }))
}

/// Splits a request's topics into valid references and invalid entries, which have both a name and
/// an id or neither.
fn references(
    request: &DeleteTopicsRequest,
    version: i16,
) -> (Vec<TopicReference>, Vec<DeleteTopicState>) {
    if version < TOPIC_ID_FROM {
        let name = |name: &TopicName| TopicReference::Name(name.to_string());
        return (request.topic_names.iter().map(name).collect(), Vec::new());
    }
    let (mut references, mut invalid) = (Vec::new(), Vec::new());
    for topic in &request.topics {
        match (&topic.name, topic.topic_id.is_nil()) {
            (Some(name), true) => references.push(TopicReference::Name(name.to_string())),
            (None, false) => {
                references.push(TopicReference::Id(Uuid(topic.topic_id.into_bytes())));
            }
            (Some(_), false) | (None, true) => invalid.push(topic.clone()),
        }
    }
    (references, invalid)
}

fn reject_invalid(
    broker: &Broker,
    context: &RequestContext,
    invalid: Vec<DeleteTopicState>,
) -> Vec<DeletableTopicResult> {
    let text = StrBytes::from_static_str("a topic is named either by its name or by its id");
    let results = invalid.into_iter().map(|topic| {
        DeletableTopicResult::default()
            .with_name(topic.name)
            .with_topic_id(topic.topic_id)
            .with_error_code(context.error(&broker.metrics, ErrorCode::InvalidRequest))
            .with_error_message(Some(text.clone()))
    });
    results.collect()
}

fn result(
    broker: &Broker,
    context: &RequestContext,
    deleted: DeleteTopicResult,
) -> DeletableTopicResult {
    let DeleteTopicResult { reference, result } = deleted;
    match result {
        Ok(DeletedTopic { name, topic_id }) => {
            let mut result = DeletableTopicResult::default()
                .with_name(Some(TopicName(StrBytes::from_string(name))))
                .with_error_message(None);
            if context.version() >= TOPIC_ID_FROM {
                result.topic_id = uuid(topic_id);
            }
            result
        }
        Err(error) => failed(broker, context, &reference, error.error_code(), error.to_string()),
    }
}

fn all_failed(
    broker: &Broker,
    context: &RequestContext,
    references: &[TopicReference],
    code: ErrorCode,
) -> Vec<DeletableTopicResult> {
    let failed = |reference| failed(broker, context, reference, code, code.text().to_owned());
    references.iter().map(failed).collect()
}

fn failed(
    broker: &Broker,
    context: &RequestContext,
    reference: &TopicReference,
    code: ErrorCode,
    text: String,
) -> DeletableTopicResult {
    let result = DeletableTopicResult::default()
        .with_error_code(context.error(&broker.metrics, code))
        .with_error_message(Some(message(text)));
    match reference {
        TopicReference::Name(name) => {
            result.with_name(Some(TopicName(StrBytes::from_string(name.clone()))))
        }
        TopicReference::Id(id) => result.with_name(None).with_topic_id(uuid(*id)),
    }
}
