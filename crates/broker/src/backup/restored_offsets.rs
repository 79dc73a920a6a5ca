//! Passes the offsets of a restore point's groups to their coordinators in this cluster.

use std::{collections::BTreeMap, sync::Arc};

use tidelog_coordinator::{ClusterMetadata, GroupRequest, GroupResponse, GroupShard};
use tidelog_metadata::{ControllerResult, MetadataImage, image::backup::Restore};
use tidelog_types::{
    ErrorCode, TopicId, TopicIdPartition,
    backup::{PeerBackupRequest, RestoredOffset, RestoredOffsets},
    group_config::GroupConfig,
};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::{Backups, RESPONSE_TIMEOUT, Rejection, StepError, rejection, restore::HeldPoint};
use crate::{
    common::{RETRY_BACKOFF, concurrently::concurrently},
    config::group_config::{group_config, group_defaults},
    coordinator::{
        internal_topics::{group_shard_of, plan_offsets_topic},
        runtime::shard_trait::Shard as _,
    },
    remote_store::RemoteError,
};

/// The most offsets in one request. Each may have 32 KiB of metadata.
const OFFSETS_PER_REQUEST: usize = 256;
const REQUESTS_IN_FLIGHT: usize = 32;

impl Backups {
    /// Restores the offsets in the topics that are loading.
    pub(super) async fn restore_offsets(
        self: &Arc<Backups>,
        restore: &Restore,
        held: &HeldPoint,
    ) -> Result<(), StepError> {
        let Some((topic_id, topic)) = held.point.topic_named(GroupShard::TOPIC) else {
            return Ok(());
        };
        let commits = self.prepared_commits(restore, held).await?;
        for (index, partition) in (0..).zip(&topic.partitions) {
            let left_out = restore.left_out_of(TopicIdPartition { topic_id, partition: index });
            let shard =
                self.group_shard(held, (index, &partition.copy), left_out, &commits).await?;
            let defaults = group_defaults(&self.node.settings.broker);
            let requests = to_requests(&shard, held, &self.node.image.load(), defaults);
            if !requests.is_empty() {
                self.create_offsets_topic().await?;
            }
            let sent = concurrently(requests, REQUESTS_IN_FLIGHT, |it| self.send_offsets(it)).await;
            sent.into_iter().collect::<Result<(), _>>()?;
        }
        Ok(())
    }

    /// Stores the offsets of a group that this node coordinates. A request that arrives after
    /// clients could commit is rejected.
    pub(super) async fn store_offsets(&self, offsets: RestoredOffsets) -> Result<(), Rejection> {
        let image = self.node.image.load_full();
        let are_awaited =
            offsets.offsets.iter().all(|it| image.backup().awaits_offsets(it.id.topic_id));
        let shard = group_shard_of(&image, &offsets.group_id).filter(|_| are_awaited);
        let shard = shard.ok_or_else(|| rejection(ErrorCode::CoordinatorNotAvailable))?;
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
        let (mut backoff, deadline) = (RETRY_BACKOFF, Instant::now() + RESPONSE_TIMEOUT);
        loop {
            let image = self.node.image.load_full();
            // The user has deleted a topic, so the step must begin again without it.
            if !offsets.offsets.iter().all(|it| image.backup().awaits_offsets(it.id.topic_id)) {
                return Err(StepError::Outdated);
            }
            let shard = group_shard_of(&image, &offsets.group_id);
            let request = PeerBackupRequest::RestoreOffsets(offsets.clone());
            let sent = match shard.and_then(|shard| image.topics().partition(shard)?.leader) {
                Some(coordinator) => self.send(coordinator, request, RESPONSE_TIMEOUT).await,
                None => Err(rejection(ErrorCode::CoordinatorNotAvailable)),
            };
            match sent {
                Ok(_) => return Ok(()),
                Err(_) if !self.is_active_controller() => return Err(StepError::Outdated),
                Err(_) if Instant::now() < deadline => sleep(backoff.delay()).await,
                Err(error) => {
                    let text = format!("cannot commit the restored group offsets: {error}");
                    return Err(RemoteError::Other(text).into());
                }
            }
        }
    }
}

/// The topics of a restore point, with this cluster's settings of groups.
struct PointMetadata<'a> {
    topics: BTreeMap<&'a str, (TopicId, i32)>,
    image: &'a MetadataImage,
    defaults: GroupConfig,
}

impl ClusterMetadata for PointMetadata<'_> {
    fn version(&self) -> u64 {
        self.image.index()
    }

    fn topic(&self, name: &str) -> Option<(TopicId, i32)> {
        self.topics.get(name).copied()
    }

    fn topic_name(&self, topic_id: TopicId) -> Option<&str> {
        self.topics.iter().find(|(_, (id, _))| *id == topic_id).map(|(name, _)| *name)
    }

    fn group_config(&self, group_id: &str) -> GroupConfig {
        group_config(&self.defaults, self.image, group_id)
    }
}

/// Returns the shard's offsets in the restored topics. None stays above its partition's cut, or
/// the group would skip new records. An added partition without a commit gets its start.
fn to_requests(
    shard: &GroupShard,
    held: &HeldPoint,
    image: &MetadataImage,
    defaults: GroupConfig,
) -> Vec<RestoredOffsets> {
    let topics = held
        .point
        .topics
        .iter()
        .map(|(id, it)| (it.name.as_str(), (*id, it.partitions.len() as i32)));
    let metadata = PointMetadata { topics: topics.collect(), image, defaults };
    let loading = image.backup().loading_topics();
    let new_ids: BTreeMap<TopicId, TopicId> = loading.map(|(id, it)| (it.source_id, id)).collect();
    let mut requests: Vec<RestoredOffsets> = Vec::new();
    for stored in shard.stored_offsets(&metadata) {
        let mut source = stored.id;
        if source.topic_id.is_zero() {
            source.topic_id = held.point.topic_named(stored.topic).map_or(TopicId::ZERO, |it| it.0);
        }
        let Some((&topic_id, backup)) =
            new_ids.get(&source.topic_id).zip(held.point.partition(source))
        else {
            continue;
        };
        let start = backup.copy.remote.as_ref().map_or(backup.copy.start, |log| log.start);
        let offset = RestoredOffset {
            id: TopicIdPartition { topic_id, ..source },
            offset: stored.offset.unwrap_or(start).min(backup.copy.end),
            metadata: stored.metadata.to_owned(),
        };
        match requests.last_mut().filter(|last| {
            (last.group_id.as_str(), last.is_share_group)
                == (stored.group_id, stored.is_share_group)
                && last.offsets.len() < OFFSETS_PER_REQUEST
        }) {
            Some(last) => last.offsets.push(offset),
            None => requests.push(RestoredOffsets {
                group_id: stored.group_id.to_owned(),
                is_share_group: stored.is_share_group,
                offsets: vec![offset],
            }),
        }
    }
    requests
}
