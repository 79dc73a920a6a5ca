//! Reads what a round applies, and the end offsets that the copy must reach first.
//!
//! The order matters. An application writes its output before it commits its input offset, so end
//! offsets that are read later cover the output of all input that the offsets skip.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use tidelog_metadata::MetadataImage;
use tidelog_protocol::mirror_tagged_field::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    backup::{RestoredOffset, RestoredOffsets},
    mirror::CopyProgress,
};

use super::{
    Source, SourceError, SourceGroup, SourceListing, SourceOffsetKind, SourcePartition, name_of,
    report::problem,
    topics::{Configs, TopicPattern, mirrored_by},
};

/// The state of a mirror's topics at the source, by their ids here.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    pub began_ms: i64,
    /// The number of rounds that were complete when it began.
    pub rounds: u64,
    pub partitions: BTreeMap<TopicIdPartition, SourceLog>,
    /// The groups' offsets, each within its partition's log.
    pub groups: Vec<RestoredOffsets>,
    /// The topics that can't be promoted now, each with the reason.
    pub busy: BTreeMap<TopicId, String>,
    /// The reason why it lacks a part of the source, so that it can't become a round.
    pub lacks: Option<String>,
    /// Whether the source no longer lists a mirrored topic, so that no round may complete.
    pub is_missing_topic: bool,
}

/// One partition at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SourceLog {
    pub start: Offset,
    pub end: Offset,
    pub leader_epoch: LeaderEpoch,
}

/// Lists these topics, or all that match the mirror's pattern, after a check of the cluster id.
pub(super) async fn list(
    source: &mut dyn Source,
    image: &MetadataImage,
    name: &str,
    topics: Option<Vec<Arc<str>>>,
) -> Result<SourceListing, SourceError> {
    let mirror = super::commands::find(image, name).map_err(|(_, text)| SourceError(text))?;
    let is_all = topics.is_none();
    let mut listing = source.topics(topics).await?;
    if listing.cluster_id != mirror.source_cluster_id {
        return Err(SourceError(format!(
            "{name}.properties leads to the cluster {}, but the mirror copies the cluster {}; \
             correct bootstrap.servers",
            listing.cluster_id, mirror.source_cluster_id
        )));
    }
    if is_all {
        let pattern = TopicPattern::new(&mirror.pattern).map_err(|(_, text)| SourceError(text))?;
        listing.topics.retain(|topic, _| pattern.matches(topic));
    }
    Ok(listing)
}

impl Snapshot {
    /// Fills in the topics that the mirror copies according to `image`. Returns the problems.
    pub async fn read(
        &mut self,
        source: &mut dyn Source,
        (image, mirror): (&MetadataImage, &str),
        (listing, configs): (&SourceListing, &BTreeMap<Arc<str>, Configs>),
    ) -> Result<Vec<MirrorProblem>, SourceError> {
        let mut problems = Vec::new();
        let (ids, leaders): (Vec<_>, Vec<_>) =
            self.find_leaders((image, mirror), listing, &mut problems).into_iter().unzip();
        let starts = source.offsets(SourceOffsetKind::Start, leaders.clone()).await?;
        let groups = source.groups().await?;
        let ends = source.offsets(SourceOffsetKind::End, leaders.clone()).await?;
        let stables = source.offsets(SourceOffsetKind::Stable, leaders.clone()).await?;
        let offsets = starts.into_iter().zip(ends).zip(stables);
        for ((id, leader), ((start, end), stable)) in ids.into_iter().zip(leaders).zip(offsets) {
            let SourcePartition { topic, partition, leader_epoch, .. } = leader;
            match start.and_then(|start| Ok((start, end?, stable?))) {
                Ok((start, end, stable)) => {
                    if stable < end {
                        let reason = format!("{topic}-{partition} has an open transaction");
                        self.busy.insert(id.topic_id, reason);
                    }
                    self.partitions
                        .insert(id, SourceLog { start: start.min(end), end, leader_epoch });
                }
                Err(error) => {
                    let text = format!("{topic}-{partition}: {error}");
                    self.lacks = Some(text.clone());
                    problems.push(problem(MirrorProblemKind::Failing, Some(&topic), text));
                }
            }
        }
        self.add_groups(image, groups);
        self.check_listing((image, mirror), &list(source, image, mirror, None).await?, configs);
        Ok(problems)
    }

    /// Returns a number for each topic that changes with its logs or its groups' offsets.
    pub fn fingerprints(&self) -> BTreeMap<TopicId, u64> {
        let mut hashers: BTreeMap<_, DefaultHasher> = BTreeMap::new();
        for (id, log) in &self.partitions {
            (log.end.0, log.leader_epoch.0).hash(hashers.entry(id.topic_id).or_default());
        }
        for group in &self.groups {
            for RestoredOffset { id, offset, metadata } in &group.offsets {
                let fields = (&group.group_id, id.partition, offset.0, metadata);
                fields.hash(hashers.entry(id.topic_id).or_default());
            }
        }
        hashers.into_iter().map(|(id, hasher)| (id, hasher.finish())).collect()
    }

