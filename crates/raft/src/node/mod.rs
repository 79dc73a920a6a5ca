//! The Raft thread, which receives messages, ticks, proposes and delivers committed entries. It
//! owns the `RawNode` and does no file I/O: the log writer and the cold worker do that on their own
//! threads.

mod conf_changes;
mod disk_stall;
mod election_timer;
mod fast_failover;
mod learner_heartbeats;
mod proposals;
mod snapshot_policy;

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
use tidelog_base::lock;
use tracing::{debug, error, info};

use self::{
    conf_changes::MembershipTracker, disk_stall::DiskStallDetector, election_timer::TickClock,
    fast_failover::FastFailover, learner_heartbeats::LearnerHeartbeats,
    snapshot_policy::SnapshotProgress,
};
use crate::{
    LogConflict, Transport,
    background_disk_reads::{ColdResult, ColdTask, READS_MAX},
    config::RaftConfig,
    handle::{Inbox, RaftEvent, RaftStatus, Role, SharedWithHandles, TransportReport},
    log::{PositionIndex, SnapshotMeta, WriteRequest, entry_bytes_max, entry_payload_bytes},
    message_validation::{InvalidMessage, LocalState as MessageReceiver, validate},
    metrics::RaftMetrics,
    ready_pipeline::{
        ApplyProgress, CommittedEntry, Effect, MembershipHistory, Persist, Persisted, Unpersisted,
        classify, effects,
    },
    storage::RaftStorage,
};

/// The maximum number of peer messages handled in one step, before other inputs are polled.
const MESSAGES_PER_STEP: usize = 1024;
/// The number of ticks after which an unreported snapshot transfer counts as failed. This is only a
/// fallback, because the transport normally reports the outcome.
const SNAPSHOT_TICKS_MAX: u64 = 60_000;

/// The state of the Raft thread.
pub(crate) struct Node {
    pub(crate) config: RaftConfig,
    pub(crate) raw: RawNode<RaftStorage>,
    pub(crate) transport: Box<dyn Transport>,
    pub(crate) inbox: Inbox,
    pub(crate) shared: Arc<SharedWithHandles>,
    pub(crate) channels: NodeChannels,
    pub(crate) metrics: RaftMetrics,
    /// Events that the application has not received yet. Their data counts as unapplied entries, so
    /// the limit on those also bounds this queue.
    undelivered: VecDeque<RaftEvent>,
    unpersisted: Unpersisted,
    progress: ApplyProgress,
    members: MembershipHistory,
    membership: MembershipTracker,
    /// The leadership state that was last reported to the application.
    reported: ReportedLeadership,
    /// The index and proposal time of each uncommitted proposal.
    proposed: VecDeque<(u64, Instant)>,
    /// The last index of the most recent batch of proposals.
    batch_end: u64,
    /// Set after a proposal was dropped. All later proposals are dropped too, until the application
    /// resumes.
    is_dropping: bool,
    clock: TickClock,
    disk: DiskStallDetector,
    failover: FastFailover,
    learner_heartbeats: LearnerHeartbeats,
    /// The peers with a snapshot in flight, each with the tick at which the transfer times out.
    snapshots_in_flight: Vec<(u64, u64)>,
    snapshot: SnapshotProgress,
}

/// The Raft thread's channels to the log writer, the cold worker and the application.
pub(crate) struct NodeChannels {
    pub(crate) events: Sender<RaftEvent>,
    pub(crate) requests: Sender<WriteRequest>,
    pub(crate) tasks: Sender<ColdTask>,
    pub(crate) results: Receiver<ColdResult>,
    pub(crate) table: Arc<std::sync::Mutex<PositionIndex>>,
}

/// The term and leader that were last reported to the application.
#[derive(Debug, Default, PartialEq, Clone, Copy)]
struct ReportedLeadership {
    term: u64,
    leader: u64,
    /// Whether [`RaftEvent::Leader`] was sent for `term`.
    may_plan: bool,
}

