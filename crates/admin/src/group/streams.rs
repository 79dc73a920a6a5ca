//! Describes Streams groups: their members' tasks, and the partitions that those read.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kafka_protocol::messages::{MetadataRequest, metadata_request::MetadataRequestTopic};
use serde::Serialize;
use tidelog_client::{
    Client, ClientError, Cluster, Retries,
    request_builders::{group_id, topic_name},
};
use tidelog_protocol::ApiKey;
use tidelog_types::{
    ErrorCode,
    streams_messages::{
        DescribedStreamsGroup, StreamsStatusCode, Subtopology, Tasks, by_subtopology,
    },
};

use super::queries::{Group, ListedGroupInfo, Member, host};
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
/// The most groups that are described concurrently.
const GROUPS_AT_ONCE: usize = 20;

/// What only a Streams group has.
#[derive(Debug, Serialize)]
pub struct StreamsState {
    /// Why its members get no tasks.
    pub not_ready: Option<String>,
}

/// The tasks of a member, with their ids as Kafka Streams logs them.
#[derive(Debug, Serialize)]
pub struct MemberTasks {
    pub process_id: String,
    pub active_tasks: Vec<String>,
    pub standby_tasks: Vec<String>,
}

impl StreamsState {
    pub(super) fn of(group: &Group) -> Option<StreamsState> {
        let not_ready = not_ready_reason(group).map(str::to_owned);
        group.streams.is_some().then_some(StreamsState { not_ready })
    }
}

impl MemberTasks {
    pub(super) fn of(group: &Group, member_index: usize) -> Option<MemberTasks> {
        let member = group.streams.as_ref()?.members.get(member_index)?;
        let names = |tasks: &Tasks| tasks.iter().map(ToString::to_string).collect();
        Some(MemberTasks {
            process_id: member.metadata.process_id.to_string(),
            active_tasks: names(&member.assignment.active),
            standby_tasks: names(&member.assignment.standby),
        })
    }
}

/// Describes Streams groups concurrently. A group is `None` if it has ended or changed its type.
pub(crate) async fn describe_all(
    cluster: &mut Cluster,
    groups: &[&ListedGroupInfo],
) -> Vec<Result<Option<Group>, Failure>> {
    let mut described = Vec::new();
    for groups in groups.chunks(GROUPS_AT_ONCE) {
        let mut clients = Vec::new();
        for group in groups {
            clients.push(cluster.broker(group.coordinator).await);
        }
        let (cluster, retries) = (&*cluster, cluster.retry.start());
        let calls = groups.iter().zip(clients).map(|(group, client)| async move {
            describe_at(cluster, &client?, &group.name, retries).await
        });
        described.extend(join_all(calls).await);
    }
    described
}

/// Describes a Streams group. Returns `None` if the group is of another type or doesn't exist.
pub(super) async fn describe_at(
    cluster: &Cluster,
    client: &Client,
    name: &str,
    deadline: Retries,
) -> Result<Option<Group>, Failure> {
    use ErrorCode::{GroupIdNotFound, InvalidGroupId, UnsupportedVersion};
    if !cluster.serves(ApiKey::StreamsGroupDescribe.code(), 0) {
        return Ok(None);
    }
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
