//! Handles OffsetCommit. The response waits until the offsets are synced.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, TopicName,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic},
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{CommitOffsets, OffsetToCommit},
};
use tidelog_metadata::{MetadataImage, image::TopicImage};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker,
        handlers::group_api_helpers::{optional, string, topic_id, unexpected},
        request_context::RequestContext,
        routing::{
            group_shard_routing::{COMMIT_TIMEOUT, GroupCall, ShardResult, call_shards},
            shard_routing::Finished,
        },
    },
    mirror::Mirrors,
};

/// First version whose clients understand member epochs and GROUP_ID_NOT_FOUND (KIP-848).
const MEMBER_EPOCHS_FROM: i16 = 9;
/// First version that names topics by id (KIP-848).
const TOPIC_IDS_FROM: i16 = 10;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: OffsetCommitRequest = request::decode(context.version(), body)?;
    broker.check_topic_items(
        &context,
        request.topics.iter().map(|topic| topic.partitions.len()).sum(),
    )?;
    let (mut errors, mut offsets) = check(broker, &context, &request);
    if !broker.mirrors.must_check_commits(&offsets) {
        return Ok(store(broker, context, request, (errors, offsets)));
    }
    let broker = Arc::clone(broker);
    // The connection waits, so that a later commit can't overtake this one.
    Ok(Handled::Wait(Box::pin(async move {
        let unchecked = broker.mirrors.lower_commits(&mut offsets).await;
        let valid = errors.iter_mut().filter(|error| error.is_none()).zip(offsets).enumerate();
        let checked = valid.filter_map(|(index, (error, offset))| {
            *error = unchecked.contains(&index).then_some(Mirrors::UNCHECKED_COMMIT);
            error.is_none().then_some(offset)
        });
        let offsets = checked.collect();
        store(&broker, context, request, (errors, offsets))
    })))
}

/// Sends the valid offsets to the group's shard.
fn store(
    broker: &Arc<Broker>,
    context: RequestContext,
    request: OffsetCommitRequest,
    (errors, offsets): (Vec<Option<ErrorCode>>, Vec<OffsetToCommit>),
) -> Handled {
    if offsets.is_empty() {
        let response = respond(broker, &context, &request, errors, &[]);
        return context.respond(&broker.metrics, &response);
    }
    let count = offsets.len();
    let commit = commit(&context, &request, offsets);
    let call = GroupCall::ForGroup(commit.group_id.clone(), GroupRequest::CommitOffsets(commit));
    let owner = Arc::clone(broker);
    call_shards(broker, context.user(), vec![call], Some(COMMIT_TIMEOUT), move |mut results| {
        let codes = codes(results.pop().expect("the coordinator must return a response"), count);
        let committed = codes.iter().filter(|code| **code == ErrorCode::None).count();
        owner.metrics.coordinator.offset_commits.inc_by(committed as u64);
        let response = respond(&owner, &context, &request, errors, &codes);
        let response = context.encode(&owner.metrics, &response);
        match owner.replicas.rewinds.wait_for(&request.group_id) {
            None => Finished::Now(response),
            Some(confirmed) => Finished::Later(Box::pin(async move {
                confirmed.await;
                response
            })),
        }
    })
}

/// Authorizes and validates a commit. Returns each partition's error, if any, in request order, and
/// the valid offsets.
fn check(
    broker: &Broker,
    context: &RequestContext,
    request: &OffsetCommitRequest,
) -> (Vec<Option<ErrorCode>>, Vec<OffsetToCommit>) {
    let image = broker.image.load();
    let allowed = broker.require(context, AclOperation::Read, Resource::group(&request.group_id));
    let count = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    let (mut errors, mut offsets) = (Vec::with_capacity(count), Vec::with_capacity(count));
    for wanted in &request.topics {
        let topic = allowed.and_then(|()| find_authorized(broker, context, &image, wanted));
        let name: Arc<str> = topic.map(|topic| topic.name().into()).unwrap_or_default();
        for partition in &wanted.partitions {
            let checked = topic.and_then(|topic| offset(topic, &name, partition));
            errors.push(checked.as_ref().err().copied());
            offsets.extend(checked);
        }
    }
    (errors, offsets)
}

