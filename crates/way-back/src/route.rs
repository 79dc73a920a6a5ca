//! Copies the partitions that have the same leader here, and the same leader in Kafka.
//!
//! A route has one write in flight, which covers all its partitions. The copier drops a route at
//! any point if its partitions change, and the appenders then treat that write as unanswered.

use std::{
    cell::Cell,
    ops::Range,
    rc::Rc,
    time::{Duration, SystemTime},
};

use futures_util::future::join;
use kafka_protocol::messages::{BrokerId, produce_response::PartitionProduceResponse};
use tidelog_mirror::way_back::appender::{Failure, Task};
use tidelog_types::{ErrorCode, Offset, batch_header::NO_TIMESTAMP};
use tokio::time::{Instant, sleep_until};

use crate::{
    Logger,
    brokers::{Brokers, Connection, Result, Side, Trouble},
    log_slice::{Difference, DifferenceKind, LogSlice},
    logs::{FetchLimits, Log, Lookup},
    membership::Tenure,
    partition::{Comparison, LogPair, Partition, SharedPartition},
    writes::{Markers, WRITE_RIGHT, stamped},
};

/// The shortest time between two fetches that find little. Each costs the leader work for every
/// partition.
const IDLE_FETCH_INTERVAL: Duration = Duration::from_millis(20);
const FETCH_WAIT_MS: i32 = 250;
/// How long a route writes before it fetches for the partitions that have nothing left.
const WRITE_PERIOD: Duration = Duration::from_millis(100);
/// The time between two searches for foreign writes.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const PARTITION_FETCH_BYTES_MIN: usize = 64 << 10;
/// The most markers in a request, and for one partition. Kafka appends them one by one.
const MARKERS_MAX: usize = 5000;
const PARTITION_MARKERS_MAX: usize = 500;

/// Kafka Streams deletes the processed records of these topics itself, and gives them no retention.
pub(crate) const REPARTITION_SUFFIX: &str = "-repartition";

/// The leaders of a route: the one here, and the one in Kafka.
pub(crate) type Leaders = (BrokerId, BrokerId);
/// The leaders, and which of their routes it is.
pub(crate) type RouteId = (Leaders, usize);

/// What all routes share.
pub(crate) struct RouteContext {
    pub mirror: String,
    pub tenure: Tenure,
    /// How many fetched bytes each route may hold.
    pub buffer_bytes: Cell<usize>,
    pub log: Rc<Logger>,
}

pub(crate) struct Route {
    context: Rc<RouteContext>,
    leaders: Leaders,
    tidelog: Brokers,
    kafka: Brokers,
    /// Sorted by name.
    members: Vec<Member>,
    /// The member that the next fetch names first. The leader fills its response in that order.
    first_fetched: usize,
}

struct Member {
    logs: LogPair,
    state: SharedPartition,
    /// What this cluster has from the appender's position on.
    slice: LogSlice,
}

/// A batch in flight.
struct SentBatch {
    member: usize,
    records: i32,
    bytes: usize,
}

impl Route {
    pub fn new(
        context: Rc<RouteContext>,
        tidelog: Brokers,
        kafka: Brokers,
        partitions: Vec<(LogPair, SharedPartition)>,
    ) -> Route {
        let (first, _) = &partitions[0];
        let leaders = (first.own.leader.broker, first.kafka.leader.broker);
        let to_member = |(logs, state)| Member { logs, state, slice: LogSlice::default() };
        let members = partitions.into_iter().map(to_member).collect();
        Route { context, leaders, tidelog, kafka, members, first_fetched: 0 }
    }

    pub async fn run(mut self) {
        let mut checked_at = Instant::now();
        loop {
            let began_at = Instant::now();
            self.locate().await;
            let mut is_busy = self.compare().await;
            if checked_at.elapsed() >= CHECK_INTERVAL {
                self.find_foreign_writes().await;
                checked_at = Instant::now();
            }
            is_busy |= self.fetch(is_busy).await;
            let writing_since = Instant::now();
            while self.has_offsets() && writing_since.elapsed() < WRITE_PERIOD {
                if !self.write().await {
                    break;
                }
            }
            if !is_busy && writing_since.elapsed() < WRITE_PERIOD {
                sleep_until(began_at + IDLE_FETCH_INTERVAL).await;
            }
        }
    }

