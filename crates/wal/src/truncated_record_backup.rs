//! Saves copies of the records that a replica truncates after an unclean leader election.
//!
//! Each truncation produces one file of whole batches in `truncated/`, in segment format. All
//! metadata is in the file's name, and no checkpoint lists it, so an operator may delete it at any
//! time.

use std::{
    io::{self, IoSlice},
    ops::Range,
    path::{Path, PathBuf},
    sync::Mutex,
};

use bytes::Bytes;
use tidelog_base::lock;
use tidelog_journal::{
    env::{Caching, FileSystem, OpenMode, write_all_at},
    error::{FsErrorClass, classify},
};
use tidelog_types::{LeaderEpoch, Offset, TopicIdPartition, Uuid};
use tracing::warn;

use crate::{
    error::ReadError,
    partition_log::{Log, ReadOutcome},
    read::cold_read::ColdRead,
    segment::ReadRequest,
    shared_state::WalShared,
    wal::Wal,
};

/// How long truncated records are kept: 7 days.
const RETENTION_MS: i64 = 7 * 24 * 60 * 60 * 1000;

const DIRECTORY: &str = "truncated";
/// The extension of a copy that is not complete.
const UNFINISHED: &str = "tmp";
/// Bytes that are copied at a time.
const CHUNK_BYTES: usize = 1 << 20;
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
}

/// The reason why truncated records could not be saved.
#[derive(Debug, thiserror::Error)]
pub enum SaveTruncatedError {
    /// The disk is almost full, and the log needs the remaining space.
    #[error("the disk is almost full")]
    NoSpace,
    /// The caller no longer wants to truncate.
    #[error("the truncation was cancelled")]
    Cancelled,
    /// The records cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The copy cannot be written.
    #[error(transparent)]
    Write(#[from] io::Error),
}

impl SaveTruncatedError {
    /// Returns whether a retry can succeed soon, because the process only lacked file descriptors.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            SaveTruncatedError::Read(error) => {
                matches!(error, ReadError::TooManyOpenFiles | ReadError::Busy)
            }
            SaveTruncatedError::Write(error) => classify(error) == FsErrorClass::TooManyOpenFiles,
            SaveTruncatedError::NoSpace | SaveTruncatedError::Cancelled => false,
        }
    }
}

impl TruncatedRecords {
    /// Returns whether the file has reached its 7-day retention at `now_ms`, in milliseconds since
    /// 1970.
    #[must_use]
    pub fn is_expired(&self, now_ms: i64) -> bool {
        now_ms.saturating_sub(self.truncated_ms) >= RETENTION_MS
    }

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
        let TruncatedRecords { id, offsets, last_epoch, truncated_ms } = self;
        let (topic_id, partition, start, end) =
            (id.topic_id, id.partition, offsets.start, offsets.end);
        let name = format!("{truncated_ms}.{topic_id}.{partition}.{start}.{end}.{last_epoch}.log");
        data_dir.join(DIRECTORY).join(name)
    }

    fn parse(name: &str) -> Option<TruncatedRecords> {
        let parts: Vec<&str> = name.split('.').collect();
        let [time, topic_id, partition, start, end, epoch, "log"] = parts[..] else { return None };
        let (topic_id, partition) = (Uuid::parse(topic_id)?, partition.parse().ok()?);
        Some(TruncatedRecords {
            id: TopicIdPartition { topic_id, partition },
            offsets: Offset(start.parse().ok()?)..Offset(end.parse().ok()?),
            last_epoch: LeaderEpoch(epoch.parse().ok()?),
            truncated_ms: time.parse().ok()?,
        })
    }
}

