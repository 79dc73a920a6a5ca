//! Triggers log compaction periodically, and decodes record batches for the log cleaner.
//!
//! The WAL decides which logs are due and which records stay. This module supplies the time and the
//! record keys.

use std::{io, sync::Arc, time::Duration};

use tidelog_protocol::batch::compaction_rewrite::{self, RecordSpan};
use tidelog_types::{Clock, Entry};
use tidelog_wal::{
    BatchRewriter, CleanerConfig, CompactionTime, DecompressedBatch, DecompressedRecord, Wal,
};

use crate::{
    common::{decompression_limits::DECOMPRESSED_BYTES_MAX, timer_thread::TimerThread},
    config::BrokerSettings,
};

/// Decodes and rewrites Kafka record batches for the log cleaner.
pub struct Rewriter;

impl BatchRewriter for Rewriter {
    fn decompress(&self, batch: &Entry, opened: &mut DecompressedBatch) -> bool {
        let records = &mut opened.records;
        records.clear();
        let on_record = |on_record: RecordSpan| records.push(to_cleaner_record(&on_record));
        match compaction_rewrite::scan_records(batch, DECOMPRESSED_BYTES_MAX, on_record) {
            Ok(bytes) => {
                opened.bytes = bytes;
                true
            }
            Err(_) => false, // an undecodable batch is left unchanged
        }
    }

    fn rewrite(
        &self,
        batch: &Entry,
        opened: &DecompressedBatch,
        keeps: &[bool],
        delete_horizon_ms: Option<i64>,
    ) -> Entry {
        let kept = opened.records.iter().zip(keeps).filter(|(_, keeps)| **keeps);
        let kept = kept.map(|(record, _)| to_record_location(record));
        compaction_rewrite::rewrite(batch, &opened.bytes, kept, delete_horizon_ms)
    }

    fn empty(&self, batch: &Entry) -> Entry {
        compaction_rewrite::emptied(&batch.batch_header())
    }
}

/// Starts the log cleaner, and a thread that triggers it every `log.cleaner.backoff.ms`.
///
/// # Errors
/// Fails if a thread can't be spawned.
pub(crate) fn start(
    wal: &Wal,
    clock: Arc<dyn Clock>,
    settings: &BrokerSettings,
) -> io::Result<TimerThread> {
    let config = CleanerConfig {
        dedupe_bytes: u64::try_from(settings.log_cleaner_dedupe_buffer_size).unwrap_or(0),
        io_bytes_per_second: settings.log_cleaner_io_max_bytes_per_second as f64,
        replica_wait_ms: settings.log_cleaner_replica_wait_max_ms,
    };
    wal.start_cleaner(Arc::new(Rewriter), config)?;
    let backoff =
        Duration::from_millis(u64::try_from(settings.log_cleaner_backoff_ms).unwrap_or(1));
    let wal = wal.clone();
    TimerThread::start("compaction", backoff, move || {
        search(&wal, &*clock);
        backoff
    })
}

/// Starts one search for logs that need compaction.
pub(crate) fn search(wal: &Wal, clock: &dyn Clock) {
    wal.run_compaction(CompactionTime { wall_ms: clock.wall_ms(), expiry_ms: clock.expiry_ms() });
}

/// Converts a record's location to 32-bit ranges. Decompressed batches are far smaller than 4 GiB.
fn to_cleaner_record(location: &RecordSpan) -> DecompressedRecord {
    let narrow = |range: &std::ops::Range<usize>| (range.start as u32, range.end as u32);
    DecompressedRecord {
        offset_delta: location.offset_delta,
        bytes: narrow(&location.bytes),
        key: location.key.as_ref().map(narrow),
        has_value: location.has_value,
        timestamp_ms: location.timestamp_ms,
    }
}

fn to_record_location(record: &DecompressedRecord) -> RecordSpan {
    let wide = |(start, end): (u32, u32)| start as usize..end as usize;
    RecordSpan {
        offset_delta: record.offset_delta,
        timestamp_ms: record.timestamp_ms,
        bytes: wide(record.bytes),
        key: record.key.map(wide),
        has_value: record.has_value,
    }
}
