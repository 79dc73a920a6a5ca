//! Handles ListOffsets, which finds the offset for a timestamp or for a special value such as
//! earliest or latest.
//!
//! Searches start only when the response is next on its connection, and run in rounds. So a
//! connection gives the reader and record walker threads two short jobs at most.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use kafka_protocol::messages::{
    ListOffsetsRequest, list_offsets_request::ListOffsetsPartition,
    list_offsets_response::ListOffsetsPartitionResponse,
};
use tidelog_net::request_handler_trait::{CloseReason, Handled};
use tidelog_protocol::{Outgoing, RequestError, request, response::encode_by_topic};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset,
    acl::{AclOperation, Resource},
};
use tidelog_wal::SearchTarget;
use tokio::time::timeout;

use crate::{
    api::{
        broker::Broker,
        pending_reply::{ready, respond_with},
        request_context::RequestContext,
        routing::replica_selector::{self, DEBUGGING_REPLICA_ID},
    },
    partition::{
        prefetch::prefetching,
        replica_manager::Topic,
        timestamp_search::{
            NewLeaderBound, Search, SearchResult, TimestampAndOffset, run_searches,
        },
    },
};

/// The timeout for all searches of one request. The request's own timeout (version 10, KIP-1075) is
/// ignored, because kafka-python sends 0.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

/// The meaning of a request's timestamp field.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OffsetSpec {
    Latest,
    Earliest,
    /// The first offset on the leader's disk.
    EarliestLocal,
    /// The last offset in the remote store.
    LatestTiered,
    /// The first offset that is not in the remote store yet.
    EarliestPendingUpload,
    Record(SearchTarget),
}

/// The isolation level, which limits the offsets that a request can see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Isolation {
    ReadCommitted,
    ReadUncommitted,
    /// Everything that this replica has on disk, even if it is a follower.
    Debugging,
}

/// The result for one partition, or the search that will produce it.
enum Lookup {
    Done(TimestampAndOffset),
    Search(Search),
}

impl Isolation {
    fn of(request: &ListOffsetsRequest) -> Isolation {
        match request.isolation_level {
            _ if request.replica_id.0 == DEBUGGING_REPLICA_ID.0 => Isolation::Debugging,
            1 => Isolation::ReadCommitted,
            _ => Isolation::ReadUncommitted,
        }
    }
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListOffsetsRequest = request::decode(context.version(), body)?;
    let count = request.topics.iter().map(|topic| topic.partitions.len()).sum();
    broker.check_topic_items(&context, count)?;
    let topics = broker.replicas.topics();
    let isolation = Isolation::of(&request);
    let repeated = repeated_partitions(&request);
    let mut results = Vec::with_capacity(count);
    let mut searches = VecDeque::new();
    for requested in &request.topics {
        let name = requested.name.as_str();
        let allowed = broker.require(&context, AclOperation::Describe, Resource::topic(name));
        let topic = topics.named(name).map(Arc::as_ref).map_err(|error| error.error_code());
        for wanted in prefetching(topic.ok(), &requested.partitions, |it| it.partition_index) {
            let lookup = allowed.and_then(|()| {
                if repeated.contains(&(name, wanted.partition_index)) {
                    return Err(ErrorCode::InvalidRequest);
                }
                start_lookup(broker, topic?, wanted, isolation, context.version())
            });
            match lookup {
                Ok(Lookup::Done(found)) => results.push(Ok(found)),
                Ok(Lookup::Search(search)) => {
                    searches.push_back((results.len(), search));
                    results.push(Err(ErrorCode::RequestTimedOut));
                }
                Err(code) => results.push(Err(code)),
            }
        }
    }
    if searches.is_empty() {
        return Ok(ready(respond(broker, &context, &request, results)));
    }
    let broker = Arc::clone(broker);
    Ok(respond_with(async move {
        let time_left = SEARCH_TIMEOUT.saturating_sub(context.started().elapsed());
        // A search that is still unfinished then keeps its error code.
        let _ = timeout(time_left, run_searches(searches, &broker.walker, &mut results)).await;
        respond(&broker, &context, &request, results)
    }))
}

/// Returns the partitions that a request names more than once.
fn repeated_partitions(request: &ListOffsetsRequest) -> BTreeSet<(&str, i32)> {
    let mut by_topic: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for topic in &request.topics {
        let indexes = topic.partitions.iter().map(|wanted| wanted.partition_index);
        by_topic.entry(topic.name.as_str()).or_default().extend(indexes);
    }
    let mut repeated = BTreeSet::new();
    for (topic, mut indexes) in by_topic {
        indexes.sort_unstable();
        let equal = indexes.windows(2).filter(|pair| pair[0] == pair[1]);
        repeated.extend(equal.map(|pair| (topic, pair[0])));
    }
    repeated
}

