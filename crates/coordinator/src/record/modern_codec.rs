//! Encodes and decodes the records of consumer groups and share groups.
//!
//! Keys and values are Kafka's, in version 0. Only the key of the share state is Tidelog's own,
//! because Kafka stores that state in another topic.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tidelog_types::share_messages::{DeliveryState, ShareSnapshot, StateBatch};
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition};

use super::modern::{
    AssignedPartitions, ClassicMember, CurrentAssignment, GroupEpoch, MemberSubscription,
    ModernRecord, ResolvedPattern, TargetEpoch,
};
use super::{AssignmentNotes, GroupRecord, RecordError, reader::Reader, writer::Writer};
use crate::modern_request::GroupKind::{self, Consumer, Share};
use crate::modern_request::{Partitions, by_topic};

/// The variants of [`ModernRecord`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecordType {
    Epoch,
    Member,
    TargetEpoch,
    Target,
    Assignment,
    Pattern,
    ShareState,
}

/// The number with which each record's key begins.
const KEYS: [(i16, GroupKind, RecordType); 12] = [
    (3, Consumer, RecordType::Epoch),
    (5, Consumer, RecordType::Member),
    (6, Consumer, RecordType::TargetEpoch),
    (7, Consumer, RecordType::Target),
    (8, Consumer, RecordType::Assignment),
    (16, Consumer, RecordType::Pattern),
    (10, Share, RecordType::Member),
    (11, Share, RecordType::Epoch),
    (12, Share, RecordType::TargetEpoch),
    (13, Share, RecordType::Target),
    (14, Share, RecordType::Assignment),
    (1000, Share, RecordType::ShareState),
];

/// The size that most keys and values stay within.
const RECORD_PART_BYTES: usize = 128;

/// Kafka's member states.
const STABLE: i8 = 0;
const UNREVOKED_PARTITIONS: i8 = 1;
const UNRELEASED_PARTITIONS: i8 = 2;

/// A record's value, after its version.
pub(super) trait Value: Sized {
    fn write(&self, kind: GroupKind, out: &mut Writer<'_>);
    fn read(kind: GroupKind, from: &mut Reader) -> Result<Self, RecordError>;
}

pub(super) fn encode(
    kind: GroupKind,
    group_id: &str,
    record: &ModernRecord,
) -> (Bytes, Option<Bytes>) {
    use {ModernRecord as R, RecordType as T};
    let (record_type, name, value) = match record {
        R::Epoch(value) => (T::Epoch, None, encode_value(kind, value)),
        R::Member(id, value) => (T::Member, Some(id), encode_value(kind, value)),
        R::TargetEpoch(value) => (T::TargetEpoch, None, encode_value(kind, value)),
        R::Target(id, value) => (T::Target, Some(id), encode_value(kind, value)),
        R::Assignment(id, value) => (T::Assignment, Some(id), encode_value(kind, value)),
        R::Pattern(pattern, value) => (T::Pattern, Some(pattern), encode_value(kind, value)),
        R::ShareState(_, value) => (T::ShareState, None, encode_value(kind, value)),
    };
    let row = KEYS.iter().find(|row| (row.1, row.2) == (kind, record_type));
    let mut key = BytesMut::with_capacity(RECORD_PART_BYTES);
    let mut out = Writer::non_flexible(&mut key);
    out.raw(&row.expect("a group's record type must match the group's type").0.to_be_bytes());
    out.string(group_id);
    name.inspect(|name| out.string(name));
    if let R::ShareState(id, _) = record {
        out.raw(&id.topic_id.0);
        out.i32(id.partition);
    }
    (key.freeze(), value)
}

/// Decodes the rest of a key that begins with `number`. Returns `None` for an unknown number.
pub(super) fn decode(
    number: i16,
    key: &mut Reader,
    value: Option<&Bytes>,
) -> Result<Option<GroupRecord>, RecordError> {
    use {ModernRecord as R, RecordType as T};
    let Some(&(_, kind, record_type)) = KEYS.iter().find(|row| row.0 == number) else {
        return Ok(None);
    };
    let group_id = key.string("a group id")?.into();
    let mut name = || key.string("a member id or pattern").map(Arc::from);
    let record = match record_type {
        T::Epoch => R::Epoch(decode_value(kind, value)?),
        T::Member => R::Member(name()?, decode_value(kind, value)?),
        T::TargetEpoch => R::TargetEpoch(decode_value(kind, value)?),
        T::Target => R::Target(name()?, decode_value(kind, value)?),
        T::Assignment => R::Assignment(name()?, decode_value(kind, value)?),
        T::Pattern => R::Pattern(name()?, decode_value(kind, value)?),
        T::ShareState => {
            let (topic_id, partition) = (key.uuid("a topic id")?, key.i32("a partition")?);
            R::ShareState(TopicIdPartition { topic_id, partition }, decode_value(kind, value)?)
        }
    };
    Ok(Some(GroupRecord::Modern { kind, group_id, record }))
}

pub(super) fn encode_value<V: Value>(kind: GroupKind, value: &Option<V>) -> Option<Bytes> {
    let value = value.as_ref()?;
    let mut bytes = BytesMut::with_capacity(RECORD_PART_BYTES);
    bytes.extend_from_slice(&[0; 2]); // the version
    value.write(kind, &mut Writer::new(&mut bytes, true));
    Some(bytes.freeze())
}

pub(super) fn decode_value<V: Value>(
    kind: GroupKind,
    value: Option<&Bytes>,
) -> Result<Option<V>, RecordError> {
    let Some(value) = value else { return Ok(None) };
    let (mut from, field) =
        (Reader::with_flexible(value.clone(), true), "the value of a group record");
    match from.i16(field)? {
        0 => V::read(kind, &mut from).map(Some),
        version => Err(RecordError::UnknownVersion { field, version }),
    }
}

impl<V: Value> Value for Arc<V> {
    fn write(&self, kind: GroupKind, out: &mut Writer<'_>) {
        V::write(self, kind, out);
    }

