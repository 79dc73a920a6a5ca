//! The part of the metadata image that describes mirrors, and the topics that are or were mirrored.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use imbl::{OrdMap, OrdSet};
use tidelog_types::{
    LeaderEpoch, Offset, TopicId, TopicIdPartition,
    acl::Acl,
    client_quota::{QuotaEntity, QuotaKind},
    mirror::{CutOver, MirrorPhase, PartitionMirror, Stop},
};

use crate::{delta::MetadataDelta, record::MetadataRecord};

/// The mirrors, and what they have copied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MirrorsImage {
    mirrors: OrdMap<String, Arc<Mirror>>,
    topics: OrdMap<TopicId, Arc<MirroredTopic>>,
    /// The partitions whose state is not the default.
    partitions: OrdMap<TopicIdPartition, MirroredPartition>,
    /// The number of partitions without a cut-over, of each topic that has any.
    unpromoted: OrdMap<TopicId, usize>,
    access: OrdMap<String, OrdSet<AccessItem>>,
}

/// A mirror. The source's address and credentials are only in files on the nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Mirror {
    /// A regular expression that a topic's whole name must match.
    pub pattern: String,
    /// A regular expression for the topics that it doesn't copy, although they match `pattern`.
    pub exclude: Option<String>,
    /// The patterns of its partial promotions. Those names belong to this cluster.
    pub promoted_patterns: BTreeSet<String>,
    /// The source's cluster id.
    pub source_cluster_id: String,
    /// Whether it copies ACLs and quotas. The last promotion ends that.
    pub copies_acls: bool,
    /// Topic settings that replace the source's.
    pub configs: BTreeMap<String, String>,
    /// Whether all of it was promoted, so that it copies no new topics.
    pub is_promoted: bool,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: i64,
    /// The number of completed rounds.
    pub rounds: u64,
    /// When the last of them began. All that the source had then is here.
    pub last_round_ms: Option<i64>,
}

/// A topic that is or was mirrored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct MirroredTopic {
    /// The mirror's name, until the mirror is deleted.
    pub mirror: Option<String>,
    /// The topic's id at the source.
    pub source_id: TopicId,
    /// The first leader epoch of its partitions, which is far above the source's.
    pub first_epoch: LeaderEpoch,
    /// The number of partitions that came from the source.
    pub partitions: i32,
    /// When the copy began, in milliseconds since 1970.
    pub created_ms: i64,
    /// When the promotion began.
    pub promoted_ms: Option<i64>,
    /// Whether the promotion was forced, so that clients may have read beyond the cut-over offset.
    pub is_forced: bool,
}

/// What the leaders of a mirrored partition have reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MirroredPartition {
    /// Set while the copy can't continue.
    pub stop: Option<Stop>,
    /// The offset below which tombstones or markers may be missing.
    pub unverified_below: Option<Offset>,
    /// The offset below which the source has deleted records that were not copied.
    pub missed_below: Option<Offset>,
    /// Set once clients can write.
    pub cut_over: Option<CutOver>,
}

/// An ACL or a quota that a mirror can copy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum AccessItem {
    /// An ACL.
    Acl(Acl),
    /// One quota of an entity.
    Quota(QuotaEntity, QuotaKind),
}

impl AccessItem {
    /// Returns the item that a record changes, and whether it exists afterwards.
    #[must_use]
    pub fn changed_by(record: MetadataRecord) -> Option<(AccessItem, bool)> {
        match record {
            MetadataRecord::Acl { acl, is_present } => Some((AccessItem::Acl(acl), is_present)),
            MetadataRecord::ClientQuota { entity, kind, value } => {
                Some((AccessItem::Quota(entity, kind), value.is_some()))
            }
            _ => None,
        }
    }
}

impl MirroredTopic {
    /// Returns the ids of the partitions that came from the source, given the topic's id here.
    pub fn partition_ids(
        &self,
        topic_id: TopicId,
    ) -> impl Iterator<Item = TopicIdPartition> + use<> {
        (0..self.partitions).map(move |partition| TopicIdPartition { topic_id, partition })
    }
}