fn start_lookup(
    broker: &Broker,
    topic: &Topic,
    wanted: &ListOffsetsPartition,
    isolation: Isolation,
    version: i16,
) -> Result<Lookup, ErrorCode> {
    let partition = replica_selector::readable(topic, wanted.partition_index);
    let partition = partition.map_err(|error| error.error_code())?;
    let target = target(wanted.timestamp, version).ok_or(ErrorCode::UnsupportedVersion)?;
    let client_epoch = LeaderEpoch(wanted.current_leader_epoch);
    let view = match isolation {
        Isolation::Debugging => partition.local_offsets(client_epoch),
        _ => replica_selector::leader_offsets(broker, partition, client_epoch),
    };
    let view = view.map_err(|error| error.error_code())?;
    let depends_on_end = matches!(target, OffsetSpec::Latest | OffsetSpec::Record(_));
    if isolation == Isolation::ReadCommitted && depends_on_end {
        partition.check_stable(&view).map_err(|error| error.error_code())?;
    }
    let upper = match isolation {
        Isolation::ReadCommitted => view.last_stable_offset,
        Isolation::ReadUncommitted => view.high_watermark,
        Isolation::Debugging => partition.log().durable_end_offset(),
    };
    let bound = (!view.is_high_watermark_current && isolation != Isolation::Debugging).then(|| {
        let error_code = match version {
            ..=4 => ErrorCode::LeaderNotAvailable,
            _ => ErrorCode::OffsetNotAvailable,
        };
        NewLeaderBound { readable_end: upper, error_code }
    });
    let at_offset = |offset: Offset, leader_epoch| {
        Lookup::Done(TimestampAndOffset { timestamp_ms: -1, offset: offset.0, leader_epoch })
    };
    let at_record = |offset: Option<Offset>| match offset {
        Some(offset) => at_offset(offset, partition.epoch_of(offset)),
        None => Lookup::Done(TimestampAndOffset::NONE),
    };
    Ok(match target {
        OffsetSpec::Latest => match bound {
            Some(NewLeaderBound { error_code, .. }) => return Err(error_code),
            None => at_offset(upper, view.leader_epoch),
        },
        OffsetSpec::Earliest => at_record(Some(view.log_start_offset)),
        OffsetSpec::EarliestLocal => {
            at_record(Some(view.local_start_offset.max(view.log_start_offset)))
        }
        OffsetSpec::LatestTiered => {
            let end = view.remote_end_offset.filter(|end| *end > view.log_start_offset);
            at_record(end.map(|end| end.plus(-1)))
        }
        OffsetSpec::EarliestPendingUpload => at_record(view.remote_end_offset),
        OffsetSpec::Record(sought) => {
            // The record may lie above a high watermark that is about to rise.
            let upper = if bound.is_some() { view.log_end_offset } else { upper };
            let search = Search::new(topic, partition, sought, view.log_start_offset..upper, bound);
            match search.known_result() {
                Some(result) => Lookup::Done(result?),
                None => Lookup::Search(search),
            }
        }
    })
}

/// Parses a request's timestamp. Returns `None` for a special value that this version doesn't have.
fn target(timestamp: i64, version: i16) -> Option<OffsetSpec> {
    match timestamp {
        0.. => Some(OffsetSpec::Record(SearchTarget::AtOrAfter(timestamp))),
        -1 => Some(OffsetSpec::Latest),
        -2 => Some(OffsetSpec::Earliest),
        -3 if version >= 7 => Some(OffsetSpec::Record(SearchTarget::MaxTimestamp)), // KIP-734
        -4 if version >= 8 => Some(OffsetSpec::EarliestLocal),                      // KIP-405
        -5 if version >= 9 => Some(OffsetSpec::LatestTiered),                       // KIP-1005
        -6 if version >= 11 => Some(OffsetSpec::EarliestPendingUpload),             // KIP-1023
        _ => None,
    }
}

fn respond(
    broker: &Broker,
    context: &RequestContext,
    request: &ListOffsetsRequest,
    results: Vec<SearchResult>,
) -> Result<Outgoing, CloseReason> {
    let mut results = results.into_iter();
    let topics = request.topics.iter().map(|topic| (topic.name.as_str(), &topic.partitions[..]));
    let encoded = encode_by_topic(&context.header, topics, |wanted| {
        let response =
            ListOffsetsPartitionResponse::default().with_partition_index(wanted.partition_index);
        match results.next().expect("each requested partition must have a result") {
            Ok(result) => response
                .with_timestamp(result.timestamp_ms)
                .with_offset(result.offset)
                .with_leader_epoch(match context.version() {
                    ..=3 => LeaderEpoch::NONE.0,
                    _ => result.leader_epoch.0,
                }),
            Err(code) => response.with_error_code(context.error(&broker.metrics, code)),
        }
    });
    context.finish_encoded(&broker.metrics, encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_special_timestamp_newer_than_the_version_is_rejected() {
        let cases = [
            (0, 1, Some(OffsetSpec::Record(SearchTarget::AtOrAfter(0)))),
            (-1, 1, Some(OffsetSpec::Latest)),
            (-2, 1, Some(OffsetSpec::Earliest)),
            (-3, 6, None),
            (-3, 7, Some(OffsetSpec::Record(SearchTarget::MaxTimestamp))),
            (-4, 7, None),
            (-4, 8, Some(OffsetSpec::EarliestLocal)),
            (-5, 9, Some(OffsetSpec::LatestTiered)),
            (-6, 10, None),
            (-6, 11, Some(OffsetSpec::EarliestPendingUpload)),
            (-7, 11, None),
        ];
        for (timestamp, version, expected) in cases {
            assert_eq!(target(timestamp, version), expected, "{timestamp} v{version}");
        }
    }
}
