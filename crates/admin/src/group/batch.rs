//! Queries a coordinator for many groups at once, so that no command needs a request for each.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use kafka_protocol::messages::{
    BrokerId, ConsumerGroupDescribeRequest, DescribeClusterRequest, DescribeGroupsRequest,
    FindCoordinatorRequest, GroupId, OffsetFetchRequest,
    offset_fetch_request::OffsetFetchRequestGroup, offset_fetch_response::OffsetFetchResponseGroup,
};
use tidelog_client::{
    Client, ClientError, Cluster, Retries, is_retriable_code,
    request_builders::{CoordinatorType, OFFSET_FETCH_VERSION, group_id},
};
use tidelog_protocol::extensions::group_reset::{
    DESCRIBED_GROUPS_MAX, GroupReport, ResetRequest, TAG, decode,
};
use tidelog_types::ErrorCode;

use super::{
    losses,
    queries::{Group, GroupOffsets, ListedGroupInfo, offsets_of},
    running_reset, share, streams,
};
use crate::{
    command_error::{Exit, Failure},
    offset_lookup::Offsets,
};

/// The DescribeGroups version used; every broker since Kafka 2.1 supports it.
const DESCRIBE_GROUPS_VERSION: i16 = 1;
/// The first versions of FindCoordinator and OffsetFetch for several groups.
const FIND_COORDINATORS_VERSION: i16 = 4;
const FETCH_GROUPS_VERSION: i16 = 8;
/// The most groups in one FindCoordinator request.
const KEYS_MAX: usize = 1_000;
/// The most groups in a batch of the console, whose responses take the node's memory.
const RELAYED_GROUPS_MAX: usize = 10;

/// A result for each requested group.
pub(super) type ByGroup<'a, T> = BTreeMap<&'a str, Result<T, Failure>>;

/// A response's result or error code for each group.
type Responded<T> = Result<Vec<(GroupId, Result<T, i16>)>, ClientError>;

/// Some groups of one coordinator.
pub(super) struct GroupBatch<'a> {
    pub client: Client,
    /// In order, and each once.
    pub names: Vec<&'a str>,
}

impl<'a> GroupBatch<'a> {
    /// Finds the coordinators of groups, which need not exist.
    pub async fn find(
        cluster: &mut Cluster,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Result<Vec<GroupBatch<'a>>, Failure> {
        let names = Vec::from_iter(BTreeSet::from_iter(names));
        let (mut batches, mut by_coordinator) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        for names in names.chunks(KEYS_MAX) {
            let mut known = known_coordinators(cluster, names).await?;
            for (index, name) in names.iter().enumerate() {
                if let Some(coordinator) = known.get(*name) {
                    by_coordinator.entry(*coordinator).or_default().push(*name);
                    continue;
                }
                // This waits for a coordinator, or explains why there is none.
                let client = cluster.coordinator(CoordinatorType::Group, name).await?;
                batches.push(GroupBatch { client, names: vec![name] });
                known = known_coordinators(cluster, &names[index + 1..]).await?;
            }
        }
        for (coordinator, names) in by_coordinator {
            let client = cluster.broker(coordinator).await?;
            batches.extend(GroupBatch::split(cluster, &client, &names));
        }
        Ok(batches)
    }

