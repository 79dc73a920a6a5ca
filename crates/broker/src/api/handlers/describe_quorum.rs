//! Handles DescribeQuorum: the metadata voters and observers, and their progress (KIP-595,
//! KIP-836).
//!
//! Kafka counts the metadata log in offsets, Raft in indexes that start at 1. An entry's index is
//! reported as its offset, and the next index as the log end offset.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        BrokerId as WireBrokerId, DescribeQuorumRequest, DescribeQuorumResponse,
        describe_quorum_response::{Listener, Node, PartitionData, ReplicaState, TopicData},
    },
    protocol::StrBytes,
};
use tidelog_metadata::{MetadataImage, image::BrokerRegistration, record::Endpoint};
use tidelog_net::request_handler_trait::Handled;
use tidelog_protocol::{RequestError, request};
use tidelog_raft::{GroupStatus, RaftStatus, Role};
use tidelog_types::{BrokerId, ErrorCode, Uuid};

use crate::{
    api::{
        broker::{Broker, BrokerIdentity},
        handlers::metadata::uuid,
        request_context::RequestContext,
    },
    config::listeners::Listeners,
};

/// Kafka's name of the metadata log, which has one partition.
const METADATA_TOPIC: &str = "__cluster_metadata";
/// First version with messages, directories and addresses (KIP-853).
const DIRECTORIES_FROM: i16 = 2;
/// The wire value for an unknown broker id, offset or timestamp.
const UNKNOWN: i32 = -1;

pub(crate) fn handle(
    broker: &Arc<Broker>,
    context: RequestContext,
    body: Bytes,
) -> Result<Handled, RequestError> {
    let request: DescribeQuorumRequest = request::decode(context.version(), body)?;
    context.check_items(request.topics.iter().map(|topic| 1 + topic.partitions.len()).sum())?;
    // Reading in this order ensures that no follower appears to be ahead of the leader.
    let (group, status) = (broker.raft.group(), broker.raft.status());
    let mut response = DescribeQuorumResponse::default();
    if status.role != Role::Leader {
        let code = ErrorCode::NotLeaderOrFollower;
        response = response.with_error_code(context.error(&broker.metrics, code));
        if context.version() >= DIRECTORIES_FROM {
            let found = without_leader(&broker.image.load(), &group, &status, |node| {
                broker
                    .cluster
                    .as_ref()?
                    .peers
                    .last_received_at(node)
                    .map(|heard_at| heard_at.elapsed())
            });
            response = response.with_error_message(Some(StrBytes::from_string(found)));
        }
        return Ok(context.respond(&broker.metrics, &response));
    }
    let quorum = Quorum {
        me: &broker.identity,
        group: &group,
        status: &status,
        image: &broker.image.load(),
        now_ms: broker.clock.wall_ms(),
        version: context.version(),
    };
    // Describe the quorum only once per request: each repeat costs a few bytes but would list all
    // nodes.
    let mut described = Some(quorum.partition());
    for topic in request.topics {
        let is_metadata = topic.topic_name.as_str() == METADATA_TOPIC;
        let partitions = topic.partitions.iter().map(|wanted| {
            let found = described.take_if(|_| is_metadata && wanted.partition_index == 0);
            found.unwrap_or_else(|| {
                let code = ErrorCode::UnknownTopicOrPartition;
                PartitionData::default()
                    .with_partition_index(wanted.partition_index)
                    .with_error_message(None)
                    .with_error_code(context.error(&broker.metrics, code))
            })
        });
        let partitions = partitions.collect();
        let topic = TopicData::default().with_topic_name(topic.topic_name);
        response.topics.push(topic.with_partitions(partitions));
    }
    if context.version() >= DIRECTORIES_FROM {
        let settings = &broker.settings.broker;
        let listeners =
            Listeners::read(settings).expect("the settings must be valid after startup");
        response.nodes = quorum.nodes(&listeners.controller_listener(settings).name);
    }
    Ok(context.respond(&broker.metrics, &response))
}

/// Builds the error message of a node without a reachable Raft leader: the voters, and when each
/// last sent a message.
fn without_leader(
    image: &MetadataImage,
    group: &GroupStatus,
    status: &RaftStatus,
    heard_ago: impl Fn(BrokerId) -> Option<Duration>,
) -> String {
    let voter = |raft_id: &u64| {
        if *raft_id == status.raft_id {
            return "this node".to_owned();
        }
        let mut brokers = image.cluster().brokers();
        let known = brokers.find(|broker| broker.raft_id == Some(*raft_id));
        let Some(node) = known.map(|broker| broker.broker_id) else {
            return format!("a node with Raft id {raft_id}");
        };
        match heard_ago(node) {
            Some(ago) => format!("node {node} (last heard from {:.1} s ago)", ago.as_secs_f64()),
            None => format!("node {node} (not heard from yet)"),
        }
    };
    let voters: Vec<_> = group.voters.iter().map(voter).collect();
    let found = match status.leader {
        Some(_) => "gets no response from the active controller of",
        None => "knows no active controller in",
    };
    format!("this node {found} term {}. Voters: {}", status.term, voters.join(", "))
}

