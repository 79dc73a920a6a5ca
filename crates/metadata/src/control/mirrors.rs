//! Planning for mirrors: their topics, the ACLs and quotas that they copy, and promotion.
//!
//! The controller has read the source before it plans, so each plan checks that the mirror still
//! copies what the plan changes.

use std::collections::BTreeMap;

use tidelog_types::{
    BrokerEpoch, BrokerId, ProducerId, TopicId,
    mirror::{CopyEvent, CopyReport, CutOver, MirrorPhase},
};

use super::{client_quotas::ENTITIES_MAX, configs::check_topic_configs};
use crate::{
    AlterConfigs, Alteration, ConfigOperation, Controller, ControllerError, ControllerResult,
    CreatePartitions, CreateTopic, MetadataRecord,
    image::{
        backup::RestoredTopic,
        mirrors::{AccessItem, Mirror, MirroredPartition, MirroredTopic},
        sparing::promoted_record,
    },
    record::ConfigResource,
};

/// The most mirrors of a cluster. Each has connections, and series of metrics.
const MIRRORS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 64;
/// The size of a mirror's promoted patterns together. Each round stores them again.
const PROMOTED_PATTERNS_BYTES_MAX: usize = 64 << 10;
/// The settings by which a leader judges the source's gaps, so they must be the source's.
const FIXED_SETTINGS: [&str; 2] = ["cleanup.policy", "delete.retention.ms"];

/// The records of a plan, or the reason why the cluster doesn't allow it.
pub type MirrorPlan = Result<Vec<MetadataRecord>, ControllerError>;

/// The first step of a promotion.
#[derive(Debug, Clone, Copy)]
pub struct Promote<'a> {
    /// The pattern that has selected the topics. With `None`, the mirror copies no more topics.
    pub pattern: Option<&'a str>,
    /// The selected topics.
    pub topic_ids: &'a [TopicId],
    /// Whether the source may have more than the copy.
    pub is_forced: bool,
    /// The current time, in milliseconds since 1970.
    pub now_ms: i64,
}

/// Checks a mirror's name, which becomes part of a file name.
///
/// # Errors
/// If it is empty or long, or has other characters than letters, digits, `-` and `_`.
pub fn check_mirror_name(name: &str) -> Result<(), ControllerError> {
    let is_legal = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_legal) {
        return Ok(());
    }
    refuse(format!("a mirror's name must have 1 to {NAME_BYTES_MAX} letters, digits, '-' or '_'"))
}

impl Controller {
    /// Plans a new mirror. A repeated request changes nothing.
    ///
    /// Producers that outlive the move keep the source's ids, so ours jump by `producer_id_jump`.
    pub fn create_mirror(&self, name: &str, mirror: Mirror, producer_id_jump: i64) -> MirrorPlan {
        check_mirror_name(name)?;
        let (configs, mirrors) = (self.check_mirror_configs(&mirror)?, self.image.mirrors());
        let mirror = Mirror { configs, ..mirror };
        if let Some(existing) = mirrors.get(name) {
            let Mirror { created_ms, rounds, last_round_ms, .. } = *existing;
            return match *existing == (Mirror { created_ms, rounds, last_round_ms, ..mirror }) {
                true => Ok(Vec::new()),
                false => refuse(format!("another mirror has the name {name}")),
            };
        }
        if mirrors.iter().len() >= MIRRORS_MAX {
            return refuse(format!("a cluster can have {MIRRORS_MAX} mirrors; delete one first"));
        }
        let next = self.image.producer_ids().next().0.checked_add(producer_id_jump);
        let jump = MetadataRecord::ProducerIds {
            broker_id: BrokerId(-1),
            broker_epoch: BrokerEpoch(-1),
            next_producer_id: ProducerId(next.ok_or(ControllerError::ProducerIdsExhausted)?),
        };
        Ok(vec![mirror_record(name, mirror), jump])
    }

    /// Plans to give a mirror the patterns, the settings and `copies_acls` of `new`. A promoted
    /// mirror takes only `exclude`, which its way back follows.
    pub fn alter_mirror(&self, name: &str, new: Mirror) -> MirrorPlan {
        let (old, configs) = (self.mirror(name)?.clone(), self.check_mirror_configs(&new)?);
        let Mirror { pattern, exclude, copies_acls, .. } = new;
        let changes_copy =
            pattern != old.pattern || copies_acls != old.copies_acls || configs != old.configs;
        if old.is_promoted && changes_copy {
            return refuse(format!(
                "the mirror {name} is promoted, so only its --exclude can change; create a new \
                 mirror"
            ));
        }
        Ok(vec![mirror_record(name, Mirror { pattern, exclude, copies_acls, configs, ..old })])
    }

