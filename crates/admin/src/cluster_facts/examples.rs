//! Builds the facts of a healthy cluster, which table tests then change.

use tidelog_protocol::extensions::{node_report::NodeReport, problem_kinds::ProblemKind};
use tidelog_types::BrokerId;

use super::{ClusterFacts, Contact, NodeFacts, PartitionFacts, QuorumFacts};

/// Returns three voters, of which 1 is the controller, and a topic `t` that is in sync on all.
pub fn three_nodes() -> ClusterFacts {
    ClusterFacts {
        server: "b1:9092".to_owned(),
        may_describe_cluster: true,
        hides_topics: false,
        nodes: (1..=3).map(|id| (id, node(id))).collect(),
        quorum: QuorumFacts::Led { controller: 1, voters: vec![1, 2, 3], active: [1, 2, 3].into() },
        partitions: vec![partition("t", &[1, 2, 3], &[1, 2, 3])],
        foreign_servers: Vec::new(),
    }
}

pub fn node(id: i32) -> NodeFacts {
    let report = NodeReport {
        node_id: BrokerId(id),
        version: "1.2.3".to_owned(),
        data_dir: "/data dir".to_owned(),
        wall_ms: 0,
        has_authorizer: false,
        is_store_on_data_disk: false,
        backups: None,
        spared_topics: Vec::new(),
        deletion_defaults: Vec::new(),
        disk_users: Vec::new(),
        has_metadata_leader: true,
        voters: (1..=3).map(BrokerId).collect(),
        problems: Vec::new(),
        peer_tls: None,
        stalled_groups: Vec::new(),
        reassignment_idle: None,
        offline_logs: Vec::new(),
    };
    NodeFacts {
        address: Some(format!("b{id}:9092")),
        contact: Contact::Responds,
        report: Some(report),
        clock_offset_ms: Some(0),
        ..NodeFacts::default()
    }
}

/// Returns partition 0 of a topic. The first in-sync replica leads it.
pub fn partition(topic: &str, replicas: &[i32], isr: &[i32]) -> PartitionFacts {
    PartitionFacts {
        is_internal: topic.starts_with("__"),
        topic: topic.to_owned(),
        leader: isr.first().copied(),
        replicas: replicas.to_vec(),
        isr: isr.to_vec(),
        ..PartitionFacts::default()
    }
}

impl ClusterFacts {
    pub fn node_mut(&mut self, id: i32) -> &mut NodeFacts {
        self.nodes.get_mut(&id).expect("the example must have this node")
    }

    pub fn report_mut(&mut self, id: i32) -> &mut NodeReport {
        self.node_mut(id).report.as_mut().expect("the example's node must have a report")
    }

    pub fn add_problem(&mut self, id: i32, kind: ProblemKind) {
        self.report_mut(id).problems.push(kind.with_detail("DETAIL"));
    }

    /// Makes a node fail the contact, while the cluster still counts it as alive.
    pub fn set_contact(&mut self, id: i32, contact: Contact) {
        let node = self.node_mut(id);
        (node.contact, node.report, node.clock_offset_ms) = (contact, None, None);
    }

    /// Ends a node's process. The metadata doesn't change.
    pub fn kill(&mut self, id: i32) {
        self.set_contact(id, Contact::Unreachable("nothing listens there".to_owned()));
        if let QuorumFacts::Led { active, .. } = &mut self.quorum {
            active.remove(&id);
        }
    }

    /// Ends a node's process, and lets the controller fence it.
    pub fn kill_and_fence(&mut self, id: i32) {
        self.kill(id);
        self.node_mut(id).is_fenced = true;
        for partition in &mut self.partitions {
            partition.isr.retain(|replica| *replica != id);
            partition.leader = partition.isr.first().copied();
        }
    }
}
