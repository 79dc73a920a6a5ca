//! Fetches all partitions of a topic and merges their records in timestamp order.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::messages::{BrokerId, FetchResponse, fetch_response::PartitionData};
use tidelog_client::{
    ClientError, Cluster, Retries, is_retriable_code,
    request_builders::{FETCH_VERSION, fetch, topic_name},
};
use tidelog_protocol::batch::record_iterator::KeyedRecord;
use tidelog_types::{ErrorCode, Uuid};
use tokio::task::JoinSet;

use super::partition_buffer::{
    DECODED_RECORDS_MAX, DECOMPRESSED_BYTES_MAX, Marking, PartitionBuffer, TransactionMark,
};
use crate::{
    command_error::{Exit, Failure, STORAGE_ERROR_TEXT, explain},
    connection_errors::{STORAGE_ERROR_TIMEOUT, no_leader},
    group::reset::commit_offsets,
    offset_lookup::{self, Isolation, OffsetRange, Offsets},
};

/// The lower and upper bound of the per-partition fetch size.
const PARTITION_BYTES: (i32, i32) = (64 << 10, 4 << 20);
/// How long a broker may hold a fetch that has no data yet (`max_wait_ms`).
const WAIT_MS: i32 = 500;
/// How often `--follow` checks for new partitions.
pub const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// How much a [`Reader`] may read at once.
#[derive(Debug, Clone, Copy)]
pub struct ReadLimits {
    /// The size limit of one fetch response, over all its partitions.
    pub fetch_bytes_max: i32,
    /// The size limit of one decompressed batch.
    pub decompressed_bytes_max: usize,
    /// The reader skips records that are further than this behind the end of their partition.
    pub lag_max: i64,
}

impl ReadLimits {
    pub const COMMAND: ReadLimits = ReadLimits {
        fetch_bytes_max: 32 << 20,
        decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
        lag_max: i64::MAX,
    };
}

/// A consumer of one topic that merges the records of its partitions.
pub struct Reader {
    cluster: Cluster,
    topic: String,
    /// The id that the topic must keep. Fetches and commits name a topic only by its name.
    topic_id: Option<Uuid>,
    isolation: Isolation,
    /// Whether records get a [`TransactionMark`].
    marks: bool,
    limits: ReadLimits,
    logs: BTreeMap<i32, PartitionBuffer>,
    /// The last partition for which each leader returned records. Its next fetch begins after that
    /// one, so that full responses starve no partition.
    last_served: BTreeMap<BrokerId, i32>,
    /// In-flight fetches, at most one per leader: a second one would queue behind the first.
    fetches: JoinSet<CompletedFetch>,
    busy: BTreeSet<BrokerId>,
    /// The retry deadline, set when fetches begin to fail.
    retry_deadline: Option<Retries>,
    /// The order of the partitions, while each one with more data has a record buffered.
    merge: Option<Merge>,
    /// The partition of the last chunk, at which the search for the next one begins.
    chunk_partition: i32,
    /// Partitions that became unreadable, in order of discovery.
    pub failed: Vec<FailedPartition>,
    /// Messages that the caller should take and show.
    pub notes: Vec<String>,
    /// The size of all batches fetched so far.
    pub fetched_bytes: u64,
}

/// The partitions that have a record buffered.
struct Merge {
    /// The partition of the last returned record.
    current: i32,
    /// The other partitions, each after the timestamp of its next record.
    others: BinaryHeap<Reverse<(i64, i32)>>,
}

/// The offset at which a partition became unreadable, and the reason.
#[derive(Debug)]
#[allow(missing_docs, reason = "the type describes its fields")]
pub struct FailedPartition {
    pub partition: i32,
    pub offset: i64,
    pub why: String,
}

/// Some records of one batch.
pub struct Chunk {
    pub partition: i32,
    pub records: Vec<KeyedRecord>,
    pub mark: Option<TransactionMark>,
    /// The partition's end offset at the time of the fetch.
    pub log_end: i64,
}

