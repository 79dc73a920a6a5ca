//! What a partition's clients have done and were promised, and the checks of reads against that.

use std::ops::Range;

use bytes::Bytes;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset};

/// The history of one partition id. Each batch has one record, whose first byte is its key.
#[derive(Debug, Clone, Default)]
pub(super) struct History {
    /// Every batch that a client has tried to append, with the versions of the log that had it.
    batches: Vec<(Entry, Range<u32>)>,
    /// Grows when a truncation, a reset or a removal begins.
    pub(super) version: u32,
    /// The version whose truncation, reset or removal has returned.
    pub(super) completed_version: u32,
    /// The offsets that a recovery must find, unless they are deletable or compacted.
    pub(super) acknowledged: Range<Offset>,
    /// A client or retention may have deleted the records below this offset.
    pub(super) deletable_below: Offset,
    /// A recovery must not bring back the records below this offset.
    pub(super) deleted_below: Offset,
    pub(super) is_compacted: bool,
    /// Whether the removal of the log is complete, and no other log has its id.
    pub(super) is_removed: bool,
}

impl History {
    pub(super) fn on_append(&mut self, batch: Entry) {
        self.batches.push((batch, self.version..u32::MAX));
    }

    /// Returns a number that no batch so far has had.
    pub(super) fn next_tag(&self) -> u8 {
        u8::try_from(self.batches.len()).expect("a scenario appends few batches")
    }

    /// Records that the batches from `offset` on are about to leave the log.
    pub(super) fn begin_truncation(&mut self, offset: Offset) {
        self.version += 1;
        for (batch, versions) in &mut self.batches {
            if offset_of(batch) >= offset {
                versions.end = versions.end.min(self.version);
            }
        }
        self.acknowledged.end = self.acknowledged.end.min(offset);
        self.deleted_below = self.deleted_below.min(offset);
    }

    /// Checks the result of a read from `from`, during which the log had one of `versions`.
    pub(super) fn check_read(&self, from: Offset, read: &[Entry], versions: Range<u32>) {
        let mut next = from;
        for batch in read {
            let offset = offset_of(batch);
            let is_in_order = if self.is_compacted { offset >= next } else { offset == next };
            assert!(is_in_order, "a read of offset {next} returned offset {offset}");
            next = offset.plus(1);
            if self.is_compacted && batch.records.is_empty() {
                continue;
            }
            let Some((_, had_it)) = self.batches.iter().find(|(known, _)| known == batch) else {
                panic!("a read of offset {offset} returned bytes that were never appended there");
            };
            assert!(
                had_it.start < versions.end && versions.start < had_it.end,
                "a stale read: offset {offset} is from the versions {had_it:?} of the log, not \
                 from {versions:?}"
            );
        }
    }

    /// Checks all batches of the log after a power cut.
    pub(super) fn check_recovered(&self, log_start: Offset, recovered: &[Entry]) {
        self.check_read(log_start, recovered, 0..u32::MAX);
        assert!(
            log_start >= self.deleted_below,
            "the log starts at {log_start}, but was trimmed to {}",
            self.deleted_below
        );
        let current = || self.batches.iter().filter(|(_, versions)| versions.end == u32::MAX);
        for (batch, _) in current() {
            let offset = offset_of(batch);
            let supersedes = |later: &Entry| {
                offset_of(later) > offset && later.records.first() == batch.records.first()
            };
            let is_deleted = offset < log_start.min(self.deletable_below);
            let is_compacted = self.is_compacted && recovered.iter().any(supersedes);
            if self.acknowledged.contains(&offset) && !is_deleted && !is_compacted {
                assert!(recovered.contains(batch), "the acknowledged offset {offset} is lost");
            }
        }
    }
}

/// Splits bytes from a read into their batches.
pub(super) fn split_batches(mut bytes: Bytes) -> Vec<Entry> {
    let mut batches = Vec::new();
    while let Some(&header) = bytes.first_chunk() {
        let batch = bytes.split_to(BatchHeader::decode(&header).batch_bytes() as usize);
        batches.push(Entry { header, records: batch.slice(BATCH_HEADER_LEN..) });
    }
    batches
}

fn offset_of(batch: &Entry) -> Offset {
    batch.batch_header().base_offset
}
