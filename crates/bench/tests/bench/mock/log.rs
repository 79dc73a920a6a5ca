//! Logs in memory, and the thread that acknowledges what is in them as if by a disk.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, MutexGuard,
        atomic::{AtomicI64, Ordering},
    },
    task::Waker,
    thread,
    time::Duration,
};

use bytes::Bytes;
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, LeaderEpoch, Offset, ProducerId, batch_header::patch_place,
};

/// Batches of a producer that are known again.
const KNOWN_BATCHES: usize = 5;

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
    pub refused: Option<Bytes>,
    /// Of open transactions, the offset of the first record by producer id.
    pub open: BTreeMap<i64, i64>,
    /// Transactions that were aborted: producer id, first offset and that of the marker.
    pub aborted: Vec<(i64, i64, i64)>,
    pub queued: bool,
    pub wakers: Vec<Waker>,
}

impl LogState {
    /// Deletes what comes before a batch, by its place in the whole log.
    pub fn delete_before(&mut self, place: usize) {
        if self.start == 0
            && let Some(batch) = self.batches.get(place)
        {
            let facts = BatchHeader::decode(batch.first_chunk().expect("a header"));
            self.start = facts.base_offset.0;
        }
    }

    /// The offset of a batch that was there before.
    pub fn known(&self, facts: &BatchHeader) -> Option<i64> {
        let producer = (facts.producer_id.0, facts.producer_epoch.0);
        let mut known = self.producers.get(&producer)?.iter();
        known.find(|(sequence, _)| *sequence == facts.base_sequence).map(|(_, base)| *base)
    }

    pub fn remember(&mut self, facts: &BatchHeader, base: i64) {
        if facts.producer_id != ProducerId::NONE {
            let producer = (facts.producer_id.0, facts.producer_epoch.0);
            let known = self.producers.entry(producer).or_default();
            known.push_back((facts.base_sequence, base));
            if known.len() > KNOWN_BATCHES {
                known.pop_front();
            }
        }
    }

    /// The offset that nobody who reads what is committed gets beyond.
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
        let last = placed(&last, base);
        let next = BatchHeader::decode(last.first_chunk().expect("a header")).next_offset().0;
        self.batches.extend([last, placed(&before, next)]);
    }
}

pub(super) fn placed(batch: &Bytes, base: i64) -> Bytes {
    let mut batch = batch.to_vec();
    let header = batch.first_chunk_mut::<BATCH_HEADER_LEN>().expect("a header");
    patch_place(header, Offset(base), LeaderEpoch(0));
    Bytes::from(batch)
}

/// Takes what has gathered, "syncs" it, publishes it, wakes who waits.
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

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic")
}
