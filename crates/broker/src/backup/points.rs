//! The active controller takes a restore point in each interval, and on request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use tidelog_base::Backoff;
use tidelog_metadata::{
    ControllerResult, MetadataImage, MetadataRecord, StoreState, control::features::REMOTE_FEATURE,
    encode_records, image::TopicImage,
};
use tidelog_remote::{
    FormatError, keys,
    restore_point::{CopyFailure, PartitionBackup, RestorePoint, TopicBackup, decode_changes},
};
use tidelog_types::{
    BrokerId, ErrorCode, LeaderEpoch, TopicIdPartition,
    backup::{BackupChain, CopyRequest, PeerBackupRequest, PeerBackupResponse, PointName},
    remote_log::{ObjectId, SweepEpoch},
};
use tokio::{
    sync::{Notify, watch},
    time::{Instant, timeout, timeout_at},
};
use tracing::{debug, info, warn};

use super::{
    Backups, POLL_INTERVAL, Rejection, StepError, cuts::PAUSE_TIMEOUT_MIN,
    loss_reports::missing_packs, preview::failures, rejection,
};
use crate::{
    common::{random_u64, spawn_blocking::spawn_blocking},
    remote_store::{Activity, RemoteError, StoreError},
    tiering::check_claim,
};

/// How long a node may upload for one point. DeleteRecords waits for as long.
const UPLOAD_TIME_MAX: Duration = Duration::from_secs(20);
/// How long a node may take to respond with its results.
pub(super) const COPY_TIMEOUT: Duration = Duration::from_secs(55);
/// How long a request waits for its point.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first delay after a partial point or a failure.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);

/// Connects the requests for a point with the task that takes it.
#[derive(Default)]
pub(super) struct PointRequests {
    is_requested: AtomicBool,
    /// Whether a pack may have been removed, or marked as damaged, since the last point.
    pub must_check_packs: AtomicBool,
    wake: Notify,
    /// The number of attempts that have begun.
    begun: AtomicU64,
    /// The last attempt that has ended, with its number.
    ended: watch::Sender<Option<(u64, Result<TakenPoint, String>)>>,
}

#[derive(Debug, Clone)]
struct TakenPoint {
    name: PointName,
    failures: BTreeSet<CopyFailure>,
}

/// The earlier points on which a new one builds.
struct PointBasis {
    previous_name: Option<PointName>,
    previous: RestorePoint,
    /// Without a previous point, the newest one of an earlier chain.
    predecessor: Option<(PointName, RestorePoint)>,
    /// The sequence number below which points have expired.
    expired_below: u64,
}

/// What all nodes have copied, with the time and the metadata of their pause.
struct CopiedLogs {
    time_ms: i64,
    image: MetadataImage,
    results: Results,
}

struct AssembledPoint {
    point: RestorePoint,
    bytes: Bytes,
    /// Whether it equals the previous point.
    is_unchanged: bool,
    failures: BTreeSet<CopyFailure>,
}

/// What one node has copied.
#[derive(Default)]
struct NodeResults {
    cuts: BTreeMap<TopicIdPartition, LeaderEpoch>,
    changes: BTreeMap<TopicIdPartition, PartitionBackup>,
}

/// The results of each node that was asked, or `None` if it has failed.
type Results = BTreeMap<BrokerId, Option<NodeResults>>;

