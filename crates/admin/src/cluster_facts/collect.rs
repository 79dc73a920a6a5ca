//! Makes the requests behind [`ClusterFacts`]. All nodes are checked concurrently.

use std::{collections::BTreeMap, time::Duration};

use futures_util::future::{join, join_all};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeQuorumRequest, ListPartitionReassignmentsRequest,
    MetadataResponse,
};
use tidelog_client::{Client, Cluster, is_retriable_code};
use tidelog_protocol::extensions::{
    activity::{self, ActivityQuery, ActivityReport},
    problem_kinds::ProblemKind,
};
use tidelog_types::acl::AclOperation;
use tokio::time::{sleep, timeout};

use super::{
    ClusterFacts, Contact, NodeFacts, PartitionFacts, QuorumFacts,
    node_probe::{Responder, probe, probe_controllers},
};
use crate::{
    command_error::Failure,
    quorum::{Quorum, first_error, quorum_request},
};

/// The time within which a healthy broker responds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for an address at which the metadata expects no broker.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(2);
/// The time within which a running node fetches from the controller. Kafka's wait up to 500 ms.
const FETCH_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The first DescribeCluster version that can include fenced brokers.
pub(crate) const FENCED_BROKERS_VERSION: i16 = 2;

/// Checks every node, with a client that is connected to one of these bootstrap servers. The
/// returned [`Cluster`] has the metadata of all topics, and sends no further request to a broker
/// that has failed its check.
pub async fn collect_on(
    cluster: Cluster,
    servers: &[String],
) -> Result<(Cluster, ClusterFacts), Failure> {
    let (mut cluster, mut facts) = check_nodes(cluster, servers).await?;
    // The reports of a forming cluster can be newer than the list of its nodes.
    if list_nodes(&cluster).await.nodes.len() > facts.nodes.len() {
        (cluster, facts) = check_nodes(cluster, servers).await?;
    }
    if let Some(address) = better_informed_server(&facts).filter(|_| !cluster.is_operator()) {
        let informed = Cluster::connect(vec![address], cluster.config, cluster.retry).await?;
        let (other_cluster, other) = check_nodes(informed, &[]).await?;
        cluster = other_cluster;
        facts.nodes = other.nodes;
    }
    if facts.is_tidelog() {
        facts.nodes.extend(probe_controllers(&cluster).await?);
    }
    facts.quorum = describe_quorum(&cluster, &facts).await;
    cluster.refresh(None).await?;
    facts.partitions = partitions_of(&cluster.metadata);
    for id in facts.partitions.iter().flat_map(|partition| &partition.replicas) {
        facts.nodes.entry(*id).or_insert(NodeFacts { is_fenced: true, ..NodeFacts::default() });
    }
    let is_any_out_of_sync = facts.partitions.iter().any(|it| it.isr.len() < it.replicas.len());
    if is_any_out_of_sync && matches!(facts.quorum, QuorumFacts::Led { .. }) {
        add_reassignments(&cluster, &mut facts.partitions).await;
    }
    Ok((cluster, facts))
}

/// Returns the sorted partitions of a Metadata response.
pub fn partitions_of(metadata: &MetadataResponse) -> Vec<PartitionFacts> {
    let ids = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect();
    let mut partitions = Vec::new();
    for topic in &metadata.topics {
        let Some(name) = &topic.name else { continue };
        partitions.extend(topic.partitions.iter().map(|partition| PartitionFacts {
            is_internal: topic.is_internal,
            topic: name.to_string(),
            index: partition.partition_index,
            leader: Some(partition.leader_id.0).filter(|id| *id >= 0),
            replicas: ids(&partition.replica_nodes),
            isr: ids(&partition.isr_nodes),
            adding: Vec::new(),
        }));
    }
    partitions.sort_unstable();
    partitions
}

async fn check_nodes(
    mut cluster: Cluster,
    servers: &[String],
) -> Result<(Cluster, ClusterFacts), Failure> {
    cluster.refresh(Some(&[])).await?;
    let mut facts = list_nodes(&cluster).await;
    let nodes = &mut facts.nodes;
    let probes = join_all(nodes.iter().map(|(id, node)| probe_node(&cluster, *id, node)));
    let (probed, foreign_servers) = join(probes, foreign_servers(&cluster, servers, nodes)).await;
    for ((id, node), probed) in nodes.iter_mut().zip(probed) {
        match probed {
            Ok(Responder { client, report }) => {
                node.contact = Contact::Responds;
                (node.report, node.clock_offset_ms) = report?.unzip();
                // Further requests might wait for the stuck thread until they time out.
                let stuck = node.problems().find(|it| it.kind == ProblemKind::ThreadStuck);
                let failure = stuck.map(|problem| format!("node {id}: {}", problem.detail));
                cluster.set_connection(BrokerId(*id), failure.map_or(Ok(client), Err));
            }
            Err(contact) => {
                if let Some(why) = contact.failure() {
                    cluster.set_connection(BrokerId(*id), Err(format!("node {id}: {why}")));
                }
                node.contact = contact;
            }
        }
    }
    Ok((cluster, ClusterFacts { foreign_servers, ..facts }))
}

