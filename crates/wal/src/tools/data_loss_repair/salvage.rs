//! Salvages the intact batches of an index interval whose headers checksum does not match.
//!
//! Pure. The index cannot confirm any header there, so a batch is accepted only if its own CRC
//! matches and it starts where the previous batch ended. After damage there is no previous batch,
//! so the bytes are scanned for one. A match counts only if the following bytes continue its
//! offsets, because a record's value may contain bytes that look like a batch.

use std::ops::Range;

use bytes::Bytes;
use tidelog_types::{
    BATCH_HEADER_LEN, Entry, LeaderEpoch, Offset,
    batch_header::{field, patch_offset_and_epoch},
};

use super::scan::ScanItem;
use crate::{
    files::segment::{DamagedInterval, Holes, header_at},
    formats::{batches::has_valid_crc, index::chain_checksum},
};

const MAGIC: u8 = 2;
/// The maximum number of batches searched for a corrupt leader epoch. Each attempt checksums all
/// headers.
const SEARCHED_MAX: usize = 1000;

/// The leader epochs of the batches just before and after an interval, if any.
#[derive(Debug, Clone, Copy)]
pub(super) struct NeighbourEpochs {
    pub(super) before: Option<LeaderEpoch>,
    pub(super) after: Option<LeaderEpoch>,
}

/// Returns the interval's contents below `upper` in order: the intact batches, and the lost ranges
/// between them.
pub(super) fn salvage(
    damaged: &DamagedInterval,
    upper: Offset,
    neighbours: NeighbourEpochs,
) -> Vec<ScanItem> {
    let checksum = damaged.interval.headers_checksum;
    let search = BatchScanner { bytes: &damaged.bytes, upper, holes: damaged.holes };
    let (mut batches, lost) = search.find(damaged.interval.base);
    repair_epochs(&mut batches, neighbours, checksum);
    let is_unexplained = lost.is_empty() && headers_checksum(&batches) != checksum;
    if is_unexplained && damaged.holes == Holes::Allowed {
        // One base offset may be corrupt and look like it follows a compaction hole. There is no
        // way to tell which, so the whole interval is lost.
        return vec![ScanItem::Lost(damaged.interval.base..upper)];
    }
    let lost = lost.into_iter().map(ScanItem::Lost);
    let mut parts: Vec<ScanItem> =
        batches.into_iter().map(ScanItem::Salvaged).chain(lost).collect();
    parts.sort_by_key(ScanItem::start);
    parts
}

struct BatchScanner<'a> {
    bytes: &'a Bytes,
    upper: Offset,
    holes: Holes,
}

/// Consecutive intact batches, with their end position and end offset.
struct BatchRun {
    batches: Vec<Entry>,
    end: usize,
    next: Offset,
}

