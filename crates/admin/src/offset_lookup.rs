//! ListOffsets lookups: the offset ranges of partitions, and the offset of a `Position` in each.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::Utc;
use futures_util::future::join_all;
use kafka_protocol::messages::{BrokerId, ListOffsetsRequest, ListOffsetsResponse};
use tidelog_client::{
    Client, Cluster, is_retriable_code,
    request_builders::{
        FETCH_VERSION, METADATA_VERSION, OffsetSpec, fetch, list_offsets, metadata_of, topic_name,
    },
};
use tidelog_types::ErrorCode;
use tokio::{
    select,
    time::{sleep, timeout},
};

use crate::{
    command_error::{Exit, Failure, STORAGE_ERROR_TEXT},
    connection_errors::{STORAGE_ERROR_TIMEOUT, no_leader},
    offset_argument::{Position, as_time},
};

/// The first ListOffsets version with an isolation level.
const LIST_OFFSETS_VERSION: i16 = 2;
/// The timestamp that requests the first offset on the leader's disk, and its first version.
const EARLIEST_LOCAL: (i64, i16) = (-4, 8);
/// The interval at which a lookup without a response checks whether the leader was replaced.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a deletion waits for a new leader to confirm its end offset.
const NEW_LEADER_WAIT: Duration = Duration::from_secs(3);
/// Why a leader doesn't report its end offset after an election.
pub const NEW_LEADER_TEXT: &str = "the new leader waits until min.insync.replicas replicas are in \
    sync; start the missing nodes, or lower min.insync.replicas";

/// A topic's name and a partition's number.
pub type Partition = (String, i32);

/// One offset per partition.
pub type Offsets = BTreeMap<Partition, i64>;

/// The isolation level, which determines a partition's end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub enum Isolation {
    /// Read up to the high watermark.
    ReadUncommitted = 0,
    /// Read up to the last stable offset, where the first open transaction begins.
    ReadCommitted = 1,
}

/// A partition's start offset (inclusive) and end offset (exclusive).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the type describes its fields")]
pub struct OffsetRange {
    pub start: i64,
    pub end: i64,
}

/// Fetches the offset range of each partition.
///
/// # Errors
/// Fails if a leader is not available in time.
pub async fn offset_ranges(
    cluster: &mut Cluster,
    partitions: &[Partition],
    isolation: Isolation,
) -> Result<BTreeMap<Partition, OffsetRange>, Failure> {
    let starts = list_with_retries(cluster, partitions, OffsetSpec::Start, isolation).await?;
    let ends = list_with_retries(cluster, partitions, OffsetSpec::End, isolation).await?;
    let range = |(partition, start): (Partition, i64)| {
        // The end offset comes from a later request and may be below the start, for example after a
        // truncation.
        let end = ends.get(&partition).map_or(start, |end| start.max(*end));
        (partition, OffsetRange { start, end })
    };
    Ok(starts.into_iter().map(range).collect())
}

/// Returns the ranges that DeleteRecords accepts, and the partitions whose range may end too early.
/// A new leader confirms no end offset while its followers are down or their disks are full. Its
/// range then ends at a last stable offset that may be out of date.
///
/// # Errors
/// As [`offset_ranges`].
pub async fn deletable_ranges(
    cluster: &mut Cluster,
    partitions: &[Partition],
) -> Result<(BTreeMap<Partition, OffsetRange>, Vec<Partition>), Failure> {
    let isolation = Isolation::ReadUncommitted;
    if let Ok(ranges) =
        timeout(NEW_LEADER_WAIT, offset_ranges(cluster, partitions, isolation)).await
    {
        return Ok((ranges?, Vec::new()));
    }
    let starts = list_with_retries(cluster, partitions, OffsetSpec::Start, isolation).await?;
    let ends = list_once(cluster, partitions, OffsetSpec::End, isolation).await.offsets;
    let mut ranges = BTreeMap::new();
    for (partition, start) in starts {
        let end = match ends.get(&partition) {
            Some(end) => Some(*end),
            None => fetch_committed_end(cluster, &partition, start).await,
        };
        let Some(end) = end else {
            return Ok((offset_ranges(cluster, partitions, isolation).await?, Vec::new()));
        };
        ranges.insert(partition, OffsetRange { start, end: start.max(end) });
    }
    let unconfirmed = ranges.keys().filter(|it| !ends.contains_key(it)).cloned().collect();
    Ok((ranges, unconfirmed))
}