impl MirrorsImage {
    /// Returns the mirror with this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Mirror> {
        self.mirrors.get(name).map(AsRef::as_ref)
    }

    /// Returns the mirrors, by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &Mirror)> {
        self.mirrors.iter().map(|(name, mirror)| (name.as_str(), mirror.as_ref()))
    }

    /// Returns whether there is a mirror, or a partition that waits for its cut-over.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        !self.mirrors.is_empty() || !self.unpromoted.is_empty()
    }

    /// Returns the state of a topic that is or was mirrored.
    #[must_use]
    pub fn topic(&self, id: TopicId) -> Option<&MirroredTopic> {
        self.topics.get(&id).map(AsRef::as_ref)
    }

    /// Returns whether any topic is or was mirrored.
    #[must_use]
    pub fn has_topics(&self) -> bool {
        !self.topics.is_empty()
    }

    /// Returns the topics that are or were mirrored, by id.
    pub fn topics(&self) -> impl Iterator<Item = (TopicId, &MirroredTopic)> {
        self.topics.iter().map(|(id, topic)| (*id, topic.as_ref()))
    }

    /// Returns a mirror's topics, including the promoted ones.
    pub fn topics_of(&self, name: &str) -> impl Iterator<Item = (TopicId, &MirroredTopic)> {
        self.topics().filter(move |(_, topic)| topic.mirror.as_deref() == Some(name))
    }

    /// Returns the topics that a mirror is still copying.
    pub fn copied_by(&self, name: &str) -> impl Iterator<Item = (TopicId, &MirroredTopic)> {
        self.topics_of(name).filter(|(_, topic)| topic.promoted_ms.is_none())
    }

    /// Returns the topics whose promotion has begun and not finished.
    pub fn promoting(&self) -> impl Iterator<Item = TopicId> {
        let has_begun = |id: &TopicId| self.topic(*id).is_some_and(|it| it.promoted_ms.is_some());
        self.unpromoted.keys().copied().filter(has_begun)
    }

    /// Returns whether a topic has a partition that is mirrored and not promoted yet.
    #[must_use]
    pub fn is_mirrored(&self, id: TopicId) -> bool {
        self.unpromoted.contains_key(&id)
    }

    /// Returns whether clients can't write to a partition, because it is not promoted yet.
    #[must_use]
    pub fn is_read_only(&self, id: TopicIdPartition) -> bool {
        self.phase(id).is_some_and(|mirror| mirror.cut_over().is_none())
    }

    /// Returns what the leaders of a partition have reported.
    #[must_use]
    pub fn partition(&self, id: TopicIdPartition) -> MirroredPartition {
        self.partitions.get(&id).copied().unwrap_or_default()
    }

    /// Returns the phase of a partition that is or was mirrored.
    #[must_use]
    pub fn phase(&self, id: TopicIdPartition) -> Option<PartitionMirror> {
        let topic = self.topic(id.topic_id).filter(|topic| id.partition < topic.partitions)?;
        let phase = match (self.partition(id).cut_over, topic.promoted_ms) {
            (Some(cut_over), _) => MirrorPhase::Promoted(cut_over),
            (None, Some(_)) => MirrorPhase::Promoting,
            (None, None) => MirrorPhase::Copying,
        };
        Some(PartitionMirror { first_epoch: topic.first_epoch, phase })
    }

    /// Returns the last time at which the source had nothing in this topic that is missing here.
    #[must_use]
    pub fn caught_up_ms(&self, topic: &MirroredTopic) -> i64 {
        let round_ms = topic.mirror.as_deref().and_then(|name| self.get(name)?.last_round_ms);
        topic.created_ms.max(round_ms.unwrap_or(i64::MIN))
    }

    /// Returns the ACLs and quotas that a mirror has copied.
    #[must_use]
    pub fn access_copied_by(&self, name: &str) -> OrdSet<AccessItem> {
        self.access.get(name).cloned().unwrap_or_default()
    }

    pub(super) fn replay_mirror(&mut self, name: &str, mirror: Option<&Mirror>) {
        if let Some(mirror) = mirror {
            self.mirrors.insert(name.to_owned(), Arc::new(mirror.clone()));
            return;
        }
        self.mirrors.remove(name);
        self.access.remove(name);
        let orphan = |(id, topic): (_, &MirroredTopic)| {
            (id, Arc::new(MirroredTopic { mirror: None, ..topic.clone() }))
        };
        let orphans = Vec::from_iter(self.topics_of(name).map(orphan));
        self.topics.extend(orphans);
    }

    pub(super) fn replay_topic(&mut self, id: TopicId, topic: &MirroredTopic) {
        let ids = topic.partition_ids(id);
        self.set_unpromoted(id, ids.filter(|id| self.partition(*id).cut_over.is_none()).count());
        self.topics.insert(id, Arc::new(topic.clone()));
    }

    pub(super) fn replay_partition(
        &mut self,
        id: TopicIdPartition,
        state: MirroredPartition,
        delta: &mut MetadataDelta,
    ) {
        let before = match state == MirroredPartition::default() {
            true => self.partitions.remove(&id),
            false => self.partitions.insert(id, state),
        };
        if state.cut_over.is_some() && before.is_none_or(|before| before.cut_over.is_none()) {
            let unpromoted = self.unpromoted.get(&id.topic_id).copied().unwrap_or(0);
            self.set_unpromoted(id.topic_id, unpromoted.saturating_sub(1));
            delta.mirrored_topics.insert(id.topic_id);
        }
    }

    pub(super) fn replay_access(&mut self, mirror: &str, item: &AccessItem, is_copied: bool) {
        let items = self.access.entry(mirror.to_owned()).or_default();
        match is_copied {
            true => drop(items.insert(item.clone())),
            false => drop(items.remove(item)),
        }
        if items.is_empty() {
            self.access.remove(mirror);
        }
    }

    pub(super) fn replay_remove_topic(&mut self, id: TopicId) {
        self.unpromoted.remove(&id);
        for id in self.topics.remove(&id).iter().flat_map(|topic| topic.partition_ids(id)) {
            self.partitions.remove(&id);
        }
    }

    pub(super) fn to_records(&self, records: &mut Vec<MetadataRecord>) {
        for (name, mirror) in self.iter() {
            let (items, name) = (self.access_copied_by(name), name.to_owned());
            records
                .push(MetadataRecord::Mirror { name: name.clone(), mirror: Some(mirror.clone()) });
            records.extend(items.into_iter().map(|item| MetadataRecord::MirroredAccess {
                mirror: name.clone(),
                item,
                is_copied: true,
            }));
        }
        self.topics_to_records(records);
    }

    pub(super) fn topics_to_records(&self, records: &mut Vec<MetadataRecord>) {
        for (topic_id, topic) in self.topics() {
            records.push(MetadataRecord::MirroredTopic { topic_id, topic: topic.clone() });
        }
        for (&id, &state) in &self.partitions {
            records.push(MetadataRecord::MirroredPartition { id, state });
        }
    }

    fn set_unpromoted(&mut self, id: TopicId, count: usize) {
        match count {
            0 => self.unpromoted.remove(&id),
            _ => self.unpromoted.insert(id, count),
        };
    }
}
