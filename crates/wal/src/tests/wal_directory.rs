//! Tests of `wal.dir`: the pairing of the two directories, and moves of the WAL.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    env::{
        FileSystem,
        fault_injection::{Call, Fault, FaultFileSystem},
        mem::MemFileSystem,
    },
    error::DiskError,
};
use tidelog_types::Offset;

use super::support::*;
use crate::{
    SteppedWal, WalConfig, common::fs_ops::write_synced, tools::inspect::verify, wal_directory,
};

const HERE: Option<&str> = None;
const FAST: Option<&str> = Some(WAL_DIR);
const OTHER: Option<&str> = Some("/fast/other");

#[derive(Debug, Clone, Copy, PartialEq)]
enum Stop {
    Clean,
    Kill,
}

/// What a start found: the partition's log end offset, or the refusal.
type Found = Result<i64, String>;

fn machine() -> MemFileSystem {
    let mem = MemFileSystem::new();
    mem.mount(WAL_VOLUME);
    mem
}

fn shared(mem: &MemFileSystem) -> Arc<dyn FileSystem> {
    Arc::new(mem.clone())
}

fn config(wal_dir: Option<&str>) -> WalConfig {
    WalConfig { wal_dir: wal_dir.map(PathBuf::from), ..small_config() }
}

/// Starts a node, appends one record and stops.
fn run(mem: &MemFileSystem, config: WalConfig, stop: Stop) -> Found {
    let mut node = Node::open(&shared(mem), config).map_err(|error| error.to_string())?;
    if node.recovered.partitions.iter().any(|found| found.suspect || !found.damaged.is_empty()) {
        return Err("damaged".to_owned());
    }
    let (log, _) = node.log(0);
    let end = log.log_end_offset();
    node.append(&log, 1, 64, 1);
    node.write().unwrap();
    if stop == Stop::Clean {
        SteppedWal::of(node.wal, node.steppers).close().unwrap();
    }
    mem.kill();
    Ok(end.0)
}

fn files_in(mem: &MemFileSystem, dir: &str) -> Vec<PathBuf> {
    mem.files().into_iter().filter(|path| Path::new("/").join(path).starts_with(dir)).collect()
}

/// Replaces the files below `to` with those below `from` in `backup`.
fn restore(mem: &MemFileSystem, to: &str, backup: &MemFileSystem, from: &str) {
    files_in(mem, to).iter().for_each(|path| mem.remove_file(path).unwrap());
    for path in files_in(backup, from) {
        let copy = Path::new(to).join(path.strip_prefix(&from[1..]).unwrap());
        mem.create_dir_all(copy.parent().unwrap()).unwrap();
        write_synced(mem, &copy, &backup.contents(&path).unwrap(), true).unwrap();
    }
}

/// Checks that a start is refused with this text, and changes nothing.
#[track_caller]
fn assert_refused(mem: &MemFileSystem, wal_dir: Option<&str>, text: &str) {
    let contents =
        || Vec::from_iter(mem.files().iter().map(|it| (it.clone(), mem.contents(it).ok())));
    let before = contents();
    let found = run(mem, config(wal_dir), Stop::Clean);
    assert!(found.as_ref().is_err_and(|refusal| refusal.contains(text)), "{found:?}");
    assert!(contents() == before, "the refused start changed files");
}

#[test]
fn the_wal_moves_after_a_clean_stop_and_leaves_nothing_behind() {
    let mem = machine();
    for (end, wal_dir) in (0..).zip([HERE, FAST, FAST, OTHER, FAST, HERE, OTHER, HERE]) {
        assert_eq!(run(&mem, config(wal_dir), Stop::Clean), Ok(end));
        let used = wal_dir.unwrap_or("/data/wal");
        let is_elsewhere = |path: &PathBuf| !Path::new("/").join(path).starts_with(used);
        let files = [WAL_VOLUME, "/data/wal"].map(|dir| files_in(&mem, dir)).concat();
        let elsewhere = Vec::from_iter(files.into_iter().filter(is_elsewhere));
        let checkpoints = ["data/wal/checkpoint", "data/wal/checkpoint.copy"].map(PathBuf::from);
        assert_eq!(elsewhere, if wal_dir.is_some() { &checkpoints[..] } else { &[] });
        let version = mem.contents("/data/wal/checkpoint").unwrap()[8];
        assert_eq!(version, if wal_dir.is_some() { 5 } else { 4 });
        assert_eq!(verify(&shared(&mem), "/data".as_ref()).unwrap().damage, []);
    }
}

