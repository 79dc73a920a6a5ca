//! Reads all partitions of a topic together, and hands out their records in the order of time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use kafka_protocol::messages::{BrokerId, FetchResponse, fetch_response::PartitionData};
use tidelog_client::{
    ClientError, Cluster, Retries, is_passing,
    requests::{FETCH_VERSION, fetch, topic_name},
};
use tidelog_protocol::records::KeyedRecord;
use tidelog_types::ErrorCode;
use tokio::task::JoinSet;

use super::log::PartitionLog;
use crate::{
    cluster::{DISK_PATIENCE, no_leader},
    failure::{DISK_FAILS, Exit, Failure, explain},
    group::commit_offsets,
    offsets::{self, Isolation, Offsets, Reach},
    output::note,
};

/// What one answer may take, over all its partitions.
const ANSWER_BYTES_MAX: i32 = 32 << 20;
/// What one partition may take of it, at least and at most.
const PARTITION_BYTES: (i32, i32) = (64 << 10, 4 << 20);
/// How long a broker keeps a fetch that it has nothing for.
const WAIT_MS: i32 = 500;
/// How often whoever follows a topic looks for new partitions.
pub(super) const LOOK_AGAIN: Duration = Duration::from_secs(10);

/// A topic that is being read.
pub(super) struct Reader {
    cluster: Cluster,
    topic: String,
    isolation: Isolation,
    logs: BTreeMap<i32, PartitionLog>,
    /// One fetch at a time for each leader: another would wait behind it.
    fetches: JoinSet<Answer>,
    busy: BTreeSet<BrokerId>,
    /// Since brokers began to fail.
    patience: Option<Retries>,
    /// The partition whose record was last handed out, and until when no other has one.
    run: Option<(i32, i64)>,
    /// Partitions that cannot be read on, in the order in which that was found.
    pub given_up: Vec<GivenUp>,
}

/// Where a partition cannot be read on, and why.
#[derive(Debug)]
pub(super) struct GivenUp {
    pub partition: i32,
    pub offset: i64,
    pub why: String,
}

struct Answer {
    leader: BrokerId,
    answer: Result<FetchResponse, ClientError>,
}

impl Reader {
    pub fn new(
        cluster: Cluster,
        topic: String,
        isolation: Isolation,
        logs: impl IntoIterator<Item = PartitionLog>,
    ) -> Reader {
        let logs = logs.into_iter().map(|log| (log.partition, log)).collect();
        Reader {
            cluster,
            topic,
            isolation,
            logs,
            fetches: JoinSet::new(),
            busy: BTreeSet::new(),
            patience: None,
            run: None,
            given_up: Vec::new(),
        }
    }

    /// The next record by time, if every partition that has more has shown its own. Of several with
    /// one time, the partition that was last read goes on.
    pub fn next(&mut self) -> Option<(i32, KeyedRecord)> {
        let goes_on = match self.run {
            Some((partition, until)) => self.peek(partition).is_some_and(|time| time <= until),
            None => false,
        };
        if !goes_on {
            self.run = self.find_first();
        }
        let (partition, _) = self.run?;
        let record = self.logs.get_mut(&partition).and_then(PartitionLog::pop);
        record.map(|record| (partition, record))
    }

    /// The partition with the earliest record, and the time of the next partition's.
    fn find_first(&mut self) -> Option<(i32, i64)> {
        let last = self.run.map(|(partition, _)| partition);
        let partitions: Vec<i32> = self.logs.keys().copied().collect();
        let mut heads = Vec::with_capacity(partitions.len());
        for partition in partitions {
            match self.peek(partition) {
                Some(time) => heads.push((time, Some(partition) != last, partition)),
                None if self.logs[&partition].is_at_end || self.logs[&partition].is_given_up => {}
                None => return None,
            }
        }
        heads.sort_unstable();
        let until = heads.get(1).map_or(i64::MAX, |(time, _, _)| *time);
        heads.first().map(|(_, _, partition)| (*partition, until))
    }

    /// The time of a partition's next record.
    fn peek(&mut self, partition: i32) -> Option<i64> {
        let log = self.logs.get_mut(&partition)?;
        let time = |record: Option<&KeyedRecord>| record.map(|record| record.facts.timestamp_ms);
        match log.peek().map(time) {
            Ok(time) => time,
            Err(error) => {
                self.give_up(partition, error.to_string());
                // A batch may have some good records before the bad one.
                self.logs.get_mut(&partition)?.peek().ok().and_then(time)
            }
        }
    }