impl BatchScanner<'_> {
    /// Returns the intact batches from offset `start` on, and the lost offset ranges between them.
    fn find(&self, start: Offset) -> (Vec<Entry>, Vec<Range<Offset>>) {
        let BatchRun { mut batches, end: mut position, mut next } =
            self.run_at(0, start, self.holes);
        let mut lost = Vec::new();
        while next < self.upper {
            let found = self.search(position, next);
            let lost_end =
                found.as_ref().map_or(self.upper, |run| run.batches[0].batch_header().base_offset);
            if next < lost_end {
                lost.push(next..lost_end);
            }
            let Some(run) = found else { break };
            batches.extend(run.batches);
            (position, next) = (run.end, run.next);
        }
        (batches, lost)
    }

    /// Scans from `position` for the next run of batches that starts at or above offset `next`.
    fn search(&self, mut position: usize, next: Offset) -> Option<BatchRun> {
        while position + BATCH_HEADER_LEN <= self.bytes.len() {
            let run = self.run_at(position, next, Holes::Allowed);
            if !run.batches.is_empty() && self.continues_at(run.end, run.next) {
                return Some(run);
            }
            let rejected_bytes = match run.batches.is_empty() {
                true => self.intact_len_at(position),
                false => run.end - position,
            };
            position += match rejected_bytes {
                0 => 1,
                bytes if self.holes == Holes::None => bytes,
                // The run's end offset contradicts the next batch's base offset. Either may be
                // corrupt, so skip both.
                bytes => bytes + self.intact_len_at(position + bytes),
            };
        }
        None
    }

    /// Returns the size of the intact batch at `position`, whatever its offset, or 0 if there is
    /// none.
    fn intact_len_at(&self, position: usize) -> usize {
        let Some(bytes) = self.bytes.get(position..) else { return 0 };
        if bytes.get(field::MAGIC) != Some(&MAGIC) {
            return 0;
        }
        let found = header_at(bytes, Offset(i64::MIN), Holes::Allowed);
        let length = found.map_or(0, |(_, batch_header)| batch_header.batch_bytes() as usize);
        let batch = bytes.get(..length);
        let is_intact =
            |(_, batch_header)| batch.is_some_and(|batch| has_valid_crc(batch, &batch_header));
        if found.is_some_and(is_intact) { length } else { 0 }
    }

    /// Returns whether the bytes at `position` continue with offset `next`, or the interval ends
    /// there.
    fn continues_at(&self, position: usize, next: Offset) -> bool {
        let Some(base) = self.bytes[position..].first_chunk() else {
            return position == self.bytes.len() && next == self.upper;
        };
        let base = Offset(i64::from_be_bytes(*base));
        match self.holes {
            Holes::None => base == next,
            Holes::Allowed => (next..self.upper).contains(&base),
        }
    }

    /// Returns the consecutive intact batches from `position` on. `holes` says whether an offset
    /// gap may precede the first.
    fn run_at(&self, position: usize, next: Offset, holes: Holes) -> BatchRun {
        let mut run = BatchRun { batches: Vec::new(), end: position, next };
        let mut holes = holes;
        while let Some(batch) = self.batch_at(run.end, run.next, holes) {
            let (end, batch_header) = (run.end + batch.len(), batch.batch_header());
            // After a compaction hole any higher base offset looks valid, so check it against the
            // next batch, which a corrupt offset rarely matches.
            let is_behind_hole =
                self.holes == Holes::Allowed && batch_header.base_offset > run.next;
            if is_behind_hole && !self.continues_at(end, batch_header.next_offset()) {
                break;
            }
            (run.end, run.next) = (end, batch_header.next_offset());
            run.batches.push(batch);
            holes = self.holes;
        }
        run
    }

    fn batch_at(&self, position: usize, next: Offset, holes: Holes) -> Option<Entry> {
        let (header, batch_header) = header_at(&self.bytes[position..], next, holes)?;
        let end = position + batch_header.batch_bytes() as usize;
        let fits = end <= self.bytes.len()
            && batch_header.base_offset < self.upper
            && batch_header.next_offset() <= self.upper;
        let is_valid = fits && has_valid_crc(&self.bytes[position..end], &batch_header);
        let records = || self.bytes.slice(position + BATCH_HEADER_LEN..end);
        is_valid.then(|| Entry { header: *header, records: records() })
    }
}

/// Repairs corrupt leader epochs, which a batch's CRC does not cover. If all batches are present,
/// the headers checksum identifies the wrong epoch and its original value. Otherwise each epoch is
/// clamped between its neighbours, because epochs never decrease.
fn repair_epochs(batches: &mut [Entry], neighbours: NeighbourEpochs, checksum: u32) {
    if headers_checksum(batches) == checksum || find_epoch(batches, neighbours, checksum) {
        return;
    }
    for index in 0..batches.len() {
        if let (Some(before), Some(after)) = epochs_around(batches, index, neighbours)
            && before <= after
        {
            let own = batches[index].batch_header().leader_epoch;
            set_epoch(&mut batches[index], own.clamp(before, after));
        }
    }
}

/// Searches for a change to one batch's leader epoch that makes the headers checksum match. Applies
/// it and returns true if there is one.
fn find_epoch(batches: &mut [Entry], neighbours: NeighbourEpochs, checksum: u32) -> bool {
    if batches.len() > SEARCHED_MAX {
        return false;
    }
    for index in 0..batches.len() {
        let own = batches[index].batch_header().leader_epoch;
        let (before, after) = epochs_around(batches, index, neighbours);
        let flipped = (0..i32::BITS).map(|bit| LeaderEpoch(own.0 ^ (1 << bit)));
        for epoch in before.into_iter().chain(after).chain(flipped) {
            set_epoch(&mut batches[index], epoch);
            if headers_checksum(batches) == checksum {
                return true;
            }
        }
        set_epoch(&mut batches[index], own);
    }
    false
}

fn epochs_around(
    batches: &[Entry],
    index: usize,
    neighbours: NeighbourEpochs,
) -> (Option<LeaderEpoch>, Option<LeaderEpoch>) {
    let epoch_of = |batch: &Entry| batch.batch_header().leader_epoch;
    let before =
        index.checked_sub(1).map_or(neighbours.before, |index| Some(epoch_of(&batches[index])));
    let after = batches.get(index + 1).map_or(neighbours.after, |next| Some(epoch_of(next)));
    (before, after)
}

fn set_epoch(batch: &mut Entry, epoch: LeaderEpoch) {
    let base = batch.batch_header().base_offset;
    patch_offset_and_epoch(&mut batch.header, base, epoch);
}

