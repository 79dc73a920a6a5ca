//! Forces a stopped node to become the only voter of a group that has permanently lost its
//! majority.
//!
//! Every entry in the node's log then counts as committed, because the other voters may have
//! acknowledged it. Entries that only they had are lost. The caller must ensure that they never
//! contact this node again.
//!
//! The change is atomic: nothing changes until a single log record is on disk.

use std::{path::PathBuf, sync::Arc, time::Instant};

use bytes::Bytes;
use crossbeam::channel::bounded;
use prometheus::Registry;
use raft::eraftpb::{ConfState, HardState, Snapshot};
use tidelog_journal::{env::FileSystem, error::DiskError};

use crate::{
    NoTransport, RaftConfig, RaftError, RaftMetrics, SteppedNode,
    log::{StepOutcome, WriteRequest},
};

/// A stopped node, opened for offline repair. It holds the directory lock, so the node cannot
/// start.
#[derive(Debug)]
pub struct StoppedNode {
    parts: SteppedNode,
    dir: PathBuf,
}

impl StoppedNode {
    /// Recovers the node's log, as a normal startup would.
    ///
    /// # Errors
    /// As [`RaftNode::start`](crate::RaftNode::start), and if another process is using the
    /// directory.
    pub fn open(config: RaftConfig, fs: Arc<dyn FileSystem>) -> Result<StoppedNode, RaftError> {
        let metrics = RaftMetrics::register(&Registry::new());
        let metrics = metrics.map_err(|error| RaftError::Config(error.to_string()))?;
        // Discard the events: only the log writer of this node is ever stepped.
        let (events, _) = bounded(1);
        let (dir, now) = (config.dir.clone(), Instant::now());
        let parts = SteppedNode::open(config, fs, Box::new(NoTransport), events, metrics, now)?;
        Ok(StoppedNode { parts, dir })
    }

    /// Returns the last index of the node's log.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.parts.node.raw.store().bounds().1
    }

    /// Makes this node the only voter. `state` is the state machine after applying the whole log,
    /// as for [`RaftHandle::snapshot`](crate::RaftHandle::snapshot). After an error the change may
    /// or may not have taken effect, and it is safe to retry.
    ///
    /// # Errors
    /// If the disk is full or fails.
    pub fn become_sole_voter(mut self, state: Bytes) -> Result<(), RaftError> {
        let (term, _) = self.parts.node.raw.store().term_and_vote();
        let raft_id = self.parts.node.config.raft_id;
        // Use an index that no other node can have, in a term in which no other node has led.
        let (index, term) = (self.last_index() + 1, term + 1);
        let mut snapshot = Snapshot { data: state, ..Snapshot::default() };
        let metadata = snapshot.mut_metadata();
        (metadata.index, metadata.term) = (index, term);
        metadata.set_conf_state(ConfState { voters: vec![raft_id], ..ConfState::default() });
        let hard_state = HardState { term, vote: raft_id, commit: index, ..HardState::default() };
        self.write(WriteRequest::Ready {
            number: 1,
            entries: Vec::new(),
            hard_state: Some(hard_state),
            snapshot: Some(snapshot),
        })
    }

    fn write(&mut self, request: WriteRequest) -> Result<(), RaftError> {
        let queued = self.parts.node.channels.requests.try_send(request);
        assert!(
            queued.is_ok(),
            "cannot queue a write for the Raft log, although its queue should be empty"
        );
        loop {
            match self.parts.step_log()? {
                StepOutcome::Worked => {}
                StepOutcome::Idle => return Ok(self.parts.writer.finish()?),
                StepOutcome::Blocked => {
                    let path = self.dir.clone();
                    return Err(RaftError::Files(DiskError::DiskFull { path }));
                }
            }
        }
    }
}
