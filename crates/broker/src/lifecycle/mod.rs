//! A broker among others: it registers, tells that it is alive, and has the metadata leader plan
//! what only that one can.
//!
//! A node that is alone has none of this.

mod controlled_shutdown;
pub(crate) mod fenced_brokers;
mod lease;
mod registration;
pub(crate) mod startup_signal;
mod voter_clocks;

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use crossbeam::channel::{Sender, TrySendError};
use tidelog_metadata::{MetadataImage, ProducerIdBlock, RegisterBrokerRequest};
use tidelog_peers::{Answer, AskError, Heartbeat, PeerService, Peers};
use tidelog_raft::{RaftHandle, Role};
use tidelog_types::{
    BrokerEpoch, BrokerId, ErrorCode,
    replication::{IsrRequest, LogConflict},
};
use tokio::{
    runtime::Handle,
    sync::{Notify, oneshot, watch},
    task::JoinHandle,
};

use self::{
    controlled_shutdown::ForwardedRequests, fenced_brokers::Departed, lease::Touch,
    registration::keep_registered, voter_clocks::poll_voter_clocks,
};
pub(crate) use self::{lease::milliseconds, registration::Registering};
use crate::common::clock::ClusterClock;

/// Requests of brokers that may wait for the metadata thread; more are told to ask again.
pub(crate) const REQUESTS_MAX: usize = 1024;
/// Time until a full queue is tried again.
const QUEUE_PAUSE: Duration = Duration::from_millis(10);

/// What it takes to be one of several.
pub struct Joining {
    /// The other nodes.
    pub peers: Peers,
    /// Where requests of clients are handled, those of other nodes' clients too.
    pub runtime: Handle,
}

/// What a broker asks of the metadata thread, this one or another.
pub(crate) enum BrokerRequest {
    /// It registers.
    Register { registration: Box<RegisterBrokerRequest>, reply: oneshot::Sender<Answer> },
    /// It is alive.
    Heartbeat(Heartbeat, oneshot::Sender<Answer>),
    /// It wants a block of producer ids.
    ProducerIds { broker_id: BrokerId, broker_epoch: BrokerEpoch, reply: oneshot::Sender<Answer> },
    /// A leader wants other in-sync replicas.
    AlterIsr {
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        wishes: Vec<IsrRequest>,
        silent: Vec<BrokerId>,
        reply: oneshot::Sender<Answer>,
    },
    /// A replica asks for elections by best log.
    ReportLogConflicts {
        broker_id: BrokerId,
        broker_epoch: BrokerEpoch,
        conflicts: Vec<LogConflict>,
        reply: oneshot::Sender<Answer>,
    },
    /// A replica's response to the DescribeLogs request that this controller sent in `term`.
    LogsDescribed { term: u64, replica: BrokerId, response: Result<Answer, AskError> },
    /// A broker's process has ended, as far as this node can see.
    Died(BrokerId),
    /// The block that this broker asked the metadata leader for, or none.
    OwnProducerIds(Result<ProducerIdBlock, ErrorCode>),
}

/// What the threads and handlers of a broker share about the cluster around it.
pub(crate) struct Cluster {
    pub peers: Peers,
    /// Where requests of clients are handled.
    pub runtime: Handle,
    raft: RaftHandle,
    pub clock: Arc<ClusterClock>,
    /// The term in which the metadata thread plans; 0 while it does not.
    leading_term: AtomicU64,
    /// Index of the newest image that the metadata thread has made.
    pub followed: watch::Sender<u64>,
    /// The image that handlers see next. Whoever is sent away by a change of leaders hears from
    /// here who leads instead.
    pub coming: ArcSwap<MetadataImage>,
    /// Index of the newest image that handlers see.
    pub published: watch::Sender<u64>,
    /// Whether this broker is about to stop.
    pub leaving: watch::Sender<bool>,
    /// Whether the metadata leader takes this broker for alive.
    pub touch: Touch,
    /// Brokers that were alive a moment ago.
    pub departed: Departed,
    /// This broker is fenced, or the controller is new: it sends a heartbeat at once.
    pub is_missed: Notify,
    requests: Sender<BrokerRequest>,
    pub forwarded: ForwardedRequests,
    /// Keeps this broker registered.
    registering: Mutex<Option<JoinHandle<()>>>,
}

impl Cluster {
    pub fn new(
        joining: Joining,
        raft: RaftHandle,
        clock: Arc<ClusterClock>,
        requests: Sender<BrokerRequest>,
    ) -> Cluster {
        let Joining { peers, runtime } = joining;
        Cluster {
            peers,
            runtime,
            raft,
            clock,
            leading_term: AtomicU64::new(0),
            followed: watch::Sender::new(0),
            coming: ArcSwap::default(),
            published: watch::Sender::new(0),
            leaving: watch::Sender::new(false),
            touch: Touch::default(),
            departed: Departed::default(),
            is_missed: Notify::new(),
            requests,
            forwarded: ForwardedRequests::new(),
            registering: Mutex::new(None),
        }
    }

    /// Begins to talk with other brokers, and to live in their cluster.
    pub fn join(self: &Arc<Self>, registering: Registering, service: Arc<dyn PeerService>) {
        self.peers.attach(self.raft.clone(), service, self.runtime.clone());
        self.peers.runtime().spawn(watch_deaths(Arc::clone(self)));
        self.peers.runtime().spawn(poll_voter_clocks(Arc::clone(self)));
        let task = self.peers.runtime().spawn(keep_registered(registering));
        *self.registering.lock().unwrap_or_else(PoisonError::into_inner) = Some(task);
    }

    /// The metadata thread plans in `term`, or, with 0, not any more.
    pub fn set_leading(&self, term: u64) {
        self.leading_term.store(term, Ordering::Release);
    }

    /// Whether this broker plans changes of the metadata.
    pub fn leads(&self) -> bool {
        let status = self.raft.status();
        status.role == Role::Leader && status.term == self.leading_term.load(Ordering::Acquire)
    }

    /// Who leads the metadata instead, as far as Raft knows.
    pub fn not_leader(&self) -> Answer {
        let status = self.raft.status();
        // This node may lead and not plan yet: then there is nobody else to ask.
        Answer::NotLeader { leader: status.leader.filter(|leader| *leader != status.raft_id) }
    }

    /// A broker's process has ended, as far as this node can see. It is told again while that
    /// lasts.
    pub fn hear_of_death(&self, broker_id: BrokerId) {
        self.touch.hear_of_death(broker_id);
        self.try_tell(BrokerRequest::Died(broker_id));
    }

    /// Gives the metadata thread a request; false where its queue is full.
    pub fn try_tell(&self, request: BrokerRequest) -> bool {
        self.requests.try_send(request).is_ok()
    }

    /// Gives the metadata thread what must not be lost, waiting for room.
    pub async fn tell(&self, mut request: BrokerRequest) {
        while let Err(TrySendError::Full(again)) = self.requests.try_send(request) {
            request = again;
            tokio::time::sleep(QUEUE_PAUSE).await;
        }
    }
}

/// Hands on what connections tell of others' deaths. Ends with the node.
async fn watch_deaths(cluster: Arc<Cluster>) {
    loop {
        cluster.peers.death().await;
        cluster.peers.dead().into_iter().for_each(|broker_id| cluster.hear_of_death(broker_id));
    }
}
