//! Decides which clients may commit and fetch the offsets of a modern group.

use tidelog_types::{ErrorCode, TopicIdPartition};

use super::ModernGroup;
use crate::modern_request::GroupKind;
use crate::request::{CommitOffsets, OffsetToCommit};

impl ModernGroup {
    /// Accepts a member's current epoch. An older epoch may commit the partitions that the member
    /// has owned ever since (KIP-1251). A non-member may commit only while the group is empty.
    pub(crate) fn check_commit(&self, request: &CommitOffsets) -> Result<(), ErrorCode> {
        self.check_has_offsets()?;
        let sent = request.generation_id;
        if sent < 0 && self.members.is_empty() {
            return Ok(());
        }
        let member_id = self.find_member(&request.member_id, None)?;
        if !request.allows_member_epoch && self.members[&member_id].classic.is_none() {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let current = self.assignment_of(&member_id);
        let is_still_owned = |&OffsetToCommit { topic_id, partition, .. }: &OffsetToCommit| {
            let id = TopicIdPartition { topic_id, partition };
            let since = current.assigned.get(&id).or(current.revoking.get(&id));
            since.is_some_and(|since| (*since..current.epoch).contains(&sent))
        };
        if sent == current.epoch || request.offsets.iter().all(is_still_owned) {
            return Ok(());
        }
        Err(self.stale_epoch_error(&request.member_id))
    }

    pub(crate) fn check_fetch(&self, member_id: &str, epoch: i32) -> Result<(), ErrorCode> {
        let current = self.assignment_of(&self.find_member(member_id, None)?);
        if epoch <= current.epoch { Ok(()) } else { Err(self.stale_epoch_error(member_id)) }
    }

    /// Rejects a share group, which has no committed offsets.
    pub(crate) fn check_has_offsets(&self) -> Result<(), ErrorCode> {
        match self.kind {
            GroupKind::Consumer => Ok(()),
            GroupKind::Share => Err(ErrorCode::GroupIdNotFound),
        }
    }

    fn stale_epoch_error(&self, member_id: &str) -> ErrorCode {
        match self.members[member_id].classic {
            Some(_) => ErrorCode::IllegalGeneration,
            None => ErrorCode::StaleMemberEpoch,
        }
    }
}