impl Node {
    /// Creates a node over its storage. A sole voter campaigns immediately.
    pub(crate) fn new(
        config: RaftConfig,
        raw: RawNode<RaftStorage>,
        transport: Box<dyn Transport>,
        (inbox, shared): (Inbox, Arc<SharedWithHandles>),
        channels: NodeChannels,
        metrics: RaftMetrics,
        now: Instant,
    ) -> Node {
        let snapshot = raw.store().newest_snapshot();
        let clock = TickClock::new(config.tick(), now);
        let disk = DiskStallDetector::new(config.sync_timeout());
        let mut node = Node {
            config,
            raw,
            transport,
            inbox,
            shared,
            channels,
            metrics,
            undelivered: VecDeque::new(),
            unpersisted: Unpersisted::default(),
            progress: ApplyProgress::new(snapshot.index),
            members: MembershipHistory::new(snapshot.index, snapshot.conf_state),
            membership: MembershipTracker::default(),
            reported: ReportedLeadership::default(),
            proposed: VecDeque::new(),
            batch_end: 0,
            is_dropping: false,
            clock,
            disk,
            failover: FastFailover::default(),
            learner_heartbeats: LearnerHeartbeats::default(),
            snapshots_in_flight: Vec::new(),
            snapshot: SnapshotProgress::default(),
        };
        node.snapshot.is_due = lock(&node.channels.table).is_sparse();
        node.reset_peers(false);
        node.schedule_initial_campaign();
        node
    }

    /// Queues the event that restores the application's state machine from a snapshot.
    pub(crate) fn restore(&mut self, snapshot: Snapshot) {
        let (index, term) = (snapshot.get_metadata().index, snapshot.get_metadata().term);
        self.undelivered.push_back(RaftEvent::Restore { index, term, data: snapshot.data });
    }

    /// Polls all inputs once and processes the resulting Readies. Returns `true` if more input is
    /// queued.
    pub(crate) fn step(&mut self, now: Instant) -> bool {
        self.poll_persisted();
        self.poll_cold_results();
        self.poll_applied();
        self.poll_reports();
        self.poll_control_requests();
        self.campaign_if_sole_voter();
        let mut is_more = self.poll_messages();
        if !is_more {
            self.unfollow_dead_leader();
        }
        self.tick(now);
        let drained_bytes = self.poll_proposals();
        self.manage_members();
        self.send_heartbeats();
        while self.raw.has_ready() && !self.channels.requests.is_full() {
            self.handle_ready();
        }
        // Report a role change even without a Ready: a stalled disk may have filled the write
        // queue.
        self.report_role();
        is_more |= self.has_proposals();
        self.poll_offered_snapshot();
        self.request_snapshot_if_due();
        self.compact();
        self.submit_cold_tasks();
        // Publish the status before the events. The application proposes as soon as it learns of
        // its leadership, and the proposal is checked against the status.
        self.publish(drained_bytes);
        self.publish_group();
        self.deliver();
        is_more
    }

    /// Runs steps until shutdown is requested.
    pub(crate) fn run(mut self) {
        while !self.shared.stop.load(Ordering::Acquire) {
            if !self.step(Instant::now()) {
                // A timeout and a wake-up are handled alike, because a step polls all inputs.
                let _ = self.inbox.wake.recv_deadline(self.next_tick());
            }
        }
        self.step(Instant::now());
    }

    fn poll_persisted(&mut self) {
        let Persisted { number, messages, restore } =
            self.unpersisted.take(self.shared.persisted.load(Ordering::Acquire));
        if number == 0 {
            return;
        }
        self.raw.on_persist_ready(number);
        if let Some(snapshot) = restore {
            let meta = SnapshotMeta::of(&snapshot);
            info!(index = meta.index, term = meta.term, "installed a snapshot from the leader");
            self.progress.record(meta.index, true);
            self.replace_members(meta.index, meta.conf_state);
            self.snapshot.bytes_since = 0;
            self.restore(snapshot);
        }
        self.send(messages);
    }

    fn poll_cold_results(&mut self) {
        while let Ok(result) = self.channels.results.try_recv() {
            if let ColdResult::SnapshotWritten { meta, is_durable } = result {
                self.snapshot.is_being_written = false;
                self.snapshot.is_requested = false;
                // A newer snapshot from the leader may have been installed meanwhile.
                let is_newest = meta.index > self.raw.store().newest_snapshot().index;
                if is_durable && is_newest {
                    self.raw.mut_store().set_snapshot(meta.clone());
                    self.snapshot.unrecorded = Some(meta);
                }
                continue;
            }
            for caller in self.raw.mut_store().on_cold_result(result) {
                self.raw.on_entries_fetched(caller);
            }
        }
    }

    fn poll_applied(&mut self) {
        let applied = self.progress.applied(self.shared.applied.load(Ordering::Acquire));
        if applied > self.raw.raft.raft_log.applied {
            self.raw.advance_apply_to(applied);
            self.raw.mut_store().evict(applied);
        }
    }