/// Returns the facts with only the brokers and the user's rights. Apache Kafka lists fenced brokers
/// from version 4.0 on.
async fn list_nodes(cluster: &Cluster) -> ClusterFacts {
    let node = |host: &str, port: i32, rack: Option<&str>, is_fenced| NodeFacts {
        address: Some(format!("{host}:{port}")),
        rack: rack.map(str::to_owned),
        is_fenced,
        ..NodeFacts::default()
    };
    let listed = cluster.metadata.brokers.iter();
    let nodes = listed
        .map(|it| (it.node_id.0, node(&it.host, it.port, it.rack.as_deref(), false)))
        .collect();
    let server = cluster.server.clone();
    let mut facts =
        ClusterFacts { server, nodes, may_describe_cluster: true, ..ClusterFacts::default() };
    let Some(version) = cluster.version::<DescribeClusterRequest>(0..=FENCED_BROKERS_VERSION)
    else {
        return facts;
    };
    let request = DescribeClusterRequest::default()
        .with_include_cluster_authorized_operations(true)
        .with_include_fenced_brokers(version >= FENCED_BROKERS_VERSION)
        .with_unknown_tagged_fields(activity::to_tagged_fields(&ActivityQuery::default()));
    let Ok(response) = cluster.send(&request, version).await else { return facts };
    for it in &response.brokers {
        facts
            .nodes
            .insert(it.broker_id.0, node(&it.host, it.port, it.rack.as_deref(), it.is_fenced));
    }
    let operations = response.cluster_authorized_operations;
    facts.may_describe_cluster =
        operations < 0 || operations & (1 << AclOperation::Describe.code()) != 0;
    let report = activity::from_tagged_fields::<ActivityReport>(&response.unknown_tagged_fields);
    facts.hides_topics = !facts.may_describe_cluster || report.is_some_and(|it| it.hides_topics);
    facts
}

async fn probe_node(cluster: &Cluster, id: i32, node: &NodeFacts) -> Result<Responder, Contact> {
    let address = match cluster.is_operator() {
        true => cluster.can_reach(BrokerId(id)).then_some(&cluster.server),
        false => node.address.as_ref(),
    };
    let limit = if node.is_fenced { UNLISTED_TIMEOUT } else { RESPONSE_TIMEOUT };
    let responder = probe(cluster, address.ok_or(Contact::NotTried)?, limit).await?;
    match &responder.report {
        Ok(Some((report, _))) if report.node_id.0 != id => {
            Err(Contact::OtherNode(report.node_id.0))
        }
        _ => Ok(responder),
    }
}

