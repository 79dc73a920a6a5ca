//! The records of the offsets topic, in Kafka's formats so that Kafka's tools can read them.
//!
//! Every record has a key and, unless it is a tombstone, a value. Both begin with a version. Key
//! versions 0 and 1 are offset commits, and 2 is classic group metadata. `modern_codec.rs` lists
//! those of consumer groups and share groups, and `streams_codec.rs` those of Streams groups.
//! `topic_start.rs` has Tidelog's own. All others are preserved but not interpreted.

mod assignment_notes;
pub mod modern;
mod modern_codec;
mod offset_notes;
pub(crate) mod reader;
pub mod streams;
pub(crate) mod streams_codec;
#[cfg(test)]
mod tests;
mod topic_start;
pub(crate) mod writer;

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use thiserror::Error;
use tidelog_types::mirror::OffsetOrigin;
use tidelog_types::{LeaderEpoch, Offset, TopicId};

use crate::modern_request::GroupKind;
pub(crate) use assignment_notes::AssignedCounts;
pub use assignment_notes::AssignmentNotes;
use modern::ModernRecord;
pub use offset_notes::{NextCommit, OffsetNotes, ResetMark};
use reader::Reader;
use streams::StreamsRecord;
pub use topic_start::TopicStart;
use writer::Writer;

/// Longest string that a record's layout can carry, in bytes: its length is an `i16`.
pub const STRING_BYTES_MAX: usize = i16::MAX as usize;

const OFFSET_COMMIT_KEY_V0: i16 = 0;
const OFFSET_COMMIT_KEY: i16 = 1;
const GROUP_METADATA_KEY: i16 = 2;
const GROUP_METADATA_VALUE: i16 = 3;
/// The first value version with compact lengths and tagged fields (KIP-915), and the newest
/// supported.
const FLEXIBLE_VALUE: i16 = 4;
/// Tag of an offset's topic id (Kafka 4.1).
const TOPIC_ID_TAG: u64 = 0;
/// Tag of an offset that a mirror has copied. It is empty.
const COPIED_TAG: u64 = 10_000;
/// Tag of an offset that was committed before a promotion. It has the last copied offset, or -1.
const EARLY_TAG: u64 = 10_001;
/// The same for a commit after the promotion.
const LATE_TAG: u64 = 10_002;
/// Tag of an offset's [`OffsetNotes`].
const NOTES_TAG: u64 = 10_003;

/// A record of the offsets topic. A later record replaces an earlier one with the same key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupRecord {
    /// A group's committed offset for one partition.
    OffsetCommit {
        /// The group id.
        group_id: Arc<str>,
        /// The topic name.
        topic: Arc<str>,
        /// The partition index.
        partition: i32,
        /// The committed offset, or `None` for a tombstone.
        value: Option<OffsetCommitValue>,
    },
    /// A classic group's metadata as of its last completed generation.
    GroupMetadata {
        /// The group id.
        group_id: Arc<str>,
        /// The group metadata, or `None` for a tombstone.
        value: Option<GroupMetadataValue>,
    },
    /// A record of a consumer group or a share group.
    Modern {
        /// The group's kind.
        kind: GroupKind,
        /// The group id.
        group_id: Arc<str>,
        /// The rest of the key, and the value.
        record: ModernRecord,
    },
    /// A record of a Streams group.
    Streams {
        /// The group id.
        group_id: Arc<str>,
        /// The rest of the key, and the value.
        record: StreamsRecord,
    },
    /// How a group found a topic.
    TopicStart {
        /// The group id.
        group_id: Arc<str>,
        /// The topic id.
        topic_id: TopicId,
        /// The value, or `None` for a tombstone.
        value: Option<Arc<TopicStart>>,
    },
    /// A record with an unknown key version, from another group type or a newer release.
    Unknown {
        /// The raw key, including its version.
        key: Bytes,
        /// The raw value, or `None` for a tombstone.
        value: Option<Bytes>,
    },
}

