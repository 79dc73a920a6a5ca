//! Tests of corrupt segment and index files: corrupt bytes are never served, and intact batches
//! still are.

use super::*;
use tidelog_journal::env::Caching;

type ReadReport = (Vec<(i64, Vec<u8>)>, Vec<Range<i64>>);

/// Reads the whole log. Returns each batch served with its base offset, and the ranges reported as
/// damaged.
fn read_report(segments: &Segments) -> ReadReport {
    let (bytes, damaged) = read_all(segments);
    let mut found = Vec::new();
    let mut rest = &bytes[..];
    while !rest.is_empty() {
        let batch_header = BatchHeader::decode(rest.first_chunk().unwrap());
        let (batch, after) = rest.split_at(batch_header.batch_bytes() as usize);
        found.push((batch_header.base_offset.0, batch.to_vec()));
        rest = after;
    }
    (found, damaged)
}

/// Writes and syncs three segments: two closed and one active.
fn synced() -> (MemFileSystem, Vec<Entry>) {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 30, 100);
    drop(filled(&mem_fs, &entries));
    (mem_fs, entries)
}

#[test]
fn a_flipped_bit_in_a_log_damages_at_most_its_index_interval() {
    let (mem_fs, entries) = synced();
    for base in [0_i64, 24, 48] {
        let len = mem_fs.contents(log_path(base)).unwrap().len();
        for position in 0..len {
            let mem_fs = mem_fs.fork();
            mem_fs.flip(log_path(base), position as u64, (position % 8) as u8).unwrap();
            let (segments, report) = open_at(&mem_fs, 0, 60);
            let (found, damaged) = read_report(&segments);
            let at = base + 2 * (position as i64 / 161);
            for (offset, bytes) in &found {
                assert_eq!(*bytes, bytes_of(&entries[*offset as usize / 2..][..1]));
            }
            let refused: Vec<i64> = damaged.iter().flat_map(|range| range.clone()).collect();
            let missing = (0..60).filter(|o| !found.iter().any(|(b, _)| b == o || b + 1 == *o));
            assert_eq!(missing.collect::<Vec<_>>(), refused, "{base} byte {position}");
            assert!(refused.contains(&at), "{base} byte {position}: {damaged:?} {report:?}");
            assert!(refused.len() <= 4, "{base} byte {position}: {damaged:?}");
        }
    }
}

#[test]
fn a_flipped_bit_in_an_index_loses_no_batch() {
    let (mem_fs, entries) = synced();
    for base in [0, 24, 48] {
        let len = mem_fs.contents(index_path(base)).unwrap().len();
        for position in 0..len {
            let mem_fs = mem_fs.fork();
            mem_fs.flip(index_path(base), position as u64, (position % 8) as u8).unwrap();
            let (segments, _) = open_at(&mem_fs, 0, 60);
            assert_eq!(read_all(&segments), (bytes_of(&entries), vec![]), "{base} {position}");
            let found = only(segments.reader().find_by_timestamp(5, Offset(0), Offset(60)));
            let found = found.unwrap();
            assert_eq!(found.batch_header().base_offset, Offset(50), "{base} {position}");
        }
    }
}

#[test]
fn a_missing_or_truncated_index_is_rebuilt() {
    let (mem_fs, entries) = synced();
    for base in [0, 24, 48] {
        let path = index_path(base);
        let len = mem_fs.contents(&path).unwrap().len() as u64;
        for kept in (0..=len).map(|kept| kept.checked_sub(1)) {
            let mem_fs = mem_fs.fork();
            match kept {
                None => mem_fs.remove_file(Path::new(&path)).unwrap(),
                Some(kept) => {
                    let file = mem_fs.open(Path::new(&path), OpenMode::Write, Caching::Buffered);
                    file.unwrap().set_len(kept).unwrap();
                }
            }
            for _ in 0..2 {
                let (segments, _) = open_at(&mem_fs, 0, 60);
                assert_eq!(read_all(&segments), (bytes_of(&entries), vec![]), "{base} {kept:?}");
            }
        }
    }
}

#[test]
fn an_index_of_another_version_is_rebuilt() {
    let (mem_fs, entries) = synced();
    for base in [0, 48] {
        let mut header = crate::formats::index::file_header(Offset(base), true);
        header[5] = 9;
        let checksum = crc32c(&[&header[..28]]);
        header[28..].copy_from_slice(&checksum.to_be_bytes());
        let path = index_path(base);
        let index =
            mem_fs.open(Path::new(&path), OpenMode::Write, tidelog_journal::env::Caching::Buffered);
        index.unwrap().write_at(&[std::io::IoSlice::new(&header)], 0).unwrap();
        let (segments, _) = open_at(&mem_fs, 0, 60);
        assert_eq!(read_all(&segments), (bytes_of(&entries), vec![]));
        let ours = crate::formats::index::file_header(Offset(base), true);
        assert_eq!(mem_fs.contents(&path).unwrap()[..32], ours);
    }
}