/// A snapshot of the metadata Raft group, as its leader sees it.
struct Quorum<'a> {
    /// The leader's identity.
    me: &'a BrokerIdentity,
    group: &'a GroupStatus,
    status: &'a RaftStatus,
    image: &'a MetadataImage,
    now_ms: i64,
    version: i16,
}

impl Quorum<'_> {
    /// Describes the metadata log's only partition.
    fn partition(&self) -> PartitionData {
        let leader = self.status.raft_id;
        let others = |ids: &[u64]| -> Vec<u64> {
            ids.iter().copied().filter(|raft_id| *raft_id != leader).collect()
        };
        // Kafka's tool fails if the leader isn't among the voters. A leader that was demoted leads
        // only until it has handed over.
        let voters = [&[leader][..], &others(&self.group.voters)].concat();
        PartitionData::default()
            .with_leader_id(WireBrokerId(self.me.node_id.0))
            .with_leader_epoch(i32::try_from(self.status.term).unwrap_or(i32::MAX))
            .with_high_watermark(end_offset(self.status.commit_index))
            .with_current_voters(self.replicas(&voters))
            .with_observers(self.replicas(&others(&self.group.learners)))
    }

    /// Describes replicas, sorted by node id. If two directories share a `node.id`, the leader's
    /// comes first, because clients use the first.
    fn replicas(&self, raft_ids: &[u64]) -> Vec<ReplicaState> {
        let mut replicas: Vec<_> = raft_ids.iter().map(|raft_id| self.replica(*raft_id)).collect();
        replicas.sort_by_key(|replica| replica.replica_id.0);
        replicas
    }

    fn replica(&self, raft_id: u64) -> ReplicaState {
        let (node_id, directory_id) = self.node_and_directory(raft_id);
        let mut replica = ReplicaState::default().with_replica_id(WireBrokerId(node_id));
        if self.version >= DIRECTORIES_FROM {
            replica.replica_directory_id = uuid(directory_id);
        }
        if raft_id == self.status.raft_id {
            // The leader counts as having just fetched from itself.
            return replica
                .with_log_end_offset(end_offset(self.status.last_index))
                .with_last_fetch_timestamp(self.now_ms)
                .with_last_caught_up_timestamp(self.now_ms);
        }
        // A last index of 0 means that the peer has acknowledged nothing to this leader yet.
        let peer = self.group.peers.iter().find(|peer| peer.raft_id == raft_id);
        let Some(peer) = peer.filter(|peer| peer.last_index > 0) else {
            return replica.with_log_end_offset(UNKNOWN.into());
        };
        let ago = |ms: u64| self.now_ms.saturating_sub_unsigned(ms);
        replica
            .with_log_end_offset(end_offset(peer.last_index))
            .with_last_fetch_timestamp(ago(peer.silent_ms))
            .with_last_caught_up_timestamp(peer.caught_up_ms_ago.map_or(UNKNOWN.into(), ago))
    }

    /// Returns the node id and directory id for a Raft id, if the metadata has them.
    fn node_and_directory(&self, raft_id: u64) -> (i32, Uuid) {
        if raft_id == self.status.raft_id {
            return (self.me.node_id.0, self.me.directory_id);
        }
        let brokers = || self.image.cluster().brokers();
        if let Some(known) = brokers().find(|broker| broker.raft_id == Some(raft_id)) {
            return (known.broker_id.0, known.directories.first().copied().unwrap_or(Uuid::ZERO));
        }
        // The Raft id of a lost directory remains until the node's new directory has caught up.
        let replaced = brokers().find(|broker| broker.replaced_raft_id == Some(raft_id));
        (replaced.map_or(UNKNOWN, |broker| broker.broker_id.0), Uuid::ZERO)
    }

    /// Returns each member's controller endpoint, or the client endpoints of a standalone node.
    fn nodes(&self, controller_listener: &str) -> Vec<Node> {
        let is_member = |broker: &BrokerRegistration| {
            let GroupStatus { voters, learners, .. } = self.group;
            broker.broker_id == self.me.node_id
                || broker.raft_id.is_some_and(|id| voters.contains(&id) || learners.contains(&id))
        };
        let members = self.image.cluster().brokers().filter(|broker| is_member(broker));
        let node = |broker: &BrokerRegistration| {
            let listeners = match broker.endpoint(controller_listener) {
                Some(endpoint) => vec![listener(endpoint)],
                None => broker.endpoints.iter().map(listener).collect(),
            };
            Node::default().with_node_id(WireBrokerId(broker.broker_id.0)).with_listeners(listeners)
        };
        members.map(|broker| node(broker)).collect()
    }
}

