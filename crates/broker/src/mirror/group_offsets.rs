//! Stores, deletes and lists groups' offsets at their coordinators in this cluster.

use tidelog_coordinator::{GroupRequest, GroupResponse, GroupShard};
use tidelog_types::{
    ErrorCode, TopicId, TopicIdPartition,
    backup::RestoredOffsets,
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

/// The most offsets in one request. Each may have 32 KiB of metadata.
const OFFSETS_PER_REQUEST: usize = 256;
const REQUESTS_IN_FLIGHT: usize = 32;

/// What a coordinator does with offsets.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OffsetChange {
    Store,
    /// Stores log start offsets, which stand in until a round completes.
    Initialize,
    Delete,
}

impl Mirrors {
    /// Sends the offsets in the selected topics, as far as those are still copied.
    pub(super) async fn send_offsets(
        &self,
        (change, rounds): (OffsetChange, u64),
        groups: &[RestoredOffsets],
        selects: impl Fn(TopicId) -> bool,
    ) -> Result<(), String> {
        let (image, mut requests) = (self.node.image.load_full(), Vec::new());
        let is_copied = |id| image.mirrors().topic(id).is_some_and(|it| it.promoted_ms.is_none());
        for RestoredOffsets { group_id, is_share_group, offsets } in groups {
            let mut offsets = offsets.clone();
            offsets.retain(|it| selects(it.id.topic_id) && is_copied(it.id.topic_id));
            requests.extend(offsets.chunks(OFFSETS_PER_REQUEST).map(|offsets| {
                let (group_id, is_share_group) = (group_id.clone(), *is_share_group);
                let group = RestoredOffsets { group_id, is_share_group, offsets: offsets.to_vec() };
                MirroredOffsets { group, rounds, is_initial: change == OffsetChange::Initialize }
            }));
        }
        if !requests.is_empty()
            && let Some(plan) = plan_offsets_topic(&self.node.settings, &image)
        {
            self.commit(|controller| Ok(plan(controller))).await.map_err(|it| it.message)?;
        }
        let retry_until = Instant::now() + RESPONSE_TIMEOUT;
        let send = |offsets: MirroredOffsets| {
            let shard = group_shard_of(&self.node.image.load(), &offsets.group.group_id);
            let request = match change {
                OffsetChange::Store | OffsetChange::Initialize => {
                    PeerMirrorRequest::StoreOffsets(offsets)
                }
                OffsetChange::Delete => PeerMirrorRequest::DeleteOffsets(offsets),
            };
            self.send_to_coordinator(shard, request, retry_until)
        };
        concurrently(requests, REQUESTS_IN_FLIGHT, send)
            .await
            .into_iter()
            .try_for_each(|it| it.map(drop))
    }

    /// Returns the offsets of all groups in the partitions that are or were mirrored.
    pub(super) async fn local_offsets(&self) -> Result<Vec<LocalOffsets>, String> {
        let image = self.node.image.load_full();
        let Some(topic) = image.topics().get(GroupShard::TOPIC) else { return Ok(Vec::new()) };
        let (topic_id, retry_until) = (topic.topic_id(), Instant::now() + RESPONSE_TIMEOUT);
        let list = |shard: i32| async move {
            let (id, mut all) =
                (TopicIdPartition { topic_id, partition: shard }, Vec::<LocalOffsets>::new());
            loop {
                let request = PeerMirrorRequest::ListOffsets {
                    shard,
                    after: all.last().map(|it| it.group_id.clone()),
                };
                let response = self.send_to_coordinator(Some(id), request, retry_until).await?;
                let PeerMirrorResponse::Offsets { groups, is_last } = response else {
                    return Err("cannot list the group offsets in this cluster: a coordinator's \
                        response was unexpected"
                        .to_owned());
                };
                all.extend(groups);
                if is_last {
                    return Ok(all);
                }
            }
        };
        let shards = concurrently(0..topic.partition_count(), REQUESTS_IN_FLIGHT, list).await;
        Ok(shards.into_iter().collect::<Result<Vec<_>, _>>()?.concat())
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

    async fn send_to_coordinator(
        &self,
        shard: Option<TopicIdPartition>,
        request: PeerMirrorRequest,
        retry_until: Instant,
    ) -> Result<PeerMirrorResponse, String> {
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
                Err(error) => {
                    return Err(format!(
                        "cannot commit the copied group offsets in this cluster: {error}"
                    ));
                }
            }
        }
    }
}
