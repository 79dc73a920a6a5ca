//! Tests added partitions and `group reset --running` with seven libraries side by side.
//!
//! Each library and protocol has its own group. Its programs start at `latest`, print each value,
//! and never get past the value `poison`.

use std::{
    collections::BTreeSet,
    process::Command,
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

use kafka_protocol::messages::{
    JoinGroupRequest, LeaveGroupRequest, join_group_request::JoinGroupRequestProtocol,
};
use rustix::process::Signal;
use serde_json::Value;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{
        PROGRAM_TIMEOUT, finish, java, python, run, tidelog, tool, wait_until, wait_with_backoff,
    },
    groups::group_id,
    machine::expect_jvms,
    node::Options,
    status::assert_no_group_misses_records,
    topics::{NewTopic, leader_of},
    wire::{Wire, produce_request, text},
};

use crate::running::Running;

const TOPIC: &str = "work";
const CLIENTS: [(&str, &str); 8] = [
    ("java", "classic"),
    ("java", "consumer"),
    ("librdkafka", "classic"),
    ("librdkafka", "consumer"),
    ("franz", "classic"),
    ("franz", "consumer"),
    ("sarama", "classic"),
    ("kafka-python", "classic"),
];
/// franz-go is cooperative by default. A static member rejoins without MEMBER_ID_REQUIRED, which
/// makes Java and librdkafka drop their partitions.
const COOPERATIVE_CLIENTS: [(&str, &str); 6] = [
    ("franz", "classic"),
    ("franz-static", "classic"),
    ("java-cooperative-static", "classic"),
    ("librdkafka-cooperative-static", "classic"),
    ("kafka-python-cooperative", "classic"),
    ("sarama-cooperative", "classic"),
];
const EAGER_CLIENTS: [(&str, &str); 4] = [
    ("kafka-python", "classic"),
    ("kafka-python-static", "classic"),
    ("aiokafka", "classic"),
    ("kafka-go", "classic"),
];

#[test]
#[ignore = "slow"]
fn running_and_stopped_groups_miss_nothing_while_a_topic_grows_and_their_coordinator_dies() {
    let mut cluster = start_cluster(2);
    let bootstrap = cluster.bootstrap();
    let stopped = start_groups(&cluster, "stopped", 1);
    feed_until_committed(&cluster, &stopped, 2);
    stop(stopped);
    let mut running = start_groups(&cluster, "running", 1);
    feed_until_committed(&cluster, &running, 2);

    let (partitions, rounds) = (AtomicUsize::new(2), AtomicUsize::new(0));
    let written = thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for count in [4, 6] {
                let coordinator = leader_of(&cluster[1], "__consumer_offsets", 0);
                run(command(&bootstrap, &format!("topic alter work -p {count} --yes")), "");
                if count == 6 {
                    cluster[coordinator].kill();
                }
                partitions.store(count, Relaxed);
                let until = rounds.load(Relaxed) + 3;
                wait_until("writes go on", CLUSTER_TIMEOUT, || rounds.load(Relaxed) >= until);
            }
            cluster.restart();
        });
        let mut written = Vec::new();
        while !operator.is_finished() {
            for partition in 0..partitions.load(Relaxed) {
                let values = Vec::from_iter((written.len()..).take(20).map(|it| it.to_string()));
                run(
                    command(&bootstrap, &format!("produce work -p {partition}")),
                    &values.join("\n"),
                );
                written.extend(values);
            }
            rounds.fetch_add(1, Relaxed);
        }
        written
    });
    await_values(&mut running, &written);
    drop(running);
    await_values(&mut start_groups(&cluster, "stopped", 1), &written);
}

#[test]
#[ignore = "slow"]
fn a_group_that_restarts_before_all_partitions_have_a_commit_reads_no_old_record() {
    let cluster = start_cluster(3);
    (0..3).for_each(|partition| _ = write(&cluster, partition, "old", 0));
    for active_partitions in [1, 3] {
        let groups = start_groups(&cluster, "latest", 1);
        feed_until_committed(&cluster, &groups, active_partitions);
        groups.iter().for_each(|group| assert!(!group.has_read(&["old"]), "{}", group.name));
        stop(groups);
    }
}

