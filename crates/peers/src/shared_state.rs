//! The state that all of a node's peer connection tasks share.

use std::{
    collections::BTreeMap,
    mem,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, MutexGuard, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use tidelog_base::{RepeatFilter, lock};
use tidelog_raft::{RaftHandle, TransportReport, eraftpb::Message};
use tidelog_types::{BrokerId, Uuid};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore, watch},
};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{
    discovery::{
        address_book::AddressBook,
        backup_restore_detection::StoredState,
        dns::Resolver,
        node_info::{KnownPeer, NodeInfo},
        outdated_nodes::OutdatedNode,
        stale_directory::StaleDirectory,
    },
    metrics::PeerMetrics,
    network::{
        connection::Reader, incoming_connections::InboundConnections, login::Logins,
        outgoing_connections::PeerClient, ping_schedule::idle_slowdown, security::Authenticator,
        simulated_network::SimulatedNetwork, tls::TlsEndpoint,
    },
    raft::snapshot_receiver::SnapshotReceiver,
    requests::request::PeerService,
    wire::ConnectionError,
};

/// The maximum number of requests handled concurrently. Some keep running after the requesting peer
/// has gone.
const REQUESTS_MAX: usize = 4096;

/// The initial state of a node's networking, and the dependencies and timeouts that tests override.
pub(crate) struct PeersOptions {
    pub(crate) resolver: Resolver,
    /// `None` if this node has neither TLS nor a login.
    pub(crate) security: Option<Authenticator>,
    /// How long a snapshot transfer may go without progress.
    pub(crate) snapshot_timeout: Duration,
    /// How long this node keeps dialing an unreachable peer that is not a member.
    pub(crate) non_member_timeout: Duration,
    /// Delivers requests in place of TCP connections, in a simulation.
    pub(crate) simulated_network: Option<Arc<dyn SimulatedNetwork>>,
    /// The state that the node had on disk at startup.
    pub(crate) stored: Option<StoredState>,
    /// The incarnation of each Raft id in the metadata on disk.
    pub(crate) incarnations: BTreeMap<u64, Uuid>,
}

impl Default for PeersOptions {
    fn default() -> PeersOptions {
        PeersOptions {
            resolver: Resolver::default(),
            security: None,
            snapshot_timeout: Duration::from_secs(10),
            non_member_timeout: Duration::from_secs(60),
            simulated_network: None,
            stored: None,
            incarnations: BTreeMap::new(),
        }
    }
}

/// The local node of the metadata Raft group, as the network layer uses it.
pub(crate) trait RaftGroup: Send + Sync {
    fn step(&self, message: Message);
    fn report(&self, report: TransportReport);
    /// Returns the Raft id of the current leader, if known.
    fn leader(&self) -> Option<u64>;
    fn is_voter(&self, raft_id: u64) -> bool;
}

impl RaftGroup for RaftHandle {
    fn step(&self, message: Message) {
        RaftHandle::step(self, message);
    }

    fn report(&self, report: TransportReport) {
        RaftHandle::report(self, report);
    }

    fn leader(&self) -> Option<u64> {
        self.status().leader
    }

    fn is_voter(&self, raft_id: u64) -> bool {
        RaftHandle::is_voter(self, raft_id)
    }
}

/// The Raft group and the request handler that receive incoming messages once the node is attached.
pub(crate) struct Attached {
    pub(crate) group: Box<dyn RaftGroup>,
    pub(crate) service: Arc<dyn PeerService>,
    /// The runtime for replication connections.
    pub(crate) runtime: Handle,
}

pub(crate) struct PeersInner {
    me: Mutex<NodeInfo>,
    /// `cluster.seeds`, as configured.
    pub(crate) seeds: Vec<String>,
    book: Mutex<AddressBook>,
    outgoing: Mutex<BTreeMap<u64, Arc<PeerClient>>>,
    pub(crate) inbound: InboundConnections,
    pub(crate) snapshot_receiver: Mutex<SnapshotReceiver>,
    attached: OnceLock<Attached>,
    /// The id and generation of the cluster that a new node founded or joined. They are advertised
    /// only once they are on disk.
    pub(crate) formed: Mutex<Option<(Uuid, u32)>>,
    /// The reason why this node's data directory is stale, once a peer has reported one.
    pub(crate) stale_directory: watch::Sender<Option<StaleDirectory>>,
    /// This node's on-disk state at startup. Read it with [`PeersInner::stored`].
    pub(crate) stored: Mutex<Option<StoredState>>,
    /// The seeds that last reported a different cluster than this node's, with that cluster's id.
    /// Watchers are also notified when a seed repeats its report.
    pub(crate) foreign_seeds: watch::Sender<BTreeMap<String, Uuid>>,
    /// The last node that was refused for its protocol version, and the time of that.
    pub(crate) last_outdated: Mutex<Option<(OutdatedNode, Instant)>>,
    /// Notified when a peer is detected as dead, and periodically while it stays dead.
    pub(crate) peer_died: Notify,
    /// Limits the number of requests that are handled concurrently.
    pub(crate) requests: Semaphore,
    pub(crate) options: PeersOptions,
    rejection_log: Mutex<RepeatFilter<(IpAddr, String)>>,
    pub(crate) metrics: PeerMetrics,
    pub(crate) runtime: Handle,
    pub(crate) stopping: CancellationToken,
    pub(crate) started_at: tokio::time::Instant,
    /// The number of other members in the metadata.
    member_count: AtomicUsize,
}

