//! Handles OffsetFetch, which returns the committed offsets of groups.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    OffsetFetchRequest,
    offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics},
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{FetchOffsets, FetchedOffset, LogContent, is_same_topic},
};
use tidelog_net::request_handler_trait::Handled;
use tidelog_peers::OffsetsQuery;
use tidelog_protocol::{
    Outgoing, RequestError,
    extensions::mirror::GROUP_STARTS_TAG,
    group_responses::{
        self, FETCH_BATCHED_FROM, FETCH_ERROR_FROM, FETCH_TOPIC_IDS_FROM, GroupOffsets,
        PartitionOffset, TopicOffsets,
    },
    request,
};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Principal, TopicId, TopicIdPartition,
    acl::{AclOperation, Resource},
};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    api::{
        broker::Broker,
        handlers::group_api_helpers::{optional, string, topic_id, unexpected},
        request_context::RequestContext,
        routing::{
            group_shard_routing::{GroupReads, ShardResult, call_group},
            shard_routing::Finished,
        },
    },
    common::RETRY_BACKOFF,
    coordinator::group::lag_offset_lookup::query_only_leaders,
    partition::replica_manager::Topics,
};

/// How long a request waits for the controller and for leaders. Some clients retry only briefly.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long it then waits to learn and store which partitions are empty.
const EMPTY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// One group in a request, with its topic names resolved.
struct RequestedGroup {
    group: OffsetFetchRequestGroup,
    /// Whether the client may describe the group, and its offsets are known.
    allowed: Result<(), ErrorCode>,
    /// The name of each requested topic, in order, or its error. Empty if all of the group's
    /// offsets are requested.
    names: Vec<Result<Arc<str>, ErrorCode>>,
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let mut request: OffsetFetchRequest = request::decode(context.version(), body)?;
    if context.version() < FETCH_BATCHED_FROM {
        request.groups = vec![single_group(&mut request)];
    }
    broker.check_topic_items(&context, request.groups.iter().map(items).sum())?;
    let wanted = request.groups.into_iter().map(|group| authorize(broker, &context, group));
    let wanted: Vec<RequestedGroup> = wanted.collect();
    let with_starts = request.unknown_tagged_fields.contains_key(&GROUP_STARTS_TAG);
    let reads = wanted.iter().map(|wanted| {
        wanted.allowed?;
        let read = shard_request(wanted, request.require_stable, with_starts);
        Ok((wanted.group.group_id.as_str(), read))
    });
    let reads = GroupReads::of(broker, reads);
    let owner = Arc::clone(broker);
    Ok(reads.send(broker, move |mut results| {
        let is_open = |it: &FetchedOffset| it.needs_log_start || it.is_unknown || it.may_be_empty;
        if !results.iter_mut().flat_map(offsets_of).any(|it| is_open(it)) {
            return Finished::Now(Ok(encode(&owner, &context, &wanted, &results)));
        }
        for (wanted, result) in wanted.iter().zip(&mut results) {
            mark_unstored_empty_partitions(&owner, wanted.group.group_id.as_str(), result);
        }
        Finished::Later(Box::pin(async move {
            let deadline = Instant::now() + LOOKUP_TIMEOUT;
            check_unknown_partitions(&owner, &mut results, deadline).await;
            raise_to_log_starts(&owner, &mut results, deadline).await;
            let deadline = Instant::now() + EMPTY_LOOKUP_TIMEOUT;
            for (wanted, result) in wanted.iter().zip(&mut results) {
                let group_id = wanted.group.group_id.as_str();
                store_empty_partitions(&owner, context.user(), group_id, result, deadline).await;
            }
            Ok(encode(&owner, &context, &wanted, &results))
        }))
    }))
}

/// Starts the partitions at their log start that were empty while the shard couldn't store that.
fn mark_unstored_empty_partitions(broker: &Broker, group_id: &str, result: &mut ShardResult) {
    let group_id = group_id.into();
    for fetched in offsets_of(result).iter_mut().filter(|it| it.starts_if_empty) {
        fetched.needs_log_start |= broker.empty_partitions.was_empty(&group_id, id_of(fetched));
    }
}

