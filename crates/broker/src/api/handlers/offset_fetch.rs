//! Handles OffsetFetch, which returns the committed offsets of groups.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    GroupId, OffsetFetchRequest, OffsetFetchResponse, TopicName,
    offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics},
    offset_fetch_response::{
        OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
        OffsetFetchResponseTopic, OffsetFetchResponseTopics,
    },
};
use tidelog_coordinator::{
    GroupRequest, GroupResponse,
    request::{FetchOffsets, FetchedOffset, LogContent},
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_peers::OffsetsQuery;
use tidelog_protocol::{Outgoing, RequestError, extensions::mirror::GROUP_STARTS_TAG, request};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Principal, TopicId, TopicIdPartition,
    acl::{AclOperation, Resource},
};
use tokio::time::{Instant, sleep, timeout_at};

use crate::{
    api::{
        broker::Broker,
        handlers::{
            group_api_helpers::{optional, string, text, topic_id, unexpected},
            metadata::uuid,
        },
        request_context::RequestContext,
        routing::{
            group_shard_routing::{
                COMMIT_TIMEOUT, GroupCall, ShardResult, call_group, call_shards,
            },
            shard_routing::Finished,
        },
    },
    common::RETRY_BACKOFF,
    coordinator::group::lag_offset_lookup::query_only_leaders,
    partition::replica_manager::Topics,
};

