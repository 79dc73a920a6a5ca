//! Loads a coordinator shard by replaying its partition's log in chunks.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_protocol::{
    batch_validation,
    record_iterator::{Records, RecordsError},
};
use tidelog_types::{
    Entry, Offset,
    transaction_messages::{EndTxnMarker, ProducerIdAndEpoch},
};
use tidelog_wal::{ReadError, ReadOutcome};
use tokio::sync::oneshot;
use tracing::warn;

use super::shard_trait::{Logged, LoggedRecord, Shard};
use crate::{metrics::coordinator::CoordinatorMetrics, partition::Partition};

/// The size of one read. It limits how long a load delays the other shards.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum decompressed size of a batch. The coordinator's own batches are not compressed.
const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;

/// The reason why a shard's log can't be read to its end.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// The log returned a read error.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A read returned no records before the log end offset.
    #[error("there is nothing to read at {from}, though the log ends at {end}")]
    MissingRecords {
        /// The offset of the read.
        from: Offset,
        /// The log end offset.
        end: Offset,
    },
}

/// A shard that is still replaying its log.
pub(crate) struct ShardLoader<S> {
    shard: S,
    partition: Arc<Partition>,
    next: Offset,
    /// The log end offset when loading began. This broker is the leader, so only the coordinator
    /// appends.
    end: Offset,
    reading: Option<oneshot::Receiver<Result<Vec<Bytes>, ReadError>>>,
    started: Instant,
    records: u64,
}

/// A shard that has replayed its whole log.
pub(crate) struct LoadedShard<S> {
    /// The shard's state machine.
    pub shard: S,
    /// The log end offset.
    pub end: Offset,
    /// The number of records replayed.
    pub records: u64,
    /// The duration of the load.
    pub took: Duration,
}

impl<S: Shard> ShardLoader<S> {
    /// Starts loading at the log start offset.
    pub fn new(shard: S, partition: Arc<Partition>) -> ShardLoader<S> {
        let (next, end) = (partition.log().log_start_offset(), partition.log().log_end_offset());
        assert!(next <= end, "a log starts before it ends");
        let started = Instant::now();
        ShardLoader { shard, partition, next, end, reading: None, started, records: 0 }
    }

    /// Reads and replays one chunk. Returns `Ready` after each chunk, so that other shards get a
    /// turn.
    pub fn poll(
        &mut self,
        metrics: &CoordinatorMetrics,
        context: &mut Context<'_>,
    ) -> Poll<Result<(), LoadError>> {
        if self.is_complete() {
            return Poll::Ready(Ok(())); // an empty log
        }
        let entries = ready!(self.poll_chunk(context))?;
        if entries.is_empty() {
            // Continuing would silently lose the missing records.
            return Poll::Ready(Err(LoadError::MissingRecords { from: self.next, end: self.end }));
        }
        for entry in &entries {
            self.load_batch(entry, metrics);
        }
        Poll::Ready(Ok(()))
    }

    /// Returns whether the whole log was read.
    pub fn is_complete(&self) -> bool {
        self.next >= self.end
    }

    /// Returns the loaded shard. The whole log must have been read.
    pub fn finish(self) -> LoadedShard<S> {
        assert!(self.is_complete(), "a shard that does not know everything must not serve");
        let took = self.started.elapsed();
        LoadedShard { shard: self.shard, end: self.end, records: self.records, took }
    }

    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Result<Vec<Entry>, ReadError>> {
        if self.reading.is_none() {
            match self.partition.read(self.next, self.end, CHUNK_BYTES, true)? {
                ReadOutcome::Entries(entries) => return Poll::Ready(Ok(entries)),
                ReadOutcome::Cold(cold) => {
                    let (sender, receiver) = oneshot::channel();
                    let done = move |outcome| {
                        let _ = sender.send(outcome); // the shard may have been unloaded meanwhile
                    };
                    self.partition.log().read_cold(cold, Box::new(done))?;
                    self.reading = Some(receiver);
                }
            }
        }
        let reading = self.reading.as_mut().expect("a read was begun");
        let outcome = ready!(Pin::new(reading).poll(context));
        self.reading = None;
        let chunks = outcome.unwrap_or(Err(ReadError::Closed))?;
        Poll::Ready(Ok(chunks.into_iter().flat_map(batch_validation::split).collect()))
    }

    fn load_batch(&mut self, entry: &Entry, metrics: &CoordinatorMetrics) {
        let header = entry.batch_header();
        self.next = header.next_offset();
        let producer = ProducerIdAndEpoch { id: header.producer_id, epoch: header.producer_epoch };
        if header.is_control() {
            let offset = header.base_offset;
            return match EndTxnMarker::in_batch(entry) {
                Some(marker) => self.load(Logged::Marker { producer, marker }, offset, metrics),
                None => self.skip(offset, "it is a control record but not a marker", metrics),
            };
        }
        let producer = header.is_transactional().then_some(producer);
        let loaded = Records::open(entry, DECOMPRESSED_BYTES_MAX).map(|records| {
            records.keyed().for_each(|record| match record {
                Ok(record) => {
                    let offset = record.info.offset;
                    let Some(key) = record.key else {
                        return self.skip(offset, "it has no key", metrics);
                    };
                    let record = LoggedRecord { key, value: record.value, producer };
                    self.load(Logged::Record(record), offset, metrics);
                }
                Err(error) => self.skip(header.base_offset, &error.to_string(), metrics),
            });
        });
        loaded.unwrap_or_else(|error: RecordsError| {
            self.skip(header.base_offset, &error.to_string(), metrics);
        });
    }

    fn load(&mut self, logged: Logged, offset: Offset, metrics: &CoordinatorMetrics) {
        match self.shard.load(logged, offset) {
            Ok(()) => self.records += 1,
            Err(why) => self.skip(offset, &why, metrics),
        }
    }

    /// Skips an unreadable record, as Kafka does, so that the rest of the log can still be loaded.
    fn skip(&self, offset: Offset, why: &str, metrics: &CoordinatorMetrics) {
        metrics.unreadable_records.inc();
        let (topic, partition) = (S::TOPIC, self.partition.id().partition);
        warn!(topic, partition, %offset, why, "skipped a record that cannot be read");
    }
}
