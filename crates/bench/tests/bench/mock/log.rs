//! The mock broker's in-memory logs, and the thread that simulates syncing them.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex,
        atomic::{AtomicI64, Ordering},
    },
    task::Waker,
    thread,
    time::Duration,
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, LeaderEpoch, Offset, ProducerId,
    batch_header::patch_offset_and_epoch,
};

/// The number of recent batches per producer that are remembered for deduplication.
const RECENT_BATCHES_MAX: usize = 5;

#[derive(Default)]
pub(super) struct Queue {
    pub logs: Vec<Arc<Log>>,
}

#[derive(Default)]
pub(super) struct Log {
    pub state: Mutex<LogState>,
    pub durable_end: AtomicI64,
}

#[derive(Default)]
pub(super) struct LogState {
    pub start: i64,
    pub end: i64,
    pub requests: u64,
    pub batches: Vec<Bytes>,
    /// By producer id and epoch, the sequences and offsets of the last batches.
    pub producers: BTreeMap<(i64, i16), VecDeque<(i32, i64)>>,
    pub rejected: Option<Bytes>,
    /// The first offset of each open transaction, by producer id.
    pub open: BTreeMap<i64, i64>,
    /// The epoch of each producer's last marker, by producer id.
    pub epochs: BTreeMap<i64, i16>,
    /// Aborted transactions as (producer id, first offset, marker offset).
    pub aborted: Vec<(i64, i64, i64)>,
    pub queued: bool,
    pub wakers: Vec<Waker>,
}

impl LogState {
    /// Moves the log start offset to the batch at `index`.
    pub fn delete_before(&mut self, index: usize) {
        if self.start == 0
            && let Some(batch) = self.batches.get(index)
        {
            let header = BatchHeader::decode(batch.first_chunk().expect("a header"));
            self.start = header.base_offset.0;
        }
    }

    /// Returns the original base offset if the batch is a duplicate.
    pub fn duplicate_offset(&self, header: &BatchHeader) -> Option<i64> {
        let producer = (header.producer_id.0, header.producer_epoch.0);
        let mut known = self.producers.get(&producer)?.iter();
        known.find(|(sequence, _)| *sequence == header.base_sequence).map(|(_, base)| *base)
    }

    pub fn remember(&mut self, header: &BatchHeader, base: i64) {
        if header.producer_id != ProducerId::NONE {
            let producer = (header.producer_id.0, header.producer_epoch.0);
            let known = self.producers.entry(producer).or_default();
            known.push_back((header.base_sequence, base));
            if known.len() > RECENT_BATCHES_MAX {
                known.pop_front();
            }
        }
    }

    /// Returns the offset up to which `read_committed` consumers may read.
    pub fn last_stable_offset(&self, high_watermark: i64) -> i64 {
        self.open.values().copied().fold(high_watermark, i64::min)
    }

    pub fn lose_last(&mut self, batches: usize) {
        let kept = self.batches.len().saturating_sub(batches);
        let first_lost = self.batches[kept].first_chunk().expect("a header");
        self.end = BatchHeader::decode(first_lost).base_offset.0;
        self.batches.truncate(kept);
    }

    pub fn swap_last(&mut self) {
        let last = self.batches.pop().expect("just stored");
        let before = self.batches.pop().expect("the ninth");
        let base = BatchHeader::decode(before.first_chunk().expect("a header")).base_offset.0;
        let last = with_base_offset(&last, base);
        let next = BatchHeader::decode(last.first_chunk().expect("a header")).next_offset().0;
        self.batches.extend([last, with_base_offset(&before, next)]);
    }
}

pub(super) fn with_base_offset(batch: &Bytes, base: i64) -> Bytes {
    let mut batch = batch.to_vec();
    let header = batch.first_chunk_mut::<BATCH_HEADER_LEN>().expect("a header");
    patch_offset_and_epoch(header, Offset(base), LeaderEpoch(0));
    Bytes::from(batch)
}

/// Runs the sync thread: takes the queued logs, sleeps for `sync_time`, publishes their durable end
/// offsets, and wakes the waiters.
pub(super) fn run_sync(queue: &Mutex<Queue>, sync_time: Duration) {
    loop {
        let logs = std::mem::take(&mut lock(queue).logs);
        if logs.is_empty() {
            thread::park();
            continue;
        }
        let mut ends = Vec::new();
        for log in &logs {
            let mut state = lock(&log.state);
            state.queued = false;
            ends.push(state.end);
        }
        if !sync_time.is_zero() {
            thread::sleep(sync_time);
        }
        for (log, end) in logs.iter().zip(ends) {
            log.durable_end.store(end, Ordering::SeqCst);
            let wakers = std::mem::take(&mut lock(&log.state).wakers);
            wakers.into_iter().for_each(Waker::wake);
        }
    }
}
