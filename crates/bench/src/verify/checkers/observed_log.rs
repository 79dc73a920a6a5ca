//! One partition's log as reconstructed from all readers, indexed by offset, by record identity,
//! and by both.

use std::{collections::BTreeMap, ops::Range};

use super::range_set::Ranges;
use crate::verify::history::{PartitionHistory, Reader, Span};

/// One partition's log as all readers saw it, built once for all checkers. Each (record, offset)
/// pair is in exactly one span.
pub(super) struct ObservedLog {
    /// The spans that were read, sorted by offset.
    pub by_offset: Vec<Span>,
    /// The spans that were read, sorted by producer and record number.
    pub by_value: Vec<Span>,
    /// The spans that were read, sorted by producer and by the difference between offset and record
    /// number.
    by_shift: Vec<Span>,
    /// The offsets that hold a record. The others are gaps, such as control records and compaction
    /// leave.
    pub offsets: Ranges,
    /// The records that any reader received.
    pub read: RecordSet,
    /// The records that the final reader received.
    pub last: RecordSet,
    /// The offset after the last record that the final reader received.
    pub last_end: i64,
}

/// A set of records, stored as ranges of record numbers per producer.
#[derive(Default)]
pub(super) struct RecordSet(BTreeMap<u32, Ranges>);

impl ObservedLog {
    pub fn new(partition: &PartitionHistory) -> ObservedLog {
        let spans = partition.readings.iter().flat_map(|reading| &reading.spans).copied();
        let by_shift = merge(spans.collect());
        let (mut by_offset, mut by_value) = (by_shift.clone(), by_shift.clone());
        by_offset.sort_unstable_by_key(|span| (span.offset, span.producer, span.number));
        by_value.sort_unstable_by_key(|span| (span.producer, span.number, span.offset));
        let last = partition.readings.iter().filter(|reading| reading.reader == Reader::Final);
        let last = last.flat_map(|reading| &reading.spans);
        ObservedLog {
            offsets: by_offset.iter().map(|span| span.offset..span.end()).collect(),
            read: RecordSet::new(by_value.iter().map(|span| (span.producer, span.numbers()))),
            last_end: last.clone().map(Span::end).max().unwrap_or(0),
            last: RecordSet::new(last.map(|span| (span.producer, span.numbers()))),
            by_offset,
            by_value,
            by_shift,
        }
    }

    /// Returns the numbers of the span's records that no reader saw at the span's offsets.
    pub fn missing_at_offsets(&self, span: &Span) -> Vec<Range<i64>> {
        let key = (span.producer, shift(span));
        let key_of = |other: &Span| (other.producer, shift(other));
        let first = self
            .by_shift
            .partition_point(|other| (key_of(other), other.end()) <= (key, span.offset));
        let touched = self.by_shift[first..].iter();
        let touched = touched.take_while(|other| key_of(other) == key && other.offset < span.end());
        touched.map(Span::numbers).collect::<Ranges>().missing(span.numbers())
    }
}

/// Returns offset minus record number, which is constant for consecutive records at consecutive
/// offsets.
fn shift(span: &Span) -> i64 {
    span.offset - span.number
}

/// Merges overlapping or adjacent spans that have the same producer and shift.
fn merge(mut spans: Vec<Span>) -> Vec<Span> {
    spans.sort_unstable_by_key(|span| (span.producer, shift(span), span.offset));
    spans.dedup_by(|next, previous| {
        let same = previous.producer == next.producer && shift(previous) == shift(next);
        let end = previous.end().max(next.end());
        let count = u32::try_from(end - previous.offset);
        match count {
            Ok(count) if same && next.offset <= previous.end() => {
                previous.count = count;
                true
            }
            _ => false,
        }
    });
    spans
}

impl RecordSet {
    pub fn new(numbers: impl Iterator<Item = (u32, Range<i64>)>) -> RecordSet {
        let mut gathered: BTreeMap<u32, Vec<Range<i64>>> = BTreeMap::new();
        for (producer, numbers) in numbers {
            let of_producer = gathered.entry(producer).or_default();
            match of_producer.last_mut() {
                Some(last) if last.end == numbers.start => last.end = numbers.end,
                _ => of_producer.push(numbers),
            }
        }
        let sets = gathered.into_iter();
        RecordSet(sets.map(|(producer, ranges)| (producer, ranges.into_iter().collect())).collect())
    }

    /// Returns the parts of a producer's `numbers` range that are not in the set.
    pub fn missing(&self, producer: u32, numbers: Range<i64>) -> Vec<Range<i64>> {
        match self.0.get(&producer) {
            Some(ranges) => ranges.missing(numbers),
            None => vec![numbers],
        }
    }

    /// Returns the parts of a producer's `numbers` range that are in the set.
    pub fn common(&self, producer: u32, numbers: Range<i64>) -> Vec<Range<i64>> {
        self.0.get(&producer).map_or_else(Vec::new, |ranges| ranges.common(numbers).collect())
    }
}
