//! Reports a follower's durable offsets to its leader, immediately and batched over partitions.
//!
//! A near leader gets one report at a time, and offsets that change meanwhile go into the next. A
//! distant leader gets several at once, which are numbered so that it applies none out of order.
//!
//! While the follower neither reports nor fetches, it sends an empty report every [`MAX_WAIT`] as a
//! keepalive. A follower with a slow disk can't fetch more, and the leader must not mistake that
//! for a lost connection. Nor can a follower that is receiving a large response, behind which the
//! response to its report waits. So keepalives wait for no response. If nothing arrives from the
//! leader, the connection fails within a second, and the leader notices a cut link.
//!
//! The leader takes any other report as progress. So while the WAL works through a backlog that
//! delays this leader's records, the follower repeats one partition's offsets after each step.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tidelog_base::Backoff;
use tidelog_peers::{Request, Response};
use tidelog_types::{
    ErrorCode, Offset, TopicIdPartition,
    replication_messages::{DurableOffsets, ReportNumber},
};
use tokio::time::sleep_until;
use tracing::debug;

use super::{
    fetcher::{MAX_WAIT, random_id},
    pipeline_depth::PipelineDepth,
};
use crate::{
    common::RETRY_BACKOFF, partition::fetcher_assignments::LeaderAssignment,
    replication::ReplicationContext,
};

/// The maximum number of partitions in one report.
const PARTITIONS_MAX: usize = 10_000;
/// The timeout for the leader's response to a report.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after a fetch the first keepalive is due. An idle follower fetches again before then.
const KEEPALIVE_AFTER_FETCH: Duration = MAX_WAIT.saturating_add(Duration::from_millis(100));
/// How often a busy follower checks its disk's progress. A late report would make old progress look
/// recent, and keep a follower in the ISR whose every sync exceeds the lag limit.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Sends reports to one leader until the node stops.
pub(crate) async fn run_offset_reporter(
    context: Arc<ReplicationContext>,
    assignment: Arc<LeaderAssignment>,
) {
    let mut reporter = Reporter::new(&context, &assignment);
    let mut in_flight = FuturesUnordered::new();
    loop {
        if let Some(report) = reporter.take_due_report(Instant::now()) {
            in_flight.push(send_report(&context, &assignment, report));
        }
        let wake_at = reporter.wake_at();
        let timer = sleep_until(wake_at.unwrap_or_else(Instant::now).into());
        tokio::select! {
            biased;
            Some(outcome) = in_flight.next() => reporter.on_outcome(outcome, Instant::now()),
            () = assignment.report_due.notified(), if reporter.may_report() => {}
            () = timer, if wake_at.is_some() => {}
        }
    }
}

/// Decides when the next report to one leader is due, and what it has.
struct Reporter<'a> {
    context: &'a ReplicationContext,
    assignment: &'a LeaderAssignment,
    next_number: ReportNumber,
    depth: PipelineDepth,
    /// The number of reports in flight, without keepalives.
    in_flight: usize,
    /// After a report has failed, no offsets are reported until this time.
    paused_until: Option<Instant>,
    failure_backoff: Backoff,
    /// Partitions that are rejected until the leader has newer metadata. They don't delay the
    /// others.
    rejected: Vec<TopicIdPartition>,
    retry_at: Instant,
    retry_backoff: Backoff,
    keepalive_at: Instant,
    /// Whether the disk had work at the last check of its progress.
    is_busy: bool,
    /// The WAL's count of disk operations at that check.
    disk_progress: u64,
    progress_check_at: Instant,
}

/// A report that is about to be sent. One without offsets is a keepalive.
struct Report {
    number: ReportNumber,
    offsets: Vec<DurableOffsets>,
}

/// How the leader has responded to a report.
struct ReportOutcome {
    ids: Vec<TopicIdPartition>,
    /// The result for each of `ids`, or `None` if the request failed.
    results: Option<Vec<Result<Offset, ErrorCode>>>,
}

