//! Applies a topic's timestamp type and timestamp bounds to a produced batch.
//!
//! A plausible max timestamp in the header is trusted. Records are scanned only if it is
//! implausible or the topic limits the age of records.

use tidelog_types::{
    BatchHeader, Compression, Entry,
    batch_header::{NO_TIMESTAMP, field},
};

use super::{BatchError, BatchRules, TimestampType, crc};
use crate::record_iterator::Records;

/// The attribute bit that marks a batch's timestamp type as LogAppendTime.
const LOG_APPEND_TIME_BIT: i16 = 0b1000;

/// Returns whether the records must be scanned, because the header's max timestamp is implausible
/// or outside the topic's bounds. Some producers leave it at -1. If this is true for a compressed
/// batch that passed [`super::validate`], the caller must decompress the batch.
#[must_use]
pub fn needs_timestamp_scan(batch_header: &BatchHeader, rules: &BatchRules) -> bool {
    // With a single record, the base timestamp and the max timestamp must be equal.
    let is_inconsistent = batch_header.records_count == 1
        && batch_header.max_timestamp != batch_header.base_timestamp;
    rules.timestamp_type == TimestampType::CreateTime
        && (is_inconsistent
            || batch_header.lacks_max_timestamp()
            || TimestampRange::from_rules(rules).check(batch_header.max_timestamp).is_err())
}

/// Validates only the header's timestamps, for a batch that is too large to decompress.
///
/// # Errors
/// [`BatchError::Timestamp`] if the base or max timestamp is outside the topic's bounds.
pub fn check_header_timestamps(
    batch_header: &BatchHeader,
    rules: &BatchRules,
) -> Result<(), BatchError> {
    let allowed = TimestampRange::from_rules(rules);
    allowed.check(batch_header.base_timestamp)?;
    allowed.check(batch_header.max_timestamp)
}

/// Checks the producer's timestamps against the topic's bounds and corrects a wrong max timestamp.
/// Compressed records are not decompressed, because even a small batch could occupy the thread for
/// long; the header's base and max timestamps are checked instead.
pub(super) fn keep_create_time(entry: &mut Entry, rules: &BatchRules) -> Result<(), BatchError> {
    let mut batch_header = entry.batch_header();
    if batch_header.is_log_append_time() {
        if batch_header.max_timestamp == NO_TIMESTAMP {
            return Err(BatchError::TimestampType);
        }
        patch(entry, batch_header.attributes & !LOG_APPEND_TIME_BIT, batch_header.max_timestamp);
        batch_header = entry.batch_header();
    }
    let (needs_scan, is_bounded) =
        (needs_timestamp_scan(&batch_header, rules), rules.timestamp_before_max_ms < i64::MAX);
    if !needs_scan && !is_bounded {
        return Ok(());
    }
    let allowed = TimestampRange::from_rules(rules);
    if batch_header.compression() == Some(Compression::None) {
        let mut greatest = NO_TIMESTAMP;
        for record in Records::open(entry, entry.records.len())? {
            let timestamp_ms = record?.timestamp_ms;
            allowed.check(timestamp_ms)?;
            greatest = greatest.max(timestamp_ms);
        }
        set_max_timestamp(entry, greatest);
        return Ok(());
    }
    if needs_scan { Ok(()) } else { allowed.check(batch_header.base_timestamp) }
}

/// Stamps the batch with the broker's time.
pub(super) fn set_log_append_time(entry: &mut Entry, now_ms: i64) -> Result<(), BatchError> {
    let batch_header = entry.batch_header();
    if batch_header.is_log_append_time() {
        return Err(BatchError::TimestampType);
    }
    patch(entry, batch_header.attributes | LOG_APPEND_TIME_BIT, now_ms);
    Ok(())
}

/// Sets the header's max timestamp and updates the checksum, if the value differs.
pub(crate) fn set_max_timestamp(entry: &mut Entry, max_timestamp: i64) {
    let batch_header = entry.batch_header();
    if batch_header.max_timestamp != max_timestamp {
        patch(entry, batch_header.attributes, max_timestamp);
    }
}

