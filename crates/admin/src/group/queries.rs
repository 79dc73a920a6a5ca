//! Queries brokers for groups: their members and committed offsets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf as _;
use futures_util::future::join_all;
use kafka_protocol::messages::{
    BrokerId, ListGroupsRequest, OffsetFetchResponse, consumer_group_describe_response,
    describe_groups_response::{DescribedGroup, DescribedGroupMember},
};
use serde::Serialize;
use tidelog_client::{Cluster, request_builders::CoordinatorType};
use tidelog_types::streams_messages::DescribedStreamsGroup;

use super::{batch::GroupBatch, share::SHARE};
use crate::{
    command_error::Failure,
    connection_errors::backoff_or_fail,
    name_suggestions,
    offset_lookup::{Offsets, Partition},
    text::{count, printable},
    transaction::queries::named_partitions,
};

/// The leader of each partition of this topic coordinates the groups stored in that partition.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The maximum length of a topic's name.
const TOPIC_BYTES_MAX: u16 = 249;
/// The memory for a classic group's decoded assignments, enough for 100,000 usual partitions.
const ASSIGNMENT_BYTES_MAX: usize = 16 << 20;

/// One group in a ListGroups response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedGroupInfo {
    pub name: String,
    /// The group's state. Empty if an older broker doesn't report it.
    pub state: String,
    /// The group type: `classic`, `consumer`, `share` or `streams`.
    pub kind: String,
    pub(super) coordinator: BrokerId,
}

/// A described group, with its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    pub name: String,
    pub state: String,
    pub kind: &'static str,
    pub members: Vec<Member>,
    /// The topology and tasks of a Streams group, with its members in the same order.
    pub streams: Option<DescribedStreamsGroup>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Member {
    pub id: String,
    pub client_id: String,
    pub host: String,
    #[serde(serialize_with = "partition_list")]
    pub partitions: BTreeSet<Partition>,
}

/// A group's committed offsets, or the first unfinished offsets of a share group.
#[derive(Debug, Default)]
pub(super) struct GroupOffsets {
    pub committed: Offsets,
    /// A share group's numbers of unfinished records, which Apache Kafka omits in this version.
    pub unfinished: Option<Offsets>,
}

fn partition_list<S: serde::Serializer>(
    partitions: &BTreeSet<Partition>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    named_partitions(&Vec::from_iter(partitions.iter().cloned()), serializer)
}

impl Group {
    pub(super) fn consumer(group: &consumer_group_describe_response::DescribedGroup) -> Group {
        Group {
            name: group.group_id.to_string(),
            state: group.group_state.to_string(),
            kind: "consumer",
            members: group.members.iter().map(consumer_member).collect(),
            streams: None,
        }
    }

    pub(super) fn classic(group: &DescribedGroup) -> Group {
        let mut bytes_left = ASSIGNMENT_BYTES_MAX;
        Group {
            name: group.group_id.to_string(),
            state: group.group_state.to_string(),
            kind: "classic",
            members: group.members.iter().map(|it| classic_member(it, &mut bytes_left)).collect(),
            streams: None,
        }
    }
}

impl Member {
    /// Formats the member for display, as its client id and host.
    pub fn show(&self) -> String {
        format!("{} at {}", printable(&self.client_id), self.host)
    }
}

/// The groups of all brokers that responded.
#[derive(Debug, Default)]
pub struct Listing {
    pub groups: Vec<ListedGroupInfo>,
    /// The reasons why some groups may be missing.
    pub gaps: Vec<String>,
}

/// Lists the groups of all reachable brokers.
///
/// # Errors
/// Fails if no broker returns its groups.
pub async fn list(cluster: &mut Cluster) -> Result<Listing, Failure> {
    cluster.refresh(Some(&[OFFSETS_TOPIC.to_owned()])).await?;
    let brokers: Vec<BrokerId> = cluster.metadata.brokers.iter().map(|b| b.node_id).collect();
    let partitions = cluster.partitions(OFFSETS_TOPIC).into_iter();
    let leaderless = partitions.filter(|p| cluster.leader(OFFSETS_TOPIC, *p).is_none()).count();
    let (mut listing, mut failures) = (Listing::default(), Vec::new());
    for coordinator in &brokers {
        match list_on_broker(cluster, *coordinator).await {
            Ok(mut groups) => listing.groups.append(&mut groups),
            Err(failure) => failures.push(failure),
        }
    }
    if failures.len() == brokers.len() && !failures.is_empty() {
        return Err(failures.remove(0));
    }
    listing.gaps.extend(failures.into_iter().filter_map(|failure| match failure {
        Failure::Message { message, .. } => Some(message),
        _ => None,
    }));
    if leaderless > 0 {
        let partitions = count(leaderless as u64, "partition");
        listing.gaps.push(format!("{partitions} of {OFFSETS_TOPIC} without a leader"));
    }
    listing.groups.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listing)
}

