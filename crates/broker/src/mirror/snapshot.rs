//! Reads what a round applies, and the end offsets that the copy must reach first.
//!
//! The order matters. An application writes its output before it commits its input offset, so end
//! offsets that are read later cover the output of all input that the offsets skip.
//!
//! Nothing says which group has written a record. So a topic that is not being copied holds back
//! all groups if the source may have records of it that are missing here, and none otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use tidelog_metadata::{MetadataImage, image::mirrors::MirroredTopic};
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    backup::{RestoredOffset, RestoredOffsets},
    mirror::{CopyProgress, StopCause},
};

use super::{
    KnownGroups, Source, SourceConfigs, SourceError, SourceGroup, SourceListing, SourceOffsetKind,
    SourceTopic, name_of,
    topics::{TopicSelection, mirrored_by},
};

/// The responses of the source that a [`Snapshot`] is made from.
pub(super) struct SourceState {
    /// The topics that the mirror has or selects.
    pub listing: SourceListing,
    /// The same, after the offsets were read.
    relisting: SourceListing,
    /// Their partitions.
    logs: BTreeMap<(Arc<str>, i32), Result<SourceLog, SourceError>>,
    pub groups: Result<Vec<SourceGroup>, SourceError>,
    /// The copied topics that the listing lacks, but that the source doesn't call unknown.
    hidden: BTreeSet<Arc<str>>,
}

/// The state of a mirror's topics at the source, by their ids here.
#[derive(Debug, Clone, Default)]
pub(super) struct Snapshot {
    pub began_ms: i64,
    /// The number of rounds that were complete when it began.
    pub rounds: u64,
    /// The partitions that are being copied.
    pub partitions: BTreeMap<TopicIdPartition, SourceLog>,
    /// The end offsets of those, and of the partitions that have stopped.
    pub ends: BTreeMap<TopicIdPartition, Offset>,
    /// The groups whose offsets are known, by id. Each offset is within its partition's log.
    pub groups: Vec<RestoredOffsets>,
    /// The offsets among those that were lowered to the end of their log.
    pub beyond_end: BTreeSet<(String, TopicIdPartition)>,
    /// The topics that a group's members read.
    pub running: BTreeSet<(String, TopicId)>,
    /// The topics that can't be promoted now, each with the reason.
    pub obstacles: BTreeMap<Arc<str>, String>,
    /// The reason why output may be missing, so that the snapshot can't become a round.
    pub lacks: Option<String>,
    /// The copied topics that the source no longer has, or no longer shows.
    pub missing: BTreeSet<TopicId>,
    pub problems: Vec<MirrorProblem>,
}

/// One partition at the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SourceLog {
    pub start: Offset,
    pub end: Offset,
    pub leader_epoch: LeaderEpoch,
    pub has_open_transaction: bool,
}

/// Lists these topics, or all, after a check of the cluster id.
pub(super) async fn list(
    source: &mut dyn Source,
    image: &MetadataImage,
    name: &str,
    topics: Option<Vec<Arc<str>>>,
) -> Result<SourceListing, SourceError> {
    let mirror = super::commands::find(image, name).map_err(|it| SourceError(it.message))?;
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
        .retain(|name, _| mirrored_by(image, mirror, name).is_some() || selection.matches(name));
}

impl SourceState {
    pub async fn read(
        source: &mut dyn Source,
        (image, mirror, selection): (&MetadataImage, &str, &TopicSelection),
        listing: SourceListing,
        known_groups: KnownGroups,
    ) -> Result<SourceState, SourceError> {
        let (mut leaders, mut logs) = (Vec::new(), BTreeMap::new());
        for (name, topic) in
            listing.topics.iter().filter_map(|(name, it)| Some((name, it.as_ref().ok()?)))
        {
            for (partition, _) in (0..).zip(&topic.partitions) {
                match listing.partition((name, topic.id), partition) {
                    Ok(leader) => leaders.push(leader),
                    Err(error) => drop(logs.insert((Arc::clone(name), partition), Err(error))),
                }
            }
        }
        let starts = source.offsets(SourceOffsetKind::Start, leaders.clone()).await?;
        let groups = source.groups(known_groups).await;
        let ends = source.offsets(SourceOffsetKind::End, leaders.clone()).await?;
        let stables = source.offsets(SourceOffsetKind::Stable, leaders.clone()).await?;
        for (leader, ((start, end), stable)) in
            leaders.into_iter().zip(starts.into_iter().zip(ends).zip(stables))
        {
            let log = end.and_then(|end| {
                let (start, has_open_transaction) = (start?.min(end), stable? < end);
                Ok(SourceLog {
                    start,
                    end,
                    leader_epoch: leader.leader_epoch,
                    has_open_transaction,
                })
            });
            logs.insert((leader.topic, leader.partition), log);
        }
        let mut relisting = list(source, image, mirror, None).await?;
        select(&mut relisting, image, mirror, selection);
        let copied =
            image.mirrors().copied_by(mirror).filter_map(|(id, _)| image.topics().get_by_id(id));
        let unlisted =
            copied.map(|it| it.shared_name()).filter(|it| !listing.topics.contains_key(it));
        let hidden = match Vec::from_iter(unlisted) {
            names if names.is_empty() => BTreeSet::new(),
            names => list(source, image, mirror, Some(names)).await?.topics.into_keys().collect(),
        };
        Ok(SourceState { listing, relisting, logs, groups, hidden })
    }

