//! The records of `__transaction_state`, in Kafka's format so that Kafka's tools can read them.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tidelog_types::transaction_messages::{
    ProducerIdAndEpoch, TransactionResult, TransactionVersion,
};
use tidelog_types::{ProducerEpoch, ProducerId};

use super::metadata::{TransactionMetadata, is_exhausted, sorted_distinct};
use super::request::{TopicPartition, TransactionState};
use crate::record::RecordError;
use crate::record::reader::Reader;
use crate::record::writer::Writer;

const KEY_VERSION: i16 = 0;
/// The first value version with compact lengths and tagged fields, and the newest supported.
const VALUE_VERSION: i16 = 1;

const PREVIOUS_PRODUCER_ID_TAG: u64 = 0;
const NEXT_PRODUCER_ID_TAG: u64 = 1;
const CLIENT_TRANSACTION_VERSION_TAG: u64 = 2;
/// Kafka uses tag 3 for two-phase commit.
const LAST_PRODUCER_EPOCH_TAG: u64 = 4;
/// Tidelog's own field, far above Kafka's tags.
const UNCLEAN_ELECTIONS_TAG: u64 = 10_000;

/// An upper bound on the bytes of a key and a value, excluding the id and the topics.
const FIXED_BYTES_MAX: usize = 80;
/// An upper bound on the bytes of a topic in a value, excluding its name and its partitions.
const TOPIC_BYTES_MAX: usize = 9;

/// A record of `__transaction_state`. It replaces all earlier records of its id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionRecord {
    /// The transactional id.
    pub transactional_id: Arc<str>,
    /// The id's state, or `None` for a tombstone.
    pub value: Option<TransactionMetadata>,
}

impl TransactionRecord {
    /// Encodes the record's key and value for the log.
    #[must_use]
    pub fn encode(&self) -> (Bytes, Option<Bytes>) {
        let mut key = BytesMut::with_capacity(2 + 2 + self.transactional_id.len());
        key.put_i16(KEY_VERSION);
        Writer::non_flexible(&mut key).string(&self.transactional_id);
        (key.freeze(), self.value.as_ref().map(encode_value))
    }

    /// Decodes a record from the log. Unknown tagged fields and trailing bytes are ignored.
    ///
    /// # Errors
    /// If the key or the value has an unknown version or doesn't match its format. Lengths are
    /// checked against the input before anything is allocated.
    pub fn decode(key: &Bytes, value: Option<&Bytes>) -> Result<TransactionRecord, RecordError> {
        let mut reader = Reader::new(key);
        let version = reader.i16("the version of a key")?;
        if version != KEY_VERSION {
            return Err(RecordError::UnknownVersion {
                field: "the key of a transaction record",
                version,
            });
        }
        Ok(TransactionRecord {
            transactional_id: reader.string("a transactional id")?.into(),
            value: value.map(decode_value).transpose()?,
        })
    }
}

/// Returns an upper bound on the key and value of a record with these partitions, in any state.
pub(super) fn encoded_len_max(transactional_id: &str, partitions: &[TopicPartition]) -> usize {
    let topics = by_topic(partitions).map(|topic| TOPIC_BYTES_MAX + topic[0].topic.len());
    FIXED_BYTES_MAX + transactional_id.len() + topics.sum::<usize>() + 4 * partitions.len()
}

fn by_topic(partitions: &[TopicPartition]) -> impl Iterator<Item = &[TopicPartition]> {
    partitions.chunk_by(|a, b| a.topic == b.topic)
}

fn encode_value(metadata: &TransactionMetadata) -> Bytes {
    assert!(metadata.partitions.is_sorted(), "a transaction's partitions are not sorted");
    let len_max = encoded_len_max("", &metadata.partitions);
    let mut value = BytesMut::with_capacity(len_max);
    value.put_i16(VALUE_VERSION);
    value.put_i64(metadata.producer.id.0);
    value.put_i16(metadata.producer.epoch.0);
    value.put_i32(metadata.timeout_ms);
    value.put_i8(metadata.state as i8);
    if metadata.state == TransactionState::Empty {
        put_uvarint(&mut value, 0); // a null array
    } else {
        encode_partitions(&mut value, &metadata.partitions);
    }
    value.put_i64(metadata.update_time_ms);
    value.put_i64(metadata.start_time_ms);
    encode_tagged_fields(&mut value, metadata);
    assert!(
        value.len() <= len_max,
        "a transaction record has {} bytes; the computed maximum is {len_max}",
        value.len()
    );
    value.freeze()
}

fn encode_partitions(value: &mut BytesMut, partitions: &[TopicPartition]) {
    put_uvarint(value, by_topic(partitions).count() as u64 + 1);
    for topic in by_topic(partitions) {
        Writer::new(value, true).string(&topic[0].topic);
        put_uvarint(value, topic.len() as u64 + 1);
        topic.iter().for_each(|partition| value.put_i32(partition.partition));
        put_uvarint(value, 0); // no tagged fields
    }
}

