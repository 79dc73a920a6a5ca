//! The active controller's work in the remote store: claims, epochs, points, sweeps and forks.
//!
//! This module times the ticks, and performs the actions of each [`Tick`]. The machines in
//! [`tidelog_remote::maintenance`] decide, and say where a new controller resumes.

mod claims;
mod fork;
mod sweep;

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::{Backoff, lock};
use tidelog_metadata::StoreState;
use tidelog_remote::{
    keys,
    maintenance::{
        MaintenanceError, PrefixState,
        sweep::SweepProgress,
        tick::{Change, Claim, LastTick, Tick, TickEvent, TickFacts, TickState},
    },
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
    common::{random_u64, random_uuid},
    config::dynamic_config,
    node_context::NodeContext,
    remote_store::{Activity, RemoteError, RemoteStore},
};

/// The longest time until a new controller or a changed `backup.retention.ms` is noticed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAILURE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(30));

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
    last_tick: Option<LastTick>,
    /// What the store had to contain at the last tick.
    last_contents: Contents,
    sweep_progress: Option<SweepProgress>,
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
    let mut maintenance = Maintenance {
        node,
        store,
        is_in_data_dir,
        last_tick: None,
        last_contents: Contents::default(),
        sweep_progress: None,
        refused: Mutex::default(),
        lacking: None,
    };
    let mut backoff = FAILURE_BACKOFF;
    let mut has_failed = false;
    loop {
        let schedule = maintenance.schedule();
        let tick = Duration::from_millis(schedule.tick_ms());
        let mut delay = tick.min(POLL_INTERVAL);
        if !maintenance.is_active() {
            maintenance.last_tick = None;
            lock(&maintenance.refused).clear();
        } else if has_failed || maintenance.is_due(tick) {
            maintenance.last_contents = maintenance.contents();
            let result = Box::pin(maintenance.tick(schedule)).await;
            has_failed = result.is_err();
            let health = &maintenance.store.health;
            match result {
                Ok(()) => {
                    health.record(Activity::Maintain, "maintenance", None);
                    backoff.reset();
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
    async fn tick(&mut self, schedule: Schedule) -> Result<(), TickError> {
        let facts = TickFacts {
            schedule,
            is_in_data_dir: self.is_in_data_dir,
            new_token: random_uuid(),
            last_tick: self.last_tick,
        };
        let present = self.node.image.load().remote().store().cloned();
        let mut tick = Tick::new(facts, present.as_ref().map(prefix_state));
        // The committed state, which each commit of this tick replaces.
        let state = &mut present.clone().unwrap_or_default();
        loop {
            let event = match tick.state().clone() {
                TickState::TakingPrefix => {
                    *state = self.take_prefix(present.clone()).await?;
                    TickEvent::StateChanged(prefix_state(state))
                }
                TickState::HoldingSources => {
                    self.fork(state).await?;
                    TickEvent::Done
                }
                TickState::ClaimingPrefix(Claim { epoch, token })
                | TickState::ClaimingNextEpoch(Claim { epoch, token }) => {
                    TickEvent::ClaimRead(claims::claim(&self.store, state, epoch, token).await?)
                }
                TickState::ReadingClaim(epoch) => match self.read_claim(state, epoch).await {
                    Err(error) if error.is_damage() => TickEvent::ClaimMissing,
                    read => read?,
                },
                TickState::ReadingNextClaim(epoch) => self.read_claim(state, epoch).await?,
                TickState::CheckingContents => self.check_contents(state).await?,
                TickState::FinishingFork => {
                    self.fork(state).await?;
                    TickEvent::StateChanged(prefix_state(state))
                }
                TickState::WritingPoint => TickEvent::PointWritten(self.write_point(state).await?),
                TickState::Sweeping(base) => {
                    self.sweep(state, base).await?;
                    TickEvent::Done
                }
                TickState::Committing { change, next } => {
                    if change == Change::RunningTime {
                        self.forget_lacking();
                    }
                    self.commit(state, next).await?;
                    TickEvent::Done
                }
                TickState::Ended => return Ok(self.retry_refused(state).await?),
                TickState::ForkRequested => return Err(report_fork_request(state)),
                TickState::WrongStore(epoch) => {
                    return Err(RemoteError::wrong_store(&keys::claim(&state.prefix, epoch)).into());
                }
            };
            tick.on_event(event, self.node.clock.elapsed());
            self.last_tick = tick.last_tick();
        }
    }

    /// Commits the cluster's first prefix, or one that replaces the `present` one.
    async fn take_prefix(&self, present: Option<StoreState>) -> Result<StoreState, TickError> {
        let cluster_id = self.node.image.load().cluster().cluster_id();
        let prefix = keys::prefix(cluster_id.ok_or(TickError::Outdated)?, random_uuid());
        let token = random_uuid();
        let next = match &present {
            Some(state) => state.forked(prefix, token),
            None => StoreState { prefix, token, ..StoreState::default() },
        };
        self.replace(present, next.clone()).await?;
        let sources = next.sources.join(",");
        info!(
            prefix = next.prefix,
            sources, "this cluster now writes under a new prefix in the remote store"
        );
        Ok(next)
    }

    async fn read_claim(
        &self,
        state: &StoreState,
        epoch: SweepEpoch,
    ) -> Result<TickEvent, RemoteError> {
        Ok(match claims::read(&self.store, &state.prefix, epoch).await? {
            Some(token) => TickEvent::ClaimRead(token),
            None => TickEvent::ClaimMissing,
        })
    }

    /// Looks for the newest restore point, while backups are on, and for the manifest of every
    /// remote log. A damaged manifest counts as found.
    async fn check_contents(&mut self, state: &StoreState) -> Result<TickEvent, RemoteError> {
        self.forget_lacking();
        let image = self.node.image.load_full();
        let chain = image.backup().chain();
        if let Some(name) = chain.latest
            && chain.current_ms.is_some()
        {
            match self.store.get(&keys::restore_point(&state.prefix, name), Some(0..1)).await {
                Ok(_) => {}
                Err(error) if error.is_missing() => return Ok(TickEvent::ContentsMissing),
                Err(error) => return Err(error),
            }
        }
        for (id, log) in Vec::from_iter(image.remote().logs()) {
            let Some(manifest) = log.manifest() else { continue };
            let read = self.store.folder(&image, id).manifest(manifest).await;
            match read {
                Err(error) if error.is_missing() => return Ok(TickEvent::ContentsMissing),
                Err(error @ RemoteError::WrongStore(_)) => {
                    self.lacking = Some(id);
                    self.report(id, Some(&error));
                    return Ok(TickEvent::ContentsMissing);
                }
                Err(error) if !error.is_damage() => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(TickEvent::ContentsFound)
    }

    /// Withdraws the report of the partition whose manifest an earlier tick didn't find.
    fn forget_lacking(&mut self) {
        if let Some(id) = self.lacking.take() {
            self.report(id, None);
        }
    }

    /// Stores a sweep point of the published image, which is at least as new as `state`.
    async fn write_point(&self, state: &StoreState) -> Result<KeptPoint, RemoteError> {
        let image = self.node.image.load_full();
        let logs = image.remote().logs().collect();
        let backups = image.backup().chain();
        let id = ObjectId { epoch: state.epoch, random: random_u64() };
        let bytes = Point { time_ms: self.node.clock.wall_ms(), logs }.encode(id);
        self.store.put(&keys::point(&state.prefix, id), vec![bytes]).await?;
        Ok(KeptPoint { id, running_ms: state.running_ms, is_swept: false, backups })
    }

    /// Commits a change of `state`, and applies it once it is published.
    async fn commit(&self, state: &mut StoreState, next: PrefixState) -> Result<(), TickError> {
        let next = store_state(next, state.first_epoch);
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
        let Some(last) = self.last_tick else { return true };
        self.node.clock.elapsed().saturating_sub(last.at) >= tick
            || self.node.image.load().remote().store().is_some_and(|state| !state.is_claimed)
            || self.contents() != self.last_contents
    }

    fn contents(&self) -> Contents {
        let image = self.node.image.load();
        let chain = image.backup().chain();
        let backups_ended_at = chain.current_ms.is_none().then_some(chain.sequence);
        let damage =
            image.losses().filter(|loss| loss.report.key.kind == LossKind::RemoteLogDamaged);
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

impl From<MaintenanceError> for TickError {
    fn from(error: MaintenanceError) -> TickError {
        TickError::Store(error.into())
    }
}

fn report_fork_request(state: &StoreState) -> TickError {
    warn!(
        prefix = state.prefix,
        "another cluster uses this prefix of the remote store, so one of the two was started from \
         a copy of the other's data directories; this cluster moves to a new prefix"
    );
    TickError::Outdated
}

/// Converts the metadata's state for the machines, whose crate doesn't know the metadata.
fn prefix_state(state: &StoreState) -> PrefixState {
    PrefixState {
        prefix: state.prefix.clone(),
        epoch: state.epoch,
        token: state.token,
        is_claimed: state.is_claimed,
        next_token: state.next_token,
        running_ms: state.running_ms,
        epoch_start_ms: state.epoch_start_ms,
        points: state.points.clone(),
        is_fork_requested: state.is_fork_requested,
        sources: state.sources.clone(),
        finished_holds: state.finished_holds.clone(),
        is_in_data_dir: state.is_in_data_dir,
    }
}

fn store_state(state: PrefixState, first_epoch: SweepEpoch) -> StoreState {
    StoreState {
        prefix: state.prefix,
        first_epoch,
        epoch: state.epoch,
        token: state.token,
        is_claimed: state.is_claimed,
        next_token: state.next_token,
        running_ms: state.running_ms,
        epoch_start_ms: state.epoch_start_ms,
        points: state.points,
        is_fork_requested: state.is_fork_requested,
        sources: state.sources,
        finished_holds: state.finished_holds,
        is_in_data_dir: state.is_in_data_dir,
    }
}
