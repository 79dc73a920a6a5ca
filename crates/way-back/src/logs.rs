//! Looks up offsets and fetches records at the leaders of either cluster.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kafka_protocol::messages::{
    BrokerId, FetchRequest, ListOffsetsRequest,
    fetch_request::{FetchPartition, FetchTopic},
    fetch_response::PartitionData,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use tidelog_client::request_builders::topic_name;
use tidelog_mirror::obstacle::PartitionName;
use tidelog_types::{ErrorCode, Offset, ProducerId};

use crate::{
    brokers::{Brokers, Connection, Leadership, Listing, Result, Side, Trouble},
    log_slice::LogSlice,
};

/// The size of a fetch that a comparison reads.
pub(crate) const COMPARED_BYTES: usize = 1 << 20;
/// The replica id with which a client may look beyond the high watermark.
const DEBUGGING_REPLICA: BrokerId = BrokerId(-2);
const CONSUMER: BrokerId = BrokerId(-1);
/// The first version of Fetch that names topics by id (KIP-516).
const TOPIC_IDS_FROM: i16 = 13;

/// A partition with its leader in one cluster.
#[derive(Debug, Clone)]
pub(crate) struct Log {
    pub name: PartitionName,
    pub leader: Leadership,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lookup {
    Start,
    LastStable,
    HighWatermark,
    LogEnd,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchLimits {
    pub response_bytes: usize,
    pub partition_bytes: usize,
    pub wait_ms: i32,
}

/// The results of a response's partitions.
pub(crate) struct ByPartition<'a, T> {
    side: Side,
    results: BTreeMap<(&'a str, i32), T>,
}

impl<'a, T> ByPartition<'a, T> {
    pub fn new(side: Side) -> ByPartition<'a, T> {
        ByPartition { side, results: BTreeMap::new() }
    }

    pub fn add(&mut self, topic: &'a str, results: impl Iterator<Item = (i32, T)>) {
        self.results.extend(results.map(|(index, result)| ((topic, index), result)));
    }

    pub fn get<'b>(&'b self, name: &'b PartitionName) -> Result<&'b T> {
        let results: &BTreeMap<(&str, i32), T> = &self.results;
        let omitted = || Trouble::passing(format!("{}'s response lacks {name}", self.side));
        results.get(&(&*name.topic, name.partition)).ok_or_else(omitted)
    }
}

impl Listing {
    pub fn log(&self, side: Side, name: &PartitionName) -> Result<Log> {
        match self.leader(name) {
            Some(leader) => Ok(Log { name: name.clone(), leader }),
            None => Err(Trouble::passing(format!("{name} has no leader in {side}"))),
        }
    }
}

impl Connection {
    /// Looks up an offset in partitions that this broker leads. The results have their order.
    pub async fn offsets(&self, lookup: Lookup, logs: &[Log]) -> Result<Vec<Result<Offset>>> {
        let partition = |log: &Log| {
            ListOffsetsPartition::default()
                .with_partition_index(log.name.partition)
                .with_current_leader_epoch(log.leader.leader_epoch)
                .with_timestamp(if lookup == Lookup::Start { -2 } else { -1 })
        };
        let topics = logs.chunk_by(|a, b| a.name.topic == b.name.topic).map(|logs| {
            ListOffsetsTopic::default()
                .with_name(topic_name(&logs[0].name.topic))
                .with_partitions(logs.iter().map(partition).collect())
        });
        let request = ListOffsetsRequest::default()
            .with_replica_id(if lookup == Lookup::LogEnd { DEBUGGING_REPLICA } else { CONSUMER })
            .with_isolation_level((lookup == Lookup::LastStable).into())
            .with_topics(topics.collect());
        let response = self.call(&request).await?;
        let mut found = ByPartition::new(self.side);
        for topic in &response.topics {
            found.add(&topic.name, topic.partitions.iter().map(|it| (it.partition_index, it)));
        }
        let offset_of = |log: &Log| {
            let result = found.get(&log.name)?;
            self.side.check(result.error_code, &log.name, "Read on the topic")?;
            match result.offset {
                offset @ 0.. => Ok(Offset(offset)),
                _ => Err(Trouble::passing(format!("{} has no offset for {}", self.side, log.name))),
            }
        };
        Ok(logs.iter().map(offset_of).collect())
    }

    pub async fn offset(&self, lookup: Lookup, log: &Log) -> Result<Offset> {
        self.offsets(lookup, std::slice::from_ref(log)).await?.remove(0)
    }

