//! Tests of which partitions are spilled when memory is short, and how appends wait for the spill.

use std::{
    sync::Arc,
    task::{Poll, Waker},
};

use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    ReserveTicket, WalConfig,
    shared::{directory_claim::DirectoryClaim, lifecycle::Lifecycle},
    threads::Step,
};

/// Opens a node whose WAL files are so large that only memory pressure triggers a spill.
fn open() -> Node {
    let fs: Arc<dyn FileSystem> = Arc::new(MemFileSystem::new());
    let (file_bytes, wal_bytes_max) = (4 << 20, 64 << 20);
    let config =
        WalConfig { file_bytes, first_file_bytes: file_bytes, wal_bytes_max, ..small_config() };
    Node::open(&fs, config).unwrap()
}

/// Steps the spill thread until it is idle, without requesting a pass.
fn spill_if_due(node: &mut Node) {
    let becomes_idle = (0..1000).any(|_| node.steppers.spill.step().unwrap() != Step::Worked);
    assert!(becomes_idle, "one pass follows the other without end");
}

/// Returns a partition's bytes that are not yet in segments.
fn unspilled(node: &Node, partition: i32) -> u64 {
    node.wal.shared().logs.lock()[&id(partition)].state().tail.unspilled_bytes()
}

#[test]
fn appends_that_outrun_the_spill_wait_and_memory_stays_within_its_limit() {
    let mut node = open();
    let (log, _) = node.log(0);
    let bytes_max = node.wal.shared().config.tail_bytes_max;
    let mut waits = 0;
    for tag in 0..200 {
        let entry = batch(log.log_end_offset(), 1, 3000, tag);
        let mut ticket = ReserveTicket::default();
        let mut reserve =
            |node: &Node| node.wal.poll_reserve(&mut ticket, entry.memory_bytes(), Waker::noop());
        let mut reserved = reserve(&node);
        if reserved.is_pending() {
            waits += 1;
            spill_if_due(&mut node);
            reserved = reserve(&node);
        }
        let Poll::Ready(reservation) = reserved else { panic!("batch {tag} waits for ever") };
        log.append(EPOCH, vec![entry], &mut reservation.unwrap()).unwrap();
        node.write().unwrap();
        let in_memory = node.wal.shared().logs.lock()[&id(0)].state().tail.bytes();
        assert!(in_memory <= bytes_max, "{in_memory} bytes after batch {tag}");
        assert_eq!(node.wal.shared().budget.used(), (0, in_memory), "all of it is accounted for");
    }
    assert!(waits > 5, "{waits}");
}

#[test]
fn no_pass_starts_for_memory_that_is_only_reserved_or_unsynced() {
    let mut node = open();
    let (log, _) = node.log(0);
    let bytes_max = node.wal.shared().config.tail_bytes_max;
    let reserved = node.wal.try_reserve(bytes_max / 4).unwrap().expect("there is room");
    assert_eq!(node.steppers.spill.step().unwrap(), Step::Idle, "it is only reserved");
    drop(reserved);
    node.append(&log, 1, 20_000, 1);
    assert_eq!(node.steppers.spill.step().unwrap(), Step::Idle, "it is not synced");
    node.write().unwrap();
    spill_if_due(&mut node);
    let checkpoints = node.wal.shared().metrics.checkpoints.get();
    assert_eq!((checkpoints, unspilled(&node, 0)), (1, 0));
}

#[test]
fn a_memory_pass_picks_the_log_with_the_most_synced_bytes() {
    let mut node = open();
    let [synced, unsynced] = [0, 1].map(|partition| node.log(partition).0);
    node.append(&synced, 1, 9000, 1);
    node.write().unwrap();
    node.append(&unsynced, 1, 20_000, 1);
    spill_if_due(&mut node);
    let checkpoints = node.wal.shared().metrics.checkpoints.get();
    assert_eq!((checkpoints, unspilled(&node, 0)), (1, 0));
}

#[test]
fn no_pass_starts_for_a_removed_log_whose_files_await_deletion() {
    let mut node = open();
    let (log, _) = node.log(0);
    node.append(&log, 1, 100, 1);
    node.wal.remove_log(id(0)).unwrap();
    node.write().unwrap();
    node.spill().unwrap();
    let stage = node.wal.shared().logs.lock()[&id(0)].life.stage();
    assert!(stage >= Lifecycle::Deleting, "its memory is given back");
    let bytes_max = node.wal.shared().config.tail_bytes_max;
    let _reserved = node.wal.try_reserve(bytes_max / 4).unwrap().expect("there is room");
    assert_eq!(node.steppers.spill.step().unwrap(), Step::Idle);
}

#[test]
fn the_spill_does_not_spin_on_a_removed_log_that_the_cleaner_still_uses() {
    let mut node = open();
    let (log, _) = node.log(0);
    for tag in 0..5 {
        node.append(&log, 1, 4000, tag);
        node.write().unwrap();
    }
    let _claim = DirectoryClaim::new(&log.inner, &node.wal.shared().spill).unwrap();
    node.wal.remove_log(id(0)).unwrap();
    node.write().unwrap();
    spill_if_due(&mut node);
}

#[test]
fn a_spill_that_is_behind_uses_its_threads_and_survives_a_power_loss_at_any_call() {
    let config = WalConfig {
        spill_threads: 4,
        tail_bytes_max: 64 << 20,
        tail_bytes_base: 4 << 10,
        ..small_config()
    };
    for call in 1.. {
        let mem = MemFileSystem::new();
        let fs: Arc<dyn FileSystem> = Arc::new(mem.clone());
        let mut node = Node::open(&fs, config.clone()).unwrap();
        let logs = [0, 1, 2, 3].map(|partition| node.log(partition).0);
        assert_eq!(node.steppers.spill.threads(), 1);
        logs.iter().for_each(|log| drop(node.append(log, 1, 1500, call)));
        node.write().unwrap();
        assert_eq!(node.steppers.spill.threads(), 4);
        let written = logs.map(|log| read_all(&mut node, &log, Offset::ZERO));
        mem.crash_at(mem.calls() + call);
        let spilled = node.spill();
        if !mem.is_off() {
            return spilled.unwrap();
        }
        drop(node);
        mem.crash(call);
        let mut node = Node::open(&fs, config.clone()).unwrap();
        let logs = [0, 1, 2, 3].map(|partition| node.log(partition).0);
        assert!(logs.map(|log| read_all(&mut node, &log, Offset::ZERO)) == written, "call {call}");
    }
}