    fn poll_reports(&mut self) {
        let reports = std::mem::take(&mut *lock(&self.shared.reports));
        for report in reports.into_values() {
            match report {
                TransportReport::Unreachable { raft_id } => self.raw.report_unreachable(raft_id),
                TransportReport::Snapshot { raft_id, delivered } => {
                    self.end_snapshot(raft_id, delivered)
                }
                TransportReport::Died { raft_id } => self.failover.on_peer_died(raft_id),
            }
        }
    }

    fn poll_messages(&mut self) -> bool {
        for message in self.inbox.messages.try_iter().take(MESSAGES_PER_STEP).collect::<Vec<_>>() {
            if self.accepts(&message) {
                self.on_peer_contact(message.from);
                // Ignore errors: raft-rs rejects only messages that it cannot use, such as local
                // ones or those from unknown senders.
                let _ = self.raw.step(*message);
            } else {
                self.shared.messages_dropped.fetch_add(1, Ordering::Relaxed);
            }
        }
        !self.inbox.messages.is_empty()
    }

    /// Returns whether a peer's message may be passed to raft-rs. The peer resends what is dropped.
    fn accepts(&mut self, message: &Message) -> bool {
        if let Err(refusal) = validate(message, &self.local_state()) {
            let (from, term) = (message.from, message.term);
            debug!(
                node_id = self.transport.node_id(from),
                term,
                kind = ?message.get_msg_type(),
                %refusal,
                "refused a Raft message"
            );
            if refusal == InvalidMessage::LostEntries {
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
            error!(
                node_id = self.transport.node_id(message.from),
                entry_bytes_max, "a Raft entry is too large for this node's log files"
            );
            return false;
        }
        // Apply backpressure, so that a slow application cannot make memory grow without bound.
        let applied = self.raw.raft.raft_log.applied;
        self.raw.store().bytes_above(applied) <= 2 * self.config.settings.entries_memory_bytes
    }

    /// Returns whether an append from a current leader conflicts with locally committed entries.
    /// Two histories restored from one backup may reuse the same terms, so the data is compared
    /// too.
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

    fn local_state(&self) -> MessageReceiver {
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
            can_campaign: self.can_campaign(),
        }
    }

    fn expire_snapshots(&mut self) {
        let now = self.clock.ticks();
        let lost = self.snapshots_in_flight.iter().filter(|(_, lost_at)| *lost_at <= now);
        let lost: Vec<u64> = lost.map(|(raft_id, _)| *raft_id).collect();
        lost.into_iter().for_each(|raft_id| self.end_snapshot(raft_id, false));
    }

    fn end_snapshot(&mut self, raft_id: u64, delivered: bool) {
        self.snapshots_in_flight.retain(|(peer, _)| *peer != raft_id);
        let status = match delivered {
            true => SnapshotStatus::Finish,
            false => SnapshotStatus::Failure,
        };
        self.raw.report_snapshot(raft_id, status);
        if self.snapshots_in_flight.is_empty() {
            self.raw.mut_store().unload_snapshot();
        }
    }

    /// Sends heartbeats and their responses ahead of the Ready that would carry them. They
    /// acknowledge nothing about the log, and waiting behind a slow sync would cost the leader its
    /// term.
    ///
    /// A node whose sync is overdue leaves them queued, so that its peers notice. A leader's
    /// heartbeats wait until its term is durable, for the reason given at [`effects`].
    fn send_heartbeats(&mut self) {
        if self.disk.is_overdue() {
            return;
        }
        let is_term_durable = self.raw.store().term_and_vote().0 == self.raw.raft.term
            && !self.unpersisted.has_unsynced_vote();
        let may_overtake = |message: &mut Message| match message.get_msg_type() {
            MessageType::MsgHeartbeat => is_term_durable,
            MessageType::MsgHeartbeatResponse => true,
            _ => false,
        };
        let mut heartbeats = self.raw.raft.msgs.extract_if(.., may_overtake).collect();
        self.skip_learner_heartbeats(&mut heartbeats);
        self.send(heartbeats);
    }

    fn handle_ready(&mut self) {
        let mut ready = self.raw.ready();
        let mut committed = Vec::new();
        let term_and_vote = self.raw.store().term_and_vote();
        for effect in effects(&mut ready, term_and_vote, self.unpersisted.has_unsynced_vote()) {
            match effect {
                Effect::Send(messages) => self.send(messages),
                Effect::Persist(persist) => self.persist(persist),
                Effect::Apply(entries) => committed = entries,
            }
        }
        self.raw.advance_append_async(ready);
        self.report_role();
        committed.into_iter().for_each(|entry| self.apply_committed(entry));
        self.poll_persisted();
    }

