//! Writers register schemas on all nodes, while nodes are killed and the topic is compacted.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use serde_json::{Value, json};
use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::wait_until,
    mirror::Commands,
    network_faults::LinkState,
    ports,
    registry::{Registry, TOPIC, numbered_schema},
    status::{wait_for_finding, wait_for_findings, wait_until_fixed},
    topics::{NewTopic, leader_of, wait_until_in_sync},
};

use crate::options;

const WRITERS: usize = 8;
/// A writer's pause after each schema, which leaves the nodes time to restart.
const PACE: Duration = Duration::from_millis(20);

/// What the registry has acknowledged: for each id, the subject, the version and the schema.
type Acknowledged = Mutex<BTreeMap<i64, (String, i64, String)>>;

fn start(mut cluster: Cluster) -> (Cluster, [Registry; 3]) {
    let registries = [(); 3].map(|()| Registry(ports::free()));
    for (number, registry) in (1..).zip(registries) {
        cluster[number].change(|options| registry.add_to(options));
    }
    cluster.restart();
    cluster.wait_for_full_quorum();
    (cluster, registries)
}

/// Returns the response, unless the node is down or says that it can't know.
fn try_call(registry: Registry, line: &str, body: &Value) -> Option<Value> {
    registry.try_call(line, body).ok().filter(|response| response["error_code"] != 503)
}

/// Repeats a request on one node after the other, as clients do.
fn call(registries: [Registry; 3], first: usize, line: &str, body: &Value) -> Value {
    let (mut nodes, mut response) = (registries.into_iter().cycle().skip(first % 3), None);
    wait_until(line, CLUSTER_TIMEOUT, || {
        response = try_call(nodes.next().expect("a cycle"), line, body);
        response.is_some()
    });
    response.expect("the condition has held")
}

fn write(registries: [Registry; 3], writer: usize, acknowledged: &Acknowledged, ends: &AtomicBool) {
    for number in (writer..).step_by(WRITERS).take_while(|_| !ends.load(Ordering::Relaxed)) {
        // Two writers share each subject.
        let (subject, schema) = (format!("s{}", number / 2), numbered_schema(number));
        let line = format!("POST /subjects/{subject}/versions");
        let response = call(registries, writer, &line, &json!({ "schema": schema }));
        let (Some(id), Some(version)) = (response["id"].as_i64(), response["version"].as_i64())
        else {
            panic!("{line}: {response}");
        };
        let earlier = acknowledged
            .lock()
            .expect("no panic")
            .insert(id, (subject.clone(), version, schema.clone()));
        assert_eq!(earlier, None, "the id {id} was given to {schema} too");
        for path in
            [format!("/subjects/{subject}/versions/{version}"), format!("/schemas/ids/{id}")]
        {
            let responses = registries.map(|it| try_call(it, &format!("GET {path}"), &Value::Null));
            responses
                .iter()
                .flatten()
                .for_each(|it| assert_eq!(it["schema"], schema, "{path}: {it}"));
        }
        thread::sleep(PACE);
    }
}

