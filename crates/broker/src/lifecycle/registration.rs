//! A broker's lifecycle: it registers, sends heartbeats, and registers again if the controller has
//! dropped its registration.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use tidelog_metadata::{RegisterBrokerRequest, encode_registration};
use tidelog_peers::{Heartbeat, Request, Response, RpcError};
use tidelog_types::{
    BrokerEpoch, ErrorCode, TopicIdPartition,
    replication_messages::{BrokenLinks, DiskReport},
};
use tidelog_wal::{StorageError, Wal};
use tokio::time::{sleep, sleep_until, timeout};
use tracing::{error, info, warn};

use super::{Cluster, lease::LeaseGrant};
use crate::{
    common::spawn_blocking,
    config::heartbeat_fencing_timeouts::HEARTBEATS_PER_TIMEOUT,
    lifecycle::startup_signal::{MetadataLoopError, StartupSignal},
    metrics::BrokerMetrics,
    partition::replica_manager::ReplicaManager,
};

/// How long registration tries to reach a controller before it logs a warning.
const REGISTER_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff before retrying a rejected registration.
const REGISTER_BACKOFF: Duration = Duration::from_millis(200);
/// The heartbeat interval of a broker that waits to be unfenced.
const FENCED_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between checks whether the Raft leader has changed.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time between two checks whether a link to another broker has gone down or up, in a small
/// cluster.
const LINK_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the renewal of an expired lease waits for the metadata to catch up. After that, the
/// next heartbeat retries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(250);
/// The heartbeat timeout during shutdown. It is short because all nodes may be stopping together.
const SHUTDOWN_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of session timeouts after which a retriable rejection becomes fatal. By then a
/// conflicting registration would have expired, so its broker must be alive.
const REJECTED_SESSIONS_MAX: u32 = 4;

/// Registers this broker with the controller and sends its heartbeats.
pub(crate) struct LifecycleManager {
    pub cluster: Arc<Cluster>,
    pub registration: RegisterBrokerRequest,
    pub startup: Arc<StartupSignal>,
    pub wal: Wal,
    pub metrics: Arc<BrokerMetrics>,
    pub replicas: Arc<ReplicaManager>,
    pub heartbeat_interval: Duration,
    pub session: Duration,
    pub sync_timeout: Duration,
}

/// Registers the broker and sends heartbeats until it shuts down. Returns whether the controller
/// has confirmed the handover.
pub(crate) async fn keep_registered(manager: LifecycleManager) -> bool {
    let registration = encode_registration(&manager.registration);
    while let Some(broker_epoch) = manager.register(&registration).await {
        match manager.run_heartbeats(broker_epoch).await {
            SessionEnd::HandedOver => return true,
            SessionEnd::ShutDown => return false,
            SessionEnd::Unregistered => {}
        }
    }
    false
}

/// The reason why the heartbeat loop ended.
#[derive(Debug, PartialEq, Eq)]
enum SessionEnd {
    /// The controller has moved the leaderships that it could, and has fenced this broker.
    HandedOver,
    /// This broker shuts down without that confirmation.
    ShutDown,
    /// The controller no longer has this registration.
    Unregistered,
}

impl LifecycleManager {
    /// Registers this broker, with retries. Returns `None` if the controller rejects it for good.
    async fn register(&self, registration: &Bytes) -> Option<BrokerEpoch> {
        let mut failures = FailureLog::default();
        loop {
            let request = Request::Register(registration.clone());
            let deadline = Instant::now() + REGISTER_TIMEOUT;
            let Some(response) = self.send_to_controller(request, deadline).await else { continue };
            match response {
                Ok(Response::Registered { broker_epoch, .. }) => return Some(broker_epoch),
                // A registration gets this code only if the broker was decommissioned.
                Ok(Response::Rejected { code: ErrorCode::BrokerIdNotRegistered, message }) => {
                    self.on_decommissioned(message);
                    return None;
                }
                Ok(Response::Rejected { code, message }) => {
                    let duration = failures.on_rejection(code, Instant::now());
                    if is_fatal(code) || duration > self.session * REJECTED_SESSIONS_MAX {
                        self.give_up(message);
                        return None;
                    }
                    failures.log("not registered with the cluster yet", message);
                }
                other => {
                    failures.rejected_since = None;
                    failures.log("not registered with the cluster yet", explain(other));
                }
            }
            sleep(REGISTER_BACKOFF).await;
        }
    }

