//! The disk cannot read a block: what it held is refused, and the log goes on.

use super::*;

const PAGE: u64 = 4096;
/// Segments of five blocks, and of two blocks with an index of three.
const KINDS: [(SegmentsConfig, i64, usize); 2] =
    [(config(20_000, 3000), 45, 900), (config(60_000, 1), 700, 100)];

fn open(machine: &MemFileSystem, end: i64, config: SegmentsConfig) -> Segments {
    open_with(Arc::new(machine.clone()), 0, end, config).0
}

/// Compares what is served, byte for byte; returns the offsets that are refused.
fn refused(segments: &Segments, entries: &[Entry]) -> Vec<i64> {
    let (bytes, damaged) = read_all(segments);
    let refused: Vec<i64> = damaged.iter().flat_map(|range| range.clone()).collect();
    let is_served = |entry: &&Entry| !refused.contains(&entry.facts().base_offset.0);
    let served: Vec<Entry> = entries.iter().filter(is_served).cloned().collect();
    assert!(bytes == bytes_of(&served), "others than those that are refused: {refused:?}");
    refused
}

#[test]
fn any_block_may_be_lost_and_the_log_goes_on() {
    for (config, count, bytes) in KINDS {
        let machine = MemFileSystem::new();
        let (mut entries, end) = (batches(0, count, bytes), 2 * count);
        let mut segments = open(&machine, 0, config);
        segments.append(&entries).unwrap();
        segments.sync().unwrap();
        entries.extend(batches(end, 3, 50));
        for path in machine.files() {
            let len = machine.contents(&path).unwrap().len() as u64;
            let is_index = path.extension().is_some_and(|extension| extension == "seek");
            for position in (0..len).step_by(PAGE as usize) {
                let case = format!("{} at {position}", path.display());
                let machine = machine.fork();
                machine.lose_page(&path, position).unwrap();
                let mut segments = open(&machine, end, config);
                let lost = refused(&segments, &entries[..count as usize]);
                assert_eq!(lost.is_empty(), is_index, "{case}: {lost:?}");
                let most =
                    (PAGE + 2 * u64::from(config.index_interval_bytes)) / (61 + bytes as u64);
                assert!(lost.len() as u64 <= 2 * (most + 4), "{case}: {lost:?}");
                segments.append(&entries[count as usize..]).unwrap();
                segments.sync().unwrap();
                for _ in 0..2 {
                    assert_eq!(refused(&segments, &entries), lost, "{case}");
                    machine.kill();
                    segments = open(&machine, end + 6, config);
                }
            }
        }
    }
}

#[test]
fn a_segment_whose_last_block_is_lost_is_not_continued() {
    let (config, count, bytes) = KINDS[0];
    let machine = MemFileSystem::new();
    let entries = batches(0, count, bytes);
    let mut segments = open(&machine, 0, config);
    segments.append(&entries).unwrap();
    segments.sync().unwrap();
    assert_eq!(names(&machine).len(), 6);
    let last = machine.contents(log_path(80)).unwrap().len() as u64 - 1;
    for path in [log_path(80), index_path(80)] {
        let machine = machine.fork();
        let mut segments = open(&machine, 90, config);
        // A start would make the index anew.
        machine.lose_page(&path, if path.ends_with("log") { last } else { 0 }).unwrap();
        segments.append(&batches(90, 1, 50)).unwrap();
        let lost = segments.take_lost_end().expect("it is told");
        let offsets = path.ends_with("log").then_some(Offset(88)..Offset(90));
        assert_eq!(lost, LostEnd { file: path.into(), offsets });
        segments.append(&batches(92, 1, 50)).unwrap();
        assert_eq!(segments.take_lost_end(), None, "once");
        let logs = names(&machine).into_iter().filter(|name| name.ends_with(".log"));
        assert_eq!(logs.max(), Some(format!("{:020}.log", 90)));
    }
}

#[test]
fn a_log_is_cut_wherever_a_block_is_lost() {
    let (config, count, bytes) = KINDS[0];
    let machine = MemFileSystem::new();
    let entries = batches(0, count, bytes);
    let mut segments = open(&machine, 0, config);
    segments.append(&entries).unwrap();
    segments.sync().unwrap();
    let last = machine.contents(log_path(80)).unwrap().len() as u64;
    for position in (0..last).step_by(PAGE as usize) {
        for to in (0..count).map(|n| 2 * n) {
            let machine = machine.fork();
            machine.lose_page(log_path(80), position).unwrap();
            machine.lose_page(log_path(40), position).unwrap();
            let mut segments = open(&machine, 2 * count, config);
            segments.cut(Offset(to)).unwrap();
            let mut expected = entries[..to as usize / 2].to_vec();
            expected.extend(batches(to, 4, 700));
            segments.append(&expected[to as usize / 2..]).unwrap();
            segments.sync().unwrap();
            let lost = refused(&segments, &expected);
            assert!(lost.iter().all(|offset| *offset < to), "cut to {to}: {lost:?}");
            machine.crash(to as u64);
            let segments = open(&machine, to + 8, config);
            assert_eq!(refused(&segments, &expected), lost, "cut to {to}");
        }
    }
}

#[test]
fn a_file_that_is_gone_is_damage_while_the_log_runs_and_the_rest_goes_on() {
    for path in [log_path(0), log_path(24), log_path(48), index_path(24), index_path(48)] {
        let machine = MemFileSystem::new();
        let entries = batches(0, 30, 100);
        drop(filled(&machine, &entries));
        let (mut segments, _) = open_at(&machine, 0, 60);
        machine.remove_file(Path::new(&path)).unwrap();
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
        assert_eq!(refused(&segments, &more), expected);
        segments.drop_below(Offset(66), Duration::ZERO).unwrap();
    }
}

#[test]
fn a_transient_fault_is_no_damage_for_ever() {
    let machine = MemFileSystem::new();
    let fs = FaultFileSystem::new(Arc::new(machine.clone()));
    let entries = batches(0, 30, 100);
    drop(filled(&machine, &entries));
    fs.inject(Fault::eio(Call::Read).on_path(".log"));
    let (segments, _) = open_with(Arc::new(fs.clone()), 0, 60, CONFIG);
    assert_eq!(refused(&segments, &entries).len(), 60);
    fs.clear();
    let (segments, report) = open_with(Arc::new(fs.clone()), 0, 60, CONFIG);
    assert_eq!((refused(&segments, &entries), report), (vec![], SegmentsReport::default()));
}
