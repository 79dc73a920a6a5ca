//! Records which situations a simulation reached. A check proves nothing about a situation that
//! never occurs.

use std::sync::atomic::{AtomicBool, Ordering};

use clap::ValueEnum;

use crate::violation::name;

/// The prefix of the output line that lists the situations that a run reached.
pub const PREFIX: &str = "reached:";

/// A situation that at least one simulation run must reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Situation {
    /// The nodes ran with the default timings.
    DefaultTimings,
    /// All nodes of a rack lost power together.
    RackOutage,
    /// A leader rejected client requests because its lease had expired.
    LeaseExpired,
    /// A sync was in flight for longer than `raft.sync.timeout.ms`.
    SyncOverdue,
    /// A node's date was wrong by more than the default retention.
    WrongDate,
    /// Retention deleted records because of their age.
    RetentionByAge,
    /// Retention deleted records because of their partition's size.
    RetentionBySize,
    /// A segment was written over the file of a deleted one.
    SegmentReused,
    /// Compaction removed a superseded record.
    RecordCompacted,
    /// Compaction removed a tombstone.
    TombstoneRemoved,
    /// A topic was deleted.
    TopicDeleted,
    /// A reassignment removed a replica.
    ReplicaMoved,
    /// The controller moved a replica off a running node to even out the cluster.
    ReplicaBalanced,
    /// The controller rebuilt a replica of a node that was gone.
    ReplicaRebuilt,
    /// The controller emptied and unregistered a decommissioned node.
    NodeDecommissioned,
    /// A log reported damage that the simulator had caused.
    DamageFound,
    /// A leader committed batches that were damaged on its disk, and no follower had its high
    /// watermark yet.
    DamagedBatchesCommitted,
    /// A follower with several fetches in flight had to truncate its log.
    DistantFollowerDiverged,
    /// A follower's report of its durable offsets arrived after a later one.
    ReportOvertaken,
    /// One of a follower's fetches or reports failed, and the others in flight did not.
    PipelinedRequestFailed,
    /// The only faults were short pauses and slightly slow disks.
    MildSlowness,
    /// A new client wrote long after a node had died for good.
    WriteWithDeadNode,
    /// A new client wrote long after a rack had died for good.
    WriteWithDeadRack,
    /// A new client wrote long after a link had been cut or firewalled for good.
    WriteWithCut,
    /// A new client wrote long after a disk had begun to hang for good.
    WriteWithHangingDisk,
    /// A new client wrote long after a disk had become slow for good.
    WriteWithSlowDisk,
    /// A new client wrote long after a disk had filled up for good.
    WriteWithFullDisk,
    /// A transaction of version 1 committed.
    CommittedInV1,
    /// A transaction of version 2 committed.
    CommittedInV2,
    /// A transaction with records aborted.
    TransactionAborted,
    /// A transaction aborted after its timeout.
    TransactionTimedOut,
    /// A producer that had been replaced was fenced.
    ZombieFenced,
    /// A transactional id ran out of epochs and got a new producer id.
    ProducerIdRotated,
    /// A transaction's markers came from a newer coordinator than its first record.
    CoordinatorChanged,
    /// A transaction's marker was written in a newer leader epoch than its first batch.
    LeaderChangedInTransaction,
    /// A node stopped while a transaction was open in one of its logs.
    RestartInTransaction,
    /// A partition got a marker for a producer without an open transaction there.
    MarkerWithoutBatch,
    /// A leader rejected a late copy of a marker.
    LateMarkerRejected,
    /// A leader rejected a late batch for good.
    LateBatchRejected,
    /// A coordinator rejected an EndTxn from an old connection.
    LateEndTxnRejected,
    /// A leader asked the coordinators whether a transaction hangs.
    HangingTransactionQuery,
    /// A `read_committed` consumer skipped an aborted record.
    AbortedRecordSkipped,
    /// A `read_committed` consumer got aborts from an `.aborted` file.
    AbortsReadFromFile,
    /// A `read_committed` consumer read from a follower.
    CommittedReadFromFollower,
    /// Retention deleted the first batch of an open transaction.
    RetentionPassedTransaction,
    /// Compaction removed an aborted record.
    AbortedRecordCompacted,
    /// Compaction removed a commit marker.
    MarkerRemoved,
    /// OffsetFetch reported a pending offset.
    UnstableOffset,
    /// A transaction committed an offset that a later record had already replaced.
    EarlierOffsetCommittedLater,
    /// A member gave up a partition at its coordinator's request.
    PartitionRevoked,
    /// A share consumer's acknowledgement was confirmed.
    AcknowledgementConfirmed,
    /// An unclean election lost committed records of a partition without an open transaction.
    RecordsLost,
    /// An unclean election lost committed records, and left a transaction open.
    RecordsLostInTransaction,
    /// An unclean election lost committed records of `__transaction_state`.
    TransactionStateLost,
    /// An unclean election lost committed records of `__consumer_offsets`.
    OffsetsLost,
    /// A leader aborted a transaction by itself after an unclean election.
    HangingTransactionAborted,
    /// A share consumer got a new record at the offset of a lost one that the group had finished.
    FinishedOffsetReused,
    /// An operator enabled tiering for an existing topic.
    TieringEnabledLater,
    /// An operator turned tiering off for a topic that had remote records.
    TieringDisabled,
    /// A manifest listed a page.
    PageWritten,
    /// A consumer got records from the store.
    RemoteRead,
    /// A `read_committed` consumer got aborts from the store.
    AbortsReadFromStore,
    /// A consumer got an error because the store failed.
    RemoteReadFailed,
    /// The store flipped a bit in a response.
    StoreResponseFlipped,
    /// A transfer ended while others shared the store's slow link.
    StoreLinkShared,
    /// A new client wrote long after the store had failed for good.
    WriteWithStoreOutage,
    /// Retention raised the start of a remote log.
    RemoteRetention,
    /// A DeleteRecords request succeeded.
    RecordsDeleted,
    /// A follower skipped records that are only in the store.
    StartedAtRemoteEnd,
    /// A leader that lacked uploaded records restarted its log after them.
    StoreWon,
    /// The sweep deleted a chunk that a remote log once had.
    ChunkSwept,
    /// The sweep deleted a chunk that was never committed.
    OrphanSwept,
    /// Only another cluster's hold kept an object.
    ObjectHeld,
    /// The cluster forked, copied its objects, and deleted its hold.
    ForkFinished,
    /// The controller committed a partial restore point.
    PartialPoint,
    /// A leader merged pieces of its log's backup, or moved them to another pack.
    PiecesRewritten,
    /// A leader replaced the backup of a compacted log.
    CompactedLogCopiedAgain,
    /// A point had a transaction that was decided to commit, and lacked a marker.
    PreparedCommitInPoint,
    /// A restore committed such a transaction.
    PreparedCommitRestored,
    /// A restore brought back a remote log.
    RemoteLogRestored,
    /// A topic was restored beside its original.
    TopicRestored,
    /// A deleted topic was restored.
    DeletedTopicRestored,
    /// A producer wrote a batch to a restored topic that the restored records have too.
    RestoredBatchRepeated,
    /// The controller stopped during a restore.
    RestoreResumed,
    /// A node stopped while it loaded a restored log.
    LoadResumed,
    /// A restore gave up, and the operator began it again.
    RestoreBegunAgain,
    /// A source's response ended inside a batch.
    SourceBatchCutOff,
    /// A source's new leader reported a high watermark below the copy's end.
    SourceWatermarkFell,
    /// A source had an empty partition at offset 2^33.
    SourceBeginsFarAhead,
    /// A source died for good.
    SourceDied,
    /// A source deleted the application's group.
    SourceDeletedGroup,
    /// A round completed after the source had deleted a mirrored topic.
    RoundWithoutDeletedTopic,
    /// A client committed the leader epoch of a copied offset, with an offset beyond the cut-over.
    EpochEchoedAfterPromotion,
    /// A mirror copied a batch that begins below the source's log start.
    CopiedBelowSourceStart,
    /// A mirror copied a batch that compaction had thinned or emptied.
    CompactedBatchCopied,
    /// A mirror copied a marker without a record.
    EmptyMarkerCopied,
    /// A mirror put an empty batch into a gap of its source.
    SourceGapFilled,
    /// A mirror aborted a transaction in offsets that its source had deleted.
    AbortedInSourceGap,
    /// A promotion aborted a copied transaction.
    AbortedByPromotion,
    /// A mirrored partition stopped because its source had lost records.
    StoppedByTruncation,
    /// A mirrored partition stopped because its topic was created again at the source.
    StoppedByRecreation,
    /// A comparison found an unverified copy equal to its source.
    MirrorVerified,
    /// A comparison found a difference.
    MirrorDiffers,
    /// A planned promotion finished.
    PromotionPlanned,
    /// A forced promotion finished.
    PromotionForced,
    /// A node lost power or its links just after a promotion had begun.
    FaultInPromotion,
}

/// Whether this process has reached each situation.
static REACHED: [AtomicBool; 128] = [const { AtomicBool::new(false) }; 128];

/// Records that this run reached a situation.
pub fn reach(situation: Situation) {
    REACHED[situation as usize].store(true, Ordering::Relaxed);
}

/// Returns whether this run has reached a situation.
pub fn has_reached(situation: Situation) -> bool {
    REACHED[situation as usize].load(Ordering::Relaxed)
}

/// Returns the output line that lists the situations that this run reached.
pub fn line() -> String {
    let situations = Situation::value_variants().iter();
    let situations = situations.filter(|situation| has_reached(**situation));
    situations.fold(PREFIX.to_owned(), |line, situation| format!("{line} {}", name(situation)))
}
