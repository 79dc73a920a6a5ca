//! Performs the actions of [`RestoreProcedure`] while this node is the active controller.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use tidelog_coordinator::GroupShard;
use tidelog_metadata::{
    Controller, ControllerResult, MetadataImage,
    image::backup::{Restore, RestorePhase, RestoredTopic},
    is_internal_topic,
};
use tidelog_remote::backup::{
    restore::{Action, Event, InternalTopics, Phase, RestoreFacts, RestoreProcedure},
    restored_topics::{LoadProgress, LoadingTopic, RemoteLogToCopy},
};
use tidelog_types::{TopicId, TopicIdPartition, backup::RestoreSource};
use tokio::time::{Instant, sleep, timeout};
use tracing::{error, info};

use super::{
    Backups, POLL_INTERVAL, Plan,
    errors::StepError,
    internal_topics::PreparedCommits,
    loss_reports::left_out,
    restored_metadata::{PLAN_ITEMS_MAX, damaged_point},
};
use crate::{
    common::{RETRY_BACKOFF, concurrently::concurrently},
    coordinator::runtime::shard_trait::Shard as _,
    remote_store::Activity,
};

/// The interval between attempts to delete a hold that a restore has left.
const RELEASE_INTERVAL: Duration = Duration::from_mins(1);
/// How many remote logs are copied at once.
const LOGS_IN_FLIGHT: usize = 4;
const INTERNAL_TOPICS: InternalTopics =
    InternalTopics { contains: is_internal_topic, offsets: GroupShard::TOPIC };

/// One step of a restore, with what its actions pass on to later ones.
struct Step<'a> {
    backups: &'a Arc<Backups>,
    /// The restore as the step has found it. No plan is committed once it differs.
    restore: &'a Restore,
    procedure: &'a mut RestoreProcedure,
    /// The transactions that commit, once [`Action::ReplayTransactions`] has found them.
    commits: PreparedCommits,
    /// How long the nodes took to describe their loads.
    describing_took: Duration,
    /// What [`Action::RetryStep`] reports.
    last_error: Option<StepError>,
}

/// Runs restores whenever this node is the active controller. Never returns.
pub(super) async fn run(backups: Arc<Backups>) {
    let mut changes = backups.node.backups_changed.subscribe();
    let mut procedure = RestoreProcedure::new(INTERNAL_TOPICS);
    let mut backoff = RETRY_BACKOFF;
    // The source of the last restore that this node has led, until its hold is known to be gone.
    let mut held_source: Option<RestoreSource> = None;
    loop {
        let state = backups.node.image.load().backup().clone();
        if let Some(held) = &held_source
            && state.restore().is_none_or(|restore| restore.source.prefix != held.prefix)
            && backups.release_left_hold(held).await
        {
            held_source = None;
        }
        let Some(restore) = state.restore() else {
            procedure = RestoreProcedure::new(INTERNAL_TOPICS);
            backups.store.health.clear(Activity::Restore);
            if held_source.is_none() {
                let _ = changes.changed().await; // the replica manager has the sender
            } else {
                let _ = timeout(RELEASE_INTERVAL, changes.changed()).await;
            }
            continue;
        };
        if !backups.is_active_controller() {
            procedure = RestoreProcedure::new(INTERNAL_TOPICS);
            sleep(POLL_INTERVAL).await;
            continue;
        }
        held_source = Some(restore.source.clone());
        // A step may take hours, or wait for a store that hangs.
        let result = tokio::select! {
            biased;
            result = Box::pin(Step::new(&backups, restore, &mut procedure).run()) => result,
            () = backups.until_superseded(restore) => Err(StepError::Outdated),
        };
        match result {
            Ok(()) => {
                backups.store.health.record(Activity::Restore, "restore", None);
                backoff.reset();
            }
            Err(error) => {
                let report = error.to_report();
                backups.store.health.record(Activity::Restore, "restore", report.as_ref());
                sleep(backoff.delay()).await;
            }
        }
    }
}

