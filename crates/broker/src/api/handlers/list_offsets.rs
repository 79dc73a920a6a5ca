//! ListOffsets: the offset of a time, or of one of the places that have a negative number.
//!
//! Nothing is searched for before the reply's turn has come, and then one partition after another:
//! a connection occupies the threads that search and open batches with one search at a time,
//! however much it asks.

mod search;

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
use tidelog_net::service::{CloseReason, Handled, PendingReply, Reply};
use tidelog_protocol::{Outgoing, RequestError, records::RecordFacts, request};
use tidelog_types::{Entry, ErrorCode, LeaderEpoch, Offset};

use self::search::{Search, Sought, Unsettled};
use crate::{
    api::{
        broker::Broker,
        replica_selector::{self, DEBUGGING_REPLICA_ID},
        request_context::RequestContext,
    },
    partition::replica_manager::Topics,
};

/// How long the searches of one request may take. The timeout that a client sends from version 10
/// on (KIP-1075) is for remote storage, and kafka-python says 0.
const PATIENCE: Duration = Duration::from_secs(30);

/// A place in a partition and when it was written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Place {
    timestamp_ms: i64,
    offset: i64,
    leader_epoch: LeaderEpoch,
}

/// What a timestamp in a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    Latest,
    Earliest,
    /// Nothing is tiered, so there is none.
    Tiered,
    Record(Sought),
}

/// How far a request may see.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Isolation {
    ReadCommitted,
    ReadUncommitted,
    /// All that this replica has on disk, also if it follows.
    Debugging,
}

/// An answer, or how to come by it.
enum Answer {
    Known(Result<Place, ErrorCode>),
    /// A search that has not begun.
    Wanted(Search),
    Searching(Pin<Box<dyn Future<Output = Result<Place, ErrorCode>> + Send>>),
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

impl Place {
    const NONE: Place = Place { timestamp_ms: -1, offset: -1, leader_epoch: LeaderEpoch::NONE };

