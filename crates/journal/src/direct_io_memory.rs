//! Memory that direct I/O can write from without another copy, while readers share the same bytes.
//!
//! A direct write needs each byte at the same offset within its memory block as within its file
//! block. A [`Stager`] appends runs of bytes with that alignment. The area is divided into pieces,
//! and a piece is reused once none of its bytes is referenced.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    sync::{Arc, Mutex, Weak},
};

use memmap2::{Advice, MmapMut, MmapRaw, UncheckedAdvice};

use tidelog_base::lock;

use crate::{buffer_pool::HUGE_PAGE_BYTES, env::DIRECT_ALIGN};

/// The maximum size of a piece. Each stager holds one, which is half empty on average.
const PIECE_BYTES_MAX: usize = 256 << 10;
/// The minimum number of pieces. A small area uses smaller pieces to reach it.
const PIECES_MIN: usize = 8;
/// A run may use at most a piece's size divided by this, which bounds the waste at the end of a
/// piece.
const RUNS_IN_PIECE_MIN: usize = 4;

/// A fixed range of address space for staged bytes. Only the pages that were touched use memory.
#[derive(Debug)]
pub struct StagingArea {
    memory: MmapRaw,
    /// The offset of the first piece in the mapping, aligned to a huge page.
    start: usize,
    piece_bytes: usize,
    pieces: Mutex<Pieces>,
}

#[derive(Debug)]
struct Pieces {
    /// The numbers of the free pieces. The lowest is allocated first.
    free: BTreeSet<usize>,
    /// The huge pages that are currently backed by memory.
    touched_pages: BTreeSet<usize>,
}

/// One allocated piece of a staging area, which is freed when dropped.
#[derive(Debug)]
struct Piece {
    area: Arc<StagingArea>,
    number: usize,
}

/// Appends bytes to a staging area. It is the only writer of its piece, and writes only after the
/// ranges that it has returned.
#[derive(Debug, Default)]
pub struct Stager {
    /// The current piece. The reference is weak, so an idle stager holds no memory.
    piece: Weak<Piece>,
    filled: usize,
}

/// An immutable range of bytes in a staging area.
#[derive(Debug, Clone)]
pub struct Staged {
    piece: Arc<Piece>,
    range: Range<usize>,
}

impl StagingArea {
    /// Creates an area that uses at most `bytes` of memory.
    ///
    /// # Errors
    /// If the process cannot map that much address space.
    pub fn new(bytes: usize) -> io::Result<Arc<StagingArea>> {
        let share = (bytes / PIECES_MIN).clamp(DIRECT_ALIGN, PIECE_BYTES_MAX);
        let piece_bytes = 1 << share.ilog2();
        let count = bytes / piece_bytes;
        let memory = MmapRaw::from(MmapMut::map_anon(
            bytes.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES,
        )?);
        let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
        assert!(
            start <= HUGE_PAGE_BYTES,
            "alignment padding of {start} bytes exceeds the size of a huge page"
        );
        // Ignore failure, because small pages work too.
        let _ = memory.advise_range(Advice::HugePage, start, bytes - bytes % HUGE_PAGE_BYTES);
        let pieces = Pieces { free: (0..count).collect(), touched_pages: BTreeSet::new() };
        Ok(Arc::new(StagingArea { memory, start, piece_bytes, pieces: Mutex::new(pieces) }))
    }

    /// Returns an upper bound on the memory that the area currently uses, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        lock(&self.pieces).touched_pages.len() * HUGE_PAGE_BYTES
    }

    /// Releases unused huge pages to the operating system, but keeps `spare_bytes` of them.
    #[allow(unsafe_code, reason = "the bytes of memory that is given back become zeros")]
    pub fn shrink(&self, spare_bytes: usize) {
        let mut pieces = lock(&self.pieces);
        let Pieces { free, touched_pages } = &mut *pieces;
        let in_page = HUGE_PAGE_BYTES / self.piece_bytes;
        let is_free =
            |page: &usize| free.range(page * in_page..(page + 1) * in_page).count() == in_page;
        let unused = touched_pages.iter().copied().filter(is_free);
        for page in unused.skip(spare_bytes / HUGE_PAGE_BYTES).collect::<Vec<usize>>() {
            let from = self.start + page * HUGE_PAGE_BYTES;
            // SAFETY: nothing points into free pieces, and the lock keeps them free.
            let released = unsafe {
                self.memory.unchecked_advise_range(UncheckedAdvice::DontNeed, from, HUGE_PAGE_BYTES)
            };
            if released.is_ok() {
                touched_pages.remove(&page);
            }
        }
    }

    fn take(self: &Arc<Self>) -> Option<Arc<Piece>> {
        let mut pieces = lock(&self.pieces);
        let number = pieces.free.pop_first()?;
        pieces.touched_pages.insert(number * self.piece_bytes / HUGE_PAGE_BYTES);
        Some(Arc::new(Piece { area: Arc::clone(self), number }))
    }
}

impl Piece {
    /// Returns the memory address at which a range of this piece begins.
    fn address(&self, range: &Range<usize>) -> *mut u8 {
        let StagingArea { memory, start, piece_bytes, .. } = &*self.area;
        assert!(
            range.start <= range.end && range.end <= *piece_bytes,
            "range {range:?} is outside a direct I/O buffer of {piece_bytes} bytes"
        );
        memory.as_mut_ptr().wrapping_add(start + self.number * piece_bytes + range.start)
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        lock(&self.area.pieces).free.insert(self.number);
    }
}

