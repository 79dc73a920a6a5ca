//! Planning of a restore, of a whole cluster or of one topic.
//!
//! A new controller repeats the phase in progress, so each plan skips what exists already.

use std::collections::{BTreeMap, BTreeSet};

use tidelog_types::{
    BrokerEpoch, BrokerId, LeaderEpoch, ProducerId, TopicId, TopicIdPartition, Uuid,
    backup::{DamagedRange, RestoreSource},
    deletion_settings::{CLEANUP_POLICY, keeps_most},
    mirror::CutOver,
    remote_log::{RemoteLog, SweepEpoch},
};

use super::{
    replication_defaults::REPLICATION_FACTOR,
    topic_name::{check_topic_name, is_internal_topic},
};
use crate::{
    Controller, ControllerError, ControllerResult, EPOCH_JUMP, MetadataImage, MetadataRecord,
    PRODUCER_ID_JUMP, StoreState,
    control::{configs::topic_config_records, limits::Usage, topic_policy::final_replicas},
    image::{
        backup::{PreparedCommit, Restore, RestorePhase, RestoredTopic},
        mirrors::{MirroredPartition, MirroredTopic},
        remote::enables_tiering,
    },
    record::{ConfigResource, PartitionRegistration},
    replica_placement::place_replicas,
};

/// The error of a restore that an operator has ended.
const CANCELLED: &str = "it was cancelled";
/// The most ranges that a restore leaves out. Their record must fit into a Raft entry.
const LEFT_OUT_MAX: usize = 10_000;

/// The plan of a step, or the reason why the restore can't continue.
type StepResult = ControllerResult<Result<(), ControllerError>>;

/// One topic of a restore point.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicToRestore {
    /// Its id in the point.
    pub source_id: TopicId,
    /// The id that it gets if this cluster has ever used `source_id`, or must not keep it.
    pub new_id: TopicId,
    /// Whether it should keep `source_id`.
    pub keeps_id: bool,
    /// Its name in this cluster.
    pub name: String,
    /// Its settings.
    pub configs: BTreeMap<String, String>,
    /// The source's defaults that it gets as its own settings.
    pub defaults: BTreeMap<String, String>,
    /// Its number of replicas, which is lowered if there are too few brokers.
    pub replication_factor: usize,
    /// Whether it has the default replication factor, and lacked the brokers for it.
    pub is_growing: bool,
    /// The highest leader epoch of its partitions.
    pub leader_epoch: LeaderEpoch,
    /// One entry for each partition: its remote log, if it has one.
    pub remote_logs: Vec<Option<RemoteLog>>,
    /// The transactions that commit.
    pub commits: Vec<PreparedCommit>,
    /// Its state if it is or was mirrored, with the cut-overs that its partitions keep. The others
    /// are promoted once they are loaded.
    pub mirrored: Option<(MirroredTopic, Vec<Option<CutOver>>)>,
}

impl MetadataImage {
    /// Checks that a restore may begin: of a topic under this name, or else of a whole cluster.
    ///
    /// # Errors
    /// If another restore runs, or this one would replace a topic or mix two clusters.
    pub fn check_restore(&self, topic: Option<&str>) -> Result<(), ControllerError> {
        let refuse = |text: String| Err(ControllerError::InvalidRequest(text));
        if let Some(Restore { source, .. }) = self.backup().restore() {
            let what = source.topic.as_ref().map_or("a cluster", |(_, name)| name);
            return refuse(format!(
                "the restore of {what} is in progress; wait until it finishes, or run `tidelog \
                 backup cancel`"
            ));
        }
        if let Some(name) = topic {
            return self.check_restored_name(name);
        }
        let used = match self.topics().iter().find(|topic| !is_internal_topic(topic.name())) {
            Some(topic) => format!("has topics, such as {}", topic.name()),
            // The source's producers have the same ids, and may still run.
            None if (1..PRODUCER_ID_JUMP).contains(&self.producer_ids().next().0) => {
                "has had producers".to_owned()
            }
            None => return Ok(()),
        };
        refuse(format!(
            "this cluster {used}, and a backup is restored only into a new cluster; stop the \
             clients, and start a new cluster with empty data directories"
        ))
    }

