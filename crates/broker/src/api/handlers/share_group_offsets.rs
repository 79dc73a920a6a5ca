//! Handles DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse, DeleteShareGroupOffsetsRequest,
    DeleteShareGroupOffsetsResponse, DescribeShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsResponse, TopicName,
    alter_share_group_offsets_response::{
        AlterShareGroupOffsetsResponsePartition as AlteredPartition,
        AlterShareGroupOffsetsResponseTopic as AlteredTopic,
    },
    delete_share_group_offsets_response::DeleteShareGroupOffsetsResponseTopic as DeletedTopic,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup as RequestedGroup,
    describe_share_group_offsets_response::{
        DescribeShareGroupOffsetsResponseGroup as DescribedGroup,
        DescribeShareGroupOffsetsResponsePartition as DescribedPartition,
        DescribeShareGroupOffsetsResponseTopic as DescribedTopic,
    },
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    modern_request::{GroupError, ShareOffset, ShareOffsetsRequest, by_topic},
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_peers::OffsetsQuery;
use tidelog_protocol::{
    Outgoing, RequestError, request,
    share_groups::{LAG_TAG, encode_offsets},
};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, TopicId, TopicIdPartition,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker,
        handlers::{
            group_api_helpers::{check_existing_group, check_group, text, unexpected},
            metadata::uuid,
        },
        pending_reply::{ready, respond_with},
        request_context::{RequestContext, message},
        routing::group_shard_routing::call_group,
    },
    coordinator::group::lag_offset_lookup,
};

type ShareOffsets = BTreeMap<TopicIdPartition, ShareOffset>;

pub(crate) fn describe(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeShareGroupOffsetsRequest = request::decode(context.version(), body)?;
    let topics = request.groups.iter().flat_map(|group| group.topics.iter().flatten());
    let items: usize = topics.map(|topic| 1 + topic.partitions.len()).sum();
    context.check_items(request.groups.len() + items)?;
    let broker = Arc::clone(broker);
    Ok(respond_with(async move {
        let (mut response, mut seen) =
            (DescribeShareGroupOffsetsResponse::default(), BTreeSet::new());
        for group in request.groups {
            let result = DescribedGroup::default().with_group_id(group.group_id.clone());
            let topics = match seen.insert(group.group_id.clone()) {
                true => describe_group(&broker, &context, group).await,
                false => Err(ErrorCode::InvalidRequest),
            };
            response.groups.push(match topics {
                Ok(topics) => result.with_topics(topics),
                Err(code) => result.with_error_code(context.error(&broker.metrics, code)),
            });
        }
        match encode_offsets(&context.header, &response) {
            Some(outgoing) => Ok(context.finish(&broker.metrics, outgoing)),
            None => context.encode(&broker.metrics, &response),
        }
    }))
}

pub(crate) fn alter(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: AlterShareGroupOffsetsRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum())?;
    if let Err(code) = check_group(broker, &context, AclOperation::Read, &request.group_id) {
        return Ok(ready(fail_alter(broker, &context, code.into())));
    }
    let (mut offsets, mut response) = (Vec::new(), AlterShareGroupOffsetsResponse::default());
    for topic in request.topics {
        let found = find_topic(broker, &context, AclOperation::Read, &topic.topic_name);
        let partitions = topic.partitions.iter().map(|wanted| {
            let partition = wanted.partition_index;
            let code = match found {
                Err(code) => code,
                Ok((_, count)) if !(0..count).contains(&partition) => {
                    ErrorCode::UnknownTopicOrPartition
                }
                Ok(_) if wanted.start_offset < 0 => ErrorCode::InvalidRequest,
                Ok((topic_id, _)) => {
                    let id = TopicIdPartition { topic_id, partition };
                    let epoch =
                        broker.image.load().topics().partition(id).map(|it| it.leader_epoch);
                    offsets.push((
                        id,
                        Offset(wanted.start_offset),
                        epoch.unwrap_or(LeaderEpoch::NONE),
                    ));
                    ErrorCode::None
                }
            };
            let result = AlteredPartition::default().with_partition_index(partition);
            result.with_error_code(context.error(&broker.metrics, code))
        });
        let result = AlteredTopic::default().with_partitions(partitions.collect());
        let topic_id = uuid(found.unwrap_or_default().0);
        response.responses.push(result.with_topic_name(topic.topic_name).with_topic_id(topic_id));
    }
    let broker = Arc::clone(broker);
    Ok(respond_with(async move {
        match call(&broker, &context, &request.group_id, ShareOffsetsRequest::Alter(offsets)).await
        {
            Ok(_) => context.encode(&broker.metrics, &response),
            Err(error) => fail_alter(&broker, &context, error),
        }
    }))
}

pub(crate) fn delete(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DeleteShareGroupOffsetsRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.len())?;
    let broker = Arc::clone(broker);
    Ok(respond_with(async move {
        let response = DeleteShareGroupOffsetsResponse::default();
        let response = match delete_topics(&broker, &context, request).await {
            Ok(topics) => response.with_responses(topics),
            Err(error) => response
                .with_error_code(context.error(&broker.metrics, error.code))
                .with_error_message(Some(message(error.message))),
        };
        context.encode(&broker.metrics, &response)
    }))
}