struct CompletedFetch {
    leader: BrokerId,
    isolation: Isolation,
    response: Result<FetchResponse, ClientError>,
}

impl Reader {
    pub fn new(
        cluster: Cluster,
        topic: String,
        isolation: Isolation,
        logs: impl IntoIterator<Item = PartitionBuffer>,
        limits: ReadLimits,
    ) -> Reader {
        let mut logs = BTreeMap::from_iter(logs.into_iter().map(|log| (log.partition, log)));
        logs.values_mut().for_each(|it| it.decompressed_bytes_max = limits.decompressed_bytes_max);
        Reader {
            cluster,
            topic,
            topic_id: None,
            isolation,
            marks: false,
            limits,
            logs,
            last_served: BTreeMap::new(),
            fetches: JoinSet::new(),
            busy: BTreeSet::new(),
            retry_deadline: None,
            merge: None,
            chunk_partition: 0,
            failed: Vec::new(),
            notes: Vec::new(),
            fetched_bytes: 0,
        }
    }

    /// Makes the reader fail if the topic is created again, at one more request for each fetch.
    #[must_use]
    pub fn with_topic_id(self, topic_id: Option<Uuid>) -> Reader {
        Reader { topic_id, ..self }
    }

    /// Makes a `read_uncommitted` reader mark its chunks.
    pub(crate) fn with_marks(self) -> Reader {
        Reader { marks: self.isolation == Isolation::ReadUncommitted, ..self }
    }

    /// Returns the next record in timestamp order, once every partition with more data has a record
    /// buffered. On a tie, the partition that was read last wins.
    pub fn next_record(&mut self) -> Option<(i32, KeyedRecord)> {
        let mut merge = self.merge.take().or_else(|| self.start_merge())?;
        match self.peek(merge.current) {
            Some(time) => {
                if let Some(mut earliest) = merge.others.peek_mut()
                    && let Reverse((other_time, other)) = *earliest
                    && other_time < time
                {
                    *earliest = Reverse((time, merge.current));
                    merge.current = other;
                }
            }
            None if self.may_have_more(merge.current) => return None,
            None => Reverse((_, merge.current)) = merge.others.pop()?,
        }
        let partition = self.merge.insert(merge).current;
        let record = self.logs.get_mut(&partition).and_then(PartitionBuffer::pop);
        record.map(|record| (partition, record))
    }

    /// Returns some fetched records of one partition, or `None` if a fetch is needed. It doesn't
    /// merge the partitions, so the reader's memory doesn't grow with their number.
    pub fn next_chunk(&mut self) -> Option<Chunk> {
        let last = self.chunk_partition;
        let mut logs = self.logs.range(last..).chain(self.logs.range(..last));
        let (&partition, _) = logs.find(|(_, log)| !log.is_empty())?;
        self.chunk_partition = partition;
        let log = self.logs.get_mut(&partition)?;
        let decoded = log.decode_some(DECODED_RECORDS_MAX);
        let records = log.pop_decoded();
        let chunk = Chunk { partition, records, mark: log.mark, log_end: log.log_end };
        if let Err(error) = decoded {
            self.fail_partition(partition, error.to_string());
        }
        Some(chunk)
    }

    /// Starts to read a further partition, or a finished one again.
    pub fn add(&mut self, mut log: PartitionBuffer) {
        log.decompressed_bytes_max = self.limits.decompressed_bytes_max;
        self.logs.insert(log.partition, log);
        self.merge = None;
    }

    /// Stops reading a partition whose further records the caller doesn't need.
    pub fn remove(&mut self, partition: i32) {
        self.logs.remove(&partition);
        self.merge = None;
    }

    /// Returns the offset of the next record in each partition that is not finished.
    pub fn unfinished(&self) -> impl Iterator<Item = (i32, i64)> {
        self.logs
            .values()
            .filter(|log| !log.is_done())
            .map(|log| (log.partition, log.resume_offset()))
    }

