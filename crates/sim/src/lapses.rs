//! What the nodes would be like without one of their rules: each rule left out must be noticed.
//!
//! What ships knows of no switch. A lapse lies between the parts: in the file system under a node,
//! in what a start finds, in what clients are promised, and in what nodes tell each other.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use clap::ValueEnum;
use tidelog_broker::partition::{View, compaction::Rewriter};
use tidelog_journal::env::{
    FileSystem,
    fault::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_metadata::MetadataImage;
use tidelog_peers::{Answer, Request};
use tidelog_raft::{
    Event,
    eraftpb::{Message, MessageType},
};
use tidelog_replica::{LeaderEpochCache, PartitionSnapshot, ProducerState};
use tidelog_types::{
    Acks, BrokerId, Entry, LeaderEpoch, Offset, PartitionEpoch, TopicIdPartition, Uuid,
    replication::{Fetched, Held, IsrAnswer, IsrRequest, IsrState, News},
};
use tidelog_wal::{BatchRewriter, OpenedBatch, RecoveredPartition, Snapshot};

use crate::{
    damage::TOPICS_DIRECTORY,
    node::{Node, Running},
    scenario::Mode,
    violation::Check,
};

/// A rule that is left out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Lapse {
    /// Records are not synced.
    UnsyncedRecords,
    /// The metadata log is not synced.
    UnsyncedMetadata,
    /// Segments are not synced before the log in front of them is given up.
    UnsyncedSegments,
    /// New names in directories are not synced.
    UnsyncedNames,
    /// A node goes on after a failed sync.
    FailedSyncIgnored,
    /// A start doesn't look who wrote to a partition before.
    ForgottenProducers,
    /// A restarted broker leads on in the epoch that it led in.
    SameEpochAfterRestart,
    /// A node whose disk was replaced votes as the one that it was.
    SameVoterAfterWipe,
    /// A node whose disk was put back from a copy takes part as if nothing had happened.
    PutBackUnnoticed,
    /// A record is acknowledged once its leader has it on disk.
    AcknowledgedByLeader,
    /// A record is acknowledged before anybody has it on disk.
    AcknowledgedAtOnce,
    /// A broker takes what a client sent behind a batch that it has just refused.
    Overtaken,
    /// Consumers read what isn't safe yet.
    ReadTooEarly,
    /// A leader counts what a follower has received, on disk or not.
    ReceivedIsHeld,
    /// A leader doesn't ask in which epoch a follower's last record was written.
    EpochsNotCompared,
    /// A follower cuts nothing where its log is another one than its leader's.
    NothingCut,
    /// A follower takes everything that it was sent for safe.
    HighWatermarkTooHigh,
    /// A leader counts on fewer replicas before the controller has agreed.
    IsrShrunkAlone,
    /// A leader has replicas let into the ISR that lack records.
    IsrJoinedTooEarly,
    /// A replica that lacks records may lead.
    ElectedOutsideIsr,
    /// A node misses a change of the metadata.
    MetadataSkipped,
    /// A node acknowledges entries of the metadata log that it doesn't have on disk.
    EntriesAcknowledgedTooEarly,
    /// Whoever reads old entries of the metadata log for others finds none.
    EmptyRangeOfEntries,
    /// A node votes for everybody who asks.
    VotesForAll,
    /// Segments get damaged although the simulator records no flipped bit.
    SegmentsDamaged,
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
    /// Brokers don't register their racks.
    RacksIgnored,
}

/// How a lapse must be noticed.
pub struct Expected {
    pub mode: Mode,
    /// The check that must fail in some history.
    pub check: Check,
    /// Other rules that the lapse breaks. A history that ends with one of them proves nothing.
    pub side_effects: &'static [Check],
}

