//! Log recovery: decides where a log ends, and so which frames to keep and which to truncate.
//!
//! The WAL and the Raft log both use it. [`scan`] reads the files and makes no decision;
//! [`split_torn_tail`] decides, and does no I/O.

mod frame_header_copies;
mod frame_reader;
mod scan;

pub use frame_header_copies::{HeaderCopies, RestoredHeader};
pub use scan::{
    FRAME_ALIGN, FileEnd, Frame, FrameLocation, Scan, ScanItem, ScanRange, frame_bytes, scan,
};

/// Returns whether an unreadable frame is the log's torn tail. Otherwise it is corruption.
///
/// A crash tears only unsynced data, which was never acknowledged, so the log may end before it.
/// Synced data may have been acknowledged and must not silently vanish, so it counts as corruption
/// however little of it is left. Nothing proves yet that the newest group was synced: if it is
/// corrupted before an idle node writes a later frame, it looks torn and is truncated with a
/// warning.
fn is_torn_tail(sequence: u64, known_synced_through: u64) -> bool {
    sequence > known_synced_through
}

/// The frames of a log, split into those that recovery keeps and the torn tail that it truncates.
#[derive(Debug)]
pub struct RecoveredFrames<F, P> {
    /// The frames to keep, in order and without gaps. Unreadable ones appear as damaged or lost
    /// items.
    pub kept: Vec<(ScanItem<F, P>, FrameLocation)>,
    /// The first torn frame and everything after it. That may include intact frames, which are not
    /// part of the log because an earlier frame is gone.
    pub truncated: Vec<(ScanItem<F, P>, FrameLocation)>,
    /// The sequence that the next frame gets.
    pub next_sequence: u64,
    /// The header copies that the writer must write when it resumes.
    pub headers: HeaderCopies,
}

/// Splits the scanned frames into those to keep and the torn tail.
///
/// A frame is known to be synced if a later frame says so, if a later file exists, or if unreadable
/// blocks may have held it (the scan's `synced_through`). The caller may also know it from
/// elsewhere, such as a checkpoint, and passes that as `proven_durable_through`, or 0 if it does
/// not.
#[must_use]
pub fn split_torn_tail<F: Frame, P>(
    mut scan: Scan<F, P>,
    proven_durable_through: u64,
) -> RecoveredFrames<F, P> {
    let known_synced_through = scan.synced_through.max(proven_durable_through);
    scan.mark_missing_through(known_synced_through);
    let is_torn = |item: &ScanItem<F, P>| {
        !matches!(item, ScanItem::Intact(..))
            && is_torn_tail(item.first_sequence(), known_synced_through)
    };
    let end = scan.items.iter().position(|(item, _)| is_torn(item));
    let truncated = scan.items.split_off(end.unwrap_or(scan.items.len()));
    let next_sequence =
        truncated.first().map_or(scan.next_sequence, |(item, _)| item.first_sequence());
    assert!(
        next_sequence > known_synced_through,
        "the recovered log ends before entry {next_sequence}, but was synced to disk through entry \
         {known_synced_through}"
    );
    scan.headers.truncate_from::<F>(next_sequence);
    RecoveredFrames { kept: scan.items, truncated, next_sequence, headers: scan.headers }
}

#[cfg(test)]
mod tests;
