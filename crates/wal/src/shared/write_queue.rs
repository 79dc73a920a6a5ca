//! The frames that wait for the writer, and how far it has synced them.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, atomic::Ordering},
    time::Instant,
};

use tidelog_journal::direct_io_memory::Staged;
use tidelog_types::{Entry, LeaderEpoch, Offset, TopicIdPartition};

use crate::{
    files::early_segments::EarlyLocation,
    formats::frame::{FrameHeader, FrameKind},
    shared::log::LogInner,
    sync::{self, AtomicBool, AtomicU64, AtomicUsize, lock},
};

/// The queue between the appenders and the writer.
#[derive(Debug)]
pub(crate) struct WriteQueue {
    queue: Mutex<QueuedFrames>,
    /// The sequence up to which all frames are synced. The writer releases it after it has updated
    /// the frames' logs, so a thread that acquires it finds those updates.
    durable_sequence: AtomicU64,
    /// The number of queued frames that the writer waits for, or 0 if it needs only one.
    pub(crate) awaited_frames: AtomicUsize,
    /// Whether a snapshot includes records that are not durable yet, so that the writer must
    /// request a checkpoint after its next group. The spill thread sets it under the log's lock,
    /// which the writer takes before it reads the flag.
    pub(crate) snapshot_ahead: AtomicBool,
    /// Whether a removed log still has unsynced frames, so that the writer must request a
    /// checkpoint after its next sync. Each side has a fence between this flag and the durable
    /// sequence.
    pub(crate) removal_ahead: AtomicBool,
}

/// The frames queued for the WAL writer, in write order.
#[derive(Debug)]
pub(crate) struct QueuedFrames {
    pub(crate) frames: VecDeque<QueuedFrame>,
    /// The time at which the oldest queued frame was added.
    pub(crate) waiting_since: Option<Instant>,
    pub(crate) next_sequence: u64,
    pub(crate) is_closing: bool,
}

/// A frame in the write queue. Its file epoch and durable sequence are filled in when it is
/// written.
#[derive(Debug)]
pub(crate) struct QueuedFrame {
    pub(crate) log: Arc<LogInner>,
    pub(crate) header: FrameHeader,
    pub(crate) entry: Option<Entry>,
    /// The batch's location in an early file, if it is not stored inline in the WAL.
    pub(crate) early: Option<EarlyLocation>,
    /// The batch's copy in the staging area, from which direct I/O can write it.
    pub(crate) staged: Option<Staged>,
}

impl WriteQueue {
    pub(crate) fn new(durable_sequence: u64) -> WriteQueue {
        WriteQueue {
            queue: Mutex::new(QueuedFrames::new(durable_sequence + 1)),
            durable_sequence: AtomicU64::new(durable_sequence),
            awaited_frames: AtomicUsize::new(0),
            snapshot_ahead: AtomicBool::new(false),
            removal_ahead: AtomicBool::new(false),
        }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, QueuedFrames> {
        lock(&self.queue)
    }

    pub(crate) fn durable_sequence(&self) -> u64 {
        self.durable_sequence.load(Ordering::Acquire)
    }

    pub(crate) fn set_durable_sequence(&self, sequence: u64) {
        let before = self.durable_sequence.swap(sequence, Ordering::AcqRel);
        assert!(
            before <= sequence,
            "the last synced WAL sequence went back from {before} to {sequence}"
        );
    }
}

impl QueuedFrames {
    fn new(next_sequence: u64) -> QueuedFrames {
        let frames = VecDeque::new();
        QueuedFrames { frames, waiting_since: None, next_sequence, is_closing: false }
    }

    /// Appends a frame to the queue.
    pub(crate) fn push(&mut self, frame: QueuedFrame) {
        // Read the clock once per group, not once per frame.
        self.waiting_since.get_or_insert_with(sync::now);
        self.frames.push_back(frame);
    }

    /// Allocates the next sequence and returns a frame header with it.
    pub(crate) fn next_header(
        &mut self,
        kind: FrameKind,
        id: TopicIdPartition,
        leader_epoch: LeaderEpoch,
    ) -> FrameHeader {
        assert!(!self.is_closing, "a write was queued after the WAL began to shut down");
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        FrameHeader {
            kind,
            is_group_end: false,
            epoch: 0,
            sequence,
            id,
            leader_epoch,
            base_offset: Offset::ZERO,
            last_offset: Offset::ZERO,
            durable_through: 0,
            previous_sequence: 0,
            payload_bytes: 0,
        }
    }
}
