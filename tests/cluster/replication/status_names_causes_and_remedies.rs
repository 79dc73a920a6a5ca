//! Tests that `status`, `cluster can-stop` and `cluster recover` name what is wrong with a real
//! cluster, and that their remedies work.

use std::{
    fs,
    time::{Duration, Instant},
};

use tidelog_security::tls::CertificateAuthority;
use tidelog_testkit::check_speed;
use tidelog_tests::{
    batch::Batch,
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{root, wait_until},
    groups::{await_coordinator, commit_request, join_alone, leave},
    node::{Node, Options},
    ports,
    status::{Finding, run_line, unwrapped, wait_for_finding, wait_for_findings, wait_until_fixed},
    topics::{NewTopic, wait_until_all, wait_until_in_sync},
};

use crate::{
    REPLICAS,
    node_certificates::DAY,
    options,
    requests::{produce_to, reassign, write_at},
};

const TOPIC: &str = "orders";
const UNHEALTHY: i32 = 5;
const CLOCK_AHEAD: &str = "TIDELOG_TEST_CLOCK_AHEAD_MS";

#[test]
fn each_problem_is_named_and_ends_with_its_remedy() {
    let options = options().expect_log("this node's clock differs from the time of a majority");
    let mut cluster = Cluster::start(3, options.set("broker.rack", "east"));
    let one_rack = wait_for_finding(&flags(&cluster), "voters_in_one_rack");
    assert!(one_rack.text.starts_with("3 of 3 voters are in rack east"), "{one_rack:?}");
    a_single_copy(&cluster);
    a_move_that_stands_still(&cluster);
    a_wrong_address_and_a_wrong_clock(&mut cluster);
    one_and_then_two_nodes_down(&mut cluster);
    // The restarts have moved two nodes to other racks.
    wait_for_findings(&flags(&cluster), <[Finding]>::is_empty);
    let (code, text) = tidelog(&cluster, "status");
    let row = |node: usize| text.lines().find(|line| line.contains(&format!(" {node}  127.0.0.1")));
    for (node, rack) in [(1, "east"), (2, "north"), (3, "west")] {
        let cells = ["  up  ", rack, env!("CARGO_PKG_VERSION")];
        let is_disk =
            |line: &str| line.starts_with(&format!("{node:4}  ")) && line.contains(" free ");
        assert!(text.lines().any(is_disk), "{text}");
        assert!(row(node).is_some_and(|row| cells.iter().all(|it| row.contains(it))), "{text}");
    }
    assert_eq!((code, text.matches(" controller ").count()), (0, 1), "{text}");
}

fn a_single_copy(cluster: &Cluster) {
    NewTopic::on(TOPIC, &[&[2]]).create(&cluster[1]);
    let single = wait_for_finding(&flags(cluster), "single_copy");
    assert_eq!(single.text, "1 topic with a single copy: orders");
    // Waiting can't help, so the command doesn't wait.
    let (code, text) = tidelog(cluster, "cluster can-stop 2 --wait=1h");
    assert!(code == UNHEALTHY && text.contains("1 partition would go offline: orders-0"), "{text}");
    assert_eq!(tidelog(cluster, "cluster can-stop 9").0, 3);
    single.run_command("--yes");
    wait_until_fixed(&flags(cluster), "single_copy");
    for line in documented("tidelog cluster can-stop ") {
        let (code, text) = tidelog(cluster, &line);
        assert_eq!(code, 0, "{line}: {text}");
    }
}

fn a_move_that_stands_still(cluster: &Cluster) {
    NewTopic::on("moved", &[&[1, 2]]).set("min.insync.replicas", "1").create(&cluster[1]);
    for _ in 0..4 {
        produce_to(&cluster[1], "moved", &Batch::new(vec![vec![b'x'; 900 << 10]]));
    }
    let (code, unset) = tidelog(cluster, "config get leader.replication.throttled.rate");
    assert!(code == 0 && unset.contains(&i64::MAX.to_string()), "{unset}");
    assert_eq!(tidelog(cluster, "config set reassignment.throttled.rate=1 --yes").0, 0);
    reassign(&mut cluster[1].wire(), "moved", &[1, 2, 3]);
    let flags = format!("{} --stalled-after 1s", flags(cluster));
    let stalled = wait_for_finding(&flags, "move_stalled");
    assert!(stalled.text.starts_with("1 partition can't move to node 3,"), "{stalled:?}");
    assert!(stalled.command.contains("--throttle off"), "{stalled:?}");
    stalled.run_command("");
    wait_until_in_sync(cluster, "moved", REPLICAS);
    wait_until_fixed(&flags, "move_stalled");
}

