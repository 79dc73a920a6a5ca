//! The active controller leads a restore through its phases. A new one repeats the current phase.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::{join_all, try_join_all};
use tidelog_metadata::{
    Controller, ControllerResult, MetadataRecord, TopicToRestore, decode_records,
    image::{
        backup::{Restore, RestorePhase, RestoredTopic},
        mirrors::MirroredTopic,
    },
    is_internal_topic,
    record::ConfigResource,
};
use tidelog_protocol::extensions::{backup::RestoreProgress, released_texts::RESTORE_WAITS};
use tidelog_remote::{
    FormatError, ObjectKind, keys,
    restore_point::{RestorePoint, TopicBackup},
};
use tidelog_types::{
    TopicId, TopicIdPartition,
    backup::{PeerBackupRequest, PeerBackupResponse, RestoreSource},
    mirror::CutOver,
    remote_log::{ObjectId, RemoteLog},
};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info, warn};

use super::{
    Backups, POLL_INTERVAL, Plan, RESPONSE_TIMEOUT, StepError, loss_reports::left_out,
    preview::NAMED_MAX, to_reference,
};
use crate::{
    common::{RETRY_BACKOFF, concurrently::concurrently, random_u64, random_uuid},
    remote_store::{Activity, RemoteError},
    tiering::check_claim,
};

/// The interval between attempts to delete a hold that a restore has left.
const RELEASE_INTERVAL: Duration = Duration::from_mins(1);
/// The number of records or partitions at which a plan is full.
const PLAN_ITEMS_MAX: usize = 1000;
/// How many remote logs are copied at once, and how many objects of each.
const COPIES_IN_FLIGHT: usize = 4;

/// The point of the restore in progress. Its hold is a copy of it, which no sweep deletes.
pub(super) struct HeldPoint {
    pub source: RestoreSource,
    pub point: RestorePoint,
}

/// What all nodes have reported about their loads.
struct Loads {
    ready: BTreeSet<TopicIdPartition>,
    remaining_bytes: Option<u64>,
    error: Option<String>,
    /// Whether that error is about a missing or damaged object.
    is_damaged: bool,
}

/// What the controller remembers of the restore in progress. It can all be read again.
#[derive(Default)]
struct Memory {
    held: Option<Arc<HeldPoint>>,
    /// The restored topics whose remote logs are copied.
    copied: BTreeSet<TopicId>,
}

/// Runs restores whenever this node is the active controller. Never returns.
pub(super) async fn run(backups: Arc<Backups>) {
    let mut changes = backups.node.backups_changed.subscribe();
    let (mut memory, mut backoff) = (Memory::default(), RETRY_BACKOFF);
    // The source of the last restore that this node has led, until its hold is known to be gone.
    let mut held_source: Option<RestoreSource> = None;
    loop {
        let state = backups.node.image.load().backup().clone();
        let prefix = state.restore().map(|restore| &restore.source.prefix);
        if let Some(source) = held_source.take_if(|it| Some(&it.prefix) != prefix) {
            held_source = (!backups.release_left_hold(&source).await).then_some(source);
        }
        let Some(restore) = state.restore() else {
            memory = Memory::default();
            backups.store.health.clear(Activity::Restore);
            if held_source.is_none() {
                let _ = changes.changed().await; // the replica manager has the sender
            } else {
                let _ = timeout(RELEASE_INTERVAL, changes.changed()).await;
            }
            continue;
        };
        if !backups.is_active_controller() {
            memory = Memory::default();
            sleep(POLL_INTERVAL).await;
            continue;
        }
        held_source = Some(restore.source.clone());
        // A step may take hours, or wait for a store that hangs.
        let result = tokio::select! {
            biased;
            result = Box::pin(backups.step_or_give_up(restore, &mut memory)) => result,
            () = backups.until_superseded(restore) => Err(StepError::Outdated),
        };
        let failure = result.as_ref().err().and_then(StepError::to_failure);
        backups.store.health.record(Activity::Restore, "restore", failure.as_ref());
        match result {
            Ok(()) => backoff.reset(),
            Err(_) => sleep(backoff.delay()).await,
        }
    }
}

