//! What brokers know of groups: who is in them, what they have committed, how far they are behind.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Buf as _;
use kafka_protocol::{
    messages::{
        BrokerId, ConsumerGroupDescribeRequest, ConsumerProtocolAssignment, DescribeGroupsRequest,
        ListGroupsRequest, OffsetFetchRequest, OffsetFetchResponse,
        consumer_group_describe_response, describe_groups_response::DescribedGroupMember,
    },
    protocol::Decodable as _,
};
use tidelog_client::{
    Client, ClientError, Cluster, Retries, RetryPolicy, is_passing,
    requests::{OFFSET_FETCH_VERSION, Place, group_id},
};
use tidelog_types::ErrorCode;
use tokio::task::JoinSet;

use super::lag::{self, ToldReach};
use crate::{
    failure::{Exit, Failure},
    names,
    offsets::{self, Isolation, Offsets, Partition, Reach},
    output::count,
};

/// Members and their partitions, as every broker since 2.1 tells of them.
const DESCRIBE_GROUPS_VERSION: i16 = 1;
/// Whoever leads a partition of it looks after the groups there.
const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// Groups that are asked for their offsets at the same time.
const GROUPS_AT_ONCE: usize = 100;
/// The newest form of a member's partitions that is known here.
const ASSIGNMENT_VERSION_MAX: i16 = 3;

/// A group as a broker lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Listed {
    pub name: String,
    /// Empty where an older broker does not tell.
    pub state: String,
    /// `classic` or `consumer`, `share` or `streams`.
    pub kind: String,
    coordinator: BrokerId,
}

/// A group in full.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Group {
    pub name: String,
    pub state: String,
    pub kind: &'static str,
    pub members: Vec<Member>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Member {
    pub id: String,
    pub client_id: String,
    pub host: String,
    pub partitions: BTreeSet<Partition>,
}

impl Member {
    /// For people: what its owner has called it, and where it runs.
    pub fn show(&self) -> String {
        format!("{} at {}", self.client_id, self.host)
    }
}

/// The groups of all brokers that answer.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    pub groups: Vec<Listed>,
    /// Why some groups may be missing.
    pub gaps: Vec<String>,
}

/// Lists what can be listed.
///
/// # Errors
/// When no broker lists its groups.
pub(crate) async fn list(cluster: &mut Cluster) -> Result<Listing, Failure> {
    cluster.refresh(Some(&[OFFSETS_TOPIC.to_owned()])).await?;
    let brokers: Vec<BrokerId> = cluster.metadata.brokers.iter().map(|b| b.node_id).collect();
    let partitions = cluster.partitions(OFFSETS_TOPIC).into_iter();
    let leaderless = partitions.filter(|p| cluster.leader(OFFSETS_TOPIC, *p).is_none()).count();
    let (mut listing, mut failures) = (Listing::default(), Vec::new());
    for coordinator in &brokers {
        match list_of(cluster, *coordinator).await {
            Ok(mut groups) => listing.groups.append(&mut groups),
            Err(failure) => failures.push(failure),
        }
    }
    if failures.len() == brokers.len() && !failures.is_empty() {
        return Err(failures.remove(0));
    }
    listing.gaps.extend(failures.into_iter().filter_map(|failure| match failure {
        Failure::Told { what, .. } => Some(what),
        _ => None,
    }));
    if leaderless > 0 {
        let partitions = count(leaderless as u64, "partition");
        listing.gaps.push(format!("{partitions} of {OFFSETS_TOPIC} without a leader"));
    }
    listing.groups.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(listing)
}

