//! What all tasks of one node's connections share.

use std::{
    collections::BTreeMap,
    mem,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::{Duration, Instant},
};

use tidelog_raft::{RaftHandle, Report, eraftpb::Message};
use tidelog_types::{BrokerId, Uuid};
use tokio::{
    runtime::Handle,
    sync::{Notify, Semaphore, watch},
};
use tokio_util::sync::CancellationToken;

use crate::{
    discovery::{
        behind::Behind,
        book::Book,
        introduction::{Introduction, KnownPeer},
        names::Names,
        survey::StoredState,
    },
    metrics::PeerMetrics,
    network::{courier::Courier, incoming::Accepted, outgoing::Outgoing, pace::Complaints},
    raft::arriving::Arriving,
    requests::request::PeerService,
    wire::Broken,
};

/// Most requests that are answered at once. Some go on though their asker is gone.
const REQUESTS_MAX: usize = 4096;

/// What a node begins with, and what a test sets up in another way.
pub(crate) struct Surroundings {
    pub(crate) names: Names,
    /// How long a snapshot may go without progress.
    pub(crate) snapshot_patience: Duration,
    /// How long a node is called that is no member and can't be reached.
    pub(crate) stranger_patience: Duration,
    /// Carries requests instead of connections.
    pub(crate) courier: Option<Arc<dyn Courier>>,
    /// What the node has on disk.
    pub(crate) stored: Option<StoredState>,
    /// The incarnation of each Raft id in the metadata on disk.
    pub(crate) incarnations: BTreeMap<u64, Uuid>,
}

impl Default for Surroundings {
    fn default() -> Surroundings {
        Surroundings {
            names: Names::default(),
            snapshot_patience: Duration::from_secs(10),
            stranger_patience: Duration::from_secs(60),
            courier: None,
            stored: None,
            incarnations: BTreeMap::new(),
        }
    }
}

/// The metadata group of this node.
pub(crate) trait Group: Send + Sync {
    fn step(&self, message: Message);
    fn report(&self, report: Report);
    /// The Raft id of whoever leads.
    fn leader(&self) -> Option<u64>;
}

impl Group for RaftHandle {
    fn step(&self, message: Message) {
        RaftHandle::step(self, message);
    }

    fn report(&self, report: Report) {
        RaftHandle::report(self, report);
    }

    fn leader(&self) -> Option<u64> {
        self.status().leader
    }
}

/// Who takes what other nodes send.
pub(crate) struct Attached {
    pub(crate) group: Box<dyn Group>,
    pub(crate) service: Arc<dyn PeerService>,
    /// Carries records.
    pub(crate) runtime: Handle,
}

pub(crate) struct PeersInner {
    me: Mutex<Introduction>,
    book: Mutex<Book>,
    outgoing: Mutex<BTreeMap<u64, Arc<Outgoing>>>,
    pub(crate) accepted: Accepted,
    pub(crate) arriving: Mutex<Arriving>,
    attached: OnceLock<Attached>,
    /// The cluster that a new node came to, and its generation. Others hear of it once it is on
    /// disk.
    pub(crate) formed: Mutex<Option<(Uuid, u32)>>,
    /// How this node's directory is behind, once somebody said so.
    pub(crate) behind: watch::Sender<Option<Behind>>,
    /// What this node had on disk at its start. Read it with [`PeersInner::stored`].
    pub(crate) stored: Mutex<Option<StoredState>>,
    /// The clusters of seeds that belong to another one than this node, as they last said. Changes
    /// also when one says so again.
    pub(crate) strangers: watch::Sender<BTreeMap<String, Uuid>>,
    /// Rings when a node has died, and now and then while it is dead.
    pub(crate) death_bell: Notify,
    /// Places for requests that are being answered.
    pub(crate) requests: Semaphore,
    pub(crate) around: Surroundings,
    pub(crate) complaints: Complaints,
    pub(crate) metrics: PeerMetrics,
    pub(crate) runtime: Handle,
    pub(crate) stopping: CancellationToken,
}

