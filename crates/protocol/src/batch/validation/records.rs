//! Validates each record of a produced batch as Kafka does.

use std::borrow::Cow;

use tidelog_types::batch_header::NO_TIMESTAMP;

use super::{BatchError, BatchRules, timestamps::TimestampRange};
use crate::{
    batch::record_iterator::{RecordInfo, RecordsError, skip_bytes, skip_headers},
    error::Malformed,
    primitive_types::{Reader, Writer as _},
    produce::RecordError,
};

/// The maximum number of invalid records that a Produce response lists for one batch.
const RECORD_ERRORS_MAX: usize = 100;

/// What the records of a valid batch show about it.
pub(crate) struct CheckedRecords {
    pub max_timestamp: i64,
    /// Whether each record's offset delta is its index. Old versions of sarama leave them all at 0.
    pub are_numbered: bool,
}

/// Validates the records of a batch whose base offset is 0. Allocates nothing if they are valid.
///
/// # Errors
/// As in Kafka, a malformed record takes precedence over an invalid timestamp, and that over a
/// missing key.
pub(crate) fn check_records(
    records: impl Iterator<Item = Result<RecordInfo, RecordsError>>,
    rules: &BatchRules,
) -> Result<CheckedRecords, BatchError> {
    let allowed = TimestampRange::from_rules(rules);
    let mut checked = CheckedRecords { max_timestamp: NO_TIMESTAMP, are_numbered: true };
    let (mut errors, mut keyless, mut outside) = (Vec::new(), 0, None);
    for (record, batch_index) in records.zip(0..) {
        let record = record?;
        if let Some(bytes_max) = rules.record_bytes_max.filter(|max| record.bytes > *max) {
            return Err(BatchError::RecordTooLarge { bytes: record.bytes, bytes_max });
        }
        checked.max_timestamp = checked.max_timestamp.max(record.timestamp_ms);
        checked.are_numbered &= record.offset.0 == i64::from(batch_index);
        let message = if rules.needs_keys && !record.has_key {
            keyless += 1;
            "a record of a compacted topic needs a key"
        } else if !allowed.contains(record.timestamp_ms) {
            outside.get_or_insert(record.timestamp_ms);
            "the record's timestamp is too far from the broker's time: check the producer's clock, \
             or the topic's message.timestamp.before.max.ms and message.timestamp.after.max.ms"
        } else {
            continue;
        };
        if errors.len() < RECORD_ERRORS_MAX {
            errors.push(RecordError { batch_index, message: Some(Cow::Borrowed(message)) });
        }
    }
    match outside {
        Some(timestamp_ms) => Err(allowed.error(timestamp_ms, errors)),
        None if keyless > 0 => Err(BatchError::NoKeys { records: errors, count: keyless }),
        None => Ok(checked),
    }
}

/// Returns a copy of the records in which each offset delta is the record's index, and each length
/// is that of the record's fields.
pub(crate) fn correct(records: &[u8]) -> Result<Vec<u8>, Malformed> {
    let (mut reader, mut out) = (Reader::new(records), Vec::with_capacity(records.len()));
    let (mut index, mut record) = (0, Vec::new());
    while reader.remaining() > 0 {
        let start = reader.varint().map(|_length| reader.position())?;
        reader.int8().and_then(|_attributes| reader.varlong())?;
        record.clear();
        record.raw(&records[start..reader.position()]);
        record.put_varlong(index);
        let key_start = reader.varint().map(|_offset_delta| reader.position())?;
        skip_bytes(&mut reader).and_then(|_key| skip_bytes(&mut reader))?;
        skip_headers(&mut reader)?;
        record.raw(&records[key_start..reader.position()]);
        out.put_varlong(record.len() as i64);
        out.raw(&record);
        index += 1;
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use tidelog_types::ErrorCode::{InvalidRecord, InvalidTimestamp};

    use super::{
        super::{
            tests::{HOUR_MS, NOW_MS, changed, rules},
            validate,
        },
        *,
    };
    use crate::batch::builder::BatchBuilder;

    #[test]
    fn the_most_serious_fault_decides_the_code_and_each_faulty_record_is_named() {
        let rules = BatchRules { needs_keys: true, ..rules() };
        let (late, key) = (NOW_MS + HOUR_MS + 1, Some(&b"k"[..]));
        let (valid, keyless, too_late) = ((NOW_MS, key), (NOW_MS, None), (late, key));
        for (records, missing, code, named) in [
            (vec![valid, keyless], 0, InvalidRecord, vec![1]),
            (vec![too_late, valid], 0, InvalidTimestamp, vec![0]),
            (vec![keyless, valid, too_late], 0, InvalidTimestamp, vec![0, 2]),
            (vec![(late, None)], 0, InvalidRecord, vec![0]),
            (vec![keyless, too_late], 1, InvalidRecord, vec![]),
            (vec![keyless; 300], 0, InvalidRecord, (0..100).collect()),
        ] {
            let mut builder = BatchBuilder::new(NOW_MS);
            records.iter().for_each(|(timestamp_ms, key)| builder.push(*timestamp_ms, *key, None));
            let sent = changed(builder, |header| {
                header.records_count += missing;
                header.last_offset_delta += missing;
            });
            let error = validate(sent, &rules).unwrap_err();
            assert_eq!(error.code(), code, "{records:?}");
            let errors = error.into_record_errors();
            assert!(errors.iter().map(|error| error.batch_index).eq(named), "{records:?}");
        }
    }

    #[test]
    fn a_correction_changes_only_offset_deltas_and_lengths() {
        let mut builder = BatchBuilder::new(NOW_MS);
        let mut all_at_zero = Vec::new();
        // From index 64 on, the delta takes two bytes, and so does the length.
        for _ in 0..200 {
            builder.push(NOW_MS + 3, None, Some(&[7; 57]));
            all_at_zero.extend([&[126, 0, 6, 0, 1, 114][..], &[7; 57], &[0]].concat());
        }
        assert_eq!(correct(&all_at_zero).unwrap(), builder.entry().records);
    }
}