async fn list_of(cluster: &mut Cluster, coordinator: BrokerId) -> Result<Vec<Listed>, Failure> {
    let version = cluster.version::<ListGroupsRequest>(0..=5).unwrap_or(0);
    let client = cluster.broker(coordinator).await?;
    let patience = cluster.retry.start();
    let what = format!("broker {} lists no groups", coordinator.0);
    let listed = loop {
        let answer = client.call(&ListGroupsRequest::default(), version).await;
        let answer = answer.map_err(|error| Failure::from(&error).at(&what))?;
        match answer.error_code {
            0 => break answer.groups,
            code => backoff_or_fail(patience, code, &what).await?,
        }
    };
    let groups = listed.iter().map(|group| Listed {
        name: group.group_id.to_string(),
        state: group.group_state.to_string(),
        kind: group.group_type.to_lowercase(),
        coordinator,
    });
    Ok(groups.collect())
}

/// A group with its members, whichever protocol they speak. `None` where there is none.
pub(crate) async fn describe(cluster: &mut Cluster, name: &str) -> Result<Option<Group>, Failure> {
    let client = cluster.coordinator(name).await?;
    let version = cluster.version::<ConsumerGroupDescribeRequest>(0..=0);
    describe_at(&client, version, name, cluster.retry.start()).await
}

/// Asks the group's coordinator, which may know groups of the newer protocol, in this version.
async fn describe_at(
    client: &Client,
    version: Option<i16>,
    name: &str,
    patience: Retries,
) -> Result<Option<Group>, Failure> {
    let what = format!("group {name}");
    if let Some(version) = version {
        let request = ConsumerGroupDescribeRequest::default().with_group_ids(vec![group_id(name)]);
        let answer = client.call(&request, version).await;
        let answer = answer.map_err(|error| Failure::from(&error).at(&what))?;
        let described = answer.groups.into_iter().next();
        // Any other answer is about a group of another kind, or none.
        if let Some(described) = described.filter(|described| described.error_code == 0) {
            return Ok(Some(Group {
                name: name.to_owned(),
                state: described.group_state.to_string(),
                kind: "consumer",
                members: described.members.iter().map(new_member).collect(),
            }));
        }
    }
    let request = DescribeGroupsRequest::default().with_groups(vec![group_id(name)]);
    let described = loop {
        let answer = client.call(&request, DESCRIBE_GROUPS_VERSION).await;
        let answer = answer.map_err(|error| Failure::from(&error).at(&what))?;
        let described = answer.groups.into_iter().next();
        let no_answer = || Failure::new(Exit::Failed, "DescribeGroups answers for no group");
        let described = described.ok_or_else(no_answer)?;
        match described.error_code {
            0 => break described,
            code if code == ErrorCode::GroupIdNotFound.code() => return Ok(None),
            code => backoff_or_fail(patience, code, &what).await?,
        }
    };
    if described.group_state.as_str() == "Dead" {
        return Ok(None);
    }
    Ok(Some(Group {
        name: name.to_owned(),
        state: described.group_state.to_string(),
        kind: "classic",
        members: described.members.iter().map(classic_member).collect(),
    }))
}

/// There is no such group.
pub(super) async fn no_group(cluster: &mut Cluster, name: &str) -> Failure {
    match list(cluster).await {
        Ok(Listing { groups, .. }) => {
            names::unknown("group", name, groups.iter().map(|group| group.name.as_str()))
        }
        Err(failure) => failure,
    }
}

