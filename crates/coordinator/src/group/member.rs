//! One member of a classic group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::memory_estimate::MEMBER_BYTES;
use crate::record::MemberMetadata;
use crate::request::{JoinGroup, RequestId};

/// A group member's metadata, assignment and pending requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub(crate) member_id: Arc<str>,
    pub(crate) group_instance_id: Option<Arc<str>>,
    pub(crate) client_id: Arc<str>,
    pub(crate) client_host: Arc<str>,
    pub(crate) session_timeout: Duration,
    pub(crate) rebalance_timeout: Duration,
    /// The supported protocols in order of preference, without duplicates. A member loaded from the
    /// log has only the selected protocol.
    pub(crate) protocols: Protocols,
    pub(crate) assignment: Bytes,
    /// The JoinGroup that waits for the next generation.
    pub(crate) join: Option<RequestId>,
    /// The SyncGroup that waits for the leader's assignment.
    pub(crate) sync: Option<RequestId>,
    /// Whether the member is still waiting for its first JoinGroup response. Until then it cannot
    /// heartbeat, because it does not know its member id.
    pub(crate) is_new: bool,
    /// Whether the member has sent SyncGroup in this generation.
    pub(crate) has_synced: bool,
    /// The time at which the member's session expires. `None` while it has a pending request.
    pub(crate) deadline: Option<Duration>,
}

/// A member's protocol names and their metadata, in order of preference. Shared, never copied.
pub(crate) type Protocols = Arc<[(Arc<str>, Bytes)]>;

impl Member {
    /// Creates a new member with a pending JoinGroup.
    pub(crate) fn joining(
        member_id: Arc<str>,
        request: &JoinGroup,
        id: RequestId,
        deadline: Duration,
    ) -> Member {
        Member {
            member_id,
            group_instance_id: request.group_instance_id.as_deref().map(Into::into),
            client_id: request.client_id.as_str().into(),
            client_host: request.client_host.as_str().into(),
            session_timeout: request.session_timeout,
            rebalance_timeout: request.rebalance_timeout,
            protocols: protocols_of(request),
            assignment: Bytes::new(),
            join: Some(id),
            sync: None,
            is_new: true,
            has_synced: false,
            deadline: Some(deadline),
        }
    }

    /// Creates a member from its log record. Its session starts only when loading finishes.
    pub(crate) fn loaded(member: &MemberMetadata, protocol_name: Option<&Arc<str>>) -> Member {
        let protocol = protocol_name.map(|name| (name.clone(), member.subscription.clone()));
        Member {
            member_id: member.member_id.clone(),
            group_instance_id: member.group_instance_id.clone(),
            client_id: member.client_id.clone(),
            client_host: member.client_host.clone(),
            session_timeout: from_ms(member.session_timeout_ms),
            rebalance_timeout: from_ms(member.rebalance_timeout_ms),
            protocols: protocol.into_iter().collect(),
            assignment: member.assignment.clone(),
            join: None,
            sync: None,
            is_new: false,
            has_synced: true,
            deadline: None,
        }
    }

    /// Returns the member's estimated memory usage, most of which is client-supplied data.
    pub(crate) fn memory_bytes(&self) -> usize {
        let names = [&self.member_id, &self.client_id, &self.client_host];
        let names = names.into_iter().chain(&self.group_instance_id);
        let protocols = self.protocols.iter();
        MEMBER_BYTES
            + names.map(|name| name.len()).sum::<usize>()
            + protocols.map(|(name, metadata)| name.len() + metadata.len()).sum::<usize>()
            + self.assignment.len()
    }

    /// Converts the member to its entry in the group metadata record, with the given `assignment`.
    pub(crate) fn to_record(&self, protocol_name: &str, assignment: Bytes) -> MemberMetadata {
        MemberMetadata {
            member_id: self.member_id.clone(),
            group_instance_id: self.group_instance_id.clone(),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            rebalance_timeout_ms: to_ms(self.rebalance_timeout),
            session_timeout_ms: to_ms(self.session_timeout),
            subscription: self.metadata(protocol_name),
            assignment,
        }
    }

    /// Returns the member's metadata for a protocol, or empty bytes if it does not support the
    /// protocol.
    pub(crate) fn metadata(&self, protocol_name: &str) -> Bytes {
        self.find_metadata(protocol_name).cloned().unwrap_or_default()
    }

    pub(crate) fn find_metadata(&self, protocol_name: &str) -> Option<&Bytes> {
        let found = self.protocols.iter().find(|(name, _)| **name == *protocol_name);
        found.map(|(_, metadata)| metadata)
    }

    /// Returns whether a record matches this member, ignoring the assignment.
    pub(crate) fn matches_record(&self, record: &MemberMetadata, protocol_name: &str) -> bool {
        self.protocols.iter().any(|(name, _)| **name == *protocol_name)
            && self.to_record(protocol_name, record.assignment.clone()) == *record
    }

    /// Returns whether a JoinGroup request has the same protocols and metadata as this member.
    pub(crate) fn matches_protocols(&self, request: &JoinGroup) -> bool {
        let current = self.protocols.iter().map(|(name, metadata)| (&**name, metadata));
        current.eq(unique_protocols(request))
    }
}

/// Copies a request's protocols, so that the request frame can be freed.
pub(crate) fn protocols_of(request: &JoinGroup) -> Protocols {
    unique_protocols(request)
        .map(|(name, metadata)| (name.into(), Bytes::copy_from_slice(metadata)))
        .collect()
}

/// Returns a request's protocols without duplicates. The first occurrence of a name wins.
fn unique_protocols(request: &JoinGroup) -> impl Iterator<Item = (&str, &Bytes)> {
    let mut names = BTreeSet::new();
    let protocols = request.protocols.iter().map(|(name, metadata)| (name.as_str(), metadata));
    protocols.filter(move |(name, _)| names.insert(*name))
}

pub(crate) fn from_ms(milliseconds: i32) -> Duration {
    Duration::from_millis(u64::try_from(milliseconds).unwrap_or(0))
}

/// Converts to milliseconds, saturating at `i32::MAX` (about 24 days).
pub(crate) fn to_ms(duration: Duration) -> i32 {
    i32::try_from(duration.as_millis()).unwrap_or(i32::MAX)
}
