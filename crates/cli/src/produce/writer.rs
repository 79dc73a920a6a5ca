//! Writes batches and knows of each line whether it is in the topic.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    BrokerId, InitProducerIdRequest, ProduceResponse, produce_response::PartitionProduceResponse,
};
use tidelog_client::{
    ClientError, Cluster, Retries, is_passing,
    requests::{
        INIT_PRODUCER_ID_VERSION, Identity, PRODUCE_VERSION, init_producer_id, produce, topic_name,
    },
};
use tidelog_types::{Compression, ErrorCode, ProducerEpoch, ProducerId};
use tokio::task::JoinSet;

use super::{
    batch::{Batch, Queues},
    report::{Incomplete, Written},
};
use crate::{
    cluster::no_leader,
    failure::{Exit, Failure},
};

/// Every in-sync replica has it.
const ACKS_ALL: i16 = -1;

/// Writes to one topic, and each record once: with a producer id, brokers know a retry.
pub(super) struct Writer {
    cluster: Cluster,
    topic: String,
    compression: Compression,
    identity: Identity,
    /// Of the next record, by partition.
    sequences: BTreeMap<i32, i32>,
    pub written: BTreeMap<i32, Written>,
}

/// What became of a batch.
enum Outcome {
    /// It is in, from this offset on; -1 where the broker does not tell again.
    Written(i64),
    /// Another attempt may do it.
    Passing(Failure),
    /// The same, and nobody knows whether it is in.
    Unanswered(Failure),
    TooLarge(Failure),
    Refused(Failure),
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

    /// Whether a broker has gone away, and nobody has looked for it again.
    pub fn has_lost_a_broker(&self) -> bool {
        self.cluster.has_lost_a_broker()
    }

    /// Which of these partitions can be written to by now; none where nobody can tell.
    pub async fn reachable(&mut self, partitions: &[i32]) -> Vec<i32> {
        match self.cluster.refresh(Some(std::slice::from_ref(&self.topic))).await {
            Ok(()) => self.cluster.reachable_now(&self.topic, partitions).await.0,
            Err(_) => Vec::new(),
        }
    }

    /// Writes all of this, one batch at a time in each partition.
    ///
    /// # Errors
    /// Says which lines are not in, or may not be. Nothing behind them was sent.
    pub async fn write(&mut self, mut queues: Queues) -> Result<(), Incomplete> {
        let mut patience = self.cluster.retry.start();
        while !queues.is_empty() {
            let (mut passing, mut refused) = (None, None);
            for (partition, outcome) in self.attempt(&queues).await {
                let queue = queues.get_mut(&partition).expect("it was asked for");
                let mut batch = queue.pop_front().expect("its first batch was sent");
                let failure = match outcome {
                    Outcome::Written(base_offset) => {
                        self.count(partition, base_offset, &batch);
                        patience = self.cluster.retry.start();
                        continue;
                    }
                    Outcome::TooLarge(failure) => match batch.clone().split() {
                        Some(halves) => {
                            halves.into_iter().rev().for_each(|half| queue.push_front(half));
                            continue;
                        }
                        None => {
                            refused = Some(failure.of_line(&batch));
                            None
                        }
                    },
                    Outcome::Refused(failure) => {
                        refused = Some(failure.of_line(&batch));
                        None
                    }
                    Outcome::Passing(failure) => Some(failure),
                    Outcome::Unanswered(failure) => {
                        batch.is_in_doubt = true;
                        // Without an id the broker would write it again.
                        match self.identity == Identity::NONE {
                            true => {
                                refused = Some(failure);
                                None
                            }
                            false => Some(failure),
                        }
                    }
                };
                queue.push_front(batch);
                passing = failure.or(passing);
            }
            queues.retain(|_, queue| !queue.is_empty());
            if let Some(failure) = refused {
                return Err(Incomplete::new(failure, &queues));
            }
            if let Some(failure) = passing
                && let Err(failure) = self.look_again(patience, failure).await
            {
                return Err(Incomplete::new(failure, &queues));
            }
        }
        Ok(())
    }