    fn check_restored_name(&self, name: &str) -> Result<(), ControllerError> {
        check_topic_name(name)?;
        let topics = self.topics();
        let text = match topics.get(name).map(|it| it.name()).or(topics.colliding_name(name)) {
            _ if is_internal_topic(name) || name == "__cluster_metadata" => {
                format!("{name} is an internal topic, which can't be restored")
            }
            Some(other) => format!(
                "the topic {other} exists, and a restore never overwrites records; choose another \
                 name with --as"
            ),
            None => return Ok(()),
        };
        Err(ControllerError::InvalidRequest(text))
    }
}

impl Controller {
    /// Plans the beginning of a restore. A repeated request changes nothing.
    pub fn begin_restore(&self, source: RestoreSource) -> StepResult {
        self.restore_intact(source, Vec::new())
    }

    /// Like [`Controller::begin_restore`], but the restore leaves these ranges out. If it is in
    /// progress, it leaves them out from now on.
    pub fn restore_intact(&self, source: RestoreSource, left_out: Vec<DamagedRange>) -> StepResult {
        let running = self.image.backup().restore().filter(|running| running.source == source);
        let plan = || {
            if running.is_none() {
                self.image.check_restore(source.topic.as_ref().map(|(_, name)| name.as_str()))?;
            }
            let new = Restore { source, phase: RestorePhase::Hold, error: None, left_out: vec![] };
            let mut restore = running.cloned().unwrap_or(new);
            restore.left_out.extend(left_out);
            restore.left_out.sort_unstable();
            restore.left_out.dedup();
            if restore.left_out.len() > LEFT_OUT_MAX {
                return Err(ControllerError::InvalidRequest(format!(
                    "a restore can skip at most {LEFT_OUT_MAX} damaged offset ranges; restore the \
                     topics one by one"
                )));
            }
            if running == Some(&restore) {
                return Ok(Vec::new());
            }
            let records = self.enable_remote_store().into_iter();
            let records = records.chain(self.trim_remote_logs(&restore));
            Ok(records.chain([MetadataRecord::Restore(restore)]).collect())
        };
        to_result(plan())
    }

    /// Plans to end a restore in any phase, and removes the topics that it has not finished. A
    /// repeated request changes nothing.
    pub fn cancel_restore(&self, source: &RestoreSource) -> StepResult {
        let last = self.image.backup().last_restore().filter(|last| last.source == *source);
        to_result(match last {
            Some(running) if running.phase != RestorePhase::Ended => {
                Ok(self.abandon(running, CANCELLED.to_owned()))
            }
            Some(Restore { error: Some(_), .. }) => Ok(Vec::new()),
            _ => Err(ControllerError::InvalidRequest("the restore has finished".to_owned())),
        })
    }

    /// Plans the next phase of the restore in progress.
    pub fn advance_restore(&self, phase: RestorePhase) -> StepResult {
        let restore = self.image.backup().restore().filter(|restore| restore.phase < phase);
        let next = restore.map(|it| MetadataRecord::Restore(Restore { phase, ..it.clone() }));
        to_result(Ok(Vec::from_iter(next)))
    }

    /// Plans to give up a restore whose topics have served no client yet, and removes those.
    pub fn fail_restore(&self, error: String) -> StepResult {
        let restore = self.image.backup().restore().filter(|it| it.phase < RestorePhase::Records);
        to_result(Ok(restore.map(|it| self.abandon(it, error)).unwrap_or_default()))
    }

    /// Plans those of a point's records that belong to no topic. An existing user or topic policy
    /// stays as it is. All credentials of one user must be among the same `records`.
    pub fn restore_cluster_records(&self, records: Vec<MetadataRecord>) -> StepResult {
        let scram = self.image.scram();
        let users = BTreeSet::from_iter(scram.iter().map(|(user, ..)| user));
        let mut planned = Vec::new();
        for record in records {
            match &record {
                MetadataRecord::SaltSecret(_) if scram.salt_secret().is_some() => {}
                MetadataRecord::ScramCredential { user, .. } if users.contains(user.as_str()) => {}
                MetadataRecord::Acl { acl, .. } if self.image.acls().contains(acl) => {}
                MetadataRecord::SaltSecret(_)
                | MetadataRecord::ScramCredential { .. }
                | MetadataRecord::Acl { .. }
                | MetadataRecord::ClientQuota { .. }
                | MetadataRecord::Config { resource: ConfigResource::Group(_), .. } => {
                    planned.push(record);
                }
                _ if record.is_topic_policy() && self.image.configs().topic_policy().is_none() => {
                    planned.push(record);
                }
                // The source may have allocated more ids after the point.
                MetadataRecord::ProducerIds { next_producer_id, .. } => {
                    let used = self.image.producer_ids().next().max(*next_producer_id);
                    planned.push(MetadataRecord::ProducerIds {
                        broker_id: BrokerId(-1),
                        broker_epoch: BrokerEpoch(-1),
                        next_producer_id: ProducerId(used.0.saturating_add(PRODUCER_ID_JUMP)),
                    });
                }
                _ => {}
            }
        }
        to_result(Ok(planned))
    }