fn new_member(member: &consumer_group_describe_response::Member) -> Member {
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

fn classic_member(member: &DescribedGroupMember) -> Member {
    Member {
        id: member.member_id.to_string(),
        client_id: member.client_id.to_string(),
        host: host(&member.client_host),
        partitions: assigned(member).unwrap_or_default(),
    }
}

/// Java puts a slash in front of an address without a name.
fn host(told: &str) -> String {
    told.trim_start_matches('/').to_owned()
}

/// What a member's leader gave it. Groups that are not about consuming keep something else there.
fn assigned(member: &DescribedGroupMember) -> Option<BTreeSet<Partition>> {
    let mut bytes = member.member_assignment.clone();
    let version = bytes.try_get_i16().ok()?.min(ASSIGNMENT_VERSION_MAX);
    let assignment = ConsumerProtocolAssignment::decode(&mut bytes, version).ok()?;
    let topics = assignment.assigned_partitions.iter();
    let partitions = topics.flat_map(|topic| {
        topic.partitions.iter().map(|partition| (topic.topic.to_string(), *partition))
    });
    Some(partitions.collect())
}

/// What a group has committed.
pub(crate) async fn committed(cluster: &mut Cluster, group: &str) -> Result<Offsets, Failure> {
    let client = cluster.coordinator(group).await?;
    let patience = cluster.retry.start();
    let what = format!("cannot read the offsets of group {group}");
    loop {
        let answer = fetch_offsets(&client, group).await;
        let answer = answer.map_err(|error| Failure::from(&error).at(&what))?;
        match answer.error_code {
            0 => return Ok(offsets_of(&answer)),
            code => backoff_or_fail(patience, code, &what).await?,
        }
    }
}

/// Sleeps before the next attempt if `code` is retriable and time remains. Fails otherwise.
async fn backoff_or_fail(retries: Retries, code: i16, what: &str) -> Result<(), Failure> {
    let failure = Failure::of_code(code, what, None);
    if is_passing(code) { retries.backoff(failure).await } else { Err(failure) }
}

async fn fetch_offsets(client: &Client, group: &str) -> Result<OffsetFetchResponse, ClientError> {
    // Of all topics.
    let request = OffsetFetchRequest::default().with_group_id(group_id(group)).with_topics(None);
    client.call(&request, OFFSET_FETCH_VERSION).await
}

fn offsets_of(answer: &OffsetFetchResponse) -> Offsets {
    let partitions = answer.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|partition| (topic.name.to_string(), partition))
    });
    let committed = partitions.filter(|(_, partition)| partition.committed_offset >= 0);
    committed.map(|(topic, p)| ((topic, p.partition_index), p.committed_offset)).collect()
}

/// The partitions that a group reads, and what it has committed in each.
type Reads = BTreeMap<Partition, Option<i64>>;

/// How many records each group has still to read. Groups without an answer are left out, and those
/// of which [`lag::of_group`] can't tell.
pub(crate) async fn lags(
    cluster: &mut Cluster,
    groups: &[Listed],
) -> Result<BTreeMap<String, i64>, Failure> {
    let version = cluster.version::<ConsumerGroupDescribeRequest>(0..=0);
    let mut reads: BTreeMap<String, Reads> = BTreeMap::new();
    for some in groups.chunks(GROUPS_AT_ONCE) {
        let mut asking = JoinSet::new();
        for group in some {
            let Ok(client) = cluster.broker(group.coordinator).await else { continue };
            let group = group.clone();
            asking.spawn(async move {
                let answer = reads_of(&client, version, &group).await;
                (group.name, answer)
            });
        }
        while let Some(answered) = asking.join_next().await {
            if let (name, Some(answer)) = answered.expect("a call does not panic") {
                reads.insert(name, answer);
            }
        }
    }
    let partitions: BTreeSet<Partition> =
        reads.values().flat_map(|reads| reads.keys().cloned()).collect();
    let reaches = reaches(cluster, &partitions).await?;
    let lag = |(name, reads): (String, Reads)| {
        let partitions = reads.iter().map(|(at, committed)| (*committed, reaches[at]));
        Some((name, lag::of_group(partitions)?))
    };
    Ok(reads.into_iter().filter_map(lag).collect())
}

/// `None` where the coordinator doesn't tell.
async fn reads_of(client: &Client, version: Option<i16>, group: &Listed) -> Option<Reads> {
    let answer = fetch_offsets(client, &group.name).await.ok();
    let committed = offsets_of(&answer.filter(|answer| answer.error_code == 0)?);
    let mut reads: Reads = committed.into_iter().map(|(at, offset)| (at, Some(offset))).collect();
    if group.state != "Empty" {
        // Groups of other kinds can't be described, and are known by what they have committed.
        let once = RetryPolicy::NEVER.start();
        let described = describe_at(client, version, &group.name, once).await.unwrap_or_default();
        let members = described.into_iter().flat_map(|group| group.members);
        for partition in members.flat_map(|member| member.partitions) {
            reads.entry(partition).or_insert(None);
        }
    }
    Some(reads)
}

