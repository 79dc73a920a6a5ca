//! The active controller's work for one mirror. Each *cycle* copies topics, settings and ACLs, and
//! reads a snapshot of the source. A *round* applies a snapshot's group offsets and log starts,
//! once all partitions have reached its end offsets.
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
use tidelog_protocol::mirror_tagged_field::{MirrorProblem, MirrorProblemKind};
use tidelog_types::{
    Offset, TopicId, TopicIdPartition,
    mirror::{CopyProgress, PeerMirrorRequest},
};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{
    Mirrors, RunningMirror, Source, SourceError, SourceListing, SourceOffsetKind, name_of,
    report::problem,
    snapshot::{Snapshot, SourceLog, list},
};

const CYCLE_INTERVAL: Duration = Duration::from_secs(5);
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
    /// The reason why the last snapshot is not applied.
    pub waits_for: Option<String>,
    pub source_ends: BTreeMap<TopicIdPartition, Offset>,
    /// For each topic of a complete snapshot, the reason why it can't be promoted yet, if any.
    pub readiness: BTreeMap<TopicId, Option<String>>,
    pub moved_groups: BTreeSet<String>,
}

struct Rounds<'a> {
    mirrors: &'a Mirrors,
    name: &'a str,
    /// The oldest snapshot that is not applied. Newer ones could stay out of reach for ever.
    waiting: Option<Snapshot>,
    /// The topics' fingerprints in the last round.
    applied: BTreeMap<TopicId, u64>,
    /// Their fingerprints in the last snapshot, each with the time when it was first seen.
    unchanged: BTreeMap<TopicId, (u64, Instant)>,
    moved_groups: BTreeSet<String>,
}

