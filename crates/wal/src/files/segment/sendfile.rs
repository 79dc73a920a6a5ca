//! Finds the ranges of a segment that `sendfile` may send straight from the page cache to a socket.
//!
//! Corrupt bytes are never served, so every batch is verified before it is sent. But bytes verified
//! in the page cache need not be verified or copied again for each further consumer: while they
//! stay cached, only our own writes change them. Each response first checks that they are still
//! cached. `docs/adr/0005` describes the remaining risks.

use std::ops::Range;

use tidelog_types::{FileBytes, Offset};

use super::{
    log_segment::Segment,
    read_region::LARGE_BYTES_MIN,
    verified_reader::{ReadRequest, SegmentRead, SegmentReader},
};
use crate::{common::error::ReadError, formats::index::IndexInterval};

/// The maximum number of verified ranges tracked per file. Consumers at further positions are
/// served by copying.
const RANGES_MAX: usize = 8;

/// The byte ranges of a file whose batches were verified in the page cache. No two ranges touch.
#[derive(Debug, Default)]
pub(crate) struct VerifiedRanges(Vec<Range<u64>>);

impl VerifiedRanges {
    /// Adds a range, merging it with those it touches. Evicts the smallest range if there are too
    /// many.
    pub(crate) fn add(&mut self, mut part: Range<u64>) {
        if part.is_empty() {
            return;
        }
        self.0.retain(|known| {
            let touches = known.start <= part.end && part.start <= known.end;
            if touches {
                part = known.start.min(part.start)..known.end.max(part.end);
            }
            !touches
        });
        self.0.push(part);
        if self.0.len() > RANGES_MAX {
            let smallest =
                (0..self.0.len()).min_by_key(|index| self.0[*index].end - self.0[*index].start);
            self.0.swap_remove(
                smallest.expect("the cache of verified segment ranges must have an entry to evict"),
            );
        }
    }

    pub(crate) fn covers(&self, part: &Range<u64>) -> bool {
        self.0.iter().any(|known| known.start <= part.start && part.end <= known.end)
    }

    /// Drops the ranges from position `end` on, because those bytes will be rewritten.
    pub(crate) fn truncate(&mut self, end: u64) {
        self.0.iter_mut().for_each(|known| known.end = known.end.min(end));
        self.0.retain(|known| known.start < known.end);
    }
}

impl SegmentReader {
    /// Serves a read mostly as a file range for `sendfile`. Returns `None` if that is not possible
    /// or not worthwhile.
    pub(super) fn read_to_send(
        &self,
        segment: &Segment,
        end: Offset,
        intervals: &[IndexInterval],
        request: &ReadRequest,
    ) -> Result<Option<SegmentRead>, ReadError> {
        let begins_within = intervals[0].base < request.from;
        let (head, rest) = intervals.split_at(usize::from(begins_within));
        let head_bytes: usize = head.iter().map(|interval| interval.bytes as usize).sum();
        let remaining_bytes = request.max_bytes.saturating_sub(head_bytes);
        let Some((file, next)) = self.sendable(segment, rest, remaining_bytes, request.upper)
        else {
            return Ok(None);
        };
        let mut read = SegmentRead { file: Some(file), next, ..SegmentRead::empty(request.from) };
        if begins_within {
            let region = self.region(segment, end, head)?;
            let picked = self.pick(&region, head, request)?;
            if picked.next != head[0].next {
                return Ok(None);
            }
            read.chunks.push(region.bytes.slice(picked.range));
        }
        Ok(Some(read))
    }

    /// Returns a file range of whole intervals below `upper`, of at most `max_bytes`, and its end
    /// offset. Returns `None` unless the range is large, verified and still cached.
    pub(super) fn sendable(
        &self,
        segment: &Segment,
        intervals: &[IndexInterval],
        max_bytes: usize,
        upper: Offset,
    ) -> Option<(FileBytes, Offset)> {
        let start = intervals.first()?.position;
        let (mut end, mut next) = (start, intervals[0].base);
        for interval in intervals {
            if interval.next > upper || interval.end_position() - start > max_bytes as u64 {
                break;
            }
            assert!(
                interval.position == end,
                "an index entry starts at position {}, but the previous one ends at {end}",
                interval.position
            );
            (end, next) = (interval.end_position(), interval.next);
        }
        let len = (end - start) as usize;
        if len < LARGE_BYTES_MIN || !segment.is_verified(&(start..end)) {
            return None;
        }
        let file = self.files().read(segment.log_id, &segment.log).ok()?;
        let bytes = self.files().send(&*file, start, len)?;
        segment.forbid_reuse();
        Some((bytes, next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verified(parts: &[Range<u64>]) -> VerifiedRanges {
        let mut checked = VerifiedRanges::default();
        parts.iter().for_each(|part| checked.add(part.clone()));
        checked
    }

    #[test]
    fn ranges_that_touch_are_merged() {
        let mut checked = verified(&[0..10, 20..30, 40..50, 10..20, 5..5]);
        assert!(checked.covers(&(0..30)) && checked.covers(&(40..50)));
        assert!(!checked.covers(&(29..31)) && !checked.covers(&(30..40)));
        checked.add(0..100);
        assert!(checked.0.len() == 1 && checked.covers(&(0..100)));
    }

    #[test]
    fn truncated_ranges_are_no_longer_verified() {
        let mut checked = verified(&[0..10, 20..30]);
        checked.truncate(25);
        assert!(checked.covers(&(20..25)) && !checked.covers(&(20..26)));
        checked.truncate(10);
        assert!(checked.0.len() == 1 && checked.covers(&(0..10)));
    }

    #[test]
    fn the_smallest_range_is_evicted() {
        let parts: Vec<Range<u64>> = (0..9).map(|n| n * 100..n * 100 + 90 - n).collect();
        let checked = verified(&parts);
        assert_eq!(checked.0.len(), RANGES_MAX);
        assert!(!checked.covers(&parts[8]) && parts[..8].iter().all(|part| checked.covers(part)));
    }
}