    /// Fails the startup, or exits if the broker is already running. A broker whose id another
    /// process has taken must not continue.
    fn give_up(&self, message: String) {
        if let Err(error) = self.startup.send(Err(MetadataLoopError::Rejected(message))) {
            error!(%error, "the controller no longer accepts this broker's registration; exiting");
            spawn_blocking::exit();
        }
    }

    /// Fails the startup, or lets a running node stop cleanly.
    fn on_decommissioned(&self, message: String) {
        if self.startup.send(Err(MetadataLoopError::Rejected(message))).is_err() {
            self.cluster.decommissioned.send_replace(true);
        }
    }

    fn is_disk_full(&self) -> bool {
        matches!(self.wal.append_error(), Some(StorageError::DiskFull { .. }))
    }

    /// Returns whether a disk write has exceeded the sync timeout. This broker receives no new
    /// metadata until the write completes.
    fn is_disk_hung(&self) -> bool {
        self.wal.write_in_flight_for().is_some_and(|taken| taken > self.sync_timeout)
            || self.cluster.raft.status().is_sync_overdue
    }

    fn is_disk_slow(&self) -> bool {
        self.wal.is_disk_slow(self.sync_timeout)
    }

    async fn run_heartbeats(&self, broker_epoch: BrokerEpoch) -> SessionEnd {
        let mut leaving = self.cluster.shutting_down.subscribe();
        let mut state = HeartbeatState { is_fenced: true, failures: FailureLog::default() };
        loop {
            let sent_at = Instant::now();
            let wants_shutdown = *leaving.borrow_and_update();
            if self.cluster.is_stuck() && !wants_shutdown {
                sleep(FENCED_INTERVAL).await;
                continue;
            }
            let (hangs, broken_links) = (self.is_disk_hung(), self.cluster.peers.broken_links());
            let replaying = self.metrics.replaying();
            // In this order, a log that the heartbeat omits is verified, and its damage is listed.
            let metadata_index = *self.cluster.applied.borrow();
            let unverified = self.cluster.kept_replicas.unverified();
            let heartbeat = Request::Heartbeat(Heartbeat {
                broker_id: self.registration.broker_id,
                broker_epoch,
                metadata_index,
                wants_shutdown,
                is_disk_slow: self.is_disk_slow(),
                disk: Some(DiskReport {
                    syncs: self.wal.take_recent_syncs(),
                    slow_broker: self.replicas.isr_watch().slow_broker.id(),
                }),
                replaying: [replaying.clone(), unverified].concat(),
                successors_behind: Vec::new(),
                cannot_write: hangs || self.is_disk_full(),
                damaged: self.replicas.mark_repairs(self.wal.damaged_logs()),
                broken_links: Some(broken_links.clone()),
            });
            // Use half a session, so that a new controller still gets a heartbeat in time.
            let request_timeout =
                if wants_shutdown { SHUTDOWN_HEARTBEAT_TIMEOUT } else { self.session / 2 };
            let Some(response) =
                self.send_to_controller(heartbeat, sent_at + request_timeout).await
            else {
                continue;
            };
            // The broker may stop once no more of its leaderships can be moved.
            if wants_shutdown {
                match response {
                    Ok(Response::Heartbeat { is_fenced: false, .. }) => {}
                    Ok(Response::Heartbeat { .. }) => return SessionEnd::HandedOver,
                    _ => return SessionEnd::ShutDown,
                }
            }
            let interval = self.renew_lease(&response, sent_at, hangs).await;
            if let Some(ended) = self.on_heartbeat_response(response, &mut state) {
                return ended;
            }
            let waits = wants_shutdown || state.is_fenced;
            let delay = if waits { FENCED_INTERVAL.min(interval) } else { interval };
            tokio::select! {
                biased;
                () = sleep_until((sent_at + delay).into()) => {}
                () = self.cluster.heartbeat_now.notified() => {}
                _ = leaving.changed() => {}
                () = self.urgent_change(&broken_links, &replaying) => {}
            }
        }
    }

