//! Planted bugs, each of which disables one rule of the broker and must be detected by a
//! check.
//!
//! Production code has no switch for them. A bug is injected between components: in a node's file
//! system, in its recovered state, in the store, or in its messages to and from clients, peers and
//! a mirror's source. A few bugs call a node's own methods at the wrong time instead, for example
//! to compact beyond a cut, or to give a mirrored partition the wrong phase.

pub mod backups;
pub mod mirrors;
mod named_groups;
pub mod pipelining;
mod slow_disks;
pub mod tiering;
pub mod transactions;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock},
};

use clap::ValueEnum;
use tidelog_broker::partition::{OffsetSnapshot, compaction_scheduler::Rewriter};
use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_metadata::{MetadataImage, MetadataRecord, decode_records, encode_records};
use tidelog_peers::{Request, Response};
use tidelog_raft::{
    RaftEvent,
    eraftpb::{Message, MessageType},
};
use tidelog_replica::{LeaderEpochCache, PartitionSnapshot};
use tidelog_types::{
    Acks, BrokerId, Entry, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition, Uuid,
    replication_messages::{
        DurableOffsets, FetchOutcome, FetchedPartition, IsrRequest, IsrResponse, IsrState,
    },
    share_messages::ShareStateOperation,
};
use tidelog_wal::{BatchRewriter, DecompressedBatch, RecoveredPartition, Snapshot};
use tokio::runtime::Handle;

use crate::{
    disk_damage::TOPICS_DIRECTORY,
    node::{Node, Running},
    violation::Check,
};

