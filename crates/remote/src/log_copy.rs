//! The backup of one partition's log: a list of pieces of packs, which each restore point extends.
//!
//! Small pieces share a pack with other partitions, so that requests don't grow with partitions.
//! Rewrites keep the list short, and move old pieces to packs of their own. Otherwise a quiet
//! partition would keep the deleted records of the others in the store forever.

use std::ops::Range;

use tidelog_types::{
    LeaderEpoch, Offset,
    backup::PackRange,
    remote_log::{RemoteLog, SweepEpoch},
};

/// The number of shared pieces at which the newest ones are merged.
const SHARED_PIECES_MAX: usize = 8;

/// A partition's records up to some offset.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogCopy {
    /// The remote log of a tiered partition, which has the records below `start`.
    pub remote: Option<RemoteLog>,
    /// The first offset that is restored from the pieces. The first piece may begin below it.
    pub start: Offset,
    /// The offset after the last batch.
    pub end: Offset,
    /// The leader epoch of the last batch.
    pub last_epoch: LeaderEpoch,
    /// The offset below which compaction had removed tombstones when the copy began. It lacks the
    /// values that those had deleted.
    pub tombstones_removed_below: Offset,
    /// When the first piece was written, in milliseconds since 1970.
    pub began_ms: i64,
    /// The batches, in offset order.
    pub pieces: Vec<Piece>,
}

/// The batches from the end of the previous piece on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece {
    /// The offset up to which the piece has the log's batches.
    pub end: Offset,
    /// Where they are.
    pub range: PackRange,
    /// Whether the pack has pieces of other partitions too.
    pub is_shared: bool,
}

/// A leader's log at its cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogAtCut {
    /// The committed remote log, if the topic is tiered.
    pub remote: Option<RemoteLog>,
    /// The end of the remote log, or else the log start offset.
    pub start: Offset,
    /// The durable end offset during the pause.
    pub cut: Offset,
}

/// Consecutive pieces that are to be read from the log again, and stored as fewer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rewrite {
    /// The positions in the list of pieces.
    pub pieces: Range<usize>,
    /// Their offsets.
    pub offsets: Range<Offset>,
    /// Whether the result may go to a shared pack.
    pub may_share: bool,
}

impl LogCopy {
    /// Returns a copy that has no batch yet.
    #[must_use]
    pub fn begin(log: &LogAtCut, tombstones_removed_below: Offset) -> LogCopy {
        let LogAtCut { remote, start, .. } = *log;
        LogCopy { remote, start, end: start, tombstones_removed_below, ..LogCopy::default() }
    }

    /// Returns this copy without the records that the log has deleted since, or `None` if it is no
    /// prefix of the log. `last_epoch` is the log's leader epoch just below the copy's end.
    #[must_use]
    pub fn continued(&self, log: &LogAtCut, last_epoch: LeaderEpoch) -> Option<LogCopy> {
        // A new leader may not have learned of the last deletion, but that is no gap.
        let is_tiered = self.remote.is_some() || log.remote.is_some();
        let has_gap = is_tiered && self.start > log.start;
        let ends_within_log = log.start < self.end && self.end <= log.cut;
        if has_gap || !ends_within_log || self.last_epoch != last_epoch {
            return None;
        }
        let start = self.start.max(log.start);
        let pieces = self.pieces.iter().filter(|piece| piece.end > start).copied().collect();
        Some(LogCopy { remote: log.remote, start, pieces, ..*self })
    }

    /// Returns whether the log has removed a tombstone at or above `from` since the copy began. If
    /// the copy reads those offsets now, a deleted value in its earlier pieces comes back.
    #[must_use]
    pub fn misses_tombstones(&self, from: Offset, tombstones_removed_below: Offset) -> bool {
        tombstones_removed_below > self.tombstones_removed_below.max(from)
    }

    /// Returns the size of the pieces.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes_from(Offset::ZERO)
    }

    /// Returns the size of the pieces that end above `offset`.
    #[must_use]
    pub fn bytes_from(&self, offset: Offset) -> u64 {
        total_bytes(self.pieces_from(offset))
    }

    /// Returns the pieces that end above `offset`.
    #[must_use]
    pub fn pieces_from(&self, offset: Offset) -> &[Piece] {
        &self.pieces[self.pieces.partition_point(|piece| piece.end <= offset)..]
    }

    /// Returns the offsets that are restored from one of the pieces.
    #[must_use]
    pub fn offsets_of(&self, piece: &Piece) -> Range<Offset> {
        self.start_of(self.pieces.partition_point(|earlier| earlier.end < piece.end))..piece.end
    }

    /// Returns whether compaction has made a new copy worthwhile, or necessary: superseded values
    /// must leave the backup after `max.compaction.lag.ms` too.
    #[must_use]
    pub fn is_outdated(&self, local_bytes: u64, slack_bytes: u64, began_before_ms: i64) -> bool {
        let bytes = self.bytes();
        bytes > 2 * local_bytes + slack_bytes
            || (bytes > local_bytes && self.began_ms < began_before_ms)
    }

    /// Returns the next rewrite, if one is due. Shared pieces move to a pack of their own once they
    /// are older than `oldest_epoch`, fill half a pack, or are followed by such a pack.
    #[must_use]
    pub fn next_rewrite(
        &self,
        pack_bytes: u64,
        oldest_epoch: SweepEpoch,
        tombstones_removed_below: Offset,
    ) -> Option<Rewrite> {
        let pieces = &self.pieces;
        let first = pieces.iter().position(|piece| piece.is_shared)?;
        let end = first + pieces[first..].iter().take_while(|piece| piece.is_shared).count();
        let may_share = end == pieces.len()
            && pieces[first].range.pack.epoch >= oldest_epoch
            && total_bytes(&pieces[first..end]) < pack_bytes / 2;
        if may_share && end - first < SHARED_PIECES_MAX {
            return None;
        }
        // A merge takes at least two shared pieces, and no others. A move takes all shared pieces,
        // and may take earlier ones along.
        let mut from = if may_share { end - 2 } else { first };
        let lowest = if may_share { first } else { 0 };
        // Sizes then fall geometrically, so there are few pieces, and each byte moves a few times.
        let mut bytes = total_bytes(&pieces[from..end]);
        while from > lowest
            && pieces[from - 1].range.bytes <= (2 * bytes).min(pack_bytes.saturating_sub(bytes))
            && !self.misses_tombstones(self.start_of(from - 1), tombstones_removed_below)
        {
            from -= 1;
            bytes += pieces[from].range.bytes;
        }
        let offsets = self.start_of(from)..pieces[end - 1].end;
        Some(Rewrite { pieces: from..end, offsets, may_share })
    }

    fn start_of(&self, piece: usize) -> Offset {
        if piece == 0 { self.start } else { self.pieces[piece - 1].end }
    }
}