/// Runs a mirror's cycles whenever this node is the active controller. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let (mirrors, name) = (&*mirrors, running.name.as_str());
    loop {
        while !mirrors.is_active_controller() {
            sleep(POLL_INTERVAL).await;
        }
        let mut session = None;
        let (waiting, applied, unchanged, moved_groups) = Default::default();
        let mut rounds = Rounds { mirrors, name, waiting, applied, unchanged, moved_groups };
        while mirrors.is_active_controller() {
            running.status.send_replace(Arc::new(rounds.cycle(&mut session).await));
            let report = mirrors.describe(&running, false).await.ok();
            let before = std::mem::replace(&mut *lock(&running.exported), report.clone());
            log_problems(
                name,
                [before, report].map(|it| it.map_or_else(Vec::new, |it| it.problems)),
            );
            mirrors.export_metrics();
            let _ = timeout(CYCLE_INTERVAL, running.hurry.notified()).await;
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
        let (mut status, image) = (RoundStatus::default(), self.mirrors.parts.image.load_full());
        let Some(mirror) = image.mirrors().get(self.name) else { return status };
        let open = || self.mirrors.parts.sources.open(self.name);
        let mut source = session.take().unwrap_or_else(open);
        let read = self.read(&mut *source, (&image, mirror), &mut status.problems).await;
        // A change of the file takes effect with the next session.
        *session = (read.is_ok() && status.problems.is_empty()).then_some(source);
        if mirror.is_promoted {
            return status; // the source may be gone for good
        }
        let failing = |text| problem(MirrorProblemKind::Failing, None, text);
        let snapshot = read.map_err(|error| status.problems.push(failing(error.0))).ok();
        match self.complete_rounds(snapshot.as_ref()).await {
            Ok(waits_for) => status.waits_for = waits_for,
            Err(text) => status.problems.push(failing(text)),
        }
        if let Some(snapshot) = snapshot {
            status.source_ends = snapshot.partitions.iter().map(|(id, it)| (*id, it.end)).collect();
            status.readiness = self.readiness(&snapshot, status.waits_for.as_deref());
            status.waits_for = snapshot.lacks.or(status.waits_for);
        }
        RoundStatus { moved_groups: self.moved_groups.clone(), ..status }
    }

    async fn read(
        &self,
        source: &mut dyn Source,
        (image, mirror): (&MetadataImage, &Mirror),
        problems: &mut Vec<MirrorProblem>,
    ) -> Result<Snapshot, SourceError> {
        let (mirrors, name) = (self.mirrors, self.name);
        let (began_ms, rounds) = (mirrors.parts.clock.wall_ms(), mirror.rounds);
        let mut snapshot = Snapshot { began_ms, rounds, ..Snapshot::default() };
        let listing = list(source, image, name, None).await?;
        problems.extend(find_late_writes(source, (image, name), &listing).await?);
        if mirror.is_promoted {
            return Ok(snapshot);
        }
        // The ACLs come first, so that they protect the new topics from the start.
        if mirror.copies_acls {
            let access = source.access().await?;
            problems.extend(mirrors.copy_access(name, &access).await.err().map(|(_, text)| {
                problem(
                    MirrorProblemKind::Failing,
                    None,
                    format!("cannot copy ACLs or quotas: {text}"),
                )
            }));
        }
        let (configs, found) = mirrors.copy_topics(source, (name, mirror), &listing).await?;
        problems.extend(found);
        let image = mirrors.parts.image.load_full();
        problems.extend(snapshot.read(source, (&image, name), (&listing, &configs)).await?);
        Ok(snapshot)
    }

    /// Applies the waiting snapshot and then the new one, as far as the copy has reached them.
    /// Returns what the first one that is left waits for.
    async fn complete_rounds(&mut self, new: Option<&Snapshot>) -> Result<Option<String>, String> {
        let (deadline, mut backoff) = (Instant::now() + ROUND_WAIT, PROGRESS_BACKOFF);
        let (mut next, mut uninitialized) = (new.filter(|it| it.lacks.is_none()).cloned(), new);
        let mut progress = self.mirrors.progress(self.name).await;
        loop {
            let is_valid = |it: &Snapshot| self.mirrors.is_valid(self.name, it, new);
            self.waiting =
                self.waiting.take().filter(is_valid).or_else(|| next.take().filter(is_valid));
            let image = self.mirrors.parts.image.load_full();
            let waits_for = self.waiting.as_ref().map(|it| it.waits_for(&image, &progress));
            if waits_for == Some(None) {
                self.apply(&progress).await?;
                next.iter_mut().for_each(|next| next.rounds += 1);
                // The newest snapshot has given all groups their offsets.
                uninitialized.take_if(|new| next.is_none() && new.lacks.is_none());
                continue;
            }
            self.send_initial_offsets(uninitialized.take(), &progress).await?;
            if waits_for.is_none() || Instant::now() >= deadline {
                return Ok(waits_for.flatten());
            }
            sleep(backoff.delay()).await;
            progress = self.mirrors.progress(self.name).await;
        }
    }

    /// Completes the waiting round. Offsets come before log starts, so that no group's offset is
    /// ever below its log.
    async fn apply(&mut self, progress: &Progress) -> Result<(), String> {
        let (Some(round), mirrors) = (&self.waiting, self.mirrors) else { return Ok(()) };
        self.moved_groups = mirrors.send_offsets(&round.groups, (round.rounds, false)).await?;
        let (image, mut starts) = (mirrors.parts.image.load_full(), BTreeMap::<_, Vec<_>>::new());
        for (id, source) in round.partitions.iter().filter(|(id, _)| progress.contains_key(id)) {
            let leader = image.topics().partition(*id).and_then(|state| state.leader);
            if let Some(leader) = leader.filter(|_| source.start > Offset::ZERO) {
                starts.entry(leader).or_default().push((*id, source.start));
            }
        }
        // The next round repeats the starts that a leader has missed.
        let send =
            |(leader, starts)| mirrors.send(leader, PeerMirrorRequest::AdvanceStarts(starts));
        join_all(Vec::from_iter(starts.into_iter().map(send))).await;
        let (name, began_ms) = (self.name.to_owned(), round.began_ms);
        let completed =
            mirrors.commit(move |controller| controller.complete_round(&name, began_ms));
        completed.await.map_err(|(_, text)| format!("cannot store the round: {text}"))?;
        self.applied = round.fingerprints();
        self.waiting = None;
        Ok(())
    }

    /// Gives the groups that have no offset yet the log start, so that they can't reset to the end.
    async fn send_initial_offsets(
        &self,
        snapshot: Option<&Snapshot>,
        progress: &Progress,
    ) -> Result<(), String> {
        let image = self.mirrors.parts.image.load_full();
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
        self.mirrors.send_offsets(&groups, (mirror.rounds, true)).await.map(drop)
    }

    fn readiness(
        &mut self,
        snapshot: &Snapshot,
        waits_for: Option<&str>,
    ) -> BTreeMap<TopicId, Option<String>> {
        if snapshot.lacks.is_some() {
            return BTreeMap::new();
        }
        let (now, image) = (Instant::now(), self.mirrors.parts.image.load());
        let since = |(id, fingerprint)| {
            let known = self.unchanged.get(&id).filter(|(known, _)| *known == fingerprint);
            (id, known.copied().unwrap_or((fingerprint, now)))
        };
        self.unchanged = snapshot.fingerprints().into_iter().map(since).collect();
        let obstacle = |(id, (fingerprint, since)): (&TopicId, &(u64, Instant))| {
            let name = image.topics().get_by_id(*id).map_or("", |topic| topic.name());
            let reason = if let Some(reason) = snapshot.busy.get(id) {
                Some(format!("at the source, {reason}"))
            } else if now - *since < STANDSTILL {
                Some(format!(
                    "at the source, the records or group offsets of {name} have changed in the \
                     last 5 s; stop its producers and consumers there"
                ))
            } else {
                let reason = waits_for.unwrap_or("the group offsets are not copied yet");
                (self.applied.get(id) != Some(fingerprint)).then(|| reason.to_owned())
            };
            (*id, reason)
        };
        self.unchanged.iter().map(obstacle).collect()
    }
}

