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
use tidelog_protocol::extensions::mirror::Verification;
use tidelog_types::{
    ErrorCode, Offset, TopicId, TopicIdPartition,
    mirror::{CopyEvent, CopyReport, PeerMirrorRequest, PeerMirrorResponse, VerifyProgress},
};
use tokio::{
    sync::Notify,
    time::{Instant, sleep},
};

use super::{
    Mirrors, RunningMirror, Source, SourceListing,
    commands::find,
    log_comparison::{ATTEMPTS, Logs, RETRY_DELAY},
    name_of,
    snapshot::list,
    topics::TopicPattern,
};
use crate::{
    common::Rejection,
    partition::{Partition, replica_manager::Topic},
};

/// The time without a request after which a comparison ends, and another may begin.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A session with the source, and the mirror's topics there.
pub(super) type Session = (Box<dyn Source>, SourceListing);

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
        let (mut current, polled_at) = (lock(&self.current), Instant::now());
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
        while lock(&self.current).take_if(|it| it.polled_at.elapsed() >= IDLE_TIMEOUT).is_none() {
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
            () = mirrors.compare_all(&running) => slot.update(|it| it.is_finished = true),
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
        let (image, running) = (self.node.image.load_full(), self.running(name)?);
        let selection = TopicPattern::new(pattern.unwrap_or(".*"))?;
        let topics = image.mirrors().topics_of(name).filter_map(|(id, mirrored)| {
            let name = image.topics().get_by_id(id)?.name();
            selection.matches(name).then_some((id, name, mirrored))
        });
        let topics = Vec::from_iter(topics);
        let selected = pattern.map(|_| topics.iter().map(|it| it.0).collect());
        let request = self.verify_request(name, run, selected)?;
        let open = BTreeSet::from_iter(topics.iter().flat_map(|(id, _, it)| it.partition_ids(*id)));
        let topics = topics.iter().map(|(_, name, _)| (*name).to_owned()).collect();
        let mut all = Verification {
            topics,
            partitions: open.len(),
            is_finished: true,
            checks_late_writes: true,
            ..Default::default()
        };
        self.collect_progress(request, &image, open, &mut all).await?;
        if all.is_finished {
            if lock(&running.compared_run).replace(run) != Some(run) {
                running.start_cycle.notify_one();
            }
            // Before a promotion, the command itself waits for that cycle, to compare the groups.
            if has_promoted(&image, name)? {
                let status = running.status.borrow().clone();
                all.is_finished = status.follows_run == Some(run);
                let reasons = status.left_at_source.reasons(|it| selection.matches(it));
                // The command of 0.3.0 succeeds despite failures if all partitions are equal.
                all.differences.extend(reasons.into_iter().filter(|_| all.is_finished));
            }
        }
        Ok(all)
    }

    fn verify_request(
        &self,
        name: &str,
        run: u64,
        selected: Option<Vec<TopicId>>,
    ) -> Result<PeerMirrorRequest, Rejection> {
        let mirror = name.to_owned();
        let Some(topics) = selected else { return Ok(PeerMirrorRequest::Verify { mirror, run }) };
        if let Some(node) = self.node_to_upgrade() {
            return Err(Rejection::invalid(format!("node {node} must be upgraded first")));
        }
        if topics.is_empty() {
            return Err(Rejection::invalid(format!(
                "no topic of the mirror {name} matches --topics"
            )));
        }
        Ok(PeerMirrorRequest::VerifyTopics { mirror, run, topics })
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
                other => silent.extend(other.err().map(|it| format!("node {node}: {it}"))),
            }
        }
        if let Some(first) = open.first().filter(|_| all.is_finished) {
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
        let (image, topics) =
            (self.node.image.load_full(), Arc::clone(&self.node.replicas.topics()));
        let (slot, mut session) = (&running.comparison, None);
        let (selected, mut led) =
            (lock(&slot.current).as_ref().and_then(|it| it.topics.clone()), Vec::new());
        let all = || Vec::from_iter(image.mirrors().topics_of(&running.name).map(|(id, _)| id));
        for topic in selected.unwrap_or_else(all).into_iter().filter_map(|id| topics.with_id(id)) {
            let mirrored =
                topic.leaderships().filter(|(it, _)| image.mirrors().phase(it.id()).is_some());
            led.extend(mirrored.map(|(partition, epoch)| (topic, partition, epoch)));
        }
        for (topic, partition, leader_epoch) in led {
            let (id, mut attempts) = (partition.id(), 1);
            let result = loop {
                match Box::pin(self.compare(running, &mut session, topic, partition)).await {
                    Err(_) if attempts < ATTEMPTS => attempts += 1,
                    result => break result,
                }
                sleep(RETRY_DELAY).await;
            };
            match result {
                Ok(Ok(end)) => {
                    if self.node.image.load().mirrors().partition(id).unverified_below.is_some() {
                        let event = CopyEvent::Verified(end);
                        self.report(&[CopyReport { id, leader_epoch, event }]).await;
                    }
                    slot.update(|progress| progress.equal.push(id));
                }
                Ok(Err(difference)) => slot.update(|it| it.different.push((id, difference))),
                Err(reason) => slot.update(|it| it.failed.push((id, reason))),
            }
        }
    }

    /// Returns the offset below which the logs are equal, or else their first difference. After a
    /// failure, the next call opens a new session.
    async fn compare(
        &self,
        running: &RunningMirror,
        slot: &mut Option<Session>,
        topic: &Topic,
        own: &Partition,
    ) -> Result<Result<Offset, String>, String> {
        let (image, id) = (self.node.image.load_full(), own.id());
        let (mut session, listing) = match slot.take() {
            Some(session) => session,
            None => {
                let mut session = self.sources.open(&running.name);
                let listing = list(&mut *session, &image, &running.name, None).await?;
                (session, listing)
            }
        };
        let mut logs = Logs::new(self, &image, (&mut *session, &listing), (topic, own))?;
        logs.slot = Some(&running.comparison);
        let missed = match image.mirrors().partition(id).cut_over {
            Some(cut_over) => logs.find_dropped_records(cut_over.offset).await?,
            None => logs.find_missed_marker().await?,
        };
        let difference = match missed {
            None if topic.settings.is_compacted() => logs.compare_keys().await?,
            None => logs.compare_batches().await?,
            missed => missed,
        };
        let end = logs.end;
        *slot = Some((session, listing));
        Ok(difference.map_or(Ok(end), Err))
    }
}

fn has_promoted(image: &MetadataImage, name: &str) -> Result<bool, Rejection> {
    let mirror = find(image, name)?;
    Ok(mirror.is_promoted
        || !mirror.promoted_patterns.is_empty()
        || image.mirrors().topics_of(name).any(|(_, topic)| topic.promoted_ms.is_some()))
}
