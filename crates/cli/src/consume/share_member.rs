//! `tidelog consume --share-group`: reads as a member of a share group, and accepts each record
//! once it is printed.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, RandomState},
    io,
    time::{Duration, Instant},
};

use kafka_protocol::{
    messages::{
        BrokerId, ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupHeartbeatRequest,
        share_acknowledge_request::{AcknowledgePartition, AcknowledgeTopic, AcknowledgementBatch},
        share_fetch_request::{FetchPartition, FetchTopic},
        share_fetch_response::PartitionData,
        share_group_heartbeat_response::TopicPartitions,
    },
    protocol::StrBytes,
};
use tidelog_admin::{
    command_error::{Exit, Failure},
    consume::partition_buffer::PartitionBuffer,
};
use tidelog_client::{
    Cluster,
    request_builders::{CoordinatorType, group_id, topic_name},
    shutdown_signal,
};
use tidelog_types::{ErrorCode, Uuid, share_messages::AcknowledgeType};

use super::{
    ConsumeArgs,
    printer::{Printer, UndecodedRecord},
};
use crate::{cluster_connection::connect, output::note};

const RECORDS_MAX: u64 = 500;
const FETCH_BYTES_MAX: i32 = 8 << 20;
/// How long one broker may wait for records. The brokers are asked in turn.
const FETCH_WAIT_MS: i32 = 100;
/// Without `--follow`, the command ends once it has received nothing for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A member of a share group. A session lasts until a fetch has records or an error.
struct ShareMember<'a> {
    args: &'a ConsumeArgs,
    group: &'a str,
    topic: &'a String,
    printer: Printer,
    cluster: Cluster,
    id: StrBytes,
    epoch: i32,
    assignment: TopicPartitions,
    /// The partitions and the next epoch of each open session.
    sessions: BTreeMap<BrokerId, (Vec<FetchTopic>, i32)>,
    printed: u64,
    /// Why a record was not printed. No later record is printed or accepted.
    undecoded: Option<Failure>,
}

/// Why a round of fetches ended early.
enum RoundError {
    /// A broker has failed, or a leader or coordinator has changed.
    Retriable(Failure),
    Fatal(Failure),
}

pub(super) async fn run(
    args: &ConsumeArgs,
    (group, topic): (&str, &String),
    mut printer: Printer,
) -> Result<(), Failure> {
    // Every acquired record is accepted, so it must be printed even beyond `--max`.
    printer.remaining = u64::MAX;
    let mut cluster = connect(&args.brokers).await?;
    printer.find_registry(args, &mut cluster).await?;
    cluster.find_topics(std::slice::from_ref(topic)).await?;
    if cluster.version::<ShareFetchRequest>(1..=1).is_none() {
        return Err(Failure::new(Exit::Failed, "the broker's release has no share groups"));
    }
    shutdown_signal::listen(|| ())?;
    let id = Uuid(std::array::from_fn(|index| RandomState::new().hash_one(index) as u8));
    let (id, assignment) = (id.to_string().into(), TopicPartitions::default());
    let mut member = ShareMember {
        args,
        group,
        topic,
        printer,
        cluster,
        id,
        epoch: 0,
        assignment,
        sessions: BTreeMap::new(),
        printed: 0,
        undecoded: None,
    };
    let outcome = member.consume().await;
    let outcome = member.undecoded.take().map_or(outcome, Err);
    member.epoch = -1;
    // If this fails, the coordinator removes the member when its session ends.
    let _ = tokio::time::timeout(IDLE_TIMEOUT, member.heartbeat()).await;
    if outcome.is_ok() && member.printed == 0 {
        note("no records were available; by default, a new share group starts at the topic's end");
    }
    outcome
}