    async fn locate(&mut self) {
        let due = self.members_with(|task| task == Task::Locate);
        if due.is_empty() {
            return;
        }
        let logs = self.kafka_logs(&due);
        let located = async { self.kafka.broker(self.leaders.1).await?.locate(&logs).await };
        let results = for_each_of(located.await, due.len());
        for (index, result) in due.into_iter().zip(results) {
            self.update(index, |partition, now| match result {
                Ok(log) if log.stable != log.end => {
                    let cause = format!(
                        "{} has an open transaction or unreplicated records in Kafka, from offset \
                         {} on",
                        partition.name, log.stable
                    );
                    partition.on_error(Trouble::passing(cause), now);
                }
                Ok(log) => {
                    partition.appender.on_located(log, now);
                    partition.resume_if_equal(now);
                }
                Err(trouble) => partition.on_error(trouble, now),
            });
        }
    }

    /// Compares some records of each partition that needs it. Returns whether any were equal.
    async fn compare(&mut self) -> bool {
        let mut has_advanced = false;
        let mut connections = None;
        for index in self.members_with(|task| matches!(task, Task::Compare(_))) {
            if connections.is_none() {
                connections = Some(self.connect().await);
            }
            let member = &self.members[index];
            let Task::Compare(offsets) = member.task(self.now()) else { continue };
            let history = member.state.borrow().history();
            let result = match connections.clone().expect("just connected") {
                Ok((own, kafka)) => member.logs.compare(&own, &kafka, offsets, history).await,
                Err(trouble) => Err(trouble),
            };
            let context = Rc::clone(&self.context);
            self.update(index, |partition, now| match result {
                Ok(Comparison::Equal { up_to, has_removed_records }) => {
                    partition.appender.on_equal(up_to);
                    partition.was_compacted |= has_removed_records;
                    partition.resume_if_equal(now);
                    has_advanced = true;
                }
                Ok(Comparison::Different(difference)) => {
                    partition.on_difference(difference, &context.mirror, now);
                }
                Err(trouble) => partition.on_error(trouble, now),
            });
        }
        has_advanced
    }

    async fn connect(&self) -> Result<(Connection, Connection)> {
        Ok((self.tidelog.broker(self.leaders.0).await?, self.kafka.broker(self.leaders.1).await?))
    }

    async fn find_foreign_writes(&mut self) {
        let ready = self.members_with(|task| task == Task::Copy);
        let requested_at = self.now();
        let results = self.high_watermarks(&ready).await;
        for (index, result) in ready.into_iter().zip(results) {
            self.update(index, |partition, now| match result {
                Ok(offset) => {
                    partition.appender.on_high_watermark(offset, now);
                    if partition.appender.task(now) == Task::Copy {
                        partition.checked_at = Some(requested_at);
                    }
                }
                Err(trouble) => partition.on_error(trouble, now),
            });
        }
    }

    async fn high_watermarks(&self, members: &[usize]) -> Vec<Result<Offset>> {
        if members.is_empty() {
            return Vec::new();
        }
        let logs = self.kafka_logs(members);
        let offsets = async {
            self.kafka.broker(self.leaders.1).await?.offsets(Lookup::HighWatermark, &logs).await
        };
        for_each_of(offsets.await, members.len())
    }

    /// Fetches for the partitions that have nothing to write. Returns whether more may be waiting.
    async fn fetch(&mut self, is_busy: bool) -> bool {
        let buffer_bytes = self.context.buffer_bytes.get();
        let held_bytes: usize = self.members.iter().map(|member| member.slice.bytes()).sum();
        let mut hungry = self.members_with(|task| task == Task::Copy);
        hungry.retain(|index| self.members[*index].slice.is_empty());
        if hungry.is_empty() || held_bytes >= buffer_bytes {
            return false;
        }
        let first = hungry.partition_point(|index| *index < self.first_fetched);
        hungry.rotate_left(first);
        let limits = FetchLimits {
            response_bytes: buffer_bytes - held_bytes,
            partition_bytes: (buffer_bytes / self.members.len()).max(PARTITION_FETCH_BYTES_MIN),
            wait_ms: if is_busy || self.has_offsets() { 0 } else { FETCH_WAIT_MS },
        };
        let wanted = Vec::from_iter(hungry.iter().map(|index| {
            let member = &self.members[*index];
            (member.logs.own.clone(), member.state.borrow().appender.position())
        }));
        let fetched =
            async { self.tidelog.broker(self.leaders.0).await?.fetch(&wanted, limits).await };
        let results = for_each_of(fetched.await, hungry.len());
        let mut is_behind = false;
        for (index, result) in hungry.into_iter().zip(results) {
            match result {
                Ok(Some(slice)) if slice.is_empty() => {
                    self.members[index].state.borrow_mut().trouble.clear();
                }
                Ok(Some(slice)) => {
                    let name = &self.members[index].logs.own.name;
                    if slice.bytes() == 0 && !name.topic.ends_with(REPARTITION_SUFFIX) {
                        let Range { start, end } = slice.offsets();
                        let text = format!(
                            "{name} from offset {start} to {end}, which Tidelog has deleted"
                        );
                        (self.context.log)("skipping", &text);
                    }
                    is_behind |= slice.bytes() >= limits.partition_bytes / 2;
                    self.members[index].state.borrow_mut().was_compacted |=
                        slice.has_removed_records();
                    self.members[index].slice = slice;
                    self.first_fetched = index + 1;
                }
                Ok(None) => self.on_beyond_end(index).await,
                Err(trouble) => {
                    self.update(index, |partition, now| partition.on_error(trouble, now))
                }
            }
        }
        is_behind
    }