/// Makes a consumer retry if it may have newer metadata than its shard. Without an offset, it would
/// start an added partition at its end.
async fn check_unknown_partitions(broker: &Broker, results: &mut [ShardResult], deadline: Instant) {
    if !results.iter_mut().flat_map(offsets_of).any(|it| it.is_unknown) {
        return;
    }
    let is_current = match &broker.cluster {
        Some(cluster) => cluster.catch_up(deadline.into_std()).await,
        None => true,
    };
    let image = broker.image.load();
    let exists = |it: &FetchedOffset| {
        image.topics().get(&it.topic).is_some_and(|topic| topic.partition(it.partition).is_some())
    };
    for result in results {
        if offsets_of(result).iter().any(|it| it.is_unknown && (!is_current || exists(it))) {
            *result = Err(ErrorCode::CoordinatorLoadInProgress);
        }
    }
}

/// Raises offsets to their partitions' log starts. A partition without a leader gets the last known
/// one at once, so that the consumer can read its other partitions.
async fn raise_to_log_starts(broker: &Broker, results: &mut [ShardResult], deadline: Instant) {
    let mut open = Vec::from_iter(results.iter_mut().flat_map(offsets_of));
    open.retain(|it| it.needs_log_start);
    let mut backoff = RETRY_BACKOFF;
    loop {
        let queries =
            Vec::from_iter(open.iter().map(|it| OffsetsQuery { id: id_of(it), search_from: None }));
        let logs = query_only_leaders(&broker.replicas, broker.cluster.as_ref(), &queries).await;
        let (image, mut logs) = (broker.image.load_full(), logs.into_iter());
        open.retain_mut(|fetched| {
            let leader = image.topics().partition(id_of(fetched)).and_then(|it| it.leader);
            let start = match logs.next().flatten() {
                Some(log) => log.log_start_offset,
                None if leader.is_some() && Instant::now() < deadline => return true,
                None => broker.unread.last_log_start(id_of(fetched)),
            };
            if fetched.offset < Some(start) {
                (fetched.offset, fetched.leader_epoch) = (Some(start), LeaderEpoch::NONE);
            }
            false
        });
        if open.is_empty() {
            return;
        }
        sleep(backoff.delay()).await;
    }
}

/// Reports to the shard which partitions without an offset are empty. The consumer gets its offsets
/// even if a leader is offline or the shard can't write. The search's task then tries again.
async fn store_empty_partitions(
    broker: &Broker,
    user: Option<Principal>,
    group_id: &str,
    result: &mut ShardResult,
    deadline: Instant,
) {
    let search = &broker.empty_partitions;
    let mut open =
        Vec::from_iter(offsets_of(result).iter().filter(|it| it.may_be_empty).map(id_of));
    let mut backoff = RETRY_BACKOFF;
    while !open.is_empty() {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let contents = search.look_up(&open, time_left).await;
        let image = broker.image.load_full();
        let mut empty = Vec::new();
        let mut unknown = Vec::new();
        for (id, content) in std::mem::take(&mut open).into_iter().zip(contents) {
            let has_leader = image.topics().partition(id).is_some_and(|it| it.leader.is_some());
            match content {
                Some(LogContent::Empty) => empty.push(id),
                Some(LogContent::Records) => {}
                // The leader of a new partition may not have opened its log yet.
                None if has_leader && Instant::now() < deadline => open.push(id),
                None => unknown.push(id),
            }
        }
        search.queue(group_id, &unknown, None);
        if !empty.is_empty() {
            let logs = empty.iter().map(|id| (*id, LogContent::Empty)).collect();
            let request = GroupRequest::ReportLogs(group_id.to_owned(), logs);
            match timeout_at(deadline, call_group(broker, user.clone(), group_id, request)).await {
                Ok(Ok(_)) => {}
                Ok(Err(ErrorCode::NotCoordinator)) => {
                    *result = Err(ErrorCode::NotCoordinator);
                    return;
                }
                Ok(Err(_)) | Err(_) => search.queue(group_id, &empty, Some(LogContent::Empty)),
            }
        }
        if !open.is_empty() {
            sleep(backoff.delay()).await;
        }
    }
}

fn id_of(fetched: &FetchedOffset) -> TopicIdPartition {
    TopicIdPartition { topic_id: fetched.topic_id, partition: fetched.partition }
}

fn offsets_of(result: &mut ShardResult) -> &mut [FetchedOffset] {
    match result {
        Ok(GroupResponse::FetchOffsets(Ok(fetched))) => fetched,
        _ => &mut [],
    }
}