    /// Returns a topic's partitions, each with its index.
    pub fn logs_of(
        &self,
        topic: &Arc<str>,
    ) -> impl Iterator<Item = (i32, &Result<SourceLog, SourceError>)> {
        let logs = self.logs.range((Arc::clone(topic), 0)..=(Arc::clone(topic), i32::MAX));
        logs.map(|((_, partition), log)| (*partition, log))
    }
}

impl Snapshot {
    /// Fills in the topics that the mirror copies according to `image`.
    pub fn fill(
        &mut self,
        (image, mirror): (&MetadataImage, &str),
        state: &SourceState,
        configs: &BTreeMap<Arc<str>, SourceConfigs>,
    ) {
        let is_promoted = |name: &str| {
            mirrored_by(image, mirror, name).is_some_and(|it| it.promoted_ms.is_some())
        };
        for (name, listed) in state.listing.topics.iter().filter(|(name, _)| !is_promoted(name)) {
            let own = image
                .topics()
                .get(name)
                .map(|it| it.topic_id())
                .zip(mirrored_by(image, mirror, name));
            match listed {
                Ok(listed) => self.add_topic(image, (name, own), listed, state),
                Err(error) => self.hold_back(name, format!("topic {name}: {error}"), true),
            }
            let minimum =
                configs.get(name).and_then(|it| it.values.get("min.insync.replicas")?.parse().ok());
            let mut partitions = listed.iter().flat_map(|it| &it.partitions);
            if let Some(index) =
                partitions.position(|it| it.in_sync < it.replicas.min(minimum.unwrap_or(1)))
            {
                self.hold_back(
                    name,
                    format!("at the source, {name}-{index} is below its minimum ISR"),
                    false,
                );
            }
        }
        // The offsets must have been read from all partitions that exist now, and from no others.
        let shape = |listing: &SourceListing, name: &str| {
            listing.topic(name).ok().map(|it| (it.id, it.partitions.len()))
        };
        for name in state.listing.topics.keys().chain(state.relisting.topics.keys()) {
            if shape(&state.listing, name) != shape(&state.relisting, name) && !is_promoted(name) {
                self.hold_back(
                    name,
                    format!("the topic {name} has just changed at the source"),
                    true,
                );
            }
        }
        for topic in
            image.mirrors().copied_by(mirror).filter_map(|(id, _)| image.topics().get_by_id(id))
        {
            if !state.listing.topics.contains_key(topic.name()) {
                self.add_missing(
                    mirror,
                    topic.topic_id(),
                    &topic.shared_name(),
                    state.hidden.contains(topic.name()),
                );
            }
        }
        match &state.groups {
            Ok(groups) => groups
                .iter()
                .filter(|it| !it.is_denied)
                .for_each(|it| self.add_group((image, mirror), it)),
            Err(error) => {
                self.lacks = Some(error.0.clone());
                self.problems.push(MirrorProblem::new(
                    MirrorProblemKind::Failing,
                    None,
                    error.0.clone(),
                ));
            }
        }
        self.groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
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

    /// Returns each partition that the copy has not reached yet, with what it lacks.
    pub fn unreached<'a>(
        &'a self,
        image: &'a MetadataImage,
        progress: &'a BTreeMap<TopicIdPartition, CopyProgress>,
    ) -> impl Iterator<Item = (TopicId, String)> + 'a {
        self.partitions.iter().filter_map(|(id, source)| {
            let reason = match progress.get(id) {
                None => "has no leader that responds in this cluster".to_owned(),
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
            Some((id.topic_id, format!("{} {reason}", name_of(image, *id))))
        })
    }

    /// Returns a group, unless its offsets at the source are unknown.
    pub fn group(&self, id: &str) -> Option<&RestoredOffsets> {
        let index = self.groups.binary_search_by(|group| group.group_id.as_str().cmp(id));
        Some(&self.groups[index.ok()?])
    }

    /// Keeps a topic from being promoted, and with `may_lack_output` all groups' offsets back.
    fn hold_back(&mut self, topic: &Arc<str>, reason: String, may_lack_output: bool) {
        if may_lack_output {
            self.lacks.get_or_insert_with(|| reason.clone());
        }
        self.obstacles.entry(Arc::clone(topic)).or_insert(reason);
    }

