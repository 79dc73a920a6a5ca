//! Runs one mirror's cycles on the active controller. [`Cycles`] decides each step, and this file
//! performs it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, image::mirrors::Mirror};
use tidelog_mirror::{
    cycle::{Action, CycleError, CycleOutcome, Cycles, Event},
    group_offsets::StartsByLeader,
    late_aborts::LateAborts,
    late_commits::LateCommits,
    late_writes::LateWrites,
    lookup::copy_of,
    snapshot::{Snapshot, SourceProblem},
    source::SourceState,
};
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};
use tidelog_types::mirror::PeerMirrorRequest;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{
    Mirrors, RunningMirror, Source, SourceError, SourceListing,
    access::lacks_group_deny,
    differences::Differences,
    late_writes::LeftAtSource,
    source_state::{list, read_state, select},
    topics::TopicSelection,
    way_back::{WayBackState, covered_topics},
};

pub(super) const CYCLE_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time until a node notices that it has become the active controller.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const UNCOPIED: &str = "These topics are not copied, because they match the --topics of an \
    earlier `tidelog mirror promote`";

/// The result of a cycle, with what it has found while it read the source.
#[derive(Debug, Default)]
pub(super) struct RoundStatus {
    pub outcome: CycleOutcome,
    pub problems: Vec<MirrorProblem>,
    pub differences: Differences,
    pub left_at_source: LeftAtSource,
    /// The last run of `verify` that had compared its records when the cycle began.
    pub follows_run: Option<u64>,
}

/// What looks for other clients' writes to the promoted topics at the source.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Watcher {
    Controller,
    /// The mirror has a way back.
    Copier,
    /// It may have one, so this cycle reports nothing.
    Unknown,
}

/// What a node knows about a mirror for as long as it is the active controller.
struct CycleRunner<'a> {
    mirrors: &'a Mirrors,
    running: &'a RunningMirror,
    name: &'a str,
    /// The origin of the machine's time.
    started_at: Instant,
    cycles: Cycles,
    late_commits: LateCommits,
    late_aborts: LateAborts,
}

/// Runs a mirror's cycles whenever this node is the active controller. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    loop {
        while !mirrors.is_active_controller() {
            sleep(POLL_INTERVAL).await;
        }
        lock(&running.way_back).on_activation();
        let mut session = None;
        let mut runner = CycleRunner {
            mirrors: &mirrors,
            running: &running,
            name: &running.name,
            started_at: Instant::now(),
            cycles: Cycles::new(&running.name),
            late_commits: LateCommits::default(),
            late_aborts: LateAborts::default(),
        };
        while mirrors.is_active_controller() {
            let status = runner.run_cycle(&mut session).await;
            running.status.send_replace(Arc::new(status));
            export_report(&mirrors, &running).await;
            let _ = timeout(CYCLE_INTERVAL, running.start_cycle.notified()).await;
        }
        running.status.send_replace(Arc::default());
        *lock(&running.exported) = None;
        *lock(&running.way_back) = WayBackState::default();
        mirrors.export_metrics();
    }
}

async fn export_report(mirrors: &Mirrors, running: &RunningMirror) {
    let report = mirrors.describe(running, false).await.ok();
    let previous = std::mem::replace(&mut *lock(&running.exported), report.clone());
    let before = previous.unwrap_or_default().problems;
    log_problems(&running.name, &before, &report.unwrap_or_default().problems);
    mirrors.export_metrics();
}

/// Logs the first problem of each kind that has appeared, and the end of all problems.
fn log_problems(mirror: &str, before: &[MirrorProblem], now: &[MirrorProblem]) {
    let mut known = BTreeSet::from_iter(before.iter().map(|problem| problem.kind));
    for problem in now {
        if known.insert(problem.kind) {
            warn!(mirror, problem = problem.detail, "a mirror has a problem");
        }
    }
    if now.is_empty() && !before.is_empty() {
        info!(mirror, "a mirror has no problem any more");
    }
}

