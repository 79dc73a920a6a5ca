//! Recovers the Raft log after a shutdown or crash, and continues it in a fresh file.
//!
//! [`split_torn_tail`] tells a torn tail from damage. Damage fails the startup, unless a
//! later record truncated the log past it: a log is never shortened silently.

use std::{path::Path, slice, sync::Arc};

use bytes::Bytes;
use tidelog_journal::{
    chain::{
        self, BLOCK_BYTES, ChainConfig, ChainFile, ChainWriter, FilePool, FoundFiles,
        RecoveredChain, whole_blocks,
    },
    env::{Caching, FileSystem},
    error::DiskError,
    recovery::{FileEnd, HeaderCopies, ScanItem, ScanRange, scan, split_torn_tail},
};
use tracing::warn;

use super::{
    position_index::PositionIndex,
    record::{Record, RecordHeader},
    replay::{Location, Replay},
};
use crate::{config::RaftConfig, error::RaftError, recent_entry_cache::EntryCache};

/// The tag in file headers that distinguishes Raft log files from WAL files.
const OWNER: [u8; 4] = *b"RAFT";
/// The size of the file that startup creates if none is ready. Later files are created in the
/// background.
const FIRST_FILE_BYTES: u64 = 512 << 10;
/// The maximum number of freed files that are kept for reuse.
const FILES_RECYCLED_MAX: usize = 4;
/// The space in each file that is reserved for records other than entries.
const STATE_BYTES_MAX: u64 = 16 << 10;

/// The recovered log, ready to continue in a fresh, empty file.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    pub(crate) replay: Replay,
    pub(crate) pool: Arc<FilePool>,
    pub(crate) chain: ChainWriter,
    pub(crate) next_sequence: u64,
    /// Whether there was no log at all, or only a part of its first write.
    pub(crate) is_fresh: bool,
}

/// Returns the size of the largest entry that fits in a log file with these settings.
pub(crate) fn entry_bytes_max(config: &RaftConfig) -> u64 {
    const RECORD_OVERHEAD: u64 = 256;
    whole_blocks(config.settings.segment_bytes) - BLOCK_BYTES - STATE_BYTES_MAX - RECORD_OVERHEAD
}

/// Reads the log in `dir`, makes what it keeps durable, and begins a fresh file.
///
/// # Errors
/// [`RaftError::Damaged`] if data that was synced is unreadable.
pub(crate) fn recover(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    config: &RaftConfig,
) -> Result<RecoveredLog, RaftError> {
    // The Raft log has no checkpoint, so read every file that is reachable from the newest one.
    let mut chain = chain::recover(Arc::clone(fs), chain_config(dir, config), 0)?;
    let settings = &config.settings;
    let cache = EntryCache::new(0, settings.entries_memory_bytes, settings.entries_memory_max);
    let mut replay = Replay::new(cache, PositionIndex::new(settings.segment_bytes));
    let torn = |path: &Path, position, sequence| {
        let path = path.display();
        warn!(%path, position, sequence, "truncated a torn record at the end of the Raft log");
    };
    let (next_sequence, headers) = read_files(&chain.files, config.group, &mut replay, torn)?;
    free_files(&mut chain, &mut replay);
    let (pool, chain) = chain.resume(next_sequence, headers)?;
    let is_fresh = replay.snapshot.is_none();
    Ok(RecoveredLog { replay, pool, chain, next_sequence, is_fresh })
}

/// Frees the files that an earlier run had released but not reused, which are still linked into the
/// log. Otherwise startup would find no free file and create another one.
fn free_files(chain: &mut RecoveredChain, replay: &mut Replay) {
    let (truncated, _) = replay.terms.truncated();
    for number in replay.table.files_below(truncated) {
        replay.table.remove_oldest(number);
    }
    if let Some(oldest) = replay.table.oldest_file() {
        chain.free_before(oldest);
    }
}