    fn of(batch: &Entry, record: &RecordFacts) -> Place {
        let leader_epoch = batch.facts().leader_epoch;
        Place { timestamp_ms: record.timestamp_ms, offset: record.offset.0, leader_epoch }
    }
}

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: ListOffsetsRequest = request::decode(context.version(), body)?;
    context.check_items(partitions(&request).count())?;
    let topics = broker.replicas.topics();
    let isolation = Isolation::of(&request);
    let mut times: BTreeMap<(&str, i32), usize> = BTreeMap::new();
    for (topic, wanted) in partitions(&request) {
        *times.entry((topic, wanted.partition_index)).or_default() += 1;
    }
    let answers = partitions(&request).map(|(topic, wanted)| {
        match times.get(&(topic, wanted.partition_index)) {
            Some(1) => look(broker, &topics, topic, wanted, isolation, context.version())
                .unwrap_or_else(|code| Answer::Known(Err(code))),
            Some(_) | None => Answer::Known(Err(ErrorCode::InvalidRequest)),
        }
    });
    let answers = answers.collect();
    drop(topics);
    let deadline = context.started().checked_add(PATIENCE);
    let broker = Arc::clone(broker);
    let mut reply = ListOffsets { broker, context, request, answers, known: 0, deadline };
    reply.pass_known();
    if reply.known < reply.answers.len() {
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

fn look(
    broker: &Broker,
    topics: &Topics,
    topic: &str,
    wanted: &ListOffsetsPartition,
    isolation: Isolation,
    version: i16,
) -> Result<Answer, ErrorCode> {
    let topic = topics.named(topic).map_err(|error| error.error_code())?;
    let partition = replica_selector::readable(topic, wanted.partition_index);
    let partition = partition.map_err(|error| error.error_code())?;
    let target = target(wanted.timestamp, version).ok_or(ErrorCode::UnsupportedVersion)?;
    let client_epoch = LeaderEpoch(wanted.current_leader_epoch);
    let view = match isolation {
        Isolation::Debugging => partition.view_here(client_epoch),
        _ => replica_selector::leader_view(broker, partition, client_epoch),
    };
    let view = view.map_err(|error| error.error_code())?;
    let upper = match isolation {
        Isolation::ReadCommitted => view.last_stable_offset,
        Isolation::ReadUncommitted => view.high_watermark,
        Isolation::Debugging => partition.log().durable_end_offset(),
    };
    let unsettled = (!view.is_settled && isolation != Isolation::Debugging).then(|| {
        let refusal = match version {
            ..=4 => ErrorCode::LeaderNotAvailable,
            _ => ErrorCode::OffsetNotAvailable,
        };
        Unsettled { readable_end: upper, refusal }
    });
    let at = |offset: Offset, leader_epoch| {
        Answer::Known(Ok(Place { timestamp_ms: -1, offset: offset.0, leader_epoch }))
    };
    Ok(match target {
        Target::Latest => match unsettled {
            Some(Unsettled { refusal, .. }) => return Err(refusal),
            None => at(upper, view.leader_epoch),
        },
        Target::Earliest => at(view.log_start_offset, partition.epoch_of(view.log_start_offset)),
        Target::Tiered => Answer::Known(Ok(Place::NONE)),
        Target::Record(sought) => Answer::Wanted(Search {
            partition: Arc::clone(partition),
            sought,
            from: view.log_start_offset,
            // The record may lie beyond a high watermark that is about to rise.
            upper: if unsettled.is_some() { view.log_end_offset } else { upper },
            unsettled,
            batch_bytes_max: topic.settings.max_message_bytes as usize,
            before: None,
        }),
    })
}

/// `None` for a place that the version does not have.
fn target(timestamp: i64, version: i16) -> Option<Target> {
    match timestamp {
        0.. => Some(Target::Record(Sought::AtOrAfter(timestamp))),
        -1 => Some(Target::Latest),
        -2 => Some(Target::Earliest),
        -3 if version >= 7 => Some(Target::Record(Sought::Latest)), // KIP-734
        -4 if version >= 8 => Some(Target::Earliest),               // KIP-405
        -5 if version >= 9 => Some(Target::Tiered),                 // KIP-1005
        -6 if version >= 11 => Some(Target::Tiered),                // KIP-1023
        _ => None,
    }
}

/// A request some of whose partitions are being searched.
struct ListOffsets {
    broker: Arc<Broker>,
    context: RequestContext,
    request: ListOffsetsRequest,
    answers: Vec<Answer>,
    /// Answers at the front that are known.
    known: usize,
    deadline: Option<Instant>,
}

impl ListOffsets {
    fn pass_known(&mut self) {
        let is_known = |answer: &&Answer| matches!(answer, Answer::Known(_));
        self.known += self.answers[self.known..].iter().take_while(is_known).count();
    }

    fn finish(&self) -> Result<Outgoing, CloseReason> {
        let metrics = &self.broker.metrics;
        let mut answers = self.answers.iter();
        let mut topics = Vec::with_capacity(self.request.topics.len());
        for topic in &self.request.topics {
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for (wanted, answer) in topic.partitions.iter().zip(answers.by_ref()) {
                let place = match answer {
                    Answer::Known(place) => *place,
                    Answer::Wanted(_) | Answer::Searching(_) => Err(ErrorCode::RequestTimedOut),
                };
                let response = ListOffsetsPartitionResponse::default()
                    .with_partition_index(wanted.partition_index);
                partitions.push(match place {
                    Ok(place) => response
                        .with_timestamp(place.timestamp_ms)
                        .with_offset(place.offset)
                        .with_leader_epoch(match self.context.version() {
                            ..=3 => LeaderEpoch::NONE.0,
                            _ => place.leader_epoch.0,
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
        while let Some(answer) = self.answers.get_mut(self.known) {
            match mem::replace(answer, Answer::Known(Err(ErrorCode::RequestTimedOut))) {
                Answer::Known(place) => {
                    *answer = Answer::Known(place);
                    self.known += 1;
                }
                Answer::Wanted(search) => {
                    let walker = self.broker.walker.clone();
                    *answer = Answer::Searching(Box::pin(search.run(walker)));
                }
                Answer::Searching(mut search) => match search.as_mut().poll(context) {
                    Poll::Ready(place) => *answer = Answer::Known(place),
                    Poll::Pending => {
                        *answer = Answer::Searching(search);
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
    fn a_place_newer_than_the_version_is_refused() {
        let cases = [
            (0, 1, Some(Target::Record(Sought::AtOrAfter(0)))),
            (-1, 1, Some(Target::Latest)),
            (-2, 1, Some(Target::Earliest)),
            (-3, 6, None),
            (-3, 7, Some(Target::Record(Sought::Latest))),
            (-4, 7, None),
            (-4, 8, Some(Target::Earliest)),
            (-5, 9, Some(Target::Tiered)),
            (-6, 10, None),
            (-6, 11, Some(Target::Tiered)),
            (-7, 11, None),
        ];
        for (timestamp, version, expected) in cases {
            assert_eq!(target(timestamp, version), expected, "{timestamp} v{version}");
        }
    }
}
