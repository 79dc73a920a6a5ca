//! The planner's goals and its output.

use tidelog_types::BrokerId;

/// How much a plan may change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Goal {
    /// Only empties draining brokers and gives each partition its replication factor. The new
    /// replicas go where they keep the cluster most even.
    Required,
    /// Also spreads replicas and preferred leaders by rack, size and count.
    Balanced,
}

/// The reassignments that reach a goal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// At most one move for each partition.
    pub moves: Vec<Move>,
    /// The partitions that need a move but can't have one now.
    pub skipped: Vec<Skipped>,
}

/// The reassignment of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The topic's name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// The current replicas.
    pub from: Vec<BrokerId>,
    /// The target replicas, with the preferred leader first.
    pub to: Vec<BrokerId>,
    /// The bytes that all new replicas copy together.
    pub copied_bytes: u64,
}

/// A partition that doesn't reach the goal. It stays as it is, unless only some of its replicas on
/// draining brokers can be replaced: then it also has a [`Move`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Skipped {
    /// The topic's name.
    pub topic: String,
    /// The partition index.
    pub partition: i32,
    /// Why it can't move.
    pub reason: SkipReason,
}

/// Why a partition can't move.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SkipReason {
    /// The partition is offline.
    #[error("the partition has no leader to copy from")]
    NoLeader,
    /// Too few brokers are alive and open.
    #[error("too few brokers can take a replica")]
    TooFewBrokers,
    /// The replica belongs in a rack whose open brokers are all down.
    #[error("the rack that needs the replica is down")]
    RackDown,
    /// No broker has room for a replica.
    #[error("no broker has enough free disk space")]
    NoSpace,
    /// The replication factor leaves no room for a new replica, and the others are not in sync.
    #[error("the partition would lose its last in-sync replica")]
    LastInSyncReplica,
}
