//! Tests that damage one part of the WAL's files at a time, and check that nothing else is lost.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::BLOCK_BYTES,
    env::{
        Caching, FileSystem, OpenMode,
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
        write_all_at,
    },
};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, formats::frame::FRAME_HEADER_BYTES, threads::Step};

const PARTITIONS: i32 = 3;

/// Runs a node that writes to each partition in turn, spills nothing, and crashes while idle.
/// Returns its file system, each partition's contents, and the WAL files.
fn killed() -> (MemFileSystem, Vec<Vec<u8>>, Vec<PathBuf>) {
    let mem = MemFileSystem::new();
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let logs: Vec<Log> = (0..PARTITIONS).map(|partition| node.log(partition).0).collect();
    for tag in 0..6 {
        for log in &logs {
            node.append(log, 1, 300, tag);
            node.append(log, 1, 50, tag);
        }
        run_until_idle(&mut node);
    }
    let contents = logs.iter().map(|log| read_all(&mut node, log, Offset(0))).collect();
    let files = node.wal.shared().pool.live_files();
    assert!(files.len() > 2, "one damaged file is one of several");
    let files = files.iter().map(|file| file.path.clone()).collect();
    drop((node, logs));
    mem.crash(1);
    (mem, contents, files)
}

/// Steps the writer and preallocator until an idle frame has marked everything as durable.
fn run_until_idle(node: &mut Node) {
    while node.steppers.writer.step().unwrap() != Step::Idle
        || node.steppers.preallocator.step().unwrap() != Step::Idle
    {}
}

fn open(mem: &MemFileSystem) -> Node {
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    Node::open(&fs, small_config()).expect("damage does not stop a start")
}

fn read_partitions(node: &mut Node) -> Vec<Vec<u8>> {
    (0..PARTITIONS)
        .map(|partition| {
            let (log, _) = node.log(partition);
            read_all(node, &log, Offset(0))
        })
        .collect()
}

fn zero(mem: &MemFileSystem, path: &Path, position: u64, bytes: usize) {
    let file = mem.open(path, OpenMode::Write, Caching::Buffered).unwrap();
    let zeros = vec![0; bytes];
    write_all_at(&*file, &mut [std::io::IoSlice::new(&zeros)], position).unwrap();
    file.sync().unwrap();
}

#[test]
fn a_wal_file_with_a_lost_first_block_loses_no_record() {
    let (mem, expected, files) = killed();
    for path in files {
        let mem = mem.fork();
        zero(&mem, &path, 0, BLOCK_BYTES as usize);
        let mut node = open(&mem);
        assert_eq!(read_partitions(&mut node), expected);
        assert_eq!(node.recovered.torn_tail, None);
        drop(node);
        mem.crash(2);
        // Recovery rewrote the file's header, so the list of files can be lost next.
        mem.remove_file(Path::new("/data/wal/files")).unwrap();
        assert_eq!(read_partitions(&mut open(&mem)), expected);
    }
}

#[test]
fn a_flipped_bit_in_any_frame_header_loses_nothing() {
    let (mem, expected, files) = killed();
    let mut frames = Vec::new();
    for path in &files {
        let bytes = mem.contents(path).unwrap();
        let is_frame = |position: &usize| bytes[*position..].starts_with(b"TLFR");
        let positions = (BLOCK_BYTES as usize..bytes.len()).step_by(64).filter(is_frame);
        frames.extend(positions.map(|position| (path, position)));
    }
    // Skip the last frame: only a later frame can prove that a frame was synced.
    frames.pop();
    assert!(frames.len() > 6 * 6, "each batch has one");
    for (path, position) in frames {
        for at in [0, 5, 17, 30, 70, 88, FRAME_HEADER_BYTES - 1] {
            let flipped = mem.fork();
            flipped.flip(path, (position + at) as u64, 3).unwrap();
            let mut node = open(&flipped);
            assert_eq!(
                read_partitions(&mut node),
                expected,
                "byte {at} of the frame at {position}"
            );
        }
    }
}

/// Returns whether recovery reports that a partition may have lost records.
fn is_known_damaged(node: &Node, partition: i32) -> bool {
    match node.recovered.partitions.iter().find(|found| found.id == id(partition)) {
        Some(found) => found.suspect || !found.damaged.is_empty(),
        // Recovery does not know the partition, because all its frames were in the lost file.
        None => node.recovered.unknown_suspect,
    }
}

