//! Nodes join, become voters, are wiped, exchanged and removed. Each trap of forming a group is a
//! test here.

use std::time::Duration;

use raft::{
    Storage as _,
    eraftpb::{Entry, EntryType},
};

use super::{
    cluster::Cluster,
    entries,
    history::History,
    store::{StoreTest, hard_state},
};
use crate::{
    GroupStatus, Inspection, RaftConfig, Role, log::SnapshotMeta, membership::WantedMember,
};

/// A founder and so many others, all members.
fn group_of(nodes: u64, tune: impl Fn(&mut RaftConfig) + 'static) -> Cluster {
    let mut cluster = Cluster::found(tune);
    cluster.propose(5, 8);
    (1..nodes).for_each(|_| {
        cluster.join();
    });
    let voters = if nodes < 3 { 1 } else { 3 };
    settle(&mut cluster, voters);
    cluster
}

/// Waits until the members are those that are wanted, and all of them have the same state.
fn settle(cluster: &mut Cluster, voters: usize) {
    cluster.until("the members are those that are wanted", |cluster| {
        let group = cluster.group();
        let mut members = [&group.voters[..], &group.learners[..]].concat();
        members.sort_unstable();
        !group.is_joint && group.voters.len() == voters && members == cluster.wanted()
    });
    cluster.converge();
}

/// One that is killed just after its promotion would return with the old members, elect itself in
/// the same term as the new leader, and take back what was acknowledged.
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

/// The founder's members stand at index 0 and not in its log.
#[test]
fn whoever_joins_begins_with_a_snapshot_whatever_the_log_keeps() {
    for entries in [0, 1, 40] {
        let mut cluster = Cluster::found(|config| {
            config.settings.tail_entries = 1_000_000;
            config.settings.snapshot_entries = 10;
        });
        cluster.propose(entries, 8);
        assert_eq!(cluster.peer(1).status().first_index, 1);
        let joined = cluster.join();
        settle(&mut cluster, 1);
        cluster.until("it is restored", |cluster| cluster.peer(joined).restored == 1);
        assert!(cluster.peer(1).status().first_index > 1, "the log still begins with the group");
        let expected = GroupStatus { voters: vec![1], learners: vec![2], ..cluster.group() };
        assert_eq!(cluster.group(), expected);
    }
}

/// raft-rs drops a snapshot without the receiver, and the leader would send the same for ever.
#[test]
fn a_snapshot_lists_whom_it_is_sent_to() {
    let mut test = StoreTest::new();
    test.persist(&entries(1..=100, 1), Some(hard_state(1, 1, 100)));
    test.sync().expect("a disk that works");
    test.store().evict(100);
    let meta = SnapshotMeta { index: 50, term: 1, ..test.store().newest_snapshot() };
    test.compact(&meta, 40, b"state");
    test.store().set_members_since(70);
    let loaded = |test: &mut StoreTest, to| {
        let _ = test.store().snapshot(0, to);
        test.work();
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
        settle(&mut cluster, voters);
        assert_eq!(cluster.wanted().len(), nodes);
    }
    // Back to one, the leader among those that go.
    cluster.want(|members| members.retain(|member| member.raft_id == 6));
    settle(&mut cluster, 1);
    history.check(&mut cluster);
    assert_eq!(cluster.group().voters, [6]);
}

