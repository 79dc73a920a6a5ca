//! A cluster and a source for tests. The mirror `m` copies the topics `in` and `out`, which have
//! one partition each, and the group `g` reads `in`.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use proptest::test_runner::{Config, RngSeed};
use tidelog_metadata::{
    MetadataImage, MetadataRecord,
    image::mirrors::{Mirror, MirroredPartition, MirroredTopic},
    record::{LeaderRecoveryState, PartitionRegistration},
};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, BrokerId, Entry, LeaderEpoch, Offset, PartitionEpoch,
    ProducerId, TopicId, TopicIdPartition, Uuid,
    backup::{RestoredOffset, RestoredOffsets},
    batch_header::{CONTROL_BIT, TRANSACTIONAL_BIT},
    mirror::{
        CopyProgress, CutOver, LocalOffset, LocalOffsets, MirroredOffsets, OffsetOrigin, Stop,
        StopCause,
    },
    transaction_messages::TransactionResult,
};

use crate::{
    obstacle::PartitionName,
    read_batch::ReadBatch,
    snapshot::{Progress, Snapshot},
    source::{
        SourceError, SourceGroup, SourceGroupOffset, SourceLeadership, SourceListing, SourceLog,
        SourceState, SourceTopic,
    },
};

pub const MIRROR: &str = "m";
pub const IN: TopicIdPartition = TopicIdPartition { topic_id: Uuid([1; 16]), partition: 0 };
pub const OUT: TopicIdPartition = TopicIdPartition { topic_id: Uuid([2; 16]), partition: 0 };
/// The leader of both partitions in this cluster.
pub const LEADER: BrokerId = BrokerId(1);
/// The source's leader epoch.
pub const EPOCH: LeaderEpoch = LeaderEpoch(3);
pub const CREATED_MS: i64 = 1000;
pub const BEGAN_MS: i64 = 2000;
pub const PROMOTED_MS: i64 = 3000;

/// This cluster's metadata.
pub struct Cluster {
    pub image: MetadataImage,
}

impl Cluster {
    pub fn new() -> Cluster {
        let mut cluster = Cluster { image: MetadataImage::default() };
        cluster.set_mirror(Some(Mirror::default()));
        cluster.add_topic("in", IN);
        cluster.add_topic("out", OUT);
        cluster
    }

    pub fn apply(&mut self, record: MetadataRecord) {
        (self.image, _) = self.image.apply(&[record], self.image.index() + 1);
    }

    pub fn add_topic(&mut self, name: &str, id: TopicIdPartition) {
        let topic_id = id.topic_id;
        self.apply(MetadataRecord::Topic { name: name.to_owned(), topic_id });
        let registration = PartitionRegistration {
            replicas: vec![LEADER],
            isr: vec![LEADER],
            leader: Some(LEADER),
            leader_epoch: LeaderEpoch(0),
            partition_epoch: PartitionEpoch(0),
            elr: Vec::new(),
            last_known_elr: Vec::new(),
            adding_replicas: Vec::new(),
            removing_replicas: Vec::new(),
            leader_recovery_state: LeaderRecoveryState::default(),
            directories: Vec::new(),
        };
        self.apply(MetadataRecord::Partition { topic_id, partition: 0, registration });
        let topic = MirroredTopic {
            mirror: Some(MIRROR.to_owned()),
            source_id: source_id(name),
            partitions: 1,
            created_ms: CREATED_MS,
            ..MirroredTopic::default()
        };
        self.apply(MetadataRecord::MirroredTopic { topic_id, topic });
    }

    pub fn delete(&mut self, id: TopicIdPartition) {
        self.apply(MetadataRecord::RemoveTopic { topic_id: id.topic_id });
    }

    pub fn set_mirror(&mut self, mirror: Option<Mirror>) {
        self.apply(MetadataRecord::Mirror { name: MIRROR.to_owned(), mirror });
    }

    pub fn change_mirror(&mut self, change: impl FnOnce(&mut Mirror)) {
        let mut mirror = self.image.mirrors().get(MIRROR).expect("the fixture is valid").clone();
        change(&mut mirror);
        self.set_mirror(Some(mirror));
    }

    pub fn change_topic(&mut self, id: TopicIdPartition, change: impl FnOnce(&mut MirroredTopic)) {
        let mut topic =
            self.image.mirrors().topic(id.topic_id).expect("the fixture is valid").clone();
        change(&mut topic);
        self.apply(MetadataRecord::MirroredTopic { topic_id: id.topic_id, topic });
    }

    pub fn change_partition(
        &mut self,
        id: TopicIdPartition,
        change: impl FnOnce(&mut MirroredPartition),
    ) {
        let mut state = self.image.mirrors().partition(id);
        change(&mut state);
        self.apply(MetadataRecord::MirroredPartition { id, state });
    }

    pub fn stop(&mut self, id: TopicIdPartition, cause: StopCause, offset: i64) {
        let stop = Stop { cause, offset: Offset(offset) };
        self.change_partition(id, |partition| partition.stop = Some(stop));
    }

    /// Begins the promotion of a partition's topic.
    pub fn promote(&mut self, id: TopicIdPartition) {
        self.change_topic(id, |topic| topic.promoted_ms = Some(PROMOTED_MS));
    }

    /// Finishes it too.
    pub fn cut_over(&mut self, id: TopicIdPartition, offset: i64) {
        self.promote(id);
        let cut_over = CutOver { offset: Offset(offset), leader_epoch: LeaderEpoch(0) };
        self.change_partition(id, |partition| partition.cut_over = Some(cut_over));
    }

    pub fn snapshot(&self, source: &SourceState) -> Snapshot {
        Snapshot::new(&self.image, MIRROR, source, &BTreeMap::new(), BEGAN_MS)
    }
}