/// A planted bug that disables one rule of the broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum PlantedBug {
    /// Records are not synced.
    UnsyncedRecords,
    /// The metadata log is not synced.
    UnsyncedMetadata,
    /// Segments are not synced before the WAL files that hold their records are released.
    UnsyncedSegments,
    /// New directory entries are not synced.
    UnsyncedNames,
    /// A node continues after a failed sync.
    FailedSyncIgnored,
    /// Recovery doesn't restore a partition's producer state.
    ForgottenProducers,
    /// A restarted broker continues as leader in its previous leader epoch.
    SameEpochAfterRestart,
    /// A node whose disk was replaced keeps its previous Raft id and vote.
    SameVoterAfterWipe,
    /// A node whose disk was restored from a copy rejoins without detecting the restore.
    PutBackUnnoticed,
    /// A record is acknowledged once its leader has it on disk.
    AcknowledgedByLeader,
    /// A record is acknowledged before any replica has it on disk.
    AcknowledgedAtOnce,
    /// A broker accepts a producer's next batch right after rejecting the previous one.
    Overtaken,
    /// A planned election doesn't wait for the old leader's writes.
    WritesNotFinished,
    /// A leader with a slow disk is replaced before it has finished its writes.
    SlowWritesNotFinished,
    /// The controller doesn't learn how long the brokers' syncs take.
    SlowSyncsNotReported,
    /// The controller doesn't notice that the other disks are as slow as its own.
    PeersSeemFast,
    /// A replica with a slow disk stays out of an ISR that needs it.
    SlowReplicaNeverJoins,
    /// Consumers read above the high watermark.
    ReadTooEarly,
    /// A leader counts what a follower has received, on disk or not.
    ReceivedIsHeld,
    /// A leader doesn't check a follower's last fetched epoch.
    EpochsNotCompared,
    /// A follower doesn't truncate its log where it diverges from the leader's.
    NothingCut,
    /// A follower applies a fetch response before an earlier one that is still in flight.
    ResponsesOutOfOrder,
    /// A follower treats every record that it has fetched as committed.
    HighWatermarkTooHigh,
    /// A leader shrinks the ISR before the controller has agreed.
    IsrShrunkAlone,
    /// A leader adds replicas that lack records to the ISR.
    IsrJoinedTooEarly,
    /// A replica that lacks records may lead.
    ElectedOutsideIsr,
    /// A node misses a change of the metadata.
    MetadataSkipped,
    /// A node acknowledges entries of the metadata log that it doesn't have on disk.
    EntriesAcknowledgedTooEarly,
    /// Raft append messages that carry older metadata entries are sent empty.
    EmptyRangeOfEntries,
    /// A node grants every vote request.
    VotesForAll,
    /// Segments get damaged although the simulator records no flipped bit.
    SegmentsDamaged,
    /// A partition's snapshot can't be decoded, so that recovery replays the log.
    SnapshotGarbled,
    /// Retention follows one node's wrong date: all nodes adopt it.
    WrongClockTrusted,
    /// Compaction removes the last value of a key.
    LatestValueCompacted,
    /// Compaction removes a tombstone and keeps the value that it deletes.
    DeletedValueKept,
    /// The files of removed replicas are not deleted.
    FilesNotDeleted,
    /// A leader serves clients after its lease has expired.
    LeaseIgnored,
    /// The controller doesn't fence silent brokers.
    SilenceIgnored,
    /// The controller fences a broker after a short pause.
    FencedTooSoon,
    /// The controller leaves a fenced follower in the ISR.
    FencedBrokerKeptInIsr,
    /// Each request from a peer leaves a task behind.
    TasksLeaked,
    /// Brokers don't register their racks.
    RacksIgnored,
    /// Brokers report no free disk space to the balancer.
    FreeSpaceHidden,
    /// A coordinator confirms a member's commit, and stores offset 0.
    OffsetCommitLost,
    /// A leader takes a named group's offset for the report of a low disk.
    HoldIgnored,
    /// The controller confirms a leader's losses, and doesn't store them.
    GroupLossDropped,
    /// A coordinator tells a leader that a named group has not committed its last record.
    CommitOverlooked,
    /// A coordinator takes a partition for released as soon as its owner knows of the revocation.
    RevocationNotAwaited,
    /// A coordinator confirms a share group's snapshot, but stores only its start offset.
    AcknowledgementsNotStored,
    /// A leader deletes uploaded records before the controller has committed their manifest.
    DeletedBeforeCommit,
    /// The controller commits a remote log from any leader epoch, and over any manifest.
    CommitNotFenced,
    /// The sweep deletes objects that no manifest reaches, however new they are.
    SweepIgnoresEpochs,
    /// The sweep doesn't look for holds.
    SweepIgnoresHolds,
    /// The sweep deletes no manifest.
    SweepSkipsManifests,
    /// A replica commits the replacement of a damaged chunk although the store lacks it.
    ReplacementNotStored,
    /// A fork takes the chunks of its source for swept, and releases its hold without them.
    ForkSkipsChunks,
    /// A node reads a chunk's index and blocks from the wrong position.
    WrongRangeRead,
    /// The controller claims an epoch with a token that it then takes for another cluster's.
    WrongTokenClaimed,
    /// The sweep deletes the packs of an expired restore point that still exists.
    PacksDeletedBeforePoint,
    /// Leaders resume as soon as they have taken their cuts.
    CutsWithoutPause,
    /// Compaction passes a cut that is not copied yet.
    CompactedBeyondCut,
    /// A leader reports that its logs have not changed since the last restore point.
    ChangesNotBackedUp,
    /// A coordinator confirms the restored offsets of a group, and doesn't store them.
    OffsetsNotRestored,
    /// A coordinator stores a restored offset that is above the end of the restored log.
    OffsetBeyondRestoredEnd,
    /// A leader serves a restored partition before it has loaded it.
    ServedBeforeLoad,
    /// A leader reports a pack that is not in the store.
    PackNotStored,
    /// The controller commits a restore point that is not in the store.
    PointNotStored,
    /// A leader takes a gap of its mirror's source for a tombstone that its followers have missed.
    SourceGapTakenForTombstone,
    /// A leader aborts a copied transaction as hanging.
    CopiedTransactionAborted,
    /// A leader appends a fetch that returns from the source after the promotion has begun.
    LateFetchAppended,
    /// A planned promotion doesn't wait for the source's last records.
    PromotedWithoutSource,
    /// A round stores a group's offsets before the application's output is copied.
    OutputNotAwaited,
    /// A round stores a group offset whose records are not copied yet.
    OffsetAheadOfCopy,
    /// A replica deletes mirrored records that the source still has.
    CopyDeletedEarly,
    /// A leader fetches copied batches again, and concludes that the source has replaced them.
    OldBatchTakenForTruncation,
    /// A leader doesn't report where the copy of a promoted partition ends.
    CutOverNotReported,
    /// A replica still rejects writes after the promotion.
    CutOverNotApplied,
    /// A group that has moved early keeps the source's offset in place of its own.
    EarlyCommitOverwritten,
    /// A coordinator confirms every transactional write.
    VerificationAlwaysAgrees,
    /// EndTxn succeeds before the Prepare record is committed.
    EndTxnAnsweredEarly,
    /// A leader acknowledges a marker before it is committed.
    MarkerAcknowledgedEarly,
    /// A coordinator takes every response to its markers for a failure.
    MarkersRetriedForEver,
    /// InitProducerId responds with epoch 0 to every new process.
    ProducerEpochReused,
    /// OffsetFetch ignores `require_stable`.
    PendingOffsetsIgnored,
    /// A coordinator stores only the first offset of a TxnOffsetCommit.
    TransactionalOffsetsDropped,
    /// One partition of a transaction gets the opposite marker.
    OppositeMarker,
    /// A leader takes a late copy of a marker for a new one.
    LateMarkerAccepted,
    /// Recovery doesn't restore open transactions.
    ForgottenTransactions,
    /// Recovery doesn't restore aborted transactions.
    ForgottenAborts,
    /// `read_committed` consumers read up to the high watermark.
    UnstableRecordsRead,
    /// A coordinator reports that it doesn't have a transaction, as a deposed one would.
    DeposedCoordinatorTrusted,
    /// Compaction removes commit markers that a replica outside the ISR doesn't have yet.
    AbsentReplicaIgnored,
    /// After an unclean election, a leader commits the records of aborted transactions.
    CommittedAfterLoss,
    /// A leader compares a share group's progress only with its log end offset.
    ShareEpochIgnored,
}