/// These members commit more often than they send heartbeats, so a rejected commit tells them of
/// the reset. franz-go then rejoins without its id, but with its partitions.
#[test]
fn cooperative_members_that_keep_committing_follow_a_reset() {
    let cluster = start_cluster(2);
    let mut groups = start_groups_of(COOPERATIVE_CLIENTS, &cluster, "busy", 1);
    feed_until_committed(&cluster, &groups, 2);
    let poison = write(&cluster, 0, "poison", 0);
    write(&cluster, 0, "behind", 0);
    await_values(&mut groups, &["poison"]);
    for group in &groups {
        group.await_described(&cluster, |it| it["partitions"][0]["committed"] == poison);
    }
    let bootstrap = cluster.bootstrap();
    thread::scope(|scope| {
        for Group { name, .. } in &groups {
            let reset = format!("group reset {name} --running -p 0 --skip {poison} --yes");
            let reset = command(&bootstrap, &reset);
            scope.spawn(|| run(reset, ""));
        }
        for group in &groups {
            wait_until(&format!("{} skips the poison", group.name), CLUSTER_TIMEOUT, || {
                write(&cluster, 1, "more", 0);
                group.has_read(&["behind"])
            });
        }
    });
    await_values(&mut groups, &["behind"]);
}

/// Here the reset fails a JoinGroup, after which librdkafka and kafka-python keep their partitions
/// too. kafka-python does so even with an eager assignor.
#[test]
#[ignore = "slow"]
fn members_that_are_rejoining_follow_a_reset() {
    let cluster = start_cluster(2);
    let old = ["old-0", "old-1"];
    old.iter().enumerate().for_each(|(partition, value)| _ = write(&cluster, partition, value, 0));
    let mut groups = Vec::from(start_groups_of(COOPERATIVE_CLIENTS, &cluster, "rejoining", 1));
    groups.extend(start_groups_of(EAGER_CLIENTS, &cluster, "rejoining", 1));
    feed_until_committed(&cluster, &groups, 2);
    let mut coordinator = cluster[leader_of(&cluster[1], "__consumer_offsets", 0)].wire();
    let leaves = Vec::from_iter(groups.iter().map(|it| block_rebalance(&mut coordinator, it)));
    run(command(&cluster.bootstrap(), "topic alter work -p 3 --yes"), "");
    thread::scope(|scope| {
        for group in &groups {
            group.await_described(&cluster, |it| it["state"] == "PreparingRebalance");
            assert!(!group.has_read(&old[..1]) && !group.has_read(&old[1..]), "{}", group.name);
            let reset = format!("group reset {} --running --to start --yes", group.name);
            let reset = command(&cluster.bootstrap(), &reset);
            scope.spawn(|| run(reset, ""));
        }
    });
    for leave in leaves {
        coordinator.call(&leave, 1).expect("a response");
    }
    await_values(&mut groups, &old);
}

#[test]
#[ignore = "slow"]
fn three_members_skip_a_poison_record_and_rewind_by_an_hour_without_a_restart() {
    let cluster = start_cluster(3);
    let recent = ["recent-0", "recent-1", "recent-2"];
    for (partition, value) in recent.iter().enumerate() {
        write(&cluster, partition, "old", 120);
        write(&cluster, partition, value, 30);
    }
    let mut groups = start_groups(&cluster, "moved", 3);
    await_three_owners(&cluster, &groups);
    feed_until_committed(&cluster, &groups, 3);
    let poison = write(&cluster, 0, "poison", 0);
    write(&cluster, 0, "behind", 0);
    await_values(&mut groups, &["poison"]);
    for group in &groups {
        group.await_described(&cluster, |it| it["partitions"][0]["committed"] == poison);
        assert!(!group.has_read(&["behind"]) && !group.has_read(&recent), "{}", group.name);
    }
    for (target, expected) in
        [(&*format!("-p 0 --skip {poison}"), &["behind"][..]), ("--to -1h", &recent[..])]
    {
        thread::scope(|scope| {
            for Group { name, .. } in &groups {
                let reset = command(
                    &cluster.bootstrap(),
                    &format!("group reset {name} --running {target} --yes"),
                );
                scope.spawn(|| run(reset, ""));
            }
        });
        await_values(&mut groups, expected);
        await_three_owners(&cluster, &groups);
    }
    groups.iter().for_each(|group| assert!(!group.has_read(&["old"]), "{}", group.name));
}