/// Returns an offset below which a new leader knows all records to be committed. The high watermark
/// in its response may be above that.
async fn fetch_committed_end(
    cluster: &mut Cluster,
    (topic, partition): &Partition,
    start: i64,
) -> Option<i64> {
    let request = fetch(topic_name(topic), [(*partition, start)], 1).with_max_wait_ms(0);
    let client = cluster.broker(cluster.leader(topic, *partition)?).await.ok()?;
    let response = client.call(&request, FETCH_VERSION).await.ok()?;
    let fetched = response.responses.first()?.partitions.first()?;
    // A new leader responds so if it has no record below its high watermark.
    if fetched.error_code == ErrorCode::NotLeaderOrFollower.code() {
        return Some(start);
    }
    (fetched.error_code == 0).then_some(fetched.last_stable_offset)
}

/// Returns all partitions of the given topics, with the start and end offsets that are available
/// now. Doesn't wait for leaderless partitions.
pub(crate) async fn available_ranges(
    cluster: &mut Cluster,
    topics: &[String],
) -> (Vec<Partition>, Offsets, Offsets) {
    let all = |topic: &String| {
        let (topic, numbers) = (topic.clone(), cluster.partitions(topic));
        numbers.into_iter().map(move |number| (topic.clone(), number))
    };
    let partitions: Vec<Partition> = topics.iter().flat_map(all).collect();
    let isolation = Isolation::ReadUncommitted;
    let starts = list_once(cluster, &partitions, OffsetSpec::Start, isolation).await.offsets;
    let ends = list_once(cluster, &partitions, OffsetSpec::End, isolation).await.offsets;
    (partitions, starts, ends)
}

/// Resolves a position to an offset in each partition.
///
/// # Errors
/// As [`offset_ranges`], or if an offset that no partition has reached looks like a time.
pub async fn resolve(
    cluster: &mut Cluster,
    ranges: &BTreeMap<Partition, OffsetRange>,
    position: Position,
) -> Result<Offsets, Failure> {
    if let Position::Offset(number) = position
        && ranges.values().all(|range| range.end < number)
        && let Some(time) = as_time(number, Utc::now())
    {
        let why = format!("no partition has reached offset {number}; for a time, write {time}");
        return Err(Failure::new(Exit::Usage, why));
    }
    let by_time = match position {
        Position::Time(time) => {
            let partitions: Vec<Partition> = ranges.keys().cloned().collect();
            let spec = OffsetSpec::Time(time.timestamp_millis().max(0));
            list_with_retries(cluster, &partitions, spec, Isolation::ReadUncommitted).await?
        }
        _ => Offsets::new(),
    };
    let to_offset = |(partition, range): (&Partition, &OffsetRange)| {
        (partition.clone(), range.resolve(position, by_time.get(partition).copied()))
    };
    Ok(ranges.iter().map(to_offset).collect())
}

impl OffsetRange {
    /// Resolves a position to an offset, clamped to this range. A time later than the last record
    /// resolves to the end.
    fn resolve(self, position: Position, by_time: Option<i64>) -> i64 {
        let offset = match position {
            Position::Start => self.start,
            Position::End => self.end,
            Position::Offset(offset) => offset,
            Position::BeforeEnd(count) => self.end.saturating_sub(count),
            Position::Time(_) => by_time.filter(|offset| *offset >= 0).unwrap_or(self.end),
        };
        offset.clamp(self.start, self.end)
    }
}

