//! Handles AlterReplicaLogDirs (KIP-113). A broker has only one log directory, so nothing moves.

use std::{path::Path, sync::Arc};

use bytes::Bytes;
use kafka_protocol::messages::{
    AlterReplicaLogDirsRequest, AlterReplicaLogDirsResponse,
    alter_replica_log_dirs_response::{
        AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult,
    },
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::ErrorCode;

use crate::api::{
    broker::Broker, handlers::describe_log_dirs::log_dir, request_context::RequestContext,
};
use crate::partition::replica_manager::{LookupError, Topic};

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterReplicaLogDirsRequest = request::decode(context.version(), body)?;
    let wanted = request.dirs.iter().flat_map(|dir| &dir.topics);
    context.check_items(wanted.map(|topic| 1 + topic.partitions.len()).sum())?;
    let topics = broker.replicas.topics();
    let here = log_dir(broker);
    let outcome = |path: &str, topic: &str, index| match Path::new(path) == Path::new(&here) {
        true => topics.named(topic).map_or_else(|error| error.error_code(), |it| keep(it, index)),
        false => ErrorCode::LogDirNotFound,
    };
    let mut results = Vec::new();
    for dir in request.dirs {
        results.extend(dir.topics.into_iter().map(|topic| {
            let partitions = topic.partitions.iter().map(|index| {
                let code = outcome(&dir.path, &topic.name, *index);
                AlterReplicaLogDirPartitionResult::default()
                    .with_partition_index(*index)
                    .with_error_code(context.error(&broker.metrics, code))
            });
            let partitions = partitions.collect();
            AlterReplicaLogDirTopicResult::default()
                .with_topic_name(topic.name)
                .with_partitions(partitions)
        }));
    }
    let response = AlterReplicaLogDirsResponse::default().with_results(results);
    Ok(context.respond(&broker.metrics, &response))
}

/// Returns the result for a replica that is to be in the only directory. Kafka's reassignment tool
/// repeats its request after REPLICA_NOT_AVAILABLE, until the replica has arrived.
fn keep(topic: &Topic, index: i32) -> ErrorCode {
    match topic.partition(index) {
        Err(LookupError::NotLeader) if topic.log(index).is_none() => ErrorCode::ReplicaNotAvailable,
        Ok(_) | Err(LookupError::NotLeader) => ErrorCode::None,
        Err(error) => error.error_code(),
    }
}