impl Stager {
    /// Copies bytes after the previous ones, aligned like their file `position` if one is given.
    /// Returns `None` if the run is too large or the area is full.
    #[allow(unsafe_code, reason = "others read the front of a piece while its rest is written")]
    pub fn stage(
        &mut self,
        area: &Arc<StagingArea>,
        position: Option<u64>,
        parts: &[&[u8]],
    ) -> Option<Staged> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        if bytes > area.piece_bytes / RUNS_IN_PIECE_MIN {
            return None;
        }
        let within = position.map_or(self.filled, |position| position as usize) % DIRECT_ALIGN;
        let next_start = self.filled + within.wrapping_sub(self.filled) % DIRECT_ALIGN;
        let fits = |start: usize| start + bytes <= area.piece_bytes;
        let (piece, start) = match self.piece.upgrade() {
            Some(piece) if fits(next_start) => (piece, next_start),
            _ if fits(within) => (area.take()?, within),
            _ => return None,
        };
        self.piece = Arc::downgrade(&piece);
        self.filled = start;
        for part in parts {
            let to = piece.address(&(self.filled..self.filled + part.len()));
            // SAFETY: the target is within the piece, which only this stager writes to. It is after
            // every range that was returned, so no reference covers it.
            unsafe { to.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            self.filled += part.len();
        }
        Some(Staged { piece, range: start..self.filled })
    }
}

impl Staged {
    /// Extends this range by `next` if that directly follows it in memory. Returns whether it did.
    pub fn join(&mut self, next: &Staged) -> bool {
        let follows = Arc::ptr_eq(&self.piece, &next.piece) && self.range.end == next.range.start;
        if follows {
            self.range.end = next.range.end;
        }
        follows
    }
}

impl AsRef<[u8]> for Staged {
    #[allow(unsafe_code, reason = "the stager writes the rest of the piece meanwhile")]
    fn as_ref(&self) -> &[u8] {
        // SAFETY: the range was written before it was returned, and is neither written again nor
        // unmapped while `self` holds the piece.
        unsafe { std::slice::from_raw_parts(self.piece.address(&self.range), self.range.len()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PIECE: usize = 2 * DIRECT_ALIGN;

    fn run(tag: usize, bytes: usize) -> Vec<u8> {
        (0..bytes).map(|place| (place * 7 + tag) as u8).collect()
    }

    #[test]
    fn staged_bytes_are_aligned_as_in_the_file_and_never_change() {
        let area = StagingArea::new(PIECES_MIN * PIECE).unwrap();
        let mut stagers = [(Stager::default(), 0), (Stager::default(), 4000)];
        let mut kept = std::collections::VecDeque::new();
        for tag in 0..2000 {
            let (stager, position) = &mut stagers[tag % 2];
            // Sometimes skip ahead, as if bytes had been written to the file without staging.
            *position += if tag % 11 == 0 { 5001 } else { 0 };
            let bytes = run(tag, tag * 37 % (PIECE / RUNS_IN_PIECE_MIN + 1));
            let (front, rest) = bytes.split_at(bytes.len() / 3);
            let staged = stager.stage(&area, Some(*position as u64), &[front, rest]).expect("room");
            assert_eq!(staged.as_ref().as_ptr().addr() % DIRECT_ALIGN, *position % DIRECT_ALIGN);
            *position += bytes.len();
            kept.push_back((staged, bytes));
            kept.drain(..kept.len().saturating_sub(6));
            assert!(kept.iter().all(|(staged, bytes)| staged.as_ref() == bytes), "run {tag}");
        }
    }

    #[test]
    fn only_adjacent_ranges_are_joined() {
        let area = StagingArea::new(PIECES_MIN * PIECE).unwrap();
        let (mut stager, mut other) = (Stager::default(), Stager::default());
        let mut first = stager.stage(&area, Some(0), &[b"ab"]).unwrap();
        let second = stager.stage(&area, None, &[b"cd"]).unwrap();
        let behind_a_gap = stager.stage(&area, Some(5), &[b"ef"]).unwrap();
        let elsewhere = other.stage(&area, Some(4), &[b"gh"]).unwrap();
        let joined = [&second, &behind_a_gap, &elsewhere].map(|next| first.join(next));
        assert_eq!((joined, first.as_ref()), ([true, false, false], &b"abcd"[..]));
    }

    #[test]
    fn a_full_area_takes_nothing_until_a_piece_is_free() {
        let area = StagingArea::new(PIECES_MIN * PIECE).unwrap();
        let stage = |bytes| Stager::default().stage(&area, Some(0), &[&run(0, bytes)]);
        assert!(stage(PIECE / RUNS_IN_PIECE_MIN + 1).is_none(), "too many bytes");
        let mut held: Vec<Staged> = std::iter::from_fn(|| stage(1)).take(99).collect();
        assert_eq!(held.len(), PIECES_MIN);
        held.pop();
        assert!(stage(1).is_some());
    }

    #[test]
    fn shrink_releases_unused_pages_except_the_spare_ones() {
        let area = StagingArea::new(8 * HUGE_PAGE_BYTES).unwrap();
        let stage = |_| Stager::default().stage(&area, Some(0), &[b"kept"]).unwrap();
        let in_page = HUGE_PAGE_BYTES / PIECE_BYTES_MAX;
        let mut held: Vec<Staged> = (0..5 * in_page).map(stage).collect();
        let pages_after_shrink = |spare_pages| {
            area.shrink(spare_pages * HUGE_PAGE_BYTES);
            area.memory_bytes() / HUGE_PAGE_BYTES
        };
        assert_eq!(pages_after_shrink(0), 5);
        let last_of_fourth_page = held.swap_remove(4 * in_page - 1);
        drop(held);
        assert_eq!([9, 2, 0].map(pages_after_shrink), [5, 3, 1]);
        assert_eq!(last_of_fourth_page.as_ref(), b"kept");
    }
}
