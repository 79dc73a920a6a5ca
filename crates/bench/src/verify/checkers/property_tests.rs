//! Property tests: random valid histories pass the checkers, and every injected anomaly is
//! detected.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*, sample::Index};

use super::{AnomalyKind, Findings, check};
use crate::verify::history::{
    HighWatermark, History, PartitionHistory, ReadHistory, Reader, RecordId, SendOutcome, SentBatch,
};

/// The simulated outcome of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fate {
    Acknowledged,
    /// The batch was written, but the response was lost.
    ResponseLost,
    /// The request was lost before it reached the broker.
    Dropped,
    Refused,
}

/// A log written by a correct broker, with the prefix that each tailing consumer had read when the
/// load ended.
#[derive(Debug, Clone)]
struct ValidHistory {
    sends: Vec<SentBatch>,
    log: Vec<(i64, RecordId)>,
    tailed: Vec<Vec<(i64, RecordId)>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutation {
    Lose,
    Repeat,
    Swap,
    Misplace,
    ReadRefused,
    Overwrite,
    Skip,
    GiveAgain,
    TakeBack,
}

const MUTATIONS: [(Mutation, &[AnomalyKind]); 9] = [
    (Mutation::Lose, &[AnomalyKind::LostWrite, AnomalyKind::LostTail]),
    (Mutation::Repeat, &[AnomalyKind::Duplicate]),
    (Mutation::Swap, &[AnomalyKind::Reordered, AnomalyKind::InconsistentOffset]),
    (Mutation::Misplace, &[AnomalyKind::WrongOffset]),
    (Mutation::ReadRefused, &[AnomalyKind::FailedWriteRead]),
    (Mutation::Overwrite, &[AnomalyKind::InconsistentOffset]),
    (Mutation::Skip, &[AnomalyKind::PollSkipped]),
    (Mutation::GiveAgain, &[AnomalyKind::PollWentBack]),
    (Mutation::TakeBack, &[AnomalyKind::Vanished]),
];

fn fate() -> impl Strategy<Value = Fate> {
    prop_oneof![
        6 => Just(Fate::Acknowledged),
        1 => Just(Fate::ResponseLost),
        1 => Just(Fate::Dropped),
        1 => Just(Fate::Refused),
    ]
}

/// Generates a valid history with up to four producers, and occasional offset gaps for control
/// records.
fn valid_history() -> impl Strategy<Value = ValidHistory> {
    let batch = (0..4_u32, 2..6_u32, fate(), prop_oneof![9 => Just(0_i64), 1 => 1..3_i64]);
    (vec(batch, 1..40), vec(any::<Index>(), 0..3)).prop_map(|(mut batches, stops)| {
        // Add a rejected and an acknowledged batch, so that every mutation has a target.
        batches.push((0, 3, Fate::Refused, 0));
        batches.push((1, 3, Fate::Acknowledged, 0));
        let (sends, log) = write(&batches);
        let along = stops.iter().map(|stop| log[..stop.index(log.len() + 1)].to_vec());
        ValidHistory { tailed: along.collect(), sends, log }
    })
}

fn write(batches: &[(u32, u32, Fate, i64)]) -> (Vec<SentBatch>, Vec<(i64, RecordId)>) {
    let (mut sends, mut log, mut end) = (Vec::new(), Vec::new(), 0);
    let mut numbers = [0; 4];
    for &(producer, count, fate, gap) in batches {
        let number = numbers[producer as usize];
        numbers[producer as usize] += i64::from(count);
        let outcome = match fate {
            Fate::Acknowledged => SendOutcome::Ok { base_offset: Some(end) },
            Fate::ResponseLost | Fate::Dropped => SendOutcome::Unknown,
            Fate::Refused => SendOutcome::Fail,
        };
        let is_retried = false;
        sends.push(SentBatch {
            producer,
            number,
            count,
            outcome,
            is_retried,
            start_ns: 0,
            end_ns: 0,
        });
        if matches!(fate, Fate::Acknowledged | Fate::ResponseLost) {
            let record = |delta| (end + delta, RecordId { producer, number: number + delta });
            log.extend((0..i64::from(count)).map(record));
            end += i64::from(count) + gap;
        }
    }
    (sends, log)
}

impl ValidHistory {
    fn judge(&self) -> Findings {
        let read = |reader, records: &[(i64, RecordId)]| {
            let mut reading = ReadHistory::new(reader);
            for &(offset, value) in records {
                reading.record(offset, value);
                reading.high_watermark(HighWatermark { connection: 0, offset, requested_ns: 0 });
            }
            reading
        };
        let tailed = (0..).zip(&self.tailed).map(|(n, records)| read(Reader::Tailing(n), records));
        let readings = tailed.chain([read(Reader::Final, &self.log)]).collect();
        let partition = PartitionHistory { sends: self.sends.clone(), readings, groups: vec![] };
        let partitions = BTreeMap::from([(7, partition)]);
        check(&History { idempotent: true, partitions, ..History::default() })
    }