fn patch(entry: &mut Entry, attributes: i16, max_timestamp: i64) {
    let Entry { header, records } = entry;
    header[field::ATTRIBUTES..][..2].copy_from_slice(&attributes.to_be_bytes());
    header[field::MAX_TIMESTAMP..][..8].copy_from_slice(&max_timestamp.to_be_bytes());
    let crc = crc(header, records);
    header[field::CRC..][..4].copy_from_slice(&crc.to_be_bytes());
    assert_eq!(
        entry.batch_header().max_timestamp,
        max_timestamp,
        "the batch header has the wrong max timestamp after the update"
    );
}

/// The range of timestamps that a topic currently accepts.
pub(crate) struct TimestampRange {
    earliest_ms: i64,
    latest_ms: i64,
}

impl TimestampRange {
    pub(crate) fn from_rules(rules: &BatchRules) -> TimestampRange {
        TimestampRange {
            earliest_ms: rules.now_ms.saturating_sub(rules.timestamp_before_max_ms),
            latest_ms: rules.now_ms.saturating_add(rules.timestamp_after_max_ms),
        }
    }

    /// Checks that a timestamp is in range. A record without a timestamp always passes.
    pub(crate) fn check(&self, timestamp_ms: i64) -> Result<(), BatchError> {
        let TimestampRange { earliest_ms, latest_ms } = *self;
        if timestamp_ms == NO_TIMESTAMP || (earliest_ms..=latest_ms).contains(&timestamp_ms) {
            return Ok(());
        }
        Err(BatchError::Timestamp { timestamp_ms, earliest_ms, latest_ms })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidelog_types::{ErrorCode, ProducerEpoch, ProducerId};

    use super::{
        super::{
            tests::{HOUR_MS, NOW_MS, altered, builder, changed, rules},
            validate,
        },
        *,
    };
    use crate::batch_builder::BatchBuilder;

    fn whole(entry: &Entry) -> Bytes {
        Bytes::from([&entry.header[..], &entry.records].concat())
    }

    #[test]
    fn an_implausible_max_timestamp_is_recomputed_from_the_records() {
        let batch = || {
            let batch = BatchBuilder::new(NOW_MS).producer(ProducerId(7), ProducerEpoch(0), 3);
            batch.record(NOW_MS, None, None).record(NOW_MS + 9, None, None)
        };
        let right = batch().record(NOW_MS + 4, None, None);
        for wrong in [-1, 0, NOW_MS - 1, NOW_MS + HOUR_MS + 1, i64::MAX, i64::MIN] {
            let sent = changed(right.clone(), |header| header.max_timestamp = wrong);
            let entry = validate(sent.clone(), &rules()).expect("the records are valid");
            assert_eq!(whole(&entry), right.clone().build(), "{wrong}");
            let records = entry.records.as_ptr();
            assert_eq!(records, sent[sent.len() - entry.records.len()..].as_ptr(), "no copy");
        }
        let single = || BatchBuilder::new(NOW_MS).record(NOW_MS, None, None);
        let sent = changed(single(), |header| header.max_timestamp += 1000);
        assert_eq!(whole(&validate(sent, &rules()).unwrap()), single().build());
    }

    #[test]
    fn records_without_a_timestamp_are_left_unchanged() {
        let timeless = BatchBuilder::new(-1).record(-1, None, None).record(-1, None, None);
        let bounded = BatchRules { timestamp_before_max_ms: HOUR_MS, ..rules() };
        for rules in [rules(), bounded] {
            let entry = validate(timeless.clone().build(), &rules).unwrap();
            assert_eq!(whole(&entry), timeless.clone().build());
        }
        // Only the first record has a timestamp.
        let sent = BatchBuilder::new(NOW_MS).record(NOW_MS, None, None).record(-1, None, None);
        let sent = changed(sent, |header| header.max_timestamp = -1);
        assert_eq!(validate(sent, &rules()).unwrap().batch_header().max_timestamp, NOW_MS);
    }

    #[test]
    fn timestamp_bounds_apply_to_the_records_regardless_of_the_header() {
        let bounds = BatchRules { timestamp_before_max_ms: HOUR_MS, ..rules() };
        let rejected = Some(ErrorCode::InvalidTimestamp);
        for (last, header_max, expected) in [
            (NOW_MS + HOUR_MS, -1, None),
            (NOW_MS + HOUR_MS + 1, -1, rejected),
            (NOW_MS - HOUR_MS, -1, None),
            (NOW_MS - HOUR_MS - 1, -1, rejected),
            (NOW_MS + 1, NOW_MS + HOUR_MS + 1, None),
        ] {
            let batch = BatchBuilder::new(NOW_MS).record(NOW_MS, None, None);
            let batch = batch.record(last, None, None);
            let sent = changed(batch, |header| header.max_timestamp = header_max);
            let outcome = validate(sent, &bounds).err().map(|error| error.code());
            assert_eq!(outcome, expected, "{last} {header_max}");
        }
    }

    #[test]
    fn a_compressed_batch_is_not_decompressed_but_flagged_for_a_timestamp_scan() {
        let compressed = || builder().compressed(Compression::Lz4);
        for (header_max, needs_scan) in
            [(NOW_MS + 5, false), (NOW_MS, false), (-1, true), (NOW_MS + HOUR_MS + 1, true)]
        {
            let sent = changed(compressed(), |header| header.max_timestamp = header_max);
            let entry = validate(sent.clone(), &rules()).unwrap();
            assert_eq!(whole(&entry), sent, "{header_max}");
            assert_eq!(
                needs_timestamp_scan(&entry.batch_header(), &rules()),
                needs_scan,
                "{header_max}"
            );
        }
        let stamped = BatchRules { timestamp_type: TimestampType::LogAppendTime, ..rules() };
        let entry = validate(changed(compressed(), |h| h.max_timestamp = -1), &stamped).unwrap();
        assert!(
            !needs_timestamp_scan(&entry.batch_header(), &stamped),
            "the broker's time is known"
        );
    }

    #[test]
    fn the_broker_stamps_a_log_append_time_topic() {
        let rules = BatchRules { timestamp_type: TimestampType::LogAppendTime, ..rules() };
        // timestamp bounds don't apply
        let batch = altered(|header| header.max_timestamp = i64::MAX);
        let entry = validate(batch.clone(), &rules).unwrap();
        let batch_header = entry.batch_header();
        assert!(batch_header.is_log_append_time());
        assert_eq!(batch_header.max_timestamp, NOW_MS);
        assert_eq!(batch_header.crc, crc(&entry.header, &entry.records));
        let again = [&entry.header[..], &entry.records].concat();
        assert_eq!(validate(again.into(), &rules), Err(BatchError::TimestampType));
    }

    #[test]
    fn a_log_append_time_bit_from_a_producer_is_cleared_on_a_create_time_topic() {
        let forged = altered(|header| header.attributes |= LOG_APPEND_TIME_BIT);
        let entry = validate(forged, &rules()).unwrap();
        assert_eq!([&entry.header[..], &entry.records].concat(), builder().build());
        let timeless = altered(|header| {
            header.attributes |= LOG_APPEND_TIME_BIT;
            header.max_timestamp = NO_TIMESTAMP;
        });
        assert_eq!(validate(timeless, &rules()), Err(BatchError::TimestampType));
    }

    #[test]
    fn a_finite_lower_bound_is_checked_for_every_record() {
        let rules = BatchRules { timestamp_before_max_ms: HOUR_MS, ..rules() };
        let (too_early, rejected) = (NOW_MS - HOUR_MS - 1, Some(ErrorCode::InvalidTimestamp));
        for (first, last, codec, expected) in [
            (NOW_MS, NOW_MS - HOUR_MS, Compression::None, None),
            (NOW_MS, too_early, Compression::None, rejected),
            (too_early, NOW_MS, Compression::None, rejected),
            (NOW_MS, NOW_MS - HOUR_MS, Compression::Lz4, None),
            (NOW_MS, too_early, Compression::Lz4, None), // not visible in the header
            (too_early, NOW_MS, Compression::Lz4, rejected),
        ] {
            let batch = BatchBuilder::new(first).compressed(codec).record(first, None, None);
            let batch = batch.record(last, None, None).build();
            let outcome = validate(batch, &rules).err().map(|error| error.code());
            assert_eq!(outcome, expected, "{first} {last} {codec:?}");
        }
    }
}