fn headers_checksum(batches: &[Entry]) -> u32 {
    batches.iter().fold(0, |checksum, batch| chain_checksum(checksum, &batch.header))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        formats::index::IndexInterval,
        tests::support::{batch, with_records},
    };

    /// Returns the index interval that covers these batches, and their bytes.
    fn interval(batches: &[Entry], holes: Holes) -> (DamagedInterval, Vec<u8>) {
        let mut interval = IndexInterval::first(Offset(100));
        batches.iter().for_each(|batch| interval.add(&batch.header, &batch.batch_header()));
        (DamagedInterval { interval, bytes: Bytes::new(), holes }, bytes_of(batches))
    }

    fn bytes_of(batches: &[Entry]) -> Vec<u8> {
        batches.iter().flat_map(|batch| [&batch.header[..], &batch.records].concat()).collect()
    }

    /// Salvages `bytes`, and returns the recovered batches and the lost offset ranges.
    fn salvaged(
        damaged: &mut DamagedInterval,
        bytes: Vec<u8>,
        neighbours: NeighbourEpochs,
    ) -> (Vec<Entry>, Vec<Range<i64>>) {
        damaged.bytes = bytes.into();
        let (mut batches, mut lost) = (Vec::new(), Vec::new());
        for part in salvage(damaged, damaged.interval.next, neighbours) {
            match part {
                ScanItem::Intact(batch) | ScanItem::Salvaged(batch) => batches.push(batch),
                ScanItem::Lost(offsets) => lost.push(offsets.start.0..offsets.end.0),
            }
        }
        (batches, lost)
    }

    /// Builds batches of three records each, with the given base offsets and leader epochs.
    fn written(bases: &[(i64, i32)]) -> Vec<Entry> {
        let one = |&(base, epoch): &(i64, i32)| {
            let mut batch = batch(Offset(base), 3, 20, base as u64);
            set_epoch(&mut batch, LeaderEpoch(epoch));
            batch
        };
        bases.iter().map(one).collect()
    }

    #[test]
    fn a_flipped_bit_loses_only_its_own_batch() {
        let batches = written(&[(100, 1), (103, 1), (106, 3), (109, 3)]);
        let (mut damaged, bytes) = interval(&batches, Holes::None);
        let epochs = [(None, None), (Some(1), None), (None, Some(3)), (Some(1), Some(4))];
        for (before, after) in epochs {
            let [before, after] = [before, after].map(|epoch| epoch.map(LeaderEpoch));
            for bit in 0..bytes.len() * 8 {
                let mut bytes = bytes.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                let harmed = bit / 8 / batches[0].len();
                let within = bit / 8 % batches[0].len();
                let is_epoch = (field::PARTITION_LEADER_EPOCH..field::MAGIC).contains(&within);
                let (mut expected, mut lost) = (batches.clone(), Vec::new());
                if !is_epoch {
                    let batch_header = expected.remove(harmed).batch_header();
                    lost.push(batch_header.base_offset.0..batch_header.next_offset().0);
                }
                let found = salvaged(&mut damaged, bytes, NeighbourEpochs { before, after });
                assert_eq!(found, (expected, lost), "bit {bit}");
            }
        }
    }

    #[test]
    fn no_flipped_bit_moves_a_batch_into_a_hole() {
        let batches = written(&[(101, 1), (104, 1), (109, 1), (120, 1), (123, 1), (140, 1)]);
        let (mut damaged, bytes) = interval(&batches, Holes::Allowed);
        let epoch = Some(LeaderEpoch(1));
        for bit in 0..bytes.len() * 8 {
            let mut bytes = bytes.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            let neighbours = NeighbourEpochs { before: epoch, after: epoch };
            let (found, lost) = salvaged(&mut damaged, bytes, neighbours);
            let moved =
                found.iter().find(|batch| !batches.contains(batch)).map(Entry::batch_header);
            assert_eq!(moved, None, "bit {bit}, lost {lost:?}");
            let is_offset = bit / 8 % batches[0].len() < field::LENGTH;
            assert!(is_offset || found.len() + 1 >= batches.len(), "bit {bit}: {lost:?}");
        }
    }

    #[test]
    fn a_batch_between_damaged_ones_is_salvaged_but_one_inside_a_record_is_not() {
        let mut batches = written(&[(100, 1), (103, 1), (106, 1), (109, 1), (112, 1)]);
        // A record whose value contains valid batches.
        let copy = bytes_of(&written(&[(103, 1), (106, 1)]));
        batches[1] = with_records(Offset(103), 3, [&[0; 9][..], &copy, &[0]].concat());
        let (mut damaged, mut bytes) = interval(&batches, Holes::None);
        let mut position = 0;
        for (index, batch) in batches.iter().enumerate() {
            if [1, 3].contains(&index) {
                bytes[position + field::LENGTH + 2] ^= 1;
            }
            position += batch.len();
        }
        let found = salvaged(&mut damaged, bytes, NeighbourEpochs { before: None, after: None });
        let whole = [0, 2, 4].map(|index: usize| batches[index].clone()).to_vec();
        assert_eq!(found, (whole, vec![103..106, 109..112]));
    }
}