impl Backups {
    /// Describes the last restore.
    pub async fn progress(self: &Arc<Backups>) -> Option<RestoreProgress> {
        let restore = self.node.image.load().backup().last_restore().cloned()?;
        let source = to_reference(&restore.source);
        let step = match restore.phase {
            RestorePhase::Hold => "reading the restore point",
            RestorePhase::Metadata => "creating the topics",
            RestorePhase::Offsets => "restoring the groups' offsets",
            RestorePhase::Records => "loading the records",
            RestorePhase::Ended => {
                return Some(RestoreProgress {
                    source,
                    error: restore.error,
                    ..Default::default()
                });
            }
        };
        let Loads { remaining_bytes, error, is_damaged, .. } = self.loads().await;
        let image = self.node.image.load();
        let names = image.backup().loading_topics().filter_map(|it| image.topics().get_by_id(it.0));
        let unfinished = names.take(NAMED_MAX).map(|topic| topic.name().to_owned()).collect();
        let step = match remaining_bytes {
            Some(0) => "waiting for the followers, and copying tiered records",
            _ => step,
        };
        Some(RestoreProgress {
            source,
            step: Some(step.to_owned()),
            remaining_bytes,
            is_damaged,
            error,
            unfinished_count: image.backup().loading_topics().count() as u64,
            unfinished,
        })
    }

    /// Reads the copy of the point that is the restore's hold. A deposed controller's late deletion
    /// of the previous hold may have removed that, and the point itself serves then.
    pub(super) async fn read_held(&self, source: &RestoreSource) -> Result<HeldPoint, RemoteError> {
        let (store, name) = (&self.store, source.point);
        let mut read = store.restore_point_at(self.hold_key(source), name).await;
        if read.as_ref().is_err_and(RemoteError::is_damage) {
            let mut copies = self.listed_holds(source).await?;
            copies.push(keys::restore_point(&source.prefix, name));
            for key in copies {
                if read.as_ref().is_err_and(RemoteError::is_damage) {
                    read = store.restore_point_at(key, name).await;
                }
            }
        }
        let point = read?;
        Ok(HeldPoint { source: source.clone(), point })
    }

    async fn step_or_give_up(
        self: &Arc<Backups>,
        restore: &Restore,
        memory: &mut Memory,
    ) -> Result<(), StepError> {
        let has_served = restore.phase >= RestorePhase::Records;
        let cause = match self.take_step(restore, memory).await {
            Err(StepError::Refused(error)) if !has_served => error.to_string(),
            Err(StepError::Failed(error)) if !has_served && error.is_damage() => error.to_string(),
            result => return result,
        };
        let source = &restore.source;
        self.release_holds(source).await?;
        error!(
            prefix = source.prefix, restore_point = %source.point, cause, "a restore has failed"
        );
        self.commit_step(restore, move |controller| controller.fail_restore(cause)).await
    }

    /// Returns once an operator has cancelled the restore, or changed what it leaves out.
    async fn until_superseded(&self, restore: &Restore) {
        let mut changes = self.node.backups_changed.subscribe();
        let image = &self.node.image;
        while image.load().backup().last_restore().is_some_and(|it| restore.is_continued_by(it)) {
            let _ = changes.changed().await; // the replica manager has the sender
        }
    }

