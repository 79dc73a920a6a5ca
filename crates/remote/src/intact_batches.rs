//! Finds the intact batches in a piece whose checksum doesn't match.
//!
//! A batch's own CRC covers neither its offset nor its leader epoch. So a batch counts only if the
//! header of a neighbor confirms both.

use std::ops::Range;

use bytes::Bytes;
use tidelog_types::{BATCH_HEADER_LEN, BatchHeader, Entry, Offset, batch_header::BATCH_CRC_START};

use crate::encoding::crc32c;

/// What can be restored from a piece.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct IntactBatches {
    /// The batches, in offset order.
    pub entries: Vec<Entry>,
    /// The offsets whose batches are damaged or unconfirmed, in order.
    pub lost: Vec<Range<Offset>>,
}

/// Bytes that look like a batch.
struct Frame {
    position: Range<usize>,
    header: BatchHeader,
    has_valid_crc: bool,
}

impl IntactBatches {
    /// Searches what was read of a damaged piece, which should have `size` bytes and these offsets.
    #[must_use]
    pub fn search(bytes: &Bytes, size: u64, offsets: &Range<Offset>) -> IntactBatches {
        let frames = frames(bytes, offsets.end);
        let mut found = IntactBatches::default();
        // The position and the offset after the last intact batch.
        let mut position = 0;
        let mut offset = Offset::ZERO;
        let mut has_skipped = false;
        for (index, frame) in frames.iter().enumerate() {
            let is_confirmed = frames.get(index + 1).is_some_and(|next| frame.is_followed_by(next))
                || frames[..index].last().is_some_and(|previous| previous.is_followed_by(frame));
            if !frame.has_valid_crc || !is_confirmed || frame.header.base_offset < offset {
                continue;
            }
            if frame.position.start > position {
                has_skipped = true;
                found.lost.push(offset.max(offsets.start)..frame.header.base_offset);
            }
            let records = bytes.slice(frame.position.start + BATCH_HEADER_LEN..frame.position.end);
            found.entries.push(Entry { header: frame.header.encode(), records });
            position = frame.position.end;
            offset = frame.header.next_offset();
        }
        if (position as u64) < size {
            found.lost.push(offset.max(offsets.start)..offsets.end);
        } else if !has_skipped {
            // The damage could be in any batch.
            return IntactBatches { entries: Vec::new(), lost: vec![offsets.clone()] };
        }
        found.lost.retain(|range| !range.is_empty());
        found
    }
}

impl Frame {
    fn at(bytes: &[u8], start: usize, end_offset: Offset) -> Option<Frame> {
        let header = BatchHeader::decode(bytes[start..].first_chunk()?);
        let length = usize::try_from(header.batch_bytes()).ok()?;
        let is_plausible = header.magic == 2
            && length >= BATCH_HEADER_LEN
            && (Offset::ZERO..end_offset).contains(&header.base_offset)
            && (0..end_offset.0 - header.base_offset.0).contains(&header.last_offset_delta.into());
        if !is_plausible {
            return None;
        }
        let batch = bytes[start..].get(..length)?;
        let has_valid_crc = crc32c([&batch[BATCH_CRC_START..]]) == header.crc;
        Some(Frame { position: start..start + length, header, has_valid_crc })
    }

    fn is_followed_by(&self, next: &Frame) -> bool {
        self.position.end == next.position.start
            && self.header.next_offset() == next.header.base_offset
            && self.header.leader_epoch == next.header.leader_epoch
    }
}

/// The length of a damaged batch may be wrong, so the search continues at its second byte.
fn frames(bytes: &[u8], end_offset: Offset) -> Vec<Frame> {
    let mut frames = Vec::new();
    let mut position = 0;
    while position < bytes.len() {
        let frame = Frame::at(bytes, position, end_offset);
        position = match &frame {
            Some(frame) if frame.has_valid_crc => frame.position.end,
            Some(_) | None => position + 1,
        };
        frames.extend(frame);
    }
    frames
}

