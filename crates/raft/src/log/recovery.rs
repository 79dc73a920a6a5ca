//! Reads the log after whatever happened to the process before, and goes on in a fresh file.
//!
//! [`judge`] tells a torn end from damage. Damage refuses the start, unless a later record
//! truncated past it: a log is never shortened silently.

use std::{path::Path, slice, sync::Arc};

use bytes::Bytes;
use tidelog_journal::{
    chain::{
        self, BLOCK_BYTES, ChainConfig, ChainFile, ChainWriter, FilePool, FoundFiles,
        RecoveredChain, whole_blocks,
    },
    env::{Caching, FileSystem},
    error::DiskError,
    recovery::{End, Extent, HeaderCopies, Item, judge, scan},
};
use tracing::warn;

use super::{
    offsets::OffsetTable,
    record::{Record, RecordHeader},
    replay::{Location, Replay},
};
use crate::{config::RaftConfig, entry_cache::EntryCache, error::RaftError};

/// Tells our files from those of the partition log.
const OWNER: [u8; 4] = *b"RAFT";
/// Bytes of the file that a start creates when none is ready; the next ones are created beside.
const FIRST_FILE_BYTES: u64 = 512 << 10;
/// Freed files that are kept for the next ones.
const FILES_RECYCLED_MAX: usize = 4;
/// Bytes of a file that records other than entries may take.
const STATE_BYTES_MAX: u64 = 16 << 10;

/// The log as it was found, ready to go on in a fresh file that has nothing in it yet.
#[derive(Debug)]
pub(crate) struct RecoveredLog {
    pub(crate) replay: Replay,
    pub(crate) pool: Arc<FilePool>,
    pub(crate) chain: ChainWriter,
    pub(crate) next_sequence: u64,
    /// Whether there was no log at all.
    pub(crate) is_fresh: bool,
}

/// Bytes of the largest entry that a log with these settings takes.
pub(crate) fn entry_bytes_max(config: &RaftConfig) -> u64 {
    const RECORD_OVERHEAD: u64 = 256;
    whole_blocks(config.settings.segment_bytes) - BLOCK_BYTES - STATE_BYTES_MAX - RECORD_OVERHEAD
}

/// Reads the log in `dir`, makes what it keeps durable, and begins a fresh file.
///
/// # Errors
/// [`RaftError::Damaged`] where something that was synced does not read.
pub(crate) fn recover(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
    config: &RaftConfig,
) -> Result<RecoveredLog, RaftError> {
    // No checkpoint says how much is needed: all that the newest file leads to is read.
    let mut chain = chain::recover(Arc::clone(fs), chain_config(dir, config), 0)?;
    let settings = &config.settings;
    let cache = EntryCache::new(0, settings.entries_memory_bytes, settings.entries_memory_max);
    let mut replay = Replay::new(cache, OffsetTable::new(settings.segment_bytes));
    let torn = |path: &Path, position, sequence| {
        let path = path.display();
        warn!(%path, position, sequence, "cut a torn record off the end of the Raft log");
    };
    let (next_sequence, headers) = read_files(&chain.files, config.group, &mut replay, torn)?;
    free_files(&mut chain, &mut replay);
    let (pool, chain) = chain.resume(next_sequence, headers)?;
    Ok(RecoveredLog { replay, pool, chain, next_sequence, is_fresh: next_sequence == 1 })
}

/// What an earlier life freed and did not use again is still linked to the log: without this, a
/// start would find no file to go on in, and make one.
fn free_files(chain: &mut RecoveredChain, replay: &mut Replay) {
    let (truncated, _) = replay.terms.truncated();
    for number in replay.table.files_below(truncated) {
        replay.table.forget_oldest(number);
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

/// The log's files, oldest first, for whoever only looks at them.
pub(crate) fn look(fs: &dyn FileSystem, dir: &Path) -> Result<Vec<Arc<ChainFile>>, RaftError> {
    Ok(FoundFiles::look(fs, dir, OWNER, 0)?.chain)
}

/// Reads all files, oldest first, and changes nothing; returns the sequence that the next record
/// gets, and the headers that whoever goes on has to write. `torn` is given the file, position and
/// sequence of a record that was not written to its end.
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
        let end = next.map_or(End::Open, |next| End::Before(next));
        let (number, epoch) = (file.header.number, file.header.epoch);
        replay.table.begin_file(number, epoch, BLOCK_BYTES, file.bytes);
        let extent = Extent { oldest_needed: 0, end };
        let found = scan(slice::from_ref(file), extent, |header: &RecordHeader, payload| {
            Record::decode(header, Bytes::copy_from_slice(payload))
        })?;
        let judged = judge(found, 0);
        next_sequence = judged.next_sequence;
        headers.go_on_with(judged.headers);
        if let Some((_, place)) = judged.cut.first() {
            torn(&file.path, place.position, next_sequence);
        }
        let kept = judged.kept.into_iter();
        let played = kept.map(|(item, place)| {
            let position = place.position;
            let played = play(item, position, group, replay);
            played.map_err(|reason| RaftError::damaged(&file.path, position, reason))
        });
        match played.collect::<Result<(), RaftError>>() {
            Ok(()) => {}
            Err(refusal) if next.is_none() => return Err(refusal),
            Err(refusal) => {
                // No loss if a later record truncates past it; else the reason to refuse.
                replay.lose_anchor();
                damage = Some(refusal);
            }
        }
    }
    let Some(newest) = files.last().filter(|_| next_sequence > 1) else {
        return Ok((next_sequence, headers));
    };
    let missing = replay.finish().err();
    let missing = missing.map(|reason| RaftError::damaged(&newest.path, BLOCK_BYTES, reason));
    match damage.filter(|_| missing.is_some() || !replay.has_anchor()).or(missing) {
        Some(refusal) => Err(refusal),
        None => Ok((next_sequence, headers)),
    }
}

/// Applies what was found in one place of the log; an error says why it cannot be.
fn play(
    item: Item<RecordHeader, Option<Record>>,
    position: u64,
    group: u32,
    replay: &mut Replay,
) -> Result<(), String> {
    match item {
        Item::Whole(header, _) if header.place.group != group => {
            Err(format!("a record of group {}", header.place.group))
        }
        Item::Whole(_, None) => Err("a record of a kind or layout that is not known".to_owned()),
        Item::Whole(header, Some(record)) => {
            let length = header.bytes_in_file() as u64;
            replay.apply(record, Location { position, length })
        }
        Item::Damaged(header) => {
            Err(format!("record {} does not match its checksum", header.place.sequence))
        }
        Item::Lost { from, to } => Err(format!("no record where {from} to {to} were written")),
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
