//! The reasons for which a group rebalances.

/// The event that triggered a rebalance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RebalanceCause {
    /// A client became a member.
    MemberJoined,
    /// A member rejoined with changed metadata, or the leader rejoined to reassign.
    MemberRejoined,
    /// A static member restarted during a rebalance, or with different protocols.
    StaticMemberReplaced,
    /// A member left or was removed by an administrator.
    MemberLeft,
    /// A member's session timed out.
    SessionExpired,
    /// A member did not send SyncGroup in time.
    SyncExpired,
    /// The leader's assignment does not fit into a record.
    AssignmentTooLarge,
    /// The loaded group has more members than are allowed now.
    OverCapacity,
    /// A subscribed topic was created, deleted or given more partitions.
    TopicsChanged,
    /// A member did not give up its partitions or tasks in time.
    RevocationExpired,
    /// An administrator removed all members to reset the offsets.
    OffsetsReset,
}

impl RebalanceCause {
    /// All causes, for registering metrics.
    pub const ALL: [RebalanceCause; 11] = [
        RebalanceCause::MemberJoined,
        RebalanceCause::MemberRejoined,
        RebalanceCause::StaticMemberReplaced,
        RebalanceCause::MemberLeft,
        RebalanceCause::SessionExpired,
        RebalanceCause::SyncExpired,
        RebalanceCause::AssignmentTooLarge,
        RebalanceCause::OverCapacity,
        RebalanceCause::TopicsChanged,
        RebalanceCause::RevocationExpired,
        RebalanceCause::OffsetsReset,
    ];

    /// Returns the cause as a metric label value.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RebalanceCause::MemberJoined => "member_joined",
            RebalanceCause::MemberRejoined => "member_rejoined",
            RebalanceCause::StaticMemberReplaced => "static_member_replaced",
            RebalanceCause::MemberLeft => "member_left",
            RebalanceCause::SessionExpired => "session_expired",
            RebalanceCause::SyncExpired => "sync_expired",
            RebalanceCause::AssignmentTooLarge => "assignment_too_large",
            RebalanceCause::OverCapacity => "over_capacity",
            RebalanceCause::TopicsChanged => "topics_changed",
            RebalanceCause::RevocationExpired => "revocation_expired",
            RebalanceCause::OffsetsReset => "offsets_reset",
        }
    }
}
