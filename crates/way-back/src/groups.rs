//! Reads and commits the offsets of groups in either cluster.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::try_join_all, stream};
use kafka_protocol::{
    messages::{
        AlterShareGroupOffsetsRequest, BrokerId, DescribeGroupsRequest,
        DescribeShareGroupOffsetsRequest, ListGroupsRequest, OffsetCommitRequest,
        OffsetFetchRequest,
        alter_share_group_offsets_request::{
            AlterShareGroupOffsetsRequestPartition, AlterShareGroupOffsetsRequestTopic,
        },
        describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    },
    protocol::StrBytes,
};
use tidelog_client::request_builders::{CoordinatorType, find_coordinator, group_id, topic_name};
use tidelog_mirror::{
    obstacle::PartitionName,
    way_back::rounds::{CommittedOffset, Group, GroupOffsets},
};
use tidelog_protocol::extensions::mirror::{GROUP_STARTS_TAG, is_way_back_group};
use tidelog_types::{ErrorCode, Offset};

use crate::{
    brokers::{Brokers, Connection, Listing, Result, Side, Trouble},
    topics::{Operation, allows},
};

pub(crate) const GROUP_RIGHT: &str = "Read on the group and on its topics";
const REQUESTS_IN_FLIGHT: usize = 32;

/// A group in this cluster.
#[derive(Debug)]
pub(crate) struct ListedGroup {
    pub offsets: GroupOffsets,
    pub has_members: bool,
}

/// The member id and the generation of a commit.
pub(crate) type Identity = (StrBytes, i32);

impl Brokers {
    /// Reads the offsets of all groups but the way back's, or fails. With `require_stable`, it also
    /// fails if an open transaction has some in these topics.
    pub async fn all_groups(
        &self,
        listing: &Listing,
        require_stable: &(impl Fn(&str) -> bool + ?Sized),
    ) -> Result<BTreeMap<Group, ListedGroup>> {
        if let Some(offsets_topic) = listing.topics.get("__consumer_offsets")
            && offsets_topic.leaders.contains(&None)
        {
            return Err(Trouble::passing(format!(
                "some groups have no coordinator in {}",
                self.side
            )));
        }
        let brokers = listing.brokers.iter().map(|id| self.groups_of(*id, require_stable));
        Ok(try_join_all(brokers).await?.into_iter().flatten().collect())
    }

    async fn groups_of(
        &self,
        id: BrokerId,
        require_stable: &(impl Fn(&str) -> bool + ?Sized),
    ) -> Result<Vec<(Group, ListedGroup)>> {
        let broker = self.broker(id).await?;
        let listed = broker.call(&ListGroupsRequest::default()).await?;
        self.side.check(listed.error_code, "its groups", "Describe on the groups")?;
        let groups = listed.groups.iter().filter(|listed| !is_way_back_group(&listed.group_id));
        let calls = groups.map(async |listed| {
            let is_share_group = listed.protocol_type.as_str() == "share";
            let group = Group { id: listed.group_id.to_string(), is_share_group };
            let offsets = broker.group_offsets(&group, require_stable).await?;
            let has_members = !matches!(listed.group_state.as_str(), "Empty" | "Dead");
            Ok((group, ListedGroup { offsets, has_members }))
        });
        let results: Vec<_> = stream::iter(calls).buffered(REQUESTS_IN_FLIGHT).collect().await;
        results.into_iter().collect()
    }

