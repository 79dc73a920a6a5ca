//! Handles TxnOffsetCommit. The response waits until the pending offsets are synced.

use std::sync::Arc;

use bytes::Bytes;
use kafka_protocol::messages::{
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
    txn_offset_commit_request::TxnOffsetCommitRequestPartition,
    txn_offset_commit_response::{TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic},
};
use tidelog_base::lock;
use tidelog_coordinator::request::{CommitOffsets, OffsetToCommit};
use tidelog_metadata::MetadataImage;
use tidelog_net::request_handler_trait::{CloseReason, Handled, Reply};
use tidelog_protocol::{
    RequestError,
    newest_requests::{TXN_TOPIC_IDS_FROM, TxnOffsetCommitWithIds},
    newest_responses,
};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, ProducerEpoch, ProducerId,
    acl::{AclOperation, Resource},
    transaction_messages::{ProducerIdAndEpoch, TransactionVersion},
};
use tokio::time::timeout;

use crate::{
    api::{
        broker::Broker,
        handlers::group_api_helpers::{optional, string, topic_id},
        request_context::RequestContext,
        routing::{
            group_shard_routing::COMMIT_TIMEOUT, transaction_shard_routing::connection_number,
        },
    },
    mirror::Mirrors,
    transactions::{TxnOffsetCommit, client_error},
};

/// The first version whose clients all retry `COORDINATOR_LOAD_IN_PROGRESS` (KAFKA-7296).
const LOAD_IN_PROGRESS_FROM: i16 = 2;
/// The first version whose clients know `TRANSACTION_ABORTABLE`.
const ABORTABLE_FROM: i16 = 4;
/// The first version that adds the group's partition to the transaction (KIP-890).
const ADDS_PARTITION_FROM: i16 = 5;
/// The first version whose clients know `GROUP_ID_NOT_FOUND` and `STALE_MEMBER_EPOCH` (KIP-1319).
const GROUP_ERRORS_FROM: i16 = TXN_TOPIC_IDS_FROM;
/// How often in a row a connection gets `UNKNOWN_TOPIC_ID`: for 2 s at Java's default backoff.
const UNKNOWN_TOPIC_COMMITS_MAX: u32 = 20;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let decoded = TxnOffsetCommitWithIds::decode(context.version(), body)?;
    let request = &decoded.request;
    context.check_items(request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum())?;
    let (mut errors, offsets) = check(broker, &context, &decoded);
    if is_futile_retry(&context, &errors) {
        errors.fill(Some(ErrorCode::IllegalGeneration));
        return Ok(match respond(broker, &context, decoded, errors, Vec::new()) {
            Handled::Reply(Reply::Ready(it)) => {
                Handled::ReplyAndClose(it, CloseReason::ProduceFailed)
            }
            closed => closed,
        });
    }
    if offsets.is_empty() {
        return Ok(respond(broker, &context, decoded, errors, Vec::new()));
    }
    let (broker, count) = (Arc::clone(broker), offsets.len());
    let mut commit = commit(context.version(), request, offsets);
    if !broker.transactions.commit_connections.admit(&commit, connection_number(&context)) {
        // A client that still uses this connection retries on a new one.
        return Ok(Handled::Close(CloseReason::Superseded));
    }
    // The connection waits, so that a later commit can't overtake this one's verification.
    Ok(Handled::Wait(Box::pin(async move {
        let codes = async {
            let offsets = &mut commit.commit.offsets;
            if broker.mirrors.must_check_commits(offsets)
                && !Box::pin(broker.mirrors.lower_commits(offsets)).await.is_empty()
            {
                return vec![Mirrors::UNCHECKED_COMMIT; count];
            }
            broker.transactions.commit_offsets(context.user(), commit).await
        };
        let codes = timeout(COMMIT_TIMEOUT, codes).await;
        let codes = codes.unwrap_or_else(|_| vec![ErrorCode::CoordinatorNotAvailable; count]);
        let committed = codes.iter().filter(|code| **code == ErrorCode::None).count();
        broker.metrics.coordinator.offset_commits.inc_by(committed as u64);
        if let Some(confirmed) = broker.replicas.rewinds.wait_for(&decoded.request.group_id) {
            confirmed.await;
        }
        respond(&broker, &context, decoded, errors, codes)
    })))
}

