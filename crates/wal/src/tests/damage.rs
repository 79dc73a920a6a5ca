//! Damage to the WAL's files: one place at a time, and what it may not take with it.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::BLOCK_BYTES,
    env::{
        Caching, FileSystem, Open,
        fault::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
        write_all_at,
    },
};
use tidelog_types::Offset;

use super::support::*;
use crate::{Log, threads::Step, write::frame::FRAME_HEADER_BYTES};

const PARTITIONS: i32 = 3;

/// A node that wrote to each partition in turn, spilled nothing, and was killed while it was idle.
/// Returns its disk, what each partition holds, and the WAL's files.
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
        rest(&mut node);
    }
    let held = logs.iter().map(|log| read_all(&mut node, log, Offset(0))).collect();
    let files = node.wal.shard().pool.live_files();
    assert!(files.len() > 2, "one damaged file is one of several");
    let files = files.iter().map(|file| file.path.clone()).collect();
    drop((node, logs));
    mem.crash(1);
    (mem, held, files)
}

/// Until an idle frame vouches for everything.
fn rest(node: &mut Node) {
    while node.steppers.writer.step().unwrap() != Step::Idle
        || node.steppers.filler.step().unwrap() != Step::Idle
    {}
}

fn open(mem: &MemFileSystem) -> Node {
    let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
    Node::open(&fs, small_config()).expect("damage does not stop a start")
}

fn held(node: &mut Node) -> Vec<Vec<u8>> {
    (0..PARTITIONS)
        .map(|partition| {
            let (log, _) = node.log(partition);
            read_all(node, &log, Offset(0))
        })
        .collect()
}

fn zero(mem: &MemFileSystem, path: &Path, position: u64, bytes: usize) {
    let file = mem.open(path, Open::Write, Caching::Buffered).unwrap();
    let zeros = vec![0; bytes];
    write_all_at(&*file, &mut [std::io::IoSlice::new(&zeros)], position).unwrap();
    file.sync().unwrap();
}

#[test]
fn a_wal_file_whose_first_block_is_lost_still_gives_every_record() {
    let (mem, expected, files) = killed();
    for path in files {
        let mem = mem.fork();
        zero(&mem, &path, 0, BLOCK_BYTES as usize);
        let mut node = open(&mem);
        assert_eq!(held(&mut node), expected);
        assert_eq!(node.recovered.cut, None);
        drop(node);
        mem.crash(2);
        // The header was written again: the list may go next.
        mem.remove_file(Path::new("/data/wal/files")).unwrap();
        assert_eq!(held(&mut open(&mem)), expected);
    }
}

#[test]
fn a_flipped_bit_in_any_frame_header_loses_nothing() {
    let (mem, expected, files) = killed();
    let mut frames = Vec::new();
    for path in &files {
        let bytes = mem.contents(path).unwrap();
        let is_frame = |place: &usize| bytes[*place..].starts_with(b"TLFR");
        let places = (BLOCK_BYTES as usize..bytes.len()).step_by(64).filter(is_frame);
        frames.extend(places.map(|place| (path, place)));
    }
    // What follows a frame vouches for it; nothing follows the last.
    frames.pop();
    assert!(frames.len() > 6 * 6, "each batch has one");
    for (path, place) in frames {
        for at in [0, 5, 17, 30, 70, 88, FRAME_HEADER_BYTES - 1] {
            let flipped = mem.fork();
            flipped.flip(path, (place + at) as u64, 3).unwrap();
            let mut node = open(&flipped);
            assert_eq!(held(&mut node), expected, "byte {at} of the frame at {place}");
        }
    }
}

/// Whether recovery says of a partition that it may lack something.
fn is_known_damaged(node: &Node, partition: i32) -> bool {
    match node.recovered.partitions.iter().find(|found| found.id == id(partition)) {
        Some(found) => found.suspect || !found.damaged.is_empty(),
        // It was in that file only.
        None => node.recovered.unknown_suspect,
    }
}

