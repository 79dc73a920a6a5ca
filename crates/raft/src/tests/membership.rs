//! Tests membership changes: nodes join, become voters, and are wiped, replaced and removed. Each
//! known pitfall of forming a group has a test.

use std::time::Duration;

use raft::{
    Storage as _,
    eraftpb::{Entry, EntryType},
};

use super::{
    cluster_harness::Cluster,
    entries,
    invariant_checker::History,
    storage_harness::{StoreTest, hard_state},
};
use crate::{
    GroupStatus, Inspection, RaftConfig, Role, log::SnapshotMeta, membership_planner::DesiredMember,
};

/// Returns a group of `nodes` members, including the founder.
pub(super) fn group_of(nodes: u64, tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
    let mut cluster = Cluster::found(tune);
    cluster.propose(5, 8);
    (1..nodes).for_each(|_| {
        cluster.join();
    });
    let voters = if nodes < 3 { 1 } else { 3 };
    wait_for_membership(&mut cluster, voters);
    cluster
}

/// Waits until the group has the desired members, and all of them have the same state.
fn wait_for_membership(cluster: &mut Cluster, voters: usize) {
    cluster.until("the members are those that are wanted", |cluster| {
        let group = cluster.group();
        let mut members = [&group.voters[..], &group.learners[..]].concat();
        members.sort_unstable();
        !group.is_joint && group.voters.len() == voters && members == cluster.desired_ids()
    });
    cluster.converge();
}

/// Otherwise a founder killed just after a promotion would restart with the old membership, elect
/// itself in the new leader's term, and overwrite acknowledged entries.
#[test]
fn the_newest_commit_index_is_on_disk_before_any_later_entry() {
    let mut test = StoreTest::new();
    test.persist(&entries(1..=3, 1), Some(hard_state(1, 1, 0)));
    test.sync().expect("a disk that works");
    test.persist(&[], Some(hard_state(1, 1, 3)));
    test.persist(&entries(4..=4, 1), None);
    test.parts.writer.step().expect("a disk that works");
    test.fs.crash(1);
    let mut test = test.reopen().expect("a readable disk");
    let state = test.store().initial_state().expect("a state").hard_state;
    assert_eq!((test.store().bounds(), state.commit), ((0, 4), 3));
}

/// The founder's initial membership belongs to index 0 and is not in its log, so replaying the log
/// is not enough.
#[test]
fn a_joiner_always_starts_from_a_snapshot() {
    for entries in [0, 1, 40] {
        let mut cluster = Cluster::found(|config| {
            config.settings.tail_entries = 1_000_000;
            config.settings.snapshot_entries = 10;
        });
        cluster.propose(entries, 8);
        assert_eq!(cluster.peer(1).status().first_index, 1);
        let joined = cluster.join();
        wait_for_membership(&mut cluster, 1);
        cluster.until("it is restored", |cluster| cluster.peer(joined).restored == 1);
        assert!(cluster.peer(1).status().first_index > 1, "the log still begins with the group");
        let expected = GroupStatus { voters: vec![1], learners: vec![2], ..cluster.group() };
        assert_eq!(cluster.group(), expected);
    }
}

/// raft-rs drops a snapshot that does not list the receiver, and the leader would resend it
/// forever.
#[test]
fn a_snapshot_lists_its_receiver_as_a_member() {
    let mut test = StoreTest::new();
    test.persist(&entries(1..=100, 1), Some(hard_state(1, 1, 100)));
    test.sync().expect("a disk that works");
    test.store().evict(100);
    let meta = SnapshotMeta { index: 50, term: 1, ..test.store().newest_snapshot() };
    test.compact(&meta, 40, b"state");
    test.store().set_members_since(70);
    let loaded = |test: &mut StoreTest, to| {
        let _ = test.store().snapshot(0, to);
        test.run_cold_tasks();
        test.store().snapshot(0, to).map(|snapshot| snapshot.get_metadata().index).ok()
    };
    assert_eq!(loaded(&mut test, 3), Some(50));
    assert_eq!(loaded(&mut test, 9), None);
    assert_eq!(test.store().take_wanted_snapshot(), Some(70));
}