    /// Plans to skip past the source's sweep `epoch`. The sweep judges an object by the epoch in
    /// its name, so it would keep those that are copied from the source for too long.
    pub fn skip_sweep_epochs(&self, epoch: SweepEpoch, token: Uuid) -> StepResult {
        let behind = self.image.remote().store().filter(|state| state.epoch < epoch);
        let next = behind.map(|state| StoreState {
            epoch,
            token,
            is_claimed: false,
            next_token: None,
            epoch_start_ms: state.running_ms,
            ..state.clone()
        });
        to_result(Ok(Vec::from_iter(next.map(MetadataRecord::RemoteStore))))
    }

    /// Plans the creation of topics whose leaders must load them before they serve.
    pub fn restore_topics(&self, topics: &[TopicToRestore]) -> StepResult {
        let loading = self.image.backup().loading_topics();
        let created = BTreeMap::from_iter(loading.map(|(id, state)| (state.source_id, id)));
        let (mut records, mut usage) = (Vec::new(), self.usage(self.config.limits));
        let mut first = self.image.topics().partition_count() as usize;
        for topic in topics {
            let topic_id = created.get(&topic.source_id).copied();
            let topic_id = match topic_id {
                Some(topic_id) => topic_id,
                None => match self.create_restored(topic, first, &mut usage, &mut records) {
                    Ok(topic_id) => topic_id,
                    Err(error) => return ControllerResult::unchanged(Err(error)),
                },
            };
            first += topic.remote_logs.len();
            // These may go to a later Raft entry than their topic.
            let ids = (0..).map(|partition| TopicIdPartition { topic_id, partition });
            let logs = ids.zip(&topic.remote_logs).filter_map(|(id, log)| {
                let source = TopicIdPartition { topic_id: topic.source_id, ..id };
                Some((id, self.image.backup().restore()?.left_out_of(source).trim((*log)?)))
            });
            let missing = logs.filter(|(id, _)| self.image.remote().log(*id).is_none());
            if enables_tiering(&topic.configs) {
                records.extend(missing.map(|(id, log)| MetadataRecord::RemoteLog { id, log }));
            }
        }
        to_result(Ok(records))
    }

    /// Plans the end of these topics' loading, and the suspension of their retention until a time.
    pub fn retain_restored(&self, ids: &[TopicId], until_ms: i64) -> StepResult {
        let records = ids.iter().filter_map(|&topic_id| {
            let source_id = self.image.backup().topic(topic_id)?.source_id;
            let state =
                RestoredTopic { source_id, commits: Vec::new(), retained_until_ms: Some(until_ms) };
            Some(MetadataRecord::RestoredTopic { topic_id, state: Some(state) })
        });
        to_result(Ok(records.collect()))
    }

    /// Returns the record that ends the restore of a topic, if this is that topic.
    pub(super) fn cancelled_by_deletion(&self, topic_id: TopicId) -> Option<MetadataRecord> {
        let backup = self.image.backup();
        backup.loading_topic(topic_id)?;
        let restore = backup.restore().filter(|restore| restore.source.topic.is_some())?;
        Some(ended(restore, CANCELLED.to_owned()))
    }

    /// Ends a restore early, and removes the topics that still need its source.
    fn abandon(&self, restore: &Restore, error: String) -> Vec<MetadataRecord> {
        let loading = self.image.backup().loading_topics();
        let removed = loading.map(|(topic_id, _)| MetadataRecord::RemoveTopic { topic_id });
        removed.chain([ended(restore, error)]).collect()
    }

