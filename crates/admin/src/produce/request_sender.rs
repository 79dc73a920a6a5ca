//! Sends produce requests with retries, and tracks which input lines were written.

use std::{
    collections::{BTreeMap, VecDeque},
    num::NonZero,
    thread::available_parallelism,
    time::{Duration, Instant},
};

use bytes::Bytes;
use kafka_protocol::messages::{
    BrokerId, DescribeConfigsRequest, InitProducerIdRequest, ProduceResponse,
    produce_response::PartitionProduceResponse,
};
use tidelog_client::{
    Client, ClientError, Cluster, Retries, is_retriable_code,
    request_builders::{
        DESCRIBE_CONFIGS_VERSION, INIT_PRODUCER_ID_VERSION, PRODUCE_VERSION, TOPIC_RESOURCE,
        config_resource, init_producer_id, produce_batches, topic_name,
    },
};
use tidelog_types::{
    BATCH_HEADER_LEN, Compression, ErrorCode, ProducerEpoch, ProducerId, acl::AclOperation,
    transaction_messages::ProducerIdAndEpoch,
};
use tokio::task::{JoinHandle, spawn_blocking, yield_now};

use super::{
    partitioner::{BATCH_BYTES, Batch, Queues, take_next_write},
    report::{IncompleteWrite, Written},
};
use crate::{
    command_error::{Exit, Failure},
    connection_errors::no_leader,
    rights::Rights,
};

/// `acks=all`: wait for every in-sync replica.
const ACKS_ALL: i16 = -1;
/// The batches of one partition that may be in flight. A broker recognises a retry of so many.
const IN_FLIGHT_MAX: usize = 5;
/// After a slower attempt, further requests could time out while they wait for the first.
const FAST_ATTEMPT_MAX: Duration = Duration::from_secs(1);
/// Kafka forgets a producer by its last record's timestamp, by default after a day. This leaves
/// room for a lower `producer.id.expiration.ms`.
const REMEMBERED_AGE_MS_MAX: i64 = 3_600_000;
const MAX_MESSAGE_BYTES: &str = "max.message.bytes";

/// An idempotent producer for one topic. The producer id lets brokers deduplicate retries.
pub struct Writer {
    cluster: Cluster,
    topic: String,
    compression: Compression,
    identity: ProducerIdAndEpoch,
    /// The next sequence number of each partition.
    sequences: BTreeMap<i32, i32>,
    /// Whether the last attempt was fast, and had no error and no throttling. Otherwise each leader
    /// gets one request at a time.
    is_pipelining: bool,
    /// Whether the topic has rejected a batch of the usual size, as it will reject the next ones.
    has_split: bool,
    /// Whether a copied record was so old that a broker may forget this producer at any time.
    may_be_forgotten: bool,
    /// A size that the topic has allowed for a batch, or `usize::MAX` if its limit can't be read.
    allowed_bytes: usize,
    /// How many requests are encoded at the same time.
    encoding_max: usize,
    pub written: BTreeMap<i32, Written>,
}

/// A Produce request that has at most one batch for each partition.
#[derive(Default)]
struct PlannedRequest {
    batches: Vec<PlannedBatch>,
    bytes_max: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PlannedBatch {
    partition: i32,
    /// The number of the partition's batches that precede it in the queue.
    position: usize,
}

struct InFlightRequest {
    leader: BrokerId,
    client: Client,
    batches: Vec<PlannedBatch>,
    response: JoinHandle<Result<ProduceResponse, ClientError>>,
}

/// The outcomes of an attempt, by partition and by the batch's position in its queue.
type Outcomes = BTreeMap<i32, BTreeMap<usize, ProduceOutcome>>;

/// Why a partition's batches remain after an attempt.
enum Obstacle {
    Retriable(Failure),
    Fatal(Failure),
}

/// The outcome of one attempt to produce a batch.
enum ProduceOutcome {
    /// The batch was written at this base offset; -1 for a duplicate whose offset the broker
    /// doesn't report.
    Written(i64),
    /// The attempt failed with a retriable error.
    Retriable(Failure),
    /// The attempt can be retried, but the batch may already have been written.
    InDoubt(Failure),
    TooLarge(Failure),
    Rejected(Failure),
}

impl ProduceOutcome {
    fn is_written(&self) -> bool {
        matches!(self, ProduceOutcome::Written(_))
    }
}

impl Writer {
    pub async fn new(
        cluster: Cluster,
        topic: String,
        compression: Compression,
    ) -> Result<Writer, Failure> {
        let identity = identity(&cluster).await?;
        Ok(Writer {
            cluster,
            topic,
            compression,
            identity,
            sequences: BTreeMap::new(),
            is_pipelining: false,
            has_split: false,
            may_be_forgotten: false,
            allowed_bytes: BATCH_BYTES + BATCH_HEADER_LEN,
            encoding_max: available_parallelism().map_or(1, NonZero::get).min(IN_FLIGHT_MAX),
            written: BTreeMap::new(),
        })
    }