/// Authorizes and validates a commit. Returns each partition's error, if any, in request order, and
/// the valid offsets.
fn check(
    broker: &Broker,
    context: &RequestContext,
    TxnOffsetCommitWithIds { request, topic_ids }: &TxnOffsetCommitWithIds,
) -> (Vec<Option<ErrorCode>>, Vec<OffsetToCommit>) {
    let image = broker.image.load();
    let may_read = |resource| broker.require(context, AclOperation::Read, resource);
    let allowed = broker
        .require(
            context,
            AclOperation::Write,
            Resource::transactional_id(&request.transactional_id),
        )
        .and_then(|()| may_read(Resource::group(&request.group_id)));
    let (mut errors, mut offsets) = (Vec::new(), Vec::new());
    for (index, topic) in request.topics.iter().enumerate() {
        let name = match topic_ids.get(index) {
            Some(id) => image.topics().get_by_id(topic_id(*id)).map(|topic| topic.name()),
            None => Some(topic.name.as_str()),
        };
        let name = allowed.and(name.ok_or(ErrorCode::UnknownTopicId));
        let name = name.and_then(|name| may_read(Resource::topic(name)).map(|()| name));
        for partition in &topic.partitions {
            let checked = name.and_then(|name| offset(&image, name, partition));
            errors.push(checked.as_ref().err().copied());
            offsets.extend(checked);
        }
    }
    (errors, offsets)
}

fn offset(
    image: &MetadataImage,
    topic: &str,
    partition: &TxnOffsetCommitRequestPartition,
) -> Result<OffsetToCommit, ErrorCode> {
    let topic = image.topics().get(topic);
    let topic = topic.filter(|it| (0..it.partition_count()).contains(&partition.partition_index));
    let topic = topic.ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok(OffsetToCommit {
        topic: topic.name().into(),
        topic_id: topic.topic_id(),
        partition: partition.partition_index,
        offset: Offset(partition.committed_offset),
        leader_epoch: LeaderEpoch(partition.committed_leader_epoch),
        metadata: optional(partition.committed_metadata.as_ref()).unwrap_or_default(),
    })
}

fn commit(
    version: i16,
    request: &TxnOffsetCommitRequest,
    offsets: Vec<OffsetToCommit>,
) -> TxnOffsetCommit {
    TxnOffsetCommit {
        transactional_id: string(&request.transactional_id),
        producer: ProducerIdAndEpoch {
            id: ProducerId(request.producer_id.0),
            epoch: ProducerEpoch(request.producer_epoch),
        },
        version: match version {
            ADDS_PARTITION_FROM.. => TransactionVersion::V2,
            _ => TransactionVersion::V1,
        },
        commit: CommitOffsets {
            group_id: string(&request.group_id),
            generation_id: request.generation_id,
            member_id: string(&request.member_id),
            group_instance_id: optional(request.group_instance_id.as_ref()),
            retention: None,
            unknown_group: match version {
                GROUP_ERRORS_FROM.. => ErrorCode::GroupIdNotFound,
                _ => ErrorCode::IllegalGeneration,
            },
            allows_member_epoch: true,
            offsets,
        },
    }
}

/// Responds with each partition's validation error, or else the coordinator's next code.
fn respond(
    broker: &Broker,
    context: &RequestContext,
    TxnOffsetCommitWithIds { request, topic_ids }: TxnOffsetCommitWithIds,
    errors: Vec<Option<ErrorCode>>,
    codes: Vec<ErrorCode>,
) -> Handled {
    let mut codes = codes.into_iter();
    let mut codes = errors.into_iter().map(|error| error.or_else(|| codes.next()));
    let topics = request.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.iter().map(|partition| {
            let code = codes.next().flatten().expect("each partition must have a result");
            let code = for_version(code, context.version());
            TxnOffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(context.error(&broker.metrics, code))
        });
        let partitions = partitions.collect();
        TxnOffsetCommitResponseTopic::default().with_name(topic.name).with_partitions(partitions)
    });
    let response = TxnOffsetCommitResponse::default().with_topics(topics.collect());
    let encoded = newest_responses::txn_offset_commit(&context.header, &response, &topic_ids);
    context.respond_encoded(&broker.metrics, encoded)
}

/// Java's producer repeats a commit with a deleted topic's id forever. After `ILLEGAL_GENERATION`
/// the application aborts, and after a closed connection the producer refreshes its topic ids.
fn is_futile_retry(context: &RequestContext, errors: &[Option<ErrorCode>]) -> bool {
    let mut count = lock(&context.connection().state.unknown_topic_commits);
    *count = if errors.contains(&Some(ErrorCode::UnknownTopicId)) { *count + 1 } else { 0 };
    *count > UNKNOWN_TOPIC_COMMITS_MAX
}

/// Replaces an error code that the clients of this version don't expect.
fn for_version(code: ErrorCode, version: i16) -> ErrorCode {
    match code {
        ErrorCode::CoordinatorLoadInProgress if version < LOAD_IN_PROGRESS_FROM => {
            ErrorCode::CoordinatorNotAvailable
        }
        ErrorCode::StaleMemberEpoch if version < GROUP_ERRORS_FROM => ErrorCode::IllegalGeneration,
        code => client_error(code, version >= ABORTABLE_FROM),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_clients_get_another_retriable_code_while_a_coordinator_loads() {
        let codes =
            [1, 2].map(|version| for_version(ErrorCode::CoordinatorLoadInProgress, version));
        assert_eq!(
            codes,
            [ErrorCode::CoordinatorNotAvailable, ErrorCode::CoordinatorLoadInProgress]
        );
    }
}