#[test]
fn the_number_of_voters_is_odd_however_many_nodes_there_are() {
    let mut cluster = Cluster::found(|config| config.settings.voters_max = 5);
    let mut history = History::default();
    for (nodes, voters) in [(2, 1), (3, 3), (4, 3), (5, 5), (6, 5)] {
        cluster.join();
        while cluster.group().voters.len() < voters {
            cluster.step();
            history.check(&mut cluster);
        }
        wait_for_membership(&mut cluster, voters);
        assert_eq!(cluster.desired_ids().len(), nodes);
    }
    // Shrink to one node, removing the leader too.
    cluster.update_desired(|members| members.retain(|member| member.raft_id == 6));
    wait_for_membership(&mut cluster, 1);
    history.check(&mut cluster);
    assert_eq!(cluster.group().voters, [6]);
}

/// raft-rs leaves a joint configuration automatically only if the leader that entered it still
/// leads.
#[test]
fn a_new_leader_closes_a_joint_configuration_that_was_left_open() {
    for is_known in [false, true] {
        let mut cluster = group_of(4, |_| {});
        let leader = cluster.leader();
        let gone = (1..=4).find(|id| *id != leader && cluster.group().voters.contains(id));
        cluster.update_desired(|members| {
            members.iter_mut().for_each(|m| m.may_vote = Some(m.raft_id) != gone);
        });
        while !cluster.peer(leader).group().is_joint {
            cluster.step();
        }
        if is_known {
            let is_other = |id: &u64| *id != leader;
            while !(1..=4).filter(is_other).any(|id| cluster.peer(id).group().is_joint) {
                cluster.step();
            }
        }
        cluster.crash(leader, 1);
        cluster.until("it is closed", |cluster| !cluster.group().is_joint);
        assert_ne!(cluster.leader(), leader);
        cluster.start(leader);
        wait_for_membership(&mut cluster, 3);
        assert!(!cluster.group().voters.contains(&gone.expect("a voter that does not lead")));
    }
}

#[test]
fn a_founder_that_is_no_longer_the_sole_voter_does_not_elect_itself() {
    let mut cluster = group_of(3, |config| config.settings.snapshot_entries = 1_000_000);
    cluster.propose(3, 8);
    for raft_id in 1..=3 {
        cluster.crash(raft_id, raft_id);
    }
    // The founder's newest snapshot predates the other two members.
    cluster.start(1);
    cluster.advance(2000);
    let status = cluster.peer(1).status();
    assert_ne!(status.role, Role::Leader, "{}", cluster.describe());
    assert_eq!(cluster.peer(1).group().voters, [1, 2, 3]);
    cluster.start(2);
    cluster.until("two of three lead again", |cluster| cluster.leader() > 0);
    cluster.start(3);
    cluster.converge();
}

#[test]
fn a_sole_voter_leads_at_once_also_with_learners_and_changes_to_apply() {
    let mut cluster = group_of(2, |_| {});
    cluster.propose(20, 8);
    for life in 0..5 {
        cluster.crash(1, life);
        cluster.start(1);
        let started = cluster.now;
        cluster.until("the sole voter leads", |cluster| cluster.peer(1).may_plan());
        assert!(cluster.now - started <= Duration::from_millis(5), "{:?}", cluster.now - started);
    }
    cluster.converge();
}

/// No other node stores a sole voter's term. Learners must not see the term before it is on disk,
/// or after a crash the voter could lead the same term again with different entries.
#[test]
fn a_sole_voter_sends_nothing_in_a_term_that_is_not_durable() {
    let mut cluster = group_of(2, |_| {});
    cluster.crash(1, 1);
    cluster.start(1);
    let now = cluster.now;
    let peer = cluster.peer(1);
    let running = peer.running.as_mut().expect("running");
    for _ in 0..20 {
        while running.parts.step_raft(now) {}
    }
    assert_eq!(running.parts.handle().status().role, Role::Leader);
    assert_eq!(running.sent(), 0, "nothing is durable yet");
    cluster.propose(3, 8);
    cluster.converge();
}