impl Log {
    /// Copies records to a synced file before the caller truncates them, and returns its path.
    /// Skips damaged batches. Blocks on the disk, and checks `is_wanted` before each chunk.
    ///
    /// # Errors
    /// See [`SaveTruncatedError`]. No partial file is left behind.
    pub fn save_truncated(
        &self,
        records: &TruncatedRecords,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<PathBuf, SaveTruncatedError> {
        assert_eq!(
            records.id,
            self.id(),
            "the truncated records to back up belong to another partition"
        );
        assert!(
            !records.offsets.is_empty(),
            "the range of truncated records to back up is empty, at offset {}",
            records.offsets.start
        );
        let (fs, data_dir) = (&*self.shared.fs, &self.shared.config.dir);
        // Reuse an earlier copy of the same records: the truncation may have failed after it, or
        // the process may have exited.
        let is_same = |kept: &TruncatedRecords| {
            *kept == TruncatedRecords { truncated_ms: kept.truncated_ms, ..records.clone() }
        };
        let earlier = TruncatedRecords::list(fs, data_dir)?.into_iter().find(is_same);
        let path = earlier.as_ref().unwrap_or(records).path(data_dir);
        let dir = data_dir.join(DIRECTORY);
        if earlier.is_none() {
            fs.create_dir_all(&dir)?;
            let unfinished = path.with_extension(UNFINISHED);
            let copied = self.copy_batches(records.offsets.clone(), &unfinished, is_wanted);
            if let Err(error) = copied.and_then(|()| Ok(fs.rename(&unfinished, &path)?)) {
                let _ = fs.remove_file(&unfinished); // else the next start removes it
                return Err(error);
            }
            self.shared.count_truncated();
        }
        fs.sync_dir(&dir)?;
        fs.sync_dir(data_dir)?;
        Ok(path)
    }

    fn copy_batches(
        &self,
        offsets: Range<Offset>,
        path: &Path,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<(), SaveTruncatedError> {
        let file = self.shared.fs.open(path, OpenMode::CreateNew, Caching::Buffered)?;
        let (mut from, mut position) = (offsets.start, 0);
        while from < offsets.end {
            if self.shared.is_low_on_space() {
                return Err(SaveTruncatedError::NoSpace);
            }
            if !is_wanted() {
                return Err(SaveTruncatedError::Cancelled);
            }
            from = from.max(self.log_start_offset()); // retention may advance it during the copy
            let (chunks, next) = match self.read_chunk(from, offsets.end) {
                Err(ReadError::Damaged { range }) if range.end > from => (Vec::new(), range.end),
                read => read?,
            };
            if next <= from {
                break;
            }
            for chunk in chunks {
                write_all_at(&*file, &mut [IoSlice::new(&chunk)], position)?;
                position += chunk.len() as u64;
            }
            from = next;
        }
        Ok(file.sync()?)
    }

    /// Reads one chunk of whole batches, and returns it with the offset after its last batch.
    fn read_chunk(&self, from: Offset, upper: Offset) -> Result<(Vec<Bytes>, Offset), ReadError> {
        match self.read(from, upper, CHUNK_BYTES, true)? {
            ReadOutcome::Entries(entries) => {
                let next = entries.last().map_or(from, |entry| entry.batch_header().next_offset());
                let parts = entries.iter().flat_map(|entry| [&entry.header[..], &entry.records]);
                Ok((vec![parts.collect::<Vec<_>>().concat().into()], next))
            }
            ReadOutcome::Cold(ColdRead { from, upper, max_bytes, at_least_one, .. }) => {
                let reader = self.inner.reader().ok_or(ReadError::Closed)?;
                let request =
                    ReadRequest { from, upper, max_bytes, at_least_one, allows_sendfile: false };
                let read = reader.read_stream(&request, None)?;
                Ok((read.chunks, read.next))
            }
        }
    }
}

impl Wal {
    /// Returns the files of truncated records, oldest first. Reads the disk only while there are
    /// some.
    #[must_use]
    pub fn truncated_records(&self) -> Vec<TruncatedRecords> {
        self.shared().truncated_records()
    }

    /// Returns the last known number of files of truncated records. Does not read the disk.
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
}

impl WalShared {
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

    /// Deletes files of truncated records, oldest first, until the disk has enough free space. Also
    /// notices files that an operator has deleted.
    pub(crate) fn free_truncated(&self) {
        for records in self.truncated_records() {
            if !self.is_low_on_space() {
                return;
            }
            if self.delete_truncated(&records) {
                warn!(
                    partition = self.config.names.partition(records.id),
                    file = %records.path(&self.config.dir).display(),
                    "the disk is almost full: deleted an unexpired copy of the records that were \
                     truncated after an unclean election"
                );
            }
        }
    }

    fn is_low_on_space(&self) -> bool {
        let free_min = FREE_WAL_FILES_MIN * self.config.file_bytes;
        self.is_data_disk_full()
            || self.fs.free_bytes(&self.config.dir).is_ok_and(|free| free < free_min)
    }

    fn truncated_records(&self) -> Vec<TruncatedRecords> {
        match self.metrics.truncated_files.get() {
            0 => Vec::new(),
            _ => self.count_truncated(),
        }
    }

    fn count_truncated(&self) -> Vec<TruncatedRecords> {
        let _counting = lock(&COUNTING);
        let Ok(found) = TruncatedRecords::list(&*self.fs, &self.config.dir) else {
            self.metrics.truncated_files.set(self.metrics.truncated_files.get().max(1));
            return Vec::new(); // the next count tries again
        };
        self.metrics.truncated_files.set(i64::try_from(found.len()).unwrap_or(i64::MAX));
        found
    }

    fn delete_truncated(&self, records: &TruncatedRecords) -> bool {
        let path = records.path(&self.config.dir);
        let deleted = self.fs.remove_file(&path);
        if let Err(error) = &deleted
            && error.kind() != io::ErrorKind::NotFound
        {
            warn!(
                file = %path.display(), %error,
                "cannot delete the saved copy of records truncated after an unclean election"
            );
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
