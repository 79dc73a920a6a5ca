//! Tests of unreadable disk blocks: reads of their batches fail, and the log stays usable.

use super::*;

const PAGE: u64 = 4096;
/// Two layouts, as (config, batch count, batch bytes): one with a small index, and one whose index
/// spans several blocks.
const LAYOUTS: [(SegmentsConfig, i64, usize); 2] =
    [(config(20_000, 3000), 45, 900), (config(60_000, 1), 700, 100)];

fn open(mem_fs: &MemFileSystem, end: i64, config: SegmentsConfig) -> Segments {
    open_with(Arc::new(mem_fs.clone()), 0, end, config).0
}

/// Checks the served batches byte for byte against `entries`, and returns the offsets reported as
/// damaged.
fn damaged_offsets(segments: &Segments, entries: &[Entry]) -> Vec<i64> {
    let (bytes, damaged) = read_all(segments);
    let refused: Vec<i64> = damaged.iter().flat_map(|range| range.clone()).collect();
    let is_served = |entry: &&Entry| !refused.contains(&entry.batch_header().base_offset.0);
    let served: Vec<Entry> = entries.iter().filter(is_served).cloned().collect();
    assert!(bytes == bytes_of(&served), "others than those that are refused: {refused:?}");
    refused
}

#[test]
#[ignore = "slow: damages every block in turn"]
fn the_log_stays_usable_whichever_block_is_unreadable() {
    for (config, count, bytes) in LAYOUTS {
        let mem_fs = MemFileSystem::new();
        let (mut entries, end) = (batches(0, count, bytes), 2 * count);
        let mut segments = open(&mem_fs, 0, config);
        segments.append(&entries).unwrap();
        segments.sync().unwrap();
        entries.extend(batches(end, 3, 50));
        for path in mem_fs.files() {
            let len = mem_fs.contents(&path).unwrap().len() as u64;
            let is_index = path.extension().is_some_and(|extension| extension == "seek");
            for position in (0..len).step_by(PAGE as usize) {
                let case = format!("{} at {position}", path.display());
                let mem_fs = mem_fs.fork();
                mem_fs.lose_page(&path, position).unwrap();
                let mut segments = open(&mem_fs, end, config);
                let lost = damaged_offsets(&segments, &entries[..count as usize]);
                assert_eq!(lost.is_empty(), is_index, "{case}: {lost:?}");
                let most =
                    (PAGE + 2 * u64::from(config.index_interval_bytes)) / (61 + bytes as u64);
                assert!(lost.len() as u64 <= 2 * (most + 4), "{case}: {lost:?}");
                segments.append(&entries[count as usize..]).unwrap();
                segments.sync().unwrap();
                for _ in 0..2 {
                    assert_eq!(damaged_offsets(&segments, &entries), lost, "{case}");
                    mem_fs.kill();
                    segments = open(&mem_fs, end + 6, config);
                }
            }
        }
    }
}

#[test]
fn a_segment_with_an_unreadable_last_block_is_not_appended_to() {
    let (config, count, bytes) = LAYOUTS[0];
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, count, bytes);
    let mut segments = open(&mem_fs, 0, config);
    segments.append(&entries).unwrap();
    segments.sync().unwrap();
    assert_eq!(names(&mem_fs).len(), 6);
    let last = mem_fs.contents(log_path(80)).unwrap().len() as u64 - 1;
    for path in [log_path(80), index_path(80)] {
        let mem_fs = mem_fs.fork();
        let mut segments = open(&mem_fs, 90, config);
        // Lose the block after opening, because opening would rebuild the index.
        mem_fs.lose_page(&path, if path.ends_with("log") { last } else { 0 }).unwrap();
        segments.append(&batches(90, 1, 50)).unwrap();
        let lost = segments.take_unreadable_end().expect("it is told");
        let offsets = path.ends_with("log").then_some(Offset(88)..Offset(90));
        assert_eq!(lost, UnreadableEnd { file: path.into(), offsets });
        segments.append(&batches(92, 1, 50)).unwrap();
        assert_eq!(segments.take_unreadable_end(), None, "once");
        let logs = names(&mem_fs).into_iter().filter(|name| name.ends_with(".log"));
        assert_eq!(logs.max(), Some(format!("{:020}.log", 90)));
    }
}

#[test]
fn truncation_works_wherever_a_block_is_unreadable() {
    let (config, count, bytes) = LAYOUTS[0];
    let mem_fs = MemFileSystem::new();
    let entries = batches(0, count, bytes);
    let mut segments = open(&mem_fs, 0, config);
    segments.append(&entries).unwrap();
    segments.sync().unwrap();
    let last = mem_fs.contents(log_path(80)).unwrap().len() as u64;
    for position in (0..last).step_by(PAGE as usize) {
        for to in (0..count).map(|n| 2 * n) {
            let mem_fs = mem_fs.fork();
            mem_fs.lose_page(log_path(80), position).unwrap();
            mem_fs.lose_page(log_path(40), position).unwrap();
            let mut segments = open(&mem_fs, 2 * count, config);
            segments.truncate(Offset(to)).unwrap();
            let mut expected = entries[..to as usize / 2].to_vec();
            expected.extend(batches(to, 4, 700));
            segments.append(&expected[to as usize / 2..]).unwrap();
            segments.sync().unwrap();
            let lost = damaged_offsets(&segments, &expected);
            assert!(lost.iter().all(|offset| *offset < to), "cut to {to}: {lost:?}");
            mem_fs.crash(to as u64);
            let segments = open(&mem_fs, to + 8, config);
            assert_eq!(damaged_offsets(&segments, &expected), lost, "cut to {to}");
        }
    }
}

#[test]
fn a_file_deleted_at_runtime_is_damage_and_the_rest_stays_usable() {
    for path in [log_path(0), log_path(24), log_path(48), index_path(24), index_path(48)] {
        let mem_fs = MemFileSystem::new();
        let entries = batches(0, 30, 100);
        drop(filled(&mem_fs, &entries));
        let (mut segments, _) = open_at(&mem_fs, 0, 60);
        mem_fs.remove_file(Path::new(&path)).unwrap();
        let more = [entries, batches(60, 3, 100)].concat();
        segments.append(&more).unwrap();
        let expected: Vec<i64> = match path {
            _ if path.ends_with("seek") => vec![],
            path => [0, 24, 48]
                .into_iter()
                .filter(|base| path == log_path(*base))
                .flat_map(|base| base..(base + 24).min(60))
                .collect(),
        };
        assert_eq!(damaged_offsets(&segments, &more), expected);
        segments.drop_below(Offset(66), Duration::ZERO).unwrap();
    }
}

#[test]
fn a_transient_read_error_is_not_permanent_damage() {
    let mem_fs = MemFileSystem::new();
    let fs = FaultFileSystem::new(Arc::new(mem_fs.clone()));
    let entries = batches(0, 30, 100);
    drop(filled(&mem_fs, &entries));
    fs.inject(Fault::eio(Call::Read).on_path(".log"));
    let (segments, _) = open_with(Arc::new(fs.clone()), 0, 60, CONFIG);
    assert_eq!(damaged_offsets(&segments, &entries).len(), 60);
    fs.clear();
    let (segments, report) = open_with(Arc::new(fs.clone()), 0, 60, CONFIG);
    assert_eq!((damaged_offsets(&segments, &entries), report), (vec![], SegmentsReport::default()));
}
