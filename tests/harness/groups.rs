//! Groups by hand: what a client without a library sends to their coordinator.

use std::{io, time::Duration};

use kafka_protocol::messages::{
    FindCoordinatorRequest, GroupId, OffsetCommitRequest, OffsetFetchRequest,
    offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
    offset_fetch_request::{OffsetFetchRequestGroup, OffsetFetchRequestTopics},
};

use crate::{
    programs::wait_until,
    wire::{Wire, text, topic_name},
};

/// How long a coordinator may take to be there.
const PATIENCE: Duration = Duration::from_secs(30);
/// Loads, not available, not here (yet).
const RETRIABLE: [i16; 3] = [14, 15, 16];

/// A group's name, as requests have it.
#[must_use]
pub fn group_id(name: &str) -> GroupId {
    GroupId(text(name))
}

/// A commit, by nobody's member, of one offset in each of a topic's first partitions.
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

/// Commits an offset in partition 0, or says why not.
///
/// # Errors
/// As [`Wire::call`].
pub fn commit(wire: &mut Wire, group: &str, topic: &str, offset: i64) -> io::Result<i16> {
    let answer = wire.call(&commit_request(group, topic, 1, offset), 8)?;
    Ok(answer.topics[0].partitions[0].error_code)
}

/// A group's offset in partition 0; `None` from a node that doesn't look after the group.
///
/// # Panics
/// If there is no answer.
pub fn committed(wire: &mut Wire, group: &str, topic: &str) -> Option<i64> {
    let topic = OffsetFetchRequestTopics::default()
        .with_name(topic_name(topic))
        .with_partition_indexes(vec![0]);
    let group = OffsetFetchRequestGroup::default()
        .with_group_id(group_id(group))
        .with_topics(Some(vec![topic]));
    let request = OffsetFetchRequest::default().with_groups(vec![group]);
    let answer = wire.call(&request, 8).expect("an answer").groups.remove(0);
    let is_here = answer.error_code == 0;
    is_here.then(|| answer.topics[0].partitions[0].committed_offset)
}

/// Has the offsets topic made and waits until groups are looked after; commits for that in `topic`.
pub fn await_coordinator(wire: &mut Wire, topic: &str) {
    let keys = vec![group_id("nobody").0];
    let find = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    wait_until("a coordinator", PATIENCE, || {
        let found = wire.call(&find, 4).expect("an answer");
        let is_there = found.coordinators[0].error_code == 0;
        is_there && !RETRIABLE.contains(&commit(wire, "nobody", topic, 0).expect("an answer"))
    });
}

/// The node that looks after a group, as another one says; `None` if it names nobody.
///
/// # Panics
/// If there is no answer.
pub fn coordinator(wire: &mut Wire, group: &str) -> Option<usize> {
    let request = FindCoordinatorRequest::default().with_coordinator_keys(vec![group_id(group).0]);
    let found = wire.call(&request, 4).expect("an answer").coordinators.remove(0);
    (found.error_code == 0).then_some(found.node_id.0 as usize)
}

/// The name of a group that this node looks after.
///
/// # Panics
/// If nobody looks after groups in time.
#[must_use]
pub fn group_at(wire: &mut Wire, node: usize) -> String {
    let keys = (0..50).map(|number| group_id(&format!("group-{number}")).0).collect();
    let request = FindCoordinatorRequest::default().with_coordinator_keys(keys);
    let mut group = None;
    wait_until("groups are looked after", PATIENCE, || {
        let found = wire.call(&request, 4).expect("an answer").coordinators;
        let its = found.iter().find(|it| it.error_code == 0 && it.node_id.0 == node as i32);
        group = its.map(|it| it.key.to_string());
        group.is_some()
    });
    group.expect("it was waited for")
}
