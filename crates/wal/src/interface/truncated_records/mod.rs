//! The copies of the records that a replica has truncated: their names, and how long they stay.
//!
//! Each copy is one file of whole batches in `truncated/`, in segment format. All metadata is in
//! the file's name, and no checkpoint lists it, so an operator may delete it at any time.

mod save;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::{Mutex, atomic::Ordering},
};

use tidelog_base::lock;
use tidelog_journal::{
    chain::BLOCK_BYTES,
    env::{Caching, FileSystem, OpenMode},
};
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition, Uuid};
use tracing::warn;

use crate::interface::{wal::Wal, wal_shared::WalShared};

pub use self::save::{RecordsCopy, SaveTruncatedError, save_truncated};

/// How long truncated records are kept: 7 days.
const RETENTION_MS: i64 = 7 * 24 * 60 * 60 * 1000;
/// The share of the disk that all copies without a known loss may take, in percent.
const PRECAUTION_PERCENT_MAX: u64 = 10;

const DIRECTORY: &str = "truncated";
/// The extension of a copy that is not complete.
const UNFINISHED: &str = "tmp";
/// Marks the name of a copy without a known loss.
const PRECAUTION: &str = "precaution";
/// Copies are skipped or deleted while the free disk space is less than this many WAL files.
const FREE_WAL_FILES_MIN: u64 = 2;

/// Held while files are counted, so that an older count never overwrites a newer one.
static COUNTING: Mutex<()> = Mutex::new(());

/// One file of truncated records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TruncatedRecords {
    /// The partition.
    pub id: TopicIdPartition,
    /// The offsets that the records had in the log.
    pub offsets: Range<Offset>,
    /// The leader epoch of the last batch.
    pub last_epoch: LeaderEpoch,
    /// The time of the truncation, in milliseconds since 1970.
    pub truncated_ms: i64,
    /// Whether the records belong to a known loss. Otherwise the copy is only a precaution, as
    /// after an ordinary failover, and raises no alarm.
    pub is_known_loss: bool,
}

impl TruncatedRecords {
    /// Lists the files of truncated records in a data directory, oldest first.
    ///
    /// # Errors
    /// If the directory cannot be listed.
    pub fn list(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Vec<TruncatedRecords>> {
        let paths = list_paths(fs, data_dir)?;
        let names = paths.iter().filter_map(|path| path.file_name()?.to_str());
        let mut found: Vec<_> = names.filter_map(TruncatedRecords::parse).collect();
        found.sort_by_key(|kept| (kept.truncated_ms, kept.id, kept.offsets.start));
        Ok(found)
    }

    /// Returns the file's path within `data_dir`.
    #[must_use]
    pub fn path(&self, data_dir: &Path) -> PathBuf {
        let TruncatedRecords { id, offsets, last_epoch, truncated_ms, is_known_loss } = self;
        let (topic_id, partition, start, end) =
            (id.topic_id, id.partition, offsets.start, offsets.end);
        let stem = format!("{truncated_ms}.{topic_id}.{partition}.{start}.{end}.{last_epoch}");
        let name = match is_known_loss {
            true => format!("{stem}.log"),
            false => format!("{stem}.{PRECAUTION}.log"),
        };
        data_dir.join(DIRECTORY).join(name)
    }

    /// Returns whether both describe the same records, whenever they were saved.
    #[must_use]
    pub fn has_same_records(&self, other: &TruncatedRecords) -> bool {
        *self == TruncatedRecords { truncated_ms: self.truncated_ms, ..other.clone() }
    }

    fn parse(name: &str) -> Option<TruncatedRecords> {
        let parts: Vec<&str> = name.split('.').collect();
        let (&[time, topic_id, partition, start, end, epoch], rest) = parts.split_first_chunk()?;
        let is_known_loss = match rest {
            ["log"] => true,
            [PRECAUTION, "log"] => false,
            _ => return None,
        };
        let (topic_id, partition) = (Uuid::parse(topic_id)?, partition.parse().ok()?);
        Some(TruncatedRecords {
            id: TopicIdPartition { topic_id, partition },
            offsets: Offset(start.parse().ok()?)..Offset(end.parse().ok()?),
            last_epoch: LeaderEpoch(epoch.parse().ok()?),
            truncated_ms: time.parse().ok()?,
            is_known_loss,
        })
    }
}

impl Wal {
    /// Returns the files of truncated records, oldest first. Reads the disk only while there are
    /// some.
    #[must_use]
    pub fn truncated_records(&self) -> Vec<TruncatedRecords> {
        self.shared().truncated_records()
    }

    /// Returns the last counted number of files with a known loss. Does not read the disk.
    #[must_use]
    pub fn truncated_files(&self) -> u32 {
        u32::try_from(self.shared().metrics.truncated_files.get()).unwrap_or(u32::MAX)
    }

