//! Finds the frames in one log file, using header copies to get past damage.

use std::collections::BTreeMap;

use super::frame_header_copies::decode_copies;
use super::scan::{FRAME_ALIGN, FileEnd, Frame, FrameLocation, ScanItem, frame_bytes};
use crate::{
    chain::{BLOCK_BYTES, ChainFile, GroupCopy, block_align},
    error::DiskError,
};

/// The read size: large enough for few system calls, and small enough to stay in the CPU cache
/// while it is verified.
const WINDOW_BYTES: u64 = 1 << 20;

/// Reads one chain file through a sliding window.
pub(super) struct FileReader<'a> {
    /// The file's index in the chain.
    index: usize,
    pub(super) file: &'a ChainFile,
    /// The end of the file's sequences. Frames at or above the seal are not part of the log.
    pub(super) end: FileEnd<'a>,
    /// The file position at which `buffer` begins.
    start: u64,
    /// The read buffer, reused across files so that its pages are faulted in only once.
    buffer: Vec<u8>,
    copies: Option<Copies>,
}

/// The cached header copies from the start of one group.
struct Copies {
    /// The start of the searched range: no other group begins between this block and `group`.
    from: u64,
    /// The position of the group, or the end of the file if it is the next file's first group.
    group: u64,
    headers: BTreeMap<u64, (u64, Vec<u8>)>,
}

/// A frame and its position in the file.
pub(super) struct FoundFrame<F> {
    pub(super) position: u64,
    pub(super) frame: F,
    /// The copy of the frame's header, if the original is unreadable.
    copy: Option<Vec<u8>>,
}

/// The bytes of a frame's header.
pub(super) enum HeaderBytes<'a> {
    InPlace(&'a [u8]),
    Copy(Vec<u8>),
}

impl HeaderBytes<'_> {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            HeaderBytes::InPlace(bytes) => bytes,
            HeaderBytes::Copy(bytes) => bytes,
        }
    }
}

