//! Reads the offsets of the source's groups. The broker that lists a group is its coordinator.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures_util::future::try_join_all;
use kafka_protocol::messages::{
    DescribeShareGroupOffsetsRequest, GroupId, ListGroupsRequest, OffsetFetchRequest,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
    offset_fetch_request::OffsetFetchRequestGroup,
};
use kafka_protocol::protocol::StrBytes;
use tidelog_broker::mirror::{KnownGroups, SourceGroup, SourceGroupOffset};
use tidelog_protocol::extensions::mirror::GROUP_STARTS_TAG;
use tidelog_types::{BrokerId, ErrorCode, LeaderEpoch, Offset};

use super::{
    Result,
    connection::{Connection, check, error, malformed, try_join_requests},
    group_details::{add_configs, add_read_topics},
    session::Session,
    topics,
};

pub(super) const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The first version of OffsetFetch with several groups (KIP-709).
const BATCHED_FROM: i16 = 8;
pub(super) const GROUPS_PER_REQUEST: usize = 32;
/// The longest group id or metadata that a coordinator can store.
const STRING_BYTES_MAX: usize = i16::MAX as usize;
/// The longest name of a topic. Each offset has a copy of it.
const TOPIC_BYTES_MAX: usize = 249;

/// Adds the partitions of a response's topics to a group. Each API version has types of its own.
macro_rules! to_group {
    ($id:expr, $response:expr) => {{
        let partitions = $response
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it)));
        new_group($id, $response.error_code).and_then(|mut group| {
            for (topic, it) in partitions {
                let offset = (it.committed_offset, it.metadata.as_deref().unwrap_or(""));
                add(&mut group, (&topic.name, it.partition_index), it.error_code, offset)?;
            }
            Ok(group)
        })
    }};
}

pub(super) async fn read(
    session: &mut Session,
    mut known: KnownGroups,
) -> Result<Vec<SourceGroup>> {
    let before = coordinators(session).await?;
    let brokers = session.brokers(&before.0).await?;
    let calls = Vec::from_iter(brokers.iter().map(|it| read_broker(it, &session.denied_settings)));
    let (groups, denied): (Vec<_>, Vec<_>) = try_join_requests(calls).await?.into_iter().unzip();
    session.denied_settings.extend(denied.into_iter().flatten());
    let mut groups = Vec::from_iter(groups.into_iter().flatten());
    // A group that has moved meanwhile may be in no list, or in two.
    let is_distinct = BTreeSet::from_iter(groups.iter().map(|it| &it.id)).len() == groups.len();
    if !is_distinct || coordinators(session).await? != before {
        return Err(error("the source's group coordinators have changed during the listing"));
    }
    for group in &groups {
        known.remove(&group.id);
    }
    for found in
        try_join_requests(Vec::from_iter(brokers.iter().map(|it| look_up(it, &known)))).await?
    {
        groups.extend(found.into_iter().filter(|group| known.remove(&group.id).is_some()));
    }
    Ok(groups)
}

/// Returns those of the groups that this broker coordinates.
async fn look_up(broker: &Connection, groups: &KnownGroups) -> Result<Vec<SourceGroup>> {
    let ids_of = |is_share_group| {
        let ids = groups.iter().filter(|(_, it)| **it == is_share_group).map(|(id, _)| id.clone());
        Vec::from_iter(ids.map(|id| GroupId(StrBytes::from_string(id))))
    };
    let mut found = Vec::new();
    for ids in ids_of(false).chunks(GROUPS_PER_REQUEST) {
        found.extend(committed_offsets(broker, ids, false).await?);
    }
    for ids in ids_of(true).chunks(GROUPS_PER_REQUEST) {
        found.extend(start_offsets(broker, ids).await?);
    }
    Ok(found.into_iter().flatten().collect())
}

/// Returns the brokers, and the leader epochs of the offsets topic if the user may describe it.
async fn coordinators(session: &mut Session) -> Result<(Vec<BrokerId>, Vec<LeaderEpoch>)> {
    // A denied request would add a line to the source's audit log every few seconds.
    let names = Vec::from_iter(session.sees_offsets_topic.then(|| OFFSETS_TOPIC.into()));
    let topic = topics::list(session, Some(names)).await?.topics.remove(OFFSETS_TOPIC);
    let partitions = topic.transpose()?.map_or_else(Vec::new, |topic| topic.partitions);
    if let Some(index) = partitions.iter().position(|it| it.leader.is_none()) {
        return Err(error(format!(
            "{OFFSETS_TOPIC}-{index} has no leader at the source, so groups may be missing; start \
             its brokers"
        )));
    }
    let epochs = partitions.iter().map(|it| it.leader_epoch);
    Ok((session.addresses.keys().copied().collect(), epochs.collect()))
}

