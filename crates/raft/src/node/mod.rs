//! The Raft thread: receives, ticks, proposes, hands out. It owns the `RawNode` and touches no
//! file: the log writer and the cold worker do, each on a thread of its own.

mod clock;
mod deaths;
mod members;
mod proposals;
mod snapshots;
mod stall;

use std::{
    collections::VecDeque,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use crossbeam::channel::{Receiver, Sender, TrySendError};
use raft::{
    RawNode, SnapshotStatus, StateRole,
    eraftpb::{Entry, Message, MessageType, Snapshot},
};
use tracing::{debug, error, info};

use self::{
    clock::Clock, deaths::Deaths, members::GroupWatch, snapshots::SnapshotWork, stall::DiskWatch,
};
use crate::{
    LogConflict, Transport,
    cold_reads::{Answer, READS_MAX, Task},
    config::RaftConfig,
    driver::{
        ApplyProgress, Committed, Effect, Members, Persist, Persisted, Unpersisted, effects, sort,
    },
    handle::{Event, Inbox, RaftStatus, Report, Role, SharedWithHandles, lock},
    incoming::{Receiver as MessageReceiver, Refusal, judge},
    log::{OffsetTable, Request, SnapshotMeta, entry_bytes_max, entry_payload_bytes},
    metrics::RaftMetrics,
    storage::RaftStorage,
};

/// Most messages taken before the node looks at anything else.
const MESSAGES_A_STEP: usize = 1024;
/// Ticks after which a snapshot message of unknown fate counts as lost. The transport knows better
/// whether one still arrives, so this is for the case that it never says.
const SNAPSHOT_TICKS_MAX: u64 = 60_000;

/// The Raft thread's own things.
pub(crate) struct Node {
    pub(crate) config: RaftConfig,
    pub(crate) raw: RawNode<RaftStorage>,
    pub(crate) transport: Box<dyn Transport>,
    pub(crate) inbox: Inbox,
    pub(crate) shared: Arc<SharedWithHandles>,
    pub(crate) links: Links,
    pub(crate) metrics: RaftMetrics,
    /// Events that the owner has not taken. Their data is pinned in memory as unapplied, so the
    /// bound of that is the bound of this.
    undelivered: VecDeque<Event>,
    unpersisted: Unpersisted,
    progress: ApplyProgress,
    members: Members,
    watch: GroupWatch,
    /// What the owner was told about leadership.
    told: ToldLeadership,
    /// Index and time of proposals that are not committed.
    proposed: VecDeque<(u64, Instant)>,
    /// The index of the newest one.
    batch_end: u64,
    /// A proposal was dropped: so are all, until the owner says that it knows.
    is_dropping: bool,
    clock: Clock,
    disk: DiskWatch,
    deaths: Deaths,
    /// Peers that a snapshot was sent to, and the tick at which it counts as lost.
    snapshots_out: Vec<(u64, u64)>,
    snapshot: SnapshotWork,
}

/// The node's ends of the channels to its other threads and to its owner.
pub(crate) struct Links {
    pub(crate) events: Sender<Event>,
    pub(crate) requests: Sender<Request>,
    pub(crate) tasks: Sender<Task>,
    pub(crate) answers: Receiver<Answer>,
    pub(crate) table: Arc<std::sync::Mutex<OffsetTable>>,
}

/// Leadership as it was last told.
#[derive(Debug, Default, PartialEq, Clone, Copy)]
struct ToldLeadership {
    term: u64,
    leader: u64,
    /// Whether [`Event::Leader`] was sent for `term`.
    may_plan: bool,
}

impl Node {
    /// A node over its store. A sole voter waits for nobody.
    pub(crate) fn new(
        config: RaftConfig,
        raw: RawNode<RaftStorage>,
        transport: Box<dyn Transport>,
        (inbox, shared): (Inbox, Arc<SharedWithHandles>),
        links: Links,
        metrics: RaftMetrics,
        now: Instant,
    ) -> Node {
        let snapshot = raw.store().newest_snapshot();
        let clock = Clock::new(config.tick(), now);
        let disk = DiskWatch::new(config.sync_patience());
        let mut node = Node {
            config,
            raw,
            transport,
            inbox,
            shared,
            links,
            metrics,
            undelivered: VecDeque::new(),
            unpersisted: Unpersisted::default(),
            progress: ApplyProgress::new(snapshot.index),
            members: Members::new(snapshot.index, snapshot.conf_state),
            watch: GroupWatch::default(),
            told: ToldLeadership::default(),
            proposed: VecDeque::new(),
            batch_end: 0,
            is_dropping: false,
            clock,
            disk,
            deaths: Deaths::default(),
            snapshots_out: Vec::new(),
            snapshot: SnapshotWork::default(),
        };
        node.snapshot.is_due = lock(&node.links.table).is_sparse();
        node.forget_peers(false);
        node.plan_quick_start();
        node
    }

    /// The state machine that the owner begins with.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        let (index, term) = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        self.undelivered.push_back(Event::Restore { index, term, data: snapshot.data });
    }

    /// Looks at everything that waits, once. `true` where more of it waits.
    pub(crate) fn step(&mut self, now: Instant) -> bool {
        self.take_persisted();
        self.take_answers();
        self.take_applied();
        self.take_reports();
        self.take_wishes();
        self.start_quickly();
        let mut is_more = self.take_messages();
        if !is_more {
            self.forget_dead_leader();
        }
        self.tick(now);
        let drained_bytes = self.take_proposals();
        self.manage_members();
        self.send_heartbeats();
        while self.raw.has_ready() && !self.links.requests.is_full() {
            self.handle_ready();
        }
        // A disk that hangs may leave no room for the Ready with this news.
        self.tell_role();
        is_more |= self.has_proposals();
        self.take_snapshot_offered();
        self.want_snapshot();
        self.compact();
        self.ask_cold_worker();
        // First the status, then the events: an owner that is told that it may plan proposes at
        // once, and its proposal is judged by the status.
        self.publish(drained_bytes);
        self.publish_group();
        self.deliver();
        is_more
    }

    /// Steps until it is told to stop.
    pub(crate) fn run(mut self) {
        while !self.shared.stop.load(Ordering::Acquire) {
            if !self.step(Instant::now()) {
                // Woken or not: the step looks at everything.
                let _ = self.inbox.wake.recv_deadline(self.next_tick());
            }
        }
        self.step(Instant::now());
    }

    fn take_persisted(&mut self) {
        let Persisted { number, messages, restore } =
            self.unpersisted.take(self.shared.persisted.load(Ordering::Acquire));
        if number == 0 {
            return;
        }
        self.raw.on_persist_ready(number);
        if let Some(snapshot) = restore {
            let meta = SnapshotMeta::of(&snapshot);
            info!(index = meta.index, term = meta.term, "installed a snapshot of the leader");
            self.progress.pass(meta.index, true);
            self.replace_members(meta.index, meta.conf_state);
            self.snapshot.bytes_since = 0;
            self.restore(snapshot);
        }
        self.send(messages);
    }

    fn take_answers(&mut self) {
        while let Ok(answer) = self.links.answers.try_recv() {
            if let Answer::SnapshotWritten { meta, is_durable } = answer {
                self.snapshot.is_being_written = false;
                self.snapshot.is_asked_for = false;
                // A leader's snapshot may have overtaken ours.
                let is_newest = meta.index > self.raw.store().newest_snapshot().index;
                if is_durable && is_newest {
                    self.raw.mut_store().set_snapshot(meta.clone());
                    self.snapshot.to_name = Some(meta);
                }
                continue;
            }
            for caller in self.raw.mut_store().on_answer(answer) {
                self.raw.on_entries_fetched(caller);
            }
        }
    }

    fn take_applied(&mut self) {
        let applied = self.progress.applied(self.shared.applied.load(Ordering::Acquire));
        if applied > self.raw.raft.raft_log.applied {
            self.raw.advance_apply_to(applied);
            self.raw.mut_store().evict(applied);
        }
    }

    fn take_reports(&mut self) {
        let reports = std::mem::take(&mut *lock(&self.shared.reports));
        for report in reports.into_values() {
            match report {
                Report::Unreachable { raft_id } => self.raw.report_unreachable(raft_id),
                Report::Snapshot { raft_id, delivered } => self.end_snapshot(raft_id, delivered),
                Report::Died { raft_id } => self.deaths.hear(raft_id),
            }
        }
    }

    fn take_messages(&mut self) -> bool {
        for message in self.inbox.messages.try_iter().take(MESSAGES_A_STEP).collect::<Vec<_>>() {
            if self.accepts(&message) {
                self.on_heard(message.from);
                // What raft-rs refuses it has no use for: an unknown sender, a local message.
                let _ = self.raw.step(*message);
            } else {
                self.shared.messages_dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        !self.inbox.messages.is_empty()
    }

    /// Whether a peer's message may reach Raft. What is refused is asked for again.
    fn accepts(&mut self, message: &Message) -> bool {
        if let Err(refusal) = judge(message, &self.receiver()) {
            let (from, term) = (message.from, message.term);
            debug!(from, term, kind = ?message.get_msg_type(), %refusal, "refused a Raft message");
            if refusal == Refusal::Forgotten {
                self.transport.report_conflict(LogConflict::LostEntries);
            }
            return false;
        }
        if self.contradicts_committed(message) {
            self.transport.report_conflict(LogConflict::Diverged);
            return false;
        }
        if message.get_msg_type() != MessageType::MsgAppend || message.entries.is_empty() {
            return true;
        }
        let entry_bytes_max = entry_bytes_max(&self.config);
        if message.entries.iter().any(|e| entry_payload_bytes(e) as u64 > entry_bytes_max) {
            error!(from = message.from, entry_bytes_max, "an entry does not fit our log files");
            return false;
        }
        // An owner that does not keep up must not make memory grow.
        let applied = self.raw.raft.raft_log.applied;
        self.raw.store().bytes_above(applied) <= 2 * self.config.settings.entries_memory_bytes
    }

    /// Whether a current leader's append has other entries than those that are committed here. Two
    /// histories that began with one backup may use the same terms, so contents count too.
    fn contradicts_committed(&self, message: &Message) -> bool {
        let (term, log) = (self.raw.raft.term, &self.raw.raft.raft_log);
        let has_other_term = |index, term| {
            index <= log.committed && log.term(index).is_ok_and(|own| own != 0 && own != term)
        };
        // The store may still hold what unstable entries or a snapshot replace.
        let is_stored = |index| index < log.unstable.offset && log.unstable.snapshot.is_none();
        let differs = |entry: &Entry| {
            has_other_term(entry.index, entry.term)
                || is_stored(entry.index) && self.raw.store().has_other_data(entry)
        };
        let mut committed = message.entries.iter().take_while(|it| it.index <= log.committed);
        message.get_msg_type() == MessageType::MsgAppend
            && message.term >= term
            && (has_other_term(message.index, message.log_term) || committed.any(differs))
    }

    fn receiver(&self) -> MessageReceiver {
        let raft = &self.raw.raft;
        let commit_index = raft.raft_log.committed;
        MessageReceiver {
            raft_id: raft.id,
            term: raft.term,
            leader: raft.leader_id,
            last_index: raft.raft_log.last_index(),
            commit_index,
            commit_term: raft.raft_log.term(commit_index).unwrap_or_default(),
            has_members: raft.prs().iter().len() > 0,
            can_stand: self.can_stand(),
        }
    }

    fn end_lost_snapshots(&mut self) {
        let now = self.clock.ticks();
        let lost = self.snapshots_out.iter().filter(|(_, lost_at)| *lost_at <= now);
        let lost: Vec<u64> = lost.map(|(raft_id, _)| *raft_id).collect();
        lost.into_iter().for_each(|raft_id| self.end_snapshot(raft_id, false));
    }

    fn end_snapshot(&mut self, raft_id: u64, delivered: bool) {
        self.snapshots_out.retain(|(peer, _)| *peer != raft_id);
        let status = match delivered {
            true => SnapshotStatus::Finish,
            false => SnapshotStatus::Failure,
        };
        self.raw.report_snapshot(raft_id, status);
        if self.snapshots_out.is_empty() {
            self.raw.mut_store().unload_snapshot();
        }
    }

    /// Sends heartbeats and their responses ahead of the Ready that would carry them. They promise
    /// nothing about the log, and behind a slow sync they would cost the leader its term.
    ///
    /// A node whose sync is overdue leaves them queued, so that its peers notice. A leader's
    /// heartbeats wait until its term is durable, for the reason given at [`effects`].
    fn send_heartbeats(&mut self) {
        if self.disk.is_overdue() {
            return;
        }
        let is_term_durable =
            self.raw.store().promised().0 == self.raw.raft.term && !self.unpersisted.has_promise();
        let may_overtake = |message: &mut Message| match message.get_msg_type() {
            MessageType::MsgHeartbeat => is_term_durable,
            MessageType::MsgHeartbeatResponse => true,
            _ => false,
        };
        let heartbeats = self.raw.raft.msgs.extract_if(.., may_overtake).collect();
        self.send(heartbeats);
    }

    fn handle_ready(&mut self) {
        let mut ready = self.raw.ready();
        let mut committed = Vec::new();
        let promised = self.raw.store().promised();
        for effect in effects(&mut ready, promised, self.unpersisted.has_promise()) {
            match effect {
                Effect::Send(messages) => self.send(messages),
                Effect::Persist(persist) => self.persist(persist),
                Effect::HandOut(entries) => committed = entries,
            }
        }
        self.raw.advance_append_async(ready);
        self.tell_role();
        committed.into_iter().for_each(|entry| self.hand_out(entry));
        self.take_persisted();
    }

    /// Makes it visible to Raft, then queues it for the disk.
    fn persist(&mut self, mut persist: Persist) {
        let store = self.raw.mut_store();
        if let Some(snapshot) = &persist.snapshot {
            store.install(snapshot);
        }
        store.append(&persist.entries);
        if let Some(hard_state) = &persist.hard_state {
            store.set_hard_state(hard_state.clone());
        }
        self.unpersisted.push(&mut persist);
        if persist.is_empty() {
            return;
        }
        let Persist { number, entries, hard_state, snapshot, .. } = persist;
        let request = Request::Ready { number, entries, hard_state, snapshot };
        let queued = self.links.requests.try_send(request);
        // A writer that is gone has ended the process, or is about to.
        assert!(!matches!(queued, Err(TrySendError::Full(_))), "room was there before the Ready");
    }

    fn hand_out(&mut self, entry: Entry) {
        let (index, term) = (entry.index, entry.term);
        while self.proposed.front().is_some_and(|(proposed, _)| *proposed <= index) {
            if let Some((_, at)) = self.proposed.pop_front() {
                self.metrics.propose_seconds.observe(at.elapsed().as_secs_f64());
            }
        }
        match sort(entry) {
            Committed::Data(data) => {
                self.progress.pass(index, true);
                self.snapshot.bytes_since += data.len() as u64;
                self.undelivered.push_back(Event::Committed { index, term, data });
            }
            Committed::Change(entry) => {
                self.change_members(&entry);
                self.progress.pass(index, false);
            }
            Committed::Empty => {
                self.progress.pass(index, false);
            }
        }
        self.tell_leadership(term);
        if self.progress.is_idle() {
            self.take_applied();
        }
    }

    /// Sends, and remembers whose snapshot is on its way.
    fn send(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        for message in &messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.metrics.snapshots_sent.inc();
                self.snapshots_out.retain(|(peer, _)| *peer != message.to);
                self.snapshots_out.push((message.to, self.clock.ticks() + SNAPSHOT_TICKS_MAX));
            }
        }
        self.transport.send(messages);
    }

    /// Tells of a lost or changed leadership before anything that is committed after it.
    fn tell_role(&mut self) {
        let (term, leader) = (self.raw.raft.term, self.raw.raft.leader_id);
        let is_leader = self.raw.raft.state == StateRole::Leader;
        if (self.told.term, self.told.leader) == (term, leader) {
            return;
        }
        if leader != self.told.leader && leader != 0 {
            self.metrics.leader_changes.inc();
            debug!(group = self.config.group, term, leader, is_leader, "the Raft leader changed");
        }
        if !is_leader
            && !self.disk.is_overdue()
            && self.told == (ToldLeadership { term, leader: self.config.raft_id, may_plan: true })
        {
            info!(term, "leads the metadata no more: a majority of its voters does not answer");
        }
        // Where this node leads, it may plan only after its term's first entry; what it planned
        // in an older term is void already.
        if !is_leader || self.told.may_plan {
            let leader = Some(leader).filter(|leader| *leader != 0 && !is_leader);
            self.undelivered.push_back(Event::Follower { term, leader });
        }
        self.told = ToldLeadership { term, leader, may_plan: false };
        self.proposed.clear();
        self.batch_end = 0;
        self.is_dropping = false;
        self.forget_peers(is_leader);
        if !is_leader {
            self.snapshots_out.clear();
            self.raw.mut_store().forget_waits();
            self.raw.mut_store().unload_snapshot();
        }
    }

    /// The first entry of the own term is committed: everything before it was handed out.
    fn tell_leadership(&mut self, term: u64) {
        if self.raw.raft.term == term {
            self.clock.on_lasting_leader();
        }
        let leads = self.raw.raft.state == StateRole::Leader && self.raw.raft.term == term;
        if leads && self.told.term == term && !self.told.may_plan {
            self.told.may_plan = true;
            self.undelivered.push_back(Event::Leader { term });
        }
    }

    fn deliver(&mut self) {
        while let Some(event) = self.undelivered.pop_front() {
            match self.links.events.try_send(event) {
                Ok(()) => {}
                Err(TrySendError::Full(event)) => {
                    self.undelivered.push_front(event);
                    return;
                }
                // An owner that is gone needs nothing.
                Err(TrySendError::Disconnected(_)) => {}
            }
        }
    }

    fn ask_cold_worker(&mut self) {
        let tasks = self.raw.mut_store().take_tasks();
        for task in tasks {
            let asked = self.links.tasks.try_send(task);
            assert!(!matches!(asked, Err(TrySendError::Full(_))), "more than {READS_MAX} reads");
        }
    }

    fn publish(&mut self, drained_bytes: u64) {
        let status = self.status();
        let unapplied = self.raw.store().bytes_above(status.applied_index);
        self.shared.unapplied_bytes.store(unapplied, Ordering::Relaxed);
        self.shared.queued_bytes.fetch_sub(drained_bytes, Ordering::Relaxed);
        let mut published = lock(&self.shared.status);
        if *published == status {
            return;
        }
        *published = status;
        drop(published);
        let metrics = &self.metrics;
        metrics.term.set(status.term as i64);
        metrics.is_leader.set(i64::from(status.role == Role::Leader));
        metrics.sync_overdue.set(i64::from(status.is_sync_overdue));
        metrics.leader_id.set(status.leader.unwrap_or_default() as i64);
        metrics.first_index.set(status.first_index as i64);
        metrics.last_index.set(status.last_index as i64);
        metrics.commit_index.set(status.commit_index as i64);
        metrics.applied_index.set(status.applied_index as i64);
        metrics.proposals_pending.set(self.proposed.len() as i64);
        let dropped = self.shared.messages_dropped.swap(0, Ordering::Relaxed);
        metrics.messages_dropped.inc_by(dropped);
    }

    fn status(&self) -> RaftStatus {
        let (raft, store) = (&self.raw.raft, self.raw.store());
        let (truncated, last_index) = store.bounds();
        RaftStatus {
            raft_id: raft.id,
            term: raft.term,
            role: match raft.state {
                StateRole::Leader => Role::Leader,
                StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
                StateRole::Follower => Role::Follower,
            },
            leader: Some(raft.leader_id).filter(|leader| *leader != 0),
            first_index: truncated + 1,
            last_index,
            commit_index: raft.raft_log.committed,
            applied_index: raft.raft_log.applied,
            snapshot_index: store.newest_snapshot().index,
            memory_bytes: store.memory_bytes(),
            is_sync_overdue: self.disk.is_overdue(),
        }
    }
}
