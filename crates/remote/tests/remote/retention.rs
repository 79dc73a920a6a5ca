//! Tests which chunks retention deletes.

use proptest::{collection::vec, prelude::*};
use tidelog_remote::{Extent, retention::Retention};

use crate::examples::chunk;

const NOW_MS: i64 = 1000;

/// Offsets 0 to 29, in three chunks of 100 bytes with these times.
fn chunks([a, b, c]: [i64; 3]) -> [Extent; 3] {
    [chunk(0..10, 100, a), chunk(10..20, 100, b), chunk(20..30, 100, c)]
}

fn new_start(extents: &[Extent], (ms, bytes): (i64, i64), pending_bytes: u64) -> Option<i64> {
    let retention =
        Retention { retention_ms: ms, retention_bytes: bytes, now_ms: NOW_MS, hold: None };
    retention.new_start(extents, pending_bytes).map(|start| start.0)
}

#[test]
fn chunks_expire_in_order_once_their_newest_record_is_older_than_the_limit() {
    for (times, retention_ms, expected) in [
        ([100, 200, 300], -1, None),
        ([100, 200, 300], 900, None),
        ([100, 200, 300], 899, Some(10)),
        ([100, 200, 300], 799, Some(20)),
        ([100, 200, 300], 0, Some(30)),
        ([100, 900, 100], 500, Some(10)),
        ([900, 100, 100], 500, None),
        ([i64::MAX, 100, 100], 0, None),
        ([i64::MIN, 900, 900], 500, Some(10)),
    ] {
        let start = new_start(&chunks(times), (retention_ms, -1), 0);
        assert_eq!(start, expected, "{times:?}, {retention_ms} ms");
    }
}

#[test]
fn a_chunk_is_deleted_if_the_other_chunks_and_the_pending_bytes_still_reach_the_limit() {
    for (pending_bytes, retention_bytes, expected) in [
        (50, -1, None),
        (50, 251, None),
        (50, 250, Some(10)),
        (50, 150, Some(20)),
        (50, 0, Some(30)),
        (0, 201, None),
        (0, 200, Some(10)),
        // Records that are not uploaded yet count, but only chunks are deleted.
        (5000, 100, Some(30)),
    ] {
        let start = new_start(&chunks([NOW_MS; 3]), (-1, retention_bytes), pending_bytes);
        assert_eq!(start, expected, "{pending_bytes} bytes pending, limit {retention_bytes}");
    }
}

#[test]
fn a_future_date_blocks_only_the_chunks_that_have_expired() {
    let retention =
        Retention { retention_ms: 500, retention_bytes: -1, now_ms: NOW_MS, hold: None };
    for (times, expected) in [
        ([i64::MAX, 900, 900], None),
        ([i64::MAX, 900, 100], None),
        ([i64::MAX, 100, 900], Some(20)),
        ([i64::MAX, 100, i64::MAX], Some(20)),
        ([i64::MAX, i64::MAX, 100], Some(30)),
        ([100, 100, 900], None),
    ] {
        assert_eq!(retention.blocked_below(&chunks(times)).map(|it| it.0), expected, "{times:?}");
    }
}

#[test]
fn either_limit_deletes_a_chunk() {
    assert_eq!(new_start(&chunks([900, 100, 900]), (500, 200), 0), Some(20));
}

#[test]
fn the_start_passes_a_gap_behind_the_deleted_chunks_and_an_empty_log_keeps_its_start() {
    let extents = [chunk(0..10, 100, 100), chunk(15..20, 100, 900)];
    assert_eq!(new_start(&extents, (500, -1), 0), Some(15));
    assert_eq!(new_start(&[], (0, 0), 100), None);
}

proptest! {
    /// Each record has one byte, so the offsets give the partition's true size.
    #[test]
    fn retention_by_size_leaves_the_limit_and_less_than_one_more_chunk(
        sizes in vec(1..20_i64, 1..8),
        pending_bytes in 0..40_i64,
        limit in 0..180_i64,
    ) {
        let mut remote_end = 0;
        let extents = Vec::from_iter(sizes.iter().map(|size| {
            remote_end += size;
            chunk(remote_end - size..remote_end, size.unsigned_abs(), NOW_MS)
        }));
        let start = new_start(&extents, (-1, limit), pending_bytes.unsigned_abs());
        let size_from = |offset: i64| remote_end + pending_bytes - offset;
        prop_assert!(start.is_none_or(|start| size_from(start) >= limit), "{:?}", start);
        let first_kept = extents.iter().find(|it| it.start.0 == start.unwrap_or(0));
        prop_assert!(first_kept.is_none_or(|it| size_from(it.end.0) < limit), "{:?}", start);
    }
}
