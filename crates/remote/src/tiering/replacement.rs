//! Replaces one damaged chunk of a remote log, whole or not at all.
//!
//! The new chunk has the old one's intact blocks, and this replica's batches for the others. It
//! takes the old one's place in a new manifest, so no object is overwritten, and earlier restore
//! points keep the damage.
//!
//! Before [`ReplacementState::Committing`], a crash leaves only objects that no manifest in the
//! metadata reaches, which the sweep deletes. The next repair round begins again. The commit is
//! fenced like an upload's, and the controller accepts it from any in-sync replica, because the
//! offsets stay the same.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;
use tidelog_types::{
    Offset,
    remote_log::{ObjectId, RemoteLog, RemoteRecords},
};

use super::{ObjectIds, TieringError};
use crate::{Block, Extent, Manifest, damage::ChunkPart, manifest::encode_page};

/// What the shell has to do next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplacementState {
    /// Adds an intact block of the old chunk to the new one.
    CopyingBlock {
        /// The block.
        block: Block,
        /// The largest timestamp of its records.
        max_timestamp_ms: i64,
    },
    /// Reads the first local batches of these offsets.
    ReadingBlock(Range<Offset>),
    /// Adds those batches to the new chunk.
    AddingBlock,
    /// Finishes the new chunk under this id, and writes it.
    WritingChunk(ObjectId),
    /// Reads the manifest that is committed now, because the leader may have uploaded more.
    ReadingManifest,
    /// Reads the page that should list the old chunk.
    ReadingPage(Extent),
    /// Writes a page that lists the new chunk.
    WritingPage {
        /// The page's id.
        id: ObjectId,
        /// Its contents.
        object: Bytes,
    },
    /// Writes the new manifest.
    WritingManifest {
        /// The manifest's id.
        id: ObjectId,
        /// Its contents.
        object: Bytes,
    },
    /// Checks that the store has the cluster's claim.
    CheckingClaim,
    /// Commits the new manifest, which ends the replacement.
    Committing {
        /// The remote log that the commit builds on.
        previous: RemoteLog,
        /// The remote log with the new manifest.
        next: RemoteLog,
        /// The new chunk.
        chunk: Extent,
    },
    /// The remote log no longer has the old chunk. Another replica may have been faster.
    Outdated,
    /// An operator has to act.
    Refused(TieringError),
}

/// The result of the shell's action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplacementEvent {
    /// An action without a result has succeeded.
    Done,
    /// The replica has read batches that end at this offset.
    BlockRead(Offset),
    /// The replica has no decided batch there.
    NoBlock,
    /// The new chunk has the block.
    BlockAdded {
        /// The size of the chunk's batches so far.
        batch_bytes: u64,
    },
    /// The new chunk is durable.
    ChunkWritten(Extent),
    /// The manifest was read.
    ManifestRead {
        /// The committed remote log.
        log: RemoteLog,
        /// Its manifest.
        manifest: Manifest,
    },
    /// The page lists these chunks.
    PageRead(Vec<Extent>),
}

/// One attempt to replace a chunk.
#[derive(Debug)]
pub struct Replacement {
    state: ReplacementState,
    ids: ObjectIds,
    old: Extent,
    /// The parts that the new chunk doesn't have completely yet.
    parts: VecDeque<ChunkPart>,
    /// The offsets of the new chunk so far.
    offsets: Range<Offset>,
    /// The new chunk, once it is durable.
    new: Option<Extent>,
    /// The committed remote log, and the manifest that is made from its own.
    previous: RemoteLog,
    manifest: Manifest,
    manifest_id: ObjectId,
}

impl Replacement {
    /// Begins to replace the chunk `old`. `parts` lacks the offsets below the remote log's start.
    #[must_use]
    pub fn new(old: Extent, parts: Vec<ChunkPart>, ids: ObjectIds) -> Replacement {
        let start = parts[0].offsets.start;
        Replacement {
            state: fill(&parts[0], start),
            ids,
            old,
            parts: parts.into(),
            offsets: start..start,
            new: None,
            previous: RemoteLog::default(),
            manifest: Manifest::default(),
            manifest_id: ObjectId::default(),
        }
    }

    /// Returns the first offset of the new chunk.
    #[must_use]
    pub fn start(&self) -> Offset {
        self.offsets.start
    }

    /// Returns what the shell has to do next.
    #[must_use]
    pub fn state(&self) -> &ReplacementState {
        &self.state
    }