impl Mirrors {
    /// Returns whether a waiting snapshot may still be applied, given the newest one.
    fn is_valid(&self, name: &str, waiting: &Snapshot, newest: Option<&Snapshot>) -> bool {
        let image = self.parts.image.load();
        let mirrors = image.mirrors();
        let is_intact = |(id, source): (&TopicIdPartition, &SourceLog)| {
            let newest = newest.and_then(|newest| newest.partitions.get(id));
            // A forced promotion may have ended the copy of output that the offsets rely on.
            mirrors.topic(id.topic_id).is_some_and(|topic| topic.promoted_ms.is_none())
                && mirrors.partition(*id).stop.is_none()
                && newest.is_none_or(|newest| newest.end >= source.end)
        };
        mirrors.get(name).is_some_and(|mirror| mirror.rounds == waiting.rounds)
            && newest.is_none_or(|newest| !newest.is_missing_topic)
            && waiting.partitions.iter().all(is_intact)
    }
}

/// Returns a problem for each promoted partition that has grown at the source.
async fn find_late_writes(
    source: &mut dyn Source,
    (image, mirror): (&MetadataImage, &str),
    listing: &SourceListing,
) -> Result<Vec<MirrorProblem>, SourceError> {
    let (mut promoted, mut leaders) = (Vec::new(), Vec::new());
    for (topic_id, topic) in image.mirrors().topics_of(mirror) {
        let Some(name) = image.topics().get_by_id(topic_id).map(|it| it.shared_name()) else {
            continue;
        };
        for id in topic.partition_ids(topic_id) {
            if let Some(cut_over) = image.mirrors().partition(id).cut_over
                && let Ok(leader) = listing.partition((&name, topic.source_id), id.partition)
            {
                promoted.push((id, Arc::clone(&name), cut_over.offset));
                leaders.push(leader);
            }
        }
    }
    let ends = source.offsets(SourceOffsetKind::End, leaders).await?;
    let late = promoted.into_iter().zip(ends).filter_map(|((id, topic, cut_over), end)| {
        let (end, name) = (end.ok().filter(|end| *end > cut_over)?, name_of(image, id));
        let text = format!(
            "{name} has records from offset {cut_over} on only at the source, where its end offset \
             is {end}; stop its producers there, and produce those records here again"
        );
        Some(problem(MirrorProblemKind::SourceWritten, Some(&topic), text))
    });
    Ok(late.collect())
}
