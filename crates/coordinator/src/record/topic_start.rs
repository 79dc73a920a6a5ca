//! Tidelog's own record of how a group found a topic. Kafka's tools skip its key version.

use std::{collections::BTreeSet, sync::Arc};

use bytes::{BufMut, Bytes, BytesMut};
use tidelog_types::TopicId;

use super::{GroupRecord, RecordError, reader::Reader, writer::Writer};

pub(super) const KEY_VERSION: i16 = 10_005;
const VALUE_VERSION: i16 = 0;
/// The most that a value needs besides its partitions.
const FIXED_BYTES_MAX: usize = 18;

/// What decides where a group starts in those partitions of a topic that have no offset.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TopicStart {
    /// Whether an offset of the topic was deleted or has expired, so that it isn't new any more.
    pub(crate) has_lost_offsets: bool,
    /// The partitions that were empty while the group subscribed to the topic.
    pub(crate) empty_partitions: BTreeSet<i32>,
    /// When the topic had no offset, but records that the group would read from their start. In
    /// milliseconds since the epoch.
    pub(crate) records_found_ms: Option<i64>,
    /// Whether the group then kept committing only in other topics.
    pub(crate) is_never_committed: bool,
}

impl TopicStart {
    pub(crate) fn encoded_len_max(&self) -> usize {
        FIXED_BYTES_MAX + 4 * self.empty_partitions.len()
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut value = BytesMut::with_capacity(self.encoded_len_max());
        value.put_i16(VALUE_VERSION);
        value.put_u8(self.has_lost_offsets.into());
        value.put_u8(self.is_never_committed.into());
        value.put_i64(self.records_found_ms.unwrap_or(-1));
        let mut writer = Writer::new(&mut value, true);
        writer.list(self.empty_partitions.iter(), |writer, index| writer.i32(*index));
        writer.no_tags();
        value.freeze()
    }

    fn decode(value: &Bytes) -> Result<TopicStart, RecordError> {
        let field = "a group's start in a topic";
        let mut reader = Reader::with_flexible(value.clone(), true);
        let version = reader.i16(field)?;
        if version != VALUE_VERSION {
            return Err(RecordError::UnknownVersion { field, version });
        }
        let has_lost_offsets = reader.i8(field)? != 0;
        let is_never_committed = reader.i8(field)? != 0;
        let records_found_ms = Some(reader.i64(field)?).filter(|ms| *ms >= 0);
        let empty_partitions = reader.list(field, |reader| reader.i32(field))?;
        reader.tagged_fields(|_, _| ())?;
        Ok(TopicStart { has_lost_offsets, empty_partitions, records_found_ms, is_never_committed })
    }
}

pub(super) fn encode_key(group_id: &str, topic_id: TopicId) -> Bytes {
    let mut key = BytesMut::new();
    key.put_i16(KEY_VERSION);
    let mut writer = Writer::non_flexible(&mut key);
    writer.string(group_id);
    writer.raw(&topic_id.0);
    key.freeze()
}

/// Decodes a record whose key version has been read.
pub(super) fn decode(key: &mut Reader, value: Option<&Bytes>) -> Result<GroupRecord, RecordError> {
    Ok(GroupRecord::TopicStart {
        group_id: key.string("a group id")?.into(),
        topic_id: key.uuid("a topic id")?,
        value: value.map(TopicStart::decode).transpose()?.map(Arc::new),
    })
}