#[test]
fn a_streams_task_misses_nothing_when_the_smaller_of_its_topics_grows() {
    let cluster = start_cluster(1);
    let tidelog = |line: &str, input: &str| run(command(&cluster.bootstrap(), line), input);
    NewTopic::new("wide", 3, 3).create(&cluster[1]);
    write(&cluster, 0, "old", 0);
    let mut program = java("streams", "LatestMerger");
    program.arg(cluster.bootstrap());
    let process = Running::start(program);
    let mut groups = [Group { name: "merger".into(), protocol: "streams", process }];
    wait_until("the tasks run", CLUSTER_TIMEOUT, || {
        tidelog("produce work", "first");
        tidelog("produce wide -p 1", "second");
        tidelog("produce wide -p 2", "third");
        groups[0].has_read(&["first", "second", "third"])
    });

    groups[0].process.signal(Signal::STOP); // so that it finds the partition after the write
    tidelog("topic alter work -p 2 --yes", "");
    wait_until("the new partition takes a record", CLUSTER_TIMEOUT, || {
        finish(command(&cluster.bootstrap(), "produce work -p 1"), "added").status.success()
    });
    groups[0].process.signal(Signal::CONT);
    await_values(&mut groups, &["added"]);
    assert!(!groups[0].has_read(&["old"]));

    // The third task still lacks its partition, and must commit the other one.
    groups[0].await_described(&cluster, |described| {
        let partitions = described["partitions"].as_array().into_iter().flatten();
        partitions.filter(|it| it["committed"].as_i64() > Some(0) && it["lag"] == 0).count() == 4
    });
    tidelog("topic trim work --before end --yes", "");
    assert_no_group_misses_records(&[&cluster[1], &cluster[2], &cluster[3]]);
    assert_eq!(tidelog("loss list -o json", "").trim(), "[]");
}

/// A process with all members of a group.
struct Group {
    name: String,
    protocol: &'static str,
    process: Running,
}

impl Group {
    fn has_read(&self, values: &[impl AsRef<str>]) -> bool {
        let output = self.process.output();
        let read = BTreeSet::from_iter(output.lines());
        values.iter().all(|value| read.contains(value.as_ref()))
    }

    /// Returns null if the command fails.
    fn describe(&self, cluster: &Cluster) -> Value {
        let describe = format!("group describe {} -o json", self.name);
        let output = finish(command(&cluster.bootstrap(), &describe), "");
        serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()[0].clone()
    }

    fn await_described(&self, cluster: &Cluster, condition: impl Fn(&Value) -> bool) {
        let mut last = Value::Null;
        wait_with_backoff(&format!("{} is as expected", self.name), CLUSTER_TIMEOUT, || {
            let described = self.describe(cluster);
            if described != last {
                eprintln!("{described}"); // shown only if the test fails
                last = described;
            }
            last["type"] == self.protocol && condition(&last)
        });
    }
}

fn start_cluster(partitions: usize) -> Cluster {
    expect_jvms(2);
    let options = Options::default().set("offsets.topic.num.partitions", "1").keep_leaders();
    let cluster = Cluster::start(3, options.expect_torn_tails().expect_node_failures());
    NewTopic::new(TOPIC, partitions, 3).create(&cluster[1]);
    cluster
}

fn start_groups(cluster: &Cluster, label: &str, members: usize) -> [Group; CLIENTS.len()] {
    start_groups_of(CLIENTS, cluster, label, members)
}

