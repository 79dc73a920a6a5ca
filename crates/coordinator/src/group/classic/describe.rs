//! DescribeGroups for a classic group.

use std::sync::Arc;

use imbl::OrdMap;

use crate::group::member::Member;
use crate::group::{Group, GroupState};
use crate::request::DescribedMember;

/// A classic group at the time of a DescribeGroups request. It shares the group's members, so the
/// shard copies none of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClassicGroupSnapshot {
    /// `Empty`, `PreparingRebalance`, `CompletingRebalance` or `Stable`.
    pub state: &'static str,
    /// The protocol type. `None` for a group that only stores offsets.
    pub protocol_type: Option<Arc<str>>,
    /// The chosen assignor, if the group is stable.
    pub protocol_name: Option<Arc<str>>,
    members: OrdMap<Arc<str>, Arc<Member>>,
}

impl Group {
    /// Returns what DescribeGroups reports of the group.
    pub(crate) fn snapshot(&self) -> ClassicGroupSnapshot {
        let protocol_name = self.protocol_name.as_ref();
        ClassicGroupSnapshot {
            state: self.state.name(),
            protocol_type: self.protocol_type.clone(),
            protocol_name: protocol_name.filter(|_| self.state == GroupState::Stable).cloned(),
            members: self.members.clone(),
        }
    }
}

impl ClassicGroupSnapshot {
    /// Returns the members. Their metadata is included only when the group is stable. As in
    /// Kafka 4, the last assignments are included during a rebalance too.
    pub fn members(&self) -> impl Iterator<Item = DescribedMember<'_>> {
        self.members.values().map(|member| {
            let metadata = self.protocol_name.as_ref().and_then(|name| member.find_metadata(name));
            DescribedMember {
                member_id: &member.member_id,
                group_instance_id: member.group_instance_id.as_deref(),
                client_id: &member.client_id,
                client_host: &member.client_host,
                metadata: metadata.map(|metadata| &metadata[..]).unwrap_or_default(),
                assignment: &member.assignment,
            }
        })
    }
}
