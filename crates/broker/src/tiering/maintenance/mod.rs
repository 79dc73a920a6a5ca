//! The active controller's work in the remote store: claims, epochs, points, sweeps and forks.
//!
//! Every decision is committed by replacing the `StoreState` that it was based on. So a controller
//! with an outdated image changes nothing, and the next one continues where the last one stopped.

mod claims;
mod fork;
mod sweep;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::Backoff;
use tidelog_metadata::StoreState;
use tidelog_remote::{
    keys,
    point::{Point, Schedule},
};
use tidelog_types::{
    TopicIdPartition,
    recorded_loss::LossKind,
    remote_log::{KeptPoint, ObjectId, SweepEpoch},
};
use tokio::time::sleep;
use tracing::{info, warn};

pub(crate) use self::claims::check_claim;
use crate::{
    common::random_uuid,
    config::dynamic_config,
    node_context::NodeContext,
    remote_store::{Activity, RemoteError, RemoteStore},
};

/// The longest time until a new controller or a changed `backup.retention.ms` is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(30));
/// How many folders a sweep or a fork works on at once.
const FOLDERS_IN_FLIGHT: usize = 4;

/// The reason why a tick ended early.
enum TickError {
    /// This node is no longer the active controller, or the state of the store has changed.
    Outdated,
    Store(RemoteError),
}

struct Maintenance {
    node: NodeContext,
    store: Arc<RemoteStore>,
    /// Whether the store is the default one, inside this node's data directory.
    is_in_data_dir: bool,
    /// The running time that this node last committed, and its monotonic clock at that time.
    last_tick: Option<(u64, Duration)>,
    /// What the store had to contain at the last tick.
    last_contents: Contents,
    /// The base of an interrupted sweep, and the last folder that it has visited.
    sweep_progress: Option<(ObjectId, TopicIdPartition)>,
    /// The last keys that the store has refused to delete.
    refused: Mutex<Vec<String>>,
    /// The partition that `status` names as the next one to give up in a missing store.
    lacking: Option<TopicIdPartition>,
}

/// What the metadata says that the store contains.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Contents {
    /// While backups are off, the number of the last restore point.
    backups_ended_at: Option<u64>,
    has_records: bool,
    /// When a remote log's damage was last recorded. `has_records` can change twice between polls.
    damaged_ms: Option<i64>,
}

/// Maintains the store whenever this node is the active controller. Never returns.
pub(crate) async fn run(node: NodeContext, store: Arc<RemoteStore>, is_in_data_dir: bool) {
    let last_contents = Contents::default();
    let mut maintenance = Maintenance {
        node,
        store,
        is_in_data_dir,
        last_tick: None,
        last_contents,
        sweep_progress: None,
        refused: Mutex::default(),
        lacking: None,
    };
    let (mut backoff, mut has_failed) = (FAILURE_BACKOFF, false);
    loop {
        let schedule = maintenance.schedule();
        let tick = Duration::from_millis(schedule.tick_ms());
        let mut delay = tick.min(POLL_INTERVAL);
        if !maintenance.is_active() {
            (maintenance.last_tick, maintenance.refused) = Default::default();
        } else if has_failed || maintenance.is_due(tick) {
            maintenance.last_contents = maintenance.contents();
            let result = Box::pin(maintenance.tick(schedule)).await;
            has_failed = result.is_err();
            let health = &maintenance.store.health;
            match result {
                Ok(()) => {
                    health.record(Activity::Maintain, "maintenance", None);
                    backoff = FAILURE_BACKOFF;
                }
                Err(TickError::Outdated) => delay = backoff.delay().min(delay),
                Err(TickError::Store(error)) => {
                    health.record(Activity::Maintain, "maintenance", Some(&error));
                    delay = backoff.delay().min(tick);
                }
            }
        }
        sleep(delay).await;
    }
}

