//! Decodes request versions that the kafka-protocol crate lacks: OffsetCommit 10, OffsetFetch 10
//! and TxnOffsetCommit 6, which have topic ids, and ApiVersions 5.
//!
//! The result uses that crate's types, so handlers see the same request type for every version.

use std::collections::BTreeMap;

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ApiVersionsRequest, GroupId, OffsetCommitRequest, OffsetFetchRequest,
        TxnOffsetCommitRequest,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics},
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    protocol::{Decodable, StrBytes},
};

use crate::{
    ApiKey,
    error::{Malformed, RequestError},
    header::text,
    primitive_types::Reader,
    request_schema_check,
};

/// First version of OffsetCommit and OffsetFetch that names topics by id alone.
const IDS_FROM: i16 = 10;
/// First version of TxnOffsetCommit that does so (KIP-1319).
pub const TXN_TOPIC_IDS_FROM: i16 = 6;
/// First version of ApiVersions that names the cluster and the node (KIP-1242).
const INTENDED_NODE_FROM: i16 = 5;

/// A TxnOffsetCommit request of any version.
#[derive(Debug)]
pub struct TxnOffsetCommitWithIds {
    /// Its topics have no names if they have ids.
    pub request: TxnOffsetCommitRequest,
    /// The id of each topic; empty before [`TXN_TOPIC_IDS_FROM`].
    pub topic_ids: Vec<uuid::Uuid>,
}

impl TxnOffsetCommitWithIds {
    /// Checks a request against its schema, then decodes it.
    ///
    /// # Errors
    /// If the request is malformed or too large. The caller must close the connection.
    pub fn decode(version: i16, body: Bytes) -> Result<Self, RequestError> {
        request_schema_check::check(ApiKey::TxnOffsetCommit, version, &body)?;
        let mut topic_ids = Vec::new();
        let request = decode_txn_offset_commit(version, body, |id| topic_ids.push(id))?;
        Ok(TxnOffsetCommitWithIds { request, topic_ids })
    }
}

/// An ApiVersions request of any version, with the ids that its client expects of the node.
pub(crate) struct ApiVersionsWithIds {
    pub request: ApiVersionsRequest,
    pub cluster_id: Option<StrBytes>,
    pub node_id: Option<i32>,
}

/// Decodes an ApiVersions request that has passed the schema check.
pub(crate) fn decode_api_versions(
    version: i16,
    body: Bytes,
) -> Result<ApiVersionsWithIds, Malformed> {
    if version < INTENDED_NODE_FROM {
        let request = by_codec(version, body)?;
        return Ok(ApiVersionsWithIds { request, cluster_id: None, node_id: None });
    }
    let mut fields = FieldReader::new(&body);
    let request = ApiVersionsRequest::default()
        .with_client_software_name(fields.text()?)
        .with_client_software_version(fields.text()?);
    let cluster_id = fields.text_or_null()?;
    let node_id = Some(fields.reader.int32()?).filter(|id| *id != -1);
    let request = request.with_unknown_tagged_fields(fields.tags()?);
    Ok(ApiVersionsWithIds { request, cluster_id, node_id })
}

/// Decodes a TxnOffsetCommit request that has passed the schema check. The crate's type has no
/// field for topic ids, so `on_topic_id` gets them.
pub(crate) fn decode_txn_offset_commit(
    version: i16,
    body: Bytes,
    mut on_topic_id: impl FnMut(uuid::Uuid),
) -> Result<TxnOffsetCommitRequest, Malformed> {
    if version < TXN_TOPIC_IDS_FROM {
        return by_codec(version, body);
    }
    let mut fields = FieldReader::new(&body);
    Ok(TxnOffsetCommitRequest::default()
        .with_transactional_id(fields.text()?.into())
        .with_group_id(GroupId(fields.text()?))
        .with_producer_id(fields.reader.int64()?.into())
        .with_producer_epoch(fields.reader.int16()?)
        .with_generation_id(fields.reader.int32()?)
        .with_member_id(fields.text()?)
        .with_group_instance_id(fields.text_or_null()?)
        .with_topics(fields.list(|fields| {
            on_topic_id(fields.uuid()?);
            Ok(TxnOffsetCommitRequestTopic::default()
                .with_partitions(fields.list(committed_in_transaction)?)
                .with_unknown_tagged_fields(fields.tags()?))
        })?)
        .with_unknown_tagged_fields(fields.tags()?))
}

/// Decodes an OffsetCommit request that has passed the schema check.
pub(crate) fn decode_offset_commit(
    version: i16,
    body: Bytes,
) -> Result<OffsetCommitRequest, Malformed> {
    match version {
        ..IDS_FROM => by_codec(version, body),
        _ => offset_commit(&mut FieldReader::new(&body)),
    }
}

/// Decodes an OffsetFetch request that has passed the schema check.
pub(crate) fn decode_offset_fetch(
    version: i16,
    body: Bytes,
) -> Result<OffsetFetchRequest, Malformed> {
    match version {
        ..IDS_FROM => by_codec(version, body),
        _ => offset_fetch(&mut FieldReader::new(&body)),
    }
}

