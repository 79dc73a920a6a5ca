//! Tests that a compacted segment replaces the old segments atomically, despite crashes and a full
//! disk.

use tidelog_journal::env::{
    fault_injection::{Call, Fault, FaultFileSystem},
    read_exact_at,
};

use super::*;

/// Returns the batches that a simulated compaction of `entries` keeps: every third, and the last.
fn kept(entries: &[Entry]) -> Vec<Entry> {
    let last = entries.len() - 1;
    let stays = |at: &usize| at % 3 == 1 || *at == last;
    (0..entries.len()).filter(stays).map(|at| entries[at].clone()).collect()
}

/// Returns the batches of `entries` whose base offsets are in `base..end`.
fn within(entries: &[Entry], base: i64, end: i64) -> Vec<Entry> {
    let inside = |entry: &&Entry| (base..end).contains(&entry.batch_header().base_offset.0);
    entries.iter().filter(inside).cloned().collect()
}

fn prepare(
    segments: &Segments,
    base: i64,
    end: i64,
    left: &[Entry],
) -> Result<CompactedSegment, SegmentError> {
    let (files, dir) = (&segments.files, &segments.dir);
    let mut writer = CompactedWriter::create(files, dir, Offset(base), Offset(end), 300)?;
    left.iter().try_for_each(|entry| writer.add(entry.clone()))?;
    writer.finish()
}

fn replace(
    segments: &mut Segments,
    base: i64,
    end: i64,
    left: &[Entry],
) -> Result<bool, SegmentError> {
    let compacted = prepare(segments, base, end, left)?;
    segments.replace(compacted, Duration::ZERO)
}

fn reopen(mem_fs: &MemFileSystem, end: i64, holes_below: i64) -> (Segments, SegmentsReport) {
    let files = FileCache::new(Arc::new(mem_fs.clone()), 4);
    let (dir, end, holes_below) = (Path::new(DIR), Offset(end), Offset(holes_below));
    Segments::open_compacted(&files, dir, end, Offset(0), holes_below, CONFIG).unwrap()
}

fn bases(mem_fs: &MemFileSystem) -> Vec<i64> {
    let logs = names(mem_fs).into_iter().filter(|name| name.ends_with(".log"));
    logs.map(|name| name[..20].parse().unwrap()).collect()
}

#[test]
fn paced_compaction_output_is_synced_before_it_is_finished() {
    let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let files = FileCache::new(Arc::new(faults.clone()), 4);
    let mut writer =
        CompactedWriter::create(&files, Path::new(""), Offset(0), Offset(1000), 300).unwrap();
    for entry in batches(0, 20, 10_000) {
        writer.add(entry).unwrap();
        writer.pace(50_000).unwrap();
    }
    let syncs = faults.calls(Call::Sync);
    assert!((writer.bytes() / 100_000..=writer.bytes() / 50_000).contains(&syncs) && syncs > 0);
}

#[test]
fn a_read_in_a_hole_returns_the_next_batch() {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 60, 100);
    let mut segments = filled(&mem_fs, &entries);
    let (base, end) = (bases(&mem_fs)[0], bases(&mem_fs)[3]);
    let left = kept(&within(&entries, base, end));
    assert!(replace(&mut segments, base, end, &left).unwrap());
    let rest = within(&entries, end, i64::MAX);
    let expected: Vec<Entry> = left.iter().chain(&rest).cloned().collect();
    let all_ends = segments.end_offset();
    for run in 0..2 {
        assert_eq!(read_all(&segments), (bytes_of(&expected), vec![]), "life {run}");
        let reader = segments.reader();
        for offset in 0..all_ends.0 {
            let found = reader.read(Offset(offset), all_ends, 1, true).unwrap().concat();
            let next = expected.iter().find(|e| e.batch_header().next_offset().0 > offset).unwrap();
            assert_eq!(found, bytes_of(std::slice::from_ref(next)), "from {offset}");
            let ends = expected.iter().map(|e| e.batch_header().next_offset().0);
            let boundary = ends.filter(|end| *end <= offset).last().unwrap_or(0);
            assert_eq!(reader.batch_boundary(Offset(offset)).unwrap(), Offset(boundary));
        }
        let last = expected.last().unwrap();
        let found = only(reader.find_max_timestamp(None, Offset(0), all_ends)).unwrap();
        let same_time = expected
            .iter()
            .find(|e| e.batch_header().max_timestamp == last.batch_header().max_timestamp);
        assert_eq!(Some(&found), same_time);
        assert_eq!(segments.bytes(), bytes_of(&expected).len() as u64);
        drop(segments);
        mem_fs.crash(run);
        let report;
        (segments, report) = reopen(&mem_fs, all_ends.0, end);
        assert_eq!(report, SegmentsReport::default());
    }
}

