//! The state of a cluster's nodes and partitions, for `status`, `can-stop` and `recover`.
//!
//! [`collect::collect_on`] makes the requests. Everything else here is plain data, so that the
//! commands can decide in pure functions.

pub mod collect;
#[cfg(any(test, feature = "test-fixtures"))]
pub mod examples;
pub(crate) mod node_probe;
pub mod topic_configs;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::Serialize;
use tidelog_balancer::{RackMember, Racks};
use tidelog_protocol::extensions::{
    node_report::{NodeProblem, NodeReport},
    problem_kinds::ProblemKind,
};
use tidelog_types::BrokerId;

pub use self::node_probe::require_supported;
use self::topic_configs::TopicConfig;
use crate::text::{abbreviated_list, count};

/// The maximum number of topics that a list of partitions names.
const TOPICS_MAX: usize = 10;
/// The maximum number of partitions of one topic that a list names. More are only counted.
const NAMED_PARTITIONS_MAX: usize = 10;

/// A cluster, as a client on this machine finds it.
#[derive(Debug, Clone, Default)]
pub struct ClusterFacts {
    /// The bootstrap server that responded first.
    pub server: String,
    /// Whether the user may describe the cluster. Otherwise no node sends a report.
    pub may_describe_cluster: bool,
    /// Whether `partitions` may lack topics, because the user may not describe them.
    pub hides_topics: bool,
    /// The brokers that are registered or have replicas, and Tidelog's controllers, by id.
    pub nodes: BTreeMap<i32, NodeFacts>,
    pub quorum: QuorumFacts,
    /// The partitions, sorted by name, with the internal topics last.
    pub partitions: Vec<PartitionFacts>,
    /// The bootstrap servers that belong to other clusters, each with its cluster id.
    pub foreign_servers: Vec<(String, String)>,
}

/// One node.
#[derive(Debug, Clone, Default)]
pub struct NodeFacts {
    /// Its advertised address on the bootstrap server's listener, if it has one.
    pub address: Option<String>,
    pub rack: Option<String>,
    /// Whether the metadata omits it.
    pub is_fenced: bool,
    /// Whether it serves no clients. A broker then relays its report, and its address is that of
    /// its controller listener.
    pub is_only_controller: bool,
    pub contact: Contact,
    /// `None` for Apache Kafka, and without Describe on the cluster.
    pub report: Option<NodeReport>,
    /// In place of the report, its problems with the user's own groups and topics.
    pub own_problems: Vec<NodeProblem>,
    /// By how much its clock is at least ahead of this machine's; negative if it is behind.
    pub clock_offset_ms: Option<i64>,
}

/// The result of connecting to a broker's advertised address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Contact {
    Responds,
    /// Its address is unknown, or the command uses another node's operator socket.
    #[default]
    NotTried,
    /// No connection was established, for this reason.
    Unreachable(String),
    /// The relaying node got no response from it, for this reason.
    NotRelayed(String),
    /// The server accepts connections and sends nothing, as a paused or starting process does.
    Silent,
    /// The server closes the connection or sends something else than a response, for this reason.
    WrongProtocol(String),
    /// TLS or the login failed.
    Rejected {
        problem: String,
        remedy: &'static str,
    },
    /// A broker of the cluster with this id responds.
    ForeignCluster(String),
    /// Another broker of this cluster responds.
    OtherNode(i32),
}

/// The metadata quorum.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum QuorumFacts {
    /// The broker doesn't describe it to this user.
    #[default]
    Unknown,
    /// There is no active controller. Only Tidelog's nodes then name the voters.
    Leaderless { voters: Vec<i32> },
    /// `active` has the members that have fetched from the controller just now.
    Led { controller: i32, voters: Vec<i32>, active: BTreeSet<i32> },
}

/// What the cluster's and this machine's views of a broker add up to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeState {
    Up,
    /// It responds to clients, but the controller has fenced it.
    Fenced,
    /// It runs, but this machine can't use it.
    Unreachable,
    Down,
}

/// One partition, as a broker's metadata has it.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct PartitionFacts {
    /// This field is first, so that internal topics sort last.
    pub is_internal: bool,
    pub topic: String,
    pub index: i32,
    pub leader: Option<i32>,
    pub replicas: Vec<i32>,
    pub isr: Vec<i32>,
    /// The replicas that a reassignment is adding.
    pub adding: Vec<i32>,
}

