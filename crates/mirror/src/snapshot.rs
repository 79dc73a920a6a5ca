//! What a round applies, and the end offsets that the copy must reach first.
//!
//! The controller reads the groups before the end offsets. An application writes its output before
//! it commits its input offset, so those ends cover the output of all input that the offsets skip.
//!
//! Nothing says which group has written a record. So a topic that is not being copied holds back
//! all groups if the source may have records of it that are missing here, and none otherwise.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use tidelog_metadata::MetadataImage;
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    backup::{RestoredOffset, RestoredOffsets},
    mirror::{CopyProgress, Stop, StopCause},
};

use crate::{
    lookup::{copy_of, is_promoted, name_of},
    obstacle::{Lag, MissingTopic, Obstacle, PartitionName},
    source::{
        SourceConfigs, SourceError, SourceGroup, SourceListing, SourceLog, SourceState, SourceTopic,
    },
};

/// What the leaders in this cluster have reported. A partition without a leader is absent.
pub type Progress = BTreeMap<TopicIdPartition, CopyProgress>;

/// The state of a mirror's topics at the source, by their ids here.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// When the controller began to read the source, in milliseconds since 1970.
    pub began_ms: i64,
    /// The partitions that are being copied.
    pub partitions: BTreeMap<TopicIdPartition, SourceLog>,
    /// The end offsets of those, and of the partitions that have stopped.
    pub ends: BTreeMap<TopicIdPartition, Offset>,
    /// The groups whose offsets are known, by id. Each offset is within its partition's log.
    pub groups: Vec<RestoredOffsets>,
    /// The partitions in which a group's offset was lowered to the end of the log, by group.
    pub beyond_end: BTreeMap<String, BTreeSet<TopicIdPartition>>,
    /// The topics that a group's members read.
    pub running: BTreeSet<GroupTopic>,
    /// The topics that can't be promoted now, each with its first obstacle.
    pub obstacles: BTreeMap<Arc<str>, Obstacle>,
    /// Set if an application's output may be missing, so that the snapshot can't become a round.
    pub missing_output: Option<Obstacle>,
    /// The copied topics that the source no longer has, or no longer shows.
    pub missing_topics: BTreeSet<TopicId>,
    /// What the operator must repair.
    pub problems: Vec<SourceProblem>,
}

/// A group and one of its topics.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupTopic {
    /// The group id.
    pub group: String,
    /// The topic's id in this cluster.
    pub topic_id: TopicId,
}

/// A problem that a snapshot shows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceProblem {
    /// The source has not sent a partition's offsets.
    PartitionUnreadable(PartitionName, SourceError),
    /// The source doesn't list a copied topic.
    TopicMissing(MissingTopic),
    /// The source has not sent its groups.
    GroupsUnreadable(SourceError),
}

/// Builds a [`Snapshot`].
struct SnapshotBuilder<'a> {
    image: &'a MetadataImage,
    mirror: &'a str,
    source: &'a SourceState,
    snapshot: Snapshot,
}

impl Snapshot {
    /// Returns the snapshot of the topics that the mirror copies according to `image`.
    #[must_use]
    pub fn new(
        image: &MetadataImage,
        mirror: &str,
        source: &SourceState,
        configs: &BTreeMap<Arc<str>, SourceConfigs>,
        began_ms: i64,
    ) -> Snapshot {
        let snapshot = Snapshot { began_ms, ..Snapshot::default() };
        let mut builder = SnapshotBuilder { image, mirror, source, snapshot };
        for (name, listed) in &source.listing.topics {
            if is_promoted(image, mirror, name) {
                continue;
            }
            match listed {
                Ok(listed) => {
                    builder.add_topic(name, listed);
                    builder.check_min_isr(name, listed, configs.get(name));
                }
                Err(error) => {
                    let obstacle = Obstacle::TopicUnreadable(Arc::clone(name), error.clone());
                    builder.hold_back(name, obstacle);
                }
            }
        }
        builder.add_changed_topics();
        builder.add_missing_topics();
        builder.add_groups();
        builder.snapshot
    }