async fn list_on_broker(
    cluster: &mut Cluster,
    coordinator: BrokerId,
) -> Result<Vec<ListedGroupInfo>, Failure> {
    let version = cluster.version::<ListGroupsRequest>(0..=5).unwrap_or(0);
    let client = cluster.broker(coordinator).await?;
    let deadline = cluster.retry.start();
    let what = format!("cannot list the groups of node {}", coordinator.0);
    let listed = loop {
        let response = client.call(&ListGroupsRequest::default(), version).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        match response.error_code {
            0 => break response.groups,
            code => backoff_or_fail(deadline, code, &what).await?,
        }
    };
    let groups = listed.iter().map(|group| ListedGroupInfo {
        name: group.group_id.to_string(),
        state: group.group_state.to_string(),
        kind: group.group_type.to_lowercase(),
        coordinator,
    });
    Ok(groups.collect())
}

/// Describes a group of any type. Returns `None` if the group doesn't exist.
pub async fn describe(cluster: &mut Cluster, name: &str) -> Result<Option<Group>, Failure> {
    let batch = batch_of(cluster, name).await?;
    let mut groups = batch.describe(cluster, cluster.retry.start()).await;
    groups.remove(name).expect("each name has a result")
}

/// Describes listed groups concurrently, and omits those that it can't describe.
pub(crate) async fn describe_listed<'a>(
    cluster: &mut Cluster,
    groups: impl IntoIterator<Item = &'a ListedGroupInfo>,
) -> BTreeMap<&'a str, Group> {
    let batches = GroupBatch::of_listed(cluster, groups).await;
    let (cluster, retries) = (&*cluster, cluster.retry.start());
    let described = join_all(batches.iter().map(|batch| batch.describe(cluster, retries))).await;
    described.into_iter().flatten().filter_map(|(name, group)| Some((name, group.ok()??))).collect()
}

/// As [`describe`], but fails if the group doesn't exist.
pub(super) async fn find(cluster: &mut Cluster, name: &str) -> Result<Group, Failure> {
    match describe(cluster, name).await? {
        Some(group) => Ok(group),
        None => Err(unknown_group(cluster, name).await),
    }
}

/// As [`find`], for all groups of a batch.
pub(super) async fn existing<'a>(
    cluster: &mut Cluster,
    batch: &GroupBatch<'a>,
) -> Result<BTreeMap<&'a str, Group>, Failure> {
    let mut groups = BTreeMap::new();
    for (name, group) in batch.describe(cluster, cluster.retry.start()).await {
        let Some(group) = group? else { return Err(unknown_group(cluster, name).await) };
        groups.insert(name, group);
    }
    Ok(groups)
}

async fn batch_of<'a>(cluster: &mut Cluster, name: &'a str) -> Result<GroupBatch<'a>, Failure> {
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    Ok(GroupBatch { client, names: vec![name] })
}

/// Builds the "no such group" error, with suggestions of similar names.
pub async fn unknown_group(cluster: &mut Cluster, name: &str) -> Failure {
    match list(cluster).await {
        Ok(Listing { groups, .. }) => {
            name_suggestions::unknown("group", name, groups.iter().map(|group| group.name.as_str()))
        }
        Err(failure) => failure,
    }
}

fn consumer_member(member: &consumer_group_describe_response::Member) -> Member {
    let topics = member.assignment.topic_partitions.iter();
    let partitions = topics.flat_map(|topic| {
        topic.partitions.iter().map(|partition| (topic.topic_name.to_string(), *partition))
    });
    Member {
        id: member.member_id.to_string(),
        client_id: member.client_id.to_string(),
        host: host(&member.client_host),
        partitions: partitions.collect(),
    }
}

