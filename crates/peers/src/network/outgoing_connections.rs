//! The outbound connections to one peer, each maintained by its own task.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use prometheus::IntGauge;
use tidelog_base::{Backoff, RepeatFilter, lock};
use tidelog_raft::{TransportReport, eraftpb::Message};
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{Instant, sleep_until},
};
use tracing::{info, warn};

use crate::{
    network::{
        backoff::{BACKOFF_MIN, jittered},
        connection::{LastReceived, Reader, Writer},
        dial::dial,
        outbound_write_loop::{self, FrameSource, ResponseHandler},
        ping_schedule::PingSchedule,
        round_trip_times::RoundTrips,
    },
    raft::{
        raft_outbox::{RaftOutbox, raft_outbox},
        snapshot_sender::{SnapshotSender, spawn_snapshot_sender},
    },
    requests::rpc_client::{RpcClient, rpc_client},
    shared_state::PeersInner,
    wire::{ConnectionError, Frame, Lane, Purpose},
};

/// The maximum backoff between the starts of two connection attempts.
const RECONNECT_MAX: Duration = Duration::from_secs(1);
/// A connection that lasted this long resets the reconnect backoff.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// The interval at which the warning about an unreachable peer is repeated.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The queues of all outbound connections to one peer.
pub(crate) struct PeerClient {
    link: Arc<LinkState>,
    urgent: RaftOutbox,
    appends: RaftOutbox,
    snapshots: SnapshotSender,
    pub(crate) requests: RpcClient,
    records: OnceLock<RpcClient>,
}

/// The state that the connection tasks of one peer share.
pub(crate) struct LinkState {
    pub(crate) raft_id: u64,
    /// Whether heartbeats and votes get through.
    is_up: AtomicBool,
    /// When a byte was last received on the connection for heartbeats and votes.
    last_received: Mutex<Option<LastReceived>>,
    round_trips: Mutex<RoundTrips>,
    /// Wakes the connection tasks to reconnect without waiting for their backoff.
    reconnect_now: Notify,
    /// Makes the connection for heartbeats and votes ping now, because another one has failed.
    pub(crate) probe: Notify,
}

impl PeerClient {
    pub(crate) fn start(shared: &Arc<PeersInner>, raft_id: u64) -> Arc<PeerClient> {
        let link = Arc::new(LinkState {
            raft_id,
            is_up: AtomicBool::new(false),
            last_received: Mutex::default(),
            round_trips: Mutex::default(),
            reconnect_now: Notify::new(),
            probe: Notify::new(),
        });
        let start_raft_connection = |purpose| {
            let (outbox, receiver) = raft_outbox();
            let handler =
                RaftAckHandler { shared: Arc::clone(shared), link: Arc::clone(&link), purpose };
            ConnectionTask::new(shared, &link, purpose).start(&shared.runtime, receiver, handler);
            outbox
        };
        let (urgent, appends) =
            (start_raft_connection(Purpose::Urgent), start_raft_connection(Purpose::Appends));
        let start_rpc_connection = |purpose| {
            let (client, queue, responses) = rpc_client();
            ConnectionTask::new(shared, &link, purpose).start(&shared.runtime, queue, responses);
            client
        };
        let requests = start_rpc_connection(Purpose::Requests);
        let snapshots =
            spawn_snapshot_sender(shared, raft_id, start_rpc_connection(Purpose::Snapshots));
        let records = OnceLock::new();
        Arc::new(PeerClient { link, urgent, appends, snapshots, requests, records })
    }

    /// Returns the RPC client for replication, whose connection runs on the runtime that serves
    /// clients. `None` before this node is attached.
    pub(crate) fn records(&self, shared: &Arc<PeersInner>) -> Option<&RpcClient> {
        let runtime = &shared.attached()?.runtime;
        Some(self.records.get_or_init(|| {
            let (client, queue, responses) = rpc_client();
            ConnectionTask::new(shared, &self.link, Purpose::Records)
                .start(runtime, queue, responses);
            client
        }))
    }

    /// Queues a Raft message without blocking. If the queue is full, drops the message and notifies
    /// Raft.
    pub(crate) fn send_raft(&self, shared: &PeersInner, lane: Lane, message: Message) {
        let is_queued = match lane {
            Lane::Urgent => self.urgent.try_send(message),
            Lane::Appends => self.appends.try_send(message),
            Lane::Snapshots => self.snapshots.try_send(message),
        };
        if !is_queued {
            report_dropped(shared, self.link.raft_id, 1);
            if lane == Lane::Snapshots {
                let raft_id = self.link.raft_id;
                shared.report(TransportReport::Snapshot { raft_id, delivered: false });
            }
        }
    }

