//! Read-only inspection and verification of a data directory, for `tidelog wal inspect` and `wal
//! verify`.

mod segments;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::{FileHeader, FoundFiles},
    env::{Caching, FileSystem, OpenMode},
    error::DiskError,
    recovery::{self, FileEnd, ScanItem, ScanRange},
};
use tidelog_types::{Offset, TopicIdPartition};

use self::segments::verify_partition;
use crate::{
    common::{
        fs_ops::list_or_none,
        paths::{checkpoint_dir, partition_dir_in},
    },
    files::{
        early_segments::{self, EarlyReader},
        file_cache::FileCache,
        file_deletion::is_scheduled_for_delete,
        segment::{DamageLocation, Holes, Segment, base_of},
        stray_dirs::was_renamed_as_stray,
    },
    formats::{
        checkpoint::{Checkpoint, CheckpointCopies, PartitionEntry},
        frame::{FrameHeader, FrameKind},
    },
    interface::{
        recovery::{batch_of, replay_needs},
        wal_directory,
        wal_files::OWNER,
    },
};

/// The descriptor limit, which is enough for one segment and its index at a time.
const OPEN_FILES_MAX: usize = 8;

/// A summary of a data directory, built from the checkpoint and file metadata without reading the
/// records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// Every WAL sequence up to here was synced when the checkpoint was written.
    pub durable_sequence: u64,
    /// The lowest WAL sequence that any partition still needs for recovery.
    pub oldest_needed: u64,
    /// The partitions of the checkpoint, in order of id.
    pub partitions: Vec<PartitionView>,
    /// The WAL files, oldest first, followed by the unused ones.
    pub files: Vec<FileView>,
    /// The size of the segment files that no partition needs, which await recycling or deletion.
    pub unneeded_bytes: u64,
    /// The size of the early files that are not segments yet. They may hold the only copy of a
    /// batch.
    pub early_bytes: u64,
}

/// One partition as of the checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionView {
    /// The partition's id.
    pub id: TopicIdPartition,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// The offset below which all records are in segments. Later records are in the WAL.
    pub recovery_point: Offset,
    /// The high watermark when the checkpoint was written.
    pub high_watermark: Offset,
    /// The number of segment files.
    pub segments: usize,
    /// Bytes of the segment files.
    pub bytes: u64,
    /// The ranges known to be damaged that extend above the log start offset.
    pub damaged: Vec<DamagedRange>,
    /// Whether the partition may have lost records at unknown offsets. A suspect partition serves
    /// no reads.
    pub is_suspect: bool,
}

/// A range of offsets whose records are missing or corrupt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRange {
    /// The damaged offsets.
    pub offsets: Range<Offset>,
    /// The segment file that holds, or should hold, the first damaged offset.
    pub location: DamageLocation,
}

/// One WAL file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileView {
    /// The file's name.
    pub name: String,
    /// The file's size in bytes.
    pub bytes: u64,
    /// The file's header, or `None` if the file holds no needed frames.
    pub header: Option<FileHeader>,
    /// Whether the file is in the WAL's list of files but missing on disk.
    pub is_missing: bool,
}

/// The counts of what [`verify`] read, and the damage that it found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The number of WAL frames with valid checksums.
    pub frames: u64,
    /// The number of batches in segments with valid checksums.
    pub batches: u64,
    /// The number of segment files read.
    pub segments: u64,
    /// The total size of the valid batches in segments.
    pub bytes: u64,
    /// The number of frames in the torn tail, which were written but never known to be synced. The
    /// next startup truncates them.
    pub torn_frames: u64,
    /// All damage found.
    pub damage: Vec<Damage>,
}

/// Data that was synced but is now missing, unreadable or corrupt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The damaged or missing file, or the directory if the damage spans files.
    pub path: PathBuf,
    /// The byte position in the file, if known.
    pub position: Option<u64>,
    /// The affected partition, if known.
    pub partition: Option<TopicIdPartition>,
    /// A description of the damage.
    pub description: String,
}

impl VerifyReport {
    fn report(
        &mut self,
        path: &Path,
        position: Option<u64>,
        partition: Option<TopicIdPartition>,
        description: String,
    ) {
        self.damage.push(Damage { path: path.to_owned(), position, partition, description });
    }
}

