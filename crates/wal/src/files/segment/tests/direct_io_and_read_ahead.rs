//! Tests that direct I/O reads and read-ahead return the same batches as ordinary reads.

use proptest::prelude::*;
use tidelog_journal::env::os_file_system::StdFileSystem;

use super::*;
use crate::files::segment::ReadRequest;

const LARGE: SegmentsConfig = config(3 << 20, 4096);

/// Builds batches of 20 KB and two records each, with every record byte set to `fill`.
pub(super) fn large_batches(base: i64, count: i64, fill: u8) -> Vec<Entry> {
    (0..count).map(|n| batch(base + 2 * n, 2, 20_000, fill, 0)).collect()
}

fn open_large(fs: Arc<dyn FileSystem>, end: i64) -> Segments {
    open_with(fs, 0, end, LARGE).0
}

fn written(fs: Arc<dyn FileSystem>, entries: &[Entry]) -> Segments {
    let mut segments = open_large(fs, 0);
    segments.append(entries).unwrap();
    segments.sync().unwrap();
    segments
}

fn read_request(from: i64, upper: i64, max_bytes: usize) -> ReadRequest {
    let (from, upper) = (Offset(from), Offset(upper));
    ReadRequest { from, upper, max_bytes, at_least_one: true, allows_sendfile: false }
}

/// A consumer's read, or a change to the log between reads.
#[derive(Debug, Clone)]
enum Step {
    /// Reads up to `max_bytes`, from a fraction of the log or, if `is_sequential`, from where the
    /// last read ended.
    Read {
        is_sequential: bool,
        from: f64,
        upper: f64,
        max_bytes: usize,
    },
    /// Reads ahead from where the last read ended.
    ReadAhead {
        max_bytes: usize,
    },
    Append {
        count: i64,
    },
    Truncate {
        to: f64,
    },
    Reopen,
}

fn step() -> impl Strategy<Value = Step> {
    let size = || 0..1_500_000_usize;
    prop_oneof![
        6 => (any::<bool>(), 0.0..1.0, 0.3..1.0, size())
            .prop_map(|(is_sequential, from, upper, max_bytes)| Step::Read {
                is_sequential, from, upper, max_bytes
            }),
        6 => size().prop_map(|max_bytes| Step::ReadAhead { max_bytes }),
        2 => (1..40_i64).prop_map(|count| Step::Append { count }),
        2 => (0.5..1.0).prop_map(|to| Step::Truncate { to }),
        1 => Just(Step::Reopen),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: tidelog_testkit::by_size(10, 100, 100),
        failure_persistence: None,
        ..Default::default()
    })]
    #[test]
    fn a_read_returns_the_current_data_whatever_was_read_ahead(
        steps in prop::collection::vec(step(), 1..30),
    ) {
        let mem_fs = MemFileSystem::new();
        let mut entries = large_batches(0, 100, 0);
        let mut segments = written(Arc::new(mem_fs.clone()), &entries);
        let (mut next, mut ahead, mut fill) = (0, None, 0);
        for step in steps {
            let end = entries.last().map_or(0, |entry| entry.batch_header().next_offset().0);
            let reader = segments.reader();
            match step {
                Step::Read { is_sequential, from, upper, max_bytes } => {
                    let fraction = |fraction: f64| ((end as f64 * fraction) as i64).min(end);
                    let from = if is_sequential && next <= end { next } else { fraction(from) };
                    let take = read_request(from, fraction(upper), max_bytes);
                    let read = reader.read_stream(&take, ahead.take().as_ref()).unwrap();
                    let found = read.chunks.concat();
                    let whole: Vec<&Entry> = entries
                        .iter()
                        .filter(|entry| entry.batch_header().next_offset().0 > from)
                        .filter(|entry| entry.batch_header().next_offset() <= read.next)
                        .collect();
                    let expected: Vec<u8> = whole.iter().flat_map(|e| bytes_of(&[(*e).clone()]))
                        .collect();
                    prop_assert!(found == expected, "{take:?}: {} bytes", found.len());
                    prop_assert!(read.next <= take.upper.max(take.from) && whole.len() <= 1
                        || found.len() <= max_bytes);
                    let first = entries.iter().find(|e| e.batch_header().next_offset().0 > from);
                    let is_readable = |e: &Entry| e.batch_header().next_offset() <= take.upper;
                    prop_assert_eq!(found.is_empty(), !first.is_some_and(is_readable));
                    next = read.next.0;
                }
                Step::ReadAhead { max_bytes } => {
                    ahead = reader.read_ahead(Offset(next), max_bytes as u64);
                }
                Step::Append { count } => {
                    fill += 1;
                    let more = large_batches(end, count, fill);
                    segments.append(&more).unwrap();
                    segments.sync().unwrap();
                    entries.extend(more);
                }
                Step::Truncate { to } => {
                    let end = reader.batch_boundary(Offset((end as f64 * to) as i64)).unwrap();
                    segments.truncate(end).unwrap();
                    entries.retain(|entry| entry.batch_header().next_offset() <= end);
                }
                Step::Reopen => segments = open_large(Arc::new(mem_fs.clone()), end),
            }
        }
    }
}

