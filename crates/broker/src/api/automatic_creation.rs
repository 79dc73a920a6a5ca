//! Creates the missing topics that a Metadata request names.
//!
//! As in Kafka, the broker that the client asked decides. Its own `num.partitions` and
//! `default.replication.factor` apply if they are set, and otherwise the controller's.

use std::{cell::LazyCell, collections::BTreeMap};

use bytes::{Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        CreateTopicsRequest, CreateTopicsResponse, RequestHeader, ResponseHeader, TopicName,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
    },
    protocol::{Decodable as _, Encodable as _, StrBytes},
};
use tidelog_metadata::{CreateTopic, CreateTopicResult, is_internal_topic};
use tidelog_protocol::ApiKey;
use tidelog_types::{ErrorCode, acl::Resource};

use super::{
    broker::Broker,
    handlers::metadata::is_valid_name,
    pending_reply::{DEFAULT_TIMEOUT, WaitOutcome},
    request_context::RequestContext,
    routing::forwarding::send_for_client,
};
use crate::{coordinator::internal_topics::admit_internal_topic, mirror};

/// The maximum number of topics that one request creates automatically. The rest are reported as
/// unknown, and are created when the client retries.
pub(super) const CREATED_MAX: usize = 100;
/// The first version of CreateTopics that a quota rejects (KIP-599).
pub(super) const CREATE_TOPICS_VERSION: i16 = 6;

/// The error code for each topic whose automatic creation failed.
pub(super) type CreateErrors = BTreeMap<String, ErrorCode>;

/// Returns the topics to create, and the errors of those that the client may describe but not
/// create.
pub(super) fn creatable<'a>(
    broker: &Broker,
    context: &RequestContext,
    names: impl Iterator<Item = &'a str>,
) -> (Vec<CreateTopic>, CreateErrors) {
    let image = broker.image.load();
    let allowed =
        LazyCell::new(|| broker.effective_settings(&image).broker.auto_create_topics_enable);
    let reserved = LazyCell::new(|| mirror::reserved_names(&image));
    let (mut creatable, mut refused) = (Vec::new(), CreateErrors::new());
    for name in names.filter(|name| image.topics().get(name).is_none() && *allowed) {
        if !broker.may_list(context, Resource::topic(name))
            || reserved.iter().any(|pattern| pattern.matches(name))
        {
            continue;
        }
        if let Err(code) = broker.require_create(context, name) {
            refused.insert(name.to_owned(), code);
        } else if is_internal_topic(name) {
            let topic =
                admit_internal_topic(CreateTopic::with_defaults(name), &broker.settings, &image);
            creatable.extend(topic.is_internal.then_some(topic));
        } else if is_valid_name(name) && creatable.len() < CREATED_MAX {
            creatable.push(with_own_defaults(broker, name));
        }
    }
    (creatable, refused)
}

fn with_own_defaults(broker: &Broker, name: &str) -> CreateTopic {
    let (settings, mut topic) = (&broker.settings, CreateTopic::with_defaults(name));
    if settings.is_explicit("num.partitions") {
        topic.num_partitions = settings.broker.num_partitions;
    }
    if settings.is_explicit("default.replication.factor") {
        topic.replication_factor = settings.broker.default_replication_factor as i16;
    }
    topic
}

/// Creates topics with a CreateTopics request to the active controller, in the client's name.
pub(super) async fn create_on_controller(
    broker: &Broker,
    context: &RequestContext,
    topics: Vec<CreateTopic>,
) -> CreateErrors {
    // Without a response, the topics are reported as unknown, so the client retries.
    let response = send_for_client(broker, context, encode_request(context, topics)).await;
    let results = response.ok().and_then(decode_response).into_iter().flat_map(|it| it.topics);
    let errors = results.filter_map(|topic| {
        let reason = topic.error_message.unwrap_or_default();
        create_error(broker, &topic.name, ErrorCode::from_wire(topic.error_code)?, &reason)
    });
    errors.collect()
}

/// Encodes a CreateTopics request with the client's id.
pub(super) fn encode_request(context: &RequestContext, topics: Vec<CreateTopic>) -> Bytes {
    let topics = topics.into_iter().map(|topic| {
        let configs = topic.configs.into_iter().map(|(key, value)| {
            CreatableTopicConfig::default().with_name(key.into()).with_value(value.map(Into::into))
        });
        CreatableTopic::default()
            .with_name(TopicName(StrBytes::from_string(topic.name)))
            .with_num_partitions(topic.num_partitions)
            .with_replication_factor(topic.replication_factor)
            .with_configs(configs.collect())
    });
    let request = CreateTopicsRequest::default()
        .with_topics(topics.collect())
        .with_timeout_ms(DEFAULT_TIMEOUT.as_millis() as i32);
    let header = RequestHeader::default()
        .with_request_api_key(ApiKey::CreateTopics.code())
        .with_request_api_version(CREATE_TOPICS_VERSION)
        .with_client_id(context.header.client_id.as_deref().map(|id| id.to_owned().into()));
    let mut frame = BytesMut::new();
    let encoded =
        header.encode(&mut frame, 2).and(request.encode(&mut frame, CREATE_TOPICS_VERSION));
    encoded.expect("valid topic names and a decoded client id must be encodable");
    frame.freeze()
}

/// Decodes the response to [`encode_request`], from its header on.
pub(super) fn decode_response(mut frame: Bytes) -> Option<CreateTopicsResponse> {
    ResponseHeader::decode(&mut frame, 1).ok()?;
    CreateTopicsResponse::decode(&mut frame, CREATE_TOPICS_VERSION).ok()
}

/// Returns the errors of a creation on this node. Kafka responds first and creates topics in the
/// background, so clients must retry. Responding after the creation works for every client and
/// saves that retry.
pub(super) fn create_errors(
    broker: &Broker,
    created: WaitOutcome<Result<Vec<CreateTopicResult>, ErrorCode>>,
) -> CreateErrors {
    let results = created.into_result().unwrap_or_default().into_iter();
    let errors = results.filter_map(|CreateTopicResult { name, result }| {
        let error = result.err()?;
        create_error(broker, &name, error.error_code(), &error.to_string())
    });
    errors.collect()
}

/// Returns the error to report for a topic, or `None` if the client should just retry.
fn create_error(
    broker: &Broker,
    name: &str,
    code: ErrorCode,
    reason: &str,
) -> Option<(String, ErrorCode)> {
    if code == ErrorCode::PolicyViolation {
        broker.unsupported.on_refused_topic(name, reason);
    }
    match code {
        ErrorCode::None
        | ErrorCode::TopicAlreadyExists
        | ErrorCode::NotController
        | ErrorCode::RequestTimedOut
        | ErrorCode::ThrottlingQuotaExceeded => None,
        code => Some((name.to_owned(), code)),
    }
}