#[cfg(test)]
mod tests {
    use tidelog_types::LeaderEpoch;

    use super::*;

    const BATCH_BYTES: usize = BATCH_HEADER_LEN + 8;

    /// Returns a batch with two offsets.
    fn batch(base_offset: i64) -> Entry {
        let mut header = BatchHeader::decode(&[0; BATCH_HEADER_LEN]);
        (header.base_offset, header.leader_epoch) = (Offset(base_offset), LeaderEpoch(3));
        (header.length, header.magic, header.last_offset_delta) = (BATCH_BYTES as i32 - 12, 2, 1);
        let records = Bytes::from(format!("{base_offset:8}"));
        header.crc = crc32c([&header.encode()[BATCH_CRC_START..], &records[..]]);
        Entry { header: header.encode(), records }
    }

    fn search(
        bases: &[i64],
        offsets: Range<i64>,
        damage: impl FnOnce(&mut Vec<u8>),
    ) -> (Vec<i64>, Vec<(i64, i64)>) {
        let batches = bases.iter().map(|base| batch(*base));
        let mut bytes =
            Vec::from_iter(batches.flat_map(|it| [&it.header[..], &it.records].concat()));
        let size = bytes.len() as u64;
        damage(&mut bytes);
        let offsets = Offset(offsets.start)..Offset(offsets.end);
        let found = IntactBatches::search(&bytes.into(), size, &offsets);
        let kept = Vec::from_iter(found.entries.iter().map(|it| it.batch_header().base_offset.0));
        assert_eq!(found.entries, Vec::from_iter(kept.iter().map(|base| batch(*base))));
        (kept, found.lost.iter().map(|it| (it.start.0, it.end.0)).collect())
    }

    #[test]
    fn any_flipped_bit_loses_only_its_batch() {
        let bases = [10, 12, 14, 16, 18];
        let bits = |index| (0..BATCH_BYTES * 8).map(move |bit| (index, bit));
        for (index, bit) in [0, 2, 4].into_iter().flat_map(bits) {
            let flip = |bytes: &mut Vec<u8>| bytes[index * BATCH_BYTES + bit / 8] ^= 1 << (bit % 8);
            let (base, mut others) = (bases[index], bases.to_vec());
            others.remove(index);
            assert_eq!(search(&bases, 10..20, flip), (others, vec![(base, base + 2)]), "{bit}");
        }
    }

    #[test]
    fn only_batches_that_a_neighbor_confirms_are_kept() {
        type Damage = fn(&mut Vec<u8>);
        let first: Damage = |bytes| bytes[BATCH_BYTES - 1] ^= 1;
        let zeroed: Damage = |bytes| bytes[BATCH_BYTES + 30..3 * BATCH_BYTES + 30].fill(0);
        let cut: Damage = |bytes| bytes.truncate(2 * BATCH_BYTES + 1);
        for (bases, start, damage, kept, lost) in [
            (&[0, 2, 4, 6, 8, 10][..], 0, zeroed, &[0, 8, 10][..], &[(2, 8)][..]),
            (&[0, 2, 4, 6, 8, 10], 0, cut, &[0, 2], &[(4, 12)]),
            // Compaction has left gaps.
            (&[0, 2, 5, 8, 10], 0, first, &[2, 8, 10], &[(0, 2), (4, 8)]),
            (&[0, 2, 8, 10], 0, first, &[2, 8, 10], &[(0, 2)]),
            // The damaged batch is below the log start.
            (&[6, 8, 10], 8, first, &[8, 10], &[]),
            (&[8, 10], 8, |_| {}, &[], &[(8, 12)]),
            (&[8, 10], 8, Vec::clear, &[], &[(8, 12)]),
        ] {
            assert_eq!(
                search(bases, start..12, damage),
                (kept.to_vec(), lost.to_vec()),
                "{bases:?}"
            );
        }
    }
}