impl PeersInner {
    pub(crate) fn new(
        me: NodeInfo,
        metrics: PeerMetrics,
        runtime: Handle,
        mut options: PeersOptions,
    ) -> PeersInner {
        let mut book = AddressBook::default();
        book.stored_incarnations = mem::take(&mut options.incarnations);
        PeersInner {
            seeds: me.seeds.clone(),
            me: Mutex::new(me),
            book: Mutex::new(book),
            outgoing: Mutex::default(),
            inbound: InboundConnections::default(),
            snapshot_receiver: Mutex::default(),
            attached: OnceLock::new(),
            formed: Mutex::default(),
            stale_directory: watch::Sender::new(None),
            stored: Mutex::new(options.stored.take()),
            foreign_seeds: watch::Sender::default(),
            last_outdated: Mutex::default(),
            peer_died: Notify::new(),
            requests: Semaphore::new(REQUESTS_MAX),
            options,
            rejection_log: Mutex::new(RepeatFilter::new(Duration::from_mins(1))),
            metrics,
            runtime,
            stopping: CancellationToken::new(),
            started_at: tokio::time::Instant::now(),
            member_count: AtomicUsize::new(0),
        }
    }

    pub(crate) fn me(&self) -> NodeInfo {
        lock(&self.me).clone()
    }

    pub(crate) fn update_me(&self, change: impl FnOnce(&mut NodeInfo)) {
        change(&mut lock(&self.me));
    }

    /// Returns this node's on-disk state at startup, or `None` once a controller may have changed
    /// that state.
    pub(crate) fn stored(&self) -> Option<StoredState> {
        let has_leader = self.attached().is_some_and(|attached| attached.group.leader().is_some());
        let mut stored = lock(&self.stored);
        stored.take_if(|_| has_leader);
        stored.clone()
    }