fn encode(
    broker: &Broker,
    context: &RequestContext,
    wanted: &[RequestedGroup],
    results: &[ShardResult],
) -> Outgoing {
    // These topics are at least as new as the metadata that the coordinator validated any offset
    // with.
    let topics = broker.replicas.topics();
    let groups = wanted.iter().zip(results);
    let groups =
        groups.map(|(wanted, result)| group_result(broker, &topics, context, wanted, result));
    context.finish(&broker.metrics, group_responses::offset_fetch(&context.header, groups))
}

/// Converts a request from before version 8 into its single group.
fn single_group(request: &mut OffsetFetchRequest) -> OffsetFetchRequestGroup {
    let topics = request.topics.take().map(|topics| {
        let topic =
            |topic: kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic| {
                OffsetFetchRequestTopics::default()
                    .with_name(topic.name)
                    .with_partition_indexes(topic.partition_indexes)
            };
        topics.into_iter().map(topic).collect()
    });
    let group = OffsetFetchRequestGroup::default();
    group.with_group_id(request.group_id.clone()).with_topics(topics).with_member_epoch(-1)
}

fn items(group: &OffsetFetchRequestGroup) -> usize {
    let topics = group.topics.iter().flatten();
    1 + topics.map(|topic| topic.partition_indexes.len()).sum::<usize>()
}

/// Authorizes a group and its requested topics, and resolves topic ids.
fn authorize(
    broker: &Broker,
    context: &RequestContext,
    group: OffsetFetchRequestGroup,
) -> RequestedGroup {
    let image = broker.image.load();
    let allowed = broker.require(context, AclOperation::Describe, Resource::group(&group.group_id));
    let name = |topic: &OffsetFetchRequestTopics| {
        allowed?;
        let name = match context.version() {
            FETCH_TOPIC_IDS_FROM.. => {
                let known = image.topics().get_by_id(topic_id(topic.topic_id));
                known.ok_or(ErrorCode::UnknownTopicId)?.name()
            }
            _ => topic.name.as_str(),
        };
        broker.require(context, AclOperation::Describe, Resource::topic(name))?;
        Ok(Arc::from(name))
    };
    let names: Vec<_> = group.topics.iter().flatten().map(name).collect();
    // Without its restored offsets, a consumer would apply `auto.offset.reset`.
    let awaits_offsets = |name: &Arc<str>| {
        image.topics().get(name).is_some_and(|it| image.backup().awaits_offsets(it.topic_id()))
    };
    if image.backup().restore().is_some() && names.iter().flatten().any(awaits_offsets) {
        let code = ErrorCode::CoordinatorLoadInProgress;
        return RequestedGroup { group, allowed: Err(code), names };
    }
    RequestedGroup { group, allowed, names }
}

fn shard_request(
    RequestedGroup { group, names, .. }: &RequestedGroup,
    require_stable: bool,
    with_starts: bool,
) -> GroupRequest {
    let partitions = group.topics.as_ref().map(|topics| {
        let mut partitions = Vec::new();
        for (topic, name) in topics.iter().zip(names) {
            if let Ok(name) = name {
                let indexes = topic.partition_indexes.iter();
                partitions.extend(indexes.map(|index| (Arc::clone(name), *index)));
            }
        }
        partitions
    });
    let fetch = FetchOffsets {
        group_id: string(&group.group_id),
        member_id: optional(group.member_id.as_ref()),
        member_epoch: group.member_epoch,
        partitions,
        require_stable,
    };
    match with_starts {
        true => GroupRequest::FetchOffsetsWithStarts(fetch),
        false => GroupRequest::FetchOffsets(fetch),
    }
}

fn group_result<'a>(
    broker: &Broker,
    known: &Topics,
    context: &RequestContext,
    RequestedGroup { group, names, .. }: &'a RequestedGroup,
    result: &'a ShardResult,
) -> GroupOffsets<'a> {
    let fetched = match result {
        Ok(GroupResponse::FetchOffsets(fetched)) => fetched.as_deref().map_err(|code| *code),
        Err(code) => Err(retriable_code(*code)),
        Ok(other) => Err(unexpected(other)),
    };
    let wire_code = |code| context.error(&broker.metrics, code);
    let topics = match (&group.topics, fetched) {
        // Version 1 has no top-level error code, so the error is reported for each partition.
        (Some(topics), _) if fetched.is_ok() || context.version() < FETCH_ERROR_FROM => {
            requested_offsets(known, topics, names, fetched, wire_code)
        }
        (None, Ok(fetched)) => {
            let mut topics = all_offsets(known, fetched, wire_code);
            topics.retain(|topic| broker.may_list(context, Resource::topic(topic.name)));
            topics
        }
        _ => Vec::new(),
    };
    let error_code = wire_code(fetched.err().unwrap_or(ErrorCode::None));
    GroupOffsets { group_id: group.group_id.as_str(), topics, error_code }
}