    /// This cluster has lost records that Kafka has, or a new leader has yet to commit them.
    async fn on_beyond_end(&mut self, index: usize) {
        let log = &self.members[index].logs.own;
        let end = async {
            self.tidelog.broker(self.leaders.0).await?.offset(Lookup::HighWatermark, log).await
        };
        let end = end.await;
        let context = Rc::clone(&self.context);
        self.update(index, |partition, now| match end {
            Ok(offset) if offset < partition.appender.position() => {
                let difference = Difference { offset, kind: DifferenceKind::BeyondEnd };
                partition.on_difference(difference, &context.mirror, now);
            }
            Ok(_) => {}
            Err(trouble) => partition.on_error(trouble, now),
        });
    }

    /// Writes each partition's next batch, and then its next markers. Returns whether it could.
    async fn write(&mut self) -> bool {
        match self.kafka.broker(self.leaders.1).await {
            Ok(leader) => self.write_batches(&leader).await && self.write_markers(&leader).await,
            Err(trouble) => {
                for index in self.members_with(|task| task == Task::Copy) {
                    self.update(index, |partition, now| partition.on_error(trouble.clone(), now));
                }
                false
            }
        }
    }

    async fn write_batches(&mut self, leader: &Connection) -> bool {
        let mut sent = Vec::new();
        let mut batches = Vec::new();
        for index in 0..self.members.len() {
            let member = &mut self.members[index];
            let bytes_max = member.state.borrow().batch_bytes_max;
            match member.slice.take_batch(bytes_max) {
                Ok(Some(entry)) => {
                    let records = entry.batch_header().records_count;
                    let producer = member.state.borrow_mut().appender.begin_batch(records);
                    sent.push(SentBatch { member: index, records, bytes: entry.len() });
                    batches.push((member.logs.kafka.name.clone(), stamped(entry, producer)));
                }
                Ok(None) => {}
                Err(damage) => self.update(index, |partition, now| {
                    let trouble = damage.in_partition(Side::Tidelog, &partition.name);
                    partition.on_error(trouble, now);
                }),
            }
        }
        if batches.is_empty() {
            return true;
        }
        self.context.tenure.require().await;
        let responses = leader.produce(&batches).await;
        let is_answered = responses.is_ok();
        let responses = responses.map(|responses| responses.into_iter().map(Ok).collect());
        for (batch, response) in sent.iter().zip(for_each_of(responses, sent.len())) {
            self.update(batch.member, |partition, now| match response {
                Ok(response) => on_produced(partition, batch, &response, now),
                Err(trouble) => partition.on_failed(trouble, Failure::Unanswered, now),
            });
        }
        is_answered
    }