    async fn take_step(
        self: &Arc<Backups>,
        restore: &Restore,
        memory: &mut Memory,
    ) -> Result<(), StepError> {
        let Restore { source, phase, .. } = restore;
        if *phase == RestorePhase::Hold {
            *memory = Memory::default();
            self.write_hold(source).await?;
            info!(prefix = source.prefix, restore_point = %source.point, "a restore has begun");
            return self.advance(restore, RestorePhase::Metadata).await;
        }
        let loading = self.loading_topics();
        if *phase == RestorePhase::Records && loading.is_empty() {
            self.release_holds(source).await?;
            self.advance(restore, RestorePhase::Ended).await?;
            info!(prefix = source.prefix, restore_point = %source.point, "a restore has finished");
            return Ok(());
        }
        let held = match memory.held.clone().filter(|held| held.source == *source) {
            Some(held) => held,
            None => Arc::clone(memory.held.insert(Arc::new(self.read_held(source).await?))),
        };
        match phase {
            RestorePhase::Metadata => {
                self.restore_metadata(restore, &held).await?;
                self.advance(restore, RestorePhase::Offsets).await
            }
            RestorePhase::Offsets => {
                self.restore_offsets(restore, &held).await?;
                self.advance(restore, RestorePhase::Records).await
            }
            _ => self.finish_topics(restore, &held, loading, &mut memory.copied).await,
        }
    }

    /// A sweep deletes the expired points before it looks for holds. So if the point still exists
    /// after the hold, all its objects stay.
    async fn write_hold(&self, source: &RestoreSource) -> Result<(), RemoteError> {
        let (store, RestoreSource { prefix, point: name, .. }) = (&self.store, source);
        let point = store.restore_point(prefix, *name).await?;
        store.hold(prefix, &self.holder(), point.encode(name.id)).await?;
        store.get(&keys::restore_point(prefix, *name), Some(0..1)).await.map(drop)
    }

    async fn restore_metadata(&self, restore: &Restore, held: &HeldPoint) -> Result<(), StepError> {
        let HeldPoint { source, point } = held;
        let commits = self.prepared_commits(restore, held).await?;
        let damaged = |why| RemoteError::Format {
            key: keys::restore_point(&source.prefix, source.point),
            cause: FormatError::Damaged(why),
        };
        let records = decode_records(&point.metadata);
        let records = records.or(Err(damaged("this release can't decode its metadata")))?;
        let mut configs = settings_by_resource(&records);
        let defaults = configs.remove(&ConfigResource::Broker(None)).unwrap_or_default();
        let defaults = self.node.broker_defaults().await.to_restore(defaults);
        let image = self.node.image.load_full();
        let own_id = image.cluster().cluster_id().unwrap_or_default().to_string();
        let keeps_id = source.topic.is_none() && !source.prefix.starts_with(&own_id);
        let mut mirrored = mirrored_topics(&records, point, source.point.time_ms);
        let mut to_restore =
            |(source_id, name, topic): (TopicId, &str, &TopicBackup)| TopicToRestore {
                source_id,
                new_id: random_uuid(),
                keeps_id,
                name: name.to_owned(),
                configs: configs
                    .remove(&ConfigResource::Topic(topic.name.clone()))
                    .unwrap_or_default(),
                defaults: defaults.clone(),
                replication_factor: topic.replication_factor.into(),
                leader_epoch: topic.leader_epoch,
                remote_logs: topic.partitions.iter().map(|it| it.copy.remote).collect(),
                commits: commits.get(&topic.name).cloned().unwrap_or_default(),
                mirrored: mirrored.remove(&source_id),
            };
        let topics = Vec::from_iter(restored_topics(source, point).map(&mut to_restore));
        if source.topic.is_some() && topics.is_empty() {
            return Err(damaged("the restore point lacks the requested topic").into());
        }
        if topics.iter().flat_map(|it| &it.remote_logs).any(Option::is_some) {
            image.remote().store().ok_or(StepError::Outdated)?;
            let (epoch, token) = (source.point.id.epoch, random_uuid());
            self.commit(move |controller| controller.skip_sweep_epochs(epoch, token)).await?;
        }
        if source.topic.is_none() {
            for records in into_plans(records, |_| 1, is_of_same_user) {
                self.commit_step(restore, move |it| it.restore_cluster_records(records)).await?;
            }
        }
        for topics in into_plans(topics, |it| it.remote_logs.len(), |_, _| false) {
            self.commit_step(restore, move |it| it.restore_topics(&topics)).await?;
        }
        Ok(())
    }