    /// Returns what the copy still lacks of this snapshot, or `None` if it can be applied.
    pub fn waits_for(
        &self,
        image: &MetadataImage,
        progress: &BTreeMap<TopicIdPartition, CopyProgress>,
    ) -> Option<String> {
        self.partitions.iter().find_map(|(id, source)| {
            let reason = match progress.get(id) {
                None => "has no leader that responds here".to_owned(),
                Some(own) if own.log_end_offset < source.end => {
                    format!("is copied up to offset {} of {}", own.log_end_offset, source.end)
                }
                Some(own) if own.confirmed_epoch < source.leader_epoch => {
                    "is not yet compared with its current leader at the source".to_owned()
                }
                Some(own) if own.last_stable_offset < source.end => format!(
                    "has an open transaction or unreplicated records from offset {}",
                    own.last_stable_offset
                ),
                Some(_) => return None,
            };
            Some(format!("{} {reason}", name_of(image, *id)))
        })
    }

    fn find_leaders(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        listing: &SourceListing,
        problems: &mut Vec<MirrorProblem>,
    ) -> Vec<(TopicIdPartition, SourcePartition)> {
        let mut leaders = Vec::new();
        for (topic_id, mirrored) in image.mirrors().copied_by(mirror) {
            let Some(name) = image.topics().get_by_id(topic_id).map(|it| it.shared_name()) else {
                continue;
            };
            if !listing.topics.contains_key(&name) {
                let text = format!(
                    "topic {name}: the source has no such topic, or the mirror's user may not \
                     describe it; grant the right, or delete or promote the topic here"
                );
                problems.push(problem(MirrorProblemKind::Missing, Some(&name), text));
                self.is_missing_topic = true;
            }
            for id in mirrored.partition_ids(topic_id) {
                match listing.partition((&name, mirrored.source_id), id.partition) {
                    Ok(leader) => leaders.push((id, leader)),
                    Err(error) => self.lacks = Some(format!("{}: {error}", name_of(image, id))),
                }
                if image.mirrors().partition(id).stop.is_some() {
                    self.lacks = Some(format!("{} has stopped", name_of(image, id)));
                }
            }
        }
        leaders
    }

    fn add_groups(&mut self, image: &MetadataImage, mut groups: Vec<SourceGroup>) {
        let id_of = |topic: &str| image.topics().get(topic).map(|topic| topic.topic_id());
        groups.sort_by(|a, b| a.id.cmp(&b.id));
        for SourceGroup { id: group_id, is_share_group, offsets, pending_topics } in groups {
            for topic_id in pending_topics.iter().filter_map(|topic| id_of(topic)) {
                self.busy.insert(topic_id, format!("the group {group_id} has an open transaction"));
            }
            let mut offsets = Vec::from_iter(offsets.into_iter().filter_map(|it| {
                let id = TopicIdPartition { topic_id: id_of(&it.topic)?, partition: it.partition };
                let log = self.partitions.get(&id)?;
                let offset = it.offset.clamp(log.start, log.end);
                Some(RestoredOffset { id, offset, metadata: it.metadata })
            }));
            offsets.sort_by_key(|offset| offset.id);
            offsets.dedup_by_key(|offset| offset.id);
            if !offsets.is_empty() {
                self.groups.push(RestoredOffsets { group_id, is_share_group, offsets });
            }
        }
    }

    /// Checks that the offsets were read from all partitions that exist now, and from no others.
    fn check_listing(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        listing: &SourceListing,
        configs: &BTreeMap<Arc<str>, Configs>,
    ) {
        for (topic_id, _) in image.mirrors().copied_by(mirror) {
            let name = image.topics().get_by_id(topic_id).map_or("", |topic| topic.name());
            if !listing.topics.contains_key(name) {
                self.lacks = Some(format!("the source doesn't list the topic {name}"));
            }
        }
        for (name, listed) in &listing.topics {
            let mirrored = mirrored_by(image, mirror, name);
            if mirrored.is_some_and(|it| it.promoted_ms.is_some()) {
                continue;
            }
            let same = listed.as_ref().ok().zip(mirrored).filter(|(listed, mirrored)| {
                listed.id == mirrored.source_id
                    && usize::try_from(mirrored.partitions) == Ok(listed.partitions.len())
            });
            let Some(((listed, _), topic)) = same.zip(image.topics().get(name)) else {
                self.lacks
                    .get_or_insert_with(|| format!("the topic {name} differs from the source's"));
                continue;
            };
            let minimum =
                configs.get(name).and_then(|it| it.get("min.insync.replicas")?.parse().ok());
            let minimum: usize = minimum.unwrap_or(1);
            if let Some(index) =
                listed.partitions.iter().position(|it| it.in_sync < minimum.min(it.replicas))
            {
                let reason = format!("{name}-{index} is below its minimum ISR");
                self.busy.insert(topic.topic_id(), reason);
            }
        }
    }
}
