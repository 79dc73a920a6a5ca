//! DescribeGroups for a classic group.

use crate::group::member::Member;
use crate::group::{Group, GroupState};
use crate::request::{DescribedGroup, DescribedMember};

impl Group {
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