impl<'a> FileReader<'a> {
    pub(super) fn new(
        index: usize,
        file: &'a ChainFile,
        end: FileEnd<'a>,
        mut buffer: Vec<u8>,
    ) -> FileReader<'a> {
        buffer.clear();
        FileReader { index, file, end, start: 0, buffer, copies: None }
    }

    pub(super) fn into_buffer(self) -> Vec<u8> {
        self.buffer
    }

    pub(super) fn location(&self, position: u64) -> FrameLocation {
        FrameLocation { file: self.index, position }
    }

    /// Finds the frame with this sequence, at `position` or, if the group ended there, after the
    /// next group's header. If it is unreadable, returns its header copy, or else the next frame of
    /// which anything survives.
    pub(super) fn next_frame<F: Frame>(
        &mut self,
        position: u64,
        sequence: u64,
    ) -> Result<Option<FoundFrame<F>>, DiskError> {
        let block = block_align(position);
        for candidate in [position, block + self.group_header_bytes(block)?] {
            let frame = self.frame_at::<F>(candidate)?;
            if let Some(frame) = frame.filter(|frame| frame.sequence() == sequence) {
                return Ok(Some(FoundFrame { position: candidate, frame, copy: None }));
            }
        }
        self.search(position, sequence)
    }

    /// Searches for the earliest surviving frame from `sequence` on: either one that is readable in
    /// place, or a header copy at the start of the following group.
    fn search<F: Frame>(
        &mut self,
        from: u64,
        sequence: u64,
    ) -> Result<Option<FoundFrame<F>>, DiskError> {
        let mut first = from;
        while first < self.file.bytes && !self.is_frame_or_group_start::<F>(first)? {
            first += FRAME_ALIGN as u64;
        }
        if first >= self.file.bytes {
            // Nothing follows, which is the normal end of a log. Cache that, so that the rest is
            // not scanned again for groups.
            let group = self.file.bytes.max(block_align(from));
            self.load_copies::<F>(block_align(from), group);
        }
        let (end, copied) = self.first_copied::<F>(from, sequence)?;
        let from = first;
        for position in (from..end).step_by(FRAME_ALIGN) {
            if let Some(frame) = self.frame_at::<F>(position)?
                && frame.sequence() >= sequence
                && !self.is_sealed_off(&frame)
            {
                return Ok(first_of(Some(FoundFrame { position, frame, copy: None }), copied));
            }
        }
        Ok(copied)
    }

    /// Finds the first frame of this file from `sequence` on that has a copy in a group header
    /// after `from`. Also returns the position of that group.
    fn first_copied<F: Frame>(
        &mut self,
        from: u64,
        sequence: u64,
    ) -> Result<(u64, Option<FoundFrame<F>>), DiskError> {
        let mut from = block_align(from);
        loop {
            let copies = self.copies_after::<F>(from)?;
            let end = copies.group;
            if let Some((position, header)) =
                copies.headers.range(sequence..).next().map(|(_, c)| c)
            {
                let frame = F::read(header)
                    .expect("a validated backup copy of a log entry's header must be decodable");
                let found = FoundFrame { position: *position, frame, copy: Some(header.clone()) };
                return Ok((end, Some(found)));
            }
            if end >= self.file.bytes {
                return Ok((end, None));
            }
            from = end + BLOCK_BYTES;
        }
    }

    /// Returns the header copies of the first group at or after block `from`, or else those of the
    /// next file's first group. They are cached, because lost frames are usually adjacent.
    fn copies_after<F: Frame>(&mut self, from: u64) -> Result<&Copies, DiskError> {
        let is_known = |copies: &Copies| (copies.from..=copies.group).contains(&from);
        if !self.copies.as_ref().is_some_and(is_known) {
            let mut group = from;
            while group < self.file.bytes && self.group_header_bytes(group)? == 0 {
                group += BLOCK_BYTES;
            }
            self.load_copies::<F>(from, group.max(from));
        }
        Ok(self
            .copies
            .as_ref()
            .expect("the backup copies of the log entry headers must be loaded before use"))
    }

    /// Caches the header copies of the group at `group`, which is the first one after `from`.
    fn load_copies<F: Frame>(&mut self, from: u64, group: u64) {
        let copy = match self.end {
            _ if group < self.file.bytes => GroupCopy::read(self.file, group),
            FileEnd::Before(next) => GroupCopy::read(next, BLOCK_BYTES),
            FileEnd::Open | FileEnd::ClosedAt(_) => None,
        };
        let headers = copy.map(|copy| self.own_frames::<F>(&copy)).unwrap_or_default();
        self.copies = Some(Copies { from, group, headers });
    }

    /// Returns whether a frame or a group of this file begins at `position`.
    fn is_frame_or_group_start<F: Frame>(&mut self, position: u64) -> Result<bool, DiskError> {
        let is_group =
            position.is_multiple_of(BLOCK_BYTES) && self.group_header_bytes(position)? > 0;
        Ok(is_group || self.frame_at::<F>(position)?.is_some())
    }

    /// Returns the position and header of each copied frame that belongs to this file, by sequence.
    fn own_frames<F: Frame>(&self, copy: &GroupCopy) -> BTreeMap<u64, (u64, Vec<u8>)> {
        let epoch = self.file.header.epoch.to_le_bytes();
        let (mut position, mut frames) = (copy.position, BTreeMap::new());
        for (header, frame) in decode_copies::<F>(&copy.headers) {
            if header[F::EPOCH_AT..].starts_with(&epoch) && !self.is_sealed_off(&frame) {
                frames.insert(frame.sequence(), (position, header));
            }
            position += frame_bytes::<F>(frame.payload_bytes()) as u64;
        }
        frames
    }

    fn is_sealed_off<F: Frame>(&self, frame: &F) -> bool {
        self.end.seal().is_some_and(|seal| frame.sequence() >= seal)
    }

    /// Returns the size of the group header at the start of a block, or 0 if there is none.
    fn group_header_bytes(&mut self, position: u64) -> Result<u64, DiskError> {
        let epoch = self.file.header.epoch;
        let head = self.bytes_at(position, FRAME_ALIGN)?;
        Ok(GroupCopy::bytes_at(head, epoch).unwrap_or(0))
    }

    fn frame_at<F: Frame>(&mut self, position: u64) -> Result<Option<F>, DiskError> {
        let epoch = self.file.header.epoch.to_le_bytes();
        let header = self.bytes_at(position, F::HEADER_BYTES)?;
        // Do the cheap checks first, because a search probes every aligned position of a file.
        let is_of_file = header.len() == F::HEADER_BYTES
            && header.starts_with(&F::MAGIC)
            && header[F::EPOCH_AT..].starts_with(&epoch);
        Ok(if is_of_file { F::read(header) } else { None })
    }

    /// Returns whether an unreadable frame with this sequence was written here: at least two of
    /// magic, epoch and sequence match. One is not enough, because a recycled file is full of old
    /// frames with the magic.
    pub(super) fn has_trace<F: Frame>(
        &mut self,
        position: u64,
        sequence: u64,
    ) -> Result<bool, DiskError> {
        let (epoch, sequence) = (self.file.header.epoch.to_le_bytes(), sequence.to_le_bytes());
        let block = block_align(position);
        for candidate in [position, block + self.group_header_bytes(block)?] {
            let header = self.bytes_at(candidate, F::HEADER_BYTES)?;
            let marks: [(usize, &[u8]); 3] =
                [(0, &F::MAGIC), (F::EPOCH_AT, &epoch), (F::SEQUENCE_AT, &sequence)];
            let is_there = |(at, mark): &&(usize, &[u8])| {
                header.get(*at..).is_some_and(|h| h.starts_with(mark))
            };
            if marks.iter().filter(is_there).count() >= 2 {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns how many frames unreadable blocks may hide after the last readable frame. One such
    /// block may have held only the last group, and is treated as a torn tail; more blocks may have
    /// held synced groups. A file with no header and no frame is damaged as a whole, because its
    /// header was written before its first group.
    pub(super) fn frames_hidden_after<F: Frame>(&self, position: u64) -> Option<u64> {
        let from = block_align(position);
        let is_unreadable = |block: &u64| self.file.read(*block, BLOCK_BYTES as usize).is_err();
        let bytes = if position == BLOCK_BYTES && self.file.is_own_header_lost {
            self.file.bytes.saturating_sub(BLOCK_BYTES)
        } else {
            let blocks = (from..self.file.bytes).step_by(BLOCK_BYTES as usize);
            blocks.take_while(is_unreadable).count() as u64 * BLOCK_BYTES
        };
        (bytes > BLOCK_BYTES).then(|| bytes / frame_bytes::<F>(0) as u64)
    }

    /// Reads and verifies a frame's payload, and returns the item with its header. The header holds
    /// the payload's checksum, so on a mismatch the header's copy is tried too.
    pub(super) fn item<F: Frame, P>(
        &mut self,
        found: FoundFrame<F>,
        keep: &mut impl FnMut(&F, &[u8]) -> P,
    ) -> Result<(ScanItem<F, P>, HeaderBytes<'_>), DiskError> {
        let FoundFrame { position, frame, mut copy } = found;
        let bytes = F::HEADER_BYTES + frame.payload_bytes();
        let is_verified = copy.is_none() && {
            let in_file = self.bytes_at(position, bytes)?;
            is_intact::<F>(None, in_file, bytes)
        };
        if copy.is_none() && !is_verified {
            let (_, copied) = self.first_copied::<F>(position + 1, frame.sequence())?;
            copy = copied.filter(|copied| copied.position == position).and_then(|c| c.copy);
            let in_file = self.bytes_at(position, bytes)?;
            copy = copy.filter(|copy| is_intact::<F>(Some(copy), in_file, bytes));
        }
        let in_file = self.bytes_at(position, bytes)?;
        let (in_place, payload) = in_file.split_at(F::HEADER_BYTES.min(in_file.len()));
        let item = match is_verified || is_intact::<F>(copy.as_deref(), in_file, bytes) {
            true => {
                let kept = keep(&frame, payload);
                ScanItem::Intact(frame, kept)
            }
            false => ScanItem::Damaged(frame),
        };
        Ok((item, copy.map_or(HeaderBytes::InPlace(in_place), HeaderBytes::Copy)))
    }

    /// Returns `bytes` bytes from `position`, or fewer at the end of the file. Unreadable blocks
    /// read as zeros, which never parse as a frame.
    fn bytes_at(&mut self, position: u64, bytes: usize) -> Result<&[u8], DiskError> {
        let end = (position + bytes as u64).min(self.file.bytes);
        if position < self.start || end > self.start + self.buffer.len() as u64 {
            let rest = self.file.bytes.saturating_sub(position);
            self.buffer.resize(rest.min(WINDOW_BYTES.max(bytes as u64)) as usize, 0);
            self.start = position;
            self.file.read_best_effort(&mut self.buffer, position)?;
        }
        let start = (position - self.start) as usize;
        let found = &self.buffer[start.min(self.buffer.len())..];
        Ok(&found[..found.len().min(bytes)])
    }
}

/// Returns the frame with the lower sequence. On a tie, prefers `found`, which is readable in
/// place.
fn first_of<F: Frame>(
    found: Option<FoundFrame<F>>,
    copied: Option<FoundFrame<F>>,
) -> Option<FoundFrame<F>> {
    found.into_iter().chain(copied).min_by_key(|found| found.frame.sequence())
}

/// Returns whether a frame of `bytes` bytes is complete and matches its checksum. `copy`, if given,
/// replaces its header.
fn is_intact<F: Frame>(copy: Option<&[u8]>, in_file: &[u8], bytes: usize) -> bool {
    in_file.len() == bytes && {
        let (in_place, payload) = in_file.split_at(F::HEADER_BYTES);
        F::is_intact(copy.unwrap_or(in_place), payload)
    }
}