/// A committed offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OffsetCommitValue {
    /// The offset of the next record to consume.
    pub offset: Offset,
    /// The leader epoch of the last consumed record, or [`LeaderEpoch::NONE`] if the client sent
    /// none.
    pub leader_epoch: LeaderEpoch,
    /// The client-supplied metadata string.
    pub metadata: String,
    /// The commit time, in milliseconds since the epoch.
    pub commit_timestamp_ms: i64,
    /// The expiry time in milliseconds since the epoch, if the client requested a retention time.
    /// Only value version 1 can store it, and that version has no leader epoch.
    pub expire_timestamp_ms: Option<i64>,
    /// The topic that the offset belongs to; [`TopicId::ZERO`] if the record has none.
    pub topic_id: TopicId,
    /// What has written it. Only the value version with tagged fields can store that.
    pub origin: OffsetOrigin,
    /// `None` if the record has none. A topic's offsets share them, except after a reset.
    pub notes: Option<Arc<OffsetNotes>>,
}

/// The value of a classic group's metadata record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupMetadataValue {
    /// The protocol type, such as `consumer`. Empty if the group never had members.
    pub protocol_type: Arc<str>,
    /// The group's generation id.
    pub generation_id: i32,
    /// The chosen protocol; `None` without members.
    pub protocol_name: Option<Arc<str>>,
    /// The leader's member id; `None` without members.
    pub leader: Option<Arc<str>>,
    /// The time of the last state transition, in milliseconds since the epoch. `None` in old
    /// versions.
    pub state_timestamp_ms: Option<i64>,
    /// The members of this generation.
    pub members: Vec<MemberMetadata>,
    /// Where the group began in its topics without a commit.
    pub notes: Option<Arc<AssignmentNotes>>,
}

/// A member's entry in a group metadata record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberMetadata {
    /// The member id.
    pub member_id: Arc<str>,
    /// The instance id, if the member is static (KIP-345).
    pub group_instance_id: Option<Arc<str>>,
    /// The member's `client.id`.
    pub client_id: Arc<str>,
    /// The client's address.
    pub client_host: Arc<str>,
    /// The time for which a rebalance waits for this member, in milliseconds.
    pub rebalance_timeout_ms: i32,
    /// The time without a heartbeat after which the member is removed, in milliseconds.
    pub session_timeout_ms: i32,
    /// The member's metadata for the selected protocol.
    pub subscription: Bytes,
    /// The assignment that the leader gave the member.
    pub assignment: Bytes,
}

/// A failure to decode a coordinator's record.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum RecordError {
    /// The bytes end too early, or a length in them leads past their end.
    #[error("the record is truncated in {field}")]
    Truncated {
        /// The field being decoded.
        field: &'static str,
    },
    /// A field has an invalid value.
    #[error("{field} is not valid")]
    Invalid {
        /// The field being decoded.
        field: &'static str,
    },
    /// A known record type has a value version newer than this release supports.
    #[error("version {version} of {field} is not known to this release")]
    UnknownVersion {
        /// The field being decoded.
        field: &'static str,
        /// The unsupported version.
        version: i16,
    },
}

impl GroupRecord {
    /// Encodes the record's key and value for the log.
    #[must_use]
    pub fn encode(&self) -> (Bytes, Option<Bytes>) {
        self.encode_in(&mut BytesMut::new())
    }

    /// As [`GroupRecord::encode`]. An offset's key and value are split off `buffer`, so that the
    /// records of a commit share their allocations.
    ///
    /// # Panics
    /// If `buffer` isn't empty.
    #[must_use]
    pub fn encode_in(&self, buffer: &mut BytesMut) -> (Bytes, Option<Bytes>) {
        assert!(buffer.is_empty(), "a record must be encoded in an empty buffer");
        match self {
            GroupRecord::OffsetCommit { group_id, topic, partition, value } => (
                encode_offset_key(buffer, group_id, topic, *partition),
                value.as_ref().map(|value| value.encode(buffer)),
            ),
            GroupRecord::GroupMetadata { group_id, value } => {
                (encode_group_key(group_id), value.as_ref().map(GroupMetadataValue::encode))
            }
            GroupRecord::Modern { kind, group_id, record } => {
                modern_codec::encode(*kind, group_id, record)
            }
            GroupRecord::Streams { group_id, record } => streams_codec::encode(group_id, record),
            GroupRecord::TopicStart { group_id, topic_id, value } => (
                topic_start::encode_key(group_id, *topic_id),
                value.as_deref().map(TopicStart::encode),
            ),
            GroupRecord::Unknown { key, value } => (key.clone(), value.clone()),
        }
    }

