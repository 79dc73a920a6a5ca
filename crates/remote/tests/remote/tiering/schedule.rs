//! Tests when a partition's jobs start.

use std::{ops::Range, time::Duration};

use tidelog_remote::{
    retention::Retention,
    tiering::{
        TierStatus,
        schedule::{Job, JobOutcome::*, Lane, PartitionFacts, PartitionSchedule},
    },
};
use tidelog_types::{
    Offset,
    remote_log::{RemoteLog, RemoteRecords},
    retention_hold::{Hold, HoldCap},
};

use super::{FOREVER, follower, leader, offsets};

const UPLOAD: Job = Job::Extend { applies_retention: false, uploads: true };
const RETENTION: Job = Job::Extend { applies_retention: true, uploads: false };
const DAY_MS: u64 = 86_400_000;

/// Returns a schedule with a task interval of a second, and chunks of 10 records.
fn schedule() -> PartitionSchedule {
    PartitionSchedule::new(ms(1000), 100)
}

fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn facts(status: TierStatus) -> PartitionFacts<'static> {
    PartitionFacts { status, is_copy_disabled: false, retention: FOREVER, damage: &[] }
}

fn damaged(status: TierStatus, damage: &Range<Offset>) -> PartitionFacts<'_> {
    PartitionFacts { damage: std::slice::from_ref(damage), ..facts(status) }
}

/// Returns the jobs of one check, which all succeed at once.
fn run(schedule: &mut PartitionSchedule, facts: &PartitionFacts<'_>, now_ms: u64) -> Vec<Job> {
    let jobs = schedule.on_check(facts, ms(now_ms));
    for job in &jobs {
        schedule.on_job_end(job.lane(), Succeeded, ms(now_ms));
    }
    jobs
}

#[test]
fn only_a_leader_uploads_and_only_a_full_chunk_a_gap_or_records_that_the_store_has_lost() {
    let lost = offsets(0..25);
    let no_copy = |status| PartitionFacts { is_copy_disabled: true, ..facts(status) };
    let expired = |status| facts(TierStatus { deletable_below: Offset(21), ..status });
    for (facts, is_due) in [
        (facts(leader(0..20, 0..29)), false),
        (facts(leader(0..20, 0..30)), true),
        (facts(follower(0..20, 0..30)), false),
        (no_copy(leader(0..20, 0..30)), false),
        (facts(leader(0..20, 20..21)), false),
        (no_copy(leader(0..20, 21..21)), true),
        (facts(follower(0..20, 21..21)), false),
        (expired(leader(0..20, 0..21)), true),
        (expired(leader(0..20, 0..20)), false),
        (damaged(leader(0..0, 0..5), &lost), true),
    ] {
        let expected = Vec::from_iter(is_due.then_some(UPLOAD));
        assert_eq!(run(&mut schedule(), &facts, 0), expected, "{facts:?}");
    }
}

#[test]
fn a_small_chunk_is_uploaded_a_day_after_the_remote_end_has_last_moved() {
    let mut schedule = schedule();
    for (status, now_ms, expected) in [
        (leader(0..20, 0..21), 5, &[][..]),
        (leader(0..20, 0..22), DAY_MS + 4, &[]),
        (leader(0..20, 0..22), DAY_MS + 5, &[UPLOAD]),
        (leader(0..22, 0..23), DAY_MS + 6, &[]),
        (follower(0..22, 0..23), DAY_MS + 7, &[]),
        (leader(0..22, 0..23), 3 * DAY_MS, &[]),
        (leader(0..22, 0..23), 4 * DAY_MS, &[UPLOAD]),
    ] {
        assert_eq!(run(&mut schedule, &facts(status), now_ms), expected, "at {now_ms}");
    }
}

#[test]
fn the_lag_counts_until_the_records_that_were_due_are_uploaded() {
    let mut schedule = schedule();
    for (status, now_ms, expected) in [
        (leader(0..10, 0..30), 1, Some(1)),
        (leader(0..29, 0..50), 2, Some(1)),
        (leader(0..30, 0..50), 3, Some(3)),
        (leader(0..45, 0..50), 4, None),
        (leader(0..45, 0..60), 5, Some(5)),
        (follower(0..45, 0..60), 6, None),
    ] {
        run(&mut schedule, &facts(status), now_ms);
        assert_eq!(schedule.upload_due_since(), expected.map(ms), "at {now_ms}");
    }
}

#[test]
fn a_hanging_upload_delays_neither_delete_records_nor_a_new_replica() {
    let mut schedule = schedule();
    assert!(!schedule.has_running_job());
    assert_eq!(schedule.on_check(&facts(leader(0..20, 0..30)), ms(0)), [UPLOAD]);
    assert!(schedule.has_running_job());
    let status =
        TierStatus { requested_start: Offset(1), needs_manifest: true, ..leader(0..20, 0..30) };
    let others = [Job::RaiseStart, Job::ApplyManifest];
    assert_eq!(run(&mut schedule, &facts(status), 5), others);
    assert_eq!(run(&mut schedule, &facts(status), 14), []);
    assert_eq!(run(&mut schedule, &facts(status), 15), others);
    schedule.on_job_end(Lane::Upload, Succeeded, ms(15));
    assert!(!schedule.has_running_job());
    assert_eq!(run(&mut schedule, &facts(status), 15), [UPLOAD]);
}

