//! Tests the sync guarantees and the cached pages that a node detects on real file system mounts.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{FallocateFlags, fallocate, fstatfs};
use tidelog_journal::env::{Caching, FileSystem as _, OpenMode, os_file_system::StdFileSystem};
use tidelog_tests::{
    node::{Node, Options},
    small_disk::SmallDisk,
};

const DISK_BYTES: u64 = 64 << 20;
const FILE_BYTES: usize = 1 << 20;

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_start_warns_on_a_mount_without_barriers() {
    const WARNING: &str =
        "can lose acknowledged records: the file system is mounted with nobarrier";
    let disk = SmallDisk::mount(DISK_BYTES);
    disk.mount_with("nobarrier");
    let options = Options::default().small_bounds().expect_log(WARNING);
    let mut node = Node::at(disk.path().join("data"), options);
    node.restart();
    assert!(node.terminate().success());
    assert_eq!(node.log_text().contains(WARNING), disk.is_ext4(), "{}", node.log_text());
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn a_sync_covers_only_a_fully_written_file_on_the_same_disk_that_takes_direct_writes() {
    // Keep all disks mounted: the process caches each disk's properties by device number.
    let [plain, journaled, no_barrier] = ["defaults", "data=journal", "nobarrier"].map(|options| {
        let disk = SmallDisk::mount(DISK_BYTES);
        disk.mount_with(options);
        disk
    });
    let can_cover = plain.is_ext4() && reports_direct_writes();
    for (what, synced, disk, bytes, expected) in [
        ("written", &plain, &plain, FILE_BYTES, can_cover),
        ("half written", &plain, &plain, FILE_BYTES / 2, false),
        ("on another disk", &journaled, &plain, FILE_BYTES, false),
        ("written through the page cache", &journaled, &journaled, FILE_BYTES, false),
        ("never flushed", &no_barrier, &no_barrier, FILE_BYTES, false),
    ] {
        let file = allocated_file(&disk.path(), what, bytes);
        assert_eq!(StdFileSystem.sync_covers(&synced.path(), &file), expected, "{what}");
    }
}

#[test]
#[cfg_attr(feature = "no-mounts", ignore = "needs the right to mount")]
fn cached_pages_are_found_on_overlayfs() {
    let disk = SmallDisk::overlay(DISK_BYTES);
    let path = disk.path().join("segment");
    let written = File::create_new(&path).expect("a new file");
    assert_eq!(fstatfs(&written).unwrap().f_type, 0x794c_7630, "the type of overlayfs");
    written.write_all_at(&vec![1; FILE_BYTES], 0).expect("room");
    // The rest is a hole, which has no pages.
    written.set_len(DISK_BYTES / 2).expect("room");
    let file = StdFileSystem.open(&path, OpenMode::Read, Caching::Buffered).expect("it exists");
    let is_cached = |position| file.if_cached(position, FILE_BYTES / 2).is_some();
    assert_eq!([5000, DISK_BYTES / 4].map(is_cached), [true, false]);
}

/// A synced file whose blocks are all allocated and cached, but written only up to `written`.
fn allocated_file(dir: &Path, name: &str, written: usize) -> PathBuf {
    let path = dir.join(name);
    let file = File::create_new(&path).expect("a new file");
    fallocate(&file, FallocateFlags::empty(), 0, FILE_BYTES as u64).expect("room");
    file.write_all_at(&vec![1; written], 0).expect("room");
    file.sync_all().expect("a disk that works");
    assert_eq!(fs::read(&path).expect("a disk that works").len(), FILE_BYTES);
    path
}

/// Returns whether `statx` reports direct I/O support, as it does from Linux 6.1 on.
fn reports_direct_writes() -> bool {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("Linux");
    let version = release.split(['.', '-']).map(|part| part.trim().parse().unwrap_or(0));
    version.take(2).ge([6_u32, 1])
}