/// As in Kafka, a group or topic that doesn't exist is reported as having no offsets.
async fn describe_group(
    broker: &Broker,
    context: &RequestContext,
    group: RequestedGroup,
) -> Result<Vec<DescribedTopic>, ErrorCode> {
    let offsets = async {
        check_existing_group(broker, context, AclOperation::Describe, &group.group_id)?;
        call(broker, context, &group.group_id, ShareOffsetsRequest::Describe).await
    };
    let offsets = match offsets.await.map_err(|error| error.code) {
        Err(ErrorCode::GroupIdNotFound | ErrorCode::InvalidGroupId) => ShareOffsets::new(),
        offsets => offsets?,
    };
    let (lags, image) = (lags(broker, &offsets).await, broker.image.load_full());
    let visible = |(topic_id, indexes)| {
        let name = image.topics().get_by_id(topic_id)?.name();
        let is_visible = broker.may_list(context, Resource::topic(name));
        is_visible.then(|| (TopicName(text(name.to_owned())), indexes))
    };
    let wanted: Vec<(TopicName, Vec<i32>)> = match group.topics {
        Some(topics) => topics.into_iter().map(|it| (it.topic_name, it.partitions)).collect(),
        None => by_topic(offsets.keys()).into_iter().filter_map(visible).collect(),
    };
    let topics = wanted.into_iter().map(|(name, indexes)| {
        let found = find_topic(broker, context, AclOperation::Describe, &name);
        let refusal = found.err().filter(|code| *code == ErrorCode::TopicAuthorizationFailed);
        let (topic_id, _) = found.unwrap_or_default();
        let partitions = indexes.into_iter().map(|partition| {
            let id = TopicIdPartition { topic_id, partition };
            let start_offset = offsets.get(&id).and_then(|offset| offset.start_offset);
            let state = image.topics().partition(id).filter(|_| start_offset.is_some());
            let lag =
                lags.get(&id).map(|lag| (LAG_TAG, Bytes::copy_from_slice(&lag.to_be_bytes())));
            DescribedPartition::default()
                .with_partition_index(partition)
                .with_start_offset(start_offset.map_or(-1, |offset| offset.0))
                .with_leader_epoch(state.map_or(0, |state| state.leader_epoch.0))
                .with_error_code(refusal.map_or(0, |code| context.error(&broker.metrics, code)))
                .with_unknown_tagged_fields(lag.into_iter().collect())
        });
        let topic = DescribedTopic::default().with_topic_name(name).with_topic_id(uuid(topic_id));
        topic.with_partitions(partitions.collect())
    });
    Ok(topics.collect())
}

/// Returns the number of unfinished records in each partition whose leader responds.
async fn lags(broker: &Broker, offsets: &ShareOffsets) -> BTreeMap<TopicIdPartition, i64> {
    let queries: Vec<_> =
        offsets.keys().map(|&id| OffsetsQuery { id, search_from: None }).collect();
    let logs = lag_offset_lookup::query(&broker.replicas, broker.cluster.as_ref(), &queries).await;
    let lags = offsets.iter().zip(logs).filter_map(|((id, offset), log)| {
        let finished = offset.start_offset?.plus(offset.finished_count).max(log?.log_start_offset);
        Some((*id, (log?.high_watermark.0 - finished.0).max(0)))
    });
    lags.collect()
}

async fn delete_topics(
    broker: &Broker,
    context: &RequestContext,
    request: DeleteShareGroupOffsetsRequest,
) -> Result<Vec<DeletedTopic>, GroupError> {
    check_existing_group(broker, context, AclOperation::Delete, &request.group_id)?;
    let find = |name: &TopicName| Ok(find_topic(broker, context, AclOperation::Read, name)?.0);
    let found: Vec<_> = request.topics.iter().map(|topic| find(&topic.topic_name)).collect();
    let deletion = ShareOffsetsRequest::Delete(found.iter().flatten().copied().collect());
    let before = call(broker, context, &request.group_id, deletion).await?;
    let had_offsets: BTreeSet<TopicId> = before.keys().map(|id| id.topic_id).collect();
    let results = request.topics.into_iter().zip(found).map(|(topic, found)| {
        let code = match found {
            Ok(topic_id) if had_offsets.contains(&topic_id) => ErrorCode::None,
            Ok(_) => ErrorCode::UnknownTopicOrPartition,
            Err(code) => code,
        };
        DeletedTopic::default()
            .with_topic_name(topic.topic_name)
            .with_topic_id(uuid(found.unwrap_or_default()))
            .with_error_code(context.error(&broker.metrics, code))
    });
    Ok(results.collect())
}

async fn call(
    broker: &Broker,
    context: &RequestContext,
    group_id: &str,
    request: ShareOffsetsRequest,
) -> Result<ShareOffsets, GroupError> {
    let is_reset = request != ShareOffsetsRequest::Describe;
    let request = GroupRequest::ShareOffsets(group_id.to_owned(), request);
    let offsets = match call_group(broker, context.user(), group_id, request).await? {
        GroupResponse::ShareOffsets(offsets) => offsets?,
        other => return Err(unexpected(&other).into()),
    };
    if is_reset {
        broker.shares.announce_reset(group_id).await;
        if let Some(confirmed) = broker.replicas.rewinds.wait_for(group_id) {
            confirmed.await;
        }
    }
    Ok(offsets.into_iter().collect())
}

/// Authorizes an operation on a topic, and returns the topic's id and partition count.
fn find_topic(
    broker: &Broker,
    context: &RequestContext,
    operation: AclOperation,
    name: &str,
) -> Result<(TopicId, i32), ErrorCode> {
    broker.require(context, operation, Resource::topic(name))?;
    let image = broker.image.load();
    let topic = image.topics().get(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    Ok((topic.topic_id(), topic.partition_count()))
}

fn fail_alter(
    broker: &Broker,
    context: &RequestContext,
    error: GroupError,
) -> Result<Outgoing, CloseReason> {
    let response = AlterShareGroupOffsetsResponse::default()
        .with_error_code(context.error(&broker.metrics, error.code))
        .with_error_message(Some(message(error.message)));
    context.encode(&broker.metrics, &response)
}
