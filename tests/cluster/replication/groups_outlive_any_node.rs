//! Groups outlive the node that looks after them.

use std::process::Command;

use tidelog_tests::{
    cluster::Cluster,
    dialogue::Dialogue,
    groups::{coordinator, group_at},
    programs::{java, python},
    replicas::{Common, assert_agree},
    seed::Random,
    topics::{NewTopic, wait_until_in_sync},
};

use crate::{REPLICAS, scene::OFFSETS_TOPIC, short_sessions, sized};

const TOPIC: &str = "work";

#[test]
fn librdkafka_members_at_three_nodes_share_their_work_while_any_node_dies() {
    share_work_while_nodes_die(python("tests/cluster/replication/members.py"), sized(3, 20));
}

#[test]
fn java_members_at_three_nodes_share_their_work_while_any_node_dies() {
    share_work_while_nodes_die(java("java", "clients.Members"), sized(3, 20));
}

/// librdkafka asks again after a minute if it can't reach the coordinator that it was told.
#[test]
fn a_client_that_has_lost_its_coordinator_is_told_of_no_dead_one() {
    let mut cluster = Cluster::start(3, short_sessions());
    let _ = group_at(&mut cluster[1].wire(), 1); // which has their topic made
    for (dies, asked) in [(1, 2), (2, 3), (3, 1)] {
        wait_until_in_sync(&cluster, OFFSETS_TOPIC, REPLICAS);
        let mut wire = cluster[asked].wire();
        let group = group_at(&mut wire, dies);
        cluster[dies].kill();
        let found = coordinator(&mut wire, &group);
        assert!(found.is_some_and(|node| node != dies), "{found:?} after the death of {dies}");
        cluster.restart();
    }
}

fn share_work_while_nodes_die(program: Command, deaths: usize) {
    let mut random = Random::new("members_at_three_nodes_share_their_work");
    let mut cluster = Cluster::start(3, short_sessions());
    NewTopic::new(TOPIC, 6, REPLICAS).create(&cluster[1]);
    let mut members = Members::start(program, &cluster);
    members.settle();
    let first = random.index(3);
    for round in 0..deaths {
        for topic in [TOPIC, OFFSETS_TOPIC] {
            wait_until_in_sync(&cluster, topic, REPLICAS);
        }
        // Each dies once, so the coordinator too.
        let dies = 1 + (first + round) % 3;
        cluster[dies].kill();
        members.settle();
        cluster.restart();
    }
    members.settle();
    members.finish();
    assert_agree(&mut cluster, &[(TOPIC, Common::Bytes), (OFFSETS_TOPIC, Common::Bytes)]);
}

/// `members.py` or `Members.java`.
struct Members(Dialogue);

impl Members {
    fn start(mut program: Command, cluster: &Cluster) -> Members {
        program.arg(TOPIC).args(cluster.numbers().map(|node| cluster[node].bootstrap()));
        Members(Dialogue::start(program))
    }

    /// Waits until they share all partitions and go on in each.
    fn settle(&mut self) {
        assert_eq!(self.0.ask(""), "settled");
    }

    fn finish(self) {
        let verdict = self.0.finish();
        assert!(verdict.starts_with("all good: "), "{verdict}");
        eprintln!("records of each partition: {verdict}");
    }
}
