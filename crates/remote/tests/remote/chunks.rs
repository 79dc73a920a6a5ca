//! Tests that a chunk returns the batches and aborts that were written, or else an error.

use std::ops::Range;

use bytes::Bytes;
use proptest::{collection::vec, prelude::*};
use tidelog_remote::{Block, ChunkBuilder, ChunkIndex, Extent, FormatError};
use tidelog_types::{
    BATCH_HEADER_LEN, BatchHeader, Entry, Offset, ProducerId,
    transaction_messages::AbortedTransaction,
};

use crate::examples::{damaged, id};

const NOW_MS: i64 = 777;

/// A chunk as the store has it.
struct StoredChunk {
    extent: Extent,
    object: Bytes,
}

impl StoredChunk {
    fn write(start: i64, blocks: &[Vec<Entry>], aborts: &[AbortedTransaction]) -> StoredChunk {
        let mut builder = ChunkBuilder::new(Offset(start));
        assert_eq!(builder.end(), Offset(start));
        for batches in blocks {
            let bytes = batches.iter().flat_map(|it| [&it.header[..], &it.records[..]].concat());
            let end = batches[batches.len() - 1].batch_header().next_offset();
            let newest =
                batches.iter().map(|it| it.batch_header().max_timestamp).fold(-1, i64::max);
            builder.add_block(bytes.collect(), end, newest, aborts);
            assert_eq!(builder.end(), end, "an upload continues there");
        }
        let (extent, pieces) = builder.finish(id(1), NOW_MS);
        StoredChunk { extent, object: pieces.concat().into() }
    }

    fn get(&self, range: &Range<u64>) -> Bytes {
        self.object.slice(range.start as usize..range.end as usize)
    }

    fn index(&self) -> ChunkIndex {
        ChunkIndex::decode(&self.extent, &self.get(&self.extent.index)).expect("an intact index")
    }

    fn blocks_from(&self, offset: i64) -> Vec<Block> {
        let index = self.index();
        let locations = index.blocks_from(Offset(offset)).iter();
        locations.map(|it| Block::decode(it, self.get(&it.position)).expect("a block")).collect()
    }
}

/// Returns a batch of `bytes` bytes. Nothing here decodes its records.
fn batch(offsets: Range<i64>, bytes: usize, max_timestamp: i64) -> Entry {
    let header = BatchHeader {
        base_offset: Offset(offsets.start),
        length: bytes as i32 - 12,
        last_offset_delta: (offsets.end - offsets.start - 1) as i32,
        max_timestamp,
        ..BatchHeader::decode(&[0; BATCH_HEADER_LEN])
    };
    let records = vec![offsets.start as u8; bytes - BATCH_HEADER_LEN].into();
    Entry { header: header.encode(), records }
}

fn abort(first: i64, marker: i64) -> AbortedTransaction {
    AbortedTransaction {
        producer_id: ProducerId(first + 1000),
        first_offset: Offset(first),
        marker_offset: Offset(marker),
        last_stable_offset: Offset(marker + 1),
    }
}

/// Offsets 10 to 39, of which compaction has removed 10 to 11, 16 to 19 and 25 to 29.
fn compacted_chunk() -> StoredChunk {
    let first = vec![batch(12..14, 100, 5), batch(14..16, 100, 9), batch(20..25, 100, 7)];
    StoredChunk::write(10, &[first, vec![batch(30..40, 100, 8)]], &[abort(14, 39)])
}

fn base_offsets(batches: &[Entry]) -> Vec<i64> {
    batches.iter().map(|batch| batch.batch_header().base_offset.0).collect()
}

/// Generates blocks of batches from offset 100 on, with holes between them.
fn any_blocks() -> impl Strategy<Value = Vec<Vec<Entry>>> {
    let shape = (0..3_i64, 1..4_i64, BATCH_HEADER_LEN..200, -1..50_i64);
    vec(vec(shape, 1..5), 1..5).prop_map(|blocks| {
        let mut end = 100;
        let mut next = |(hole, records, bytes, timestamp)| {
            end += hole + records;
            batch(end - records..end, bytes, timestamp)
        };
        blocks.into_iter().map(|block| block.into_iter().map(&mut next).collect()).collect()
    })
}

