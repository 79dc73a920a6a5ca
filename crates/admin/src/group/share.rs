//! Describes share groups, and reads and changes their offsets.

use kafka_protocol::messages::{
    AlterShareGroupOffsetsRequest, DeleteShareGroupOffsetsRequest,
    DescribeShareGroupOffsetsRequest, ShareGroupDescribeRequest,
    alter_share_group_offsets_request::{
        AlterShareGroupOffsetsRequestPartition as AlteredPartition,
        AlterShareGroupOffsetsRequestTopic as AlteredTopic,
    },
    delete_share_group_offsets_request::DeleteShareGroupOffsetsRequestTopic as DeletedTopic,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
    share_group_describe_response,
};
use tidelog_client::{
    Client, Cluster,
    request_builders::{CoordinatorType, group_id, topic_name},
};
use tidelog_protocol::share_groups::tagged_lag;
use tidelog_types::ErrorCode;

use super::queries::{Group, GroupOffsets, Member, host};
use crate::{command_error::Failure, offset_lookup::Offsets};

/// The type of a share group, as brokers and commands name it.
pub const SHARE: &str = "share";
const DESCRIBE_VERSION: i16 = 1;

/// Describes a share group. Returns `None` if the group is of another type or doesn't exist.
pub(super) async fn describe(
    cluster: &Cluster,
    client: &Client,
    name: &str,
) -> Result<Option<Group>, Failure> {
    let versions = DESCRIBE_VERSION..=DESCRIBE_VERSION;
    let Some(version) = cluster.version::<ShareGroupDescribeRequest>(versions) else {
        return Ok(None);
    };
    let request = ShareGroupDescribeRequest::default().with_group_ids(vec![group_id(name)]);
    let what = format!("group {name}");
    let response = client.call(&request, version).await;
    let mut response = response.map_err(|error| Failure::from(&error).context(&what))?;
    let absent =
        [ErrorCode::GroupIdNotFound, ErrorCode::InvalidGroupId, ErrorCode::UnsupportedVersion];
    let found =
        response.groups.pop().filter(|it| !absent.map(ErrorCode::code).contains(&it.error_code));
    let Some(group) = found else { return Ok(None) };
    if group.error_code != 0 {
        return Err(Failure::from_code(group.error_code, what, None));
    }
    let (state, members) = (group.group_state.to_string(), group.members.iter().map(member));
    Ok(Some(Group {
        name: name.to_owned(),
        state,
        kind: SHARE,
        members: members.collect(),
        streams: None,
    }))
}

/// Fetches a share group's progress from its coordinator.
pub(super) async fn progress(coordinator: &Client, name: &str) -> Result<GroupOffsets, Failure> {
    let what = format!("cannot read the offsets of group {name}");
    let group = DescribeShareGroupOffsetsRequestGroup::default().with_group_id(group_id(name));
    let request =
        DescribeShareGroupOffsetsRequest::default().with_groups(vec![group.with_topics(None)]);
    let response = coordinator.call(&request, 0).await;
    let groups = response.map_err(|error| Failure::from(&error).context(&what))?.groups;
    if let Some(failed) = groups.iter().find(|group| group.error_code != 0) {
        return Err(Failure::from_code(failed.error_code, what, None));
    }
    let (mut committed, mut unfinished) = (Offsets::new(), Offsets::new());
    for topic in groups.iter().flat_map(|group| &group.topics) {
        for partition in topic.partitions.iter().filter(|it| it.start_offset >= 0) {
            let key = (topic.topic_name.to_string(), partition.partition_index);
            committed.insert(key.clone(), partition.start_offset);
            unfinished.extend(tagged_lag(&partition.unknown_tagged_fields).map(|lag| (key, lag)));
        }
    }
    Ok(GroupOffsets { committed, unfinished: Some(unfinished) })
}

/// Sets the start offsets of an empty share group, and forgets its records in flight.
pub(super) async fn reset(
    cluster: &mut Cluster,
    name: &str,
    starts: &Offsets,
) -> Result<(), Failure> {
    let starts = Vec::from_iter(starts);
    let topics = starts.chunk_by(|a, b| a.0.0 == b.0.0).map(|of_topic| {
        let partitions = of_topic.iter().map(|((_, index), start)| {
            AlteredPartition::default().with_partition_index(*index).with_start_offset(**start)
        });
        let ((topic, _), _) = of_topic[0];
        AlteredTopic::default()
            .with_topic_name(topic_name(topic))
            .with_partitions(partitions.collect())
    });
    let request = AlterShareGroupOffsetsRequest::default()
        .with_group_id(group_id(name))
        .with_topics(topics.collect());
    let what = format!("cannot reset the offsets of group {name}");
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    let response = client.call(&request, 0).await;
    let response = response.map_err(|error| Failure::from(&error).context(&what))?;
    let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
    let mut codes = partitions.map(|it| it.error_code).chain([response.error_code]);
    match codes.find(|code| *code != 0) {
        Some(code) => Err(Failure::from_code(code, what, response.error_message.as_deref())),
        None => Ok(()),
    }
}

/// Deletes an empty share group's state of one topic. `what` is the context of an error.
pub(super) async fn delete_offsets(
    cluster: &mut Cluster,
    name: &str,
    topic: &str,
    what: &str,
) -> Result<(), Failure> {
    let request = DeleteShareGroupOffsetsRequest::default()
        .with_group_id(group_id(name))
        .with_topics(vec![DeletedTopic::default().with_topic_name(topic_name(topic))]);
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    let response = client.call(&request, 0).await;
    let response = response.map_err(|error| Failure::from(&error).context(what))?;
    let topics = response.responses.iter().map(|it| (it.error_code, &it.error_message));
    match topics.chain([(response.error_code, &response.error_message)]).find(|it| it.0 != 0) {
        Some((code, message)) => Err(Failure::from_code(code, what, message.as_deref())),
        None => Ok(()),
    }
}

fn member(member: &share_group_describe_response::Member) -> Member {
    let topics = member.assignment.topic_partitions.iter();
    let named =
        topics.flat_map(|it| it.partitions.iter().map(|index| (it.topic_name.to_string(), *index)));
    let (id, client_id) = (member.member_id.to_string(), member.client_id.to_string());
    Member { id, client_id, host: host(&member.client_host), partitions: named.collect() }
}
