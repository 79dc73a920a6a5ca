//! Reads the source's topics, groups and offsets for one cycle.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_metadata::MetadataImage;
use tidelog_mirror::{
    lookup::copy_of,
    source::{SourceLog, SourceState, TopicLogs},
};
use tidelog_protocol::extensions::mirror::is_way_back_group;

use super::{
    KnownGroups, Source, SourceError, SourceGroup, SourceListing, SourceOffsetKind, commands::find,
    topics::TopicSelection,
};

/// Lists these topics, or all, after a check of the cluster id.
pub(super) async fn list(
    source: &mut dyn Source,
    image: &MetadataImage,
    name: &str,
    topics: Option<Vec<Arc<str>>>,
) -> Result<SourceListing, SourceError> {
    let mirror = find(image, name).map_err(|error| SourceError(error.message))?;
    let listing = source.topics(topics).await?;
    if listing.cluster_id != mirror.source_cluster_id {
        return Err(SourceError(format!(
            "{name}.properties names the cluster {}, but the mirror copies the cluster {}; \
             correct bootstrap.servers",
            listing.cluster_id, mirror.source_cluster_id
        )));
    }
    Ok(listing)
}

/// Keeps the topics that a mirror has, and the new ones that it selects.
pub(super) fn select(
    listing: &mut SourceListing,
    image: &MetadataImage,
    mirror: &str,
    selection: &TopicSelection,
) {
    listing
        .topics
        .retain(|name, _| copy_of(image, mirror, name).is_some() || selection.matches(name));
}

/// Reads the offsets of the listed topics, and lists the topics again.
pub(super) async fn read_state(
    source: &mut dyn Source,
    image: &MetadataImage,
    mirror: &str,
    selection: &TopicSelection,
    listing: SourceListing,
    known_groups: KnownGroups,
) -> Result<SourceState, SourceError> {
    let mut logs: BTreeMap<Arc<str>, TopicLogs> = BTreeMap::new();
    let mut leaders = Vec::new();
    for (name, topic) in &listing.topics {
        let Ok(topic) = topic else { continue };
        for (partition, _) in (0..).zip(&topic.partitions) {
            match listing.partition(name, topic.id, partition) {
                Ok(leader) => leaders.push(leader),
                Err(error) => {
                    logs.entry(Arc::clone(name)).or_default().insert(partition, Err(error));
                }
            }
        }
    }
    // The order matters: the ends must cover the output of all input that the groups have read.
    let starts = source.offsets(SourceOffsetKind::Start, leaders.clone()).await?;
    let groups = read_groups(source, known_groups).await;
    let ends = source.offsets(SourceOffsetKind::End, leaders.clone()).await?;
    let stables = source.offsets(SourceOffsetKind::Stable, leaders.clone()).await?;
    let offsets = starts.into_iter().zip(ends).zip(stables);
    for (leader, ((start, end), stable)) in leaders.into_iter().zip(offsets) {
        let log = match (end, start, stable) {
            (Ok(end), Ok(start), Ok(stable)) => {
                Ok(SourceLog::new(start, stable, end, leader.leader_epoch))
            }
            (Err(error), _, _) | (_, Err(error), _) | (_, _, Err(error)) => Err(error),
        };
        logs.entry(leader.topic).or_default().insert(leader.partition, log);
    }
    let mut relisting = list(source, image, mirror, None).await?;
    select(&mut relisting, image, mirror, selection);
    let hidden = find_hidden(source, image, mirror, &listing).await?;
    Ok(SourceState { listing, relisting, logs, groups, hidden })
}

/// Reads the source's groups. If the source has a way back itself, that group stays there.
pub(super) async fn read_groups(
    source: &mut dyn Source,
    known_groups: KnownGroups,
) -> Result<Vec<SourceGroup>, SourceError> {
    let mut groups = source.groups(known_groups).await?;
    groups.retain(|group| !is_way_back_group(&group.id));
    Ok(groups)
}

/// Requests the copied topics that the listing lacks by name. The source omits only deleted ones.
async fn find_hidden(
    source: &mut dyn Source,
    image: &MetadataImage,
    mirror: &str,
    listing: &SourceListing,
) -> Result<BTreeSet<Arc<str>>, SourceError> {
    let mut unlisted = Vec::new();
    for (id, _) in image.mirrors().copied_by(mirror) {
        if let Some(topic) = image.topics().get_by_id(id)
            && !listing.topics.contains_key(topic.name())
        {
            unlisted.push(topic.shared_name());
        }
    }
    if unlisted.is_empty() {
        return Ok(BTreeSet::new());
    }
    Ok(list(source, image, mirror, Some(unlisted)).await?.topics.into_keys().collect())
}