impl Lapse {
    pub fn expected(self) -> Expected {
        use Check::*;
        let (check, side_effects): (Check, &[Check]) = match self {
            Lapse::AcknowledgedByLeader | Lapse::AcknowledgedAtOnce => (Durability, &[]),
            Lapse::ReceivedIsHeld => (Durability, &[HighWatermark]),
            Lapse::ElectedOutsideIsr => (Durability, &[HighWatermark]),
            Lapse::PutBackUnnoticed => (Durability, &[Assertion, SameMetadata, Convergence]),
            Lapse::UnsyncedRecords | Lapse::FailedSyncIgnored => {
                (Readable, &[Durability, Convergence])
            }
            Lapse::UnsyncedSegments | Lapse::SegmentsDamaged => (Readable, &[]),
            Lapse::UnsyncedNames => (SameMetadata, &[Assertion, Durability, Readable, Convergence]),
            Lapse::MetadataSkipped => (SameMetadata, &[]),
            // The node refuses to start or to join, which loses nothing.
            Lapse::UnsyncedMetadata | Lapse::SameVoterAfterWipe => {
                (Convergence, &[Assertion, SameMetadata])
            }
            Lapse::ForgottenProducers | Lapse::Overtaken => (Idempotence, &[]),
            Lapse::SameEpochAfterRestart => (OneLeader, &[Convergence]),
            Lapse::EntriesAcknowledgedTooEarly => (Assertion, &[SameMetadata, Convergence]),
            Lapse::ReadTooEarly | Lapse::HighWatermarkTooHigh => (HighWatermark, &[]),
            Lapse::EpochsNotCompared | Lapse::NothingCut => (SameRecords, &[Convergence]),
            Lapse::IsrShrunkAlone => (WaitsForIsr, &[Convergence]),
            Lapse::IsrJoinedTooEarly => (WaitsForIsr, &[Durability]),
            Lapse::EmptyRangeOfEntries => (Convergence, &[]),
            Lapse::VotesForAll => (OneController, &[Assertion, SameMetadata]),
            Lapse::WrongClockTrusted => (Retention, &[Compaction, Idempotence, GroupOffsets]),
            Lapse::LatestValueCompacted => (Compaction, &[]),
            Lapse::DeletedValueKept => (DeletedKeys, &[]),
            Lapse::FilesNotDeleted => (Deletion, &[Bounds]),
            Lapse::LeaseIgnored => (Lease, &[]),
            Lapse::SilenceIgnored => (Availability, &[Lease]),
            Lapse::FencedTooSoon => (StableLeaders, &[Availability]),
            Lapse::RacksIgnored => (VoterRacks, &[]),
        };
        let mode = match check {
            Lease | Availability | StableLeaders | VoterRacks => Mode::Liveness,
            _ => Mode::Safety,
        };
        Expected { mode, check, side_effects }
    }
}

static LEFT_OUT: OnceLock<Lapse> = OnceLock::new();

/// What a lapse has to remember.
#[derive(Default)]
struct Memory {
    /// The log ends of each node, by its Raft id.
    ends: BTreeMap<(u64, TopicIdPartition), Offset>,
    /// The last entry that was sent to each node, and in which term.
    entries: BTreeMap<u64, (u64, u64)>,
    /// The leader epochs of each log when its process ended.
    leader_epochs: BTreeMap<(BrokerId, TopicIdPartition), LeaderEpochCache>,
    /// The newest metadata of any node.
    metadata: Option<Arc<MetadataImage>>,
}

static MEMORY: Mutex<Memory> = Mutex::new(Memory {
    ends: BTreeMap::new(),
    entries: BTreeMap::new(),
    leader_epochs: BTreeMap::new(),
    metadata: None,
});

/// Leaves a rule out in this process.
pub fn leave_out(lapse: Lapse) {
    LEFT_OUT.set(lapse).expect("one rule is left out at a time");
}

/// Whether this rule is left out.
pub fn is(lapse: Lapse) -> bool {
    LEFT_OUT.get() == Some(&lapse)
}

/// The file system of a node.
pub fn over(disk: &MemFileSystem) -> Arc<dyn FileSystem> {
    let disk: Arc<dyn FileSystem> = Arc::new(disk.clone());
    let faults = FaultFileSystem::new(Arc::clone(&disk));
    match LEFT_OUT.get() {
        Some(Lapse::UnsyncedRecords) => {
            faults.inject(Fault::left_out(Call::Sync).on_path("/data/wal/0"));
        }
        Some(Lapse::UnsyncedMetadata) => {
            faults.inject(Fault::left_out(Call::Sync).on_path("/data/raft"));
        }
        Some(Lapse::UnsyncedSegments) => {
            faults.inject(Fault::left_out(Call::Sync).on_path("/data/topics"));
            faults.inject(Fault::left_out(Call::SyncAll));
        }
        Some(Lapse::UnsyncedNames) => {
            faults.inject(Fault::left_out(Call::SyncDir));
            faults.inject(Fault::left_out(Call::SyncAll));
        }
        Some(Lapse::FailedSyncIgnored) => {
            faults.inject(Fault::error_ignored(Call::Sync));
            faults.inject(Fault::error_ignored(Call::SyncAll));
        }
        Some(Lapse::FilesNotDeleted) => {
            faults.inject(Fault::left_out(Call::RemoveFile).on_path(TOPICS_DIRECTORY));
            faults.inject(Fault::left_out(Call::RemoveDir).on_path(TOPICS_DIRECTORY));
        }
        _ => return disk,
    }
    Arc::new(faults)
}