    /// Omits the groups whose coordinators are unreachable.
    pub async fn of_listed(
        cluster: &mut Cluster,
        groups: impl IntoIterator<Item = &'a ListedGroupInfo>,
    ) -> Vec<GroupBatch<'a>> {
        let mut by_coordinator: BTreeMap<BrokerId, BTreeSet<&str>> = BTreeMap::new();
        for group in groups {
            by_coordinator.entry(group.coordinator).or_default().insert(&group.name);
        }
        let mut batches = Vec::new();
        for (coordinator, names) in by_coordinator {
            if let Ok(client) = cluster.broker(coordinator).await {
                batches.extend(GroupBatch::split(cluster, &client, &Vec::from_iter(names)));
            }
        }
        batches
    }

    fn split(cluster: &Cluster, client: &Client, names: &[&'a str]) -> Vec<GroupBatch<'a>> {
        let size = if cluster.is_relayed() { RELAYED_GROUPS_MAX } else { DESCRIBED_GROUPS_MAX };
        let batch =
            |names: &[&'a str]| GroupBatch { client: client.clone(), names: names.to_vec() };
        names.chunks(size).map(batch).collect()
    }

    /// Returns a batch of the selected groups.
    pub fn only(&self, selects: impl Fn(&str) -> bool) -> GroupBatch<'a> {
        let names = self.names.iter().copied().filter(|name| selects(name));
        GroupBatch { client: self.client.clone(), names: names.collect() }
    }

    /// Describes groups of any type. A group that doesn't exist is `None`.
    pub async fn describe(
        &self,
        cluster: &Cluster,
        retries: Retries,
    ) -> ByGroup<'a, Option<Group>> {
        let (client, what) = (&self.client, |name: &str| format!("group {name}"));
        let mut groups = ByGroup::from_iter(self.names.iter().map(|name| (*name, Ok(None))));
        let unknown = |groups: &ByGroup<'a, Option<Group>>| {
            Vec::from_iter(groups.iter().filter(|it| matches!(it.1, Ok(None))).map(|it| *it.0))
        };
        if let Some(version) = cluster.version::<ConsumerGroupDescribeRequest>(0..=0) {
            let call = async |ids| describe_consumer_groups(client, ids, version).await;
            groups.extend(with_retries(unknown(&groups), retries, what, call).await);
        }
        let call = async |ids| describe_classic_groups(client, ids).await;
        groups.extend(with_retries(unknown(&groups), retries, what, call).await);
        let others = unknown(&groups).into_iter().map(|name| async move {
            match share::describe(cluster, client, name).await {
                Ok(None) => (name, streams::describe_at(cluster, client, name, retries).await),
                found => (name, found),
            }
        });
        groups.extend(join_all(others).await);
        groups
    }

    /// Fetches the committed offsets, or the progress of those that are share groups.
    pub async fn offsets(
        &self,
        cluster: &Cluster,
        retries: Retries,
        is_share_group: impl Fn(&str) -> bool,
    ) -> ByGroup<'a, GroupOffsets> {
        let client = &self.client;
        let (shared, others): (Vec<&str>, Vec<&str>) =
            self.names.iter().copied().partition(|name| is_share_group(name));
        let versions = FETCH_GROUPS_VERSION..=FETCH_GROUPS_VERSION;
        let can_batch = cluster.version::<OffsetFetchRequest>(versions).is_some();
        let call = async |ids: Vec<GroupId>| match can_batch && ids.len() > 1 {
            true => fetch_offsets_together(client, ids).await,
            false => fetch_offsets_singly(client, ids).await,
        };
        let what = |name: &str| format!("cannot read the offsets of group {name}");
        let mut offsets = with_retries(others, retries, what, call).await;
        let shared = shared
            .into_iter()
            .map(|name| async move { (name, share::progress(client, name).await) });
        offsets.extend(join_all(shared).await);
        offsets
    }

    /// Returns what only Tidelog's coordinators report, in the order of the names.
    pub async fn reports(&self, cluster: &mut Cluster) -> Result<Vec<GroupReport>, Failure> {
        if let Some(reports) = self.reports_at_once(cluster).await {
            return Ok(reports);
        }
        // These requests retry, and their errors name the group.
        let mut reports = Vec::new();
        for name in &self.names {
            let last_reset = running_reset::last_reset(cluster, name).await?.unwrap_or_default();
            let losses = losses::of_group(cluster, name).await?;
            reports.push(GroupReport { last_reset, losses, latest_starts: Vec::new() });
        }
        Ok(reports)
    }

    /// As [`GroupBatch::reports`], with one request. Returns `None` if that fails.
    pub async fn reports_at_once(&self, cluster: &Cluster) -> Option<Vec<GroupReport>> {
        let empty = || Some(vec![GroupReport::default(); self.names.len()]);
        let version = cluster.version::<DescribeClusterRequest>(0..=0);
        let (Some(version), Some(first)) = (version, self.names.first()) else { return empty() };
        let described = self.names.iter().map(ToString::to_string).collect();
        let request = ResetRequest { group: first.to_string(), described, ..Default::default() };
        let response = self.client.call(&running_reset::carrier(&request), version).await.ok()?;
        match response.unknown_tagged_fields.get(&TAG) {
            Some(json) => decode(json).filter(|it: &Vec<GroupReport>| it.len() == self.names.len()),
            None if response.error_code == 0 => empty(), // Apache Kafka
            None => None,
        }
    }
}

/// Returns the coordinators that one request finds. A single group needs no such request.
async fn known_coordinators(
    cluster: &mut Cluster,
    names: &[&str],
) -> Result<BTreeMap<String, BrokerId>, Failure> {
    let versions = FIND_COORDINATORS_VERSION..=FIND_COORDINATORS_VERSION;
    let version = cluster.version::<FindCoordinatorRequest>(versions);
    let Some(version) = version.filter(|_| names.len() > 1) else { return Ok(BTreeMap::new()) };
    cluster.refresh(Some(&[])).await?;
    let keys = names.iter().map(|name| group_id(name).0);
    let request = FindCoordinatorRequest::default().with_coordinator_keys(keys.collect());
    let found = cluster.send(&request, version).await?.coordinators.into_iter();
    Ok(found.filter(|it| it.error_code == 0).map(|it| (it.key.to_string(), it.node_id)).collect())
}

