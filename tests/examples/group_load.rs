//! A load generator that measures the group coordinator of a running broker.
//!
//! - `group_load PORT commits CONNECTIONS SECONDS`: each connection commits offsets back to back.
//! - `group_load PORT members COUNT`: clients join one group at once, until the group is stable.
//! - `group_load PORT groups COUNT`: creates one-member groups, which remain after the program
//!   exits.
//! - `group_load PORT outage`: one member commits offsets across a kill and restart of its broker.
//!
//! `scripts/compare groups` also runs it against Apache Kafka.

use std::{
    env, process, thread,
    time::{Duration, Instant},
};

use kafka_protocol::{
    messages::{
        HeartbeatRequest, JoinGroupRequest, JoinGroupResponse, OffsetCommitRequest,
        SyncGroupRequest, join_group_request::JoinGroupRequestProtocol,
        sync_group_request::SyncGroupRequestAssignment,
    },
    protocol::StrBytes,
};
use tidelog_tests::{
    groups::{await_coordinator, commit_request, group_id},
    wire::Wire,
};

const TOPIC: &str = "group-load";
/// A `ConsumerProtocolSubscription` v0 for `TOPIC`. It must be valid, because Kafka parses member
/// metadata.
const SUBSCRIPTION: &[u8] = b"\0\0\0\0\0\x01\0\x0agroup-load\xff\xff\xff\xff";
/// Number of threads that share the connections. It is small, to leave CPU for a broker on the same
/// machine.
const THREADS: usize = 2;
/// The interval between heartbeats, from which members learn of a rebalance.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(100);
/// A group counts as stable after this long without a rebalance.
const STABLE_AFTER: Duration = Duration::from_secs(1);
const MEMBER_ID_REQUIRED: i16 = 79;
const REBALANCE_IN_PROGRESS: i16 = 27;

fn main() {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let number = |index: usize| {
        let text = arguments.get(index).expect("see the top of this file");
        text.parse::<usize>().expect("a number")
    };
    let port = u16::try_from(number(0)).expect("a port");
    let mut wire = Wire::connect(port).expect("a broker");
    wire.create_topic(TOPIC, &[]).expect("a response"); // may already exist
    await_coordinator(&mut wire, TOPIC);
    match arguments.get(1).map(String::as_str) {
        Some("commits") => commits(port, number(2), Duration::from_secs(number(3) as u64)),
        Some("members") => members(port, number(2)),
        Some("groups") => groups(port, number(2)),
        Some("outage") => outage(port),
        _ => panic!("commits, members, groups or outage"),
    }
}

fn text(text: &str) -> StrBytes {
    StrBytes::from_string(text.to_owned())
}

/// Measures offset commits. Each connection is its own group, with one commit in flight at a time.
fn commits(port: u16, connections: usize, duration: Duration) {
    let load = move |thread: usize| {
        let indexes = (thread..connections).step_by(THREADS);
        let mut groups: Vec<(Wire, OffsetCommitRequest)> = indexes
            .map(|n| {
                (
                    Wire::connect(port).expect("a broker"),
                    commit_request(&format!("load-{n}"), TOPIC, 1, 7),
                )
            })
            .collect();
        let (began, mut waits_us) = (Instant::now(), Vec::new());
        while began.elapsed() < duration {
            let sent = Instant::now();
            for (wire, commit) in &mut groups {
                wire.send(commit, 8).expect("a broker that listens");
            }
            for (wire, _) in &mut groups {
                let response = wire.receive::<OffsetCommitRequest>(8).expect("a response");
                assert_eq!(response.topics[0].partitions[0].error_code, 0, "a commit is taken");
                waits_us.push(sent.elapsed().as_micros());
            }
        }
        waits_us
    };
    let threads: Vec<_> = (0..THREADS).map(|n| thread::spawn(move || load(n))).collect();
    let waits = threads.into_iter().flat_map(|thread| thread.join().expect("no failure"));
    let mut waits: Vec<_> = waits.collect();
    waits.sort_unstable();
    let rate = waits.len() as f64 / duration.as_secs_f64();
    let percentile = |percent: usize| waits[waits.len() * percent / 100] as f64 / 1000.0;
    eprintln!("{rate:.0} commits/s, p50 {} ms, p99 {} ms", percentile(50), percentile(99));
}

fn join_request(group: &str, member_id: StrBytes) -> JoinGroupRequest {
    let protocol = JoinGroupRequestProtocol::default()
        .with_name(text("range"))
        .with_metadata(SUBSCRIPTION.into());
    JoinGroupRequest::default()
        .with_group_id(group_id(group))
        .with_session_timeout_ms(60_000)
        .with_rebalance_timeout_ms(60_000)
        .with_member_id(member_id)
        .with_protocol_type(text("consumer"))
        .with_protocols(vec![protocol])
}

