//! Tests the state machines of a partition's uploads, retention, local deletion and repairs.

mod expiry;
mod histories;
mod local_log;
mod repair;
mod replacement;
mod schedule;
mod status;
mod upload;

use std::ops::Range;

use tidelog_remote::{
    retention::Retention,
    tiering::{TierStatus, TieringError},
};
use tidelog_types::{
    LeaderEpoch, Offset,
    remote_log::{RemoteLog, RemoteRecords},
};

use crate::examples::id;

const NOW_MS: i64 = 1000;
const FOREVER: Retention =
    Retention { retention_ms: -1, retention_bytes: -1, now_ms: NOW_MS, hold: None };

fn offsets(range: Range<i64>) -> Range<Offset> {
    Offset(range.start)..Offset(range.end)
}

/// Returns a remote log with the manifest 900, whose chunks have 10 records of 10 bytes each.
fn remote(range: Range<i64>) -> RemoteLog {
    let records = RemoteRecords {
        end: Offset(range.end),
        last_epoch: LeaderEpoch(1),
        bytes: (range.end - range.start).unsigned_abs() * 10,
        first_chunk_end: Offset(range.start + 10),
        first_chunk_ms: 100,
        manifest: id(900),
    };
    RemoteLog { start: Offset(range.start), records: (!range.is_empty()).then_some(records) }
}

/// Returns a leader whose local records are all decided, and have 10 bytes each.
fn leader(uploaded: Range<i64>, local: Range<i64>) -> TierStatus {
    TierStatus {
        log: remote(uploaded),
        leader_epoch: Some(LeaderEpoch(2)),
        local_start: Offset(local.start),
        local_bytes: (local.end - local.start).unsigned_abs() * 10,
        stable_end: Offset(local.end),
        log_end: Offset(local.end),
        deletable_below: Offset::ZERO,
        requested_start: Offset::ZERO,
        restored_end: None,
        needs_manifest: false,
    }
}

fn follower(uploaded: Range<i64>, local: Range<i64>) -> TierStatus {
    TierStatus { leader_epoch: None, ..leader(uploaded, local) }
}

#[test]
fn each_error_tells_the_operator_what_to_do() {
    for (error, expected) in [
        (
            TieringError::LeaderLacksRecords(offsets(5..9)),
            "this leader lacks offsets 5 to 8, which an earlier one has yet to upload again; make \
             that replica the leader, or trim the partition if that replica is lost",
        ),
        (
            TieringError::LocalLogDiffers(offsets(5..9)),
            "the local log differs from the remote log at offset 5; move the partition's leader, \
             or delete the records below offset 9",
        ),
        (
            TieringError::UploadTooSlow,
            "an upload took so long that its first objects may have been deleted as unused, so it \
             is repeated; raise backup.retention.ms or \
             remote.log.manager.copy.max.bytes.per.second",
        ),
        (
            TieringError::KeepsRecords(Offset(5)),
            "this node can't replace the damaged object, and keeps its own records from offset 5 \
             on, so its disk fills; put the object back, or save those records with `tidelog \
             consume` and run `tidelog loss acknowledge ID`",
        ),
        (
            TieringError::ReplacementDiffers(Offset(5)),
            "this node's records from offset 5 on differ from those of the damaged object; put the \
             object back, or run `tidelog loss acknowledge ID`",
        ),
    ] {
        assert_eq!(error.to_string(), expected);
    }
}
