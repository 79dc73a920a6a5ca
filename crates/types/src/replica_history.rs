//! Where a replica's log ends, and where unclean elections have truncated it.
//!
//! A group's coordinator needs this to tell whether a committed offset is still valid.

use crate::{LeaderEpoch, Offset};

/// A replica's response to a coordinator that checks an offset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReplicaHistory {
    /// The log end offset, if it is the leader.
    pub leader_end: Option<Offset>,
    /// The start offsets of the leader epochs that may follow an unclean election, in order.
    pub cuts: Vec<(LeaderEpoch, Offset)>,
}
