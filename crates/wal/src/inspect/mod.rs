//! Looks into a data directory and changes nothing: for `tidelog wal inspect` and `wal verify`.

mod segments;

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::{FileHeader, FoundFiles},
    env::{Caching, FileSystem, Open},
    error::DiskError,
    recovery::{self, End, Extent, Item},
};
use tidelog_types::{Offset, TopicIdPartition};

use self::segments::verify_partition;
use crate::{
    checkpoint::{Checkpoint, Copies, PartitionEntry},
    early::{self, EarlyReader},
    files::{file_cache::FileCache, removals::is_doomed},
    recovery::{OWNER, batch_of, replay_needs},
    segment::{Holes, Segment, Whereabouts, base_of},
    shard::partition_dir_in,
    spill::was_set_aside,
    write::frame::{FrameHeader, FrameKind},
};

/// Enough to look at one segment and its index.
const OPEN_FILES_MAX: usize = 8;

/// What a data directory says of itself, without looking at every record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// Every WAL sequence up to here was synced when the checkpoint was written.
    pub durable_sequence: u64,
    /// No partition needs a WAL frame below.
    pub oldest_needed: u64,
    /// The partitions of the checkpoint, in order of id.
    pub partitions: Vec<PartitionView>,
    /// WAL files, the oldest first; those that hold nothing come last.
    pub files: Vec<FileView>,
    /// Bytes of segment files that no partition needs: they wait to be used again or deleted.
    pub unneeded_bytes: u64,
    /// Bytes of early files that are no segment yet. They may have the only copy of a batch.
    pub early_bytes: u64,
}

/// One partition as of the checkpoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PartitionView {
    /// Which partition.
    pub id: TopicIdPartition,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// Everything below is in segments; what is above is in the WAL.
    pub recovery_point: Offset,
    /// The high watermark when the checkpoint was written.
    pub high_watermark: Offset,
    /// Segment files.
    pub segments: usize,
    /// Bytes of the segment files.
    pub bytes: u64,
    /// Offsets known to be damaged, of those that can still be asked for.
    pub damaged: Vec<DamagedRange>,
    /// Whether offsets may be missing that nobody can name: then nothing of it is served.
    pub is_suspect: bool,
}

/// Offsets whose records are missing or are not what was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DamagedRange {
    /// The offsets.
    pub offsets: Range<Offset>,
    /// Where the first of them belongs.
    pub place: Whereabouts,
}

/// One WAL file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileView {
    /// Its name.
    pub name: String,
    /// Its length in bytes.
    pub bytes: u64,
    /// What its header says; `None` for a file that holds nothing needed.
    pub header: Option<FileHeader>,
    /// Only the list of files has it.
    pub is_missing: bool,
}

/// What [`verify`] read, and what was wrong with it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verified {
    /// WAL frames whose checksums hold.
    pub frames: u64,
    /// Batches in segments whose checksums hold.
    pub batches: u64,
    /// Segment files read.
    pub segments: u64,
    /// Bytes of those batches.
    pub bytes: u64,
    /// What the next start would cut off the end of the WAL: written, and never known synced.
    pub torn_frames: u64,
    /// Everything that does not read.
    pub damage: Vec<Damage>,
}

/// Something that was synced and does not read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The file, which may be missing; or the directory, for what spans files.
    pub path: PathBuf,
    /// Where in the file, in bytes, if that is known.
    pub position: Option<u64>,
    /// Whose records are damaged, if that is known.
    pub partition: Option<TopicIdPartition>,
    /// What is wrong.
    pub what: String,
}

impl Verified {
    fn report(
        &mut self,
        path: &Path,
        position: Option<u64>,
        partition: Option<TopicIdPartition>,
        what: String,
    ) {
        self.damage.push(Damage { path: path.to_owned(), position, partition, what });
    }
}