    /// Returns whether a broker has closed its connection and has not been reconnected yet.
    pub fn has_closed_connection(&self) -> bool {
        self.cluster.has_closed_connection()
    }

    /// Refreshes the metadata and returns the partitions with a reachable leader; none if the
    /// refresh fails.
    pub async fn reachable(&mut self, partitions: &[i32]) -> Vec<i32> {
        match self.cluster.refresh(Some(std::slice::from_ref(&self.topic))).await {
            Ok(()) => self.cluster.reachable_now(&self.topic, partitions).await.0,
            Err(_) => Vec::new(),
        }
    }

    /// Writes all queued batches, each partition's in their order.
    ///
    /// # Errors
    /// Reports the lines that were not written or are in doubt. No later lines were sent.
    pub async fn write(&mut self, mut queues: Queues) -> Result<(), IncompleteWrite> {
        self.may_be_forgotten |= has_old_record(&queues, super::now_ms());
        while !queues.is_empty() {
            let mut unwritten = take_next_write(&mut queues, self.allowed_bytes);
            if let Err(failure) = self.write_together(&mut unwritten).await {
                for (partition, later) in queues {
                    unwritten.entry(partition).or_default().extend(later);
                }
                return Err(IncompleteWrite::new(failure, &unwritten));
            }
        }
        Ok(())
    }

    /// Writes to all partitions at once. After a failure, `queues` has the remaining batches.
    async fn write_together(&mut self, queues: &mut Queues) -> Result<(), Failure> {
        let mut deadline = self.cluster.retry.start();
        while !queues.is_empty() {
            let (mut retriable, mut fatal) = (None, None);
            for (partition, outcomes) in self.attempt(queues).await {
                let queue = queues
                    .get_mut(&partition)
                    .expect("a partition with a produce result must have a queue");
                if let Some(ProduceOutcome::Written(_)) = outcomes.get(&0) {
                    deadline = self.cluster.retry.start();
                }
                match self.apply_outcomes(partition, queue, outcomes) {
                    Some(Obstacle::Retriable(failure)) => retriable = Some(failure),
                    Some(Obstacle::Fatal(failure)) => fatal = Some(failure),
                    None => {}
                }
            }
            queues.retain(|_, queue| !queue.is_empty());
            if let Some(failure) = fatal {
                return Err(failure);
            }
            if let Some(failure) = retriable {
                self.backoff_and_refresh(deadline, failure).await?;
            }
        }
        Ok(())
    }