/// The way in which the checks must detect a planted bug.
pub struct Expected {
    /// The check that must fail for at least one seed.
    pub check: Check,
    /// Other checks that the planted bug may fail. A run that ends with one of them proves nothing.
    pub side_effects: &'static [Check],
}

impl PlantedBug {
    pub fn expected(self) -> Expected {
        use Check::*;
        let (check, side_effects): (Check, &[Check]) = match self {
            PlantedBug::AcknowledgedByLeader | PlantedBug::AcknowledgedAtOnce => (Durability, &[]),
            PlantedBug::ReceivedIsHeld => (Durability, &[HighWatermark]),
            PlantedBug::ElectedOutsideIsr => (Durability, &[HighWatermark]),
            PlantedBug::PutBackUnnoticed => (Durability, &[Assertion, SameMetadata, Convergence]),
            PlantedBug::UnsyncedRecords | PlantedBug::FailedSyncIgnored => {
                (Readable, &[Durability, Convergence])
            }
            PlantedBug::UnsyncedSegments | PlantedBug::SegmentsDamaged => (Readable, &[]),
            // A node may refuse to start again and again. No real exit closes its files here.
            PlantedBug::UnsyncedNames => {
                (SameMetadata, &[Assertion, Durability, Readable, Convergence, Bounds])
            }
            PlantedBug::MetadataSkipped => (SameMetadata, &[Assertion]),
            // The node refuses to start or to join, which loses nothing.
            PlantedBug::UnsyncedMetadata | PlantedBug::SameVoterAfterWipe => {
                (Convergence, &[Assertion, SameMetadata])
            }
            PlantedBug::ForgottenProducers | PlantedBug::Overtaken => (Idempotence, &[]),
            PlantedBug::WritesNotFinished | PlantedBug::SlowWritesNotFinished => (Handover, &[]),
            PlantedBug::SlowSyncsNotReported
            | PlantedBug::PeersSeemFast
            | PlantedBug::SlowReplicaNeverJoins => (SlowDisks, &[]),
            PlantedBug::SameEpochAfterRestart => (OneLeader, &[Convergence]),
            PlantedBug::EntriesAcknowledgedTooEarly => (SameMetadata, &[Assertion, Convergence]),
            PlantedBug::ReadTooEarly | PlantedBug::HighWatermarkTooHigh => (HighWatermark, &[]),
            PlantedBug::EpochsNotCompared | PlantedBug::NothingCut => (SameRecords, &[Convergence]),
            PlantedBug::ResponsesOutOfOrder => (SameRecords, &[Durability]),
            PlantedBug::IsrShrunkAlone => (WaitsForIsr, &[Convergence]),
            PlantedBug::IsrJoinedTooEarly => (WaitsForIsr, &[Durability]),
            PlantedBug::EmptyRangeOfEntries => (Convergence, &[]),
            PlantedBug::VotesForAll => (OneController, &[Assertion, SameMetadata, Convergence]),
            PlantedBug::WrongClockTrusted => (Retention, &[Compaction, Idempotence, GroupOffsets]),
            PlantedBug::LatestValueCompacted => (Compaction, &[]),
            PlantedBug::DeletedValueKept => (DeletedKeys, &[]),
            PlantedBug::FilesNotDeleted => (Deletion, &[Bounds]),
            PlantedBug::LeaseIgnored => (Lease, &[]),
            PlantedBug::SilenceIgnored => (Availability, &[Lease]),
            PlantedBug::FencedTooSoon => (StableLeaders, &[Availability]),
            PlantedBug::FencedBrokerKeptInIsr => (PartitionState, &[]),
            PlantedBug::TasksLeaked => (Bounds, &[]),
            PlantedBug::RacksIgnored => (VoterRacks, &[]),
            PlantedBug::FreeSpaceHidden => (Balance, &[]),
            PlantedBug::OffsetCommitLost => (GroupOffsets, &[]),
            PlantedBug::HoldIgnored => (HeldRecords, &[]),
            PlantedBug::GroupLossDropped => (GroupLossRecorded, &[]),
            PlantedBug::CommitOverlooked => (NoFalseLoss, &[]),
            PlantedBug::RevocationNotAwaited => (OneOwner, &[]),
            PlantedBug::AcknowledgementsNotStored => (FinalAcknowledgement, &[]),
            PlantedBug::DeletedBeforeCommit => (LocalDeletion, &[Retention]),
            PlantedBug::CommitNotFenced => (RemoteRecords, &[]),
            PlantedBug::SweepIgnoresEpochs => (RemoteObjects, &[]),
            PlantedBug::SweepIgnoresHolds => (Holds, &[Forks]),
            PlantedBug::SweepSkipsManifests => (Sweep, &[]),
            PlantedBug::ReplacementNotStored => (RemoteObjects, &[]),
            PlantedBug::ForkSkipsChunks => (RemoteObjects, &[]),
            PlantedBug::WrongRangeRead => (RemoteReads, &[]),
            PlantedBug::WrongTokenClaimed => (Forks, &[]),
            PlantedBug::PacksDeletedBeforePoint => (PointObjects, &[]),
            PlantedBug::CutsWithoutPause => (PointTransactions, &[]),
            PlantedBug::CompactedBeyondCut => (PointKeys, &[PointRecords]),
            PlantedBug::ChangesNotBackedUp => (PointRecords, &[]),
            PlantedBug::OffsetsNotRestored => (Restores, &[]),
            PlantedBug::OffsetBeyondRestoredEnd => (RestoredOffsets, &[]),
            PlantedBug::ServedBeforeLoad => (LiveRecords, &[]),
            PlantedBug::PackNotStored | PlantedBug::PointNotStored => (PointObjects, &[]),
            PlantedBug::PromotedWithoutSource => (PlannedPromotion, &[]),
            PlantedBug::SourceGapTakenForTombstone => (InSyncCopy, &[MirrorProgress]),
            PlantedBug::CopiedTransactionAborted => (CopiedRecords, &[SourceChanges]),
            PlantedBug::LateFetchAppended => (CopyAfterPromotion, &[]),
            PlantedBug::OutputNotAwaited => (SkippedInput, &[]),
            PlantedBug::OffsetAheadOfCopy => (CopiedOffsets, &[]),
            PlantedBug::CopyDeletedEarly => (CopiedStart, &[]),
            PlantedBug::OldBatchTakenForTruncation => (SourceChanges, &[]),
            PlantedBug::CutOverNotReported => (MirrorProgress, &[]),
            PlantedBug::CutOverNotApplied => (FirstWrite, &[]),
            PlantedBug::EarlyCommitOverwritten => (GroupRewound, &[]),
            PlantedBug::VerificationAlwaysAgrees => {
                (Verification, &[TransactionTimeout, Convergence])
            }
            PlantedBug::EndTxnAnsweredEarly => (DurableOutcome, &[]),
            PlantedBug::MarkerAcknowledgedEarly => (DurableMarkers, &[Verification]),
            PlantedBug::MarkersRetriedForEver => (TransactionTimeout, &[]),
            PlantedBug::ProducerEpochReused => (Fencing, &[]),
            PlantedBug::PendingOffsetsIgnored => (TransactionalOffsets, &[]),
            PlantedBug::TransactionalOffsetsDropped => (ExactlyOnce, &[]),
            PlantedBug::OppositeMarker => (OneOutcome, &[PreparedMarkers]),
            PlantedBug::LateMarkerAccepted => (PreparedMarkers, &[OneOutcome]),
            PlantedBug::ForgottenTransactions => (LastStableOffset, &[Aborts, Compaction]),
            PlantedBug::ForgottenAborts => (Aborts, &[Compaction]),
            PlantedBug::UnstableRecordsRead => (ReadCommitted, &[Aborts]),
            PlantedBug::DeposedCoordinatorTrusted => (HangingAborts, &[PreparedMarkers]),
            PlantedBug::AbsentReplicaIgnored => (MarkersApplied, &[Compaction]),
            PlantedBug::SnapshotGarbled => (DamageSigns, &[]),
            PlantedBug::CommittedAfterLoss => (ReadCommitted, &[]),
            PlantedBug::ShareEpochIgnored => (ShareDelivery, &[]),
        };
        Expected { check, side_effects }
    }
}

