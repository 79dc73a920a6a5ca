//! Performs the actions of [`PointAttempt`] on the active controller.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tidelog_metadata::{
    ControllerResult, MetadataImage, StoreState, broker_defaults::BrokerDefaults, encode_records,
};
use tidelog_remote::{
    FormatError,
    backup::{
        assembly::{ClusterFacts, NodeResults, PartitionFacts, TopicFacts},
        partition_copy::upload_time_limit,
        point_attempt::{Action, AttemptFacts, Event, PackListing, PointAttempt, TakenPoint},
    },
    keys,
    restore_point::{RestorePoint, decode_changes},
};
use tidelog_types::{
    BrokerId,
    backup::{BackupChain, CopyRequest, PeerBackupRequest, PeerBackupResponse, PointName},
    remote_log::{ObjectId, SweepEpoch},
};
use tracing::{debug, info, warn};

use super::{Backups, errors::StepError, loss_reports::missing_packs, preview::failures};
use crate::{
    common::{random_u64, spawn_blocking::spawn_blocking},
    remote_store::{Activity, RemoteError, StoreError},
    tiering::check_claim,
};

/// How long a node may take to respond with its results.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(55);

/// The store, once leaders may upload to it.
struct WritableStore {
    state: StoreState,
    epoch: SweepEpoch,
}

/// What the actions of one attempt need.
struct AttemptContext<'a> {
    backups: &'a Arc<Backups>,
    prefix: String,
    epoch: SweepEpoch,
    /// The chain as the attempt has found it. Nothing is committed once it differs.
    chain: BackupChain,
    pause_timeout: &'a mut Duration,
    /// The controller's metadata just after the pause, from [`Action::ConfirmController`].
    image_after_pause: Option<MetadataImage>,
}

impl Backups {
    /// Runs one attempt. `pause_timeout` is adapted for the next one.
    pub(super) async fn take_point(
        self: &Arc<Backups>,
        pause_timeout: &mut Duration,
        is_requested: bool,
        must_check_packs: bool,
    ) -> Result<TakenPoint, StepError> {
        let WritableStore { state, epoch } = self.prepare_store().await?;
        let chain = self.node.image.load().backup().chain();
        let oldest_sweep_point = state.points.first().copied();
        let facts =
            AttemptFacts { chain, epoch, oldest_sweep_point, is_requested, must_check_packs };
        let mut context = AttemptContext {
            backups: self,
            prefix: state.prefix,
            epoch,
            chain,
            pause_timeout,
            image_after_pause: None,
        };
        let mut attempt = PointAttempt::new(facts);
        let mut action = attempt.on_event(Event::Started);
        loop {
            match action {
                Action::Finish(taken) => return Ok(taken),
                Action::DescribeCluster => (attempt, action) = context.assemble(attempt).await?,
                other => {
                    let event = context.perform(other, &attempt).await?;
                    action = attempt.on_event(event);
                }
            }
        }
    }

    /// Commits a chain. Returns the controller's image at that time.
    pub(super) async fn replace_chain(
        &self,
        expected: BackupChain,
        next: BackupChain,
        epoch: Option<SweepEpoch>,
    ) -> Result<MetadataImage, StepError> {
        let replaced = self.commit(move |controller| {
            let ControllerResult { records, response: is_replaced } =
                controller.replace_backup_chain(expected, next, epoch);
            let image = is_replaced.then(|| controller.image().clone());
            ControllerResult { records, response: Ok(image) }
        });
        replaced.await?.ok_or(StepError::Outdated)
    }

    /// Turns backups on in the metadata, and checks that leaders may upload.
    async fn prepare_store(&self) -> Result<WritableStore, StepError> {
        let image = self.node.image.load_full();
        if !image.uses_remote_store() {
            self.commit(|controller| controller.enable_backups()).await?;
        }
        let chain = image.backup().chain();
        if chain.current_ms.is_none() {
            let current_ms = Some(self.node.clock.wall_ms());
            self.replace_chain(chain, BackupChain { current_ms, ..chain }, None).await?;
            info!("backups are on");
        }
        // A restore reads only one prefix, which lacks tiered records until a fork has copied them.
        if let Some(state) = image.remote().store()
            && state.sources.is_empty()
            && let Some(epoch) = state.write_epoch()
        {
            check_claim(&self.store, state).await?;
            return Ok(WritableStore { state: state.clone(), epoch });
        }
        // The controller has yet to claim an epoch or to end a fork, and may have failed at that.
        let mut failures = self.store.health.failures().into_iter();
        match failures.find(|failure| failure.activity == Activity::Maintain) {
            Some(failure) => Err(StepError::Store(failure.error)),
            None => Err(StepError::Outdated),
        }
    }