    /// Runs `work` for each group with its coordinator. One group's failure delays no other.
    pub async fn for_each_group<'a, T>(
        &self,
        groups: impl Iterator<Item = &'a Group>,
        work: impl AsyncFn(&Connection, &Group) -> Result<T>,
    ) -> Vec<(&'a Group, Result<T>)> {
        let mut results = Vec::new();
        let mut by_coordinator: BTreeMap<BrokerId, Vec<&Group>> = BTreeMap::new();
        let mut unreachable = None;
        for group in groups {
            let found = match unreachable.clone() {
                Some(trouble) => Err(trouble),
                None => self.find_coordinator(&group.id).await,
            };
            match found {
                Ok(id) => by_coordinator.entry(id).or_default().push(group),
                Err(trouble) => {
                    unreachable = self.any().await.err();
                    results.push((group, Err(trouble)));
                }
            }
        }
        for (id, groups) in by_coordinator {
            let coordinator = self.broker(id).await;
            let calls = groups.into_iter().map(async |group| match &coordinator {
                Ok(coordinator) => (group, work(coordinator, group).await),
                Err(trouble) => (group, Err(trouble.clone())),
            });
            results
                .extend(stream::iter(calls).buffered(REQUESTS_IN_FLIGHT).collect::<Vec<_>>().await);
        }
        for (group, _) in results.iter().filter(|(_, result)| result.is_err()) {
            self.forget_coordinator(&group.id);
        }
        results
    }

    pub async fn coordinator(&self, group: &str) -> Result<Connection> {
        self.broker(self.find_coordinator(group).await?).await
    }

    pub fn forget_coordinator(&self, group: &str) {
        self.coordinators.borrow_mut().remove(group);
    }

    async fn find_coordinator(&self, group: &str) -> Result<BrokerId> {
        if let Some(id) = self.coordinators.borrow().get(group) {
            return Ok(*id);
        }
        let found =
            self.any().await?.call(&find_coordinator(CoordinatorType::Group, group)).await?;
        self.side.check(found.error_code, format_args!("the group {group}"), GROUP_RIGHT)?;
        self.add_address(found.node_id, format!("{}:{}", found.host, found.port));
        self.coordinators.borrow_mut().insert(group.to_owned(), found.node_id);
        Ok(found.node_id)
    }
}

impl Connection {
    /// Returns a group's offsets. It fails if an open transaction has some in a topic for which
    /// `require_stable` is true.
    pub async fn group_offsets(
        &self,
        group: &Group,
        require_stable: &(impl Fn(&str) -> bool + ?Sized),
    ) -> Result<GroupOffsets> {
        if group.is_share_group {
            return self.start_offsets(group).await;
        }
        let mut offsets = GroupOffsets::new();
        let mut request = OffsetFetchRequest::default()
            .with_group_id(group_id(&group.id))
            .with_topics(None)
            .with_unknown_tagged_field(GROUP_STARTS_TAG, Bytes::new());
        loop {
            let response = self.call(&request).await?;
            self.check_group(response.error_code, group)?;
            for topic in &response.topics {
                let name: Arc<str> = topic.name.as_str().into();
                for it in &topic.partitions {
                    if request.require_stable && !require_stable(&name) {
                        continue;
                    }
                    self.check_group(it.error_code, group)?;
                    let metadata = it.metadata.as_deref().unwrap_or_default();
                    add(&mut offsets, &name, it.partition_index, it.committed_offset, metadata);
                }
            }
            // A stable read hides the offsets that a transaction would replace, so it comes second.
            if request.require_stable || !offsets.keys().any(|name| require_stable(&name.topic)) {
                return Ok(offsets);
            }
            request.require_stable = true;
        }
    }

    async fn start_offsets(&self, group: &Group) -> Result<GroupOffsets> {
        if self.version::<AlterShareGroupOffsetsRequest>().is_none() {
            let cause =
                format!("{} can't store the offsets of the share group {}", self.side, group.id);
            return Err(Trouble::lasting(cause, "upgrade it, or delete that group in Tidelog"));
        }
        let wanted = DescribeShareGroupOffsetsRequestGroup::default()
            .with_group_id(group_id(&group.id))
            .with_topics(None);
        let request = DescribeShareGroupOffsetsRequest::default().with_groups(vec![wanted]);
        let mut offsets = GroupOffsets::new();
        for described in self.call(&request).await?.groups {
            self.check_group(described.error_code, group)?;
            for topic in &described.topics {
                let name = topic.topic_name.as_str().into();
                for it in &topic.partitions {
                    self.check_group(it.error_code, group)?;
                    add(&mut offsets, &name, it.partition_index, it.start_offset, "");
                }
            }
        }
        Ok(offsets)
    }