static ENABLED: OnceLock<PlantedBug> = OnceLock::new();

/// The state that planted bugs keep between calls.
#[derive(Default)]
struct PlantedBugState {
    /// The log ends of each node, by its Raft id.
    ends: BTreeMap<(u64, TopicIdPartition), Offset>,
    /// The term and index of the last Raft entry that was sent to each node.
    entries: BTreeMap<u64, (u64, u64)>,
    /// The leader epochs of each log when its process ended.
    leader_epochs: BTreeMap<(BrokerId, TopicIdPartition), LeaderEpochCache>,
    /// The newest metadata of any node.
    metadata: Option<Arc<MetadataImage>>,
}

static MEMORY: Mutex<PlantedBugState> = Mutex::new(PlantedBugState {
    ends: BTreeMap::new(),
    entries: BTreeMap::new(),
    leader_epochs: BTreeMap::new(),
    metadata: None,
});

/// Enables a planted bug for this process.
pub fn enable(planted_bug: PlantedBug) {
    ENABLED.set(planted_bug).expect("only one planted bug may be enabled");
}

/// Returns whether this planted bug is enabled.
pub fn is_enabled(planted_bug: PlantedBug) -> bool {
    ENABLED.get() == Some(&planted_bug)
}

/// Returns whether a planted bug excuses logged damage, so that its own check gets to detect it.
pub fn may_log_damage() -> bool {
    ENABLED.get().is_some_and(|bug| *bug != PlantedBug::SnapshotGarbled)
}

