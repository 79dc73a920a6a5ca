//! The names of the checks, and how a check reports a violation.

use std::fmt;

use clap::ValueEnum;

/// A rule that the simulator checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Check {
    /// No assertion of the broker fails.
    Assertion,
    /// At most one node is the Raft leader in a term.
    OneController,
    /// All nodes have the same metadata at the same index.
    SameMetadata,
    /// No epoch decreases, and the leader, ISR and ELR of a partition are consistent.
    PartitionState,
    /// At most one process leads a partition in a leader epoch.
    OneLeader,
    /// A leader waits for every replica that can be elected.
    WaitsForIsr,
    /// The leader and every replica in the ISR or ELR have all acknowledged records.
    Durability,
    /// The high watermark never decreases, and no consumer reads above it.
    HighWatermark,
    /// Below the high watermark, all replicas and consumers have the same batches.
    SameRecords,
    /// Each record of a producer is stored once and in order.
    Idempotence,
    /// A planned change of leader doubles no record of a producer without idempotence.
    Handover,
    /// A log reports damage or a read error only where the simulator caused one.
    Readable,
    /// No node logs damage in a run without a flipped bit.
    DamageSigns,
    /// Retention deletes only records that exceed the topic's limit, measured in true time.
    Retention,
    /// Compaction removes only superseded records and expired tombstones.
    Compaction,
    /// No replica has a value for a key whose last record is a tombstone.
    DeletedKeys,
    /// Only deleted topics disappear, and no files of removed replicas remain.
    Deletion,
    /// A group's committed offset never decreases, and no old generation commits.
    GroupOffsets,
    /// Below the cap, retention deletes no record that a named group has not committed.
    HeldRecords,
    /// The list of losses has all offsets that were deleted before a named group committed them.
    GroupLossRecorded,
    /// It has no offset that the group had committed before the deletion.
    NoFalseLoss,
    /// A node stays within its limits of memory, files, tasks, requests and processor time.
    Bounds,
    /// Without faults, all clients get responses and all replicas become equal.
    Convergence,
    /// A replaced leader stops serving clients.
    Lease,
    /// A new client can write within 5 s while the premise of the availability rule holds.
    Availability,
    /// Mild slowness changes no partition's leader.
    StableLeaders,
    /// A node is out of the ISR while only its disk stays slow, unless the partition needs it.
    SlowDisks,
    /// No rack holds a majority of the voters.
    VoterRacks,
    /// The controller moves replicas only if it may, and keeps their number. Without faults it ends
    /// every decommission, and spreads replicas over nodes and racks.
    Balance,
    /// A partition gets a transactional batch only while its coordinator has it in the transaction.
    Verification,
    /// Each producer epoch has one process, and nothing is written in an epoch that has ended.
    Fencing,
    /// A transaction has one result in all partitions and for its client, and commits only on
    /// request.
    OneOutcome,
    /// EndTxn succeeds only after the Prepare record is committed.
    DurableOutcome,
    /// No marker precedes the committed Prepare record of the transaction that it ends.
    PreparedMarkers,
    /// A transaction is complete only after its markers are committed.
    DurableMarkers,
    /// No leader aborts a transaction that its coordinator still has.
    HangingAborts,
    /// The last stable offset passes no open transaction, and a leader's never decreases.
    LastStableOffset,
    /// No replica misses a marker.
    MarkersApplied,
    /// Every replica lists the same aborted transactions.
    Aborts,
    /// A `read_committed` consumer gets exactly the committed records, from any offset and replica.
    ReadCommitted,
    /// OffsetFetch returns the committed offset whose record is last in the log, or reports a
    /// pending one.
    TransactionalOffsets,
    /// Committed transactions copy each input record once and in order.
    ExactlyOnce,
    /// Without faults, no transaction stays open for 10 s longer than its timeout.
    TransactionTimeout,
    /// No two members of a consumer group own a partition at the same time.
    OneOwner,
    /// A fetch that begins after a record's acceptance or rejection was confirmed doesn't get it.
    FinalAcknowledgement,
    /// A share group gets every record that is written after an unclean election.
    ShareDelivery,
    /// A remote log has the committed batches, grows only at its end, and its leader continues it.
    RemoteRecords,
    /// A replica of a tiered partition deletes only what the committed remote log covers.
    LocalDeletion,
    /// Every replica serves all records from the start on, and fails only if the store does.
    RemoteReads,
    /// Every object that the metadata or a kept point reaches exists, and none ever changes.
    RemoteObjects,
    /// Without faults, all other objects are deleted.
    Sweep,
    /// No object that another cluster needs is deleted while that cluster has a hold.
    Holds,
    /// The cluster forks only if another one has claimed its prefix, and leaves it its objects.
    Forks,
    /// A restore point has the committed batches, and all that were acknowledged before it.
    PointRecords,
    /// A compacted log in a point has each key's value at the cut, and no deleted key.
    PointKeys,
    /// The transactions of a complete point are atomic, together with their offsets.
    PointTransactions,
    /// The last complete point and the recent ones stay, and each point's objects outlive it.
    PointObjects,
    /// A restore ends, with the point's records on every replica and its groups' offsets.
    Restores,
    /// A restore loads into no live topic, and no leader accepts a write at a restored offset.
    LiveRecords,
    /// No group starts beyond the end of a restored partition.
    RestoredOffsets,
    /// Every replica of a mirrored partition has the source's batches at their offsets, skips none
    /// that the source has, and adds only empty batches and the markers that it must.
    CopiedRecords,
    /// No replica of a mirrored partition deletes above the source's log start.
    CopiedStart,
    /// A mirror stores no group offset that is ahead of the copy.
    CopiedOffsets,
    /// A replica in the ISR or ELR of a mirrored partition has all committed batches.
    InSyncCopy,
    /// A leader that knows of the promotion appends nothing of the source.
    CopyAfterPromotion,
    /// A copy doesn't continue a truncated source, and doesn't stop for an intact one.
    SourceChanges,
    /// Without faults, each copy catches up or stops, and the promotion finishes.
    MirrorProgress,
    /// After a planned promotion, consumers get the source's records and group offsets.
    PlannedPromotion,
    /// After any promotion, no group skips input whose output is missing.
    SkippedInput,
    /// A group that has moved early gets back the offset that it has committed.
    GroupRewound,
    /// A promoted partition stores the first write of a producer whose id the source has used.
    FirstWrite,
    /// A written scenario reaches each state that it waits for.
    ScenarioSteps,
}

/// Fails the simulation with a violation of `$check` unless `$holds` is true.
macro_rules! ensure {
    ($check:expr, $holds:expr, $($message:tt)+) => {
        assert!($holds, "[{}] {}", $check, format_args!($($message)+))
    };
}
pub(crate) use ensure;

impl Check {
    /// Returns the check that a failed run's output names. A panic that names no check is a broker
    /// assertion.
    pub fn named_in(output: &str) -> Check {
        let is_named = |check: &&Check| output.contains(&format!("[{check}] "));
        Check::value_variants().iter().find(is_named).copied().unwrap_or(Check::Assertion)
    }
}

impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&name(self))
    }
}

/// A value's name on the command line.
pub fn name(value: &impl ValueEnum) -> String {
    value.to_possible_value().expect("every flag value must have a name").get_name().to_owned()
}
