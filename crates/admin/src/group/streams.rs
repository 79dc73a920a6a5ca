//! Describes Streams groups: their members' tasks, and the partitions that those read.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{MetadataRequest, metadata_request::MetadataRequestTopic};
use serde_json::Value;
use tidelog_client::{
    Client, ClientError, Cluster, Retries,
    request_builders::{CoordinatorType, group_id, topic_name},
};
use tidelog_protocol::ApiKey;
use tidelog_types::{
    ErrorCode,
    streams_messages::{
        DescribedStreamsGroup, StreamsStatusCode, Subtopology, Tasks, by_subtopology,
    },
};

use super::queries::{Group, Member, host};
use crate::{command_error::Failure, connection_errors::backoff_or_fail};

/// The type of a Streams group, as brokers and commands name it.
pub const STREAMS: &str = "streams";
/// The state of a group whose topics don't allow an assignment.
pub const NOT_READY: &str = "NotReady";
/// What ends a request to shut down.
pub(crate) const SHUTDOWN_REMEDY: &str = "stop all instances and their automatic restarts, wait \
    until the group is empty (streams.session.timeout.ms, 45 s by default), and start them again";
/// Every broker with Streams groups supports this version.
const METADATA_VERSION: i16 = 9;

/// Describes a Streams group. Returns `None` if the group is of another type or doesn't exist.
pub(crate) async fn describe(cluster: &mut Cluster, name: &str) -> Result<Option<Group>, Failure> {
    if !cluster.serves(ApiKey::StreamsGroupDescribe.code(), 0) {
        return Ok(None);
    }
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    describe_at(&client, name, cluster.retry.start()).await
}

/// As [`describe`], at the group's coordinator.
pub(super) async fn describe_at(
    client: &Client,
    name: &str,
    deadline: Retries,
) -> Result<Option<Group>, Failure> {
    use ErrorCode::{GroupIdNotFound, InvalidGroupId, UnsupportedVersion};
    let what = format!("group {name}");
    let failure = |error: ClientError| Failure::from(&error).context(&what);
    let group = loop {
        let described = client.describe_streams(group_id(name)).await.map_err(failure)?;
        match ErrorCode::from_wire(described.error_code) {
            Some(ErrorCode::None) => break described.group,
            Some(GroupIdNotFound | InvalidGroupId | UnsupportedVersion) => return Ok(None),
            _ => backoff_or_fail(deadline, described.error_code, &what).await?,
        }
    };
    let counts = partition_counts(client, &group).await.map_err(failure)?;
    let name = name.to_owned();
    let state = group.state.clone();
    let members = members(&group, &counts);
    Ok(Some(Group { name, state, kind: STREAMS, members, streams: Some(group) }))
}

/// Returns why a Streams group's members get no tasks. Apache Kafka doesn't report the reason.
pub fn not_ready_reason(group: &Group) -> Option<&str> {
    let status = &group.streams.as_ref().filter(|_| group.state == NOT_READY)?.not_ready;
    Some(status.as_ref().map_or("a topic is missing or wrongly partitioned", |it| &it.detail))
}

/// Describes a member's request to shut the application down, if the group has one.
pub(crate) fn shutdown_reason(group: &Group) -> Option<String> {
    let status = group.streams.as_ref()?.not_ready.as_ref()?;
    (status.code == StreamsStatusCode::ShutdownApplication).then(|| {
        format!("{} The request stops each new instance until the group is empty", status.detail)
    })
}

/// Returns the ids of tasks as Kafka Streams logs them.
pub fn task_names(tasks: &Tasks) -> Vec<String> {
    tasks.iter().map(ToString::to_string).collect()
}

/// Adds the fields that only a Streams group has to the JSON of a group.
pub(super) fn with_tasks(group: &Group, mut json: Value) -> Value {
    let Some(described) = &group.streams else { return json };
    json["not_ready"] = not_ready_reason(group).into();
    for (index, member) in described.members.iter().enumerate() {
        let row = &mut json["members"][index];
        row["process_id"] = (*member.metadata.process_id).into();
        row["active_tasks"] = task_names(&member.assignment.active).into();
        row["standby_tasks"] = task_names(&member.assignment.standby).into();
    }
    json
}

/// Fetches the partition count of each topic that the group reads.
async fn partition_counts(
    client: &Client,
    group: &DescribedStreamsGroup,
) -> Result<BTreeMap<String, usize>, ClientError> {
    let inputs = group.topology.subtopologies.iter().flat_map(Subtopology::inputs);
    let topics = (BTreeSet::from_iter(inputs).into_iter())
        .map(|name| MetadataRequestTopic::default().with_name(Some(topic_name(name))));
    let request = MetadataRequest::default()
        .with_topics(Some(topics.collect()))
        .with_allow_auto_topic_creation(false);
    let topics = client.call(&request, METADATA_VERSION).await?.topics.into_iter();
    Ok(topics.filter_map(|it| Some((it.name?.to_string(), it.partitions.len()))).collect())
}

/// A task reads the partition with its number from each input that has one.
fn members(group: &DescribedStreamsGroup, counts: &BTreeMap<String, usize>) -> Vec<Member> {
    let subtopologies =
        BTreeMap::from_iter(group.topology.subtopologies.iter().map(|it| (&it.id, it)));
    let members = group.members.iter().map(|member| {
        let mut partitions = BTreeSet::new();
        for (id, indexes) in by_subtopology(&member.assignment.active) {
            for topic in subtopologies.get(id).into_iter().flat_map(|it| it.inputs()) {
                let count = counts.get(topic).map_or(0, |count| *count as i32);
                let existing = indexes.iter().take_while(|index| **index < count);
                partitions.extend(existing.map(|index| (topic.to_owned(), *index)));
            }
        }
        Member {
            id: member.member_id.to_string(),
            client_id: member.metadata.client_id.to_string(),
            host: host(&member.metadata.client_host),
            partitions,
        }
    });
    members.collect()
}