/// One node's replica of a partition.
#[derive(Debug, Serialize)]
pub struct NodeReplica {
    pub topic: String,
    pub partition: i32,
    /// `None` while the node is down.
    pub role: Option<&'static str>,
    pub state: &'static str,
    pub bytes: Option<u64>,
}

/// A number of partitions. Its text names the internal ones apart, because the lists omit them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct PartitionCount {
    pub regular: usize,
    pub internal: usize,
}

impl PartitionCount {
    pub fn of<'a>(partitions: impl IntoIterator<Item = &'a PartitionFacts>) -> PartitionCount {
        let mut counted = PartitionCount::default();
        for partition in partitions {
            match partition.is_internal {
                true => counted.internal += 1,
                false => counted.regular += 1,
            }
        }
        counted
    }
}

impl fmt::Display for PartitionCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let regular = count(self.regular as u64, "partition");
        let internal = count(self.internal as u64, "internal partition");
        match (self.regular, self.internal) {
            (_, 0) => f.write_str(&regular),
            (0, _) => f.write_str(&internal),
            _ => write!(f, "{regular} and {internal}"),
        }
    }
}

impl ClusterFacts {
    /// Returns the ids of the nodes that serve clients.
    pub fn brokers(&self) -> impl Iterator<Item = i32> {
        self.nodes.iter().filter(|(_, node)| !node.is_only_controller).map(|(id, _)| *id)
    }

    /// Returns the racks of all nodes, also of those that are down.
    pub fn racks(&self) -> Racks<'_> {
        Racks::new(self.nodes.iter().map(|(id, node)| RackMember {
            id: BrokerId(*id),
            rack: node.rack.as_deref(),
            is_broker: !node.is_only_controller,
        }))
    }

    pub fn state_of(&self, id: i32) -> NodeState {
        let Some(node) = self.nodes.get(&id) else { return NodeState::Down };
        // The metadata lists a dead broker until a controller has fenced it.
        let is_alive = !node.is_fenced
            && match &self.quorum {
                QuorumFacts::Unknown => true,
                QuorumFacts::Leaderless { .. } => false,
                QuorumFacts::Led { active, .. } => active.contains(&id),
            };
        match &node.contact {
            Contact::Responds if node.is_fenced => NodeState::Fenced,
            Contact::Responds => NodeState::Up,
            Contact::NotTried if is_alive => NodeState::Up,
            Contact::Rejected { .. } if !node.is_fenced => NodeState::Unreachable,
            _ if is_alive => NodeState::Unreachable,
            _ => NodeState::Down,
        }
    }

    /// Returns whether any node has sent Tidelog's report.
    pub fn is_tidelog(&self) -> bool {
        self.nodes.values().any(|node| node.report.is_some())
    }

    /// Returns whether a node reports damaged replicas. Its report doesn't name all of them.
    pub fn has_damage(&self, id: i32) -> bool {
        self.reports(id, ProblemKind::DamagedPartitions)
    }

    /// Returns whether a node stays out of the ISRs that can spare it.
    pub fn has_slow_disk(&self, id: i32) -> bool {
        self.reports(id, ProblemKind::SlowDisk)
    }

    /// Returns whether a node's coordinators are still replaying partitions that it follows.
    #[must_use]
    pub fn is_replaying(&self, id: i32) -> bool {
        self.reports(id, ProblemKind::CoordinatorReplaying)
    }

    fn reports(&self, id: i32, kind: ProblemKind) -> bool {
        let mut problems = self.nodes.get(&id).into_iter().flat_map(NodeFacts::problems);
        problems.any(|problem| problem.kind == kind)
    }

    /// Returns whether a broker can serve its replicas, if only to other machines.
    pub fn is_serving(&self, id: i32) -> bool {
        matches!(self.state_of(id), NodeState::Up | NodeState::Unreachable)
    }
}

impl NodeFacts {
    /// Returns the problems in the node's report.
    pub fn problems(&self) -> impl Iterator<Item = &NodeProblem> {
        self.report.iter().flat_map(|report| &report.problems).chain(&self.own_problems)
    }

