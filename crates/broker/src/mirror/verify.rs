//! Runs `tidelog mirror verify`: each node compares the partitions that it leads with the source's,
//! for as long as the command asks for the progress. After a promotion, the controller then reads
//! the source once more, to find what only the source has.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_mirror::lookup::name_of;
use tidelog_protocol::extensions::mirror::Verification;
use tidelog_types::{
    ErrorCode, LeaderEpoch, Offset, TopicId, TopicIdPartition,
    mirror::{CopyEvent, CopyReport, PeerMirrorRequest, PeerMirrorResponse, VerifyProgress},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::{
    Mirrors, RunningMirror,
    commands::find,
    log_comparison::LogDifference,
    log_reader::{ATTEMPTS, CompareError, Logs, RETRY_DELAY, Session},
    topics::TopicPattern,
    way_back::covered_topics,
};
use crate::{
    common::Rejection,
    partition::{Partition, replica_manager::Topic},
};

/// The time without a request after which a comparison ends, and another may begin.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The result of a partition's comparison.
enum Verdict {
    /// The logs are equal below this offset.
    Equal(Offset),
    Different(LogDifference),
}

/// A partition that this node leads.
struct LedPartition<'a> {
    topic: &'a Topic,
    partition: &'a Partition,
    leader_epoch: LeaderEpoch,
}

/// The comparison that runs on this node for one mirror.
#[derive(Default)]
pub(super) struct ComparisonSlot {
    current: Mutex<Option<Comparison>>,
    started: Notify,
}

struct Comparison {
    run: u64,
    /// The selected topics, unless all are.
    topics: Option<Vec<TopicId>>,
    polled_at: Instant,
    progress: VerifyProgress,
}

impl ComparisonSlot {
    /// Returns the progress of a comparison, and starts it if it is new.
    pub fn poll(
        &self,
        run: u64,
        topics: Option<Vec<TopicId>>,
    ) -> Result<VerifyProgress, Rejection> {
        let mut current = lock(&self.current);
        let polled_at = Instant::now();
        match current.as_mut() {
            Some(comparison) if comparison.run == run => {
                comparison.polled_at = polled_at;
                return Ok(comparison.progress.clone());
            }
            Some(other)
                if !other.progress.is_finished && other.polled_at.elapsed() < IDLE_TIMEOUT =>
            {
                let text = "another verification is running; try again when it has finished, \
                            or 10 s after its command was interrupted";
                return Err(Rejection::invalid(text));
            }
            Some(_) | None => {}
        }
        *current = Some(Comparison { run, topics, polled_at, progress: VerifyProgress::default() });
        self.started.notify_one();
        Ok(VerifyProgress::default())
    }

    pub fn update(&self, change: impl FnOnce(&mut VerifyProgress)) {
        if let Some(comparison) = lock(&self.current).as_mut() {
            change(&mut comparison.progress);
        }
    }

    /// Returns once no operator waits for the comparison any more.
    async fn abandoned(&self) {
        let is_idle = |comparison: &mut Comparison| comparison.polled_at.elapsed() >= IDLE_TIMEOUT;
        while lock(&self.current).take_if(is_idle).is_none() {
            sleep(IDLE_TIMEOUT / 10).await;
        }
    }
}

/// Runs one mirror's comparisons. Never returns.
pub(super) async fn run(mirrors: Arc<Mirrors>, running: Arc<RunningMirror>) {
    let slot = &running.comparison;
    slot.started.notified().await;
    loop {
        tokio::select! {
            biased;
            () = slot.started.notified() => continue,
            () = slot.abandoned() => {}
            () = mirrors.compare_all(&running) => {
                slot.update(|progress| progress.is_finished = true);
            }
        }
        slot.started.notified().await;
    }
}

impl Mirrors {
    /// Collects the progress of all nodes.
    pub(super) async fn verification(
        &self,
        name: &str,
        run: u64,
        pattern: Option<&str>,
    ) -> Result<Verification, Rejection> {
        let image = self.node.image.load_full();
        let running = self.running(name)?;
        let selection = TopicPattern::new(pattern.unwrap_or(".*"))?;
        let mut all =
            Verification { is_finished: true, checks_late_writes: true, ..Default::default() };
        let status = running.status.borrow().clone();
        let mut topic_ids = Vec::new();
        let mut partitions = BTreeSet::new();
        for (id, mirrored) in image.mirrors().topics_of(name) {
            if let Some(topic) = image.topics().get_by_id(id)
                && selection.matches(topic.name())
            {
                all.topics.push(topic.name().to_owned());
                topic_ids.push(id);
                partitions.extend(mirrored.partition_ids(id));
            }
        }
        all.partitions = partitions.len();
        if pattern.is_some() && topic_ids.is_empty() {
            return Err(Rejection::invalid(format!(
                "no topic of the mirror {name} matches --topics"
            )));
        }
        // Those topics have none of the source's batches any more, and the copier compares them.
        let recopied = &status.left_at_source.recopied;
        partitions.retain(|id| !recopied.contains(&id.topic_id));
        all.equal = all.partitions - partitions.len();
        let request = if pattern.is_none() && recopied.is_empty() {
            PeerMirrorRequest::Verify { mirror: name.to_owned(), run }
        } else {
            let topics = topic_ids.iter().copied().filter(|id| !recopied.contains(id)).collect();
            PeerMirrorRequest::VerifyTopics { mirror: name.to_owned(), run, topics }
        };
        self.collect_progress(request, &image, partitions, &mut all).await?;
        if !all.is_finished {
            return Ok(all);
        }
        if lock(&running.compared_run).replace(run) != Some(run) {
            lock(&running.way_back).compared_at = Some(Instant::now());
            running.start_cycle.notify_one();
        }
        // Before a promotion, the command itself waits for that cycle, to compare the groups.
        if has_promoted(&image, name)? {
            all.is_finished = status.follows_run == Some(run);
            if all.is_finished {
                all.differences
                    .extend(status.left_at_source.reasons(|topic| selection.matches(topic)));
                let mirror = find(&image, name)?;
                let covered = covered_topics(&image, name, mirror);
                if running.has_way_back() && topic_ids.iter().any(|id| covered.contains(id)) {
                    match lock(&running.way_back).verification_failures(name) {
                        Some(failures) => all.differences.extend(failures),
                        None => all.is_finished = false,
                    }
                }
            }
        }
        Ok(all)
    }

