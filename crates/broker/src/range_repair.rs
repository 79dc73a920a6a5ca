//! Repairs damaged segments, one at a time, with the batches of another replica or the remote log.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_base::Backoff;
use tidelog_journal::error::DiskError;
use tidelog_peers::{Request, Response};
use tidelog_replica::OtherCopies;
use tidelog_types::{
    BrokerId, Entry, Offset,
    replication_messages::{RepairRequest, RepairResponse},
};
use tidelog_wal::{LogDamage, RepairDone, RepairError, RepairStep, SegmentRepair};
use tokio::{
    sync::oneshot,
    time::{sleep, timeout},
};
use tracing::{debug, error, info};

use crate::{
    common::spawn_blocking::{exit, spawn_blocking},
    node_context::NodeContext,
    partition::{Partition, repair_states::FailedRepair},
};

/// The time between two checks for new damage.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The same while a repair has not ended.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
const BACKOFF: Backoff = Backoff::new(RETRY_INTERVAL, Duration::from_secs(5));
/// A failed rewrite adds this multiple of its duration to the backoff, to spare the disk.
const REWRITE_BACKOFF_FACTOR: u32 = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// One attempt to repair a segment of a partition.
struct RepairAttempt<'a> {
    context: &'a NodeContext,
    partition: &'a Partition,
    truncation_count: u64,
    /// The other replicas, each with whether it is in the ISR or ELR. Those come first.
    sources: Vec<(BrokerId, bool)>,
    /// The replicas that are fenced, or have failed a request of this attempt.
    unavailable: BTreeSet<BrokerId>,
    /// The offset below which this attempt has nothing more to try.
    next: Offset,
    rewrite_time: Duration,
}

/// Checked batches for the start of a damaged range.
struct FetchedBatches {
    /// The replica that has sent them, or `None` for the remote log.
    source: Option<BrokerId>,
    batches: Vec<Entry>,
}

#[derive(Debug, thiserror::Error)]
enum RewriteFailure {
    #[error("the segment is also damaged at offset {0}, where {1}")]
    NoBatches(Offset, OtherCopies),
    #[error(transparent)]
    Local(#[from] RepairError),
}

/// Repairs this node's replicas until it stops.
pub(crate) async fn run_repairs(context: NodeContext) {
    let states = &context.replicas.repairs;
    let mut retries = BTreeMap::new();
    loop {
        let damaged = context.wal.damaged_logs().into_iter().map(|replica| replica.id);
        let ids: BTreeSet<_> = damaged.chain(states.ids()).collect();
        retries.retain(|id, _| ids.contains(id));
        for &id in &ids {
            let (retry_at, backoff) = retries.entry(id).or_insert((Instant::now(), BACKOFF));
            match context.replicas.local_replica(id) {
                None => states.remove(id),
                Some(_) if Instant::now() < *retry_at => {}
                Some(partition) => match repair(&context, partition).await {
                    Ok(()) => backoff.reset(),
                    Err(delay) => *retry_at = Instant::now() + delay + backoff.delay(),
                },
            }
        }
        sleep(if ids.is_empty() { CHECK_INTERVAL } else { RETRY_INTERVAL }).await;
    }
}

/// Repairs one segment and the replica's state. The error is an addition to the backoff.
async fn repair(context: &NodeContext, partition: Arc<Partition>) -> Result<(), Duration> {
    let states = &context.replicas.repairs;
    let mut attempt = RepairAttempt::new(context, &partition).ok_or(Duration::ZERO)?;
    if let Some(damage) = partition.log().damage() {
        states.with(&partition, |_| ());
        if let Err(failure) = attempt.run(damage).await {
            debug!(partition = partition.log().name(), ?failure, "cannot repair a segment now");
            states.with(&partition, |state| {
                state.deadline.on_failure(context.clock.elapsed());
                state.last_failure = Some(failure);
            });
            return Err(attempt.rewrite_time * REWRITE_BACKOFF_FACTOR);
        }
    }
    let is_intact = partition.log().damage().is_none();
    let repaired = Arc::clone(&partition);
    if !spawn_blocking(move || repaired.rebuild_after_repair()).await.unwrap_or(false) {
        return Err(Duration::ZERO);
    }
    if is_intact {
        states.remove(partition.id());
        partition.report_damage(); // so that the leader sends consumers here again
    }
    Ok(())
}

impl<'a> RepairAttempt<'a> {
    fn new(context: &'a NodeContext, partition: &'a Partition) -> Option<RepairAttempt<'a>> {
        let image = context.image.load();
        let state = image.topics().partition(partition.id())?;
        let others = state.replicas.iter().copied().filter(|id| *id != context.me);
        let is_fenced = |id: &BrokerId| image.cluster().broker(*id).is_none_or(|it| it.fenced);
        let unavailable = others.clone().filter(is_fenced).collect();
        let mut sources =
            Vec::from_iter(others.map(|id| (id, state.isr_and_elr().any(|it| it == id))));
        sources.sort_by_key(|(_, is_in_sync)| !is_in_sync);
        let truncation_count = partition.log().truncation_count();
        let next = partition.log().log_start_offset();
        let rewrite_time = Duration::ZERO;
        Some(RepairAttempt {
            context,
            partition,
            truncation_count,
            sources,
            unavailable,
            next,
            rewrite_time,
        })
    }

