//! The group admin APIs: ListGroups, DescribeGroups and DeleteGroups.

use std::sync::Arc;

use tidelog_types::ErrorCode;

use super::member::Member;
use super::offsets::{Offsets, tombstone};
use super::{Group, GroupState};
use crate::record::GroupRecord;
use crate::request::{DescribedGroup, DescribedMember, ListGroups, ListedGroup};

/// The group type that ListGroups reports for a classic group.
pub(crate) const CLASSIC: &str = "classic";

impl Group {
    /// Returns the group's ListGroups entry if it matches the request's state and type filters.
    pub(crate) fn listed(&self, group_id: &str, request: &ListGroups) -> Option<ListedGroup> {
        let state = self.state.name();
        let matches_filter = |filter: &[String], value: &str| {
            filter.is_empty() || filter.iter().any(|filter| filter.eq_ignore_ascii_case(value))
        };
        if !matches_filter(&request.states, state) || !matches_filter(&request.types, CLASSIC) {
            return None;
        }
        Some(ListedGroup {
            group_id: group_id.to_owned(),
            protocol_type: self.protocol_type.as_deref().unwrap_or_default().to_owned(),
            state,
            group_type: CLASSIC,
        })
    }

    /// Returns the group's DescribeGroups entry. The protocol and member metadata are included only
    /// when the group is stable. As in Kafka 4, the last assignments are included during a
    /// rebalance too.
    pub(crate) fn described(&self) -> DescribedGroup {
        let protocol_name = self.protocol_name.as_deref();
        let protocol_name = protocol_name.filter(|_| self.state == GroupState::Stable);
        DescribedGroup {
            state: self.state.name(),
            protocol_type: self.protocol_type.as_deref().unwrap_or_default().to_owned(),
            protocol_name: protocol_name.unwrap_or_default().to_owned(),
            members: self.members.values().map(|member| member.described(protocol_name)).collect(),
        }
    }
}

impl Member {
    fn described(&self, protocol_name: Option<&str>) -> DescribedMember {
        DescribedMember {
            member_id: self.member_id.as_ref().to_owned(),
            group_instance_id: self.group_instance_id.as_deref().map(str::to_owned),
            client_id: self.client_id.as_ref().to_owned(),
            client_host: self.client_host.as_ref().to_owned(),
            metadata: protocol_name.map(|name| self.metadata(name)).unwrap_or_default(),
            assignment: self.assignment.clone(),
        }
    }
}

/// Returns the tombstones that delete an empty group and its offsets, pending ones included. The
/// group's tombstone comes last, so a crash midway still leaves a valid group.
pub(crate) fn delete(
    group_id: &Arc<str>,
    group: &Group,
    offsets: &Offsets,
) -> Result<Vec<GroupRecord>, ErrorCode> {
    if group.state != GroupState::Empty {
        return Err(ErrorCode::NonEmptyGroup);
    }
    let offsets = offsets.partitions();
    let mut records: Vec<GroupRecord> =
        offsets.map(|(topic, partition)| tombstone(group_id, topic, partition)).collect();
    let group_id = group_id.clone();
    records.push(GroupRecord::GroupMetadata { group_id, value: None });
    Ok(records)
}