fn a_wrong_address_and_a_wrong_clock(cluster: &mut Cluster) {
    let (nowhere, peers) = (format!("127.0.0.1:{}", ports::free()), cluster.address(3));
    let advertised = format!("PLAINTEXT://{nowhere},CONTROLLER://{peers}");
    restart(cluster, 3, |options| options.set("advertised.listeners", &advertised));
    let wrong = wait_for_finding(&flags(cluster), "wrong_advertised_address");
    let text =
        format!("node 3 runs and tells clients to connect to {nowhere}, but nothing listens");
    assert!(wrong.text.starts_with(&text) && wrong.remedy.contains("advertised."), "{wrong:?}");

    cluster.configure_node(3);
    restart(cluster, 3, |options| options.env(CLOCK_AHEAD, "7200000"));
    let found = wait_for_findings(&flags(cluster), |all| {
        kinds(all) == ["clock_wrong", "voters_in_one_rack"]
    });
    assert_eq!(found[0].text, "the clock of node 3 is 2h ahead of the others");
}

fn one_and_then_two_nodes_down(cluster: &mut Cluster) {
    cluster[3].kill();
    let (code, text) = tidelog(cluster, "cluster can-stop 1");
    assert_eq!(code, UNHEALTHY, "the metadata may not show the death yet: {text}");
    let found = wait_for_findings(&flags(cluster), |all| {
        kinds(all) == ["node_down", "under_replicated", "voters_in_one_rack"]
    });
    let down = |cluster: &Cluster, node: usize| {
        format!("node {node} at {} is down: nothing listens there", cluster[node].bootstrap())
    };
    assert_eq!(found[0].text, down(cluster, 3));

    cluster[2].kill();
    let found = wait_for_findings(&flags(cluster), |all| kinds(all).contains(&"majority_lost"));
    assert_eq!([&found[0].text, &found[1].text], [&down(cluster, 2), &down(cluster, 3)]);
    assert!(found[2].remedy.starts_with("start 1 of nodes 2, 3"), "{found:?}");
    assert_eq!(tidelog(cluster, "status --wait=1ms").0, UNHEALTHY);

    cluster[2].change(|options| options.set("broker.rack", "north"));
    cluster[3].change(|options| options.set("broker.rack", "west").env(CLOCK_AHEAD, "0"));
    cluster.spawn();
    let (code, text) = tidelog(cluster, "cluster can-stop 1 --wait=1m");
    assert_eq!(code, 0, "{text}");
    assert!(cluster[2].is_ready() && cluster[3].is_ready(), "it said yes too early: {text}");
    assert_eq!(tidelog(cluster, "status --wait=1m").0, 0);
}