    /// Returns whether the last fetch of each partition has reached its end.
    pub fn is_at_end(&self) -> bool {
        self.logs.values().all(|log| log.is_at_end)
    }

    /// Orders the partitions by their next record. Returns `None` if a fetch is needed first.
    fn start_merge(&mut self) -> Option<Merge> {
        let mut others = BinaryHeap::new();
        for partition in Vec::from_iter(self.logs.keys().copied()) {
            match self.peek(partition) {
                Some(time) => others.push(Reverse((time, partition))),
                None if self.may_have_more(partition) => return None,
                None => {}
            }
        }
        let Reverse((_, current)) = others.pop()?;
        Some(Merge { current, others })
    }

    fn may_have_more(&self, partition: i32) -> bool {
        let log = &self.logs[&partition];
        !log.is_at_end && !log.is_failed
    }

    /// Returns the timestamp of a partition's next record.
    fn peek(&mut self, partition: i32) -> Option<i64> {
        let log = self.logs.get_mut(&partition)?;
        let time = |record: Option<&KeyedRecord>| record.map(|record| record.info.timestamp_ms);
        match log.peek().map(time) {
            Ok(time) => time,
            Err(error) => {
                self.fail_partition(partition, error.to_string());
                // A batch may have some good records before the bad one.
                self.logs.get_mut(&partition)?.peek().ok().and_then(time)
            }
        }
    }

    /// Returns whether no more records will come. Once a partition has failed, `--follow` returns
    /// the existing records and doesn't wait for new ones.
    pub fn is_done(&self) -> bool {
        let ends = !self.failed.is_empty();
        let is_done =
            |log: &PartitionBuffer| log.is_done() || ends && log.is_at_end && log.is_empty();
        self.logs.values().all(is_done)
    }

    /// Stops reading a partition. The other partitions continue.
    fn fail_partition(&mut self, partition: i32, why: String) {
        let Some(log) = self.logs.get_mut(&partition).filter(|log| !log.is_failed) else {
            return;
        };
        log.is_failed = true;
        let offset = log.position;
        let is_first = self.failed.is_empty();
        self.failed.push(FailedPartition { partition, offset, why });
        if is_first && !self.is_done() {
            self.notes.push(format!(
                "partition {partition} cannot be read at offset {offset}; continuing with the \
                 other partitions"
            ));
        }
    }

    /// Commits the group's offsets for the records returned since the last commit.
    pub async fn commit(&mut self, group: &str, committed: &mut Offsets) -> Result<(), Failure> {
        let next =
            |log: &PartitionBuffer| ((self.topic.clone(), log.partition), log.resume_offset());
        let mut moved: Offsets = self.logs.values().map(next).collect();
        // Never move a commit backwards: an open transaction can hold this reader below the group's
        // offset.
        moved.retain(|partition, offset| committed.get(partition).is_none_or(|had| had < offset));
        if moved.is_empty() {
            return Ok(());
        }
        let found = self.current_topic_id(None).await;
        self.check_topic_id(found.ok().flatten())?; // a broker that is down fails no commit
        let leader_epoch = |partition| self.logs[&partition].leader_epoch;
        commit_offsets(&mut self.cluster, group, &moved, leader_epoch).await?;
        committed.append(&mut moved);
        Ok(())
    }

    /// Sends fetches for the partitions that need records, and waits for one response.
    pub async fn fetch(&mut self) -> Result<(), Failure> {
        self.send_fetches().await?;
        if let Some(joined) = self.fetches.join_next().await {
            let CompletedFetch { leader, isolation, response } =
                joined.expect("the fetch task must not panic");
            self.busy.remove(&leader);
            match response {
                Ok(response) => self.handle_response(leader, isolation, response).await?,
                Err(error @ (ClientError::Disconnected(_) | ClientError::TimedOut(_))) => {
                    self.cluster.disconnect(leader);
                    self.backoff_and_refresh(self.cluster.request_failure(leader, &error).into())
                        .await?;
                }
                Err(error) => return Err(self.cluster.request_failure(leader, &error).into()),
            }
        }
        Ok(())
    }

