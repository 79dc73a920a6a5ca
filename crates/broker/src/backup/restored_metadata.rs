//! Decodes a restore point's metadata, and has the controller commit it.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use tidelog_metadata::{
    Controller, MetadataRecord, TopicToRestore,
    image::{backup::Restore, mirrors::MirroredTopic},
    is_internal_topic,
    record::ConfigResource,
    upgrade::decode_point_records,
};
use tidelog_remote::{
    FormatError,
    backup::{
        restore::{HeldPoint, MetadataPlan},
        restored_topics::{self, SelectedTopic},
    },
    keys,
};
use tidelog_types::{TopicId, backup::RestoreSource, mirror::CutOver};

use super::{Backups, errors::StepError, internal_topics::PreparedCommits};
use crate::{common::random_uuid, remote_store::RemoteError};

/// The number of records, topics or partitions at which a plan is full.
pub(super) const PLAN_ITEMS_MAX: usize = 1000;

/// The state of a topic that is or was mirrored, after its restore.
struct RestoredMirror {
    topic: MirroredTopic,
    /// The cut-overs that the point has reached, by partition. The other partitions are promoted by
    /// force where the point ends.
    cut_overs: Vec<Option<CutOver>>,
}

impl Backups {
    pub(super) async fn restore_metadata(
        &self,
        restore: &Restore,
        held: &HeldPoint,
        commits: &PreparedCommits,
        plan: MetadataPlan,
    ) -> Result<(), StepError> {
        let Ok(records) = decode_point_records(&held.point.metadata) else {
            return Err(damaged_point(&held.source, "this release can't decode its metadata"));
        };
        let topics = self.topics_to_restore(held, &records, commits).await;
        if plan.skips_sweep_epochs {
            if self.node.image.load().remote().store().is_none() {
                return Err(StepError::Outdated);
            }
            let epoch = held.source.point.id.epoch;
            let token = random_uuid();
            self.commit(move |controller| controller.skip_sweep_epochs(epoch, token)).await?;
        }
        if plan.restores_cluster_records {
            for records in into_plans(records, |_| 1, is_of_same_user) {
                let plan =
                    move |controller: &Controller| controller.restore_cluster_records(records);
                self.commit_step(restore, plan).await?;
            }
        }
        for topics in into_plans(topics, |topic| topic.remote_logs.len(), |_, _| false) {
            self.commit_step(restore, move |controller| controller.restore_topics(&topics)).await?;
        }
        Ok(())
    }

    async fn topics_to_restore(
        &self,
        held: &HeldPoint,
        records: &[MetadataRecord],
        commits: &PreparedCommits,
    ) -> Vec<TopicToRestore> {
        let HeldPoint { source, point } = held;
        let mut configs = settings_by_resource(records);
        let defaults = configs.remove(&ConfigResource::Broker(None)).unwrap_or_default();
        let defaults = self.node.broker_defaults().await.to_restore(defaults);
        let cluster_id = self.node.image.load().cluster().cluster_id().unwrap_or_default();
        let keeps_id = restored_topics::keeps_topic_ids(source, cluster_id);
        let mut mirrors = restored_mirrors(records, held);
        let growing = growing_topics(records);
        let mut topics = Vec::new();
        for selected in restored_topics::select(source, point, is_internal_topic) {
            let SelectedTopic { source_id, name, backup } = selected;
            let own_configs = configs.remove(&ConfigResource::Topic(backup.name.clone()));
            topics.push(TopicToRestore {
                source_id,
                new_id: random_uuid(),
                keeps_id,
                name: name.to_owned(),
                configs: own_configs.unwrap_or_default(),
                defaults: defaults.clone(),
                replication_factor: backup.replication_factor.into(),
                is_growing: growing.contains(&source_id),
                leader_epoch: backup.leader_epoch,
                remote_logs: backup.partitions.iter().map(|backup| backup.copy.remote).collect(),
                commits: commits.get(&backup.name).cloned().unwrap_or_default(),
                mirrored: mirrors.remove(&source_id).map(|mirror| (mirror.topic, mirror.cut_overs)),
            });
        }
        topics
    }
}

/// Returns the error for a point whose checksum matches, and that can't be restored all the same.
pub(super) fn damaged_point(source: &RestoreSource, why: &'static str) -> StepError {
    let key = keys::restore_point(&source.prefix, source.point);
    StepError::Store(RemoteError::Format { key, cause: FormatError::Damaged(why) })
}

pub(super) fn settings_by_resource(
    records: &[MetadataRecord],
) -> BTreeMap<ConfigResource, BTreeMap<String, String>> {
    let mut settings: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    // The brokers' other settings in a point are defaults for topics.
    for record in records.iter().filter(|record| !record.is_topic_policy()) {
        if let MetadataRecord::Config { resource, key, value: Some(value) } = record {
            settings.entry(resource.clone()).or_default().insert(key.clone(), value.clone());
        }
    }
    settings
}

/// Returns the topics of a point that were waiting for more brokers.
fn growing_topics(records: &[MetadataRecord]) -> BTreeSet<TopicId> {
    let topic_id = |record: &MetadataRecord| match record {
        MetadataRecord::GrowTopic { topic_id, is_pending: true } => Some(*topic_id),
        _ => None,
    };
    records.iter().filter_map(topic_id).collect()
}

/// Returns the topics of a point that are or were mirrored.
fn restored_mirrors(
    records: &[MetadataRecord],
    HeldPoint { source, point }: &HeldPoint,
) -> BTreeMap<TopicId, RestoredMirror> {
    let mut mirrors = BTreeMap::new();
    for record in records {
        match record {
            MetadataRecord::MirroredTopic { topic_id, topic } => {
                let Some(backup) = point.topics.get(topic_id) else { continue };
                let topic = MirroredTopic {
                    mirror: None,
                    partitions: topic.partitions.min(backup.partitions.len() as i32),
                    promoted_ms: Some(topic.promoted_ms.unwrap_or(source.point.time_ms)),
                    is_forced: false, // no client of the old cluster commits here
                    ..topic.clone()
                };
                let cut_overs = vec![None; backup.partitions.len()];
                mirrors.insert(*topic_id, RestoredMirror { topic, cut_overs });
            }
            MetadataRecord::MirroredPartition { id, state } => {
                let Some(mirror) = mirrors.get_mut(&id.topic_id) else { continue };
                let Some(backup) = point.partition(*id) else { continue };
                let reached = state.cut_over.filter(|cut_over| cut_over.offset <= backup.copy.end);
                mirror.cut_overs[id.partition as usize] = reached;
            }
            _ => {}
        }
    }
    mirrors
}

fn is_of_same_user(a: &MetadataRecord, b: &MetadataRecord) -> bool {
    use MetadataRecord::ScramCredential;
    matches!((a, b), (ScramCredential { user: a, .. }, ScramCredential { user: b, .. }) if a == b)
}

/// Splits items into plans of about [`PLAN_ITEMS_MAX`]. Those that `belong_together` stay in one.
fn into_plans<T>(
    items: Vec<T>,
    size: fn(&T) -> usize,
    belong_together: fn(&T, &T) -> bool,
) -> Vec<Vec<T>> {
    let mut plans = Vec::new();
    let mut plan = Vec::new();
    let mut plan_size = 0;
    for item in items {
        if let Some(last) = plan.last()
            && plan_size + size(&item) > PLAN_ITEMS_MAX
            && !belong_together(last, &item)
        {
            plans.push(mem::take(&mut plan));
            plan_size = 0;
        }
        plan_size += size(&item);
        plan.push(item);
    }
    if !plan.is_empty() {
        plans.push(plan);
    }
    plans
}
