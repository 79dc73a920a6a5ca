//! A range of a partition's offsets as a `read_committed` consumer sees it: the writes that
//! reproduce it in Kafka, and its comparison with Kafka's.

#[cfg(test)]
mod tests;

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use tidelog_admin::advice::suggest;
use tidelog_mirror::{obstacle::PartitionName, read_batch::ReadBatch, way_back::PRODUCER_ID};
use tidelog_protocol::batch::{
    builder::BatchBuilder, compaction_rewrite::scan_records, validation,
};
use tidelog_types::{Compression, Entry, Offset, ProducerId};

use crate::brokers::{Side, Trouble};

/// A request has one batch for a partition, so batches below this size are merged.
const MERGED_BELOW_BYTES: usize = 64 << 10;
/// The size of a merged batch before compression. Kafka accepts twice as much by default.
const MERGED_BYTES_MAX: usize = 512 << 10;
/// The most that a record's length, attributes, timestamp and offset take.
const RECORD_FRAME_BYTES_MAX: usize = 21;
const DECOMPRESSED_BYTES_MAX: usize = i32::MAX as usize;
/// Begins each remedy that would harm clients that have returned to Kafka.
pub(crate) const RETURNED_REMEDY: &str =
    "if the clients have gone back to Kafka, stop the copier and delete the mirror.";

/// The committed records of some offsets.
#[derive(Debug, Default)]
pub(crate) struct LogSlice {
    /// The offsets that are not taken yet.
    offsets: Range<Offset>,
    items: VecDeque<Item>,
    /// The offsets of markers and of aborted records. Compaction or retention has removed the
    /// records of all other unused offsets.
    hidden: Vec<Range<Offset>>,
    has_removed_records: bool,
    bytes: usize,
}

#[derive(Debug)]
enum Item {
    /// A batch that Kafka would store as it is.
    Batch(Entry),
    /// Any other batch. It is decompressed only once it is the first item.
    Irregular(Entry),
    Record(Record),
}

#[derive(Debug)]
pub(crate) struct Record {
    pub offset: Offset,
    pub key: Option<Bytes>,
    pub has_value: bool,
    timestamp_ms: i64,
    /// The encoded key, value and headers.
    content: Bytes,
    compression: Compression,
    producer_id: ProducerId,
}

/// A batch that can't be read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Damage {
    offset: Offset,
    cause: String,
}

/// The first offset at which Kafka's log differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Difference {
    pub offset: Offset,
    pub kind: DifferenceKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DifferenceKind {
    /// Another producer has written the record in Kafka.
    ForeignRecord,
    /// The way back has written the record in Kafka, and it belongs at another offset.
    ShiftedRecord,
    /// Kafka has, or had, something else in place of the record.
    MissingRecord,
    /// This cluster's log ends here.
    BeyondEnd,
}

impl LogSlice {
    pub fn without_records(offsets: Range<Offset>) -> LogSlice {
        LogSlice { has_removed_records: !offsets.is_empty(), offsets, ..LogSlice::default() }
    }

    /// Takes the batches of a fetch from `from`. It copies them, so that a slow partition doesn't
    /// keep the whole response in memory.
    pub fn from_response(
        from: Offset,
        batches: &[u8],
        aborted: &[(ProducerId, Offset)],
    ) -> Result<LogSlice, Damage> {
        let entries = Vec::from_iter(validation::split(Bytes::copy_from_slice(batches)));
        let mut slice =
            LogSlice { offsets: from..from, bytes: batches.len(), ..LogSlice::default() };
        for ReadBatch { entry, is_committed } in ReadBatch::from_response(entries, aborted) {
            let header = entry.batch_header();
            // The copy gets a new checksum, which must not vouch for damaged records.
            if header.magic != 2 || validation::crc(&entry.header, &entry.records) != header.crc {
                let cause = "its format or its checksum is wrong".to_owned();
                return Err(Damage { offset: header.base_offset, cause });
            }
            if header.next_offset() <= slice.offsets.end {
                continue;
            }
            let has_gaps = header.records_count <= header.last_offset_delta;
            slice.has_removed_records |= header.base_offset > slice.offsets.end || has_gaps;
            slice.offsets.end = header.next_offset();
            if !is_committed {
                slice.hidden.push(header.base_offset..header.next_offset());
                continue;
            }
            let has_own_timestamps =
                !header.is_log_append_time() && header.delete_horizon_ms().is_none();
            if has_own_timestamps && !has_gaps && header.base_offset >= from {
                slice.items.push_back(Item::Batch(entry));
            } else if header.records_count > 0 {
                slice.items.push_back(Item::Irregular(entry));
            }
        }
        slice.open_irregular()?;
        Ok(slice)
    }

