//! Handles ListOffsets, which finds the offset for a timestamp or for a special value such as
//! earliest or latest.
//!
//! Searches start only when the response is next on its connection, and run one partition at a
//! time. So a connection keeps the reader and record walker threads busy with one search at most.

use std::{
    collections::BTreeMap,
    mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::messages::{
    ListOffsetsRequest, ListOffsetsResponse,
    list_offsets_request::ListOffsetsPartition,
    list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
};
use tidelog_net::request_handler_trait::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{Outgoing, RequestError, request};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset,
    acl::{AclOperation, Resource},
};

use crate::{
    api::{
        broker::Broker,
        request_context::RequestContext,
        routing::replica_selector::{self, DEBUGGING_REPLICA_ID},
    },
    partition::{
        replica_manager::Topics,
        timestamp_search::{NewLeaderBound, Search, SearchTarget, TimestampAndOffset},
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
    Done(Result<TimestampAndOffset, ErrorCode>),
    /// A search that has not started.
    Queued(Search),
    Searching(Pin<Box<dyn Future<Output = Result<TimestampAndOffset, ErrorCode>> + Send>>),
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
    broker.check_topic_items(&context, partitions(&request).count())?;
    let topics = broker.replicas.topics();
    let isolation = Isolation::of(&request);
    let mut counts: BTreeMap<(&str, i32), usize> = BTreeMap::new();
    for (topic, wanted) in partitions(&request) {
        *counts.entry((topic, wanted.partition_index)).or_default() += 1;
    }
    let mut lookups = Vec::with_capacity(counts.len());
    for topic in &request.topics {
        let name = topic.name.as_str();
        let allowed = broker.require(&context, AclOperation::Describe, Resource::topic(name));
        for wanted in &topic.partitions {
            let lookup = allowed.and_then(|()| match counts.get(&(name, wanted.partition_index)) {
                Some(1) => {
                    start_lookup(broker, &topics, name, wanted, isolation, context.version())
                }
                Some(_) | None => Err(ErrorCode::InvalidRequest),
            });
            lookups.push(lookup.unwrap_or_else(|code| Lookup::Done(Err(code))));
        }
    }
    drop(topics);
    let deadline = context.started().checked_add(SEARCH_TIMEOUT);
    let broker = Arc::clone(broker);
    let mut reply = ListOffsets { broker, context, request, lookups, done_count: 0, deadline };
    reply.skip_done();
    if reply.done_count < reply.lookups.len() {
        return Ok(Handled::Reply(Reply::Pending(Box::new(reply))));
    }
    Ok(match reply.finish() {
        Ok(outgoing) => Handled::Reply(Reply::Ready(outgoing)),
        Err(reason) => Handled::Close(reason),
    })
}

fn partitions(request: &ListOffsetsRequest) -> impl Iterator<Item = (&str, &ListOffsetsPartition)> {
    let topics = request.topics.iter();
    topics.flat_map(|topic| topic.partitions.iter().map(|wanted| (topic.name.as_str(), wanted)))
}

fn start_lookup(
    broker: &Broker,
    topics: &Topics,
    topic: &str,
    wanted: &ListOffsetsPartition,
    isolation: Isolation,
    version: i16,
) -> Result<Lookup, ErrorCode> {
    let topic = topics.named(topic).map_err(|error| error.error_code())?;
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
        Lookup::Done(Ok(TimestampAndOffset { timestamp_ms: -1, offset: offset.0, leader_epoch }))
    };
    let at_record = |offset: Option<Offset>| match offset {
        Some(offset) => at_offset(offset, partition.epoch_of(offset)),
        None => Lookup::Done(Ok(TimestampAndOffset::NONE)),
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
            Lookup::Queued(Search::new(
                topic,
                partition,
                sought,
                view.log_start_offset..upper,
                bound,
            ))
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

/// A ListOffsets request with searches in progress.
struct ListOffsets {
    broker: Arc<Broker>,
    context: RequestContext,
    request: ListOffsetsRequest,
    lookups: Vec<Lookup>,
    /// The number of leading lookups that are done.
    done_count: usize,
    deadline: Option<Instant>,
}

impl ListOffsets {
    fn skip_done(&mut self) {
        let is_done = |lookup: &&Lookup| matches!(lookup, Lookup::Done(_));
        self.done_count += self.lookups[self.done_count..].iter().take_while(is_done).count();
    }

    fn finish(&self) -> Result<Outgoing, CloseReason> {
        let metrics = &self.broker.metrics;
        let mut lookups = self.lookups.iter();
        let mut topics = Vec::with_capacity(self.request.topics.len());
        for topic in &self.request.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for (wanted, lookup) in topic.partitions.iter().zip(lookups.by_ref()) {
                let result = match lookup {
                    Lookup::Done(result) => *result,
                    Lookup::Queued(_) | Lookup::Searching(_) => Err(ErrorCode::RequestTimedOut),
                };
                let response = ListOffsetsPartitionResponse::default()
                    .with_partition_index(wanted.partition_index);
                partitions.push(match result {
                    Ok(result) => response
                        .with_timestamp(result.timestamp_ms)
                        .with_offset(result.offset)
                        .with_leader_epoch(match self.context.version() {
                            ..=3 => LeaderEpoch::NONE.0,
                            _ => result.leader_epoch.0,
                        }),
                    Err(code) => response.with_error_code(self.context.error(metrics, code)),
                });
            }
            let response = ListOffsetsTopicResponse::default();
            topics.push(response.with_name(topic.name.clone()).with_partitions(partitions));
        }
        let response = ListOffsetsResponse::default().with_topics(topics);
        self.context.encode(metrics, &response)
    }
}

impl PendingReply for ListOffsets {
    fn poll_reply(&mut self, context: &mut Context<'_>) -> Poll<Result<Outgoing, CloseReason>> {
        while let Some(lookup) = self.lookups.get_mut(self.done_count) {
            match mem::replace(lookup, Lookup::Done(Err(ErrorCode::RequestTimedOut))) {
                Lookup::Done(result) => {
                    *lookup = Lookup::Done(result);
                    self.done_count += 1;
                }
                Lookup::Queued(search) => {
                    let walker = self.broker.walker.clone();
                    *lookup = Lookup::Searching(Box::pin(search.run(walker)));
                }
                Lookup::Searching(mut search) => match search.as_mut().poll(context) {
                    Poll::Ready(result) => *lookup = Lookup::Done(result),
                    Poll::Pending => {
                        *lookup = Lookup::Searching(search);
                        return Poll::Pending;
                    }
                },
            }
        }
        Poll::Ready(self.finish())
    }

    fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    fn expire(&mut self) -> Poll<Result<Outgoing, CloseReason>> {
        Poll::Ready(self.finish())
    }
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
