//! Decides which produced batches are decompressed, and on which thread.
//!
//! A small batch is validated on its connection's thread, because a hand-off would cost more than
//! the work. The others go to one pool for each size class. A thread can't interrupt a batch, but
//! the kernel interrupts threads, so no batch waits for one of a larger class. A batch that
//! outgrows its class starts again in the next. No size limit applies to a whole request.

use std::{
    cell::{Cell, RefCell},
    io,
    num::NonZero,
    thread::available_parallelism,
    time::{Duration, Instant},
};

use tidelog_protocol::batch::{
    compression::{Decompressor, FastPathMiss},
    recompression::{StoredCodec, validate_large_batch, validate_records, validate_usual_batch},
    validation::{BatchError, BatchRules, needs_timestamp_scan},
};
use tidelog_types::{Compression, Entry};

use super::{BatchFailure, PlannedPartition, PlannedPartitions};
use crate::{
    api::fair_pool::{FairPool, ResultMemory, VirtualTime},
    common::decompression_limits::{DECOMPRESSION_FACTOR, decompressed_size_limit},
    config::NodeSettings,
    partition::replica_manager::Topic,
};

/// Up to this decompressed size, a hand-off would cost even a busy thread more than the work.
const TINY_BYTES_MAX: usize = 16 << 10;
/// The most decompressed bytes of a small batch.
const SMALL_BYTES_MAX: usize = 256 << 10;
/// The most decompressed bytes of a medium batch, well above the defaults of clients.
const MEDIUM_BYTES_MAX: usize = 2 << 20;
/// A batch is tried as a tiny or small one only if it would fit at this compression ratio.
const EXPECTED_RATIO: usize = 4;
/// A larger batch is validated as a stream, if nothing else needs its records.
const IN_MEMORY_BYTES_MAX: usize = 8 << 20;
/// The decompressed bytes that are validated for even the smallest batch.
const VALIDATED_BYTES_MIN: usize = 1 << 30;
/// After this time, a thread starts no further batch of the same request.
const TIME_SLICE: Duration = Duration::from_millis(1);
/// A connection's thread spends at most its time divided by this on decompression. The rest goes
/// to the pools, which can use other cores.
const INLINE_DIVISOR: u32 = 2;
/// While more connections wait for the pool, only tiny batches are validated inline. The backlog
/// then forms in the pool, where a quiet client goes first, and not on the connections' threads.
const WAITING_CONNECTIONS_MAX: usize = 32;
/// A batch of this compressed size goes to the pool whenever that is in use. The pool would
/// otherwise run out of work while the thread that feeds it decodes.
const SLOW_BYTES_MIN: usize = 16 << 10;

thread_local! {
    static DECOMPRESSOR: RefCell<Decompressor> = RefCell::default();
    /// The time by which this thread will have earned the inline work that it has done.
    static INLINE_EARNED_AT: Cell<Instant> = Cell::new(Instant::now());
}

/// The pool of each size class.
pub(crate) struct DecompressionPools([FairPool; 3]);

/// The work that one connection has had from each pool.
#[derive(Debug, Default)]
pub(crate) struct DecompressionUsage([VirtualTime; 3]);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SizeClass {
    Small,
    Medium,
    Large,
}

/// The rules for validating a batch's decompressed records, and the codec to recompress them with,
/// if any.
#[derive(Clone, Copy)]
pub(super) struct Decompression {
    stored: Option<StoredCodec>,
    rules: BatchRules,
    decompressed_bytes_max: usize,
    /// The smallest class that the batch may fit.
    pub class: SizeClass,
}

/// Validates small batches on the calling thread, until one needs a pool or the thread has used its
/// share of time.
pub(super) fn validate_inline(partitions: &mut PlannedPartitions, pools: &DecompressionPools) {
    let mut spent = Duration::ZERO;
    for planned in partitions {
        let (Some(work), Ok((_, entry))) = (&mut planned.decompression, &mut planned.batch) else {
            continue;
        };
        let started = Instant::now();
        let earned_at = INLINE_EARNED_AT.get().max(started);
        let waiting_max = if entry.len() < SLOW_BYTES_MIN { WAITING_CONNECTIONS_MAX } else { 0 };
        let has_time = earned_at <= started + TIME_SLICE
            && pools.0[SizeClass::Small as usize].waiting_clients() <= waiting_max;
        let bytes_max = if has_time { SMALL_BYTES_MAX } else { TINY_BYTES_MAX };
        if entry.len() > bytes_max / EXPECTED_RATIO || spent >= TIME_SLICE {
            return;
        }
        let outcome = work.try_fast_path(entry, bytes_max);
        let took = started.elapsed();
        spent += took;
        if has_time {
            INLINE_EARNED_AT.set(earned_at + took * INLINE_DIVISOR);
        }
        match outcome {
            Ok(()) => planned.decompression = None,
            Err(FastPathMiss::TooLarge) if has_time => return work.class = SizeClass::Medium,
            Err(FastPathMiss::TooLarge | FastPathMiss::Unusual) => return,
        }
    }
}

impl DecompressionPools {
    /// Starts the pools. Medium batches leave one core to the threads that other requests wait for,
    /// and large ones half of the cores.
    ///
    /// # Errors
    /// If a thread can't be spawned.
    pub(crate) fn start(settings: &NodeSettings) -> io::Result<DecompressionPools> {
        let cores = available_parallelism().map_or(1, NonZero::get);
        let threads = cores.min(settings.decompression_threads_max());
        let large_threads = cores.div_ceil(2).min(settings.large_batch_threads_max());
        Ok(DecompressionPools([
            FairPool::start("codec-small", threads)?,
            FairPool::start("codec-medium", threads.min(cores - 1).max(1))?,
            FairPool::start("codec-large", large_threads)?,
        ]))
    }