/// Returns when each group has a member. On a busy machine, a JVM can take a minute to get there.
fn start_groups_of<const N: usize>(
    clients: [(&str, &'static str); N],
    cluster: &Cluster,
    label: &str,
    members: usize,
) -> [Group; N] {
    let mut groups = clients.map(|(library, protocol)| {
        let mut program = match library.trim_end_matches("-static").trim_end_matches("-cooperative")
        {
            "java" => java("java", "clients.Latest"),
            "franz" | "sarama" | "kafka-go" => Command::new(tool("go/latest")),
            _ => python("tests/clients/python/latest.py"),
        };
        let name = format!("{label}-{library}-{protocol}");
        program.args([&cluster.bootstrap(), library, protocol, &name, &members.to_string()]);
        Group { name, protocol, process: Running::start(program) }
    });
    for group in &mut groups {
        wait_with_backoff(&format!("{} has a member", group.name), PROGRAM_TIMEOUT, || {
            group.process.assert_running();
            group.describe(cluster)["members"][0].is_object()
        });
    }
    groups
}

/// Makes a group's rebalances wait for a client that has only got its member id. Returns the
/// request that ends this.
fn block_rebalance(coordinator: &mut Wire, group: &Group) -> LeaveGroupRequest {
    let assignors = ["range", "roundrobin", "cooperative-sticky"];
    let protocols = assignors.map(|name| JoinGroupRequestProtocol::default().with_name(text(name)));
    let join = JoinGroupRequest::default()
        .with_group_id(group_id(&group.name))
        .with_session_timeout_ms(300_000)
        .with_protocol_type(text("consumer"))
        .with_protocols(protocols.into());
    let member_id = coordinator.call(&join, 5).expect("a response").member_id;
    assert!(!member_id.is_empty(), "{}", group.name);
    LeaveGroupRequest::default().with_group_id(join.group_id).with_member_id(member_id)
}

fn stop(groups: [Group; CLIENTS.len()]) {
    groups.into_iter().for_each(|group| drop(group.process.finish()));
}

/// Writes to the first partitions until each group has read and committed in all of them.
fn feed_until_committed(cluster: &Cluster, groups: &[Group], partitions: usize) {
    let probes = Vec::from_iter((0..partitions).map(|index| format!("probe-{index}")));
    for group in groups {
        group.await_described(cluster, |described| {
            probes
                .iter()
                .enumerate()
                .for_each(|(index, probe)| _ = write(cluster, index, probe, 0));
            let has_commit = |index: usize| described["partitions"][index]["committed"].is_i64();
            group.has_read(&probes) && (0..partitions).all(has_commit)
        });
    }
}

fn await_three_owners(cluster: &Cluster, groups: &[Group]) {
    for group in groups {
        group.await_described(cluster, |it| it["state"] == "Stable" && owners(it) == 3);
    }
}

/// Counts the members that own a partition.
fn owners(described: &Value) -> usize {
    let partitions = described["partitions"].as_array().into_iter().flatten();
    BTreeSet::from_iter(partitions.filter_map(|partition| partition["member"].as_str())).len()
}

fn await_values(groups: &mut [Group], values: &[impl AsRef<str>]) {
    for group in groups {
        let what = format!("{} reads {} and the rest", group.name, values[0].as_ref());
        wait_until(&what, CLUSTER_TIMEOUT, || {
            group.process.assert_running();
            group.has_read(values)
        });
    }
}

/// Writes one record, and returns its offset.
fn write(cluster: &Cluster, partition: usize, value: &str, age_minutes: i64) -> i64 {
    let mut batch = Batch::new(vec![value.into()]);
    batch.timestamp_ms -= age_minutes * 60_000;
    let mut request = produce_request(TOPIC, batch.encode().freeze(), -1);
    request.topic_data[0].partition_data[0].index = partition as i32;
    let mut offset = -1;
    wait_until("the leader takes a record", CLUSTER_TIMEOUT, || {
        let mut leader = cluster[leader_of(&cluster[1], TOPIC, partition)].wire();
        let response = leader.call(&request, 9).expect("a response");
        offset = response.responses[0].partition_responses[0].base_offset;
        offset >= 0
    });
    offset
}

fn command(bootstrap: &str, arguments: &str) -> Command {
    let mut command = Command::new(tidelog());
    command.args(arguments.split(' ')).args(["-b", bootstrap]);
    command
}
