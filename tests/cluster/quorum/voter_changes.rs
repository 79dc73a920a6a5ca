//! Tests adding and removing metadata quorum voters with Kafka's own tool and requests.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use kafka_protocol::messages::{
    DescribeQuorumRequest, RemoveRaftVoterRequest, TopicName,
    describe_quorum_request::{PartitionData, TopicData},
};
use tidelog_tests::{
    cluster::{CLUSTER_TIMEOUT, Cluster},
    external_programs::{java, kafka_tools, run, wait_until},
    machine::expect_jvms,
    node::Options,
    wire::{Wire, text},
};
use uuid::Uuid;

use crate::{
    metadata_comparison::common_image,
    metadata_load::MetadataLoad,
    partition_requests::{ports, wait_until_fenced},
};

const INVALID_REQUEST: i16 = 42;

/// Shrinks the quorum from three voters to one, removing the active controller too.
#[test]
fn voters_are_removed_and_added_and_there_is_always_a_leader() {
    expect_jvms(1);
    let mut cluster = Cluster::start(3, Options::default().expect_node_failures());
    let changes = MetadataLoad::start(&cluster);
    let first = cluster.leader();
    let (leader, directories) = voters(&mut cluster[first].wire());
    assert_eq!((leader, directories.len()), (first, 3));
    let (follower, last) = (first % 3 + 1, (first + 1) % 3 + 1);

    // Any node accepts the request.
    assert_eq!(remove(&mut cluster[last].wire(), follower, directories[&follower]), 0);
    wait_for_voters(&cluster, 1);
    remove_by_tool(&cluster, first, directories[&first]);
    wait_until("the last one leads", CLUSTER_TIMEOUT, || cluster.leader_now() == Some(last));
    wait_for_voters(&cluster, 1);
    changes.wait_for_more(10);
    let code = remove(&mut cluster[first].wire(), last, directories[&last]);
    assert_eq!(code, INVALID_REQUEST, "somebody has to vote");

    // A removed voter stays removed across restarts, until an operator adds it again.
    assert!(cluster[follower].terminate().success());
    cluster[follower].restart();
    changes.wait_for_more(10);
    assert_eq!(voters(&mut cluster[follower].wire()).1.keys().copied().collect::<Vec<_>>(), [last]);
    add_by_java(&cluster, [first, follower], last, &directories);
    cluster.wait_for_full_quorum();
    changes.wait_for_more(10);
    changes.finish().assert_kept(&common_image(&cluster));
}

/// Adds two voters back with Kafka's Java client, after several invalid requests that must change
/// nothing.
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
        (&format!("remove {one} {its}"), exception_prefix("VoterNotFound", one, "is not a voter")),
        (
            &format!("remove {voter} {}", id(voter)),
            exception_prefix("InvalidRequest", voter, "is the last"),
        ),
        (
            &format!("add {one} {}", id(other)),
            exception_prefix("VoterNotFound", one, "has directory id"),
        ),
        (&format!("add 9 {its}"), exception_prefix("VoterNotFound", 9, "is not registered")),
        (
            &format!("add {voter} {}", id(voter)),
            exception_prefix("DuplicateVoter", voter, "is already"),
        ),
        (&format!("unregister {one}"), exception_prefix("InvalidRequest", one, "is alive")),
        (&format!("add {one} {its}"), "done".to_owned()),
        (&format!("add {other} {}", id(other)), "done".to_owned()),
    ];
    run_java_commands(cluster, &steps);
}

fn wait_for_voters(cluster: &Cluster, count: usize) {
    wait_until(&format!("{count} voters"), CLUSTER_TIMEOUT, || {
        cluster.numbers().all(|node| voters(&mut cluster[node].wire()).1.len() == count)
    });
}

