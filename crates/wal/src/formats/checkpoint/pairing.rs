//! The marker in `wal.dir`, which says which checkpoints the WAL files there belong to.
//!
//! The marker is an empty file, and its name is the record. So an update is one atomic rename,
//! which needs no free space.

use std::path::{Path, PathBuf};

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, sync_dir},
};

use crate::{
    formats::checkpoint::write_synced,
    interface::{recovery::list_or_none, wal_directory::refusal},
};

const PREFIX: &str = "paired-";

/// The checkpoints that match a WAL directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Marker {
    /// The id of the pairing.
    pub(crate) id: u64,
    /// The lowest matching checkpoint number. It is 0 until the pairing's first checkpoint is
    /// durable, and no record is appended before that.
    pub(crate) first: u64,
    /// The highest matching checkpoint number.
    pub(crate) last: u64,
}

impl Marker {
    /// Returns the marker in `dir`, or `None` if there is no marker or no such directory.
    pub(crate) fn find(fs: &dyn FileSystem, dir: &Path) -> Result<Option<Marker>, DiskError> {
        let names = list_or_none(fs, dir)?;
        let mut markers = names.iter().filter_map(|path| Marker::parse(path));
        match (markers.next(), markers.next()) {
            (marker, None) => Ok(marker),
            _ => Err(refusal(
                dir,
                "holds files from several copies of a write-ahead log; empty it, and restore one \
                 copy",
            )),
        }
    }

    /// Durably replaces the marker `old` in `dir` with this one.
    pub(crate) fn replace(
        self,
        fs: &dyn FileSystem,
        dir: &Path,
        old: Option<Marker>,
    ) -> Result<(), DiskError> {
        let path = self.path(dir);
        match old {
            Some(old) => fs
                .rename(&old.path(dir), &path)
                .map_err(|error| DiskError::of("cannot rename", &path, error))?,
            None => write_synced(fs, &path, &[], true)?,
        }
        sync_dir(fs, dir)
    }

    pub(crate) fn path(self, dir: &Path) -> PathBuf {
        dir.join(format!("{PREFIX}{:016x}-{}-{}", self.id, self.first, self.last))
    }

    fn parse(path: &Path) -> Option<Marker> {
        let (id, numbers) = path.file_name()?.to_str()?.strip_prefix(PREFIX)?.split_once('-')?;
        let (first, last) = numbers.split_once('-')?;
        let id = u64::from_str_radix(id, 16).ok()?;
        Some(Marker { id, first: first.parse().ok()?, last: last.parse().ok()? })
    }
}