    /// Returns the changes of the remote logs that a restore has created before it knew the damage.
    fn trim_remote_logs(&self, restore: &Restore) -> Vec<MetadataRecord> {
        let trimmed = self.image.remote().logs().filter_map(|(id, log)| {
            let topic_id = self.image.backup().loading_topic(id.topic_id)?.source_id;
            let trimmed = restore.left_out_of(TopicIdPartition { topic_id, ..id }).trim(log);
            (trimmed != log).then_some(MetadataRecord::RemoteLog { id, log: trimmed })
        });
        trimmed.collect()
    }

    fn create_restored(
        &self,
        topic: &TopicToRestore,
        first: usize,
        usage: &mut Usage,
        records: &mut Vec<MetadataRecord>,
    ) -> Result<TopicId, ControllerError> {
        let TopicToRestore { source_id, name, .. } = topic;
        self.image.check_restored_name(name)?;
        let (topics, candidates) = (self.image.topics(), self.candidates_for_new_partitions());
        let is_used = topics.get_by_id(*source_id).is_some()
            || topics.deleted().any(|(deleted, _)| deleted == *source_id);
        let topic_id = if topic.keeps_id && !is_used { *source_id } else { topic.new_id };
        let has_default_factor = topic.is_growing && !self.config.is_explicit(REPLICATION_FACTOR);
        let wanted_factor = final_replicas(topic.replication_factor, has_default_factor);
        let factor = wanted_factor.min(candidates.len()).max(1);
        let min_isr = self.initial_min_isr(name, topic.configs.get(super::MIN_INSYNC), factor);
        let placed = place_replicas(&candidates, topic.remote_logs.len(), factor, min_isr, first);
        let placed = placed.map_err(|error| self.unable_to_place(factor, error))?;
        usage.add_partitions(&placed)?;

        let mut configs = topic.configs.clone();
        // They name the source's brokers.
        configs.retain(|key, _| !key.ends_with(".replication.throttled.replicas"));
        for (key, value) in &topic.defaults {
            configs.entry(key.clone()).or_insert_with(|| value.clone());
        }
        // A default of `compact` doesn't apply to a tiered topic, and is invalid as its own policy.
        if let Some(policy) = configs.get_mut(CLEANUP_POLICY)
            && enables_tiering(&topic.configs)
        {
            *policy = keeps_most(policy, "delete");
        }
        records.push(MetadataRecord::Topic { name: name.clone(), topic_id });
        records.extend(topic_config_records(name, &configs));
        // Clients may know later epochs of the source, and must notice that the log is shorter.
        let leader_epoch = LeaderEpoch(topic.leader_epoch.0.saturating_add(EPOCH_JUMP));
        let leader_epoch = leader_epoch.next_restore().ok_or_else(|| {
            ControllerError::InvalidRequest(format!(
                "{name} has no leader epochs left, because it comes from over 200 restores in a \
                 row; choose an earlier restore point with --at"
            ))
        })?;
        for (partition, replicas) in (0..).zip(placed) {
            let registration =
                PartitionRegistration { leader_epoch, ..self.new_partition(replicas) };
            records.push(MetadataRecord::Partition { topic_id, partition, registration });
        }
        if factor < wanted_factor {
            records.extend(self.grow_later(topic_id));
        }
        let (source_id, commits) = (*source_id, topic.commits.clone());
        let state = Some(RestoredTopic { source_id, commits, retained_until_ms: None });
        records.push(MetadataRecord::RestoredTopic { topic_id, state });
        if let Some((topic, cut_overs)) = &topic.mirrored {
            records.push(MetadataRecord::MirroredTopic { topic_id, topic: topic.clone() });
            for (id, &cut_over) in topic.partition_ids(topic_id).zip(cut_overs) {
                let state = MirroredPartition { cut_over, ..MirroredPartition::default() };
                records.push(MetadataRecord::MirroredPartition { id, state });
            }
        }
        Ok(topic_id)
    }
}

fn ended(restore: &Restore, error: String) -> MetadataRecord {
    let (phase, error) = (RestorePhase::Ended, Some(error));
    MetadataRecord::Restore(Restore { phase, error, ..restore.clone() })
}

fn to_result(planned: Result<Vec<MetadataRecord>, ControllerError>) -> StepResult {
    match planned {
        Ok(records) => ControllerResult { records, response: Ok(()) },
        Err(error) => ControllerResult::unchanged(Err(error)),
    }
}

#[cfg(test)]
mod tests;
