//! The messages of share groups in the versions that the kafka-protocol crate lacks: ShareFetch 2,
//! ShareAcknowledge 2 and DescribeShareGroupOffsets 1.
//!
//! The two requests only add flags at one position. The responses are written here in all versions.

use std::{collections::BTreeMap, ops::Range};

use bytes::Bytes;
use kafka_protocol::{messages::DescribeShareGroupOffsetsResponse, protocol::Decodable};
use tidelog_types::{
    Entry, ErrorCode, Offset, TopicIdPartition,
    share_messages::{AcknowledgeType, Acknowledgement, AcquiredRecords},
};

use crate::{
    ApiKey,
    encoded_response::{Outgoing, begin_frame},
    error::Malformed,
    header::{RequestHeader, decode_request_header},
    leader_hint::{CurrentLeader, NodeEndpoint},
    primitive_types::{Reader, Writer as _},
};

/// The first version of ShareFetch and ShareAcknowledge that can renew locks (KIP-1222).
const RENEW_FROM: i16 = 2;
/// The first version of DescribeShareGroupOffsets that reports the lag (KIP-1226).
const LAG_FROM: i16 = 1;

/// The fields that version 2 adds to ShareFetch and ShareAcknowledge.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ShareFlags {
    /// Whether `max_records` also holds within a batch (KIP-1206).
    pub has_record_limit: bool,
    /// Whether the request renews locks. It then fetches nothing.
    pub renews: bool,
}

/// A ShareFetch or ShareAcknowledge response.
#[derive(Debug, Default)]
pub struct ShareResponse {
    /// The time for which the client is throttled.
    pub throttle_time_ms: i32,
    /// The error of the whole request, and its message.
    pub error: Option<(ErrorCode, String)>,
    /// The group's `share.record.lock.duration.ms`.
    pub lock_duration_ms: i32,
    /// The partitions that have records, errors or acknowledgements.
    pub partitions: BTreeMap<TopicIdPartition, SharePartitionResponse>,
    /// The addresses of the current leaders that the partitions name.
    pub node_endpoints: Vec<NodeEndpoint>,
}

/// One partition of a [`ShareResponse`].
#[derive(Debug, Default)]
pub struct SharePartitionResponse {
    /// The reason why nothing could be fetched.
    pub fetch_error: Option<ErrorCode>,
    /// The message of that error, if its code doesn't say enough.
    pub fetch_message: Option<String>,
    /// The reason why the acknowledgements are not confirmed.
    pub acknowledge_error: Option<ErrorCode>,
    /// The leader, if the client has contacted another broker.
    pub current_leader: Option<CurrentLeader>,
    /// The batches that hold the acquired records. They may hold others too.
    pub batches: Vec<Entry>,
    /// The records that are locked for the client.
    pub acquired: Vec<AcquiredRecords>,
}

impl ShareFlags {
    /// Reads the flags of a request.
    ///
    /// # Errors
    /// If the request ends before them.
    pub fn of(api: ApiKey, version: i16, body: &[u8]) -> Result<ShareFlags, Malformed> {
        Ok(match body[flag_range(api, version, body)?] {
            [mode, renews] => ShareFlags { has_record_limit: mode == 1, renews: renews != 0 },
            [renews] => ShareFlags { has_record_limit: false, renews: renews != 0 },
            _ => ShareFlags::default(),
        })
    }
}

/// Decodes a request that has passed the schema check, without its [`ShareFlags`].
pub(crate) fn decode<R: Decodable>(api: ApiKey, version: i16, body: &[u8]) -> Result<R, Malformed> {
    let flags = flag_range(api, version, body)?;
    let mut rest = Bytes::from([&body[..flags.start], &body[flags.end..]].concat());
    let reason = "the request passed the schema check, but cannot be decoded";
    R::decode(&mut rest, RENEW_FROM - 1).map_err(|_| Malformed { reason, position: 0 })
}

/// Returns the bytes of a request that hold its [`ShareFlags`]. In version 1, that is the empty
/// range at which version 2 inserts them.
///
/// # Errors
/// If the request ends before them.
pub fn flag_range(api: ApiKey, version: i16, body: &[u8]) -> Result<Range<usize>, Malformed> {
    let (numbers, flags) = if api == ApiKey::ShareFetch { (6, 2) } else { (1, 1) };
    let mut reader = Reader::new(body);
    reader.string(true)?; // the group id
    reader.string(true)?; // the member id
    reader.take(numbers * size_of::<i32>())?;
    reader.range(if version >= RENEW_FROM { flags } else { 0 })
}