    /// Commits offsets without leader epochs, which would be the other cluster's. Without an
    /// identity, the group must have no members.
    pub async fn commit(
        &self,
        group: &Group,
        offsets: &GroupOffsets,
        identity: Option<Identity>,
    ) -> Result<()> {
        let offsets = Vec::from_iter(offsets);
        let by_topic = offsets.chunk_by(|a, b| a.0.topic == b.0.topic);
        let codes = if group.is_share_group {
            let topics = by_topic.map(|offsets| {
                let partitions = offsets.iter().map(|(name, committed)| {
                    AlterShareGroupOffsetsRequestPartition::default()
                        .with_partition_index(name.partition)
                        .with_start_offset(committed.offset.0)
                });
                AlterShareGroupOffsetsRequestTopic::default()
                    .with_topic_name(topic_name(&offsets[0].0.topic))
                    .with_partitions(partitions.collect())
            });
            let request = AlterShareGroupOffsetsRequest::default()
                .with_group_id(group_id(&group.id))
                .with_topics(topics.collect());
            let response = self.call(&request).await?;
            let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
            Vec::from_iter(partitions.map(|it| it.error_code).chain([response.error_code]))
        } else {
            let topics = by_topic.map(|offsets| {
                let partitions = offsets.iter().map(|(name, committed)| {
                    OffsetCommitRequestPartition::default()
                        .with_partition_index(name.partition)
                        .with_committed_offset(committed.offset.0)
                        .with_committed_leader_epoch(-1)
                        .with_committed_metadata(Some(committed.metadata.clone().into()))
                });
                OffsetCommitRequestTopic::default()
                    .with_name(topic_name(&offsets[0].0.topic))
                    .with_partitions(partitions.collect())
            });
            let (member_id, generation) = identity.unwrap_or((StrBytes::default(), -1));
            let request = OffsetCommitRequest::default()
                .with_group_id(group_id(&group.id))
                .with_member_id(member_id)
                .with_generation_id_or_member_epoch(generation)
                .with_topics(topics.collect());
            let response = self.call(&request).await?;
            let partitions = response.topics.iter().flat_map(|topic| &topic.partitions);
            Vec::from_iter(partitions.map(|it| it.error_code))
        };
        codes.into_iter().try_for_each(|code| self.check_commit(code, group))
    }

    /// Fails unless the user may commit the group's offsets.
    pub async fn check_commit_right(&self, group: &Group) -> Result<()> {
        self.group_offsets(group, &|_| false).await?;
        let request = DescribeGroupsRequest::default()
            .with_groups(vec![group_id(&group.id)])
            .with_include_authorized_operations(true);
        for described in self.call(&request).await?.groups {
            self.check_group(described.error_code, group)?;
            if !allows(described.authorized_operations, Operation::Read) {
                return self.check_group(ErrorCode::GroupAuthorizationFailed.code(), group);
            }
        }
        Ok(())
    }

    fn check_commit(&self, code: i16, group: &Group) -> Result<()> {
        let Group { id, .. } = group;
        match ErrorCode::from_wire(code) {
            Some(ErrorCode::UnknownMemberId | ErrorCode::NonEmptyGroup)
                if self.side == Side::Kafka =>
            {
                let cause =
                    format!("the group {id} has members in Kafka, so its offsets can't follow");
                Err(Trouble::lasting(cause, "stop its consumers there"))
            }
            _ => self.side.check(code, format_args!("the offsets of the group {id}"), GROUP_RIGHT),
        }
    }

    fn check_group(&self, code: i16, group: &Group) -> Result<()> {
        match ErrorCode::from_wire(code) {
            Some(ErrorCode::GroupIdNotFound | ErrorCode::UnknownTopicOrPartition) => Ok(()),
            _ if self.side == Side::Tidelog => {
                self.side.check(code, format_args!("the group {}", group.id), "Describe on it")
            }
            _ => self.side.check(code, format_args!("the group {}", group.id), GROUP_RIGHT),
        }
    }
}

fn add(offsets: &mut GroupOffsets, topic: &Arc<str>, partition: i32, offset: i64, metadata: &str) {
    if offset >= 0 {
        let committed = CommittedOffset { offset: Offset(offset), metadata: metadata.to_owned() };
        offsets.insert(PartitionName { topic: Arc::clone(topic), partition }, committed);
    }
}
