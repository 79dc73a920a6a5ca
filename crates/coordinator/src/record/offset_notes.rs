//! What Tidelog stores with a committed offset, in a field that Kafka ignores.

use std::sync::Arc;

use bytes::{Buf, BufMut, BytesMut};
use tidelog_types::Offset;

/// The encoded size of notes without a reset.
const SHORT_NOTES_BYTES: usize = 12;
const RESET_BYTES: usize = 33;

/// When a group began to read an offset's topic, and the offset's last reset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetNotes {
    /// The topic's partitions from this index on were added after the group began to read it.
    pub first_added: i32,
    /// When the group began to read the topic, in milliseconds since the epoch.
    pub group_since_ms: i64,
    /// The last reset that removed the group's members.
    pub reset: Option<ResetMark>,
}

/// What a reset of a running group did in one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResetMark {
    /// The id that the administrator's client chose.
    pub id: i64,
    /// The time of the reset, in milliseconds since the epoch.
    pub reset_ms: i64,
    /// The offset that it replaced.
    pub from: Option<Offset>,
    /// The offset that it stored.
    pub to: Offset,
    /// Which client committed next.
    pub next_commit: NextCommit,
    /// The hashes of the removed members' ids. Only a reset's first mark lists them. `None` if
    /// the stored mark has no list.
    pub removed: Option<Arc<[u32]>>,
}

/// The first commit in a partition after its reset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextCommit {
    /// No client has committed yet.
    Awaited = 0,
    /// A member that joined after the reset has committed, or the group was stopped before it.
    Member = 1,
    /// A non-member has committed, and may not have seen the reset.
    NonMember = 2,
}

impl OffsetNotes {
    pub(crate) fn encoded_len(&self) -> usize {
        let removed = |it: &ResetMark| it.removed.as_ref().map_or(0, |ids| 4 + 4 * ids.len());
        SHORT_NOTES_BYTES + self.reset.as_ref().map_or(0, |it| RESET_BYTES + removed(it))
    }

    pub(super) fn encode(&self, value: &mut BytesMut) {
        value.put_i32(self.first_added);
        value.put_i64(self.group_since_ms);
        if let Some(ResetMark { id, reset_ms, from, to, next_commit, ref removed }) = self.reset {
            for number in [id, reset_ms, from.map_or(-1, |from| from.0), to.0] {
                value.put_i64(number);
            }
            value.put_u8(next_commit as u8);
            if let Some(hashes) = removed {
                value.put_u32(hashes.len() as u32);
                hashes.iter().for_each(|hash| value.put_u32(*hash));
            }
        }
    }

    pub(super) fn decode(mut field: &[u8]) -> Option<OffsetNotes> {
        let first_added = field.try_get_i32().ok().filter(|index| *index >= 0)?;
        let group_since_ms = field.try_get_i64().ok()?;
        let reset = (field.len() >= RESET_BYTES).then(|| ResetMark {
            id: field.get_i64(),
            reset_ms: field.get_i64(),
            from: Some(Offset(field.get_i64())).filter(|from| from.0 >= 0),
            to: Offset(field.get_i64()),
            next_commit: match field.get_u8() {
                0 => NextCommit::Awaited,
                1 => NextCommit::Member,
                _ => NextCommit::NonMember,
            },
            removed: (field.try_get_u32().ok())
                .and_then(|count| (0..count).map(|_| field.try_get_u32().ok()).collect()),
        });
        Some(OffsetNotes { first_added, group_since_ms, reset })
    }
}
