//! Tests how a new chunk takes the place of a damaged one.

use std::ops::Range;

use bytes::Bytes;
use tidelog_remote::{
    ChunkBuilder, Extent, FormatError, Manifest,
    damage::{ChunkPart, check_chunk},
    manifest::encode_page,
    tiering::{
        ObjectIds, TieringError,
        replacement::{
            Replacement, ReplacementEvent, ReplacementEvent::*, ReplacementState,
            ReplacementState::*,
        },
    },
};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Offset,
    remote_log::{RemoteLog, RemoteRecords, SweepEpoch},
};

use super::{offsets, remote};
use crate::examples::{chunk, id};

/// Returns a chunk with one block of one batch for each range, and its object.
fn stored(blocks: &[Range<i64>]) -> (Extent, Vec<u8>) {
    let mut builder = ChunkBuilder::new(Offset(blocks[0].start));
    for range in blocks {
        let mut header = BatchHeader::decode(&[0; BATCH_HEADER_LEN]);
        header.base_offset = Offset(range.start);
        header.length = BATCH_HEADER_LEN as i32 - 12;
        header.last_offset_delta = (range.end - range.start - 1) as i32;
        builder.add_block(Bytes::copy_from_slice(&header.encode()), Offset(range.end), 7, &[]);
    }
    let (extent, pieces) = builder.finish(id(1), 0);
    (extent, pieces.concat())
}

pub fn intact(range: Range<i64>) -> ChunkPart {
    let (extent, object) = stored(std::slice::from_ref(&range));
    check_chunk(&extent, &object.into(), extent.start).remove(0)
}

pub fn damaged(range: Range<i64>) -> ChunkPart {
    ChunkPart { offsets: offsets(range), block: Err(FormatError::Damaged("it is too short")) }
}

fn old() -> Extent {
    Extent { newest_ms: 300, ..chunk(10..20, 100, 100) }
}

fn new() -> Extent {
    Extent { id: id(500), ..old() }
}

fn begin(parts: Vec<ChunkPart>) -> Replacement {
    Replacement::new(old(), parts, ObjectIds::new(SweepEpoch(3), 500))
}

/// Returns a replacement whose new chunk is durable.
fn written() -> Replacement {
    let mut replacement = begin(vec![damaged(10..20)]);
    let chunk = Extent { newest_ms: 100, ..new() };
    for event in [BlockRead(Offset(20)), BlockAdded { batch_bytes: 100 }, ChunkWritten(chunk)] {
        replacement.on_event(event);
    }
    assert_eq!(*replacement.state(), ReadingManifest);
    replacement
}

fn manifest(middle: Extent) -> Manifest {
    let extents = if middle.is_page() {
        vec![middle, chunk(20..30, 100, 100)]
    } else {
        vec![chunk(0..10, 100, 100), middle, chunk(20..30, 100, 100)]
    };
    Manifest { extents, ..Manifest::default() }
}

fn read(middle: Extent) -> ReplacementEvent {
    ManifestRead { log: remote(0..30), manifest: manifest(middle) }
}

#[track_caller]
fn step(replacement: &mut Replacement, event: ReplacementEvent, expected: ReplacementState) {
    replacement.on_event(event);
    assert_eq!(*replacement.state(), expected);
}

#[test]
fn a_check_finds_the_damaged_blocks_from_the_log_start_on() {
    let (extent, mut object) = stored(&[0..5, 5..10, 10..15]);
    let summary = |object: &[u8]| {
        let parts = check_chunk(&extent, &Bytes::copy_from_slice(object), Offset(7));
        Vec::from_iter(parts.into_iter().map(|part| (part.offsets, part.block.is_ok())))
    };
    assert_eq!(summary(&object), [(offsets(7..10), true), (offsets(10..15), true)]);
    assert_eq!(summary(&object[..object.len() - 1]), [(offsets(7..15), false)]);
    object[extent.index.start as usize - 1] ^= 1;
    assert_eq!(summary(&object), [(offsets(7..10), true), (offsets(10..15), false)]);
}

#[test]
fn the_new_chunk_has_the_intact_blocks_and_the_replicas_batches_for_the_others() {
    let (block, max_timestamp_ms) = intact(10..14).block.expect("the block is intact");
    let replacement = &mut begin(vec![intact(10..14), damaged(14..20)]);
    assert_eq!(replacement.start(), Offset(10));
    assert_eq!(*replacement.state(), CopyingBlock { block, max_timestamp_ms });
    step(replacement, BlockAdded { batch_bytes: 40 }, ReadingBlock(offsets(14..20)));
    step(replacement, BlockRead(Offset(15)), AddingBlock);
    step(replacement, BlockAdded { batch_bytes: 50 }, ReadingBlock(offsets(15..20)));
    step(replacement, BlockRead(Offset(20)), AddingBlock);
    step(replacement, BlockAdded { batch_bytes: 100 }, WritingChunk(id(500)));
}

#[test]
fn batches_with_other_offsets_or_another_size_replace_nothing() {
    let differs = Refused(TieringError::ReplacementDiffers(Offset(10)));
    for event in [NoBlock, BlockRead(Offset(10)), BlockRead(Offset(21))] {
        step(&mut begin(vec![damaged(10..20)]), event, differs.clone());
    }
    for (start, expected) in [(10, differs), (11, WritingChunk(id(500)))] {
        let replacement = &mut begin(vec![damaged(start..20)]);
        replacement.on_event(BlockRead(Offset(20)));
        step(replacement, BlockAdded { batch_bytes: 99 }, expected);
    }
}

#[test]
fn the_new_chunk_takes_the_old_ones_place_in_a_new_manifest_with_the_same_offsets() {
    let replacement = &mut written();
    let object = manifest(new()).encode(id(501));
    step(replacement, read(old()), WritingManifest { id: id(501), object });
    step(replacement, Done, CheckingClaim);
    let previous = remote(0..30);
    let records = previous.records.map(|records| RemoteRecords { manifest: id(501), ..records });
    let next = RemoteLog { records, ..previous };
    step(replacement, Done, Committing { previous, next, chunk: new() });
}

#[test]
fn a_page_that_lists_the_old_chunk_is_replaced_too() {
    let chunks = |second| vec![chunk(0..10, 100, 100), second];
    let (old_page, _) = encode_page(&chunks(old()), id(50));
    let (new_page, object) = encode_page(&chunks(new()), id(501));
    let replacement = &mut written();
    step(replacement, read(old_page.clone()), ReadingPage(old_page.clone()));
    step(replacement, PageRead(chunks(old())), WritingPage { id: id(501), object });
    let object = manifest(new_page).encode(id(502));
    step(replacement, Done, WritingManifest { id: id(502), object });

    let replacement = &mut written();
    replacement.on_event(read(old_page));
    step(replacement, PageRead(chunks(Extent { id: id(2), ..old() })), Outdated);
}

#[test]
fn a_chunk_that_another_replica_has_replaced_stays() {
    step(&mut written(), read(Extent { id: id(2), ..old() }), Outdated);
}

#[test]
#[should_panic(expected = "would replace")]
fn a_chunk_with_fewer_offsets_never_replaces_one() {
    let mut replacement = begin(vec![damaged(10..20)]);
    replacement.on_event(BlockRead(Offset(20)));
    replacement.on_event(BlockAdded { batch_bytes: 100 });
    replacement.on_event(ChunkWritten(chunk(10..19, 100, 100)));
}
