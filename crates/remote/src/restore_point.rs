//! A restore point: the whole cluster at one instant, as its metadata and a copy of each log.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition, Uuid,
    backup::{PackRange, PointName},
    remote_log::ObjectId,
};

use crate::{
    FormatError,
    encoding::{
        check, get_bytes, get_id, get_list, get_offset, get_option, get_text, open, open_up_to,
        put_bytes, put_id, put_list, put_option, seal, seal_in,
    },
    log_copy::{LogCopy, Piece},
    point::{get_partition, get_remote_log, put_remote_log},
};

const MAGIC: &[u8; 4] = b"TLrp";
/// The version of a point. Version 1 has the same layout.
const VERSION: u16 = 2;
const CHANGES_MAGIC: &[u8; 4] = b"TLrc";
/// A size that no pack reaches. It keeps sums of sizes from overflowing.
const PACK_BYTES_MAX: u64 = 1 << 36;
/// The most deleted topics that a point lists. Others are found by the time of a point.
const DELETED_MAX: usize = 10_000;

/// The backup of a partition that was never copied.
static NO_BACKUP: PartitionBackup = PartitionBackup {
    copy: LogCopy {
        remote: None,
        start: Offset::ZERO,
        end: Offset::ZERO,
        last_epoch: LeaderEpoch(0),
        tombstones_removed_below: Offset::ZERO,
        began_ms: 0,
        pieces: Vec::new(),
    },
    failure: None,
    unfinished: None,
};

/// The contents of a restore point's object.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RestorePoint {
    /// Encoded metadata records: settings, users, ACLs, quotas and the next producer id.
    pub metadata: Bytes,
    /// All topics, the internal ones too.
    pub topics: BTreeMap<TopicId, TopicBackup>,
    /// The name of each deleted topic and the last point that has it, oldest first.
    pub deleted: Vec<(String, PointName)>,
}

/// One topic of a restore point.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TopicBackup {
    /// The topic's name.
    pub name: String,
    /// The number of replicas of its first partition.
    pub replication_factor: u16,
    /// The highest leader epoch of its partitions.
    pub leader_epoch: LeaderEpoch,
    /// The partitions, by index.
    pub partitions: Vec<PartitionBackup>,
    /// The partitions that have had an unclean election since their last batch.
    pub outdated: Vec<i32>,
}

/// One partition of a restore point.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PartitionBackup {
    /// The log up to its cut. After a failure, that is the cut of an earlier point.
    pub copy: LogCopy,
    /// Why the partition is not in this point's state.
    pub failure: Option<CopyFailure>,
    /// A copy that has not reached a cut yet. The next point continues it, and no restore reads it.
    pub unfinished: Option<Box<LogCopy>>,
}

/// The reason why a partition was not copied up to its cut, with its number in the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CopyFailure {
    /// The partition has no leader.
    Offline = 1,
    /// The leader or its log changed while the point was taken.
    Changed = 2,
    /// The leader is being restored, or compares its log with its followers'.
    Loading = 3,
    /// The upload took too long. The next point continues it.
    Behind = 4,
    /// The high watermark didn't reach the cut.
    Uncommitted = 5,
    /// The leader can't read its log.
    Unreadable = 6,
    /// The leader didn't respond in time, or can't reach the store.
    LeaderFailed = 7,
    /// A pack of the partition is missing or damaged. The next point copies the log again.
    PackLost = 8,
}

impl RestorePoint {
    /// Returns a partition's backup.
    #[must_use]
    pub fn partition(&self, id: TopicIdPartition) -> Option<&PartitionBackup> {
        self.topics.get(&id.topic_id)?.partitions.get(usize::try_from(id.partition).ok()?)
    }

    /// Returns a partition's backup, or an empty one if the point lacks the partition.
    #[must_use]
    pub fn partition_or_empty(&self, id: TopicIdPartition) -> &PartitionBackup {
        self.partition(id).unwrap_or(&NO_BACKUP)
    }

