//! The marker in `wal.dir`, which says which checkpoints the WAL files there belong to.
//!
//! The marker is an empty file, and its name is the record. So an update is one atomic rename,
//! which needs no free space.

use std::path::{Path, PathBuf};

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, sync_dir},
};

use crate::common::fs_ops::{list_or_none, write_synced};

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

/// A checkpoint's record that the WAL files are outside the data directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pairing {
    /// A random number that is also in the marker. Each move of the WAL chooses a new one.
    pub(crate) id: u64,
    /// The absolute path of `wal.dir` at the last start.
    pub(crate) wal_dir: PathBuf,
    /// The absolute path of the data directory at the last start. A copy at another path must not
    /// use or delete the files in `wal_dir`, unless its own settings name that directory.
    pub(crate) data_dir: PathBuf,
}

impl Pairing {
    /// Runs `write`, which makes the checkpoint with this number durable. Meanwhile the marker
    /// matches the old and the new checkpoint (crash rule 37), and afterwards only the new one
    /// (crash rule 38).
    pub(crate) fn with_marker(
        &self,
        fs: &dyn FileSystem,
        number: u64,
        write: impl FnOnce() -> Result<(), DiskError>,
    ) -> Result<(), DiskError> {
        assert!(number > 0, "a marker for checkpoint 0 would declare wal.dir unused");
        let old = Marker::find(fs, &self.wal_dir)?;
        // If the marker was deleted, it must still not look like that of an unused directory.
        let both = Marker { id: self.id, first: old.map_or(1, |old| old.first), last: number };
        both.replace(fs, &self.wal_dir, old)?;
        write()?;
        Marker { first: number, ..both }.replace(fs, &self.wal_dir, Some(both))
    }
}

pub(crate) fn refusal(path: &Path, what: impl Into<String>) -> DiskError {
    DiskError::Mismatch { path: path.to_owned(), what: what.into() }
}