/// Returns a topic if it exists and the client may read it.
fn find_authorized<'a>(
    broker: &Broker,
    context: &RequestContext,
    image: &'a MetadataImage,
    wanted: &OffsetCommitRequestTopic,
) -> Result<&'a Arc<TopicImage>, ErrorCode> {
    let name = match context.version() {
        TOPIC_IDS_FROM.. => {
            let topic = image.topics().get_by_id(topic_id(wanted.topic_id));
            topic.ok_or(ErrorCode::UnknownTopicId)?.name()
        }
        _ => wanted.name.as_str(),
    };
    broker.require(context, AclOperation::Read, Resource::topic(name))?;
    image.topics().get(name).ok_or(ErrorCode::UnknownTopicOrPartition)
}

fn offset(
    topic: &TopicImage,
    name: &Arc<str>,
    partition: &OffsetCommitRequestPartition,
) -> Result<OffsetToCommit, ErrorCode> {
    if !(0..topic.partition_count()).contains(&partition.partition_index) {
        return Err(ErrorCode::UnknownTopicOrPartition);
    }
    Ok(OffsetToCommit {
        topic: Arc::clone(name),
        topic_id: topic.topic_id(),
        partition: partition.partition_index,
        offset: Offset(partition.committed_offset),
        leader_epoch: LeaderEpoch(partition.committed_leader_epoch),
        metadata: optional(partition.committed_metadata.as_ref()).unwrap_or_default(),
    })
}

fn commit(
    context: &RequestContext,
    request: &OffsetCommitRequest,
    offsets: Vec<OffsetToCommit>,
) -> CommitOffsets {
    let retention_ms = u64::try_from(request.retention_time_ms).ok();
    CommitOffsets {
        group_id: string(&request.group_id),
        generation_id: request.generation_id_or_member_epoch,
        member_id: string(&request.member_id),
        group_instance_id: optional(request.group_instance_id.as_ref()),
        retention: retention_ms.map(Duration::from_millis),
        unknown_group: match context.version() {
            MEMBER_EPOCHS_FROM.. => ErrorCode::GroupIdNotFound,
            _ => ErrorCode::IllegalGeneration,
        },
        allows_member_epoch: context.version() >= MEMBER_EPOCHS_FROM,
        offsets,
    }
}

fn codes(result: ShardResult, count: usize) -> Vec<ErrorCode> {
    match result {
        Ok(GroupResponse::CommitOffsets(codes)) => codes,
        Ok(other) => vec![unexpected(&other); count],
        Err(code) => vec![code; count],
    }
}

/// Builds the response. Each partition gets its validation error, or else the coordinator's next
/// code.
fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &OffsetCommitRequest,
    errors: Vec<Option<ErrorCode>>,
    codes: &[ErrorCode],
) -> OffsetCommitResponse {
    let (mut errors, mut codes) = (errors.into_iter(), codes.iter());
    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in &request.topics {
        let partitions = topic.partitions.iter().map(|partition| {
            let error = errors.next().expect("each partition must have a validation result");
            let code = error
                .unwrap_or_else(|| codes.next().copied().unwrap_or(ErrorCode::UnknownServerError));
            OffsetCommitResponsePartition::default()
                .with_partition_index(partition.partition_index)
                .with_error_code(context.error(&broker.metrics, code))
        });
        let partitions = partitions.collect();
        let result = OffsetCommitResponseTopic::default().with_partitions(partitions);
        topics.push(match context.version() {
            TOPIC_IDS_FROM.. => result.with_topic_id(topic.topic_id),
            _ => result.with_name(TopicName(topic.name.0.clone())),
        });
    }
    OffsetCommitResponse::default().with_topics(topics)
}