/// Returns a node's file system: `disk`, wrapped with the faults of the enabled planted bug.
pub fn file_system(disk: &MemFileSystem) -> Arc<dyn FileSystem> {
    let disk: Arc<dyn FileSystem> = Arc::new(disk.clone());
    let faults = FaultFileSystem::new(Arc::clone(&disk));
    match ENABLED.get() {
        Some(PlantedBug::UnsyncedRecords) => {
            faults.inject(Fault::skipped(Call::Sync).on_path("/data/wal/0"));
        }
        Some(PlantedBug::UnsyncedMetadata) => {
            faults.inject(Fault::skipped(Call::Sync).on_path("/data/raft"));
        }
        Some(PlantedBug::UnsyncedSegments) => {
            faults.inject(Fault::skipped(Call::Sync).on_path("/data/topics"));
            faults.inject(Fault::skipped(Call::SyncAll));
        }
        Some(PlantedBug::UnsyncedNames) => {
            faults.inject(Fault::skipped(Call::SyncDir));
            faults.inject(Fault::skipped(Call::SyncAll));
        }
        Some(PlantedBug::FailedSyncIgnored) => {
            faults.inject(Fault::error_ignored(Call::Sync));
            faults.inject(Fault::error_ignored(Call::SyncAll));
        }
        Some(PlantedBug::FilesNotDeleted) => {
            faults.inject(Fault::skipped(Call::RemoveFile).on_path(TOPICS_DIRECTORY));
            faults.inject(Fault::skipped(Call::RemoveDir).on_path(TOPICS_DIRECTORY));
        }
        _ => return disk,
    }
    Arc::new(faults)
}