#[test]
fn a_reader_with_an_old_segment_open_can_still_read_it() {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 60, 100);
    let mut segments = filled(&mem_fs, &entries);
    let reader = segments.reader();
    let old = reader.view().segments[0].clone();
    let file = segments.files.read(old.log_id, &old.log).unwrap();
    let (base, end) = (bases(&mem_fs)[0], bases(&mem_fs)[2]);
    let left = kept(&within(&entries, base, end));
    assert!(replace(&mut segments, base, end, &left).unwrap());
    let mut bytes = vec![0; entries[0].len()];
    read_exact_at(&*file, &mut bytes, 0).unwrap();
    assert_eq!(bytes, bytes_of(&entries[..1]));
    let from_new = reader.read(Offset(base), segments.end_offset(), 1, true).unwrap().concat();
    assert_eq!(from_new, bytes_of(&left[..1]));
}

#[test]
fn active_or_deleted_segments_are_not_replaced() {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 60, 100);
    let mut segments = filled(&mem_fs, &entries);
    let all = bases(&mem_fs);
    let last = all[all.len() - 1];
    let (first, second) = (all[0], all[1]);
    let everything = bytes_of(&entries);
    let to_the_end = kept(&within(&entries, last, i64::MAX));
    let end = segments.end_offset().0;
    assert!(!replace(&mut segments, last, end, &to_the_end).unwrap(), "the active segment");
    assert_eq!(read_all(&segments), (everything, vec![]));
    let prepared = prepare(&segments, first, second, &kept(&within(&entries, first, second)));
    segments.drop_below(Offset(second), Duration::ZERO).unwrap();
    assert!(!segments.replace(prepared.unwrap(), Duration::ZERO).unwrap(), "dropped meanwhile");
    assert_eq!(read_all(&segments).0, bytes_of(&within(&entries, second, i64::MAX)));
    assert!(names(&mem_fs).iter().all(|name| !name.ends_with("cleaned")), "{:?}", names(&mem_fs));
}

#[test]
fn a_log_truncated_in_its_compacted_range_can_be_appended_to() {
    let entries = batches(0, 60, 100);
    for to in 0..40 {
        let mem_fs = MemFileSystem::new();
        let mut segments = filled(&mem_fs, &entries);
        let (base, end) = (bases(&mem_fs)[0], bases(&mem_fs)[4]);
        let left = kept(&within(&entries, base, end));
        assert!(replace(&mut segments, base, end, &left).unwrap());
        let to = segments.reader().batch_boundary(Offset(to)).unwrap();
        segments.truncate(to).unwrap();
        let more = batches(to.0, 9, 120);
        segments.append(&more).unwrap();
        segments.sync().unwrap();
        let below = left.iter().filter(|e| e.batch_header().next_offset() <= to).cloned();
        let expected: Vec<Entry> = below.chain(more).collect();
        assert_eq!(read_all(&segments), (bytes_of(&expected), vec![]), "{to}");
        let log_end = segments.end_offset().0;
        drop(segments);
        mem_fs.crash(1);
        let (segments, report) = reopen(&mem_fs, log_end, to.0);
        assert_eq!(report, SegmentsReport::default(), "{to}");
        assert_eq!(read_all(&segments), (bytes_of(&expected), vec![]), "{to}");
    }
}

/// Runs three swaps with a power loss at call number `crash_at`, then reopens and checks the
/// segments. Returns the number of calls made, or a description of the violation.
fn crashed(crash_at: u64, seed: u64, left_out: Option<Fault>) -> Result<u64, String> {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 60, 100);
    drop(filled(&mem_fs, &entries));
    let (faults, end) =
        (FaultFileSystem::new(Arc::new(mem_fs.clone())), entries[59].batch_header());
    let (mut segments, _) = open_with(Arc::new(faults.clone()), 0, end.next_offset().0, CONFIG);
    left_out.iter().for_each(|fault| faults.inject(fault.clone()));
    let all = bases(&mem_fs);
    let end = segments.end_offset().0;
    let first = (all[0], all[3], kept(&within(&entries, all[0], all[3])));
    let second = (all[3], all[4], kept(&within(&entries, all[3], all[4])));
    let again = (all[0], all[4], kept(&[first.2.clone(), second.2.clone()].concat()));
    let rounds = [&first, &second, &again];
    let rest = within(&entries, all[4], i64::MAX);
    let start = mem_fs.calls();
    mem_fs.crash_at(start + crash_at);
    for (base, end, left) in rounds {
        if replace(&mut segments, *base, *end, left).is_err() {
            break;
        }
    }
    let calls = mem_fs.calls() - start;
    drop(segments);
    for run in 0..3 {
        mem_fs.crash(seed + run);
        if run < 2 {
            mem_fs.crash_at(mem_fs.calls() + 1 + (seed / 2 + run) % 12);
        }
        let files = FileCache::new(Arc::new(mem_fs.clone()), 4);
        let (dir, holes) = (Path::new(DIR), Offset(all[4]));
        let opened = Segments::open_compacted(&files, dir, Offset(end), Offset(0), holes, CONFIG);
        if mem_fs.is_off() {
            continue;
        }
        mem_fs.crash_at(u64::MAX);
        let (segments, report) = opened.map_err(|error| error.to_string())?;
        if report != SegmentsReport::default() {
            return Err(format!("{report:?} {:?}", mem_fs.files()));
        }
        let has_index = |base: &i64| mem_fs.exists(Path::new(&index_path(*base))).unwrap();
        if left_out.is_none() && !bases(&mem_fs).iter().all(has_index) {
            return Err(format!("an index is missing: {:?}", mem_fs.files()));
        }
        let (bytes, damaged) = read_all(&segments);
        let old = [within(&entries, all[0], all[3]), within(&entries, all[3], all[4])];
        let allowed = [
            [old[0].clone(), old[1].clone()].concat(),
            [first.2.clone(), old[1].clone()].concat(),
            [first.2.clone(), second.2.clone()].concat(),
            again.2.clone(),
        ];
        let found = allowed.iter().any(|l| bytes == bytes_of(&[&l[..], &rest].concat()));
        if !found || !damaged.is_empty() {
            return Err(format!("a mixture, damaged {damaged:?}"));
        }
    }
    Ok(calls)
}

