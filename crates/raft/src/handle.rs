//! [`RaftHandle`], the non-blocking interface to a Raft node from any thread, and the events that
//! the node emits.

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::JoinHandle,
    time::{Duration, Instant},
};

use bytes::Bytes;
use crossbeam::channel::{Receiver, Sender, TrySendError, bounded};
use raft::eraftpb::Message;
use tidelog_base::lock;

use crate::{
    error::{ProposeError, RaftError},
    membership_planner::{DesiredMembership, GroupStatus},
};

/// The capacity of the Raft thread's proposal queue.
const PROPOSALS_MAX: usize = 8192;
/// The capacity of the Raft thread's queue of peer messages. Further messages are dropped.
const MESSAGES_MAX: usize = 4096;

/// An event that a Raft node delivers to the application, in order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RaftEvent {
    /// This node is the leader, and every entry committed in earlier terms has been delivered. The
    /// application may now plan and propose.
    Leader {
        /// The term to plan in.
        term: u64,
    },
    /// This node is not the leader, or no longer is. Uncommitted proposals may never be committed.
    Follower {
        /// The current term.
        term: u64,
        /// The Raft id of the leader, if known.
        leader: Option<u64>,
    },
    /// An entry with data was committed. The application must acknowledge it with
    /// [`RaftHandle::applied`].
    Committed {
        /// The entry's index.
        index: u64,
        /// The term in which the entry was proposed.
        term: u64,
        /// The proposed data.
        data: Bytes,
    },
    /// Replaces the whole state machine with a snapshot. The application must acknowledge it with
    /// [`RaftHandle::applied`].
    Restore {
        /// The last index that the snapshot includes.
        index: u64,
        /// The term of that index.
        term: u64,
        /// The snapshot's data, as this node or the leader passed it to [`RaftHandle::snapshot`].
        data: Bytes,
    },
    /// Asks the application to call [`RaftHandle::snapshot`], when it can, with a state that
    /// includes at least `index`.
    SnapshotRequested {
        /// The lowest index that the snapshot must include.
        index: u64,
    },
    /// These proposals will never be committed. The node drops all further proposals until the
    /// application calls [`RaftHandle::resume`], because they may have been planned on top of the
    /// dropped ones.
    ProposalDropped {
        /// The tickets that were passed to [`RaftHandle::propose`].
        tickets: Vec<u64>,
    },
}

/// A node's Raft role in the current term.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Role {
    /// The node follows a leader, or waits for one.
    #[default]
    Follower,
    /// The node is campaigning in an election.
    Candidate,
    /// The node is the leader.
    Leader,
}

/// A point-in-time view of a Raft node's state.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// The node's Raft id.
    pub raft_id: u64,
    /// The current term.
    pub term: u64,
    /// The node's role in the current term.
    pub role: Role,
    /// The Raft id of the leader, if known.
    pub leader: Option<u64>,
    /// First index on disk.
    pub first_index: u64,
    /// The last index of the log.
    pub last_index: u64,
    /// Highest committed index.
    pub commit_index: u64,
    /// The highest index that the application has applied.
    pub applied_index: u64,
    /// Index of the newest durable snapshot, 0 without one.
    pub snapshot_index: u64,
    /// Bytes of entries in memory.
    pub memory_bytes: u64,
    /// Whether the node's disk is stalled. The node does not campaign meanwhile.
    pub is_sync_overdue: bool,
}

/// A handle to a running Raft node. Clones refer to the same node.
#[derive(Debug, Clone)]
pub struct RaftHandle {
    pub(crate) shared: Arc<SharedWithHandles>,
}

impl RaftHandle {
    /// Proposes an entry that was planned in `term`.
    ///
    /// An accepted proposal is committed as [`RaftEvent::Committed`] in proposal order, or is
    /// returned in [`RaftEvent::ProposalDropped`], or is invalidated by the next
    /// [`RaftEvent::Follower`].
    ///
    /// # Errors
    /// If the proposal was rejected; see [`ProposeError`].
    pub fn propose(&self, term: u64, data: Bytes, ticket: u64) -> Result<(), ProposeError> {
        assert!(!data.is_empty(), "a proposed Raft entry must not be empty");
        self.may_propose(term)?;
        let (bytes, limit) = (data.len() as u64, self.shared.entry_bytes_max);
        if bytes > limit {
            return Err(ProposeError::TooLarge { bytes, limit });
        }
        self.reserve(bytes)?;
        let proposal = Proposal { term, data, ticket, proposed_at: Instant::now() };
        match self.shared.proposals.try_send(Command::Propose(Box::new(proposal))) {
            Ok(()) => {}
            Err(TrySendError::Full(_)) => {
                self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
                return Err(self.full());
            }
            Err(TrySendError::Disconnected(_)) => return Err(ProposeError::Stopped),
        }
        self.shared.wake();
        Ok(())
    }

