//! Splits the bytes that a source has sent into batches, and validates them.

use bytes::Bytes;
use tidelog_protocol::batch::validation;
use tidelog_replica::mirror_fetch::{GAP_MAX, Unusable};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, Offset,
    batch_header::{BATCH_OVERHEAD_LEN, field},
    mirror::StopCause,
};

use super::SourceRecords;

/// The highest offset. It bounds the empty batches and the segments that bridge a gap.
const OFFSET_MAX: i64 = 1 << 46;

/// Returns the leading batches that are complete and valid, and what is wrong with the next one.
pub(super) fn split(
    records: &SourceRecords,
    batch_bytes_max: i64,
) -> (Vec<Entry>, Option<Unusable>) {
    let SourceRecords { log_start_offset: start, high_watermark: end, .. } = *records;
    if start < Offset::ZERO || end < Offset::ZERO || start.max(end).0 > OFFSET_MAX {
        return (Vec::new(), Some(invalid(format!("a log from offset {start} to {end}"))));
    }
    let mut entries: Vec<Entry> = Vec::new();
    let mut rest = records.batches.clone();
    loop {
        let after = entries.last().map_or(Offset::ZERO, |last| last.batch_header().next_offset());
        match take_batch(&mut rest, after, batch_bytes_max) {
            // The next fetch begins with such a gap, and bridges it.
            Ok(Some(entry))
                if !entries.is_empty()
                    && entry.batch_header().base_offset > after.plus(GAP_MAX) =>
            {
                return (entries, None);
            }
            Ok(Some(entry)) => entries.push(entry),
            Ok(None) => return (entries, None),
            Err(unusable) => return (entries, Some(unusable)),
        }
    }
}

/// Returns `None` if the response ends here, or within the batch.
fn take_batch(
    rest: &mut Bytes,
    after: Offset,
    batch_bytes_max: i64,
) -> Result<Option<Entry>, Unusable> {
    // All formats have the length and the magic byte in the same place.
    let Some(magic) = rest.get(field::MAGIC) else { return Ok(None) };
    if matches!(magic, 0 | 1) {
        return Err(Unusable::Unsupported(StopCause::OldFormat));
    }
    let Some(&header) = rest.first_chunk::<BATCH_HEADER_LEN>() else { return Ok(None) };
    let batch = BatchHeader::decode(&header);
    let is_valid = batch.magic == 2
        && batch.length >= (BATCH_HEADER_LEN - BATCH_OVERHEAD_LEN) as i32
        && (after.0..=OFFSET_MAX).contains(&batch.base_offset.0)
        && batch.last_offset_delta >= 0
        && (0..=i64::from(batch.last_offset_delta) + 1).contains(&batch.records_count.into())
        && batch.compression().is_some();
    if !is_valid {
        return Err(invalid(format!("a malformed batch at offset {}", batch.base_offset)));
    }
    if batch.batch_bytes() > batch_bytes_max {
        return Err(Unusable::Unsupported(StopCause::BatchTooLarge));
    }
    let Some(entry) = validation::split(rest.clone()).next() else { return Ok(None) };
    if validation::crc(&header, &entry.records) != batch.crc {
        return Err(invalid(format!("a batch with a wrong CRC at offset {}", batch.base_offset)));
    }
    *rest = rest.slice(entry.len()..);
    Ok(Some(entry))
}

fn invalid(what: String) -> Unusable {
    Unusable::Invalid(format!("the source has sent {what}; check its leader's log"))
}