/// Takes points whenever backups are on and this node is the active controller. Never returns.
pub(super) async fn run(backups: Arc<Backups>) {
    let mut changes = backups.node.backups_changed.subscribe();
    let (requests, mut pause_timeout) = (&backups.requests, PAUSE_TIMEOUT_MIN);
    // When the last attempt began, and the time until its retry.
    let mut last: Option<(Instant, Option<Duration>)> = None;
    let mut backoff = Backoff::new(FIRST_BACKOFF, Duration::MAX / 4);
    loop {
        let (settings, chain) = (backups.settings(), backups.node.image.load().backup().chain());
        if !settings.is_enabled && chain.current_ms.is_none() {
            last = None;
            backups.store.health.clear(Activity::Backup);
            let _ = changes.changed().await; // the replica manager has the sender
            continue;
        }
        let due_at =
            last.map(|(at, retry)| at + retry.unwrap_or(Duration::MAX).min(settings.interval));
        if !backups.is_active_controller() {
            last = None;
            requests.ended.send_replace(None);
        } else if !settings.is_enabled {
            if backups.replace_chain(chain, chain.ended(), None).await.is_ok() {
                info!("backups are off; the restore points stay for backup.retention.ms");
                continue;
            }
        } else if requests.is_requested.load(Ordering::SeqCst)
            || due_at.is_none_or(|at| at <= Instant::now())
        {
            // The previous controller may not have acted on a verification.
            requests.must_check_packs.fetch_or(last.is_none(), Ordering::SeqCst);
            let began_at = Instant::now();
            let failures = Box::pin(backups.attempt_point(&mut pause_timeout)).await;
            if failures
                .as_ref()
                .is_some_and(|it| it.is_empty() || it.contains(&CopyFailure::Behind))
            {
                backoff.reset();
            }
            let must_retry = failures.is_none_or(|failures| !failures.is_empty());
            last = Some((began_at, must_retry.then(|| backoff.delay())));
            continue;
        }
        let poll_at = Instant::now() + POLL_INTERVAL;
        let wake_at =
            due_at.filter(|at| *at > Instant::now()).map_or(poll_at, |at| at.min(poll_at));
        let _ = timeout_at(wake_at, requests.wake.notified()).await;
    }
}

impl Backups {
    /// Returns whether a deletion of topics should wait for [`Backups::await_point`].
    pub fn takes_points(&self) -> bool {
        self.is_active_controller() && self.settings().is_enabled
    }

    /// Waits for a point that is taken from now on, for five seconds or this `limit` at most.
    pub async fn await_point(&self, limit: Duration) {
        let _ = timeout(limit, self.create_point(None)).await;
    }

    /// Requests a point, and waits for one that a retry would not improve. After the timeout, it
    /// responds with what the attempts so far have achieved.
    pub(super) async fn create_point(
        &self,
        after: Option<u64>,
    ) -> Result<PeerBackupResponse, Rejection> {
        if !self.is_active_controller() {
            return Err(rejection(ErrorCode::NotController));
        }
        if !self.settings().is_enabled {
            let text = "backups are off; turn them on with `tidelog config set backup.enable=true`";
            return Err(Rejection::invalid(text));
        }
        let requests = &self.requests;
        let begun = requests.begun.load(Ordering::SeqCst);
        let after = after.map_or(begun, |after| after.min(begun));
        if after == begun {
            requests.is_requested.store(true, Ordering::SeqCst);
            requests.wake.notify_one();
        }
        let mut ended = requests.ended.subscribe();
        let is_final = |it: &TakenPoint| it.failures.iter().all(|failure| failure.needs_repair());
        let settled = ended.wait_for(|ended| {
            ended.as_ref().is_some_and(|it| it.0 > after && it.1.as_ref().is_ok_and(is_final))
        });
        drop(timeout(CREATE_TIMEOUT, settled).await);
        let ended = requests.ended.borrow().clone().filter(|(number, _)| *number > after);
        let point = ended.map(|(_, taken)| taken.map(|it| it.name)).transpose();
        let point = point.map_err(|text| Rejection::new(ErrorCode::KafkaStorageError, text))?;
        Ok(PeerBackupResponse::PointCreated { after, point })
    }

    /// Takes a point, and reports the outcome. Returns its kinds of failures, if it was stored.
    async fn attempt_point(
        self: &Arc<Backups>,
        pause_timeout: &mut Duration,
    ) -> Option<BTreeSet<CopyFailure>> {
        let requests = &self.requests;
        let is_requested = requests.is_requested.swap(false, Ordering::SeqCst);
        let must_check = requests.must_check_packs.swap(false, Ordering::SeqCst);
        let number = requests.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let taken = self.take_point(pause_timeout, is_requested, must_check).await;
        requests.must_check_packs.fetch_or(must_check && taken.is_err(), Ordering::SeqCst);
        let taken = match taken {
            Ok(taken) => Ok(taken),
            Err(error) => Err(error.to_failure()?),
        };
        self.store.health.record(Activity::Backup, "point", taken.as_ref().err());
        requests.ended.send_replace(Some((number, taken.clone().map_err(|it| it.to_string()))));
        taken.ok().map(|taken| taken.failures)
    }