/// raft-rs ends a joint configuration by itself only where the leader that began it still leads.
#[test]
fn a_new_leader_closes_a_joint_configuration_that_was_left_open() {
    for is_known in [false, true] {
        let mut cluster = group_of(4, |_| {});
        let leader = cluster.leader();
        let gone = (1..=4).find(|id| *id != leader && cluster.group().voters.contains(id));
        cluster.want(|members| {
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
        settle(&mut cluster, 3);
        assert!(!cluster.group().voters.contains(&gone.expect("a voter that does not lead")));
    }
}

#[test]
fn a_founder_that_has_company_by_now_does_not_elect_itself() {
    let mut cluster = group_of(3, |config| config.settings.snapshot_entries = 1_000_000);
    cluster.propose(3, 8);
    for raft_id in 1..=3 {
        cluster.crash(raft_id, raft_id);
    }
    // Its newest snapshot is older than the others' membership.
    cluster.start(1);
    cluster.pass(2000);
    let status = cluster.peer(1).status();
    assert_ne!(status.role, Role::Leader, "{}", cluster.tell());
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
        let begun = cluster.now;
        cluster.until("the sole voter leads", |cluster| cluster.peer(1).may_plan());
        assert!(cluster.now - begun <= Duration::from_millis(5), "{:?}", cluster.now - begun);
    }
    cluster.converge();
}

/// A sole voter promises its term to nobody. Its learners must not hear of the term before it is on
/// disk, or a crash has it lead twice in one term, with different entries.
#[test]
fn a_sole_voter_leads_nobody_in_a_term_that_is_not_durable() {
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
        cluster.pass(500);
        cluster.crash(joined, life);
        cluster.start(joined);
        let status = cluster.peer(joined).status();
        assert_eq!((status.role, status.last_index), (Role::Follower, 0));
    }
    cluster.loses_snapshots = false;
    settle(&mut cluster, 1);
}

#[test]
fn a_wiped_voter_gets_its_place_back_as_soon_as_it_has_caught_up() {
    let mut cluster = group_of(4, |_| {});
    let leader = cluster.leader();
    let voters = cluster.group().voters;
    let old = *voters.iter().find(|id| **id != leader).expect("another voter");
    let begun = cluster.now;
    let new = cluster.wipe(old);
    settle(&mut cluster, 3);
    let mut expected: Vec<u64> = voters.into_iter().filter(|id| *id != old).collect();
    expected.push(new);
    assert_eq!(cluster.group().voters, expected);
    assert!(cluster.now - begun < Duration::from_secs(2), "{:?}", cluster.now - begun);
}

/// Two voters are one too many, so a group went down to a single one until the third was ready.
#[test]
fn two_voters_keep_a_third_that_is_gone_until_another_has_caught_up() {
    // Its disk is lost again before it has caught up.
    let mut cluster = group_of(3, |_| {});
    let leader = cluster.leader();
    cluster.loses_snapshots = true;
    let late = cluster.wipe(leader % 3 + 1);
    cluster.until("it follows", |cluster| cluster.group().learners == [late]);
    let later = cluster.wipe(late);
    cluster.until("so does the next one", |cluster| cluster.group().learners == [later]);
    cluster.pass(1000);
    assert_eq!(cluster.group().voters.len(), 3);
    cluster.loses_snapshots = false;
    settle(&mut cluster, 3);
    // A voter is removed, and the next leader does not know yet that the fourth node is ready.
    let mut cluster = group_of(4, |_| {});
    let (leader, voters) = (cluster.leader(), cluster.group().voters);
    let removed = *voters.iter().find(|id| **id != leader).expect("another voter");
    let fourth = cluster.group().learners[0];
    cluster.crash(leader, 1);
    cluster.want(|members| members.retain(|member| member.raft_id != removed));
    cluster.until("the fourth node votes in its place", |cluster| {
        let group = cluster.group();
        assert!(group.voters.len() >= 3, "{group:?}");
        !group.is_joint && group.voters.contains(&fourth) && !group.voters.contains(&removed)
    });
}

#[test]
fn a_voter_that_is_silent_for_too_long_is_exchanged_and_returns_as_a_learner() {
    let mut cluster = group_of(4, |config| config.settings.voter_replace_after_ms = 5000);
    let (leader, before) = (cluster.leader(), cluster.group());
    let silent = *before.voters.iter().find(|id| **id != leader).expect("another voter");
    cluster.crash(silent, 1);
    cluster.pass(4000);
    let group = cluster.group();
    assert_eq!(group.voters, before.voters, "too early");
    let peer = group.peers.iter().find(|peer| peer.raft_id == silent).expect("a member");
    assert!(!peer.is_active && (3500..=4000).contains(&peer.silent_ms), "{peer:?}");
    cluster.pass(1500);
    assert_eq!(cluster.group().learners, [silent]);
    cluster.start(silent);
    settle(&mut cluster, 3);
    cluster.pass(1000);
    assert_eq!(cluster.group().learners, [silent]);
}