/// Returns the bootstrap servers of other clusters. Advertised addresses have their own probes.
async fn foreign_servers(
    cluster: &Cluster,
    servers: &[String],
    nodes: &BTreeMap<i32, NodeFacts>,
) -> Vec<(String, String)> {
    let is_known = |server: &String| {
        *server == cluster.server || nodes.values().any(|it| it.address.as_ref() == Some(server))
    };
    let unknown = servers.iter().filter(|server| !is_known(server));
    let probes = unknown.map(|server| async move {
        match probe(cluster, server, UNLISTED_TIMEOUT).await {
            Err(Contact::ForeignCluster(id)) => Some((server.clone(), id)),
            _ => None,
        }
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns the address of a node that has a controller, if another node has none. The bootstrap
/// server may be that other node, and its metadata is then stale.
fn better_informed_server(facts: &ClusterFacts) -> Option<String> {
    let has_controller = |node: &NodeFacts| node.report.as_ref().map(|it| it.has_metadata_leader);
    facts.nodes.values().find(|node| has_controller(node) == Some(false))?;
    let informed = facts.nodes.values().find(|node| has_controller(node) == Some(true))?;
    informed.address.clone().filter(|address| *address != facts.server)
}

async fn describe_quorum(cluster: &Cluster, facts: &ClusterFacts) -> QuorumFacts {
    let version = cluster.version::<DescribeQuorumRequest>(0..=2);
    let Some(version) = version.filter(|_| facts.may_describe_cluster) else {
        return QuorumFacts::Unknown;
    };
    let reports = || facts.nodes.values().filter_map(|node| node.report.as_ref());
    let voters = reports().take(1).flat_map(|report| &report.voters).map(|id| id.0).collect();
    if facts.nodes.values().any(|node| !node.is_fenced && node.contact.failure().is_some()) {
        // A node that fetches after its probe has failed is running. One that just died doesn't.
        sleep(FETCH_INTERVAL_MAX).await;
    }
    // Without a leader the request waits, so it must not block a connection that others use.
    let Ok(client) = Client::connect(&cluster.server, &cluster.config).await else {
        return QuorumFacts::Unknown;
    };
    let response = timeout(RESPONSE_TIMEOUT, client.call(&quorum_request(), version)).await;
    let Ok(Ok(response)) = response else { return QuorumFacts::Leaderless { voters } };
    match (first_error(&response).0, Quorum::read(&response)) {
        (0, Some(quorum)) => led_quorum(&quorum),
        (code, _) if code == 0 || is_retriable_code(code) => QuorumFacts::Leaderless { voters },
        _ => QuorumFacts::Unknown,
    }
}

fn led_quorum(quorum: &Quorum) -> QuorumFacts {
    let recent_ms = FETCH_INTERVAL_MAX.as_millis() as i64;
    let members = quorum.members.iter();
    let voters = Vec::from_iter(members.clone().filter(|it| it.is_voter()).map(|it| it.node));
    // A node with a new directory is an observer, while its lost directory is still the voter.
    let active =
        members.filter(|it| it.is_voter() || !voters.contains(&it.node)).filter(|member| {
            member.node == quorum.leader
                || member.last_fetch_ms_ago.is_some_and(|ms| ms < recent_ms)
        });
    let active = active.map(|member| member.node).collect();
    QuorumFacts::Led { controller: quorum.leader, voters, active }
}

/// Fills in the replicas that are being added. Without a response, they count as missing.
async fn add_reassignments(cluster: &Cluster, partitions: &mut [PartitionFacts]) {
    let Some(version) = cluster.version::<ListPartitionReassignmentsRequest>(0..=0) else { return };
    let request = ListPartitionReassignmentsRequest::default()
        .with_timeout_ms(cluster.config.timeout_ms())
        .with_topics(None);
    let Ok(response) = cluster.send(&request, version).await else { return };
    let mut adding = BTreeMap::new();
    for topic in &response.topics {
        for partition in &topic.partitions {
            adding.insert((topic.name.as_str(), partition.partition_index), partition);
        }
    }
    for partition in partitions {
        let found = adding.get(&(partition.topic.as_str(), partition.index)).copied();
        let ids = found.into_iter().flat_map(|found| &found.adding_replicas).map(|id| id.0);
        partition.adding = ids.filter(|id| partition.replicas.contains(id)).collect();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use kafka_protocol::messages::{
        ApiKey, DescribeQuorumResponse,
        describe_quorum_response::{PartitionData, ReplicaState, TopicData},
    };
    use tidelog_client::request_builders::METADATA_VERSION;
    use tokio::net::TcpListener;

    use super::*;
    use crate::scripted_broker::{ScriptedBroker, bind, connect_to, encoded, metadata, reserve};

    /// Starts a broker that advertises these ports as its cluster's brokers.
    fn start(listener: TcpListener, ports: &[u16], cluster_id: &str) -> ScriptedBroker {
        let response = metadata(ports, &[1]).with_cluster_id(Some(cluster_id.to_owned().into()));
        let response = encoded(&response, METADATA_VERSION);
        let script = move |key| response.clone().filter(|_| key == ApiKey::Metadata);
        ScriptedBroker::start(listener, Arc::new(script))
    }

    #[test]
    fn the_new_directory_of_a_node_does_not_vote_for_its_lost_one() {
        let member = |id, fetched_ms| {
            let member = ReplicaState::default().with_replica_id(BrokerId(id));
            member.with_last_fetch_timestamp(fetched_ms)
        };
        let partition = PartitionData::default()
            .with_leader_id(BrokerId(1))
            .with_current_voters(vec![member(1, 9000), member(2, 9000), member(3, 0)])
            .with_observers(vec![member(3, 9000), member(4, 9000)]);
        let topic = TopicData::default().with_partitions(vec![partition]);
        let quorum = Quorum::read(&DescribeQuorumResponse::default().with_topics(vec![topic]));
        let (voters, active) = (vec![1, 2, 3], [1, 2, 4].into());
        let expected = QuorumFacts::Led { controller: 1, voters, active };
        assert_eq!(led_quorum(&quorum.unwrap()), expected);
    }

    #[tokio::test]
    async fn each_way_in_which_an_address_can_fail_is_told_apart() {
        let [(a, own), (b, taken), (c, closing), (_paused, silent), (d, elsewhere)] =
            [bind().await, bind().await, bind().await, bind().await, bind().await];
        let (_reserved, closed) = reserve(0);
        let _brokers = [
            start(a, &[own, taken, closing, silent, closed], "ours"),
            start(b, &[taken], "theirs"),
            ScriptedBroker::start(c, Arc::new(|_| None)),
            start(d, &[elsewhere], "third"),
        ];
        let servers = [own, elsewhere].map(|port| format!("127.0.0.1:{port}"));
        let (mut cluster, facts) =
            collect_on(connect_to(own).await, &servers).await.expect("metadata");
        let expected = [
            Contact::Responds,
            Contact::ForeignCluster("theirs".to_owned()),
            Contact::WrongProtocol(
                "the server closed the connection without a response".to_owned(),
            ),
            Contact::Silent,
            Contact::Unreachable("nothing listens there".to_owned()),
        ];
        assert_eq!(Vec::from_iter(facts.nodes.into_values().map(|node| node.contact)), expected);
        assert_eq!(facts.foreign_servers, [(servers[1].clone(), "third".to_owned())]);
        for id in 2..=5 {
            assert!(cluster.broker(BrokerId(id)).await.is_err(), "{id} gets no further request");
        }
    }
}