fn classic_member(member: &DescribedGroupMember, bytes_left: &mut usize) -> Member {
    Member {
        id: member.member_id.to_string(),
        client_id: member.client_id.to_string(),
        host: host(&member.client_host),
        partitions: assigned(member, bytes_left).unwrap_or_default(),
    }
}

/// Strips the slash that Java puts before an address without a host name.
pub(super) fn host(client_host: &str) -> String {
    client_host.trim_start_matches('/').to_owned()
}

/// Decodes the partitions assigned to a classic member. Returns `None` for non-consumer groups,
/// whose assignments have another format. A client wrote the bytes, and the codec would allocate
/// for whatever count they claim.
fn assigned(member: &DescribedGroupMember, bytes_left: &mut usize) -> Option<BTreeSet<Partition>> {
    let mut bytes = &member.member_assignment[..];
    bytes.try_get_i16().ok().filter(|version| *version >= 0)?;
    let mut partitions = BTreeSet::new();
    for _ in 0..bytes.try_get_i32().ok()? {
        let length = bytes.try_get_u16().ok().filter(|length| *length <= TOPIC_BYTES_MAX)?;
        let topic = str::from_utf8(bytes.split_off(..length.into())?).ok()?;
        for _ in 0..bytes.try_get_i32().ok()? {
            *bytes_left = bytes_left.checked_sub(size_of::<Partition>() + topic.len())?;
            partitions.insert((topic.to_owned(), bytes.try_get_i32().ok()?));
        }
    }
    Some(partitions)
}

/// Fetches the committed offsets of a group of this type, or a share group's start offsets.
pub(super) async fn offsets(
    cluster: &mut Cluster,
    name: &str,
    kind: &str,
) -> Result<Offsets, Failure> {
    let batch = batch_of(cluster, name).await?;
    let mut offsets = batch.offsets(cluster, cluster.retry.start(), |_| kind == SHARE).await;
    Ok(offsets.remove(name).expect("each name has a result")?.committed)
}

/// Fetches a group's committed offsets.
pub async fn committed(cluster: &mut Cluster, group: &str) -> Result<Offsets, Failure> {
    offsets(cluster, group, "classic").await
}

pub fn offsets_of(response: &OffsetFetchResponse) -> Offsets {
    let partitions = response.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| (topic.name.to_string(), partition))
    });
    let committed = partitions.filter(|(_, partition)| partition.committed_offset >= 0);
    committed.map(|(topic, p)| ((topic, p.partition_index), p.committed_offset)).collect()
}

#[cfg(test)]
mod tests {
    use bytes::{BufMut as _, BytesMut};
    use kafka_protocol::{
        messages::{ConsumerProtocolAssignment, consumer_protocol_assignment::TopicPartition},
        protocol::Encodable as _,
    };
    use tidelog_client::request_builders::topic_name;

    use super::*;

    #[test]
    fn an_assignment_that_claims_more_topics_than_it_has_is_unreadable() {
        let bytes = bytes::Bytes::from_static(&[0, 0, 0x7f, 0xff, 0xff, 0xff]);
        assert_eq!(
            assigned(&DescribedGroupMember::default().with_member_assignment(bytes), &mut 1000),
            None
        );
    }

    #[test]
    fn a_classic_members_assignment_is_decoded_in_every_version() {
        let topic =
            TopicPartition::default().with_topic(topic_name("t")).with_partitions(vec![0, 2]);
        let assignment =
            ConsumerProtocolAssignment::default().with_assigned_partitions(vec![topic]);
        for version in [0, 1, 3, 9] {
            let mut bytes = BytesMut::new();
            bytes.put_i16(version);
            let known = version.min(3);
            assignment.encode(&mut bytes, known).expect("a valid assignment");
            let member = DescribedGroupMember::default().with_member_assignment(bytes.freeze());
            let expected = [("t".to_owned(), 0), ("t".to_owned(), 2)].into();
            assert_eq!(assigned(&member, &mut 1000), Some(expected), "version {version}");
            assert_eq!(assigned(&member, &mut 40), None, "it takes too much memory");
        }
        assert_eq!(
            assigned(&DescribedGroupMember::default(), &mut 0),
            None,
            "nothing is assigned yet"
        );
    }
}
