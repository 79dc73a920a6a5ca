//! Checks the commits that arrive soon after a forced promotion.
//!
//! A consumer that has outlived the source may commit an offset beyond this cluster's log. Its
//! successor would skip all new records below it, so such an offset becomes the cut-over offset.

use std::collections::BTreeSet;

use tidelog_coordinator::request::OffsetToCommit;
use tidelog_metadata::MetadataImage;
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    mirror::{PeerMirrorRequest, PeerMirrorResponse},
};

use super::Mirrors;
use crate::common::{Rejection, concurrently::concurrently, rejection};

/// How long after a promotion commits are checked. A check may take a request to the leader.
const CHECKED_FOR_MS: i64 = 24 * 60 * 60 * 1000;
const REQUESTS_IN_FLIGHT: usize = 32;

impl Mirrors {
    /// The error for a commit that could not be checked. Clients retry it.
    pub const UNCHECKED_COMMIT: ErrorCode = ErrorCode::CoordinatorLoadInProgress;

    /// Returns whether a commit must go through [`Mirrors::lower_commits`].
    pub fn must_check_commits(&self, offsets: &[OffsetToCommit]) -> bool {
        let image = self.node.image.load();
        offsets.iter().any(|offset| self.may_exceed_log(&image, offset))
    }

    /// Lowers the offsets that lie beyond their logs. Returns the indexes of those whose partition
    /// has no leader that responds. They must get [`Mirrors::UNCHECKED_COMMIT`].
    pub async fn lower_commits(&self, offsets: &mut [OffsetToCommit]) -> BTreeSet<usize> {
        let image = &*self.node.image.load_full();
        let doubtful =
            (0..offsets.len()).filter(|index| self.may_exceed_log(image, &offsets[*index]));
        let doubtful = Vec::from_iter(doubtful.map(|index| (index, id_of(&offsets[index]))));
        let mut unchecked = BTreeSet::from_iter(doubtful.iter().map(|(index, _)| *index));
        let look_up = |(index, id): (usize, TopicIdPartition)| async move {
            let leader = image.topics().partition(id)?.leader?;
            match self.send(leader, PeerMirrorRequest::LogEnd(id)).await {
                Ok(PeerMirrorResponse::LogEnd(end)) => Some((index, id, end)),
                _ => None,
            }
        };
        let found = concurrently(doubtful, REQUESTS_IN_FLIGHT, look_up).await;
        for (index, id, end) in found.into_iter().flatten() {
            unchecked.remove(&index);
            let cut_over = image.mirrors().partition(id).cut_over;
            if offsets[index].offset > end {
                offsets[index].offset = cut_over.map_or(end, |it| it.offset.min(end));
            }
        }
        unchecked
    }

    /// Returns the log end offset of a partition that this node is sure to lead.
    pub(super) fn log_end(&self, id: TopicIdPartition) -> Result<Offset, Rejection> {
        let (node, topics) = (&self.node, self.node.replicas.topics());
        let may_be_deposed = node
            .cluster
            .as_ref()
            .is_some_and(|it| it.lease.may_be_deposed(node.me, &node.image, id));
        let led = topics.with_id(id.topic_id).and_then(|topic| topic.partition(id.partition).ok());
        let offsets =
            led.filter(|_| !may_be_deposed).and_then(|it| it.offsets(LeaderEpoch::NONE).ok());
        offsets.map(|it| it.log_end_offset).ok_or_else(|| rejection(ErrorCode::NotLeaderOrFollower))
    }

    fn may_exceed_log(&self, image: &MetadataImage, commit: &OffsetToCommit) -> bool {
        let (id, mirrors) = (id_of(commit), image.mirrors());
        let forced =
            mirrors.topic(id.topic_id).filter(|it| it.is_forced && id.partition < it.partitions);
        let Some(promoted_ms) = forced.and_then(|topic| topic.promoted_ms) else { return false };
        let topics = self.node.replicas.topics();
        let replica = topics.with_id(id.topic_id).and_then(|topic| topic.log(id.partition));
        let known_end = replica.map(|it| it.log().log_end_offset());
        self.node.clock.wall_ms() < promoted_ms.saturating_add(CHECKED_FOR_MS)
            && Some(commit.offset)
                > known_end.max(mirrors.partition(id).cut_over.map(|it| it.offset))
    }
}

fn id_of(commit: &OffsetToCommit) -> TopicIdPartition {
    TopicIdPartition { topic_id: commit.topic_id, partition: commit.partition }
}