    /// Removes the written batches from the front of a partition's queue.
    fn apply_outcomes(
        &mut self,
        partition: i32,
        queue: &mut VecDeque<Batch>,
        outcomes: BTreeMap<usize, ProduceOutcome>,
    ) -> Option<Obstacle> {
        // A batch behind a failed one is sent again, with the same sequence number.
        for (position, outcome) in &outcomes {
            if let ProduceOutcome::Written(_) | ProduceOutcome::InDoubt(_) = outcome {
                queue[*position].is_in_doubt = true;
            }
        }
        let mut from_first_failure = outcomes.values().skip_while(|outcome| outcome.is_written());
        let is_overtaken = from_first_failure.any(ProduceOutcome::is_written);
        for outcome in outcomes.into_values() {
            let batch = queue.front_mut().expect("a sent batch must still be queued");
            match outcome {
                ProduceOutcome::Written(base_offset) => {
                    self.record_written(partition, base_offset, batch);
                    queue.pop_front();
                }
                // The broker has taken a later batch, which other sequence numbers could double.
                ProduceOutcome::TooLarge(failure) if is_overtaken => {
                    return Some(Obstacle::Fatal(failure.with_lines(batch)));
                }
                ProduceOutcome::TooLarge(failure) => {
                    let Some(second) = batch.split() else {
                        return Some(Obstacle::Fatal(failure.with_lines(batch)));
                    };
                    queue.insert(1, second);
                    self.has_split = true;
                    return None;
                }
                ProduceOutcome::Rejected(failure) => {
                    return Some(Obstacle::Fatal(failure.with_lines(batch)));
                }
                ProduceOutcome::Retriable(failure) => return Some(Obstacle::Retriable(failure)),
                // Without a producer id, a retry could write the batch twice.
                ProduceOutcome::InDoubt(failure) if !self.is_idempotent() => {
                    return Some(Obstacle::Fatal(failure));
                }
                ProduceOutcome::InDoubt(failure) if batch.bytes_max > BATCH_BYTES => {
                    return Some(Obstacle::Retriable(failure.detail(
                        "the record may be too large: a broker closes the connection if a request \
                         exceeds its socket.request.max.bytes",
                    )));
                }
                ProduceOutcome::InDoubt(failure) => return Some(Obstacle::Retriable(failure)),
            }
        }
        None
    }

    /// Sends each partition's batches until one has trouble, and waits for all responses.
    async fn attempt(&mut self, queues: &Queues) -> Outcomes {
        let began = Instant::now();
        let mut outcomes = Outcomes::new();
        let mut in_flight = Vec::new();
        let mut is_smooth = true;
        for (leader, partitions) in self.by_leader(queues) {
            let client = match self.connect(leader, partitions[0]).await {
                Ok(client) => client,
                Err(outcome) => {
                    outcomes.entry(partitions[0]).or_default().insert(0, outcome);
                    continue;
                }
            };
            let leader = leader.expect("a client must be connected to a leader");
            let mut requests = plan_requests(queues, &partitions, |it| self.may_pipeline(it));
            requests.truncate(if self.is_pipelining { usize::MAX } else { 1 });
            let mut requests = requests.into_iter();
            let mut encoding = VecDeque::new();
            let mut sent = VecDeque::<InFlightRequest>::new();
            'requests: loop {
                let next = requests.by_ref().take(self.encoding_max - encoding.len());
                encoding.extend(next.map(|it| (self.encode(queues, &it.batches), it.batches)));
                let Some((encoded, batches)) = encoding.pop_front() else { break };
                let PlannedBatch { partition, position } = batches[0];
                let must_precede =
                    |it: &mut InFlightRequest| it.batches[0].position + IN_FLIGHT_MAX <= position;
                while let Some(oldest) = sent.pop_front_if(must_precede) {
                    if !self.receive(oldest, &mut outcomes, began).await {
                        is_smooth = false;
                        break 'requests;
                    }
                }
                let encoded = encoded.await.expect("encoding must not panic");
                // A batch that may be too large has a request of its own.
                if let Err(failure) = self.check_size(encoded[0].1.len()).await {
                    let outcome = ProduceOutcome::TooLarge(failure);
                    outcomes.entry(partition).or_default().insert(position, outcome);
                    break;
                }
                let response = self.send(client.clone(), encoded);
                let client = client.clone();
                sent.push_back(InFlightRequest { leader, client, batches, response });
                // The request's task queues it on the connection before the next one starts.
                yield_now().await;
            }
            in_flight.extend(sent);
        }
        for request in in_flight {
            is_smooth &= self.receive(request, &mut outcomes, began).await;
        }
        let mut all = outcomes.values().flat_map(BTreeMap::values);
        self.is_pipelining = is_smooth && all.all(ProduceOutcome::is_written);
        outcomes
    }

