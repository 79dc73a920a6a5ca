//! The handle that the rest of a node has of the other nodes.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::TcpListener,
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use tidelog_journal::env::sched;
use tidelog_raft::{RaftHandle, Transport};
use tidelog_types::{BrokerId, Uuid, replication::BrokenLinks};
use tokio::runtime::{Builder, Handle};

use crate::{
    discovery::{
        behind::Behind,
        forming::{ClusterAt, Decision},
        introduction::{Introduction, KnownPeer},
        names::NAMES_AT_ONCE,
        seeds,
        survey::{Provenance, StoredState, Survey},
    },
    metrics::PeerMetrics,
    network::incoming,
    raft::transport::PeerTransport,
    requests::{
        leader,
        request::{Answer, AskError, PeerService, Request},
    },
    shared::{Attached, Group, PeersInner, Surroundings, lock},
    wire::can_be_said,
};

/// How long a stop waits for a name server that hangs.
const STOP_PATIENCE: Duration = Duration::from_millis(100);

/// How a new node came to its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Formed {
    /// It founded the cluster and is its first voter.
    Founded {
        /// The new cluster.
        cluster_id: Uuid,
    },
    /// It belongs to a cluster that others founded.
    Joined {
        /// That cluster.
        cluster_id: Uuid,
    },
}

/// Why a new node can't come to a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    /// It would join one of them by chance.
    #[error(
        "cluster.seeds names two clusters: {} belongs to {}, {} to {}. Name seeds of one of them",
        seeds[0], cluster_ids[0], seeds[1], cluster_ids[1]
    )]
    TwoClusters {
        /// A seed of each.
        seeds: [String; 2],
        /// Their ids.
        cluster_ids: [Uuid; 2],
    },
    /// The node was told to stop while it waited.
    #[error("stopped before the cluster had formed")]
    Stopped,
}

