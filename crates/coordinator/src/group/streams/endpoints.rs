//! Sends members the partitions of each endpoint, with which they route interactive queries.
//!
//! Clients only echo the endpoint epoch. So it is a hash of the endpoints and their tasks, which
//! stays valid when the coordinator changes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tidelog_types::streams_messages::{
    EndpointPartitions, PartitionsByTopic, StreamsHeartbeatResult, TaskId, UserEndpoint,
    by_subtopology,
};

use super::{MemberSession, StreamsChange, StreamsGroup, StreamsPlanner};
use crate::cluster_metadata::ClusterMetadata;
use crate::group::modern::hash;
use crate::record::streams::HeldTasks;

impl StreamsPlanner<'_> {
    /// Adds the endpoints to a response, unless the member has those of `known_epoch`.
    pub(super) fn add_endpoints(
        &mut self,
        member_id: &Arc<str>,
        known_epoch: i32,
        result: &mut StreamsHeartbeatResult,
    ) {
        result.endpoint_epoch = known_epoch;
        let epoch = self.group.endpoint_epoch();
        let session = self.group.session_of(member_id);
        let is_due =
            result.assignment.is_some() || self.base.now.elapsed >= session.next_endpoints_at;
        if epoch == known_epoch || !is_due {
            return;
        }
        result.endpoint_epoch = epoch;
        result.endpoints = Some(self.group.endpoints(self.metadata));
        // Each step of a rebalance changes the map for all members, so a large group gets it less
        // often than it sends heartbeats.
        let items = self.group.members.len() * self.group.holders.len();
        let pause = Duration::from_micros(items as u64).min(result.interval_max);
        let session = MemberSession { next_endpoints_at: self.base.after(pause), ..session };
        self.change(StreamsChange::Session(member_id.clone(), session));
    }
}

impl StreamsGroup {
    /// Hashes a member's endpoint and tasks. Returns 0 without an endpoint.
    pub(super) fn endpoint_hash(&self, member_id: &str) -> u64 {
        let endpoint = self.members.get(member_id).and_then(|member| member.endpoint.as_ref());
        let Some(UserEndpoint { host, port }) = endpoint else { return 0 };
        let current = self.tasks_of(member_id);
        let active = (current.assigned.active.len() as u64).to_be_bytes();
        let first = hash([member_id.as_bytes(), host.as_bytes(), &port.to_be_bytes(), &active]);
        current.assigned.iter().fold(first, |all, task| {
            hash([task.subtopology.as_bytes(), &task.partition.to_be_bytes(), &all.to_be_bytes()])
        })
    }

    /// Returns a positive number, or 0 without endpoints. A new client sends 0 or -1.
    fn endpoint_epoch(&self) -> i32 {
        match self.endpoints_hash {
            0 => 0,
            endpoints => (((endpoints ^ self.topics.hash) >> 33) as i32).max(1),
        }
    }

    fn endpoints(&self, metadata: &dyn ClusterMetadata) -> Vec<EndpointPartitions> {
        let mut threads: BTreeMap<&UserEndpoint, Vec<&HeldTasks>> = BTreeMap::new();
        for (member_id, member) in &self.members {
            if let Some(endpoint) = &member.endpoint {
                let tasks = self.assignments.get(member_id).map(|current| &current.assigned);
                threads.entry(endpoint).or_default().extend(tasks);
            }
        }
        let endpoints = threads.into_iter().map(|(endpoint, tasks)| EndpointPartitions {
            endpoint: endpoint.clone(),
            active: self.input_partitions(tasks.iter().flat_map(|it| it.active.keys()), metadata),
            standby: self.input_partitions(tasks.iter().flat_map(|it| &it.standby), metadata),
        });
        endpoints.collect()
    }

    /// Returns the partitions that tasks read. An input may have fewer than there are tasks.
    pub(super) fn input_partitions<'t>(
        &self,
        tasks: impl Iterator<Item = &'t TaskId>,
        metadata: &dyn ClusterMetadata,
    ) -> PartitionsByTopic {
        let mut topics = PartitionsByTopic::new();
        for (id, mut partitions) in by_subtopology(tasks) {
            partitions.sort_unstable();
            for name in self.subtopology(id).into_iter().flat_map(|it| it.inputs()) {
                let count = metadata.topic(name).map_or(0, |(_, count)| count);
                let existing = &partitions[..partitions.partition_point(|index| *index < count)];
                if !existing.is_empty() {
                    topics.entry(name.to_owned()).or_default().extend(existing);
                }
            }
        }
        topics.values_mut().for_each(|partitions| partitions.sort_unstable());
        topics
    }
}
