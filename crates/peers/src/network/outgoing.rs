//! The connections that this node opens to another one, each kept by a task of its own.

use std::{
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use prometheus::IntGauge;
use tidelog_raft::{Report, eraftpb::Message};
use tokio::{
    runtime::Handle,
    sync::Notify,
    time::{Instant, sleep_until},
};
use tracing::{info, warn};

use crate::{
    network::{
        connection::{Heard, Reader, Writer},
        dial::dial,
        link::{self, Hears, Traffic},
        pace::{Backoff, Repeats},
        round_trips::RoundTrips,
    },
    raft::{
        letters::{Letterbox, letterbox},
        snapshots::{Snapshots, snapshots},
    },
    requests::questions::{Asker, asker},
    shared::{PeersInner, lock},
    wire::{Broken, Frame, Lane, Purpose},
};

/// Longest pause between the beginnings of two attempts.
const RECONNECT_MAX: Duration = Duration::from_secs(1);
/// A connection that lived for so long was a good one: the next attempt comes soon.
const GOOD_CONNECTION: Duration = Duration::from_secs(1);
/// The log repeats after so long that a node can't be reached.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The way to another node.
pub(crate) struct Outgoing {
    link: Arc<LinkState>,
    urgent: Letterbox,
    appends: Letterbox,
    snapshots: Snapshots,
    pub(crate) questions: Asker,
    records: OnceLock<Asker>,
}

/// What the tasks of one node's connections share.
pub(crate) struct LinkState {
    pub(crate) raft_id: u64,
    /// Whether heartbeats and votes get through.
    is_up: AtomicBool,
    /// When something last came back on the connection for these.
    heard: Mutex<Option<Heard>>,
    round_trips: Mutex<RoundTrips>,
    /// Worth an attempt at once.
    dial_again: Notify,
}

impl Outgoing {
    pub(crate) fn start(shared: &Arc<PeersInner>, raft_id: u64) -> Arc<Outgoing> {
        let link = Arc::new(LinkState {
            raft_id,
            is_up: AtomicBool::new(false),
            heard: Mutex::default(),
            round_trips: Mutex::default(),
            dial_again: Notify::new(),
        });
        let keep_letters = |purpose| {
            let (letterbox, letters) = letterbox();
            let hears = RaftEars { shared: Arc::clone(shared), link: Arc::clone(&link), purpose };
            Line::new(shared, &link, purpose).start(&shared.runtime, letters, hears);
            letterbox
        };
        let (urgent, appends) = (keep_letters(Purpose::Urgent), keep_letters(Purpose::Appends));
        let make_asker = |purpose| {
            let (asker, asked, answers) = asker();
            Line::new(shared, &link, purpose).start(&shared.runtime, asked, answers);
            asker
        };
        let questions = make_asker(Purpose::Questions);
        let snapshots = snapshots(shared, raft_id, make_asker(Purpose::Snapshots));
        let records = OnceLock::new();
        Arc::new(Outgoing { link, urgent, appends, snapshots, questions, records })
    }

    /// Asks for records, on the runtime that serves clients. `None` before this node takes part.
    pub(crate) fn records(&self, shared: &Arc<PeersInner>) -> Option<&Asker> {
        let runtime = &shared.attached()?.runtime;
        Some(self.records.get_or_init(|| {
            let (asker, asked, answers) = asker();
            Line::new(shared, &self.link, Purpose::Records).start(runtime, asked, answers);
            asker
        }))
    }

    /// Sends a message without waiting. What does not fit is dropped, and Raft is told.
    pub(crate) fn post(&self, shared: &PeersInner, lane: Lane, message: Message) {
        let is_taken = match lane {
            Lane::Urgent => self.urgent.post(message),
            Lane::Appends => self.appends.post(message),
            Lane::Snapshots => self.snapshots.post(message),
        };
        if !is_taken {
            dropped(shared, self.link.raft_id, 1);
            if lane == Lane::Snapshots {
                let raft_id = self.link.raft_id;
                shared.report(Report::Snapshot { raft_id, delivered: false });
            }
        }
    }

    /// Something changed: the node may be reachable now, or elsewhere.
    pub(crate) fn dial_again(&self) {
        self.link.dial_again.notify_waiters();
    }

    pub(crate) fn is_up(&self) -> bool {
        self.link.is_up.load(Ordering::Relaxed)
    }

    /// When the node last acknowledged something.
    pub(crate) fn heard_at(&self) -> Option<Instant> {
        lock(&self.link.heard).as_ref().map(Heard::at)
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        lock(&self.link.round_trips).typical()
    }
}

/// Counts lost messages, and tells Raft, which would otherwise wait for their acknowledgement.
fn dropped(shared: &PeersInner, raft_id: u64, messages: u64) {
    let node_id = shared.book().node_id(raft_id);
    node_id.iter().for_each(|id| shared.metrics.messages_dropped(*id).inc_by(messages));
    shared.report(Report::Unreachable { raft_id });
}

/// What a connection carries, and what becomes of it without one.
pub(crate) trait Cargo: Traffic {
    /// Waits until there is something to send. `false` when there never will be.
    fn wait(&mut self) -> impl Future<Output = bool> + Send;
    /// Whether nothing can come any more.
    fn is_over(&self) -> bool;
    /// The connection broke, or did not open. How many messages are lost.
    fn give_up(&mut self, broken: &Broken, was_open: bool) -> u64;
}

/// One connection, which is opened again for as long as somebody wants it.
struct Line {
    shared: Arc<PeersInner>,
    link: Arc<LinkState>,
    purpose: Purpose,
    backoff: Backoff,
    news: News,
    /// When it last worked.
    last_up: Instant,
}

impl Line {
    fn new(shared: &Arc<PeersInner>, link: &Arc<LinkState>, purpose: Purpose) -> Line {
        Line {
            shared: Arc::clone(shared),
            link: Arc::clone(link),
            purpose,
            backoff: Backoff::new(RECONNECT_MAX),
            news: News { repeats: Repeats::new(REPEAT_AFTER) },
            last_up: Instant::now(),
        }
    }

    fn start(self, runtime: &Handle, cargo: impl Cargo + 'static, hears: impl Hears + 'static) {
        let stopping = self.shared.stopping.clone();
        let kept = self.keep(cargo, hears);
        runtime.spawn(async move { stopping.run_until_cancelled(kept).await });
    }

    async fn keep(mut self, mut cargo: impl Cargo, hears: impl Hears) {
        let raft_id = self.link.raft_id;
        let mut was_wanted = false;
        while !cargo.is_over() {
            // Votes must find an open connection, so that one is there before it is needed.
            let is_member = || self.shared.book().node_id(raft_id).is_some();
            let is_wanted = self.purpose == Purpose::Urgent && is_member();
            if was_wanted && !is_wanted {
                was_wanted = false;
                self.shared.hang_up(raft_id);
                continue;
            }
            was_wanted = is_wanted;
            if !is_wanted && !cargo.wait().await {
                return;
            }
            let began = Instant::now();
            let opened = dial(&self.shared, raft_id, self.purpose).await;
            let was_open = opened.is_ok();
            if self.purpose == Purpose::Urgent {
                self.shared.looked_for(raft_id, opened.as_ref().err());
            }
            let broken = match opened {
                Ok(connection) => self.talk(connection, &mut cargo, &hears, !is_wanted).await,
                Err(broken) => broken,
            };
            let messages = cargo.give_up(&broken, was_open);
            if messages > 0 || was_open && self.purpose == Purpose::Appends {
                dropped(&self.shared, raft_id, messages);
            }
            if self.purpose == Purpose::Urgent {
                self.went_down(&broken);
            }
            self.rest(began, &broken, was_open).await;
        }
    }

    /// Uses an open connection until it breaks.
    async fn talk(
        &mut self,
        connection: (Reader, Writer),
        cargo: &mut impl Cargo,
        hears: &impl Hears,
        may_rest: bool,
    ) -> Broken {
        let node_id = self.shared.book().node_id(self.link.raft_id);
        let connections = node_id.map(|node_id| self.shared.metrics.connections(node_id));
        connections.iter().for_each(IntGauge::inc);
        if self.purpose == Purpose::Urgent {
            self.link.is_up.store(true, Ordering::Relaxed);
            *lock(&self.link.heard) = Some(connection.0.heard());
            self.news.up(&self.shared, self.link.raft_id);
        }
        let broken = link::run(connection, cargo, hears, may_rest).await;
        connections.iter().for_each(IntGauge::dec);
        self.last_up = Instant::now();
        broken
    }

    /// Heartbeats and votes don't get through.
    fn went_down(&mut self, broken: &Broken) {
        let raft_id = self.link.raft_id;
        self.link.is_up.store(false, Ordering::Relaxed);
        self.news.down(&self.shared, raft_id, broken);
        if self.last_up.elapsed() > self.shared.around.stranger_patience {
            self.shared.book().miss(raft_id);
        }
    }

    /// Waits until the next attempt is due.
    async fn rest(&mut self, began: Instant, broken: &Broken, was_open: bool) {
        if was_open && began.elapsed() > GOOD_CONNECTION {
            self.backoff.reset();
        }
        let pause = match broken {
            // That took long enough, and a link that heals is noticed only by asking.
            Broken::Silent(_) => Backoff::FIRST,
            _ => self.backoff.pause(),
        };
        tokio::select! {
            () = sleep_until(began + pause) => {}
            () = self.link.dial_again.notified() => sleep_until(began + Backoff::FIRST).await,
        }
    }
}

/// Hears what comes back on a connection for Raft messages.
struct RaftEars {
    shared: Arc<PeersInner>,
    link: Arc<LinkState>,
    purpose: Purpose,
}

impl Hears for RaftEars {
    fn round_trip(&self, round_trip: Duration) {
        if self.purpose != Purpose::Urgent {
            return; // long messages take long
        }
        let mut round_trips = lock(&self.link.round_trips);
        round_trips.add(round_trip);
        let slow = round_trips.slow();
        drop(round_trips);
        let node_id = self.shared.book().node_id(self.link.raft_id);
        if let (Some(node_id), Some(slow)) = (node_id, slow) {
            self.shared.metrics.round_trip(node_id).set(slow.as_secs_f64());
        }
    }

    fn reply(&self, _frame: Frame, _version: u32) -> Result<(), Broken> {
        Err(Broken::Bad("answered, and nobody had asked".to_owned()))
    }
}

/// What the log says of one node: when it comes and goes, and now and then that it is still gone.
struct News {
    repeats: Repeats,
}

impl News {
    fn up(&mut self, shared: &PeersInner, raft_id: u64) {
        let name = shared.book().name(raft_id);
        if let Some((node_id, addresses)) = name {
            info!(node_id, raft_id, addresses, "connected to another node");
        }
        self.repeats.forget();
    }

    fn down(&mut self, shared: &PeersInner, raft_id: u64, broken: &Broken) {
        // Raft speaks for a while to directories that others have replaced. Nobody misses them.
        let Some((node_id, addresses)) = shared.book().name(raft_id) else { return };
        let why = broken.to_string();
        if matches!(broken, Broken::Idle) || !self.repeats.is_due(&why, Instant::now().into_std()) {
            return;
        }
        warn!(node_id, raft_id, addresses, why, "not connected to another node; trying again");
    }
}
