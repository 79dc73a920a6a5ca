//! Queries brokers for consumer groups: their members, committed offsets and lag.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf as _;
use kafka_protocol::messages::{
    BrokerId, ConsumerGroupDescribeRequest, DescribeGroupsRequest, ListGroupsRequest,
    OffsetFetchRequest, OffsetFetchResponse, consumer_group_describe_response,
    describe_groups_response::DescribedGroupMember,
};
use tidelog_client::{
    Client, ClientError, Cluster, Retries, RetryPolicy, is_retriable_code,
    request_builders::{CoordinatorType, OFFSET_FETCH_VERSION, OffsetSpec, group_id},
};
use tidelog_types::{ErrorCode, streams_messages::DescribedStreamsGroup};
use tokio::task::JoinSet;

use super::{
    caught_up,
    lag::{self, ReportedRange},
    share::{self, SHARE},
    streams::{self, STREAMS},
};
use crate::{
    command_error::{Exit, Failure},
    connection_errors::backoff_or_fail,
    name_suggestions,
    offset_lookup::{self, Isolation, OffsetRange, Offsets, Partition},
    text::{count, printable},
    transaction::queries::STATE_TOPIC,
};

/// The DescribeGroups version used; every broker since Kafka 2.1 supports it.
const DESCRIBE_GROUPS_VERSION: i16 = 1;
/// The leader of each partition of this topic coordinates the groups stored in that partition.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The maximum number of groups whose offsets are fetched concurrently.
pub(super) const GROUPS_AT_ONCE: usize = 100;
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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: String,
    pub client_id: String,
    pub host: String,
    pub partitions: BTreeSet<Partition>,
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
    let what = format!("cannot list the groups of broker {}", coordinator.0);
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
    let client = cluster.coordinator(CoordinatorType::Group, name).await?;
    let version = cluster.version::<ConsumerGroupDescribeRequest>(0..=0);
    match describe_at(&client, version, name, cluster.retry.start()).await? {
        Some(group) => Ok(Some(group)),
        None => match share::describe(cluster, name).await? {
            Some(group) => Ok(Some(group)),
            None => streams::describe(cluster, name).await,
        },
    }
}

/// Describes a group at its coordinator. `version` is the ConsumerGroupDescribe version, if the
/// coordinator supports that API.
async fn describe_at(
    client: &Client,
    version: Option<i16>,
    name: &str,
    deadline: Retries,
) -> Result<Option<Group>, Failure> {
    let what = format!("group {name}");
    while let Some(version) = version {
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group_id(name)]);
        let response = client.call(&request, version).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        let described = response.groups.into_iter().next();
        let code = described.as_ref().map_or(0, |described| described.error_code);
        if is_retriable_code(code) || code == ErrorCode::TopicAuthorizationFailed.code() {
            backoff_or_fail(deadline, code, &what).await?;
            continue;
        }
        if let Some(described) = described.filter(|described| described.error_code == 0) {
            return Ok(Some(Group {
                name: name.to_owned(),
                state: described.group_state.to_string(),
                kind: "consumer",
                members: described.members.iter().map(consumer_member).collect(),
                streams: None,
            }));
        }
        break; // the group is of another type, or doesn't exist
    }
    let request = DescribeGroupsRequest::default().with_groups(vec![group_id(name)]);
    let described = loop {
        let response = client.call(&request, DESCRIBE_GROUPS_VERSION).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        let described = response.groups.into_iter().next();
        let empty_response =
            || Failure::new(Exit::Failed, "the DescribeGroups response has no group");
        let described = described.ok_or_else(empty_response)?;
        match described.error_code {
            0 => break described,
            code if code == ErrorCode::GroupIdNotFound.code() => return Ok(None),
            code => backoff_or_fail(deadline, code, &what).await?,
        }
    };
    if described.group_state.as_str() == "Dead" {
        return Ok(None);
    }
    let mut bytes_left = ASSIGNMENT_BYTES_MAX;
    Ok(Some(Group {
        name: name.to_owned(),
        state: described.group_state.to_string(),
        kind: "classic",
        members: described.members.iter().map(|it| classic_member(it, &mut bytes_left)).collect(),
        streams: None,
    }))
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

/// Fetches the committed offsets of a group of this type, or a share group's start offsets and lag.
pub(super) async fn progress(
    cluster: &mut Cluster,
    group: &str,
    kind: &str,
) -> Result<(Offsets, Offsets), Failure> {
    if kind != SHARE {
        return Ok((committed(cluster, group).await?, Offsets::new()));
    }
    let client = cluster.coordinator(CoordinatorType::Group, group).await?;
    share::progress(&client, group).await.map(|progress| (progress.starts, progress.lags))
}