    /// Repairs the first segment that can be repaired, or finds out who has the damaged records.
    async fn run(&mut self, damage: LogDamage) -> Result<(), FailedRepair> {
        if damage.is_suspect {
            return Err(FailedRepair {
                damage,
                copies: self.find_complete_log().await,
                obstacle: None,
            });
        }
        let mut copies = OtherCopies::NONE;
        let mut obstacle = None;
        while let Some(range) = damage.ranges.iter().find(|range| range.end > self.next) {
            let range = range.start.max(self.next)..range.end;
            self.next = range.end;
            match self.fetch(&range).await {
                Err(OtherCopies::NoneBelow(until)) => self.next = until.min(range.end),
                Err(found) => copies = copies.and(found),
                Ok(FetchedBatches { source, batches }) => {
                    let Err(failure) = self.rewrite(range.start, batches).await else {
                        let partition = self.partition.log().name();
                        let source = source.map_or("store".to_owned(), |id| id.to_string());
                        info!(partition, offset = %range.start, %source, "repaired a segment");
                        return Ok(());
                    };
                    copies = source.map_or(OtherCopies::InStore, OtherCopies::On);
                    obstacle = Some(failure.to_string());
                }
            }
        }
        Err(FailedRepair { damage, copies, obstacle })
    }

    /// A suspect log doesn't know what it has lost, so any log that isn't suspect may have it.
    async fn find_complete_log(&mut self) -> OtherCopies {
        for (source, is_in_sync) in self.sources.clone() {
            match self.send(source, &(Offset(i64::MAX)..Offset(i64::MAX))).await {
                Some(RepairResponse::Suspect) => {}
                Some(_) if is_in_sync => return OtherCopies::On(source),
                _ => return OtherCopies::Possible(source),
            }
        }
        OtherCopies::NONE
    }

    /// Rewrites the segment of a damaged `offset`, for which `batches` were already fetched.
    async fn rewrite(&mut self, offset: Offset, batches: Vec<Entry>) -> Result<(), RewriteFailure> {
        let (done, begun) = callback();
        self.partition.log().begin_repair(offset, self.truncation_count, done);
        let mut segment = begun.await?;
        self.next = segment.end_offset();
        let mut prefetched = Some(batches);
        let mut fetched = Vec::new();
        let failure = loop {
            let batches = std::mem::take(&mut fetched);
            let started = Instant::now();
            let step;
            (step, segment) =
                on_thread(move || Ok((add_and_copy(&mut segment, batches), segment))).await?;
            self.rewrite_time += started.elapsed();
            match step.inspect_err(exit_if_fatal) {
                Ok(RepairStep::Copied) => {}
                Ok(RepairStep::Missing(range)) => {
                    match prefetched.take_if(|_| range.start == offset) {
                        Some(batches) => fetched = batches,
                        None => match self.fetch(&range).await {
                            Ok(next) => fetched = next.batches,
                            Err(copies) => break RewriteFailure::NoBatches(range.start, copies),
                        },
                    }
                }
                Ok(RepairStep::Complete) => {
                    let (done, swapped) = callback();
                    spawn_blocking(move || segment.finish(done));
                    return Ok(swapped.await?);
                }
                Err(error) => break error.into(),
            }
        };
        on_thread(move || segment.abandon()).await?;
        Err(failure)
    }

    /// Fetches the first batches of a range from any replica, or else from the remote log.
    async fn fetch(&mut self, range: &Range<Offset>) -> Result<FetchedBatches, OtherCopies> {
        let mut copies = OtherCopies::NONE;
        for source @ (id, _) in self.sources.clone() {
            let response = self.send(id, range).await.ok_or(OtherCopies::Possible(id));
            match response.and_then(|it| self.partition.accept_for_repair(range, source, it)) {
                Ok(batches) => return Ok(FetchedBatches { source: Some(id), batches }),
                Err(found) => copies = copies.and(found),
            }
        }
        let remote = timeout(REQUEST_TIMEOUT, self.partition.read_remote_for_repair(range)).await;
        Ok(FetchedBatches { source: None, batches: remote.ok().flatten().ok_or(copies)? })
    }

    async fn send(&mut self, source: BrokerId, range: &Range<Offset>) -> Option<RepairResponse> {
        if self.unavailable.contains(&source) {
            return None;
        }
        let request = RepairRequest { id: self.partition.id(), from: range.start, end: range.end };
        let peers = &self.context.cluster.as_ref()?.peers;
        let deadline = Instant::now() + REQUEST_TIMEOUT;
        match peers.send(source, Request::Repair(request), deadline).await {
            Ok(Response::Repair(response)) => {
                self.context.metrics.replication.bytes_in.inc_by(response.batch_bytes());
                Some(response)
            }
            other => {
                debug!(%source, ?other, "a replica did not serve a request for a repair");
                self.unavailable.insert(source);
                None
            }
        }
    }
}

fn add_and_copy(
    segment: &mut SegmentRepair,
    batches: Vec<Entry>,
) -> Result<RepairStep, RepairError> {
    segment.add(batches)?;
    segment.copy()
}

/// Returns a callback for the spill thread, and the future of its result.
fn callback<T: Send + 'static>() -> (RepairDone<T>, impl Future<Output = Result<T, RepairError>>) {
    let (sender, receiver) = oneshot::channel();
    let done: RepairDone<T> = Box::new(move |result| drop(sender.send(result)));
    (done, async { receiver.await.unwrap_or(Err(RepairError::Busy)).inspect_err(exit_if_fatal) })
}

async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, RepairError> + Send + 'static,
) -> Result<T, RepairError> {
    spawn_blocking(work).await.unwrap_or(Err(RepairError::Busy)).inspect_err(exit_if_fatal)
}

fn exit_if_fatal(error: &RepairError) {
    if let RepairError::Disk(DiskError::Fatal(fatal)) = error {
        error!(error = %fatal, "the disk failed during a repair; exiting");
        exit();
    }
}