    /// Accepts proposals again after [`RaftEvent::ProposalDropped`]. The caller confirms that later
    /// proposals do not depend on the dropped ones.
    ///
    /// # Errors
    /// [`ProposeError::Full`] if the proposal queue is full. Retry later.
    pub fn resume(&self) -> Result<(), ProposeError> {
        self.shared.proposals.try_send(Command::Resume).map_err(|refused| match refused {
            TrySendError::Full(_) => self.full(),
            TrySendError::Disconnected(_) => ProposeError::Stopped,
        })?;
        self.shared.wake();
        Ok(())
    }

    /// Reports that the application has applied or restored everything up to `index`.
    pub fn applied(&self, index: u64) {
        self.shared.applied.fetch_max(index, Ordering::AcqRel);
        self.shared.wake();
    }

    /// Offers a snapshot of the state machine after applying exactly `index`. Only the newest offer
    /// is kept.
    pub fn snapshot(&self, index: u64, data: Bytes) {
        let mut offered = lock(&self.shared.snapshot_offered);
        if offered.as_ref().is_none_or(|(newest, _)| *newest < index) {
            *offered = Some((index, data));
        }
        drop(offered);
        self.shared.wake();
    }

    /// Delivers a message from a peer. It is dropped if the queue is full, and the peer will resend
    /// it.
    pub fn step(&self, message: Message) {
        if self.shared.messages.try_send(Box::new(message)).is_err() {
            self.shared.messages_dropped.fetch_add(1, Ordering::Relaxed);
        }
        self.shared.wake();
    }

    /// Passes on the transport's report about a peer or a message to it.
    pub fn report(&self, report: TransportReport) {
        let about = match report {
            TransportReport::Unreachable { raft_id } => (raft_id, 0),
            TransportReport::Snapshot { raft_id, .. } => (raft_id, 1),
            TransportReport::Died { raft_id } => (raft_id, 2),
        };
        lock(&self.shared.reports).insert(about, report);
        self.shared.wake();
    }

    /// Returns the node's status as of the Raft thread's last step.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        *lock(&self.shared.status)
    }

    /// Returns the group's members and, on the leader, each peer's replication progress.
    #[must_use]
    pub fn group(&self) -> GroupStatus {
        lock(&self.shared.group).clone()
    }

    /// Returns whether a member votes, according to [`RaftHandle::group`].
    #[must_use]
    pub fn is_voter(&self, raft_id: u64) -> bool {
        lock(&self.shared.group).voters.contains(&raft_id)
    }

    /// Sets the desired membership. Only the leader acts on it, and discards it on losing
    /// leadership, so call this again on each new leader.
    pub fn set_desired_members(&self, desired: DesiredMembership) {
        lock(&self.shared.control).desired = Some(desired);
        self.shared.wake();
    }

    /// Transfers leadership to another voter, if this node is the leader. Proposals are dropped
    /// during the transfer, for at most one election timeout.
    pub fn transfer_leadership(&self, to: u64) {
        lock(&self.shared.control).transfer_to = Some(to);
        self.shared.wake();
    }

    /// Changes the length of a tick, which all members should do together.
    pub fn set_tick(&self, tick: Duration) {
        lock(&self.shared.control).tick = Some(tick);
        self.shared.wake();
    }

    /// Sets the longest time between a leader's heartbeats to a learner that has the whole log. It
    /// starts as zero, which means as often as to voters. Setting it to zero sends one immediately.
    pub fn set_learner_heartbeat_interval(&self, interval: Duration) {
        lock(&self.shared.control).learner_heartbeat_interval = Some(interval);
        self.shared.wake();
    }

    /// Stops the node: writes and syncs everything that is queued, then joins the threads.
    ///
    /// # Errors
    /// If a thread has panicked.
    pub fn shutdown(&self) -> Result<(), RaftError> {
        self.shared.stop.store(true, Ordering::Release);
        self.shared.wake();
        let threads = std::mem::take(&mut *lock(&self.shared.threads));
        for (name, thread) in threads {
            thread.join().map_err(|_| RaftError::Panicked(name))?;
        }
        Ok(())
    }

    fn may_propose(&self, term: u64) -> Result<(), ProposeError> {
        if self.shared.stop.load(Ordering::Acquire) {
            return Err(ProposeError::Stopped);
        }
        let status = self.status();
        match status.role == Role::Leader && status.term == term {
            true => Ok(()),
            false => Err(ProposeError::NotLeader { term, leader: status.leader }),
        }
    }

    /// Reserves memory for a proposal. One that exceeds the limit is admitted only if nothing else
    /// is pending.
    fn reserve(&self, bytes: u64) -> Result<(), ProposeError> {
        let unapplied = self.shared.unapplied_bytes.load(Ordering::Relaxed);
        let queued = self.shared.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        let waiting = unapplied + queued;
        if waiting > 0 && waiting + bytes > self.shared.waiting_bytes_max {
            self.shared.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
            return Err(ProposeError::Full { waiting, limit: self.shared.waiting_bytes_max });
        }
        Ok(())
    }

    fn full(&self) -> ProposeError {
        let unapplied = self.shared.unapplied_bytes.load(Ordering::Relaxed);
        let waiting = unapplied + self.shared.queued_bytes.load(Ordering::Relaxed);
        ProposeError::Full { waiting, limit: self.shared.waiting_bytes_max }
    }
}