    /// Adds each node's progress to `all`. An `open` partition that ends without a result fails.
    async fn collect_progress(
        &self,
        request: PeerMirrorRequest,
        image: &MetadataImage,
        mut open: BTreeSet<TopicIdPartition>,
        all: &mut Verification,
    ) -> Result<(), Rejection> {
        let named = |(id, text): &(_, String)| format!("{}: {text}", name_of(image, *id));
        let mut silent = Vec::new();
        for (node, response) in self.broadcast(request).await {
            match response {
                Ok(PeerMirrorResponse::Verify(progress)) => {
                    all.equal += progress.equal.iter().filter(|id| open.remove(id)).count();
                    all.differences.extend(progress.different.iter().map(named));
                    all.failures.extend(progress.failed.iter().map(named));
                    for (id, _) in progress.different.iter().chain(&progress.failed) {
                        open.remove(id);
                    }
                    all.bytes += progress.bytes;
                    all.is_finished &= progress.is_finished;
                }
                Err(refusal @ Rejection { code: ErrorCode::InvalidRequest, .. }) => {
                    return Err(refusal);
                }
                Err(error) => silent.push(format!("node {node}: {error}")),
                Ok(_) => {}
            }
        }
        if all.is_finished
            && let Some(first) = open.first()
        {
            all.failures.append(&mut silent);
            all.failures.push(format!(
                "{} partitions, such as {}, were not compared, because no broker reported a result \
                 as their leader; run the command again",
                open.len(),
                name_of(image, *first)
            ));
        }
        Ok(())
    }

    async fn compare_all(&self, running: &RunningMirror) {
        let image = self.node.image.load_full();
        let topics = Arc::clone(&self.node.replicas.topics());
        let selected = lock(&running.comparison.current)
            .as_ref()
            .and_then(|comparison| comparison.topics.clone());
        let selected = match selected {
            Some(selected) => selected,
            None => image.mirrors().topics_of(&running.name).map(|(id, _)| id).collect(),
        };
        let mut led = Vec::new();
        for topic in selected.into_iter().filter_map(|id| topics.with_id(id)) {
            for (partition, leader_epoch) in topic.leaderships() {
                // A partition that was added after the promotion has no source.
                if image.mirrors().phase(partition.id()).is_some() {
                    led.push(LedPartition { topic, partition, leader_epoch });
                }
            }
        }
        let mut session = None;
        for led in &led {
            self.verify_partition(running, &mut session, led).await;
        }
    }

    /// Compares a partition, with retries, and adds the result to the progress.
    async fn verify_partition(
        &self,
        running: &RunningMirror,
        session: &mut Option<Session>,
        led: &LedPartition<'_>,
    ) {
        let id = led.partition.id();
        let mut attempts = 1;
        let result = loop {
            match Box::pin(self.compare(running, session, led)).await {
                Err(_) if attempts < ATTEMPTS => attempts += 1,
                result => break result,
            }
            sleep(RETRY_DELAY).await;
        };
        let slot = &running.comparison;
        match result {
            Ok(Verdict::Equal(end)) => {
                if self.node.image.load().mirrors().partition(id).unverified_below.is_some() {
                    let event = CopyEvent::Verified(end);
                    self.report(&[CopyReport { id, leader_epoch: led.leader_epoch, event }]).await;
                }
                slot.update(|progress| progress.equal.push(id));
            }
            Ok(Verdict::Different(difference)) => {
                slot.update(|progress| progress.different.push((id, difference.to_string())));
            }
            Err(error) => slot.update(|progress| progress.failed.push((id, error.to_string()))),
        }
    }

    /// Keeps the session only after a success, so that a retry opens a new one.
    async fn compare(
        &self,
        running: &RunningMirror,
        kept_session: &mut Option<Session>,
        led: &LedPartition<'_>,
    ) -> Result<Verdict, CompareError> {
        let image = self.node.image.load_full();
        let mut session = match kept_session.take() {
            Some(session) => session,
            None => Session::open(self, &image, &running.name, None).await?,
        };
        let mut logs = Logs::new(self, &image, &mut session, led.topic, led.partition)?;
        logs.slot = Some(&running.comparison);
        let missed = match image.mirrors().partition(led.partition.id()).cut_over {
            Some(cut_over) => logs.find_dropped_records(cut_over.offset).await?,
            None => logs.find_missed_marker().await?,
        };
        let difference = match missed {
            Some(difference) => Some(difference),
            None if led.topic.settings.is_compacted() => logs.compare_keys().await?,
            None => logs.compare_batches().await?,
        };
        let verdict = match difference {
            Some(difference) => Verdict::Different(difference),
            None => Verdict::Equal(logs.end),
        };
        *kept_session = Some(session);
        Ok(verdict)
    }
}

fn has_promoted(image: &MetadataImage, name: &str) -> Result<bool, Rejection> {
    let mirror = find(image, name)?;
    Ok(mirror.is_promoted
        || !mirror.promoted_patterns.is_empty()
        || image.mirrors().topics_of(name).any(|(_, topic)| topic.promoted_ms.is_some()))
}