    /// Waits for a response, and stores its outcomes. Returns whether the attempt may go on: it is
    /// fast, and the broker has written these batches without throttling.
    async fn receive(
        &mut self,
        request: InFlightRequest,
        outcomes: &mut Outcomes,
        attempt_began: Instant,
    ) -> bool {
        let InFlightRequest { leader, client, batches, response } = request;
        let response = response.await.expect("the request task must not panic");
        // No request of this attempt follows the delay, which could change their order.
        let throttle_time_ms = response.as_ref().map_or(0, |it| it.throttle_time_ms);
        client.throttle(throttle_time_ms);
        let classified = self.classify_response(leader, &batches, &response);
        let is_written = classified.iter().all(ProduceOutcome::is_written);
        for (PlannedBatch { partition, position }, outcome) in batches.into_iter().zip(classified) {
            outcomes.entry(partition).or_default().insert(position, outcome);
        }
        is_written && throttle_time_ms <= 0 && attempt_began.elapsed() < FAST_ATTEMPT_MAX
    }

    fn by_leader(&self, queues: &Queues) -> BTreeMap<Option<BrokerId>, Vec<i32>> {
        let mut by_leader = BTreeMap::<_, Vec<i32>>::new();
        for partition in queues.keys() {
            by_leader
                .entry(self.cluster.leader(&self.topic, *partition))
                .or_default()
                .push(*partition);
        }
        by_leader
    }

    async fn connect(
        &mut self,
        leader: Option<BrokerId>,
        partition: i32,
    ) -> Result<Client, ProduceOutcome> {
        let Some(leader) = leader else {
            return Err(ProduceOutcome::Retriable(no_leader(&self.topic, &[partition])));
        };
        self.cluster.broker(leader).await.map_err(|error| match error.is_refusal() {
            true => ProduceOutcome::Rejected(error.into()),
            false => ProduceOutcome::Retriable(error.into()),
        })
    }

    /// Only sequence numbers keep a batch from overtaking a rejected one, and Kafka accepts any
    /// number from a producer that it doesn't know yet, or has forgotten.
    fn may_pipeline(&self, partition: i32) -> bool {
        let is_ordered = self.is_idempotent() && self.sequences.contains_key(&partition);
        is_ordered && !self.has_split && !self.may_be_forgotten
    }

    fn is_idempotent(&self) -> bool {
        self.identity != ProducerIdAndEpoch::NONE
    }

    /// Encodes and compresses a request's batches on another thread.
    fn encode(&self, queues: &Queues, batches: &[PlannedBatch]) -> JoinHandle<Vec<(i32, Bytes)>> {
        let numbered = batches.iter().map(|&PlannedBatch { partition, position }| {
            let queue = &queues[&partition];
            let first = self.sequences.get(&partition).copied().unwrap_or(0);
            let sequence = queue.range(..position).fold(first, sequence_after);
            let sequence = if self.is_idempotent() { sequence } else { -1 };
            (partition, queue[position].clone(), sequence)
        });
        let numbered = Vec::from_iter(numbered);
        let (compression, identity) = (self.compression, self.identity);
        spawn_blocking(move || {
            let encoded = numbered.into_iter().map(|(partition, batch, sequence)| {
                (partition, batch.encode(compression, identity, sequence))
            });
            encoded.collect()
        })
    }

    /// Fails if a batch exceeds the topic's limit. A broker would not say so for one that also
    /// exceeds `socket.request.max.bytes`: it closes the connection.
    async fn check_size(&mut self, bytes: usize) -> Result<(), Failure> {
        if bytes > self.allowed_bytes {
            self.allowed_bytes = self.max_message_bytes().await.unwrap_or(usize::MAX);
        }
        if bytes <= self.allowed_bytes {
            return Ok(());
        }
        let (topic, limit) = (&self.topic, self.allowed_bytes);
        let why = format!("it takes {bytes} bytes, and {MAX_MESSAGE_BYTES} of {topic} is {limit}");
        let code = ErrorCode::MessageTooLarge.code();
        Err(Failure::from_code(code, "the record is too large", Some(&why)))
    }

    async fn max_message_bytes(&self) -> Option<usize> {
        // A refused request would be audited, and could raise an alert.
        let rights = Rights::on_topic(&self.cluster, &self.topic).await.ok()?;
        if !rights.allows(AclOperation::DescribeConfigs) {
            return None;
        }
        let resource = config_resource(TOPIC_RESOURCE, &self.topic, Some(&[MAX_MESSAGE_BYTES]));
        let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
        let response = self.cluster.send(&request, DESCRIBE_CONFIGS_VERSION).await.ok()?;
        let mut configs = response.results.iter().flat_map(|result| &result.configs);
        configs.find(|config| &*config.name == MAX_MESSAGE_BYTES)?.value.as_ref()?.parse().ok()
    }