    /// Ends the loading of the topics that no longer need the source, and copies remote logs.
    async fn finish_topics(
        self: &Arc<Backups>,
        restore: &Restore,
        held: &HeldPoint,
        loading: Vec<(TopicId, TopicId)>,
        copied: &mut BTreeSet<TopicId>,
    ) -> Result<(), StepError> {
        let (began_at, image) = (Instant::now(), self.node.image.load_full());
        let ready = self.loads().await.ready;
        let took = began_at.elapsed();
        let (mut finished, mut to_copy) = (Vec::new(), Vec::new());
        for (topic_id, source_id) in loading {
            let partitions = held.point.topics.get(&source_id).map_or(&[][..], |it| &it.partitions);
            let ids = (0..).map(|partition| TopicIdPartition { topic_id, partition });
            // Records that the new cluster has deleted since need no copy.
            let logs = ids.clone().zip(partitions).filter_map(|(id, it)| {
                Some((id, source_id, it.copy.remote?.starting_at(image.remote().log(id)?.start)))
            });
            let logs = Vec::from_iter(logs.filter(|_| !copied.contains(&topic_id)));
            if logs.is_empty() && ids.take(partitions.len()).all(|id| ready.contains(&id)) {
                finished.push(topic_id);
            }
            to_copy.extend(logs);
        }
        let until_ms = self.node.clock.wall_ms() + RestoredTopic::RETAINED_FOR_MS;
        for ids in into_plans(finished, |_| 1, |_, _| false) {
            let losses = left_out(&image, restore, &held.point, &ids);
            let now_ms = self.node.clock.wall_ms();
            self.commit_step(restore, move |controller| {
                let mut plan = controller.retain_restored(&ids, until_ms);
                plan.records.splice(..0, controller.change_losses(&losses, now_ms));
                plan
            })
            .await?;
        }
        let mut topic_ids = BTreeSet::from_iter(to_copy.iter().map(|(id, ..)| id.topic_id));
        let copy = |(id, source_id, log): (TopicIdPartition, _, _)| async move {
            (id.topic_id, self.copy_remote_log(restore, source_id, id, log).await)
        };
        let mut result = Ok(());
        for (topic_id, copied) in concurrently(to_copy, COPIES_IN_FLIGHT, copy).await {
            if copied.is_err() {
                topic_ids.remove(&topic_id);
                result = copied;
            }
        }
        copied.append(&mut topic_ids);
        sleep((took * 4).max(POLL_INTERVAL / 5)).await;
        result
    }

    /// Copies the objects of a remote log within the store. Until then, reads use the source's.
    async fn copy_remote_log(
        &self,
        restore: &Restore,
        source_id: TopicId,
        id: TopicIdPartition,
        log: RemoteLog,
    ) -> Result<(), StepError> {
        let Some(manifest) = log.manifest() else { return Ok(()) };
        let (store, image) = (&self.store, self.node.image.load_full());
        let state = image.remote().store().filter(|_| self.is_active_controller());
        let (state, epoch) =
            state.and_then(|it| Some((it, it.write_epoch()?))).ok_or(StepError::Outdated)?;
        check_claim(store, state).await?;
        let source = TopicIdPartition { topic_id: source_id, ..id };
        let (prefix, left_out) = (&restore.source.prefix, restore.left_out_of(source));
        let folder = store.folder_under(prefix, source);
        // Each object, and whether the restore does without it.
        let extents = folder.extents(log).await?.into_iter();
        let extents = extents.map(|it| ((it.kind, it.id), left_out.has_object(it.end)));
        let mut lacking = BTreeMap::from_iter(extents);
        lacking.insert((ObjectKind::Manifest, manifest), false);
        let listed = store.list(&keys::log_folder(&state.prefix, id)).await?.objects;
        let present = Vec::from_iter(listed.iter().filter_map(|(name, _)| keys::parse_name(name)));
        // An object with a new name tells the sweep that those with old names are new here too. A
        // folder that isn't empty has one already, from an earlier attempt or from its leader.
        if present.is_empty() {
            let marker = ObjectId { epoch, random: random_u64() };
            let key = keys::object(&state.prefix, id, ObjectKind::Manifest, marker);
            store.put(&key, vec![folder.manifest(manifest).await?.encode(marker)]).await?;
        }
        for object in &present {
            lacking.remove(object);
        }
        let copy = |((kind, object), is_left_out)| async move {
            let to = keys::object(&state.prefix, id, kind, object);
            match store.copy(&keys::object(prefix, source, kind, object), &to).await {
                Err(error) if error.is_missing() && is_left_out => Ok(()),
                result => result,
            }
        };
        Ok(concurrently(lacking, COPIES_IN_FLIGHT, copy)
            .await
            .into_iter()
            .collect::<Result<(), _>>()?)
    }

