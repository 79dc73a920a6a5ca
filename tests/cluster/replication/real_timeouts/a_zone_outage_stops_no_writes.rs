//! Tests six nodes in three racks under load, while one rack after another is killed or cut off.

use tidelog_testkit::sized;
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    cluster_under_load::OFFSETS_TOPIC,
    external_programs::wait_with_backoff,
    groups::{commit, committed, coordinator},
    network_faults::LinkState,
    producer_load::{Load, PARTITIONS},
    replica_comparison::{CompareMode, assert_agree},
    status::{Finding, succeed, wait_for_findings},
    topics::{NewTopic, partitions, wait_until_in_sync},
};

use crate::{REPLICAS, options};

/// Each rack's name and nodes.
const RACKS: [(&str, [usize; 2]); 3] = [("a", [1, 2]), ("b", [3, 4]), ("c", [5, 6])];
const VOTERS_AT_RISK: &str = "tidelog_node_problem{kind=\"voters_in_one_rack\"}";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// The rack's nodes lose their power.
    Killed,
    /// The rack's nodes reach only each other. Clients still reach them.
    CutOff,
}

/// A topic with its producer, and a group of the same name.
struct Application {
    name: String,
    load: Load,
    /// The group's last acknowledged commit.
    offset: i64,
}

#[test]
fn no_outage_of_a_rack_stops_writes_or_loses_records_also_of_what_an_earlier_one_saw_created() {
    let options = options().short_sessions().power_loss();
    let options = options.set("offsets.topic.num.partitions", "6");
    let options = options.set("controller.voter.replace.after.ms", "3000");
    let mut cluster = Cluster::new_linked(6, options);
    for (rack, nodes) in RACKS {
        for node in nodes {
            cluster[node].change(|options| options.set("broker.rack", rack));
        }
    }
    cluster.restart();
    let flags = format!("-b {}", cluster.bootstrap());
    let mut applications = vec![Application::start(&cluster, "before", &[1, 2, 3, 4, 5, 6])];

    // Any two successive outages are of different racks and kinds.
    let outages = [Outage::Killed, Outage::CutOff].into_iter().cycle().zip(RACKS.iter().cycle());
    for (outage, (rack, nodes)) in outages.take(sized(2, 6)) {
        eprintln!("rack {rack}: {outage:?}");
        wait_for_findings(&flags, <[Finding]>::is_empty);
        succeed(&format!("tidelog cluster can-stop --rack {rack} --wait=1m {flags}"));
        let survivors = Vec::from_iter(cluster.numbers().filter(|node| !nodes.contains(node)));
        match outage {
            Outage::Killed => {
                nodes.iter().for_each(|node| cluster[*node].pause());
                nodes.iter().for_each(|node| cluster[*node].kill());
            }
            Outage::CutOff => set_links(&cluster, nodes, &survivors, LinkState::Silent),
        }
        applications.iter_mut().for_each(|application| application.load.wait_for_each(50));
        wait_with_backoff("the rack is fenced, and has lost its vote", CLUSTER_TIMEOUT, || {
            let observer = &cluster[survivors[0]];
            let known = partitions(observer, "before").expect("a response");
            known.iter().all(|partition| partition.isr.iter().all(|id| survivors.contains(id)))
                && observer.metric(VOTERS_AT_RISK).expect("a metric") == 1.0
        });

        // The first group also creates the offsets topic.
        applications.push(Application::start(&cluster, &format!("{outage:?}-{rack}"), &survivors));
        for application in &mut applications {
            application.load.wait_for_each(50);
            application.check_and_commit(&cluster, &survivors);
        }

        match outage {
            Outage::Killed => cluster.restart(),
            Outage::CutOff => set_links(&cluster, nodes, &survivors, LinkState::Open),
        }
        for topic in applications.iter().map(|it| it.name.as_str()).chain([OFFSETS_TOPIC]) {
            wait_until_in_sync(&cluster, topic, REPLICAS);
            for partition in partitions(&cluster[1], topic).expect("a response") {
                let has_one = |nodes: &[usize]| partition.isr.iter().any(|id| nodes.contains(id));
                assert!(RACKS.iter().all(|(_, nodes)| has_one(nodes)), "{topic}: {partition:?}");
            }
        }
    }

    wait_for_findings(&flags, <[Finding]>::is_empty);
    for application in &mut applications {
        application.check_and_commit(&cluster, &[1, 2, 3, 4, 5, 6]);
        application.load.finish_and_verify(&cluster.bootstrap());
    }
    let topics = applications.iter().map(|it| (it.name.as_str(), CompareMode::Bytes));
    assert_agree(&mut cluster, &Vec::from_iter(topics));
}

fn set_links(cluster: &Cluster, rack: &[usize], others: &[usize], state: LinkState) {
    for node in rack {
        others.iter().for_each(|other| cluster.links().set(*node, *other, state));
    }
}

impl Application {
    fn start(cluster: &Cluster, name: &str, nodes: &[usize]) -> Application {
        NewTopic::new(name, PARTITIONS, REPLICAS).create(&cluster[nodes[0]]);
        let bootstrap = Vec::from_iter(nodes.iter().map(|node| cluster[*node].bootstrap()));
        let arguments = ["--rate", "500", "--config", "socket.timeout.ms=2000"];
        let mut load = Load::start_with(&bootstrap.join(","), name, &arguments);
        load.wait_for_each(1);
        Application { name: name.to_owned(), load, offset: -1 }
    }

    /// Checks that one of `nodes` has the group's last commit, and commits the next offset.
    fn check_and_commit(&mut self, cluster: &Cluster, nodes: &[usize]) {
        let (name, next) = (self.name.as_str(), self.offset + 1);
        let mut is_retry = false;
        wait_with_backoff(&format!("group {name} commits"), CLUSTER_TIMEOUT, || {
            let found = coordinator(&mut cluster[nodes[0]].wire(), name);
            let Some(node) = found.filter(|node| nodes.contains(node)) else { return false };
            let mut wire = cluster[node].wire();
            let Some(offset) = committed(&mut wire, name, name) else { return false };
            assert!(offset == self.offset || (is_retry && offset == next), "{name}: {offset}");
            is_retry = true;
            commit(&mut wire, name, name, next).expect("a response") == 0
        });
        self.offset = next;
    }
}