/// Ends the writers also if the test fails.
struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn eight_writers_on_three_nodes_never_share_an_id() {
    let options = options().power_loss().set("log.cleaner.backoff.ms", "20");
    let (mut cluster, registries) = start(Cluster::new(3, options));
    let acknowledged = write_during_kills(&mut cluster, registries);
    let commands = Commands(cluster.bootstrap());

    // Compaction removes every record of the highest id.
    let mut acknowledged = acknowledged.into_inner().unwrap();
    let (highest, (subject, version, schema)) = acknowledged.pop_last().unwrap();
    for query in ["", "?permanent=true"] {
        let line = format!("DELETE /subjects/{subject}/versions/{version}{query}");
        assert_eq!(call(registries, 0, &line, &Value::Null), version);
    }
    for registry in registries {
        // A node serves a known id without waiting for the log, unlike any other request.
        call([registry; 3], 0, "GET /config", &Value::Null);
        let miss = call([registry; 3], 0, &format!("GET /schemas/ids/{highest}"), &Value::Null);
        assert_eq!(miss["error_code"], 40403);
    }
    let key = format!(r#""subject":"{subject}","version":{version},"#);
    commands.wait_for(
        &format!("tidelog schema config --set backward; tidelog consume {TOPIC} -F '%k\\n'"),
        |keys| keys.contains("CONFIG") && !keys.contains(&key),
    );
    cluster.kill();
    cluster.restart();
    let expected = acknowledged.iter().map(|(id, it)| json!([id, it.0, it.1, it.2]).to_string());
    let expected = BTreeSet::from_iter(expected);
    for registry in registries {
        let stored = call([registry; 3], 0, "GET /schemas", &Value::Null);
        let row =
            |it: &Value| json!([it["id"], it["subject"], it["version"], it["schema"]]).to_string();
        assert_eq!(BTreeSet::from_iter(stored.as_array().unwrap().iter().map(row)), expected);
    }
    let again = call(registries, 1, "POST /subjects/again/versions", &json!({ "schema": schema }));
    assert_eq!(again["id"], highest + 1);
}

/// Registers schemas while the topic is compacted, and its leader and then all nodes are killed.
fn write_during_kills(cluster: &mut Cluster, registries: [Registry; 3]) -> Acknowledged {
    let (acknowledged, ends) = (Acknowledged::default(), AtomicBool::new(false));
    let commands = Commands(cluster.bootstrap());
    let count = || acknowledged.lock().expect("no writer panics").len();
    let wait_for_writes = || {
        let wanted = count() + 3 * WRITERS;
        wait_until("the writers go on", CLUSTER_TIMEOUT, || count() >= wanted);
    };
    thread::scope(|scope| {
        let (acknowledged, ends, _guard) = (&acknowledged, &ends, EndOnDrop(&ends));
        (0..WRITERS).for_each(|writer| {
            _ = scope.spawn(move || write(registries, writer, acknowledged, ends))
        });
        wait_for_writes();
        commands.succeed(&[&format!(
            "tidelog topic alter {TOPIC} -c segment.ms=100 -c delete.retention.ms=1 \
             -c min.cleanable.dirty.ratio=0 --yes"
        )]);
        for _ in 0..sized(2, 20) {
            wait_until_in_sync(cluster, TOPIC, 3);
            let leader = leader_of(&cluster[1], TOPIC, 0);
            cluster[leader].kill();
            wait_for_writes();
            cluster[leader].restart();
        }
        cluster.kill();
        cluster.restart();
        wait_for_writes();
    });
    acknowledged
}

#[test]
fn without_its_topic_a_node_serves_what_it_knows_and_reports_no_miss() {
    let options = options().set("offsets.topic.replication.factor", "1");
    let (mut cluster, [registry, ..]) = start(Cluster::new(3, options));
    NewTopic::on(TOPIC, &[&[3]])
        .set("cleanup.policy", "compact")
        .set("min.insync.replicas", "1")
        .create(&cluster[1]);
    let schema = numbered_schema(1);
    assert_eq!(registry.register("a", &schema)["id"], 1);
    cluster[3].kill();

    assert_eq!(registry.get("/schemas/ids/1")["schema"], schema);
    assert_eq!(registry.register("a", &schema)["id"], 1);
    for miss in [
        registry.get("/schemas/ids/2"),
        registry.get("/subjects/b/versions/latest"),
        registry.register("b", &schema),
    ] {
        assert_eq!(miss["error_code"], 503, "{miss}");
    }
    wait_for_finding(&format!("-b {}", cluster[1].bootstrap()), "registry_unavailable");

    cluster[3].restart();
    assert_eq!(call([registry; 3], 0, "GET /schemas/ids/2", &Value::Null)["error_code"], 40403);
}

#[test]
fn a_busy_writer_at_the_leader_does_not_starve_one_behind_a_slow_link() {
    let (cluster, [near, far, _]) = start(Cluster::new_linked(3, options()));
    NewTopic::on(TOPIC, &[&[1, 2, 3]]).set("cleanup.policy", "compact").create(&cluster[1]);
    cluster.links().set_links_of(1, LinkState::Slow(Duration::from_millis(20)));
    let (written, ends) = (AtomicUsize::new(0), AtomicBool::new(false));
    let count = || written.load(Ordering::Relaxed);
    thread::scope(|scope| {
        let _guard = EndOnDrop(&ends);
        scope.spawn(|| {
            while !ends.load(Ordering::Relaxed) {
                near.register("busy", &numbered_schema(written.fetch_add(1, Ordering::Relaxed)));
            }
        });
        wait_until("the busy writer has begun", CLUSTER_TIMEOUT, || count() > 2);
        let response = far.register("far", &numbered_schema(0));
        assert!(response["id"].is_i64() && count() < 100, "{response} after {}", count());
    });
}

#[test]
fn a_node_that_has_missed_ids_of_a_deleted_topic_does_not_give_them_again() {
    let options = options().expect_log("topic was deleted or replaced");
    let (cluster, [first, second, _]) = start(Cluster::new(3, options));
    assert_eq!(second.register("a", &numbered_schema(1))["id"], 1);
    assert_eq!(first.register("b", &numbered_schema(2))["id"], 2);
    Commands(cluster.bootstrap())
        .succeed(&[&format!("tidelog topic delete {TOPIC} --force --yes")]);
    wait_for_finding(&format!("-b {}", cluster.bootstrap()), "registry_damaged");
    let body = json!({ "schema": numbered_schema(3) });
    assert!(call([second; 3], 0, "POST /subjects/c/versions", &body)["id"].as_i64() > Some(2));
}

#[test]
fn a_loss_is_shown_once_and_outlasts_its_controller_and_the_node_that_found_it() {
    let mut cluster = Cluster::new(3, options().expect_log("topic was deleted or replaced"));
    let registry = Registry(ports::free());
    cluster[3].change(|options| registry.add_to(options));
    cluster.restart();
    cluster.wait_for_full_quorum();
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    Commands(cluster.bootstrap())
        .succeed(&[&format!("tidelog topic delete {TOPIC} --force --yes")]);
    let (flags, list) = (format!("-b {}", cluster.bootstrap()), "tidelog loss list -o json");
    let listed = Commands(cluster[1].bootstrap()).wait_for(list, |it| it.contains(TOPIC));
    cluster[3].kill();
    cluster[3].restart();
    let controller = cluster.leader();
    cluster[controller].kill();

    let next = cluster.leader();
    let follower = cluster.numbers().find(|it| ![controller, next].contains(it)).unwrap();
    let commands = Commands(cluster[follower].bootstrap());
    commands.wait_for(list, |it| it.contains(listed.trim_end()));
    wait_for_findings(&flags, |all| {
        all.iter().filter(|it| it.kind == "registry_damaged").count() == 1
    });
    commands.succeed(&["tidelog loss acknowledge --all --yes"]);
    commands.wait_for(list, |it| it.starts_with("[]"));
    wait_until_fixed(&flags, "registry_damaged");
}

#[test]
fn the_topic_grows_and_shrinks_with_the_cluster() {
    let (mut cluster, [registry, ..]) = start(Cluster::new(3, options()));
    assert!(cluster[3].terminate().success());
    let body = json!({ "schema": numbered_schema(1) });
    assert_eq!(call([registry; 3], 0, "POST /subjects/a/versions", &body)["id"], 1);
    cluster[3].restart();
    wait_until_in_sync(&cluster, TOPIC, 3);
    Commands(cluster[1].bootstrap()).succeed(&["tidelog cluster remove 3 --yes"]);
    assert!(cluster[3].wait_for_exit(CLUSTER_TIMEOUT).success());
}

#[test]
fn an_unclean_election_leaves_a_gap() {
    let options = options().set("offsets.topic.replication.factor", "2");
    let mut cluster = Cluster::new(3, options.expect_log("unclean"));
    let registry = Registry(ports::free());
    cluster[2].change(|options| registry.add_to(options));
    cluster.restart();
    cluster.wait_for_full_quorum();
    NewTopic::on(TOPIC, &[&[1, 2]])
        .set("cleanup.policy", "compact")
        .set("min.insync.replicas", "1")
        .create(&cluster[1]);
    assert_eq!(registry.register("a", &numbered_schema(1))["id"], 1);
    assert!(cluster[2].terminate().success());
    // Node 2 misses this change, so node 3 becomes the controller. Only node 3 sees node 1 die.
    NewTopic::on("other", &[&[3]]).create(&cluster[3]);
    cluster[1].kill();
    cluster[2].restart();
    Commands(cluster[2].bootstrap())
        .wait_for("tidelog cluster recover --yes; tidelog consume _schemas", |it| {
            it.contains("f1")
        });
    registry.register_after_gap("b", 2);
}