    /// Deletes the hold that a cancelled restore may have left. Returns false if that has failed.
    async fn release_left_hold(&self, source: &RestoreSource) -> bool {
        let key = self.hold_key(source);
        let release = async {
            // A cluster that may not write the hold may not delete it either.
            let listed = self.listed_holds(source).await?;
            let image = self.node.image.load_full();
            let is_needed = image.backup().restore().is_some_and(|it| {
                it.source.prefix == source.prefix && it.phase > RestorePhase::Hold
            });
            if is_needed || !self.is_active_controller() {
                return Ok(());
            }
            try_join_all(listed.iter().map(|key| self.store.release(key))).await.map(drop)
        };
        let error = match timeout(RESPONSE_TIMEOUT, release).await {
            Ok(Ok(())) => return true,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the store doesn't respond".to_owned(),
        };
        warn!(
            key,
            error,
            "cannot delete the hold of a finished restore (an object that protects the backup from \
             deletion), so the cluster that wrote the backup deletes no objects from the remote \
             store; if that lasts, run `tidelog backup release` in that cluster"
        );
        false
    }

    async fn loads(self: &Arc<Backups>) -> Loads {
        let nodes = Vec::from_iter(self.node.image.load().cluster().alive().map(|it| it.broker_id));
        let ask = |node| self.send(node, PeerBackupRequest::DescribeLoads, RESPONSE_TIMEOUT / 2);
        let responses = join_all(Vec::from_iter(nodes.iter().copied().map(ask))).await;
        let mut all = Loads {
            ready: BTreeSet::new(),
            remaining_bytes: Some(0),
            error: None,
            is_damaged: false,
        };
        for (node, response) in nodes.iter().zip(responses) {
            let (bytes, error, is_damaged) = match response {
                Ok(PeerBackupResponse::Loads { ready, remaining_bytes, error, is_damaged }) => {
                    all.ready.extend(ready);
                    (remaining_bytes, error, is_damaged)
                }
                other => (None, other.err().map(|it| it.message), Some(false)),
            };
            all.remaining_bytes = all.remaining_bytes.zip(bytes).map(|(a, b)| a.saturating_add(b));
            if let (None, Some(text)) = (&all.error, error) {
                // An older node sends only the text.
                all.is_damaged = is_damaged.unwrap_or_else(|| text.ends_with(RESTORE_WAITS));
                all.error = Some(format!("node {node}: {text}"));
            }
        }
        all
    }

    async fn advance(&self, restore: &Restore, phase: RestorePhase) -> Result<(), StepError> {
        self.commit_step(restore, move |controller| controller.advance_restore(phase)).await
    }

    /// Commits a plan only if the restore is still as the step has found it.
    async fn commit_step(
        &self,
        restore: &Restore,
        plan: impl FnOnce(&Controller) -> Plan<()> + Send + 'static,
    ) -> Result<(), StepError> {
        let expected = restore.clone();
        let committed = self.commit(move |controller| {
            let is_current = controller.image().backup().restore() == Some(&expected);
            let planned = is_current.then(|| plan(controller));
            let ControllerResult { records, response } =
                planned.unwrap_or(ControllerResult { records: Vec::new(), response: Ok(()) });
            ControllerResult { records, response: response.map(|()| is_current) }
        });
        committed.await?.then_some(()).ok_or(StepError::Outdated)
    }

