//! Tests that timestamp searches find records in batches whose headers lack a max timestamp.

use proptest::prelude::*;
use tidelog_journal::env::Caching;

use super::*;
use crate::formats::index::{ENTRY_BYTES, file_header};

/// A batch, and the largest timestamp of its records.
type Dated = (Entry, i64);

/// Builds a batch of two records with the timestamps `first` and `latest`, or of one record if they
/// are equal. The header has a max timestamp only if `has_max_timestamp`.
fn dated(base: i64, bytes: usize, (first, latest): (i64, i64), has_max_timestamp: bool) -> Dated {
    let count = if first == latest { 1 } else { 2 };
    let entry = batch(base, count, bytes, base as u8, first);
    let max_timestamp = if has_max_timestamp { latest } else { -1 };
    let mut batch_header = BatchHeader { max_timestamp, ..entry.batch_header() };
    batch_header.crc = crc32c(&[&batch_header.encode()[BATCH_CRC_START..], &entry.records]);
    (Entry { header: batch_header.encode(), records: entry.records }, latest)
}

fn end_of(all: &[Dated]) -> i64 {
    all.last().map_or(0, |(entry, _)| entry.batch_header().next_offset().0)
}

/// Rewrites the indexes as the first release wrote them, which trusted every header's max
/// timestamp.
fn downgrade_indexes(mem_fs: &MemFileSystem) {
    for base in mem_fs.files().iter().filter_map(|path| log_segment::base_of(path)) {
        let log = mem_fs.contents(log_path(base.0)).unwrap();
        let index = mem_fs.contents(index_path(base.0)).unwrap();
        let mut bytes = file_header(base, false).to_vec();
        let mut max_timestamp = i64::MIN;
        for (ordinal, entry) in (0..).zip(index.as_chunks::<ENTRY_BYTES>().0.iter().skip(1)) {
            let interval = IndexInterval::decode(entry, base, ordinal).unwrap();
            let mut rest = &log[interval.position as usize..interval.end_position() as usize];
            while let Some(header) = rest.first_chunk() {
                let batch_header = BatchHeader::decode(header);
                max_timestamp = max_timestamp.max(batch_header.max_timestamp);
                rest = &rest[batch_header.batch_bytes() as usize..];
            }
            bytes.extend(IndexInterval { max_timestamp, ..interval }.encode(base, ordinal));
        }
        assert_eq!(bytes.len(), index.len());
        let path = index_path(base.0);
        let file = mem_fs.open(Path::new(&path), OpenMode::Write, Caching::Buffered).unwrap();
        file.write_at(&[std::io::IoSlice::new(&bytes)], 0).unwrap();
    }
}

/// Searches as the broker does, repeating after the last candidate until one has a late enough
/// record. Returns that batch's base offset, and the total size of the candidates inspected.
fn search(reader: &SegmentReader, all: &[Dated], timestamp: i64, upper: i64) -> (Option<i64>, u64) {
    let (mut from, mut opened) = (Offset(0), 0);
    loop {
        let found = reader.find_by_timestamp(timestamp, from, Offset(upper)).unwrap();
        let Some(last) = found.last() else { return (None, opened) };
        for entry in &found {
            opened += entry.len() as u64;
            let latest = all.iter().find(|(known, _)| known == entry).expect("a batch of ours").1;
            if latest >= timestamp {
                return (Some(entry.batch_header().base_offset.0), opened);
            }
        }
        assert!(last.batch_header().next_offset() > from, "a search goes on");
        from = last.batch_header().next_offset();
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 300,
        failure_persistence: None,
        ..Default::default()
    })]
    #[test]
    fn every_record_is_found_by_timestamp_with_old_and_new_indexes(
        shapes in prop::collection::vec((0..400_usize, 0..30_i64, 0..9_i64, any::<bool>()), 1..60),
        searches in prop::collection::vec((-1..41_i64, 0.0..1.1), 1..20),
        is_released: bool,
        later in 0..60_usize,
    ) {
        let mut all: Vec<Dated> = Vec::new();
        for (bytes, first, span, has_max_timestamp) in &shapes {
            let base = end_of(&all);
            all.push(dated(base, *bytes, (*first, first + span), *has_max_timestamp));
        }
        let entries: Vec<Entry> = all.iter().map(|(entry, _)| entry.clone()).collect();
        let mem_fs = MemFileSystem::new();
        // The current release appends its index entries after those of the first release.
        let (before, after) = entries.split_at(later.min(entries.len()));
        drop(filled(&mem_fs, before));
        if is_released {
            downgrade_indexes(&mem_fs);
        }
        let (mut segments, _) = open_at(&mem_fs, 0, end_of(&all[..before.len()]));
        segments.append(after).unwrap();
        let reader = segments.reader();
        for (timestamp, upper) in searches {
            let readable = &all[..((all.len() as f64 * upper) as usize).min(all.len())];
            let upper = end_of(readable);
            let expected = readable.iter().find(|(_, latest)| *latest >= timestamp);
            let expected = expected.map(|(entry, _)| entry.batch_header().base_offset.0);
            let found = search(&reader, &all, timestamp, upper).0;
            prop_assert_eq!(found, expected, "{} below {}", timestamp, upper);

            let latest = reader.find_max_timestamp(None, Offset(0), Offset(upper)).unwrap();
            let known = |entry: &Entry| all.iter().find(|(known, _)| known == entry).unwrap().1;
            let latest = latest.iter().map(known).max();
            let expected = readable.iter().map(|(_, latest)| *latest).max();
            prop_assert_eq!(latest, expected, "the latest below {}", upper);
        }
    }
}