/// A report from the transport about a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransportReport {
    /// A message to the peer was lost.
    Unreachable {
        /// The peer's Raft id.
        raft_id: u64,
    },
    /// The outcome of sending a snapshot to the peer.
    Snapshot {
        /// The peer's Raft id.
        raft_id: u64,
        /// Whether the snapshot arrived.
        delivered: bool,
    },
    /// The peer's process appears to have ended, because its address refuses connections. If it was
    /// the leader, an election starts without waiting for the election timeout.
    Died {
        /// The peer's Raft id.
        raft_id: u64,
    },
}

/// A proposal that is queued for the Raft thread.
#[derive(Debug)]
pub(crate) struct Proposal {
    pub(crate) term: u64,
    pub(crate) data: Bytes,
    pub(crate) ticket: u64,
    pub(crate) proposed_at: Instant,
}

/// A command from the application. Proposals and resumes share one queue, because their order
/// matters. Proposals are boxed, because a bounded channel allocates all of its slots up front.
#[derive(Debug)]
pub(crate) enum Command {
    Propose(Box<Proposal>),
    Resume,
}

/// Control requests that the Raft thread has not handled yet. A later request replaces an earlier
/// one of its kind.
#[derive(Debug, Default)]
pub(crate) struct ControlRequests {
    pub(crate) desired: Option<DesiredMembership>,
    pub(crate) transfer_to: Option<u64>,
    pub(crate) tick: Option<Duration>,
    pub(crate) learner_heartbeat_interval: Option<Duration>,
}

/// The state that the Raft thread shares with the handles.
#[derive(Debug)]
pub(crate) struct SharedWithHandles {
    pub(crate) proposals: Sender<Command>,
    pub(crate) messages: Sender<Box<Message>>,
    /// The newest report of each kind about each peer.
    pub(crate) reports: Mutex<BTreeMap<(u64, u8), TransportReport>>,
    pub(crate) applied: AtomicU64,
    pub(crate) snapshot_offered: Mutex<Option<(u64, Bytes)>>,
    /// Highest number of a Ready that the log writer has made durable.
    pub(crate) persisted: AtomicU64,
    pub(crate) queued_bytes: AtomicU64,
    pub(crate) unapplied_bytes: AtomicU64,
    pub(crate) waiting_bytes_max: u64,
    pub(crate) entry_bytes_max: u64,
    pub(crate) messages_dropped: AtomicU64,
    pub(crate) status: Mutex<RaftStatus>,
    pub(crate) group: Mutex<GroupStatus>,
    pub(crate) control: Mutex<ControlRequests>,
    pub(crate) stop: AtomicBool,
    pub(crate) threads: Mutex<Vec<(&'static str, JoinHandle<()>)>>,
    wake: Sender<()>,
}

/// The receiving ends of the Raft thread's queues.
#[derive(Debug)]
pub(crate) struct Inbox {
    pub(crate) proposals: Receiver<Command>,
    pub(crate) messages: Receiver<Box<Message>>,
    pub(crate) wake: Receiver<()>,
}

impl SharedWithHandles {
    /// `limits` is the maximum number of unapplied bytes, and the maximum size of one entry.
    pub(crate) fn new(limits: (u64, u64), status: RaftStatus) -> (Arc<SharedWithHandles>, Inbox) {
        let (proposals, proposals_in) = bounded(PROPOSALS_MAX);
        let (messages, messages_in) = bounded(MESSAGES_MAX);
        let (wake, wake_in) = bounded(1);
        let shared = SharedWithHandles {
            proposals,
            messages,
            reports: Mutex::default(),
            applied: AtomicU64::new(0),
            snapshot_offered: Mutex::new(None),
            persisted: AtomicU64::new(0),
            queued_bytes: AtomicU64::new(0),
            unapplied_bytes: AtomicU64::new(0),
            waiting_bytes_max: limits.0,
            entry_bytes_max: limits.1,
            messages_dropped: AtomicU64::new(0),
            status: Mutex::new(status),
            group: Mutex::default(),
            control: Mutex::default(),
            stop: AtomicBool::new(false),
            threads: Mutex::new(Vec::new()),
            wake,
        };
        let inbox = Inbox { proposals: proposals_in, messages: messages_in, wake: wake_in };
        (Arc::new(shared), inbox)
    }

    /// Wakes the Raft thread. One pending wake-up is enough, because the thread polls all of its
    /// inputs.
    pub(crate) fn wake(&self) {
        let _ = self.wake.try_send(());
    }
}