    /// Renews or revokes the lease according to a heartbeat response. Returns the interval until
    /// the next heartbeat.
    async fn renew_lease(
        &self,
        response: &Result<Response, RpcError>,
        sent_at: Instant,
        disk_hangs: bool,
    ) -> Duration {
        let Ok(Response::Heartbeat { is_fenced, silence_timeout_ms, quorum_age_ms, index, .. }) =
            *response
        else {
            return self.heartbeat_interval;
        };
        let silence = Duration::from_millis(silence_timeout_ms);
        let quorum_age = Duration::from_millis(quorum_age_ms);
        // The controller moves leadership away from a slow disk, and this broker learns of it late.
        // The new leaders may keep fetching other partitions from here, so this broker can't wait
        // for them to go silent.
        let is_behind = self.is_disk_slow() && *self.cluster.applied.borrow() < index;
        if is_fenced || disk_hangs || is_behind && self.cluster.lease.is_expired() {
            self.cluster.lease.revoke();
        } else if !is_behind && self.may_renew(index).await {
            self.cluster.lease.renew(LeaseGrant { sent_at, quorum_age, silence }, self.session);
        }
        // The controller's timeout may be shorter than this broker's own settings expect.
        let longest = (silence / u32::from(HEARTBEATS_PER_TIMEOUT)).max(POLL_INTERVAL);
        let interval = self.heartbeat_interval.min(longest);
        // A shortened lease may end sooner. A heartbeat at its end learns of a fencing in time.
        match self.cluster.lease.is_expired() {
            true => interval,
            false => {
                interval.min(sent_at.elapsed() + self.cluster.lease.remaining() + POLL_INTERVAL)
            }
        }
    }

    /// Returns whether a controller whose image has this index may renew the lease. After a lease
    /// has expired, handlers must first see any leader changes that happened meanwhile.
    async fn may_renew(&self, index: u64) -> bool {
        if !self.cluster.lease.is_expired() {
            return true;
        }
        let index = index.max(*self.cluster.applied.borrow());
        let mut published = self.cluster.published.subscribe();
        timeout(CATCH_UP_TIMEOUT, published.wait_for(|it| *it >= index)).await.is_ok()
    }

    /// Waits until the broken links differ from the reported ones, or another replay has begun.
    async fn urgent_change(&self, links: &BrokenLinks, replaying: &[TopicIdPartition]) {
        loop {
            sleep(LINK_CHECK_INTERVAL * self.cluster.peers.idle_slowdown()).await;
            if self.cluster.peers.broken_links() != *links
                || self.metrics.replaying().iter().any(|id| !replaying.contains(id))
            {
                return;
            }
        }
    }

    /// Handles a heartbeat response. Returns `None` if the registration is still valid.
    fn on_heartbeat_response(
        &self,
        response: Result<Response, RpcError>,
        state: &mut HeartbeatState,
    ) -> Option<SessionEnd> {
        let HeartbeatState { is_fenced: was_fenced, failures } = state;
        match response {
            Ok(Response::Heartbeat { is_fenced, slow_broker, .. }) => {
                self.replicas.isr_watch().slow_broker.set_id(slow_broker);
                if is_fenced && !*was_fenced {
                    warn!(
                        "the controller fenced this broker: its heartbeats were missing for too \
                         long, or the controller can't reach it"
                    );
                }
                *state = HeartbeatState { is_fenced, failures: FailureLog::default() };
            }
            Ok(Response::Rejected { code: ErrorCode::BrokerIdNotRegistered, message }) => {
                info!(why = message, "registering again with the controller");
                return Some(SessionEnd::Unregistered);
            }
            // A process keeps its broker epoch, so another process has registered with this id.
            Ok(Response::Rejected { code: ErrorCode::StaleBrokerEpoch, message }) => {
                self.give_up(message);
                return Some(SessionEnd::ShutDown);
            }
            Ok(Response::Rejected { code, message }) => {
                let limit = self.session * REJECTED_SESSIONS_MAX;
                if *was_fenced && failures.on_rejection(code, Instant::now()) > limit {
                    self.give_up(message);
                    return Some(SessionEnd::ShutDown);
                }
                failures.log("the controller rejects this broker's heartbeats", message);
            }
            other => {
                failures.rejected_since = None;
                failures.log("a heartbeat to the controller failed", explain(other));
            }
        }
        None
    }

