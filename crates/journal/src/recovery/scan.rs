//! Scans the frames in a log's files, and records which sequences are missing.

use std::sync::Arc;

use super::{
    frame_header_copies::{HeaderCopies, RestoredHeader},
    frame_reader::{FileReader, HeaderBytes},
};
use crate::{
    chain::{BLOCK_BYTES, ChainFile},
    error::DiskError,
};

/// Frames start on a multiple of this many bytes, which bounds the search for the next one.
pub const FRAME_ALIGN: usize = 64;

/// A log's frame header format, as recovery needs to know it.
pub trait Frame: Sized {
    /// Bytes of a header; the payload follows.
    const HEADER_BYTES: usize;
    /// The magic bytes with which every header begins.
    const MAGIC: [u8; 4];
    /// The position of the file's epoch in the header.
    const EPOCH_AT: usize;
    /// The position of the frame's sequence in the header.
    const SEQUENCE_AT: usize;

    /// Parses a header. Returns `None` if its checksum fails or its values are invalid.
    fn read(header: &[u8]) -> Option<Self>;
    /// Returns whether the payload matches the checksum in this header.
    fn is_intact(header: &[u8], payload: &[u8]) -> bool;
    /// Returns the frame's sequence number, which is one higher than that of the previous frame.
    fn sequence(&self) -> u64;
    /// Returns the highest sequence known to be synced when this frame was written.
    fn durable_through(&self) -> u64;
    /// Bytes of the payload.
    fn payload_bytes(&self) -> usize;
}

/// A frame that was found, or a gap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScanItem<F, P> {
    /// An intact frame, and the value that was decoded from its payload.
    Intact(F, P),
    /// A frame with a valid header and a damaged payload.
    Damaged(F),
    /// A range of sequences of which no frame survives.
    Lost {
        /// The first lost sequence.
        from: u64,
        /// The last lost sequence.
        to: u64,
    },
}

/// The file and position at which a scanned item starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameLocation {
    /// Index of the file among those that were read.
    pub file: usize,
    /// The byte position in that file.
    pub position: u64,
}

/// The result of scanning a log, before the torn tail is determined.
#[derive(Debug)]
pub struct Scan<F, P> {
    /// In order of sequence, without gaps.
    pub items: Vec<(ScanItem<F, P>, FrameLocation)>,
    /// The highest sequence known to be synced, according to a later frame or the next file's
    /// header.
    pub synced_through: u64,
    /// The sequence after the last item.
    pub next_sequence: u64,
    /// The frame headers that the writer must write when it resumes.
    pub headers: HeaderCopies,
}

/// The part of a log to scan.
#[derive(Debug, Clone, Copy)]
pub struct ScanRange<'a> {
    /// Frames from this sequence on count as lost if no file has them; 0 if the log's start is
    /// unknown.
    pub oldest_needed: u64,
    /// The end of the last file.
    pub end: FileEnd<'a>,
}

/// The known end of a file's frames, if any.
#[derive(Debug, Clone, Copy)]
pub enum FileEnd<'a> {
    /// The end is unknown, because the file was still being written.
    Open,
    /// No frame with this or a higher sequence was written, and all lower ones were synced.
    ClosedAt(u64),
    /// The file ends where this next file begins, and everything before that was synced.
    Before(&'a ChainFile),
}

impl ScanRange<'_> {
    /// Everything that the files hold.
    pub const ALL: ScanRange<'static> = ScanRange { oldest_needed: 0, end: FileEnd::Open };
}

impl FileEnd<'_> {
    /// The first sequence that the file does not hold.
    pub(super) fn seal(self) -> Option<u64> {
        match self {
            FileEnd::Open => None,
            FileEnd::ClosedAt(sequence) => Some(sequence),
            FileEnd::Before(next) => Some(next.header.first_sequence),
        }
    }
}

/// Scans the files of a chain, oldest first. `keep` receives each intact frame with its payload,
/// and returns the value to store for it. Unreadable bytes count as damage to the frames that they
/// held.
///
/// # Errors
/// If a read fails for a reason other than unreadable data.
pub fn scan<F: Frame, P>(
    files: &[Arc<ChainFile>],
    extent: ScanRange<'_>,
    mut keep: impl FnMut(&F, &[u8]) -> P,
) -> Result<Scan<F, P>, DiskError> {
    let first = files.first().map_or(1, |file| file.header.first_sequence);
    let mut scan = Scan {
        items: Vec::new(),
        synced_through: 0,
        next_sequence: match extent.oldest_needed {
            0 => first,
            needed => needed.min(first),
        },
        headers: HeaderCopies::default(),
    };
    let mut buffer = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let end = files.get(index + 1).map_or(extent.end, |next| FileEnd::Before(next));
        let mut reader = FileReader::new(index, file, end, buffer);
        scan.read(&mut reader, &mut keep)?;
        buffer = reader.into_buffer();
    }
    Ok(scan)
}