    /// Has a node copy its logs. Returns `None` if it has failed, which the node reports itself.
    async fn collect(
        self: &Arc<Backups>,
        node: BrokerId,
        request: &CopyRequest,
    ) -> Option<NodeResults> {
        let response =
            self.send(node, PeerBackupRequest::Copy(request.clone()), COPY_TIMEOUT).await;
        let Ok(PeerBackupResponse::Copied { cuts, changes }) = response else {
            debug!(node_id = %node, ?response, "a node has not copied its logs");
            return None;
        };
        let mut results = NodeResults { cuts: cuts.into_iter().collect(), ..Default::default() };
        if let Some(range) = changes {
            let store = &self.store;
            let read =
                store.read_pack(&request.prefix, range, |bytes| decode_changes(&bytes)).await;
            store.health.record(Activity::Backup, "results", read.as_ref().err());
            results.changes.extend(read.ok()?);
        }
        Some(results)
    }
}

impl AttemptContext<'_> {
    async fn perform(
        &mut self,
        action: Action,
        attempt: &PointAttempt,
    ) -> Result<Event, StepError> {
        let AttemptContext { backups, chain, epoch, .. } = *self;
        let store = &backups.store;
        let event = match action {
            Action::ReadPrevious(name) => match store.restore_point(&self.prefix, name).await {
                Err(error) if error.is_damage() => {
                    warn!(%error, "cannot read the last restore point; copying all logs again");
                    Event::PointDamaged
                }
                read => Event::PointRead(read?),
            },
            Action::ListPoints => Event::PointsListed(store.restore_points(&self.prefix).await?),
            Action::ReadEarlier(name) => match store.restore_point(&self.prefix, name).await {
                Err(error) if error.is_damage() => Event::PointDamaged,
                read => Event::PointRead(read?),
            },
            Action::PauseLeaders => {
                let leaders = leaders(&backups.node.image.load());
                Event::Paused(backups.pause_all(leaders, self.pause_timeout).await)
            }
            Action::ConfirmController => {
                let image = backups.replace_chain(chain, chain, Some(epoch)).await?;
                self.image_after_pause = Some(image);
                Event::Done
            }
            Action::CopyLogs { attempt, nodes, previous } => {
                let results = self.copy_logs(attempt, nodes, previous).await;
                Event::Copied { results, random: random_u64() }
            }
            Action::ListPacks => Event::PacksListed(self.list_packs(attempt.previous()).await?),
            Action::ReportLostPack { pack, is_damaged } => {
                let error = self.lost_pack(pack, is_damaged);
                store.health.log(Activity::Backup, "earlier restore points", &error);
                Event::Done
            }
            Action::StorePoint { name, point, bytes } => {
                store.put(&keys::restore_point(&self.prefix, name), vec![bytes]).await?;
                log_point(name, &point, chain);
                Event::Done
            }
            Action::CommitChain(next) => {
                backups.replace_chain(chain, next, Some(epoch)).await?;
                Event::Done
            }
            Action::DescribeCluster | Action::Finish(_) => unreachable!("{action:?} needs no I/O"),
        };
        Ok(event)
    }

    /// Returns the results of the nodes that have succeeded.
    async fn copy_logs(
        &self,
        attempt: u64,
        nodes: BTreeSet<BrokerId>,
        previous: Option<PointName>,
    ) -> BTreeMap<BrokerId, NodeResults> {
        let backups = self.backups;
        let epoch_length = Duration::from_millis(backups.settings().schedule.epoch_ms());
        let request = CopyRequest {
            attempt,
            metadata_index: backups.node.image.load().index(),
            prefix: self.prefix.clone(),
            epoch: self.epoch,
            previous,
            time_limit_ms: upload_time_limit(epoch_length).as_millis() as u64,
        };
        let copies = Vec::from_iter(nodes.iter().map(|node| backups.collect(*node, &request)));
        let responses = join_all(copies).await;
        let mut results = BTreeMap::new();
        for (node, response) in nodes.into_iter().zip(responses) {
            if let Some(copied) = response {
                results.insert(node, copied);
            }
        }
        results
    }

    /// Lists the packs, and reports a loss for each one that the `previous` point misses.
    async fn list_packs(
        &self,
        previous: Option<&RestorePoint>,
    ) -> Result<PackListing, RemoteError> {
        let packs = self.backups.store.packs(&self.prefix).await?;
        if let Some(previous) = previous {
            for change in missing_packs(&self.prefix, previous, &packs.stored) {
                self.backups.node.losses.push(change);
            }
        }
        Ok(PackListing { stored: packs.stored, damaged: packs.damaged })
    }

    /// Performs [`Action::DescribeCluster`], and has the attempt assemble its point. Both run on a
    /// thread that serves no client, because they take time for each partition.
    async fn assemble(
        &mut self,
        mut attempt: PointAttempt,
    ) -> Result<(PointAttempt, Action), StepError> {
        let image = self.image_after_pause.take().expect("the controller must be confirmed first");
        let defaults = self.backups.node.broker_defaults().await;
        let newest = self.backups.node.image.load_full();
        let assembled = spawn_blocking(move || {
            let cluster = describe_cluster(&image, &newest, &defaults);
            let action = attempt.on_event(Event::ClusterDescribed(cluster));
            (attempt, action)
        });
        assembled.await.or(Err(StepError::Outdated))
    }

    fn lost_pack(&self, pack: ObjectId, is_damaged: bool) -> RemoteError {
        let key = keys::pack(&self.prefix, pack);
        if is_damaged {
            let text = "`tidelog backup verify` has found that the object's contents are corrupt";
            RemoteError::Format { key, cause: FormatError::Damaged(text) }
        } else {
            RemoteError::Request { action: "find", key, cause: StoreError::NotFound }
        }
    }
}

