//! A client loop that produces to its broker's partitions round-robin, optionally with idempotence.

use std::{mem, sync::Arc, time::Instant};

use anyhow::{Context as _, Result, ensure};
use tidelog_client::Wire;
use tidelog_types::{ProducerEpoch, ProducerId};

use super::{
    connection::{ClientLoop, ResponseOutcome, TimedResponse},
    produce_progress::ProduceTracker,
    produce_request::ProduceRequest,
    produce_template::{BatchTemplate, IdempotenceFields},
    response_parser::{parse_produce_response, trailing_throttle_time_ms},
    topic_set::TopicSet,
};
use crate::{
    args::{LoadArgs, Mode},
    measure::{
        backlog_meter::BacklogMeter,
        thread_stats::{Stats, TimedBatch, Volume},
    },
    report::Operation,
};

/// What all producers of one broker share.
pub(crate) struct BrokerLoad {
    pub args: LoadArgs,
    pub topics: Arc<TopicSet>,
    /// The batches that each producer sends in a cycle. Without keys, there is one for each
    /// partition that the broker leads, in ascending order.
    pub templates: Vec<BatchTemplate>,
    pub backlog: Option<BacklogMeter>,
}

/// An independent producer.
pub(crate) struct Producer {
    load: Arc<BrokerLoad>,
    next_template: usize,
    next_variant: usize,
    /// For each partition, the lowest base offset that the next acknowledgement may have.
    next_offsets: Vec<i64>,
    /// The producer id and sequences, if the producer is idempotent.
    identity: Option<IdempotenceState>,
    /// The scheduled time of the first request, set when its response arrives.
    began: Option<Instant>,
    is_acknowledged: bool,
    /// Publishes the acknowledged offsets to the tailing consumers.
    writing: ProduceTracker,
}

/// An idempotent producer's id, epoch and sequence numbers.
struct IdempotenceState {
    producer_id: ProducerId,
    producer_epoch: i16,
    /// The next sequence number of each partition.
    next_sequences: Vec<i32>,
}

impl BrokerLoad {
    /// Returns the batches of the request that starts at template `first`. The part that wraps
    /// around comes first, so that the partitions ascend and no topic is listed twice.
    fn batches(&self, first: usize) -> [&[BatchTemplate]; 2] {
        let count = self.templates.len();
        let end = first + self.args.partitions_per_request.min(count);
        [&self.templates[..end.saturating_sub(count)], &self.templates[first..end.min(count)]]
    }

    /// Returns the batch for `partition` in the request that starts at template `first`.
    fn find(&self, first: usize, partition: i32) -> Result<&BatchTemplate> {
        let found = self.batches(first).into_iter().find_map(|batches| {
            let index = batches.binary_search_by_key(&partition, |batch| batch.partition);
            index.ok().map(|index| &batches[index])
        });
        found.with_context(|| {
            format!(
                "received a response for {}, which was not requested",
                self.topics.describe(partition)
            )
        })
    }
}

impl Producer {
    /// Creates the producer of client loop `client`. The loops start evenly spread over the
    /// templates and their variants, so that they do not send the same batches to the same
    /// partitions in lockstep.
    pub fn new(
        load: Arc<BrokerLoad>,
        (client, concurrency): (usize, usize),
        producer_id: Option<ProducerId>,
        writing: ProduceTracker,
    ) -> Producer {
        let partitions = load.topics.partition_count();
        let identity = |producer_id| IdempotenceState {
            producer_id,
            producer_epoch: 0,
            next_sequences: vec![0; partitions],
        };
        Producer {
            next_template: client * load.templates.len() / concurrency,
            next_variant: client * load.templates[0].variants.len() / concurrency,
            load,
            next_offsets: vec![0; partitions],
            identity: producer_id.map(identity),
            began: None,
            is_acknowledged: false,
            writing,
        }
    }

    /// Validates and counts each partition's result. Returns the first error code, if any.
    fn handle_results(
        &mut self,
        frame: &[u8],
        response: TimedResponse<'_>,
        stats: &mut Stats,
    ) -> Result<Option<i16>> {
        let Producer { load, next_offsets, writing, .. } = self;
        let (first, mut results, mut error_code) = (first_template(response.ticket), 0, None);
        parse_produce_response(frame, |produced| {
            let partition = load.topics.number(produced.topic, produced.partition)?;
            let batch = load.find(first, partition)?;
            results += 1;
            if produced.error_code != 0 {
                error_code.get_or_insert(produced.error_code);
                return Ok(());
            }
            let (base_offset, next) = (produced.base_offset, &mut next_offsets[partition as usize]);
            ensure!(
                base_offset >= *next,
                "the broker acknowledged offset {base_offset}; expected at least {next}"
            );
            *next = base_offset.saturating_add_unsigned(batch.records);
            stats.acknowledged(partition, batch.records);
            writing.acknowledged(partition, *next);
            if load.args.mode == Mode::RoundTrip {
                let (time, volume) = (response.intended, volume_of(batch));
                stats.sent(TimedBatch { partition, base_offset, time, volume });
            }
            Ok(())
        })?;
        let sent: usize = load.batches(first).iter().map(|batches| batches.len()).sum();
        ensure!(
            results == sent,
            "the Produce response has {results} partitions, but the request had {sent}"
        );
        Ok(error_code)
    }
}

