//! A client loop that produces: to its broker's partitions in turn, in sequence where asked.

use std::{mem, sync::Arc, time::Instant};

use anyhow::{Context as _, Result, ensure};
use tidelog_client::Wire;
use tidelog_types::{ProducerEpoch, ProducerId};

use super::{
    batch::{Signature, Template},
    codec::produce_answer,
    connection::{Answer, Client, Outcome},
    written::Writing,
};
use crate::{
    measure::stats::{Batch, Stats, Volume},
    report::Operation,
    run::now_ms,
};

/// An independent producer.
pub(crate) struct Producer {
    /// What it sends, again and again. Shared with the others of its broker.
    templates: Arc<[Template]>,
    turn: usize,
    /// By partition: no offset below may be acknowledged any more.
    next_offsets: Vec<i64>,
    /// Where it is idempotent.
    identity: Option<Identity>,
    /// Whether consumers wait for its records to time them.
    pub is_timed: bool,
    /// When its first request was meant to be sent, once that has an answer.
    began: Option<Instant>,
    is_acknowledged: bool,
    /// For consumers to know.
    writing: Writing,
}

/// How a broker knows an idempotent producer's batches, and their order.
struct Identity {
    producer_id: ProducerId,
    producer_epoch: i16,
    /// By partition.
    next_sequences: Vec<i32>,
}

impl Producer {
    /// Its turn begins at a place of its own, so that producers do not walk in step.
    pub fn new(
        templates: Arc<[Template]>,
        place: usize,
        producer_id: Option<ProducerId>,
        writing: Writing,
    ) -> Producer {
        let partitions = templates.iter().map(|template| template.partition + 1).max().unwrap_or(0);
        let partitions = usize::try_from(partitions).unwrap_or(0);
        let identity = |producer_id| Identity {
            producer_id,
            producer_epoch: 0,
            next_sequences: vec![0; partitions],
        };
        Producer {
            turn: place % templates.len(),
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

impl Client for Producer {
    fn operation(&self) -> Operation {
        Operation::Produce
    }

    fn goes_on(&self, time_is_up: bool) -> bool {
        !time_is_up
    }

    fn pipelines(&self) -> bool {
        true
    }

    /// The ticket names the template and the producer's epoch.
    fn ask(&mut self, correlation_id: i32, wire: &mut Wire) -> Result<u64> {
        let place = self.turn;
        self.turn = (self.turn + 1) % self.templates.len();
        let template = &self.templates[place];
        let signature = self.identity.as_mut().map(|identity| identity.sign(template));
        let epoch = signature.map_or(0, |signature| signature.producer_epoch.0);
        let pieces = template.stamp(correlation_id, now_ms(), signature);
        pieces.into_iter().for_each(|piece| wire.push(piece));
        Ok((epoch as u64) << 32 | place as u64)
    }

    fn take(&mut self, answer: Answer<'_>, stats: &mut Stats) -> Result<Outcome> {
        let template = &self.templates[answer.ticket as u32 as usize];
        let volume = Volume { records: template.records, bytes: template.bytes };
        let Some(frame) = answer.frame else { return Ok(Outcome::Done(volume)) };
        let produced = produce_answer(frame)?;
        let began = *self.began.get_or_insert(answer.intended);
        if produced.error_code != 0 {
            stats.failed(Operation::Produce, produced.error_code);
            if let Some(identity) = &mut self.identity {
                identity.start_over((answer.ticket >> 32) as i16)?;
            }
            return Ok(Outcome::Refused);
        }
        let (base_offset, partition) = (produced.base_offset, template.partition);
        let next = &mut self.next_offsets[partition as usize];
        ensure!(base_offset >= *next, "offset {base_offset} is acknowledged after {next}");
        *next = base_offset + template.records as i64;
        stats.acknowledged(partition, template.records);
        self.writing.acknowledged(partition, *next);
        if !mem::replace(&mut self.is_acknowledged, true) {
            stats.first_produce(answer.now.saturating_duration_since(began));
        }
        if self.is_timed {
            stats.sent(Batch { partition, base_offset, time: answer.intended, volume });
        }
        Ok(Outcome::Done(volume))
    }

    fn give_up(&mut self, ticket: u64, stats: &mut Stats) {
        let template = &self.templates[ticket as u32 as usize];
        stats.unknown(template.partition, template.records);
    }

    fn leads_to(&self) -> Option<Operation> {
        self.is_timed.then_some(Operation::RoundTrip)
    }
}

impl Identity {
    fn sign(&mut self, template: &Template) -> Signature {
        let next = &mut self.next_sequences[template.partition as usize];
        let base_sequence = *next;
        // After the greatest number comes 0.
        *next = next.wrapping_add(template.records as i32) & i32::MAX;
        let producer_epoch = ProducerEpoch(self.producer_epoch);
        Signature { producer_id: self.producer_id, producer_epoch, base_sequence }
    }

    /// A refused batch leaves a gap in its sequence. A higher epoch begins all sequences anew, as
    /// Kafka's own producers do it; what is still in flight in the old one ends with it.
    fn start_over(&mut self, refused_epoch: i16) -> Result<()> {
        if refused_epoch == self.producer_epoch {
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
    use crate::load::batch::tests::template;

    #[test]
    fn sequences_count_records_by_partition_and_begin_anew_after_a_refusal() {
        let mut identity = Identity {
            producer_id: ProducerId(7),
            producer_epoch: 0,
            next_sequences: vec![0, i32::MAX - 1],
        };
        let [first, second] = [0, 1].map(|partition| template(partition, 3));
        let signed = |identity: &mut Identity, template| {
            let signature = identity.sign(template);
            (signature.producer_epoch.0, signature.base_sequence)
        };
        assert_eq!(signed(&mut identity, &first), (0, 0));
        assert_eq!(signed(&mut identity, &first), (0, 3));
        assert_eq!(signed(&mut identity, &second), (0, i32::MAX - 1));
        assert_eq!(signed(&mut identity, &second), (0, 1), "numbers begin again at 0");
        identity.start_over(0).expect("an epoch is left");
        assert_eq!(signed(&mut identity, &first), (1, 0));
        identity.start_over(0).expect("the same gap");
        assert_eq!(signed(&mut identity, &first), (1, 3), "the gap was in the epoch before");
    }
}
