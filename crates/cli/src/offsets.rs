//! How far partitions reach, and where a place that somebody named lies in each of them.

use std::{collections::BTreeMap, time::Duration};

use kafka_protocol::messages::{BrokerId, ListOffsetsRequest, ListOffsetsResponse};
use tidelog_client::{
    Cluster, is_passing,
    requests::{Place, list_offsets, topic_name},
};
use tidelog_types::ErrorCode;

use crate::{
    cluster::{DISK_PATIENCE, no_leader},
    failure::{DISK_FAILS, Failure},
    position::Position,
};

/// The first that can leave open transactions out.
const LIST_OFFSETS_VERSION: i16 = 2;

/// A topic's name and a partition's number.
pub(crate) type Partition = (String, i32);

/// An offset in each of some partitions.
pub(crate) type Offsets = BTreeMap<Partition, i64>;

/// What counts as a partition's end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(i8)]
pub(crate) enum Isolation {
    /// Everything that is replicated.
    ReadUncommitted = 0,
    /// Nothing behind the first transaction that is open.
    ReadCommitted = 1,
}

/// The first and the last offset of a partition, the last exclusive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reach {
    pub start: i64,
    pub end: i64,
}

/// How far each of these partitions reaches.
///
/// # Errors
/// When a leader is not there in time.
pub(crate) async fn reaches(
    cluster: &mut Cluster,
    partitions: &[Partition],
    isolation: Isolation,
) -> Result<BTreeMap<Partition, Reach>, Failure> {
    let starts = all(cluster, partitions, Place::Start, isolation).await?;
    let ends = all(cluster, partitions, Place::End, isolation).await?;
    let reach = |(partition, start): (Partition, i64)| {
        // The start may have moved on between the two questions.
        let end = ends.get(&partition).map_or(start, |end| start.max(*end));
        (partition, Reach { start, end })
    };
    Ok(starts.into_iter().map(reach).collect())
}

/// All partitions of some topics, with the first and the last offset of each that tells them now.
/// One without a leader is not waited for.
pub(crate) async fn reaches_now(
    cluster: &mut Cluster,
    topics: &[String],
) -> (Vec<Partition>, Offsets, Offsets) {
    let all = |topic: &String| {
        let (topic, numbers) = (topic.clone(), cluster.partitions(topic));
        numbers.into_iter().map(move |number| (topic.clone(), number))
    };
    let partitions: Vec<Partition> = topics.iter().flat_map(all).collect();
    let isolation = Isolation::ReadUncommitted;
    let starts = some(cluster, &partitions, Place::Start, isolation).await.offsets;
    let ends = some(cluster, &partitions, Place::End, isolation).await.offsets;
    (partitions, starts, ends)
}

/// Where a place lies in each of these partitions.
///
/// # Errors
/// As [`reaches`].
pub(crate) async fn find(
    cluster: &mut Cluster,
    reaches: &BTreeMap<Partition, Reach>,
    position: Position,
) -> Result<Offsets, Failure> {
    let by_time = match position {
        Position::Time(time) => {
            let partitions: Vec<Partition> = reaches.keys().cloned().collect();
            let place = Place::Time(time.timestamp_millis().max(0));
            all(cluster, &partitions, place, Isolation::ReadUncommitted).await?
        }
        _ => Offsets::new(),
    };
    let place = |(partition, reach): (&Partition, &Reach)| {
        (partition.clone(), reach.place(position, by_time.get(partition).copied()))
    };
    Ok(reaches.iter().map(place).collect())
}

impl Reach {
    pub fn has_records(self) -> bool {
        self.start < self.end
    }

    /// The offset of a place, which is never outside of what is there. No record is that late where
    /// a time has none.
    fn place(self, position: Position, by_time: Option<i64>) -> i64 {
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

/// One offset for each partition; waits for leaders that are on their way.
async fn all(
    cluster: &mut Cluster,
    partitions: &[Partition],
    place: Place,
    isolation: Isolation,
) -> Result<Offsets, Failure> {
    let retries = cluster.retry.start();
    loop {
        let found = some(cluster, partitions, place, isolation).await;
        let Some(Miss { failure, passes_within }) = found.miss else { return Ok(found.offsets) };
        retries.within(passes_within).backoff(failure).await?;
        let mut topics: Vec<String> = partitions.iter().map(|(topic, _)| topic.clone()).collect();
        topics.dedup();
        cluster.refresh(Some(&topics)).await?;
    }
}

/// What one attempt has found.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub offsets: Offsets,
    /// Why a partition is not among them: the last reason of several.
    miss: Option<Miss>,
}

#[derive(Debug)]
struct Miss {
    failure: Failure,
    /// How long other attempts are worth it.
    passes_within: Duration,
}

impl Found {
    fn miss(&mut self, failure: Failure, passes_within: Duration) {
        self.miss = Some(Miss { failure, passes_within });
    }

    fn take(&mut self, answer: &ListOffsetsResponse) {
        for topic in &answer.topics {
            for found in &topic.partitions {
                let (name, index, code) =
                    (topic.name.as_str(), found.partition_index, found.error_code);
                if code == 0 {
                    self.offsets.insert((name.to_owned(), index), found.offset);
                } else {
                    let what = format!("no offsets of partition {index} of topic {name}");
                    let (words, passes_within) = match is_passing(code) {
                        true if code == ErrorCode::KafkaStorageError.code() => {
                            (Some(DISK_FAILS), DISK_PATIENCE)
                        }
                        true => (None, Duration::MAX),
                        false => (None, Duration::ZERO),
                    };
                    self.miss(Failure::of_code(code, what, words), passes_within);
                }
            }
        }
    }
}

/// The offsets that are to be had at the first attempt.
pub(crate) async fn some(
    cluster: &mut Cluster,
    partitions: &[Partition],
    place: Place,
    isolation: Isolation,
) -> Found {
    let mut found = Found::default();
    let mut by_leader: BTreeMap<BrokerId, BTreeMap<&str, Vec<i32>>> = BTreeMap::new();
    let mut leaderless: BTreeMap<&str, Vec<i32>> = BTreeMap::new();
    for (topic, partition) in partitions {
        let topics = match cluster.leader(topic, *partition) {
            Some(leader) => by_leader.entry(leader).or_default(),
            None => &mut leaderless,
        };
        topics.entry(topic).or_default().push(*partition);
    }
    for (topic, partitions) in leaderless {
        found.miss(no_leader(topic, &partitions), Duration::MAX);
    }
    for (leader, topics) in by_leader {
        let topics = topics.into_iter().flat_map(|(topic, partitions)| {
            list_offsets(topic_name(topic), partitions, place).topics
        });
        let request = ListOffsetsRequest::default()
            .with_replica_id(BrokerId(-1))
            .with_isolation_level(isolation as i8)
            .with_topics(topics.collect());
        match cluster.broker(leader).await {
            Ok(client) => match client.call(&request, LIST_OFFSETS_VERSION).await {
                Ok(answer) => found.take(&answer),
                Err(error) => {
                    cluster.hang_up(leader);
                    found.miss(cluster.unanswered(leader, &error).into(), Duration::MAX);
                }
            },
            Err(unreachable) => found.miss(unreachable.into(), cluster.death_patience()),
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use chrono::Utc;

    use super::*;

    #[test]
    fn a_place_is_never_outside_of_what_is_there() {
        let reach = Reach { start: 10, end: 20 };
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
            assert_eq!(reach.place(position, by_time), expected, "{position:?}");
        }
    }
}