    /// Sends the first batch of each partition and waits for all answers.
    async fn attempt(&mut self, queues: &Queues) -> Vec<(i32, Outcome)> {
        let (mut sending, mut outcomes) = (JoinSet::new(), Vec::new());
        for (&partition, queue) in queues {
            let Some(leader) = self.cluster.leader(&self.topic, partition) else {
                let failure = no_leader(&self.topic, &[partition]);
                outcomes.push((partition, Outcome::Passing(failure)));
                continue;
            };
            let client = match self.cluster.broker(leader).await {
                Ok(client) => client,
                Err(failure) => {
                    outcomes.push((partition, Outcome::Passing(failure.into())));
                    continue;
                }
            };
            let sequence = self.sequences.get(&partition).copied().unwrap_or(0);
            let sequence = if self.identity == Identity::NONE { -1 } else { sequence };
            let batch = queue.front().expect("no queue is empty");
            let batch = batch.encode(self.compression, self.identity, sequence);
            let (topic, timeout_ms) = (topic_name(&self.topic), self.cluster.config.timeout_ms());
            let request = produce(topic, partition, batch, ACKS_ALL, timeout_ms);
            sending.spawn(async move {
                (partition, leader, client.call(&request, PRODUCE_VERSION).await)
            });
        }
        while let Some(answered) = sending.join_next().await {
            let (partition, leader, answer) = answered.expect("a call does not panic");
            let outcome = self.judge(partition, leader, answer);
            outcomes.push((partition, outcome));
        }
        outcomes
    }

    fn judge(
        &mut self,
        partition: i32,
        leader: BrokerId,
        answer: Result<ProduceResponse, ClientError>,
    ) -> Outcome {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error @ (ClientError::Disconnected(_) | ClientError::TimedOut(_))) => {
                self.cluster.hang_up(leader);
                return Outcome::Unanswered(self.cluster.unanswered(leader, &error).into());
            }
            Err(error) => return Outcome::Refused(self.cluster.unanswered(leader, &error).into()),
        };
        let mut partitions = answer.responses.iter().flat_map(|topic| &topic.partition_responses);
        match partitions.next() {
            Some(answer) => judge_partition(partition, answer),
            None => Outcome::Refused(Failure::new(Exit::Failed, "an answer for no partition")),
        }
    }

    fn count(&mut self, partition: i32, base_offset: i64, batch: &Batch) {
        let count = batch.records.len();
        let sequence = self.sequences.entry(partition).or_default();
        // Sequences go on with 0 after the greatest.
        *sequence = ((*sequence as i64 + count as i64) & i64::from(i32::MAX)) as i32;
        self.written.entry(partition).or_default().add(base_offset, count as u64);
    }

    async fn look_again(&mut self, patience: Retries, failure: Failure) -> Result<(), Failure> {
        patience.backoff(failure).await?;
        let topics = [self.topic.clone()];
        match self.cluster.refresh(Some(&topics)).await.map_err(Failure::from) {
            // A broker that is being restarted is asked again.
            Err(Failure::Told { exit: Exit::NoAnswer, .. }) | Ok(()) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

/// An id for this producer, where brokers give any.
async fn identity(cluster: &Cluster) -> Result<Identity, Failure> {
    let version = INIT_PRODUCER_ID_VERSION;
    if cluster.version::<InitProducerIdRequest>(version..=version).is_none() {
        return Ok(Identity::NONE);
    }
    let patience = cluster.retry.start();
    loop {
        let answer = cluster.ask(&init_producer_id(None, i32::MAX), version).await?;
        match answer.error_code {
            0 => {
                let producer_id = ProducerId(answer.producer_id.0);
                return Ok(Identity { producer_id, epoch: ProducerEpoch(answer.producer_epoch) });
            }
            code if is_passing(code) => {
                let failure = Failure::of_code(code, "no producer id is given", None);
                patience.backoff(failure.at(&cluster.server)).await?;
            }
            // Whoever may not have one may still write.
            _ => return Ok(Identity::NONE),
        }
    }
}

fn judge_partition(partition: i32, answer: &PartitionProduceResponse) -> Outcome {
    let code = ErrorCode::from_wire(answer.error_code);
    let words =
        answer.record_errors.first().and_then(|error| error.batch_index_error_message.as_deref());
    let words = words.or(answer.error_message.as_deref());
    let what = format!("partition {partition} refused it");
    let failure = || Failure::of_code(answer.error_code, what, words);
    match code {
        Some(ErrorCode::None) => Outcome::Written(answer.base_offset),
        Some(ErrorCode::DuplicateSequenceNumber) => Outcome::Written(-1),
        Some(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => {
            Outcome::TooLarge(failure())
        }
        Some(ErrorCode::RequestTimedOut | ErrorCode::NotEnoughReplicasAfterAppend) => {
            Outcome::Unanswered(failure())
        }
        Some(code) if code.is_retriable() => Outcome::Passing(failure()),
        _ => Outcome::Refused(failure()),
    }
}