/// What happens when a message is lost.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Trouble {
    Nothing,
    SenderDies,
    SenderIsCutOff,
}

/// One of three is to stay, and the leader is another. It must not be gone before the others have
/// heard.
#[test]
fn from_three_nodes_to_one_somebody_can_always_lead_whatever_message_is_lost() {
    let cluster = group_of(3, |_| {});
    for trouble in [Trouble::Nothing, Trouble::SenderDies, Trouble::SenderIsCutOff] {
        let messages = (0..).take_while(|message| shrinks_after(&cluster, *message, trouble));
        let messages = messages.count();
        assert!(messages > 10, "{messages} messages are too few for so many changes");
    }
}

/// `false` where only one node was left before that message.
fn shrinks_after(cluster: &Cluster, message: u64, trouble: Trouble) -> bool {
    let (mut cluster, mut history) = (cluster.fork(|_| {}), History::default());
    let stays = cluster.leader() % 3 + 1;
    cluster.converge();
    cluster.want(|members| members.retain(|member| member.raft_id == stays));
    cluster.loses_next = Some(message);
    while cluster.loses_next.is_some() {
        if is_alone(&mut cluster, stays) {
            return false;
        }
        cluster.step();
        history.check(&mut cluster);
    }
    let sender = cluster.lost_from;
    match trouble {
        Trouble::Nothing => {}
        Trouble::SenderDies => cluster.crash(sender, message),
        Trouble::SenderIsCutOff => {
            cluster.isolated.insert(sender);
        }
    }
    if sender == stays {
        // Nobody can do without this one for ever. The others are never seen again.
        cluster.pass(500);
        cluster.isolated.clear();
        if trouble == Trouble::SenderDies {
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
fn a_leader_that_is_to_leave_hands_over_first() {
    let mut cluster = group_of(3, |_| {});
    let old = cluster.leader();
    let term = cluster.peer(old).leads.expect("it leads");
    cluster.want(|members| members.retain(|member| member.raft_id != old));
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

/// Votes split where two stand at the same time.
#[test]
fn the_order_in_which_voters_stand_for_election_changes_with_them() {
    let mut cluster = group_of(6, |_| {});
    for voters in [[1, 2, 3], [4, 5, 6], [2, 5, 6]] {
        cluster.want(|members| {
            members.iter_mut().for_each(|m| m.may_vote = voters.contains(&m.raft_id));
        });
        settle(&mut cluster, 3);
        cluster.pass(50);
        let ticks = voters.map(|raft_id| {
            let running = cluster.peer(raft_id).running.as_ref().expect("running");
            running.parts.node.raw.raft.randomized_election_timeout()
        });
        assert_eq!((&cluster.group().voters[..], ticks), (&voters[..], [15, 18, 21]));
    }
}

/// Its commit index was beyond its log once, and every later start failed.
#[test]
fn a_wiped_voter_that_joins_by_snapshot_starts_whenever_the_power_fails() {
    let cluster = group_of(3, |config| {
        config.settings.snapshot_entries = 10;
        config.settings.tail_entries = 0;
    });
    let calls = (1..).take_while(|call| joins_with_crash(&cluster, *call)).count();
    assert!(calls > 20, "{calls} calls are too few for a snapshot and a log");
}

/// `false` where the wiped voter had its place again before that call to its disk.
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
    settle(&mut cluster, 3);
    assert_eq!(cluster.peer(joined).machine.count, 30);
    is_crash
}

#[test]
fn a_founder_that_gets_company_keeps_its_log_behind_a_snapshot() {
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
        settle(&mut cluster, 1);
        let after = log_of(&mut cluster, 1);
        let status = cluster.peer(1).status();
        let kept: Vec<Entry> =
            before.into_iter().filter(|entry| entry.index >= status.first_index).collect();
        assert_eq!(after[..kept.len()], kept);
        let is_change = |entry: &Entry| entry.get_entry_type() == EntryType::EntryConfChangeV2;
        assert!(after[kept.len()..].iter().all(is_change), "{after:?}");
        // The next one finds a log that begins behind a snapshot already.
        cluster.join();
        settle(&mut cluster, 3);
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
fn another_voter_leads_when_it_is_told_to() {
    let mut cluster = group_of(3, |_| {});
    for _ in 0..5 {
        let leader = cluster.leader();
        let next = leader % 3 + 1;
        let handle = cluster.peer(leader).running.as_ref().expect("running").parts.handle().clone();
        handle.transfer_leadership(next);
        let begun = cluster.now;
        cluster.until("the next one leads", |cluster| cluster.peer(next).may_plan());
        assert!(cluster.now - begun < Duration::from_millis(50), "{:?}", cluster.now - begun);
    }
}

#[test]
fn the_leader_knows_how_far_the_others_are() {
    let mut cluster = group_of(3, |_| {});
    let leader = cluster.leader();
    let cut = leader % 3 + 1;
    cluster.isolated.insert(cut);
    cluster.pass(1000);
    cluster.propose(10, 8);
    cluster.pass(100);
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

/// Where messages take longer than an election timeout, no leader lasts long enough to say so.
#[test]
fn slow_links_lengthen_the_election_timeout_until_somebody_leads() {
    for latency_ms in [50, 200] {
        let mut cluster = group_of(3, |_| {});
        cluster.latency = Duration::from_millis(latency_ms);
        cluster.pass(2000);
        let leader = cluster.leader();
        cluster.crash(leader, 1);
        let begun = cluster.now;
        cluster.leader();
        assert!(cluster.now - begun < Duration::from_secs(15), "{:?}", cluster.now - begun);
        cluster.start(leader);
        cluster.pass(5000);
        let term = |cluster: &mut Cluster| cluster.peers.iter().map(|p| p.status().term).max();
        let before = term(&mut cluster);
        cluster.pass(20_000);
        assert_eq!(term(&mut cluster), before, "it lasts");
    }
}

/// A wiped node under its old id: raft-rs panics over the commit index of the leader's heartbeats.
#[test]
fn a_node_that_lost_its_disk_and_kept_its_id_brings_nobody_down() {
    let mut cluster = group_of(3, |_| {});
    let leader = cluster.leader();
    let wiped = leader % 3 + 1;
    cluster.crash(wiped, 1);
    cluster.peer(wiped).fs = super::store::machine();
    cluster.start(wiped);
    cluster.pass(3000);
    assert_eq!(cluster.leader(), leader);
    cluster.propose(5, 8);
    assert_eq!(cluster.peer(wiped).machine.count, 0);
}

#[test]
fn a_look_inside_tells_of_a_joiner_without_members() {
    let mut cluster = Cluster::found(|_| {});
    cluster.loses_snapshots = true;
    let joined = cluster.join();
    cluster.pass(300);
    let peer = cluster.peer(joined);
    let found = Inspection::read(&peer.fs, &peer.config.dir, 0).expect("a readable log");
    assert_eq!((found.voters, found.snapshot), (vec![], Some((0, 0))));
    let nobody: Vec<WantedMember> = Vec::new();
    cluster.want(|members| *members = nobody);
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
        cluster.want(|members| members.iter_mut().for_each(|of| of.rack = Some(rack(of.raft_id))));
        cluster.until("the voters are spread", |cluster| {
            let group = cluster.group();
            let mut found: Vec<usize> = group.voters.iter().map(|id| rack(*id)).collect();
            found.sort_unstable();
            !group.is_joint && found == expected
        });
        cluster.converge();

        let (before, leader) = (cluster.group(), cluster.leader());
        cluster.crash(leader, 1);
        cluster.pass(5_000);
        cluster.propose(3, 8);
        assert_eq!(cluster.group().voters, before.voters, "a short outage moves no vote");
    }
}
