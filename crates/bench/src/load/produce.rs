//! A client loop that produces to its broker's partitions round-robin, optionally with idempotence.

use std::{mem, sync::Arc, time::Instant};

use anyhow::{Context as _, Result, ensure};
use tidelog_client::Wire;
use tidelog_types::{ProducerEpoch, ProducerId};

use super::{
    connection::{ClientLoop, ResponseOutcome, TimedResponse},
    produce_progress::ProduceTracker,
    produce_template::{IdempotenceFields, ProduceTemplate},
    response_parser::{parse_produce_response, trailing_throttle_time_ms},
};
use crate::{
    measure::thread_stats::{Stats, TimedBatch, Volume},
    report::Operation,
    run::now_ms,
};

/// An independent producer.
pub(crate) struct Producer {
    /// The requests that the producer sends in a cycle. Shared by all producers of the same broker.
    templates: Arc<[ProduceTemplate]>,
    next_template: usize,
    /// For each partition, the lowest base offset that the next acknowledgement may have.
    next_offsets: Vec<i64>,
    /// The producer id and sequences, if the producer is idempotent.
    identity: Option<IdempotenceState>,
    /// Whether the round-trip latency of this producer's batches is measured.
    pub is_timed: bool,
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

impl Producer {
    /// Creates a producer. Each producer starts at a different template, so that producers do not
    /// write to the same partition in lockstep.
    pub fn new(
        templates: Arc<[ProduceTemplate]>,
        index: usize,
        producer_id: Option<ProducerId>,
        writing: ProduceTracker,
    ) -> Producer {
        let partitions = templates.iter().map(|template| template.partition + 1).max().unwrap_or(0);
        let partitions = usize::try_from(partitions).unwrap_or(0);
        let identity = |producer_id| IdempotenceState {
            producer_id,
            producer_epoch: 0,
            next_sequences: vec![0; partitions],
        };
        Producer {
            next_template: index % templates.len(),
            templates,
            next_offsets: vec![0; partitions],
            identity: producer_id.map(identity),
            is_timed: false,
            began: None,
            is_acknowledged: false,
            writing,
        }
    }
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

    /// Sends the next batch. The returned ticket encodes the template index and the producer epoch.
    fn send_request(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        let index = self.next_template;
        self.next_template = (self.next_template + 1) % self.templates.len();
        let template = &self.templates[index];
        let idempotence = self.identity.as_mut().map(|identity| identity.assign_sequence(template));
        let epoch = idempotence.map_or(0, |idempotence| idempotence.producer_epoch.0);
        let pieces = template.stamp(correlation_id, now_ms(), idempotence);
        pieces.into_iter().for_each(|piece| wire.push(piece));
        Ok((epoch as u64) << 32 | index as u64)
    }

    fn on_response(
        &mut self,
        response: TimedResponse<'_>,
        stats: &mut Stats,
    ) -> Result<ResponseOutcome> {
        let template = &self.templates[response.ticket as u32 as usize];
        let volume = Volume { records: template.records, bytes: template.bytes };
        let Some(frame) = response.frame else { return Ok(ResponseOutcome::Done(volume)) };
        let produced = parse_produce_response(frame)?;
        let began = *self.began.get_or_insert(response.intended);
        if produced.error_code != 0 {
            stats.failed(Operation::Produce, produced.error_code);
            if let Some(identity) = &mut self.identity {
                identity.bump_epoch((response.ticket >> 32) as i16)?;
            }
            return Ok(ResponseOutcome::Rejected);
        }
        let (base_offset, partition) = (produced.base_offset, template.partition);
        let next = &mut self.next_offsets[partition as usize];
        ensure!(base_offset >= *next, "offset {base_offset} is acknowledged after {next}");
        *next = base_offset + template.records as i64;
        stats.acknowledged(partition, template.records);
        self.writing.acknowledged(partition, *next);
        if !mem::replace(&mut self.is_acknowledged, true) {
            stats.first_produce(response.now.saturating_duration_since(began));
        }
        if self.is_timed {
            stats.sent(TimedBatch { partition, base_offset, time: response.intended, volume });
        }
        Ok(ResponseOutcome::Done(volume))
    }

    fn throttle_time_ms(&self, _: u64, frame: &[u8]) -> i32 {
        trailing_throttle_time_ms(frame)
    }

    fn on_abandoned(&mut self, ticket: u64, stats: &mut Stats) {
        let template = &self.templates[ticket as u32 as usize];
        stats.unknown(template.partition, template.records);
    }

    fn dependent_operation(&self) -> Option<Operation> {
        self.is_timed.then_some(Operation::RoundTrip)
    }
}

impl IdempotenceState {
    fn assign_sequence(&mut self, template: &ProduceTemplate) -> IdempotenceFields {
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
