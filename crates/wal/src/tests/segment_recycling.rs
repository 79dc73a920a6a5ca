//! Tests that segment files freed by retention are reused, and that their old contents are never
//! served.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tidelog_base::lock;
use tidelog_journal::env::{Caching, FileSystem, OpenMode, mem::MemFileSystem};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, LogSettings, WalConfig, tools::inspect::inspect};

/// Returns a config in which deleted files of any size are recycled.
fn config() -> WalConfig {
    WalConfig { reused_bytes_min: 1, ..small_config() }
}

/// A node with one partition that has a small `retention.bytes`.
struct Test {
    mem: MemFileSystem,
    node: Node,
    log: Log,
    observer: Arc<TestObserver>,
    batches: u64,
}

impl Test {
    fn new() -> Test {
        let mem = MemFileSystem::new();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        Test::open(&mem, Node::open(&fs, config()).unwrap(), 0)
    }

    fn open(mem: &MemFileSystem, node: Node, batches: u64) -> Test {
        let (log, observer) = node.log(0);
        let settings = LogSettings {
            segment_bytes: 2048,
            retention_bytes: 4096,
            file_delete_delay: Duration::ZERO,
            ..LogSettings::default()
        };
        node.wal.update_settings(id(0), settings);
        Test { mem: mem.clone(), node, log, observer, batches }
    }

    /// Appends `batches` batches of about 900 bytes, spilling after each.
    fn append(&mut self, batches: u64) {
        for _ in 0..batches {
            self.batches += 1;
            self.node.append(&self.log, 1, 900, self.batches);
            while self.log.durable_end_offset() < self.log.log_end_offset() {
                self.node.steppers.preallocator.step().unwrap();
                self.node.write().unwrap();
            }
            *lock(&self.observer.high_watermark) = self.log.log_end_offset();
            self.node.spill().unwrap();
        }
    }

    /// Runs retention and then the remover.
    fn retain(&mut self) {
        self.node.retain(0).unwrap();
        self.node.remove().unwrap();
    }

    fn files(&self, extension: &str) -> Vec<PathBuf> {
        let is_one = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
        self.mem.files().into_iter().filter(is_one).collect()
    }

    /// Returns the size of the newest segment's file.
    fn newest_bytes(&self) -> usize {
        let newest = self.files("log").pop().expect("there are segments");
        self.mem.contents(newest).unwrap().len()
    }
}

#[test]
fn a_freed_file_is_reused_and_trimmed_when_its_segment_closes() {
    let mut test = Test::new();
    test.append(8);
    test.retain();
    let recycled = test.files("deleted").len();
    assert!(recycled > 0, "it waits to be written again");
    test.append(1);
    assert_eq!(test.files("deleted").len(), recycled - 1);
    assert!(test.newest_bytes() > 1500, "behind the batch lies what was there before");
    let newest = test.files("log").pop().unwrap();
    test.append(2);
    assert_ne!(test.files("log").last(), Some(&newest), "the next segment was begun");
    assert_eq!(test.mem.contents(&newest).unwrap().len(), 2 * (900 + 61));
}

#[test]
fn the_old_contents_of_a_recycled_file_are_never_served() {
    for seed in 0..20 {
        let mut test = Test::new();
        for _ in 0..6 {
            test.append(3 + seed % 4);
            test.retain();
        }
        let start = test.log.log_start_offset();
        let expected = read_all(&mut test.node, &test.log, start);
        let Test { mem, node, log, observer, batches } = test;
        drop((node, log, observer));
        mem.crash(seed);
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut test = Test::open(&mem, Node::open(&fs, config()).unwrap(), batches);
        assert_eq!(test.log.log_start_offset(), start);
        assert_eq!(read_all(&mut test.node, &test.log, start), expected);
        assert!(test.newest_bytes() <= 2048, "the start cut it to its batches");
        test.append(4);
        let all = read_all(&mut test.node, &test.log, start);
        assert_eq!(all[..expected.len()], expected);
        assert_eq!(test.log.log_end_offset(), Offset(test.batches as i64));
    }
}

#[test]
fn a_file_that_a_backup_reads_keeps_its_bytes() {
    let mut test = Test::new();
    test.append(8);
    let oldest = test.files("log").remove(0);
    let backup = test.mem.open(&oldest, OpenMode::Read, Caching::Buffered).unwrap();
    let read_bytes = |file: &dyn tidelog_journal::env::File| {
        let mut bytes = vec![0; 1900];
        tidelog_journal::env::read_exact_at(file, &mut bytes, 0).unwrap();
        bytes
    };
    let expected = read_bytes(&*backup);
    test.retain();
    test.append(6);
    assert_eq!(read_bytes(&*backup), expected);
}

#[test]
fn inspect_counts_the_files_that_no_partition_needs() {
    let mut test = Test::new();
    test.append(8);
    test.retain();
    let fs: Arc<dyn FileSystem> = Arc::new(test.mem.clone());
    let bytes = |path: &PathBuf| test.mem.contents(path).unwrap().len() as u64;
    let deleted: u64 = test.files("deleted").iter().map(bytes).sum();
    assert!(deleted > 0);
    assert_eq!(inspect(&fs, &config().dir).unwrap().unneeded_bytes, deleted);
}
