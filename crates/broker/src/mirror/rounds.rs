//! The active controller's work for one mirror. Each *cycle* copies topics, settings and ACLs, and
//! reads a snapshot of the source. A *round* applies a snapshot's group offsets and log starts,
//! once all partitions have reached its end offsets. Last, the cycle compares the groups.
//!
//! Nothing here is stored but the time of the last round, so a new controller simply starts over.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use tidelog_base::{Backoff, lock};
use tidelog_metadata::{MetadataImage, image::mirrors::Mirror};
use tidelog_protocol::extensions::mirror::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{CopyProgress, LocalOffsets, OffsetOrigin, PeerMirrorRequest},
};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{
    KnownGroups, Mirrors, RunningMirror, Source, SourceError,
    access::lacks_group_deny,
    differences::Differences,
    group_comparison::{Comparison, compare, deleted_offsets},
    group_offsets::OffsetChange,
    late_aborts::LateAborts,
    late_commits::LateCommits,
    late_writes::LeftAtSource,
    snapshot::{Snapshot, SourceLog, SourceState, list, select},
    topics::{TopicSelection, mirrored_by},
};

pub(super) const CYCLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the source must be unchanged before a planned promotion.
const STANDSTILL: Duration = Duration::from_secs(5);
/// How long a cycle waits for the copy. After that, a later cycle completes the round.
const ROUND_WAIT: Duration = Duration::from_secs(1);
const PROGRESS_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), ROUND_WAIT);
/// The longest time until a node notices that it has become the active controller.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

type Progress = BTreeMap<TopicIdPartition, CopyProgress>;

/// The result of a cycle.
#[derive(Debug, Default)]
pub(super) struct RoundStatus {
    pub problems: Vec<MirrorProblem>,
    pub differences: Differences,
    /// The reason why the last snapshot is not applied.
    pub waits_for: Option<String>,
    pub source_ends: BTreeMap<TopicIdPartition, Offset>,
    /// For each topic of the snapshot, the reason why it can't be promoted yet, if any.
    pub readiness: BTreeMap<Arc<str>, Option<String>>,
    /// The topics whose group offsets this cycle has stored for their promotion.
    pub finalized: BTreeSet<TopicId>,
    /// The comparison of the groups, and the time at which its snapshot began.
    pub groups: Option<(Comparison, i64)>,
    /// The topics that a group's members read at the source.
    pub running: BTreeSet<(String, TopicId)>,
    pub left_at_source: LeftAtSource,
    /// The last run of `verify` that had compared its records when the cycle began.
    pub follows_run: Option<u64>,
}

struct Rounds<'a> {
    mirrors: &'a Mirrors,
    running: &'a RunningMirror,
    name: &'a str,
    /// The oldest snapshot that is not applied. Newer ones could stay out of reach for ever.
    waiting: Option<Snapshot>,
    /// The topics' fingerprints in the last snapshot, each with the time when it was first seen.
    unchanged: BTreeMap<TopicId, (u64, Instant)>,
    /// The groups' offsets here. `None` if a coordinator has not listed them, as 0.2.0 can't.
    local: Option<Vec<LocalOffsets>>,
    late_commits: LateCommits,
    late_aborts: LateAborts,
}

/// Runs a mirror's cycles whenever this node is the active controller. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let (mirrors, name) = (&*mirrors, running.name.as_str());
    loop {
        while !mirrors.is_active_controller() {
            sleep(POLL_INTERVAL).await;
        }
        let mut session = None;
        let (waiting, unchanged, local, late_commits, late_aborts) = Default::default();
        let mut rounds = Rounds {
            mirrors,
            running: &running,
            name,
            waiting,
            unchanged,
            local,
            late_commits,
            late_aborts,
        };
        while mirrors.is_active_controller() {
            running.status.send_replace(Arc::new(rounds.cycle(&mut session).await));
            let report = mirrors.describe(&running, false).await.ok();
            let before = std::mem::replace(&mut *lock(&running.exported), report.clone());
            log_problems(
                name,
                [before, report].map(|it| it.map_or_else(Vec::new, |it| it.problems)),
            );
            mirrors.export_metrics();
            let _ = timeout(CYCLE_INTERVAL, running.start_cycle.notified()).await;
        }
        running.status.send_replace(Arc::default());
        *lock(&running.exported) = None;
        mirrors.export_metrics();
    }
}