impl Maintenance {
    /// Checks that the prefix is still this cluster's, and does all work that is due.
    async fn tick(&mut self, schedule: Schedule) -> Result<(), TickError> {
        let state = &mut self.current_state().await?;
        if !state.is_claimed {
            self.claim_prefix(state).await?;
        }
        let is_claim_lost = !self.check_ownership(state).await?;

        let (now, mut next) = (self.node.clock.elapsed(), state.clone());
        if let Some((_, at)) = self.last_tick.filter(|last| last.0 == state.running_ms) {
            let elapsed_ms = u64::try_from(now.saturating_sub(at).as_millis()).unwrap_or(u64::MAX);
            next.running_ms = schedule.advance(state.running_ms, elapsed_ms);
        }
        let epoch_age_ms = next.running_ms.saturating_sub(next.epoch_start_ms);
        if is_claim_lost || epoch_age_ms >= schedule.epoch_ms() {
            next.next_token.get_or_insert_with(random_uuid);
        }
        let base = schedule.base(&next.points, next.running_ms);
        next.points.drain(..base.unwrap_or(0));
        next.is_in_data_dir = self.is_in_data_dir;
        self.commit(state, |state| *state = next).await?;
        self.last_tick = Some((state.running_ms, now));

        self.begin_next_epoch(state).await?;
        self.finish_fork(state).await?;
        if schedule.is_point_due(&state.points, state.running_ms) {
            let point = self.write_point(state).await?;
            self.commit(state, |state| state.points.push(point)).await?;
        }
        if base.is_some() && !state.points[0].is_swept {
            self.sweep(state, state.points[0]).await?;
            self.commit(state, |state| state.points[0].is_swept = true).await?;
        }
        Ok(self.retry_refused(state).await?)
    }

    /// Returns the state of the store, after committing a new prefix if the cluster needs one.
    async fn current_state(&self) -> Result<StoreState, TickError> {
        let image = self.node.image.load_full();
        let present = image.remote().store();
        if let Some(state) = present.filter(|state| !state.is_fork_requested) {
            return Ok(state.clone());
        }
        let cluster_id = image.cluster().cluster_id().ok_or(TickError::Outdated)?;
        let (prefix, token) = (keys::prefix(cluster_id, random_uuid()), random_uuid());
        let next = match present {
            Some(state) => state.forked(prefix, token),
            None => StoreState { prefix, token, ..StoreState::default() },
        };
        self.replace(present.cloned(), next.clone()).await?;
        let sources = next.sources.join(",");
        info!(
            prefix = next.prefix,
            sources, "this cluster now writes under a new prefix in the remote store"
        );
        Ok(next)
    }

    /// Writes the first claim of a prefix, which lets the leaders upload.
    async fn claim_prefix(&self, state: &mut StoreState) -> Result<(), TickError> {
        self.hold_sources(state).await?;
        if !claims::claim(&self.store, &state.prefix, state.epoch, state.token).await? {
            return Err(self.request_fork(state).await);
        }
        let is_in_data_dir = self.is_in_data_dir;
        self.commit(state, |it| (it.is_claimed, it.is_in_data_dir) = (true, is_in_data_dir)).await
    }

    /// Requests a fork if another cluster has claimed this epoch or the next. Returns false if this
    /// epoch's claim is lost although the other objects are there, which a new epoch repairs.
    async fn check_ownership(&mut self, state: &mut StoreState) -> Result<bool, TickError> {
        let store = &self.store;
        let current = match claims::read(store, &state.prefix, state.epoch).await {
            Err(error) if error.is_damage() => None,
            read => read?,
        };
        let next = claims::read(store, &state.prefix, next_epoch(state)).await?;
        if current.is_some_and(|token| token != state.token)
            || next.is_some_and(|token| Some(token) != state.next_token)
        {
            return Err(self.request_fork(state).await);
        }
        if let Some(id) = self.lacking.take() {
            self.report(id, None);
        }
        if current.is_none() && !self.has_contents(state).await? {
            return Err(RemoteError::wrong_store(&keys::claim(&state.prefix, state.epoch)).into());
        }
        Ok(current.is_some())
    }

