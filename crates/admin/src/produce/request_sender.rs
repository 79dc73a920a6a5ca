//! Sends produce requests with retries, and tracks which input lines were written.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    BrokerId, InitProducerIdRequest, ProduceResponse, produce_response::PartitionProduceResponse,
};
use tidelog_client::{
    ClientError, Cluster, Retries, is_retriable_code,
    request_builders::{
        INIT_PRODUCER_ID_VERSION, PRODUCE_VERSION, init_producer_id, produce, topic_name,
    },
};
use tidelog_types::{
    Compression, ErrorCode, ProducerEpoch, ProducerId, transaction_messages::ProducerIdAndEpoch,
};
use tokio::task::JoinSet;

use super::{
    partitioner::{Batch, Queues},
    report::{IncompleteWrite, Written},
};
use crate::{
    command_error::{Exit, Failure},
    connection_errors::no_leader,
};

/// `acks=all`: wait for every in-sync replica.
const ACKS_ALL: i16 = -1;

/// An idempotent producer for one topic. The producer id lets brokers deduplicate retries.
pub struct Writer {
    cluster: Cluster,
    topic: String,
    compression: Compression,
    identity: ProducerIdAndEpoch,
    /// The next sequence number of each partition.
    sequences: BTreeMap<i32, i32>,
    pub written: BTreeMap<i32, Written>,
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

impl Writer {
    pub async fn new(
        cluster: Cluster,
        topic: String,
        compression: Compression,
    ) -> Result<Writer, Failure> {
        let identity = identity(&cluster).await?;
        let (sequences, written) = (BTreeMap::new(), BTreeMap::new());
        Ok(Writer { cluster, topic, compression, identity, sequences, written })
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

    /// Writes all queued batches, one batch at a time per partition.
    ///
    /// # Errors
    /// Reports the lines that were not written or are in doubt. No later lines were sent.
    pub async fn write(&mut self, mut queues: Queues) -> Result<(), IncompleteWrite> {
        let mut deadline = self.cluster.retry.start();
        while !queues.is_empty() {
            let (mut retriable, mut fatal) = (None, None);
            for (partition, outcome) in self.attempt(&queues).await {
                let queue = queues
                    .get_mut(&partition)
                    .expect("a partition with a produce result must have a queue");
                let mut batch = queue.pop_front().expect("a sent batch must still be queued");
                let failure = match outcome {
                    ProduceOutcome::Written(base_offset) => {
                        self.record_written(partition, base_offset, &batch);
                        deadline = self.cluster.retry.start();
                        continue;
                    }
                    ProduceOutcome::TooLarge(failure) => match batch.clone().split() {
                        Some(halves) => {
                            halves.into_iter().rev().for_each(|half| queue.push_front(half));
                            continue;
                        }
                        None => {
                            fatal = Some(failure.with_lines(&batch));
                            None
                        }
                    },
                    ProduceOutcome::Rejected(failure) => {
                        fatal = Some(failure.with_lines(&batch));
                        None
                    }
                    ProduceOutcome::Retriable(failure) => Some(failure),
                    ProduceOutcome::InDoubt(failure) => {
                        batch.is_in_doubt = true;
                        // Without a producer id, a retry could write the batch twice.
                        match self.identity == ProducerIdAndEpoch::NONE {
                            true => {
                                fatal = Some(failure);
                                None
                            }
                            false => Some(failure),
                        }
                    }
                };
                queue.push_front(batch);
                retriable = failure.or(retriable);
            }
            queues.retain(|_, queue| !queue.is_empty());
            if let Some(failure) = fatal {
                return Err(IncompleteWrite::new(failure, &queues));
            }
            if let Some(failure) = retriable
                && let Err(failure) = self.backoff_and_refresh(deadline, failure).await
            {
                return Err(IncompleteWrite::new(failure, &queues));
            }
        }
        Ok(())
    }

    /// Sends the first batch of each partition and waits for all responses.
    async fn attempt(&mut self, queues: &Queues) -> Vec<(i32, ProduceOutcome)> {
        let (mut sending, mut outcomes) = (JoinSet::new(), Vec::new());
        for (&partition, queue) in queues {
            let Some(leader) = self.cluster.leader(&self.topic, partition) else {
                let failure = no_leader(&self.topic, &[partition]);
                outcomes.push((partition, ProduceOutcome::Retriable(failure)));
                continue;
            };
            let client = match self.cluster.broker(leader).await {
                Ok(client) => client,
                Err(refusal) if refusal.is_refusal() => {
                    outcomes.push((partition, ProduceOutcome::Rejected(refusal.into())));
                    continue;
                }
                Err(failure) => {
                    outcomes.push((partition, ProduceOutcome::Retriable(failure.into())));
                    continue;
                }
            };
            let sequence = self.sequences.get(&partition).copied().unwrap_or(0);
            let sequence = if self.identity == ProducerIdAndEpoch::NONE { -1 } else { sequence };
            let batch = queue.front().expect("a partition's batch queue must not be empty");
            let batch = batch.encode(self.compression, self.identity, sequence);
            let (topic, timeout_ms) = (topic_name(&self.topic), self.cluster.config.timeout_ms());
            let request = produce(topic, partition, batch, ACKS_ALL, timeout_ms);
            sending.spawn(async move {
                let response = client.call(&request, PRODUCE_VERSION).await;
                let throttle =
                    |response: &ProduceResponse| client.throttle(response.throttle_time_ms);
                (partition, leader, response.inspect(throttle))
            });
        }
        while let Some(joined) = sending.join_next().await {
            let (partition, leader, response) = joined.expect("the request task must not panic");
            let outcome = self.classify_response(partition, leader, response);
            outcomes.push((partition, outcome));
        }
        outcomes
    }

    fn classify_response(
        &mut self,
        partition: i32,
        leader: BrokerId,
        response: Result<ProduceResponse, ClientError>,
    ) -> ProduceOutcome {
        let response = match response {
            Ok(response) => response,
            Err(error @ (ClientError::Disconnected(_) | ClientError::TimedOut(_))) => {
                self.cluster.disconnect(leader);
                return ProduceOutcome::InDoubt(
                    self.cluster.request_failure(leader, &error).into(),
                );
            }
            Err(error) => {
                return ProduceOutcome::Rejected(
                    self.cluster.request_failure(leader, &error).into(),
                );
            }
        };
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
        match partitions.next() {
            Some(result) if result.error_code == ErrorCode::ThrottlingQuotaExceeded.code() => {
                let seconds = response.throttle_time_ms / 1000 + 1;
                let failure = Failure::new(Exit::Retriable, "you have exceeded your quota");
                ProduceOutcome::Rejected(failure.tip(format!("try again in {seconds} s")))
            }
            Some(result) => classify_partition(partition, result),
            None => ProduceOutcome::Rejected(Failure::new(
                Exit::Failed,
                "the Produce response has no partition",
            )),
        }
    }

    fn record_written(&mut self, partition: i32, base_offset: i64, batch: &Batch) {
        let count = batch.records.len();
        let sequence = self.sequences.entry(partition).or_default();
        // Sequence numbers wrap to 0 after `i32::MAX`.
        *sequence = ((*sequence as i64 + count as i64) & i64::from(i32::MAX)) as i32;
        self.written.entry(partition).or_default().add(base_offset, count as u64);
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
    let what = format!("cannot write to partition {partition}");
    let failure = || Failure::from_code(response.error_code, what, error_message);
    match code {
        Some(ErrorCode::None) => ProduceOutcome::Written(response.base_offset),
        Some(ErrorCode::DuplicateSequenceNumber) => ProduceOutcome::Written(-1),
        Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => {
            ProduceOutcome::TooLarge(failure())
        }
        Some(ErrorCode::RequestTimedOut | ErrorCode::NotEnoughReplicasAfterAppend) => {
            ProduceOutcome::InDoubt(failure())
        }
        Some(code) if code.is_retriable() => ProduceOutcome::Retriable(failure()),
        _ => ProduceOutcome::Rejected(failure()),
    }
}