fn by_codec<R: Decodable>(version: i16, mut body: Bytes) -> Result<R, Malformed> {
    let reason = "the request passed the schema check, but cannot be decoded";
    R::decode(&mut body, version).map_err(|_| Malformed { reason, position: 0 })
}

fn offset_commit(fields: &mut FieldReader<'_>) -> Result<OffsetCommitRequest, Malformed> {
    Ok(OffsetCommitRequest::default()
        .with_group_id(GroupId(fields.text()?))
        .with_generation_id_or_member_epoch(fields.reader.int32()?)
        .with_member_id(fields.text()?)
        .with_group_instance_id(fields.text_or_null()?)
        .with_topics(fields.list(|fields| {
            Ok(OffsetCommitRequestTopic::default()
                .with_topic_id(fields.uuid()?)
                .with_partitions(fields.list(committed)?)
                .with_unknown_tagged_fields(fields.tags()?))
        })?)
        .with_unknown_tagged_fields(fields.tags()?))
}

fn committed(fields: &mut FieldReader<'_>) -> Result<OffsetCommitRequestPartition, Malformed> {
    Ok(OffsetCommitRequestPartition::default()
        .with_partition_index(fields.reader.int32()?)
        .with_committed_offset(fields.reader.int64()?)
        .with_committed_leader_epoch(fields.reader.int32()?)
        .with_committed_metadata(fields.text_or_null()?)
        .with_unknown_tagged_fields(fields.tags()?))
}

fn committed_in_transaction(
    fields: &mut FieldReader<'_>,
) -> Result<TxnOffsetCommitRequestPartition, Malformed> {
    let partition = committed(fields)?;
    Ok(TxnOffsetCommitRequestPartition::default()
        .with_partition_index(partition.partition_index)
        .with_committed_offset(partition.committed_offset)
        .with_committed_leader_epoch(partition.committed_leader_epoch)
        .with_committed_metadata(partition.committed_metadata)
        .with_unknown_tagged_fields(partition.unknown_tagged_fields))
}

fn offset_fetch(fields: &mut FieldReader<'_>) -> Result<OffsetFetchRequest, Malformed> {
    Ok(OffsetFetchRequest::default()
        .with_groups(fields.list(|fields| {
            Ok(OffsetFetchRequestGroup::default()
                .with_group_id(GroupId(fields.text()?))
                .with_member_id(fields.text_or_null()?)
                .with_member_epoch(fields.reader.int32()?)
                .with_topics(fields.list_or_null(|fields| {
                    Ok(OffsetFetchRequestTopics::default()
                        .with_topic_id(fields.uuid()?)
                        .with_partition_indexes(fields.list(|fields| fields.reader.int32())?)
                        .with_unknown_tagged_fields(fields.tags()?))
                })?)
                .with_unknown_tagged_fields(fields.tags()?))
        })?)
        .with_require_stable(fields.reader.int8()? != 0)
        .with_unknown_tagged_fields(fields.tags()?))
}

/// Reads the fields of a flexible request in wire order.
struct FieldReader<'a> {
    body: &'a Bytes,
    reader: Reader<'a>,
}

impl<'a> FieldReader<'a> {
    fn new(body: &'a Bytes) -> FieldReader<'a> {
        FieldReader { body, reader: Reader::new(body) }
    }

    fn text(&mut self) -> Result<StrBytes, Malformed> {
        let range = self.reader.required_string(true)?;
        text(self.body.slice(range))
    }

    fn text_or_null(&mut self) -> Result<Option<StrBytes>, Malformed> {
        let range = self.reader.string(true)?;
        range.map(|range| text(self.body.slice(range))).transpose()
    }

    fn uuid(&mut self) -> Result<uuid::Uuid, Malformed> {
        self.reader.array().map(uuid::Uuid::from_bytes)
    }

    fn list<T>(
        &mut self,
        item: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Vec<T>, Malformed> {
        let list = self.list_or_null(item)?;
        list.ok_or_else(|| self.reader.malformed("a non-nullable array is null"))
    }

    fn list_or_null<T>(
        &mut self,
        mut item: impl FnMut(&mut Self) -> Result<T, Malformed>,
    ) -> Result<Option<Vec<T>>, Malformed> {
        let Some(count) = self.reader.count_of(true, 1)? else { return Ok(None) };
        let mut items = Vec::with_capacity(count);
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(Some(items))
    }

    /// Reads a tag section, keeping all fields as unknown tagged fields.
    fn tags(&mut self) -> Result<BTreeMap<i32, Bytes>, Malformed> {
        let (body, mut tags) = (self.body, BTreeMap::new());
        self.reader.tagged_fields(|tag, reader| {
            let start = reader.position();
            tags.insert(tag as i32, body.slice(start..start + reader.remaining()));
            Ok(())
        })?;
        Ok(tags)
    }
}