    /// Decompresses batches in order for one time slice of a class's pool. The caller must keep the
    /// returned memory until the WAL counts the batches. Returns `None` after a panic in the pool.
    pub(super) async fn run_slice(
        &self,
        class: SizeClass,
        usage: &DecompressionUsage,
        mut partitions: PlannedPartitions,
    ) -> Option<(PlannedPartitions, ResultMemory)> {
        let work = move || {
            let started = Instant::now();
            let mut rewritten_bytes = 0;
            for planned in partitions.iter_mut().filter(|it| it.decompression.is_some()) {
                rewritten_bytes += decompress(planned, class);
                if planned.decompression.is_some()
                    || rewritten_bytes >= MEDIUM_BYTES_MAX
                    || started.elapsed() >= TIME_SLICE
                {
                    break;
                }
            }
            (partitions, rewritten_bytes)
        };
        self.0[class as usize].run(&usage.0[class as usize], work).await
    }
}

/// Completes a batch's decompression, unless it is too large for the pool's class. Returns the size
/// of the batch if that was rewritten, or 0.
fn decompress(planned: &mut PlannedPartition, pool: SizeClass) -> usize {
    let (Some(work), Ok((_, entry))) = (&mut planned.decompression, &mut planned.batch) else {
        unreachable!("only a batch with a valid header is decompressed")
    };
    let sent = entry.records.as_ptr();
    let verdict = match pool {
        _ if work.class > pool => None,
        SizeClass::Small => work.apply_within(entry, SMALL_BYTES_MAX, SizeClass::Medium),
        SizeClass::Medium => work.apply_within(entry, MEDIUM_BYTES_MAX, SizeClass::Large),
        SizeClass::Large => Some(work.apply(entry)),
    };
    let rewritten_bytes = if entry.records.as_ptr() == sent { 0 } else { entry.len() };
    match verdict {
        Some(Ok(())) => {
            planned.is_recompressed = work.stored.is_some();
            planned.decompression = None;
        }
        Some(Err(error)) => planned.reject(BatchFailure::of(error)),
        None => {}
    }
    rewritten_bytes
}

impl Decompression {
    /// Returns how a batch must be decompressed, or `None` if it is ready to append.
    pub(super) fn of(
        entry: &Entry,
        topic: &Topic,
        rules: BatchRules,
        validates_compressed: bool,
    ) -> Option<Decompression> {
        let header = entry.batch_header();
        let sent = header.compression();
        let codec = topic.settings.codec().filter(|codec| sent != Some(*codec));
        let needs_validation = sent != Some(Compression::None)
            && (validates_compressed
                || rules.needs_keys
                || rules.record_bytes_max.is_some()
                || needs_timestamp_scan(&header, &rules));
        if codec.is_none() && !needs_validation {
            return None;
        }
        let level = topic.settings.compression_level();
        let stored = codec.map(|codec| StoredCodec { codec, level });
        let decompressed_bytes_max = decompressed_size_limit(topic.settings.max_message_bytes);
        let class = match entry.len() {
            bytes if bytes <= SMALL_BYTES_MAX / EXPECTED_RATIO => SizeClass::Small,
            ..=MEDIUM_BYTES_MAX => SizeClass::Medium,
            _ => SizeClass::Large,
        };
        Some(Decompression { stored, rules, decompressed_bytes_max, class })
    }

    /// As [`Decompression::apply`], but a batch beyond `bytes_max` gets no verdict, and moves to
    /// the `next` class.
    fn apply_within(
        &mut self,
        entry: &mut Entry,
        bytes_max: usize,
        next: SizeClass,
    ) -> Option<Result<(), BatchError>> {
        let bytes_max = bytes_max.min(self.decompressed_bytes_max);
        match self.try_fast_path(entry, bytes_max) {
            Ok(()) => return Some(Ok(())),
            Err(FastPathMiss::TooLarge) => {}
            Err(FastPathMiss::Unusual) => {
                let verdict = validate_records(entry, self.stored, &self.rules, bytes_max);
                if !matches!(verdict, Err(BatchError::DecompressedTooLarge { .. })) {
                    return Some(verdict);
                }
            }
        }
        self.class = next;
        None
    }

    fn try_fast_path(&self, entry: &mut Entry, bytes_max: usize) -> Result<(), FastPathMiss> {
        if self.stored.is_some() {
            return Err(FastPathMiss::Unusual);
        }
        let bytes_max = bytes_max.min(self.decompressed_bytes_max);
        DECOMPRESSOR.with_borrow_mut(|it| validate_usual_batch(entry, &self.rules, it, bytes_max))
    }

    /// Validates a batch of any size, and recompresses it if needed.
    fn apply(&self, entry: &mut Entry) -> Result<(), BatchError> {
        // Recompression and the cleaner need all records of a batch in memory.
        if self.stored.is_some() || self.rules.needs_keys {
            return validate_records(entry, self.stored, &self.rules, self.decompressed_bytes_max);
        }
        let bytes_max = self.decompressed_bytes_max.min(IN_MEMORY_BYTES_MAX);
        match validate_records(entry, None, &self.rules, bytes_max) {
            Err(BatchError::DecompressedTooLarge { .. }) => {
                let bytes_max = VALIDATED_BYTES_MIN + DECOMPRESSION_FACTOR * entry.len();
                validate_large_batch(entry, &self.rules, bytes_max)
            }
            verdict => verdict,
        }
    }
}