proptest! {
    #[test]
    fn every_offset_reads_back_the_batches_from_there_on(blocks in any_blocks()) {
        let (chunk, batches) = (StoredChunk::write(100, &blocks, &[]), blocks.concat());
        let end = batches[batches.len() - 1].batch_header().next_offset();
        let bytes = batches.iter().map(|batch| batch.len() as u64).sum();
        let Extent { start, index, .. } = &chunk.extent;
        prop_assert_eq!((*start, chunk.extent.end, chunk.extent.bytes), (Offset(100), end, bytes));
        prop_assert_eq!(index.end, chunk.object.len() as u64);
        for from in 100..=end.0 {
            let read = |block: &Block| block.read(Offset(from)..end, usize::MAX, false);
            let read = Vec::from_iter(chunk.blocks_from(from).iter().flat_map(read));
            let skipped = batches.partition_point(|it| it.batch_header().next_offset().0 <= from);
            prop_assert_eq!(&read[..], &batches[skipped..], "from {}", from);
        }
    }

    #[test]
    fn a_read_gets_the_aborts_that_overlap_it_and_no_others(
        blocks in any_blocks(),
        transactions in vec((80..160_i64, 1..30_i64), 0..8),
    ) {
        let aborts = Vec::from_iter(transactions.iter().map(|(first, n)| abort(*first, first + n)));
        let chunk = StoredChunk::write(100, &blocks, &aborts);
        for from in 100..chunk.extent.end.0 {
            let block = chunk.blocks_from(from).remove(0);
            let mut expected = aborts.clone();
            expected.retain(|it| it.marker_offset.0 >= from && it.first_offset < block.end());
            prop_assert_eq!(Vec::from_iter(block.aborts_from(Offset(from))), expected);
        }
    }
}

#[test]
fn a_read_in_a_hole_of_compaction_continues_at_the_next_batch() {
    let chunk = compacted_chunk();
    for (from, expected) in [(10, &[12, 14, 20][..]), (13, &[12, 14, 20]), (16, &[20]), (25, &[30])]
    {
        let read = chunk.blocks_from(from)[0].read(Offset(from)..Offset(40), usize::MAX, false);
        assert_eq!(base_offsets(&read), expected, "from {from}");
    }
    assert_eq!(chunk.blocks_from(40), []);
}

#[test]
fn only_the_first_batch_exceeds_the_size_limit_and_none_exceeds_the_end() {
    let block = compacted_chunk().blocks_from(10).remove(0);
    for (end, bytes_max, at_least_one, expected) in [
        (40, 300, false, &[12, 14, 20][..]),
        (40, 299, false, &[12, 14]),
        (40, 99, false, &[]),
        (40, 0, true, &[12]),
        (40, 199, true, &[12]),
        (24, 300, false, &[12, 14]),
        (13, 300, true, &[]),
    ] {
        let read = block.read(Offset(10)..Offset(end), bytes_max, at_least_one);
        assert_eq!(base_offsets(&read), expected, "to {end}, {bytes_max} bytes, {at_least_one}");
    }
}

#[test]
fn a_chunk_has_its_largest_timestamp_or_else_ages_from_its_upload() {
    let times = |chunk: &StoredChunk| (chunk.extent.max_timestamp_ms, chunk.extent.newest_ms);
    let (chunk, index) = (compacted_chunk(), compacted_chunk().index());
    let of_blocks = index.blocks_from(Offset(0)).iter().map(|block| block.max_timestamp_ms);
    assert_eq!((times(&chunk), Vec::from_iter(of_blocks)), ((9, 9), vec![9, 8]));
    assert_eq!(times(&StoredChunk::write(0, &[vec![batch(0..1, 70, -1)]], &[])), (-1, NOW_MS));
}

#[test]
fn every_flipped_bit_and_every_other_length_of_an_index_is_damage() {
    let chunk = compacted_chunk();
    for bytes in damaged(&chunk.get(&chunk.extent.index)) {
        let decoded = ChunkIndex::decode(&chunk.extent, &bytes);
        assert!(matches!(decoded, Err(FormatError::Damaged(_))), "{bytes:?}: {decoded:?}");
    }
}

#[test]
fn every_flipped_bit_and_every_other_length_of_a_block_is_damage() {
    let chunk = compacted_chunk();
    for location in chunk.index().blocks_from(Offset(0)) {
        for bytes in damaged(&chunk.get(&location.position)) {
            let decoded = Block::decode(location, bytes.into());
            assert!(matches!(decoded, Err(FormatError::Damaged(_))), "{decoded:?}");
        }
    }
}

#[test]
fn an_intact_index_that_belongs_to_another_extent_is_damage() {
    let chunk = compacted_chunk();
    let changes: [fn(&mut Extent); 4] = [
        |it| it.id = id(2),
        |it| it.start = Offset(25),
        |it| it.end = Offset(41),
        |it| it.index.start += 1,
    ];
    for change in changes {
        let mut other = chunk.extent.clone();
        change(&mut other);
        let decoded = ChunkIndex::decode(&other, &chunk.get(&chunk.extent.index));
        assert!(matches!(decoded, Err(FormatError::Damaged(_))), "{other:?}: {decoded:?}");
    }
}

#[test]
fn an_intact_block_from_another_position_is_damage() {
    let chunk = StoredChunk::write(0, &[vec![batch(0..1, 70, 1)], vec![batch(1..2, 70, 1)]], &[]);
    let index = chunk.index();
    let [first, second] = index.blocks_from(Offset(0)) else { panic!("{index:?}") };
    let damage = FormatError::Damaged("a block's checksum doesn't match");
    assert_eq!(Block::decode(first, chunk.get(&second.position)), Err(damage));
}
