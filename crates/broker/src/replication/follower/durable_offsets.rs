//! Reports a follower's durable offsets to its leader, immediately and batched over partitions.

use std::{
    convert::Infallible,
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tidelog_peers::{Request, Response};
use tidelog_types::{ErrorCode, Offset, replication_messages::DurableOffsets};
use tokio::time::{sleep, sleep_until};
use tracing::debug;

use super::fetcher::MAX_WAIT;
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

/// Sends reports until the node stops. Offsets that change while one report is in flight go into
/// the next.
///
/// While the follower neither reports nor fetches, it sends an empty report every [`MAX_WAIT`] as a
/// keepalive. A follower with a slow disk can't fetch more, and the leader must not mistake that
/// for a lost connection. Nor can a follower that is receiving a large response, behind which the
/// response to its report waits. So it sends keepalives during that wait too.
///
/// The leader takes any other report as progress. So while the WAL works through a backlog that
/// delays this leader's records, the follower repeats one partition's offsets after each step.
pub(crate) async fn run_offset_reporter(
    context: Arc<ReplicationContext>,
    assignment: Arc<LeaderAssignment>,
) {
    let (mut failure_backoff, mut retry_backoff) = (RETRY_BACKOFF, RETRY_BACKOFF);
    // Partitions that are rejected until the leader has newer metadata. They don't delay the
    // others.
    let (mut rejected, mut retry_at) = (Vec::new(), Instant::now());
    let mut keepalive_at = Instant::now() + MAX_WAIT;
    let (mut reported_progress, mut repeat_at) = (context.wal.disk_progress(), Instant::now());
    let mut is_busy = false;
    loop {
        let mut offsets = assignment.take_durable_offsets(PARTITIONS_MAX);
        if !offsets.is_empty() || Instant::now() >= repeat_at {
            let before = mem::replace(&mut reported_progress, context.wal.disk_progress());
            is_busy = !offsets.is_empty() || context.wal.has_backlog();
            if offsets.is_empty() && is_busy && reported_progress > before {
                offsets.extend(assignment.first_durable_offsets());
            }
            repeat_at = Instant::now() + PROGRESS_INTERVAL;
        }
        let is_following = assignment.is_following();
        if let Some(fetched_at) = assignment.fetched_at() {
            keepalive_at = keepalive_at.max(fetched_at + KEEPALIVE_AFTER_FETCH);
        }
        if offsets.is_empty() && !(is_following && Instant::now() >= keepalive_at) {
            let wake_at = if is_busy { keepalive_at.min(repeat_at) } else { keepalive_at };
            tokio::select! {
                biased;
                () = assignment.report_due.notified() => {}
                () = sleep_until(retry_at.into()), if !rejected.is_empty() => {
                    assignment.mark_unreported(mem::take(&mut rejected));
                }
                () = sleep_until(wake_at.into()), if is_following => {}
            }
            continue;
        }
        keepalive_at = Instant::now() + MAX_WAIT;
        let ids: Vec<_> = offsets.iter().map(|offsets| offsets.id).collect();
        let results = tokio::select! {
            biased;
            results = context.send_durable_offsets(&assignment, offsets) => results,
            never = context.send_keepalives(&assignment) => match never {},
        };
        let Some(results) = results else {
            assignment.mark_unreported(ids);
            sleep(failure_backoff.delay()).await;
            continue;
        };
        failure_backoff.reset();
        let retriable =
            ids.into_iter().zip(results).filter(|(_, result)| result.is_err_and(is_retriable));
        let retriable: Vec<_> = retriable.map(|(id, _)| id).collect();
        match (rejected.is_empty(), retriable.is_empty()) {
            (true, true) => retry_backoff.reset(),
            (true, false) => retry_at = Instant::now() + retry_backoff.delay(),
            (false, _) => {}
        }
        rejected.extend(retriable);
    }
}

impl ReplicationContext {
    /// Sends a keepalive every [`MAX_WAIT`], without waiting for the responses. If nothing arrives
    /// from the leader, the connection fails within a second, so the leader notices a cut link.
    async fn send_keepalives(&self, assignment: &LeaderAssignment) -> Infallible {
        let mut in_flight = FuturesUnordered::new();
        let mut keepalive_at = Instant::now() + MAX_WAIT;
        loop {
            tokio::select! {
                biased;
                Some(_) = in_flight.next() => {}
                () = sleep_until(keepalive_at.into()) => {
                    in_flight.push(self.send_durable_offsets(assignment, Vec::new()));
                    keepalive_at = Instant::now() + MAX_WAIT;
                }
            }
        }
    }

    /// Sends one report. Returns the leader's result for each partition, or `None` if the request
    /// failed.
    async fn send_durable_offsets(
        &self,
        assignment: &LeaderAssignment,
        offsets: Vec<DurableOffsets>,
    ) -> Option<Vec<Result<Offset, ErrorCode>>> {
        let request =
            Request::DurableOffsets { broker_epoch: self.broker_epoch()?, partitions: offsets };
        match self
            .cluster
            .peers
            .send(assignment.leader, request, Instant::now() + REQUEST_TIMEOUT)
            .await
        {
            Ok(Response::DurableOffsets(results)) => Some(results),
            other => {
                let leader = assignment.leader;
                debug!(%leader, ?other,
                    "the leader did not accept this follower's report of the offsets that it has \
                     synced to disk"
                );
                None
            }
        }
    }
}

/// Returns whether a report may succeed once the leader has newer metadata. A follower in an old
/// epoch doesn't retry, because it will learn of the new epoch.
fn is_retriable(code: ErrorCode) -> bool {
    !matches!(code, ErrorCode::FencedLeaderEpoch | ErrorCode::InvalidRequest)
}
