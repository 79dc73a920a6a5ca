//! The replica fetcher, which fetches all partitions that this broker follows from one leader.
//!
//! One long-poll request is in flight to a near leader, and several to a distant one. Responses are
//! applied in the order of their requests. One more request is sent only to report changed
//! partitions, and ends the wait of the others. A request is replaced once its records are queued
//! in the WAL and that has capacity for more, so the disk sets the pace. Truncations read the disk,
//! so they run in the background and don't delay other partitions.

use std::{
    collections::{BTreeSet, HashMap, HashSet, VecDeque},
    future::{pending, poll_fn},
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_base::Backoff;
use tidelog_peers::{OffsetsQuery, Request, Response, RpcError};
use tidelog_replica::{LeaderLogCheck, LeaderLogVerdict};
use tidelog_types::{
    BrokerEpoch, ErrorCode, TopicIdPartition,
    replication_messages::{
        FetchOutcome, FetchPipeline, FetchPosition, FetchRecords, FetchedPartition, RepairRequest,
    },
    retention_hold::{HoldFact, HoldReport},
};
use tidelog_wal::{Reservation, ReserveTicket, StorageError};
use tokio::{
    sync::watch,
    task::{JoinError, JoinHandle, JoinSet},
    time::{sleep, sleep_until},
};
use tracing::{debug, warn};

use super::{
    pipeline_depth::PipelineDepth,
    repair::{FetchMode, NextFetch},
};
use crate::{
    common::RETRY_BACKOFF,
    common::spawn_blocking::spawn_blocking,
    partition::{
        ApplyError, ApplyOutcome, Partition,
        fetcher_assignments::LeaderAssignment,
        replication_throttle::{Throttles, is_copying},
        truncation::save_before_fetches,
    },
    replication::{ReplicationContext, response_bytes_max},
};

/// How long the leader waits for records before it responds.
pub(crate) const MAX_WAIT: Duration = Duration::from_millis(500);
/// The timeout for a fetch response, in addition to the leader's wait.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the leader's log start offsets. No fetch begins meanwhile.
const LOG_STARTS_TIMEOUT: Duration = Duration::from_secs(2);
/// The response size limit after an idle period, in bytes. It doubles while responses are full.
const WINDOW_MIN: usize = 64 << 10;
/// Backoff for a partition whose leader epoch is ahead of the published metadata.
const METADATA_BACKOFF: Duration = Duration::from_millis(10);
/// Backoff after a failed request for the leader's producer state.
const STATE_BACKOFF: Duration = Duration::from_millis(100);
/// How often a partition checks whether its log has restarted at the remote end, or has saved its
/// producer state.
const RESTART_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time until a throttled partition notices a new rate, or that it is in sync.
const THROTTLE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// How often a follower with a low disk reports that to its leader.
const LOW_DISK_INTERVAL: Duration = Duration::from_secs(5);
/// The most partitions in one such report.
const LOW_DISK_PARTITIONS_MAX: usize = 2_000;
/// A placeholder request number for a position that has not been sent yet.
const UNSENT: u64 = u64::MAX;

/// The state of this broker's fetch session with one leader.
pub(crate) struct Fetcher {
    context: Arc<ReplicationContext>,
    assignment: Arc<LeaderAssignment>,
    partitions: HashMap<TopicIdPartition, PartitionFetchState>,
    /// The partitions whose fetch position the next request must send: new ones and repositioned
    /// ones.
    to_send: BTreeSet<TopicIdPartition>,
    to_remove: Vec<TopicIdPartition>,
    /// The partitions that are backing off, ordered by when they resume. The leader returned an
    /// error, applying the response failed, or they are throttled. An entry counts only if it
    /// matches the partition's `delayed_until`.
    delayed: BTreeSet<(Instant, TopicIdPartition)>,
    /// The responses that are applied in the background because they need the disk, mostly
    /// truncations.
    background: JoinSet<(TopicIdPartition, Result<ApplyOutcome, ApplyError>)>,
    /// The partitions that have a response in `background`.
    busy: HashSet<TopicIdPartition>,
    partition_backoff: Backoff,
    /// The backoff between failed sessions.
    session_backoff: Backoff,
    /// The broker epoch under which this session fetches.
    broker_epoch: Option<BrokerEpoch>,
    session: u64,
    number: u64,
    in_flight: VecDeque<InFlightFetch>,
    depth: PipelineDepth,
    /// The size limit of the next response, in bytes.
    window: usize,
    low_disk_reported_at: Option<Instant>,
}

/// The fetch state of one partition.
struct PartitionFetchState {
    partition: Arc<Partition>,
    /// The number of the request that sent the current position. Responses to earlier requests are
    /// stale.
    since: u64,
    /// Whether the leader has accepted the position, so that it counts this follower's durable
    /// offsets.
    is_accepted: bool,
    mode: FetchMode,
    /// The end of the partition's latest backoff, until its position is sent again.
    delayed_until: Option<Instant>,
}

impl PartitionFetchState {
    /// Marks the position as neither sent nor accepted.
    fn reset(&mut self) {
        (self.since, self.is_accepted) = (UNSENT, false);
    }
}

/// A fetch request in flight. Dropping it aborts the request.
struct InFlightFetch {
    response: JoinHandle<Result<Response, RpcError>>,
    /// Whether it ends the wait of the earlier requests.
    has_changes: bool,
}

impl Drop for InFlightFetch {
    fn drop(&mut self) {
        self.response.abort();
    }
}

/// The reason why a fetch session ended.
#[derive(Debug, thiserror::Error)]
enum SessionFailure {
    #[error(transparent)]
    Request(#[from] RpcError),
    #[error("the leader refused: {message} ({code:?})")]
    Rejected { code: ErrorCode, message: String },
    #[error("the leader sent an unexpected response: {0}")]
    Other(String),
    #[error("cannot reserve WAL space for fetched records: {0}")]
    Storage(#[from] StorageError),
    #[error("this broker isn't registered")]
    Unregistered,
}

/// Runs the fetcher for one leader until the node stops.
pub(crate) async fn run_fetcher(
    context: Arc<ReplicationContext>,
    assignment: Arc<LeaderAssignment>,
) {
    let mut fetcher = Fetcher::new(context, Arc::clone(&assignment));
    loop {
        if let Err(lost) = fetcher.step().await {
            fetcher.reset_session();
            debug!(leader = %assignment.leader, %lost, "restarting the replica fetch session");
            if matches!(lost, SessionFailure::Storage(StorageError::DiskFull { .. })) {
                fetcher.follow_log_starts().await;
            }
            let retry_at = Instant::now() + fetcher.session_backoff.delay();
            tokio::select! {
                biased;
                () = sleep_until(retry_at.into()) => {}
                () = assignment.changed.notified() => {} // this leader's partitions have changed
            }
        }
    }
}

impl Fetcher {
    fn new(context: Arc<ReplicationContext>, assignment: Arc<LeaderAssignment>) -> Fetcher {
        Fetcher {
            depth: PipelineDepth::new(assignment.leader),
            context,
            assignment,
            partitions: HashMap::new(),
            to_send: BTreeSet::new(),
            to_remove: Vec::new(),
            delayed: BTreeSet::new(),
            background: JoinSet::new(),
            busy: HashSet::new(),
            partition_backoff: RETRY_BACKOFF,
            session_backoff: RETRY_BACKOFF,
            broker_epoch: None,
            session: random_id(),
            number: 0,
            in_flight: VecDeque::new(),
            window: WINDOW_MIN,
            low_disk_reported_at: None,
        }
    }

    /// Starts a new session, whose first request lists every partition.
    fn reset_session(&mut self) {
        self.in_flight.clear();
        self.to_remove.clear();
        self.delayed.clear();
        self.to_send = self.partitions.keys().copied().collect();
        self.partitions.values_mut().for_each(PartitionFetchState::reset);
        (self.session, self.number, self.window) = (random_id(), 0, WINDOW_MIN);
    }

    /// Does one step: sends a request, applies a response, or waits for a reason to send one.
    async fn step(&mut self) -> Result<(), SessionFailure> {
        self.apply_assignments();
        let registered = self.context.broker_epoch();
        if self.broker_epoch.is_some() && self.broker_epoch != registered {
            self.reset_session(); // the leader tracks a follower by its broker epoch
            self.partitions.values_mut().for_each(|state| state.mode = FetchMode::Undecided);
        }
        self.broker_epoch = registered;
        if self.is_fetch_due() {
            return self.send_fetch().await;
        }
        let assignment = Arc::clone(&self.assignment);
        let retry_at = self.delayed.first().map(|(until, _)| *until);
        let response = tokio::select! {
            biased;
            response = oldest_response(&mut self.in_flight) => response,
            Some(Ok((id, outcome))) = self.background.join_next() => {
                self.on_applied_in_background(id, outcome);
                return Ok(());
            }
            () = assignment.changed.notified() => return Ok(()),
            () = sleep_until(retry_at.unwrap_or_else(Instant::now).into()),
                if retry_at.is_some() =>
            {
                self.resume_delayed();
                return Ok(());
            }
        };
        let number = self.number - self.in_flight.len() as u64;
        self.in_flight.pop_front();
        match response {
            Ok(Ok(Response::Fetched(fetched))) => {
                assignment.on_response();
                self.apply_response(number, fetched).await
            }
            Ok(Ok(Response::Rejected { code, message })) => {
                Err(SessionFailure::Rejected { code, message })
            }
            Ok(Ok(other)) => Err(SessionFailure::Other(format!("{other:?}"))),
            Ok(Err(error)) => Err(error.into()),
            Err(error) => Err(SessionFailure::Other(error.to_string())),
        }
    }

    fn has_changes(&self) -> bool {
        !self.to_send.is_empty() || !self.to_remove.is_empty()
    }

    /// Returns whether the next request should be sent now.
    fn is_fetch_due(&mut self) -> bool {
        if self.has_changes() {
            // A request with changes brings all earlier responses back within a round trip.
            let is_draining = self.in_flight.iter().skip(1).any(|fetch| fetch.has_changes);
            return !is_draining;
        }
        if self.partitions.is_empty() {
            return false;
        }
        // The leader rejects a request that overtakes the first one of its session.
        let has_leader_responded = self.number > self.in_flight.len() as u64;
        let peers = &self.context.cluster.peers;
        let depth = if has_leader_responded { self.depth.current(peers) } else { 1 };
        self.in_flight.len() < depth
    }

    /// Adopts the leader's log start offsets without a fetch. So a trim or the leader's retention
    /// also frees a disk that is too full for fetched records.
    async fn follow_log_starts(&self) {
        let mut followed = Vec::new();
        let mut queries = Vec::new();
        for PartitionFetchState { partition, .. } in self.partitions.values() {
            let Some(position) = partition.position() else { continue };
            followed.push((partition, position.leader_epoch));
            queries.push(OffsetsQuery { id: position.id, search_from: None });
        }
        let deadline = Instant::now() + LOG_STARTS_TIMEOUT;
        let peers = &self.context.cluster.peers;
        let response = peers.send(self.assignment.leader, Request::LogOffsets(queries), deadline);
        // The next failed session repeats the request.
        let Ok(Response::LogOffsets(results)) = response.await else { return };
        for ((partition, leader_epoch), offsets) in followed.into_iter().zip(results) {
            if let Some(offsets) = offsets {
                partition.follow_log_start(leader_epoch, offsets.log_start_offset);
            }
        }
    }

    /// Applies the changes to the set of partitions that are followed at this leader.
    fn apply_assignments(&mut self) {
        for (id, partition) in self.assignment.take_changes() {
            match partition {
                Some(partition) => {
                    self.partition_backoff.reset();
                    let mode = self.partitions.remove(&id).map(|state| state.mode);
                    let state = PartitionFetchState {
                        partition,
                        since: UNSENT,
                        is_accepted: false,
                        mode: mode.unwrap_or_default(),
                        delayed_until: None,
                    };
                    self.partitions.insert(id, state);
                    self.to_send.insert(id);
                }
                None => {
                    self.partitions.remove(&id);
                    self.to_send.remove(&id);
                    self.to_remove.push(id);
                }
            }
        }
    }

    async fn send_fetch(&mut self) -> Result<(), SessionFailure> {
        let broker_epoch = self.broker_epoch.ok_or(SessionFailure::Unregistered)?;
        self.report_low_disk();
        // Only wait for WAL memory. Holding it during a long poll would take it from local
        // producers.
        drop(self.context.reserve(self.window as u64).await?);
        let has_changes = self.has_changes();
        let positions = self.take_positions();
        let pending_responses = self.in_flight.len() as u32;
        // A near leader mostly has no earlier response, which saves computing their limit.
        let pending_bytes_max = if pending_responses > 0 { self.context.window_max() } else { 0 };
        let request = FetchRecords {
            broker_epoch,
            session: self.session,
            number: self.number,
            positions,
            removed: std::mem::take(&mut self.to_remove),
            bytes_max: self.window as u32,
            wait_ms: MAX_WAIT.as_millis() as u32,
            pipeline: FetchPipeline {
                waits_its_turn: !has_changes,
                pending_responses,
                pending_bytes_max: pending_bytes_max as u32,
            },
        };
        self.number += 1;
        self.assignment.on_fetch();
        let (cluster, leader) = (Arc::clone(&self.context.cluster), self.assignment.leader);
        let response = tokio::spawn(async move {
            // On an idle leader, each earlier request takes its whole wait first.
            let deadline = Instant::now() + MAX_WAIT * (pending_responses + 1) + REQUEST_TIMEOUT;
            cluster.peers.send(leader, Request::Fetch(request), deadline).await
        });
        self.in_flight.push_back(InFlightFetch { response, has_changes });
        Ok(())
    }

    /// Returns the positions that the next fetch sends. A partition that can't be fetched yet is
    /// delayed, or starts the background work that it needs first.
    fn take_positions(&mut self) -> Vec<FetchPosition> {
        let mut positions = Vec::with_capacity(self.to_send.len());
        for id in std::mem::take(&mut self.to_send) {
            let state = self.partitions.get_mut(&id).filter(|_| !self.busy.contains(&id));
            let Some(state) = state else { continue };
            let partition = Arc::clone(&state.partition);
            // If the partition is no longer a follower, an assignment change arrives soon.
            let Some(own) = partition.position() else { continue };
            match state.mode.next_fetch(&self.context, &partition, own) {
                NextFetch::From(_)
                    if partition.defer_fetch() || partition.awaits_state_snapshot() =>
                {
                    self.delay(id, Instant::now() + RESTART_CHECK_INTERVAL);
                }
                NextFetch::From(position)
                    if position == own && partition.lacks_log_start_state() =>
                {
                    self.copy_state_in_background(partition, own);
                }
                NextFetch::From(position) => {
                    state.since = self.number;
                    state.delayed_until = None;
                    positions.push(position);
                }
                NextFetch::Later => self.delay(id, Instant::now() + METADATA_BACKOFF),
                NextFetch::AfterDiscard(check) => self.discard_in_background(partition, check),
            }
        }
        positions
    }

    /// Makes the leader suspend the grace of late records, while this broker's disk is low.
    fn report_low_disk(&mut self) {
        if !self.context.wal.lacks_room_for_grace() {
            return;
        }
        let now = Instant::now();
        if self.low_disk_reported_at.is_some_and(|at| now < at + LOW_DISK_INTERVAL) {
            return;
        }
        self.low_disk_reported_at = Some(now);
        let late = self.partitions.iter().filter(|(_, state)| state.partition.has_only_grace());
        let reports = late.map(|(id, _)| HoldReport { id: *id, fact: HoldFact::DiskLow });
        let reports = Vec::from_iter(reports);
        let (cluster, leader) = (Arc::clone(&self.context.cluster), self.assignment.leader);
        tokio::spawn(async move {
            for chunk in reports.chunks(LOW_DISK_PARTITIONS_MAX) {
                let request = Request::ReportHolds(chunk.into());
                // The next report replaces a lost one.
                let _ = cluster.peers.send(leader, request, now + LOW_DISK_INTERVAL).await;
            }
        });
    }

    /// Applies a fetch response to each partition, so that one group commit can sync it all.
    async fn apply_response(
        &mut self,
        number: u64,
        fetched: Vec<FetchedPartition>,
    ) -> Result<(), SessionFailure> {
        let bytes = fetched.iter().map(FetchedPartition::bytes).sum::<usize>();
        self.context.metrics.replication.bytes_in.inc_by(bytes as u64);
        let mut reservation = self.context.reserve(bytes as u64).await?;
        self.session_backoff.reset();
        let context = Arc::clone(&self.context);
        let apply = |reservation: &mut _| self.apply_partitions(number, fetched, reservation);
        match bytes {
            0 => apply(&mut reservation), // the WAL writer of an idle node stays asleep
            _ => context.wal.append_together(reservation, apply),
        }
        self.adapt_window(bytes);
        Ok(())
    }

    fn apply_partitions(
        &mut self,
        number: u64,
        fetched: Vec<FetchedPartition>,
        reservation: &mut Reservation,
    ) {
        let mut retry_at = None;
        let mut need_disk = Vec::new();
        for fetched in fetched {
            let id = fetched.id;
            let Some(state) = self.partitions.get_mut(&id) else { continue };
            if number < state.since {
                continue;
            }
            let partition = Arc::clone(&state.partition);
            let throttled = match fetched.bytes() {
                0 => None,
                bytes => self.context.throttled_until(id, bytes),
            };
            if let Some(verdict) = state.mode.on_response(&partition, &fetched.outcome) {
                self.continue_check(id, verdict, throttled);
                continue;
            }
            if let FetchOutcome::Rejected(code) = fetched.outcome {
                self.report_rejection(id, &partition, code);
                self.back_off(id, &mut retry_at);
                continue;
            }
            if partition.needs_disk(&fetched.outcome) {
                // A response can have several parts for one partition. The log accepts offset gaps,
                // so a later part must not be appended before this one.
                state.reset();
                need_disk.push((partition, fetched));
                continue;
            }
            let committed = match fetched.outcome {
                FetchOutcome::Records { high_watermark, .. } => Some(high_watermark),
                _ => None,
            };
            match partition.apply_fetch(fetched, reservation) {
                Ok(ApplyOutcome::Appended) => self.on_accepted(id),
                Ok(ApplyOutcome::Ignored) => {}
                Ok(ApplyOutcome::FetchFrom(_)) => self.resend_position(id),
                Err(error) => {
                    warn!(
                        partition = partition.log().name(), %error,
                        "cannot append the records fetched from the leader"
                    );
                    self.to_remove.push(id);
                    self.back_off(id, &mut retry_at);
                    continue;
                }
            }
            // The leader may already wait for a follower that has all committed records.
            let is_behind = || committed > Some(partition.log().log_end_offset());
            let paused = || is_behind().then(|| self.context.paused_until(id)).flatten();
            if let Some(until) = throttled.or_else(paused) {
                self.pause(id, until);
            }
        }
        self.apply_in_background(need_disk);
    }

    fn report_rejection(&self, id: TopicIdPartition, partition: &Partition, code: ErrorCode) {
        let name = partition.log().name();
        debug!(partition = name, ?code, "the leader rejected the partition's fetch");
        // Restored metadata can be older than the log.
        if let Some(position) = partition.position()
            && position.last_fetched_epoch > position.leader_epoch
        {
            self.context.replicas.conflicts().report(id, position.leader_epoch);
        }
    }

    /// Delays a partition that has failed. All those of one response share `retry_at`, so that they
    /// take one backoff step together.
    fn back_off(&mut self, id: TopicIdPartition, retry_at: &mut Option<Instant>) {
        let retry_at =
            retry_at.get_or_insert_with(|| Instant::now() + self.partition_backoff.delay());
        self.delay(id, *retry_at);
    }

    /// Takes the next step in a damaged follower's check of the leader's log.
    fn continue_check(
        &mut self,
        id: TopicIdPartition,
        verdict: LeaderLogVerdict,
        throttled_until: Option<Instant>,
    ) {
        let until = match (verdict, throttled_until) {
            (LeaderLogVerdict::Retry, _) => Instant::now() + self.partition_backoff.delay(),
            (_, Some(until)) => until,
            (LeaderLogVerdict::Continue, None) => return,
            (_, None) => return self.resend_position(id),
        };
        self.to_remove.push(id);
        self.delay(id, until);
    }

    /// Applies these responses on blocking threads. Each partition's new position is sent to the
    /// leader afterwards.
    fn apply_in_background(&mut self, responses: Vec<(Arc<Partition>, FetchedPartition)>) {
        let mut current = Vec::new();
        for (partition, fetched) in responses {
            match self.context.prepare_truncation(&partition, fetched.leader_epoch) {
                true => current.push((partition, fetched)),
                false => self.resend_position(fetched.id),
            }
        }
        if current.is_empty() {
            return;
        }
        // A failover can truncate thousands of partitions, whose copies then share their syncs. The
        // channel closes when those are done.
        let (saving, saved) = watch::channel(());
        let together = current.clone();
        spawn_blocking(move || {
            save_before_fetches(&together);
            drop(saving);
        });
        for (partition, fetched) in current {
            let (context, mut saved) = (Arc::clone(&self.context), saved.clone());
            self.run_in_background(fetched.id, async move {
                let _ = saved.changed().await;
                let outcome = apply_blocking(&context, &partition, fetched.clone()).await?;
                if !partition.awaits_state_snapshot() {
                    return Ok(outcome);
                }
                // The log has restarted at the response's first batch. That is below the leader's
                // log start, so no fetch could get the batch again.
                while partition.awaits_state_snapshot() && partition.position().is_some() {
                    sleep(RESTART_CHECK_INTERVAL).await;
                }
                apply_blocking(&context, &partition, fetched).await
            });
        }
    }

    fn discard_in_background(&mut self, partition: Arc<Partition>, check: LeaderLogCheck) {
        let id = partition.id();
        if !self.context.prepare_truncation(&partition, check.position().leader_epoch) {
            return self.delay(id, Instant::now() + METADATA_BACKOFF);
        }
        self.run_in_background(id, on_blocking_thread(move || partition.discard_log(&check)));
    }

    /// Requests the producer state for a log that has restarted at the leader's log start. The
    /// partition doesn't fetch meanwhile, so it can't join the ISR without that state.
    fn copy_state_in_background(&mut self, partition: Arc<Partition>, position: FetchPosition) {
        let (cluster, leader) = (Arc::clone(&self.context.cluster), self.assignment.leader);
        let request = RepairRequest::for_state_below(position.id, position.fetch_offset);
        self.run_in_background(position.id, async move {
            let deadline = Instant::now() + REQUEST_TIMEOUT;
            match cluster.peers.send(leader, Request::Repair(request), deadline).await {
                Ok(Response::Repair(response)) => {
                    partition.adopt_log_start_state(position, &response)
                }
                failed => {
                    debug!(
                        partition = partition.log().name(),
                        ?failed,
                        "got no producer state from the leader"
                    );
                    sleep(STATE_BACKOFF).await;
                }
            }
            Ok(ApplyOutcome::FetchFrom(position))
        });
    }

    fn run_in_background(
        &mut self,
        id: TopicIdPartition,
        work: impl Future<Output = Result<ApplyOutcome, ApplyError>> + Send + 'static,
    ) {
        if let Some(state) = self.partitions.get_mut(&id) {
            state.reset();
        }
        self.busy.insert(id);
        self.background.spawn(async move { (id, work.await) });
    }

    fn on_applied_in_background(
        &mut self,
        id: TopicIdPartition,
        outcome: Result<ApplyOutcome, ApplyError>,
    ) {
        self.busy.remove(&id);
        match outcome {
            // Resend the position in any case: the leader epoch may have changed meanwhile.
            Ok(_) => self.resend_position(id),
            Err(error) => {
                if let ApplyError::LeaderLacksRecords { leader_epoch, .. } = error {
                    self.context.replicas.conflicts().report(id, leader_epoch);
                }
                // `Closed` is expected: the node is stopping, or the replica was removed.
                if !matches!(error, ApplyError::Storage(StorageError::Closed)) {
                    warn!(
                        partition = self.context.partition_name(id), %error,
                        "cannot apply the leader's fetch response"
                    );
                }
                self.to_remove.push(id);
                let retry_at = Instant::now() + self.partition_backoff.delay();
                self.delay(id, retry_at);
            }
        }
    }

    /// Marks a position as accepted, and reports the durable offsets, which the leader doesn't know
    /// yet.
    fn on_accepted(&mut self, id: TopicIdPartition) {
        let Some(state) = self.partitions.get_mut(&id) else { return };
        if !std::mem::replace(&mut state.is_accepted, true) {
            self.partition_backoff.reset();
            self.assignment.mark_unreported([id]);
        }
    }

    /// Includes a partition's fetch position in the next request.
    fn resend_position(&mut self, id: TopicIdPartition) {
        if let Some(state) = self.partitions.get_mut(&id) {
            state.reset();
            self.to_send.insert(id);
        }
    }

    /// Delays fetching a partition until `until`.
    fn delay(&mut self, id: TopicIdPartition, until: Instant) {
        if let Some(state) = self.partitions.get_mut(&id) {
            state.reset();
            state.delayed_until = Some(until);
            self.delayed.insert((until, id));
        }
    }

    /// Stops fetching a partition until `until`. Its records that are already in flight are still
    /// applied and charged to its throttles, because the link would otherwise carry them twice.
    fn pause(&mut self, id: TopicIdPartition, until: Instant) {
        let Some(state) = self.partitions.get_mut(&id) else { return };
        if state.delayed_until.replace(until).is_none() {
            self.to_remove.push(id);
        }
        self.delayed.insert((until, id));
    }

    /// Resumes fetching the partitions whose delay has passed, unless they are still throttled.
    fn resume_delayed(&mut self) {
        let now = Instant::now();
        while let Some(&(until, id)) = self.delayed.first().filter(|(until, _)| *until <= now) {
            self.delayed.pop_first();
            if self.partitions.get(&id).is_none_or(|state| state.delayed_until != Some(until)) {
                continue;
            }
            match self.context.throttled_until(id, 0).or(self.context.paused_until(id)) {
                Some(until) => self.delay(id, until),
                None => self.resend_position(id),
            }
        }
    }

    /// Adapts the response size limit. A full response means that the leader has more.
    fn adapt_window(&mut self, bytes: usize) {
        self.window = match bytes {
            _ if bytes >= self.window => (self.window * 2).min(self.context.window_max()),
            _ if bytes < self.window / 4 => (self.window / 2).max(WINDOW_MIN),
            _ => self.window,
        };
    }
}

async fn apply_blocking(
    context: &ReplicationContext,
    partition: &Arc<Partition>,
    fetched: FetchedPartition,
) -> Result<ApplyOutcome, ApplyError> {
    let mut reservation = context.reserve(fetched.bytes() as u64).await?;
    let partition = Arc::clone(partition);
    on_blocking_thread(move || partition.apply_fetch(fetched, &mut reservation)).await
}

async fn on_blocking_thread(
    work: impl FnOnce() -> Result<ApplyOutcome, ApplyError> + Send + 'static,
) -> Result<ApplyOutcome, ApplyError> {
    // The blocking task panicked, or the node is stopping.
    spawn_blocking(work).await.unwrap_or(Err(ApplyError::Storage(StorageError::Closed)))
}

/// Waits for the response to the oldest request in flight.
async fn oldest_response(
    in_flight: &mut VecDeque<InFlightFetch>,
) -> Result<Result<Response, RpcError>, JoinError> {
    match in_flight.front_mut() {
        Some(first) => (&mut first.response).await,
        None => pending().await,
    }
}

impl ReplicationContext {
    /// Returns the largest response size limit. A few responses must fit into the WAL queue
    /// alongside producers' records, and those of all leaders into the fetch memory.
    pub(crate) fn window_max(&self) -> usize {
        let leaders = self.image.load().cluster().alive().count().saturating_sub(1);
        (self.queue_bytes_max / 4).max(WINDOW_MIN).min(response_bytes_max(leaders))
    }

    /// Reserves WAL queue memory, waiting in the same queue as producers.
    async fn reserve(&self, bytes: u64) -> Result<Reservation, StorageError> {
        let mut ticket = ReserveTicket::default();
        poll_fn(|context| self.wal.poll_reserve(&mut ticket, bytes, context.waker())).await
    }

    /// Returns when to check again if a replica outside the ISR must leave the WAL's memory to the
    /// others, or if a new replica must leave the disk to them.
    fn paused_until(&self, id: TopicIdPartition) -> Option<Instant> {
        let image = self.image.load();
        let state = image.topics().partition(id).filter(|state| !state.isr.contains(&self.me))?;
        let must_wait = self.wal.is_spill_congested()
            || (state.is_copying_to(self.me) && self.wal.room_for_copies() == Some(0));
        must_wait.then(|| Instant::now() + THROTTLE_CHECK_INTERVAL)
    }

    /// Charges fetched bytes to a partition's throttles. If it may not fetch now, returns when to
    /// check again.
    fn throttled_until(&self, id: TopicIdPartition, bytes: usize) -> Option<Instant> {
        let Throttles { follower, reassignment_in, .. } = self.replicas.throttles();
        let is_listed = follower.is_limited()
            && self.replicas.topics().with_id(id.topic_id).is_some_and(|topic| {
                let named = &topic.settings.follower_replication_throttled_replicas;
                named.contains(id.partition, self.me)
            })
            && !self.is_in_sync(id); // producers wait for such a replica
        let is_copying =
            reassignment_in.is_limited() && is_copying(&self.image.load(), id, self.me);
        let throttles = [is_listed.then_some(follower), is_copying.then_some(reassignment_in)];
        let delays = throttles.into_iter().flatten().filter_map(|throttle| {
            let now = self.clock.elapsed();
            throttle.spend(bytes, now);
            Some(throttle.blocked_until(now)? - now)
        });
        Some(Instant::now() + delays.max()?.min(THROTTLE_CHECK_INTERVAL))
    }

    fn is_in_sync(&self, id: TopicIdPartition) -> bool {
        let image = self.image.load();
        image.topics().partition(id).is_some_and(|state| state.isr.contains(&self.me))
    }
}

/// Returns a random id for a fetch session or a series of reports.
pub(super) fn random_id() -> u64 {
    uuid::Uuid::new_v4().as_u64_pair().0
}
