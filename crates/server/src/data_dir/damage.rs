//! Recognizes the errors that mean a damaged data directory, and says how to recover from each.

use std::{error::Error, fs, io::ErrorKind, path::Path};

use tidelog_broker::{MetadataLoopError, StartError};
use tidelog_journal::error::DiskError;
use tidelog_metadata::DecodeError;
use tidelog_raft::RaftError;

use crate::data_dir::{
    copy_marker,
    identity::{IdentityError, METADATA_LOG},
};

const PROCEDURE: &str = "\"When a data directory is damaged\" in docs/operations/failures.md";
const RUN_LATER_RELEASE: &str = "Run the later release that wrote this data.";
const FETCH_METADATA: &str = "Check the disk. If `tidelog status` shows a controller among the \
    other nodes, rename raft/ in this node's data directory to raft.damaged, and start the node: \
    it keeps its records and fetches the metadata.";
const RESTORE_METADATA: &str = "Check the disk, and copy the data directory. Then take the first \
    option that applies:\n  \
    1. Replace raft/ with that of an earlier copy of this directory: delete it, copy the other, \
    delete the file `original` beside raft/, and start the node. \
    Newer topics and partitions are set aside. Users, ACLs and settings \
    revert, so skip this option if a topic had a shorter retention then: it would lose records.\n  \
    2. Start a node on an empty directory with the same remote store, and run `tidelog backup \
    list` and `tidelog backup restore --from PREFIX`.\n  \
    3. Start a node on an empty directory, and create the topics, users and ACLs again. Copy each \
    partition with `tidelog wal dump OLD_DIR/topics/TOPIC_ID/PARTITION/*.log | tidelog produce \
    TOPIC -p PARTITION --input json`. Recognize each topic's folder by its records, and skip \
    the internal topics. OLD_DIR is this directory or a copy made after this \
    message: an earlier copy's dump may lack records or whole topics. No dump has the records \
    that are only in the remote store.";
const REPLACE_DIRECTORY: &str = "Check that the disk is mounted and healthy. If the files are \
    lost, keep this directory, and start the node on an empty one: it copies the records that the \
    other nodes have.";
const RESTORE_DIRECTORY: &str = "Check that the disk is mounted and healthy. If the files are \
    lost, keep this directory, and restore an earlier copy of it, or a backup.";

/// What keeps a node or a tool from reading a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Damage {
    /// `raft/` is damaged or empty.
    Metadata,
    /// The identity, the checkpoint or whole files of the WAL are damaged or missing.
    Directory,
    /// The files are intact, but have a later release's format.
    LaterFormat,
}

impl Damage {
    /// Returns the damage that caused an error, if any.
    pub fn of(error: &anyhow::Error) -> Option<Damage> {
        error.chain().find_map(Damage::of_cause)
    }

    /// Returns the lines to print after the error of a node.
    pub fn node_advice(self, is_standalone: bool) -> String {
        let remedy = match self {
            Damage::Metadata if is_standalone => RESTORE_METADATA,
            Damage::Metadata => FETCH_METADATA,
            Damage::Directory if is_standalone => RESTORE_DIRECTORY,
            Damage::Directory => REPLACE_DIRECTORY,
            Damage::LaterFormat => return self.tool_advice(),
        };
        format!("\n{remedy}\nFor details and other cases, see {PROCEDURE}.")
    }

    /// Returns the line to print after the error of a tool, which lacks the node's settings.
    pub fn tool_advice(self) -> String {
        match self {
            Damage::Metadata | Damage::Directory => format!("\nFollow {PROCEDURE}."),
            Damage::LaterFormat => format!("\n{RUN_LATER_RELEASE}"),
        }
    }

    fn of_cause(cause: &(dyn Error + 'static)) -> Option<Damage> {
        use IdentityError::{Damaged, LogMissing, Missing};
        use MetadataLoopError::LogsWithoutMetadata;

        if let Some(DecodeError::UnknownVersion { .. } | DecodeError::UnknownField { .. }) =
            cause.downcast_ref()
        {
            return Some(Damage::LaterFormat);
        }
        if matches!(cause.downcast_ref(), Some(DiskError::LaterFormat { .. }))
            || matches!(cause.downcast_ref(), Some(RaftError::Files(DiskError::LaterFormat { .. })))
        {
            return Some(Damage::LaterFormat);
        }
        if cause.is::<DecodeError>()
            || matches!(cause.downcast_ref(), Some(RaftError::Damaged { .. }))
            || matches!(
                cause.downcast_ref(),
                Some(StartError::Metadata(LogsWithoutMetadata { .. }))
            )
        {
            return Some(Damage::Metadata);
        }
        let is_damaged = matches!(cause.downcast_ref(), Some(DiskError::Corrupt { .. }))
            || matches!(
                cause.downcast_ref(),
                Some(Damaged { .. } | Missing { .. } | LogMissing { .. })
            );
        is_damaged.then_some(Damage::Directory)
    }
}

/// Rejects the empty metadata log of a node that began standalone and has completed a start. Such a
/// node writes its copy marker only after its first metadata, so a crash during the first start
/// leaves none. Call this before opening either log.
///
/// # Errors
/// If the log is lost. Other failures are left to the log's recovery.
pub fn reject_lost_metadata(dir: &Path) -> Result<(), RaftError> {
    let has_started = dir.join(copy_marker::FILE).exists() && dir.join("wal/checkpoint").exists();
    let path = dir.join(METADATA_LOG);
    let is_empty = match fs::read_dir(&path) {
        Ok(mut files) => {
            files.all(|file| file.and_then(|it| it.metadata()).is_ok_and(|it| it.len() == 0))
        }
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    if has_started && is_empty {
        let reason = "the metadata log is empty, although this node has run before; refusing to \
            start over as a new cluster without its topics, users and ACLs";
        return Err(RaftError::Damaged { path, position: 0, reason: reason.to_owned() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;

    #[test]
    fn damage_is_told_from_a_later_format_and_from_other_errors() {
        let path = PathBuf::new;
        let corrupt = |what| anyhow::Error::new(DiskError::Corrupt { path: path(), what });
        let undecodable = |source| {
            StartError::Metadata(MetadataLoopError::Undecodable { index: 1, source }).into()
        };
        let later_file = || DiskError::LaterFormat { path: path() };
        let later = DecodeError::UnknownField { message: "Topic", field: 99 };
        for (error, expected) in [
            (corrupt("the file's header is damaged"), Some(Damage::Directory)),
            (later_file().into(), Some(Damage::LaterFormat)),
            (RaftError::from(later_file()).into(), Some(Damage::LaterFormat)),
            (IdentityError::Missing { path: path() }.into(), Some(Damage::Directory)),
            (undecodable(DecodeError::NotASnapshot("short")), Some(Damage::Metadata)),
            (undecodable(later), Some(Damage::LaterFormat)),
            (DiskError::DiskFull { path: path() }.into(), None),
        ] {
            let error = error.context("cannot start");
            assert_eq!(Damage::of(&error), expected, "{error:#}");
        }
    }

    #[test]
    fn the_manual_has_the_procedure() {
        let heading = PROCEDURE.split('"').nth(1).expect("a quoted heading");
        let page = include_str!("../../../../docs/operations/failures.md");
        assert!(page.contains(&format!("\n## {heading}\n")));
    }
}