    pub fn offsets(&self) -> Range<Offset> {
        self.offsets.clone()
    }

    pub fn is_empty(&self) -> bool {
        self.offsets.is_empty()
    }

    /// Returns the size of the fetched batches.
    pub fn bytes(&self) -> usize {
        if self.is_empty() { 0 } else { self.bytes }
    }

    pub fn has_removed_records(&self) -> bool {
        self.has_removed_records
    }

    /// Returns the number of offsets before the next record, or before the end.
    pub fn unused_offsets(&self) -> i64 {
        let next = self.items.front().map_or(self.offsets.end, Item::offset);
        next.0 - self.offsets.start.0
    }

    pub fn take_unused(&mut self, count: i64) {
        assert!(count <= self.unused_offsets(), "a marker would replace a record");
        self.offsets.start = self.offsets.start.plus(count);
    }

    /// Takes the records at the first offsets as one batch, which has more than `bytes_max` only if
    /// it is one record. Returns `None` if the first offset has no record.
    pub fn take_batch(&mut self, bytes_max: usize) -> Result<Option<Entry>, Damage> {
        if self.is_empty() || self.unused_offsets() > 0 {
            return Ok(None);
        }
        let entry = match self.take_whole_batch(bytes_max) {
            Some(entry) => entry,
            None => self.merge(bytes_max.min(MERGED_BYTES_MAX))?,
        };
        self.open_irregular()?;
        self.offsets.start = self.offsets.start.plus(entry.batch_header().records_count.into());
        Ok(Some(entry))
    }

    /// Takes a batch as it is, unless it must be split, or is worth merging with the next one.
    fn take_whole_batch(&mut self, bytes_max: usize) -> Option<Entry> {
        let Some(Item::Batch(entry)) = self.items.front() else { return None };
        let next_offset = entry.batch_header().next_offset();
        let can_merge = entry.len() < MERGED_BELOW_BYTES
            && self.items.get(1).is_some_and(|next| next.is_merged_at(next_offset));
        if can_merge || entry.len() > bytes_max {
            return None;
        }
        let entry = entry.clone();
        self.items.pop_front();
        Some(entry)
    }

    fn merge(&mut self, bytes_max: usize) -> Result<Entry, Damage> {
        let first = self.take_record()?.expect("the first offset must have a record");
        let mut batch = BatchBuilder::new(first.timestamp_ms).compressed(first.compression);
        batch.push_encoded(first.timestamp_ms, &first.content);
        let mut next_offset = first.offset.plus(1);
        while self.items.front().is_some_and(|next| next.is_merged_at(next_offset)) {
            let record = self.take_record()?.expect("an item must have a record");
            if batch.bytes() + RECORD_FRAME_BYTES_MAX + record.content.len() > bytes_max {
                self.items.push_front(Item::Record(record));
                break;
            }
            batch.push_encoded(record.timestamp_ms, &record.content);
            next_offset = next_offset.plus(1);
        }
        Ok(batch.entry())
    }

    fn take_record(&mut self) -> Result<Option<Record>, Damage> {
        loop {
            match self.items.pop_front() {
                None => return Ok(None),
                Some(Item::Record(record)) => {
                    self.open_irregular()?;
                    return Ok(Some(record));
                }
                Some(Item::Batch(entry) | Item::Irregular(entry)) => self.push_records(&entry)?,
            }
        }
    }

    /// Makes the first item's offset that of a record.
    fn open_irregular(&mut self) -> Result<(), Damage> {
        while let Some(Item::Irregular(entry)) = self.items.front() {
            let entry = entry.clone();
            self.items.pop_front();
            self.push_records(&entry)?;
        }
        Ok(())
    }

    fn push_records(&mut self, entry: &Entry) -> Result<(), Damage> {
        let records = records_of(entry)?.into_iter().rev();
        for record in records.take_while(|record| record.offset >= self.offsets.start) {
            self.items.push_front(Item::Record(record));
        }
        Ok(())
    }

    /// Takes the next record below `end`.
    pub fn take_record_below(&mut self, end: Offset) -> Result<Option<Record>, Damage> {
        match self.items.front() {
            Some(item) if item.offset() < end => self.take_record(),
            Some(_) | None => Ok(None),
        }
    }

    fn hides(&self, offset: Offset) -> bool {
        let index = self.hidden.partition_point(|hidden| hidden.end <= offset);
        self.hidden.get(index).is_some_and(|hidden| hidden.contains(&offset))
    }
}

/// What a comparison knows besides the records.
#[derive(Debug, Clone, Copy)]
pub(crate) struct History {
    /// From this offset on, Kafka has only the way back's records.
    pub cut_over: Offset,
    /// Whether Kafka must have each record from there on. What it has deleted may have been a
    /// foreign record, or one of an earlier topic with the same name.
    pub is_unverified: bool,
}