    async fn take_point(
        self: &Arc<Backups>,
        pause_timeout: &mut Duration,
        is_requested: bool,
        must_check: bool,
    ) -> Result<TakenPoint, StepError> {
        let (state, epoch) = self.prepare_store().await?;
        let chain = self.node.image.load().backup().chain();
        let basis = self.read_basis(&state, chain).await?;
        let previous = basis.previous_name;
        let copies = self.copy_all((&state, epoch), chain, previous, pause_timeout).await?;
        let time_ms = copies.time_ms;
        let id = ObjectId { epoch, random: random_u64() };
        let AssembledPoint { point, bytes, is_unchanged, failures } =
            self.assemble_point(&state.prefix, id, basis, copies, must_check).await?;
        let is_complete = failures.is_empty();
        // An idle cluster stores one point in each epoch, so that its sweep can advance.
        let reused = previous
            .filter(|it| is_unchanged && !is_requested && it.id.epoch == epoch)
            .filter(|it| it.is_complete == is_complete);
        let name =
            reused.unwrap_or(PointName { sequence: chain.sequence + 1, time_ms, id, is_complete });
        let next = match reused {
            Some(_) if is_complete => BackupChain { current_ms: Some(time_ms), ..chain },
            Some(_) => chain,
            None => {
                assert_completeness(name, &point);
                self.store.put(&keys::restore_point(&state.prefix, name), vec![bytes]).await?;
                log_point(name, &point, chain);
                chain.with_point(name)
            }
        };
        self.replace_chain(chain, next, Some(epoch)).await?;
        Ok(TakenPoint { name, failures })
    }

    async fn read_basis(
        &self,
        state: &StoreState,
        chain: BackupChain,
    ) -> Result<PointBasis, RemoteError> {
        let (previous_name, previous) = self.read_previous(&state.prefix, chain).await?;
        let predecessor = match previous_name {
            Some(_) => None,
            None => self.read_newest_stored(&state.prefix).await?,
        };
        let swept = state.points.first().filter(|base| base.is_swept);
        let oldest = swept.and_then(|base| base.backups.oldest_needed());
        let expired_below = oldest.map_or(0, |name| name.sequence);
        Ok(PointBasis { previous_name, previous, predecessor, expired_below })
    }

    /// Makes all leaders cut their logs at one time, and upload what `previous` lacks.
    async fn copy_all(
        self: &Arc<Backups>,
        (state, epoch): (&StoreState, SweepEpoch),
        chain: BackupChain,
        previous: Option<PointName>,
        pause_timeout: &mut Duration,
    ) -> Result<CopiedLogs, StepError> {
        let leaders = leaders(&self.node.image.load());
        let pause = self.pause_all(&leaders, pause_timeout).await;
        // The commit proves that this node is still the controller, so that this image names all
        // leaders of the time of the pause.
        let image = self.replace_chain(chain, chain, Some(epoch)).await?;
        let epoch_length = Duration::from_millis(self.settings().schedule.epoch_ms());
        let request = CopyRequest {
            attempt: pause.attempt,
            metadata_index: self.node.image.load().index(),
            prefix: state.prefix.clone(),
            epoch,
            previous,
            time_limit_ms: UPLOAD_TIME_MAX.min(epoch_length * 3 / 4).as_millis() as u64,
        };
        let copies = Vec::from_iter(pause.nodes.iter().map(|node| self.collect(*node, &request)));
        let mut results = Results::from_iter(leaders.iter().map(|node| (*node, None)));
        results.extend(pause.nodes.iter().copied().zip(join_all(copies).await));
        Ok(CopiedLogs { time_ms: pause.time_ms, image, results })
    }