    /// Decodes a record from the log. Trailing bytes after the version's fields are ignored.
    ///
    /// # Errors
    /// If a key or value of a known type does not match its version's format. Lengths are checked
    /// against the input before anything is allocated.
    pub fn decode(key: &Bytes, value: Option<&Bytes>) -> Result<GroupRecord, RecordError> {
        let mut reader = Reader::new(key);
        match reader.i16("the version of a key")? {
            OFFSET_COMMIT_KEY_V0 | OFFSET_COMMIT_KEY => Ok(GroupRecord::OffsetCommit {
                group_id: reader.string("a group id")?.into(),
                topic: reader.string("a topic")?.into(),
                partition: reader.i32("a partition")?,
                value: value.map(OffsetCommitValue::decode).transpose()?,
            }),
            GROUP_METADATA_KEY => Ok(GroupRecord::GroupMetadata {
                group_id: reader.string("a group id")?.into(),
                value: value.map(GroupMetadataValue::decode).transpose()?,
            }),
            topic_start::KEY_VERSION => topic_start::decode(&mut reader, value),
            version if streams_codec::is_key(version) => {
                streams_codec::decode(version, &mut reader, value)
            }
            version if version > GROUP_METADATA_KEY => {
                let unknown = || GroupRecord::Unknown { key: key.clone(), value: value.cloned() };
                Ok(modern_codec::decode(version, &mut reader, value)?.unwrap_or_else(unknown))
            }
            _ => Err(RecordError::Invalid { field: "the version of a key" }),
        }
    }
}

fn encode_offset_key(key: &mut BytesMut, group_id: &str, topic: &str, partition: i32) -> Bytes {
    key.reserve(2 + 2 + group_id.len() + 2 + topic.len() + 4);
    key.put_i16(OFFSET_COMMIT_KEY);
    let mut writer = Writer::non_flexible(key);
    writer.string(group_id);
    writer.string(topic);
    key.put_i32(partition);
    key.split().freeze()
}

fn encode_group_key(group_id: &str) -> Bytes {
    let mut key = BytesMut::with_capacity(2 + 2 + group_id.len());
    key.put_i16(GROUP_METADATA_KEY);
    Writer::non_flexible(&mut key).string(group_id);
    key.freeze()
}

impl OffsetCommitValue {
    /// Kafka has no version with both an expiry and a topic id. So the id and the origin follow
    /// the fields of version 1, where Kafka's tools ignore them.
    fn version(&self) -> i16 {
        match self.expire_timestamp_ms {
            Some(_) => 1,
            None if self.topic_id.is_zero() => 3,
            None => FLEXIBLE_VALUE,
        }
    }

    fn encode(&self, value: &mut BytesMut) -> Bytes {
        let version = self.version();
        value.reserve(80 + self.metadata.len());
        value.put_i16(version);
        value.put_i64(self.offset.0);
        if version >= 3 {
            value.put_i32(self.leader_epoch.0);
        }
        Writer::new(value, version >= FLEXIBLE_VALUE).string(&self.metadata);
        value.put_i64(self.commit_timestamp_ms);
        if let Some(expire_timestamp_ms) = self.expire_timestamp_ms {
            value.put_i64(expire_timestamp_ms);
            if !self.topic_id.is_zero() {
                value.put_slice(&self.topic_id.0);
                if let Some((tag, Some(copied))) = self.origin_field() {
                    value.put_u64(tag);
                    value.put_i64(copied);
                } else if let Some(notes) = &self.notes {
                    // The decoder finds the topic id only if 0 or 16 bytes follow it.
                    value.put_u32(NOTES_TAG as u32);
                    OffsetNotes { reset: None, ..**notes }.encode(value);
                }
            }
        }
        if version >= FLEXIBLE_VALUE {
            let mut writer = Writer::new(value, true);
            let has_origin = self.origin != OffsetOrigin::Client;
            writer.uvarint(1 + u64::from(has_origin) + u64::from(self.notes.is_some()));
            writer.uvarint(TOPIC_ID_TAG);
            writer.uvarint(self.topic_id.0.len() as u64);
            value.put_slice(&self.topic_id.0);
            if let Some((tag, copied)) = self.origin_field() {
                let mut writer = Writer::new(value, true);
                writer.uvarint(tag);
                writer.uvarint(copied.map_or(0, |_| 8));
                copied.into_iter().for_each(|copied| value.put_i64(copied));
            }
            if let Some(notes) = &self.notes {
                let mut writer = Writer::new(value, true);
                writer.uvarint(NOTES_TAG);
                writer.uvarint(notes.encoded_len() as u64);
                notes.encode(value);
            }
        }
        value.split().freeze()
    }