/// The first version with a top-level error code.
const ERROR_FROM: i16 = 2;
/// First version with leader epochs (KIP-320).
const LEADER_EPOCH_FROM: i16 = 5;
/// The first version that can request several groups (KIP-709).
const BATCHED_FROM: i16 = 8;
/// First version that names topics by id (KIP-848).
const TOPIC_IDS_FROM: i16 = 10;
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
    names: Vec<Result<String, ErrorCode>>,
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let mut request: OffsetFetchRequest = request::decode(context.version(), body)?;
    if context.version() < BATCHED_FROM {
        request.groups = vec![single_group(&mut request)];
    }
    broker.check_topic_items(&context, request.groups.iter().map(items).sum())?;
    let wanted = request.groups.into_iter().map(|group| authorize(broker, &context, group));
    let wanted: Vec<RequestedGroup> = wanted.collect();
    let with_starts = request.unknown_tagged_fields.contains_key(&GROUP_STARTS_TAG);
    let mut seen = BTreeSet::new();
    let calls = wanted.iter().map(|wanted| {
        if let Err(code) = wanted.allowed {
            return GroupCall::Failed(code);
        }
        // Reject duplicates, because each result may contain all of a group's offsets.
        match seen.insert(wanted.group.group_id.as_str()) {
            true => shard_call(wanted, request.require_stable, with_starts),
            false => GroupCall::Failed(ErrorCode::InvalidRequest),
        }
    });
    let calls = calls.collect();
    let owner = Arc::clone(broker);
    Ok(call_shards(broker, context.user(), calls, Some(COMMIT_TIMEOUT), move |mut results| {
        let is_open = |it: &FetchedOffset| it.needs_log_start || it.is_unknown || it.may_be_empty;
        if !results.iter_mut().flat_map(offsets_of).any(|it| is_open(it)) {
            return Finished::Now(encode(&owner, &context, wanted, results));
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
            encode(&owner, &context, wanted, results)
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
    wanted: Vec<RequestedGroup>,
    results: Vec<ShardResult>,
) -> Result<Outgoing, CloseReason> {
    // These topics are at least as new as the metadata that the coordinator validated any offset
    // with.
    let topics = broker.replicas.topics();
    let groups = wanted.into_iter().zip(results);
    let groups =
        groups.map(|(wanted, result)| group_result(broker, &topics, context, wanted, result));
    context.encode(&broker.metrics, &respond(broker, context, groups.collect()))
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
            TOPIC_IDS_FROM.. => {
                let known = image.topics().get_by_id(topic_id(topic.topic_id));
                known.ok_or(ErrorCode::UnknownTopicId)?.name()
            }
            _ => topic.name.as_str(),
        };
        broker.require(context, AclOperation::Describe, Resource::topic(name))?;
        Ok(name.to_owned())
    };
    let names: Vec<_> = group.topics.iter().flatten().map(name).collect();
    // Without its restored offsets, a consumer would apply `auto.offset.reset`.
    let awaits_offsets = |name: &String| {
        image.topics().get(name).is_some_and(|it| image.backup().awaits_offsets(it.topic_id()))
    };
    if image.backup().restore().is_some() && names.iter().flatten().any(awaits_offsets) {
        let code = ErrorCode::CoordinatorLoadInProgress;
        return RequestedGroup { group, allowed: Err(code), names };
    }
    RequestedGroup { group, allowed, names }
}

fn shard_call(
    RequestedGroup { group, names, .. }: &RequestedGroup,
    require_stable: bool,
    with_starts: bool,
) -> GroupCall {
    let partitions = group.topics.as_ref().map(|topics| {
        let known = topics.iter().zip(names).filter_map(|(topic, name)| {
            let name = name.clone().ok()?;
            Some(topic.partition_indexes.iter().map(move |index| (name.clone(), *index)))
        });
        known.flatten().collect()
    });
    let fetch = FetchOffsets {
        group_id: string(&group.group_id),
        member_id: optional(group.member_id.as_ref()),
        member_epoch: group.member_epoch,
        partitions,
        require_stable,
    };
    let group_id = fetch.group_id.clone();
    match with_starts {
        true => GroupCall::ForGroup(group_id, GroupRequest::FetchOffsetsWithStarts(fetch)),
        false => GroupCall::ForGroup(group_id, GroupRequest::FetchOffsets(fetch)),
    }
}

/// One group's result, independent of the API version.
struct GroupResult {
    group_id: GroupId,
    topics: Vec<TopicResult>,
    code: ErrorCode,
}

struct TopicResult {
    name: TopicName,
    topic_id: TopicId,
    partitions: Vec<(i32, Result<FetchedOffset, ErrorCode>)>,
}

fn group_result(
    broker: &Broker,
    known: &Topics,
    context: &RequestContext,
    wanted: RequestedGroup,
    result: ShardResult,
) -> GroupResult {
    let RequestedGroup { group, names, .. } = wanted;
    let group_id = group.group_id;
    let (fetched, code) = match result {
        Ok(GroupResponse::FetchOffsets(Ok(fetched))) => (fetched, ErrorCode::None),
        Ok(GroupResponse::FetchOffsets(Err(code))) => (Vec::new(), code),
        Err(code) => (Vec::new(), retriable_code(code)),
        Ok(other) => (Vec::new(), unexpected(&other)),
    };
    let topics = match group.topics {
        // Version 1 has no top-level error code, so the error is reported for each partition.
        Some(topics) if code == ErrorCode::None || context.version() < ERROR_FROM => {
            requested_offsets(known, topics, names, fetched, code)
        }
        None if code == ErrorCode::None => {
            let mut topics = all_offsets(known, fetched);
            topics.retain(|topic| broker.may_list(context, Resource::topic(&topic.name)));
            topics
        }
        Some(_) | None => Vec::new(),
    };
    GroupResult { group_id, topics, code }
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
fn requested_offsets(
    known: &Topics,
    topics: Vec<OffsetFetchRequestTopics>,
    names: Vec<Result<String, ErrorCode>>,
    fetched: Vec<FetchedOffset>,
    code: ErrorCode,
) -> Vec<TopicResult> {
    let mut fetched = fetched.into_iter();
    let mut named: Vec<_> = topics.into_iter().zip(names).collect();
    named.sort_by_key(|(_, name)| name.is_err());
    let results = named.into_iter().map(|(topic, name)| {
        let wanted_id = topic_id(topic.topic_id);
        let partitions = topic.partition_indexes.into_iter().map(|index| {
            let result = match (&name, code) {
                (Err(code), ErrorCode::None) => Err(*code),
                (Ok(_), ErrorCode::None) => {
                    let offset = fetched.next().ok_or(ErrorCode::UnknownServerError);
                    offset.map(|offset| of_this_topic(known, offset, wanted_id))
                }
                (_, code) => Err(code),
            };
            (index, result)
        });
        let partitions = partitions.collect();
        TopicResult { name: topic.name, topic_id: wanted_id, partitions }
    });
    results.collect()
}

/// Returns the id of the topic that an offset belongs to, or `None` if that topic was deleted. The
/// coordinator deletes such offsets, but not while its disk is full.
fn live_topic_id(known: &Topics, fetched: &FetchedOffset) -> Option<TopicId> {
    let topic_id = known.named(&fetched.topic).ok()?.id;
    (fetched.topic_id.is_zero() || fetched.topic_id == topic_id).then_some(topic_id)
}

/// Clears an offset that was committed for an earlier topic of the same name.
fn of_this_topic(known: &Topics, fetched: FetchedOffset, wanted_id: TopicId) -> FetchedOffset {
    match live_topic_id(known, &fetched) {
        Some(topic_id) if wanted_id.is_zero() || wanted_id == topic_id => fetched,
        Some(_) | None => FetchedOffset {
            offset: None,
            leader_epoch: LeaderEpoch::NONE,
            metadata: String::new(),
            ..fetched
        },
    }
}

/// Returns a group's offsets in all topics that exist.
fn all_offsets(known: &Topics, fetched: Vec<FetchedOffset>) -> Vec<TopicResult> {
    let mut topics: Vec<TopicResult> = Vec::new();
    for offset in fetched {
        let Some(topic_id) = live_topic_id(known, &offset) else { continue };
        if topics.last().is_none_or(|last| *last.name.0 != *offset.topic) {
            let name = TopicName(text(offset.topic.clone()));
            topics.push(TopicResult { name, topic_id, partitions: Vec::new() });
        }
        let topic = topics.last_mut().expect("the topic list must not be empty");
        topic.partitions.push((offset.partition, Ok(offset)));
    }
    topics
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    groups: Vec<GroupResult>,
) -> OffsetFetchResponse {
    let response = OffsetFetchResponse::default();
    if context.version() >= BATCHED_FROM {
        let groups = groups.into_iter().map(|result| group(broker, context, result));
        return response.with_groups(groups.collect());
    }
    let result = groups.into_iter().next().expect("OffsetFetch must have a result for its group");
    let topics = result.topics.into_iter().map(|topic| old_topic(broker, context, topic));
    let response = response.with_topics(topics.collect());
    let error_code = context.error(&broker.metrics, result.code);
    match context.version() {
        ERROR_FROM.. => response.with_error_code(error_code),
        _ => response,
    }
}

fn group(
    broker: &Broker,
    context: &RequestContext,
    result: GroupResult,
) -> OffsetFetchResponseGroup {
    let topics = result.topics.into_iter().map(|result| {
        let partitions = result.partitions.into_iter().map(|(index, fetched)| {
            let fields = OffsetFields::of(broker, context, fetched);
            OffsetFetchResponsePartitions::default()
                .with_partition_index(index)
                .with_committed_offset(fields.offset)
                .with_committed_leader_epoch(fields.leader_epoch)
                .with_metadata(Some(text(fields.metadata)))
                .with_error_code(fields.error_code)
        });
        let partitions = partitions.collect();
        let topic = OffsetFetchResponseTopics::default().with_partitions(partitions);
        match context.version() {
            TOPIC_IDS_FROM.. => topic.with_topic_id(uuid(result.topic_id)),
            _ => topic.with_name(result.name),
        }
    });
    OffsetFetchResponseGroup::default()
        .with_group_id(result.group_id)
        .with_topics(topics.collect())
        .with_error_code(context.error(&broker.metrics, result.code))
}

fn old_topic(
    broker: &Broker,
    context: &RequestContext,
    result: TopicResult,
) -> OffsetFetchResponseTopic {
    let partitions = result.partitions.into_iter().map(|(index, fetched)| {
        let fields = OffsetFields::of(broker, context, fetched);
        let leader_epoch = match context.version() {
            LEADER_EPOCH_FROM.. => fields.leader_epoch,
            _ => LeaderEpoch::NONE.0,
        };
        OffsetFetchResponsePartition::default()
            .with_partition_index(index)
            .with_committed_offset(fields.offset)
            .with_committed_leader_epoch(leader_epoch)
            .with_metadata(Some(text(fields.metadata)))
            .with_error_code(fields.error_code)
    });
    let partitions = partitions.collect();
    OffsetFetchResponseTopic::default().with_name(result.name).with_partitions(partitions)
}

/// The response fields for one partition.
struct OffsetFields {
    offset: i64,
    leader_epoch: i32,
    metadata: String,
    error_code: i16,
}

impl OffsetFields {
    fn of(
        broker: &Broker,
        context: &RequestContext,
        fetched: Result<FetchedOffset, ErrorCode>,
    ) -> OffsetFields {
        let none = (-1, LeaderEpoch::NONE.0, String::new());
        let ((offset, leader_epoch, metadata), code) = match fetched {
            Err(code) => (none, code),
            Ok(FetchedOffset { offset: None, error_code, .. }) => (none, error_code),
            Ok(FetchedOffset {
                offset: Some(offset), leader_epoch, metadata, error_code, ..
            }) => ((offset.0, leader_epoch.0, metadata), error_code),
        };
        let error_code = context.error(&broker.metrics, code);
        OffsetFields { offset, leader_epoch, metadata, error_code }
    }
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
