//! Tests the start that a round of remote retention commits.

use tidelog_remote::{
    manifest::extents_from,
    retention::Retention,
    tiering::{
        TierStatus,
        expiry::{ExpiryEvent::*, ExpiryFacts, ExpiryRound, ExpiryState, ExpiryState::*},
    },
};
use tidelog_types::{
    Offset,
    remote_log::{RemoteLog, RemoteRecords},
};

use super::{FOREVER, leader, remote};
use crate::examples::chunk;

const TIMES: [i64; 3] = [100, 100, 900];

fn facts(retention_ms: i64, retention_bytes: i64) -> ExpiryFacts {
    ExpiryFacts {
        status: leader(0..30, 30..30),
        retention: Retention { retention_ms, retention_bytes, ..FOREVER },
        pending_bytes: 0,
        restored_ms: None,
        is_copy_disabled: false,
    }
}

/// Returns all states of a round over three chunks with these times.
fn states(facts: ExpiryFacts, times: [i64; 3], is_gate_open: bool) -> Vec<ExpiryState> {
    let chunks =
        [chunk(0..10, 100, times[0]), chunk(10..20, 100, times[1]), chunk(20..30, 100, times[2])];
    let mut round = ExpiryRound::new(facts);
    let mut states = Vec::new();
    while states.len() < 20 {
        states.push(round.state());
        round.on_event(match round.state() {
            LoadingExtents(start) => ExtentsLoaded(extents_from(&chunks, start).to_vec()),
            ReportingBlocked(_) => Reported,
            ConsultingGate(_) if is_gate_open => GateOpen,
            ConsultingGate(_) => GateDeferred,
            Committing(_) | Unchanged => return states,
        });
    }
    panic!("the round doesn't end: {states:?}")
}

fn dated(log: RemoteLog, first_chunk_ms: i64) -> RemoteLog {
    let records = log.records.map(|records| RemoteRecords { first_chunk_ms, ..records });
    RemoteLog { records, ..log }
}

#[test]
fn retention_commits_only_a_start_and_a_summary_and_keeps_the_manifest() {
    let expected = [
        LoadingExtents(Offset(0)),
        LoadingExtents(Offset(20)),
        ReportingBlocked(None),
        ConsultingGate(Offset(20)),
        Committing(dated(remote(20..30), 900)),
    ];
    assert_eq!(states(facts(500, -1), TIMES, true), expected);
    let unchanged = [LoadingExtents(Offset(0)), ReportingBlocked(None), Unchanged];
    assert_eq!(states(facts(900, -1), TIMES, true), unchanged);
}

#[test]
fn a_remote_log_that_has_expired_completely_has_no_manifest() {
    assert_eq!(states(facts(0, -1), TIMES, true).pop(), Some(Committing(remote(30..30))));
}

#[test]
fn retention_leaves_the_start_to_the_gate_in_a_topic_that_names_groups() {
    let states = states(facts(500, -1), TIMES, false);
    assert_eq!(states[3..], [ConsultingGate(Offset(20)), LoadingExtents(Offset(0)), Unchanged]);
}

#[test]
fn the_summary_follows_a_start_that_delete_records_has_raised() {
    let log = remote(0..30).starting_at(Offset(10));
    let facts =
        ExpiryFacts { status: TierStatus { log, ..leader(0..30, 30..30) }, ..facts(-1, -1) };
    let expected = [LoadingExtents(Offset(10)), ReportingBlocked(None), Committing(remote(10..30))];
    assert_eq!(states(facts, TIMES, false), expected);
}

#[test]
fn expired_records_behind_a_future_date_are_reported() {
    let states = states(facts(500, -1), [i64::MAX, 100, 900], true);
    assert_eq!(states[1], ReportingBlocked(Some(Offset(20))));
}

#[test]
fn retention_by_age_spares_restored_records_until_a_later_one_expires_but_the_size_limit_holds() {
    for (restored_end, retention_bytes, is_copy_disabled, expected) in [
        (20, -1, false, Unchanged),
        (19, -1, false, Committing(dated(remote(20..30), 900))),
        (20, 200, false, Committing(remote(10..30))),
        (30, -1, true, Committing(dated(remote(20..30), 900))),
        (35, -1, true, Unchanged),
    ] {
        let facts = facts(500, retention_bytes);
        let restored_end = Some(Offset(restored_end));
        let status = TierStatus { restored_end, deletable_below: Offset(35), ..facts.status };
        let facts = ExpiryFacts { status, restored_ms: Some(0), is_copy_disabled, ..facts };
        assert_eq!(states(facts, TIMES, true).pop(), Some(expected), "{facts:?}");
    }
}