/// Fetches a group's committed offsets.
pub async fn committed(cluster: &mut Cluster, group: &str) -> Result<Offsets, Failure> {
    let client = cluster.coordinator(CoordinatorType::Group, group).await?;
    let deadline = cluster.retry.start();
    let what = format!("cannot read the offsets of group {group}");
    loop {
        let response = fetch_offsets(&client, group).await;
        let response = response.map_err(|error| Failure::from(&error).context(&what))?;
        match response.error_code {
            0 => return Ok(offsets_of(&response)),
            code => backoff_or_fail(deadline, code, &what).await?,
        }
    }
}

async fn fetch_offsets(client: &Client, group: &str) -> Result<OffsetFetchResponse, ClientError> {
    // `None` requests the offsets of all topics.
    let request = OffsetFetchRequest::default().with_group_id(group_id(group)).with_topics(None);
    client.call(&request, OFFSET_FETCH_VERSION).await
}

pub fn offsets_of(response: &OffsetFetchResponse) -> Offsets {
    let partitions = response.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| (topic.name.to_string(), partition))
    });
    let committed = partitions.filter(|(_, partition)| partition.committed_offset >= 0);
    committed.map(|(topic, p)| ((topic, p.partition_index), p.committed_offset)).collect()
}

/// The partitions that a group consumes, with the committed offset of each.
type GroupPositions = BTreeMap<Partition, Option<i64>>;

/// Returns the lag of each group. Omits groups whose coordinator doesn't respond.
pub async fn lags(
    cluster: &mut Cluster,
    groups: &[ListedGroupInfo],
) -> Result<BTreeMap<String, lag::GroupLag>, Failure> {
    let version = cluster.version::<ConsumerGroupDescribeRequest>(0..=0);
    let mut positions: BTreeMap<String, GroupPositions> = BTreeMap::new();
    let (shared, groups): (Vec<_>, Vec<_>) =
        groups.iter().cloned().partition(|it| it.kind == SHARE);
    for chunk in groups.chunks(GROUPS_AT_ONCE) {
        let mut requests = JoinSet::new();
        for group in chunk {
            let Ok(client) = cluster.broker(group.coordinator).await else { continue };
            let group = group.clone();
            requests.spawn(async move {
                let response = fetch_positions(&client, version, &group).await;
                (group.name, response)
            });
        }
        while let Some(joined) = requests.join_next().await {
            if let (name, Some(response)) = joined.expect("the request task must not panic") {
                positions.insert(name, response);
            }
        }
    }
    let mut share_lags = BTreeMap::new();
    for group in shared {
        if let Ok(client) = cluster.broker(group.coordinator).await
            && let Ok(progress) = share::progress(&client, &group.name).await
            && progress.lags.len() == progress.starts.len()
        {
            let starts = progress.starts.into_iter().map(|(key, start)| (key, Some(start)));
            positions.insert(group.name.clone(), starts.collect());
            share_lags.insert(group.name, progress.lags.values().sum::<i64>());
        }
    }
    let partitions: BTreeSet<Partition> =
        positions.values().flat_map(|positions| positions.keys().cloned()).collect();
    let committed = positions.values().flatten().filter_map(|(of, offset)| Some((of, (*offset)?)));
    let ranges = offset_ranges(cluster, &partitions, committed).await?;
    let lag = |(name, positions): (String, GroupPositions)| {
        let topics = BTreeSet::from_iter(positions.keys().map(|(topic, _)| topic));
        let of_topic = |it: &String| ranges.range((it.clone(), i32::MIN)..=(it.clone(), i32::MAX));
        let partitions = (topics.iter().copied().flat_map(of_topic))
            .map(|(partition, range)| (positions.get(partition).copied().flatten(), *range));
        let known = partitions.clone().filter_map(|(at, range)| lag::of_partition(at, range));
        let unfinished = share_lags.get(&name).copied();
        let at_least = unfinished.unwrap_or_else(|| known.sum());
        let is_total =
            lag::of_group(partitions).is_some() || (unfinished.is_some() && positions.is_empty());
        (name, lag::GroupLag { total: is_total.then_some(at_least), at_least })
    };
    Ok(positions.into_iter().map(lag).collect())
}

