//! Passes the offsets of the source's groups to their coordinators in this cluster.

use std::collections::BTreeSet;

use tidelog_coordinator::{GroupRequest, GroupResponse};
use tidelog_types::{
    ErrorCode,
    backup::RestoredOffsets,
    mirror::{MirroredOffsets, PeerMirrorRequest, PeerMirrorResponse},
};
use tokio::time::{Instant, sleep};

use super::{Mirrors, RESPONSE_TIMEOUT};
use crate::{
    backup::{Rejection, rejection},
    common::{RETRY_BACKOFF, concurrently::concurrently},
    coordinator::internal_topics::{group_shard_of, plan_offsets_topic},
};

/// The most offsets in one request. Each may have 32 KiB of metadata.
const OFFSETS_PER_REQUEST: usize = 256;
const REQUESTS_IN_FLIGHT: usize = 32;

impl Mirrors {
    /// Sends the offsets in the topics that are still copied. Returns the groups that have moved.
    pub(super) async fn send_offsets(
        &self,
        groups: &[RestoredOffsets],
        (rounds, is_initial): (u64, bool),
    ) -> Result<BTreeSet<String>, String> {
        let (image, mut requests) = (self.parts.image.load_full(), Vec::new());
        for RestoredOffsets { group_id, is_share_group, offsets } in groups {
            let mut offsets = offsets.clone();
            offsets.retain(|it| {
                image.mirrors().topic(it.id.topic_id).is_some_and(|it| it.promoted_ms.is_none())
            });
            requests.extend(offsets.chunks(OFFSETS_PER_REQUEST).map(|offsets| {
                let (group_id, is_share_group) = (group_id.clone(), *is_share_group);
                let group = RestoredOffsets { group_id, is_share_group, offsets: offsets.to_vec() };
                MirroredOffsets { group, rounds, is_initial }
            }));
        }
        if !requests.is_empty()
            && let Some(plan) = plan_offsets_topic(&self.parts.settings, &image)
        {
            self.commit(|controller| Ok(plan(controller))).await.map_err(|(_, text)| text)?;
        }
        let retry_until = Instant::now() + RESPONSE_TIMEOUT;
        let send = |request| self.send_to_coordinator(request, retry_until);
        let sent = concurrently(requests, REQUESTS_IN_FLIGHT, send).await;
        sent.into_iter().filter_map(Result::transpose).collect()
    }

    /// Stores the offsets of a group that this node coordinates.
    pub(super) async fn store_offsets(
        &self,
        offsets: MirroredOffsets,
    ) -> Result<PeerMirrorResponse, Rejection> {
        let shard = group_shard_of(&self.parts.image.load(), &offsets.group.group_id);
        let shard = shard.ok_or_else(|| rejection(ErrorCode::CoordinatorNotAvailable))?;
        let stored = self.parts.groups.call(shard.partition, GroupRequest::MirrorOffsets(offsets));
        match stored.await.map_err(rejection)? {
            GroupResponse::OffsetsMirrored(result) => result
                .map(|has_moved| PeerMirrorResponse::OffsetsStored { has_moved })
                .map_err(rejection),
            other => unreachable!("unexpected response to mirrored offsets: {other:?}"),
        }
    }

    /// Returns the group's id if it has moved.
    async fn send_to_coordinator(
        &self,
        request: MirroredOffsets,
        retry_until: Instant,
    ) -> Result<Option<String>, String> {
        let (group_id, mut backoff) = (&request.group.group_id, RETRY_BACKOFF);
        loop {
            let image = self.parts.image.load_full();
            let shard = group_shard_of(&image, group_id);
            let sent = match shard.and_then(|shard| image.topics().partition(shard)?.leader) {
                Some(node) => {
                    self.send(node, PeerMirrorRequest::StoreOffsets(request.clone())).await
                }
                None => Err(rejection(ErrorCode::CoordinatorNotAvailable)),
            };
            match sent {
                Ok(PeerMirrorResponse::OffsetsStored { has_moved: true }) => {
                    return Ok(Some(group_id.clone()));
                }
                Ok(_) => return Ok(None),
                Err(_) if Instant::now() < retry_until => sleep(backoff.delay()).await,
                Err((_, text)) => {
                    return Err(format!("a group coordinator here doesn't store offsets: {text}"));
                }
            }
        }
    }
}