/// Settings that override those of the scenario.
pub fn settings() -> &'static [(&'static str, &'static str)] {
    match LEFT_OUT.get() {
        Some(Lapse::FencedTooSoon) => {
            &[("broker.session.timeout.ms", "300"), ("broker.heartbeat.interval.ms", "100")]
        }
        Some(Lapse::RacksIgnored) => &[("broker.rack", "")],
        _ => &[],
    }
}

/// Flips a bit in a segment of each node, just before the final checks.
pub fn damage_segments(nodes: &[Node]) {
    for node in nodes.iter().filter(|_| is(Lapse::SegmentsDamaged)) {
        node.flip(node.scenario.seed << 16, |directory| directory.starts_with(TOPICS_DIRECTORY));
    }
}

/// Rewrites batches for a node's cleaner.
pub fn rewriter() -> Arc<dyn BatchRewriter> {
    match is(Lapse::LatestValueCompacted) || is(Lapse::DeletedValueKept) {
        true => Arc::new(WrongRewriter),
        false => Arc::new(Rewriter),
    }
}

/// Keeps other records than the cleaner chose.
struct WrongRewriter;

impl BatchRewriter for WrongRewriter {
    fn open(&self, batch: &Entry, opened: &mut OpenedBatch) -> bool {
        Rewriter.open(batch, opened)
    }

    fn rewrite(
        &self,
        batch: &Entry,
        opened: &OpenedBatch,
        keeps: &[bool],
        delete_horizon_ms: Option<i64>,
    ) -> Entry {
        let keeps_values = is(Lapse::DeletedValueKept);
        let records = opened.records.iter().zip(keeps);
        let keeps =
            records.map(|(record, keeps)| if record.has_value { keeps_values } else { *keeps });
        Rewriter.rewrite(batch, opened, &keeps.collect::<Vec<_>>(), delete_horizon_ms)
    }

    fn empty(&self, batch: &Entry) -> Entry {
        Rewriter.empty(batch)
    }
}