/// Lists one offset for every partition, retrying while leaders are unavailable.
async fn list_with_retries(
    cluster: &mut Cluster,
    partitions: &[Partition],
    spec: OffsetSpec,
    isolation: Isolation,
) -> Result<Offsets, Failure> {
    let retries = cluster.retry.start();
    let mut topics: Vec<String> = partitions.iter().map(|(topic, _)| topic.clone()).collect();
    topics.dedup();
    loop {
        let (bootstrap, leaders) = (cluster.bootstrap.clone(), leaders_of(cluster, partitions));
        let lookup = select! {
            biased;
            lookup = Box::pin(list_once(cluster, partitions, spec, isolation)) => lookup,
            error = Box::pin(wait_for_new_leader(bootstrap, &topics, leaders)) => {
                OffsetLookup { offsets: Offsets::new(), error: Some(error) }
            }
        };
        let Some(LookupError { failure, retry_timeout }) = lookup.error else {
            return Ok(lookup.offsets);
        };
        retries.within(retry_timeout).backoff(failure).await?;
        cluster.refresh(Some(&topics)).await?;
    }
}

fn leaders_of(cluster: &Cluster, partitions: &[Partition]) -> BTreeMap<Partition, BrokerId> {
    partitions.iter().filter_map(|it| Some((it.clone(), cluster.leader(&it.0, it.1)?))).collect()
}

/// Returns once one of these leaders is replaced. A leader that hangs keeps its connections open,
/// so a request to it would use up the whole timeout.
async fn wait_for_new_leader(
    bootstrap: Client,
    topics: &[String],
    leaders: BTreeMap<Partition, BrokerId>,
) -> LookupError {
    let request = metadata_of(Some(topics));
    loop {
        sleep(LEADER_CHECK_INTERVAL).await;
        let Ok(metadata) = bootstrap.call(&request, METADATA_VERSION).await else { continue };
        for topic in &metadata.topics {
            let name = topic.name.as_ref().map_or("", |name| name.as_str());
            for partition in &topic.partitions {
                let (index, new) = (partition.partition_index, partition.leader_id);
                let old = leaders.get(&(name.to_owned(), index));
                if new.0 >= 0 && old.is_some_and(|old| *old != new) {
                    let what = format!("the leader of {name}-{index} has changed; try again");
                    let failure = Failure::new(Exit::Unavailable, what);
                    return LookupError { failure, retry_timeout: Duration::MAX };
                }
            }
        }
    }
}

/// The result of one round of ListOffsets requests.
#[derive(Debug, Default)]
pub struct OffsetLookup {
    pub offsets: Offsets,
    /// The error of a partition that is missing from `offsets`: a refusal, or else the last one.
    error: Option<LookupError>,
}

#[derive(Debug)]
struct LookupError {
    failure: Failure,
    /// How long this error is worth retrying.
    retry_timeout: Duration,
}

impl OffsetLookup {
    fn set_error(&mut self, failure: Failure, retry_timeout: Duration) {
        if !self.error.as_ref().is_some_and(|earlier| earlier.failure.is_refusal()) {
            let retry_timeout = if failure.is_refusal() { Duration::ZERO } else { retry_timeout };
            self.error = Some(LookupError { failure, retry_timeout });
        }
    }

    /// Drops offsets that were not requested, and reports a partition that the responses omit.
    fn match_request(&mut self, requested: &[Partition]) {
        if self.offsets.keys().eq(requested) {
            return;
        }
        let offset = |it: &Partition| Some((it.clone(), *self.offsets.get(it)?));
        self.offsets = requested.iter().filter_map(offset).collect();
        let omitted = requested.iter().find(|it| !self.offsets.contains_key(it));
        if let (Some((topic, index)), None) = (omitted, &self.error) {
            let what = format!("the ListOffsets response omits partition {index} of topic {topic}");
            self.set_error(Failure::new(Exit::Failed, what), Duration::ZERO);
        }
    }

    fn add_response(&mut self, response: &ListOffsetsResponse) {
        for topic in &response.topics {
            for partition in &topic.partitions {
                let (name, index, code) =
                    (topic.name.as_str(), partition.partition_index, partition.error_code);
                if code == 0 {
                    self.offsets.insert((name.to_owned(), index), partition.offset);
                } else {
                    let what =
                        format!("cannot list the offsets of partition {index} of topic {name}");
                    let (error_message, retry_timeout) = match is_retriable_code(code) {
                        true if code == ErrorCode::KafkaStorageError.code() => {
                            (Some(STORAGE_ERROR_TEXT), STORAGE_ERROR_TIMEOUT)
                        }
                        // Before version 5, this code stands for OFFSET_NOT_AVAILABLE.
                        true if code == ErrorCode::LeaderNotAvailable.code() => {
                            (Some(NEW_LEADER_TEXT), Duration::MAX)
                        }
                        true => (None, Duration::MAX),
                        false => (None, Duration::ZERO),
                    };
                    self.set_error(Failure::from_code(code, what, error_message), retry_timeout);
                }
            }
        }
    }
}