fn listener(endpoint: &Endpoint) -> Listener {
    Listener::default()
        .with_name(StrBytes::from_string(endpoint.listener.clone()))
        .with_host(StrBytes::from_string(endpoint.host.clone()))
        .with_port(endpoint.port)
}

/// Returns the log end offset that follows the entry at `index`.
fn end_offset(index: u64) -> i64 {
    i64::try_from(index + 1).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use tidelog_metadata::{
        MetadataRecord,
        record::{RegisterBroker, SecurityProtocol},
    };
    use tidelog_raft::PeerStatus;
    use tidelog_types::BrokerEpoch;

    use super::*;

    const NOW_MS: i64 = 1_800_000_000_000;
    const UNKNOWN_NODE: (i32, u8) = (-1, 0);

    fn endpoint(listener: &str, port: u16) -> Endpoint {
        Endpoint {
            listener: listener.to_owned(),
            host: "localhost".to_owned(),
            port,
            security_protocol: SecurityProtocol::Plaintext,
        }
    }

    /// Returns a directory id whose first byte is the broker id and whose other bytes are zero.
    fn directory(broker_id: i32) -> Uuid {
        let mut id = [0; 16];
        id[0] = broker_id as u8;
        Uuid(id)
    }

    fn identity(broker_id: i32) -> BrokerIdentity {
        BrokerIdentity {
            cluster_id: Uuid([7; 16]),
            node_id: BrokerId(broker_id),
            directory_id: directory(broker_id),
            incarnation_id: Uuid([5; 16]),
            endpoints: Vec::new(),
        }
    }

    fn broker(broker_id: i32, raft_id: Option<u64>, endpoints: Vec<Endpoint>) -> RegisterBroker {
        RegisterBroker {
            broker_id: BrokerId(broker_id),
            broker_epoch: BrokerEpoch(1),
            incarnation_id: Uuid([5; 16]),
            endpoints,
            rack: None,
            fenced: false,
            in_controlled_shutdown: false,
            directories: vec![directory(broker_id)],
            features: Vec::new(),
            raft_id,
            replaced_raft_id: None,
            is_cordoned: false,
            only_role: None,
        }
    }

    fn image(brokers: Vec<RegisterBroker>) -> MetadataImage {
        let records = Vec::from_iter(brokers.into_iter().map(MetadataRecord::RegisterBroker));
        MetadataImage::default().apply(&records, 1).0
    }

    /// Brokers 1 to 4, whose Raft ids are 40 to 10. Broker 4 had Raft id 9 on another disk.
    fn cluster() -> MetadataImage {
        let addresses = |id: u16| vec![endpoint("PLAINTEXT", id), endpoint("CONTROLLER", 100 + id)];
        let mut brokers: Vec<_> = [(1, 40), (2, 30), (3, 20), (4, 10)]
            .map(|(id, raft_id)| broker(id, Some(raft_id), addresses(id as u16)))
            .into();
        brokers[3].replaced_raft_id = Some(9);
        image(brokers)
    }

    /// A replica's node and directory, its log end offset, and how long ago it last fetched and was
    /// caught up.
    type ReplicaSummary = ((i32, u8), i64, Option<i64>, Option<i64>);
    /// A test case: name, voters, learners, their progress, and the expected voters and observers.
    type Case<'a> =
        (&'a str, &'a [u64], &'a [u64], Vec<PeerStatus>, Vec<ReplicaSummary>, Vec<ReplicaSummary>);
    /// Nodes and the ports of their listeners.
    type Ports<'a> = &'a [(i32, &'a [u16])];

    fn summarize(replicas: &[ReplicaState]) -> Vec<ReplicaSummary> {
        let ago = |at: i64| (at != -1).then_some(NOW_MS - at);
        let told = replicas.iter().map(|replica| {
            let who = (replica.replica_id.0, replica.replica_directory_id.as_bytes()[0]);
            let times = (replica.last_fetch_timestamp, replica.last_caught_up_timestamp);
            (who, replica.log_end_offset, ago(times.0), ago(times.1))
        });
        told.collect()
    }

    #[test]
    fn each_member_is_reported_with_its_node_and_progress() {
        let peer = |raft_id, last_index, silent_ms, caught_up_ms_ago| PeerStatus {
            raft_id,
            last_index,
            is_active: true,
            silent_ms,
            caught_up_ms_ago,
        };
        // Broker 2 leads, with 50 entries.
        let me = ((2, 2), 51, Some(0), Some(0));
        let cases: [Case<'_>; 6] = [
            (
                "three voters, one of them behind, and a node that follows",
                &[20, 30, 40],
                &[10],
                vec![peer(10, 7, 5, None), peer(20, 50, 3, Some(4)), peer(40, 30, 900, Some(950))],
                vec![((1, 1), 31, Some(900), Some(950)), me, ((3, 3), 51, Some(3), Some(4))],
                vec![((4, 4), 8, Some(5), None)],
            ),
            (
                "a voter that this leader has not heard of",
                &[20, 30],
                &[],
                vec![peer(20, 0, 9, None)],
                vec![me, ((3, 3), -1, None, None)],
                vec![],
            ),
            (
                "a voter of which nothing is known",
                &[20, 30],
                &[],
                vec![],
                vec![me, ((3, 3), -1, None, None)],
                vec![],
            ),
            (
                "a voter that was unregistered",
                &[5, 30],
                &[],
                vec![peer(5, 50, 1, Some(2))],
                vec![(UNKNOWN_NODE, 51, Some(1), Some(2)), me],
                vec![],
            ),
            (
                "a lost disk whose place another one is to take",
                &[9, 20, 30],
                &[10],
                vec![peer(9, 40, 7000, Some(7000)), peer(10, 20, 1, None), peer(20, 50, 1, None)],
                vec![me, ((3, 3), 51, Some(1), None), ((4, 0), 41, Some(7000), Some(7000))],
                vec![((4, 4), 21, Some(1), None)],
            ),
            (
                "a leader that is to hand over",
                &[20],
                &[30],
                vec![peer(20, 50, 1, Some(1))],
                vec![me, ((3, 3), 51, Some(1), Some(1))],
                vec![],
            ),
        ];
        for (name, voters, learners, peers, expected_voters, expected_observers) in cases {
            let (voters, learners) = (voters.to_vec(), learners.to_vec());
            let group = GroupStatus { voters, learners, peers, ..GroupStatus::default() };
            let status = RaftStatus {
                raft_id: 30,
                term: 6,
                last_index: 50,
                commit_index: 48,
                ..RaftStatus::default()
            };
            let quorum = Quorum {
                me: &identity(2),
                group: &group,
                status: &status,
                image: &cluster(),
                now_ms: NOW_MS,
                version: 2,
            };
            let partition = quorum.partition();
            let leader = (partition.leader_id.0, partition.leader_epoch, partition.high_watermark);
            assert_eq!(leader, (2, 6, 49), "{name}");
            assert_eq!(summarize(&partition.current_voters), expected_voters, "{name}");
            assert_eq!(summarize(&partition.observers), expected_observers, "{name}");
        }
    }

    #[test]
    fn each_node_is_listed_once_with_its_controller_endpoint_if_it_has_one() {
        let standalone = |endpoints| image(vec![broker(1, None, endpoints)]);
        let clients = || vec![endpoint("IN", 1), endpoint("OUT", 2)];
        let cases: [(MetadataImage, &[u64], &[u64], Ports<'_>); 3] = [
            (standalone(clients()), &[40], &[], &[(1, &[1, 2])]),
            (cluster(), &[40, 30, 20], &[], &[(1, &[101]), (2, &[102]), (3, &[103])]),
            // Broker 4 appears with two directories, and Raft id 5 is unknown.
            (cluster(), &[40, 9, 5], &[10], &[(1, &[101]), (4, &[104])]),
        ];
        for (image, voters, learners, expected) in cases {
            let (voters, learners) = (voters.to_vec(), learners.to_vec());
            let group = GroupStatus { voters, learners, ..GroupStatus::default() };
            let quorum = Quorum {
                me: &identity(1),
                group: &group,
                status: &RaftStatus { raft_id: 40, ..RaftStatus::default() },
                image: &image,
                now_ms: NOW_MS,
                version: 2,
            };
            let nodes = quorum.nodes("CONTROLLER");
            let ports = |node: &Node| node.listeners.iter().map(|at| at.port).collect::<Vec<_>>();
            let actual: Vec<_> = nodes.iter().map(|node| (node.node_id.0, ports(node))).collect();
            let expected: Vec<_> =
                expected.iter().map(|(id, ports)| (*id, ports.to_vec())).collect();
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn a_node_without_a_leader_reports_the_voters_and_their_last_contact() {
        let group = GroupStatus { voters: vec![5, 20, 30, 40], ..GroupStatus::default() };
        let status = RaftStatus { raft_id: 40, term: 7, ..RaftStatus::default() };
        let heard_ago = |node| (node == BrokerId(2)).then_some(Duration::from_millis(12_340));
        assert_eq!(
            without_leader(&cluster(), &group, &status, heard_ago),
            "this node knows no active controller in term 7. Voters: a node with Raft id 5, node 3 \
             (not heard from yet), node 2 (last heard from 12.3 s ago), this node"
        );
    }
}