/// Settings that override those of the scenario.
pub fn settings() -> &'static [(&'static str, &'static str)] {
    match ENABLED.get() {
        Some(PlantedBug::FencedTooSoon) => {
            &[("broker.session.timeout.ms", "300"), ("broker.heartbeat.interval.ms", "100")]
        }
        Some(PlantedBug::RacksIgnored) => &[("broker.rack", "")],
        _ => &[],
    }
}

/// Flips a bit in a segment of each node, just before the final checks.
pub fn damage_segments(nodes: &[Node]) {
    for node in nodes.iter().filter(|_| is_enabled(PlantedBug::SegmentsDamaged)) {
        node.flip(node.scenario.seed << 16, |directory| directory.starts_with(TOPICS_DIRECTORY));
    }
}

/// Rewrites batches for a node's cleaner.
pub fn rewriter() -> Arc<dyn BatchRewriter> {
    match is_enabled(PlantedBug::LatestValueCompacted) || is_enabled(PlantedBug::DeletedValueKept) {
        true => Arc::new(WrongRewriter),
        false => Arc::new(Rewriter),
    }
}

/// A faulty compaction rewriter that keeps different records than the cleaner chose.
struct WrongRewriter;

impl BatchRewriter for WrongRewriter {
    fn decompress(&self, batch: &Entry, opened: &mut DecompressedBatch) -> bool {
        Rewriter.decompress(batch, opened)
    }

    fn rewrite(
        &self,
        batch: &Entry,
        opened: &DecompressedBatch,
        keeps: &[bool],
        delete_horizon_ms: Option<i64>,
    ) -> Entry {
        let keeps_values = is_enabled(PlantedBug::DeletedValueKept);
        let records = opened.records.iter().zip(keeps);
        let keeps =
            records.map(|(record, keeps)| if record.has_value { keeps_values } else { *keeps });
        Rewriter.rewrite(batch, opened, &keeps.collect::<Vec<_>>(), delete_horizon_ms)
    }

    fn empty(&self, batch: &Entry) -> Entry {
        Rewriter.empty(batch)
    }
}

/// Saves the leader epochs of a stopping process, so that [`PlantedBug::ForgottenProducers`] loses
/// only producer state.
pub fn note_stop(id: BrokerId, running: &Running) {
    if !is_enabled(PlantedBug::ForgottenProducers) {
        return;
    }
    let topics = running.broker.replicas().topics();
    for partition in topics.iter().flat_map(|topic| topic.local_partitions()) {
        let (log, mut leader_epochs) = (partition.log(), LeaderEpochCache::default());
        for offset in (log.log_start_offset().0..log.log_end_offset().0).map(Offset) {
            let epoch = partition.epoch_of(offset);
            if epoch != LeaderEpoch::NONE {
                leader_epochs.assign(epoch, offset);
            }
        }
        memory().leader_epochs.insert((id, partition.id()), leader_epochs);
    }
}

/// Returns the recovered partitions, without the state that a planted bug forgets.
pub fn recovered(id: BrokerId, mut partitions: Vec<RecoveredPartition>) -> Vec<RecoveredPartition> {
    for found in &mut partitions {
        transactions::tamper_snapshot(found);
        if is_enabled(PlantedBug::SnapshotGarbled) {
            found.snapshot.iter_mut().for_each(|snapshot| snapshot.bytes.truncate(1));
        }
        let Some(mut leader_epochs) = memory().leader_epochs.remove(&(id, found.id)) else {
            continue;
        };
        leader_epochs.truncate_from_end(found.log_end_offset);
        let forgotten = PartitionSnapshot { leader_epochs, ..PartitionSnapshot::default() };
        found.snapshot =
            Some(Snapshot { end_offset: found.log_end_offset, bytes: forgotten.encode() });
    }
    partitions
}

/// Returns the incarnation id that a broker registers with. A planted bug keeps it the same across
/// restarts.
pub fn incarnation(id: BrokerId, incarnation_id: Uuid) -> Uuid {
    match is_enabled(PlantedBug::SameEpochAfterRestart) {
        true => Uuid([id.0 as u8; 16]),
        false => incarnation_id,
    }
}