    /// Refreshes the metadata and starts reading any new partitions.
    pub async fn discover_partitions(&mut self) -> Result<(), Failure> {
        self.cluster.find_topics(std::slice::from_ref(&self.topic)).await?;
        for partition in self.cluster.partitions(&self.topic) {
            if !self.logs.contains_key(&partition) {
                self.add(PartitionBuffer::new(partition, 0, None, 0));
            }
        }
        Ok(())
    }

    /// Returns whether the leader rejects all fetches of the partition because of corruption. Such
    /// a leader returns a storage error even for an offset beyond the end, which is otherwise out
    /// of range.
    pub async fn is_offline(&mut self, partition: i32) -> bool {
        let Some(leader) = self.cluster.leader(&self.topic, partition) else { return false };
        let Ok(client) = self.cluster.broker(leader).await else { return false };
        let request = fetch(topic_name(&self.topic), [(partition, i64::MAX)], PARTITION_BYTES.0);
        let Ok(response) = client.call(&request, FETCH_VERSION).await else { return false };
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        partitions.any(|found| found.error_code == ErrorCode::KafkaStorageError.code())
    }

    async fn send_fetches(&mut self) -> Result<(), Failure> {
        let mut wanted: BTreeMap<BrokerId, Vec<(i32, i64)>> = BTreeMap::new();
        // Only a leader of a partition without records gets a fetch.
        let mut needed = BTreeSet::new();
        for log in self.logs.values().filter(|log| log.wants_records()) {
            match self.cluster.leader(&self.topic, log.partition) {
                Some(leader) => {
                    wanted.entry(leader).or_default().push((log.partition, log.position));
                    if log.is_empty() {
                        needed.insert(leader);
                    }
                }
                None if log.is_empty() => {
                    let failure = self.missing_leader(log.partition);
                    return self.backoff_and_refresh(failure).await;
                }
                None => {}
            }
        }
        wanted.retain(|leader, _| needed.contains(leader) && !self.busy.contains(leader));
        for (leader, mut positions) in wanted {
            let client = match self.cluster.broker(leader).await {
                Ok(client) => client,
                Err(refusal) if refusal.is_refusal() => return Err(refusal.into()),
                // The broker was reachable before, and may come back.
                Err(failure) => return self.backoff_and_refresh(failure.into()).await,
            };
            let needs_list = |(partition, _): &(i32, i64)| self.logs[partition].needs_aborted_list;
            let mut isolation = self.isolation;
            if positions.iter().any(needs_list) {
                positions.retain(needs_list);
                isolation = Isolation::ReadCommitted;
            }
            let last_served = self.last_served.get(&leader).copied();
            let served =
                positions.partition_point(|(partition, _)| Some(*partition) <= last_served);
            positions.rotate_left(served);
            let bytes_max = self.limits.fetch_bytes_max;
            let share = bytes_max / i32::try_from(positions.len()).unwrap_or(i32::MAX);
            let share = share.clamp(PARTITION_BYTES.0, PARTITION_BYTES.1);
            let request = fetch(topic_name(&self.topic), positions, share)
                .with_max_bytes(bytes_max)
                .with_max_wait_ms(WAIT_MS)
                .with_isolation_level(isolation as i8);
            self.busy.insert(leader);
            self.fetches.spawn(async move {
                let response = client.call(&request, FETCH_VERSION).await;
                let throttle =
                    |response: &FetchResponse| client.throttle(response.throttle_time_ms);
                CompletedFetch { leader, isolation, response: response.inspect(throttle) }
            });
        }
        Ok(())
    }

    fn missing_leader(&self, partition: i32) -> Failure {
        if self.cluster.is_deleted(&self.topic, partition) {
            return Failure::new(Exit::NotFound, format!("topic {} was deleted", self.topic));
        }
        no_leader(&self.topic, &[partition])
    }