    /// Reads the committed records of partitions that this broker leads. The results have their
    /// order. A result is `None` if the offset is beyond the end of the log.
    pub async fn fetch(
        &self,
        logs: &[(Log, Offset)],
        limits: FetchLimits,
    ) -> Result<Vec<Result<Option<LogSlice>>>> {
        let response = self.call(&fetch_request(logs, limits)).await?;
        self.client.throttle(response.throttle_time_ms);
        self.side.check(response.error_code, "a fetch", "Read on the topics")?;
        let has_ids = self.version::<FetchRequest>() >= Some(TOPIC_IDS_FROM);
        let mut found = BTreeMap::new();
        for topic in &response.responses {
            let key = if has_ids { topic.topic_id.as_bytes() } else { topic.topic.as_bytes() };
            found.extend(topic.partitions.iter().map(|it| ((key, it.partition_index), it)));
        }
        let mut slices = Vec::new();
        for (log, offset) in logs {
            let key =
                if has_ids { log.leader.topic_id.as_bytes() } else { log.name.topic.as_bytes() };
            slices.push(match found.get(&(key, log.name.partition)) {
                Some(data) => self.to_slice(log, *offset, data).await,
                // A broker leaves out the partitions of a user who exceeds a quota.
                None => Ok(Some(LogSlice::without_records(*offset..*offset))),
            });
        }
        Ok(slices)
    }

    /// Like [`Connection::fetch`], for one partition. The slice is empty beyond the end of the log.
    pub async fn read(&self, log: &Log, offset: Offset) -> Result<LogSlice> {
        let limits = FetchLimits {
            response_bytes: COMPARED_BYTES,
            partition_bytes: COMPARED_BYTES,
            wait_ms: 0,
        };
        let slice = self.fetch(&[(log.clone(), offset)], limits).await?.remove(0)?;
        Ok(slice.unwrap_or_else(|| LogSlice::without_records(offset..offset)))
    }

    async fn to_slice(
        &self,
        log: &Log,
        offset: Offset,
        data: &PartitionData,
    ) -> Result<Option<LogSlice>> {
        if data.error_code == ErrorCode::OffsetOutOfRange.code() {
            let start = self.offset(Lookup::Start, log).await?;
            return Ok((offset < start).then(|| LogSlice::without_records(offset..start)));
        }
        self.side.check(data.error_code, &log.name, "Read on the topic")?;
        let aborted = data.aborted_transactions.iter().flatten();
        let aborted = Vec::from_iter(
            aborted.map(|it| (ProducerId(it.producer_id.0), Offset(it.first_offset))),
        );
        let batches = data.records.as_deref().unwrap_or_default();
        match LogSlice::from_response(offset, batches, &aborted) {
            Ok(slice) => Ok(Some(slice)),
            Err(damage) => Err(damage.in_partition(self.side, &log.name)),
        }
    }
}

fn fetch_request(logs: &[(Log, Offset)], limits: FetchLimits) -> FetchRequest {
    let partition = |(log, offset): &(Log, Offset)| {
        FetchPartition::default()
            .with_partition(log.name.partition)
            .with_current_leader_epoch(log.leader.leader_epoch)
            .with_fetch_offset(offset.0)
            .with_partition_max_bytes(limits.partition_bytes as i32)
    };
    let topics = logs.chunk_by(|a, b| a.0.name.topic == b.0.name.topic).map(|logs| {
        let (first, _) = &logs[0];
        FetchTopic::default()
            .with_topic(topic_name(&first.name.topic))
            .with_topic_id(first.leader.topic_id)
            .with_partitions(logs.iter().map(partition).collect())
    });
    FetchRequest::default()
        .with_replica_id(CONSUMER)
        .with_max_wait_ms(limits.wait_ms)
        .with_min_bytes(1)
        .with_max_bytes(limits.response_bytes as i32)
        .with_isolation_level(1)
        .with_session_epoch(-1)
        .with_topics(topics.collect())
}

impl Brokers {
    /// Looks up an offset in each of these partitions, which are sorted, or fails.
    pub async fn offsets<'a>(
        &self,
        listing: &Listing,
        lookup: Lookup,
        names: impl IntoIterator<Item = &'a PartitionName>,
    ) -> Result<BTreeMap<PartitionName, Offset>> {
        let mut by_leader: BTreeMap<BrokerId, Vec<Log>> = BTreeMap::new();
        for name in names {
            let log = listing.log(self.side, name)?;
            by_leader.entry(log.leader.broker).or_default().push(log);
        }
        let calls = by_leader
            .iter()
            .map(async |(leader, logs)| self.broker(*leader).await?.offsets(lookup, logs).await);
        let mut offsets = BTreeMap::new();
        for (logs, results) in by_leader.values().zip(join_all(calls).await) {
            for (log, offset) in logs.iter().zip(results?) {
                offsets.insert(log.name.clone(), offset?);
            }
        }
        Ok(offsets)
    }
}