/// Returns the `acks` level for simulated producers: `all`, unless a planted bug weakens it.
pub fn acks() -> Acks {
    match ENABLED.get() {
        Some(PlantedBug::AcknowledgedAtOnce) => Acks::None,
        _ => Acks::All,
    }
}

/// Returns the offset up to which a consumer may read.
pub fn readable_end(view: &OffsetSnapshot) -> Offset {
    if is_enabled(PlantedBug::ReadTooEarly) { view.log_end_offset } else { view.high_watermark }
}

/// Returns whether [`PlantedBug::MetadataSkipped`] hides this Raft event from the node.
pub fn skips(id: BrokerId, event: &RaftEvent) -> bool {
    let is_one = |index: u64| id.0 == 2 && index.is_multiple_of(13);
    is_enabled(PlantedBug::MetadataSkipped)
        && matches!(event, RaftEvent::Committed { index, .. } if is_one(*index))
}

/// Removes the ISR changes that keep the leader from a committed entry, under
/// [`PlantedBug::FencedBrokerKeptInIsr`].
pub fn tamper_entry(mut event: RaftEvent) -> RaftEvent {
    if let RaftEvent::Committed { data, .. } = &mut event
        && is_enabled(PlantedBug::FencedBrokerKeptInIsr)
    {
        let mut records = decode_records(data).expect("a committed entry must decode");
        for record in &mut records {
            if let MetadataRecord::PartitionChange(change) = record
                && change.leader.is_none()
            {
                change.isr = None;
            }
        }
        *data = encode_records(&records);
    }
    event
}

/// Starts a task that never ends, under [`PlantedBug::TasksLeaked`].
pub fn leak_task(runtime: &Handle) {
    if is_enabled(PlantedBug::TasksLeaked) {
        runtime.spawn(std::future::pending::<()>());
    }
}

/// Returns the offset that a coordinator gets for a client's commit: 0 if `bug` is enabled.
pub fn committed_offset(bug: PlantedBug, offset: Offset) -> Offset {
    if is_enabled(bug) { Offset::ZERO } else { offset }
}

/// Records a node's metadata and log end offsets for the planted bugs that need them.
pub fn note_received(raft_id: u64, running: &Running) {
    if ENABLED.get().is_some() {
        let (image, known) = (running.broker.image(), &mut memory().metadata);
        if known.as_ref().is_none_or(|known| known.index() < image.index()) {
            *known = Some(Arc::clone(image));
        }
    }
    if !is_enabled(PlantedBug::ReceivedIsHeld) {
        return;
    }
    let topics = running.broker.replicas().topics();
    for partition in topics.iter().flat_map(|topic| topic.local_partitions()) {
        memory().ends.insert((raft_id, partition.id()), partition.log().log_end_offset());
    }
}

/// Returns a forged response to an ISR change under [`PlantedBug::IsrShrunkAlone`], so that the
/// controller never sees the request.
pub fn forged_response(request: &Request) -> Option<Response> {
    let Request::AlterIsr { proposals, .. } = request else { return None };
    let agree = |wish: &IsrRequest| IsrResponse {
        id: wish.id,
        result: Ok(IsrState {
            leader_epoch: wish.leader_epoch,
            partition_epoch: PartitionEpoch(wish.partition_epoch.0 + 1),
            isr: wish.isr.iter().map(|(id, _)| *id).collect(),
        }),
    };
    is_enabled(PlantedBug::IsrShrunkAlone)
        .then(|| Response::IsrAltered { results: proposals.iter().map(agree).collect(), index: 0 })
}