    async fn write_markers(&mut self, leader: &Connection) -> bool {
        let mut due = Vec::from_iter(0..self.members.len());
        due.retain(|index| self.members[*index].slice.unused_offsets() > 0);
        let count_max = (MARKERS_MAX / due.len().max(1)).clamp(1, PARTITION_MARKERS_MAX) as i64;
        let wall_seconds = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |it| it.as_secs() as i64);
        let mut sent = Vec::new();
        let mut markers = Vec::new();
        for index in due {
            let now = self.now();
            let member = &mut self.members[index];
            let count = member.slice.unused_offsets().min(count_max);
            let producer =
                member.state.borrow_mut().appender.begin_markers(count, now, wall_seconds);
            match producer {
                Some(producer) => {
                    member.slice.take_unused(count);
                    markers.push(Markers { name: member.logs.kafka.name.clone(), producer, count });
                    sent.push(index);
                }
                None => member.slice = LogSlice::default(),
            }
        }
        if markers.is_empty() {
            return true;
        }
        self.context.tenure.require().await;
        // The leader handles a connection's requests in order.
        let logs = self.kafka_logs(&sent);
        let ends = leader.offsets(Lookup::HighWatermark, &logs);
        let (results, ends) = join(leader.write_markers(&markers), ends).await;
        let results = match results {
            Ok(results) => results,
            Err(trouble) => {
                for index in sent {
                    self.update(index, |partition, now| {
                        partition.on_failed(trouble.clone(), Failure::Unanswered, now);
                    });
                }
                return false;
            }
        };
        let ends = for_each_of(ends, sent.len());
        for ((index, result), end) in sent.into_iter().zip(results).zip(ends) {
            self.update(index, |partition, now| match result.and(end) {
                Ok(end) => on_stored(partition, end, now),
                Err(trouble) => partition.on_error(trouble, now),
            });
        }
        true
    }

    /// Changes a partition's state, and drops its slice unless that continues Kafka's log.
    fn update(&mut self, index: usize, change: impl FnOnce(&mut Partition, Duration)) {
        let now = self.now();
        let member = &mut self.members[index];
        change(&mut member.state.borrow_mut(), now);
        if member.slice.is_empty() || member.task(now) != Task::Copy {
            member.slice = LogSlice::default();
        } else {
            let position = member.state.borrow().appender.position();
            assert_eq!(member.slice.offsets().start, position, "{}", member.logs.own.name);
        }
    }

    fn members_with(&self, selects: impl Fn(Task) -> bool) -> Vec<usize> {
        let now = self.now();
        (0..self.members.len()).filter(|index| selects(self.members[*index].task(now))).collect()
    }

    fn kafka_logs(&self, members: &[usize]) -> Vec<Log> {
        members.iter().map(|index| self.members[*index].logs.kafka.clone()).collect()
    }

    fn has_offsets(&self) -> bool {
        self.members.iter().any(|member| !member.slice.is_empty())
    }

    fn now(&self) -> Duration {
        self.context.tenure.elapsed()
    }
}

impl Member {
    fn task(&self, now: Duration) -> Task {
        self.state.borrow().appender.task(now)
    }
}

/// Turns the failure of a whole request into one for each partition.
fn for_each_of<T>(results: Result<Vec<Result<T>>>, count: usize) -> Vec<Result<T>> {
    results.unwrap_or_else(|trouble| (0..count).map(|_| Err(trouble.clone())).collect())
}

fn on_produced(
    partition: &mut Partition,
    batch: &SentBatch,
    response: &PartitionProduceResponse,
    now: Duration,
) {
    let name = &partition.name;
    let subject = format_args!("the batch at offset {} of {name}", partition.appender.position());
    let Err(trouble) = Side::Kafka.check(response.error_code, subject, WRITE_RIGHT) else {
        // Kafka responds with a time only for a duplicate, or if it has replaced the timestamps.
        if response.log_append_time_ms == NO_TIMESTAMP {
            on_stored(partition, Offset(response.base_offset).plus(batch.records.into()), now);
        } else {
            let cause = format!("Kafka may not have stored a batch of {name} as it was sent");
            partition.on_error(Trouble::passing(cause), now);
        }
        return;
    };
    let of_record =
        response.record_errors.first().and_then(|it| it.batch_index_error_message.as_deref());
    let mut trouble = trouble.with_message(of_record.or(response.error_message.as_deref()));
    match ErrorCode::from_wire(response.error_code) {
        Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) if batch.records > 1 => {
            partition.batch_bytes_max = batch.bytes.min(partition.batch_bytes_max) / 2;
        }
        Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => {
            partition.batch_bytes_max = usize::MAX;
            let remedy = format!(
                "its only record has {} bytes, so raise the topic's max.message.bytes in Kafka",
                batch.bytes
            );
            trouble.remedy = Some(remedy);
        }
        Some(
            ErrorCode::InvalidTimestamp
            | ErrorCode::InvalidRecord
            | ErrorCode::CorruptMessage
            | ErrorCode::UnsupportedCompressionType,
        ) => {
            let remedy = "give the topic the same settings in Kafka as in Tidelog";
            trouble.remedy = Some(remedy.to_owned());
        }
        _ => {}
    }
    partition.on_error(trouble, now);
}

fn on_stored(partition: &mut Partition, end: Offset, now: Duration) {
    if partition.appender.on_stored(end, now) {
        partition.trouble.clear();
    } else {
        let cause = format!("a write to {} has ended at another offset, {end}", partition.name);
        partition.trouble.set(Trouble::passing(cause), now);
    }
}
