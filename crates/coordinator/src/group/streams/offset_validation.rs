//! Decides which clients may commit and fetch the offsets of a Streams group.

use std::collections::BTreeMap;

use tidelog_types::{ErrorCode, streams_messages::TaskId};

use super::StreamsGroup;
use crate::record::streams::CurrentTasks;
use crate::request::CommitOffsets;

impl StreamsGroup {
    /// Accepts a member's current epoch, and an older one for the tasks that it has owned ever
    /// since. A non-member may commit only while the group is empty.
    pub(crate) fn check_commit(&self, request: &CommitOffsets) -> Result<(), ErrorCode> {
        let current = self.tasks_of(&request.member_id);
        if request.generation_id < 0 && self.members.is_empty() {
            Ok(())
        } else if !self.members.contains_key(request.member_id.as_str()) {
            Err(ErrorCode::UnknownMemberId)
        } else if !request.allows_member_epoch {
            Err(ErrorCode::UnsupportedVersion)
        } else if request.generation_id == current.epoch || self.still_owns(&current, request) {
            Ok(())
        } else {
            Err(ErrorCode::StaleMemberEpoch)
        }
    }

    pub(crate) fn check_fetch(&self, member_id: &str, epoch: i32) -> Result<(), ErrorCode> {
        self.members.get(member_id).ok_or(ErrorCode::UnknownMemberId)?;
        let current = self.tasks_of(member_id);
        if epoch <= current.epoch { Ok(()) } else { Err(ErrorCode::StaleMemberEpoch) }
    }

    fn still_owns(&self, current: &CurrentTasks, request: &CommitOffsets) -> bool {
        let all = self.topology().subtopologies.iter();
        let readers = all.flat_map(|it| it.inputs().map(move |name| (name, &it.id)));
        let readers = BTreeMap::from_iter(readers);
        request.offsets.iter().all(|offset| {
            let since = readers.get(&*offset.topic).and_then(|&id| {
                current
                    .active_since(&TaskId { subtopology: id.clone(), partition: offset.partition })
            });
            since.is_some_and(|since| (since..current.epoch).contains(&request.generation_id))
        })
    }
}