    async fn handle_response(
        &mut self,
        leader: BrokerId,
        isolation: Isolation,
        response: FetchResponse,
    ) -> Result<(), Failure> {
        self.merge = None;
        if response.error_code != 0 {
            let failure =
                Failure::from_code(response.error_code, "the broker rejected a fetch", None);
            return self.backoff_and_refresh(failure).await;
        }
        let mut partitions: Vec<PartitionData> =
            response.responses.into_iter().flat_map(|topic| topic.partitions).collect();
        let has_records =
            |partition: &&PartitionData| !partition.records.iter().all(Bytes::is_empty);
        let last_served = partitions.iter().rfind(has_records).map(|it| it.partition_index);
        if last_served.is_some() {
            match self.current_topic_id(Some(leader)).await {
                Ok(found) => self.check_topic_id(found)?,
                Err(failure) => return self.backoff_and_refresh(failure).await,
            }
        }
        self.last_served.extend(last_served.map(|partition| (leader, partition)));
        let mut retriable = None;
        for partition in &mut partitions {
            // A partition may have failed while the fetch was in flight.
            let log = self.logs.get(&partition.partition_index);
            let Some(log) = log.filter(|log| !log.is_failed) else { continue };
            // Its buffered records come before the error, which a later fetch gets again.
            if !log.is_empty() && partition.error_code != 0 {
                continue;
            }
            match partition.error_code {
                // A throttled fetch is empty even if there are records.
                0 if response.throttle_time_ms > 0
                    && partition.records.iter().all(Bytes::is_empty) => {}
                0 => self.buffer_records(partition, isolation, last_served.is_some()).await,
                code if code == ErrorCode::OffsetOutOfRange.code() => {
                    self.skip_to_log_start(partition.partition_index).await?;
                }
                code if self.is_damaged(partition.partition_index, code) => {
                    let why = explain(code, Some(STORAGE_ERROR_TEXT));
                    self.fail_partition(partition.partition_index, why);
                }
                code => {
                    let (number, topic) = (partition.partition_index, &self.topic);
                    let what = format!("cannot read partition {number} of {topic}");
                    let failure = Failure::from_code(code, what, None);
                    if !is_retriable_code(code) {
                        return Err(failure);
                    }
                    retriable = Some(failure);
                }
            }
        }
        match retriable {
            Some(failure) => self.backoff_and_refresh(failure).await,
            None => {
                self.retry_deadline = None;
                Ok(())
            }
        }
    }

    async fn current_topic_id(
        &mut self,
        broker: Option<BrokerId>,
    ) -> Result<Option<Uuid>, Failure> {
        match self.topic_id {
            Some(_) => Ok(self.cluster.topic_id(&self.topic, broker).await?),
            None => Ok(None),
        }
    }

    fn check_topic_id(&self, found: Option<Uuid>) -> Result<(), Failure> {
        if found.is_none() || found == self.topic_id {
            return Ok(());
        }
        let text = format!("topic {} was deleted and created again", self.topic);
        Err(Failure::new(Exit::Failed, text).tip("run the command again to read the new topic"))
    }

    /// Returns whether a partition's error is a storage error that has outlasted its timeout.
    fn is_damaged(&mut self, partition: i32, code: i16) -> bool {
        let timeout = STORAGE_ERROR_TIMEOUT.min(self.cluster.retry.timeout);
        let log = self.logs.get_mut(&partition);
        code == ErrorCode::KafkaStorageError.code()
            && log.is_some_and(|log| log.on_storage_error(Instant::now()) >= timeout)
    }