    /// Returns each partition that the copy has not reached yet, with what it lacks.
    pub fn unreached<'a>(
        &'a self,
        image: &'a MetadataImage,
        progress: &'a Progress,
    ) -> impl Iterator<Item = (TopicId, Obstacle)> + 'a {
        self.partitions.iter().filter_map(|(id, source)| {
            let lag = Lag::of(progress.get(id), source)?;
            Some((id.topic_id, Obstacle::Behind { partition: name_of(image, *id), lag }))
        })
    }

    /// Returns a group, unless its offsets at the source are unknown.
    #[must_use]
    pub fn group(&self, id: &str) -> Option<&RestoredOffsets> {
        let index = self.groups.binary_search_by(|group| group.group_id.as_str().cmp(id));
        Some(&self.groups[index.ok()?])
    }

    /// Returns the source's log start offsets.
    #[must_use]
    pub fn starts(&self) -> BTreeMap<TopicIdPartition, Offset> {
        self.partitions.iter().map(|(id, log)| (*id, log.start)).collect()
    }
}

impl SnapshotBuilder<'_> {
    fn add_topic(&mut self, name: &Arc<str>, listed: &SourceTopic) {
        // A topic that the source has created again has another id, and no copy.
        let copy = copy_of(self.image, self.mirror, name);
        let copy = copy.filter(|copy| copy.state.source_id == listed.id);
        for (partition, log) in self.source.logs_of(name) {
            let at_source = PartitionName { topic: Arc::clone(name), partition };
            match (log, copy) {
                (Err(error), _) => {
                    let problem =
                        SourceProblem::PartitionUnreadable(at_source.clone(), error.clone());
                    self.snapshot.problems.push(problem);
                    self.hold_back(name, Obstacle::PartitionUnreadable(at_source, error.clone()));
                }
                (Ok(log), Some(copy)) if partition < copy.state.partitions => {
                    let id = TopicIdPartition { topic_id: copy.id, partition };
                    self.add_partition(id, at_source, *log);
                }
                (Ok(log), _) => self.add_uncopied(at_source, log.start, log.end),
            }
        }
    }

    fn add_partition(&mut self, id: TopicIdPartition, name: PartitionName, log: SourceLog) {
        self.snapshot.ends.insert(id, log.end);
        match self.image.mirrors().partition(id).stop {
            // The source may have replaced records far below the offset at which that showed.
            Some(Stop { cause: StopCause::Truncated, .. }) => {
                self.add_uncopied(name, log.start, log.end);
            }
            Some(stop) => self.add_uncopied(name, stop.offset.max(log.start), log.end),
            None => {
                if log.has_open_transaction {
                    self.hold_back(&Arc::clone(&name.topic), Obstacle::OpenTransaction(name));
                }
                self.snapshot.partitions.insert(id, log);
            }
        }
    }

    /// Adds a partition that is not being copied, and lacks the offsets from `missing_from` on.
    fn add_uncopied(&mut self, name: PartitionName, missing_from: Offset, source_end: Offset) {
        let topic = Arc::clone(&name.topic);
        if missing_from < source_end {
            self.hold_back(&topic, Obstacle::UncopiedRecords(name));
        } else {
            self.hold_back(&topic, Obstacle::NotCopied(name));
        }
    }

    fn check_min_isr(
        &mut self,
        name: &Arc<str>,
        listed: &SourceTopic,
        configs: Option<&SourceConfigs>,
    ) {
        let setting = configs.and_then(|configs| configs.values.get("min.insync.replicas"));
        let min_isr: usize = setting.and_then(|value| value.parse().ok()).unwrap_or(1);
        for (partition, state) in (0..).zip(&listed.partitions) {
            if state.in_sync < min_isr.min(state.replicas) {
                let at_source = PartitionName { topic: Arc::clone(name), partition };
                self.hold_back(name, Obstacle::BelowMinIsr(at_source));
                return;
            }
        }
    }

    /// The offsets must have been read from all partitions that exist now, and from no others.
    fn add_changed_topics(&mut self) {
        let SourceState { listing, relisting, .. } = self.source;
        for name in listing.topics.keys().chain(relisting.topics.keys()) {
            if has_changed(name, listing, relisting) && !is_promoted(self.image, self.mirror, name)
            {
                self.hold_back(name, Obstacle::TopicChanged(Arc::clone(name)));
            }
        }
    }

    fn add_missing_topics(&mut self) {
        for (id, _) in self.image.mirrors().copied_by(self.mirror) {
            let Some(topic) = self.image.topics().get_by_id(id) else { continue };
            if self.source.listing.topics.contains_key(topic.name()) {
                continue;
            }
            let missing = MissingTopic {
                mirror: self.mirror.to_owned(),
                topic: topic.shared_name(),
                is_hidden: self.source.hidden.contains(topic.name()),
            };
            self.snapshot.problems.push(SourceProblem::TopicMissing(missing.clone()));
            self.snapshot.missing_topics.insert(id);
            self.hold_back(&topic.shared_name(), Obstacle::TopicMissing(missing));
        }
    }

    fn add_groups(&mut self) {
        let groups = match &self.source.groups {
            Ok(groups) => groups,
            Err(error) => {
                self.snapshot.missing_output = Some(Obstacle::GroupsUnreadable(error.clone()));
                self.snapshot.problems.push(SourceProblem::GroupsUnreadable(error.clone()));
                return;
            }
        };
        for group in groups.iter().filter(|group| !group.is_denied) {
            self.add_activity(group);
            self.add_offsets(group);
        }
        self.snapshot.groups.sort_by(|a, b| a.group_id.cmp(&b.group_id));
    }

    /// Holds back the topics in which a group may yet commit at the source.
    fn add_activity(&mut self, group: &SourceGroup) {
        for name in &group.pending_topics {
            if self.read_only_copy(name).is_some() {
                let obstacle = Obstacle::GroupInTransaction(group.id.clone());
                self.hold_back(&Arc::from(name.as_str()), obstacle);
            }
        }
        for name in &group.read_topics {
            let Some(topic_id) = self.read_only_copy(name) else { continue };
            let topic: Arc<str> = Arc::from(name.as_str());
            let obstacle = Obstacle::GroupReads { group: group.id.clone(), topic: topic.clone() };
            self.hold_back(&topic, obstacle);
            self.snapshot.running.insert(GroupTopic { group: group.id.clone(), topic_id });
        }
        if !group.may_read_any_topic {
            return;
        }
        let copied = BTreeSet::from_iter(self.snapshot.partitions.keys().map(|id| id.topic_id));
        for topic_id in copied {
            let Some(topic) = self.image.topics().get_by_id(topic_id) else { continue };
            let topic = topic.shared_name();
            let obstacle = Obstacle::GroupMayRead { group: group.id.clone(), topic: topic.clone() };
            self.hold_back(&topic, obstacle);
            self.snapshot.running.insert(GroupTopic { group: group.id.clone(), topic_id });
        }
    }

    /// Adds a group's offsets in the copied partitions. One outside the log becomes the nearest.
    fn add_offsets(&mut self, group: &SourceGroup) {
        let mut offsets = Vec::new();
        for committed in &group.offsets {
            let Some(topic_id) = self.read_only_copy(&committed.topic) else { continue };
            let id = TopicIdPartition { topic_id, partition: committed.partition };
            let Some(log) = self.snapshot.partitions.get(&id) else { continue };
            if committed.offset > log.end {
                self.snapshot.beyond_end.entry(group.id.clone()).or_default().insert(id);
            }
            let offset = committed.offset.clamp(log.start, log.end);
            offsets.push(RestoredOffset { id, offset, metadata: committed.metadata.clone() });
        }
        offsets.sort_by_key(|offset| offset.id);
        offsets.dedup_by_key(|offset| offset.id);
        self.snapshot.groups.push(RestoredOffsets {
            group_id: group.id.clone(),
            is_share_group: group.is_share_group,
            offsets,
        });
    }

    /// Returns the id of the mirror's topic with this name, unless its promotion has finished.
    fn read_only_copy(&self, name: &str) -> Option<TopicId> {
        let copy = copy_of(self.image, self.mirror, name)?;
        self.image.mirrors().is_mirrored(copy.id).then_some(copy.id)
    }

    /// Keeps a topic from being promoted, and if output may be missing, all groups' offsets back.
    fn hold_back(&mut self, topic: &Arc<str>, obstacle: Obstacle) {
        if obstacle.may_hide_output() && self.snapshot.missing_output.is_none() {
            self.snapshot.missing_output = Some(obstacle.clone());
        }
        self.snapshot.obstacles.entry(Arc::clone(topic)).or_insert(obstacle);
    }
}

fn has_changed(name: &str, before: &SourceListing, after: &SourceListing) -> bool {
    match (before.topic(name), after.topic(name)) {
        (Ok(before), Ok(after)) => {
            before.id != after.id || before.partitions.len() != after.partitions.len()
        }
        (Ok(_), Err(_)) | (Err(_), Ok(_)) => true,
        (Err(_), Err(_)) => false,
    }
}

#[cfg(test)]
mod tests;
