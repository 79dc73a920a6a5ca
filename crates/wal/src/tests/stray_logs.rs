//! Tests that a stray log is neither lost nor reported as damaged, whenever the power fails during
//! its rename.

use std::{path::Path, sync::Arc};

use tidelog_journal::env::{
    FileSystem,
    fault_injection::{Call, Fault, FaultFileSystem},
    mem::MemFileSystem,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{common::paths::partition_dir, tools::inspect::verify};

/// Returns the contents of all segment files, in any directory.
fn segments(mem: &MemFileSystem) -> Vec<u8> {
    let files = mem.files().into_iter();
    let segments = files.filter(|path| path.extension().is_some_and(|e| e == "log"));
    segments.flat_map(|path| mem.contents(path).unwrap()).collect()
}

/// Opens the node, and asserts that neither `verify` beforehand nor recovery finds damage.
fn open_intact(fs: &Arc<dyn FileSystem>) -> Node {
    assert_eq!(verify(fs, Path::new("/data")).unwrap().damage, []);
    let node = Node::open(fs, small_config()).unwrap();
    for found in &node.recovered.partitions {
        assert!(found.damaged.is_empty() && !found.suspect, "{found:?}");
    }
    node
}

/// Returns the file system of a killed node that has one batch in a segment.
fn one_segment() -> MemFileSystem {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, _) = node.log(0);
    node.append(&log, 1, 1500, 1);
    node.write().unwrap();
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    mem
}

/// Marks partition 0 as stray and runs the background threads until its id is free again. Returns
/// false on a power loss.
fn retire_as_stray(node: &mut Node) -> bool {
    node.wal.mark_log_stray(id(0)).unwrap();
    (0..3).all(|_| node.spill().is_ok() && node.remove().is_ok())
}

#[test]
#[ignore = "slow: crashes at every file system call"]
fn a_stray_log_is_intact_after_a_power_loss_at_any_call() {
    let mem = one_segment();
    let expected = segments(&mem);
    assert_eq!(expected.len(), 61 + 1500);
    for call in 1.. {
        for seed in 0..16 {
            let mem = mem.fork();
            let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
            let mut node = Node::open(&fs, small_config()).unwrap();
            mem.crash_at(mem.calls() + call);
            let is_done = retire_as_stray(&mut node);
            drop(node);
            // For even seeds, kill only the process first: the state that the next startup relies
            // on must survive the power loss.
            if seed % 2 == 0 {
                mem.kill();
                drop(open_intact(&fs));
            }
            mem.crash(seed);
            drop(open_intact(&fs));
            assert!(segments(&mem) == expected, "lost at call {call}, seed {seed}");
            if is_done && seed == 15 {
                return;
            }
        }
    }
}

#[test]
fn a_stray_rename_with_a_failed_sync_is_recognized_after_later_checkpoints() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    node.append(&node.log(0).0, 1, 1500, 1);
    node.write().unwrap();
    drop(node);
    mem.kill();
    // Spill after this restart, so that the log is due for a snapshot but has no observer to
    // provide one.
    let mut node = Node::open(&fs, small_config()).unwrap();
    node.append(&node.log(1).0, 1, 100, 1);
    node.write().unwrap();
    node.spill().unwrap();
    faults.inject(Fault::emfile(Call::SyncDir).on_path("topics"));
    node.wal.mark_log_stray(id(0)).unwrap();
    let before = node.wal.shared().queue.durable_sequence();
    for _ in 0..3 {
        node.spill().unwrap();
        node.write().unwrap();
    }
    assert!(faults.faults_triggered() > 1 && node.wal.shared().queue.durable_sequence() > before);
    faults.clear();
    drop(node);
    mem.kill();
    let node = open_intact(&fs);
    assert!(node.recovered.partitions.iter().all(|found| found.id == id(1)));
}

#[test]
fn an_old_stray_directory_does_not_mask_the_loss_of_a_later_log() {
    let mem = one_segment();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    assert!(retire_as_stray(&mut node));
    let (log, _) = node.log(0);
    node.append(&log, 3, 1500, 2);
    node.write().unwrap();
    node.spill().unwrap();
    drop((node, log));
    mem.kill();
    let dir = partition_dir(&small_config(), id(0));
    fs.list(&dir).unwrap().iter().for_each(|path| fs.remove_file(path).unwrap());
    fs.remove_dir(&dir).unwrap();
    let node = Node::open(&fs, small_config()).unwrap();
    let [found] = &node.recovered.partitions[..] else { panic!("one partition") };
    assert_eq!(found.damaged, [Offset(0)..Offset(3)]);
}