#[test]
fn a_corrupt_leader_epoch_is_detected_even_in_the_smallest_log() {
    for (count, cut, refused) in [(30, 60, 0..4), (1, 2, 0..2), (2, 2, 0..2), (12, 10, 0..4)] {
        let mem_fs = MemFileSystem::new();
        filled(&mem_fs, &batches(0, count, 100)).truncate(Offset(cut)).unwrap();
        mem_fs.flip(log_path(0), 15, 0).unwrap();
        let (segments, _) = open_at(&mem_fs, 0, cut);
        assert_eq!(read_all(&segments).1, [refused], "{count} batches, cut to {cut}");
    }
}

#[test]
fn a_corrupt_leader_epoch_is_detected_when_its_index_entry_is_truncated() {
    let mem_fs = MemFileSystem::new();
    filled(&mem_fs, &batches(0, 12, 100));
    for (byte, refused) in [(15, vec![0..2]), (15 + 161, vec![0..2]), (100 + 161, vec![])] {
        // The index entry covers two batches. If the corrupt one is the batch being truncated, only
        // its own CRC can show that the other is intact.
        let mem_fs = mem_fs.fork();
        mem_fs.flip(log_path(0), byte, 0).unwrap();
        let cut = mem_fs.fork();
        open_at(&cut, 0, 24).0.truncate(Offset(2)).unwrap();
        for mem_fs in [mem_fs, cut] {
            assert_eq!(read_all(&open_at(&mem_fs, 0, 2).0).1, refused, "byte {byte}");
        }
    }
}

#[test]
fn a_corrupt_header_never_makes_a_truncation_remove_too_much() {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 12, 100);
    drop(filled(&mem_fs, &entries));
    let bits = (0..BATCH_HEADER_LEN as u64).flat_map(|byte| (0..8).map(move |bit| (byte, bit)));
    // Each index entry covers two batches, so the truncation splits the second entry.
    for ((byte, bit), holes_below) in bits.flat_map(|bit| [(bit, 0), (bit, 24)]) {
        let mem_fs = mem_fs.fork();
        mem_fs.flip(log_path(0), 2 * 161 + byte, bit).unwrap();
        let files = FileCache::new(Arc::new(mem_fs), 8);
        let (end, holes_below) = (Offset(24), Offset(holes_below));
        let opened =
            Segments::open_compacted(&files, Path::new(DIR), end, Offset(0), holes_below, CONFIG);
        let mut segments = opened.unwrap().0;
        // In the second round, the index no longer has an entry that covers the original header.
        for round in 0..2 {
            segments.truncate(Offset(6)).unwrap();
            segments.append(&entries[3..4]).unwrap();
            let (read, damaged) = read_all(&segments);
            let what = format!("bit {bit} of byte {byte}, holes below {holes_below}, cut {round}");
            assert!(read == [bytes_of(&entries[..2]), bytes_of(&entries[3..4])].concat(), "{what}");
            assert_eq!(damaged.into_iter().flatten().collect::<Vec<_>>(), [4, 5], "{what}");
        }
    }
}

#[test]
fn truncation_does_not_reindex_a_header_with_a_corrupt_last_offset() {
    let mem_fs = MemFileSystem::new();
    drop(filled(&mem_fs, &batches(0, 12, 10)));
    // Shrink the batch's last offset delta, so that its last offset would look like a compaction
    // hole.
    mem_fs.flip(log_path(0), 26, 0).unwrap();
    let (files, end) = (FileCache::new(Arc::new(mem_fs), 8), Offset(24));
    let opened = Segments::open_compacted(&files, Path::new(DIR), end, Offset(0), end, CONFIG);
    let mut segments = opened.unwrap().0;
    segments.truncate(Offset(4)).unwrap();
    assert_eq!(read_all(&segments), (Vec::new(), vec![0..4]));
}