    /// Takes the result of the present state's action.
    pub fn on_event(&mut self, event: ReplacementEvent) {
        use {ReplacementEvent::*, ReplacementState::*};
        self.state = match (&self.state, event) {
            (CopyingBlock { block, .. }, BlockAdded { batch_bytes }) => {
                self.offsets.end = block.end();
                self.on_block_added(batch_bytes)
            }
            (ReadingBlock(wanted), BlockRead(end)) if wanted.start < end && end <= wanted.end => {
                self.offsets.end = end;
                AddingBlock
            }
            (ReadingBlock(_), BlockRead(_) | NoBlock) => self.refuse(),
            (AddingBlock, BlockAdded { batch_bytes }) => self.on_block_added(batch_bytes),
            (WritingChunk(_), ChunkWritten(mut new)) => {
                // A backfill keeps its wait for named groups.
                new.newest_ms = new.newest_ms.max(self.old.newest_ms);
                self.new = Some(new);
                ReadingManifest
            }
            (ReadingManifest, ManifestRead { log, manifest }) => {
                self.previous = log;
                self.manifest = manifest;
                self.replace_in_manifest()
            }
            (ReadingPage(page), PageRead(chunks)) => {
                let page = page.clone();
                self.replace_in_page(&page, chunks)
            }
            (WritingPage { .. }, Done) => self.write_manifest(),
            (WritingManifest { .. }, Done) => CheckingClaim,
            (CheckingClaim, Done) => self.commit(),
            (state, event) => panic!("a replacement in {state:?} got {event:?}"),
        };
        self.check_invariants();
    }

    /// Other replicas may have deleted these records, so the new chunk must have all of them.
    fn check_invariants(&self) {
        if let Some(new) = &self.new {
            let old = &self.old;
            assert!(
                new.start == self.start() && new.end == old.end,
                "{new:?} would replace {old:?}"
            );
        }
    }

    fn on_block_added(&mut self, batch_bytes: u64) -> ReplacementState {
        if self.parts[0].offsets.end == self.offsets.end {
            self.parts.pop_front();
        }
        if let Some(part) = self.parts.front() {
            return fill(part, self.offsets.end);
        }
        // The sizes are comparable only if the log's start is not within the old chunk.
        if self.start() == self.old.start && batch_bytes != self.old.bytes {
            return self.refuse();
        }
        ReplacementState::WritingChunk(self.ids.take())
    }

    fn replace_in_manifest(&mut self) -> ReplacementState {
        let new = self.new_chunk();
        match self.manifest.extents.iter_mut().find(|extent| extent.end >= new.end) {
            Some(chunk) if *chunk == self.old => {
                *chunk = new;
                self.write_manifest()
            }
            Some(page) if page.is_page() => ReplacementState::ReadingPage(page.clone()),
            _ => ReplacementState::Outdated,
        }
    }

    fn replace_in_page(&mut self, page: &Extent, mut chunks: Vec<Extent>) -> ReplacementState {
        let Some(chunk) = chunks.iter_mut().find(|chunk| **chunk == self.old) else {
            return ReplacementState::Outdated;
        };
        *chunk = self.new_chunk();
        let id = self.ids.take();
        let (new_page, object) = encode_page(&chunks, id);
        let listed = self.manifest.extents.iter_mut().find(|extent| *extent == page);
        *listed.expect("the manifest must list the page that was read") = new_page;
        ReplacementState::WritingPage { id, object }
    }

    fn write_manifest(&mut self) -> ReplacementState {
        let id = self.ids.take();
        self.manifest_id = id;
        ReplacementState::WritingManifest { id, object: self.manifest.encode(id) }
    }

    fn commit(&self) -> ReplacementState {
        let previous = self.previous;
        let records = previous.records.expect("a remote log with a manifest must have records");
        let records = Some(RemoteRecords { manifest: self.manifest_id, ..records });
        let next = RemoteLog { records, ..previous };
        ReplacementState::Committing { previous, next, chunk: self.new_chunk() }
    }

    fn new_chunk(&self) -> Extent {
        self.new.clone().expect("only a durable chunk may be listed")
    }

    fn refuse(&self) -> ReplacementState {
        ReplacementState::Refused(TieringError::ReplacementDiffers(self.start()))
    }
}

/// Returns the state that adds the next block of `part` to a chunk that ends at `end`.
fn fill(part: &ChunkPart, end: Offset) -> ReplacementState {
    match part.block.clone() {
        Ok((block, max_timestamp_ms)) => ReplacementState::CopyingBlock { block, max_timestamp_ms },
        Err(_) => ReplacementState::ReadingBlock(end..part.offsets.end),
    }
}