/// Compares two slices below `end`. Either cluster may have removed a record.
pub(crate) fn first_difference(
    mut own: LogSlice,
    mut kafka: LogSlice,
    end: Offset,
    history: History,
) -> Result<Option<Difference>, (Side, Damage)> {
    let own_damage = |damage| (Side::Tidelog, damage);
    let kafka_damage = |damage| (Side::Kafka, damage);
    let mut expected = own.take_record_below(end).map_err(own_damage)?;
    let mut found = kafka.take_record_below(end).map_err(kafka_damage)?;
    loop {
        let offsets = [&expected, &found].into_iter().flatten().map(|record| record.offset);
        let Some(offset) = offsets.min() else { return Ok(None) };
        let expected_here = expected.take_if(|record| record.offset == offset);
        let found_here = found.take_if(|record| record.offset == offset);
        let is_copy = found_here.as_ref().is_some_and(|record| record.producer_id == PRODUCER_ID);
        let differs = match (&expected_here, &found_here) {
            (Some(expected), Some(found)) => {
                expected.timestamp_ms != found.timestamp_ms || expected.content != found.content
            }
            (Some(_), None) => {
                kafka.hides(offset) || (history.is_unverified && offset >= history.cut_over)
            }
            (None, _) => own.hides(offset) || (!is_copy && offset >= history.cut_over),
        };
        if differs {
            let kind = match found_here {
                Some(_) if is_copy => DifferenceKind::ShiftedRecord,
                Some(_) => DifferenceKind::ForeignRecord,
                None => DifferenceKind::MissingRecord,
            };
            return Ok(Some(Difference { offset, kind }));
        }
        if expected_here.is_some() {
            expected = own.take_record_below(end).map_err(own_damage)?;
        }
        if found_here.is_some() {
            found = kafka.take_record_below(end).map_err(kafka_damage)?;
        }
    }
}

fn records_of(entry: &Entry) -> Result<Vec<Record>, Damage> {
    let header = entry.batch_header();
    let mut spans = Vec::new();
    let bytes = scan_records(entry, DECOMPRESSED_BYTES_MAX, |span| spans.push(span))
        .map_err(|error| Damage { offset: header.base_offset, cause: error.to_string() })?;
    let compression = header.compression().expect("a decoded batch must have a known codec");
    let records = spans.into_iter().map(|span| Record {
        offset: header.base_offset.plus(span.offset_delta.into()),
        content: bytes.slice(span.content(&bytes)),
        key: span.key.map(|key| bytes.slice(key)),
        has_value: span.has_value,
        timestamp_ms: span.timestamp_ms,
        compression,
        producer_id: header.producer_id,
    });
    Ok(records.collect())
}

impl Item {
    fn offset(&self) -> Offset {
        match self {
            Item::Batch(entry) | Item::Irregular(entry) => entry.batch_header().base_offset,
            Item::Record(record) => record.offset,
        }
    }

    /// Returns whether this joins a merged batch that ends at `offset`.
    fn is_merged_at(&self, offset: Offset) -> bool {
        let is_large = matches!(self, Item::Batch(entry) if entry.len() >= MERGED_BELOW_BYTES);
        self.offset() == offset && !is_large
    }
}

impl Damage {
    pub fn in_partition(self, side: Side, name: &PartitionName) -> Trouble {
        let Damage { offset, cause } = self;
        let cause = format!("{side}'s batch at offset {offset} of {name} is unreadable: {cause}");
        Trouble::lasting(cause, "check the log of the partition's leader")
    }
}

impl Difference {
    pub fn in_partition(self, name: &PartitionName, mirror: &str) -> Trouble {
        let what = match self.kind {
            DifferenceKind::ForeignRecord => "another producer has written a record in Kafka",
            DifferenceKind::ShiftedRecord => {
                "Kafka has a copied record that Tidelog doesn't have at this offset"
            }
            DifferenceKind::MissingRecord => {
                "Kafka lacks the record, because a marker or another write has taken its offset"
            }
            DifferenceKind::BeyondEnd => "Tidelog's log ends, and Kafka's continues",
        };
        let remedy = format!(
            "{RETURNED_REMEDY} Otherwise stop the topic's producers in Kafka, and produce the \
             records that you need from there to Tidelog. Then delete the topic in Kafka, as you \
             must also after creating it again in Tidelog: the way back copies it again, and \
             writes a marker for each offset below Tidelog's log start. Or give up its way back, \
             by adding it to the --exclude of `{}`",
            suggest("mirror alter").operand(mirror)
        );
        Trouble::lasting(format!("{name} differs at offset {}: {what}", self.offset), remedy)
    }
}