#[test]
fn a_joiner_that_is_killed_before_its_first_snapshot_still_waits_for_one() {
    let mut cluster = Cluster::found(|_| {});
    cluster.propose(5, 8);
    cluster.loses_snapshots = true;
    let joined = cluster.join();
    for life in 0..5 {
        cluster.advance(500);
        cluster.crash(joined, life);
        cluster.start(joined);
        let status = cluster.peer(joined).status();
        assert_eq!((status.role, status.last_index), (Role::Follower, 0));
    }
    cluster.loses_snapshots = false;
    wait_for_membership(&mut cluster, 1);
}

#[test]
fn a_wiped_voter_votes_again_as_soon_as_it_has_caught_up() {
    let mut cluster = group_of(4, |_| {});
    let leader = cluster.leader();
    let voters = cluster.group().voters;
    let old = *voters.iter().find(|id| **id != leader).expect("another voter");
    let started = cluster.now;
    let new = cluster.wipe(old);
    wait_for_membership(&mut cluster, 3);
    let mut expected: Vec<u64> = voters.into_iter().filter(|id| *id != old).collect();
    expected.push(new);
    assert_eq!(cluster.group().voters, expected);
    assert!(cluster.now - started < Duration::from_secs(2), "{:?}", cluster.now - started);
}

/// Regression: because two is an even number of voters, the group shrank to one voter until the
/// third was ready.
#[test]
fn two_voters_keep_a_third_that_is_gone_until_another_has_caught_up() {
    // The replacement's disk is wiped too, before it has caught up.
    let mut cluster = group_of(3, |_| {});
    let leader = cluster.leader();
    cluster.loses_snapshots = true;
    let late = cluster.wipe(leader % 3 + 1);
    cluster.until("it follows", |cluster| cluster.group().learners == [late]);
    let later = cluster.wipe(late);
    cluster.until("so does the next one", |cluster| cluster.group().learners == [later]);
    cluster.advance(1000);
    assert_eq!(cluster.group().voters.len(), 3);
    cluster.loses_snapshots = false;
    wait_for_membership(&mut cluster, 3);
    // A voter is removed, and the next leader does not know yet that the fourth node is ready.
    let mut cluster = group_of(4, |_| {});
    let (leader, voters) = (cluster.leader(), cluster.group().voters);
    let removed = *voters.iter().find(|id| **id != leader).expect("another voter");
    let fourth = cluster.group().learners[0];
    cluster.crash(leader, 1);
    cluster.update_desired(|members| members.retain(|member| member.raft_id != removed));
    cluster.until("the fourth node votes in its place", |cluster| {
        let group = cluster.group();
        assert!(group.voters.len() >= 3, "{group:?}");
        !group.is_joint && group.voters.contains(&fourth) && !group.voters.contains(&removed)
    });
}

#[test]
fn a_voter_that_is_silent_for_too_long_is_replaced_and_returns_as_a_learner() {
    let mut cluster = group_of(4, |config| config.settings.voter_replace_after_ms = 5000);
    let (leader, before) = (cluster.leader(), cluster.group());
    let silent = *before.voters.iter().find(|id| **id != leader).expect("another voter");
    cluster.crash(silent, 1);
    cluster.advance(4000);
    let group = cluster.group();
    assert_eq!(group.voters, before.voters, "too early");
    let peer = group.peers.iter().find(|peer| peer.raft_id == silent).expect("a member");
    assert!(!peer.is_active && (3500..=4000).contains(&peer.silent_ms), "{peer:?}");
    cluster.advance(1500);
    assert_eq!(cluster.group().learners, [silent]);
    cluster.start(silent);
    wait_for_membership(&mut cluster, 3);
    cluster.advance(1000);
    assert_eq!(cluster.group().learners, [silent]);
}

/// The additional fault that is injected when a message is lost.
#[derive(Debug, Clone, Copy, PartialEq)]
enum SenderFault {
    Nothing,
    SenderDies,
    SenderIsIsolated,
}