fn chain_config(dir: &Path, config: &RaftConfig) -> ChainConfig {
    let file_bytes = whole_blocks(config.settings.segment_bytes);
    ChainConfig {
        dir: dir.to_owned(),
        owner: OWNER,
        file_bytes,
        first_file_bytes: file_bytes.min(FIRST_FILE_BYTES),
        files_max: usize::MAX,
        files_ready: 1,
        files_recycled_max: FILES_RECYCLED_MAX,
        writes: Caching::Buffered,
    }
}

/// Returns the log's files, oldest first, for read-only inspection.
pub(crate) fn list_files(
    fs: &dyn FileSystem,
    dir: &Path,
) -> Result<Vec<Arc<ChainFile>>, RaftError> {
    Ok(FoundFiles::inspect(fs, dir, OWNER, 0)?.chain)
}

/// Replays all files, oldest first, without modifying them. Returns the sequence of the next
/// record, and the header copies that the writer must write next. `torn` is called with the file,
/// position and sequence of a torn record.
pub(crate) fn read_files(
    files: &[Arc<ChainFile>],
    group: u32,
    replay: &mut Replay,
    torn: impl Fn(&Path, u64, u64),
) -> Result<(u64, HeaderCopies), RaftError> {
    let (mut next_sequence, mut damage) = (1, None);
    let mut headers = HeaderCopies::default();
    for (index, file) in files.iter().enumerate() {
        let next = files.get(index + 1);
        let end = next.map_or(FileEnd::Open, |next| FileEnd::Before(next));
        let (number, epoch) = (file.header.number, file.header.epoch);
        replay.table.begin_file(number, epoch, BLOCK_BYTES, file.bytes);
        let extent = ScanRange { oldest_needed: 0, end };
        let found = scan(slice::from_ref(file), extent, |header: &RecordHeader, payload| {
            Record::decode(header, Bytes::copy_from_slice(payload))
        })?;
        let judged = split_torn_tail(found, 0);
        next_sequence = judged.next_sequence;
        headers.merge(judged.headers);
        if let Some((_, location)) = judged.truncated.first() {
            torn(&file.path, location.position, next_sequence);
        }
        let kept = judged.kept.into_iter();
        let applied = kept.map(|(item, location)| {
            let position = location.position;
            let applied = replay_item(item, position, group, replay);
            applied.map_err(|reason| RaftError::damaged(&file.path, position, reason))
        });
        match applied.collect::<Result<(), RaftError>>() {
            Ok(()) => {}
            Err(error) if next.is_none() => return Err(error),
            Err(error) => {
                // Remember the damage. It fails the startup unless a later record truncates past
                // it.
                replay.lose_anchor();
                damage = Some(error);
            }
        }
    }
    let Some(newest) = files.last().filter(|_| next_sequence > 1) else {
        return Ok((next_sequence, headers));
    };
    let missing = replay.finish().err();
    let missing = missing.map(|reason| RaftError::damaged(&newest.path, BLOCK_BYTES, reason));
    match damage.filter(|_| missing.is_some() || !replay.has_anchor()).or(missing) {
        Some(error) => Err(error),
        None => Ok((next_sequence, headers)),
    }
}

/// Replays one scanned item of the log. The error says why the item is invalid.
fn replay_item(
    item: ScanItem<RecordHeader, Option<Record>>,
    position: u64,
    group: u32,
    replay: &mut Replay,
) -> Result<(), String> {
    match item {
        ScanItem::Intact(header, _) if header.stamp.group != group => {
            Err(format!("a record belongs to another Raft group, {}", header.stamp.group))
        }
        ScanItem::Intact(_, None) => Err("a record has an unknown type or format".to_owned()),
        ScanItem::Intact(header, Some(record)) => {
            let length = header.bytes_in_file() as u64;
            replay.apply(record, Location { position, length })
        }
        ScanItem::Damaged(header) => {
            Err(format!("record {} does not match its checksum", header.stamp.sequence))
        }
        ScanItem::Lost { from, to } => Err(format!("records {from} to {to} are missing")),
    }
}

impl From<DiskError> for RaftError {
    fn from(error: DiskError) -> RaftError {
        match error {
            DiskError::Corrupt { path, what } => RaftError::damaged(&path, 0, what),
            DiskError::Fatal(fatal) => fatal.into(),
            other => RaftError::Files(other),
        }
    }
}