/// Uses 48 MiB of batches, none of which has a max timestamp in its header.
#[test]
fn a_search_inspects_only_batches_near_the_timestamp() {
    const BYTES: usize = 64 << 10;
    let mem_fs = MemFileSystem::new();
    let (mut segments, _) = open_with(Arc::new(mem_fs.clone()), 0, 0, config(8 << 20, 4096));
    let all: Vec<Dated> =
        (0..768).map(|n| dated(2 * n, BYTES, (10 * n, 10 * n + 9), false)).collect();
    let entries: Vec<Entry> = all.iter().map(|(entry, _)| entry.clone()).collect();
    segments.append(&entries).unwrap();
    segments.sync().unwrap();
    drop(segments);
    downgrade_indexes(&mem_fs);
    let (segments, _) = open_with(Arc::new(mem_fs), 0, 1536, config(8 << 20, 4096));
    let reader = segments.reader();
    for (timestamp, expected) in
        [(0, Some(0)), (5, Some(0)), (3333, Some(666)), (7679, Some(1534)), (7680, None)]
    {
        let (found, opened) = search(&reader, &all, timestamp, 1536);
        assert_eq!(found, expected, "{timestamp}");
        assert!(opened < 6 << 20, "{timestamp}: {opened} bytes opened");
    }
    let latest = reader.find_max_timestamp(None, Offset(0), Offset(1536)).unwrap();
    assert!(latest.len() < 100 && latest.last() == entries.last(), "{} batches", latest.len());
}

#[test]
fn the_index_records_whether_all_headers_have_a_max_timestamp() {
    let flag = |mem_fs: &MemFileSystem| mem_fs.contents(index_path(0)).unwrap()[7];
    let without_max_timestamp = |base| dated(base, 9, (5, 7), false).0;
    let mem_fs = MemFileSystem::new();
    let mut segments = filled(&mem_fs, &[dated(0, 9, (5, 7), true).0]);
    assert_eq!(flag(&mem_fs), 1);
    segments.append(&[dated(2, 9, (5, 5), false).0]).unwrap();
    assert_eq!(flag(&mem_fs), 1, "a single record has the first one's time");
    segments.append(&[without_max_timestamp(3)]).unwrap();
    assert_eq!(flag(&mem_fs), 0, "one does not");
    segments.truncate(Offset(3)).unwrap();
    segments.append(&[dated(3, 9, (5, 7), true).0]).unwrap();
    assert_eq!(flag(&mem_fs), 0, "nobody has looked at the others again");
    let mem_fs = MemFileSystem::new();
    filled(&mem_fs, &[without_max_timestamp(0)]);
    assert_eq!(flag(&mem_fs), 0);
}