    fn add_topic(
        &mut self,
        image: &MetadataImage,
        (name, own): (&Arc<str>, Option<(TopicId, &MirroredTopic)>),
        listed: &SourceTopic,
        state: &SourceState,
    ) {
        let own = own.filter(|(_, mirrored)| mirrored.source_id == listed.id);
        for (partition, log) in state.logs_of(name) {
            let log = match log {
                Ok(log) => *log,
                Err(error) => {
                    let text = format!("{name}-{partition}: {error}");
                    self.problems.push(MirrorProblem::new(
                        MirrorProblemKind::Failing,
                        Some(name),
                        text.clone(),
                    ));
                    self.hold_back(name, text, true);
                    continue;
                }
            };
            let own = own.filter(|(_, mirrored)| partition < mirrored.partitions);
            let id = own.map(|(topic_id, _)| TopicIdPartition { topic_id, partition });
            self.ends.extend(id.map(|id| (id, log.end)));
            let missing_from = match id.map(|id| (id, image.mirrors().partition(id).stop)) {
                None => log.start,
                // The source may have replaced records far below the offset at which that showed.
                Some((_, Some(stop))) if stop.cause == StopCause::Truncated => log.start,
                Some((_, Some(stop))) => stop.offset.max(log.start),
                Some((id, None)) => {
                    if log.has_open_transaction {
                        self.hold_back(
                            name,
                            format!("at the source, {name}-{partition} has an open transaction"),
                            false,
                        );
                    }
                    self.partitions.insert(id, log);
                    continue;
                }
            };
            let reason = match log.end > missing_from {
                true => format!(
                    "{name}-{partition} is not being copied, and the source has records in it that \
                     this cluster lacks, which any group's application may have produced"
                ),
                false => format!("{name}-{partition} is not being copied"),
            };
            self.hold_back(name, reason, log.end > missing_from);
        }
    }

    fn add_missing(&mut self, mirror: &str, id: TopicId, name: &Arc<str>, is_hidden: bool) {
        let (cause, remedy) = match is_hidden {
            true => (
                format!(
                    "topic {name}: the source has no such topic, or the mirror's user may not \
                     describe it"
                ),
                "grant the right, or delete or promote the topic in this cluster".to_owned(),
            ),
            false => (
                format!("topic {name} was deleted at the source"),
                // The flag takes a regular expression, in which a dot would match other topics.
                format!(
                    "delete it in this cluster too, or keep this copy with `tidelog mirror promote \
                     {mirror} --force --topics='{}'`",
                    name.replace('.', "[.]")
                ),
            ),
        };
        let missing =
            MirrorProblem::new(MirrorProblemKind::Missing, Some(name), cause).with_remedy(&*remedy);
        let text = missing.detail.clone();
        self.problems.push(missing);
        self.missing.insert(id);
        self.hold_back(name, text, is_hidden);
    }

    fn add_group(&mut self, (image, mirror): (&MetadataImage, &str), group: &SourceGroup) {
        let (group_id, is_share_group) = (group.id.clone(), group.is_share_group);
        let topic = |name: &String| {
            mirrored_by(image, mirror, name)?;
            image.topics().get(name).filter(|it| image.mirrors().is_mirrored(it.topic_id()))
        };
        for topic in group.pending_topics.iter().filter_map(topic) {
            let reason = format!("at the source, the group {group_id} has an open transaction");
            self.hold_back(&topic.shared_name(), reason, false);
        }
        for topic in group.read_topics.iter().filter_map(topic) {
            let reason = format!(
                "the group {group_id} still reads {} at the source; stop its consumers there",
                topic.name()
            );
            self.hold_back(&topic.shared_name(), reason, false);
            self.running.insert((group_id.clone(), topic.topic_id()));
        }
        let copied = self.partitions.keys().take_while(|_| group.may_read_any_topic);
        let copied = BTreeSet::from_iter(copied.map(|id| id.topic_id));
        for topic in copied.into_iter().filter_map(|id| image.topics().get_by_id(id)) {
            let reason = format!(
                "the Streams group {group_id} runs at the source, and may read {}; stop it there, \
                 or let the mirror's user describe its topics",
                topic.name()
            );
            self.hold_back(&topic.shared_name(), reason, false);
            self.running.insert((group_id.clone(), topic.topic_id()));
        }
        let mut offsets = Vec::from_iter(group.offsets.iter().filter_map(|it| {
            let id = TopicIdPartition {
                topic_id: topic(&it.topic)?.topic_id(),
                partition: it.partition,
            };
            let log = self.partitions.get(&id)?;
            self.beyond_end.extend((it.offset > log.end).then(|| (group_id.clone(), id)));
            let offset = it.offset.clamp(log.start, log.end);
            Some(RestoredOffset { id, offset, metadata: it.metadata.clone() })
        }));
        offsets.sort_by_key(|offset| offset.id);
        offsets.dedup_by_key(|offset| offset.id);
        self.groups.push(RestoredOffsets { group_id, is_share_group, offsets });
    }
}