#[test]
fn of_a_wal_file_that_is_gone_every_partition_knows_that_had_records_in_it() {
    let (mem, _, files) = killed();
    for path in &files[..files.len() - 1] {
        for is_removed in [true, false] {
            let mem = mem.fork();
            match is_removed {
                true => mem.remove_file(path).unwrap(),
                false => {
                    let file = mem.open(path, Open::Write, Caching::Buffered).unwrap();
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
fn a_wal_file_that_cannot_be_read_stops_no_start() {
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
fn a_group_that_finds_no_room_is_written_when_there_is_some() {
    let mem = MemFileSystem::new();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, small_config()).unwrap();
    let (log, observer) = node.log(0);
    node.append(&log, 1, 100, 1);
    node.write().unwrap();
    // As a copy-on-write file system refuses to write over what is there already.
    faults.inject(Fault::enospc(Call::Write).on_path(".wal"));
    node.append(&log, 1, 100, 2);
    node.append(&log, 1, 5000, 3);
    node.write().unwrap();
    let told = || *tidelog_journal::lock(&observer.told);
    assert_eq!((told(), *tidelog_journal::lock(&observer.no_room)), (Offset(1), 1));
    assert!(node.wal.refusal().is_some(), "more is refused");
    faults.clear();
    rest(&mut node);
    assert_eq!((told(), node.wal.refusal()), (Offset(3), None));
    // The same for an idle frame.
    node.append(&log, 1, 100, 4);
    node.write().unwrap();
    faults.inject(Fault::enospc(Call::Write).on_path(".wal"));
    assert_eq!(node.steppers.writer.step().unwrap(), Step::Idle);
    assert!(node.wal.refusal().is_some());
    faults.clear();
    rest(&mut node);
    node.append(&log, 1, 100, 5);
    rest(&mut node);
    assert_eq!(told(), Offset(5));
    let expected = read_all(&mut node, &log, Offset(0));
    drop((node, log));
    mem.crash(1);
    let mut node = open(&mem);
    let (log, _) = node.log(0);
    assert_eq!(log.log_end_offset(), Offset(5));
    assert_eq!(read_all(&mut node, &log, Offset(0)), expected);
}

#[test]
fn without_its_copy_a_lost_header_takes_records_with_it() {
    let (mem, expected, files) = killed();
    let newest_with_records = &files[files.len() - 2];
    let without_list = mem.fork();
    zero(&without_list, newest_with_records, 0, BLOCK_BYTES as usize);
    without_list.remove_file(Path::new("/data/wal/files")).unwrap();
    let node = open(&without_list);
    assert!((0..PARTITIONS).all(|partition| is_known_damaged(&node, partition)));
    // A group of batches, and the group behind it, which repeats their headers without the magic.
    let bytes = mem.contents(newest_with_records).unwrap();
    let is_batch = |place: &usize| bytes[*place..].starts_with(b"TLFR\x02\x01");
    let batch = (0..bytes.len()).step_by(64).find(is_batch).expect("it has batches");
    let copy = batch.next_multiple_of(BLOCK_BYTES as usize) + 32;
    assert_eq!(bytes[copy..copy + 92], bytes[batch + 4..batch + 96]);
    for place in [batch + 20, copy + 20] {
        mem.flip(newest_with_records, place as u64, 0).unwrap();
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

/// The newest file is gone, and had the highest number in its name. The next one must not get that
/// name: it would be removed with the lost one.
#[test]
fn what_is_written_after_a_file_was_lost_outlives_its_removal() {
    let (mem, _, files) = killed();
    mem.remove_file(files.last().unwrap()).unwrap();
    let mut node = open(&mem);
    let fresh = id(40);
    node.wal.all_known_opened();
    let (log, _) = node.log(fresh.partition);
    for tag in 0..12 {
        node.append(&log, 1, 3000, tag);
        rest(&mut node);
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
fn a_start_that_ends_anywhere_leaves_the_next_one_no_worse_off() {
    let (mem, expected, _) = killed();
    // A clean stop: nothing in the WAL is needed.
    let mut node = open(&mem);
    rest(&mut node);
    let newest = node.wal.shard().pool.live_files().last().unwrap().path.clone();
    node.wal.shard().close();
    while node.steppers.writer.step().unwrap() != Step::Done {}
    node.wal.shard().set_writer_done();
    while node.steppers.spill.step().unwrap() != Step::Done {}
    node.wal.end_close().unwrap();
    drop(node);
    mem.kill();
    let (headless, empty, gone) = (mem.fork(), mem.fork(), mem);
    zero(&headless, &newest, 0, BLOCK_BYTES as usize);
    zero(&empty, &newest, 0, empty.contents(&newest).unwrap().len());
    gone.remove_file(&newest).unwrap();
    for mem in [headless, empty, gone] {
        start_and_end_anywhere(&mem, &expected);
    }
}

/// Ends a start at each of its calls in turn. The next one finds everything.
fn start_and_end_anywhere(mem: &MemFileSystem, expected: &[Vec<u8>]) {
    for call in 1.. {
        let mem = mem.fork();
        mem.crash_at(mem.calls() + call);
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let is_whole = Node::open(&fs, small_config()).is_ok();
        mem.crash(call);
        assert_eq!(held(&mut open(&mem)), *expected, "ended at call {call}");
        if is_whole {
            assert!(call > 10, "a start makes some calls");
            break;
        }
    }
}

/// The first half of a header still reads, and all blocks behind it are lost. They held groups that
/// were acknowledged.
#[test]
fn half_a_header_is_no_reason_to_cut_off_what_lay_behind_it() {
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
        let path = node.wal.shard().pool.live_files().last().unwrap().path.clone();
        drop((node, log));
        mem.kill();
        let written = mem.contents(&path).unwrap();
        let is_batch = |place: &usize| written[*place..].starts_with(b"TLFR\x02\x01");
        let second = (0..written.len()).step_by(64).filter(is_batch).nth(1).unwrap() as u64;
        let behind = second.next_multiple_of(BLOCK_BYTES);
        (behind - second == 64).then_some((mem, path, behind, written.len()))
    });
    let (mem, path, behind, length) = halved.expect("one size puts a header there");
    for block in (behind..length as u64).step_by(BLOCK_BYTES as usize) {
        mem.lose_page(&path, block).unwrap();
    }
    let node = open(&mem);
    assert_eq!(node.recovered.cut, None);
    assert!(is_known_damaged(&node, 0), "acknowledged records vanished");
}
