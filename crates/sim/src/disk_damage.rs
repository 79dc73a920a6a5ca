//! Tracks the disk damage that the simulator has injected, which is the only accepted cause of a
//! replica's errors.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use tidelog_metadata::MetadataImage;
use tidelog_types::{BrokerId, TopicIdPartition};
use tidelog_wal::ReadError;

use crate::{
    node::Node,
    situation_coverage::{Situation, reach},
    violation::{Check, ensure},
};

/// The directory whose files hold records of all partitions. A disk lists relative paths.
const WAL_DIRECTORY: &str = "data/wal";
/// The directory of early files, each of which becomes a segment of some partition.
const EARLY_DIRECTORY: &str = "data/early";
/// The directory of all segments.
pub const TOPICS_DIRECTORY: &str = "data/topics";

/// Flipped bits and replaced disks.
#[derive(Default)]
pub struct Damage {
    /// Nodes whose disk lost records, and that have not left every ISR since.
    lossy: BTreeSet<BrokerId>,
    /// Directories that contain flipped bits, by node. A partition is never damaged on two nodes,
    /// because then no disk might have an intact copy.
    flipped: Vec<(BrokerId, PathBuf)>,
    has_flipped: bool,
}

impl Damage {
    /// Whether a node may lack records although the metadata counts it as complete.
    pub fn is_lossy(&self, node: BrokerId) -> bool {
        self.lossy.contains(&node)
    }

    /// Whether any bit was flipped in this run, even on a disk that was replaced since.
    pub fn has_flipped(&self) -> bool {
        self.has_flipped
    }

    pub fn is_any_lossy(&self) -> bool {
        !self.lossy.is_empty()
    }

    /// Whether the disks of all other nodes are intact.
    pub fn can_replace_disk(&self, node: BrokerId) -> bool {
        self.lossy.iter().chain(self.flipped.iter().map(|(id, _)| id)).all(|id| *id == node)
    }

    /// Whether the other nodes' copies of the records in this directory are intact.
    pub fn can_flip(&self, node: BrokerId, directory: &Path) -> bool {
        let clashes = |(id, other): &(BrokerId, PathBuf)| *id != node && overlap(directory, other);
        let has_only_flips = |id: &BrokerId| self.flipped.iter().any(|(known, _)| known == id);
        !self.flipped.iter().any(clashes)
            && self.lossy.iter().all(|id| *id == node || has_only_flips(id))
    }

    /// Records that a bit in this file was flipped.
    pub fn flip(&mut self, node: BrokerId, file: &Path) {
        self.lossy.insert(node);
        self.has_flipped = true;
        self.flipped.extend(file.parent().map(|directory| (node, directory.to_owned())));
    }

    /// Records that a node's disk was replaced by an empty one.
    pub fn replace_disk(&mut self, node: BrokerId) {
        self.lossy.insert(node);
        self.flipped.retain(|(id, _)| *id != node);
    }

    /// Clears the lossy mark of nodes that have left every ISR and ELR. Such a node must have all
    /// records when it rejoins.
    pub fn on_metadata(&mut self, metadata: &MetadataImage) {
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        let complete: BTreeSet<BrokerId> =
            partitions.flat_map(|(_, state)| state.isr_and_elr()).collect();
        self.lossy.retain(|id| complete.contains(id));
    }

    /// Checks that the simulator flipped a bit in a log that reports damage.
    pub fn check_report(&self, node: BrokerId, id: TopicIdPartition, report: &str) {
        let directory = partition_directory(id);
        let is_cause = |(at, other): &(BrokerId, PathBuf)| {
            *at == node && (overlap(&directory, other) || other == Path::new(EARLY_DIRECTORY))
        };
        ensure!(
            Check::Readable,
            self.flipped.iter().any(is_cause),
            "{id}: node {node} reports damage where no bit was flipped: {report}"
        );
        reach(Situation::DamageFound);
    }

    /// Checks that a flipped bit or a power loss explains a read error.
    pub fn check_error(&self, node: &Node, id: TopicIdPartition, error: &ReadError) {
        match error {
            ReadError::Damaged { .. } | ReadError::Suspect => {
                self.check_report(node.id, id, &error.to_string());
            }
            _ => ensure!(
                Check::Readable,
                matches!(error, ReadError::Io { .. }) && node.disk.is_off(),
                "{id}: node {} can't read its log: {error}",
                node.id
            ),
        }
    }
}

/// The directory of a partition's segments.
pub fn partition_directory(id: TopicIdPartition) -> PathBuf {
    Path::new(TOPICS_DIRECTORY).join(id.topic_id.to_string()).join(id.partition.to_string())
}

/// Whether two directories can hold records of the same partition.
fn overlap(one: &Path, other: &Path) -> bool {
    one == other || [one, other].contains(&Path::new(WAL_DIRECTORY))
}