    async fn buffer_records(
        &mut self,
        partition: &mut PartitionData,
        isolation: Isolation,
        may_be_full: bool,
    ) {
        let Some(log) = self.logs.get_mut(&partition.partition_index) else { return };
        let records = partition.records.take().unwrap_or_default();
        let log_end = match self.isolation {
            Isolation::ReadCommitted => partition.last_stable_offset,
            Isolation::ReadUncommitted => partition.high_watermark,
        };
        if records.is_empty() && partition.log_start_offset < 0 {
            return; // a new leader withholds records until it knows that they are committed
        }
        let (last_stable_offset, lists_aborted) =
            (partition.last_stable_offset, isolation == Isolation::ReadCommitted);
        let marking = self.marks.then_some(Marking { last_stable_offset, lists_aborted });
        if records.is_empty() && log.position < log_end {
            log.needs_aborted_list &= log.position < last_stable_offset;
            // Either the broker had no space in this response, or the records were compacted away.
            let was_at_end = log.is_at_end;
            if may_be_full {
                log.on_left_out()
            } else {
                log.on_empty_fetch(Instant::now())
            }
            if log.is_at_end && !was_at_end {
                self.on_empty_fetch_timeout(partition.partition_index).await;
            }
            return;
        }
        self.fetched_bytes += records.len() as u64;
        let aborted = partition.aborted_transactions.iter().flatten();
        let aborted: Vec<_> = aborted.map(|of| (of.producer_id.0, of.first_offset)).collect();
        match log.apply_and_mark(records, &aborted, log_end, marking) {
            Ok(()) => log.position = log.position.max(log_end.saturating_sub(self.limits.lag_max)),
            Err(error) => self.fail_partition(partition.partition_index, error.to_string()),
        }
    }

    /// Handles a partition whose fetches stay empty below its end. Records below the leader's local
    /// start exist, and take as long as the remote store does.
    async fn on_empty_fetch_timeout(&mut self, partition: i32) {
        let local_start =
            offset_lookup::local_start(&mut self.cluster, &self.topic, partition).await;
        let Some(log) = self.logs.get_mut(&partition) else { return };
        if local_start.is_none_or(|start| start <= log.position) {
            return self.notes.push(format!(
                "partition {partition} returns nothing from offset {} on: the records are \
                 compacted away, or its leader is overloaded",
                log.position
            ));
        }
        log.is_at_end = false;
        if log.empty_for(Instant::now()) >= self.cluster.retry.timeout {
            let why = "the broker's remote store is too slow, or reads from it are throttled";
            self.fail_partition(partition, why.to_owned());
        }
    }

    /// Handles an out-of-range offset: if retention deleted the next records, skips to the log
    /// start offset.
    async fn skip_to_log_start(&mut self, partition: i32) -> Result<(), Failure> {
        let key = (self.topic.clone(), partition);
        let ranges =
            offset_lookup::offset_ranges(&mut self.cluster, &[key], self.isolation).await?;
        let (Some(OffsetRange { start, end }), Some(log)) =
            (ranges.into_values().next(), self.logs.get_mut(&partition))
        else {
            return Ok(());
        };
        let lost = log.position;
        if lost >= start {
            let what = format!("partition {partition} of {} now ends at {end}", self.topic);
            let what = format!(
                "{what}, before offset {lost}: records were lost, or the topic was recreated"
            );
            return Err(Failure::new(Exit::Failed, what));
        }
        self.notes.push(format!(
            "partition {partition}: offsets {lost} to {} were deleted before they were read",
            start - 1
        ));
        log.skip_to(start);
        log.leader_epoch = -1;
        Ok(())
    }

    /// Backs off and refreshes the metadata after a broker failure or a leader change.
    async fn backoff_and_refresh(&mut self, failure: Failure) -> Result<(), Failure> {
        let retry = self.cluster.retry;
        self.retry_deadline.get_or_insert_with(|| retry.start()).backoff(failure).await?;
        let topics = [self.topic.clone()];
        match self.cluster.refresh(Some(&topics)).await.map_err(Failure::from) {
            // The broker may be restarting; the next attempt retries it.
            Err(Failure::Message { exit: Exit::Unavailable, .. }) | Ok(()) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}