    /// Returns all partitions, in order.
    pub fn partitions(&self) -> impl Iterator<Item = (TopicIdPartition, &PartitionBackup)> {
        self.topics.iter().flat_map(|(&topic_id, topic)| {
            let ids = (0..).map(move |partition| TopicIdPartition { topic_id, partition });
            ids.zip(&topic.partitions)
        })
    }

    /// Returns the topic with this name.
    #[must_use]
    pub fn topic_named(&self, name: &str) -> Option<(TopicId, &TopicBackup)> {
        self.topics.iter().map(|(id, topic)| (*id, topic)).find(|(_, topic)| topic.name == name)
    }

    /// Returns the packs that this point, or the next one, may need.
    #[must_use]
    pub fn packs(&self) -> BTreeSet<ObjectId> {
        self.partitions().flat_map(|(_, partition)| partition.packs()).collect()
    }

    /// Returns the kinds of failures that make the point partial. A topic that `is_restoring`
    /// doesn't, because the source of its restore has it, and that restore may never end.
    pub fn failures(&self, is_restoring: impl Fn(TopicId) -> bool) -> BTreeSet<CopyFailure> {
        let counted = self.partitions().filter(|(id, _)| !is_restoring(id.topic_id));
        counted.filter_map(|(_, partition)| partition.failure).collect()
    }

    /// Drops the copies that need a pack which isn't `stored`. Returns one such pack.
    pub fn drop_lost_copies(&mut self, stored: &BTreeSet<ObjectId>) -> Option<ObjectId> {
        let mut example = None;
        for partition in self.topics.values_mut().flat_map(|topic| &mut topic.partitions) {
            let Some(lost) = partition.packs().find(|pack| !stored.contains(pack)) else {
                continue;
            };
            *partition = PartitionBackup::default().failed(CopyFailure::PackLost);
            example = Some(lost);
        }
        example
    }

    /// Lists the topics that were deleted since `previous`, and those that it lists. The points
    /// below the sequence number `expired_below` are gone.
    pub fn note_deleted(&mut self, previous: &RestorePoint, name: PointName, expired_below: u64) {
        let kept = previous.deleted.iter().filter(|(_, point)| point.sequence >= expired_below);
        self.deleted = kept.cloned().collect();
        for (id, topic) in &previous.topics {
            if topic.has_copy() && !self.topics.contains_key(id) {
                self.deleted.push((topic.name.clone(), name));
            }
        }
        self.deleted.drain(..self.deleted.len().saturating_sub(DELETED_MAX));
    }

    /// Encodes the point as the object `id`.
    #[must_use]
    pub fn encode(&self, id: ObjectId) -> Bytes {
        seal_in(VERSION, MAGIC, id, |out| {
            put_bytes(out, &self.metadata);
            put_list(out, &Vec::from_iter(&self.topics), |out, (id, topic)| {
                out.put_slice(&id.0);
                put_bytes(out, topic.name.as_bytes());
                out.put_u16(topic.replication_factor);
                out.put_i32(topic.leader_epoch.0);
                put_list(out, &topic.partitions, put_partition);
                put_list(out, &topic.outdated, |out, partition| out.put_i32(*partition));
            });
            put_list(out, &self.deleted, |out, (name, point)| {
                put_bytes(out, name.as_bytes());
                put_bytes(out, point.to_string().as_bytes());
            });
        })
    }

    /// Decodes the object `id`.
    ///
    /// # Errors
    /// If it is damaged, or from a later release.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<RestorePoint, FormatError> {
        open_up_to(VERSION, MAGIC, id, bytes, |input| {
            let (metadata, topics) = (get_bytes(input)?, get_list(input, get_topic)?);
            check(topics.is_sorted_by(|a, b| a.0 < b.0), "its topics are out of order")?;
            let deleted = get_list(input, |input| {
                let name = get_text(input)?;
                match PointName::parse(&get_text(input)?) {
                    Some(point) => Ok((name, point)),
                    None => Err(FormatError::Damaged("it has an invalid restore point name")),
                }
            })?;
            let topics = topics.into_iter().collect();
            Ok(RestorePoint { metadata, topics, deleted })
        })
    }
}