    fn read(kind: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        V::read(kind, from).map(Arc::new)
    }
}

impl Value for GroupEpoch {
    fn write(&self, kind: GroupKind, out: &mut Writer<'_>) {
        out.i32(self.epoch);
        match kind {
            Consumer => out.first_tag(|out| out.i64(self.inputs_hash.cast_signed())),
            Share => {
                out.i64(self.inputs_hash.cast_signed());
                out.no_tags();
            }
        }
    }

    fn read(kind: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let epoch = from.i32("an epoch")?;
        let hash = match kind {
            Consumer => from.first_tag(|from| from.i64("a hash"))?.unwrap_or(0),
            Share => from.i64("a hash")?,
        };
        Ok(GroupEpoch { epoch, inputs_hash: hash.cast_unsigned() })
    }
}

impl Value for TargetEpoch {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        out.i32(self.epoch);
        out.first_tag(|out| out.i64(self.timestamp_ms));
        if let Some(notes) = &self.notes {
            notes.write(out);
        }
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let epoch = from.i32("an epoch")?;
        let timestamp_ms = from.first_tag(|from| from.i64("a timestamp"))?.unwrap_or(0);
        Ok(TargetEpoch { epoch, timestamp_ms, notes: AssignmentNotes::read(from)? })
    }
}

impl Value for MemberSubscription {
    fn write(&self, kind: GroupKind, out: &mut Writer<'_>) {
        if kind == Consumer {
            out.nullable_string(self.instance_id.as_deref());
        }
        out.nullable_string(self.rack_id.as_deref());
        out.string(&self.client_id);
        out.string(&self.client_host);
        out.list(self.topics.iter(), |out, topic| out.string(topic));
        if kind == Consumer {
            out.nullable_string(self.pattern.as_deref());
            out.i32(self.rebalance_timeout_ms);
            out.nullable_string(self.assignor.as_deref());
        }
        match &self.classic {
            Some(classic) => out.first_tag(|out| write_classic(classic, out)),
            None => out.no_tags(),
        }
    }

    fn read(kind: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let mut member = MemberSubscription::default();
        if kind == Consumer {
            member.instance_id = from.nullable_string("an instance id")?.map(Arc::from);
        }
        member.rack_id = from.nullable_string("a rack")?.map(Arc::from);
        member.client_id = from.string("a client id")?.into();
        member.client_host = from.string("a client's address")?.into();
        member.topics = Arc::new(read_topics(from)?);
        if kind == Consumer {
            let pattern = from.nullable_string("a pattern")?;
            member.pattern = pattern.filter(|pattern| !pattern.is_empty()).map(Arc::from);
            member.rebalance_timeout_ms = from.i32("a rebalance timeout")?;
            member.assignor = from.nullable_string("an assignor")?.map(Arc::from);
            member.classic = from.first_tag(read_classic)?.flatten();
        }
        Ok(member)
    }
}

fn write_classic(classic: &ClassicMember, out: &mut Writer<'_>) {
    out.uvarint(1); // the struct is not null
    out.i32(classic.session_timeout_ms);
    out.list(classic.protocols.iter(), |out, (name, metadata)| {
        out.string(name);
        out.bytes(metadata);
        out.no_tags();
    });
    out.no_tags();
}

fn read_classic(from: &mut Reader) -> Result<Option<ClassicMember>, RecordError> {
    if from.i8("a classic member")? <= 0 {
        return Ok(None);
    }
    let session_timeout_ms = from.i32("a session timeout")?;
    let protocols: Arc<[_]> = from.list("the protocols", |from| {
        let protocol = (from.string("a protocol")?.into(), from.bytes("a subscription")?);
        from.tagged_fields(|_, _| ()).map(|()| protocol)
    })?;
    if protocols.is_empty() {
        return Err(RecordError::Invalid { field: "the protocols" });
    }
    Ok(Some(ClassicMember { session_timeout_ms, protocols }))
}

fn read_topics(from: &mut Reader) -> Result<BTreeSet<Arc<str>>, RecordError> {
    from.list("the topics", |from| from.string("a topic").map(Arc::from))
}

impl Value for Partitions {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        write_partitions(self.iter(), None, out);
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        Ok(read_partitions(from, 0)?.into_keys().collect())
    }
}