    /// Returns the ids of the topics that are loading, here and in the point.
    fn loading_topics(&self) -> Vec<(TopicId, TopicId)> {
        self.node
            .image
            .load()
            .backup()
            .loading_topics()
            .map(|(id, it)| (id, it.source_id))
            .collect()
    }

    async fn release_holds(&self, source: &RestoreSource) -> Result<(), RemoteError> {
        let mut holds = BTreeSet::from_iter(self.listed_holds(source).await?);
        holds.insert(self.hold_key(source));
        try_join_all(holds.iter().map(|key| self.store.release(key))).await.map(drop)
    }

    /// Returns the keys of this cluster's holds on the source.
    async fn listed_holds(&self, source: &RestoreSource) -> Result<Vec<String>, RemoteError> {
        let names = self.store.holds(&source.prefix).await?.active_of(&self.holder());
        Ok(names.iter().map(|name| keys::hold(&source.prefix, name)).collect())
    }

    /// Returns the key that the hold has unless the store has refused to delete an earlier one.
    fn hold_key(&self, source: &RestoreSource) -> String {
        keys::hold(&source.prefix, &self.holder())
    }

    fn holder(&self) -> String {
        keys::restore_holder(self.node.image.load().cluster().cluster_id().unwrap_or_default())
    }
}

/// Returns the topics that a restore creates, with their ids in the point and their new names.
pub(super) fn restored_topics<'a>(
    source: &'a RestoreSource,
    point: &'a RestorePoint,
) -> impl Iterator<Item = (TopicId, &'a str, &'a TopicBackup)> {
    let topics = point.topics.iter().filter(|(_, topic)| !is_internal_topic(&topic.name));
    let topics = topics.filter(|(_, topic)| !topic.is_unrestored(source.point));
    topics.filter_map(|(id, topic)| match &source.topic {
        Some((wanted, name)) => (wanted == id).then_some((*id, name.as_str(), topic)),
        None => Some((*id, topic.name.as_str(), topic)),
    })
}

/// Returns the topics of a point that are or were mirrored, with the cut-overs that the point has
/// reached. The other partitions are promoted by force where the point ends.
fn mirrored_topics(
    records: &[MetadataRecord],
    point: &RestorePoint,
    point_ms: i64,
) -> BTreeMap<TopicId, (MirroredTopic, Vec<Option<CutOver>>)> {
    let mut topics = BTreeMap::new();
    for record in records {
        if let MetadataRecord::MirroredTopic { topic_id, topic } = record
            && let Some(backup) = point.topics.get(topic_id)
        {
            let partitions = topic.partitions.min(backup.partitions.len() as i32);
            let promoted_ms = topic.promoted_ms.or(Some(point_ms));
            let (mirror, is_forced) = (None, false); // no client of the old cluster commits here
            let topic =
                MirroredTopic { mirror, partitions, promoted_ms, is_forced, ..topic.clone() };
            topics.insert(*topic_id, (topic, vec![None; backup.partitions.len()]));
        } else if let MetadataRecord::MirroredPartition { id, state } = record
            && let Some(((_, cut_overs), backup)) =
                topics.get_mut(&id.topic_id).zip(point.partition(*id))
        {
            cut_overs[id.partition as usize] =
                state.cut_over.filter(|cut_over| cut_over.offset <= backup.copy.end);
        }
    }
    topics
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
    let (mut plans, mut total): (Vec<Vec<T>>, _) = (Vec::new(), 0);
    for item in items {
        total += size(&item);
        match plans.last_mut() {
            Some(plan)
                if total <= PLAN_ITEMS_MAX || belong_together(&plan[plan.len() - 1], &item) =>
            {
                plan.push(item);
            }
            _ => {
                total = size(&item);
                plans.push(vec![item]);
            }
        }
    }
    plans
}
