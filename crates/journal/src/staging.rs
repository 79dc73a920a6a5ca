//! Memory that the disk can take bytes from without another copy, while readers share them.
//!
//! A direct write needs each byte at the same place in its block of memory as in its block of the
//! file. A [`Stager`] puts bytes there, one run behind the other. The area is made of pieces, and a
//! piece is used again when nobody has any of its bytes.

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    sync::{Arc, Mutex, Weak},
};

use memmap2::{Advice, MmapMut, MmapRaw, UncheckedAdvice};

use crate::{disk_buffers::HUGE_PAGE_BYTES, env::DIRECT_ALIGN, lock};

/// Bytes of a piece, at most. Each stager has one, which is half empty on average.
const PIECE_BYTES_MAX: usize = 256 << 10;
/// A small area has smaller pieces, so that it has this many.
const PIECES_MIN: usize = 8;
/// A run may take this share of a piece: at most so much stays empty at a piece's end.
const RUNS_IN_PIECE_MIN: usize = 4;

/// A fixed amount of address space. Only what was used takes memory.
#[derive(Debug)]
pub struct StagingArea {
    memory: MmapRaw,
    /// Where the first piece begins: at a huge page.
    start: usize,
    piece_bytes: usize,
    pieces: Mutex<Pieces>,
}

#[derive(Debug)]
struct Pieces {
    /// The lowest is taken first.
    free: BTreeSet<usize>,
    /// The huge pages that take memory.
    touched_pages: BTreeSet<usize>,
}

/// Goes back to its area when it is dropped.
#[derive(Debug)]
struct Piece {
    area: Arc<StagingArea>,
    number: usize,
}

/// The only one who writes to its piece, and only behind what it has handed out.
#[derive(Debug, Default)]
pub struct Stager {
    /// Only what lies in it keeps it: a stager that rests takes no memory.
    piece: Weak<Piece>,
    filled: usize,
}

/// Bytes in a staging area. They never change.
#[derive(Debug, Clone)]
pub struct Staged {
    piece: Arc<Piece>,
    range: Range<usize>,
}

impl StagingArea {
    /// An area that takes at most `bytes` of memory.
    ///
    /// # Errors
    /// The process may not have so much address space.
    pub fn new(bytes: usize) -> io::Result<Arc<StagingArea>> {
        let share = (bytes / PIECES_MIN).clamp(DIRECT_ALIGN, PIECE_BYTES_MAX);
        let piece_bytes = 1 << share.ilog2();
        let count = bytes / piece_bytes;
        let memory = MmapRaw::from(MmapMut::map_anon(
            bytes.next_multiple_of(HUGE_PAGE_BYTES) + HUGE_PAGE_BYTES,
        )?);
        let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
        assert!(start <= HUGE_PAGE_BYTES, "a huge page begins within the length of one");
        // Small pages do as well.
        let _ = memory.advise_range(Advice::HugePage, start, bytes - bytes % HUGE_PAGE_BYTES);
        let pieces = Pieces { free: (0..count).collect(), touched_pages: BTreeSet::new() };
        Ok(Arc::new(StagingArea { memory, start, piece_bytes, pieces: Mutex::new(pieces) }))
    }

    /// Bytes of memory that it takes, at most.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        lock(&self.pieces).touched_pages.len() * HUGE_PAGE_BYTES
    }

    /// Gives back to the system the huge pages that nobody uses, except `spare_bytes` of them.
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
            let given = unsafe {
                self.memory.unchecked_advise_range(UncheckedAdvice::DontNeed, from, HUGE_PAGE_BYTES)
            };
            if given.is_ok() {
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
    /// Where a range of it begins in memory.
    fn address(&self, range: &Range<usize>) -> *mut u8 {
        let StagingArea { memory, start, piece_bytes, .. } = &*self.area;
        assert!(range.start <= range.end && range.end <= *piece_bytes, "it lies in the piece");
        memory.as_mut_ptr().wrapping_add(start + self.number * piece_bytes + range.start)
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        lock(&self.area.pieces).free.insert(self.number);
    }
}

impl Stager {
    /// Copies bytes behind the last ones, aligned like their `position` in a file if they have one.
    /// `None` where they are too many, or the area is full.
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
        let behind = self.filled + within.wrapping_sub(self.filled) % DIRECT_ALIGN;
        let fits = |start: usize| start + bytes <= area.piece_bytes;
        let (piece, start) = match self.piece.upgrade() {
            Some(piece) if fits(behind) => (piece, behind),
            _ if fits(within) => (area.take()?, within),
            _ => return None,
        };
        self.piece = Arc::downgrade(&piece);
        self.filled = start;
        for part in parts {
            let to = piece.address(&(self.filled..self.filled + part.len()));
            // SAFETY: it lies in the piece, which only this stager writes to, and behind every
            // range that was handed out, so no reference covers it.
            unsafe { to.copy_from_nonoverlapping(part.as_ptr(), part.len()) };
            self.filled += part.len();
        }
        Some(Staged { piece, range: start..self.filled })
    }
}

impl Staged {
    /// Grows by bytes that follow it in memory; false where they don't.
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
        // SAFETY: the range was written before it was handed out. Nobody writes to it again or
        // unmaps it while we have the piece.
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
    fn bytes_lie_in_their_block_as_in_the_file_and_never_change() {
        let area = StagingArea::new(PIECES_MIN * PIECE).unwrap();
        let mut stagers = [(Stager::default(), 0), (Stager::default(), 4000)];
        let mut kept = std::collections::VecDeque::new();
        for tag in 0..2000 {
            let (stager, position) = &mut stagers[tag % 2];
            // Now and then some bytes go to the file by another way.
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
    fn only_what_follows_in_memory_is_joined() {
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
    fn pages_that_nobody_uses_go_back_except_some() {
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