/// Applies the enabled planted bug to a request from the node with Raft id `from`.
pub fn tamper_request(from: u64, mut request: Request) -> Request {
    transactions::tamper_request(&mut request);
    backups::tamper_request(&mut request);
    mirrors::tamper_request(&mut request);
    slow_disks::tamper_request(&mut request);
    named_groups::tamper_request(&mut request);
    match (ENABLED.get(), &mut request) {
        (Some(PlantedBug::AcknowledgementsNotStored), Request::ShareState(request)) => {
            if let ShareStateOperation::Write(snapshot) = &mut request.operation {
                snapshot.batches.clear();
            }
        }
        (Some(PlantedBug::ReceivedIsHeld), Request::DurableOffsets { partitions, .. }) => {
            let memory = memory();
            for DurableOffsets { id, durable_end_offset, .. } in partitions {
                let received = memory.ends.get(&(from, *id)).copied().unwrap_or_default();
                *durable_end_offset = received.max(*durable_end_offset);
            }
        }
        (Some(PlantedBug::WritesNotFinished), Request::FinishWrites { epochs, .. }) => {
            epochs.clear()
        }
        (Some(PlantedBug::EpochsNotCompared), Request::Fetch(fetch)) => {
            fetch.positions.iter_mut().for_each(|at| at.last_fetched_epoch = LeaderEpoch::NONE);
        }
        (Some(PlantedBug::IsrJoinedTooEarly), Request::AlterIsr { proposals, .. }) => {
            let metadata = memory().metadata.clone().unwrap_or_default();
            proposals.iter_mut().for_each(|request| add_all_replicas(request, &metadata));
        }
        _ => {}
    }
    request
}

/// Makes a request that expands an ISR add every active replica, caught up or not.
fn add_all_replicas(request: &mut IsrRequest, metadata: &MetadataImage) {
    let state = metadata.topics().partition(request.id);
    let Some(state) = state.filter(|state| request.isr.len() > state.isr.len()) else { return };
    for broker in metadata.cluster().alive().filter(|it| state.replicas.contains(&it.broker_id)) {
        if request.isr.iter().all(|(id, _)| *id != broker.broker_id) {
            request.isr.push((broker.broker_id, broker.broker_epoch));
        }
    }
}

/// Applies the enabled planted bug to a response from a peer.
pub fn tamper_response(mut response: Response) -> Response {
    transactions::tamper_response(&mut response);
    mirrors::tamper_response(&mut response);
    backups::tamper_response(&mut response);
    named_groups::tamper_response(&mut response);
    if let Response::ShareState(Ok(Some(snapshot))) = &mut response
        && is_enabled(PlantedBug::ShareEpochIgnored)
    {
        snapshot.leader_epoch = LeaderEpoch(i32::MAX);
    }
    if let Response::DiskUsage { free_bytes, .. } = &mut response
        && is_enabled(PlantedBug::FreeSpaceHidden)
    {
        *free_bytes = Some(0);
    }
    let Response::Fetched(fetched) = &mut response else { return response };
    for FetchedPartition { outcome, .. } in fetched {
        match (ENABLED.get(), &mut *outcome) {
            (
                Some(PlantedBug::HighWatermarkTooHigh),
                FetchOutcome::Records { high_watermark, .. },
            ) => {
                *high_watermark = Offset(i64::MAX);
            }
            (Some(PlantedBug::NothingCut), FetchOutcome::Diverging { .. }) => {
                let (high_watermark, log_start_offset) = (Offset::ZERO, Offset::ZERO);
                *outcome = FetchOutcome::Records {
                    high_watermark,
                    log_start_offset,
                    min_replica_offset: Offset::ZERO,
                    last_deleted_epoch: None,
                    batches: Vec::new(),
                };
            }
            _ => {}
        }
    }
    response
}

/// Applies the enabled planted bug to a Raft message in transit.
pub fn tamper_raft_message(mut message: Message) -> Message {
    match (ENABLED.get(), message.get_msg_type()) {
        (Some(PlantedBug::EntriesAcknowledgedTooEarly), MessageType::MsgAppend) => {
            if let Some(last) = message.entries.last() {
                memory().entries.insert(message.to, (message.term, last.index));
            }
        }
        (Some(PlantedBug::EntriesAcknowledgedTooEarly), MessageType::MsgAppendResponse) => {
            let sent = memory().entries.get(&message.from).copied();
            if let Some((_, last)) = sent.filter(|(term, _)| *term == message.term)
                && !message.reject
            {
                message.index = message.index.max(last);
            }
        }
        (Some(PlantedBug::EmptyRangeOfEntries), MessageType::MsgAppend)
            if message.entries.len() > 2 =>
        {
            message.entries.clear();
        }
        (
            Some(PlantedBug::VotesForAll),
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse,
        ) => message.reject = false,
        _ => {}
    }
    message
}

fn memory() -> MutexGuard<'static, PlantedBugState> {
    tidelog_base::lock(&MEMORY)
}
