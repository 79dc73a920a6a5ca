//! Tests that repeated restarts of an idle node do not grow its disk usage.

use std::{
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use crossbeam::channel::{Receiver, bounded};
use tidelog_journal::env::mem::MemFileSystem;

use super::{metrics, storage_harness::new_fs};
use crate::{NoTransport, RaftConfig, RaftEvent, log::StepOutcome, startup::SteppedNode};

/// One run of a stepped sole voter, with a state machine that concatenates the committed data.
struct NodeRun {
    parts: SteppedNode,
    events: Receiver<RaftEvent>,
    now: Instant,
    state: Vec<u8>,
    applied: u64,
    snapshots: u64,
}

impl NodeRun {
    fn begin(fs: &MemFileSystem) -> NodeRun {
        NodeRun::with_files_of(fs, 64 << 10)
    }

    fn with_files_of(fs: &MemFileSystem, segment_bytes: u64) -> NodeRun {
        let mut config = RaftConfig::sole_voter(1, PathBuf::from("/data/raft/group-0"));
        config.settings.segment_bytes = segment_bytes;
        let (sender, events) = bounded(64);
        let now = Instant::now();
        let (fs, transport) = (Arc::new(fs.clone()), Box::new(NoTransport));
        let parts = SteppedNode::open(config, fs, transport, sender, metrics(), now);
        let parts = parts.expect("a log that was only killed");
        let mut life = NodeRun { parts, events, now, state: Vec::new(), applied: 0, snapshots: 0 };
        life.run_until_idle();
        life
    }

    /// Steps every part until none has anything to do.
    fn run_until_idle(&mut self) {
        let mut quiet = 0;
        while quiet < 5 {
            self.now += Duration::from_millis(10);
            let mut is_busy = self.parts.step_raft(self.now);
            is_busy |= self.parts.step_log().expect("a disk that works") == StepOutcome::Worked;
            is_busy |= self.parts.step_cold().expect("a disk that works");
            is_busy |= self.take_events();
            quiet = if is_busy { 0 } else { quiet + 1 };
        }
    }

    fn take_events(&mut self) -> bool {
        let handle = self.parts.handle().clone();
        let mut had_events = false;
        for event in self.events.try_iter() {
            had_events = true;
            match event {
                RaftEvent::Restore { index, data, .. } => {
                    (self.state, self.applied) = (data.to_vec(), index);
                    handle.applied(index);
                }
                RaftEvent::Committed { index, data, .. } => {
                    self.state.extend_from_slice(&data);
                    self.applied = index;
                    handle.applied(index);
                }
                RaftEvent::SnapshotRequested { index } => {
                    self.snapshots += 1;
                    // Entries without data change nothing.
                    let index = self.applied.max(index);
                    handle.snapshot(index, Bytes::copy_from_slice(&self.state));
                }
                RaftEvent::Leader { .. } | RaftEvent::Follower { .. } => {}
                RaftEvent::ProposalDropped { tickets } => panic!("dropped {tickets:?}"),
            }
        }
        had_events
    }

    fn propose(&mut self, data: &'static [u8]) {
        let handle = self.parts.handle();
        handle.propose(handle.status().term, Bytes::from_static(data), 1).expect("it leads");
        self.run_until_idle();
    }
}

fn log_bytes(fs: &MemFileSystem) -> usize {
    let logs = fs.files().into_iter().filter(|path| path.extension().is_some_and(|e| e == "wal"));
    logs.map(|path| fs.contents(path).expect("a file").len()).sum()
}

#[test]
fn the_log_of_an_idle_node_does_not_grow_across_restarts() {
    let fs = new_fs();
    let mut life = NodeRun::begin(&fs);
    life.propose(b"the only fact");
    let (mut sizes, mut snapshots) = (Vec::new(), 0);
    for _ in 0..40 {
        drop(life);
        fs.kill();
        life = NodeRun::begin(&fs);
        assert_eq!(life.state, b"the only fact");
        sizes.push(log_bytes(&fs) >> 10);
        snapshots += life.snapshots;
    }
    let (early, late) = sizes.split_at(8);
    assert!(late.iter().max() <= early.iter().max(), "KiB of log after each start: {sizes:?}");
    assert!(sizes[39] <= 64 * 8, "KiB of log after each start: {sizes:?}");
    assert!((8..=20).contains(&snapshots), "{snapshots} snapshots in 40 starts");
}

#[test]
fn a_node_starts_any_number_of_times_on_a_disk_that_is_almost_full() {
    let fs = new_fs();
    let mut life = NodeRun::with_files_of(&fs, 4 << 20);
    life.propose(b"the only fact");
    // Leave too little space for a full-size file, but enough for the small one that startup
    // creates.
    fs.set_capacity(log_bytes(&fs) as u64 + (2 << 20));
    for _ in 0..40 {
        drop(life);
        fs.kill();
        life = NodeRun::with_files_of(&fs, 4 << 20);
        assert_eq!(life.state, b"the only fact");
    }
}