/// Sends a request for the groups, and repeats it for those that get a retriable error.
async fn with_retries<'a, T>(
    mut pending: Vec<&'a str>,
    retries: Retries,
    what: impl Fn(&str) -> String,
    call: impl AsyncFn(Vec<GroupId>) -> Responded<T>,
) -> ByGroup<'a, T> {
    let mut results = ByGroup::new();
    while !pending.is_empty() {
        let mut responded = match call(pending.iter().map(|name| group_id(name)).collect()).await {
            Ok(groups) => {
                BTreeMap::from_iter(groups.into_iter().map(|it| (it.0.to_string(), it.1)))
            }
            Err(error) => {
                let failed = |name| (name, Err(Failure::from(&error).context(&what(name))));
                results.extend(pending.into_iter().map(failed));
                break;
            }
        };
        for name in std::mem::take(&mut pending) {
            let result = match responded.remove(name) {
                Some(Ok(value)) => Ok(value),
                Some(Err(code)) => {
                    pending.extend(is_retriable_code(code).then_some(name));
                    Err(Failure::from_code(code, what(name), None))
                }
                None => {
                    Err(Failure::new(Exit::Failed, "the response omits it").context(&what(name)))
                }
            };
            results.insert(name, result);
        }
        if !pending.is_empty() && retries.backoff(()).await.is_err() {
            break;
        }
    }
    results
}

async fn describe_consumer_groups(
    client: &Client,
    ids: Vec<GroupId>,
    version: i16,
) -> Responded<Option<Group>> {
    let request = ConsumerGroupDescribeRequest::default().with_group_ids(ids);
    let groups = client.call(&request, version).await?.groups.into_iter().map(|group| {
        let result = match group.error_code {
            0 => Ok(Some(Group::consumer(&group))),
            code if is_retriable_code(code) => Err(code),
            code if code == ErrorCode::TopicAuthorizationFailed.code() => Err(code),
            _ => Ok(None), // the group is of another type, or doesn't exist
        };
        (group.group_id, result)
    });
    Ok(groups.collect())
}

async fn describe_classic_groups(client: &Client, ids: Vec<GroupId>) -> Responded<Option<Group>> {
    let request = DescribeGroupsRequest::default().with_groups(ids);
    let groups = client.call(&request, DESCRIBE_GROUPS_VERSION).await?.groups;
    let groups = groups.into_iter().map(|group| {
        let result = match group.error_code {
            0 if group.group_state.as_str() == "Dead" => Ok(None),
            0 => Ok(Some(Group::classic(&group))),
            code if code == ErrorCode::GroupIdNotFound.code() => Ok(None),
            code => Err(code),
        };
        (group.group_id, result)
    });
    Ok(groups.collect())
}

async fn fetch_offsets_together(client: &Client, ids: Vec<GroupId>) -> Responded<GroupOffsets> {
    // `None` requests the offsets of all topics.
    let group = |id| OffsetFetchRequestGroup::default().with_group_id(id).with_topics(None);
    let request = OffsetFetchRequest::default().with_groups(ids.into_iter().map(group).collect());
    let result = |group: OffsetFetchResponseGroup| {
        let mut committed = Offsets::new();
        for topic in &group.topics {
            let partitions = topic.partitions.iter().filter(|it| it.committed_offset >= 0);
            committed.extend(
                partitions
                    .map(|it| ((topic.name.to_string(), it.partition_index), it.committed_offset)),
            );
        }
        (group.group_id, offsets_or_code(group.error_code, committed))
    };
    Ok(client.call(&request, FETCH_GROUPS_VERSION).await?.groups.into_iter().map(result).collect())
}

async fn fetch_offsets_singly(client: &Client, ids: Vec<GroupId>) -> Responded<GroupOffsets> {
    let calls = ids.into_iter().map(|id| async move {
        let request = OffsetFetchRequest::default().with_group_id(id.clone()).with_topics(None);
        let response = client.call(&request, OFFSET_FETCH_VERSION).await;
        response.map(|it| (id, offsets_or_code(it.error_code, offsets_of(&it))))
    });
    join_all(calls).await.into_iter().collect()
}

fn offsets_or_code(error_code: i16, committed: Offsets) -> Result<GroupOffsets, i16> {
    match error_code {
        0 => Ok(GroupOffsets { committed, unfinished: None }),
        code => Err(code),
    }
}
