//! Looks up the log end offsets for the commits that arrive soon after a forced promotion.
//! [`tidelog_mirror::forced_commits`] decides which need that, and what they become.

use std::collections::BTreeSet;

use tidelog_coordinator::request::OffsetToCommit;
use tidelog_metadata::MetadataImage;
use tidelog_mirror::forced_commits::{may_exceed_log, offset_to_commit};
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, TopicIdPartition,
    mirror::{PeerMirrorRequest, PeerMirrorResponse},
};

use super::Mirrors;
use crate::common::{Rejection, concurrently::concurrently, rejection};

const REQUESTS_IN_FLIGHT: usize = 32;

impl Mirrors {
    /// The error for a commit that could not be checked. Clients retry it.
    pub const UNCHECKED_COMMIT: ErrorCode = ErrorCode::CoordinatorLoadInProgress;

    /// Returns whether a commit must go through [`Mirrors::lower_commits`].
    pub fn must_check_commits(&self, offsets: &[OffsetToCommit]) -> bool {
        let image = self.node.image.load();
        let now_ms = self.node.clock.wall_ms();
        offsets.iter().any(|commit| self.must_check(&image, commit, now_ms))
    }

    /// Lowers the offsets that lie beyond their logs. Returns the indexes of those whose partition
    /// has no leader that responds. They must get [`Mirrors::UNCHECKED_COMMIT`].
    pub async fn lower_commits(&self, offsets: &mut [OffsetToCommit]) -> BTreeSet<usize> {
        let image = &*self.node.image.load_full();
        let now_ms = self.node.clock.wall_ms();
        let mut doubtful = Vec::new();
        for (index, commit) in offsets.iter().enumerate() {
            if self.must_check(image, commit, now_ms) {
                doubtful.push(index);
            }
        }
        let look_up = |index: usize| {
            let id = id_of(&offsets[index]);
            async move { (index, self.request_log_end(image, id).await) }
        };
        let log_ends = concurrently(doubtful, REQUESTS_IN_FLIGHT, look_up).await;
        let mut unchecked = BTreeSet::new();
        for (index, log_end) in log_ends {
            let commit = &mut offsets[index];
            match log_end {
                Some(end) => {
                    commit.offset = offset_to_commit(image, id_of(commit), commit.offset, end)
                }
                None => {
                    unchecked.insert(index);
                }
            }
        }
        unchecked
    }

    /// Returns the log end offset of a partition that this node is sure to lead.
    pub(super) fn log_end(&self, id: TopicIdPartition) -> Result<Offset, Rejection> {
        let node = &self.node;
        let not_leader = || rejection(ErrorCode::NotLeaderOrFollower);
        let topics = node.replicas.topics();
        if let Some(cluster) = &node.cluster
            && cluster.lease.may_be_deposed(node.me, &node.image, id)
        {
            return Err(not_leader());
        }
        let topic = topics.with_id(id.topic_id).ok_or_else(not_leader)?;
        let partition = topic.partition(id.partition).map_err(|_| not_leader())?;
        let offsets = partition.offsets(LeaderEpoch::NONE).map_err(|_| not_leader())?;
        Ok(offsets.log_end_offset)
    }

    fn must_check(&self, image: &MetadataImage, commit: &OffsetToCommit, now_ms: i64) -> bool {
        let id = id_of(commit);
        may_exceed_log(image, id, commit.offset, now_ms, || {
            let topics = self.node.replicas.topics();
            let replica = topics.with_id(id.topic_id)?.log(id.partition)?;
            Some(replica.log().log_end_offset())
        })
    }

    /// Returns `None` if the partition has no leader that responds.
    async fn request_log_end(&self, image: &MetadataImage, id: TopicIdPartition) -> Option<Offset> {
        let leader = image.topics().partition(id)?.leader?;
        match self.send(leader, PeerMirrorRequest::LogEnd(id)).await {
            Ok(PeerMirrorResponse::LogEnd(end)) => Some(end),
            Ok(_) | Err(_) => None,
        }
    }
}

fn id_of(commit: &OffsetToCommit) -> TopicIdPartition {
    TopicIdPartition { topic_id: commit.topic_id, partition: commit.partition }
}