/// Fetches a group's partitions and committed offsets. Returns `None` if the offset fetch fails.
pub(super) async fn fetch_positions(
    client: &Client,
    version: Option<i16>,
    group: &ListedGroupInfo,
) -> Option<GroupPositions> {
    let response = fetch_offsets(client, &group.name).await.ok();
    let committed = offsets_of(&response.filter(|response| response.error_code == 0)?);
    let mut positions: GroupPositions =
        committed.into_iter().map(|(key, offset)| (key, Some(offset))).collect();
    if group.state != "Empty" {
        // Groups of other types can't be described; only their committed offsets are used.
        let once = RetryPolicy::NEVER.start();
        let described = match group.kind.as_str() {
            STREAMS => streams::describe_at(client, &group.name, once).await,
            _ => describe_at(client, version, &group.name, once).await,
        };
        let members = described.into_iter().flatten().flat_map(|group| group.members);
        for partition in members.flat_map(|member| member.partitions) {
            positions.entry(partition).or_insert(None);
        }
    }
    Some(positions)
}

/// Fetches the offset ranges of these partitions and of all others in their topics, in one attempt
/// that doesn't wait for leaders. Also checks whether any record is left behind the `committed`
/// offsets that are near the end.
pub(super) async fn offset_ranges<'a>(
    cluster: &mut Cluster,
    partitions: &BTreeSet<Partition>,
    committed: impl Iterator<Item = (&'a Partition, i64)>,
) -> Result<BTreeMap<Partition, ReportedRange>, Failure> {
    let topics = BTreeSet::from_iter(partitions.iter().map(|(topic, _)| topic.clone()));
    let requested = BTreeSet::from_iter(topics.iter().cloned().chain([STATE_TOPIC.to_owned()]));
    cluster.refresh(Some(&Vec::from_iter(requested))).await?;
    let mut partitions = partitions.clone();
    for topic in topics {
        partitions.extend(cluster.partitions(&topic).into_iter().map(|it| (topic.clone(), it)));
    }
    let exists = |(topic, partition): &&Partition| !cluster.is_deleted(topic, *partition);
    let existing: Vec<Partition> = partitions.iter().filter(exists).cloned().collect();
    let isolation = Isolation::ReadUncommitted;
    let starts =
        offset_lookup::list_once(cluster, &existing, OffsetSpec::Start, isolation).await.offsets;
    let ends =
        offset_lookup::list_once(cluster, &existing, OffsetSpec::End, isolation).await.offsets;
    let has_transactions = !cluster.is_deleted(STATE_TOPIC, 0);
    let caught_up = caught_up::find(cluster, committed.filter(|_| has_transactions), &ends).await;
    let mut ranges: BTreeMap<Partition, ReportedRange> =
        partitions.iter().map(|partition| (partition.clone(), ReportedRange::Deleted)).collect();
    for partition in existing {
        let range = match (starts.get(&partition), ends.get(&partition)) {
            (Some(&start), Some(&end)) => {
                let range = OffsetRange { start, end: start.max(end) };
                match caught_up.get(&partition) {
                    Some(&caught_up) => ReportedRange::EndsEarly { range, caught_up },
                    None => ReportedRange::Known(range),
                }
            }
            _ => ReportedRange::Unknown,
        };
        ranges.insert(partition, range);
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::{BufMut as _, BytesMut};
    use kafka_protocol::{
        messages::{
            ApiKey, ConsumerProtocolAssignment, consumer_protocol_assignment::TopicPartition,
        },
        protocol::Encodable as _,
    };
    use tidelog_client::request_builders::{METADATA_VERSION, topic_name};

    use super::*;
    use crate::scripted_broker::{ScriptedBroker, bind, connect_to, encoded, metadata};

    #[test]
    fn an_assignment_that_claims_more_topics_than_it_has_is_unreadable() {
        let bytes = bytes::Bytes::from_static(&[0, 0, 0x7f, 0xff, 0xff, 0xff]);
        assert_eq!(
            assigned(&DescribedGroupMember::default().with_member_assignment(bytes), &mut 1000),
            None
        );
    }

    #[tokio::test]
    async fn a_leaderless_partition_is_not_reported_as_deleted() {
        let (listener, port) = bind().await;
        let metadata_bytes = encoded(&metadata(&[port], &[-1]), METADATA_VERSION);
        let script = move |key| (key == ApiKey::Metadata).then(|| metadata_bytes.clone()).flatten();
        let _broker = ScriptedBroker::start(listener, Arc::new(script));
        let mut cluster = connect_to(port).await;
        let [existing, gone] = [("t".to_owned(), 0), ("gone".to_owned(), 0)];
        let requested = BTreeSet::from([existing.clone(), gone.clone()]);
        let expected = [(existing, ReportedRange::Unknown), (gone, ReportedRange::Deleted)].into();
        let ranges = offset_ranges(&mut cluster, &requested, std::iter::empty()).await;
        assert_eq!(ranges.expect("a response"), expected);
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