/// Maps `COORDINATOR_NOT_AVAILABLE`, which the Java client treats as fatal for OffsetFetch only, to
/// a code that it retries.
fn retriable_code(code: ErrorCode) -> ErrorCode {
    match code {
        ErrorCode::CoordinatorNotAvailable => ErrorCode::CoordinatorLoadInProgress,
        code => code,
    }
}

/// Returns the results for the requested topics. As in Kafka, refused topics come last.
fn requested_offsets<'a>(
    known: &Topics,
    topics: &'a [OffsetFetchRequestTopics],
    names: &[Result<Arc<str>, ErrorCode>],
    fetched: Result<&'a [FetchedOffset], ErrorCode>,
    wire_code: impl Fn(ErrorCode) -> i16,
) -> Vec<TopicOffsets<'a>> {
    let mut rest = fetched.unwrap_or_default().iter();
    let mut named = Vec::from_iter(topics.iter().zip(names));
    named.sort_by_key(|(_, name)| name.is_err());
    let results = named.into_iter().map(|(topic, name)| {
        let wanted_id = topic_id(topic.topic_id);
        let error = fetched.err().or(name.as_ref().err().copied());
        let live_id = name.as_ref().ok().and_then(|name| Some(known.named(name).ok()?.id));
        let live_id = live_id.filter(|id| wanted_id.is_zero() || wanted_id == *id);
        let partitions = topic.partition_indexes.iter().map(|&index| {
            if let Some(code) = error {
                return no_offset(index, wire_code(code));
            }
            let offset = rest.next().expect("each requested partition must have a result");
            match live_id {
                Some(id) if belongs_to(offset, id) => to_wire(offset, &wire_code),
                _ => no_offset(index, wire_code(offset.error_code)),
            }
        });
        let partitions = partitions.collect();
        TopicOffsets { name: topic.name.as_str(), topic_id: wanted_id, partitions }
    });
    results.collect()
}

/// Returns a group's offsets in all topics that exist.
fn all_offsets<'a>(
    known: &Topics,
    fetched: &'a [FetchedOffset],
    wire_code: impl Fn(ErrorCode) -> i16,
) -> Vec<TopicOffsets<'a>> {
    let topics = fetched.chunk_by(|a, b| is_same_topic(&a.topic, &b.topic));
    let topics = topics.filter_map(|offsets| {
        let name = &*offsets[0].topic;
        let topic_id = known.named(name).ok()?.id;
        let live = offsets.iter().filter(|offset| belongs_to(offset, topic_id));
        let mut partitions = Vec::with_capacity(offsets.len());
        partitions.extend(live.map(|offset| to_wire(offset, &wire_code)));
        (!partitions.is_empty()).then_some(TopicOffsets { name, topic_id, partitions })
    });
    topics.collect()
}

/// Returns false for an offset that was committed for an earlier topic of the same name. The
/// coordinator deletes such offsets, but not while its disk is full.
fn belongs_to(fetched: &FetchedOffset, topic_id: TopicId) -> bool {
    fetched.topic_id == topic_id || fetched.topic_id.is_zero()
}

fn to_wire(fetched: &FetchedOffset, wire_code: impl Fn(ErrorCode) -> i16) -> PartitionOffset<'_> {
    let empty = no_offset(fetched.partition, wire_code(fetched.error_code));
    let Some(offset) = fetched.offset else { return empty };
    let leader_epoch = fetched.leader_epoch.0;
    PartitionOffset { offset: offset.0, leader_epoch, metadata: &fetched.metadata, ..empty }
}

fn no_offset(index: i32, error_code: i16) -> PartitionOffset<'static> {
    let leader_epoch = LeaderEpoch::NONE.0;
    PartitionOffset { index, offset: -1, leader_epoch, metadata: "", error_code }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unavailable_coordinator_is_reported_with_a_retriable_code() {
        for (code, expected) in [
            (ErrorCode::CoordinatorNotAvailable, ErrorCode::CoordinatorLoadInProgress),
            (ErrorCode::CoordinatorLoadInProgress, ErrorCode::CoordinatorLoadInProgress),
            (ErrorCode::NotCoordinator, ErrorCode::NotCoordinator),
        ] {
            assert_eq!(retriable_code(code), expected);
        }
    }
}