/// Returns a broker's groups, and more of those whose settings the user may not read.
async fn read_broker(
    broker: &Connection,
    denied_settings: &BTreeSet<String>,
) -> Result<(Vec<SourceGroup>, Vec<String>)> {
    let listed = broker.call(&ListGroupsRequest::default()).await?;
    check(listed.error_code, "Describe", "the groups")?;
    let (mut consumers, mut shares) = (Vec::new(), Vec::new());
    for group in &listed.groups {
        if group.group_id.len() > STRING_BYTES_MAX {
            return Err(malformed(format!("a group id of {} bytes", group.group_id.len())));
        }
        match group.protocol_type.as_str() {
            "connect" | "sr" => {} // Connect's workers and schema registries commit no offsets
            "share" => shares.push(group.group_id.clone()),
            _ => consumers.push(group.group_id.clone()),
        }
    }
    let mut groups = Vec::new();
    for ids in consumers.chunks(GROUPS_PER_REQUEST) {
        let mut stable =
            committed_offsets(broker, ids, true).await?.into_iter().collect::<Result<Vec<_>>>()?;
        // A stable read hides the committed offsets that an open transaction would replace.
        let pending = ids.iter().zip(&stable).filter(|(_, it)| !it.pending_topics.is_empty());
        let pending = Vec::from_iter(pending.map(|(id, _)| id.clone()));
        let committed = committed_offsets(broker, &pending, false).await?;
        let pending = stable.iter_mut().filter(|it| !it.pending_topics.is_empty());
        for (group, committed) in pending.zip(committed) {
            let SourceGroup { offsets, is_denied, .. } = committed?;
            (group.offsets, group.is_denied) = (offsets, is_denied);
        }
        groups.append(&mut stable);
    }
    for ids in shares.chunks(GROUPS_PER_REQUEST) {
        groups.extend(start_offsets(broker, ids).await?.into_iter().collect::<Result<Vec<_>>>()?);
    }
    add_read_topics(broker, &listed.groups, &mut groups).await?;
    let denied = add_configs(broker, (&listed.groups, denied_settings), &mut groups).await?;
    Ok((groups, denied))
}

/// Returns the groups in request order, each with the error of its own.
async fn committed_offsets(
    broker: &Connection,
    ids: &[GroupId],
    require_stable: bool,
) -> Result<Vec<Result<SourceGroup>>> {
    let request = OffsetFetchRequest::default()
        .with_require_stable(require_stable)
        .with_unknown_tagged_field(GROUP_STARTS_TAG, Bytes::new());
    if ids.is_empty() || broker.version::<OffsetFetchRequest>()? < BATCHED_FROM {
        let calls = Vec::from_iter(ids.iter().cloned().map(|id| {
            let request = request.clone().with_group_id(id).with_topics(None);
            async move {
                let response = broker.call(&request).await?;
                Ok(to_group!(&request.group_id, response))
            }
        }));
        return try_join_all(calls).await;
    }
    let group = |id| OffsetFetchRequestGroup::default().with_group_id(id).with_topics(None);
    let request = request.with_groups(ids.iter().cloned().map(group).collect());
    let response = broker.call(&request).await?;
    let found = BTreeMap::from_iter(response.groups.iter().map(|it| (&it.group_id, it)));
    ids.iter()
        .map(|id| {
            let group = response_of(&found, id)?;
            Ok(to_group!(id, group))
        })
        .collect()
}

/// Like [`committed_offsets`]. The first releases with share groups can't list their offsets.
async fn start_offsets(broker: &Connection, ids: &[GroupId]) -> Result<Vec<Result<SourceGroup>>> {
    if broker.version::<DescribeShareGroupOffsetsRequest>().is_err() {
        return Ok(Vec::new());
    }
    let group =
        |id| DescribeShareGroupOffsetsRequestGroup::default().with_group_id(id).with_topics(None);
    let groups = ids.iter().cloned().map(group).collect();
    let request = DescribeShareGroupOffsetsRequest::default().with_groups(groups);
    let response = broker.call(&request).await?;
    let found = BTreeMap::from_iter(response.groups.iter().map(|it| (&it.group_id, it)));
    let to_group = |id: &GroupId| {
        let described = response_of(&found, id)?;
        let mut group =
            SourceGroup { is_share_group: true, ..new_group(id, described.error_code)? };
        for topic in &described.topics {
            for it in &topic.partitions {
                let partition = (topic.topic_name.as_str(), it.partition_index);
                add(&mut group, partition, it.error_code, (it.start_offset, ""))?;
            }
        }
        Ok(group)
    };
    Ok(ids.iter().map(to_group).collect())
}

fn response_of<'a, T>(found: &BTreeMap<&GroupId, &'a T>, id: &GroupId) -> Result<&'a T> {
    found.get(id).copied().ok_or_else(|| malformed(format!("no offsets for the group {}", id.0)))
}

fn new_group(id: &str, code: i16) -> Result<SourceGroup> {
    let is_denied = code == ErrorCode::GroupAuthorizationFailed.code();
    if !is_denied && code != ErrorCode::GroupIdNotFound.code() {
        check(code, "Describe", format_args!("the group {id}"))?;
    }
    Ok(SourceGroup { id: id.to_owned(), is_denied, ..SourceGroup::default() })
}

fn add(
    group: &mut SourceGroup,
    (topic, partition): (&str, i32),
    code: i16,
    (offset, metadata): (i64, &str),
) -> Result<()> {
    if metadata.len() > STRING_BYTES_MAX || topic.len() > TOPIC_BYTES_MAX {
        return Err(malformed(format!("an offset commit that is too long (group {})", group.id)));
    }
    match ErrorCode::from_wire(code) {
        Some(ErrorCode::UnstableOffsetCommit) => {
            group.pending_topics.insert(topic.to_owned());
        }
        // No mirror copies such a topic.
        Some(ErrorCode::TopicAuthorizationFailed | ErrorCode::UnknownTopicOrPartition) => {}
        _ => check(code, "Describe", format_args!("the group {}", group.id))?,
    }
    if code == 0 && offset >= 0 {
        let (topic, offset, metadata) = (topic.to_owned(), Offset(offset), metadata.to_owned());
        group.offsets.push(SourceGroupOffset { topic, partition, offset, metadata });
    }
    Ok(())
}