#[test]
fn the_wal_does_not_move_after_an_unclean_stop() {
    for (from, to, remedy) in [
        (HERE, FAST, "start the node without wal.dir, stop it cleanly"),
        (FAST, HERE, "start the node with wal.dir=/fast/wal, stop it cleanly"),
        (FAST, OTHER, "start the node with wal.dir=/fast/wal, stop it cleanly"),
    ] {
        let mem = machine();
        run(&mem, config(from), Stop::Kill).unwrap();
        assert_refused(&mem, to, remedy);
        assert_eq!(run(&mem, config(from), Stop::Clean), Ok(1));
        assert_eq!(run(&mem, config(to), Stop::Clean), Ok(2));
    }
}

#[test]
fn a_missing_foreign_or_older_directory_is_refused() {
    for stop in [Stop::Clean, Stop::Kill] {
        let [current, foreign] = [machine(), machine()];
        foreign.random().unwrap();
        run(&foreign, config(FAST), stop).unwrap();
        run(&current, config(FAST), stop).unwrap();
        let (older, diverged) = (current.fork(), current.fork());
        run(&current, config(FAST), stop).unwrap();
        diverged.random().unwrap();
        run(&diverged, config(FAST), stop).unwrap();
        for (dir, backup, text) in [
            (WAL_DIR, &machine(), "/fast/wal: the write-ahead log of /data is missing"),
            ("/data", &machine(), "the data directory /data is empty"),
            (WAL_DIR, &foreign, "of another data directory"),
            ("/data", &foreign, "of another data directory"),
            (WAL_DIR, &older, "/fast/wal: is older than the data directory /data"),
            ("/data", &older, "/data: is older than its write-ahead log in /fast/wal"),
            (WAL_DIR, &diverged, "is older than"),
        ] {
            let mem = current.fork();
            restore(&mem, dir, backup, dir);
            assert_refused(&mem, FAST, text);
        }
    }
}

#[test]
fn a_change_of_the_setting_does_not_hide_a_mistake() {
    let mem = machine();
    run(&mem, config(FAST), Stop::Clean).unwrap();
    let older = mem.fork();
    run(&mem, config(FAST), Stop::Clean).unwrap();
    assert_refused(&mem, Some("/unmounted/wal"), "its parent is missing");
    assert_refused(&mem, Some(WAL_VOLUME), "holds other files (wal)");
    restore(&mem, "/data", &older, "/data");
    assert_refused(&mem, HERE, "/data: is older than its write-ahead log");
}

#[test]
fn a_copy_starts_at_other_paths_and_leaves_the_original_alone() {
    for (stop, copied_to, wal_dir) in [
        (Stop::Clean, None, HERE),
        (Stop::Kill, Some("/copy/wal"), HERE),
        (Stop::Kill, OTHER, OTHER),
    ] {
        let mem = machine();
        run(&mem, config(FAST), stop).unwrap();
        if let Some(dir) = copied_to {
            restore(&mem, dir, &mem.fork(), WAL_DIR);
        }
        for path in files_in(&mem, "/data") {
            let copy = Path::new("/copy").join(path.strip_prefix("data").unwrap());
            mem.create_dir_all(copy.parent().unwrap()).unwrap();
            write_synced(&mem, &copy, &mem.contents(&path).unwrap(), true).unwrap();
        }
        if wal_dir.is_none() {
            assert_eq!(verify(&shared(&mem), "/copy".as_ref()).unwrap().damage, []);
        }
        let copy = WalConfig { dir: "/copy".into(), ..config(wal_dir) };
        assert_eq!(run(&mem, copy, Stop::Clean), Ok(1), "{stop:?} {copied_to:?}");
        assert_eq!(run(&mem, config(FAST), Stop::Clean), Ok(1), "{stop:?} {copied_to:?}");
    }
}