#[test]
fn the_first_large_read_uses_direct_io_and_the_second_the_page_cache() {
    let mem_fs = MemFileSystem::new();
    let entries = large_batches(0, 60, 1);
    let segments = written(Arc::new(mem_fs.clone()), &entries);
    let reader = segments.reader();
    let open_files = mem_fs.open_files();
    let read = |from: i64, max_bytes: usize| {
        reader.read_stream(&read_request(from, 120, max_bytes), None).unwrap().next.0
    };
    // A small read opens the index and the log. The first large read opens the log again for direct
    // I/O.
    let next = read(0, 100_000);
    assert_eq!(mem_fs.open_files(), open_files + 2);
    let next = read(next, 400_000);
    assert_eq!(mem_fs.open_files(), open_files + 3);
    read(next, 400_000);
    let file = |base: i64| {
        let found = reader.view().segments.iter().find(|s| s.base.0 == base).cloned();
        found.unwrap()
    };
    let first = file(0);
    assert!(!first.record_scan(200_000, 600_000), "read before");
    assert!(first.record_scan(900_000, 1_300_000), "new to us");
}

#[test]
fn large_reads_succeed_when_direct_reads_fail_or_are_short() {
    for effect in
        [FaultEffect::Error(libc::EINVAL), FaultEffect::Short(4096), FaultEffect::Short(5000)]
    {
        let mem_fs = MemFileSystem::new();
        let entries = large_batches(0, 60, 1);
        let faulty = FaultFileSystem::new(Arc::new(mem_fs));
        let segments = written(Arc::new(faulty.clone()), &entries);
        // The index is read first, so restrict the fault to the log file.
        faulty.inject(Fault::every(Call::Read, effect).on_path(".log").times(1));
        let read = segments.reader().read(Offset(0), Offset(120), 700_000, true).unwrap();
        assert!(read.concat() == bytes_of(&entries[..34]), "{effect:?}");
    }
}

#[test]
fn a_large_read_never_serves_a_flipped_bit() {
    let mem_fs = MemFileSystem::new();
    let entries = large_batches(0, 60, 1);
    let segments = written(Arc::new(mem_fs.clone()), &entries);
    let reader = segments.reader();
    let ahead = reader.read_ahead(Offset(0), 700_000);
    mem_fs.flip(log_path(0), 100_000, 3).unwrap();
    let read = |from: i64, ahead| {
        let read = reader.read_stream(&read_request(from, 120, 700_000), ahead);
        read.map(|read| read.chunks.concat()).map_err(|error| error.to_string())
    };
    assert!(ahead.is_some());
    assert!(
        read(0, ahead.as_ref()) == Ok(bytes_of(&entries[..34])),
        "what was read before is whole"
    );
    assert!(read(0, None) == Ok(bytes_of(&entries[..4])), "the damaged batch ends the read");
    assert!(read(8, None).unwrap_err().contains("damaged"));
}

#[test]
fn stale_read_ahead_data_is_read_again() {
    let mem_fs = MemFileSystem::new();
    let entries = large_batches(0, 60, 1);
    let mut segments = written(Arc::new(mem_fs), &entries);
    let reader = segments.reader();
    let ahead = reader.read_ahead(Offset(20), 400_000);
    let read = || reader.read_stream(&read_request(20, 120, 400_000), ahead.as_ref()).unwrap();
    let before = read();
    assert!(before.is_ahead && before.chunks.concat() == bytes_of(&entries[10..29]));
    segments.truncate(Offset(20)).unwrap();
    let anew = large_batches(20, 50, 2);
    segments.append(&anew).unwrap();
    segments.sync().unwrap();
    let after = read();
    assert!(!after.is_ahead && after.chunks.concat() == bytes_of(&anew[..19]));
}

#[test]
fn large_writes_to_a_remote_disk_are_read_from_the_page_cache() {
    for is_remote in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let files = FileCache::new(Arc::new(StdFileSystem), 8);
        files.set_remote(is_remote);
        let (mut segments, _) =
            Segments::open(&files, dir.path(), Offset::ZERO, Offset::ZERO, LARGE).unwrap();
        segments.append(&large_batches(0, 50, 7)).unwrap();
        let segment = segments.last().unwrap();
        let intervals = segment.intervals(&files, Offset(100), Offset::ZERO, 1 << 20).unwrap();
        let index = files.read(u64::MAX, &segment.index).unwrap();
        // The kernel may not report cached pages, and a tmpfs has no other pages.
        let is_reported = index.if_cached(0, 1).is_some();
        let is_in_memory =
            files.read(u64::MAX - 1, &segment.log).unwrap().if_cached(0, 1).is_some();
        assert!(is_in_memory || !is_remote || !is_reported, "the write bypassed the page cache");
        let region = FileRegion::read(&files, &segment, &intervals).unwrap();
        assert_eq!(region.is_cached, is_in_memory || !files.allows_direct_io());
    }
}
