//! The sticky assignor's choices. `random_histories.rs` checks its invariants.

use super::*;
use crate::assignor::sticky::{TaskSpec, ThreadSpec, assign};

/// Parses `PROCESS:PREVIOUS TASKS:TASKS ON DISK`.
fn thread(text: &str) -> ThreadSpec {
    let mut parts = text.split(':');
    let [process, previous, disk] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let offsets = Arc::new(tasks(disk).active.into_iter().map(|task| (task, 1)).collect());
    ThreadSpec { process_id: process.into(), previous: Arc::new(tasks(previous)), offsets }
}

#[test]
fn tasks_stay_near_their_state() {
    for (claim, all, standbys, threads, expected) in [
        ("processes share the load", "01", 0, "a a b b", "0 / 1 /"),
        ("only the excess moves", "0123", 0, "a:01 b:23 c", "01 2 3"),
        ("a standby takes over", "0123", 0, "a:0/3 b:1/2", "03 12"),
        ("a restarted process gets its state", "0123", 0, "a::23 a b::01 b", "2 3 0 1"),
        ("a standby beats old state", "0", 0, "a::0 b:/0", "/ 0"),
        ("one process has no standbys", "01", 2, "a a", "0 1"),
        ("the last owner keeps a standby", "012", 1, "a:01 b:2 c", "0/1 2/0 1/2"),
        ("a balanced group stays", "012", 1, "a:0/2 b:1/0 c:2/1", "0/2 1/0 2/1"),
        ("a half-written target is repaired", "01", 0, "a:07 b:0", "0 1"),
    ] {
        let all = tasks(all).active.into_iter().map(|id| TaskSpec { id, is_stateful: true });
        let threads = Vec::from_iter(threads.split(' ').map(thread));
        let expected = Vec::from_iter(expected.split(' ').map(tasks));
        assert_eq!(assign(&Vec::from_iter(all), &threads, standbys), expected, "{claim}");
    }
}

#[test]
fn a_new_member_gets_its_share_of_each_subtopology_of_the_largest_group() {
    let mut test = StreamsTest::new("in=10000 r=10000 log=10000", "in >r; <r +log");
    test.beat("a", 0, "").unwrap();
    test.group.advance(Duration::from_secs(1));
    test.beat("b", 0, "").unwrap();
    for member in test.describe().members {
        let shares = by_subtopology(&member.target.active).into_iter().map(|(_, it)| it.len());
        assert_eq!(Vec::from_iter(shares), [5_000, 5_000]);
    }
}
