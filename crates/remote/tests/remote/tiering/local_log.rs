//! Tests which records may leave a replica's disk.

use tidelog_remote::tiering::local_log::{LocalDeletion::*, LocalLog, Restart};
use tidelog_types::Offset;

use super::{offsets, remote};

/// Returns a replica from offset 10 on, whose retention would delete up to offset 40.
fn replica() -> LocalLog<'static> {
    LocalLog {
        start: Offset(10),
        high_watermark: Offset(30),
        committed: remote(0..30),
        uploaded_end: Offset(30),
        deletable_below: Offset(40),
        damage: &[],
        pinned_from: None,
    }
}

#[test]
fn a_replica_deletes_only_uploaded_and_expired_records_and_only_after_it_has_read_the_manifest() {
    for (local, end) in [
        (replica(), 30),
        (LocalLog { deletable_below: Offset(11), ..replica() }, 11),
        (LocalLog { uploaded_end: Offset(20), ..replica() }, 20),
        (LocalLog { pinned_from: Some(Offset(25)), ..replica() }, 25),
        (LocalLog { pinned_from: Some(Offset(35)), ..replica() }, 30),
    ] {
        assert_eq!(local.on_check(), ReadingManifest);
        assert_eq!(local.on_manifest_read(local.committed), Deleting(Offset(end)), "{local:?}");
    }
    for deletable_below in [9, 10].map(Offset) {
        let local = LocalLog { deletable_below, ..replica() };
        assert_eq!([local.on_check(), local.on_manifest_read(local.committed)], [Keeping; 2]);
    }
}

#[test]
fn records_that_only_a_later_manifest_covers_stay_until_that_one_is_read() {
    assert_eq!(replica().on_manifest_read(remote(0..20)), Deleting(Offset(20)));
    assert_eq!(replica().on_manifest_read(remote(0..10)), Keeping);
}

#[test]
fn recorded_damage_stops_local_retention_at_its_first_offset() {
    for (damage, remote_start, expected) in [
        (20..25, 0, Deleting(Offset(20))),
        (5..11, 0, Keeping),
        (5..10, 0, Deleting(Offset(30))),
        (5..20, 15, Deleting(Offset(15))),
        (5..20, 20, Deleting(Offset(30))),
    ] {
        let damage = [offsets(damage)];
        let local = LocalLog { damage: &damage, committed: remote(remote_start..30), ..replica() };
        assert_eq!(local.on_manifest_read(local.committed), expected, "{local:?}");
    }
}

#[test]
#[should_panic(expected = "local retention would delete up to offset 30")]
fn no_record_leaves_the_disk_unless_a_committed_manifest_covers_it() {
    let _ = LocalLog { committed: remote(0..29), ..replica() }.on_manifest_read(remote(0..30));
}

#[test]
#[should_panic(expected = "with the high watermark 29")]
fn no_record_above_the_high_watermark_leaves_the_disk() {
    let _ = LocalLog { high_watermark: Offset(29), ..replica() }.on_manifest_read(remote(0..30));
}

#[test]
fn a_short_log_and_a_new_leader_with_other_records_restart_at_the_remote_end() {
    for (is_elected, conflicts, diverges, log_end, expected) in [
        (false, true, false, 29, true),
        (true, true, false, 29, true),
        (true, true, true, 30, true),
        (false, true, true, 30, false),
        (true, false, false, 29, false),
        (true, false, false, 31, false),
    ] {
        let log_end = Offset(log_end);
        let restart = Restart { is_elected, conflicts, diverges, log_end, remote_end: Offset(30) };
        assert_eq!(restart.truncates(), expected, "{restart:?}");
    }
}

#[test]
#[should_panic(expected = "would lose offsets 30 to 35")]
fn a_log_that_agrees_with_the_remote_log_is_never_truncated() {
    let [log_end, remote_end] = [35, 30].map(Offset);
    let _ = Restart { is_elected: true, conflicts: true, diverges: false, log_end, remote_end }
        .truncates();
}