/// Lists offsets in a single attempt, from all leaders at once, and returns those that were
/// available.
pub(crate) async fn list_once(
    cluster: &mut Cluster,
    partitions: &[Partition],
    spec: OffsetSpec,
    isolation: Isolation,
) -> OffsetLookup {
    let (mut lookup, mut calls) = (OffsetLookup::default(), Vec::new());
    for (leader, topics) in by_leader(cluster, partitions) {
        let Some(leader) = leader else {
            for (topic, partitions) in topics {
                lookup.set_error(no_leader(topic, &partitions), Duration::MAX);
            }
            continue;
        };
        let topics = topics.into_iter().flat_map(|(topic, partitions)| {
            list_offsets(topic_name(topic), partitions, spec).topics
        });
        let request = ListOffsetsRequest::default()
            .with_replica_id(BrokerId(-1))
            .with_isolation_level(isolation as i8)
            .with_topics(topics.collect());
        match cluster.broker(leader).await {
            Ok(client) => calls
                .push(async move { (leader, client.call(&request, LIST_OFFSETS_VERSION).await) }),
            Err(unreachable) => lookup.set_error(unreachable.into(), cluster.failover_timeout()),
        }
    }
    for (leader, response) in join_all(calls).await {
        match response {
            Ok(response) => lookup.add_response(&response),
            Err(error) => {
                cluster.disconnect(leader);
                lookup.set_error(cluster.request_failure(leader, &error).into(), Duration::MAX);
            }
        }
    }
    lookup.match_request(partitions);
    lookup
}

/// Returns the first offset on the leader's disk (KIP-405), if the leader responds with one.
pub(crate) async fn local_start(cluster: &mut Cluster, topic: &str, partition: i32) -> Option<i64> {
    let (timestamp, version) = EARLIEST_LOCAL;
    cluster.version::<ListOffsetsRequest>(version..=version)?;
    let request = list_offsets(topic_name(topic), [partition], OffsetSpec::Time(timestamp));
    let client = cluster.broker(cluster.leader(topic, partition)?).await.ok()?;
    let response = client.call(&request, version).await.ok()?;
    let found = response.topics.first()?.partitions.first()?;
    (found.error_code == 0).then_some(found.offset)
}

/// Returns the partitions whose last stable offset is below the high watermark.
pub async fn blocked_partitions(cluster: &mut Cluster, partitions: &[Partition]) -> Vec<Partition> {
    // In this order, records that arrive in between don't look like an open transaction.
    let ends = list_once(cluster, partitions, OffsetSpec::End, Isolation::ReadUncommitted).await;
    let stable = list_once(cluster, partitions, OffsetSpec::End, Isolation::ReadCommitted).await;
    let blocked =
        stable.offsets.into_iter().filter(|(of, stable)| ends.offsets.get(of) > Some(stable));
    blocked.map(|(partition, _)| partition).collect()
}

/// Groups partitions by their leader and then by topic. Those without a leader come first.
pub(crate) fn by_leader<'a>(
    cluster: &Cluster,
    partitions: impl IntoIterator<Item = &'a Partition>,
) -> BTreeMap<Option<BrokerId>, BTreeMap<&'a str, Vec<i32>>> {
    let mut by_leader: BTreeMap<_, BTreeMap<&str, Vec<i32>>> = BTreeMap::new();
    for (topic, partition) in partitions {
        let leader = cluster.leader(topic, *partition);
        by_leader.entry(leader).or_default().entry(topic).or_default().push(*partition);
    }
    by_leader
}