#[test]
fn recover_shows_the_loss_and_elects_only_what_it_was_asked_to() {
    let options = options().expect_log("elected the best log; acknowledged records may be lost");
    let mut cluster = Cluster::start(3, options);
    for topic in [TOPIC, "other"] {
        NewTopic::on(topic, &[&[2, 3]]).set("min.insync.replicas", "1").create(&cluster[1]);
        wait_until_in_sync(&cluster, topic, 2);
    }
    let end = produce_to(&cluster[2], TOPIC, &Batch::new(vec![b"kept".to_vec()])) + 1;
    assert!(cluster[3].terminate().success());
    for topic in [TOPIC, "other"] {
        wait_until_all(&cluster, topic, "only on node 2", |it| it.isr == [2]);
    }
    // Node 3 misses this change, so node 1 becomes the controller. Only node 1 sees node 2 die.
    NewTopic::on("stranded", &[&[2]]).create(&cluster[1]);
    write_at(&cluster, &[2], TOPIC, 0);
    cluster[2].kill();
    cluster[3].restart();
    let offline = wait_for_finding(&flags(&cluster), "partitions_offline");
    wait_until_all(&cluster, TOPIC, "offline", |it| it.leader.is_none());

    let mut preview = String::new();
    wait_until("node 3 is unfenced", CLUSTER_TIMEOUT, || {
        preview = tidelog(&cluster, "cluster recover --dry-run").1;
        preview.contains("node 3 would lead")
    });
    for expected in [
        &format!("orders-0: node 3 would lead; any records from offset {end} on would be lost"),
        "stranded-0: no replica runs",
        "Waiting loses nothing",
        "Start node 2 if you can",
    ] {
        assert!(preview.contains(expected), "no {expected:?}: {preview}");
    }
    assert_eq!(
        tidelog(&cluster, "cluster recover").0,
        2,
        "there is no terminal for the confirmation prompt"
    );
    let (_, json) = tidelog(&cluster, "cluster recover orders --dry-run -o json");
    assert!(json.starts_with('{') && json.contains("\"new_leader\": 3"), "{json}");
    assert_eq!(tidelog(&cluster, "cluster recover ordres --yes").0, 3);
    let (code, text) = tidelog(&cluster, "cluster recover orders --yes");
    assert!(code == 0 && text.contains("orders-0 has a new leader"), "{text}");
    assert_eq!(produce_to(&cluster[3], TOPIC, &Batch::new(vec![b"new".to_vec()])), end);
    let rest = wait_for_finding(&flags(&cluster), "partitions_offline");
    assert_eq!(rest.text, "2 partitions without a leader: other-0; stranded-0", "{offline:?}");

    let (code, text) = run_line(&format!("{} --yes", rest.command));
    assert!(code == 1 && text.contains("because no replica runs: stranded-0\n"), "{text}");
    let rest = wait_for_finding(&flags(&cluster), "partitions_offline");
    assert_eq!(rest.text, "1 partition without a leader: stranded-0");
}

fn flags(cluster: &Cluster) -> String {
    format!("-b {}", cluster[1].bootstrap())
}

fn tidelog(cluster: &Cluster, arguments: &str) -> (i32, String) {
    run_line(&format!("tidelog {arguments} {}", flags(cluster)))
}

fn kinds(findings: &[Finding]) -> Vec<&str> {
    findings.iter().map(|finding| finding.kind.as_str()).collect()
}

fn restart(cluster: &mut Cluster, node: usize, change: impl FnOnce(Options) -> Options) {
    assert!(cluster[node].terminate().success());
    cluster[node].change(change);
    cluster[node].restart();
}

/// Returns the arguments of the manual's example lines that start with `prefix`.
fn documented(prefix: &str) -> Vec<String> {
    let page = fs::read_to_string(root().join("docs/command-line.md")).expect("the page");
    let lines = page.lines().filter(|line| line.starts_with(prefix));
    let arguments = lines.filter_map(|line| line.split('#').next()?.strip_prefix("tidelog "));
    let arguments: Vec<String> = arguments.map(str::to_owned).collect();
    assert!(!arguments.is_empty(), "the page has no example of {prefix}");
    arguments
}

/// No timeout fences the paused nodes, so the metadata keeps them in sync.
#[test]
#[ignore = "waits for long timeouts"]
fn silent_nodes_are_checked_concurrently_and_not_relied_on() {
    let mut cluster = Cluster::start(3, options());
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).create(&cluster[1]);
    wait_until_in_sync(&cluster, TOPIC, REPLICAS);
    cluster[3].pause();
    let (code, text) = tidelog(&cluster, "cluster can-stop 1");
    assert!(code == UNHEALTHY && text.contains("(node 3 down): orders-0"), "{text}");
    cluster[2].pause();
    let began = Instant::now();
    let (code, text) = tidelog(&cluster, "status");
    check_speed("status with two silent nodes", began.elapsed(), Duration::from_secs(10));
    let silent =
        unwrapped(&text).matches("is down: it accepts connections, but doesn't respond").count();
    assert_eq!((code, silent), (UNHEALTHY, 2), "{text}");
}