fn leaders(image: &MetadataImage) -> BTreeSet<BrokerId> {
    let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
    partitions.filter_map(|(_, state)| state.leader).collect()
}

/// Describes `image`. The `newest` one shows which of its topics were deleted since.
fn describe_cluster(
    image: &MetadataImage,
    newest: &MetadataImage,
    defaults: &BrokerDefaults,
) -> ClusterFacts {
    let mut topics = BTreeMap::new();
    for topic in image.topics().iter() {
        let topic_id = topic.topic_id();
        let replicas = match topic.partition(0) {
            Some(first) => first.replicas.len() - first.adding_replicas.len(),
            None => 1,
        };
        let partitions = topic.partitions().map(|(_, state)| PartitionFacts {
            leader: state.leader,
            leader_epoch: state.leader_epoch,
        });
        let facts = TopicFacts {
            name: topic.name().to_owned(),
            replicas,
            partitions: partitions.collect(),
            is_being_restored: image.backup().loading_topic(topic_id).is_some(),
            is_deleted_since: newest.topics().get_by_id(topic_id).is_none(),
        };
        topics.insert(topic_id, facts);
    }
    let records = [image.backup_records(), defaults.to_point_records(image)].concat();
    ClusterFacts { metadata: encode_records(&records), topics }
}

/// Logs the first of a series of partial points, and the first complete one after them.
fn log_point(name: PointName, point: &RestorePoint, chain: BackupChain) {
    if chain.latest.is_some_and(|latest| latest.is_complete == name.is_complete) {
        debug!(restore_point = %name, "took a restore point");
    } else if name.is_complete {
        info!(restore_point = %name, "took a complete restore point");
    } else {
        let first = failures(point, &|_| true).next().map(|failed| failed.description);
        info!(restore_point = %name, first, "took a partial restore point, which lacks some \
            partitions' newest records; trying again");
    }
}