#[test]
fn a_lost_wal_makes_partitions_suspect_unless_the_stop_was_clean() {
    for (stop, expected) in [(Stop::Clean, Ok(2)), (Stop::Kill, Err("damaged".to_owned()))] {
        let mem = machine();
        run(&mem, config(FAST), Stop::Clean).unwrap();
        run(&mem, config(FAST), stop).unwrap();
        let abandon = || wal_directory::abandon(&shared(&mem), "/data".as_ref());
        assert!(matches!(abandon(), Err(DiskError::Mismatch { .. })), "the WAL is still there");
        restore(&mem, WAL_DIR, &machine(), WAL_DIR);
        abandon().unwrap();
        mem.crash(1);
        assert_eq!(run(&mem, config(HERE), Stop::Clean), expected);
    }
}

/// Runs `work` with a power loss or a kill at each call. Returns whether `is_intact` holds for all
/// that these leave.
fn survives_crashes(
    mem: &MemFileSystem,
    fault: Option<Fault>,
    work: impl Fn(&Arc<dyn FileSystem>) -> bool,
    is_intact: impl Fn(&MemFileSystem) -> bool,
) -> bool {
    for call in 1.. {
        let mem = mem.fork();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        fault.iter().for_each(|fault| faults.inject(fault.clone()));
        mem.crash_at(mem.calls() + call);
        let is_done = work(&(Arc::new(faults) as Arc<dyn FileSystem>)) && !mem.is_off();
        mem.kill();
        let crashed = (0..4).map(|seed| (mem.fork(), call * 4 + seed));
        let crashed = crashed.map(|(mem, seed)| (mem.crash(seed), mem).1);
        if !crashed.chain([mem.fork()]).all(|mem| is_intact(&mem)) {
            return false;
        }
        if is_done {
            break;
        }
    }
    true
}

/// Crash rule 37. Without it, the marker's update is not durable before the checkpoint.
pub(super) fn a_crash_in_a_checkpoint_keeps_the_pairing(is_kept: bool) -> bool {
    let mem = machine();
    run(&mem, config(FAST), Stop::Kill).unwrap();
    let fault = (!is_kept).then(|| Fault::skipped(Call::SyncDir).on_path(WAL_DIR).times(1));
    let start = |fs: &Arc<dyn FileSystem>| Node::open(fs, config(FAST)).is_ok();
    survives_crashes(&mem, fault, start, |mem| run(mem, config(FAST), Stop::Kill) == Ok(1))
}

/// Crash rule 38. Without it, the marker still matches the checkpoint before the newest.
pub(super) fn the_previous_checkpoint_is_refused(is_kept: bool) -> bool {
    let mem = machine();
    let faults = FaultFileSystem::new(Arc::new(mem.clone()));
    let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
    let mut node = Node::open(&fs, config(FAST)).unwrap();
    let (log, _) = node.log(0);
    let older = mem.fork();
    node.append(&log, 1, 64, 1);
    node.write().unwrap();
    if !is_kept {
        faults.inject(Fault::skipped(Call::Rename).on_path("paired-").after(1));
    }
    node.spill().unwrap();
    assert_eq!(log.durable_end_offset(), Offset(1));
    drop((node, log));
    mem.kill();
    restore(&mem, "/data", &older, "/data");
    matches!(Node::open(&fs, config(FAST)), Err(DiskError::Mismatch { .. }))
}

/// Crash rule 39. Without it, the checkpoint names a directory that is not durable.
pub(super) fn a_move_survives_crashes(is_kept: bool) -> bool {
    let fault =
        (!is_kept).then(|| Fault::skipped(Call::SyncDir).on_path(WAL_VOLUME).after(2).times(1));
    [(HERE, FAST), (FAST, OTHER), (FAST, HERE)].into_iter().all(|(from, to)| {
        let mem = machine();
        run(&mem, config(from), Stop::Clean).unwrap();
        let start = |fs: &Arc<dyn FileSystem>| Node::open(fs, config(to)).is_ok();
        survives_crashes(&mem, fault.clone(), start, |mem| {
            run(mem, config(to), Stop::Kill) == Ok(1)
        })
    })
}
