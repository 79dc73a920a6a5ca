//! Commits a group's offsets in a transaction, once the transaction's coordinator has confirmed
//! that it will send the group's shard a marker.

use tidelog_coordinator::{
    GroupRequest, GroupResponse, GroupShard, partition_for,
    request::{CommitOffsets, CommitTxnOffsets, Verification},
};
use tidelog_types::{
    ErrorCode, Principal, TopicIdPartition,
    transaction_messages::{ProducerIdAndEpoch, TransactionVersion, VerifyRequest},
};

use super::{Transactions, client_error};
use crate::coordinator::runtime::shard_trait::Shard as _;

/// The maximum number of verifications for one request. A marker voids the first; the second then
/// tells whether that marker has ended this transaction or only repeated an earlier one.
const VERIFICATIONS_MAX: usize = 2;

/// A TxnOffsetCommit request, independent of its API version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TxnOffsetCommit {
    /// The producer's transactional id.
    pub transactional_id: String,
    /// The producer's id and epoch.
    pub producer: ProducerIdAndEpoch,
    /// In version 2, the request adds the group's partition to the transaction.
    pub version: TransactionVersion,
    /// The group, the member and the offsets.
    pub commit: CommitOffsets,
}

impl Transactions {
    /// Writes pending offsets to a group that this broker coordinates. Returns an error code for
    /// each offset once they are on all in-sync replicas. The caller sets the timeout.
    pub async fn commit_offsets(
        &self,
        user: Option<Principal>,
        request: TxnOffsetCommit,
    ) -> Vec<ErrorCode> {
        let result = self.verify_and_commit(user, &request).await;
        result.unwrap_or_else(|code| vec![code; request.commit.offsets.len()])
    }

    async fn verify_and_commit(
        &self,
        user: Option<Principal>,
        request: &TxnOffsetCommit,
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        let TxnOffsetCommit { ref transactional_id, producer, version, ref commit } = *request;
        let shard = self.group_shard(&commit.group_id).ok_or(ErrorCode::NotCoordinator)?;
        let (mut verification, mut verifications) = (None, 0);
        loop {
            let attempt = CommitTxnOffsets { commit: commit.clone(), producer, verification };
            let attempt = GroupRequest::CommitTxnOffsets(attempt);
            let response = self.send_as(user.clone(), &self.groups, shard, attempt).await;
            let guard = match response.await? {
                GroupResponse::CommitOffsets(codes) => return Ok(codes),
                GroupResponse::VerificationRequired(guard) => guard,
                other => unreachable!("unexpected response to TxnOffsetCommit: {other:?}"),
            };
            if verifications == VERIFICATIONS_MAX {
                return Err(ErrorCode::CoordinatorLoadInProgress);
            }
            verifications += 1;
            let (transactional_id, partitions) = (transactional_id.clone(), vec![shard]);
            let verify = VerifyRequest { transactional_id, producer, partitions, version };
            let at = self.verify(verify).await[0].map_err(verification_error)?;
            verification = Some(Verification { guard, at, version });
        }
    }

    /// Returns the partition that stores a group, or `None` if the offsets topic doesn't exist.
    fn group_shard(&self, group_id: &str) -> Option<TopicIdPartition> {
        let image = self.image();
        let topic = image.topics().get(GroupShard::TOPIC)?;
        let partition = partition_for(group_id, topic.partition_count());
        Some(TopicIdPartition { topic_id: topic.topic_id(), partition })
    }
}

/// Converts the transaction coordinator's error for a client of the group coordinator. All clients
/// retry `COORDINATOR_LOAD_IN_PROGRESS`, and none looks for another group coordinator first.
fn verification_error(code: ErrorCode) -> ErrorCode {
    if code.is_retriable() {
        ErrorCode::CoordinatorLoadInProgress
    } else {
        client_error(code, true)
    }
}