fn total_bytes(pieces: &[Piece]) -> u64 {
    pieces.iter().map(|piece| piece.range.bytes).sum()
}

#[cfg(test)]
mod tests {
    use tidelog_types::remote_log::ObjectId;

    use super::*;

    const PACK_BYTES: u64 = 1 << 14;

    fn piece(end: i64, bytes: u64, epoch: u32, is_shared: bool) -> Piece {
        let pack = ObjectId { epoch: SweepEpoch(epoch), random: 0 };
        Piece {
            end: Offset(end),
            range: PackRange { pack, bytes, ..Default::default() },
            is_shared,
        }
    }

    #[test]
    fn a_copy_continues_only_while_it_is_a_prefix_of_the_log() {
        let copy = LogCopy {
            start: Offset(5),
            end: Offset(20),
            last_epoch: LeaderEpoch(3),
            pieces: vec![piece(10, 1, 0, true), piece(20, 1, 0, true)],
            ..LogCopy::default()
        };
        let tiered = Some(RemoteLog::default());
        for (remote, start, cut, last_epoch, expected) in [
            (None, 5, 20, 3, Some((5, 2))),
            (None, 10, 30, 3, Some((10, 1))),
            (None, 0, 30, 3, Some((5, 2))),
            (tiered, 12, 30, 3, Some((12, 1))),
            (tiered, 0, 30, 3, None),
            (None, 20, 30, 3, None),
            (None, 5, 19, 3, None),
            (None, 5, 30, 4, None),
        ] {
            let log = LogAtCut { remote, start: Offset(start), cut: Offset(cut) };
            let continued = copy.continued(&log, LeaderEpoch(last_epoch));
            assert_eq!(continued.map(|it| (it.start.0, it.pieces.len())), expected, "{log:?}");
        }
    }

    #[test]
    fn only_a_tombstone_that_was_removed_ahead_of_the_copy_is_missed() {
        let copy = LogCopy { tombstones_removed_below: Offset(50), ..LogCopy::default() };
        for (from, removed_below, expected) in
            [(10, 50, false), (10, 51, true), (70, 70, false), (70, 71, true)]
        {
            assert_eq!(copy.misses_tombstones(Offset(from), Offset(removed_below)), expected);
        }
    }

    /// Adds a small piece each minute for a year, with an epoch an hour.
    #[test]
    fn rewrites_keep_the_pieces_few_the_shared_ones_young_and_the_uploads_small() {
        for minutes_between_writes in [1_u32, 7, 3000] {
            let (mut copy, mut uploaded, mut own_packs) = (LogCopy::default(), 0, 0);
            let writes = 365 * 24 * 60 / minutes_between_writes;
            for write in 1..=writes {
                let epoch = write * minutes_between_writes / 60;
                let oldest = SweepEpoch(epoch.saturating_sub(18));
                copy.pieces.push(piece(write.into(), 1, epoch, true));
                if let Some(rewrite) = copy.next_rewrite(PACK_BYTES, oldest, Offset::ZERO) {
                    let bytes = total_bytes(&copy.pieces[rewrite.pieces.clone()]);
                    assert_eq!(bytes, (rewrite.offsets.end.0 - rewrite.offsets.start.0) as u64);
                    let merged = piece(rewrite.offsets.end.0, bytes, epoch, rewrite.may_share);
                    copy.pieces.splice(rewrite.pieces, [merged]);
                    uploaded += bytes;
                    own_packs += u32::from(!rewrite.may_share);
                }
                let mut shared = copy.pieces.iter().rev().take_while(|piece| piece.is_shared);
                assert!(shared.clone().count() < SHARED_PIECES_MAX);
                assert!(shared.all(|piece| piece.range.pack.epoch >= oldest));
            }
            let pieces_max = 20 + 2 * u64::from(writes) / PACK_BYTES;
            assert!(copy.pieces.len() as u64 <= pieces_max, "{} pieces", copy.pieces.len());
            assert!(uploaded <= 16 * u64::from(writes), "{uploaded} bytes for {writes}");
            assert!(own_packs <= 2 * 365, "{own_packs} packs");
        }
    }
}