    /// Cuts the reconnect backoff short, because the peer may have come back or moved.
    pub(crate) fn reconnect_now(&self) {
        self.link.reconnect_now.notify_waiters();
    }

    #[cfg(test)]
    pub(crate) fn link(&self) -> Arc<LinkState> {
        Arc::clone(&self.link)
    }

    pub(crate) fn is_up(&self) -> bool {
        self.link.is_up.load(Ordering::Relaxed)
    }

    /// Returns when the peer last acknowledged a frame.
    pub(crate) fn last_received_at(&self) -> Option<Instant> {
        lock(&self.link.last_received).as_ref().map(LastReceived::get)
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        lock(&self.link.round_trips).median()
    }

    /// See [`crate::Peers::pipelined_round_trip`].
    pub(crate) fn pipelined_round_trip(&self) -> Option<Duration> {
        lock(&self.link.round_trips).shortest()
    }
}

/// Counts dropped messages and notifies Raft, which would otherwise wait for their acknowledgement.
fn report_dropped(shared: &PeersInner, raft_id: u64, messages: u64) {
    let node_id = shared.book().node_id(raft_id);
    node_id.iter().for_each(|id| shared.metrics.messages_dropped(*id).inc_by(messages));
    shared.report(TransportReport::Unreachable { raft_id });
}

/// The queue that feeds a connection, and that outlives reconnects.
pub(crate) trait SendQueue: FrameSource {
    /// Waits until there is something to send. Returns `false` once the queue is closed and empty.
    fn wait(&mut self) -> impl Future<Output = bool> + Send;
    /// Returns whether the queue is closed and empty.
    fn is_finished(&self) -> bool;
    /// Handles a connection that failed or did not open. Returns the number of Raft messages
    /// dropped.
    fn on_disconnect(&mut self, broken: &ConnectionError, was_open: bool) -> u64;
}

/// Maintains one outbound connection, and reconnects for as long as it is needed.
struct ConnectionTask {
    shared: Arc<PeersInner>,
    link: Arc<LinkState>,
    purpose: Purpose,
    backoff: Backoff,
    log: ConnectionLog,
    /// When the connection was last up.
    last_up: Instant,
}

impl ConnectionTask {
    fn new(shared: &Arc<PeersInner>, link: &Arc<LinkState>, purpose: Purpose) -> ConnectionTask {
        ConnectionTask {
            shared: Arc::clone(shared),
            link: Arc::clone(link),
            purpose,
            backoff: Backoff::new(BACKOFF_MIN, RECONNECT_MAX),
            log: ConnectionLog { throttle: RepeatFilter::new(REPEAT_AFTER) },
            last_up: Instant::now(),
        }
    }

    fn start(
        self,
        runtime: &Handle,
        queue: impl SendQueue + 'static,
        handler: impl ResponseHandler + 'static,
    ) {
        let stopping = self.shared.stopping.clone();
        let task = self.run(queue, handler);
        runtime.spawn(async move { stopping.run_until_cancelled(task).await });
    }

    async fn run(mut self, mut queue: impl SendQueue, handler: impl ResponseHandler) {
        let raft_id = self.link.raft_id;
        let mut was_wanted = false;
        while !queue.is_finished() {
            // Open the connection for heartbeats and votes eagerly, so that an election need not
            // wait for it.
            let is_member = || self.shared.book().node_id(raft_id).is_some();
            let is_wanted = self.purpose == Purpose::Urgent && is_member();
            if was_wanted && !is_wanted {
                was_wanted = false;
                self.shared.disconnect_evicted(raft_id);
                continue;
            }
            was_wanted = is_wanted;
            if !is_wanted && !queue.wait().await {
                return;
            }
            let started = Instant::now();
            let opened = dial(&self.shared, raft_id, self.purpose).await;
            let was_open = opened.is_ok();
            if self.purpose == Purpose::Urgent {
                self.shared.record_dial(raft_id, opened.as_ref().err());
            }
            let broken = match opened {
                Ok(connection) => self.drive(connection, &mut queue, &handler, !is_wanted).await,
                Err(broken) => broken,
            };
            let messages = queue.on_disconnect(&broken, was_open);
            if messages > 0 || was_open && self.purpose == Purpose::Appends {
                report_dropped(&self.shared, raft_id, messages);
            }
            if self.purpose == Purpose::Urgent {
                self.mark_down(&broken);
            } else if !matches!(broken, ConnectionError::Idle) {
                self.link.probe.notify_one();
            }
            self.back_off(started, &broken, was_open).await;
        }
    }