    /// Returns the origin's tag, and the offset that its field holds.
    fn origin_field(&self) -> Option<(u64, Option<i64>)> {
        match self.origin {
            OffsetOrigin::Client => None,
            OffsetOrigin::Mirror => Some((COPIED_TAG, None)),
            OffsetOrigin::EarlyClient { copied } => {
                Some((EARLY_TAG, Some(copied.map_or(-1, |offset| offset.0))))
            }
            OffsetOrigin::LateClient { copied } => Some((LATE_TAG, Some(copied.0))),
        }
    }

    fn decode(value: &Bytes) -> Result<OffsetCommitValue, RecordError> {
        let (version, mut reader) = versioned(value, "the value of an offset commit record")?;
        let offset = Offset(reader.i64("an offset")?);
        let leader_epoch =
            if version >= 3 { LeaderEpoch(reader.i32("an epoch")?) } else { LeaderEpoch::NONE };
        let metadata = reader.string("an offset's metadata")?;
        let commit_timestamp_ms = reader.i64("a timestamp")?;
        let expire_timestamp_ms = if version == 1 { reader.i64("a timestamp")? } else { -1 };
        let mut topic_id = TopicId::ZERO;
        let mut origin = OffsetOrigin::Client;
        let mut notes = None;
        let client_origin = |tag, copied: i64| match (tag, Offset(copied)) {
            (EARLY_TAG, it) => OffsetOrigin::EarlyClient { copied: (copied >= 0).then_some(it) },
            (LATE_TAG, copied) => OffsetOrigin::LateClient { copied },
            _ => OffsetOrigin::Client,
        };
        let mut rest: &[u8] = reader.rest();
        if version == 1 && matches!(rest.len(), 16 | 32) {
            rest.copy_to_slice(&mut topic_id.0);
            if let Some(field) = rest.strip_prefix(&(NOTES_TAG as u32).to_be_bytes()) {
                notes = OffsetNotes::decode(field);
            } else if !rest.is_empty() {
                origin = client_origin(rest.get_u64(), rest.get_i64());
            }
        }
        reader.tagged_fields(|tag, mut field| match (tag, field.len()) {
            (TOPIC_ID_TAG, 16) => field.copy_to_slice(&mut topic_id.0),
            (NOTES_TAG, _) => notes = OffsetNotes::decode(&field),
            (COPIED_TAG, _) => origin = OffsetOrigin::Mirror,
            (EARLY_TAG | LATE_TAG, 8) => origin = client_origin(tag, field.get_i64()),
            _ => {}
        })?;
        Ok(OffsetCommitValue {
            offset,
            leader_epoch,
            metadata,
            commit_timestamp_ms,
            expire_timestamp_ms: (expire_timestamp_ms != -1).then_some(expire_timestamp_ms),
            topic_id,
            origin,
            notes: notes.map(Arc::new),
        })
    }
}

