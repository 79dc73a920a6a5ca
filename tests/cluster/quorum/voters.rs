//! Operators decide who votes on the metadata, with Kafka's own tool and requests.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use kafka_protocol::messages::{
    DescribeQuorumRequest, RemoveRaftVoterRequest, TopicName,
    describe_quorum_request::{PartitionData, TopicData},
};
use tidelog_tests::{
    cluster::{Cluster, PATIENCE},
    node::Options,
    programs::{java, kafka_tools, run, wait_until},
    wire::{Wire, text},
};
use uuid::Uuid;

use crate::{
    changes::Changes,
    image::common_image,
    partitions::{ports, wait_until_fenced},
    short_sessions,
};

const INVALID_REQUEST: i16 = 42;

/// From three voters to one, the metadata leader among those that go.
#[test]
fn voters_are_removed_and_added_and_there_is_always_a_leader() {
    let mut cluster = Cluster::start(3, Options::default().expect_absences());
    let changes = Changes::start(&cluster);
    let first = cluster.leader();
    let (leader, directories) = voters(&mut cluster[first].wire());
    assert_eq!((leader, directories.len()), (first, 3));
    let (follower, last) = (first % 3 + 1, (first + 1) % 3 + 1);

    // Any node takes the request.
    assert_eq!(remove(&mut cluster[last].wire(), follower, directories[&follower]), 0);
    wait_for_voters(&cluster, 1);
    remove_by_tool(&cluster, first, directories[&first]);
    wait_until("the last one leads", PATIENCE, || cluster.leader_now() == Some(last));
    wait_for_voters(&cluster, 1);
    changes.wait_for_more(10);
    let code = remove(&mut cluster[first].wire(), last, directories[&last]);
    assert_eq!(code, INVALID_REQUEST, "somebody has to vote");

    // Whoever was removed stays so, whatever happens to it, until somebody adds it.
    assert!(cluster[follower].terminate().success());
    cluster[follower].restart();
    changes.wait_for_more(10);
    assert_eq!(voters(&mut cluster[follower].wire()).1.keys().copied().collect::<Vec<_>>(), [last]);
    add_by_java(&cluster, [first, follower], last, &directories);
    cluster.wait_until_whole();
    changes.wait_for_more(10);
    changes.finish().assert_kept(&common_image(&cluster));
}

/// Kafka's Java client gives two nodes their votes back, after mistakes that change nothing.
fn add_by_java(
    cluster: &Cluster,
    [one, other]: [usize; 2],
    voter: usize,
    directories: &BTreeMap<usize, Uuid>,
) {
    let id = |node: usize| URL_SAFE_NO_PAD.encode(directories[&node].as_bytes());
    let (observers, its) = ([one.min(other), one.max(other)], id(one));
    let steps = [
        ("describe", format!("leader {voter}, voters [{voter}], observers {observers:?}")),
        (&format!("remove {one} {its}"), refused("VoterNotFound", one, "does not vote")),
        (&format!("remove {voter} {}", id(voter)), refused("InvalidRequest", voter, "is the last")),
        (&format!("add {one} {}", id(other)), refused("VoterNotFound", one, "has the directory")),
        (&format!("add 9 {its}"), refused("VoterNotFound", 9, "is not registered")),
        (&format!("add {voter} {}", id(voter)), refused("DuplicateVoter", voter, "votes")),
        (&format!("unregister {one}"), refused("InvalidRequest", one, "is alive")),
        (&format!("add {one} {its}"), "done".to_owned()),
        (&format!("add {other} {}", id(other)), "done".to_owned()),
    ];
    ask_java(cluster, &steps);
}

/// A node without partitions stops for good. Its voter goes too, and it may return all the same.
#[test]
fn a_node_that_is_gone_is_unregistered_by_java_and_may_return() {
    let options = short_sessions().expect_absences();
    let mut cluster = Cluster::start(3, options);
    let (gone, leader) = (cluster.follower(), cluster.leader());
    let others = [leader, 6 - gone - leader];
    assert!(cluster[gone].terminate().success());
    wait_until_fenced(&cluster, leader, &[gone]);
    let unregister = format!("unregister {gone}");
    let unknown = refused("BrokerIdNotRegistered", gone, "is not registered");
    ask_java(&cluster, &[(&unregister, "done".to_owned()), (&unregister, unknown)]);
    wait_until("it is forgotten", PATIENCE, || {
        others.iter().all(|node| ports(&mut cluster[*node].wire()).len() == 2)
    });
    wait_until("one of two votes", PATIENCE, || {
        others.iter().all(|node| voters(&mut cluster[*node].wire()).1.len() == 1)
    });
    cluster.restart();
    assert_eq!(voters(&mut cluster[gone].wire()).1.len(), 3);
}

fn wait_for_voters(cluster: &Cluster, count: usize) {
    wait_until(&format!("{count} voters"), PATIENCE, || {
        cluster.numbers().all(|node| voters(&mut cluster[node].wire()).1.len() == count)
    });
}

/// The metadata leader, and each voter's directory, as a node tells.
pub fn voters(wire: &mut Wire) -> (usize, BTreeMap<usize, Uuid>) {
    let topic = TopicData::default()
        .with_topic_name(TopicName(text("__cluster_metadata")))
        .with_partitions(vec![PartitionData::default()]);
    let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
    let answer = wire.call(&request, 2).expect("an answer");
    let quorum = &answer.topics[0].partitions[0];
    let voters = quorum.current_voters.iter();
    let voters = voters.map(|it| (it.replica_id.0 as usize, it.replica_directory_id));
    (quorum.leader_id.0 as usize, voters.collect())
}

fn remove(wire: &mut Wire, node: usize, directory: Uuid) -> i16 {
    let request = RemoveRaftVoterRequest::default()
        .with_cluster_id(None)
        .with_voter_id(node as i32)
        .with_voter_directory_id(directory);
    wire.call(&request, 0).expect("an answer").error_code
}

/// Has `Quorum.java` carry out commands, whose answers must begin so.
fn ask_java(cluster: &Cluster, steps: &[(&str, String)]) {
    let mut java = java("java", "clients.Quorum");
    java.arg(cluster.bootstrap());
    let commands: String = steps.iter().map(|(command, _)| format!("{command}\n")).collect();
    let said = run(java, &commands);
    assert_eq!(said.lines().count(), steps.len(), "{said}");
    for ((command, expected), answer) in steps.iter().zip(said.lines()) {
        assert!(answer.starts_with(expected), "{command}: expected {expected}, saw {answer}");
    }
}

/// How an exception about a broker begins.
fn refused(exception: &str, broker: usize, why: &str) -> String {
    format!("{exception}Exception: Broker {broker} {why}")
}

/// Removes a voter as an operator does, and looks at the quorum before.
fn remove_by_tool(cluster: &Cluster, node: usize, directory: Uuid) {
    let directory = URL_SAFE_NO_PAD.encode(directory.as_bytes());
    let tool = format!("kafka-metadata-quorum\t--bootstrap-server\t{}", cluster.bootstrap());
    let remove = format!(
        "{tool}\tremove-controller\t--controller-id\t{node}\t--controller-directory-id\t{directory}"
    );
    let describe = |what: &str| format!("{tool}\tdescribe\t--{what}");
    let said = kafka_tools(&[describe("status"), describe("replication"), remove]);
    assert!(said.iter().all(|(status, _)| *status == 0), "{said:?}");
    let leader = format!("LeaderId:               {node}\n");
    assert!(said[0].1.contains(&leader) && said[1].1.contains(&directory), "{said:?}");
}