#[test]
#[ignore = "waits for long timeouts"]
fn a_wrong_certificate_and_a_wrong_protocol_are_named() {
    let authority = CertificateAuthority::generate("cluster").unwrap();
    let mut cluster = Cluster::new(3, options());
    let [ca, config] = ["ca.pem", "client.properties"].map(|name| cluster.scratch_path(name));
    fs::write(&ca, authority.certificate_pem()).unwrap();
    let outside = [(); 3].map(|()| ports::free());
    for (node, host, protocol) in
        [(1, "127.0.0.1", "SSL"), (2, "elsewhere", "SSL"), (3, "127.0.0.1", "PLAINTEXT")]
    {
        let issued = authority.issue("node", &[host], DAY).unwrap();
        let keystore = cluster.scratch_path(&format!("{node}.pem"));
        fs::write(&keystore, [issued.key_pem.expose(), &issued.certificate_pem].concat()).unwrap();
        let (inside, peers) = (cluster[node].bootstrap(), cluster.address(node));
        let more = format!("CONTROLLER://{peers},OUTSIDE://127.0.0.1:{}", outside[node - 1]);
        let protocols = format!("PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,OUTSIDE:{protocol}");
        cluster[node].change(|options| {
            let options = options.listen(&more).set("listener.security.protocol.map", &protocols);
            let options =
                options.set("advertised.listeners", &format!("PLAINTEXT://{inside},{more}"));
            let options = options.expect_log("TLS").expect_log("settings without effect here");
            options.set("ssl.keystore.location", &keystore.display().to_string())
        });
    }
    cluster.restart();
    let properties = format!("security.protocol=SSL\nssl.truststore.location={}", ca.display());
    fs::write(&config, properties).unwrap();
    let flags = format!("-b 127.0.0.1:{} --command-config {}", outside[0], config.display());
    let found =
        wait_for_findings(&flags, |all| kinds(all) == ["node_rejects_client", "wrong_protocol"]);
    assert!(found[0].text.starts_with("node 2 ") && found[1].text.starts_with("node 3 "));
    assert!(found[0].remedy.contains("subjectAltName"), "{found:?}");
}

#[test]
#[ignore = "waits for long timeouts"]
fn a_stuck_group_and_a_full_coordinator_are_named() {
    let options = Options::default().set("group.initial.rebalance.delay.ms", "0");
    let options = options.set("group.memory.max.bytes", "1048576");
    let node = Node::start(options.expect_log("rejected requests at its memory limit"));
    let flags = format!("-b {} --stalled-after 1s", node.bootstrap());
    let run = |line: &str| assert_eq!(run_line(&format!("{line} -b {}", node.bootstrap())).0, 0);
    run("seq 2 | tidelog produce orders --create");
    let mut wire = node.wire();
    await_coordinator(&mut wire, TOPIC);
    for group in ["'billing $(7)'", "unsubscribed"] {
        run(&format!("tidelog consume orders --max 1 --group {group}"));
    }
    join_alone(&mut wire, "unsubscribed", "other");
    let member = join_alone(&mut wire, "billing $(7)", TOPIC);
    let found = wait_for_findings(&flags, |all| !all.is_empty());
    assert_eq!(kinds(&found), ["group_stuck"], "only a group that has the partition");
    let text = "group billing $(7) is stuck at offset 1 of orders-0";
    assert!(found[0].text.starts_with(text), "{found:?}");
    leave(&mut wire, "billing $(7)", member);
    found[0].run_command("--yes");
    join_alone(&mut wire, "billing $(7)", TOPIC);
    wait_until_fixed(&flags, "group_stuck");

    let is_refused = |number: &i32| {
        let request = commit_request(&format!("{number:10000}"), TOPIC, 1, 0);
        node.wire().call(&request, 8).unwrap().topics[0].partitions[0].error_code != 0
    };
    assert!((0..1000).any(|number| is_refused(&number)));
    let full = wait_for_finding(&flags, "coordinator_memory_full");
    assert!(full.remedy.contains("raise group.memory.max.bytes"), "{full:?}");
}

#[test]
fn a_node_that_does_not_sync_is_a_warning() {
    let unsynced = options().set("wal.durability", "page-cache").expect_log("page-cache");
    let cluster = Cluster::start(3, unsynced);
    let flags = format!("-b {}", cluster.bootstrap());
    assert!(wait_for_finding(&flags, "writes_not_synced").remedy.contains("=synced"));
    let (code, text) = run_line(&format!("tidelog status --wait 30s {flags}"));
    assert_eq!(code, 0, "{text}");
}
