//! The messages of Streams groups (KIP-1071), which the kafka-protocol crate lacks.
//!
//! Warm-up tasks and topology descriptions are always absent from a response.

mod fields;

use std::time::Duration;

use tidelog_types::{
    ErrorCode,
    streams_messages::{
        DescribedStreamsGroup, STICKY_ASSIGNOR, StreamsHeartbeat, StreamsHeartbeatResult, Tasks,
    },
};

pub(crate) use self::fields::memory_max;
use self::fields::{Decoder, Write as _};
use crate::{
    RequestHeader,
    encoded_response::{Outgoing, begin_frame},
    error::Malformed,
    primitive_types::Writer as _,
};

/// The version of ConsumerGroupDescribe whose request equals that of StreamsGroupDescribe 0.
pub const TWIN_VERSION: i16 = 0;
/// The first version of both APIs with the fields of Kafka 4.4.
const DESCRIPTIONS_FROM: i16 = 1;
/// The value of `authorized_operations` that means "not requested".
const AUTHORIZED_OPERATIONS_OMITTED: i32 = i32::MIN;
/// The tag under which a described group says why it is not ready, for Tidelog's own commands.
const NOT_READY_TAG: u32 = 10_000;

/// A StreamsGroupHeartbeat response.
#[derive(Debug, Default)]
pub struct HeartbeatResponse {
    /// The error code.
    pub error_code: i16,
    /// The message of the error.
    pub error_message: Option<String>,
    /// The member id from the request.
    pub member_id: String,
    /// The time until the member's next heartbeat.
    pub interval: Duration,
    /// The group's `streams.task.offset.interval.ms`.
    pub task_offset_interval_ms: u32,
    /// The group's `streams.acceptable.recovery.lag`, unless there is an error.
    pub recovery_lag: Option<i64>,
    /// The coordinator's result.
    pub result: StreamsHeartbeatResult,
}

/// A StreamsGroupDescribe request.
#[derive(Debug, PartialEq, Eq)]
pub struct DescribeRequest {
    /// The groups to describe.
    pub group_ids: Vec<String>,
    /// Whether the response lists the client's rights on each group.
    pub with_operations: bool,
    /// Whether the client wants the processors of each topology, which Tidelog doesn't store.
    pub with_description: bool,
}

/// One group of a StreamsGroupDescribe response.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct GroupDescription {
    /// The error code.
    pub error_code: i16,
    /// The message of the error.
    pub error_message: Option<String>,
    /// The group id from the request.
    pub group_id: String,
    /// The group, which is empty after an error.
    pub group: DescribedStreamsGroup,
    /// The client's rights on the group, if it has requested them.
    pub authorized_operations: Option<i32>,
}

/// Decodes a StreamsGroupHeartbeat request of either version. The client's id and host stay empty.
///
/// # Errors
/// If the request is malformed. The caller must close the connection.
pub fn decode_heartbeat(body: &[u8]) -> Result<StreamsHeartbeat, Malformed> {
    let mut from = Decoder::new(body);
    let heartbeat = StreamsHeartbeat {
        group_id: from.read()?,
        member_id: from.read()?,
        member_epoch: from.read()?,
        endpoint_epoch: from.read()?,
        instance_id: from.nullable()?,
        rack_id: from.nullable()?,
        rebalance_timeout_ms: Some(from.read::<i32>()?).filter(|ms| *ms >= 0),
        topology: from.nullable_struct(Decoder::read)?,
        active_tasks: from.nullable()?,
        standby_tasks: from.nullable()?,
        warmup_tasks: from.nullable()?,
        process_id: from.nullable()?,
        endpoint: from.nullable_struct(Decoder::read)?,
        client_tags: from.nullable()?,
        task_offsets: from.nullable()?,
        task_end_offsets: from.nullable()?,
        shutdown_application: from.read()?,
        ..StreamsHeartbeat::default()
    };
    from.end_struct(heartbeat)
}

/// Decodes only the group id of a StreamsGroupTopologyDescriptionUpdate request.
///
/// # Errors
/// If the id is malformed. The caller must close the connection.
pub fn decode_description_group(body: &[u8]) -> Result<String, Malformed> {
    Decoder::new(body).read()
}

