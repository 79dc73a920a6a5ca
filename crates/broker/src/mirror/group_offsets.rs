//! Stores, deletes and lists groups' offsets at their coordinators in this cluster.

use tidelog_coordinator::{GroupRequest, GroupResponse, GroupShard};
use tidelog_mirror::cycle::CycleError;
use tidelog_types::{
    ErrorCode, TopicIdPartition,
    mirror::{LocalOffsets, MirroredOffsets, PeerMirrorRequest, PeerMirrorResponse},
};
use tokio::time::{Instant, sleep};

use super::{Mirrors, RESPONSE_TIMEOUT};
use crate::{
    common::{RETRY_BACKOFF, Rejection, concurrently::concurrently, rejection},
    coordinator::{
        internal_topics::{group_shard_of, plan_offsets_topic},
        runtime::shard_trait::Shard as _,
    },
};

const REQUESTS_IN_FLIGHT: usize = 32;

impl Mirrors {
    /// Sends these offsets to their groups' coordinators, in the requests that `to_request` makes.
    pub(super) async fn send_offsets(
        &self,
        offsets: Vec<MirroredOffsets>,
        to_request: fn(MirroredOffsets) -> PeerMirrorRequest,
    ) -> Result<(), CycleError> {
        if offsets.is_empty() {
            return Ok(());
        }
        let image = self.node.image.load_full();
        if let Some(plan) = plan_offsets_topic(&self.node.settings, &image) {
            let created = self.commit(|controller| Ok(plan(controller))).await;
            created.map_err(|error| CycleError::OffsetsTopic(error.message))?;
        }
        let retry_until = Instant::now() + RESPONSE_TIMEOUT;
        let send = |offsets: MirroredOffsets| {
            let shard = group_shard_of(&self.node.image.load(), &offsets.group.group_id);
            self.send_to_coordinator(shard, to_request(offsets), retry_until)
        };
        for response in concurrently(offsets, REQUESTS_IN_FLIGHT, send).await {
            response?;
        }
        Ok(())
    }

    /// Returns the offsets of all groups in the partitions that are or were mirrored.
    pub(super) async fn local_offsets(&self) -> Result<Vec<LocalOffsets>, CycleError> {
        let image = self.node.image.load_full();
        let Some(topic) = image.topics().get(GroupShard::TOPIC) else { return Ok(Vec::new()) };
        let topic_id = topic.topic_id();
        let retry_until = Instant::now() + RESPONSE_TIMEOUT;
        let list =
            |partition| self.list_shard(TopicIdPartition { topic_id, partition }, retry_until);
        let mut all = Vec::new();
        for groups in concurrently(0..topic.partition_count(), REQUESTS_IN_FLIGHT, list).await {
            all.extend(groups?);
        }
        Ok(all)
    }

    /// Changes the offsets of a group that this node coordinates.
    pub(super) async fn change_offsets(
        &self,
        offsets: MirroredOffsets,
        request: fn(MirroredOffsets) -> GroupRequest,
    ) -> Result<PeerMirrorResponse, Rejection> {
        let shard = group_shard_of(&self.node.image.load(), &offsets.group.group_id);
        let shard = shard.ok_or_else(|| rejection(ErrorCode::CoordinatorNotAvailable))?;
        self.call_shard(shard.partition, request(offsets)).await
    }

    pub(super) async fn call_shard(
        &self,
        shard: i32,
        request: GroupRequest,
    ) -> Result<PeerMirrorResponse, Rejection> {
        match self.groups.call(shard, request).await.map_err(rejection)? {
            GroupResponse::OffsetsMirrored(result) => result
                .map(|has_moved| PeerMirrorResponse::OffsetsStored { has_moved })
                .map_err(rejection),
            GroupResponse::MirroredOffsets(groups, is_last) => {
                Ok(PeerMirrorResponse::Offsets { groups, is_last })
            }
            other => unreachable!("unexpected response about mirrored offsets: {other:?}"),
        }
    }

    async fn list_shard(
        &self,
        shard: TopicIdPartition,
        retry_until: Instant,
    ) -> Result<Vec<LocalOffsets>, CycleError> {
        let mut all: Vec<LocalOffsets> = Vec::new();
        loop {
            let after = all.last().map(|group| group.group_id.clone());
            let request = PeerMirrorRequest::ListOffsets { shard: shard.partition, after };
            let response = self.send_to_coordinator(Some(shard), request, retry_until).await?;
            let PeerMirrorResponse::Offsets { groups, is_last } = response else {
                return Err(CycleError::UnexpectedResponse);
            };
            all.extend(groups);
            if is_last {
                return Ok(all);
            }
        }
    }

    async fn send_to_coordinator(
        &self,
        shard: Option<TopicIdPartition>,
        request: PeerMirrorRequest,
        retry_until: Instant,
    ) -> Result<PeerMirrorResponse, CycleError> {
        let mut backoff = RETRY_BACKOFF;
        loop {
            let leader = shard.and_then(|id| self.node.image.load().topics().partition(id)?.leader);
            let sent = match leader {
                Some(node) => self.send(node, request.clone()).await,
                None => Err(rejection(ErrorCode::CoordinatorNotAvailable)),
            };
            match sent {
                Ok(response) => return Ok(response),
                Err(_) if Instant::now() < retry_until => sleep(backoff.delay()).await,
                Err(error) => return Err(CycleError::Coordinator(error.message)),
            }
        }
    }
}