impl CycleRunner<'_> {
    /// Performs the machine's actions, and reports each result to it, until the cycle ends.
    async fn run_cycle(&mut self, session: &mut Option<Box<dyn Source>>) -> RoundStatus {
        let mirrors = self.mirrors;
        let image = mirrors.node.image.load_full();
        let mut status = RoundStatus::default();
        let Some(mirror) = image.mirrors().get(self.name) else { return status };
        status.follows_run = *lock(&self.running.compared_run);
        let mut action = self.cycles.on_event(Event::Started, &image, self.started_at.elapsed());
        loop {
            let event = match action {
                Action::ListOffsets => self.list_offsets().await,
                Action::ReadSource => self.read_source(session, &image, mirror, &mut status).await,
                Action::RequestProgress { delay } => {
                    if !delay.is_zero() {
                        sleep(delay).await;
                    }
                    Event::ProgressReported(mirrors.progress(self.name).await)
                }
                Action::DeleteOffsets(offsets) => {
                    to_event(mirrors.send_offsets(offsets, PeerMirrorRequest::DeleteOffsets).await)
                }
                Action::StoreOffsets(offsets) => {
                    to_event(mirrors.send_offsets(offsets, PeerMirrorRequest::StoreOffsets).await)
                }
                Action::AdvanceStarts(starts) => self.advance_starts(starts).await,
                Action::RecordRound { began_ms } => self.commit_round(Some(began_ms)).await,
                Action::FenceRounds => self.commit_round(None).await,
                Action::TakePromotions => {
                    Event::PromotionsTaken(std::mem::take(&mut *lock(&self.running.to_finalize)))
                }
                Action::Finish(outcome) => {
                    status.problems.extend(outcome.failures.iter().map(failing));
                    status.outcome = *outcome;
                    return status;
                }
            };
            let newest = mirrors.node.image.load_full();
            action = self.cycles.on_event(event, &newest, self.started_at.elapsed());
        }
    }

    async fn list_offsets(&self) -> Event {
        match self.mirrors.local_offsets().await {
            Ok(mut local) => {
                let image = self.mirrors.node.image.load();
                lock(&self.running.way_back).on_offsets(&image, self.name, &mut local);
                Event::OffsetsListed(local)
            }
            Err(error) => Event::Failed(error),
        }
    }

    /// `image` and `mirror` are from the start of the cycle.
    async fn read_source(
        &mut self,
        session: &mut Option<Box<dyn Source>>,
        image: &MetadataImage,
        mirror: &Mirror,
        status: &mut RoundStatus,
    ) -> Event {
        let mut source = session.take().unwrap_or_else(|| self.mirrors.sources.open(self.name));
        match self.copy_and_read(&mut *source, image, mirror, status).await {
            Ok(snapshot) => {
                // A change of the file takes effect with the next session.
                if status.problems.is_empty() {
                    *session = Some(source);
                }
                let is_failing = status.problems.iter().any(|problem| problem.topic.is_none());
                Event::SourceRead { snapshot: Arc::new(snapshot), is_failing }
            }
            Err(error) => {
                status.left_at_source.add_unchecked(None, &error);
                if mirror.is_promoted {
                    // The source may be gone for good, so this is no problem.
                    let text = "The source can't be read, so producers that still write to it go \
                        unnoticed; if it is gone, delete the mirror";
                    if !self.running.has_way_back() {
                        status.differences.add(text, [error]);
                    }
                } else {
                    // The preview of a forced promotion must still name the last differences.
                    status.differences = self.running.status.borrow().differences.clone();
                    status.problems.push(failing(&error));
                }
                Event::SourceFailed
            }
        }
    }

    /// Copies ACLs, topics and settings, and then reads the offsets.
    async fn copy_and_read(
        &mut self,
        source: &mut dyn Source,
        image: &MetadataImage,
        mirror: &Mirror,
        status: &mut RoundStatus,
    ) -> Result<Snapshot, SourceError> {
        let mirrors = self.mirrors;
        let name = self.name;
        let began_ms = mirrors.node.clock.wall_ms();
        let selection = TopicSelection::of(mirror).map_err(|error| SourceError(error.message))?;
        let mut listing = list(source, image, name, None).await?;
        self.find_uncopied(mirror, &selection, &listing, status);
        select(&mut listing, image, name, &selection);
        // The ACLs come first, so that they protect the new topics from the start.
        if mirror.copies_acls {
            self.copy_access(source, image, &mut listing, status).await?;
        }
        let problems = &mut status.problems;
        let configs = mirrors.copy_topics(source, image, name, mirror, &listing, problems).await?;

        // This image has the topics that were just created.
        let image = &*mirrors.node.image.load_full();
        let known_groups = self.cycles.known_groups(image);
        let state = read_state(source, image, name, &selection, listing, known_groups).await?;
        match self.watcher() {
            Watcher::Controller => {
                self.find_late_writes(image, &state, status).await;
                self.find_late_commits(image, mirror, &state, status)?;
            }
            Watcher::Copier => self.find_left_by_way_back(image, mirror, &state, status),
            Watcher::Unknown => {
                let cause = "a group coordinator in this cluster has not listed its offsets";
                status.left_at_source.add_unchecked(None, cause);
            }
        }
        let differences = &mut status.differences;
        if let Ok(groups) = &state.groups
            && !mirror.is_promoted
        {
            differences.compare_groups(image, groups, &configs.keys().map(AsRef::as_ref).collect());
        }
        mirrors.compare_topics(image, mirror, &state.listing, &configs, None, differences).await;
        let snapshot = Snapshot::new(image, name, &state, &configs, began_ms);
        status.problems.extend(snapshot.problems.iter().map(to_problem));
        Ok(snapshot)
    }

    /// Removes the new topics from the listing if a group's Deny can't be copied.
    async fn copy_access(
        &self,
        source: &mut dyn Source,
        image: &MetadataImage,
        listing: &mut SourceListing,
        status: &mut RoundStatus,
    ) -> Result<(), SourceError> {
        let access = source.access().await?;
        let copied = self.mirrors.copy_access(self.name, &access, &mut status.differences).await;
        if let Err(cause) = copied {
            let mut text = format!("cannot copy ACLs or quotas: {cause}");
            if lacks_group_deny(image, &access) {
                listing.topics.retain(|topic, _| copy_of(image, self.name, topic).is_some());
                text += " A group's Deny is missing here, so no new topic is copied.";
            }
            status.problems.push(failing(&text));
        }
        Ok(())
    }

    /// The result holds for what was read from the source before the call.
    fn watcher(&self) -> Watcher {
        if self.running.has_way_back() {
            return Watcher::Copier;
        }
        // A first report may have reached this controller's predecessor, or its successor.
        if self.cycles.local_offsets().is_none() || !self.mirrors.is_active_controller() {
            return Watcher::Unknown;
        }
        Watcher::Controller
    }

    /// Reports the source's topics whose names a promotion has given to this cluster.
    fn find_uncopied(
        &self,
        mirror: &Mirror,
        selection: &TopicSelection,
        listing: &SourceListing,
        status: &mut RoundStatus,
    ) {
        // This image has each topic that the copier had created at the time of the listing.
        let image = self.mirrors.node.image.load();
        let watcher = self.watcher();
        let is_reported = match watcher {
            Watcher::Controller => true,
            // After all topics have gone back, clients create their new ones at the source.
            Watcher::Copier => !covered_topics(&image, self.name, mirror).is_empty(),
            Watcher::Unknown => false,
        };
        for topic in listing.topics.keys().filter(|topic| selection.is_taken_by_promotion(topic)) {
            let is_copied_back = watcher == Watcher::Copier && image.topics().get(topic).is_some();
            if is_copied_back || copy_of(&image, self.name, topic).is_some() {
                continue;
            }
            status.left_at_source.add_uncopied(topic);
            if is_reported {
                status.differences.add_topic(UNCOPIED, topic);
            }
        }
    }

    /// Collects what `verify` needs beside the copier's report. It raises no alarm.
    fn find_left_by_way_back(
        &self,
        image: &MetadataImage,
        mirror: &Mirror,
        state: &SourceState,
        status: &mut RoundStatus,
    ) {
        let covered = covered_topics(image, self.name, mirror);
        let covered_copy = |topic: &str| {
            copy_of(image, self.name, topic).filter(|copy| covered.contains(&copy.id))
        };
        let left = &mut status.left_at_source;
        for finding in &LateWrites::find(image, self.name, state, &self.late_aborts).findings {
            left.add_with_way_back(finding, |topic| covered_copy(topic).is_some());
        }
        for (topic, listed) in &state.listing.topics {
            if let Some(copy) = covered_copy(topic)
                && listed.as_ref().is_ok_and(|listed| listed.id != copy.state.source_id)
            {
                left.recopied.insert(copy.id);
            }
        }
    }

    /// Reports the records that the source has received since a promotion.
    async fn find_late_writes(
        &mut self,
        image: &MetadataImage,
        state: &SourceState,
        status: &mut RoundStatus,
    ) {
        let unread = self.late_aborts.on_source_state(image, self.name, state);
        self.mirrors.read_late_aborts(image, self.name, &unread, &mut self.late_aborts).await;
        let late = LateWrites::find(image, self.name, state, &self.late_aborts);
        for finding in &late.findings {
            status.left_at_source.add_finding(finding, &mut status.differences);
        }
        for change in late.losses {
            self.mirrors.node.losses.push(change);
        }
    }

    /// Reports the commits that the source has received since a promotion.
    fn find_late_commits(
        &mut self,
        image: &MetadataImage,
        mirror: &Mirror,
        state: &SourceState,
        status: &mut RoundStatus,
    ) -> Result<(), SourceError> {
        match &state.groups {
            Ok(groups) => {
                let local = self.cycles.local_offsets().unwrap_or_default();
                for late in self.late_commits.on_offsets(image, self.name, groups, local) {
                    let topic = Some(&*late.partition.topic);
                    let remedy = "stop its consumers there, check its offsets in this cluster, and \
                        delete the group at the source";
                    let kind = MirrorProblemKind::SourceWritten;
                    let problem = MirrorProblem::new(kind, topic, late.to_string());
                    let problem = problem.with_remedy(remedy);
                    status.left_at_source.add(topic, problem.detail.clone());
                    status.problems.push(problem);
                }
            }
            Err(error) if mirror.is_promoted => return Err(error.clone()),
            Err(error) => status.left_at_source.add_unchecked(None, error),
        }
        Ok(())
    }

    async fn advance_starts(&self, by_leader: StartsByLeader) -> Event {
        let mut requests = Vec::new();
        for (leader, starts) in by_leader {
            requests.push(self.mirrors.send(leader, PeerMirrorRequest::AdvanceStarts(starts)));
        }
        join_all(requests).await;
        Event::Done
    }

    async fn commit_round(&self, began_ms: Option<i64>) -> Event {
        let name = self.name.to_owned();
        let committed =
            self.mirrors.commit(move |controller| controller.complete_round(&name, began_ms)).await;
        to_event(committed.map_err(|error| CycleError::Metadata(error.message)))
    }
}

fn to_event(result: Result<(), CycleError>) -> Event {
    match result {
        Ok(()) => Event::Done,
        Err(error) => Event::Failed(error),
    }
}

/// Returns a failure that concerns all topics.
fn failing(cause: &impl ToString) -> MirrorProblem {
    MirrorProblem::new(MirrorProblemKind::Failing, None, cause.to_string())
}

fn to_problem(problem: &SourceProblem) -> MirrorProblem {
    match problem {
        SourceProblem::PartitionUnreadable(partition, error) => {
            let cause = format!("{partition}: {error}");
            MirrorProblem::new(MirrorProblemKind::Failing, Some(&partition.topic), cause)
        }
        SourceProblem::TopicMissing(missing) => {
            MirrorProblem::new(MirrorProblemKind::Missing, Some(&missing.topic), missing.cause())
                .with_remedy(missing.remedy().as_str())
        }
        SourceProblem::GroupsUnreadable(error) => failing(error),
    }
}