#[test]
fn the_backoff_doubles_up_to_the_task_interval_and_a_success_resets_it() {
    let mut schedule = schedule();
    let facts = facts(leader(0..20, 0..30));
    let mut now_ms = 0;
    assert_eq!(schedule.on_check(&facts, ms(0)), [UPLOAD]);
    for delay_ms in [100, 200, 400, 800, 1000, 1000, 0, 100] {
        schedule.on_job_end(
            Lane::Upload,
            if delay_ms == 0 { Succeeded } else { Failed },
            ms(now_ms),
        );
        now_ms += delay_ms;
        if delay_ms > 0 {
            assert_eq!(schedule.on_check(&facts, ms(now_ms - 1)), [], "{delay_ms}");
        }
        assert_eq!(schedule.on_check(&facts, ms(now_ms)), [UPLOAD], "{delay_ms}");
    }
}

#[test]
#[should_panic(expected = "no job runs in the lane Repair")]
fn only_a_running_job_ends() {
    schedule().on_job_end(Lane::Repair, Succeeded, ms(0));
}

#[test]
fn the_leader_applies_retention_if_the_first_chunk_may_go_or_has_a_future_date() {
    let idle = leader(0..20, 10..20);
    let records = idle.log.records.expect("the log has records");
    let future = Some(RemoteRecords { first_chunk_ms: i64::MAX, ..records });
    let with_log = |log| TierStatus { log, ..idle };
    for (status, retention_ms, retention_bytes, is_due) in [
        (idle, 900, 300, false),
        (idle, 899, 300, true),
        (idle, 900, 299, true),
        (follower(0..20, 10..20), 0, 0, false),
        (leader(20..20, 20..20), 0, 0, false),
        (with_log(RemoteLog { records: future, ..idle.log }), 900, -1, true),
        (with_log(idle.log.starting_at(Offset(9))), -1, -1, false),
        (with_log(idle.log.starting_at(Offset(10))), -1, -1, true),
    ] {
        let retention = Retention { retention_ms, retention_bytes, ..FOREVER };
        let facts = PartitionFacts { retention, ..facts(status) };
        let expected = Vec::from_iter(is_due.then_some(RETENTION));
        assert_eq!(run(&mut schedule(), &facts, 0), expected, "{facts:?}");
    }
}

#[test]
fn retention_by_size_runs_again_only_after_a_change_a_failure_or_under_a_hold() {
    let mut schedule = schedule();
    let retention = Retention { retention_bytes: 10, ..FOREVER };
    let quiet = PartitionFacts { retention, ..facts(leader(0..20, 10..20)) };
    let grown = PartitionFacts { retention, ..facts(leader(0..20, 10..21)) };
    let hold = Some(Hold { from: Offset(15), cap: HoldCap { extra_ms: 1, bytes_factor: 2 } });
    let held = PartitionFacts { retention: Retention { hold, ..retention }, ..grown };
    assert_eq!(run(&mut schedule, &quiet, 0), [RETENTION]);
    assert_eq!(run(&mut schedule, &quiet, 1000), []);
    assert_eq!(run(&mut schedule, &grown, 1999), []);
    assert_eq!(schedule.on_check(&grown, ms(2000)), [RETENTION]);
    schedule.on_job_end(Lane::Upload, Failed, ms(2000));
    assert_eq!(run(&mut schedule, &grown, 3000), [RETENTION]);
    assert_eq!(run(&mut schedule, &grown, 4000), []);
    assert_eq!(run(&mut schedule, &held, 5000), [RETENTION]);
}

#[test]
fn the_leader_checks_damage_at_once_then_every_ten_intervals_and_once_after_it_has_gone() {
    let mut schedule = schedule();
    let damage = offsets(5..10);
    let status = leader(0..20, 15..20);
    assert_eq!(run(&mut schedule, &damaged(status, &damage), 1), [Job::Repair]);
    assert_eq!(run(&mut schedule, &damaged(status, &damage), 10_000), []);
    assert_eq!(schedule.on_check(&damaged(status, &damage), ms(10_001)), [Job::Repair]);
    schedule.on_job_end(Lane::Repair, Failed, ms(10_001));
    assert_eq!(run(&mut schedule, &damaged(status, &damage), 10_101), [Job::Repair]);
    assert_eq!(run(&mut schedule, &facts(status), 10_200), [Job::Repair]);
    assert_eq!(run(&mut schedule, &facts(status), 99_000), []);
}

#[test]
fn a_follower_checks_only_damage_whose_records_it_has_and_after_the_leader() {
    for (damage, is_due) in [(5..15, false), (5..16, true), (19..30, true), (20..30, false)] {
        let mut schedule = schedule();
        let damage = offsets(damage);
        let facts = damaged(follower(0..20, 15..30), &damage);
        assert_eq!(run(&mut schedule, &facts, 5), []);
        assert_eq!(run(&mut schedule, &facts, 1004), []);
        let expected = Vec::from_iter(is_due.then_some(Job::Repair));
        assert_eq!(run(&mut schedule, &facts, 1005), expected, "{damage:?}");
    }
}
