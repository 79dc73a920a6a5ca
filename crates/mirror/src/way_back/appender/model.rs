//! A model of one partition in Kafka, behind a network that loses and delays requests.

use std::time::Duration;

use tidelog_types::Offset;

use super::{KafkaLog, Producer};

/// What an offset holds. A record has the offset that it has in this cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Slot {
    Record(i64),
    Marker,
    Foreign,
}

#[derive(Debug, Clone, Copy)]
pub enum Write {
    Batch { stamp: Producer, first: i64, count: i32 },
    Markers { stamp: Producer, count: i64 },
}

#[derive(Debug, Default)]
pub struct Kafka {
    pub log: Vec<Slot>,
    producer: Option<Producer>,
    /// The requests that are still in the network, with their times of arrival.
    pub delayed: Vec<(Duration, Write)>,
}

impl Kafka {
    pub fn locate(&self) -> KafkaLog {
        KafkaLog {
            producer: self.producer.unwrap_or_default(),
            stable: self.end(),
            end: self.end(),
        }
    }

    pub fn end(&self) -> Offset {
        Offset(self.log.len() as i64)
    }

    pub fn deliver_until(&mut self, now: Duration) {
        self.delayed.sort_by_key(|(arrival, _)| *arrival);
        while self.delayed.first().is_some_and(|(arrival, _)| *arrival <= now) {
            let (_, write) = self.delayed.remove(0);
            self.execute(write);
        }
    }

    pub fn expire_producer(&mut self) {
        self.producer = None;
    }

    /// Follows Kafka's `ProducerAppendInfo`. Returns the end of the write, if it is stored.
    pub fn execute(&mut self, write: Write) -> Option<Offset> {
        let (Write::Batch { stamp, .. } | Write::Markers { stamp, .. }) = write;
        let mut known =
            self.producer.unwrap_or(Producer { epoch: stamp.epoch, ..Producer::default() });
        if stamp.epoch < known.epoch {
            return None;
        }
        if stamp.epoch > known.epoch {
            known = Producer { epoch: stamp.epoch, next_sequence: 0, ..known };
        }
        match write {
            Write::Batch { first, count, .. } => {
                let sequence = stamp.next_sequence;
                // The caller treats a duplicate like a wrong sequence.
                if self.producer.is_some() && sequence != known.next_sequence {
                    return None;
                }
                self.log.extend((first..first + i64::from(count)).map(Slot::Record));
                known.next_sequence = sequence + count;
            }
            Write::Markers { count, .. } => {
                if stamp.coordinator_epoch < known.coordinator_epoch {
                    return None;
                }
                self.log.extend((0..count).map(|_| Slot::Marker));
                known.coordinator_epoch = stamp.coordinator_epoch;
            }
        }
        self.producer = Some(known);
        Some(self.end())
    }
}