/// Simulates a lost write, which leaves an older batch that is valid in itself where the new one
/// should be.
#[test]
fn stale_batches_left_by_a_lost_write_are_rejected() {
    let (mem_fs, _) = synced();
    let stale = bytes_of(&[batch(4, 2, 100, 99, 7)]);
    let position = 2 * 161;
    for (at, byte) in (position..).zip(&stale) {
        let was = mem_fs.contents(log_path(0)).unwrap()[at];
        for bit in (0..8).filter(|bit| (was ^ byte) & 1 << bit != 0) {
            mem_fs.flip(log_path(0), at as u64, bit).unwrap();
        }
    }
    let (segments, _) = open_at(&mem_fs, 0, 60);
    assert_eq!(read_all(&segments).1, [4..8]);
}

#[test]
fn a_shortened_last_segment_is_damage_and_appends_continue_after_it() {
    let mem_fs = MemFileSystem::new();
    let mut entries = batches(0, 29, 100);
    drop(filled(&mem_fs, &entries));
    let last = mem_fs.open(
        Path::new(&log_path(48)),
        OpenMode::Write,
        tidelog_journal::env::Caching::Buffered,
    );
    last.unwrap().set_len(4 * 161 + 30).unwrap();
    let (mut segments, report) = open_at(&mem_fs, 0, 58);
    assert_eq!(report.damaged, [Offset(56)..Offset(58)]);
    let more = batches(58, 3, 100);
    segments.append(&more).unwrap();
    segments.sync().unwrap();
    entries.remove(28);
    entries.extend(more);
    for _ in 0..2 {
        assert_eq!(read_all(&segments), (bytes_of(&entries), vec![56..58]));
        segments = open_at(&mem_fs, 0, 64).0;
    }
}

#[test]
fn the_rest_of_a_shortened_closed_segment_is_readable() {
    let (mem_fs, entries) = synced();
    let len = mem_fs.contents(log_path(24)).unwrap().len() as u64;
    for kept in 0..len {
        let mem_fs = mem_fs.fork();
        let path = log_path(24);
        let log =
            mem_fs.open(Path::new(&path), OpenMode::Write, tidelog_journal::env::Caching::Buffered);
        log.unwrap().set_len(kept).unwrap();
        let (segments, _) = open_at(&mem_fs, 0, 60);
        let (found, damaged) = read_report(&segments);
        for (offset, bytes) in &found {
            assert_eq!(*bytes, bytes_of(&entries[*offset as usize / 2..][..1]));
        }
        let refused: Vec<i64> = damaged.iter().flat_map(|range| range.clone()).collect();
        let missing = (0..60).filter(|o| !found.iter().any(|(b, _)| b == o || b + 1 == *o));
        assert_eq!(missing.collect::<Vec<_>>(), refused, "{kept} bytes");
        assert!(refused.contains(&47) && refused[0] >= 24, "{kept} bytes: {damaged:?}");
    }
}

#[test]
fn a_first_segment_that_is_missing_is_damage() {
    let (mem_fs, entries) = synced();
    mem_fs.remove_file(Path::new(&log_path(0))).unwrap();
    let (segments, report) = open_at(&mem_fs, 3, 60);
    assert_eq!(report.damaged, [Offset(3)..Offset(24)]);
    assert_eq!(read_all(&segments), (bytes_of(&entries[12..]), vec![3..24]));
}

#[test]
fn an_intact_index_is_not_rebuilt_when_the_next_segment_is_missing() {
    let (mem_fs, entries) = synced();
    mem_fs.remove_file(Path::new(&log_path(24))).unwrap();
    let faults = FaultFileSystem::new(Arc::new(mem_fs.clone()));
    let (segments, report) = open_with(Arc::new(faults.clone()), 0, 60, CONFIG);
    assert_eq!(report.damaged, [Offset(24)..Offset(48)], "its index was still there");
    let writes = faults.calls(Call::Write);
    let whole = [bytes_of(&entries[..12]), bytes_of(&entries[24..])].concat();
    assert_eq!(read_all(&segments), (whole, vec![24..48]));
    assert_eq!(faults.calls(Call::Write), writes, "no index was made anew");
}

#[test]
fn an_orphan_index_within_another_segments_range_is_not_damage() {
    let (mem_fs, entries) = synced();
    mem_fs.open(Path::new(&index_path(30)), OpenMode::CreateNew, Caching::Buffered).unwrap();
    let (segments, report) = open_at(&mem_fs, 0, 60);
    assert_eq!(report.damaged, []);
    assert_eq!(read_all(&segments), (bytes_of(&entries), vec![]));
}

