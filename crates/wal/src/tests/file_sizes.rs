//! Tests that WAL files grow under load and shrink without it, also through crashes.

use std::{sync::Arc, time::Instant};

use tidelog_journal::{
    chain::{self, BLOCK_BYTES},
    env::{
        FileSystem,
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
    error::Fatal,
    recovery::HeaderCopies,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    WalConfig, decisions::file_size::PERIOD, interface::wal_files::chain_config, threads::Step,
};

const SMALL: u64 = 32 << 10;
const FULL: u64 = 128 << 10;

fn config() -> WalConfig {
    let (first_file_bytes, file_bytes) = (SMALL, FULL);
    WalConfig { first_file_bytes, file_bytes, wal_bytes_max: 8 * FULL, ..small_config() }
}

struct Test {
    mem: MemFileSystem,
    node: Node,
    now: Instant,
}

impl Test {
    fn open(mem: MemFileSystem) -> Test {
        let node = Node::open(&(Arc::new(mem.clone()) as _), config()).unwrap();
        Test { mem, node, now: Instant::now() }
    }

    fn run_threads(&mut self) -> Result<(), Fatal> {
        for _ in 0..3 {
            while self.node.steppers.preallocator.resize_and_step(self.now)? != Step::Idle {}
            self.node.write()?;
            while self.node.steppers.spill.step()? == Step::Worked {}
        }
        Ok(())
    }

    /// Writes batches that exceed a small file, and returns the whole log.
    fn load(&mut self) -> Vec<u8> {
        let (log, _) = self.node.log(0);
        for tag in 0..4 {
            self.node.append(&log, 1, 30 << 10, tag);
            self.run_threads().unwrap();
        }
        assert_eq!(log.durable_end_offset(), log.log_end_offset());
        read_all(&mut self.node, &log, Offset::ZERO)
    }

    fn idle(&mut self) -> Result<(), Fatal> {
        (0..2).try_for_each(|_| {
            self.now += PERIOD;
            self.run_threads()
        })
    }

    fn file_sizes(&self) -> Vec<u64> {
        let files = self.mem.files().into_iter();
        let files = files.filter(|path| path.extension().is_some_and(|it| it == "wal"));
        files.map(|path| self.mem.contents(path).unwrap().len() as u64).collect()
    }
}

#[test]
fn the_wal_has_three_small_files_before_and_after_each_load() {
    let mut test = Test::open(MemFileSystem::new());
    test.run_threads().unwrap();
    for _ in 0..3 {
        assert_eq!(test.file_sizes(), [SMALL; 3]);
        test.load();
        assert!(test.file_sizes().ends_with(&[FULL; 3]), "{:?}", test.file_sizes());
        test.idle().unwrap();
    }
}

#[test]
fn the_wal_keeps_its_files_on_a_full_disk() {
    let mut test = Test::open(MemFileSystem::new());
    test.load();
    test.node.spill().unwrap();
    let before = test.file_sizes();
    test.mem.set_capacity(0);
    test.idle().unwrap();
    assert_eq!(test.file_sizes(), before);
}

#[test]
fn a_power_loss_at_any_call_while_the_wal_shrinks_loses_nothing() {
    for call in 1.. {
        let mut test = Test::open(MemFileSystem::new());
        let written = test.load();
        let mem = test.mem.clone();
        mem.crash_at(mem.calls() + call);
        let shrunk = test.idle();
        if !mem.is_off() {
            return shrunk.unwrap();
        }
        drop(test);
        mem.crash(call);
        let mut test = Test::open(mem);
        assert!(!test.node.recovered.unknown_suspect, "call {call}");
        let (log, _) = test.node.log(0);
        assert!(read_all(&mut test.node, &log, Offset::ZERO) == written, "call {call}");
        test.idle().unwrap();
        assert_eq!(test.file_sizes().into_iter().max(), Some(SMALL), "call {call}");
    }
}

/// Rule 42. A roll frees the empty newest file, but cannot write the list. Then the files shrink.
/// Returns whether the next start finds the file that the list names.
pub(super) fn a_failed_roll_keeps_the_listed_file(is_kept: bool) -> bool {
    let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let recover = || chain::recover(Arc::clone(&fs), chain_config(&config(), &fs), 1).unwrap();
    let (pool, mut writer) = recover().resume(1, HeaderCopies::default()).unwrap();
    pool.fill_one().unwrap();
    faults.inject(Fault::enospc(Call::Write).on_path("files").times(1));
    writer.roll(1, SMALL).unwrap_err();
    if !is_kept {
        pool.assume_listed();
    }
    pool.set_file_bytes(2 * BLOCK_BYTES);
    while pool.delete_unsuitable_file().unwrap() {}
    recover().files.iter().all(|file| !file.is_own_header_lost)
}