    /// Whether there will never be another record. Whoever follows a topic gets those that are
    /// there when a partition is given up, and no new ones.
    pub fn is_done(&self) -> bool {
        let ends = !self.given_up.is_empty();
        let is_done = |log: &PartitionLog| log.is_done() || ends && log.is_at_end && log.is_empty();
        self.logs.values().all(is_done)
    }

    /// Reads no more of a partition. The others go on.
    fn give_up(&mut self, partition: i32, why: String) {
        let Some(log) = self.logs.get_mut(&partition).filter(|log| !log.is_given_up) else {
            return;
        };
        log.is_given_up = true;
        let offset = log.position;
        let is_first = self.given_up.is_empty();
        self.given_up.push(GivenUp { partition, offset, why });
        if is_first && !self.is_done() {
            note(&format!(
                "partition {partition} cannot be read at offset {offset}; other partitions go on"
            ));
        }
    }

    /// Commits for a group what was handed out since the last time.
    pub async fn commit(&mut self, group: &str, committed: &mut Offsets) -> Result<(), Failure> {
        let next = |log: &PartitionLog| ((self.topic.clone(), log.partition), log.next());
        let mut moved: Offsets = self.logs.values().map(next).collect();
        // Behind an open transaction we read less than the group has.
        moved.retain(|partition, offset| committed.get(partition).is_none_or(|had| had < offset));
        if moved.is_empty() {
            return Ok(());
        }
        commit_offsets(&mut self.cluster, group, &moved).await?;
        committed.append(&mut moved);
        Ok(())
    }

    /// Asks for more where there is nothing left, and waits for one of the answers.
    pub async fn fetch(&mut self) -> Result<(), Failure> {
        self.ask().await?;
        if let Some(answered) = self.fetches.join_next().await {
            let Answer { leader, answer } = answered.expect("a fetch does not panic");
            self.busy.remove(&leader);
            match answer {
                Ok(answer) => self.take(answer).await?,
                Err(error @ (ClientError::Disconnected(_) | ClientError::TimedOut(_))) => {
                    self.cluster.hang_up(leader);
                    self.look_again(self.cluster.unanswered(leader, &error).into()).await?;
                }
                Err(error) => return Err(self.cluster.unanswered(leader, &error).into()),
            }
        }
        Ok(())
    }

    /// Asks who leads what now, and begins to read partitions that are new.
    pub async fn look_for_partitions(&mut self) -> Result<(), Failure> {
        self.cluster.find_topics(std::slice::from_ref(&self.topic)).await?;
        for partition in self.cluster.partitions(&self.topic) {
            let new = || PartitionLog::new(partition, 0, None, 0);
            self.logs.entry(partition).or_insert_with(new);
        }
        Ok(())
    }

    /// Whether the leader refuses the whole partition for damage. It then also refuses an offset
    /// beyond the end, which is otherwise only out of range.
    pub async fn is_all_refused(&mut self, partition: i32) -> bool {
        let Some(leader) = self.cluster.leader(&self.topic, partition) else { return false };
        let Ok(client) = self.cluster.broker(leader).await else { return false };
        let request = fetch(topic_name(&self.topic), [(partition, i64::MAX)], PARTITION_BYTES.0);
        let Ok(answer) = client.call(&request, FETCH_VERSION).await else { return false };
        let mut partitions = answer.responses.iter().flat_map(|topic| &topic.partitions);
        partitions.any(|found| found.error_code == ErrorCode::KafkaStorageError.code())
    }

    async fn ask(&mut self) -> Result<(), Failure> {
        let mut wanted: BTreeMap<BrokerId, Vec<(i32, i64)>> = BTreeMap::new();
        for log in self.logs.values().filter(|log| log.is_empty() && !log.is_done()) {
            let Some(leader) = self.cluster.leader(&self.topic, log.partition) else {
                let failure = no_leader(&self.topic, &[log.partition]);
                return self.look_again(failure).await;
            };
            wanted.entry(leader).or_default().push((log.partition, log.position));
        }
        wanted.retain(|leader, _| !self.busy.contains(leader));
        for (leader, positions) in wanted {
            let client = match self.cluster.broker(leader).await {
                Ok(client) => client,
                // It was there before, and may come back.
                Err(failure) => return self.look_again(failure.into()).await,
            };
            let share = ANSWER_BYTES_MAX / i32::try_from(positions.len()).unwrap_or(i32::MAX);
            let share = share.clamp(PARTITION_BYTES.0, PARTITION_BYTES.1);
            let request = fetch(topic_name(&self.topic), positions, share)
                .with_max_bytes(ANSWER_BYTES_MAX)
                .with_max_wait_ms(WAIT_MS)
                .with_isolation_level(self.isolation as i8);
            self.busy.insert(leader);
            self.fetches.spawn(async move {
                let answer = client.call(&request, FETCH_VERSION).await;
                Answer { leader, answer }
            });
        }
        Ok(())
    }

