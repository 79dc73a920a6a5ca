//! What administrators, metrics and the expiration of offsets see of a Streams group.

use std::collections::BTreeSet;
use std::sync::Arc;

use tidelog_types::TopicIdPartition;
use tidelog_types::streams_messages::{
    DescribedStreamsGroup, DescribedStreamsMember, StreamsMember, StreamsStatus, TaskId,
};

use super::StreamsGroup;
use super::topic_resolution::ResolvedTopics;
use crate::cluster_metadata::ClusterMetadata;
use crate::group::subscription::Subscription;

impl StreamsGroup {
    /// Returns Kafka's name for the group's state.
    pub(crate) fn state(&self) -> &'static str {
        if self.members.is_empty() {
            "Empty"
        } else if self.not_ready().is_some() {
            "NotReady"
        } else if self.is_assigning() {
            "Assigning"
        } else if self.members.keys().all(|id| self.is_reconciled(&self.tasks_of(id))) {
            "Stable"
        } else {
            "Reconciling"
        }
    }

    /// Returns why the members got no tasks at the last heartbeat.
    pub(crate) fn not_ready(&self) -> Option<&StreamsStatus> {
        self.topics.not_ready.as_ref().filter(|_| !self.members.is_empty())
    }

    pub(crate) fn described(&self, metadata: &dyn ClusterMetadata) -> DescribedStreamsGroup {
        let mut topology = self.topology().clone();
        // Only heartbeats update the group's own copy, and an empty group has none.
        let not_ready = ResolvedTopics::new(&topology, metadata).not_ready;
        for it in topology.subtopologies.iter_mut().filter(|_| not_ready.is_none()) {
            for topic in it.changelog_topics.iter_mut().chain(&mut it.repartition_sources) {
                let found = metadata.topic(&topic.name);
                (_, topic.partitions) = found.expect("a ready group's internal topics must exist");
            }
        }
        DescribedStreamsGroup {
            state: self.state().to_owned(),
            group_epoch: self.group_epoch(),
            assignment_epoch: self.assignment_epoch(),
            topology,
            not_ready: self.shutdown().filter(|_| !self.is_stopped()).or(not_ready),
            members: self.members.iter().map(|(id, it)| self.described_member(id, it)).collect(),
        }
    }

    /// Returns each partition of an active task, with the index of its member.
    pub(crate) fn owned_partitions(
        &self,
        metadata: &dyn ClusterMetadata,
    ) -> Vec<(TopicIdPartition, usize)> {
        let mut owned = Vec::new();
        for (index, current) in self.assignments.values().enumerate() {
            let active = current.assigned.active.keys().chain(current.revoking.active.keys());
            owned.extend(self.input_ids(active, metadata).into_iter().map(|id| (id, index)));
        }
        owned
    }

    /// Returns the partitions of the target assignment's active tasks.
    pub(crate) fn target_partitions(
        &self,
        metadata: &dyn ClusterMetadata,
    ) -> Vec<TopicIdPartition> {
        self.input_ids(self.targets.values().flat_map(|target| &target.active), metadata)
    }

    /// Returns the source and repartition topics, while the group has members.
    pub(crate) fn subscription(&self) -> Subscription {
        Subscription::Topics(self.common_topics())
    }

    /// Returns the topics that all members subscribe to. They share one topology.
    pub(crate) fn common_topics(&self) -> BTreeSet<String> {
        let running = self.topology().subtopologies.iter().filter(|_| !self.members.is_empty());
        running.flat_map(|it| it.inputs()).map(str::to_owned).collect()
    }

    /// Returns when the last member left, which caused the last assignment.
    pub(crate) fn empty_since_ms(&self) -> Option<i64> {
        self.members.is_empty().then_some(self.target_epoch.as_ref()?.timestamp_ms)
    }

    fn input_ids<'t>(
        &self,
        tasks: impl Iterator<Item = &'t TaskId>,
        metadata: &dyn ClusterMetadata,
    ) -> Vec<TopicIdPartition> {
        let ids = self.input_partitions(tasks, metadata).into_iter().flat_map(|(name, indexes)| {
            let (topic_id, _) = metadata.topic(&name).expect("a partition's topic must exist");
            indexes.into_iter().map(move |partition| TopicIdPartition { topic_id, partition })
        });
        ids.collect()
    }

    fn described_member(&self, id: &Arc<str>, member: &StreamsMember) -> DescribedStreamsMember {
        let current = self.tasks_of(id);
        let session = self.session_of(id);
        DescribedStreamsMember {
            member_id: id.clone(),
            member_epoch: current.epoch,
            metadata: member.clone(),
            task_offsets: Arc::unwrap_or_clone(session.task_offsets),
            task_end_offsets: Arc::unwrap_or_clone(session.task_end_offsets),
            assignment: current.assigned.without_epochs(),
            target: Arc::unwrap_or_clone(self.target_of(id)),
        }
    }
}