fn encode_tagged_fields(value: &mut BytesMut, metadata: &TransactionMetadata) {
    let previous_id = metadata.last_producer.map(|last| last.id.0.to_be_bytes());
    let next_id = metadata.next_producer_id.map(|id| id.0.to_be_bytes());
    let version = (metadata.version == TransactionVersion::V2).then_some(2_i16.to_be_bytes());
    let last_epoch = metadata.last_producer.map(|last| last.epoch.0.to_be_bytes());
    let elections = metadata.unclean_elections.map(i32::to_be_bytes);
    let fields = [
        previous_id.as_ref().map(|field| (PREVIOUS_PRODUCER_ID_TAG, &field[..])),
        next_id.as_ref().map(|field| (NEXT_PRODUCER_ID_TAG, &field[..])),
        version.as_ref().map(|field| (CLIENT_TRANSACTION_VERSION_TAG, &field[..])),
        last_epoch.as_ref().map(|field| (LAST_PRODUCER_EPOCH_TAG, &field[..])),
        elections.as_ref().map(|field| (UNCLEAN_ELECTIONS_TAG, &field[..])),
    ];
    put_uvarint(value, fields.iter().flatten().count() as u64);
    for (tag, field) in fields.into_iter().flatten() {
        put_uvarint(value, tag);
        put_uvarint(value, field.len() as u64);
        value.put_slice(field);
    }
}

fn put_uvarint(value: &mut BytesMut, number: u64) {
    Writer::new(value, true).uvarint(number);
}

fn decode_value(value: &Bytes) -> Result<TransactionMetadata, RecordError> {
    const FIELD: &str = "the value of a transaction record";
    let version = Reader::new(value).i16(FIELD)?;
    if !(0..=VALUE_VERSION).contains(&version) {
        return Err(RecordError::UnknownVersion { field: FIELD, version });
    }
    let mut reader = Reader::with_flexible(value.slice(2..), version == VALUE_VERSION);
    let id = ProducerId(reader.i64("a producer id")?);
    let epoch = ProducerEpoch(reader.i16("a producer epoch")?);
    let mut metadata = TransactionMetadata {
        producer: ProducerIdAndEpoch { id, epoch },
        last_producer: None,
        next_producer_id: None,
        timeout_ms: reader.i32("a transaction timeout")?,
        state: decode_state(&mut reader)?,
        partitions: decode_partitions(&mut reader)?,
        unclean_elections: None,
        update_time_ms: reader.i64("a timestamp")?,
        start_time_ms: reader.i64("a timestamp")?,
        version: TransactionVersion::V1,
    };
    decode_tagged_fields(&mut reader, &mut metadata)?;
    check_consistent(&metadata).map_err(|field| RecordError::Invalid { field })?;
    Ok(metadata)
}

/// Rejects a state that no coordinator writes, and names the field at fault.
fn check_consistent(metadata: &TransactionMetadata) -> Result<(), &'static str> {
    let producer = metadata.producer;
    let rotates = metadata.next_producer_id.is_some();
    if producer.id.0 < 0 || producer.epoch.0 < 0 {
        Err("a transaction's producer")
    } else if !metadata.is_unfinished() && !metadata.partitions.is_empty() {
        Err("a finished transaction with partitions")
    } else if metadata.next_producer_id == Some(producer.id)
        || (rotates && !(metadata.is_prepared() && is_exhausted(producer)))
    {
        Err("the next producer id")
    } else if is_exhausted(producer)
        && !rotates
        && metadata.result() != Some(TransactionResult::Abort)
    {
        // Only an abort by the coordinator exhausts the epochs without a next producer id.
        Err("a producer epoch")
    } else {
        Ok(())
    }
}

fn decode_state(reader: &mut Reader) -> Result<TransactionState, RecordError> {
    const FIELD: &str = "a transaction's state";
    let code = reader.i8(FIELD)?;
    let state = TransactionState::ALL.into_iter().find(|state| *state as i8 == code);
    state.ok_or(RecordError::Invalid { field: FIELD })
}

fn decode_partitions(reader: &mut Reader) -> Result<Arc<[TopicPartition]>, RecordError> {
    let mut partitions = Vec::new();
    for _ in 0..reader.nullable_count("the topics", 3)?.unwrap_or(0) {
        let topic: Arc<str> = reader.string("a topic")?.into();
        for _ in 0..reader.count("the partitions", 4)? {
            let partition = reader.i32("a partition")?;
            partitions.push(TopicPartition { topic: topic.clone(), partition });
        }
        reader.tagged_fields(|_, _| ())?;
    }
    Ok(sorted_distinct(partitions))
}

fn decode_tagged_fields(
    reader: &mut Reader,
    metadata: &mut TransactionMetadata,
) -> Result<(), RecordError> {
    let (mut previous_id, mut last_epoch) = (None, None);
    reader.tagged_fields(|tag, field| {
        let id = field[..].try_into().ok().map(|bytes| ProducerId(i64::from_be_bytes(bytes)));
        let short = field[..].try_into().ok().map(i16::from_be_bytes);
        match tag {
            PREVIOUS_PRODUCER_ID_TAG => previous_id = id,
            NEXT_PRODUCER_ID_TAG => metadata.next_producer_id = id.filter(|id| id.0 >= 0),
            CLIENT_TRANSACTION_VERSION_TAG if short >= Some(2) => {
                metadata.version = TransactionVersion::V2;
            }
            LAST_PRODUCER_EPOCH_TAG => last_epoch = short.map(ProducerEpoch),
            UNCLEAN_ELECTIONS_TAG => {
                metadata.unclean_elections = field[..].try_into().ok().map(i32::from_be_bytes);
            }
            _ => {}
        }
    })?;
    metadata.last_producer =
        previous_id.zip(last_epoch).map(|(id, epoch)| ProducerIdAndEpoch { id, epoch });
    Ok(())
}