#[test]
fn every_partition_with_records_in_a_missing_wal_file_is_marked_damaged() {
    let (mem, _, files) = killed();
    for path in &files[..files.len() - 1] {
        for is_removed in [true, false] {
            let mem = mem.fork();
            match is_removed {
                true => mem.remove_file(path).unwrap(),
                false => {
                    let file = mem.open(path, OpenMode::Write, Caching::Buffered).unwrap();
                    file.set_len(0).unwrap();
                    file.sync().unwrap();
                }
            }
            let node = open(&mem);
            for partition in 0..PARTITIONS {
                let found = &node.recovered.partitions;
                assert!(is_known_damaged(&node, partition), "{partition} of {found:?}");
            }
        }
    }
}

#[test]
fn an_unreadable_wal_file_does_not_prevent_startup() {
    let (mem, _, files) = killed();
    for path in files {
        let faults = FaultFileSystem::new(Arc::new(mem.fork()));
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        faults.inject(Fault::eio(Call::Read).on_path(name));
        let fs: Arc<dyn FileSystem> = Arc::new(faults);
        let mut node = Node::open(&fs, small_config()).unwrap();
        assert!((0..PARTITIONS).all(|partition| is_known_damaged(&node, partition)));
        node.write().unwrap();
    }
}

#[test]
fn a_group_that_hits_a_full_disk_is_written_once_there_is_space() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, observer) = node.log(0);
    node.append(&log, 1, 100, 1);
    node.write().unwrap();
    // Simulate a copy-on-write file system, which needs free space even to overwrite.
    faults.inject(Fault::enospc(Call::Write).on_path(".wal"));
    node.append(&log, 1, 100, 2);
    node.append(&log, 1, 5000, 3);
    node.write().unwrap();
    let acknowledged = || *tidelog_base::lock(&observer.durable_end);
    assert_eq!((acknowledged(), *tidelog_base::lock(&observer.disk_full_count)), (Offset(1), 1));
    assert!(node.wal.append_error().is_some(), "more is refused");
    faults.clear();
    run_until_idle(&mut node);
    assert_eq!((acknowledged(), node.wal.append_error()), (Offset(3), None));
    // Repeat the test with the write of an idle frame failing.
    node.append(&log, 1, 100, 4);
    node.write().unwrap();
    faults.inject(Fault::enospc(Call::Write).on_path(".wal"));
    assert_eq!(node.steppers.writer.step().unwrap(), Step::Idle);
    assert!(node.wal.append_error().is_some());
    faults.clear();
    run_until_idle(&mut node);
    node.append(&log, 1, 100, 5);
    run_until_idle(&mut node);
    assert_eq!(acknowledged(), Offset(5));
    let expected = read_all(&mut node, &log, Offset(0));
    drop((node, log));
    mem.crash(1);
    let mut node = open(&mem);
    let (log, _) = node.log(0);
    assert_eq!(log.log_end_offset(), Offset(5));
    assert_eq!(read_all(&mut node, &log, Offset(0)), expected);
}

#[test]
fn a_header_lost_along_with_its_copy_loses_records() {
    let (mem, expected, files) = killed();
    let newest_with_records = &files[files.len() - 2];
    let without_list = mem.fork();
    zero(&without_list, newest_with_records, 0, BLOCK_BYTES as usize);
    without_list.remove_file(Path::new("/data/wal/files")).unwrap();
    let node = open(&without_list);
    assert!((0..PARTITIONS).all(|partition| is_known_damaged(&node, partition)));
    // Find a group of batches and the next group, which repeats their frame headers without the
    // magic.
    let bytes = mem.contents(newest_with_records).unwrap();
    let is_batch = |position: &usize| bytes[*position..].starts_with(b"TLFR\x02\x01");
    let batch = (0..bytes.len()).step_by(64).find(is_batch).expect("it has batches");
    let copy = batch.next_multiple_of(BLOCK_BYTES as usize) + 32;
    assert_eq!(bytes[copy..copy + 92], bytes[batch + 4..batch + 96]);
    for position in [batch + 20, copy + 20] {
        mem.flip(newest_with_records, position as u64, 0).unwrap();
    }
    let mut node = open(&mem);
    assert!((0..PARTITIONS).any(|partition| is_known_damaged(&node, partition)));
    let whole: Vec<i32> =
        (0..PARTITIONS).filter(|partition| !is_known_damaged(&node, *partition)).collect();
    assert_eq!(whole.len(), 2, "the others' links reach across");
    for partition in whole {
        let (log, _) = node.log(partition);
        assert_eq!(read_all(&mut node, &log, Offset(0)), expected[partition as usize]);
    }
}