impl TopicBackup {
    /// Returns whether any partition was ever copied. Of a cancelled restore, none was.
    #[must_use]
    pub fn has_copy(&self) -> bool {
        self.partitions.iter().any(|partition| {
            matches!(partition.failure, None | Some(CopyFailure::PackLost))
                || partition.copy != LogCopy::default()
                || partition.unfinished.is_some()
        })
    }

    /// Returns whether the point with this name lacks the topic, because it was being restored. No
    /// other topic has a failure in a complete point.
    #[must_use]
    pub fn is_unrestored(&self, point: PointName) -> bool {
        point.is_complete && self.partitions.iter().any(|partition| partition.failure.is_some())
    }
}

impl PartitionBackup {
    /// Returns the copy, and then the unfinished one if there is one.
    pub(crate) fn copies(&self) -> impl Iterator<Item = &LogCopy> {
        [&self.copy].into_iter().chain(self.unfinished.as_deref())
    }

    /// Returns the pack of each piece of both copies.
    pub(crate) fn packs(&self) -> impl Iterator<Item = ObjectId> {
        self.copies().flat_map(|copy| &copy.pieces).map(|piece| piece.range.pack)
    }

    /// Returns this backup for a point in which the partition has failed.
    #[must_use]
    pub fn failed(&self, failure: CopyFailure) -> PartitionBackup {
        PartitionBackup { failure: Some(failure), ..self.clone() }
    }
}

impl CopyFailure {
    const ALL: [CopyFailure; 8] = [
        CopyFailure::Offline,
        CopyFailure::Changed,
        CopyFailure::Loading,
        CopyFailure::Behind,
        CopyFailure::Uncommitted,
        CopyFailure::Unreadable,
        CopyFailure::LeaderFailed,
        CopyFailure::PackLost,
    ];

    /// Returns whether the next few seconds are unlikely to change anything.
    #[must_use]
    pub fn needs_repair(self) -> bool {
        matches!(self, CopyFailure::Offline | CopyFailure::Unreadable)
    }

    /// Returns whether a point that is taken at once is likely to do better.
    #[must_use]
    pub fn is_transient(self) -> bool {
        matches!(self, CopyFailure::Changed | CopyFailure::Behind | CopyFailure::PackLost)
    }
}

impl fmt::Display for CopyFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CopyFailure::Offline => "the partition had no leader",
            CopyFailure::Changed => "the partition's leader or log was changing",
            CopyFailure::Loading => "the leader was still loading the partition",
            CopyFailure::Behind => "the partition's upload was still catching up",
            CopyFailure::Uncommitted => "the last records were not on all in-sync replicas",
            CopyFailure::Unreadable => "the leader could not read the partition's log",
            CopyFailure::LeaderFailed => "the leader did not respond, or could not upload",
            CopyFailure::PackLost => "the partition's earlier backup was missing or damaged",
        })
    }
}

/// Encodes the results that a node passes to the controller.
#[must_use]
pub fn encode_changes(changes: &[(TopicIdPartition, PartitionBackup)]) -> Bytes {
    seal(CHANGES_MAGIC, ObjectId::default(), |out| {
        put_list(out, changes, |out, (id, partition)| {
            out.put_slice(&id.topic_id.0);
            out.put_i32(id.partition);
            put_partition(out, partition);
        });
    })
}

/// Decodes the output of [`encode_changes`].
///
/// # Errors
/// If it is damaged, or from a later release.
pub fn decode_changes(
    bytes: &[u8],
) -> Result<Vec<(TopicIdPartition, PartitionBackup)>, FormatError> {
    open(CHANGES_MAGIC, ObjectId::default(), bytes, |input| {
        get_list(input, |input| Ok((get_partition(input)?, get_backup(input)?)))
    })
}

fn get_topic(input: &mut &[u8]) -> Result<(TopicId, TopicBackup), FormatError> {
    let id = Uuid(input.try_get_u128()?.to_be_bytes());
    let topic = TopicBackup {
        name: get_text(input)?,
        replication_factor: input.try_get_u16()?,
        leader_epoch: LeaderEpoch(input.try_get_i32()?),
        partitions: get_list(input, get_backup)?,
        outdated: get_list(input, |input| Ok(input.try_get_i32()?))?,
    };
    let is_possible =
        topic.replication_factor > 0 && topic.leader_epoch.0 >= 0 && !topic.partitions.is_empty();
    check(is_possible, "a topic's metadata is invalid")?;
    Ok((id, topic))
}