/// Only one of three nodes stays, and it is not the leader. The leader must not leave before the
/// others have the change.
#[test]
fn shrinking_from_three_nodes_to_one_survives_the_loss_of_any_message() {
    let cluster = group_of(3, |_| {});
    for fault in [SenderFault::Nothing, SenderFault::SenderDies, SenderFault::SenderIsIsolated] {
        let messages = (0..).take_while(|message| shrinks_after(&cluster, *message, fault));
        let messages = messages.count();
        assert!(messages > 10, "{messages} messages are too few for so many changes");
    }
}

/// Shrinks the group to one node, and loses message number `message`. Returns `false` if the group
/// had shrunk before that message.
fn shrinks_after(cluster: &Cluster, message: u64, fault: SenderFault) -> bool {
    let (mut cluster, mut history) = (cluster.fork(|_| {}), History::default());
    let stays = cluster.leader() % 3 + 1;
    cluster.converge();
    cluster.update_desired(|members| members.retain(|member| member.raft_id == stays));
    cluster.loses_next = Some(message);
    while cluster.loses_next.is_some() {
        if is_alone(&mut cluster, stays) {
            return false;
        }
        cluster.step();
        history.check(&mut cluster);
    }
    let sender = cluster.lost_from;
    match fault {
        SenderFault::Nothing => {}
        SenderFault::SenderDies => cluster.crash(sender, message),
        SenderFault::SenderIsIsolated => {
            cluster.isolated.insert(sender);
        }
    }
    if sender == stays {
        // The group needs the remaining node, so bring it back. A failed node that is being removed
        // never returns.
        cluster.advance(500);
        cluster.isolated.clear();
        if fault == SenderFault::SenderDies {
            cluster.start(stays);
        }
    }
    cluster.until("one node is left", |cluster| {
        history.check(cluster);
        is_alone(cluster, stays)
    });
    cluster.propose(1, 8);
    history.check(&mut cluster);
    true
}

fn is_alone(cluster: &mut Cluster, raft_id: u64) -> bool {
    let peer = cluster.peer(raft_id);
    if !peer.may_plan() {
        return false;
    }
    let group = peer.group();
    group.voters == [raft_id] && group.learners.is_empty()
}

#[test]
fn a_leader_that_is_being_removed_transfers_leadership_first() {
    let mut cluster = group_of(3, |_| {});
    let old = cluster.leader();
    let term = cluster.peer(old).leads.expect("it leads");
    cluster.update_desired(|members| members.retain(|member| member.raft_id != old));
    let mut leaderless_ms = 0;
    loop {
        cluster.step();
        let Some(leader) = cluster.newest_leader() else {
            leaderless_ms += 1;
            continue;
        };
        let group = cluster.peer(leader).group();
        if ![group.voters, group.learners].concat().contains(&old) {
            break;
        }
    }
    assert!(leaderless_ms < 20, "nobody led for {leaderless_ms} ms");
    let leader = cluster.leader();
    assert_eq!(cluster.peer(leader).leads, Some(term + 1), "one election is enough");
}

/// Votes would split if two voters had the same election timeout.
#[test]
fn election_timeouts_follow_the_current_voters() {
    let mut cluster = group_of(6, |_| {});
    for voters in [[1, 2, 3], [4, 5, 6], [2, 5, 6]] {
        cluster.update_desired(|members| {
            members.iter_mut().for_each(|m| m.may_vote = voters.contains(&m.raft_id));
        });
        wait_for_membership(&mut cluster, 3);
        cluster.advance(50);
        let ticks = voters.map(|raft_id| {
            let running = cluster.peer(raft_id).running.as_ref().expect("running");
            running.parts.node.raw.raft.randomized_election_timeout()
        });
        assert_eq!((&cluster.group().voters[..], ticks), (&voters[..], [15, 18, 21]));
    }
}