impl<'a> Step<'a> {
    fn new(
        backups: &'a Arc<Backups>,
        restore: &'a Restore,
        procedure: &'a mut RestoreProcedure,
    ) -> Step<'a> {
        Step {
            backups,
            restore,
            procedure,
            commits: PreparedCommits::new(),
            describing_took: Duration::ZERO,
            last_error: None,
        }
    }

    async fn run(mut self) -> Result<(), StepError> {
        let facts = RestoreFacts {
            source: self.restore.source.clone(),
            phase: to_phase(self.restore.phase),
            loading: loading_topics(&self.backups.node.image.load()),
        };
        let mut action = self.procedure.begin_step(facts);
        loop {
            let result = match action {
                Action::NextStep => return Ok(()),
                Action::RetryStep => {
                    return Err(self.last_error.expect("a retry must follow a failure"));
                }
                action => self.perform(action).await,
            };
            let event = match result {
                Ok(event) => event,
                Err(error) => Event::Failed(self.last_error.insert(error).to_restore_failure()),
            };
            action = self.procedure.on_event(event);
        }
    }

    async fn perform(&mut self, action: Action) -> Result<Event, StepError> {
        let Step { backups, restore, .. } = *self;
        let source = &restore.source;
        let RestoreSource { prefix, point, .. } = source;
        match action {
            Action::WriteHold => backups.write_hold(source).await?,
            Action::ConfirmPoint => {
                backups.confirm_point(source).await?;
                if restore.phase == RestorePhase::Hold {
                    info!(prefix, restore_point = %point, "a restore has begun");
                }
            }
            Action::ReadPoint => return self.read_point().await,
            Action::ReplayTransactions => {
                let held = self.procedure.held_point();
                self.commits = backups.prepared_commits(restore, held).await?;
            }
            Action::RejectMissingTopic => {
                return Err(damaged_point(source, "the restore point lacks the requested topic"));
            }
            Action::RestoreMetadata(plan) => {
                let held = self.procedure.held_point();
                backups.restore_metadata(restore, held, &self.commits, plan).await?;
            }
            Action::ReplayGroups(id) => {
                let held = self.procedure.held_point();
                return backups.replay_groups(restore, held, id, &self.commits).await;
            }
            Action::StoreOffsets(requests) => backups.send_all_offsets(requests).await?,
            Action::Advance(phase) => backups.advance(restore, to_stored_phase(phase)).await?,
            Action::DescribeLoads => return Ok(self.describe_loads().await),
            Action::FinishTopics(topic_ids) => self.finish_topics(&topic_ids).await?,
            Action::CopyRemoteLogs(logs) => return Ok(self.copy_remote_logs(logs).await),
            Action::Wait => sleep((self.describing_took * 4).max(POLL_INTERVAL / 5)).await,
            Action::ReleaseHold => backups.release_holds(source).await?,
            Action::End => {
                backups.advance(restore, RestorePhase::Ended).await?;
                info!(prefix, restore_point = %point, "a restore has finished");
            }
            Action::Fail { cause } => {
                error!(prefix, restore_point = %point, cause, "a restore has failed");
                let plan = move |controller: &Controller| controller.fail_restore(cause);
                backups.commit_step(restore, plan).await?;
            }
            Action::NextStep | Action::RetryStep => unreachable!("{action:?} ends the step"),
        }
        Ok(Event::Done)
    }

    async fn read_point(&self) -> Result<Event, StepError> {
        let source = &self.restore.source;
        if let Some(point) = self.backups.read_from_holds(source).await? {
            return Ok(Event::PointRead(point));
        }
        let point = self.backups.store.restore_point(&source.prefix, source.point).await?;
        Ok(Event::UnheldPointRead(point))
    }

    async fn describe_loads(&mut self) -> Event {
        let began_at = Instant::now();
        let image = self.backups.node.image.load_full();
        let ready = self.backups.loads().await.ready;
        self.describing_took = began_at.elapsed();
        let mut progress = LoadProgress { ready, ..LoadProgress::default() };
        for (topic_id, _) in image.backup().loading_topics() {
            let Some(topic) = image.topics().get_by_id(topic_id) else { continue };
            for partition in 0..topic.partition_count() {
                let id = TopicIdPartition { topic_id, partition };
                if let Some(log) = image.remote().log(id) {
                    progress.remote_starts.insert(id, log.start);
                }
            }
        }
        Event::LoadsDescribed(progress)
    }

    /// Ends the loading of these topics, and records the losses of those that lack records.
    async fn finish_topics(&self, topic_ids: &[TopicId]) -> Result<(), StepError> {
        let node = &self.backups.node;
        let point = &self.procedure.held_point().point;
        let until_ms = node.clock.wall_ms() + RestoredTopic::RETAINED_FOR_MS;
        for topic_ids in topic_ids.chunks(PLAN_ITEMS_MAX) {
            let topic_ids = topic_ids.to_vec();
            let losses = left_out(&node.image.load(), self.restore, point, &topic_ids);
            let now_ms = node.clock.wall_ms();
            let plan = move |controller: &Controller| {
                let mut plan = controller.retain_restored(&topic_ids, until_ms);
                plan.records.splice(..0, controller.change_losses(&losses, now_ms));
                plan
            };
            self.backups.commit_step(self.restore, plan).await?;
        }
        Ok(())
    }

    async fn copy_remote_logs(&mut self, logs: Vec<RemoteLogToCopy>) -> Event {
        let Step { backups, restore, .. } = *self;
        let copy = |log: RemoteLogToCopy| async move {
            (log.id.topic_id, backups.copy_remote_log(restore, log).await)
        };
        let mut failed = BTreeSet::new();
        for (topic_id, result) in concurrently(logs, LOGS_IN_FLIGHT, copy).await {
            if let Err(error) = result {
                failed.insert(topic_id);
                self.last_error = Some(error);
            }
        }
        Event::RemoteLogsCopied { failed }
    }
}