/// How far each of these partitions reaches. None is waited for.
pub(super) async fn reaches(
    cluster: &mut Cluster,
    partitions: &BTreeSet<Partition>,
) -> Result<BTreeMap<Partition, ToldReach>, Failure> {
    let topics: BTreeSet<String> = partitions.iter().map(|(topic, _)| topic.clone()).collect();
    cluster.refresh(Some(&topics.into_iter().collect::<Vec<_>>())).await?;
    let is_there = |(topic, partition): &&Partition| !cluster.is_deleted(topic, *partition);
    let there: Vec<Partition> = partitions.iter().filter(is_there).cloned().collect();
    let isolation = Isolation::ReadUncommitted;
    let starts = offsets::some(cluster, &there, Place::Start, isolation).await.offsets;
    let ends = offsets::some(cluster, &there, Place::End, isolation).await.offsets;
    let mut told: BTreeMap<Partition, ToldReach> =
        partitions.iter().map(|partition| (partition.clone(), ToldReach::Deleted)).collect();
    for partition in there {
        let reach = match (starts.get(&partition), ends.get(&partition)) {
            (Some(&start), Some(&end)) => ToldReach::Known(Reach { start, end: start.max(end) }),
            _ => ToldReach::Unknown,
        };
        told.insert(partition, reach);
    }
    Ok(told)
}

#[cfg(test)]
mod tests {
    use std::{sync::Arc, time::Duration};

    use bytes::{BufMut as _, BytesMut};
    use kafka_protocol::{
        messages::{ApiKey, consumer_protocol_assignment::TopicPartition},
        protocol::Encodable as _,
    };
    use tidelog_client::requests::{METADATA_VERSION, topic_name};

    use super::*;
    use crate::{
        args::BrokerArgs,
        scripted::{Scripted, bind, encoded, metadata},
    };

    #[tokio::test]
    async fn a_partition_without_a_leader_is_not_taken_for_a_deleted_one() {
        let (listener, port) = bind().await;
        let told = encoded(&metadata(&[port], &[-1]), METADATA_VERSION);
        let script = move |key| (key == ApiKey::Metadata).then(|| told.clone()).flatten();
        let _broker = Scripted::start(listener, Arc::new(script));
        let brokers = BrokerArgs {
            bootstrap_servers: vec![format!("127.0.0.1:{port}")],
            timeout: Duration::from_secs(5),
        };
        let mut cluster = crate::cluster::connect(&brokers).await.expect("a broker");
        let [there, gone] = [("t".to_owned(), 0), ("gone".to_owned(), 0)];
        let asked = BTreeSet::from([there.clone(), gone.clone()]);
        let expected = [(there, ToldReach::Unknown), (gone, ToldReach::Deleted)].into();
        assert_eq!(reaches(&mut cluster, &asked).await.expect("an answer"), expected);
    }

    #[test]
    fn a_classic_member_tells_its_partitions_in_every_version() {
        let topic =
            TopicPartition::default().with_topic(topic_name("t")).with_partitions(vec![0, 2]);
        let assignment =
            ConsumerProtocolAssignment::default().with_assigned_partitions(vec![topic]);
        for version in [0, 1, 3, 9] {
            let mut bytes = BytesMut::new();
            bytes.put_i16(version);
            let known = version.min(ASSIGNMENT_VERSION_MAX);
            assignment.encode(&mut bytes, known).expect("a lawful assignment");
            let member = DescribedGroupMember::default().with_member_assignment(bytes.freeze());
            let expected = [("t".to_owned(), 0), ("t".to_owned(), 2)].into();
            assert_eq!(assigned(&member), Some(expected), "version {version}");
        }
        assert_eq!(assigned(&DescribedGroupMember::default()), None, "nothing is assigned yet");
    }
}