    fn mutate(&mut self, mutation: Mutation, choice: Index) {
        let acknowledged = |send: &SentBatch| matches!(send.outcome, SendOutcome::Ok { .. });
        let batch = *choice.get(&self.chosen(acknowledged));
        let batch = self.sends[batch];
        let holds = |value: RecordId| {
            value.producer == batch.producer && batch.numbers().contains(&value.number)
        };
        let index = self.log.iter().position(|(_, value)| holds(*value)).expect("it was written");
        let end = self.log.last().expect("not empty").0 + 1;
        match mutation {
            Mutation::Lose => {
                self.log.remove(index);
            }
            Mutation::Repeat => self.log.push((end, self.log[index].1)),
            Mutation::Swap => {
                let earlier = self.log[index].1;
                self.log[index].1 = std::mem::replace(&mut self.log[index + 1].1, earlier);
            }
            Mutation::Misplace => {
                let send = self.sends.iter_mut().find(|send| **send == batch).expect("chosen");
                send.outcome = SendOutcome::Ok { base_offset: Some(self.log[index].0 + 1) };
            }
            Mutation::ReadRefused => {
                let refused = self.chosen(|send| send.outcome == SendOutcome::Fail);
                let SentBatch { producer, number, .. } = self.sends[*choice.get(&refused)];
                self.log.push((end, RecordId { producer, number }));
            }
            Mutation::Overwrite => {
                self.tailed.push(self.log[..=index].to_vec());
                self.log[index].1 = RecordId { producer: 9, number: 0 };
            }
            Mutation::Skip => {
                self.tailed.push([&self.log[..index], &self.log[index + 1..]].concat());
            }
            Mutation::GiveAgain => {
                self.tailed.push([&self.log[..=index], &self.log[index..]].concat());
            }
            Mutation::TakeBack => {
                self.tailed.push(self.log.clone());
                self.log.truncate(index);
            }
        }
    }

    fn chosen(&self, wanted: impl Fn(&SentBatch) -> bool) -> Vec<usize> {
        let places = self.sends.iter().enumerate().filter(|(_, send)| wanted(send));
        places.map(|(place, _)| place).collect()
    }
}

proptest! {
    #[test]
    fn a_valid_history_passes(history in valid_history()) {
        prop_assert_eq!(history.judge(), Findings::default());
    }

    #[test]
    fn whatever_is_done_to_a_valid_history_is_found(
        history in valid_history(),
        mutation in any::<Index>(),
        at in any::<Index>(),
    ) {
        let (mutation, expected) = *mutation.get(&MUTATIONS);
        let mut mutated = history;
        mutated.mutate(mutation, at);
        let findings = mutated.judge();
        let found = expected.iter().any(|kind| findings.anomalies.contains_key(kind));
        prop_assert!(found, "{:?}: {:#?}", mutation, findings);
    }
}