fn any_crash(left_out: Option<&Fault>) -> Result<(), String> {
    let calls = crashed(u64::MAX / 2, 0, left_out.cloned())?;
    assert!(calls > 30, "{calls} calls");
    for crash_at in 1..=calls {
        for seed in 0..40 {
            crashed(crash_at, seed, left_out.cloned())
                .map_err(|what| format!("{crash_at} {seed}: {what}"))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "slow: crashes at every file system call"]
fn a_crash_at_any_call_leaves_the_old_segments_or_the_new_one() {
    any_crash(None).unwrap();
}

#[test]
fn omitting_any_sync_of_a_swap_breaks_atomicity_in_some_crash() {
    // The directory is synced four times: for each `*.swap` file, for the removal of the old
    // segments, and for the final names.
    let of_dir = || Fault::skipped(Call::SyncDir).interval(3);
    for (what, left_out) in [
        ("the compacted segment", Fault::skipped(Call::Sync).on_path(".cleaned")),
        ("the intent", of_dir().after(1)),
        ("that the old segments went", of_dir().after(2)),
    ] {
        let broken = std::panic::catch_unwind(|| any_crash(Some(&left_out)));
        assert!(!matches!(broken, Ok(Ok(()))), "{what} need not be durable");
    }
}

/// The power fails between the two renames to `*.swap`, while the old segment has no index.
#[test]
fn an_uncommitted_swap_index_is_not_used_for_the_old_segment() {
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, 60, 100);
    let segments = filled(&mem_fs, &entries);
    let (base, end) = (bases(&mem_fs)[0], bases(&mem_fs)[1]);
    let prepared = prepare(&segments, base, end, &kept(&within(&entries, base, end)));
    drop((prepared.unwrap(), segments));
    let path = |kind: &str| PathBuf::from(format!("{DIR}/{base:020}-{end:020}.seek.{kind}"));
    mem_fs.rename(&path("cleaned"), &path("swap")).unwrap();
    mem_fs.remove_file(Path::new(&index_path(base))).unwrap();
    mem_fs.kill();
    let (segments, report) = reopen(&mem_fs, entries[59].batch_header().next_offset().0, 0);
    assert_eq!(report, SegmentsReport::default());
    assert_eq!(read_all(&segments), (bytes_of(&entries), vec![]));
    assert!(names(&mem_fs).iter().all(|name| !name.contains('-')), "{:?}", names(&mem_fs));
}

#[test]
fn a_full_disk_during_a_swap_leaves_the_log_unchanged() {
    let entries = batches(0, 60, 100);
    for spare in [0, 100, 700, 1500, 4000] {
        let mem_fs = MemFileSystem::new();
        let mut segments = filled(&mem_fs, &entries);
        let (base, end) = (bases(&mem_fs)[0], bases(&mem_fs)[3]);
        let left = kept(&within(&entries, base, end));
        mem_fs.set_capacity(u64::MAX - 1);
        let free = mem_fs.free_bytes(Path::new("")).unwrap();
        mem_fs.set_capacity(u64::MAX - 1 - free + spare);
        match replace(&mut segments, base, end, &left) {
            Ok(done) => assert!(done && spare == 4000, "{spare}"),
            Err(SegmentError::DiskFull { .. }) => {
                assert_eq!(read_all(&segments), (bytes_of(&entries), vec![]), "{spare}");
            }
            Err(error) => panic!("{error}"),
        }
        mem_fs.set_capacity(u64::MAX);
        assert!(replace(&mut segments, base, end, &left).unwrap() || spare == 4000);
        let expected = [left, within(&entries, end, i64::MAX)].concat();
        assert_eq!(read_all(&segments), (bytes_of(&expected), vec![]), "{spare}");
    }
}