fn put_partition(out: &mut Vec<u8>, partition: &PartitionBackup) {
    out.put_u8(partition.failure.map_or(0, |failure| failure as u8));
    put_copy(out, &partition.copy);
    put_option(out, partition.unfinished.as_deref(), put_copy);
}

fn get_backup(input: &mut &[u8]) -> Result<PartitionBackup, FormatError> {
    let code = input.try_get_u8()?;
    let failure = CopyFailure::ALL.into_iter().find(|failure| *failure as u8 == code);
    check(failure.is_some() || code == 0, "a partition has an unknown failure code")?;
    let (copy, unfinished) = (get_copy(input)?, get_option(input, get_copy)?.map(Box::new));
    Ok(PartitionBackup { copy, failure, unfinished })
}

fn put_copy(out: &mut Vec<u8>, copy: &LogCopy) {
    put_option(out, copy.remote.as_ref(), put_remote_log);
    out.put_i64(copy.start.0);
    out.put_i64(copy.end.0);
    out.put_i32(copy.last_epoch.0);
    out.put_i64(copy.tombstones_removed_below.0);
    out.put_i64(copy.began_ms);
    put_list(out, &copy.pieces, |out, Piece { end, range, is_shared }| {
        out.put_i64(end.0);
        put_id(out, range.pack);
        out.put_u64(range.position);
        out.put_u64(range.bytes);
        out.put_u32(range.crc);
        out.put_u8((*is_shared).into());
    });
}

fn get_copy(input: &mut &[u8]) -> Result<LogCopy, FormatError> {
    let copy = LogCopy {
        remote: get_option(input, get_remote_log)?,
        start: get_offset(input)?,
        end: get_offset(input)?,
        last_epoch: LeaderEpoch(input.try_get_i32()?),
        tombstones_removed_below: get_offset(input)?,
        began_ms: input.try_get_i64()?,
        pieces: get_list(input, get_piece)?,
    };
    let ends = copy.pieces.iter().map(|piece| piece.end);
    let is_ordered = [copy.start].into_iter().chain(ends).is_sorted_by(|a, b| a < b)
        && copy.pieces.last().map_or(copy.start, |last| last.end) <= copy.end;
    check(is_ordered, "the offsets that it lists are out of order")?;
    Ok(copy)
}

fn get_piece(input: &mut &[u8]) -> Result<Piece, FormatError> {
    let (end, pack) = (get_offset(input)?, get_id(input)?);
    let (position, bytes) = (input.try_get_u64()?, input.try_get_u64()?);
    check(bytes > 0 && position.max(bytes) < PACK_BYTES_MAX, "it lists an impossible size")?;
    let range = PackRange { pack, position, bytes, crc: input.try_get_u32()? };
    Ok(Piece { end, range, is_shared: input.try_get_u8()? != 0 })
}

#[cfg(test)]
mod tests {
    use tidelog_types::remote_log::RemoteLog;

    use super::*;

    fn point(topics: &[(u8, &str)]) -> RestorePoint {
        let range = PackRange { bytes: 70, position: 3, crc: 9, ..PackRange::default() };
        let copy = LogCopy {
            remote: Some(RemoteLog { start: Offset(2), records: None }),
            start: Offset(2),
            end: Offset(9),
            last_epoch: LeaderEpoch(4),
            tombstones_removed_below: Offset(1),
            began_ms: 77,
            pieces: vec![Piece { end: Offset(9), range, is_shared: true }],
        };
        let unfinished = Some(Box::new(copy.clone()));
        let failed = PartitionBackup { copy, failure: Some(CopyFailure::Behind), unfinished };
        let topic = |&(id, name): &(u8, &str)| {
            let (name, partitions) = (name.to_owned(), vec![Default::default(), failed.clone()]);
            let (leader_epoch, outdated) = (LeaderEpoch(5), vec![1]);
            (
                Uuid([id; 16]),
                TopicBackup { name, replication_factor: 3, leader_epoch, partitions, outdated },
            )
        };
        let (metadata, topics) = (Bytes::from("records"), topics.iter().map(topic).collect());
        RestorePoint { metadata, topics, deleted: vec![("gone".into(), PointName::default())] }
    }

