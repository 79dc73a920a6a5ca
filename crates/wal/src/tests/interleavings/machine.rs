//! A WAL with its real threads on a disk in memory, and the checks that end every scenario.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex},
};

use tidelog_base::lock;
use tidelog_journal::env::{FileSystem, mem::MemFileSystem};
use tidelog_types::Offset;

use super::{
    clients::{Client, random_delay, wait_for},
    file_system::SwitchingFileSystem,
    history::{History, split_batches},
    scheduler::{allow_idle_timeouts, random_below, sleep_steps},
};
use crate::{
    LogSettings, StorageError, Wal, WalConfig,
    common::paths::partition_dir,
    sync::{JoinHandle, spawn_thread},
    tests::support::{Node, id, metrics, read_all, small_config},
};

/// The number of partitions that a scenario may use.
const PARTITIONS: usize = 2;

/// The node under test. Clones share it.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) wal: Wal,
    pub(super) disk: MemFileSystem,
    config: WalConfig,
    histories: [Arc<Mutex<History>>; PARTITIONS],
    power_cuts: Arc<Mutex<Vec<PowerCut>>>,
}

/// The disk after a power cut, and what the clients had been promised by then.
pub(super) struct PowerCut {
    disk: MemFileSystem,
    config: WalConfig,
    histories: [History; PARTITIONS],
}

/// Starts a client's thread.
pub(super) fn spawn(work: impl FnOnce() + Send + 'static) -> JoinHandle {
    let delayed = || {
        random_delay();
        work();
    };
    spawn_thread("client", || {}, delayed).expect("shuttle has no limit on threads")
}

impl Machine {
    /// Runs a scenario with one power cut at a random step, and one at its end.
    pub(super) fn run(scenario: fn(&Machine)) -> Vec<PowerCut> {
        let machine = Machine::start();
        let cutter = machine.clone();
        let cutter = spawn(move || {
            sleep_steps(random_below(6000));
            cutter.cut_power();
        });
        scenario(&machine);
        machine.cut_power();
        cutter.join();
        if machine.wal.append_error() != Some(StorageError::Closed) {
            assert!(
                !machine.wal.shared().shutdown.is_writer_done(),
                "a closed WAL grants reservations"
            );
            machine.wal.flush_and_close().expect("the disk has room");
        }
        assert_eq!(machine.wal.shared().metrics.damaged_ranges.get(), 0, "a read reported damage");
        assert_eq!(machine.wal.damaged_logs(), [], "a thread took a race for damage");
        std::mem::take(&mut lock(&machine.power_cuts))
    }

    fn start() -> Machine {
        let has_early_files = random_below(3) == 0;
        let config = WalConfig {
            // Appends wait for memory, and most reads need the disk.
            tail_bytes_max: 4096 << random_below(3),
            early_bytes_min: if has_early_files { 400 } else { u64::MAX },
            reused_bytes_min: if random_below(2) == 0 { 1 } else { 2048 },
            removal_bytes: 4096,
            ..small_config()
        };
        let disk = MemFileSystem::new();
        let fs = Arc::new(SwitchingFileSystem(disk.clone()));
        let (wal, _) = Wal::open(config.clone(), fs, metrics()).expect("the disk is empty");
        Machine { wal, disk, config, histories: Default::default(), power_cuts: Arc::default() }
    }

    pub(super) fn open_log(&self, partition: i32, settings: LogSettings) -> Client {
        let history = Arc::clone(&self.histories[partition as usize]);
        Client::open(&self.wal, partition, LogSettings { segment_bytes: 2048, ..settings }, history)
    }

    /// Returns the files in a partition's directory.
    pub(super) fn files_of(&self, partition: i32) -> Vec<PathBuf> {
        self.disk.list(&partition_dir(&self.config, id(partition))).unwrap_or_default()
    }

    /// Waits until no unfinished segment is left, and no file awaits deletion, except for reuse.
    pub(super) fn wait_until_tidy(&self) {
        // The remover finds the segments that retention has dropped only when it polls.
        allow_idle_timeouts();
        let may_be_reused = |path: &PathBuf| {
            let bytes = self.disk.contents(path).expect("it was listed").len() as u64;
            path.to_string_lossy().ends_with(".log.deleted")
                && bytes >= self.config.reused_bytes_min
        };
        let is_left_over = |path: &PathBuf| {
            let extension = path.extension().unwrap_or_default();
            ["cleaned", "swap", "deleted"].iter().any(|it| extension == *it) && !may_be_reused(path)
        };
        wait_for("the deletion of files", || {
            (!self.disk.files().iter().any(is_left_over)).then_some(())
        });
    }

    /// Cuts the power of a copy of the disk. No other thread runs meanwhile.
    fn cut_power(&self) {
        let disk = self.disk.fork();
        disk.crash(random_below(u64::MAX));
        disk.set_capacity(u64::MAX);
        let histories = self.histories.each_ref().map(|history| lock(history).clone());
        lock(&self.power_cuts).push(PowerCut { disk, config: self.config.clone(), histories });
    }
}

impl PowerCut {
    /// Recovers without threads, and compares the logs with their histories.
    pub(super) fn check_recovery(self) {
        let fs: Arc<dyn FileSystem> = Arc::new(self.disk);
        let mut node = Node::open(&fs, self.config).expect("recovery succeeds");
        for (partition, history) in (0..).zip(&self.histories) {
            let found = node.recovered.partitions.iter().find(|found| found.id == id(partition));
            let Some(found) = found.cloned() else {
                history.check_recovered(Offset::ZERO, &[]);
                continue;
            };
            assert!(!history.is_removed, "the removed partition {partition} is back");
            assert!(found.damaged.is_empty() && !found.suspect, "{found:?}");
            let (log, _) = node.log(partition);
            let batches = split_batches(read_all(&mut node, &log, found.log_start_offset).into());
            history.check_recovered(found.log_start_offset, &batches);
        }
    }
}