/// Converts a ShareFetch frame of version 1, with its length prefix, to version 2 in `record_limit`
/// mode. The response is the same in both. Returns `None` if the frame is malformed.
#[must_use]
pub fn with_record_limit(frame: &Bytes) -> Option<Bytes> {
    let (_, body) = decode_request_header(frame.slice_ref(frame.get(4..)?)).ok()?;
    let position = frame.len() - body.len() + flag_range(ApiKey::ShareFetch, 1, &body).ok()?.start;
    let mut converted = [&frame[..position], &[1, 0], &frame[position..]].concat();
    let length = u32::try_from(converted.len() - 4).ok()?;
    converted[..4].copy_from_slice(&length.to_be_bytes());
    converted[6..8].copy_from_slice(&RENEW_FROM.to_be_bytes());
    Some(converted.into())
}

/// Converts a partition's batches of `(first offset, last offset, types)`. A batch has one type for
/// all its offsets, or one for each. Returns `None` unless the batches are valid and ascending.
pub fn acknowledgements<'a>(
    batches: impl Iterator<Item = (i64, i64, &'a [i8])>,
    flags: ShareFlags,
) -> Option<Vec<Acknowledgement>> {
    use AcknowledgeType::{Accept, Gap, Reject, Release, Renew};
    let (mut all, mut next) = (Vec::new(), 0);
    for (first, last, types) in batches {
        let end = last.checked_add(1).filter(|_| (next..=last).contains(&first))?;
        if types.len() != 1 && types.len() as i64 != end - first {
            return None;
        }
        next = first;
        for run in types.chunk_by(PartialEq::eq) {
            let kind = [Gap, Accept, Release, Reject, Renew].get(usize::try_from(run[0]).ok()?);
            let kind = *kind.filter(|kind| **kind != Renew || flags.renews)?;
            let run_end = if types.len() == 1 { end } else { next + run.len() as i64 };
            all.push(Acknowledgement { offsets: Offset(next)..Offset(run_end), kind });
            next = run_end;
        }
    }
    Some(all)
}

impl ShareResponse {
    /// Returns the size of all record batches.
    #[must_use]
    pub fn record_bytes(&self) -> usize {
        self.partitions.values().flat_map(|it| &it.batches).map(Entry::len).sum()
    }

    /// Encodes the response for the request's API and version.
    #[must_use]
    pub fn encode(&self, request: &RequestHeader) -> Outgoing {
        let RequestHeader { api_key, api_version, correlation_id, .. } = *request;
        let is_fetch = api_key == ApiKey::ShareFetch;
        let items: usize = self.partitions.values().map(|it| 2 + it.acquired.len()).sum();
        let capacity = self.record_bytes() + 32 * (1 + items);
        let mut frame = begin_frame(api_key, api_version, correlation_id, capacity);
        frame.put_int32(self.throttle_time_ms);
        frame.put_int16(self.error.as_ref().map_or(0, |(code, _)| code.code()));
        frame.put_string(true, self.error.as_ref().map(|(_, message)| message.as_str()));
        if is_fetch || api_version >= RENEW_FROM {
            frame.put_int32(self.lock_duration_ms);
        }
        let partitions: Vec<_> = self.partitions.iter().collect();
        let topics: Vec<_> = partitions.chunk_by(|a, b| a.0.topic_id == b.0.topic_id).collect();
        put_structs(&mut frame, &topics, |frame, topic| {
            frame.raw(&topic[0].0.topic_id.0);
            put_structs(frame, topic, |frame, (id, it)| it.encode(id.partition, is_fetch, frame));
        });
        put_structs(&mut frame, &self.node_endpoints, |frame, node| {
            frame.put_int32(node.node_id.0);
            frame.put_string(true, Some(&node.host));
            frame.put_int32(node.port);
            frame.put_string(true, node.rack.as_deref());
        });
        frame.put_no_tagged_fields(true);
        Outgoing::from_frame(frame)
    }
}