impl GroupMetadataValue {
    /// Returns the size of the encoded value, in bytes.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        let optional = |text: &Option<Arc<str>>| text.as_ref().map_or(0, |text| text.len());
        let head = 2 + 2 + self.protocol_type.len() + 4 + 2 + optional(&self.protocol_name);
        let tail = 2 + optional(&self.leader) + 8 + 4;
        let notes = self.notes.as_deref().map_or(0, AssignmentNotes::encoded_len);
        head + tail + notes + self.members.iter().map(MemberMetadata::encoded_len).sum::<usize>()
    }

    fn encode(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(self.encoded_len());
        value.put_i16(GROUP_METADATA_VALUE);
        Writer::non_flexible(&mut value).string(&self.protocol_type);
        value.put_i32(self.generation_id);
        Writer::non_flexible(&mut value).nullable_string(self.protocol_name.as_deref());
        Writer::non_flexible(&mut value).nullable_string(self.leader.as_deref());
        value.put_i64(self.state_timestamp_ms.unwrap_or(-1));
        value.put_i32(
            i32::try_from(self.members.len()).expect("a group's member count must fit in i32"),
        );
        self.members.iter().for_each(|member| member.encode(&mut value));
        if let Some(notes) = &self.notes {
            notes.write(&mut Writer::non_flexible(&mut value));
        }
        assert_eq!(
            value.len(),
            self.encoded_len(),
            "the encoded group record differs from its computed size"
        );
        value.freeze()
    }

    fn decode(value: &Bytes) -> Result<GroupMetadataValue, RecordError> {
        let (version, mut reader) = versioned(value, "the value of a group record")?;
        let protocol_type = reader.string("a protocol type")?.into();
        let generation_id = reader.i32("a generation")?;
        let protocol_name = reader.nullable_string("a protocol")?.map(Into::into);
        let leader = reader.nullable_string("a leader")?.map(Into::into);
        let state_timestamp_ms = if version >= 2 { reader.i64("a timestamp")? } else { -1 };
        let count = reader.count("the members", MemberMetadata::BYTES_MIN)?;
        let mut members = Vec::with_capacity(count);
        for _ in 0..count {
            members.push(MemberMetadata::decode(&mut reader, version)?);
        }
        reader.tagged_fields(|_, _| ())?;
        if protocol_name.is_none() && !members.is_empty() {
            return Err(RecordError::Invalid { field: "a protocol" });
        }
        Ok(GroupMetadataValue {
            protocol_type,
            generation_id,
            protocol_name,
            leader,
            state_timestamp_ms: (state_timestamp_ms != -1).then_some(state_timestamp_ms),
            members,
            notes: AssignmentNotes::read(&mut reader)?,
        })
    }
}

impl MemberMetadata {
    /// The minimum encoded size of a member in any version.
    const BYTES_MIN: usize = 15;

    fn encoded_len(&self) -> usize {
        let instance_id = self.group_instance_id.as_ref().map_or(0, |id| id.len());
        let names = self.member_id.len() + instance_id + self.client_id.len();
        let bytes = self.client_host.len() + self.subscription.len() + self.assignment.len();
        2 + 2 + 2 + 2 + 4 + 4 + 4 + 4 + names + bytes
    }

    fn encode(&self, value: &mut BytesMut) {
        Writer::non_flexible(value).string(&self.member_id);
        Writer::non_flexible(value).nullable_string(self.group_instance_id.as_deref());
        Writer::non_flexible(value).string(&self.client_id);
        Writer::non_flexible(value).string(&self.client_host);
        value.put_i32(self.rebalance_timeout_ms);
        value.put_i32(self.session_timeout_ms);
        Writer::non_flexible(value).bytes(&self.subscription);
        Writer::non_flexible(value).bytes(&self.assignment);
    }

    fn decode(reader: &mut Reader, version: i16) -> Result<MemberMetadata, RecordError> {
        let member_id = reader.string("a member id")?.into();
        let group_instance_id =
            if version >= 3 { reader.nullable_string("an instance id")? } else { None };
        let group_instance_id = group_instance_id.map(Into::into);
        let client_id = reader.string("a client id")?.into();
        let client_host = reader.string("a client's address")?.into();
        let rebalance = if version >= 1 { reader.i32("a rebalance timeout")? } else { -1 };
        let session_timeout_ms = reader.i32("a session timeout")?;
        let member = MemberMetadata {
            member_id,
            group_instance_id,
            client_id,
            client_host,
            rebalance_timeout_ms: if rebalance == -1 { session_timeout_ms } else { rebalance },
            session_timeout_ms,
            subscription: reader.bytes("a subscription")?,
            assignment: reader.bytes("an assignment")?,
        };
        reader.tagged_fields(|_, _| ())?;
        Ok(member)
    }
}

/// Returns a value's version and a reader for the rest of the value.
fn versioned(value: &Bytes, field: &'static str) -> Result<(i16, Reader), RecordError> {
    let version = Reader::new(value).i16(field)?;
    match version {
        0..=FLEXIBLE_VALUE => {
            let rest = value.slice(2..);
            Ok((version, Reader::with_flexible(rest, version >= FLEXIBLE_VALUE)))
        }
        _ if version > FLEXIBLE_VALUE => Err(RecordError::UnknownVersion { field, version }),
        _ => Err(RecordError::Invalid { field }),
    }
}
