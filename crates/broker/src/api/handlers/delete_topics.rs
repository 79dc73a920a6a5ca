//! Handles DeleteTopics, by name or, since version 6, also by topic id.

use std::{sync::Arc, time::Duration};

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
use tidelog_types::{
    ErrorCode, Uuid,
    acl::{AclOperation, Resource},
};

use crate::api::{
    access::access_checks::take_refused,
    broker::Broker,
    handlers::metadata::uuid,
    pending_reply::park,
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
    let (mut references, invalid) = references(&request, context.version());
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
    if !broker.is_granted(&context, AclOperation::Delete, Resource::CLUSTER) {
        let refused =
            take_refused(&mut references, Clone::clone, |it| authorize(broker, &context, it));
        responses.extend(refused.iter().map(|(it, code)| refusal(broker, &context, it, *code)));
    }
    let (broker, timeout) = (Arc::clone(broker), broker.controller_timeout(request.timeout_ms));
    let backups = broker.backups.clone();
    // The last restore point of a topic should have all its records.
    Ok(match backups.filter(|it| it.takes_points() && has_any(&broker, &references)) {
        None => delete(broker, context, references, responses, timeout),
        Some(backups) => Handled::Wait(Box::pin(async move {
            backups.await_point(timeout / 2).await;
            delete(broker, context, references, responses, timeout / 2)
        })),
    })
}

fn has_any(broker: &Broker, references: &[TopicReference]) -> bool {
    let image = broker.image.load();
    references.iter().any(|reference| match reference {
        TopicReference::Name(name) => image.topics().get(name).is_some(),
        TopicReference::Id(id) => image.topics().get_by_id(*id).is_some(),
    })
}

/// Has the controller delete the topics, and adds their results to `responses`.
fn delete(
    broker: Arc<Broker>,
    context: RequestContext,
    references: Vec<TopicReference>,
    mut responses: Vec<DeletableTopicResult>,
    timeout: Duration,
) -> Handled {
    let receiver = broker.controller_for(&context).delete_topics(references.clone());
    park(receiver, Some(timeout), move |deleted| {
        responses.extend(match deleted.into_result() {
            Ok(deleted) => {
                deleted.into_iter().map(|deleted| result(&broker, &context, deleted)).collect()
            }
            Err(code) => all_failed(&broker, &context, &references, code),
        });
        let response = DeleteTopicsResponse::default().with_responses(responses);
        context.encode(&broker.metrics, &response)
    })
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

/// Authorizes the deletion of one topic by a client without the right on the cluster.
fn authorize(
    broker: &Broker,
    context: &RequestContext,
    reference: &TopicReference,
) -> Result<(), ErrorCode> {
    let image = broker.image.load();
    match reference {
        // An unknown id must not reach the controller, which may already know its topic.
        TopicReference::Id(id) => {
            let topic = image.topics().get_by_id(*id).ok_or(ErrorCode::UnknownTopicId)?;
            broker.require(context, AclOperation::Delete, Resource::topic(topic.name()))
        }
        TopicReference::Name(name) => {
            let topic = Resource::topic(name);
            match broker.require(context, AclOperation::Delete, topic) {
                // The result shows whether the topic existed, and an ACL may deny just that.
                Ok(()) => broker.require(context, AclOperation::Describe, topic),
                Err(_) if broker.may_list(context, topic) && image.topics().get(name).is_none() => {
                    Err(ErrorCode::UnknownTopicOrPartition)
                }
                Err(code) => Err(code),
            }
        }
    }
}

/// Builds the result for a refused topic. An id gets its name if the client may describe the topic.
fn refusal(
    broker: &Broker,
    context: &RequestContext,
    reference: &TopicReference,
    code: ErrorCode,
) -> DeletableTopicResult {
    let mut result = failed(broker, context, reference, code, code.text().to_owned());
    if let TopicReference::Id(id) = reference
        && let Some(topic) = broker.image.load().topics().get_by_id(*id)
        && broker.may_list(context, Resource::topic(topic.name()))
    {
        result.name = Some(TopicName(StrBytes::from_string(topic.name().to_owned())));
    }
    result
}

fn reject_invalid(
    broker: &Broker,
    context: &RequestContext,
    invalid: Vec<DeleteTopicState>,
) -> Vec<DeletableTopicResult> {
    let text = StrBytes::from_static_str("specify either the topic name or the topic id");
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