/// Regression: the node's commit index was beyond the end of its log, and every later startup
/// failed.
#[test]
fn a_wiped_voter_that_joins_by_snapshot_starts_whenever_the_power_fails() {
    let cluster = group_of(3, |config| {
        config.settings.snapshot_entries = 10;
        config.settings.tail_entries = 0;
    });
    let calls = (1..).take_while(|call| joins_with_crash(&cluster, *call)).count();
    assert!(calls > 20, "{calls} calls are too few for a snapshot and a log");
}

/// Rejoins a wiped voter, with a power failure at file system call `call`. Returns `false` if it
/// became a voter before that call.
fn joins_with_crash(cluster: &Cluster, call: u64) -> bool {
    let mut cluster = cluster.fork(|_| {});
    cluster.propose(25, 8);
    cluster.converge();
    let wiped = cluster.leader() % 3 + 1;
    let joined = cluster.wipe(wiped);
    let fs = cluster.peer(joined).fs.clone();
    fs.crash_at(fs.calls() + call);
    cluster.until("it votes, or the power fails", |cluster| {
        fs.is_off() || cluster.group().voters.contains(&joined)
    });
    let is_crash = fs.is_off();
    for life in 0..2 {
        cluster.crash(joined, call + life);
        cluster.start(joined);
    }
    wait_for_membership(&mut cluster, 3);
    assert_eq!(cluster.peer(joined).machine.count, 30);
    is_crash
}

#[test]
fn a_founder_compacts_its_log_once_when_the_first_node_joins() {
    for snapshot_entries in [30, 1_000_000] {
        let mut cluster = Cluster::found(move |config| {
            config.settings.snapshot_entries = snapshot_entries;
        });
        cluster.propose(50, 8);
        cluster.crash(1, 1);
        cluster.start(1);
        cluster.converge();
        let before = log_of(&mut cluster, 1);
        assert_eq!(before[0].index, 1);
        cluster.join();
        wait_for_membership(&mut cluster, 1);
        let after = log_of(&mut cluster, 1);
        let status = cluster.peer(1).status();
        let kept: Vec<Entry> =
            before.into_iter().filter(|entry| entry.index >= status.first_index).collect();
        assert_eq!(after[..kept.len()], kept);
        let is_change = |entry: &Entry| entry.get_entry_type() == EntryType::EntryConfChangeV2;
        assert!(after[kept.len()..].iter().all(is_change), "{after:?}");
        // For the next joiner, the log already begins after a snapshot.
        cluster.join();
        wait_for_membership(&mut cluster, 3);
        assert_eq!(cluster.peer(1).status().first_index, status.first_index);
        assert_eq!(log_of(&mut cluster, 1)[..after.len()], after);
    }
}

fn log_of(cluster: &mut Cluster, raft_id: u64) -> Vec<Entry> {
    let peer = cluster.peer(raft_id);
    let (low, high) = (peer.status().first_index, peer.status().last_index + 1);
    let running = peer.running.as_ref().expect("running");
    let entries = running.parts.entries(low, high, u64::MAX).expect("entries in memory");
    assert_eq!(entries.len() as u64, high - low);
    entries
}

#[test]
fn leadership_moves_on_request() {
    let mut cluster = group_of(3, |_| {});
    for _ in 0..5 {
        let leader = cluster.leader();
        let next = leader % 3 + 1;
        let handle = cluster.peer(leader).running.as_ref().expect("running").parts.handle().clone();
        handle.transfer_leadership(next);
        let started = cluster.now;
        cluster.until("the next one leads", |cluster| cluster.peer(next).may_plan());
        assert!(cluster.now - started < Duration::from_millis(50), "{:?}", cluster.now - started);
    }
}