    /// Deletes the files of truncated records for which `is_obsolete` holds.
    pub fn delete_truncated(&self, is_obsolete: impl Fn(&TruncatedRecords) -> bool) {
        for records in self.truncated_records().iter().filter(|records| is_obsolete(records)) {
            self.shared().delete_truncated(records);
        }
        self.shared().truncated_records(); // updates the gauge
    }

    /// Deletes the files that are 7 days old at `now_ms`, in milliseconds since 1970. Also deletes
    /// the oldest precautions while all of them take more than their share of the disk.
    pub fn expire_truncated(&self, now_ms: i64) {
        self.delete_truncated(|it| now_ms.saturating_sub(it.truncated_ms) >= RETENTION_MS);
        let shared = self.shared();
        if let Ok(disk_bytes) = shared.fs.total_bytes(&shared.config.dir) {
            shared.limit_precautions(disk_bytes);
        }
    }
}

impl WalShared {
    /// Deletes the oldest precautions that exceed their share of a disk of this size.
    pub(crate) fn limit_precautions(&self, disk_bytes: u64) {
        let mut precautions = self.truncated_records();
        precautions.retain(|records| !records.is_known_loss);
        let bytes_max = disk_bytes / 100 * PRECAUTION_PERCENT_MAX;
        let mut bytes = 0;
        for records in precautions.iter().rev() {
            bytes += self.truncated_bytes(records);
            if bytes > bytes_max {
                self.delete_early(records, "the copies take a tenth of the disk");
            }
        }
    }

    /// Counts the files that an earlier run left, and removes the unfinished ones.
    pub(crate) fn recover_truncated(&self) {
        let paths = list_paths(&*self.fs, &self.config.dir).unwrap_or_default();
        for path in paths.iter().filter(|path| path.extension().is_some_and(|it| it == UNFINISHED))
        {
            let _ = self.fs.remove_file(path); // the next start tries again
        }
        if !paths.is_empty() {
            self.count_truncated();
        }
    }

    /// Deletes files of truncated records until the disk has enough free space: precautions first,
    /// and the oldest first. Also notices files that an operator has deleted.
    pub(crate) fn free_truncated(&self) {
        let has_known_loss = self.metrics.truncated_files.get() > 0;
        if !self.may_have_truncated.load(Ordering::Relaxed) {
            return;
        }
        // There may be thousands of precautions, and no metric counts them.
        if !has_known_loss && !self.is_low_on_space() {
            return;
        }
        let mut files = self.count_truncated();
        files.sort_by_key(|records| records.is_known_loss);
        for records in files {
            if !self.is_low_on_space() {
                return;
            }
            self.delete_early(&records, "the disk is almost full");
        }
    }

    fn is_low_on_space(&self) -> bool {
        let free_min = FREE_WAL_FILES_MIN * self.config.file_bytes;
        self.is_data_disk_full()
            || self.fs.free_bytes(&self.config.dir).is_ok_and(|free| free < free_min)
    }

    fn truncated_records(&self) -> Vec<TruncatedRecords> {
        match self.may_have_truncated.load(Ordering::Relaxed) {
            true => self.count_truncated(),
            false => Vec::new(),
        }
    }

    fn count_truncated(&self) -> Vec<TruncatedRecords> {
        let _counting = lock(&COUNTING);
        let Ok(found) = TruncatedRecords::list(&*self.fs, &self.config.dir) else {
            self.may_have_truncated.store(true, Ordering::Relaxed);
            return Vec::new(); // the next count tries again
        };
        let known_losses = found.iter().filter(|records| records.is_known_loss).count();
        self.metrics.truncated_files.set(i64::try_from(known_losses).unwrap_or(i64::MAX));
        self.may_have_truncated.store(!found.is_empty(), Ordering::Relaxed);
        found
    }

    /// Returns the disk space of a copy, or 0 if it can't be measured.
    fn truncated_bytes(&self, records: &TruncatedRecords) -> u64 {
        let path = records.path(&self.config.dir);
        let file = self.fs.open(&path, OpenMode::Read, Caching::Buffered);
        file.and_then(|file| file.len()).map_or(0, |bytes| bytes.next_multiple_of(BLOCK_BYTES))
    }

    fn delete_early(&self, records: &TruncatedRecords, why: &str) {
        if self.delete_truncated(records) {
            warn!(
                partition = self.config.names.partition(records.id),
                file = %records.path(&self.config.dir).display(), why,
                "deleted a copy of truncated records before it expired"
            );
        }
    }

    fn delete_truncated(&self, records: &TruncatedRecords) -> bool {
        let path = records.path(&self.config.dir);
        let deleted = self.fs.remove_file(&path);
        if let Err(error) = &deleted
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(file = %path.display(), %error, "cannot delete a copy of truncated records");
        }
        deleted.is_ok()
    }
}

fn list_paths(fs: &dyn FileSystem, data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    match fs.list(&data_dir.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed,
    }
}
