//! The keys of the objects in the store. All keys of a cluster start with its prefix.

use tidelog_types::{
    TopicIdPartition,
    remote_log::{ObjectId, SweepEpoch},
};

/// What an object of a remote log contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ObjectKind {
    /// Record batches.
    Chunk,
    /// A list of older chunks.
    Page,
    /// The list of the pages and the newer chunks.
    Manifest,
}

impl ObjectKind {
    fn extension(self) -> &'static str {
        match self {
            ObjectKind::Chunk => "chunk",
            ObjectKind::Page => "page",
            ObjectKind::Manifest => "manifest",
        }
    }
}

/// Returns the folder that has one folder for each remote log.
#[must_use]
pub fn logs_folder(prefix: &str) -> String {
    format!("{prefix}/logs")
}

/// Returns the folder of a partition's remote log.
#[must_use]
pub fn log_folder(prefix: &str, partition: TopicIdPartition) -> String {
    format!("{}/{partition}", logs_folder(prefix))
}

/// Returns the key of an object of a remote log.
#[must_use]
pub fn object(prefix: &str, partition: TopicIdPartition, kind: ObjectKind, id: ObjectId) -> String {
    format!("{}/{id}.{}", log_folder(prefix, partition), kind.extension())
}

/// Parses the last part of a key from [`object`]. Returns `None` for any other name.
#[must_use]
pub fn parse_name(name: &str) -> Option<(ObjectKind, ObjectId)> {
    let (id, extension) = name.split_once('.')?;
    let kinds = [ObjectKind::Chunk, ObjectKind::Page, ObjectKind::Manifest];
    kinds.into_iter().find(|kind| kind.extension() == extension).zip(ObjectId::parse(id))
}

/// Returns the key of the claim with which one cluster owns a prefix for an epoch.
#[must_use]
pub fn claim(prefix: &str, epoch: SweepEpoch) -> String {
    format!("{prefix}/epochs/{epoch}")
}