impl<'a> Reporter<'a> {
    fn new(context: &'a ReplicationContext, assignment: &'a LeaderAssignment) -> Reporter<'a> {
        let now = Instant::now();
        Reporter {
            context,
            assignment,
            next_number: ReportNumber { series: random_id(), number: 0 },
            depth: PipelineDepth::new(assignment.leader),
            in_flight: 0,
            paused_until: None,
            failure_backoff: RETRY_BACKOFF,
            rejected: Vec::new(),
            retry_at: now,
            retry_backoff: RETRY_BACKOFF,
            keepalive_at: now + MAX_WAIT,
            is_busy: false,
            disk_progress: context.wal.disk_progress(),
            progress_check_at: now,
        }
    }

    /// Returns the report or the keepalive that must be sent now, if there is one.
    fn take_due_report(&mut self, now: Instant) -> Option<Report> {
        self.paused_until.take_if(|until| *until <= now);
        if !self.rejected.is_empty() && now >= self.retry_at {
            self.assignment.mark_unreported(mem::take(&mut self.rejected));
        }
        if let Some(fetched_at) = self.assignment.fetched_at() {
            self.keepalive_at = self.keepalive_at.max(fetched_at + KEEPALIVE_AFTER_FETCH);
        }
        let offsets = if self.may_report() { self.take_offsets(now) } else { Vec::new() };
        if !offsets.is_empty() {
            self.in_flight += 1;
        } else if now < self.keepalive_at || !self.assignment.is_following() {
            return None;
        }
        self.keepalive_at = now + MAX_WAIT;
        let number = self.next_number;
        self.next_number.number += 1;
        Some(Report { number, offsets })
    }

    /// Returns whether a report with offsets may be sent now.
    fn may_report(&mut self) -> bool {
        self.paused_until.is_none()
            && self.in_flight < self.depth.current(&self.context.cluster.peers)
    }

    /// Takes the changed offsets. Without any, it repeats one partition's if the disk has made
    /// progress with a backlog.
    fn take_offsets(&mut self, now: Instant) -> Vec<DurableOffsets> {
        let mut offsets = self.assignment.take_durable_offsets(PARTITIONS_MAX);
        if offsets.is_empty() && now < self.progress_check_at {
            return offsets;
        }
        let before = mem::replace(&mut self.disk_progress, self.context.wal.disk_progress());
        self.is_busy = !offsets.is_empty() || self.context.wal.has_backlog();
        if offsets.is_empty() && self.is_busy && self.disk_progress > before {
            offsets.extend(self.assignment.first_durable_offsets());
        }
        self.progress_check_at = now + PROGRESS_INTERVAL;
        offsets
    }

    /// Returns when a report may become due although no offsets change and no response arrives.
    fn wake_at(&mut self) -> Option<Instant> {
        let is_following = self.assignment.is_following();
        let checks_progress = is_following && self.is_busy && self.may_report();
        let times = [
            self.paused_until,
            (!self.rejected.is_empty()).then_some(self.retry_at),
            is_following.then_some(self.keepalive_at),
            checks_progress.then_some(self.progress_check_at),
        ];
        times.into_iter().flatten().min()
    }

    fn on_outcome(&mut self, ReportOutcome { ids, results }: ReportOutcome, now: Instant) {
        let is_keepalive = ids.is_empty();
        if is_keepalive {
            return;
        }
        self.in_flight -= 1;
        let Some(results) = results else {
            self.assignment.mark_unreported(ids);
            // The reports that fail together share one backoff step.
            self.paused_until.get_or_insert_with(|| now + self.failure_backoff.delay());
            return;
        };
        self.failure_backoff.reset();
        let is_retry_scheduled = !self.rejected.is_empty();
        for (id, result) in ids.into_iter().zip(results) {
            if result.is_err_and(is_retriable) {
                self.rejected.push(id);
            }
        }
        if self.rejected.is_empty() {
            self.retry_backoff.reset();
        } else if !is_retry_scheduled {
            self.retry_at = now + self.retry_backoff.delay();
        }
    }
}

/// Sends one report, and waits for the leader's response.
async fn send_report(
    context: &ReplicationContext,
    assignment: &LeaderAssignment,
    Report { number, offsets }: Report,
) -> ReportOutcome {
    let ids = offsets.iter().map(|offsets| offsets.id).collect();
    let Some(broker_epoch) = context.broker_epoch() else {
        return ReportOutcome { ids, results: None };
    };
    let leader = assignment.leader;
    let request = Request::DurableOffsets { broker_epoch, partitions: offsets, number };
    match context.cluster.peers.send(leader, request, Instant::now() + REQUEST_TIMEOUT).await {
        Ok(Response::DurableOffsets(results)) => ReportOutcome { ids, results: Some(results) },
        other => {
            debug!(%leader, ?other,
                "the leader did not accept this follower's report of the offsets that it has \
                 synced to disk"
            );
            ReportOutcome { ids, results: None }
        }
    }
}

/// Returns whether a report may succeed once the leader has newer metadata. A follower in an old
/// epoch doesn't retry, because it will learn of the new epoch.
fn is_retriable(code: ErrorCode) -> bool {
    !matches!(code, ErrorCode::FencedLeaderEpoch | ErrorCode::InvalidRequest)
}