impl SharePartitionResponse {
    fn encode(&self, index: i32, is_fetch: bool, frame: &mut Vec<u8>) {
        frame.put_int32(index);
        let fetch_error = is_fetch.then_some((self.fetch_error, self.fetch_message.as_deref()));
        for (error, message) in fetch_error.into_iter().chain([(self.acknowledge_error, None)]) {
            frame.put_int16(error.map_or(0, ErrorCode::code));
            frame.put_string(true, message);
        }
        frame.put_int32(self.current_leader.as_ref().map_or(-1, |it| it.leader_id.0));
        frame.put_int32(self.current_leader.as_ref().map_or(-1, |it| it.leader_epoch.0));
        frame.put_no_tagged_fields(true);
        if !is_fetch {
            return;
        }
        frame.put_count(true, Some(self.batches.iter().map(Entry::len).sum()));
        for batch in &self.batches {
            frame.raw(&batch.header[..]);
            frame.raw(&batch.records);
        }
        put_structs(frame, &self.acquired, |frame, acquired| {
            frame.put_int64(acquired.offsets.start.0);
            frame.put_int64(acquired.offsets.end.0 - 1);
            frame.put_int16(acquired.delivery_count);
        });
    }
}

/// The tag under which a partition of a DescribeShareGroupOffsets response holds its lag, as an
/// INT64. Version 0 sends it so, for Tidelog's own commands. Version 1 has a field for it.
pub const LAG_TAG: i32 = 10_000;

/// Returns the lag that a partition has under [`LAG_TAG`].
#[must_use]
pub fn tagged_lag(tagged_fields: &BTreeMap<i32, Bytes>) -> Option<i64> {
    Some(i64::from_be_bytes(*tagged_fields.get(&LAG_TAG)?.first_chunk()?))
}

/// Encodes a DescribeShareGroupOffsets response, or returns `None` if the codec has its version.
#[must_use]
pub fn encode_offsets(
    request: &RequestHeader,
    response: &DescribeShareGroupOffsetsResponse,
) -> Option<Outgoing> {
    let RequestHeader { api_key, api_version, correlation_id, .. } = *request;
    let mut frame =
        (api_version >= LAG_FROM).then(|| begin_frame(api_key, api_version, correlation_id, 0))?;
    frame.put_int32(response.throttle_time_ms);
    put_structs(&mut frame, &response.groups, |frame, group| {
        frame.put_string(true, Some(group.group_id.as_str()));
        put_structs(frame, &group.topics, |frame, topic| {
            frame.put_string(true, Some(topic.topic_name.as_str()));
            frame.raw(topic.topic_id.as_bytes());
            put_structs(frame, &topic.partitions, |frame, partition| {
                frame.put_int32(partition.partition_index);
                frame.put_int64(partition.start_offset);
                frame.put_int32(partition.leader_epoch);
                frame.put_int64(tagged_lag(&partition.unknown_tagged_fields).unwrap_or(-1));
                frame.put_int16(partition.error_code);
                frame.put_string(true, partition.error_message.as_deref());
            });
        });
        frame.put_int16(group.error_code);
        frame.put_string(true, group.error_message.as_deref());
    });
    frame.put_no_tagged_fields(true);
    Some(Outgoing::from_frame(frame))
}

fn put_structs<T>(frame: &mut Vec<u8>, items: &[T], put: impl Fn(&mut Vec<u8>, &T)) {
    frame.put_count(true, Some(items.len()));
    for item in items {
        put(frame, item);
        frame.put_no_tagged_fields(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use AcknowledgeType::{Accept, Reject};

    #[test]
    fn acknowledgements_are_merged_into_runs_and_invalid_ones_are_rejected() {
        let convert = |batches: &[(i64, i64, &[i8])]| {
            let all = acknowledgements(batches.iter().copied(), ShareFlags::default())?;
            Some(all.iter().map(|it| (it.offsets.start.0, it.offsets.end.0, it.kind)).collect())
        };
        let expected = vec![(0, 10, Accept), (12, 14, Accept), (14, 15, Reject)];
        assert_eq!(convert(&[(0, 9, &[1]), (12, 14, &[1, 1, 3])]), Some(expected));
        let invalid: [&[(i64, i64, &[i8])]; 8] = [
            &[(1, 0, &[1])],
            &[(-1, 0, &[1])],
            &[(0, i64::MAX, &[1])],
            &[(0, 0, &[])],
            &[(0, 2, &[1, 1])],
            &[(0, 0, &[5])],
            &[(0, 0, &[4])], // a renewal without the flag
            &[(0, 5, &[1]), (3, 6, &[1])],
        ];
        invalid.into_iter().for_each(|batches| assert_eq!(convert(batches), None, "{batches:?}"));
    }
}