    #[test]
    fn a_partition_that_a_point_lacks_has_the_default_backup() {
        let point = point(&[(1, "a")]);
        let id = |partition| TopicIdPartition { topic_id: Uuid([1; 16]), partition };
        assert_eq!(Some(point.partition_or_empty(id(1))), point.partition(id(1)));
        assert_eq!(point.partition_or_empty(id(2)), &PartitionBackup::default());
    }

    #[test]
    fn a_point_of_version_1_is_read_and_one_of_a_later_release_is_refused() {
        let (point, id) = (point(&[(1, "a")]), ObjectId::default());
        let encoded = point.encode(id);
        let body = |input: &mut &[u8]| Ok(input.copy_to_bytes(input.len()));
        let body = open_up_to(VERSION, MAGIC, id, &encoded, body).expect("our own bytes");
        for (version, expected) in [(1, Ok(point)), (3, Err(FormatError::NewerVersion(3)))] {
            let bytes = seal_in(version, MAGIC, id, |out| out.put_slice(&body));
            assert_eq!(RestorePoint::decode(id, &bytes), expected);
        }
    }

    #[test]
    fn a_point_round_trips_and_no_damage_goes_unnoticed() {
        let (point, id) =
            (point(&[(1, "a"), (2, "b")]), ObjectId { random: 4, ..Default::default() });
        let bytes = point.encode(id);
        assert_eq!(RestorePoint::decode(id, &bytes), Ok(point));
        assert!(RestorePoint::decode(ObjectId::default(), &bytes).is_err());
        for position in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[position] ^= 1;
            assert!(RestorePoint::decode(id, &damaged).is_err(), "a flip at {position}");
            assert!(RestorePoint::decode(id, &bytes[..position]).is_err(), "an end at {position}");
        }
    }

    #[test]
    fn a_topic_that_is_being_restored_makes_no_point_partial() {
        let point = point(&[(1, "a"), (2, "b")]);
        for (restoring, is_complete) in [(&[][..], false), (&[1], false), (&[1, 2], true)] {
            assert_eq!(point.failures(|id| restoring.contains(&id.0[0])).is_empty(), is_complete);
            let name = PointName { is_complete, ..PointName::default() };
            assert_eq!(point.topics[&Uuid([1; 16])].is_unrestored(name), is_complete);
        }
    }

    #[test]
    fn only_the_copies_that_need_a_lost_pack_are_dropped_and_their_topics_stay_known() {
        let (used, other) = (ObjectId::default(), ObjectId { random: 1, ..ObjectId::default() });
        for (stored, expected) in [(used, 0), (other, 2)] {
            let mut point = point(&[(1, "a"), (2, "b")]);
            point.drop_lost_copies(&[stored].into());
            let lost = point.partitions().filter(|it| it.1.failure == Some(CopyFailure::PackLost));
            assert_eq!(lost.count(), expected, "with {stored}");
            point.topics.values_mut().for_each(|topic| drop(topic.partitions.remove(0)));
            assert!(point.topics.values().all(TopicBackup::has_copy));
        }
    }

    #[test]
    fn a_recreated_topic_counts_as_deleted_until_its_last_point_expires() {
        let (previous, mut next) = (point(&[(1, "a"), (2, "b")]), point(&[(2, "b"), (3, "a")]));
        let name = PointName { sequence: 6, ..PointName::default() };
        next.note_deleted(&previous, name, 0);
        assert_eq!(next.deleted, [previous.deleted[0].clone(), ("a".into(), name)]);
        next.note_deleted(&previous, name, 1);
        assert_eq!(next.deleted, [("a".into(), name)]);
    }
}
