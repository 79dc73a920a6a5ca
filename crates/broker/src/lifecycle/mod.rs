//! A broker's cluster membership: registration, heartbeats, and requests to the active controller.
//!
//! A standalone node uses none of this.

pub(crate) mod controlled_shutdown;
mod lease;
pub(crate) mod recently_fenced_brokers;
mod registration;
pub(crate) mod replica_verification;
pub(crate) mod startup_signal;
mod static_defaults;
mod voter_clock_polling;

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Sender, TrySendError};
use tidelog_base::lock;
use tidelog_metadata::{MetadataImage, MovePlan, ProducerIdBlock, RegisterBrokerRequest};
use tidelog_peers::{Heartbeat, PeerService, Peers, Request, Response, RpcError};
use tidelog_raft::{RaftHandle, Role};
use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode,
    remote_log::RemoteLogChange,
    replication_messages::{IsrRequest, LogConflict},
};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot, watch},
    task::JoinHandle,
    time::timeout_at,
};

use self::{
    controlled_shutdown::ForwardedRequests, lease::BrokerLease,
    recently_fenced_brokers::RecentlyFenced, registration::keep_registered,
    static_defaults::StaticDefaults, voter_clock_polling::poll_voter_clocks,
};
pub(crate) use self::{lease::milliseconds, registration::LifecycleManager};
use crate::common::clock::ClusterClock;

/// Capacity of the metadata thread's queue of broker requests. Further requests get a retriable
/// error.
pub(crate) const REQUESTS_MAX: usize = 1024;
/// Backoff before retrying a send to a full queue.
const QUEUE_BACKOFF: Duration = Duration::from_millis(10);

/// A request to the metadata thread from this broker or another one.
pub(crate) enum BrokerRequest {
    /// A broker registers.
    Register { registration: Box<RegisterBrokerRequest>, reply: oneshot::Sender<Response> },
    /// A broker sends a heartbeat.
    Heartbeat(Heartbeat, oneshot::Sender<Response>),
    /// A broker requests a block of producer ids.
    ProducerIds {
        broker_id: BrokerId,
        /// The controller rejects a request with a stale epoch.
        broker_epoch: BrokerEpoch,
        reply: oneshot::Sender<Response>,
    },
    /// A partition leader proposes ISR changes.
    AlterIsr {
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        proposals: Vec<IsrRequest>,
        silent: Vec<BrokerId>,
        reply: oneshot::Sender<Response>,
    },
    /// A replica reports log conflicts, which request best-log elections.
    ReportLogConflicts {
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        conflicts: Vec<LogConflict>,
        reply: oneshot::Sender<Response>,
    },
    /// A partition leader replaces remote logs.
    CommitRemoteLogs {
        leader: BrokerId,
        changes: Vec<RemoteLogChange>,
        reply: oneshot::Sender<Response>,
    },
    /// A replica's response to the DescribeLogs request that this controller sent in `term`.
    LogsDescribed { term: u64, replica: BrokerId, response: Result<Response, RpcError> },
    /// The automatic moves that this controller began to plan in `term`.
    MovesPlanned { term: u64, plan: Box<MovePlan> },
    /// The leaders of the handover with this number have finished their writes, or timed out.
    /// `is_confirmed` says whether all have confirmed their successors.
    HandoverEnded { number: u64, is_confirmed: bool },
    /// This node has detected that a broker's process has exited.
    Died(BrokerId),
    /// The controller's response to this broker's own request for a block of producer ids.
    OwnProducerIds(Result<ProducerIdBlock, ErrorCode>),
}

/// The cluster state that a broker's threads and handlers share.
pub(crate) struct Cluster {
    pub peers: Peers,
    /// The runtime that handles client requests.
    pub runtime: Handle,
    raft: RaftHandle,
    pub clock: Arc<ClusterClock>,
    /// The Raft term in which this node is the active controller, or 0 if it isn't.
    active_term: AtomicU64,
    /// For how many of the watchdog's checks in a row a thread has been stuck.
    stuck_checks: AtomicUsize,
    /// The index of the newest image that the metadata thread has built.
    pub applied: watch::Sender<u64>,
    /// The image that is about to be published. Clients that a leader change redirects get the new
    /// leader from this image.
    pub next_image: ArcSwap<MetadataImage>,
    /// The index of the newest image that is published to handlers.
    pub published: watch::Sender<u64>,
    /// Whether a controlled shutdown has begun.
    pub shutting_down: watch::Sender<bool>,
    /// Whether the controller has removed this broker from the cluster.
    pub decommissioned: watch::Sender<bool>,
    /// The number of seeds with which this process has founded the cluster. It is 0 once all have
    /// registered, because a node that is removed later may stay in `cluster.seeds`.
    pub founding_seeds: AtomicUsize,
    /// The lease that acknowledged heartbeats grant this broker.
    pub lease: Arc<BrokerLease>,
    /// The brokers that were fenced recently.
    pub recently_fenced: RecentlyFenced,
    /// The replicas that this broker verifies before others are removed.
    pub kept_replicas: replica_verification::KeptReplicas,
    /// The defaults for topics in the other brokers' files.
    pub static_defaults: StaticDefaults,
    /// Triggers an immediate heartbeat, when this broker is fenced or the controller has changed.
    pub heartbeat_now: Notify,
    requests: Sender<BrokerRequest>,
    pub forwarded: ForwardedRequests,
    /// The task that keeps this broker registered.
    lifecycle_task: Mutex<Option<JoinHandle<bool>>>,
}

