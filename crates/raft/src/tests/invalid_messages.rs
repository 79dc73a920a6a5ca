//! Tests that random messages which no correct peer would send never crash a node.

use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType};
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};

use super::{SeedGuard, cluster_harness::Cluster, seeds};

const KINDS: [MessageType; 19] = [
    MessageType::MsgHup,
    MessageType::MsgBeat,
    MessageType::MsgPropose,
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgUnreachable,
    MessageType::MsgSnapStatus,
    MessageType::MsgCheckQuorum,
    MessageType::MsgTransferLeader,
    MessageType::MsgTimeoutNow,
    MessageType::MsgReadIndex,
    MessageType::MsgReadIndexResp,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

/// Returns a random number, usually close to `near` and sometimes extreme.
fn number(rng: &mut StdRng, near: u64) -> u64 {
    match rng.random_range(0..20) {
        0 => 0,
        1 => u64::MAX - rng.random_range(0..2),
        2 => rng.random(),
        3..6 => rng.random_range(0..=near),
        _ => (near + rng.random_range(0..4)).saturating_sub(2),
    }
}

fn ids(rng: &mut StdRng) -> Vec<u64> {
    (0..rng.random_range(0..4)).map(|_| rng.random_range(0..6)).collect()
}

fn message(rng: &mut StdRng, to: u64, (term, last, commit): (u64, u64, u64)) -> Message {
    let mut message = Message { to, from: rng.random_range(0..5), ..Message::default() };
    message.set_msg_type(KINDS[rng.random_range(0..KINDS.len())]);
    message.term = number(rng, term);
    message.log_term = number(rng, term);
    message.index = number(rng, last);
    message.commit = number(rng, commit);
    message.commit_term = number(rng, term);
    message.reject = rng.random();
    message.reject_hint = number(rng, last);
    message.request_snapshot = if rng.random_bool(0.1) { number(rng, last) } else { 0 };
    if rng.random_bool(0.1) {
        message.context = b"CampaignTransfer".as_slice().into();
    }
    let first = message.index.wrapping_add(1);
    let entries = (0..rng.random_range(0..4)).map(|place: u64| {
        let index = if rng.random_bool(0.95) { first.wrapping_add(place) } else { rng.random() };
        let term = if rng.random_bool(0.8) { message.log_term } else { number(rng, term) };
        let mut entry = Entry { index, term, data: vec![7; 9].into(), ..Entry::default() };
        if rng.random_bool(0.1) {
            entry.entry_type = EntryType::EntryConfChangeV2;
        }
        entry
    });
    let entries: Vec<Entry> = entries.collect();
    message.set_entries(entries.into());
    let metadata = message.mut_snapshot().mut_metadata();
    (metadata.index, metadata.term) = (number(rng, last), number(rng, term));
    let voters = if rng.random_bool(0.7) { vec![1, 2, 3] } else { ids(rng) };
    let learners = if rng.random_bool(0.7) { vec![] } else { ids(rng) };
    let voters_outgoing = if rng.random_bool(0.7) { vec![] } else { ids(rng) };
    let learners_next = if rng.random_bool(0.7) { vec![] } else { ids(rng) };
    let members =
        ConfState { voters, learners, voters_outgoing, learners_next, ..ConfState::default() };
    metadata.set_conf_state(members);
    message
}

#[test]
fn no_peer_message_crashes_a_node() {
    for seed in seeds(10, 60) {
        let _seed = SeedGuard(seed);
        let mut rng = StdRng::seed_from_u64(seed);
        let mut cluster = Cluster::new(3, |_| {});
        cluster.propose(30, 8);
        cluster.converge();
        // Step only the target node, without its state machine, which could not decode a random
        // snapshot.
        let victim = rng.random_range(1..=3);
        let now = cluster.now;
        let running = cluster.peer(victim).running.as_mut().expect("running");
        for step in 0..600 {
            for _ in 0..rng.random_range(0..6) {
                let status = running.parts.handle().status();
                let near = (status.term, status.last_index, status.commit_index);
                running.parts.handle().step(message(&mut rng, victim, near));
            }
            running.turn(now + std::time::Duration::from_millis(step));
        }
    }
}