#[test]
fn the_leader_reports_the_progress_of_its_peers() {
    let mut cluster = group_of(3, |_| {});
    let leader = cluster.leader();
    let cut = leader % 3 + 1;
    cluster.isolated.insert(cut);
    cluster.advance(1000);
    cluster.propose(10, 8);
    cluster.advance(100);
    let (group, last_index) = (cluster.group(), cluster.peer(leader).status().last_index);
    for peer in &group.peers {
        let ago = peer.caught_up_ms_ago.expect("it had everything once");
        if peer.raft_id == cut {
            assert!(!peer.is_active && peer.last_index <= last_index - 10, "{peer:?}");
            assert!(peer.silent_ms >= 1000 && ago >= 1000, "{peer:?}");
        } else {
            assert!(peer.is_active && peer.last_index == last_index, "{peer:?}");
            assert!(peer.silent_ms < 100 && ago < 150, "{peer:?}");
        }
    }
    assert_eq!(group.peers.len(), 2);
}

/// If messages take longer than the election timeout, no leader lasts long enough to announce a
/// longer tick.
#[test]
fn slow_links_lengthen_the_election_timeout_until_a_leader_is_elected() {
    for latency_ms in [50, 200] {
        let mut cluster = group_of(3, |_| {});
        cluster.latency = Duration::from_millis(latency_ms);
        cluster.advance(2000);
        let leader = cluster.leader();
        cluster.crash(leader, 1);
        let started = cluster.now;
        cluster.leader();
        assert!(cluster.now - started < Duration::from_secs(15), "{:?}", cluster.now - started);
        cluster.start(leader);
        cluster.advance(5000);
        let term = |cluster: &mut Cluster| cluster.peers.iter().map(|p| p.status().term).max();
        let before = term(&mut cluster);
        cluster.advance(20_000);
        assert_eq!(term(&mut cluster), before, "it lasts");
    }
}

/// raft-rs would panic on a wiped node that kept its id, because the commit index in the leader's
/// heartbeats is beyond its log.
#[test]
fn a_wiped_node_that_kept_its_id_crashes_no_node() {
    let mut cluster = group_of(3, |_| {});
    let leader = cluster.leader();
    let wiped = leader % 3 + 1;
    cluster.crash(wiped, 1);
    cluster.peer(wiped).fs = super::storage_harness::new_fs();
    cluster.start(wiped);
    cluster.advance(3000);
    assert_eq!(cluster.leader(), leader);
    cluster.propose(5, 8);
    assert_eq!(cluster.peer(wiped).machine.count, 0);
}

#[test]
fn inspection_shows_a_joiner_without_members() {
    let mut cluster = Cluster::found(|_| {});
    cluster.loses_snapshots = true;
    let joined = cluster.join();
    cluster.advance(300);
    let peer = cluster.peer(joined);
    let found = Inspection::read(&peer.fs, &peer.config.dir, 0).expect("a readable log");
    assert_eq!((found.voters, found.snapshot), (vec![], Some((0, 0))));
    let nobody: Vec<DesiredMember> = Vec::new();
    cluster.update_desired(|members| *members = nobody);
}

/// Nodes 1 to 3 are the first voters, and two of them share a rack.
#[test]
fn voters_spread_over_racks_and_stay_there() {
    for (racks, voters_max, expected) in [
        (&[0, 0, 1, 1, 2, 2][..], 3, &[0, 1, 2][..]),
        (&[0, 0, 0, 1], 3, &[0, 0, 1]),
        (&[0, 0, 0, 0, 1, 1, 2], 5, &[0, 0, 1, 1, 2]),
    ] {
        let mut cluster = group_of(3, move |config| config.settings.voters_max = voters_max);
        (3..racks.len()).for_each(|_| {
            cluster.join();
        });
        let rack = |raft_id: u64| racks[raft_id as usize - 1];
        cluster.update_desired(|members| {
            members.iter_mut().for_each(|of| of.rack = Some(rack(of.raft_id)))
        });
        cluster.until("the voters are spread", |cluster| {
            let group = cluster.group();
            let mut found: Vec<usize> = group.voters.iter().map(|id| rack(*id)).collect();
            found.sort_unstable();
            !group.is_joint && found == expected
        });
        cluster.converge();

        let (before, leader) = (cluster.group(), cluster.leader());
        cluster.crash(leader, 1);
        cluster.advance(5_000);
        cluster.propose(3, 8);
        assert_eq!(cluster.group().voters, before.voters, "a short outage moves no vote");
    }
}