    /// Drives an open connection until it fails.
    async fn drive(
        &mut self,
        connection: (Reader, Writer),
        queue: &mut impl SendQueue,
        handler: &impl ResponseHandler,
        close_when_idle: bool,
    ) -> ConnectionError {
        let node_id = self.shared.book().node_id(self.link.raft_id);
        let connections = node_id.map(|node_id| self.shared.metrics.connections(node_id));
        connections.iter().for_each(IntGauge::inc);
        if self.purpose == Purpose::Urgent {
            self.link.is_up.store(true, Ordering::Relaxed);
            *lock(&self.link.last_received) = Some(connection.0.last_received());
            self.log.up(&self.shared, self.link.raft_id);
        }
        let is_unprotected = self.shared.is_unprotected(&connection.0);
        let (shared, link) = (Arc::clone(&self.shared), Arc::clone(&self.link));
        let pings = PingSchedule { shared, link, purpose: self.purpose };
        let running = outbound_write_loop::run(connection, queue, handler, &pings, close_when_idle);
        let Err(broken) = self.shared.run_connection(node_id, is_unprotected, running).await;
        connections.iter().for_each(IntGauge::dec);
        self.last_up = Instant::now();
        broken
    }

    /// Marks the peer as down after the connection for heartbeats and votes has failed.
    fn mark_down(&mut self, broken: &ConnectionError) {
        let raft_id = self.link.raft_id;
        self.link.is_up.store(false, Ordering::Relaxed);
        self.log.down(&self.shared, raft_id, broken);
        if self.last_up.elapsed() > self.shared.options.non_member_timeout {
            self.shared.book().evict_unreachable(raft_id);
        }
    }

    /// Waits until the next connection attempt is due.
    async fn back_off(&mut self, started: Instant, broken: &ConnectionError, was_open: bool) {
        if was_open && started.elapsed() > STABLE_AFTER {
            self.backoff.reset();
        }
        let delay = match broken {
            // The timeout was delay enough, and only a new attempt can detect that the link has
            // recovered.
            ConnectionError::TimedOut(_) => BACKOFF_MIN,
            _ => jittered(self.backoff.delay()),
        };
        tokio::select! {
            () = sleep_until(started + delay) => {}
            () = self.link.reconnect_now.notified() => sleep_until(started + BACKOFF_MIN).await,
        }
    }
}

/// Handles the acknowledgements on a connection for Raft messages, and measures round-trip times.
struct RaftAckHandler {
    shared: Arc<PeersInner>,
    link: Arc<LinkState>,
    purpose: Purpose,
}

impl ResponseHandler for RaftAckHandler {
    fn on_ack(&self, round_trip: Duration) {
        if self.purpose != Purpose::Urgent {
            return; // large appends would skew the measurement
        }
        let mut round_trips = lock(&self.link.round_trips);
        round_trips.add(round_trip);
        let slow = round_trips.p99();
        drop(round_trips);
        let node_id = self.shared.book().node_id(self.link.raft_id);
        if let (Some(node_id), Some(slow)) = (node_id, slow) {
            self.shared.metrics.round_trip(node_id).set(slow.as_secs_f64());
        }
    }

    fn on_response(&self, _frame: Frame) -> Result<(), ConnectionError> {
        Err(ConnectionError::Protocol("the peer sent a response without a request".to_owned()))
    }
}

/// Logs when a peer connects or disconnects, and periodically while it stays unreachable.
struct ConnectionLog {
    throttle: RepeatFilter<String>,
}

impl ConnectionLog {
    fn up(&mut self, shared: &PeersInner, raft_id: u64) {
        let name = shared.book().log_fields(raft_id);
        if let Some((node_id, addresses)) = name {
            info!(node_id, addresses, "connected to another node");
        }
        self.throttle.reset();
    }

    fn down(&mut self, shared: &PeersInner, raft_id: u64, broken: &ConnectionError) {
        // Raft keeps sending to a replaced data directory for a while. That is not worth a warning.
        let Some((node_id, addresses)) = shared.book().log_fields(raft_id) else { return };
        let why = broken.to_string();
        if matches!(broken, ConnectionError::Idle)
            || !self.throttle.should_log_state(why.clone(), Instant::now().into_std())
        {
            return;
        }
        warn!(node_id, addresses, why, "not connected to another node; trying again");
    }
}