/// Returns the active controller and each voter's directory id, as the connected node reports them.
pub fn voters(wire: &mut Wire) -> (usize, BTreeMap<usize, Uuid>) {
    let topic = TopicData::default()
        .with_topic_name(TopicName(text("__cluster_metadata")))
        .with_partitions(vec![PartitionData::default()]);
    let request = DescribeQuorumRequest::default().with_topics(vec![topic]);
    let response = wire.call(&request, 2).expect("a response");
    let quorum = &response.topics[0].partitions[0];
    let voters = quorum.current_voters.iter();
    let voters = voters.map(|it| (it.replica_id.0 as usize, it.replica_directory_id));
    (quorum.leader_id.0 as usize, voters.collect())
}

fn remove(wire: &mut Wire, node: usize, directory: Uuid) -> i16 {
    let request = RemoveRaftVoterRequest::default()
        .with_cluster_id(None)
        .with_voter_id(node as i32)
        .with_voter_directory_id(directory);
    wire.call(&request, 0).expect("a response").error_code
}

/// Runs commands through `Quorum.java`, and asserts that each result starts with the expected text.
fn run_java_commands(cluster: &Cluster, steps: &[(&str, String)]) {
    let mut java = java("java", "clients.Quorum");
    java.arg(cluster.bootstrap());
    let commands: String = steps.iter().map(|(command, _)| format!("{command}\n")).collect();
    let output = run(java, &commands);
    assert_eq!(output.lines().count(), steps.len(), "{output}");
    for ((command, expected), result) in steps.iter().zip(output.lines()) {
        assert!(result.starts_with(expected), "{command}: expected {expected}, saw {result}");
    }
}

/// Returns the expected start of a Java exception message about a broker.
fn exception_prefix(exception: &str, broker: usize, why: &str) -> String {
    format!("{exception}Exception: Broker {broker} {why}")
}

/// Describes the quorum and then removes a voter, both with `kafka-metadata-quorum`.
fn remove_by_tool(cluster: &Cluster, node: usize, directory: Uuid) {
    let directory = URL_SAFE_NO_PAD.encode(directory.as_bytes());
    let tool = format!("kafka-metadata-quorum\t--bootstrap-server\t{}", cluster.bootstrap());
    let remove = format!(
        "{tool}\tremove-controller\t--controller-id\t{node}\t--controller-directory-id\t{directory}"
    );
    let describe = |what: &str| format!("{tool}\tdescribe\t--{what}");
    let outputs = kafka_tools(&[describe("status"), describe("replication"), remove]);
    assert!(outputs.iter().all(|(status, _)| *status == 0), "{outputs:?}");
    let leader = format!("LeaderId:               {node}\n");
    assert!(outputs[0].1.contains(&leader) && outputs[1].1.contains(&directory), "{outputs:?}");
}

mod real_timeouts {
    use super::*;

    /// Unregistering a stopped node without partitions also removes its vote. The node can still
    /// rejoin later.
    #[test]
    fn a_node_that_is_gone_is_unregistered_by_java_and_may_return() {
        expect_jvms(1);
        let options = Options::default().short_sessions().expect_node_failures();
        let mut cluster = Cluster::start(3, options);
        let (gone, leader) = (cluster.follower(), cluster.leader());
        let others = [leader, 6 - gone - leader];
        assert!(cluster[gone].terminate().success());
        wait_until_fenced(&cluster, leader, &[gone]);
        let unregister = format!("unregister {gone}");
        let unknown = exception_prefix("BrokerIdNotRegistered", gone, "is not registered");
        run_java_commands(&cluster, &[(&unregister, "done".to_owned()), (&unregister, unknown)]);
        wait_until("it is forgotten", CLUSTER_TIMEOUT, || {
            others.iter().all(|node| ports(&mut cluster[*node].wire()).len() == 2)
        });
        wait_until("one of two votes", CLUSTER_TIMEOUT, || {
            others.iter().all(|node| voters(&mut cluster[*node].wire()).1.len() == 1)
        });
        cluster.restart();
        assert_eq!(voters(&mut cluster[gone].wire()).1.len(), 3);
    }
}