    /// Adds a Ready's state to the storage that raft-rs reads, then queues it for the log writer.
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
        let request = WriteRequest::Ready { number, entries, hard_state, snapshot };
        let queued = self.channels.requests.try_send(request);
        // A disconnected queue is fine: a failed log writer ends the process.
        assert!(
            !matches!(queued, Err(TrySendError::Full(_))),
            "the Raft log's write queue is full, although its capacity was checked"
        );
    }

    fn apply_committed(&mut self, entry: Entry) {
        let (index, term) = (entry.index, entry.term);
        while self.proposed.front().is_some_and(|(proposed, _)| *proposed <= index) {
            if let Some((_, proposed_at)) = self.proposed.pop_front() {
                self.metrics.propose_seconds.observe(proposed_at.elapsed().as_secs_f64());
            }
        }
        match classify(entry) {
            CommittedEntry::Data(data) => {
                self.progress.record(index, true);
                self.snapshot.bytes_since += data.len() as u64;
                self.undelivered.push_back(RaftEvent::Committed { index, term, data });
            }
            CommittedEntry::Change(entry) => {
                self.change_members(&entry);
                self.progress.record(index, false);
            }
            CommittedEntry::Empty => {
                self.progress.record(index, false);
            }
        }
        self.report_leadership(term);
        if self.progress.is_idle() {
            self.poll_applied();
        }
    }

    /// Sends messages, and tracks the snapshots among them.
    fn send(&mut self, messages: Vec<Message>) {
        if messages.is_empty() {
            return;
        }
        for message in &messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                self.metrics.snapshots_sent.inc();
                self.snapshots_in_flight.retain(|(peer, _)| *peer != message.to);
                self.snapshots_in_flight
                    .push((message.to, self.clock.ticks() + SNAPSHOT_TICKS_MAX));
            }
        }
        self.transport.send(messages);
    }

    /// Reports a lost or changed leadership to the application, before any entry that is committed
    /// afterwards.
    fn report_role(&mut self) {
        let (term, leader) = (self.raw.raft.term, self.raw.raft.leader_id);
        let is_leader = self.raw.raft.state == StateRole::Leader;
        if (self.reported.term, self.reported.leader) == (term, leader) {
            return;
        }
        if leader != self.reported.leader && leader != 0 {
            self.metrics.leader_changes.inc();
            debug!(
                group = self.config.group,
                term,
                leader_node_id = self.transport.node_id(leader),
                this_node_is_leader = is_leader,
                "the Raft leader changed"
            );
        }
        if !is_leader
            && !self.disk.is_overdue()
            && self.reported
                == (ReportedLeadership { term, leader: self.config.raft_id, may_plan: true })
        {
            info!(
                term,
                "resigned as the active controller: a majority of the voters does not respond"
            );
        }
        // A new leader may plan only once its term's first entry is committed. Plans from an older
        // term are invalid as of now.
        if !is_leader || self.reported.may_plan {
            let leader = Some(leader).filter(|leader| *leader != 0 && !is_leader);
            self.undelivered.push_back(RaftEvent::Follower { term, leader });
        }
        self.reported = ReportedLeadership { term, leader, may_plan: false };
        self.proposed.clear();
        self.batch_end = 0;
        self.is_dropping = false;
        self.reset_peers(is_leader);
        if !is_leader {
            self.snapshots_in_flight.clear();
            self.raw.mut_store().clear_waiters();
            self.raw.mut_store().unload_snapshot();
        }
    }

    /// Reports leadership once an entry of the current term is committed, since all earlier entries
    /// have been delivered by then.
    fn report_leadership(&mut self, term: u64) {
        if self.raw.raft.term == term {
            self.clock.on_leader_commit();
        }
        let leads = self.raw.raft.state == StateRole::Leader && self.raw.raft.term == term;
        if leads && self.reported.term == term && !self.reported.may_plan {
            self.reported.may_plan = true;
            self.undelivered.push_back(RaftEvent::Leader { term });
        }
    }

    fn deliver(&mut self) {
        while let Some(event) = self.undelivered.pop_front() {
            match self.channels.events.try_send(event) {
                Ok(()) => {}
                Err(TrySendError::Full(event)) => {
                    self.undelivered.push_front(event);
                    return;
                }
                // The application has stopped, so drop the event.
                Err(TrySendError::Disconnected(_)) => {}
            }
        }
    }

    fn submit_cold_tasks(&mut self) {
        let tasks = self.raw.mut_store().take_tasks();
        for task in tasks {
            let sent = self.channels.tasks.try_send(task);
            assert!(
                !matches!(sent, Err(TrySendError::Full(_))),
                "more than {READS_MAX} reads of the Raft log are queued"
            );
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