impl Value for CurrentAssignment {
    fn write(&self, kind: GroupKind, out: &mut Writer<'_>) {
        out.i32(self.epoch);
        out.i32(self.previous_epoch);
        let state = match (self.revoking.is_empty(), self.awaits_release) {
            (false, _) => UNREVOKED_PARTITIONS,
            (true, true) => UNRELEASED_PARTITIONS,
            (true, false) => STABLE,
        };
        out.raw(&state.to_be_bytes());
        write_partitions(self.assigned.keys(), (kind == Consumer).then_some(&self.assigned), out);
        if kind == Consumer {
            write_partitions(self.revoking.keys(), Some(&self.revoking), out);
        }
        out.no_tags();
    }

    fn read(kind: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let (epoch, previous_epoch) = (from.i32("an epoch")?, from.i32("an epoch")?);
        let state = from.i8("a member's state")?;
        let assigned = read_partitions(from, epoch)?;
        let revoking = match kind {
            Consumer => read_partitions(from, epoch)?,
            Share => AssignedPartitions::new(),
        };
        let awaits_release = state != STABLE && revoking.is_empty();
        Ok(CurrentAssignment { epoch, previous_epoch, awaits_release, assigned, revoking })
    }
}

fn write_partitions<'a>(
    partitions: impl Iterator<Item = &'a TopicIdPartition>,
    epochs: Option<&AssignedPartitions>,
    out: &mut Writer<'_>,
) {
    out.list(by_topic(partitions).into_iter(), |out, (topic_id, indexes)| {
        out.raw(&topic_id.0);
        out.list(indexes.iter(), |out, index| out.i32(*index));
        let Some(epochs) = epochs else { return out.no_tags() };
        let ids = indexes.into_iter().map(|partition| TopicIdPartition { topic_id, partition });
        out.first_tag(|out| out.list(ids, |out, id| out.i32(epochs[&id])));
    });
}

fn read_partitions(
    from: &mut Reader,
    default_epoch: i32,
) -> Result<AssignedPartitions, RecordError> {
    let numbers = |from: &mut Reader| -> Result<Vec<i32>, _> {
        from.list("the partitions", |from| from.i32("a partition"))
    };
    let mut partitions = AssignedPartitions::new();
    for _ in 0..from.count("the topics", 1)? {
        let (topic_id, indexes) = (from.uuid("a topic id")?, numbers(from)?);
        let mut epochs = from.first_tag(numbers)?.into_iter().flatten();
        partitions.extend(indexes.into_iter().map(|partition| {
            (TopicIdPartition { topic_id, partition }, epochs.next().unwrap_or(default_epoch))
        }));
    }
    Ok(partitions)
}

impl Value for ResolvedPattern {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        out.list(self.topics.iter(), |out, topic| out.string(topic));
        out.i64(self.metadata_version.cast_signed());
        out.i64(0); // the timestamp
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let topics = read_topics(from)?;
        Ok(ResolvedPattern { topics, metadata_version: from.i64("a version")?.cast_unsigned() })
    }
}

impl Value for ShareSnapshot {
    fn write(&self, _: GroupKind, out: &mut Writer<'_>) {
        out.i32(self.snapshot_epoch);
        out.i32(self.state_epoch);
        out.i32(self.leader_epoch.0);
        out.i64(self.start_offset.map_or(-1, |offset| offset.0));
        out.raw(&[0; 16]); // the timestamps of creation and of this write
        out.list(self.batches.iter(), |out, batch| {
            out.i64(batch.first_offset.0);
            out.i64(batch.last_offset.0);
            out.raw(&[batch.state as u8]);
            out.raw(&batch.delivery_count.to_be_bytes());
            out.no_tags();
        });
        out.no_tags();
    }

    fn read(_: GroupKind, from: &mut Reader) -> Result<Self, RecordError> {
        let (snapshot_epoch, state_epoch) = (from.i32("an epoch")?, from.i32("an epoch")?);
        let leader_epoch = LeaderEpoch(from.i32("an epoch")?);
        let start_offset = Some(Offset(from.i64("an offset")?)).filter(|offset| offset.0 != -1);
        from.i64("a timestamp")?;
        from.i64("a timestamp")?;
        let batches = from.list("the state batches", read_state_batch)?;
        Some(ShareSnapshot { state_epoch, snapshot_epoch, leader_epoch, start_offset, batches })
            .filter(ShareSnapshot::is_well_formed)
            .ok_or(RecordError::Invalid { field: "the state batches" })
    }
}

fn read_state_batch(from: &mut Reader) -> Result<StateBatch, RecordError> {
    use DeliveryState::{Archiving, Available, Finished};
    let first_offset = Offset(from.i64("an offset")?);
    let last_offset = Offset(from.i64("an offset")?);
    let number = from.i8("a delivery state")?;
    let state = [Available, Finished, Archiving].into_iter().find(|state| *state as i8 == number);
    let state = state.ok_or(RecordError::Invalid { field: "a delivery state" })?;
    let delivery_count = from.i16("a delivery count")?;
    from.tagged_fields(|_, _| ())?;
    Ok(StateBatch { first_offset, last_offset, state, delivery_count })
}
