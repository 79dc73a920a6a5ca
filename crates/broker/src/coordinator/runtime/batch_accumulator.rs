//! Accumulates planned records and markers into as few batches as their order allows.

use tidelog_protocol::batch::builder::{BatchBuilder, marker_batch};
use tidelog_types::{Entry, transaction_messages::ProducerIdAndEpoch};

use super::shard_trait::{Logged, LoggedRecord};

/// The size at which a batch is full. A larger record gets its own batch.
const BATCH_BYTES: usize = 512 << 10;

/// The batches that are being built for the next append.
#[derive(Debug, Default)]
pub(crate) struct BatchAccumulator {
    closed: Vec<Entry>,
    closed_bytes: usize,
    /// The last batch while it can take more records, and the producer of its transaction.
    open: Option<(BatchBuilder, Option<ProducerIdAndEpoch>)>,
    records: u64,
}

impl BatchAccumulator {
    pub fn is_empty(&self) -> bool {
        self.records == 0
    }

    /// Returns the total size of all batches.
    pub fn bytes(&self) -> usize {
        self.closed_bytes + self.open.as_ref().map_or(0, |(batch, _)| batch.bytes())
    }

    /// Returns the WAL memory to reserve for the batches.
    pub fn memory_bytes(&self) -> u64 {
        let open = self.open.iter().map(|(batch, _)| Entry::memory_bytes_of(batch.bytes()));
        self.closed.iter().map(Entry::memory_bytes).chain(open).sum()
    }

    /// Returns the number of records, markers included.
    pub fn records(&self) -> u64 {
        self.records
    }

    /// Adds a record or a marker after all earlier ones. No batch exceeds `batch_bytes_max`.
    pub fn push(&mut self, logged: &Logged, now_ms: i64, batch_bytes_max: usize) {
        match logged {
            Logged::Record(record) => self.push_record(record, now_ms, batch_bytes_max),
            Logged::Marker { producer, marker } => {
                self.close_batch();
                self.push_closed(marker_batch(*producer, *marker, now_ms));
            }
        }
        self.records += 1;
    }

    /// Returns the finished batches.
    pub fn into_entries(mut self) -> Vec<Entry> {
        self.close_batch();
        self.closed
    }

    fn push_record(&mut self, record: &LoggedRecord, now_ms: i64, batch_bytes_max: usize) {
        let continues_batch = self.open.as_ref().is_some_and(|(batch, producer)| {
            let bytes = batch.bytes() + record_bytes_max(record);
            *producer == record.producer && bytes <= batch_bytes_max.min(BATCH_BYTES)
        });
        if !continues_batch {
            self.close_batch();
        }
        let (batch, _) =
            self.open.get_or_insert_with(|| (new_batch(record.producer, now_ms), record.producer));
        batch.push(now_ms, Some(&record.key), record.value.as_deref());
    }

    /// Makes the next record begin a batch.
    pub fn close_batch(&mut self) {
        if let Some((batch, _)) = self.open.take() {
            self.push_closed(batch.entry());
        }
    }

    fn push_closed(&mut self, entry: Entry) {
        self.closed_bytes += entry.len();
        self.closed.push(entry);
    }
}

/// Returns whether a batch with only this record stays within `batch_bytes_max`. A marker always
/// fits: no limit may keep a transaction from ending.
pub(crate) fn fits(logged: &Logged, batch_bytes_max: usize) -> bool {
    let Logged::Record(record) = logged else { return true };
    BatchBuilder::new(0).bytes() + record_bytes_max(record) <= batch_bytes_max
}

/// Returns whether these records stay together if the first one begins a batch.
pub(crate) fn fit_one_batch(records: &[Logged], batch_bytes_max: usize) -> bool {
    let mut trial = BatchAccumulator::default();
    records.iter().for_each(|record| trial.push(record, 0, batch_bytes_max));
    trial.closed.is_empty()
}

fn new_batch(producer: Option<ProducerIdAndEpoch>, now_ms: i64) -> BatchBuilder {
    let batch = BatchBuilder::new(now_ms);
    match producer {
        // As in Kafka, a coordinator's batches all have sequence 0, and no replica checks it.
        Some(producer) => batch.producer(producer.id, producer.epoch, 0).transactional(),
        None => batch,
    }
}

fn record_bytes_max(record: &LoggedRecord) -> usize {
    BatchBuilder::record_bytes_max(Some(&record.key), record.value.as_deref())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidelog_protocol::batch::record_iterator::Records;

    use super::*;

    fn record(number: usize, value_bytes: usize) -> Logged {
        let key = Bytes::from(number.to_string());
        Logged::Record(LoggedRecord {
            key,
            value: Some(vec![7; value_bytes].into()),
            producer: None,
        })
    }

    #[test]
    fn records_keep_their_order_in_batches_within_their_bound() {
        for (batch_bytes_max, batches) in [(100_000, 1), (1000, 10), (200, 100)] {
            let mut accumulator = BatchAccumulator::default();
            let records: Vec<_> = (0..100).map(|number| record(number, 80)).collect();
            records.iter().for_each(|record| accumulator.push(record, 5, batch_bytes_max));
            assert_eq!(accumulator.records(), 100);
            let entries = accumulator.into_entries();
            assert_eq!(entries.len(), batches, "{batch_bytes_max}");
            assert!(entries.iter().all(|entry| entry.len() <= batch_bytes_max));
            let walked = entries.iter().flat_map(|entry| {
                Records::open(entry, usize::MAX).expect("open").keyed().map(|r| r.expect("valid"))
            });
            let read = walked.map(|record| {
                let (key, value) = (record.key.expect("a key"), record.value);
                Logged::Record(LoggedRecord { key, value, producer: None })
            });
            assert_eq!(read.collect::<Vec<_>>(), records);
        }
    }

    #[test]
    fn a_record_fits_as_long_as_a_batch_of_it_does() {
        let bytes_max = 1000;
        let largest = (0..bytes_max).filter(|bytes| fits(&record(1, *bytes), bytes_max)).max();
        let mut accumulator = BatchAccumulator::default();
        accumulator.push(&record(1, largest.expect("a small one fits")), i64::MAX, bytes_max);
        assert!(accumulator.into_entries()[0].len() <= bytes_max);
        assert!(!fits(&record(1, bytes_max), bytes_max));
    }
}