    /// Sends a request to the controller. Returns `None` if the controller changes meanwhile,
    /// because the old one may never respond.
    async fn send_to_controller(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Option<Result<Response, RpcError>> {
        tokio::select! {
            biased;
            response = self.cluster.peers.send_to_controller(request, deadline) => Some(response),
            () = wait_for_leader_change(|| self.cluster.raft.status().leader) => None,
        }
    }
}

/// Waits until the Raft leader is a different node than at the time of the call.
async fn wait_for_leader_change(leader: impl Fn() -> Option<u64>) {
    let before = leader();
    while leader().is_none_or(|leader| Some(leader) == before) {
        sleep(POLL_INTERVAL).await;
    }
}

/// This broker's state according to the last heartbeat response.
struct HeartbeatState {
    is_fenced: bool,
    failures: FailureLog,
}

/// Logs why registration or heartbeats fail, once for each change of the reason.
#[derive(Default)]
struct FailureLog {
    last_reason: Option<String>,
    rejected_since: Option<Instant>,
}

impl FailureLog {
    /// Returns for how long the controller has kept rejecting this broker. A controller whose queue
    /// is full, or which is stopping, has decided nothing about the broker.
    fn on_rejection(&mut self, code: ErrorCode, now: Instant) -> Duration {
        if code == ErrorCode::RequestTimedOut {
            self.rejected_since = None;
            return Duration::ZERO;
        }
        now - *self.rejected_since.get_or_insert(now)
    }

    fn log(&mut self, what: &str, why: String) {
        if self.last_reason.as_ref() != Some(&why) {
            warn!(why, "{what}; trying again");
            self.last_reason = Some(why);
        }
    }
}

fn explain(response: Result<Response, RpcError>) -> String {
    match response {
        Ok(other) => format!("unexpected response: {other:?}"),
        Err(error) => error.to_string(),
    }
}

/// Returns whether an error code means that retrying can't succeed.
fn is_fatal(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::InconsistentClusterId
            | ErrorCode::UnsupportedVersion
            | ErrorCode::InvalidRequest
    )
}

#[cfg(test)]
mod tests {
    use std::{iter::repeat, sync::Mutex};

    use super::*;

    #[test]
    fn an_overloaded_controller_does_not_make_a_broker_exit() {
        use ErrorCode::{DuplicateBrokerRegistration as Duplicate, RequestTimedOut as Busy};
        let (mut failures, start) = (FailureLog::default(), Instant::now());
        for (second, code, expected) in
            [(0, Busy, 0), (60, Busy, 0), (61, Duplicate, 0), (70, Duplicate, 9), (71, Busy, 0)]
        {
            let duration = failures.on_rejection(code, start + Duration::from_secs(second));
            assert_eq!(duration.as_secs(), expected, "at {second} s");
        }
    }

    #[tokio::test]
    async fn waiting_for_a_leader_change_ends_only_when_another_leader_is_known() {
        let ends = [
            // Each poll returns the next leader in the list.
            (vec![Some(1), None, Some(1), Some(2)], true),
            (vec![None, None, Some(1)], true),
            (vec![Some(1), None, Some(1)], false),
        ];
        for (found, is_over) in ends {
            let last = *found.last().expect("some");
            let polls = Mutex::new(found.clone().into_iter().chain(repeat(last)));
            let leader = || polls.lock().expect("nobody panics").next().expect("no end");
            let limit = if is_over { Duration::from_secs(20) } else { POLL_INTERVAL * 20 };
            let waited = tokio::time::timeout(limit, wait_for_leader_change(leader)).await;
            assert_eq!(waited.is_ok(), is_over, "{found:?}");
        }
    }
}
