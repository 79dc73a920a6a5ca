//! Tests what follows from a replica's status alone.

use tidelog_remote::tiering::{NewStart::*, TierStatus};
use tidelog_types::Offset;

use super::{follower, leader};

#[test]
fn the_pending_bytes_are_the_decided_share_of_the_local_log() {
    let status = TierStatus { stable_end: Offset(40), ..leader(0..20, 10..50) };
    for (from, expected) in [(0, 300), (10, 300), (20, 200), (39, 10), (40, 0), (45, 0)] {
        assert_eq!(status.pending_bytes(Offset(from)), expected, "from {from}");
    }
    assert_eq!(leader(0..20, 20..20).pending_bytes(Offset(0)), 0);
}

#[test]
fn a_chunk_is_wanted_once_it_is_full_or_local_retention_waits_for_it() {
    for (deletable_below, chunk_bytes, expected) in
        [(0, 101, false), (0, 100, true), (0, 99, true), (20, 101, false), (21, 101, true)]
    {
        let status =
            TierStatus { deletable_below: Offset(deletable_below), ..leader(0..20, 0..30) };
        assert_eq!(status.wants_chunk_at(Offset(20), chunk_bytes), expected);
    }
}

#[test]
fn delete_records_commits_only_a_start_and_without_uploads_so_does_local_retention() {
    for (status, is_copy_disabled, requested, deletable, expected) in [
        (leader(5..20, 5..30), false, 5, 0, Unchanged),
        (leader(5..20, 5..30), false, 6, 9, Requested(Offset(6))),
        (follower(5..20, 5..30), false, 6, 0, Unchanged),
        (leader(5..5, 5..30), false, 0, 9, Unchanged),
        (leader(5..5, 5..30), true, 0, 9, Expired(Offset(9))),
        (leader(5..5, 5..30), true, 0, 5, Unchanged),
        (leader(5..5, 5..30), true, 8, 9, Expired(Offset(9))),
        (leader(5..5, 5..30), true, 9, 9, Requested(Offset(9))),
        (leader(5..20, 5..30), true, 0, 9, Unchanged),
        (follower(5..5, 5..30), true, 0, 9, Unchanged),
    ] {
        let requested_start = Offset(requested);
        let status = TierStatus { requested_start, deletable_below: Offset(deletable), ..status };
        assert_eq!(status.new_start(is_copy_disabled), expected, "{status:?}");
    }
}
