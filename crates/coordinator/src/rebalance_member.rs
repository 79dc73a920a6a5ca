//! The member that causes a rebalance.

use std::sync::Arc;

use tidelog_types::streams_messages::StreamsMember;

use crate::group::member::Member;
use crate::record::modern::MemberSubscription;

/// A member whose arrival, change or removal has started a rebalance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RebalanceMember {
    /// The member id.
    pub member_id: Arc<str>,
    /// The member's `client.id`.
    pub client_id: Arc<str>,
    /// The client's address.
    pub client_host: Arc<str>,
}

impl RebalanceMember {
    pub(crate) fn classic(member: &Member) -> RebalanceMember {
        RebalanceMember::new(&member.member_id, &member.client_id, &member.client_host)
    }

    pub(crate) fn modern(member_id: &Arc<str>, member: &MemberSubscription) -> RebalanceMember {
        RebalanceMember::new(member_id, &member.client_id, &member.client_host)
    }

    pub(crate) fn streams(member_id: &Arc<str>, member: &StreamsMember) -> RebalanceMember {
        RebalanceMember::new(member_id, &member.client_id, &member.client_host)
    }

    fn new(member_id: &Arc<str>, client_id: &Arc<str>, client_host: &Arc<str>) -> RebalanceMember {
        RebalanceMember {
            member_id: Arc::clone(member_id),
            client_id: Arc::clone(client_id),
            client_host: Arc::clone(client_host),
        }
    }
}
