//! Builds the values that the tests of several machines need.

use std::{collections::BTreeSet, ops::Range};

use tidelog_types::{
    BrokerId, LeaderEpoch, Offset, ProducerEpoch, ProducerId, TopicId, TopicIdPartition, Uuid,
    backup::{PackRange, PointName, RestoreSource, RestoredOffset, RestoredOffsets},
    remote_log::{ObjectId, RemoteLog, RemoteRecords, SweepEpoch},
    transaction_messages::{OpenTransaction, ProducerIdAndEpoch},
};

use super::{
    assembly::{PartitionFacts, TopicFacts},
    group_offsets::GroupOffset,
};
use crate::{
    log_copy::{LogCopy, Piece},
    restore_point::{PartitionBackup, RestorePoint, TopicBackup},
};

/// The leader epoch of all examples.
pub const EPOCH: LeaderEpoch = LeaderEpoch(4);

pub const fn topic_id(index: u8) -> TopicId {
    Uuid([index + 1; 16])
}

pub fn partition(topic: u8, partition: i32) -> TopicIdPartition {
    TopicIdPartition { topic_id: topic_id(topic), partition }
}

pub fn object(random: u64) -> ObjectId {
    ObjectId { epoch: SweepEpoch(3), random }
}

pub fn nodes(ids: &[i32]) -> BTreeSet<BrokerId> {
    ids.iter().copied().map(BrokerId).collect()
}

pub fn is_internal(topic: &str) -> bool {
    topic.starts_with("__")
}

/// Returns a piece of 100 bytes, in a pack of its own that is named after its end.
pub fn piece(end: i64) -> Piece {
    let range = PackRange { pack: object(end.unsigned_abs()), bytes: 100, ..PackRange::default() };
    Piece { end: Offset(end), range, is_shared: false }
}

/// Returns a copy whose pieces end at these offsets.
pub fn copy(start: i64, ends: &[i64]) -> LogCopy {
    LogCopy {
        start: Offset(start),
        end: Offset(*ends.last().unwrap_or(&start)),
        last_epoch: EPOCH,
        pieces: ends.iter().copied().map(piece).collect(),
        ..LogCopy::default()
    }
}

/// Returns a backup with these offsets in one piece.
pub fn backup(offsets: Range<i64>) -> PartitionBackup {
    let ends = if offsets.is_empty() { vec![] } else { vec![offsets.end] };
    PartitionBackup { copy: copy(offsets.start, &ends), failure: None, unfinished: None }
}

/// Like [`backup`], with a remote log from `remote_start` up to the piece.
pub fn tiered_backup(remote_start: i64, offsets: Range<i64>) -> PartitionBackup {
    let end = Offset(offsets.start);
    let records = Some(RemoteRecords { end, last_epoch: EPOCH, ..RemoteRecords::default() });
    let mut backup = backup(offsets);
    backup.copy.remote = Some(RemoteLog { start: Offset(remote_start), records });
    backup
}

/// Returns a point whose topics have the ids from `topic_id(0)` on.
pub fn point(topics: &[(&str, &[PartitionBackup])]) -> RestorePoint {
    let mut point = RestorePoint::default();
    for (index, (name, partitions)) in (0..).zip(topics) {
        let topic = TopicBackup {
            name: (*name).to_owned(),
            replication_factor: 3,
            leader_epoch: EPOCH,
            partitions: partitions.to_vec(),
            outdated: Vec::new(),
        };
        point.topics.insert(topic_id(index), topic);
    }
    point
}

/// Returns a topic with one partition, which node 1 leads.
pub fn topic_facts(name: &str) -> TopicFacts {
    TopicFacts {
        name: name.to_owned(),
        replicas: 3,
        partitions: vec![PartitionFacts { leader: Some(BrokerId(1)), leader_epoch: EPOCH }],
        is_being_restored: false,
        is_deleted_since: false,
    }
}

/// Returns the restore of a complete point: of one topic under the name `new`, or else of all.
pub fn source(topic: Option<u8>) -> RestoreSource {
    RestoreSource {
        prefix: "prefix".to_owned(),
        point: PointName { is_complete: true, ..PointName::default() },
        topic: topic.map(|index| (topic_id(index), "new".to_owned())),
    }
}

pub fn group_offset(id: TopicIdPartition, offset: i64) -> GroupOffset {
    GroupOffset {
        group_id: "group".to_owned(),
        is_share_group: false,
        id,
        topic: String::new(),
        offset: Some(Offset(offset)),
        metadata: "note".to_owned(),
    }
}

/// Returns the request for a [`group_offset`].
pub fn restored_offsets(id: TopicIdPartition, offset: i64) -> RestoredOffsets {
    let offsets = vec![RestoredOffset { id, offset: Offset(offset), metadata: "note".to_owned() }];
    RestoredOffsets { group_id: "group".to_owned(), is_share_group: false, offsets }
}

pub fn producer(id: i64) -> ProducerIdAndEpoch {
    ProducerIdAndEpoch { id: ProducerId(id), epoch: ProducerEpoch(2) }
}

pub fn open(producer_id: i64, first_offset: i64) -> OpenTransaction {
    OpenTransaction { producer: producer(producer_id), first_offset: Offset(first_offset) }
}