impl Backups {
    /// Commits a plan only if the restore is still as the step has found it.
    pub(super) async fn commit_step(
        &self,
        restore: &Restore,
        plan: impl FnOnce(&Controller) -> Plan<()> + Send + 'static,
    ) -> Result<(), StepError> {
        let expected = restore.clone();
        let committed = self.commit(move |controller| {
            if controller.image().backup().restore() != Some(&expected) {
                return ControllerResult { records: Vec::new(), response: Ok(false) };
            }
            let ControllerResult { records, response } = plan(controller);
            ControllerResult { records, response: response.map(|()| true) }
        });
        let was_current = committed.await?;
        if was_current { Ok(()) } else { Err(StepError::Outdated) }
    }

    async fn advance(&self, restore: &Restore, phase: RestorePhase) -> Result<(), StepError> {
        self.commit_step(restore, move |controller| controller.advance_restore(phase)).await
    }

    /// Returns once an operator has cancelled the restore, or changed what it leaves out.
    async fn until_superseded(&self, restore: &Restore) {
        let mut changes = self.node.backups_changed.subscribe();
        let image = &self.node.image;
        while image.load().backup().last_restore().is_some_and(|now| restore.is_continued_by(now)) {
            let _ = changes.changed().await; // the replica manager has the sender
        }
    }
}

/// Returns the topics that the restore in progress has created, and not finished.
pub(super) fn loading_topics(image: &MetadataImage) -> Vec<LoadingTopic> {
    let topics = image.backup().loading_topics();
    topics.map(|(id, topic)| LoadingTopic { id, source_id: topic.source_id }).collect()
}

fn to_phase(stored: RestorePhase) -> Phase {
    match stored {
        RestorePhase::Hold => Phase::Hold,
        RestorePhase::Metadata => Phase::Metadata,
        RestorePhase::Offsets => Phase::Offsets,
        RestorePhase::Records => Phase::Records,
        RestorePhase::Ended => unreachable!("a restore that has ended has no step"),
    }
}

fn to_stored_phase(phase: Phase) -> RestorePhase {
    match phase {
        Phase::Hold => RestorePhase::Hold,
        Phase::Metadata => RestorePhase::Metadata,
        Phase::Offsets => RestorePhase::Offsets,
        Phase::Records => RestorePhase::Records,
    }
}