/// Returns the requested partitions of a topic, or all of them if none were requested.
pub fn select_partitions(
    cluster: &Cluster,
    topic: &str,
    requested: &[i32],
) -> Result<Vec<Partition>, Failure> {
    let (existing, requested) = (cluster.partitions(topic), BTreeSet::from_iter(requested));
    if let Some(missing) = requested.iter().find(|partition| !existing.contains(partition)) {
        let last = existing.last().copied().unwrap_or(0);
        let what = format!("topic {topic} has no partition {missing}, only 0 to {last}");
        return Err(Failure::new(Exit::NotFound, what));
    }
    let wanted = existing
        .into_iter()
        .filter(|existing| requested.is_empty() || requested.contains(existing));
    Ok(wanted.map(|partition| (topic.to_owned(), partition)).collect())
}

#[cfg(test)]
mod tests {
    use kafka_protocol::messages::ApiKey;

    use super::*;
    use crate::scripted_broker::{ScriptedBroker, bind, connect_to, encoded, metadata};

    #[tokio::test]
    async fn a_response_that_omits_a_partition_is_an_error() {
        let (listener, port) = bind().await;
        let script = move |key| match key {
            ApiKey::Metadata => encoded(&metadata(&[port], &[1]), METADATA_VERSION),
            _ => encoded(&ListOffsetsResponse::default(), LIST_OFFSETS_VERSION),
        };
        let _broker = ScriptedBroker::start(listener, std::sync::Arc::new(script));
        let mut cluster = connect_to(port).await;
        cluster.refresh(None).await.unwrap();
        let partitions = [("t".to_owned(), 0)];
        let ranges = offset_ranges(&mut cluster, &partitions, Isolation::ReadUncommitted).await;
        assert!(ranges.unwrap_err().to_string().contains("omits partition 0 of topic t"));
    }

    #[tokio::test]
    async fn a_lookup_leaves_a_silent_leader_once_it_is_replaced() {
        let ((listener, port), (_silent, silent_port)) = (bind().await, bind().await);
        let mut response = ListOffsetsResponse::default().with_topics(vec![<_>::default()]);
        response.topics[0].name = topic_name("t");
        response.topics[0].partitions.push(<_>::default());
        response.topics[0].partitions[0].offset = 7;
        let script = move |key| match key {
            ApiKey::Metadata => encoded(&metadata(&[port], &[1]), METADATA_VERSION),
            _ => encoded(&response, LIST_OFFSETS_VERSION),
        };
        let _broker = ScriptedBroker::start(listener, std::sync::Arc::new(script));
        let mut cluster = connect_to(port).await;
        cluster.metadata = metadata(&[port, silent_port], &[2]);
        let partitions = [("t".to_owned(), 0)];
        let lookup = offset_ranges(&mut cluster, &partitions, Isolation::ReadUncommitted);
        let ranges = tokio::time::timeout(Duration::from_secs(60), lookup).await.unwrap().unwrap();
        assert_eq!(ranges[&partitions[0]], OffsetRange { start: 7, end: 7 });
    }

    #[test]
    fn a_position_is_clamped_to_the_offset_range() {
        let range = OffsetRange { start: 10, end: 20 };
        let time = Position::Time(Utc::now().fixed_offset());
        for (position, by_time, expected) in [
            (Position::Start, None, 10),
            (Position::End, None, 20),
            (Position::Offset(15), None, 15),
            (Position::Offset(3), None, 10),
            (Position::Offset(30), None, 20),
            (Position::BeforeEnd(3), None, 17),
            (Position::BeforeEnd(30), None, 10),
            (time, Some(12), 12),
            (time, Some(-1), 20),
            (time, None, 20),
        ] {
            assert_eq!(range.resolve(position, by_time), expected, "{position:?}");
        }
    }

    #[test]
    fn the_error_of_a_leader_with_a_stale_high_watermark_names_min_insync_replicas() {
        let mut response = ListOffsetsResponse::default().with_topics(vec![<_>::default()]);
        response.topics[0].partitions.push(<_>::default());
        response.topics[0].partitions[0].error_code = ErrorCode::LeaderNotAvailable.code();
        let mut lookup = OffsetLookup::default();
        lookup.add_response(&response);
        let text = lookup.error.expect("an error").failure.to_string();
        assert!(text.contains("lower min.insync.replicas"), "{text}");
    }
}