/// Logs the first problem of each kind that has appeared, and the end of all problems.
fn log_problems(mirror: &str, [before, now]: [Vec<MirrorProblem>; 2]) {
    let mut known = BTreeSet::from_iter(before.iter().map(|problem| problem.kind));
    for problem in now.iter().filter(|problem| known.insert(problem.kind)) {
        warn!(mirror, problem = problem.detail, "a mirror has a problem");
    }
    if now.is_empty() && !before.is_empty() {
        info!(mirror, "a mirror has no problem any more");
    }
}

impl Rounds<'_> {
    async fn cycle(&mut self, session: &mut Option<Box<dyn Source>>) -> RoundStatus {
        let (mut status, image) = (RoundStatus::default(), self.mirrors.node.image.load_full());
        let Some(mirror) = image.mirrors().get(self.name) else { return status };
        status.follows_run = *lock(&self.running.compared_run);
        if self.local.is_none() || mirror.is_promoted {
            let _ = self.list_local_offsets().await; // the comparison reports a failure
        }
        let open = || self.mirrors.sources.open(self.name);
        let mut source = session.take().unwrap_or_else(open);
        let read = self.read(&mut *source, (&image, mirror), &mut status).await;
        if let Err(error) = &read {
            status.left_at_source.add_unchecked(None, &error.0);
        }
        // A change of the file takes effect with the next session.
        *session = (read.is_ok() && status.problems.is_empty()).then_some(source);
        if mirror.is_promoted {
            // The source may be gone for good, so this is no problem.
            let text = "The source can't be read, so producers that still write to it go \
                unnoticed; if it is gone, delete the mirror";
            status.differences.add(text, read.err());
            return status;
        }
        if read.is_err() {
            // The preview of a forced promotion must still name them.
            status.differences = self.running.status.borrow().differences.clone();
        }
        let failing = |text| MirrorProblem::new(MirrorProblemKind::Failing, None, text);
        let snapshot = read.map_err(|error| status.problems.push(failing(error.0))).ok();
        let mut progress = self.mirrors.progress(self.name).await;
        let completed = self.complete_rounds(snapshot.as_ref(), &mut progress).await;
        let is_applied = completed == Ok(None);
        match completed {
            Ok(waits_for) => status.waits_for = waits_for,
            Err(text) => status.problems.push(failing(text)),
        }
        if let Some(snapshot) = snapshot {
            status.source_ends = snapshot.ends.clone();
            status.readiness = self.readiness(&snapshot, &progress);
            let finished = self.finish_cycle(&snapshot, (&progress, is_applied), &mut status).await;
            status.problems.extend(finished.err().map(failing));
            status.waits_for = snapshot.lacks.or(status.waits_for);
            status.running = snapshot.running;
        }
        status
    }

    async fn read(
        &mut self,
        source: &mut dyn Source,
        (image, mirror): (&MetadataImage, &Mirror),
        status: &mut RoundStatus,
    ) -> Result<Snapshot, SourceError> {
        let RoundStatus { problems, differences, left_at_source, .. } = status;
        let (mirrors, name) = (self.mirrors, self.name);
        let (began_ms, rounds) = (mirrors.node.clock.wall_ms(), mirror.rounds);
        let selection = TopicSelection::of(mirror).map_err(|it| SourceError(it.message))?;
        let mut listing = list(source, image, name, None).await?;
        for topic in listing.topics.keys().filter(|it| mirrored_by(image, name, it).is_none()) {
            if selection.is_defined_for(topic) && !selection.matches(topic) {
                left_at_source.add_uncopied(topic, differences);
            }
        }
        select(&mut listing, image, name, &selection);
        // The ACLs come first, so that they protect the new topics from the start.
        if mirror.copies_acls {
            let access = source.access().await?;
            if let Err(cause) = mirrors.copy_access(name, &access, differences).await {
                let mut text = format!("cannot copy ACLs or quotas: {cause}");
                if lacks_group_deny(image, &access) {
                    listing.topics.retain(|topic, _| mirrored_by(image, name, topic).is_some());
                    text += " A group's Deny is missing here, so no new topic is copied.";
                }
                problems.push(MirrorProblem::new(MirrorProblemKind::Failing, None, text));
            }
        }
        let (configs, found) = mirrors.copy_topics(source, image, (name, mirror), &listing).await?;
        problems.extend(found);
        let (image, known) = (&*mirrors.node.image.load_full(), self.known_groups());
        let state = SourceState::read(source, (image, name, &selection), listing, known).await?;
        self.find_left_at_source(image, mirror, &state, status).await?;
        let RoundStatus { problems, differences, .. } = status;
        if let Ok(groups) = &state.groups
            && !mirror.is_promoted
        {
            differences.compare_groups(image, groups, &configs.keys().map(AsRef::as_ref).collect());
        }
        mirrors
            .compare_topics((image, mirror), (&state.listing, &configs), None, differences)
            .await;
        let mut snapshot = Snapshot { began_ms, rounds, ..Snapshot::default() };
        snapshot.fill((image, name), &state, &configs);
        problems.append(&mut snapshot.problems);
        Ok(snapshot)
    }

    /// Reports the records and the commits that the source has received since a promotion.
    async fn find_left_at_source(
        &mut self,
        image: &MetadataImage,
        mirror: &Mirror,
        state: &SourceState,
        RoundStatus { problems, differences, left_at_source, .. }: &mut RoundStatus,
    ) -> Result<(), SourceError> {
        self.late_aborts.update(self.mirrors, (image, self.name), state).await;
        let late =
            left_at_source.add_promoted((image, self.name), state, &self.late_aborts, differences);
        late.into_iter().for_each(|change| self.mirrors.node.losses.push(change));
        match (&state.groups, &self.local) {
            (Ok(groups), Some(local)) => {
                for late in self.late_commits.update((image, self.name), groups, local) {
                    left_at_source.add(late.topic.as_deref(), late.detail.clone());
                    problems.push(late);
                }
            }
            (Ok(_), None) => {
                let cause = "a group coordinator in this cluster has not listed its offsets";
                left_at_source.add_unchecked(None, cause);
            }
            (Err(error), _) if mirror.is_promoted => return Err(error.clone()),
            (Err(error), _) => left_at_source.add_unchecked(None, &error.0),
        }
        Ok(())
    }

    /// Applies the waiting snapshot and then the new one, as far as the copy has reached them.
    /// Returns what the first one that is left waits for, or `None` if the new one is applied.
    async fn complete_rounds(
        &mut self,
        new: Option<&Snapshot>,
        progress: &mut Progress,
    ) -> Result<Option<String>, String> {
        let (deadline, mut backoff) = (Instant::now() + ROUND_WAIT, PROGRESS_BACKOFF);
        let (mut next, mut uninitialized) = (new.filter(|it| it.lacks.is_none()).cloned(), new);
        loop {
            let is_valid = |it: &Snapshot| self.mirrors.is_valid(self.name, it, new);
            self.waiting =
                self.waiting.take().filter(is_valid).or_else(|| next.take().filter(is_valid));
            let image = self.mirrors.node.image.load_full();
            let waits_for = self.waiting.as_ref().map(|it| it.unreached(&image, progress).next());
            if waits_for == Some(None) {
                self.apply(progress).await?;
                next.iter_mut().for_each(|next| next.rounds += 1);
                if new.is_some_and(|new| new.lacks.is_none()) && next.is_none() {
                    return Ok(None);
                }
                continue;
            }
            self.send_initial_offsets(uninitialized.take(), progress).await?;
            match waits_for.flatten() {
                Some((_, reason)) if Instant::now() >= deadline => return Ok(Some(reason)),
                Some(_) => sleep(backoff.delay()).await,
                None => return Ok(Some("the source's offsets are being read again".to_owned())),
            }
            *progress = self.mirrors.progress(self.name).await;
        }
    }

    /// Completes the waiting round. Offsets come before log starts, so that no group's offset is
    /// ever below its log.
    async fn apply(&mut self, progress: &Progress) -> Result<(), String> {
        let round = self.waiting.as_ref().expect("a snapshot must be waiting");
        assert!(round.lacks.is_none(), "a round may skip input without output: {:?}", round.lacks);
        self.store_offsets(round, round.rounds, |_| true).await?;
        self.advance_starts(round.partitions.iter().map(|(id, it)| (*id, it.start)), progress)
            .await;
        self.commit_round(Some(round.began_ms)).await?;
        self.waiting = None;
        Ok(())
    }

    /// Stores the offsets for a promotion that waits, and compares the groups.
    async fn finish_cycle(
        &mut self,
        snapshot: &Snapshot,
        (progress, is_applied): (&Progress, bool),
        status: &mut RoundStatus,
    ) -> Result<(), String> {
        let image = self.mirrors.node.image.load_full();
        let is_ready = |id: &TopicId| {
            image
                .topics()
                .get_by_id(*id)
                .is_some_and(|it| status.readiness.get(it.name()) == Some(&None))
        };
        let wanted = std::mem::take(&mut *lock(&self.running.to_finalize));
        // The source keeps the output in the other topics, so a promotion needn't wait for it.
        if !wanted.is_empty()
            && wanted.iter().all(is_ready)
            && status.problems.iter().all(|it| it.topic.is_some())
        {
            self.commit_round(None).await?;
            let rounds =
                self.mirrors.node.image.load().mirrors().get(self.name).map_or(0, |it| it.rounds);
            self.store_offsets(snapshot, rounds, |id| wanted.contains(&id)).await?;
            status.finalized = wanted;
        }
        self.list_local_offsets().await?;
        let Some(local) = &self.local else { return Ok(()) };
        let is_stored = |id| is_applied || status.finalized.contains(&id);
        if status.problems.iter().all(|it| it.topic.is_some()) {
            status.groups = Some((compare(snapshot, local, is_stored), snapshot.began_ms));
        }
        // While no round can complete, the logs still follow the source up to their slowest group.
        if snapshot.lacks.is_some() && status.groups.is_some() {
            let mut starts =
                BTreeMap::from_iter(snapshot.partitions.iter().map(|(id, it)| (*id, it.start)));
            for copied in local
                .iter()
                .flat_map(|it| &it.offsets)
                .filter(|it| it.origin == OffsetOrigin::Mirror)
            {
                starts.entry(copied.id).and_modify(|start| *start = copied.offset.min(*start));
            }
            self.advance_starts(starts.into_iter(), progress).await;
        }
        Ok(())
    }

    /// Deletions come first, because the source may have given the id to a group of another type.
    async fn store_offsets(
        &self,
        snapshot: &Snapshot,
        rounds: u64,
        selects: impl Fn(TopicId) -> bool,
    ) -> Result<(), String> {
        let deleted = deleted_offsets(snapshot, self.local.as_deref().unwrap_or_default());
        self.mirrors.send_offsets((OffsetChange::Delete, rounds), &deleted, &selects).await?;
        self.mirrors.send_offsets((OffsetChange::Store, rounds), &snapshot.groups, selects).await
    }

    /// The next cycle repeats the starts that a leader has missed.
    async fn advance_starts(
        &self,
        starts: impl Iterator<Item = (TopicIdPartition, Offset)>,
        progress: &Progress,
    ) {
        let (image, mut by_leader) =
            (self.mirrors.node.image.load_full(), BTreeMap::<_, Vec<_>>::new());
        for (id, start) in
            starts.filter(|(id, start)| *start > Offset::ZERO && progress.contains_key(id))
        {
            let leader = image.topics().partition(id).and_then(|state| state.leader);
            leader
                .into_iter()
                .for_each(|leader| by_leader.entry(leader).or_default().push((id, start)));
        }
        let send =
            |(leader, starts)| self.mirrors.send(leader, PeerMirrorRequest::AdvanceStarts(starts));
        join_all(Vec::from_iter(by_leader.into_iter().map(send))).await;
    }

    async fn commit_round(&self, began_ms: Option<i64>) -> Result<(), String> {
        let name = self.name.to_owned();
        let completed =
            self.mirrors.commit(move |controller| controller.complete_round(&name, began_ms));
        completed.await.map_err(|error| {
            format!("cannot record the mirror's progress in the cluster's metadata: {error}")
        })
    }

    async fn list_local_offsets(&mut self) -> Result<(), String> {
        self.local = None;
        if self.mirrors.node_to_upgrade().is_none() {
            self.local = Some(self.mirrors.local_offsets().await?);
        }
        Ok(())
    }

    /// Returns the groups that have copied offsets of this mirror.
    fn known_groups(&self) -> KnownGroups {
        let image = self.mirrors.node.image.load();
        let copied = BTreeSet::from_iter(image.mirrors().copied_by(self.name).map(|(id, _)| id));
        let groups = self.local.iter().flatten().filter(|group| {
            !group.has_moved && group.offsets.iter().any(|it| copied.contains(&it.id.topic_id))
        });
        groups.map(|group| (group.group_id.clone(), group.is_share_group)).collect()
    }

    /// Gives the groups that have no offset yet the log start, so that they can't reset to the end.
    async fn send_initial_offsets(
        &self,
        snapshot: Option<&Snapshot>,
        progress: &Progress,
    ) -> Result<(), String> {
        let image = self.mirrors.node.image.load_full();
        let Some((snapshot, mirror)) = snapshot.zip(image.mirrors().get(self.name)) else {
            return Ok(());
        };
        let mut groups = snapshot.groups.clone();
        for offset in groups.iter_mut().flat_map(|group| &mut group.offsets) {
            let own = progress.get(&offset.id).filter(|it| it.log_end_offset > Offset::ZERO);
            let topic = image.mirrors().topic(offset.id.topic_id);
            let is_new = topic.is_some_and(|topic| topic.created_ms >= snapshot.began_ms);
            let start = snapshot.partitions.get(&offset.id).map_or(Offset::ZERO, |it| it.start);
            offset.offset = match own {
                Some(own) => own.log_start_offset,
                None if is_new || progress.contains_key(&offset.id) => start,
                None => Offset::ZERO, // a later cycle raises it
            };
            offset.metadata.clear();
        }
        self.mirrors
            .send_offsets((OffsetChange::Initialize, mirror.rounds), &groups, |_| true)
            .await
    }

    fn readiness(
        &mut self,
        snapshot: &Snapshot,
        progress: &Progress,
    ) -> BTreeMap<Arc<str>, Option<String>> {
        let (now, image) = (Instant::now(), self.mirrors.node.image.load());
        let since = |(id, fingerprint)| {
            let known = self.unchanged.get(&id).filter(|(known, _)| *known == fingerprint);
            (id, known.copied().unwrap_or((fingerprint, now)))
        };
        self.unchanged = snapshot.fingerprints().into_iter().map(since).collect();
        let mut unreached = BTreeMap::from_iter(snapshot.unreached(&image, progress));
        let mut readiness =
            BTreeMap::from_iter(self.unchanged.iter().filter_map(|(id, (_, since))| {
                let name = image.topics().get_by_id(*id)?.shared_name();
                let changed = (now - *since < STANDSTILL).then(|| {
                    format!(
                        "at the source, the records or group offsets of {name} have changed in the \
                 last 5 s; stop its producers and consumers there"
                    )
                });
                Some((name, changed.or_else(|| unreached.remove(id))))
            }));
        readiness.extend(
            snapshot.obstacles.iter().map(|(name, it)| (Arc::clone(name), Some(it.clone()))),
        );
        readiness
    }
}

impl Mirrors {
    /// Returns whether a waiting snapshot may still be applied, given the newest one.
    fn is_valid(&self, name: &str, waiting: &Snapshot, newest: Option<&Snapshot>) -> bool {
        let image = self.node.image.load();
        let mirrors = image.mirrors();
        let is_intact = |(id, source): (&TopicIdPartition, &SourceLog)| {
            let is_missing = newest.is_some_and(|newest| newest.missing.contains(&id.topic_id));
            let newest = newest.and_then(|newest| newest.partitions.get(id));
            // A forced promotion may have ended the copy of output that the offsets rely on.
            mirrors.topic(id.topic_id).is_some_and(|topic| topic.promoted_ms.is_none())
                && mirrors.partition(*id).stop.is_none()
                && !is_missing
                && newest.is_none_or(|newest| newest.end >= source.end)
        };
        mirrors.get(name).is_some_and(|mirror| mirror.rounds == waiting.rounds)
            && waiting.partitions.iter().all(is_intact)
    }
}