impl Cluster {
    pub fn new(
        peers: Peers,
        runtime: Handle,
        raft: RaftHandle,
        clock: Arc<ClusterClock>,
        requests: Sender<BrokerRequest>,
    ) -> Cluster {
        Cluster {
            peers,
            runtime,
            raft,
            clock,
            active_term: AtomicU64::new(0),
            stuck_checks: AtomicUsize::new(0),
            applied: watch::Sender::new(0),
            next_image: ArcSwap::default(),
            published: watch::Sender::new(0),
            shutting_down: watch::Sender::new(false),
            decommissioned: watch::Sender::new(false),
            founding_seeds: AtomicUsize::new(0),
            lease: Arc::default(),
            recently_fenced: RecentlyFenced::default(),
            kept_replicas: replica_verification::KeptReplicas::default(),
            static_defaults: StaticDefaults::default(),
            heartbeat_now: Notify::new(),
            requests,
            forwarded: ForwardedRequests::new(),
            lifecycle_task: Mutex::new(None),
        }
    }

    /// Starts serving other brokers, and spawns the tasks that register this broker and monitor its
    /// peers.
    pub fn join(self: &Arc<Self>, lifecycle: LifecycleManager, service: Arc<dyn PeerService>) {
        self.peers.attach(self.raft.clone(), service, self.runtime.clone());
        self.peers.runtime().spawn(watch_deaths(Arc::clone(self)));
        self.peers.runtime().spawn(poll_voter_clocks(Arc::clone(self)));
        let task = self.peers.runtime().spawn(keep_registered(lifecycle));
        *lock(&self.lifecycle_task) = Some(task);
    }

    /// Records that this node is the active controller in `term`, or, with 0, that it has resigned.
    pub fn set_active_term(&self, term: u64) {
        self.active_term.store(term, Ordering::Release);
    }

    /// Returns whether this node is the active controller.
    pub fn is_active_controller(&self) -> bool {
        let status = self.raft.status();
        status.role == Role::Leader && status.term == self.active_term.load(Ordering::Acquire)
    }

    /// Waits until handlers see all metadata that the controller has now. Returns whether they do.
    pub async fn catch_up(&self, deadline: Instant) -> bool {
        let index = match self.peers.send_to_controller(Request::MetadataIndex, deadline).await {
            Ok(Response::MetadataIndex(index)) => index,
            Ok(_) | Err(_) => return false,
        };
        let mut published = self.published.subscribe();
        timeout_at(deadline.into(), published.wait_for(|it| *it >= index)).await.is_ok()
    }

    /// Applies the result of one of the watchdog's checks. A node with a stuck thread hands over
    /// the controller's role and sends no heartbeats, so that the next controller fences it.
    pub fn set_stuck(&self, is_stuck: bool) {
        if !is_stuck {
            return self.stuck_checks.store(0, Ordering::Relaxed);
        }
        let attempt = self.stuck_checks.fetch_add(1, Ordering::Relaxed);
        if self.raft.status().role != Role::Leader {
            return;
        }
        let group = self.raft.group();
        let voters = group.peers.iter().filter(|peer| group.voters.contains(&peer.raft_id));
        // The voters take turns, because another one may be stuck too.
        if let Some(successor) = voters.filter(|peer| peer.is_active).cycle().nth(attempt) {
            self.raft.transfer_leadership(successor.raft_id);
        }
    }

    fn is_stuck(&self) -> bool {
        self.stuck_checks.load(Ordering::Relaxed) > 0
    }

    /// Builds a `NotLeader` response that names the Raft leader, if one is known.
    pub fn not_leader(&self) -> Response {
        let status = self.raft.status();
        // This node may be the Raft leader but not yet the active controller. Then there is no
        // other node to name.
        Response::NotLeader { leader: status.leader.filter(|leader| *leader != status.raft_id) }
    }

    /// Handles the detection that a broker's process has exited. Called repeatedly while the broker
    /// stays down.
    pub fn on_broker_death(&self, broker_id: BrokerId) {
        self.lease.on_broker_death(broker_id);
        self.try_send(BrokerRequest::Died(broker_id));
    }

    /// Sends a request to the metadata thread. Returns false if its queue is full. If the thread
    /// has ended, the request is dropped with its reply channel, as when the controller resigns.
    pub fn try_send(&self, request: BrokerRequest) -> bool {
        !matches!(self.requests.try_send(request), Err(TrySendError::Full(_)))
    }

    /// Sends the metadata thread a request that must not be dropped, waiting for queue capacity.
    pub async fn send(&self, mut request: BrokerRequest) {
        while let Err(TrySendError::Full(again)) = self.requests.try_send(request) {
            request = again;
            tokio::time::sleep(QUEUE_BACKOFF).await;
        }
    }
}

/// Reports the broker deaths that the peer connections detect. Runs until the node stops.
async fn watch_deaths(cluster: Arc<Cluster>) {
    loop {
        cluster.peers.wait_for_death().await;
        cluster.peers.dead().into_iter().for_each(|broker_id| cluster.on_broker_death(broker_id));
    }
}