/// Returns the template at which a request starts, given its ticket.
fn first_template(ticket: u64) -> usize {
    ticket as u32 as usize
}

fn volume_of(batch: &BatchTemplate) -> Volume {
    Volume { records: batch.records, bytes: batch.bytes }
}

impl ClientLoop for Producer {
    fn operation(&self) -> Operation {
        Operation::Produce
    }

    fn has_more_requests(&self, time_is_up: bool) -> bool {
        !time_is_up
    }

    fn pipelines(&self) -> bool {
        true
    }

    /// Sends the next batches. The ticket encodes the first template and the producer epoch.
    fn send_request(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        let Producer { load, next_template, next_variant, identity, .. } = self;
        let first = *next_template;
        let batches = load.batches(first).into_iter().flatten().map(|template| {
            let variant = &template.variants[*next_variant];
            *next_variant = (*next_variant + 1) % template.variants.len();
            (template, variant)
        });
        let batches: Vec<_> = batches.collect();
        *next_template = (first + batches.len()) % load.templates.len();
        ProduceRequest { args: &load.args, topics: &load.topics, batches: &batches }.encode(
            correlation_id,
            |batch| identity.as_mut().map(|identity| identity.assign_sequence(batch)),
            |piece| wire.push(piece),
        );
        let epoch = identity.as_ref().map_or(0, |identity| identity.producer_epoch);
        Ok((epoch as u64) << 32 | first as u64)
    }

    fn on_response(
        &mut self,
        response: TimedResponse<'_>,
        stats: &mut Stats,
    ) -> Result<ResponseOutcome> {
        let mut volume = Volume::default();
        let batches = self.load.batches(first_template(response.ticket));
        batches.into_iter().flatten().for_each(|batch| volume += volume_of(batch));
        let Some(frame) = response.frame else { return Ok(ResponseOutcome::Done(volume)) };
        let began = *self.began.get_or_insert(response.intended);
        if let Some(error_code) = self.handle_results(frame, response, stats)? {
            stats.failed(Operation::Produce, error_code);
            if let Some(identity) = &mut self.identity {
                identity.bump_epoch((response.ticket >> 32) as i16)?;
            }
            return Ok(ResponseOutcome::Rejected);
        }
        if !mem::replace(&mut self.is_acknowledged, true) {
            stats.first_produce(response.now.saturating_duration_since(began));
        }
        if let Some(backlog) = &self.load.backlog
            && stats.is_measured(response.intended)
        {
            backlog.on_produce(response.intended, response.now);
        }
        Ok(ResponseOutcome::Done(volume))
    }

    fn throttle_time_ms(&self, _: u64, frame: &[u8]) -> i32 {
        trailing_throttle_time_ms(frame)
    }

    fn on_abandoned(&mut self, ticket: u64, stats: &mut Stats) {
        for batch in self.load.batches(first_template(ticket)).into_iter().flatten() {
            stats.unknown(batch.partition, batch.records);
        }
    }

    fn dependent_operation(&self) -> Option<Operation> {
        (self.load.args.mode == Mode::RoundTrip).then_some(Operation::RoundTrip)
    }
}

impl IdempotenceState {
    fn assign_sequence(&mut self, template: &BatchTemplate) -> IdempotenceFields {
        let next = &mut self.next_sequences[template.partition as usize];
        let base_sequence = *next;
        // Sequence numbers wrap from `i32::MAX` to 0.
        *next = next.wrapping_add(template.records as i32) & i32::MAX;
        let producer_epoch = ProducerEpoch(self.producer_epoch);
        IdempotenceFields { producer_id: self.producer_id, producer_epoch, base_sequence }
    }

    /// Bumps the producer epoch and resets all sequences, as Kafka's producers do, because a
    /// rejected batch leaves a sequence gap. Rejections of batches still in flight from an older
    /// epoch are ignored.
    fn bump_epoch(&mut self, rejected_epoch: i16) -> Result<()> {
        if rejected_epoch == self.producer_epoch {
            let used_up = || format!("producer {} has used up its epochs", self.producer_id.0);
            self.producer_epoch = self.producer_epoch.checked_add(1).with_context(used_up)?;
            self.next_sequences.fill(0);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::produce_template::tests::template;

    #[test]
    fn sequences_count_records_per_partition_and_reset_after_a_rejection() {
        let mut identity = IdempotenceState {
            producer_id: ProducerId(7),
            producer_epoch: 0,
            next_sequences: vec![0, i32::MAX - 1],
        };
        let [first, second] = [0, 1].map(|partition| template(partition, 3));
        let signed = |identity: &mut IdempotenceState, template| {
            let signature = identity.assign_sequence(template);
            (signature.producer_epoch.0, signature.base_sequence)
        };
        assert_eq!(signed(&mut identity, &first), (0, 0));
        assert_eq!(signed(&mut identity, &first), (0, 3));
        assert_eq!(signed(&mut identity, &second), (0, i32::MAX - 1));
        assert_eq!(signed(&mut identity, &second), (0, 1), "numbers begin again at 0");
        identity.bump_epoch(0).expect("an epoch is left");
        assert_eq!(signed(&mut identity, &first), (1, 0));
        identity.bump_epoch(0).expect("the same gap");
        assert_eq!(signed(&mut identity, &first), (1, 3), "the gap was in the epoch before");
    }
}