    fn send(
        &self,
        client: Client,
        batches: Vec<(i32, Bytes)>,
    ) -> JoinHandle<Result<ProduceResponse, ClientError>> {
        let timeout_ms = self.cluster.config.timeout_ms();
        let request = produce_batches(topic_name(&self.topic), batches, ACKS_ALL, timeout_ms);
        tokio::spawn(async move { client.call(&request, PRODUCE_VERSION).await })
    }

    /// Returns the outcome of each batch of a request.
    fn classify_response(
        &mut self,
        leader: BrokerId,
        batches: &[PlannedBatch],
        response: &Result<ProduceResponse, ClientError>,
    ) -> Vec<ProduceOutcome> {
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                let mut outcome: fn(Failure) -> ProduceOutcome = ProduceOutcome::Rejected;
                if let ClientError::Disconnected(_) | ClientError::TimedOut(_) = error {
                    self.cluster.disconnect(leader);
                    outcome = ProduceOutcome::InDoubt;
                }
                let failure = || self.cluster.request_failure(leader, error).into();
                return batches.iter().map(|_| outcome(failure())).collect();
            }
        };
        let results = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        let results = BTreeMap::from_iter(results.map(|result| (result.index, result)));
        let classify = |batch: &PlannedBatch| match results.get(&batch.partition) {
            Some(result) if result.error_code == ErrorCode::ThrottlingQuotaExceeded.code() => {
                let seconds = response.throttle_time_ms / 1000 + 1;
                let failure = Failure::new(Exit::Retriable, "you have exceeded your quota");
                ProduceOutcome::Rejected(failure.tip(format!("try again in {seconds} s")))
            }
            Some(result) => classify_partition(batch.partition, result),
            None => {
                let why = format!("the Produce response lacks partition {}", batch.partition);
                ProduceOutcome::Rejected(Failure::new(Exit::Failed, why))
            }
        };
        batches.iter().map(classify).collect()
    }

    fn record_written(&mut self, partition: i32, base_offset: i64, batch: &Batch) {
        let sequence = self.sequences.entry(partition).or_default();
        *sequence = sequence_after(*sequence, batch);
        self.written.entry(partition).or_default().add(base_offset, batch.records.len() as u64);
    }

    async fn backoff_and_refresh(
        &mut self,
        deadline: Retries,
        failure: Failure,
    ) -> Result<(), Failure> {
        deadline.backoff(failure).await?;
        let topics = [self.topic.clone()];
        match self.cluster.refresh(Some(&topics)).await.map_err(Failure::from) {
            // The broker may be restarting; the next attempt retries it.
            Err(Failure::Message { exit: Exit::Unavailable, .. }) | Ok(()) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

/// Packs the batches of one leader's partitions into requests of about one batch's limit. A
/// request's batches have the same position in their queues, and the positions ascend.
fn plan_requests(
    queues: &Queues,
    partitions: &[i32],
    may_pipeline: impl Fn(i32) -> bool,
) -> Vec<PlannedRequest> {
    let mut requests = Vec::<PlannedRequest>::new();
    for position in 0..queues.values().map(VecDeque::len).max().unwrap_or(0) {
        let first = requests.len();
        for &partition in partitions.iter().filter(|it| position == 0 || may_pipeline(**it)) {
            let Some(batch) = queues[&partition].get(position) else { continue };
            let bytes_max = batch.bytes_max;
            if requests[first..].last().is_none_or(|it| it.bytes_max + bytes_max > BATCH_BYTES) {
                requests.push(PlannedRequest::default());
            }
            let request = requests.last_mut().expect("a request must have room for the batch");
            request.batches.push(PlannedBatch { partition, position });
            request.bytes_max += bytes_max;
        }
    }
    requests
}

fn has_old_record(queues: &Queues, now_ms: i64) -> bool {
    let mut records = queues.values().flatten().flat_map(|batch| batch.records.iter());
    records.any(|record| record.timestamp_ms.is_some_and(|it| it < now_ms - REMEMBERED_AGE_MS_MAX))
}

/// Sequence numbers wrap to 0 after `i32::MAX`.
fn sequence_after(sequence: i32, batch: &Batch) -> i32 {
    sequence.wrapping_add(batch.records.len() as i32) & i32::MAX
}

/// Requests a producer id. Returns `ProducerIdAndEpoch::NONE` if the broker doesn't grant one.
async fn identity(cluster: &Cluster) -> Result<ProducerIdAndEpoch, Failure> {
    let version = INIT_PRODUCER_ID_VERSION;
    if cluster.version::<InitProducerIdRequest>(version..=version).is_none() {
        return Ok(ProducerIdAndEpoch::NONE);
    }
    let deadline = cluster.retry.start();
    loop {
        let response = cluster.send(&init_producer_id(None, i32::MAX), version).await?;
        match response.error_code {
            0 => {
                let id = ProducerId(response.producer_id.0);
                return Ok(ProducerIdAndEpoch {
                    id,
                    epoch: ProducerEpoch(response.producer_epoch),
                });
            }
            code if is_retriable_code(code) => {
                let failure = Failure::from_code(code, "cannot get a producer id", None);
                deadline.backoff(failure.context(&cluster.server)).await?;
            }
            // A client that is denied a producer id may still produce without idempotence.
            _ => return Ok(ProducerIdAndEpoch::NONE),
        }
    }
}

fn classify_partition(partition: i32, response: &PartitionProduceResponse) -> ProduceOutcome {
    let code = ErrorCode::from_wire(response.error_code);
    let error_message =
        response.record_errors.first().and_then(|error| error.batch_index_error_message.as_deref());
    let error_message = error_message.or(response.error_message.as_deref());
    let failure = || {
        let what = format!("cannot write to partition {partition}");
        Failure::from_code(response.error_code, what, error_message)
    };
    match code {
        Some(ErrorCode::None) => ProduceOutcome::Written(response.base_offset),
        Some(ErrorCode::DuplicateSequenceNumber) => ProduceOutcome::Written(-1),
        Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => {
            ProduceOutcome::TooLarge(failure().context("the record is too large"))
        }
        Some(ErrorCode::RequestTimedOut | ErrorCode::NotEnoughReplicasAfterAppend) => {
            ProduceOutcome::InDoubt(failure())
        }
        Some(code) if code.is_retriable() => ProduceOutcome::Retriable(failure()),
        _ => ProduceOutcome::Rejected(failure()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::produce::NewRecord;

    #[test]
    fn one_old_timestamp_may_make_a_broker_forget_the_producer() {
        let now_ms = 10 * REMEMBERED_AGE_MS_MAX;
        for (timestamps, expected) in [([now_ms, now_ms - 1], false), ([now_ms, 0], true)] {
            let record = |time| NewRecord { timestamp_ms: Some(time), ..NewRecord::default() };
            let queues = [(0, [Batch::new(timestamps.map(record).into())].into())].into();
            assert_eq!(has_old_record(&queues, now_ms), expected, "{timestamps:?}");
        }
    }

    #[test]
    fn requests_are_limited_in_size_and_keep_each_partitions_order() {
        let batch = |tenths: &usize| {
            let value = Some(vec![0; tenths * BATCH_BYTES / 10].into());
            Batch::new(vec![NewRecord { value, ..NewRecord::default() }])
        };
        let sizes: [&[usize]; 4] = [&[4, 1, 1], &[4, 1], &[20], &[1, 1]];
        let queues = (0..).zip(sizes.map(|sizes| sizes.iter().map(batch).collect())).collect();
        let requests = plan_requests(&queues, &[0, 1, 2, 3], |partition| partition != 3);
        let planned = requests.iter().map(|request| {
            Vec::from_iter(request.batches.iter().map(|it| (it.partition, it.position)))
        });
        let expected = [&[(0, 0), (1, 0)][..], &[(2, 0)], &[(3, 0)], &[(0, 1), (1, 1)], &[(0, 2)]];
        assert_eq!(Vec::from_iter(planned), expected);
    }
}
