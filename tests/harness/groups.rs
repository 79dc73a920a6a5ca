//! Raw consumer group requests: finding the coordinator, joining, committing and fetching offsets.

use std::{io, time::Duration};

use bytes::BytesMut;
use kafka_protocol::{
    messages::{
        ConsumerProtocolAssignment, FindCoordinatorRequest, GroupId, JoinGroupRequest,
        LeaveGroupRequest, OffsetCommitRequest, OffsetFetchRequest, SyncGroupRequest,
        consumer_protocol_assignment::TopicPartition,
        join_group_request::JoinGroupRequestProtocol,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics},
        sync_group_request::SyncGroupRequestAssignment,
    },
    protocol::{Encodable as _, StrBytes},
};

use crate::{
    external_programs::wait_until,
    wire::{Wire, text, topic_name},
};

/// The timeout for a group coordinator to become available.
const COORDINATOR_TIMEOUT: Duration = Duration::from_secs(30);
/// COORDINATOR_LOAD_IN_PROGRESS, COORDINATOR_NOT_AVAILABLE and NOT_COORDINATOR.
const RETRIABLE: [i16; 3] = [14, 15, 16];

/// Converts a group's name to the protocol's type.
#[must_use]
pub fn group_id(name: &str) -> GroupId {
    GroupId(text(name))
}

/// Builds an OffsetCommit request from a non-member, with the same offset for a topic's first
/// `partitions` partitions.
#[must_use]
pub fn commit_request(
    group: &str,
    topic: &str,
    partitions: i32,
    offset: i64,
) -> OffsetCommitRequest {
    let partition = |index| {
        OffsetCommitRequestPartition::default()
            .with_partition_index(index)
            .with_committed_offset(offset)
    };
    let topic = OffsetCommitRequestTopic::default()
        .with_name(topic_name(topic))
        .with_partitions((0..partitions).map(partition).collect());
    OffsetCommitRequest::default()
        .with_group_id(group_id(group))
        .with_generation_id_or_member_epoch(-1)
        .with_topics(vec![topic])
}

/// Commits an offset for partition 0 and returns the error code.
///
/// # Errors
/// As [`Wire::call`].
pub fn commit(wire: &mut Wire, group: &str, topic: &str, offset: i64) -> io::Result<i16> {
    let response = wire.call(&commit_request(group, topic, 1, offset), 8)?;
    Ok(response.topics[0].partitions[0].error_code)
}

/// Fetches a group's committed offset for partition 0. Returns `None` on an error, as from a node
/// that is not the coordinator.
///
/// # Panics
/// If the request fails.
pub fn committed(wire: &mut Wire, group: &str, topic: &str) -> Option<i64> {
    let topic = OffsetFetchRequestTopics::default()
        .with_name(topic_name(topic))
        .with_partition_indexes(vec![0]);
    let group = OffsetFetchRequestGroup::default()
        .with_group_id(group_id(group))
        .with_topics(Some(vec![topic]));
    let request = OffsetFetchRequest::default().with_groups(vec![group]);
    let response = wire.call(&request, 8).expect("a response").groups.remove(0);
    let is_here = response.error_code == 0;
    is_here.then(|| response.topics[0].partitions[0].committed_offset)
}

/// Triggers creation of the offsets topic and waits until the coordinator accepts a probe commit
/// for `topic`.
pub fn await_coordinator(wire: &mut Wire, topic: &str) {
    let keys = vec![group_id("nobody").0];
    let find = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    wait_until("a coordinator", COORDINATOR_TIMEOUT, || {
        let found = wire.call(&find, 4).expect("a response");
        let is_there = found.coordinators[0].error_code == 0;
        is_there && !RETRIABLE.contains(&commit(wire, "nobody", topic, 0).expect("a response"))
    });
}

/// Returns a group's coordinator according to FindCoordinator; `None` if there is none.
///
/// # Panics
/// If the request fails.
pub fn coordinator(wire: &mut Wire, group: &str) -> Option<usize> {
    let request = FindCoordinatorRequest::default().with_coordinator_keys(vec![group_id(group).0]);
    let found = wire.call(&request, 4).expect("a response").coordinators.remove(0);
    (found.error_code == 0).then_some(found.node_id.0 as usize)
}

/// Returns the name of a group that `node` coordinates.
///
/// # Panics
/// If no such group is found within the timeout.
#[must_use]
pub fn group_coordinated_by(wire: &mut Wire, node: usize) -> String {
    let keys = (0..50).map(|number| group_id(&format!("group-{number}")).0).collect();
    let request = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    let mut group = None;
    wait_until("groups are looked after", COORDINATOR_TIMEOUT, || {
        let found = wire.call(&request, 4).expect("a response").coordinators;
        let its = found.iter().find(|it| it.error_code == 0 && it.node_id.0 == node as i32);
        group = its.map(|it| it.key.to_string());
        group.is_some()
    });
    group.expect("it was waited for")
}

/// Joins a group alone and takes partition 0 of a topic. Commits nothing. Returns the member id.
///
/// # Panics
/// If the coordinator rejects the member.
pub fn join_alone(member: &mut Wire, group: &str, topic: &str) -> StrBytes {
    join_alone_with(member, group, topic, &[0])
}

/// As [`join_alone`], with these partitions.
///
/// # Panics
/// If the coordinator rejects the member.
pub fn join_alone_with(member: &mut Wire, group: &str, topic: &str, indexes: &[i32]) -> StrBytes {
    let protocol = JoinGroupRequestProtocol::default().with_name("range".into());
    let join = JoinGroupRequest::default()
        .with_group_id(group_id(group))
        .with_session_timeout_ms(300_000)
        .with_rebalance_timeout_ms(30_000)
        .with_protocol_type(StrBytes::from_static_str("consumer"))
        .with_protocols(vec![protocol]);
    let joined = member.call(&join, 3).expect("a response");
    assert_eq!(joined.error_code, 0);
    let partitions =
        TopicPartition::default().with_topic(topic_name(topic)).with_partitions(indexes.to_vec());
    let partitions =
        ConsumerProtocolAssignment::default().with_assigned_partitions(vec![partitions]);
    let mut assignment = BytesMut::from(&[0, 0][..]); // the version
    partitions.encode(&mut assignment, 0).expect("a lawful assignment");
    let assignment = SyncGroupRequestAssignment::default()
        .with_member_id(joined.member_id.clone())
        .with_assignment(assignment.freeze());
    let sync = SyncGroupRequest::default()
        .with_group_id(group_id(group))
        .with_generation_id(joined.generation_id)
        .with_member_id(joined.member_id.clone())
        .with_assignments(vec![assignment]);
    assert_eq!(member.call(&sync, 2).expect("a response").error_code, 0);
    joined.member_id
}

/// Makes a member leave its group.
///
/// # Panics
/// If the coordinator rejects that.
pub fn leave(wire: &mut Wire, group: &str, member_id: StrBytes) {
    let request = LeaveGroupRequest::default().with_group_id(group_id(group));
    assert_eq!(wire.call(&request.with_member_id(member_id), 2).expect("a response").error_code, 0);
}