/// The newest WAL file, which had the highest number, is missing. The next file must not reuse that
/// name, or it would be deleted along with the lost one.
#[test]
fn records_written_after_a_wal_file_was_lost_survive_its_removal() {
    let (mem, _, files) = killed();
    mem.remove_file(files.last().unwrap()).unwrap();
    let mut node = open(&mem);
    let fresh = id(40);
    node.wal.all_known_opened();
    let (log, _) = node.log(fresh.partition);
    for tag in 0..12 {
        node.append(&log, 1, 3000, tag);
        run_until_idle(&mut node);
        if tag % 4 == 0 {
            node.spill().unwrap();
        }
    }
    let expected = read_all(&mut node, &log, Offset(0));
    drop((node, log));
    mem.crash(3);
    let mut node = open(&mem);
    let (log, _) = node.log(fresh.partition);
    assert_eq!(read_all(&mut node, &log, Offset(0)), expected);
}

#[test]
fn a_crash_at_any_point_of_startup_does_no_further_harm() {
    let (mem, expected, _) = killed();
    // Shut down cleanly, so that no WAL frame is needed.
    let mut node = open(&mem);
    run_until_idle(&mut node);
    let newest = node.wal.shared().pool.live_files().last().unwrap().path.clone();
    node.wal.shared().close();
    while node.steppers.writer.step().unwrap() != Step::Done {}
    node.wal.shared().set_writer_done();
    while node.steppers.spill.step().unwrap() != Step::Done {}
    node.wal.finish_close().unwrap();
    drop(node);
    mem.kill();
    let (headless, empty, gone) = (mem.fork(), mem.fork(), mem);
    zero(&headless, &newest, 0, BLOCK_BYTES as usize);
    zero(&empty, &newest, 0, empty.contents(&newest).unwrap().len());
    gone.remove_file(&newest).unwrap();
    for mem in [headless, empty, gone] {
        crash_startup_at_every_call(&mem, &expected);
    }
}

/// Crashes a startup at each of its calls in turn, and checks that the next startup finds all
/// records.
fn crash_startup_at_every_call(mem: &MemFileSystem, expected: &[Vec<u8>]) {
    for call in 1.. {
        let mem = mem.fork();
        mem.crash_at(mem.calls() + call);
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let is_started = Node::open(&fs, small_config()).is_ok();
        mem.crash(call);
        assert_eq!(read_partitions(&mut open(&mem)), *expected, "ended at call {call}");
        if is_started {
            assert!(call > 10, "a start makes some calls");
            break;
        }
    }
}

/// The first half of a frame header is readable, but all later blocks are lost. Those blocks held
/// acknowledged groups.
#[test]
fn a_half_readable_header_is_damage_and_not_a_torn_tail() {
    let halved = (64..4096).step_by(64).find_map(|bytes| {
        let mem = MemFileSystem::new();
        let mut node = open(&mem);
        let (log, _) = node.log(0);
        node.append(&log, 1, bytes, 1);
        node.append(&log, 1, 300, 2);
        node.write().unwrap();
        for tag in 3..6 {
            node.append(&log, 1, 300, tag);
            node.write().unwrap();
        }
        let path = node.wal.shared().pool.live_files().last().unwrap().path.clone();
        drop((node, log));
        mem.kill();
        let written = mem.contents(&path).unwrap();
        let is_batch = |position: &usize| written[*position..].starts_with(b"TLFR\x02\x01");
        let second = (0..written.len()).step_by(64).filter(is_batch).nth(1).unwrap() as u64;
        let behind = second.next_multiple_of(BLOCK_BYTES);
        (behind - second == 64).then_some((mem, path, behind, written.len()))
    });
    let (mem, path, behind, length) = halved.expect("one size puts a header there");
    for block in (behind..length as u64).step_by(BLOCK_BYTES as usize) {
        mem.lose_page(&path, block).unwrap();
    }
    let node = open(&mem);
    assert_eq!(node.recovered.torn_tail, None);
    assert!(is_known_damaged(&node, 0), "acknowledged records vanished");
}