    /// Returns the reason why the node fails its readiness check, if it reports one.
    pub fn unready_problem(&self) -> Option<&NodeProblem> {
        self.problems().find(|problem| problem.kind.makes_unready())
    }
}

impl Contact {
    /// Describes a failed contact, as text to follow the broker's address.
    pub fn failure(&self) -> Option<String> {
        match self {
            Contact::Responds | Contact::NotTried => None,
            Contact::Unreachable(reason)
            | Contact::NotRelayed(reason)
            | Contact::WrongProtocol(reason) => Some(reason.clone()),
            Contact::Silent => Some("it accepts connections, but doesn't respond".to_owned()),
            Contact::Rejected { problem, .. } => Some(problem.clone()),
            Contact::ForeignCluster(id) => {
                Some(format!("a broker of another cluster ({id}) responds at that address"))
            }
            Contact::OtherNode(id) => Some(format!("node {id} is there")),
        }
    }
}

impl QuorumFacts {
    pub fn voters(&self) -> &[i32] {
        match self {
            QuorumFacts::Unknown => &[],
            QuorumFacts::Leaderless { voters } | QuorumFacts::Led { voters, .. } => voters,
        }
    }
}

impl PartitionFacts {
    /// Returns the number of replicas without those that are being added (KIP-352).
    pub fn replication_factor(&self) -> usize {
        self.replicas.len().saturating_sub(self.adding.len())
    }

    /// Returns the number of in-sync replicas that a write with `acks=all` needs.
    pub fn min_isr(&self, configs: &BTreeMap<String, TopicConfig>) -> usize {
        configs.get(&self.topic).map_or(1, |config| config.min_isr(self.replication_factor()))
    }
}

/// Names sorted partitions by topic, so that a topic with many partitions doesn't hide the others.
pub fn partition_list(partitions: &[&PartitionFacts]) -> String {
    let names = |of_topic: &[&PartitionFacts]| {
        if of_topic.len() > NAMED_PARTITIONS_MAX {
            return format!("{} ({})", of_topic[0].topic, of_topic.len());
        }
        let names = of_topic.iter().map(|it| format!("{}-{}", it.topic, it.index));
        abbreviated_list(&names.collect::<Vec<_>>())
    };
    let mut topics = partitions.chunk_by(|a, b| a.topic == b.topic);
    let mut shown: Vec<String> = topics.by_ref().take(TOPICS_MAX).map(names).collect();
    if let more @ 1.. = topics.count() {
        shown.push(format!("and {}", count(more as u64, "more topic")));
    }
    shown.join("; ")
}

/// Names nodes: `node 3`, `nodes 2, 3`.
pub fn node_list(ids: impl IntoIterator<Item = i32>) -> String {
    let ids = Vec::from_iter(BTreeSet::from_iter(ids));
    format!("node{} {}", if ids.len() == 1 { "" } else { "s" }, abbreviated_list(&ids))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_names_every_topic_even_if_another_has_many_partitions() {
        let list = |topics: &[(String, i32)]| {
            let all = topics.iter().flat_map(|(topic, partitions)| {
                (0..*partitions)
                    .map(|index| PartitionFacts { index, ..examples::partition(topic, &[1], &[1]) })
            });
            partition_list(&all.collect::<Vec<_>>().iter().collect::<Vec<_>>())
        };
        assert_eq!(list(&[("a".to_owned(), 12), ("b".to_owned(), 1)]), "a (12); b-0");
        let many = list(&Vec::from_iter((10..22).map(|number| (format!("t{number}"), 1))));
        assert!(many.ends_with("; t19-0; and 2 more topics"), "{many}");
    }

    #[test]
    fn a_small_partition_does_not_lower_the_default_minimum_of_the_others() {
        for (has_default_minimum, replicas, expected) in
            [(true, &[1, 2, 3][..], 2), (true, &[1, 2], 1), (false, &[1, 2, 3], 1)]
        {
            let config = TopicConfig {
                min_insync_replicas: 1,
                has_default_minimum,
                ..TopicConfig::default()
            };
            let configs = [("t".to_owned(), config)].into();
            assert_eq!(examples::partition("t", replicas, &[]).min_isr(&configs), expected);
        }
    }
}
