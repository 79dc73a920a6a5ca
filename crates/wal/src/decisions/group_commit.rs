//! Chooses the frames for the next group commit.
//!
//! Pure, and uses no timer: the next group is whatever is queued when the disk becomes free.

use tidelog_journal::recovery::FRAME_ALIGN;

use crate::formats::frame::frame_bytes;

/// The WAL writer's next action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NextGroup {
    /// Write this many frames, with this total size.
    Group { frames: usize, bytes: u64 },
    /// The first frame does not fit the current WAL file and needs one with this many free bytes.
    NeedsFile { bytes: u64 },
    /// No frames are queued.
    Nothing,
}

/// The size of a frame's payload, and the size of its batch in an early file (0 if none), which the
/// same sync covers.
pub(crate) type PayloadBytes = (usize, u64);

/// The limits on the size of a group.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GroupLimits {
    pub(crate) wal_bytes_max: u64,
    /// The limit on the bytes in the WAL and in early files together.
    pub(crate) all_bytes_max: u64,
}

/// Selects queued frames in order while they fit the WAL file and the limits. The first frame may
/// exceed the limits.
pub(crate) fn gather(
    payloads: impl Iterator<Item = PayloadBytes>,
    free_bytes: u64,
    GroupLimits { wal_bytes_max, all_bytes_max }: GroupLimits,
) -> NextGroup {
    let (mut frames, mut bytes, mut early_bytes) = (0, 0, 0);
    for (payload, early) in payloads {
        let frame_len = frame_bytes(payload) as u64;
        assert!(
            frame_len.is_multiple_of(FRAME_ALIGN as u64),
            "WAL entry length {frame_len} is not a multiple of {FRAME_ALIGN}"
        );
        if bytes + frame_len > free_bytes {
            return match frames {
                0 => NextGroup::NeedsFile { bytes: frame_len },
                _ => NextGroup::Group { frames, bytes },
            };
        }
        early_bytes += early;
        let wal_bytes = bytes + frame_len;
        if frames > 0 && (wal_bytes > wal_bytes_max || wal_bytes + early_bytes > all_bytes_max) {
            break;
        }
        frames += 1;
        bytes += frame_len;
    }
    assert!(
        bytes <= free_bytes,
        "a write of {bytes} bytes exceeds the {free_bytes} bytes left in the WAL file"
    );
    match frames {
        0 => NextGroup::Nothing,
        _ => NextGroup::Group { frames, bytes },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_takes_the_queued_frames_that_fit_the_file_and_the_limit() {
        // A payload of 100 bytes is a frame of 256.
        let cases: [(&[PayloadBytes], u64, u64, NextGroup); 9] = [
            (&[], 4096, 4096, NextGroup::Nothing),
            (&[(100, 0), (100, 0)], 4096, 4096, NextGroup::Group { frames: 2, bytes: 512 }),
            (&[(100, 0); 3], 4096, 512, NextGroup::Group { frames: 2, bytes: 512 }),
            (&[(100, 0); 3], 512, 4096, NextGroup::Group { frames: 2, bytes: 512 }),
            (&[(100, 1000); 4], 4096, 4096, NextGroup::Group { frames: 3, bytes: 768 }),
            (&[(100, 1000); 4], 4096, 1000, NextGroup::Group { frames: 3, bytes: 768 }),
            (&[(100, 5000); 2], 4096, 4096, NextGroup::Group { frames: 1, bytes: 256 }),
            (&[(9000, 0)], 16384, 4096, NextGroup::Group { frames: 1, bytes: 9152 }),
            (&[(9000, 0), (1, 0)], 4096, 4096, NextGroup::NeedsFile { bytes: 9152 }),
        ];
        for (payloads, room, bound, expected) in cases {
            let limits = GroupLimits { wal_bytes_max: bound, all_bytes_max: 4096 };
            let got = gather(payloads.iter().copied(), room, limits);
            assert_eq!(got, expected, "{payloads:?} {room} {bound}");
        }
    }
}
