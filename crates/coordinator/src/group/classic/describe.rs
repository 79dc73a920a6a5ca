//! DescribeGroups for a classic group.

use std::sync::Arc;

use crate::group::member::Member;
use crate::group::{Group, GroupState};
use crate::request::{DescribedGroup, DescribedMember};

impl Group {
    /// Returns the group's DescribeGroups entry. The protocol and member metadata are included only
    /// when the group is stable. As in Kafka 4, the last assignments are included during a
    /// rebalance too.
    pub(crate) fn described(&self) -> DescribedGroup {
        let protocol_name = self.protocol_name.as_ref();
        let protocol_name = protocol_name.filter(|_| self.state == GroupState::Stable);
        DescribedGroup {
            state: self.state.name(),
            protocol_type: self.protocol_type.clone().unwrap_or_default(),
            protocol_name: protocol_name.cloned().unwrap_or_default(),
            members: self.members.values().map(|member| member.described(protocol_name)).collect(),
        }
    }
}

impl Member {
    fn described(&self, protocol_name: Option<&Arc<str>>) -> DescribedMember {
        DescribedMember {
            member_id: self.member_id.clone(),
            group_instance_id: self.group_instance_id.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            metadata: protocol_name.map(|name| self.metadata(name)).unwrap_or_default(),
            assignment: self.assignment.clone(),
        }
    }
}
