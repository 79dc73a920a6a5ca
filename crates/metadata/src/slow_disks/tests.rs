//! Tests of when a broker counts as slow, from ten minutes of heartbeats.

use super::*;

const IDLE: DiskReport = DiskReport { syncs: None, slow_broker: None };

fn report(millis: u64, is_overloaded: bool) -> DiskReport {
    let syncs = RecentSyncs { time: Duration::from_millis(millis), is_overloaded };
    DiskReport { syncs: Some(syncs), slow_broker: None }
}

fn disk(is_slow: bool) -> DiskReport {
    report(if is_slow { 200 } else { 2 }, false)
}

/// Returns each change of the slow broker with its second. Broker 0 stands for none.
fn changes<const N: usize>(reports: impl Fn(u64) -> [DiskReport; N]) -> Vec<(u64, i32)> {
    let active = Vec::from_iter((1..=N as i32).map(BrokerId));
    let (mut disks, mut changes) = (SlowDisks::default(), Vec::new());
    for now in (0..1200).map(|heartbeat| heartbeat * Duration::from_millis(500)) {
        let before = disks.slow_broker();
        for (id, report) in active.iter().zip(reports(now.as_secs())) {
            disks.on_report(*id, report, &active, now);
        }
        if disks.slow_broker() != before {
            changes.push((now.as_secs(), disks.slow_broker().map_or(0, |id| id.0)));
        }
    }
    changes
}

fn changes_of_third(report: impl Fn(u64) -> DiskReport) -> Vec<(u64, i32)> {
    changes(|second| [disk(false), disk(false), report(second)])
}

#[test]
fn only_a_disk_that_is_much_slower_than_most_others_and_not_overloaded_is_slow() {
    let (fast, slow) = (disk(false), disk(true));
    for (name, reports, expected) in [
        ("one is slow", [fast, fast, slow], vec![(5, 3)]),
        ("50 ms", [fast, fast, report(50, false)], vec![]),
        ("ten times", [report(20, false), report(20, false), slow], vec![]),
        ("two are slow", [fast, slow, slow], vec![]),
        ("all are slow", [slow; 3], vec![]),
        ("one is overloaded", [fast, fast, report(200, true)], vec![]),
        ("the others are idle", [IDLE, IDLE, slow], vec![]),
    ] {
        assert_eq!(changes(|_| reports), expected, "{name}");
    }
}

#[test]
fn five_slow_seconds_and_stalls_between_idle_times_remove_nobody() {
    assert_eq!(changes_of_third(|second| disk(second % 6 < 5)), []);
    assert_eq!(changes_of_third(|second| if second % 8 < 4 { disk(true) } else { IDLE }), []);
}

#[test]
fn a_broker_returns_when_it_is_idle_and_despite_short_stalls() {
    let expected = [(5, 3), (29, 0)];
    assert_eq!(changes_of_third(|second| if second < 20 { disk(true) } else { IDLE }), expected);
    assert_eq!(changes_of_third(|second| disk(second < 20 || second % 4 == 2)), expected);
}

#[test]
fn a_broker_stays_out_although_its_removal_overloads_its_disk() {
    assert_eq!(changes_of_third(|second| report(200, second > 7)), [(5, 3)]);
}

#[test]
fn each_relapse_doubles_the_time_until_the_return() {
    let every = |seconds| changes_of_third(|second| disk(second / seconds % 2 == 0));
    assert_eq!(every(10), [(5, 3), (19, 0), (25, 3)]);
    assert_eq!(every(30), [(5, 3), (39, 0), (65, 3), (109, 0), (125, 3)]);
}

#[test]
fn a_second_slow_broker_leaves_only_after_the_first_has_recovered() {
    let fast = disk(false);
    let found = changes(|second| [fast, fast, fast, disk(second < 60), disk(second > 2)]);
    assert_eq!(found, [(5, 4), (60, 5)]);
}

#[test]
fn a_new_controller_keeps_the_broker_out_and_removes_it_once_all_leaders_know() {
    let (mut disks, active) = (SlowDisks::default(), [1, 2, 3].map(BrokerId));
    let slow = active[2];
    for (from, knows, must_leave) in
        [(1, true, false), (2, false, false), (3, true, false), (2, true, true)]
    {
        let slow_broker = knows.then_some(slow);
        let report = DiskReport { slow_broker, ..disk(from == 3) };
        disks.on_report(BrokerId(from), report, &active, Duration::ZERO);
        assert_eq!(disks.slow_broker(), Some(slow));
        assert_eq!(disks.must_leave(slow, &active), must_leave);
    }
    disks.on_report(active[0], IDLE, &active[..2], Duration::ZERO);
    assert_eq!(disks.slow_broker(), None, "it is fenced");
}