    pub(crate) fn book(&self) -> MutexGuard<'_, AddressBook> {
        lock(&self.book)
    }

    pub(crate) fn attach(&self, attached: Attached) {
        let is_first = self.attached.set(attached).is_ok();
        assert!(is_first, "the metadata Raft group was attached twice");
    }

    pub(crate) fn attached(&self) -> Option<&Attached> {
        self.attached.get()
    }

    pub(crate) fn report(&self, report: TransportReport) {
        self.attached().iter().for_each(|attached| attached.group.report(report));
    }

    /// Counts and logs a rejected connection, at most once a minute per address and reason.
    pub(crate) fn log_rejection(&self, from: SocketAddr, why: &str) {
        self.metrics.refused.inc();
        if lock(&self.rejection_log).should_log((from.ip(), why.to_owned()), Instant::now()) {
            warn!(%from, why, "closed a connection to the controller listener");
        }
    }

    pub(crate) fn tls(&self) -> Option<&TlsEndpoint> {
        self.options.security.as_ref()?.tls.as_ref()
    }

    pub(crate) fn logins(&self) -> Option<&Logins> {
        self.options.security.as_ref()?.logins.as_ref()
    }

    /// Returns whether this node admits peers without TLS or a login.
    pub(crate) fn is_plaintext_allowed(&self) -> bool {
        self.options.security.as_ref().is_none_or(Authenticator::is_plaintext_allowed)
    }

    /// Returns whether a connection lacks the TLS or the login that this node has.
    pub(crate) fn is_unprotected(&self, reader: &Reader) -> bool {
        self.tls().is_some() && reader.tls_exporter.is_none()
            || self.logins().is_some() && !reader.has_login
    }

    /// Runs a connection. An unprotected one is counted, and ends once plaintext is no longer
    /// allowed.
    pub(crate) async fn run_connection<T>(
        &self,
        peer: Option<BrokerId>,
        is_unprotected: bool,
        running: impl Future<Output = Result<T, ConnectionError>>,
    ) -> Result<T, ConnectionError> {
        let Some(security) = self.options.security.as_ref().filter(|_| is_unprotected) else {
            return running.await;
        };
        let _counted = peer.map(|peer| self.metrics.count_plaintext_connection(peer));
        security.while_plaintext_allowed(running).await
    }

    /// Returns the client for a peer, and creates it if necessary. Its connections open on demand.
    pub(crate) fn outgoing(self: &Arc<PeersInner>, raft_id: u64) -> Arc<PeerClient> {
        let mut outgoing = lock(&self.outgoing);
        let client = outgoing.entry(raft_id).or_insert_with(|| PeerClient::start(self, raft_id));
        Arc::clone(client)
    }

    /// Replaces all connections: each is bound to the Raft ids of its hello.
    pub(crate) fn reconnect(self: &Arc<PeersInner>) {
        self.inbound.close_all();
        let closed = mem::take(&mut *lock(&self.outgoing));
        for raft_id in closed.into_keys() {
            self.outgoing(raft_id);
        }
    }

    /// Stops the connection tasks for a peer that was evicted from the address book.
    pub(crate) fn disconnect_evicted(&self, raft_id: u64) {
        let book = self.book(); // keep the lock, so that the peer cannot be re-added meanwhile
        if book.node_id(raft_id).is_none() {
            lock(&self.outgoing).remove(&raft_id);
        }
    }

    /// The Raft id of the node with this `node.id`.
    pub(crate) fn raft_id(&self, node: BrokerId) -> Option<u64> {
        let me = lock(&self.me);
        if me.node_id == node {
            return Some(me.raft_id);
        }
        drop(me);
        self.book().raft_id(node)
    }

    /// Returns the factor by which this node lengthens its idle intervals.
    pub(crate) fn idle_slowdown(&self) -> u32 {
        idle_slowdown(self.member_count.load(Ordering::Relaxed))
    }

    /// Returns whether this node or the peer votes in the metadata group.
    pub(crate) fn has_voter_on_link(&self, raft_id: u64) -> bool {
        let ends = [lock(&self.me).raft_id, raft_id];
        self.attached().is_some_and(|attached| ends.iter().any(|id| attached.group.is_voter(*id)))
    }

    /// Whether heartbeats and votes reach a node.
    pub(crate) fn is_up(&self, raft_id: u64) -> bool {
        if let Some(network) = &self.options.simulated_network {
            return network.is_up(raft_id);
        }
        lock(&self.outgoing).get(&raft_id).is_some_and(|outgoing| outgoing.is_up())
    }

    /// Returns whether a peer's heartbeats and votes reach this node.
    pub(crate) fn is_inbound_up(&self, raft_id: u64) -> bool {
        match &self.options.simulated_network {
            Some(network) => network.is_inbound_up(raft_id),
            None => self.inbound.is_up(raft_id),
        }
    }

    /// Records the outcome of a connection attempt: the error, or `None` on success.
    pub(crate) fn record_dial(&self, raft_id: u64, broken: Option<&ConnectionError>) {
        let is_refused = match broken {
            // the peer responded, so it is alive
            None | Some(ConnectionError::Rejected(_)) => false,
            Some(broken) if broken.is_refused_or_reset() => true,
            Some(_) => return, // inconclusive: the process may still run
        };
        self.book().record_dial(raft_id, is_refused);
        self.notify_if_dead(raft_id);
    }

    /// If a peer has died, notifies Raft and the failure detector, so that they need not wait for a
    /// timeout.
    pub(crate) fn notify_if_dead(&self, raft_id: u64) {
        if self.book().has_died(raft_id) {
            self.report(TransportReport::Died { raft_id });
            self.peer_died.notify_one();
        }
    }

    /// Reconnects immediately to a peer that has just connected to this node, because it is
    /// probably reachable again.
    pub(crate) fn on_peer_connected(&self, raft_id: u64) {
        let outgoing = lock(&self.outgoing).get(&raft_id).cloned();
        outgoing
            .iter()
            .filter(|outgoing| !outgoing.is_up())
            .for_each(|client| client.reconnect_now());
    }

    /// Returns when anything was last received from a peer, on any connection.
    pub(crate) fn last_received_at(&self, raft_id: u64) -> Option<Instant> {
        if let Some(network) = &self.options.simulated_network {
            return network.last_received_at(raft_id);
        }
        let outgoing = lock(&self.outgoing).get(&raft_id).cloned();
        let outbound = outgoing.and_then(|outgoing| outgoing.last_received_at());
        outbound.max(self.inbound.last_received_at(raft_id)).map(tokio::time::Instant::into_std)
    }

    /// When the connections to and from a node last both worked.
    pub(crate) fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        if let Some(network) = &self.options.simulated_network {
            return network.exchanged_at(raft_id);
        }
        let outgoing = lock(&self.outgoing).get(&raft_id).cloned()?;
        Some(outgoing.last_received_at()?.min(self.inbound.last_received_at(raft_id)?).into_std())
    }

    pub(crate) fn round_trip(&self, raft_id: u64) -> Option<Duration> {
        lock(&self.outgoing).get(&raft_id)?.round_trip()
    }

    pub(crate) fn pipelined_round_trip(&self, node: BrokerId) -> Option<Duration> {
        if let Some(network) = &self.options.simulated_network {
            return network.pipelined_round_trip();
        }
        let raft_id = self.raft_id(node)?;
        lock(&self.outgoing).get(&raft_id)?.pipelined_round_trip()
    }

    /// Updates the address book from a peer's handshake and the addresses that it lists. Ignores
    /// peers of other clusters.
    pub(crate) fn update_from_handshake(
        self: &Arc<PeersInner>,
        sender: &NodeInfo,
        known: Vec<KnownPeer>,
    ) {
        let me = self.me();
        if me.cluster_id.is_none() || sender.cluster_id != me.cluster_id {
            return;
        }
        let generation = sender.generation;
        if generation > me.generation {
            self.mark_stale(
                &me,
                StaleDirectory::Excluded { by: sender.address.clone(), generation },
            );
        }
        if generation != me.generation {
            return; // its addresses belong to another generation
        }
        let mut changed = Vec::new();
        let mut book = self.book();
        if sender.raft_id != me.raft_id && book.update_advertised(sender) {
            changed.push(sender.raft_id);
        }
        for peer in known.into_iter().filter(|peer| peer.raft_id != me.raft_id) {
            let raft_id = peer.raft_id;
            if book.update_gossiped(peer) {
                changed.push(raft_id);
            }
        }
        drop(book);
        for raft_id in changed {
            self.outgoing(raft_id).reconnect_now();
        }
    }

    /// Records a peer's report that the data directory of `me` is stale. Ignores the report if this
    /// node has changed its Raft id or generation since.
    pub(crate) fn mark_stale(&self, me: &NodeInfo, reason: StaleDirectory) {
        // Hold the lock, or the report could outlive a concurrent change of identity.
        let current = lock(&self.me);
        if (me.raft_id, me.generation) == (current.raft_id, current.generation) {
            self.stale_directory.send_replace(Some(reason));
        }
    }

    /// Records that a seed belongs to a foreign cluster. `None` means that it belongs to this
    /// cluster or to none, or is not running.
    pub(crate) fn update_foreign_seed(&self, seed: &str, foreign_cluster: Option<Uuid>) {
        self.foreign_seeds.send_if_modified(|seeds| match foreign_cluster {
            Some(cluster_id) => {
                seeds.insert(seed.to_owned(), cluster_id);
                true // always notify: watchers recheck the members too
            }
            None => seeds.remove(seed).is_some(),
        });
    }

    /// Applies the member list from the metadata, and connects to new members.
    pub(crate) fn set_members(self: &Arc<PeersInner>, mut members: Vec<KnownPeer>) {
        let my_raft_id = self.me().raft_id;
        members.retain(|member| member.raft_id != my_raft_id);
        self.member_count.store(members.len(), Ordering::Relaxed);
        let mut book = self.book();
        book.set_members(members);
        let raft_ids = book.raft_ids();
        drop(book);
        if self.options.simulated_network.is_some() {
            return;
        }
        lock(&self.outgoing).retain(|raft_id, _| raft_ids.contains(raft_id));
        for raft_id in raft_ids {
            self.outgoing(raft_id);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use prometheus::Registry;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::discovery::node_info::member;

    #[tokio::test]
    async fn an_unreachable_non_member_is_evicted_with_its_tasks() {
        let resolver = Resolver::new(|_| Err(io::ErrorKind::NotFound.into()));
        let non_member_timeout = Duration::ZERO;
        let options = PeersOptions { resolver, non_member_timeout, ..PeersOptions::default() };
        let metrics = PeerMetrics::register(&Registry::new()).expect("new names");
        let me = member(1, "host1:1");
        let shared = Arc::new(PeersInner::new(me, metrics, Handle::current(), options));
        let NodeInfo { raft_id, node_id, address, .. } = member(2, "host2:1");
        shared.set_members(vec![KnownPeer { raft_id, node_id, address }]);
        shared.update_from_handshake(&member(3, "host3:1"), Vec::new());
        let called = || lock(&shared.outgoing).keys().copied().collect::<Vec<_>>();
        assert_eq!(called(), [102, 103]);
        let forgotten = async {
            while called() != [102] {
                sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(Duration::from_secs(60), forgotten).await.expect("only the member is left");
    }
}
