//! [`Peers`], the handle through which the rest of a node communicates with other nodes.

use std::{
    collections::BTreeMap,
    fmt, io,
    net::TcpListener,
    sync::{Arc, Mutex},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use tidelog_base::{lock, thread_priority};
use tidelog_raft::{RaftHandle, Transport};
use tidelog_types::{BrokerId, Uuid, replication_messages::BrokenLinks};
use tokio::runtime::{Builder, Handle};

use crate::{
    discovery::{
        backup_restore_detection::{Provenance, StoredState, Survey},
        cluster_formation::{FormationDecision, SeedCluster},
        dns::CONCURRENT_LOOKUPS_MAX,
        node_info::{KnownPeer, NodeInfo},
        outdated_nodes::OutdatedNode,
        seed_discovery,
        stale_directory::StaleDirectory,
    },
    metrics::PeerMetrics,
    network::{
        incoming_connections,
        security::{Authenticator, PeerSecurity},
    },
    raft::raft_transport::PeerTransport,
    requests::{
        request::{PeerService, Request, Response, RpcError},
        request_routing,
    },
    shared_state::{Attached, PeersInner, PeersOptions, RaftGroup},
    wire::fits_in_hello,
};

/// How long shutdown waits for a hanging DNS lookup.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a refused node is reported. While it runs, it connects again every second.
const OUTDATED_REPORTED_FOR: Duration = Duration::from_secs(10);

/// Whether a new node founded its cluster or joined it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Formed {
    /// The node founded the cluster and is its first voter.
    Founded {
        /// The id of the new cluster.
        cluster_id: Uuid,
    },
    /// The node joined a cluster that another node founded.
    Joined {
        /// The id of the joined cluster.
        cluster_id: Uuid,
    },
}

/// The reason why a new node can neither found nor join a cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormError {
    /// The seeds belong to two clusters, so the choice of cluster would be arbitrary.
    #[error(
        "cluster.seeds names two clusters: {} belongs to {}, but {} belongs to {}. List the nodes \
         of only one cluster",
        seeds[0], cluster_ids[0], seeds[1], cluster_ids[1]
    )]
    TwoClusters {
        /// One seed of each cluster.
        seeds: [String; 2],
        /// The ids of the two clusters, in the order of `seeds`.
        cluster_ids: [Uuid; 2],
    },
    /// A seed runs a cluster that this release can't join.
    #[error(transparent)]
    Outdated(OutdatedNode),
    /// The node was stopped while it waited for its seeds.
    #[error("this node was stopped before the cluster had formed")]
    Stopped,
}

/// A handle for communicating with the other nodes. Clones share the same network thread.
#[derive(Clone)]
pub struct Peers {
    shared: Arc<PeersInner>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

impl Peers {
    /// Starts the network thread, which accepts and opens peer connections. Without `security`,
    /// they are all plaintext.
    ///
    /// # Errors
    /// If the operating system reports an error, or if `me` is too large for a hello frame.
    pub fn start(
        me: NodeInfo,
        listener: TcpListener,
        security: Option<PeerSecurity>,
        metrics: PeerMetrics,
    ) -> io::Result<Peers> {
        Peers::start_with_options(PeersOptions::default(), me, listener, security, metrics)
    }

    /// As [`Peers::start`], for a node that has metadata on disk. `incarnations` are those that
    /// this metadata has for each Raft id.
    ///
    /// # Errors
    /// As [`Peers::start`].
    pub fn start_with_state(
        me: NodeInfo,
        (stored, incarnations): (StoredState, BTreeMap<u64, Uuid>),
        listener: TcpListener,
        security: Option<PeerSecurity>,
        metrics: PeerMetrics,
    ) -> io::Result<Peers> {
        let options =
            PeersOptions { stored: Some(stored), incarnations, ..PeersOptions::default() };
        Peers::start_with_options(options, me, listener, security, metrics)
    }

