//! Owned copies of what the describe APIs report, which tests keep and compare as whole values.

use std::sync::Arc;

use bytes::Bytes;

use crate::modern_request::{ModernGroupSnapshot, Partitions};
use crate::record::modern::MemberSubscription;
use crate::request::ClassicGroupSnapshot;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DescribedGroup {
    pub(super) state: &'static str,
    pub(super) protocol_type: Arc<str>,
    pub(super) protocol_name: Arc<str>,
    pub(super) members: Vec<DescribedMember>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DescribedMember {
    pub(super) member_id: Arc<str>,
    pub(super) group_instance_id: Option<Arc<str>>,
    pub(super) client_id: Arc<str>,
    pub(super) client_host: Arc<str>,
    pub(super) metadata: Bytes,
    pub(super) assignment: Bytes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DescribedModernGroup {
    pub(super) state: &'static str,
    pub(super) group_epoch: i32,
    pub(super) assignment_epoch: i32,
    pub(super) assignor: &'static str,
    pub(super) members: Vec<DescribedModernMember>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DescribedModernMember {
    pub(super) member_id: Arc<str>,
    pub(super) member_epoch: i32,
    pub(super) subscription: MemberSubscription,
    pub(super) owned: Partitions,
    pub(super) target: Partitions,
}

impl From<ClassicGroupSnapshot> for DescribedGroup {
    fn from(group: ClassicGroupSnapshot) -> DescribedGroup {
        let members = group.members().map(|member| DescribedMember {
            member_id: member.member_id.into(),
            group_instance_id: member.group_instance_id.map(Arc::from),
            client_id: member.client_id.into(),
            client_host: member.client_host.into(),
            metadata: Bytes::copy_from_slice(member.metadata),
            assignment: Bytes::copy_from_slice(member.assignment),
        });
        let members = members.collect();
        DescribedGroup {
            state: group.state,
            protocol_type: group.protocol_type.unwrap_or_default(),
            protocol_name: group.protocol_name.unwrap_or_default(),
            members,
        }
    }
}

impl From<ModernGroupSnapshot> for DescribedModernGroup {
    fn from(group: ModernGroupSnapshot) -> DescribedModernGroup {
        let members = group.members().map(|member| DescribedModernMember {
            member_id: member.member_id.into(),
            member_epoch: member.member_epoch,
            subscription: member.subscription.clone(),
            owned: member.owned.into_owned(),
            target: member.target.clone(),
        });
        DescribedModernGroup {
            state: group.state(),
            group_epoch: group.group_epoch,
            assignment_epoch: group.assignment_epoch,
            assignor: group.assignor(),
            members: members.collect(),
        }
    }
}
