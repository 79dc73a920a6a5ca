//! Passes the offsets of a restore point's groups to their coordinators in this cluster.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_coordinator::{ClusterMetadata, GroupRequest, GroupResponse};
use tidelog_metadata::{ControllerResult, MetadataImage, image::backup::Restore};
use tidelog_remote::backup::{
    group_offsets::GroupOffset,
    restore::{Event, HeldPoint},
};
use tidelog_types::{
    BrokerId, ErrorCode, TopicId, TopicIdPartition,
    backup::{PeerBackupRequest, RestoredOffsets},
    group_config::GroupConfig,
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{
    Backups, RESPONSE_TIMEOUT, Rejection, errors::StepError, internal_topics::PreparedCommits,
    rejection, restore::loading_topics,
};
use crate::{
    common::{RETRY_BACKOFF, concurrently::concurrently},
    config::group_config::{group_config, group_defaults},
    coordinator::internal_topics::{group_shard_of, plan_offsets_topic},
};

const REQUESTS_IN_FLIGHT: usize = 32;

impl Backups {
    /// Finds the offsets in one partition of the point's `__consumer_offsets`.
    pub(super) async fn replay_groups(
        &self,
        restore: &Restore,
        held: &HeldPoint,
        id: TopicIdPartition,
        commits: &PreparedCommits,
    ) -> Result<Event, StepError> {
        let shard = self.group_shard(restore, held, id, commits).await?;
        let image = self.node.image.load_full();
        let mut topics = BTreeMap::new();
        for (&id, topic) in &held.point.topics {
            let partitions = topic.partitions.len() as i32;
            topics.insert(topic.name.as_str(), PointTopic { id, partitions });
        }
        let defaults = group_defaults(&self.node.settings.broker);
        let metadata = PointMetadata { topics, image: &image, defaults };
        let offsets = shard.stored_offsets(&metadata).map(|stored| GroupOffset {
            group_id: stored.group_id.to_owned(),
            is_share_group: stored.is_share_group,
            id: stored.id,
            topic: stored.topic.to_owned(),
            offset: stored.offset,
            metadata: stored.metadata.to_owned(),
        });
        let offsets = offsets.collect();
        Ok(Event::GroupsReplayed { offsets, loading: loading_topics(&image) })
    }

    /// Sends each request to its group's coordinator.
    pub(super) async fn send_all_offsets(
        self: &Arc<Backups>,
        requests: Vec<RestoredOffsets>,
    ) -> Result<(), StepError> {
        if !requests.is_empty() {
            self.create_offsets_topic().await?;
        }
        let send = |offsets| self.send_offsets(offsets);
        concurrently(requests, REQUESTS_IN_FLIGHT, send).await.into_iter().collect()
    }

    /// Stores the offsets of a group that this node coordinates. A request that arrives after
    /// clients could commit is rejected.
    pub(super) async fn store_offsets(&self, offsets: RestoredOffsets) -> Result<(), Rejection> {
        let image = self.node.image.load_full();
        if !are_awaited(&offsets, &image) {
            return Err(rejection(ErrorCode::CoordinatorNotAvailable));
        }
        let Some(shard) = group_shard_of(&image, &offsets.group_id) else {
            return Err(rejection(ErrorCode::CoordinatorNotAvailable));
        };
        let group_id = offsets.group_id.clone();
        let stored = self.groups.call(shard.partition, GroupRequest::RestoreOffsets(offsets));
        if stored.await.map_err(rejection)? == GroupResponse::OffsetsRestored(false) {
            warn!(group_id, "skipped a group's restored offsets: another type of group has its id");
        }
        Ok(())
    }

    async fn create_offsets_topic(&self) -> Result<(), StepError> {
        let Some(plan) = plan_offsets_topic(&self.node.settings, &self.node.image.load()) else {
            return Ok(());
        };
        self.commit(|controller| ControllerResult { records: plan(controller), response: Ok(()) })
            .await
    }

    async fn send_offsets(self: &Arc<Backups>, offsets: RestoredOffsets) -> Result<(), StepError> {
        let mut backoff = RETRY_BACKOFF;
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let image = self.node.image.load_full();
            // The user has deleted a topic, so the step must begin again without it.
            if !are_awaited(&offsets, &image) {
                return Err(StepError::Outdated);
            }
            let request = PeerBackupRequest::RestoreOffsets(offsets.clone());
            let sent = match coordinator_of(&offsets.group_id, &image) {
                Some(coordinator) => self.send(coordinator, request, RESPONSE_TIMEOUT).await,
                None => Err(rejection(ErrorCode::CoordinatorNotAvailable)),
            };
            match sent {
                Ok(_) => return Ok(()),
                Err(_) if !self.is_active_controller() => return Err(StepError::Outdated),
                Err(_) if Instant::now() < deadline => sleep(backoff.delay()).await,
                Err(error) => return Err(StepError::CoordinatorUnavailable(error)),
            }
        }
    }
}

/// The topics of a restore point, with this cluster's settings of groups.
struct PointMetadata<'a> {
    topics: BTreeMap<&'a str, PointTopic>,
    image: &'a MetadataImage,
    defaults: GroupConfig,
}

struct PointTopic {
    id: TopicId,
    partitions: i32,
}

impl ClusterMetadata for PointMetadata<'_> {
    fn version(&self) -> u64 {
        self.image.index()
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        self.topics.get(name).map(|topic| (topic.id, topic.partitions))
    }

    fn topic_name(&self, topic_id: TopicId) -> Option<&str> {
        let (name, _) = self.topics.iter().find(|(_, topic)| topic.id == topic_id)?;
        Some(name)
    }

    fn group_config(&self, group_id: &str) -> GroupConfig {
        group_config(&self.defaults, self.image, group_id)
    }
}

/// Returns whether no client can have committed an offset in these partitions yet.
fn are_awaited(request: &RestoredOffsets, image: &MetadataImage) -> bool {
    request.offsets.iter().all(|offset| image.backup().awaits_offsets(offset.id.topic_id))
}

fn coordinator_of(group_id: &str, image: &MetadataImage) -> Option<BrokerId> {
    image.topics().partition(group_shard_of(image, group_id)?)?.leader
}