    /// Returns whether the store has the newest restore point, while backups are on, and the
    /// manifest of every remote log. The directory below a missing mount has neither.
    async fn has_contents(&mut self, state: &StoreState) -> Result<bool, RemoteError> {
        let image = self.node.image.load_full();
        let chain = image.backup().chain();
        if let Some(name) = chain.current_ms.and(chain.latest) {
            let key = keys::restore_point(&state.prefix, name);
            match self.store.get(&key, Some(0..1)).await {
                Err(error) if error.is_missing() => return Ok(false),
                read => drop(read?),
            }
        }
        for (id, log) in Vec::from_iter(image.remote().logs()) {
            let Some(manifest) = log.manifest() else { continue };
            let read = self.store.folder(&image, id).manifest(manifest).await;
            match read {
                Err(error) if error.is_missing() => return Ok(false),
                Err(error @ RemoteError::WrongStore(_)) => {
                    self.lacking = Some(id);
                    self.report(id, Some(&error));
                    return Ok(false);
                }
                Err(error) if !error.is_damage() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(true)
    }

    /// Claims the next epoch and begins it, if its token is committed.
    async fn begin_next_epoch(&self, state: &mut StoreState) -> Result<(), TickError> {
        let Some(token) = state.next_token else { return Ok(()) };
        let epoch = next_epoch(state);
        if !claims::claim(&self.store, &state.prefix, epoch, token).await? {
            return Err(self.request_fork(state).await);
        }
        self.commit(state, |state| {
            (state.epoch, state.token, state.next_token) = (epoch, token, None);
            state.epoch_start_ms = state.running_ms;
        })
        .await
    }

    /// Stops the uploads to a prefix that another cluster uses. The next tick takes a new one.
    async fn request_fork(&self, state: &mut StoreState) -> TickError {
        if self.commit(state, |state| state.is_fork_requested = true).await.is_ok() {
            warn!(
                prefix = state.prefix,
                "another cluster uses this prefix of the remote store, so one of the two was \
                 started from a copy of the other's data directories; this cluster moves to a new \
                 prefix"
            );
        }
        TickError::Outdated
    }

    /// Stores a sweep point of the published image, which is at least as new as `state`.
    async fn write_point(&self, state: &StoreState) -> Result<KeptPoint, RemoteError> {
        let image = self.node.image.load_full();
        let (logs, backups) = (image.remote().logs().collect(), image.backup().chain());
        let random = u128::from_be_bytes(random_uuid().0) as u64;
        let id = ObjectId { epoch: state.epoch, random };
        let bytes = Point { time_ms: self.node.clock.wall_ms(), logs }.encode(id);
        self.store.put(&keys::point(&state.prefix, id), vec![bytes]).await?;
        Ok(KeptPoint { id, running_ms: state.running_ms, is_swept: false, backups })
    }

    /// Commits a change of `state`, and applies it once it is published.
    async fn commit(
        &self,
        state: &mut StoreState,
        change: impl FnOnce(&mut StoreState),
    ) -> Result<(), TickError> {
        let mut next = state.clone();
        change(&mut next);
        self.replace(Some(state.clone()), next.clone()).await?;
        *state = next;
        Ok(())
    }

    async fn replace(
        &self,
        expected: Option<StoreState>,
        next: StoreState,
    ) -> Result<(), TickError> {
        match self.node.controller.replace_store_state(expected, next).await {
            Ok(Ok(true)) => Ok(()),
            Ok(Ok(false) | Err(_)) | Err(_) => Err(TickError::Outdated),
        }
    }

    /// Ends long work once this node is no longer the controller that decided on it.
    fn check_current(&self, state: &StoreState) -> Result<(), TickError> {
        let is_current = self.is_active() && self.node.image.load().remote().store() == Some(state);
        if is_current { Ok(()) } else { Err(TickError::Outdated) }
    }

    /// Reports the outcome of work on one remote log.
    fn report(&self, id: TopicIdPartition, error: Option<&RemoteError>) {
        let name = match self.node.image.load().topics().get_by_id(id.topic_id) {
            Some(topic) => format!("{}-{}", topic.name(), id.partition),
            None => id.to_string(),
        };
        self.store.health.record(Activity::Maintain, &name, error);
    }

    fn is_active(&self) -> bool {
        self.node.cluster.as_ref().is_none_or(|cluster| cluster.is_active_controller())
    }

    /// A restore may have begun an epoch, whose claim the leaders wait for. They also wait for a
    /// new claim after the operator has given up the contents of a lost store.
    fn is_due(&self, tick: Duration) -> bool {
        self.last_tick.is_none_or(|(_, at)| self.node.clock.elapsed().saturating_sub(at) >= tick)
            || self.node.image.load().remote().store().is_some_and(|state| !state.is_claimed)
            || self.contents() != self.last_contents
    }

    fn contents(&self) -> Contents {
        let image = self.node.image.load();
        let chain = image.backup().chain();
        let backups_ended_at = chain.current_ms.is_none().then_some(chain.sequence);
        let damage = image.losses().filter(|it| it.report.key.kind == LossKind::RemoteLogDamaged);
        let damaged_ms = damage.map(|loss| loss.last_ms).max();
        Contents { backups_ended_at, has_records: image.remote().has_records(), damaged_ms }
    }

    fn schedule(&self) -> Schedule {
        let NodeContext { settings, image, me, .. } = &self.node;
        let settings = dynamic_config::effective(settings, &image.load(), *me);
        Schedule { retention_ms: settings.broker.backup_retention_ms.unsigned_abs() }
    }
}

impl From<RemoteError> for TickError {
    fn from(error: RemoteError) -> TickError {
        TickError::Store(error)
    }
}

fn next_epoch(state: &StoreState) -> SweepEpoch {
    SweepEpoch(state.epoch.0 + 1)
}