    async fn take(&mut self, answer: FetchResponse) -> Result<(), Failure> {
        self.run = None;
        if answer.error_code != 0 {
            let failure = Failure::of_code(answer.error_code, "a fetch is refused", None);
            return self.look_again(failure).await;
        }
        let mut partitions: Vec<PartitionData> =
            answer.responses.into_iter().flat_map(|topic| topic.partitions).collect();
        let mut trouble = None;
        for partition in &mut partitions {
            match partition.error_code {
                0 => self.take_records(partition),
                code if code == ErrorCode::OffsetOutOfRange.code() => {
                    self.find_start(partition.partition_index).await?;
                }
                code if self.is_damaged(partition.partition_index, code) => {
                    let why = explain(code, Some(DISK_FAILS));
                    self.give_up(partition.partition_index, why);
                }
                code => {
                    let (number, topic) = (partition.partition_index, &self.topic);
                    let what = format!("cannot read partition {number} of {topic}");
                    let failure = Failure::of_code(code, what, None);
                    if !is_passing(code) {
                        return Err(failure);
                    }
                    trouble = Some(failure);
                }
            }
        }
        match trouble {
            Some(failure) => self.look_again(failure).await,
            None => {
                self.patience = None;
                Ok(())
            }
        }
    }

    /// Whether a partition's error is one of the broker's disk that does not pass.
    fn is_damaged(&mut self, partition: i32, code: i16) -> bool {
        let patience = DISK_PATIENCE.min(self.cluster.retry.timeout);
        let log = self.logs.get_mut(&partition);
        code == ErrorCode::KafkaStorageError.code()
            && log.is_some_and(|log| log.find_refused(Instant::now()) >= patience)
    }

    fn take_records(&mut self, partition: &mut PartitionData) {
        let Some(log) = self.logs.get_mut(&partition.partition_index) else { return };
        let records = partition.records.take().unwrap_or_default();
        let reached = match self.isolation {
            Isolation::ReadCommitted => partition.last_stable_offset,
            Isolation::ReadUncommitted => partition.high_watermark,
        };
        if records.is_empty() && log.position < reached {
            // A busy broker had no room for it in this answer, or it was compacted away.
            log.find_nothing(Instant::now());
            return;
        }
        let aborted = partition.aborted_transactions.iter().flatten();
        let aborted: Vec<_> = aborted.map(|of| (of.producer_id.0, of.first_offset)).collect();
        if let Err(error) = log.take(records, &aborted, reached) {
            self.give_up(partition.partition_index, error.to_string());
        }
    }

    /// Retention was faster than we: goes on where the log starts now.
    async fn find_start(&mut self, partition: i32) -> Result<(), Failure> {
        let key = (self.topic.clone(), partition);
        let reaches = offsets::reaches(&mut self.cluster, &[key], self.isolation).await?;
        let (Some(Reach { start, end }), Some(log)) =
            (reaches.into_values().next(), self.logs.get_mut(&partition))
        else {
            return Ok(());
        };
        let lost = log.position;
        if lost >= start {
            let what = format!("partition {partition} of {} now ends at {end}", self.topic);
            let what =
                format!("{what}, before offset {lost}: records were lost, or it is a new topic");
            return Err(Failure::new(Exit::Failed, what));
        }
        note(&format!(
            "partition {partition}: offsets {lost} to {} were deleted unread",
            start - 1
        ));
        log.skip_to(start);
        Ok(())
    }

    /// Brokers fail, or leaders have changed: rests, and finds out who leads now.
    async fn look_again(&mut self, failure: Failure) -> Result<(), Failure> {
        let retry = self.cluster.retry;
        self.patience.get_or_insert_with(|| retry.start()).backoff(failure).await?;
        let topics = [self.topic.clone()];
        match self.cluster.refresh(Some(&topics)).await.map_err(Failure::from) {
            // A broker that is being restarted is asked again.
            Err(Failure::Told { exit: Exit::NoAnswer, .. }) | Ok(()) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}