fn sync_request(group: &str, joined: &JoinGroupResponse) -> SyncGroupRequest {
    let assignment = |id: &StrBytes| {
        let assignment = SyncGroupRequestAssignment::default().with_member_id(id.clone());
        assignment.with_assignment(vec![9; 50].into())
    };
    SyncGroupRequest::default()
        .with_group_id(group_id(group))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_protocol_type(joined.protocol_type.clone())
        .with_protocol_name(joined.protocol_name.clone())
        .with_assignments(joined.members.iter().map(|one| assignment(&one.member_id)).collect())
}

/// Joins as clients do: retries with the member id from the `MEMBER_ID_REQUIRED` response.
fn join(wire: &mut Wire, group: &str) -> JoinGroupResponse {
    let first_response =
        wire.call(&join_request(group, StrBytes::default()), 9).expect("a response");
    assert_eq!(first_response.error_code, MEMBER_ID_REQUIRED);
    wire.call(&join_request(group, first_response.member_id), 9).expect("a response")
}

fn members(port: u16, count: usize) {
    let group = format!("crowd-{}", process::id());
    let mut wires: Vec<_> = (0..count).map(|_| Wire::connect(port).expect("a broker")).collect();
    let began = Instant::now();
    let spawn_member = |wire| {
        let group = group.clone();
        thread::spawn(move || join_until_stable(wire, &group))
    };
    let threads: Vec<_> = wires.drain(..).map(spawn_member).collect();
    let outcomes = threads.into_iter().map(|thread| thread.join().expect("no failure"));
    let outcomes: Vec<(i32, Instant)> = outcomes.collect();
    let (last, _) = outcomes.iter().max().expect("a member");
    assert!(outcomes.iter().all(|(generation, _)| generation == last), "all share the work");
    let took = outcomes.iter().map(|(_, since)| *since - began).max().expect("a member");
    eprintln!("{:.2} s until {count} members share the work", took.as_secs_f64());
}

/// Joins and syncs until a generation lasts without a rebalance. Returns that generation and the
/// time at which its assignment arrived.
fn join_until_stable(mut wire: Wire, group: &str) -> (i32, Instant) {
    let mut joined = join(&mut wire, group);
    loop {
        assert_eq!(joined.error_code, 0, "a member joins");
        let synced = wire.call(&sync_request(group, &joined), 5).expect("a response");
        let (mut code, stable_since) = (synced.error_code, Instant::now());
        while code == 0 {
            let beat = HeartbeatRequest::default()
                .with_group_id(group_id(group))
                .with_generation_id(joined.generation_id)
                .with_member_id(joined.member_id.clone());
            code = wire.call(&beat, 4).expect("a response").error_code;
            if code == 0 && stable_since.elapsed() > STABLE_AFTER {
                return (joined.generation_id, stable_since);
            }
            thread::sleep(HEARTBEAT_INTERVAL);
        }
        assert_eq!(code, REBALANCE_IN_PROGRESS);
        joined = wire.call(&join_request(group, joined.member_id), 9).expect("a response");
    }
}

fn groups(port: u16, count: usize) {
    let began = Instant::now();
    let load = move |thread: usize| {
        let mut wire = Wire::connect(port).expect("a broker");
        for number in (thread..count).step_by(64) {
            let group = format!("idle-{number}");
            let joined = join(&mut wire, &group);
            let synced = wire.call(&sync_request(&group, &joined), 5).expect("a response");
            assert_eq!(synced.error_code, 0);
            let commit = commit_request(&group, TOPIC, 1, 7)
                .with_generation_id_or_member_epoch(joined.generation_id)
                .with_member_id(joined.member_id);
            wire.call(&commit, 8).expect("a response");
        }
    };
    let threads: Vec<_> = (0..64).map(|n| thread::spawn(move || load(n))).collect();
    threads.into_iter().for_each(|thread| thread.join().expect("no failure"));
    eprintln!("{count} groups after {:?}", began.elapsed());
}

/// Prints how long the member could not commit. The member doesn't rejoin, because the restarted
/// broker loads it from the log.
fn outage(port: u16) {
    const GROUP: &str = "survivor";
    let mut wire = Wire::connect(port).expect("a broker");
    let joined = join(&mut wire, GROUP);
    assert_eq!(wire.call(&sync_request(GROUP, &joined), 5).expect("a response").error_code, 0);
    let commit = commit_request(GROUP, TOPIC, 1, 7)
        .with_generation_id_or_member_epoch(joined.generation_id)
        .with_member_id(joined.member_id);
    let commits = || {
        let response = Wire::connect(port).and_then(|mut wire| wire.call(&commit, 8));
        response.is_ok_and(|response| response.topics[0].partitions[0].error_code == 0)
    };
    assert!(commits(), "a member commits");
    eprintln!("committing");
    let mut last = Instant::now();
    while commits() {
        last = Instant::now();
    }
    while !commits() {
        thread::sleep(Duration::from_millis(1)); // leave CPU for the broker
    }
    eprintln!("{:.2} s without a commit", last.elapsed().as_secs_f64());
}
