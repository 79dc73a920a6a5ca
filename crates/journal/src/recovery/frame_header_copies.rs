//! The frame headers that recovery collects: those of the last group, which the next group repeats,
//! and those that survive only as copies, which are rewritten.

use super::scan::{FRAME_ALIGN, Frame};
use crate::chain::{GroupCopy, header_to_copy};

/// The frame headers to write when a recovered log resumes: backup copies of the last group's
/// headers, and unreadable headers to restore in place from their copies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HeaderCopies {
    /// The headers of the last group that is kept.
    pub last_group: GroupCopy,
    /// The headers of the group before `last_group`.
    before: GroupCopy,
    /// The headers that are unreadable in place, and must be rewritten from their copies.
    pub restored: Vec<RestoredHeader>,
}

/// A frame header that survives only as a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoredHeader {
    /// The number of the file to which the header belongs.
    pub file_number: u64,
    /// The header's byte position in that file.
    pub position: u64,
    /// The header's bytes.
    pub header: Vec<u8>,
}

impl HeaderCopies {
    /// Merges the headers that were found in the next file.
    pub fn merge(&mut self, next: HeaderCopies) {
        if !next.last_group.headers.is_empty() {
            (self.last_group, self.before) = (next.last_group, next.before);
        }
        self.restored.extend(next.restored);
    }

    /// Records a frame's header. A frame that does not directly follow the previous one starts a
    /// new group.
    pub(super) fn record(&mut self, starts_group: bool, position: u64, header: &[u8]) {
        assert!(
            position.is_multiple_of(FRAME_ALIGN as u64),
            "log entry position {position} is not a multiple of {FRAME_ALIGN}"
        );
        if starts_group || self.last_group.headers.is_empty() {
            std::mem::swap(&mut self.before, &mut self.last_group);
            self.last_group.position = position;
            self.last_group.headers.clear();
        }
        self.last_group.headers.extend_from_slice(header_to_copy(header));
    }

    /// Drops the headers from `next_sequence` on, which are not part of the log.
    pub(super) fn truncate_from<F: Frame>(&mut self, next_sequence: u64) {
        for group in [&mut self.last_group, &mut self.before] {
            let copies = decode_copies::<F>(&group.headers);
            let kept = copies.take_while(|(_, frame)| frame.sequence() < next_sequence).count();
            group.headers.truncate(kept * copy_bytes::<F>());
        }
        if self.last_group.headers.is_empty() {
            std::mem::swap(&mut self.before, &mut self.last_group);
        }
    }
}

/// Returns the size of one header copy.
fn copy_bytes<F: Frame>() -> usize {
    F::HEADER_BYTES - F::MAGIC.len()
}

/// Decodes header copies, up to the first unreadable one.
pub(super) fn decode_copies<F: Frame>(copies: &[u8]) -> impl Iterator<Item = (Vec<u8>, F)> {
    let header = |copy: &[u8]| [&F::MAGIC[..], copy].concat();
    let headers = copies.chunks_exact(copy_bytes::<F>()).map(header);
    headers.map_while(|header| F::read(&header).map(|frame| (header, frame)))
}