/// Encodes a StreamsGroupTopologyDescriptionUpdate response. Kafka's tests match its message.
#[must_use]
pub fn encode_description_refusal(request: &RequestHeader, error_code: i16) -> Outgoing {
    let message = "The broker has no streams group topology description plugin configured.";
    let mut frame = begin_response(request);
    frame.put_int16(error_code);
    frame.put_string(true, (error_code == ErrorCode::UnsupportedVersion.code()).then_some(message));
    frame.put_no_tagged_fields(true);
    Outgoing::from_frame(frame)
}

impl HeartbeatResponse {
    /// Encodes the response in the request's version.
    #[must_use]
    pub fn encode(&self, request: &RequestHeader) -> Outgoing {
        let (result, mut frame) = (&self.result, begin_response(request));
        let (to, assignment) = (&mut frame, result.assignment.as_ref());
        let is_extended = request.api_version >= DESCRIPTIONS_FROM;
        to.put_int16(self.error_code);
        self.error_message.write(to);
        self.member_id.write(to);
        to.put_int32(result.member_epoch);
        to.put_int32(self.interval.as_millis() as i32);
        if !is_extended {
            to.put_int32(self.recovery_lag.unwrap_or(0).try_into().unwrap_or(i32::MAX));
        }
        to.put_int32(self.task_offset_interval_ms.cast_signed());
        if is_extended {
            to.put_int64(self.recovery_lag.unwrap_or(-1));
        }
        result.statuses.write(to);
        assignment.map(|it| &it.active).write(to);
        assignment.map(|it| &it.standby).write(to);
        assignment.map(|_| Tasks::new()).write(to);
        if is_extended {
            to.push(0); // no topology description is required
        }
        to.put_int32(result.endpoint_epoch);
        result.endpoints.write(to);
        to.put_no_tagged_fields(true);
        Outgoing::from_frame(frame)
    }
}

impl DescribeRequest {
    /// Decodes a request.
    ///
    /// # Errors
    /// If the request is malformed. The caller must close the connection.
    pub fn decode(version: i16, body: &[u8]) -> Result<DescribeRequest, Malformed> {
        let mut from = Decoder::new(body);
        let request = DescribeRequest {
            group_ids: from.read()?,
            with_operations: from.read()?,
            with_description: version >= DESCRIPTIONS_FROM && from.read()?,
        };
        from.end_struct(request)
    }

    /// Encodes the response to this request.
    #[must_use]
    pub fn encode_response(&self, header: &RequestHeader, groups: &[GroupDescription]) -> Outgoing {
        let mut frame = begin_response(header);
        frame.put_count(true, Some(groups.len()));
        for group in groups {
            group.encode(header.api_version, self.with_description, &mut frame);
        }
        frame.put_no_tagged_fields(true);
        Outgoing::from_frame(frame)
    }
}

impl GroupDescription {
    /// Decodes the first group of a response in version 0. `frame` begins with its header.
    ///
    /// # Errors
    /// If the response is malformed.
    pub fn decode_first(frame: &[u8]) -> Result<GroupDescription, Malformed> {
        let mut from = Decoder::new(frame);
        from.reader.int32()?; // correlation id
        from.reader.skip_tagged_fields()?;
        from.reader.int32()?; // throttle time
        from.reader.required_count(true)?;
        let mut first = GroupDescription {
            error_code: from.read()?,
            error_message: from.nullable()?,
            group_id: from.read()?,
            group: DescribedStreamsGroup {
                state: from.read()?,
                group_epoch: from.read()?,
                assignment_epoch: from.read()?,
                topology: from.nullable_struct(Decoder::described_topology)?.unwrap_or_default(),
                members: from.read()?,
                not_ready: None,
            },
            authorized_operations: Some(from.read::<i32>()?)
                .filter(|it| *it != AUTHORIZED_OPERATIONS_OMITTED),
        };
        from.reader.tagged_fields(|tag, field| {
            if tag == NOT_READY_TAG {
                // A later release may have more kinds of statuses.
                first.group.not_ready = Decoder::new(field.take(field.remaining())?).read().ok();
            }
            Ok(())
        })?;
        Ok(first)
    }

