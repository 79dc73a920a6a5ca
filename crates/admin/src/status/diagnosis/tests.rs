//! Tests the diagnosis with tables of clusters, each a change to a healthy one.

use tidelog_protocol::extensions::{
    disk_users::{DiskUser, Relief},
    loss::ListedLoss,
    mirror::{Difference, MirrorProblem, MirrorProblemKind, WayBack, WayBackReport},
    node_report::{NodeProblem, NodeReport},
    problem_facts::{FutureDate, ProblemFacts},
    problem_kinds::ProblemKind as Kind,
};
use tidelog_types::Offset;

use super::*;
use crate::{
    cluster_facts::{
        Contact, PartitionFacts, QuorumFacts,
        examples::{self, partition, three_nodes},
        topic_configs::SizeLimit,
    },
    transaction::open_in_partitions::OpenTransaction,
};

const MINUTE: Duration = Duration::from_mins(1);
const HOUR_MS: i64 = 3_600_000;

/// A change to a healthy cluster, the kinds of its findings in order (warnings in parentheses), and
/// pieces of their texts, remedies and commands.
type Case = (fn(&mut StatusFacts), &'static str, &'static [&'static str]);

fn check(cases: &[Case]) {
    for (number, (change, expected_kinds, pieces)) in cases.iter().enumerate() {
        let size_limit = Some(SizeLimit::Retention);
        let config = TopicConfig { min_insync_replicas: 2, size_limit, ..TopicConfig::default() };
        let (cluster, configs) = (three_nodes(), [("t".to_owned(), config)].into());
        let mut facts =
            StatusFacts { cluster, configs, stalled_after: MINUTE, ..Default::default() };
        change(&mut facts);
        let findings = diagnose(&facts);
        let kinds = findings.iter().map(|finding| match finding.severity {
            Severity::Problem => finding.name().to_owned(),
            Severity::Warning => format!("({})", finding.name()),
        });
        assert_eq!(Vec::from_iter(kinds).join(" "), *expected_kinds, "case {number}");
        findings.iter().for_each(assert_command_is_tested);
        let lines = findings.iter().map(|Finding { text, remedy, command, .. }| {
            let command = command.as_ref().map_or("none".to_owned(), ToString::to_string);
            format!("{text}\n{remedy}\n$ {command}\n")
        });
        let all = String::from_iter(lines);
        for piece in *pieces {
            assert!(all.contains(piece), "case {number} lacks {piece:?}:\n{all}");
        }
    }
}

/// A command that changes something is printed only for a kind whose row names a test.
fn assert_command_is_tested(finding: &Finding) {
    let Some(command) = finding.command.as_ref().map(ToString::to_string) else { return };
    let verb = command.split(' ').nth(2).unwrap_or_default();
    let only_reads = ["describe", "list", "verify"].contains(&verb);
    assert!(only_reads || finding.kind.row().advice_test.is_some(), "{finding:?}");
}

fn lose_majority(facts: &mut StatusFacts) {
    facts.cluster.quorum = QuorumFacts::Leaderless { voters: vec![1, 2, 3] };
    [2, 3].into_iter().for_each(|id| facts.cluster.kill(id));
}

fn refused() -> Contact {
    Contact::Unreachable("nothing listens there".to_owned())
}

#[test]
fn a_node_that_is_down_is_named_before_its_symptoms() {
    check(&[
        (|_| {}, "", &[]),
        (
            |it| it.cluster.kill_and_fence(3),
            "node_down under_replicated",
            &["node 3 at b3:9092 is down: nothing listens there", "bring back node 3;"],
        ),
        (|it| it.cluster.kill(3), "node_down under_replicated", &[]),
        (
            lose_majority,
            "node_down node_down majority_lost under_min_isr",
            &["node 2 at", "node 3 at", "start 1 of nodes 2, 3"],
        ),
        (
            |it| {
                lose_majority(it);
                it.cluster.partitions[0].leader = Some(2);
            },
            "node_down node_down majority_lost partitions_offline",
            &["bring back nodes 2, 3\n$ none"],
        ),
        (
            |it| it.cluster.quorum = QuorumFacts::Leaderless { voters: vec![1, 2, 3] },
            "no_controller",
            &[],
        ),
        (|it| it.cluster.node_mut(3).is_fenced = true, "node_cut_off under_replicated", &[]),
        (|it| it.cluster.set_contact(3, Contact::NotTried), "", &[]),
    ]);
}

#[test]
fn a_node_that_runs_but_fails_clients_is_not_called_down() {
    check(&[
        (
            |it| it.cluster.set_contact(3, refused()),
            "wrong_advertised_address",
            &["node 3 runs and tells clients to connect to b3:9092, but nothing listens there"],
        ),
        (
            |it| it.cluster.set_contact(3, Contact::OtherNode(1)),
            "wrong_advertised_address",
            &["but node 1 is there", "advertised.listeners"],
        ),
        (
            |it| {
                it.cluster.nodes.retain(|id, _| *id == 1);
                (it.cluster.partitions, it.cluster.server) = (Vec::new(), "host:1".to_owned());
                it.cluster.set_contact(1, refused());
            },
            "wrong_advertised_address",
            &["--advertise host:1"],
        ),
        (
            |it| it.cluster.set_contact(3, Contact::WrongProtocol("it closed".to_owned())),
            "wrong_protocol",
            &["the same security protocol"],
        ),
        (
            |it| {
                let problem = "wrong host name".to_owned();
                it.cluster.set_contact(3, Contact::Rejected { problem, remedy: "REMEDY" });
            },
            "node_rejects_client",
            &["but wrong host name\nREMEDY"],
        ),
    ]);
}

/// Fills the disk of node 2, which then sends no report, as Apache Kafka doesn't.
fn fill_disk(facts: &mut StatusFacts, usable_bytes: u64, topic_bytes: u64) {
    facts.cluster.node_mut(2).report = None;
    let size = TopicSize { largest_replica_bytes: topic_bytes / 2, bytes: topic_bytes };
    let disk = Some(DiskSpace { total_bytes: 1000, usable_bytes });
    let topics = [("t".to_owned(), size)].into();
    facts.storage.insert(2, Storage { disk, topics, loss: LossReport::default() });
}

#[test]
fn retention_is_suggested_only_where_it_frees_the_disk() {
    check(&[
        (|it| fill_disk(it, 50, 800), "", &[]),
        (
            |it| fill_disk(it, 49, 800),
            "disk_almost_full",
            &["$ tidelog topic alter t -c retention.bytes=200\n"],
        ),
        (|it| fill_disk(it, 49, 80), "disk_almost_full", &["$ none"]),
        (
            |it| {
                fill_disk(it, 49, 800);
                it.configs.values_mut().for_each(|config| config.segment_bytes = 201);
            },
            "disk_almost_full",
            &["$ none"],
        ),
        (
            |it| {
                fill_disk(it, 49, 800);
                let moving = partition("t", &[2, 1, 3], &[1, 3]);
                it.cluster.partitions = vec![PartitionFacts { adding: vec![2], ..moving }];
            },
            "disk_almost_full",
            &["$ tidelog cluster moves --cancel\n"],
        ),
        (
            |it| {
                fill_disk(it, 0, 800);
                *it.cluster.node_mut(2) = examples::node(2);
                it.cluster.add_problem(2, Kind::DiskFull);
            },
            "disk_full",
            &["node 2 is not ready: DETAIL", "$ none"],
        ),
        (
            |it| {
                it.cluster.add_problem(2, Kind::DiskFull);
                it.blocking_transactions.push(BlockingTransaction::Hanging(OpenTransaction {
                    partition: ("t".to_owned(), 0),
                    first_offset: 0,
                    producer_id: 1,
                    producer_epoch: 0,
                    coordinator_epoch: 0,
                }));
            },
            "disk_full transaction_blocks",
            &["no transaction ends on a full disk"],
        ),
    ]);
}

/// Lets the node report topic `t` with this relief, and a larger topic that only a trim relieves.
fn report_relief(facts: &mut StatusFacts, relief: Relief) {
    fill_disk(facts, 49, 800);
    let user = |topic: &str, bytes, relief| DiskUser { topic: topic.to_owned(), bytes, relief };
    *facts.cluster.node_mut(2) = examples::node(2);
    let users =
        vec![user("-large", 600, Relief::Trim { freed_bytes: 600 }), user("t", 300, relief)];
    facts.cluster.report_mut(2).disk_users = users;
}

fn report_future_date(facts: &mut StatusFacts) {
    let topic = "t".to_owned();
    let date = FutureDate {
        topic,
        partition: 3,
        date_ms: 4_086_000_000_000,
        trim_offset: 17,
        is_local: true,
    };
    let mut problem = Kind::RetentionBlocked.with_detail("DETAIL");
    problem.facts.future_date = Some(Box::new(date));
    facts.cluster.report_mut(1).problems.push(problem);
}

#[test]
fn a_full_disk_gets_the_remedy_that_destroys_least() {
    const LIMIT: Relief = Relief::Limit { is_local: false, limit: 150, freed_bytes: 100 };
    const COMPACTION: Relief = Relief::Compaction { uncompacted_bytes: 200 };
    check(&[
        (
            |it| report_relief(it, LIMIT),
            "disk_almost_full",
            &["frees 100 B of its 300 B", "$ tidelog topic alter t -c retention.bytes=150\n"],
        ),
        (|it| report_relief(it, COMPACTION), "disk_almost_full", &["compacts topic t", "$ none"]),
        (
            |it| report_relief(it, Relief::NoCompactionLag { uncompacted_bytes: 200 }),
            "disk_almost_full",
            &["$ tidelog topic alter t -c min.compaction.lag.ms=0\n"],
        ),
        (
            |it| {
                report_relief(it, COMPACTION);
                it.cluster.add_problem(2, Kind::CompactionBehind);
            },
            "disk_almost_full (compaction_behind)",
            &[
                "delete ALL records of topic -large",
                "$ tidelog topic trim --before end -- -large\n",
            ],
        ),
        (
            |it| {
                report_relief(it, Relief::Nothing);
                let on = |index, id| PartitionFacts { index, ..partition("-large", &[id], &[id]) };
                it.cluster.partitions = vec![on(0, 2), on(1, 3), on(2, 2)];
            },
            "disk_almost_full (single_copy)",
            &["$ tidelog topic trim -p 0 -p 2 --before end -- -large\n"],
        ),
        (
            |it| {
                report_relief(it, LIMIT);
                report_future_date(it);
            },
            "disk_almost_full (retention_blocked)",
            &[
                "stopped its retention\n$ none",
                "$ tidelog topic trim t --partition 3 --before 17\n",
            ],
        ),
    ]);
}

fn fill_disk_with_tiered_topic(facts: &mut StatusFacts) {
    fill_disk(facts, 49, 800);
    facts.configs.values_mut().for_each(|it| it.size_limit = Some(SizeLimit::LocalRetention));
}

fn report_local_limit(facts: &mut StatusFacts) {
    report_relief(facts, Relief::Limit { is_local: true, limit: 100, freed_bytes: 200 });
    facts.cluster.report_mut(2).disk_users.retain(|user| user.topic == "t");
}

#[test]
fn a_full_disk_never_suggests_deleting_the_history_of_a_tiered_topic() {
    check(&[
        (
            fill_disk_with_tiered_topic,
            "disk_almost_full",
            &["$ tidelog topic alter t -c local.retention.bytes=200\n"],
        ),
        (
            |it| {
                report_local_limit(it);
                it.cluster.add_problem(2, Kind::RemoteStoreFailing);
            },
            "disk_almost_full remote_store_failing",
            &["which topics you could delete\n$ none"],
        ),
        (
            |it| {
                report_local_limit(it);
                it.cluster.report_mut(2).is_store_on_data_disk = true;
            },
            "disk_almost_full (remote_store_on_data_disk)",
            &["which topics you could delete\n$ none", "in the data directory of node 2"],
        ),
    ]);
}

#[test]
fn failures_with_the_remote_store_are_problems_and_lag_is_a_warning() {
    check(&[(
        |it| {
            let kinds = Kind::ALL
                .iter()
                .filter(|kind| kind.row().metric_label.is_some_and(|it| it.contains("remote")));
            kinds.rev().for_each(|kind| it.cluster.add_problem(2, *kind));
        },
        "remote_sweep_failing remote_log_damaged remote_store_failing no_remote_store \
         (remote_upload_lagging)",
        &["node 2: DETAIL", "`tidelog group reset`", "set remote.storage.url"],
    )]);
}

#[test]
fn a_nodes_own_report_gets_its_remedy() {
    check(&[
        (
            |it| it.cluster.add_problem(2, Kind::DamagedPartitions),
            "partition_damaged",
            &["node 2: DETAIL", "LogDamaged"],
        ),
        (
            |it| {
                it.cluster.add_problem(2, Kind::DamagedPartitions);
                let operands = vec!["-a-0".to_owned(), "t-1".to_owned()];
                it.cluster.report_mut(2).problems[0].facts.accept_loss_operands = Some(operands);
            },
            "partition_damaged",
            &["node 2: DETAIL", "$ tidelog wal accept-loss --data-dir '/data dir' -- -a-0 t-1\n"],
        ),
        (
            |it| it.cluster.add_problem(2, Kind::TransactionMemory),
            "coordinator_memory_full",
            &["transaction.memory.max.bytes"],
        ),
        (
            |it| (1..=2).for_each(|id| it.cluster.add_problem(id, Kind::AclsNotEnforced)),
            "(acls_not_enforced)",
            &["on nodes 1, 2", "$ tidelog config set authorizer.mode=enforce\n"],
        ),
        (|it| it.cluster.add_problem(2, Kind::Unknown), "node_problem", &["DETAIL"]),
    ]);
}

fn set_clocks(facts: &mut StatusFacts, offsets: [Option<i64>; 3]) {
    facts.cluster.nodes.values_mut().zip(offsets).for_each(|(it, ms)| it.clock_offset_ms = ms);
}

#[test]
fn the_clock_that_differs_from_most_others_is_wrong() {
    check(&[
        (|it| set_clocks(it, [Some(0), Some(30_000), Some(-30_000)]), "", &[]),
        (
            |it| set_clocks(it, [Some(0), Some(0), Some(-HOUR_MS)]),
            "clock_wrong",
            &["the clock of node 3 is 1h behind the others"],
        ),
        (
            |it| set_clocks(it, [Some(HOUR_MS); 3]),
            "(clock_wrong)",
            &["the clock of this machine is 1h behind the cluster's"],
        ),
        (
            |it| set_clocks(it, [Some(HOUR_MS), None, None]),
            "(clock_wrong)",
            &["the clock of node 1 is 1h ahead of this machine's"],
        ),
        (|it| set_clocks(it, [Some(i64::MIN), Some(0), Some(0)]), "clock_wrong", &[]),
    ]);
}

fn set_racks(facts: &mut StatusFacts, racks: &str) {
    let nodes = facts.cluster.nodes.values_mut().zip(racks.chars());
    nodes.for_each(|(node, rack)| node.rack = Some(rack.to_string()));
}

#[test]
fn risks_are_warnings_and_follow_the_problems() {
    check(&[
        (|it| set_racks(it, "abc"), "", &[]),
        (|it| set_racks(it, "aba"), "(voters_in_one_rack)", &["2 of 3 voters are in rack a"]),
        (
            |it| {
                set_racks(it, "aaa");
                it.cluster.partitions =
                    vec![partition("-a", &[1], &[1]), partition("b", &[2], &[])];
            },
            "partitions_offline (voters_in_one_rack) (single_copy)",
            &["$ tidelog cluster recover\n", "$ tidelog topic alter --replicas 3 -- -a b\n"],
        ),
    ]);
}

/// Gives the cluster one node for each character, and `t` these replicas.
fn place(facts: &mut StatusFacts, racks: &str, replicas: &[i32]) {
    facts.cluster.nodes = (1..=racks.len() as i32).map(|id| (id, examples::node(id))).collect();
    set_racks(facts, racks);
    facts.cluster.partitions = vec![partition("t", replicas, replicas)];
}

#[test]
fn a_partition_that_depends_on_one_rack_is_named_with_its_repair() {
    check(&[
        (|it| place(it, "abcc", &[1, 2, 4]), "", &[]),
        (
            |it| place(it, "abcc", &[1, 3, 4]),
            "(replicas_in_one_rack)",
            &["rack c would stop the writes to 1 partition: t-0", "$ tidelog cluster rebalance\n"],
        ),
        (|it| place(it, "abcc", &[3, 4]), "(replicas_in_one_rack)", &["take 1 of them offline"]),
        (
            |it| {
                place(it, "abcc", &[1, 3, 4]);
                it.cluster.kill_and_fence(2);
            },
            "node_down (replicas_in_one_rack)",
            &["bring back node 2. Then spread"],
        ),
        (
            |it| {
                place(it, "abcc", &[2, 1, 3, 4]);
                it.configs.entry("t".to_owned()).or_default().min_insync_replicas = 3;
            },
            "(replicas_in_one_rack)",
            &["no placement on these brokers avoids that"],
        ),
        // One warning is enough for two racks.
        (|it| place(it, "abab", &[1, 2, 3]), "(voters_in_one_rack)", &["run nodes in three racks"]),
        (
            |it| {
                place(it, "abcc", &[1, 3, 4]);
                it.cluster.partitions.push(partition("single", &[1], &[1]));
                it.cluster.kill_and_fence(2);
            },
            "node_down (replicas_in_one_rack) (single_copy)",
            &["bring back node 2. Then add replicas"],
        ),
    ]);
}

fn start_move(facts: &mut StatusFacts, idle: Duration) {
    let moving = PartitionFacts { adding: vec![3], ..partition("t", &[3, 1, 2], &[1, 2]) };
    facts.cluster.partitions = vec![moving];
    facts.cluster.report_mut(3).reassignment_idle = Some(idle);
}

#[test]
fn a_move_is_a_problem_only_if_it_stands_still() {
    check(&[
        (|it| start_move(it, MINUTE / 2), "", &[]),
        (|it| start_move(it, MINUTE), "move_stalled", &["no records for 1m: t-0", "--cancel\n"]),
        (
            |it| {
                start_move(it, MINUTE);
                it.is_throttled = true;
            },
            "move_stalled",
            &["$ tidelog cluster moves --throttle off\n"],
        ),
        (
            |it| {
                start_move(it, Duration::ZERO);
                it.cluster.kill_and_fence(3);
            },
            "node_down move_stalled",
            &["can't move to node 3, because it is down", "$ tidelog cluster moves --cancel\n"],
        ),
    ]);
}

fn stall_group(facts: &mut StatusFacts, duration: Duration, member: Option<&str>) {
    let (group_id, topic) = ("-a b".to_owned(), "t".to_owned());
    let stall = StalledGroup { group_id, topic, partition: 0, offset: Offset(7), duration };
    let rebalances = vec!["12:00: session expired, app at host".to_owned()];
    let member = member.map(str::to_owned);
    facts.stuck_groups.push(StuckGroup {
        stall,
        member,
        is_share_group: false,
        lacks_commit: false,
        rebalances,
    });
}

#[test]
fn a_stuck_group_is_a_problem_once_a_poll_would_have_ended() {
    check(&[
        (
            |it| stall_group(it, MINUTE, Some("app at host")),
            "(group_stuck)",
            &["app at host", "group reset --topic=t --partition=0 --skip=7 --running -- '-a b'\n"],
        ),
        (
            |it| stall_group(it, 5 * MINUTE, None),
            "group_stuck",
            &["group is rebalancing", "last rebalances: 12:00: session expired, app at host"],
        ),
        (
            |it| (0..8).for_each(|_| stall_group(it, 5 * MINUTE, None)),
            "group_stuck group_stuck group_stuck group_stuck group_stuck group_stuck",
            &["3 more stuck groups"],
        ),
    ]);
}

#[test]
fn a_remedy_is_offered_only_if_it_can_work_now() {
    check(&[
        (
            lose_majority,
            "node_down node_down majority_lost under_min_isr",
            &["settings and data directory\n$ none"],
        ),
        (
            |it| {
                it.cluster.partitions = vec![partition("t", &[3], &[3])];
                it.cluster.kill_and_fence(3);
            },
            "node_down partitions_offline (single_copy)",
            &["node.accept.loss=true", "recover`\n$ none", "node 3. Then add", "fails\n$ none"],
        ),
        (
            |it| {
                it.cluster.kill_and_fence(3);
                it.leaving.insert(3);
            },
            "node_down under_replicated",
            &["there\nthe node is being removed"],
        ),
        (
            |it| it.storage.entry(2).or_default().loss.truncated_files = 1,
            "records_truncated",
            &["`tidelog wal truncated --data-dir '/data dir' --records`"],
        ),
    ]);
}

/// Adds the mirror `m`. Its last round has this age. A problem's remedy follows a semicolon.
fn add_mirror(facts: &mut StatusFacts, minutes: u64, problems: &[(MirrorProblemKind, &str)]) {
    let problem = |&(kind, text): &(MirrorProblemKind, &str)| {
        let (cause, remedy) = text.split_once("; ").unzip();
        MirrorProblem::new(kind, None, cause.unwrap_or(text).to_owned()).with_remedy(remedy)
    };
    let mut mirror = MirrorReport {
        round_age_ms: Some(minutes * 60_000),
        round_waits_for: Some("t-0 is behind".to_owned()),
        problems: problems.iter().map(problem).collect(),
        ..MirrorReport::default()
    };
    mirror.definition.name.push('m');
    facts.mirrors.push(mirror);
}

#[test]
fn a_mirror_has_one_finding_for_each_kind_of_problem_or_else_for_an_old_round() {
    use MirrorProblemKind::{Failing, SourceWritten, Stopped, Unverified};
    check(&[
        (|facts| add_mirror(facts, 0, &[]), "", &[]),
        (
            |facts| {
                add_mirror(facts, 0, &[]);
                let (text, names) = ("Fewer".to_owned(), vec!["t".to_owned()]);
                facts.mirrors[0].differences.push(Difference {
                    text,
                    names,
                    count: 3,
                    are_topics: true,
                });
            },
            "(mirror_differs)",
            &["differs from its source: Fewer: t, and 2 more\n"],
        ),
        (|facts| add_mirror(facts, 2, &[]), "(mirror_behind)", &["are 2m old: t-0 is behind\n"]),
        (|facts| add_mirror(facts, 15, &[]), "mirror_behind", &["$ tidelog mirror describe m\n"]),
        (
            |facts| add_mirror(facts, 15, &[(Stopped, "a; b"), (Stopped, "c"), (Failing, "d")]),
            "mirror_stopped mirror_failing",
            &[": a (and more)\nb\n", ": d\nremove the cause"],
        ),
        (
            |facts| add_mirror(facts, 0, &[(Unverified, "a; b")]),
            "(mirror_unverified)",
            &["$ tidelog mirror verify m\n"],
        ),
        (
            |facts| {
                add_mirror(facts, 15, &[(SourceWritten, "a; b")]);
                facts.mirrors[0].is_promoted = true;
            },
            "mirror_source_written",
            &[],
        ),
        (
            |facts| {
                add_mirror(facts, 0, &[]);
                (facts.mirrors[0].round_age_ms, facts.mirrors[0].lag_ms) = (None, 86_400_000);
            },
            "(mirror_behind)",
            &["has copied no group offsets yet"],
        ),
    ]);
}

#[test]
fn a_way_back_is_reported_if_it_is_broken_silent_or_behind() {
    use MirrorProblemKind::{Failing, Stopped};
    /// Adds a promoted mirror, whose copier has sent its last report this many seconds ago.
    fn add(facts: &mut StatusFacts, seconds: u64, report: Option<WayBackReport>) -> &mut WayBack {
        add_mirror(facts, 0, &[]);
        facts.mirrors[0].is_promoted = true;
        let way_back = WayBack { report, report_age_ms: seconds * 1000, needs_copier: true };
        facts.mirrors[0].way_back.insert(way_back)
    }
    fn report(minutes: u64, kinds: &[MirrorProblemKind]) -> WayBackReport {
        let problem =
            |kind: &MirrorProblemKind| MirrorProblem::new(*kind, None, format!("{kind:?}"));
        WayBackReport {
            topics: 1,
            round_age_ms: minutes * 60_000,
            round_waits_for: Some("t-0 is behind".to_owned()),
            problems: kinds.iter().map(problem).collect(),
            ..WayBackReport::default()
        }
    }
    const START: &[&str] = &["no report for 30 s", "run `tidelog mirror copy-back m`"];
    check(&[
        (|facts| _ = add(facts, 29, Some(report(0, &[]))), "", &[]),
        (|facts| _ = add(facts, 29, None), "", &[]),
        (|facts| _ = add(facts, 30, None), "way_back_broken", START),
        (|facts| _ = add(facts, 30, Some(report(15, &[Failing]))), "way_back_broken", START),
        (|facts| add(facts, 30, Some(report(15, &[Stopped]))).needs_copier = false, "", &[]),
        (
            |facts| _ = add(facts, 0, Some(report(15, &[Failing, Stopped]))),
            "way_back_broken",
            &["is broken: Stopped (and more)\n", "$ tidelog mirror describe m\n"],
        ),
        (
            |facts| _ = add(facts, 0, Some(report(2, &[]))),
            "(way_back_behind)",
            &["group offsets 2m: t-0 is behind\n", "`tidelog mirror copy-back m`"],
        ),
        (|facts| _ = add(facts, 0, Some(report(15, &[]))), "way_back_behind", &[]),
    ]);
}

#[test]
fn a_mirrors_advice_follows_its_fields_and_not_its_words() {
    fn add(facts: &mut StatusFacts, is_recorded_loss: bool) {
        add_mirror(facts, 0, &[]);
        let kind = MirrorProblemKind::SourceWritten;
        let mut problem = MirrorProblem::new(kind, None, "group a; b".into()).with_remedy("act");
        problem.is_recorded_loss = is_recorded_loss;
        facts.mirrors[0].problems.push(problem);
        facts.cluster.add_problem(1, Kind::MirrorSourceWritten);
    }
    check(&[
        (|facts| add(facts, true), "mirror_source_written", &["DETAIL"]),
        (
            |facts| add(facts, false),
            "mirror_source_written mirror_source_written",
            &[": group a; b\nact\n"],
        ),
    ]);
}

/// Sends a problem over the wire from node 1.
fn receive(facts: &mut StatusFacts, kind: Kind, detail: &str, typed: ProblemFacts) {
    let report = facts.cluster.report_mut(1);
    report.problems.push(NodeProblem { kind, detail: detail.into(), facts: typed });
    *report = NodeReport::from_tagged_fields(&report.to_tagged_fields()).unwrap();
}

fn loss() -> ListedLoss {
    ListedLoss {
        kind: "offset_invalid".into(),
        topic: Some("t".into()),
        partition: Some(1),
        subject: "g".into(),
        offsets: vec![(5, 9)],
        detail: "skipped".into(),
        ..ListedLoss::default()
    }
}

#[test]
fn the_facts_of_a_problem_choose_the_advice_and_its_words_do_not() {
    const WORDS: &str = "recorded loss: the store is lost";
    const RESET: &str = "$ tidelog group reset --topic=t --partition=1 --to=5 g\n";
    check(&[
        (
            |facts| receive(facts, Kind::RemoteLogDamaged, WORDS, ProblemFacts::default()),
            "remote_log_damaged",
            &["put the object back", "$ none"],
        ),
        (
            |facts| {
                let typed = ProblemFacts { is_store_lost: true, ..ProblemFacts::default() };
                receive(facts, Kind::RemoteLogDamaged, "other words", typed);
            },
            "remote_log_damaged",
            &["gone for good", "$ none"],
        ),
        (
            |facts| {
                // A note travels after the other problems, and so must its facts.
                facts.cluster.add_problem(1, Kind::UnreadAtRisk);
                let loss = Some(loss().into());
                let typed =
                    ProblemFacts { is_recorded_loss: true, loss, ..ProblemFacts::default() };
                receive(facts, Kind::OffsetInvalid, "other words", typed);
            },
            "offset_invalid (unread_at_risk)",
            &["other words\n", RESET],
        ),
    ]);
}

#[test]
fn a_streams_group_that_is_shutting_down_is_a_warning() {
    check(&[(
        |facts| drop(facts.stopping_groups.insert("app".into(), "a member has failed".into())),
        "(group_shutting_down)",
        &["a member has failed", "stop all instances"],
    )]);
}