impl ShareMember<'_> {
    async fn consume(&mut self) -> Result<(), Failure> {
        let (mut idle_since, mut retries) = (Instant::now(), None);
        while self.remaining() > 0 && !shutdown_signal::is_requested() {
            let printed = self.printed;
            match self.round().await {
                Ok(()) if self.printed > printed || retries.is_some() => {
                    (idle_since, retries) = (Instant::now(), None);
                }
                Ok(()) if !self.args.follow && idle_since.elapsed() > IDLE_TIMEOUT => break,
                Ok(()) => {}
                // At the limit, only the last acknowledgement can have failed.
                Err(RoundError::Retriable(failure)) if self.remaining() > 0 => {
                    retries.get_or_insert(self.cluster.retry.start()).backoff(failure).await?;
                    self.cluster.refresh(Some(std::slice::from_ref(self.topic))).await?;
                }
                Err(RoundError::Retriable(failure) | RoundError::Fatal(failure)) => {
                    return Err(failure);
                }
            }
        }
        Ok(())
    }

    /// Heartbeats, and fetches once from each leader of the assigned partitions.
    async fn round(&mut self) -> Result<(), RoundError> {
        self.heartbeat().await?;
        if self.assignment.partitions.is_empty() {
            return self.check(ErrorCode::UnknownTopicOrPartition.code(), None);
        }
        let mut by_leader: BTreeMap<Option<BrokerId>, Vec<FetchPartition>> = BTreeMap::new();
        for index in &self.assignment.partitions {
            let partition = FetchPartition::default().with_partition_index(*index);
            by_leader.entry(self.cluster.leader(self.topic, *index)).or_default().push(partition);
        }
        for (leader, partitions) in by_leader.into_iter().rev() {
            match leader {
                _ if self.remaining() == 0 => break,
                Some(leader) => self.fetch(leader, partitions).await?,
                None => self.check(ErrorCode::LeaderNotAvailable.code(), None)?,
            }
        }
        Ok(())
    }

    async fn heartbeat(&mut self) -> Result<(), RoundError> {
        let request = ShareGroupHeartbeatRequest::default()
            .with_group_id(group_id(self.group))
            .with_member_id(self.id.clone())
            .with_member_epoch(self.epoch)
            .with_subscribed_topic_names(Some(vec![topic_name(self.topic)]));
        let client = self.cluster.coordinator(CoordinatorType::Group, self.group).await;
        let response = client.map_err(|it| RoundError::Fatal(it.into()))?.call(&request, 1).await;
        // After an error the epoch is 0, with which the member rejoins.
        self.epoch = response.as_ref().map_or(0, |response| response.member_epoch);
        let response = response.map_err(|error| retriable(&error))?;
        if let Some(mut assignment) = response.assignment {
            self.assignment = assignment.topic_partitions.pop().unwrap_or_default();
        }
        self.check(response.error_code, response.error_message.as_deref())
    }

    async fn fetch(
        &mut self,
        leader: BrokerId,
        partitions: Vec<FetchPartition>,
    ) -> Result<(), RoundError> {
        let (topic_id, records) =
            (self.assignment.topic_id, self.remaining().min(RECORDS_MAX) as i32);
        let topic = FetchTopic::default().with_topic_id(topic_id).with_partitions(partitions);
        let topics = vec![topic];
        let session = self.sessions.remove(&leader).filter(|(fetched, _)| *fetched == topics);
        let epoch = session.map_or(0, |(_, epoch)| epoch);
        let request = ShareFetchRequest::default()
            .with_share_session_epoch(epoch)
            .with_group_id(Some(group_id(self.group)))
            .with_member_id(Some(self.id.clone()))
            .with_max_wait_ms(FETCH_WAIT_MS)
            .with_min_bytes(1)
            .with_max_bytes(FETCH_BYTES_MAX)
            .with_max_records(records)
            .with_batch_size(records)
            .with_topics(topics);
        let client = self.cluster.broker(leader).await.map_err(retriable)?;
        let response = client.share_fetch(&request).await.map_err(|error| retriable(&error))?;
        self.check(response.error_code, response.error_message.as_deref())?;
        let fetched = || response.responses.iter().flat_map(|topic| &topic.partitions);
        if fetched().all(|it| it.error_code == 0 && it.acquired_records.is_empty()) {
            self.sessions.insert(leader, (request.topics, epoch.checked_add(1).unwrap_or(1)));
            return Ok(());
        }
        let mut printed = Vec::new();
        for data in fetched() {
            match self.print(data).await {
                Ok(accepted) => printed.push(accepted),
                Err(error) => {
                    note_released(fetched());
                    return Err(RoundError::Fatal(error.into()));
                }
            }
        }
        if self.undecoded.is_some() {
            note_released(fetched());
        }
        // Closing the session releases the records that are not accepted.
        printed.retain(|it| self.undecoded.is_none() || !it.acknowledgement_batches.is_empty());
        let topic = AcknowledgeTopic::default().with_topic_id(topic_id).with_partitions(printed);
        let request = ShareAcknowledgeRequest::default()
            .with_group_id(request.group_id)
            .with_member_id(request.member_id)
            .with_share_session_epoch(-1)
            .with_topics(vec![topic]);
        let confirmed = client.call(&request, 1).await.map_err(|error| retriable(&error))?;
        let results = confirmed.responses.iter().flat_map(|topic| &topic.partitions);
        for data in fetched().filter(|_| self.remaining() > 0) {
            self.check(data.error_code, data.error_message.as_deref())?;
        }
        let codes = results.map(|it| it.error_code);
        codes.chain([confirmed.error_code]).try_for_each(|code| self.check(code, None))
    }

    /// Prints a partition's acquired records, and returns their acceptance.
    async fn print(&mut self, data: &PartitionData) -> io::Result<AcknowledgePartition> {
        let (partition, acquired) = (data.partition_index, &data.acquired_records);
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut buffer = PartitionBuffer::new(partition, 0, None, i64::MAX);
        buffer
            .apply_fetch(data.records.clone().unwrap_or_default(), &[], i64::MAX)
            .map_err(invalid)?;
        let mut records = Vec::new();
        while self.undecoded.is_none() && buffer.peek().map_err(invalid)?.is_some() {
            let record = buffer.pop().expect("a peeked record must still be buffered");
            let offset = record.info.offset.0;
            if acquired.iter().any(|it| (it.first_offset..=it.last_offset).contains(&offset)) {
                records.push(record);
            }
        }
        let mut last_accepted = if self.undecoded.is_some() { -1 } else { i64::MAX };
        match self.printer.print(self.topic, &vec![partition; records.len()], &records).await? {
            Some(UndecodedRecord { index, failure }) => {
                self.printed += index as u64;
                self.undecoded = Some(failure);
                last_accepted = records[index].info.offset.0 - 1;
            }
            None => self.printed += records.len() as u64,
        }
        self.printer.flush()?;
        let batches = acquired.iter().filter(|it| it.first_offset <= last_accepted).map(|range| {
            AcknowledgementBatch::default()
                .with_first_offset(range.first_offset)
                .with_last_offset(range.last_offset.min(last_accepted))
                .with_acknowledge_types(vec![AcknowledgeType::Accept as i8])
        });
        let accepted = AcknowledgePartition::default().with_partition_index(partition);
        Ok(accepted.with_acknowledgement_batches(batches.collect()))
    }

    fn remaining(&self) -> u64 {
        let max = if self.undecoded.is_some() { 0 } else { self.args.max.unwrap_or(u64::MAX) };
        max.saturating_sub(self.printed)
    }

    fn check(&self, code: i16, message: Option<&str>) -> Result<(), RoundError> {
        use ErrorCode::{FencedMemberEpoch, InvalidRecordState, UnknownMemberId};
        let expired = [FencedMemberEpoch, UnknownMemberId, InvalidRecordState].map(ErrorCode::code);
        let failure = || Failure::from_code(code, format!("share group {}", self.group), message);
        match code {
            0 => Ok(()),
            _ if tidelog_client::is_retriable_code(code) || expired.contains(&code) => {
                Err(retriable(failure()))
            }
            _ => Err(RoundError::Fatal(failure())),
        }
    }
}

/// Warns that a stop has used up a delivery of the records that were acquired but not accepted.
fn note_released<'a>(fetched: impl Iterator<Item = &'a PartitionData>) {
    let acquired = fetched.flat_map(|data| &data.acquired_records);
    let count = acquired.map(|range| range.delivery_count).max().unwrap_or(1);
    note(&format!(
        "the records that were not accepted now have a delivery count of up to {count}. At the \
         delivery count limit (5 by default), the share group drops them, so fix the cause before \
         you consume again"
    ));
}

fn retriable(error: impl Into<Failure>) -> RoundError {
    RoundError::Retriable(error.into())
}
