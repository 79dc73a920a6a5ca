//! Handles CreatePartitions. The controller commits the change, and the response waits until the
//! new partitions are served.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        CreatePartitionsRequest, CreatePartitionsResponse, TopicName,
        create_partitions_request::CreatePartitionsTopic,
        create_partitions_response::CreatePartitionsTopicResult,
    },
    protocol::StrBytes,
};
use tidelog_metadata::{CreatePartitions, CreatePartitionsResult};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    BrokerId, ErrorCode,
    acl::{AclOperation, Resource},
};

use crate::api::{
    access::access_checks::take_refused,
    broker::Broker,
    pending_reply::park,
    request_context::{RequestContext, message},
};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let mut request: CreatePartitionsRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.len())?;
    let refused = take_refused(
        &mut request.topics,
        |topic| topic.name.to_string(),
        |topic| broker.require(&context, AclOperation::Alter, Resource::topic(&topic.name)),
    );
    let names: Vec<String> = request.topics.iter().map(|topic| topic.name.to_string()).collect();
    let topics = request.topics.into_iter().map(create_partitions).collect();
    let receiver = broker.controller_for(&context).create_partitions(topics, request.validate_only);
    let (wait, broker) = (broker.controller_timeout(request.timeout_ms), Arc::clone(broker));
    Ok(park(receiver, Some(wait), move |created| {
        let mut results: Vec<_> = match created.into_result() {
            Ok(created) => created.into_iter().map(|c| result(&broker, &context, c)).collect(),
            Err(code) => {
                let text = || Some(code.text().to_owned());
                names
                    .into_iter()
                    .map(|n| topic_result(&broker, &context, n, code, text()))
                    .collect()
            }
        };
        for (name, code) in refused {
            results.push(topic_result(&broker, &context, name, code, Some(code.text().to_owned())));
        }
        let response = CreatePartitionsResponse::default().with_results(results);
        context.encode(&broker.metrics, &response)
    }))
}

fn create_partitions(topic: CreatePartitionsTopic) -> CreatePartitions {
    let assignments = topic.assignments.map(|assignments| {
        let ids = assignments.into_iter().map(|assigned| assigned.broker_ids);
        ids.map(|ids| ids.iter().map(|id| BrokerId(id.0)).collect()).collect()
    });
    CreatePartitions { name: topic.name.to_string(), count: topic.count, assignments }
}

fn result(
    broker: &Broker,
    context: &RequestContext,
    created: CreatePartitionsResult,
) -> CreatePartitionsTopicResult {
    let CreatePartitionsResult { name, result } = created;
    match result {
        Ok(()) => topic_result(broker, context, name, ErrorCode::None, None),
        Err(error) => {
            topic_result(broker, context, name, error.error_code(), Some(error.to_string()))
        }
    }
}

fn topic_result(
    broker: &Broker,
    context: &RequestContext,
    name: String,
    code: ErrorCode,
    text: Option<String>,
) -> CreatePartitionsTopicResult {
    CreatePartitionsTopicResult::default()
        .with_name(TopicName(StrBytes::from_string(name)))
        .with_error_code(context.error(&broker.metrics, code))
        .with_error_message(text.map(message))
}