    pub(crate) fn start_with_options(
        options: PeersOptions,
        me: NodeInfo,
        listener: TcpListener,
        security: Option<PeerSecurity>,
        metrics: PeerMetrics,
    ) -> io::Result<Peers> {
        if !fits_in_hello(&me) {
            let why = "cluster.seeds or the address of the controller listener is too long for the \
                 handshake between nodes";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        // The blocking threads run the DNS lookups.
        let runtime = Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(CONCURRENT_LOOKUPS_MAX)
            .build()?;
        listener.set_nonblocking(true)?;
        let listener = {
            let _entered = runtime.enter();
            tokio::net::TcpListener::from_std(listener)?
        };
        let started = security.map(|security| Authenticator::start(security, &metrics));
        let (security, handshakes) = started.transpose()?.unzip();
        let options = PeersOptions { security, ..options };
        let has_cluster = me.cluster_id.is_some();
        let shared = Arc::new(PeersInner::new(me, metrics, runtime.handle().clone(), options));
        let listening = incoming_connections::listen(Arc::clone(&shared), listener);
        let stopping = shared.stopping.clone();
        let thread = thread::Builder::new().name("peers".to_owned()).spawn(move || {
            // If a higher thread priority is not permitted, longer election timeouts are used
            // instead.
            let _ = thread_priority::raise_priority();
            runtime.block_on(async {
                tokio::select! {
                    () = stopping.cancelled() => {}
                    () = listening => {}
                }
            });
            runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
            drop(handshakes);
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

    /// Greets all seeds until it is clear whether this node founds or joins a cluster, and blocks
    /// until then. Only for a new data directory. Logs which nodes it is waiting for.
    ///
    /// A founder does not advertise its cluster before [`Peers::attach`], when the cluster id is on
    /// disk. Otherwise, peers could join a cluster that a crash would undo.
    ///
    /// # Errors
    /// See [`FormError`].
    pub fn form(&self, random: &mut dyn FnMut() -> Uuid) -> Result<Formed, FormError> {
        let (shared, runtime) = (Arc::clone(&self.shared), &self.shared.runtime);
        // Stopping the node cancels the task, which ends this wait.
        let task = runtime.spawn(async move { seed_discovery::form(&shared).await });
        let decision = runtime.block_on(task).map_err(|_| FormError::Stopped)?;
        let (decision, generation) = decision?;
        let formed = match decision {
            FormationDecision::Join(cluster_id) => Formed::Joined { cluster_id },
            _ => Formed::Founded { cluster_id: random() },
        };
        let (Formed::Founded { cluster_id } | Formed::Joined { cluster_id }) = formed;
        *lock(&self.shared.formed) = Some((cluster_id, generation));
        Ok(formed)
    }

    /// Returns how many nodes [`Peers::form`] found if a seed names several, and otherwise 0.
    #[must_use]
    pub fn nodes_behind_seeds(&self) -> usize {
        self.shared.me().seeds.len() - self.shared.seeds.len()
    }

    /// Returns the generation of this node's cluster, even if the node has only just founded or
    /// joined it.
    #[must_use]
    pub fn generation(&self) -> u32 {
        let formed = lock(&self.shared.formed).map(|(_, generation)| generation);
        formed.unwrap_or_else(|| self.shared.me().generation)
    }

    /// Queries the seeds and all known nodes for their stored state, and gives each `limit` to
    /// respond. Returns `None` once this node stops.
    pub async fn survey(&self, limit: Duration) -> Option<Survey> {
        let shared = Arc::clone(&self.shared);
        self.shared
            .runtime
            .spawn(async move { seed_discovery::survey(&shared, limit).await })
            .await
            .ok()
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
        self.shared.update_me(|me| me.generation = generation);
        self.shared.stale_directory.send_replace(None);
        lock(&self.shared.stored).take();
    }

    /// Returns the reason why this node's data directory is stale, if a peer has reported one.
    #[must_use]
    pub fn stale_directory(&self) -> Option<StaleDirectory> {
        self.shared.stale_directory.borrow().clone()
    }

    /// Waits until a peer reports that this node's data directory is stale.
    pub async fn stale(&self) -> StaleDirectory {
        let mut behind = self.shared.stale_directory.subscribe();
        loop {
            if let Some(behind) = behind.borrow_and_update().clone() {
                return behind;
            }
            behind.changed().await.expect("the peer status channel must stay open");
        }
    }

    /// Returns a seed that belongs to another cluster, if this node is the only member of its own:
    /// the intended cluster has then split into several. If the cluster has other members, such a
    /// seed is only a misconfiguration.
    #[must_use]
    pub fn foreign_seed(&self) -> Option<SeedCluster> {
        if self.shared.book().has_members() {
            return None;
        }
        let foreign_seeds = self.shared.foreign_seeds.borrow();
        let (seed, cluster_id) = foreign_seeds.first_key_value()?;
        Some(SeedCluster { cluster_id: *cluster_id, seed: seed.clone() })
    }

    /// Waits until [`Peers::foreign_seed`] returns a seed.
    pub async fn wait_for_foreign_seed(&self) -> SeedCluster {
        let mut foreign_seeds = self.shared.foreign_seeds.subscribe();
        loop {
            if let Some(seed) = self.foreign_seed() {
                return seed;
            }
            foreign_seeds.changed().await.expect("the peer status channel must stay open");
        }
    }

    /// Returns a node that keeps connecting, and is refused for its protocol version.
    #[must_use]
    pub fn outdated_node(&self) -> Option<OutdatedNode> {
        let (node, refused_at) = lock(&self.shared.last_outdated).clone()?;
        (refused_at.elapsed() < OUTDATED_REPORTED_FOR).then_some(node)
    }

    /// Switches a node with a stale data directory to a Raft id that has never voted or
    /// acknowledged, in the newest generation that peers have reported. Call it before
    /// [`Peers::attach`].
    pub fn reset_identity(&self, raft_id: u64) {
        let is_new_id = self.shared.me().raft_id != raft_id;
        self.shared.update_me(|me| {
            let stale = self.shared.stale_directory.send_replace(None);
            me.raft_id = raft_id;
            if let Some(StaleDirectory::Excluded { generation, .. }) = stale {
                me.generation = me.generation.max(generation);
            }
        });
        if is_new_id {
            self.shared.book().stored_incarnations.clear();
            self.shared.reconnect();
        }
    }

    /// Returns the transport for Raft messages.
    #[must_use]
    pub fn transport(&self) -> Box<dyn Transport> {
        Box::new(PeerTransport { shared: Arc::clone(&self.shared) })
    }

    /// Starts delivering Raft messages to `raft` and requests to `service`. Call it once.
    /// Replication runs on `runtime`, the one that serves clients, so that Raft heartbeats never
    /// queue behind records.
    pub fn attach(&self, raft: RaftHandle, service: Arc<dyn PeerService>, runtime: Handle) {
        self.attach_group(Box::new(raft), service, runtime);
    }

    pub(crate) fn attach_group(
        &self,
        group: Box<dyn RaftGroup>,
        service: Arc<dyn PeerService>,
        runtime: Handle,
    ) {
        self.shared.attach(Attached { group, service, runtime });
        if let Some((cluster_id, generation)) = lock(&self.shared.formed).take() {
            self.shared.update_me(|me| {
                (me.cluster_id, me.is_new, me.generation) = (Some(cluster_id), false, generation);
            });
            self.greet_seeds();
        }
    }

    /// Sets the members and their addresses from the metadata. Seeds and peers that sent a hello
    /// are used in addition.
    pub fn set_members(&self, members: Vec<KnownPeer>) {
        self.shared.set_members(members);
    }

    /// Sets the incarnation id with which each member last registered, by Raft id. Ignores members
    /// that were not passed to [`Peers::set_members`].
    pub fn set_incarnations(&self, starts: impl IntoIterator<Item = (u64, Uuid)>) {
        let mut book = self.shared.book();
        starts.into_iter().for_each(|(raft_id, start)| book.set_incarnation(raft_id, start));
        self.shared.inbound.close_rolled_back(&book);
    }

    /// Applies `cluster.plaintext.allowed`; `false` closes the connections that lack the TLS or the
    /// login that this node has.
    pub fn set_plaintext_allowed(&self, is_allowed: bool) {
        if let Some(security) = &self.shared.options.security {
            security.set_plaintext_allowed(is_allowed, &self.shared.metrics);
        }
    }

    /// Returns whether this node admits anyone as a node: it requires neither TLS nor a login.
    #[must_use]
    pub fn is_plaintext_allowed(&self) -> bool {
        self.shared.is_plaintext_allowed()
    }

    /// Returns whether this node has TLS for other nodes.
    #[must_use]
    pub fn has_tls(&self) -> bool {
        self.shared.tls().is_some()
    }

    /// Returns whether this node has a login for other nodes.
    #[must_use]
    pub fn has_login(&self) -> bool {
        self.shared.logins().is_some()
    }

    /// Returns the nodes whose connections lack the TLS or the login that this node has.
    #[must_use]
    pub fn plaintext_peers(&self) -> Vec<BrokerId> {
        self.shared.metrics.plaintext_peers()
    }

    /// The `node.id` of another member of the metadata group, if its address is known.
    #[must_use]
    pub fn node_id(&self, raft_id: u64) -> Option<BrokerId> {
        self.shared.book().node_id(raft_id)
    }

    /// Sends a request to one node. Must run on a tokio runtime, but any will do. Dropping the
    /// future of a [`Request::Fetch`] cancels the fetch on the peer.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn send(
        &self,
        node: BrokerId,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, RpcError> {
        request_routing::send_to_node(&self.shared, node, request, deadline).await
    }

    /// Sends a request to the active controller, waiting for an election and retrying until
    /// `deadline`. It retries only if the request cannot have been executed: there was no
    /// connection, or the node responded that it is not the controller. If this node is the
    /// controller, its own service handles the request.
    ///
    /// # Errors
    /// See [`RpcError`].
    pub async fn send_to_controller(
        &self,
        request: Request,
        deadline: Instant,
    ) -> Result<Response, RpcError> {
        request_routing::send_to_controller(&self.shared, request, deadline).await
    }

    /// Returns the nodes whose process appears to have ended: they have no connection to this node,
    /// and their address refuses connections.
    #[must_use]
    pub fn dead(&self) -> Vec<BrokerId> {
        self.shared.book().dead()
    }

    /// Waits until a node is detected as dead, or is confirmed to be still dead. Only one task may
    /// wait.
    pub async fn wait_for_death(&self) {
        self.shared.peer_died.notified().await;
    }

    /// Returns when anything was last received from a node. The controller receives many messages
    /// per second from each node.
    #[must_use]
    pub fn last_received_at(&self, node: BrokerId) -> Option<Instant> {
        let raft_id = self.shared.book().raft_id(node)?;
        self.shared.last_received_at(raft_id)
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
        BrokenLinks { outbound: down(PeersInner::is_up), inbound: down(PeersInner::is_inbound_up) }
    }

    /// Returns the factor by which to lengthen a polling interval, if each poll visits every peer
    /// or every node polls the same one. It is 1 with up to six nodes, and grows with more.
    #[must_use]
    pub fn idle_slowdown(&self) -> u32 {
        self.shared.idle_slowdown()
    }

    /// How long a node takes to acknowledge a message: the median of the last 100. `None`
    /// until it was reached.
    #[must_use]
    pub fn round_trip(&self, raft_id: u64) -> Option<Duration> {
        self.shared.round_trip(raft_id)
    }

    /// Returns the shortest recent round trip to a node. Returns `None` until the node was reached.
    #[must_use]
    pub fn pipelined_round_trip(&self, node: BrokerId) -> Option<Duration> {
        self.shared.pipelined_round_trip(node)
    }

    /// Returns the runtime of the network thread, for tasks that must not queue behind client
    /// traffic. The tasks must not block.
    #[must_use]
    pub fn runtime(&self) -> Handle {
        self.shared.runtime.clone()
    }

    /// Closes all connections and stops the network thread, with all of its tasks. Must be called
    /// from another thread.
    pub fn stop(&self) {
        self.shared.stopping.cancel();
        if let Some(thread) = lock(&self.thread).take() {
            // A panic was reported where it happened, and there is nothing left to stop.
            let _ = thread.join();
        }
    }

    fn greet_seeds(&self) {
        let me = self.shared.me();
        for seed in self.shared.seeds.iter().filter(|seed| **seed != me.address).cloned() {
            self.shared
                .runtime
                .spawn(seed_discovery::keep_greeting(Arc::clone(&self.shared), seed));
        }
    }
}

impl fmt::Debug for Peers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peers").field("me", &self.shared.me()).finish_non_exhaustive()
    }
}
