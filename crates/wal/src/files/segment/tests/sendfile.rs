//! Tests that file ranges returned for `sendfile` hold the same batches as an ordinary read.

use std::{fs, os::unix::fs::FileExt as _};

use proptest::prelude::*;
use tidelog_journal::env::os_file_system::StdFileSystem;

use super::{direct_io_and_read_ahead::large_batches, *};
use crate::files::segment::{ReadRequest, SegmentRead};

/// Each index interval holds three batches, so that most reads start inside an interval.
const CONFIG: SegmentsConfig = config(3 << 20, 60_000);

fn read_request(from: i64, upper: i64, max_bytes: usize) -> ReadRequest {
    let (from, upper) = (Offset(from), Offset(upper));
    ReadRequest { from, upper, max_bytes, at_least_one: true, allows_sendfile: true }
}

/// Returns the bytes that a client would receive for this read.
fn sent(read: &SegmentRead) -> Vec<u8> {
    let mut bytes = read.chunks.concat();
    if let Some(part) = &read.file {
        let mut rest = vec![0; part.len];
        let file = fs::File::from(part.file.try_clone().unwrap());
        file.read_exact_at(&mut rest, part.position).unwrap();
        bytes.extend(rest);
    }
    bytes
}

fn written(dir: &Path, entries: &[Entry]) -> Segments {
    let files = FileCache::new(Arc::new(StdFileSystem), 4);
    let opened = Segments::open(&files, &dir.join("0"), Offset(0), Offset(0), CONFIG);
    let (mut segments, _) = opened.unwrap();
    segments.append(entries).unwrap();
    segments.sync().unwrap();
    segments
}

/// Returns whether this kernel reports which pages are cached. Linux before 6.5 does not.
fn kernel_reports_cached_pages(dir: &Path) -> bool {
    let path = dir.join("probe");
    fs::write(&path, [1; 100]).unwrap();
    let file =
        StdFileSystem.open(&path, OpenMode::Read, tidelog_journal::env::Caching::Buffered).unwrap();
    file.if_cached(0, 100).is_some()
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: tidelog_testkit::by_size(2, 12, 12),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]
    #[test]
    fn a_client_receives_the_batches_it_requested(
        reads in prop::collection::vec((0.0..1.0, 0.3..1.0, 0..1_500_000_usize), 1..40),
        cut_after in 0..40_usize,
    ) {
        let dir = tempfile::tempdir().unwrap();
        let mut entries = large_batches(0, 200, 0);
        let mut segments = written(dir.path(), &entries);
        for (number, (from, upper, max_bytes)) in reads.into_iter().enumerate() {
            if number == cut_after {
                segments.truncate(Offset(100)).unwrap();
                entries.truncate(50);
                entries.extend(large_batches(100, 100, 7));
                segments.append(&entries[50..]).unwrap();
                segments.sync().unwrap();
            }
            let end = entries.len() as i64 * 2;
            let offset_at = |fraction: f64| (end as f64 * fraction) as i64;
            let take = read_request(offset_at(from), offset_at(upper), max_bytes);
            // The first read of a range uses direct I/O, the second fills the page cache, and the
            // third can use `sendfile`.
            for _ in 0..3 {
                let read = segments.reader().read_stream(&take, None).unwrap();
                let wanted = entries.iter().filter(|entry| {
                    let next = entry.batch_header().next_offset();
                    next > take.from && next <= read.next
                });
                let wanted: Vec<Entry> = wanted.cloned().collect();
                prop_assert!(sent(&read) == bytes_of(&wanted), "{take:?}: {read:?}");
                prop_assert!(read.bytes() <= max_bytes.max(20_061));
                prop_assert!(read.next <= take.upper.max(take.from));
                prop_assert!(!wanted.is_empty() || take.from.0 + 1 >= take.upper.0, "{take:?}");
            }
        }
    }
}

#[test]
fn the_third_read_of_a_range_is_served_from_the_page_cache() {
    let dir = tempfile::tempdir().unwrap();
    let entries = large_batches(0, 100, 0);
    let segments = written(dir.path(), &entries);
    let reader = segments.reader();
    let read = |from: i64| reader.read_stream(&read_request(from, 200, 900_000), None).unwrap();
    let left_in_file = |from| read(from).file.map_or(0, |file| file.len);
    assert_eq!([left_in_file(0), left_in_file(0)], [0, 0], "nobody has checked what is cached");
    let batch = 20_061;
    let expected = if kernel_reports_cached_pages(dir.path()) { 42 * batch } else { 0 };
    assert_eq!(left_in_file(0), expected, "whole intervals only");
    let (middle, is_ahead) = (read(2), reader.read_ahead(Offset(0), 900_000).is_some());
    assert_eq!(middle.file.map_or(0, |file| file.len), expected.saturating_sub(3 * batch));
    assert_eq!(is_ahead, expected == 0, "nobody reads ahead what is not to be read");
}

#[test]
fn rewritten_bytes_are_verified_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut segments = written(dir.path(), &large_batches(0, 100, 0));
    let left_in_file = |segments: &Segments| {
        let read = segments.reader().read_stream(&read_request(100, 200, 900_000), None).unwrap();
        read.file.map_or(0, |file| file.len)
    };
    let expected = [false, false, kernel_reports_cached_pages(dir.path())];
    assert_eq!([(); 3].map(|()| left_in_file(&segments) > 0), expected);
    segments.truncate(Offset(100)).unwrap();
    // Small appends go through the page cache, so all these batches are cached.
    for some in large_batches(100, 50, 7).chunks(5) {
        segments.append(some).unwrap();
    }
    assert_eq!(left_in_file(&segments), 0, "nobody has looked at these");
}
