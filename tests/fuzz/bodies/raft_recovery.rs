//! Fuzzes recovery from a corrupted Raft log directory. The node must either start or report an
//! error. It must deliver entries in order, and a second start must find what the first kept.

mod disk;
mod input;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Instant,
};

use bytes::Bytes;
use crossbeam::channel::{Receiver, bounded};
use input::Input;
use tidelog_journal::env::mem::MemFileSystem;
use tidelog_raft::{
    NoTransport, RaftConfig, RaftError, RaftEvent, RaftMetrics, Role, StepOutcome, SteppedNode,
};

/// A number of steps that is sufficient for any node startup.
const TURNS_MAX: usize = 10_000;

/// Runs one input, whose bytes encode how to corrupt one Raft group's files. See `disk`.
pub fn run(data: &[u8]) {
    static IMAGE: OnceLock<MemFileSystem> = OnceLock::new();
    let fs = IMAGE.get_or_init(image).fork();
    disk::spoil(&fs, &mut Input(data));
    let Some(first) = survey(&fs) else { return };
    fs.kill();
    let second = survey(&fs).expect("what a start left, the next one starts from");
    assert_eq!(first, second, "starting twice equals starting once");
}

/// The events that a state machine receives: a snapshot's index and bytes, if any, then entries.
#[derive(Debug, Default, PartialEq)]
struct Told {
    restored: Option<(u64, Bytes)>,
    committed: Vec<(u64, Bytes)>,
}

/// Starts a node, lets it become leader, and applies all entries. Returns `None` if recovery
/// rejects the directory.
fn survey(fs: &MemFileSystem) -> Option<Told> {
    let mut node = match Node::open(fs) {
        Ok(node) => node,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return None;
        }
    };
    node.lead();
    let mut last = node.told.restored.as_ref().map_or(0, |(index, _)| *index);
    for (index, _) in &node.told.committed {
        assert!(*index > last, "entry {index} was handed out after {last}");
        last = *index;
    }
    Some(node.told)
}

struct Node {
    parts: SteppedNode,
    events: Receiver<RaftEvent>,
    told: Told,
    leads: bool,
}

impl Node {
    fn open(fs: &MemFileSystem) -> Result<Node, RaftError> {
        let (sender, events) = bounded(4096);
        let metrics =
            RaftMetrics::register(&prometheus::Registry::new()).expect("a fresh registry");
        let (fs, transport) = (Arc::new(fs.clone()), Box::new(NoTransport));
        let parts = SteppedNode::open(config(), fs, transport, sender, metrics, Instant::now())?;
        Ok(Node { parts, events, told: Told::default(), leads: false })
    }

    /// Steps every component until this node is the leader and is idle.
    fn lead(&mut self) {
        for _ in 0..TURNS_MAX {
            if !self.turn() && self.leads {
                return;
            }
        }
        panic!("a sole voter does not lead: {:?}", self.parts.handle().status());
    }

    fn turn(&mut self) -> bool {
        let mut worked = self.parts.step_raft(Instant::now());
        worked |= self.parts.step_log().expect("a disk that works") == StepOutcome::Worked;
        worked |= self.parts.step_cold().expect("a disk that works");
        for event in self.events.try_iter() {
            worked = true;
            match event {
                RaftEvent::Leader { .. } => self.leads = true,
                RaftEvent::Committed { index, data, .. } => {
                    self.told.committed.push((index, data));
                    self.parts.handle().applied(index);
                }
                RaftEvent::Restore { index, data, .. } => {
                    assert!(self.told.committed.is_empty(), "a start restores first");
                    self.told.restored = Some((index, data));
                    self.parts.handle().applied(index);
                }
                RaftEvent::Follower { .. } | RaftEvent::SnapshotRequested { .. } => {}
                RaftEvent::ProposalDropped { tickets } => panic!("dropped {tickets:?}"),
            }
        }
        worked
    }

    fn propose(&mut self, data: Vec<u8>) {
        let status = self.parts.handle().status();
        assert_eq!(status.role, Role::Leader);
        let proposed = self.parts.handle().propose(status.term, data.into(), 0);
        proposed.expect("a leader takes proposals");
        while self.turn() {}
    }
}

/// Returns a configuration with small limits, so that a short history reaches all of them.
fn config() -> RaftConfig {
    let mut config = RaftConfig::sole_voter(1, PathBuf::from("/data/raft/group-0"));
    config.settings.segment_bytes = 64 << 10;
    config.settings.entries_memory_max = 8;
    config.settings.cold_cache_bytes = 8 << 10;
    config.settings.snapshot_entries = 1_000_000;
    config.settings.tail_entries = 40;
    config
}

/// Builds a multi-file log with a snapshot in the middle, as left by a killed process.
fn image() -> MemFileSystem {
    let fs = MemFileSystem::new();
    let mut node = Node::open(&fs).expect("an empty machine");
    node.lead();
    for round in 0..120_u32 {
        node.propose(vec![round as u8; 500 + round as usize]);
        if round == 80 {
            let index = node.parts.handle().status().applied_index;
            node.parts.handle().snapshot(index, Bytes::from(vec![9; 3000]));
            while node.turn() {}
        }
    }
    let image = fs.fork();
    image.kill();
    image
}