/// Summarizes a data directory from its checkpoint and its files' names and headers. If a node is
/// running on the directory, the result is only a momentary view.
///
/// # Errors
/// [`DiskError::Corrupt`] if the checkpoint is invalid, or any file system error.
pub fn inspect(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Result<Inspection, DiskError> {
    let dir = wal_directory::locate(&**fs, data_dir)?;
    let checkpoint = Checkpoint::read(fs, &checkpoint_dir(data_dir))?.unwrap_or_default();
    let mut partitions = Vec::new();
    let early_dir = early_segments::dir_in(data_dir);
    let early_bytes = bytes_in(&**fs, &early_dir, |path| !is_scheduled_for_delete(path))?;
    let mut unneeded_bytes = bytes_in(&**fs, &early_dir, is_scheduled_for_delete)?;
    for (id, entry) in &checkpoint.partitions {
        let is_unneeded = |path: &Path| entry.is_removed || is_scheduled_for_delete(path);
        unneeded_bytes += bytes_in(&**fs, &partition_dir_in(data_dir, *id), is_unneeded)?;
        if !entry.is_removed {
            partitions.push(partition_view(fs, data_dir, *id, entry)?);
        }
    }
    let found = FoundFiles::inspect(&**fs, &dir, OWNER, checkpoint.oldest_needed)?;
    let chain = found.chain.iter().map(|f| file_view(&**fs, &f.path, f.bytes, Some(f.header)));
    let free = found.free_files().map(|(path, bytes)| file_view(&**fs, path, bytes, None));
    let files = chain.chain(free).collect();
    let Checkpoint { durable_sequence, oldest_needed, .. } = checkpoint;
    Ok(Inspection {
        durable_sequence,
        oldest_needed,
        partitions,
        files,
        unneeded_bytes,
        early_bytes,
    })
}

/// Reads every WAL frame and every batch, and verifies checksums and offsets. Locks the directory,
/// because a running node's writes would look like damage.
///
/// # Errors
/// [`DiskError::Locked`] while a node is using the directory, [`DiskError::Corrupt`] if the
/// checkpoint is invalid, or any file system error.
pub fn verify(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Result<VerifyReport, DiskError> {
    let dir = checkpoint_dir(data_dir);
    let _lock = wal_directory::lock(&**fs, &dir)?;
    let copies = CheckpointCopies::read(&**fs, &dir)?;
    let mut verified = VerifyReport::default();
    for copy in &copies.unusable {
        let what = format!("a copy of the checkpoint cannot be used: {}", copy.reason);
        verified.report(&copy.path, None, None, what);
    }
    let checkpoint = copies.newest()?.unwrap_or_default();
    verify_wal(&**fs, data_dir, &checkpoint, &mut verified)?;
    for (id, entry) in checkpoint.partitions.iter().filter(|(_, entry)| !entry.is_removed) {
        if !was_renamed_as_stray(&**fs, data_dir, *id, entry)? {
            let dir = partition_dir_in(data_dir, *id);
            verify_partition(fs, &dir, *id, entry, &mut verified)?;
        }
    }
    Ok(verified)
}

/// Returns the position at which a segment's batches end, if its file has a trim marker. The bytes
/// after it look like batches, but are stale and may come from another topic.
///
/// # Errors
/// Any file system error.
pub fn batches_end(fs: &Arc<dyn FileSystem>, path: &Path) -> io::Result<Option<u64>> {
    let Some((dir, base)) = path.parent().zip(base_of(path)) else { return Ok(None) };
    with_segment(fs, dir, base, |files, segment| {
        segment.has_trim_marker().then(|| segment.bytes(files)).transpose()
    })
}

fn partition_view(
    fs: &Arc<dyn FileSystem>,
    data_dir: &Path,
    id: TopicIdPartition,
    entry: &PartitionEntry,
) -> Result<PartitionView, DiskError> {
    let dir = partition_dir_in(data_dir, id);
    let segments = segment_files(&**fs, &dir)?;
    let mut bytes = 0;
    for (path, _) in &segments {
        let file = open(&**fs, path)?;
        bytes += file.len().map_err(|error| DiskError::of("cannot read", path, error))?;
    }
    let is_above_log_start = |range: &&Range<Offset>| range.end > entry.log_start;
    let damaged = entry.damaged.iter().filter(is_above_log_start).map(|offsets| {
        let before = segments.iter().map(|(_, base)| *base).rfind(|base| *base <= offsets.start);
        let location = locate_damage(fs, &dir, before, offsets.start);
        DamagedRange { offsets: offsets.clone(), location }
    });
    Ok(PartitionView {
        id,
        log_start: entry.log_start,
        recovery_point: entry.recovery_point,
        high_watermark: entry.high_watermark,
        segments: segments.len(),
        bytes,
        damaged: damaged.collect(),
        is_suspect: entry.is_suspect,
    })
}

/// Returns the file that holds, or should hold, `offset`. `before` is the base offset of the last
/// segment that starts at or below it, if any.
fn locate_damage(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    before: Option<Offset>,
    offset: Offset,
) -> DamageLocation {
    let Some(base) = before else { return DamageLocation::at_start(dir, offset) };
    with_segment(fs, dir, base, |files, segment| segment.locate_damage(files, dir, offset))
}

/// Opens a segment for reading, without recovery, and passes it to `read`.
fn with_segment<T>(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    base: Offset,
    read: impl FnOnce(&FileCache, &Segment) -> T,
) -> T {
    let files = FileCache::new(Arc::clone(fs), OPEN_FILES_MAX);
    let segment = Segment::new(&files, dir, base, 0, Holes::None, None);
    segment.load_trim_marker(&**fs);
    read(&files, &segment)
}

/// Returns the total size of the matching files in a directory, excluding those hard-linked to a
/// segment.
fn bytes_in(
    fs: &dyn FileSystem,
    dir: &Path,
    is_counted: impl Fn(&Path) -> bool,
) -> Result<u64, DiskError> {
    let names = list_or_none(fs, dir)?;
    let files = names.iter().filter(|path| is_counted(path)).map(|path| {
        match fs.open(path, OpenMode::Read, Caching::Buffered) {
            // A running node may have deleted the file since it was listed.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            opened => opened.and_then(|f| if f.has_other_links() { Ok(0) } else { f.len() }),
        }
        .map_err(|error| DiskError::of("cannot read", path, error))
    });
    files.sum()
}

fn file_view(fs: &dyn FileSystem, path: &Path, bytes: u64, header: Option<FileHeader>) -> FileView {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned());
    let is_missing = fs.exists(path).is_ok_and(|exists| !exists);
    FileView { name: name.unwrap_or_default(), bytes, header, is_missing }
}

fn verify_wal(
    fs: &dyn FileSystem,
    data_dir: &Path,
    checkpoint: &Checkpoint,
    verified: &mut VerifyReport,
) -> Result<(), DiskError> {
    let dir = &*wal_directory::locate(fs, data_dir)?;
    let found = FoundFiles::inspect(fs, dir, OWNER, checkpoint.oldest_needed)?;
    match found.check_free_files() {
        Err(DiskError::Corrupt { path, what }) => {
            verified.report(&path, Some(0), None, what.to_owned());
        }
        checked => checked?,
    }
    let chain = found.chain;
    if chain.is_empty() && checkpoint.pairing.is_some() && checkpoint.needs_no_wal() {
        return Ok(()); // a backup without its `wal.dir`
    }
    for file in chain.iter().filter(|file| file.is_own_header_lost) {
        let what = "the file's header is damaged; the header's backup copy is intact".to_owned();
        verified.report(&file.path, Some(0), None, what);
    }
    let oldest_needed = checkpoint.oldest_needed.max(1);
    let extent = ScanRange { oldest_needed, end: FileEnd::Open };
    let mut early = EarlyReader::new(fs, data_dir, false);
    let mut scan = recovery::scan(&chain, extent, |header: &FrameHeader, payload| {
        let is_early = header.kind == FrameKind::Early && replay_needs(checkpoint, header);
        is_early.then(|| batch_of(header, payload, &mut early)).flatten()
    })?;
    early.read_batches(&mut scan, 1, |header| replay_needs(checkpoint, header))?;
    let judged = recovery::split_torn_tail(scan, checkpoint.proven_durable_through());
    for (item, location) in &judged.kept {
        let file = chain.get(location.file).map_or(dir, |file| &file.path);
        match item {
            ScanItem::Intact(..) => verified.frames += 1,
            ScanItem::Damaged(header) => {
                let (first, last) = (header.base_offset.0, header.last_offset.0);
                let what = format!(
                    "WAL entry {}: the batch at offsets {first} to {last} does not match its \
                     checksum",
                    header.sequence
                );
                verified.report(file, Some(location.position), Some(header.id), what);
            }
            ScanItem::Lost { from, to } => {
                let what = format!("WAL entries {from} to {to} are lost");
                verified.report(file, Some(location.position), None, what);
            }
        }
    }
    if let Some((last, _)) = judged.truncated.last() {
        verified.torn_frames = last.last_sequence() + 1 - judged.next_sequence;
    }
    Ok(())
}

/// Returns a partition's segment files with their base offsets, in offset order.
fn segment_files(fs: &dyn FileSystem, dir: &Path) -> Result<Vec<(PathBuf, Offset)>, DiskError> {
    let names = list_or_none(fs, dir)?;
    let mut found: Vec<(PathBuf, Offset)> =
        names.into_iter().filter_map(|path| base_of(&path).map(|base| (path, base))).collect();
    found.sort_by_key(|(_, base)| *base);
    Ok(found)
}

fn open(
    fs: &dyn FileSystem,
    path: &Path,
) -> Result<Arc<dyn tidelog_journal::env::File>, DiskError> {
    let opened = fs.open(path, OpenMode::Read, Caching::Buffered);
    opened.map_err(|error| DiskError::of("cannot open", path, error))
}