/// Remembers the leader epochs of a process that ends. Only its producers are to be forgotten.
pub fn note_stop(id: BrokerId, running: &Running) {
    if !is(Lapse::ForgottenProducers) {
        return;
    }
    let topics = running.broker.replicas().topics();
    for partition in topics.iter().flat_map(|topic| topic.logs_here()) {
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

/// What a start finds.
pub fn recovered(id: BrokerId, mut partitions: Vec<RecoveredPartition>) -> Vec<RecoveredPartition> {
    for found in &mut partitions {
        let Some(mut leader_epochs) = memory().leader_epochs.remove(&(id, found.id)) else {
            continue;
        };
        leader_epochs.truncate_from_end(found.log_end_offset);
        let forgotten = PartitionSnapshot { producers: ProducerState::default(), leader_epochs };
        found.snapshot = Some(Snapshot { tag: found.log_end_offset, bytes: forgotten.encode() });
    }
    partitions
}

/// The process that a broker says it is.
pub fn incarnation(id: BrokerId, incarnation_id: Uuid) -> Uuid {
    match is(Lapse::SameEpochAfterRestart) {
        true => Uuid([id.0 as u8; 16]),
        false => incarnation_id,
    }
}

/// What a producer's records have to reach before it is answered.
pub fn acks() -> Acks {
    match LEFT_OUT.get() {
        Some(Lapse::AcknowledgedByLeader) => Acks::Leader,
        Some(Lapse::AcknowledgedAtOnce) => Acks::None,
        _ => Acks::All,
    }
}

/// Up to where a consumer may read.
pub fn readable_end(view: &View) -> Offset {
    if is(Lapse::ReadTooEarly) { view.log_end_offset } else { view.high_watermark }
}

/// Whether a node doesn't hear of this change.
pub fn skips(id: BrokerId, event: &Event) -> bool {
    let is_one = |index: u64| id.0 == 2 && index.is_multiple_of(13);
    is(Lapse::MetadataSkipped) && matches!(event, Event::Committed { index, .. } if is_one(*index))
}

/// Looks at what a node has received.
pub fn note_received(raft_id: u64, running: &Running) {
    if is(Lapse::IsrJoinedTooEarly) {
        let (image, known) = (running.broker.image(), &mut memory().metadata);
        if known.as_ref().is_none_or(|known| known.index() < image.index()) {
            *known = Some(Arc::clone(image));
        }
    }
    if !is(Lapse::ReceivedIsHeld) {
        return;
    }
    let topics = running.broker.replicas().topics();
    for partition in topics.iter().flat_map(|topic| topic.logs_here()) {
        memory().ends.insert((raft_id, partition.id()), partition.log().log_end_offset());
    }
}

/// The answer to a request that never reaches whoever should decide.
pub fn answer_at_once(request: &Request) -> Option<Answer> {
    let Request::AlterIsr { wishes, .. } = request else { return None };
    let agree = |wish: &IsrRequest| IsrAnswer {
        id: wish.id,
        result: Ok(IsrState {
            leader_epoch: wish.leader_epoch,
            partition_epoch: PartitionEpoch(wish.partition_epoch.0 + 1),
            isr: wish.isr.iter().map(|(id, _)| *id).collect(),
        }),
    };
    is(Lapse::IsrShrunkAlone)
        .then(|| Answer::IsrAltered { answers: wishes.iter().map(agree).collect(), index: 0 })
}

/// A request on its way from the node with this Raft id.
pub fn on_the_way(from: u64, mut request: Request) -> Request {
    match (LEFT_OUT.get(), &mut request) {
        (Some(Lapse::ReceivedIsHeld), Request::Held { held, .. }) => {
            let memory = memory();
            for Held { id, durable_end_offset, .. } in held {
                let received = memory.ends.get(&(from, *id)).copied().unwrap_or_default();
                *durable_end_offset = received.max(*durable_end_offset);
            }
        }
        (Some(Lapse::EpochsNotCompared), Request::Fetch(fetch)) => {
            fetch.positions.iter_mut().for_each(|at| at.last_fetched_epoch = LeaderEpoch::NONE);
        }
        (Some(Lapse::IsrJoinedTooEarly), Request::AlterIsr { wishes, .. }) => {
            let metadata = memory().metadata.clone().unwrap_or_default();
            wishes.iter_mut().for_each(|request| add_all_replicas(request, &metadata));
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

/// An answer on its way back.
pub fn on_the_way_back(mut answer: Answer) -> Answer {
    let Answer::Fetched(fetched) = &mut answer else { return answer };
    for Fetched { news, .. } in fetched {
        match (LEFT_OUT.get(), &mut *news) {
            (Some(Lapse::HighWatermarkTooHigh), News::Records { high_watermark, .. }) => {
                *high_watermark = Offset(i64::MAX);
            }
            (Some(Lapse::NothingCut), News::Diverging { .. }) => {
                let (high_watermark, log_start_offset) = (Offset::ZERO, Offset::ZERO);
                *news = News::Records {
                    high_watermark,
                    log_start_offset,
                    min_replica_offset: Offset::ZERO,
                    batches: Vec::new(),
                };
            }
            _ => {}
        }
    }
    answer
}

/// A message of Raft on its way.
pub fn between_voters(mut message: Message) -> Message {
    match (LEFT_OUT.get(), message.get_msg_type()) {
        (Some(Lapse::EntriesAcknowledgedTooEarly), MessageType::MsgAppend) => {
            if let Some(last) = message.entries.last() {
                memory().entries.insert(message.to, (message.term, last.index));
            }
        }
        (Some(Lapse::EntriesAcknowledgedTooEarly), MessageType::MsgAppendResponse) => {
            let sent = memory().entries.get(&message.from).copied();
            if let Some((_, last)) = sent.filter(|(term, _)| *term == message.term)
                && !message.reject
            {
                message.index = message.index.max(last);
            }
        }
        (Some(Lapse::EmptyRangeOfEntries), MessageType::MsgAppend) if message.entries.len() > 2 => {
            message.entries.clear();
        }
        (
            Some(Lapse::VotesForAll),
            MessageType::MsgRequestVoteResponse | MessageType::MsgRequestPreVoteResponse,
        ) => message.reject = false,
        _ => {}
    }
    message
}

fn memory() -> MutexGuard<'static, Memory> {
    MEMORY.lock().unwrap_or_else(PoisonError::into_inner)
}
