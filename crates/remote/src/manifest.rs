//! A manifest, which lists a remote log's chunks. Older chunks move to pages, so it stays small.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use tidelog_types::{LeaderEpoch, Offset, remote_log::ObjectId};

use crate::{
    FormatError, ObjectKind,
    encoding::{
        check, get_bytes, get_id, get_list, get_offset, open, put_bytes, put_id, put_list, seal,
    },
};

const MANIFEST_MAGIC: &[u8; 4] = b"TLmf";
const PAGE_MAGIC: &[u8; 4] = b"TLpg";
/// A size that no chunk, page or index reaches. It keeps sums of sizes from overflowing.
const BYTES_MAX: u64 = 1 << 44;

/// A range of offsets in one chunk, or in the chunks of one page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// [`ObjectKind::Chunk`] or [`ObjectKind::Page`].
    pub kind: ObjectKind,
    /// The object.
    pub id: ObjectId,
    /// The first offset. If it is above the end of the previous extent, records are lost.
    pub start: Offset,
    /// The offset after the last batch.
    pub end: Offset,
    /// The size of the batches.
    pub bytes: u64,
    /// The largest timestamp of the records, or -1 if none has one.
    pub max_timestamp_ms: i64,
    /// The time by which retention judges the records.
    pub newest_ms: i64,
    /// The bytes of the object that list its parts: a chunk's index, or a whole page.
    pub index: Range<u64>,
}

/// The contents of a remote log.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Manifest {
    /// The pages, then the chunks that are in no page yet.
    pub extents: Vec<Extent>,
    /// The leader epoch of the last batch.
    pub last_epoch: LeaderEpoch,
    /// The encoded producer state and leader epochs at the end of the last extent.
    pub snapshot: Bytes,
}

impl Extent {
    /// Returns whether the extent lists chunks instead of having batches.
    #[must_use]
    pub fn is_page(&self) -> bool {
        self.kind == ObjectKind::Page
    }
}

impl Manifest {
    /// Returns the offset after the last batch.
    #[must_use]
    pub fn end(&self) -> Offset {
        self.extents.last().map_or(Offset::ZERO, |extent| extent.end)
    }

    /// Adds a chunk at the end.
    pub fn append(&mut self, chunk: Extent) {
        let end = self.end();
        assert!(end <= chunk.start, "a chunk at offset {} overlaps offset {end}", chunk.start);
        self.extents.push(chunk);
    }

    /// Removes the extents that end at or below `start`.
    pub fn truncate_from_start(&mut self, start: Offset) {
        self.extents.retain(|extent| extent.end > start);
    }

    /// Moves the oldest `page_chunks` chunks to a page, if there are that many. Returns its object.
    pub fn take_page(&mut self, page_chunks: usize, id: ObjectId) -> Option<Bytes> {
        assert!(page_chunks > 0, "a page would have no chunk");
        let first = self.extents.partition_point(Extent::is_page);
        let chunks = self.extents.get(first..first + page_chunks)?;
        let (page, object) = encode_page(chunks, id);
        self.extents.splice(first..first + page_chunks, [page]);
        Some(object)
    }

    /// Encodes the manifest as the object `id`.
    #[must_use]
    pub fn encode(&self, id: ObjectId) -> Bytes {
        assert!(!self.extents.is_empty(), "an empty remote log has no manifest");
        seal(MANIFEST_MAGIC, id, |out| {
            put_list(out, &self.extents, put_extent);
            out.put_i32(self.last_epoch.0);
            put_bytes(out, &self.snapshot);
        })
    }

    /// Decodes the object `id`.
    ///
    /// # Errors
    /// If it is damaged, or from a later release.
    pub fn decode(id: ObjectId, bytes: &[u8]) -> Result<Manifest, FormatError> {
        open(MANIFEST_MAGIC, id, bytes, |input| {
            let extents = get_extents(input)?;
            let last_epoch = LeaderEpoch(input.try_get_i32()?);
            Ok(Manifest { extents, last_epoch, snapshot: get_bytes(input)? })
        })
    }
}

/// Returns the extent and the object of a page with these chunks.
#[must_use]
pub fn encode_page(chunks: &[Extent], id: ObjectId) -> (Extent, Bytes) {
    let object = seal(PAGE_MAGIC, id, |out| put_list(out, chunks, put_extent));
    let page = Extent {
        kind: ObjectKind::Page,
        id,
        start: chunks[0].start,
        end: chunks[chunks.len() - 1].end,
        bytes: chunks.iter().map(|chunk| chunk.bytes).sum(),
        max_timestamp_ms: chunks.iter().map(|chunk| chunk.max_timestamp_ms).fold(-1, i64::max),
        newest_ms: chunks.iter().map(|chunk| chunk.newest_ms).fold(-1, i64::max),
        index: 0..object.len() as u64,
    };
    (page, object)
}

/// Decodes the chunks of a page.
///
/// # Errors
/// If the bytes are damaged, or don't describe this page.
pub fn decode_page(page: &Extent, bytes: &[u8]) -> Result<Vec<Extent>, FormatError> {
    let chunks = open(PAGE_MAGIC, page.id, bytes, get_extents)?;
    let is_page = chunks.iter().all(|chunk| chunk.kind == ObjectKind::Chunk)
        && (chunks[0].start, chunks[chunks.len() - 1].end) == (page.start, page.end);
    check(is_page, "it differs from the remote log's metadata")?;
    Ok(chunks)
}

/// Returns the extents that end above `offset`.
#[must_use]
pub fn extents_from(extents: &[Extent], offset: Offset) -> &[Extent] {
    &extents[extents.partition_point(|extent| extent.end <= offset)..]
}

fn put_extent(out: &mut Vec<u8>, extent: &Extent) {
    out.put_u8(u8::from(extent.is_page()));
    put_id(out, extent.id);
    out.put_i64(extent.start.0);
    out.put_i64(extent.end.0);
    out.put_u64(extent.bytes);
    out.put_i64(extent.max_timestamp_ms);
    out.put_i64(extent.newest_ms);
    out.put_u64(extent.index.start);
    out.put_u64(extent.index.end);
}

/// Reads a list that is not empty, and in order.
fn get_extents(input: &mut &[u8]) -> Result<Vec<Extent>, FormatError> {
    let extents = get_list(input, |input| {
        let extent = Extent {
            kind: if input.try_get_u8()? == 0 { ObjectKind::Chunk } else { ObjectKind::Page },
            id: get_id(input)?,
            start: get_offset(input)?,
            end: get_offset(input)?,
            bytes: input.try_get_u64()?,
            max_timestamp_ms: input.try_get_i64()?,
            newest_ms: input.try_get_i64()?,
            index: input.try_get_u64()?..input.try_get_u64()?,
        };
        check(extent.start < extent.end && !extent.index.is_empty(), "it lists an empty range")?;
        check(extent.bytes.max(extent.index.end) < BYTES_MAX, "it lists an impossible size")?;
        Ok(extent)
    })?;
    let follows = |a: &Extent, b: &Extent| a.end <= b.start && a.kind >= b.kind;
    check(
        !extents.is_empty() && extents.is_sorted_by(follows),
        "the offsets that it lists are out of order",
    )?;
    Ok(extents)
}