    async fn assemble_point(
        &self,
        prefix: &str,
        id: ObjectId,
        basis: PointBasis,
        CopiedLogs { image, results, .. }: CopiedLogs,
        must_check: bool,
    ) -> Result<AssembledPoint, StepError> {
        // Later points inherit packs without reading them, so a loss would go unnoticed.
        let stored =
            match basis.previous_name.is_some_and(|it| must_check || it.id.epoch != id.epoch) {
                true => Some(self.store.packs(prefix).await?),
                false => None,
            };
        let defaults = self.node.broker_defaults().await;
        let missing =
            stored.iter().flat_map(|it| missing_packs(prefix, &basis.previous, &it.stored));
        missing.for_each(|change| self.node.losses.push(change));
        let newest = self.node.image.load_full();
        let prefix = prefix.to_owned();
        let assembled = spawn_blocking(move || {
            let mut point = assemble(&image, &newest, &basis.previous, results);
            let defaults = defaults.to_point_records(&image);
            let records = [image.backup_records(), defaults].concat();
            point.metadata = encode_records(&records);
            point.needs_version_2 = records.iter().any(MetadataRecord::needs_point_version_2);
            basis.note_deleted(&mut point);
            let lost = stored.and_then(|packs| {
                let lost = point.drop_lost_copies(&(&packs.stored - &packs.damaged))?;
                Some(lost_pack(keys::pack(&prefix, lost), packs.damaged.contains(&lost)))
            });
            let failures = point.failures(|id| image.backup().loading_topic(id).is_some());
            let bytes = point.encode(id);
            let is_unchanged = point == basis.previous;
            (AssembledPoint { point, bytes, is_unchanged, failures }, lost)
        });
        let (assembled, lost) = assembled.await.or(Err(StepError::Outdated))?;
        if let Some(error) = lost {
            self.store.health.log(Activity::Backup, "earlier restore points", &error);
        }
        Ok(assembled)
    }

    /// Turns backups on in the metadata. Returns the state of the store once leaders may upload.
    async fn prepare_store(&self) -> Result<(StoreState, SweepEpoch), StepError> {
        let image = self.node.image.load_full();
        if image.features().level(REMOTE_FEATURE) == 0 {
            self.commit(|controller| controller.enable_backups()).await?;
        }
        let chain = image.backup().chain();
        if chain.current_ms.is_none() {
            let current_ms = Some(self.node.clock.wall_ms());
            self.replace_chain(chain, BackupChain { current_ms, ..chain }, None).await?;
            info!("backups are on");
        }
        // A restore reads only one prefix, which lacks tiered records until a fork has copied them.
        let state = image.remote().store().filter(|state| state.sources.is_empty());
        let Some((state, epoch)) = state.and_then(|it| Some((it, it.write_epoch()?))) else {
            let mut failures = self.store.health.failures().into_iter();
            let cause = failures.find(|failure| failure.activity == Activity::Maintain);
            return Err(cause.map_or(StepError::Outdated, |failure| failure.error.into()));
        };
        check_claim(&self.store, state).await?;
        Ok((state.clone(), epoch))
    }

    async fn read_previous(
        &self,
        prefix: &str,
        chain: BackupChain,
    ) -> Result<(Option<PointName>, RestorePoint), RemoteError> {
        let Some(name) = chain.latest else { return Ok(Default::default()) };
        match self.store.restore_point(prefix, name).await {
            Ok(point) => Ok((Some(name), point)),
            Err(error) if error.is_damage() => {
                warn!(%error, "cannot read the last restore point; copying all logs again");
                Ok(Default::default())
            }
            Err(error) => Err(error),
        }
    }

    /// Reads the newest intact point of an earlier chain, which knows the deleted topics.
    async fn read_newest_stored(
        &self,
        prefix: &str,
    ) -> Result<Option<(PointName, RestorePoint)>, RemoteError> {
        for name in self.store.restore_points(prefix).await?.into_iter().rev() {
            match self.store.restore_point(prefix, name).await {
                Err(error) if error.is_damage() => {}
                read => return read.map(|point| Some((name, point))),
            }
        }
        Ok(None)
    }

    /// Has a node copy its logs. The node reports its own failures.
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
            let changes = store.read_pack(&request.prefix, range, |it| decode_changes(&it)).await;
            store.health.record(Activity::Backup, "results", changes.as_ref().err());
            results.changes.extend(changes.ok()?);
        }
        Some(results)
    }

    /// Commits a chain. Returns the controller's image at that time.
    async fn replace_chain(
        &self,
        expected: BackupChain,
        next: BackupChain,
        epoch: Option<SweepEpoch>,
    ) -> Result<MetadataImage, StepError> {
        let replaced = self.commit(move |controller| {
            let ControllerResult { records, response } =
                controller.replace_backup_chain(expected, next, epoch);
            let image = response.then(|| controller.image().clone());
            ControllerResult { records, response: Ok(image) }
        });
        replaced.await?.ok_or(StepError::Outdated)
    }
}

impl PointBasis {
    fn note_deleted(&self, point: &mut RestorePoint) {
        let (name, earlier) = match &self.predecessor {
            Some((name, earlier)) => (*name, earlier),
            None => (self.previous_name.unwrap_or_default(), &self.previous),
        };
        point.note_deleted(earlier, name, self.expired_below);
    }
}