    /// Plans the deletion of a mirror. Its topics keep their first epochs and cut-over offsets.
    pub fn delete_mirror(&self, name: &str) -> MirrorPlan {
        self.mirror(name)?;
        if let Some((id, _)) = self.image.mirrors().copied_by(name).next() {
            let topic = self.image.topics().get_by_id(id).map_or("", |topic| topic.name());
            return refuse(format!(
                "the mirror {name} still copies topics, such as {topic}; promote them first with \
                 `tidelog mirror promote`. Add --force if you don't need the records that are not \
                 copied yet"
            ));
        }
        Ok(vec![MetadataRecord::Mirror { name: name.to_owned(), mirror: None }])
    }

    /// Plans a new mirrored topic, with the cluster's default replication factor.
    pub fn create_mirrored_topic(
        &self,
        request: CreateTopic,
        topic: MirroredTopic,
        ids: &mut dyn FnMut() -> TopicId,
    ) -> MirrorPlan {
        if self.mirror(topic.mirror.as_deref().unwrap_or_default())?.is_promoted {
            return Ok(Vec::new());
        }
        let request = CreateTopic { num_partitions: topic.partitions, ..request };
        let ControllerResult { records, mut response } =
            self.without_topic_policy().create_topics(&[request], false, ids);
        Ok(with_mirrored_topic(records, response.remove(0).result?.topic_id, topic))
    }

    /// Plans the partitions that the source has added to a topic.
    pub fn grow_mirrored_topic(&self, topic_id: TopicId, count: i32) -> MirrorPlan {
        let Some((name, topic)) = self.copied_topic(topic_id) else { return Ok(Vec::new()) };
        let request = CreatePartitions { name, count, assignments: None };
        let mut records = Vec::new();
        let mut usage = self.usage(self.config.limits);
        self.without_topic_policy().add_partitions(&request, &mut usage, &mut records)?;
        let topic = MirroredTopic { partitions: count, ..topic.clone() };
        Ok(with_mirrored_topic(records, topic_id, topic))
    }

    /// Plans new values for settings of a mirrored topic.
    pub fn configure_mirrored_topic(
        &self,
        topic_id: TopicId,
        configs: Vec<(String, String)>,
    ) -> MirrorPlan {
        let Some((name, _)) = self.copied_topic(topic_id) else { return Ok(Vec::new()) };
        let changes = configs.into_iter().map(|(key, value)| (key, ConfigOperation::Set(value)));
        let alteration = Alteration::Incremental(changes.collect());
        let request = AlterConfigs { resource: ConfigResource::Topic(name), alteration };
        let ControllerResult { records, mut response } =
            self.without_topic_policy().alter_configs(&[request], false);
        response.remove(0).map(|()| records)
    }

    /// Plans changes of ACLs and quotas, and marks the new ones as the mirror's.
    pub fn copy_access(&self, name: &str, changes: Vec<MetadataRecord>) -> MirrorPlan {
        if !self.mirror(name)?.copies_acls {
            return Ok(Vec::new());
        }
        let mut room = ENTITIES_MAX.saturating_sub(self.image.client_quotas().len());
        let (mut records, mut added, mut marks) = (Vec::new(), Vec::new(), Vec::new());
        for change in changes {
            match &change {
                MetadataRecord::Acl { acl, is_present }
                    if self.image.acls().contains(acl) != *is_present =>
                {
                    added.extend(is_present.then(|| acl.clone()));
                    records.push(change.clone());
                }
                MetadataRecord::ClientQuota { entity, kind, value } => {
                    let quota = [(kind.key().to_owned(), value.map(|value| value.get()))];
                    let altered = self.alter_entity(entity, &quota, &mut room);
                    records.extend(altered.map_err(ControllerError::InvalidRequest)?);
                }
                _ => {}
            }
            marks.extend(AccessItem::changed_by(change).map(|(item, is_copied)| {
                MetadataRecord::MirroredAccess { mirror: name.to_owned(), item, is_copied }
            }));
        }
        self.create_acls(&added).response?.into_iter().collect::<Result<(), _>>()?;
        Ok([records, marks].concat())
    }

    /// Plans to record a round that began at `began_ms`. With `None`, it only ends the earlier
    /// rounds, whose requests the coordinators then reject.
    pub fn complete_round(&self, name: &str, began_ms: Option<i64>) -> MirrorPlan {
        let mirror = self.mirror(name)?.clone();
        let (rounds, last_round_ms) = (mirror.rounds + 1, began_ms.or(mirror.last_round_ms));
        Ok(vec![mirror_record(name, Mirror { rounds, last_round_ms, ..mirror })])
    }