impl PeersInner {
    pub(crate) fn new(
        me: Introduction,
        metrics: PeerMetrics,
        runtime: Handle,
        mut around: Surroundings,
    ) -> PeersInner {
        let mut book = Book::default();
        book.stored_incarnations = mem::take(&mut around.incarnations);
        PeersInner {
            me: Mutex::new(me),
            book: Mutex::new(book),
            outgoing: Mutex::default(),
            accepted: Accepted::default(),
            arriving: Mutex::default(),
            attached: OnceLock::new(),
            formed: Mutex::default(),
            behind: watch::Sender::new(None),
            stored: Mutex::new(around.stored.take()),
            strangers: watch::Sender::default(),
            death_bell: Notify::new(),
            requests: Semaphore::new(REQUESTS_MAX),
            around,
            complaints: Complaints::default(),
            metrics,
            runtime,
            stopping: CancellationToken::new(),
        }
    }

    pub(crate) fn me(&self) -> Introduction {
        lock(&self.me).clone()
    }

    pub(crate) fn change_me(&self, change: impl FnOnce(&mut Introduction)) {
        change(&mut lock(&self.me));
    }

    /// What this node had on disk at its start; `None` once a controller may have changed that.
    pub(crate) fn stored(&self) -> Option<StoredState> {
        let has_leader = self.attached().is_some_and(|attached| attached.group.leader().is_some());
        let mut stored = lock(&self.stored);
        stored.take_if(|_| has_leader);
        stored.clone()
    }