/// A complete point lets older ones expire, so it may only lack topics that are being restored.
fn assert_completeness(name: PointName, point: &RestorePoint) {
    let mut failed = point.partitions().filter_map(|(id, backup)| Some((id, backup.failure?)));
    let lacking = failed.find(|(_, failure)| *failure != CopyFailure::Loading);
    assert!(!name.is_complete || lacking.is_none(), "the restore point {name} lacks {lacking:?}");
}

fn lost_pack(key: String, is_damaged: bool) -> RemoteError {
    let text = "`tidelog backup verify` has found that the object's contents are corrupt";
    match is_damaged {
        true => RemoteError::Format { key, cause: FormatError::Damaged(text) },
        false => RemoteError::Request { action: "find", key, cause: StoreError::NotFound },
    }
}

fn leaders(image: &MetadataImage) -> BTreeSet<BrokerId> {
    let partitions = image.topics().iter().flat_map(|topic| topic.partitions());
    partitions.filter_map(|(_, state)| state.leader).collect()
}

/// Returns the topics of `image`, without those whose deletion has made them fail.
fn assemble(
    image: &MetadataImage,
    newest: &MetadataImage,
    previous: &RestorePoint,
    mut results: Results,
) -> RestorePoint {
    let topics = image.topics().iter().map(|topic| {
        let mut backup = topic_backup(topic, previous, &mut results);
        if image.backup().loading_topic(topic.topic_id()).is_some() {
            backup.partitions.fill(PartitionBackup::default().failed(CopyFailure::Loading));
        }
        (topic.topic_id(), backup)
    });
    let topics = topics.filter(|(id, topic)| {
        newest.topics().get_by_id(*id).is_some()
            || topic.partitions.iter().all(|it| it.failure.is_none())
    });
    RestorePoint { topics: topics.collect(), ..RestorePoint::default() }
}

/// A node's result counts only if it has cut the partition in the leader epoch of the image.
fn topic_backup(topic: &TopicImage, previous: &RestorePoint, results: &mut Results) -> TopicBackup {
    let absent = PartitionBackup::default();
    let partitions = topic.partitions().map(|(partition, state)| {
        let id = TopicIdPartition { topic_id: topic.topic_id(), partition };
        let before = previous.partition(id).unwrap_or(&absent);
        let Some(leader) = state.leader else { return before.failed(CopyFailure::Offline) };
        match results.get_mut(&leader) {
            Some(Some(node)) if node.cuts.get(&id) == Some(&state.leader_epoch) => {
                node.changes.remove(&id).unwrap_or_else(|| before.clone())
            }
            Some(None) => before.failed(CopyFailure::LeaderFailed),
            Some(Some(_)) | None => before.failed(CopyFailure::Changed),
        }
    });
    let partitions = Vec::from_iter(partitions);
    let outdated =
        topic.partitions().zip(&partitions).filter(|((_, state), PartitionBackup { copy, .. })| {
            !copy.pieces.is_empty() && state.leader_epoch.is_unclean_since(copy.last_epoch)
        });
    let replicas = topic.partition(0).map_or(1, |it| it.replicas.len() - it.adding_replicas.len());
    TopicBackup {
        name: topic.name().to_owned(),
        replication_factor: u16::try_from(replicas.max(1)).unwrap_or(u16::MAX),
        leader_epoch: topic
            .partitions()
            .map(|(_, it)| it.leader_epoch)
            .fold(LeaderEpoch(0), Ord::max),
        outdated: outdated.map(|((partition, _), _)| partition).collect(),
        partitions,
    }
}

/// Logs the first of a series of partial points, and the first complete one after them.
fn log_point(name: PointName, point: &RestorePoint, chain: BackupChain) {
    let was_complete = chain.latest.map(|latest| latest.is_complete);
    match name.is_complete {
        true if was_complete != Some(true) => {
            info!(restore_point = %name, "took a complete restore point")
        }
        false if was_complete != Some(false) => {
            let first = failures(point, &|_| true).next().map(|(text, _)| text);
            info!(restore_point = %name, first, "took a partial restore point, which lacks some \
                partitions' newest records; trying again");
        }
        true | false => debug!(restore_point = %name, "took a restore point"),
    }
}
