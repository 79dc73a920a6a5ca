//! Applies a topic's timestamp type and timestamp bounds to a produced batch.

use tidelog_types::{
    BatchHeader, Entry,
    batch_header::{NO_TIMESTAMP, field},
};

use super::{BatchError, BatchRules, TimestampType, crc};
use crate::produce::RecordError;

/// The attribute bit that marks a batch's timestamp type as LogAppendTime.
const LOG_APPEND_TIME_BIT: i16 = 0b1000;

/// Returns whether the header's timestamps are implausible or outside the topic's bounds. Some
/// producers leave the max timestamp at -1. Such a batch must be decompressed even if the broker
/// doesn't validate compressed batches.
#[must_use]
pub fn needs_timestamp_scan(batch_header: &BatchHeader, rules: &BatchRules) -> bool {
    // With a single record, the base timestamp and the max timestamp must be equal.
    let is_inconsistent = batch_header.records_count == 1
        && batch_header.max_timestamp != batch_header.base_timestamp;
    let allowed = TimestampRange::from_rules(rules);
    let timestamps = [batch_header.base_timestamp, batch_header.max_timestamp];
    rules.timestamp_type == TimestampType::CreateTime
        && (is_inconsistent
            || batch_header.lacks_max_timestamp()
            || !timestamps.into_iter().all(|timestamp_ms| allowed.contains(timestamp_ms)))
}

/// Clears the LogAppendTime bit, if the producer has set it.
pub(super) fn keep_create_time(entry: &mut Entry) -> Result<(), BatchError> {
    let batch_header = entry.batch_header();
    if batch_header.is_log_append_time() {
        if batch_header.max_timestamp == NO_TIMESTAMP {
            return Err(BatchError::TimestampType);
        }
        patch(entry, batch_header.attributes & !LOG_APPEND_TIME_BIT, batch_header.max_timestamp);
    }
    Ok(())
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
pub(super) struct TimestampRange {
    earliest_ms: i64,
    latest_ms: i64,
}

impl TimestampRange {
    pub(super) fn from_rules(rules: &BatchRules) -> TimestampRange {
        match rules.timestamp_type {
            TimestampType::CreateTime => TimestampRange {
                earliest_ms: rules.now_ms.saturating_sub(rules.timestamp_before_max_ms),
                latest_ms: rules.now_ms.saturating_add(rules.timestamp_after_max_ms),
            },
            TimestampType::LogAppendTime => {
                TimestampRange { earliest_ms: i64::MIN, latest_ms: i64::MAX }
            }
        }
    }

    /// Returns whether a timestamp is in range. A record without a timestamp always is.
    pub(super) fn contains(&self, timestamp_ms: i64) -> bool {
        (self.earliest_ms..=self.latest_ms).contains(&timestamp_ms) || timestamp_ms == NO_TIMESTAMP
    }

    pub(super) fn error(&self, timestamp_ms: i64, records: Vec<RecordError>) -> BatchError {
        let TimestampRange { earliest_ms, latest_ms } = *self;
        BatchError::Timestamp { timestamp_ms, earliest_ms, latest_ms, records }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tidelog_types::{Compression, ErrorCode, ProducerEpoch, ProducerId};

    use super::{
        super::{
            tests::{HOUR_MS, NOW_MS, altered, builder, changed, rules},
            validate,
        },
        *,
    };
    use crate::batch::builder::BatchBuilder;

    fn whole(entry: &Entry) -> Bytes {
        Bytes::from([&entry.header[..], &entry.records].concat())
    }

    #[test]
    fn a_wrong_max_timestamp_is_recomputed_from_the_records() {
        let batch = || {
            let batch = BatchBuilder::new(NOW_MS).producer(ProducerId(7), ProducerEpoch(0), 3);
            batch.record(NOW_MS, None, None).record(NOW_MS + 9, None, None)
        };
        let right = batch().record(NOW_MS + 4, None, None);
        for wrong in [-1, 0, NOW_MS - 1, NOW_MS + 4, NOW_MS + HOUR_MS + 1, i64::MAX, i64::MIN] {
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
        for (first, last, expected, header_shows_it) in [
            (NOW_MS, NOW_MS - HOUR_MS, None, false),
            (NOW_MS, too_early, rejected, false),
            (too_early, NOW_MS, rejected, true),
        ] {
            let batch = BatchBuilder::new(first).record(first, None, None).record(last, None, None);
            let outcome = validate(batch.clone().build(), &rules).err().map(|error| error.code());
            assert_eq!(outcome, expected, "{first} {last}");
            let entry = validate(batch.compressed(Compression::Lz4).build(), &rules).unwrap();
            assert_eq!(needs_timestamp_scan(&entry.batch_header(), &rules), header_shows_it);
        }
    }
}