/// Reads the checkpoint and the names and headers of files. A node may be running over them: then
/// this is a moment's picture.
///
/// # Errors
/// [`DiskError::Corrupt`] when the checkpoint cannot be believed, and as the file system fails.
pub fn inspect(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Result<Inspection, DiskError> {
    let dir = data_dir.join("wal");
    let checkpoint = Checkpoint::read(fs, &dir)?.unwrap_or_default();
    let mut partitions = Vec::new();
    let early_dir = early::dir_in(data_dir);
    let early_bytes = bytes_in(&**fs, &early_dir, |path| !is_doomed(path))?;
    let mut unneeded_bytes = bytes_in(&**fs, &early_dir, is_doomed)?;
    for (id, entry) in &checkpoint.partitions {
        let is_unneeded = |path: &Path| entry.is_removed || is_doomed(path);
        unneeded_bytes += bytes_in(&**fs, &partition_dir_in(data_dir, *id), is_unneeded)?;
        if !entry.is_removed {
            partitions.push(view(fs, data_dir, *id, entry)?);
        }
    }
    let found = FoundFiles::look(&**fs, &dir, OWNER, checkpoint.oldest_needed)?;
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

/// Reads every WAL frame and every batch of the log, and compares checksums and offsets.
/// Takes the directory's lock: what a running node writes would look like damage.
///
/// # Errors
/// [`DiskError::Locked`] while a node runs over the directory, [`DiskError::Corrupt`] when the
/// checkpoint cannot be believed, and as the file system fails.
pub fn verify(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Result<Verified, DiskError> {
    let dir = data_dir.join("wal");
    let _lock = fs.lock(&dir).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DiskError::Locked { path: dir.clone() },
        _ => DiskError::of("cannot lock", &dir, error),
    })?;
    let copies = Copies::read(&**fs, &dir)?;
    let mut verified = Verified::default();
    for copy in &copies.spoilt {
        let what = format!("a copy of the checkpoint cannot be used: {}", copy.what);
        verified.report(&copy.path, None, None, what);
    }
    let checkpoint = copies.newest()?.unwrap_or_default();
    verify_wal(&**fs, data_dir, &checkpoint, &mut verified)?;
    for (id, entry) in checkpoint.partitions.iter().filter(|(_, entry)| !entry.is_removed) {
        if !was_set_aside(&**fs, data_dir, *id, entry)? {
            let dir = partition_dir_in(data_dir, *id);
            verify_partition(fs, &dir, *id, entry, &mut verified)?;
        }
    }
    Ok(verified)
}

fn view(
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
    let is_there = |range: &&Range<Offset>| range.end > entry.log_start;
    let damaged = entry.damaged.iter().filter(is_there).map(|offsets| {
        let before = segments.iter().map(|(_, base)| *base).rfind(|base| *base <= offsets.start);
        let place = whereabouts(fs, &dir, before, offsets.start);
        DamagedRange { offsets: offsets.clone(), place }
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

/// Where an offset belongs that follows the beginning of the segment `before`, if of any.
fn whereabouts(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    before: Option<Offset>,
    offset: Offset,
) -> Whereabouts {
    let Some(base) = before else { return Whereabouts::at_start(dir, offset) };
    look_at(fs, dir, base, |files, segment| segment.whereabouts(files, dir, offset))
}

/// Opens a segment for reading, without recovery, and calls `look`.
fn look_at<T>(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    base: Offset,
    look: impl FnOnce(&FileCache, &Segment) -> T,
) -> T {
    let files = FileCache::new(Arc::clone(fs), OPEN_FILES_MAX);
    let segment = Segment::new(&files, dir, base, 0, Holes::None, None);
    segment.find_mark(&**fs);
    look(&files, &segment)
}

/// Bytes of files of a directory, but for those that a segment shares.
fn bytes_in(
    fs: &dyn FileSystem,
    dir: &Path,
    is_counted: impl Fn(&Path) -> bool,
) -> Result<u64, DiskError> {
    let names = list_or_none(fs, dir)?;
    let files = names.iter().filter(|path| is_counted(path)).map(|path| {
        match fs.open(path, Open::Read, Caching::Buffered) {
            // A node may have deleted it meanwhile.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
            opened => opened.and_then(|f| if f.has_other_names() { Ok(0) } else { f.len() }),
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
    verified: &mut Verified,
) -> Result<(), DiskError> {
    let dir = &*data_dir.join("wal");
    let chain = FoundFiles::look(fs, dir, OWNER, checkpoint.oldest_needed)?.chain;
    for file in chain.iter().filter(|file| file.is_own_header_lost) {
        let what = "the file's header is damaged; the list of files has it".to_owned();
        verified.report(&file.path, Some(0), None, what);
    }
    let oldest_needed = checkpoint.oldest_needed.max(1);
    let extent = Extent { oldest_needed, end: End::Open };
    let mut early = EarlyReader::new(fs, data_dir, false);
    let mut scan = recovery::scan(&chain, extent, |header: &FrameHeader, payload| {
        let is_early = header.kind == FrameKind::Early && replay_needs(checkpoint, header);
        is_early.then(|| batch_of(header, payload, &mut early)).flatten()
    })?;
    early.judge(&mut scan, |header| replay_needs(checkpoint, header))?;
    let judged = recovery::judge(scan, checkpoint.vouches_through());
    for (item, place) in &judged.kept {
        let file = chain.get(place.file).map_or(dir, |file| &file.path);
        match item {
            Item::Whole(..) => verified.frames += 1,
            Item::Damaged(header) => {
                let (first, last) = (header.base_offset.0, header.last_offset.0);
                let what = format!(
                    "WAL frame {}: the batch at offsets {first} to {last} does not match its \
                     checksum",
                    header.sequence
                );
                verified.report(file, Some(place.position), Some(header.id), what);
            }
            Item::Lost { from, to } => {
                let what = format!("WAL frames {from} to {to} are lost");
                verified.report(file, Some(place.position), None, what);
            }
        }
    }
    if let Some((last, _)) = judged.cut.last() {
        verified.torn_frames = last.last_sequence() + 1 - judged.next_sequence;
    }
    Ok(())
}

/// Segment files of a partition with their base offsets, in order.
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
    let opened = fs.open(path, Open::Read, Caching::Buffered);
    opened.map_err(|error| DiskError::of("cannot open", path, error))
}

fn list_or_none(fs: &dyn FileSystem, dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
    match fs.list(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| DiskError::of("cannot list", dir, error)),
    }
}