/// Makes a property test run the same cases each time.
pub fn seeded() -> Config {
    Config { rng_seed: RngSeed::Fixed(1), ..Config::default() }
}

/// A source at which `in` has the offsets 10 to 99, `out` has 0 to 199, and `g` is at offset 50.
pub fn source() -> SourceState {
    let mut source = SourceState {
        listing: SourceListing::default(),
        relisting: SourceListing::default(),
        logs: BTreeMap::new(),
        groups: Ok(vec![group(&[("in", 50)])]),
        hidden: Default::default(),
    };
    set_log(&mut source, "in", 0, Ok(log(10..100)));
    set_log(&mut source, "out", 0, Ok(log(0..200)));
    source
}

/// Sets a partition's log, and adds the partition to both listings.
pub fn set_log(
    source: &mut SourceState,
    topic: &str,
    partition: i32,
    log: Result<SourceLog, SourceError>,
) {
    let logs = source.logs.entry(topic.into()).or_default();
    logs.insert(partition, log);
    source.listing.topics.insert(topic.into(), Ok(listed(topic, logs.len())));
    source.relisting = source.listing.clone();
}

pub fn listed(name: &str, partitions: usize) -> SourceTopic {
    let leader = Some(BrokerId(7));
    let leadership = SourceLeadership { leader, leader_epoch: EPOCH, replicas: 3, in_sync: 3 };
    SourceTopic { id: source_id(name), partitions: vec![leadership; partitions] }
}

pub fn source_id(name: &str) -> TopicId {
    Uuid([name.as_bytes()[0]; 16])
}

pub fn log(offsets: Range<i64>) -> SourceLog {
    SourceLog::new(Offset(offsets.start), Offset(offsets.end), Offset(offsets.end), EPOCH)
}

/// The group `g` at the source, with these offsets in each topic's first partition.
pub fn group(offsets: &[(&str, i64)]) -> SourceGroup {
    let offsets = offsets.iter().map(|(topic, offset)| SourceGroupOffset {
        topic: (*topic).to_owned(),
        partition: 0,
        offset: Offset(*offset),
        metadata: String::new(),
    });
    SourceGroup { id: "g".into(), offsets: offsets.collect(), ..SourceGroup::default() }
}

/// The group `g` in a snapshot.
pub fn offsets(offsets: &[(TopicIdPartition, i64)]) -> RestoredOffsets {
    let offsets = offsets.iter().map(|(id, offset)| RestoredOffset {
        id: *id,
        offset: Offset(*offset),
        metadata: String::new(),
    });
    RestoredOffsets { group_id: "g".into(), is_share_group: false, offsets: offsets.collect() }
}

/// A request to the coordinator of `g`.
pub fn request(stored: &[(TopicIdPartition, i64)], rounds: u64) -> MirroredOffsets {
    MirroredOffsets { group: offsets(stored), rounds, is_initial: false }
}

/// The group `g` in this cluster.
pub fn local(id: TopicIdPartition, offset: i64, origin: OffsetOrigin) -> LocalOffsets {
    let offsets = vec![LocalOffset { id, offset: Offset(offset), origin }];
    let has_moved = origin != OffsetOrigin::Mirror;
    LocalOffsets { group_id: "g".into(), is_share_group: false, has_moved, offsets }
}

/// A copy that is confirmed and stable up to this offset.
pub fn copied(id: TopicIdPartition, end: i64) -> CopyProgress {
    CopyProgress {
        id,
        log_start_offset: Offset::ZERO,
        last_stable_offset: Offset(end),
        log_end_offset: Offset(end),
        open_transactions: 0,
        source_end_offset: None,
        confirmed_epoch: EPOCH,
        caught_up_ms: 0,
        error: None,
    }
}

pub fn progress(in_end: i64, out_end: i64) -> Progress {
    [(IN, copied(IN, in_end)), (OUT, copied(OUT, out_end))].into()
}

pub fn name(topic: &str, partition: i32) -> PartitionName {
    PartitionName { topic: Arc::from(topic), partition }
}

pub fn error(text: &str) -> SourceError {
    SourceError(text.to_owned())
}

/// A batch of records outside a transaction.
pub fn plain(producer: i64, offsets: Range<i64>) -> ReadBatch {
    batch(header(producer, offsets), true)
}

/// A batch whose records were all removed by compaction.
pub fn empty(offsets: Range<i64>) -> ReadBatch {
    batch(BatchHeader { records_count: 0, ..header(0, offsets) }, true)
}

/// A batch of records in an aborted transaction.
pub fn aborted(producer: i64, offsets: Range<i64>) -> ReadBatch {
    batch(BatchHeader { attributes: TRANSACTIONAL_BIT, ..header(producer, offsets) }, false)
}

pub fn marker(producer: i64, offset: i64, result: TransactionResult) -> ReadBatch {
    let attributes = TRANSACTIONAL_BIT | CONTROL_BIT;
    let header = BatchHeader { attributes, ..header(producer, offset..offset + 1) };
    let kind = u8::from(result == TransactionResult::Commit);
    let mut batch = batch(header, false);
    batch.entry.records = vec![32, 0, 0, 0, 8, 0, 0, 0, kind, 12, 0, 0, 0, 0, 0, 0, 0].into();
    batch
}

fn header(producer: i64, offsets: Range<i64>) -> BatchHeader {
    let records_count = (offsets.end - offsets.start) as i32;
    BatchHeader {
        base_offset: Offset(offsets.start),
        last_offset_delta: records_count - 1,
        records_count,
        producer_id: ProducerId(producer),
        ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
    }
}

fn batch(header: BatchHeader, is_committed: bool) -> ReadBatch {
    ReadBatch {
        entry: Entry { header: header.encode(), records: Default::default() },
        is_committed,
    }
}