    /// Plans the first step of a promotion.
    pub fn promote_mirror(&self, name: &str, promote: Promote<'_>) -> MirrorPlan {
        let mut mirror = self.mirror(name)?.clone();
        match promote.pattern {
            None => (mirror.is_promoted, mirror.copies_acls) = (true, false),
            Some(pattern) => drop(mirror.promoted_patterns.insert(pattern.to_owned())),
        }
        if mirror.promoted_patterns.iter().map(String::len).sum::<usize>()
            > PROMOTED_PATTERNS_BYTES_MAX
        {
            return refuse(format!(
                "the --topics patterns of all promotions of a mirror are limited to \
                 {PROMOTED_PATTERNS_BYTES_MAX} bytes in total; promote the remaining topics at \
                 once, without --topics"
            ));
        }
        let mut records = vec![mirror_record(name, mirror)];
        let spared_until_ms = promote.now_ms.saturating_add(RestoredTopic::RETAINED_FOR_MS);
        for &topic_id in promote.topic_ids {
            // The source may have been down for longer than `retention.ms`, and its consumers too.
            if promote.is_forced && self.copied_topic(topic_id).is_some() {
                records.push(promoted_record(topic_id, Some(spared_until_ms)));
            }
            records.extend(self.copied_topic(topic_id).map(|(_, topic)| {
                let (promoted_ms, is_forced) = (Some(promote.now_ms), promote.is_forced);
                let topic = MirroredTopic { promoted_ms, is_forced, ..topic.clone() };
                MetadataRecord::MirroredTopic { topic_id, topic }
            }));
        }
        Ok(records)
    }

    /// Plans to store leaders' reports, at most one for each partition. It skips those that are
    /// outdated, so a leader learns the outcome from the metadata.
    #[must_use]
    pub fn store_copy_reports(&self, reports: &[CopyReport]) -> Vec<MetadataRecord> {
        let mirrors = self.image.mirrors();
        let record = |&CopyReport { id, leader_epoch, event }: &CopyReport| {
            self.image.topics().partition(id).filter(|it| it.leader_epoch == leader_epoch)?;
            let before = mirrors.partition(id);
            let state = match (mirrors.phase(id)?.phase, event) {
                (MirrorPhase::Copying, CopyEvent::Stopped(stop)) => {
                    MirroredPartition { stop: Some(stop), ..before }
                }
                (MirrorPhase::Copying, CopyEvent::Resumed) => {
                    MirroredPartition { stop: None, ..before }
                }
                (MirrorPhase::Copying, CopyEvent::Unverified(below)) => MirroredPartition {
                    unverified_below: before.unverified_below.max(Some(below)),
                    ..before
                },
                (MirrorPhase::Copying, CopyEvent::Missed(below)) => MirroredPartition {
                    missed_below: before.missed_below.max(Some(below)),
                    ..before
                },
                (_, CopyEvent::Verified(below)) => MirroredPartition {
                    unverified_below: before.unverified_below.filter(|it| *it > below),
                    ..before
                },
                (MirrorPhase::Promoting, CopyEvent::Ended(offset)) => MirroredPartition {
                    cut_over: Some(CutOver { offset, leader_epoch }),
                    ..MirroredPartition::default()
                },
                _ => before,
            };
            (state != before).then_some(MetadataRecord::MirroredPartition { id, state })
        };
        reports.iter().filter_map(record).collect()
    }

    fn check_mirror_configs(
        &self,
        mirror: &Mirror,
    ) -> Result<BTreeMap<String, String>, ControllerError> {
        let configs = mirror.configs.iter().map(|(key, it)| (key.clone(), Some(it.clone())));
        let configs = check_topic_configs(&Vec::from_iter(configs))?;
        if let Some(key) = FIXED_SETTINGS.iter().find(|key| configs.contains_key(**key)) {
            return refuse(format!("{key} must be the source's value until the topic is promoted"));
        }
        self.admit_tiering("", &configs)?;
        Ok(configs)
    }

    fn mirror(&self, name: &str) -> Result<&Mirror, ControllerError> {
        self.image.mirrors().get(name).ok_or_else(|| unknown_mirror(name))
    }

    /// Returns the name and the state of a topic whose promotion has not begun.
    fn copied_topic(&self, id: TopicId) -> Option<(String, &MirroredTopic)> {
        let topic = self.image.mirrors().topic(id).filter(|topic| topic.promoted_ms.is_none())?;
        Some((self.image.topics().get_by_id(id)?.name().to_owned(), topic))
    }
}

/// Returns the error for a name that no mirror has.
#[must_use]
pub fn unknown_mirror(name: &str) -> ControllerError {
    let name = name.escape_debug();
    ControllerError::InvalidRequest(format!(
        "there is no mirror {name}; see `tidelog mirror describe`"
    ))
}

fn refuse<T>(text: String) -> Result<T, ControllerError> {
    Err(ControllerError::InvalidRequest(text))
}

fn mirror_record(name: &str, mirror: Mirror) -> MetadataRecord {
    MetadataRecord::Mirror { name: name.to_owned(), mirror: Some(mirror) }
}

/// Starts the new partitions in the topic's first epoch, and adds the topic's state.
fn with_mirrored_topic(
    mut records: Vec<MetadataRecord>,
    topic_id: TopicId,
    topic: MirroredTopic,
) -> Vec<MetadataRecord> {
    for record in &mut records {
        if let MetadataRecord::Partition { registration, .. } = record {
            registration.leader_epoch = topic.first_epoch;
        }
    }
    records.push(MetadataRecord::MirroredTopic { topic_id, topic });
    records
}

#[cfg(test)]
mod tests;