impl<F: Frame, P> ScanItem<F, P> {
    /// The frame's sequence, or the first that is lost.
    pub fn first_sequence(&self) -> u64 {
        match self {
            ScanItem::Intact(frame, _) | ScanItem::Damaged(frame) => frame.sequence(),
            ScanItem::Lost { from, .. } => *from,
        }
    }

    /// The frame's sequence, or the last that is lost.
    pub fn last_sequence(&self) -> u64 {
        match self {
            ScanItem::Intact(frame, _) | ScanItem::Damaged(frame) => frame.sequence(),
            ScanItem::Lost { to, .. } => *to,
        }
    }

    /// The header, where it can be read.
    pub fn frame(&self) -> Option<&F> {
        match self {
            ScanItem::Intact(frame, _) | ScanItem::Damaged(frame) => Some(frame),
            ScanItem::Lost { .. } => None,
        }
    }
}

impl<F: Frame, P> Scan<F, P> {
    /// Scans one file and appends its items.
    fn read(
        &mut self,
        reader: &mut FileReader<'_>,
        keep: &mut impl FnMut(&F, &[u8]) -> P,
    ) -> Result<(), DiskError> {
        let (first, seal) = (reader.file.header.first_sequence, reader.end.seal());
        let begun_or_closed = seal.unwrap_or(first);
        self.synced_through = self.synced_through.max(begun_or_closed - 1);
        if self.next_sequence < first {
            self.mark_lost(first - 1, reader.location(BLOCK_BYTES));
        }
        let mut position = BLOCK_BYTES;
        while seal.is_none_or(|seal| self.next_sequence < seal) {
            let Some(found) = reader.next_frame::<F>(position, self.next_sequence)? else { break };
            let sequence = found.frame.sequence();
            assert!(
                sequence >= self.next_sequence,
                "log recovery went backwards from sequence {} to {sequence}",
                self.next_sequence
            );
            if sequence > self.next_sequence {
                self.mark_lost(sequence - 1, reader.location(position));
            }
            self.synced_through = self.synced_through.max(found.frame.durable_through());
            self.next_sequence += 1;
            let start = found.position;
            // A frame starts a group if a group header or the previous group's padding precedes it.
            let starts_group = start != position || position == BLOCK_BYTES;
            position = start + frame_bytes::<F>(found.frame.payload_bytes()) as u64;
            let (location, file_number) = (reader.location(start), reader.file.header.number);
            let (item, header) = reader.item(found, keep)?;
            self.headers.record(starts_group, start, header.bytes());
            if let HeaderBytes::Copy(header) = header {
                self.headers.restored.push(RestoredHeader { file_number, position: start, header });
            }
            self.items.push((item, location));
        }
        if let Some(seal) = seal {
            if self.next_sequence < seal {
                self.mark_lost(seal - 1, reader.location(position));
            }
        } else if let Some(frames) = reader.frames_hidden_after::<F>(position) {
            // Assume that as many frames were lost as fit there, and that they were synced, because
            // they may have been acknowledged.
            self.mark_lost(self.next_sequence + frames - 1, reader.location(position));
            self.synced_through = self.next_sequence - 1;
        } else if reader.has_trace::<F>(position, self.next_sequence)? {
            self.mark_lost(self.next_sequence, reader.location(position));
        }
        Ok(())
    }

    /// Records all sequences from the next expected one through `to` as lost.
    fn mark_lost(&mut self, to: u64, location: FrameLocation) {
        assert!(
            to >= self.next_sequence,
            "recovery cannot mark log entries {} to {to} as lost: the range is empty",
            self.next_sequence
        );
        self.items.push((ScanItem::Lost { from: self.next_sequence, to }, location));
        self.next_sequence = to + 1;
    }

    /// Records any missing sequences through `sequence` as lost, and splits a lost range that spans
    /// `sequence`.
    pub(super) fn mark_missing_through(&mut self, sequence: u64) {
        if self.next_sequence <= sequence {
            let end = self.items.last().map(|(_, location)| *location);
            self.mark_lost(
                sequence,
                end.unwrap_or(FrameLocation { file: 0, position: BLOCK_BYTES }),
            );
        }
        let straddles = |item: &ScanItem<F, P>| {
            let is_lost = matches!(item, ScanItem::Lost { .. });
            is_lost && item.first_sequence() <= sequence && sequence < item.last_sequence()
        };
        let Some(index) = self.items.iter().position(|(item, _)| straddles(item)) else { return };
        let (ScanItem::Lost { from, to }, location) = self.items.remove(index) else { return };
        self.items.insert(index, (ScanItem::Lost { from: sequence + 1, to }, location));
        self.items.insert(index, (ScanItem::Lost { from, to: sequence }, location));
    }
}

/// Bytes that a frame with a payload of this many bytes takes, padding included.
pub fn frame_bytes<F: Frame>(payload_bytes: usize) -> usize {
    (F::HEADER_BYTES + payload_bytes).next_multiple_of(FRAME_ALIGN)
}