    pub(crate) fn book(&self) -> MutexGuard<'_, Book> {
        lock(&self.book)
    }

    pub(crate) fn attach(&self, attached: Attached) {
        let is_first = self.attached.set(attached).is_ok();
        assert!(is_first, "a node has one metadata group");
    }

    pub(crate) fn attached(&self) -> Option<&Attached> {
        self.attached.get()
    }

    pub(crate) fn report(&self, report: Report) {
        self.attached().iter().for_each(|attached| attached.group.report(report));
    }

    /// The connections to a node, opened when there is something to say.
    pub(crate) fn outgoing(self: &Arc<PeersInner>, raft_id: u64) -> Arc<Outgoing> {
        let mut outgoing = lock(&self.outgoing);
        let made = outgoing.entry(raft_id).or_insert_with(|| Outgoing::start(self, raft_id));
        Arc::clone(made)
    }

    /// Replaces all connections: each is bound to the Raft ids of its hello.
    pub(crate) fn reconnect(self: &Arc<PeersInner>) {
        self.accepted.end_all();
        let closed = mem::take(&mut *lock(&self.outgoing));
        for raft_id in closed.into_keys() {
            self.outgoing(raft_id);
        }
    }

    /// Ends the tasks for a node that the book has forgotten.
    pub(crate) fn hang_up(&self, raft_id: u64) {
        let book = self.book(); // held, so that nobody learns of the node meanwhile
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

    /// Whether heartbeats and votes reach a node.
    pub(crate) fn is_up(&self, raft_id: u64) -> bool {
        if let Some(courier) = &self.around.courier {
            return courier.is_up(raft_id);
        }
        lock(&self.outgoing).get(&raft_id).is_some_and(|outgoing| outgoing.is_up())
    }

    /// Whether a node's heartbeats and votes reach this one.
    pub(crate) fn is_reached_by(&self, raft_id: u64) -> bool {
        match &self.around.courier {
            Some(courier) => courier.is_reached_by(raft_id),
            None => self.accepted.is_up(raft_id),
        }
    }

    /// An attempt to connect to a node has ended, with this error or well.
    pub(crate) fn looked_for(&self, raft_id: u64, broken: Option<&Broken>) {
        let is_refused = match broken {
            None | Some(Broken::Refused(_)) => false, // it speaks
            Some(broken) if broken.is_refusal() => true,
            Some(_) => return, // that says nothing of its process
        };
        self.book().look(raft_id, is_refused);
        self.tell_if_dead(raft_id);
    }

    /// Tells whoever must not wait for a node's sign of life.
    pub(crate) fn tell_if_dead(&self, raft_id: u64) {
        if self.book().has_died(raft_id) {
            self.report(Report::Died { raft_id });
            self.death_bell.notify_one();
        }
    }

    /// A node reaches this one, so it may be reachable too.
    pub(crate) fn is_back(&self, raft_id: u64) {
        let outgoing = lock(&self.outgoing).get(&raft_id).cloned();
        outgoing.iter().filter(|outgoing| !outgoing.is_up()).for_each(|it| it.dial_again());
    }

    /// When anything last came from a node, on any connection.
    pub(crate) fn heard_at(&self, raft_id: u64) -> Option<Instant> {
        if let Some(courier) = &self.around.courier {
            return courier.heard_at(raft_id);
        }
        let outgoing = lock(&self.outgoing).get(&raft_id).cloned();
        let answered = outgoing.and_then(|outgoing| outgoing.heard_at());
        answered.max(self.accepted.heard_at(raft_id)).map(tokio::time::Instant::into_std)
    }

    /// When the connections to and from a node last both worked.
    pub(crate) fn exchanged_at(&self, raft_id: u64) -> Option<Instant> {
        if let Some(courier) = &self.around.courier {
            return courier.exchanged_at(raft_id);
        }
        let outgoing = lock(&self.outgoing).get(&raft_id).cloned()?;
        Some(outgoing.heard_at()?.min(self.accepted.heard_at(raft_id)?).into_std())
    }

    pub(crate) fn round_trip(&self, raft_id: u64) -> Option<Duration> {
        lock(&self.outgoing).get(&raft_id)?.round_trip()
    }

    /// Takes what another node says of itself and others. Only members of the same cluster count.
    pub(crate) fn learn(self: &Arc<PeersInner>, it: &Introduction, known: Vec<KnownPeer>) {
        let me = self.me();
        if me.cluster_id.is_none() || it.cluster_id != me.cluster_id {
            return;
        }
        let generation = it.generation;
        if generation > me.generation {
            self.is_behind(&me, Behind::LeftOut { by: it.address.clone(), generation });
        }
        if generation != me.generation {
            return; // what it knows is of another time
        }
        let mut news = Vec::new();
        let mut book = self.book();
        if it.raft_id != me.raft_id && book.hear(it) {
            news.push(it.raft_id);
        }
        for peer in known.into_iter().filter(|peer| peer.raft_id != me.raft_id) {
            let raft_id = peer.raft_id;
            if book.hear_of(peer) {
                news.push(raft_id);
            }
        }
        drop(book);
        for raft_id in news {
            self.outgoing(raft_id).dial_again();
        }
    }

    /// Somebody says that the directory behind `me` is behind. That of a node that has begun anew
    /// is another one.
    pub(crate) fn is_behind(&self, me: &Introduction, how: Behind) {
        if me.raft_id == self.me().raft_id {
            self.behind.send_replace(Some(how));
        }
    }

    /// A seed belongs to this other cluster. `None`: to this one or to none, or nobody is there.
    pub(crate) fn heed_seed(&self, seed: &str, stranger: Option<Uuid>) {
        self.strangers.send_if_modified(|strangers| match stranger {
            Some(cluster_id) => {
                strangers.insert(seed.to_owned(), cluster_id);
                true // whoever waits looks at the members too
            }
            None => strangers.remove(seed).is_some(),
        });
    }

    /// Takes what metadata says, and connects to who is new.
    pub(crate) fn record(self: &Arc<PeersInner>, mut members: Vec<KnownPeer>) {
        let my_raft_id = self.me().raft_id;
        members.retain(|member| member.raft_id != my_raft_id);
        let mut book = self.book();
        book.record(members);
        let raft_ids = book.raft_ids();
        drop(book);
        if self.around.courier.is_some() {
            return;
        }
        lock(&self.outgoing).retain(|raft_id, _| raft_ids.contains(raft_id));
        for raft_id in raft_ids {
            self.outgoing(raft_id);
        }
    }
}

/// Locks, whatever a panicking task left: what these locks guard is changed in one step.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::io;

    use prometheus::Registry;
    use tokio::time::{sleep, timeout};

    use super::*;
    use crate::discovery::introduction::member;

    #[tokio::test]
    async fn a_node_that_only_said_hello_is_forgotten_with_its_tasks() {
        let names = Names::new(|_| Err(io::ErrorKind::NotFound.into()));
        let stranger_patience = Duration::ZERO;
        let around = Surroundings { names, stranger_patience, ..Surroundings::default() };
        let metrics = PeerMetrics::register(&Registry::new()).expect("new names");
        let me = member(1, "host1:1");
        let shared = Arc::new(PeersInner::new(me, metrics, Handle::current(), around));
        let Introduction { raft_id, node_id, address, .. } = member(2, "host2:1");
        shared.record(vec![KnownPeer { raft_id, node_id, address }]);
        shared.learn(&member(3, "host3:1"), Vec::new());
        let called = || lock(&shared.outgoing).keys().copied().collect::<Vec<_>>();
        assert_eq!(called(), [102, 103]);
        let forgotten = async {
            while called() != [102] {
                sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(Duration::from_secs(20), forgotten).await.expect("only the member is left");
    }
}