#[test]
fn damage_is_attributed_to_a_file_unless_that_file_ends_with_its_index() {
    let path = |base| PathBuf::from(log_path(base));
    let gap = |base, after: Option<i64>| DamageLocation::Gap {
        missing: path(base),
        after: after.map(path),
    };
    for (base, kept_bytes, offset, expected) in [
        (0, None, 5, gap(5, None)),
        (24, None, 30, gap(24, Some(0))),
        (48, None, 48, gap(48, Some(24))),
        (24, Some(0), 24, DamageLocation::InFile(path(24))),
        (24, Some(4 * 161), 40, DamageLocation::InFile(path(24))),
        (48, Some(4 * 161 + 30), 56, DamageLocation::InFile(path(48))),
        (48, Some(4 * 161), 56, gap(56, Some(48))),
    ] {
        let (mem_fs, _) = synced();
        match kept_bytes {
            None => mem_fs.remove_file(&path(base)).unwrap(),
            Some(bytes) => {
                let log = mem_fs.open(&path(base), OpenMode::Write, Caching::Buffered);
                log.unwrap().set_len(bytes).unwrap();
            }
        }
        let (segments, _) = open_at(&mem_fs, 0, 60);
        let found = segments.reader().locate_damage(Path::new(DIR), Offset(offset));
        assert_eq!(found, expected, "{kept_bytes:?} bytes of {base}");
    }
}

#[test]
fn a_missing_segment_is_detected_after_an_untrimmed_one() {
    let (mem_fs, _) = synced();
    let (before, missing) = (PathBuf::from(log_path(0)), PathBuf::from(log_path(24)));
    mem_fs.open(&before, OpenMode::Write, Caching::Buffered).unwrap().set_len(10_000).unwrap();
    mem_fs.open(&before.with_extension("long"), OpenMode::CreateNew, Caching::Buffered).unwrap();
    mem_fs.remove_file(&missing).unwrap();
    let (segments, report) = open_at(&mem_fs, 0, 60);
    assert_eq!(report.damaged, [Offset(24)..Offset(48)]);
    let found = segments.reader().locate_damage(Path::new(DIR), Offset(24));
    assert_eq!(found, DamageLocation::Gap { missing, after: Some(before) });
}

#[test]
fn header_iteration_reports_damage_once_and_skips_it() {
    let (mem_fs, entries) = synced();
    mem_fs.flip(log_path(24), 3 * 161 + 100, 0).unwrap();
    let reader = open_at(&mem_fs, 0, 60).0.reader();
    let (good, bad): (Vec<_>, Vec<_>) = reader.headers_from(Offset(0)).partition(Result::is_ok);
    let good: Vec<_> = good.into_iter().map(|found| found.unwrap().0).collect();
    let batch_header = entries.iter().map(Entry::batch_header);
    assert_eq!(good, batch_header.filter(|f| f.base_offset != Offset(30)).collect::<Vec<_>>());
    let bad: Vec<_> = bad.into_iter().map(Result::unwrap_err).collect();
    assert!(
        matches!(&bad[..], [ReadError::Damaged { range }] if *range == (Offset(30)..Offset(32))),
        "{bad:?}"
    );
}

#[test]
fn intact_batches_survive_a_shortened_log_with_a_damaged_index() {
    let (mem_fs, entries) = synced();
    for base in [0_i64, 24, 48] {
        let (log, index) = (log_path(base), index_path(base));
        let log_bytes = mem_fs.contents(&log).unwrap().len() as u64;
        let index_bytes = mem_fs.contents(&index).unwrap().len() as u64;
        for kept in (0..log_bytes).step_by(97) {
            for damaged in (0..index_bytes).step_by(13) {
                let mem_fs = mem_fs.fork();
                let file =
                    mem_fs.open(Path::new(&log), OpenMode::Write, Caching::Buffered).unwrap();
                file.set_len(kept).unwrap();
                file.sync().unwrap();
                mem_fs.flip(&index, damaged, 3).unwrap();
                let (segments, _) = open_at(&mem_fs, 0, 60);
                let (found, _) = read_report(&segments);
                let whole = (base / 2) as usize + (kept / 161) as usize;
                let expected = entries[..whole].iter().map(|e| e.batch_header().base_offset.0);
                let case = format!("{base}: {kept} bytes, index damaged at {damaged}");
                let found: Vec<i64> = found.into_iter().map(|(offset, _)| offset).collect();
                let lost: Vec<i64> = expected.filter(|offset| !found.contains(offset)).collect();
                // Without a valid index entry there, the whole interval in which the file ends is
                // rejected.
                assert!(
                    lost.iter().all(|offset| *offset >= base + 2 * (kept as i64 / 161) - 4),
                    "{case}: lost {lost:?}"
                );
            }
        }
    }
}