    fn encode(&self, version: i16, with_description: bool, to: &mut Vec<u8>) {
        let (group, is_found) = (&self.group, self.error_code == ErrorCode::None.code());
        to.put_int16(self.error_code);
        self.error_message.write(to);
        self.group_id.write(to);
        group.state.write(to);
        to.put_int32(group.group_epoch);
        to.put_int32(group.assignment_epoch);
        fields::write_nullable_struct(is_found.then_some(&group.topology), to);
        group.members.write(to);
        to.put_int32(self.authorized_operations.unwrap_or(AUTHORIZED_OPERATIONS_OMITTED));
        if version >= DESCRIPTIONS_FROM {
            to.push(fields::NULL_STRUCT);
            to.push((is_found && with_description).into()); // 0: not requested, 1: not stored
            to.put_string(true, is_found.then_some(STICKY_ASSIGNOR));
        }
        to.put_unsigned_varint(group.not_ready.is_some().into());
        if let Some(status) = &group.not_ready {
            let mut field = Vec::new();
            status.write(&mut field);
            to.put_unsigned_varint(NOT_READY_TAG);
            to.put_unsigned_varint(field.len() as u32);
            to.raw(&field);
        }
    }
}

fn begin_response(request: &RequestHeader) -> Vec<u8> {
    let mut frame = begin_frame(request.api_key, request.api_version, request.correlation_id, 128);
    frame.put_int32(0); // throttle time
    frame
}

#[cfg(test)]
mod tests {
    use tidelog_types::streams_messages::{
        DescribedStreamsMember, InternalTopic, StreamsStatus, StreamsStatusCode, Subtopology,
        TaskId, UserEndpoint,
    };

    use super::*;
    use crate::ApiKey;

    fn response(group: &GroupDescription) -> Vec<u8> {
        let request = DescribeRequest::decode(0, &[2, 2, b'a', 0, 0]).unwrap();
        assert_eq!(request.group_ids, ["a"]);
        let api_key = ApiKey::StreamsGroupDescribe;
        let header = RequestHeader { api_key, api_version: 0, correlation_id: 7, client_id: None };
        request.encode_response(&header, std::slice::from_ref(group)).to_bytes().to_vec()
    }

    #[test]
    fn an_error_has_kafkas_layout() {
        let missing = GroupDescription {
            error_code: 69,
            error_message: Some("no".to_owned()),
            group_id: "a".to_owned(),
            ..GroupDescription::default()
        };
        let group =
            [0, 69, 3, b'n', b'o', 2, b'a', 1, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 1, 0x80, 0, 0, 0, 0];
        let head = [0, 0, 0, 34, 0, 0, 0, 7, 0, 0, 0, 0, 0, 2];
        assert_eq!(response(&missing), [&head[..], &group, &[0]].concat());
    }

    #[test]
    fn a_description_is_decoded_unchanged_and_none_of_its_prefixes_is() {
        let task = |partition| TaskId { subtopology: "0".into(), partition };
        let mut member = DescribedStreamsMember::default();
        member.metadata.rack_id = Some("rack".into());
        member.metadata.endpoint = Some(UserEndpoint { host: "h".to_owned(), port: 50_000 });
        member.assignment.active = [task(0), task(2)].into();
        member.target.standby = [task(1)].into();
        member.task_offsets = [(task(0), 9)].into();
        let configs = vec![("key".to_owned(), "value".to_owned())];
        let mut described = GroupDescription::default();
        described.group.topology.subtopologies.push(Subtopology {
            source_topics: vec!["in".to_owned()],
            changelog_topics: vec![InternalTopic { configs, ..InternalTopic::default() }],
            ..Subtopology::default()
        });
        described.group.members.push(member);
        let code = StreamsStatusCode::ShutdownApplication;
        described.group.not_ready = Some(StreamsStatus { code, detail: "why".to_owned() });
        let frame = response(&described);
        assert_eq!(GroupDescription::decode_first(&frame[4..]), Ok(described));
        for end in 4..frame.len() - 1 {
            assert!(GroupDescription::decode_first(&frame[4..end]).is_err(), "{end}");
        }
    }
}