/// The other nodes. Clones reach the same thread.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<PeersInner>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl Peers {
    /// Starts the thread, which listens and connects.
    ///
    /// # Errors
    /// As the system says, and where `me` is too long to be said.
    pub fn start(
        me: Introduction,
        listener: TcpListener,
        metrics: PeerMetrics,
    ) -> io::Result<Peers> {
        Peers::start_in(Surroundings::default(), me, listener, metrics)
    }

    /// As [`Peers::start`], for a node that has metadata on disk. `incarnations` are those that
    /// this metadata has for each Raft id.
    ///
    /// # Errors
    /// As [`Peers::start`].
    pub fn start_with_state(
        me: Introduction,
        (stored, incarnations): (StoredState, BTreeMap<u64, Uuid>),
        listener: TcpListener,
        metrics: PeerMetrics,
    ) -> io::Result<Peers> {
        let around = Surroundings { stored: Some(stored), incarnations, ..Surroundings::default() };
        Peers::start_in(around, me, listener, metrics)
    }

    pub(crate) fn start_in(
        around: Surroundings,
        me: Introduction,
        listener: TcpListener,
        metrics: PeerMetrics,
    ) -> io::Result<Peers> {
        if !can_be_said(&me) {
            let why = "cluster.seeds or the address of the controller listener is too long";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        // The blocking threads look up names.
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(NAMES_AT_ONCE)
            .build()?;
        listener.set_nonblocking(true)?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let has_cluster = me.cluster_id.is_some();
        let shared = Arc::new(PeersInner::new(me, metrics, runtime.handle().clone(), around));
        let listening = incoming::listen(Arc::clone(&shared), listener);
        let stopping = shared.stopping.clone();
        let thread = thread::Builder::new().name("peers".to_owned()).spawn(move || {
            // Where that is not permitted, elections wait longer for a sign of life.
            let _ = sched::go_first();
            runtime.block_on(async {
                tokio::select! {
                    () = stopping.cancelled() => {}
                    () = listening => {}
                }
            });
            runtime.shutdown_timeout(STOP_PATIENCE);
        })?;
        let peers = Peers::new(shared, Some(thread));
        if has_cluster {
            peers.greet_seeds();
        }
        Ok(peers)
    }

    pub(crate) fn new(shared: Arc<PeersInner>, thread: Option<JoinHandle<()>>) -> Peers {
        Peers { shared, thread: Arc::new(Mutex::new(thread)) }
    }

    pub(crate) fn shared(&self) -> &Arc<PeersInner> {
        &self.shared
    }

    /// Only for a new directory: asks all seeds until it is clear whether this node founds a
    /// cluster or joins one, and blocks until then. The log says whom it waits for.
    ///
    /// A founder tells nobody of its cluster before [`Peers::attach`], when the cluster id is on
    /// disk: others would join a cluster that a crash could undo.
    ///
    /// # Errors
    /// See [`FormError`].
    pub fn form(&self, random: &mut dyn FnMut() -> Uuid) -> Result<Formed, FormError> {
        let (shared, runtime) = (Arc::clone(&self.shared), &self.shared.runtime);
        // A stop ends the task, and with it the wait.
        let asking = runtime.spawn(async move { seeds::form(&shared).await });
        let decision = runtime.block_on(asking).map_err(|_| FormError::Stopped)?;
        let (decision, generation) = decision.map_err(two_clusters)?;
        let formed = match decision {
            Decision::Join(cluster_id) => Formed::Joined { cluster_id },
            _ => Formed::Founded { cluster_id: random() },
        };
        let (Formed::Founded { cluster_id } | Formed::Joined { cluster_id }) = formed;
        *lock(&self.shared.formed) = Some((cluster_id, generation));
        Ok(formed)
    }

    /// The generation of this node's cluster, also of one that it has just come to.
    #[must_use]
    pub fn generation(&self) -> u32 {
        let formed = lock(&self.shared.formed).map(|(_, generation)| generation);
        formed.unwrap_or_else(|| self.shared.me().generation)
    }

    /// Asks the seeds and all known nodes what they have on disk, and gives each `limit` to
    /// respond. `None` once this node stops.
    pub async fn survey(&self, limit: Duration) -> Option<Survey> {
        let shared = Arc::clone(&self.shared);
        self.shared.runtime.spawn(async move { seeds::survey(&shared, limit).await }).await.ok()
    }

    /// Whether this node reports a stored state: it has seen no controller since its start.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.shared.stored().is_some()
    }

    /// Reports from now on that this node's directory was restored.
    pub fn report_restored(&self, provenance: Provenance) {
        lock(&self.shared.stored).iter_mut().for_each(|stored| stored.provenance = provenance);
    }

    /// For a restored directory whose metadata was replaced: it takes part in this generation, and
    /// no longer reports what it had on disk.
    pub fn end_restore(&self, generation: u32) {
        self.shared.change_me(|me| me.generation = generation);
        self.shared.behind.send_replace(None);
        lock(&self.shared.stored).take();
    }

    /// What other nodes have said so far about this node's directory being behind.
    #[must_use]
    pub fn known_behind(&self) -> Option<Behind> {
        self.shared.behind.borrow().clone()
    }

    /// Waits until another node says that this one's directory is behind.
    pub async fn behind(&self) -> Behind {
        let mut behind = self.shared.behind.subscribe();
        loop {
            if let Some(behind) = behind.borrow_and_update().clone() {
                return behind;
            }
            behind.changed().await.expect("the sender is in the same hands");
        }
    }

    /// A seed that belongs to another cluster, if this node is the only member of its own: what was
    /// to be one cluster is several. In a cluster with other members such a seed is merely wrong.
    #[must_use]
    pub fn stranger(&self) -> Option<ClusterAt> {
        if self.shared.book().has_members() {
            return None;
        }
        let strangers = self.shared.strangers.borrow();
        let (seed, cluster_id) = strangers.first_key_value()?;
        Some(ClusterAt { cluster_id: *cluster_id, seed: seed.clone() })
    }

    /// Waits until there is a [`Peers::stranger`].
    pub async fn meet_stranger(&self) -> ClusterAt {
        let mut strangers = self.shared.strangers.subscribe();
        loop {
            if let Some(stranger) = self.stranger() {
                return stranger;
            }
            strangers.changed().await.expect("the sender is in the same hands");
        }
    }

    /// For a directory that is behind, before [`Peers::attach`]: goes on under a Raft id that has
    /// promised nothing, in the newest generation that others have told of.
    pub fn begin_anew(&self, raft_id: u64) {
        let is_new_id = self.shared.me().raft_id != raft_id;
        let behind = self.shared.behind.send_replace(None);
        self.shared.change_me(|me| {
            me.raft_id = raft_id;
            if let Some(Behind::LeftOut { generation, .. }) = behind {
                me.generation = me.generation.max(generation);
            }
        });
        if is_new_id {
            self.shared.book().stored_incarnations.clear();
            self.shared.reconnect();
        }
    }

    /// What carries Raft's messages.
    #[must_use]
    pub fn transport(&self) -> Box<dyn Transport> {
        Box::new(PeerTransport { shared: Arc::clone(&self.shared) })
    }

    /// From now on messages reach `raft`, and requests `service`. Called once. Records travel on
    /// `runtime`, which is that of the clients, so that no heartbeat waits behind them.
    pub fn attach(&self, raft: RaftHandle, service: Arc<dyn PeerService>, runtime: Handle) {
        self.attach_group(Box::new(raft), service, runtime);
    }

    pub(crate) fn attach_group(
        &self,
        group: Box<dyn Group>,
        service: Arc<dyn PeerService>,
        runtime: Handle,
    ) {
        self.shared.attach(Attached { group, service, runtime });
        if let Some((cluster_id, generation)) = lock(&self.shared.formed).take() {
            self.shared.change_me(|me| {
                (me.cluster_id, me.is_new, me.generation) = (Some(cluster_id), false, generation);
            });
            self.greet_seeds();
        }
    }

    /// What metadata says of where the others are. Beside it count seeds, and whoever said hello.
    pub fn know(&self, members: Vec<KnownPeer>) {
        self.shared.record(members);
    }

    /// With which start of its directory each member last registered, by its Raft id. Members that
    /// were not told to [`Peers::know`] don't count.
    pub fn remember(&self, starts: impl IntoIterator<Item = (u64, Uuid)>) {
        let mut book = self.shared.book();
        starts.into_iter().for_each(|(raft_id, start)| book.remember(raft_id, start));
        self.shared.accepted.end_forgetful(&book);
    }

    /// The `node.id` of another member of the metadata group, if its address is known.
    #[must_use]
    pub fn node_id(&self, raft_id: u64) -> Option<BrokerId> {
        self.shared.book().node_id(raft_id)
    }

    /// Asks one node. What runs this must be a tokio runtime, any one. Once nobody waits for an
    /// answer to [`Request::Fetch`], the other node is told.
    ///
    /// # Errors
    /// See [`AskError`].
    pub async fn ask(
        &self,
        node: BrokerId,
        request: Request,
        deadline: Instant,
    ) -> Result<Answer, AskError> {
        leader::ask_node(&self.shared, node, request, deadline).await
    }

    /// Asks whoever leads the metadata, waiting for a leader and asking the next one until
    /// `deadline`. It asks again only where nothing can have been done: not connected, or the node
    /// said that it doesn't lead. If this node leads, its own service answers.
    ///
    /// # Errors
    /// See [`AskError`].
    pub async fn ask_leader(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Answer, AskError> {
        leader::ask_leader(&self.shared, request, deadline).await
    }

    /// Nodes whose process has ended, as far as this one can see: they hold no connection here any
    /// more, and nobody listens where they were.
    #[must_use]
    pub fn dead(&self) -> Vec<BrokerId> {
        self.shared.book().dead()
    }

    /// Waits until some node has died, or is found to be dead still. For one task.
    pub async fn death(&self) {
        self.shared.death_bell.notified().await;
    }

    /// When a node last gave any sign of life. It gives many a second to the metadata leader.
    #[must_use]
    pub fn heard_at(&self, node: BrokerId) -> Option<Instant> {
        let raft_id = self.shared.book().raft_id(node)?;
        self.shared.heard_at(raft_id)
    }

    /// When the connections to and from a node last both worked. Raft needs both: each node sends
    /// on the connection that it opened.
    #[must_use]
    pub fn exchanged_at(&self, node: BrokerId) -> Option<Instant> {
        let raft_id = self.shared.book().raft_id(node)?;
        self.shared.exchanged_at(raft_id)
    }

    /// The members that this node can't connect to, and those that don't connect to it.
    #[must_use]
    pub fn broken_links(&self) -> BrokenLinks {
        let members = self.shared.book().members();
        let down = |is_up: fn(&PeersInner, u64) -> bool| {
            let down = members.iter().filter(|(raft_id, _)| !is_up(&self.shared, *raft_id));
            down.map(|(_, node_id)| *node_id).collect()
        };
        BrokenLinks { outbound: down(PeersInner::is_up), inbound: down(PeersInner::is_reached_by) }
    }

    /// How long a node takes to acknowledge a message: the median of the last 100. `None`
    /// until it was reached.
    #[must_use]
    pub fn round_trip(&self, raft_id: u64) -> Option<Duration> {
        self.shared.round_trip(raft_id)
    }

    /// For tasks that must not wait behind clients. They must not block.
    #[must_use]
    pub fn runtime(&self) -> Handle {
        self.shared.runtime.clone()
    }

    /// Closes all connections and ends the thread with whatever runs on it. To be called from
    /// another one.
    pub fn stop(&self) {
        self.shared.stopping.cancel();
        if let Some(thread) = lock(&self.thread).take() {
            // A panic was reported where it happened, and there is nothing left to stop.
            let _ = thread.join();
        }
    }

    fn greet_seeds(&self) {
        let me = self.shared.me();
        for seed in me.seeds.into_iter().filter(|seed| *seed != me.address) {
            self.shared.runtime.spawn(seeds::keep_greeting(Arc::clone(&self.shared), seed));
        }
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("me", &self.shared.me()).finish_non_exhaustive()
    }
}

fn two_clusters([one, other]: [ClusterAt; 2]) -> FormError {
    FormError::TwoClusters {
        seeds: [one.seed, other.seed],
        cluster_ids: [one.cluster_id, other.cluster_id],
    }
}
