//! Measures a disk's raw WAL performance: sequential writes of fixed-size groups, each followed by
//! a sync.
//!
//! Groups are written as Tidelog's WAL writes them: into a zero-filled file, with direct I/O where
//! the file system supports it, wrapping around at the end. No broker is involved, so any gap to a
//! broker's figures is the broker's overhead.

use std::{
    fmt,
    io::{self, IoSlice, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::{Parser, value_parser};
use hdrhistogram::Histogram;
use serde::Serialize;
use tidelog_journal::{
    buffer_pool::{DiskBuffer, HUGE_PAGE_BYTES},
    chain::block_align,
    env::{Caching, File, FileSystem, OpenMode, os_file_system::StdFileSystem, write_all_at},
    error::DiskError,
};

/// The size of the benchmark's file, which is the default size of a WAL file.
const FILE_BYTES: u64 = 64 << 20;
/// Bytes of zeros written at once.
const ZEROS_BYTES: u64 = 1 << 20;
/// The longest latency that the histogram distinguishes, in nanoseconds: one minute.
const GROUP_NS_MAX: u64 = 60_000_000_000;
/// The `statfs` magic numbers of tmpfs and ramfs.
const MEMORY_FILE_SYSTEMS: [u32; 2] = [0x0102_1994, 0x8584_58f6];

/// Measures how many groups a second a disk writes and syncs, without a broker.
#[derive(Debug, Parser)]
#[command(name = "disk")]
struct Arguments {
    /// A directory on the disk to measure. 64 MiB are written there, and removed at the end.
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    dir: PathBuf,
    /// Size of a group. As in the log, it is rounded up to whole blocks of 4,096 bytes.
    #[arg(long, value_name = "BYTES", default_value_t = 65_536)]
    #[arg(value_parser = value_parser!(u64).range(1..=FILE_BYTES))]
    group_bytes: u64,
    /// How long to measure.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Print the figures as one line of JSON.
    #[arg(long)]
    json: bool,
}

/// The measured throughput and latency of the disk.
#[derive(Debug, Serialize)]
struct Figures {
    group_bytes: u64,
    groups: u64,
    groups_per_second: f64,
    mb_per_second: f64,
    median_ms: f64,
    p99_ms: f64,
    /// Whether the writes used direct I/O, bypassing the page cache.
    is_direct: bool,
}

fn main() -> ExitCode {
    let Err(error) = run(&Arguments::parse()) else { return ExitCode::SUCCESS };
    eprintln!("error: {error:#}");
    ExitCode::FAILURE
}

fn run(arguments: &Arguments) -> anyhow::Result<()> {
    reject_memory_file_system(&arguments.dir)?;
    let duration = Duration::from_secs(arguments.seconds);
    let group_bytes = block_align(arguments.group_bytes);
    let figures = measure(&StdFileSystem, &arguments.dir, FILE_BYTES, group_bytes, duration)?;
    let text = if arguments.json { serde_json::to_string(&figures)? } else { figures.to_string() };
    Ok(writeln!(io::stdout(), "{text}")?)
}

fn reject_memory_file_system(dir: &Path) -> anyhow::Result<()> {
    let shown = dir.display();
    let found = rustix::fs::statfs(dir).with_context(|| format!("cannot measure {shown}"))?;
    let is_memory = MEMORY_FILE_SYSTEMS.contains(&(found.f_type as u32));
    ensure!(!is_memory, "{shown} is memory, where a sync costs nothing: name a disk with --dir");
    Ok(())
}

/// Writes and syncs groups for `duration`, and at least one group.
fn measure(
    fs: &dyn FileSystem,
    dir: &Path,
    file_bytes: u64,
    group_bytes: u64,
    duration: Duration,
) -> anyhow::Result<Figures> {
    let scratch = Scratch::create(fs, dir)?;
    let path = scratch.file();
    let free_bytes = fs.free_bytes(dir).context("cannot ask how much is free")?;
    ensure!(
        free_bytes >= file_bytes,
        "{} has {} MiB free, and this needs {}: name another disk with --dir",
        dir.display(),
        free_bytes >> 20,
        file_bytes >> 20,
    );
    let failed = |error| anyhow!("{}", DiskError::of("cannot write", &path, error));
    let mut ring = Ring::create(fs, &path, file_bytes).map_err(failed)?;
    // Use huge pages, as the WAL does; `buffer_pool` explains why.
    let mut buffer = DiskBuffer::unpooled((group_bytes as usize).next_multiple_of(HUGE_PAGE_BYTES));
    let group = &mut buffer.bytes_mut()[..group_bytes as usize];
    // Use random bytes, so that no storage layer can compress them.
    getrandom::fill(group).map_err(|error| anyhow!("no random bytes: {error}"))?;
    let mut times = Histogram::<u64>::new_with_bounds(1, GROUP_NS_MAX, 3).expect("lawful bounds");
    let started = Instant::now();
    while times.is_empty() || started.elapsed() < duration {
        let begun = Instant::now();
        ring.write(group).map_err(failed)?;
        ring.file.sync().map_err(failed)?;
        times.saturating_record(begun.elapsed().as_nanos() as u64);
    }
    let groups_per_second = times.len() as f64 / started.elapsed().as_secs_f64();
    let ms = |quantile| times.value_at_quantile(quantile) as f64 / 1e6;
    Ok(Figures {
        group_bytes,
        groups: times.len(),
        groups_per_second,
        mb_per_second: groups_per_second * group_bytes as f64 / 1e6,
        median_ms: ms(0.5),
        p99_ms: ms(0.99),
        is_direct: ring.direct.is_some(),
    })
}

/// A run's scratch directory, removed on drop. If a run is killed, the next run reuses the
/// directory.
struct Scratch<'a> {
    fs: &'a dyn FileSystem,
    path: PathBuf,
    /// Excludes concurrent runs, which would distort each other's results.
    _lock: Box<dyn Send + Sync>,
}

impl<'a> Scratch<'a> {
    fn create(fs: &'a dyn FileSystem, dir: &Path) -> anyhow::Result<Scratch<'a>> {
        let path = dir.join("tidelog-disk.tmp");
        let failed = || format!("cannot write to {}", dir.display());
        fs.create_dir_all(&path).with_context(failed)?;
        let lock = match fs.lock(&path) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                bail!("{} is being measured already: wait for the other run", dir.display())
            }
            lock => lock.with_context(failed)?,
        };
        let scratch = Scratch { fs, path, _lock: lock };
        if fs.exists(&scratch.file()).with_context(failed)? {
            fs.remove_file(&scratch.file()).with_context(failed)?;
        }
        Ok(scratch)
    }

    fn file(&self) -> PathBuf {
        self.path.join("groups")
    }
}

impl Drop for Scratch<'_> {
    fn drop(&mut self) {
        // The next run cleans up anything that can't be removed now.
        let _ = self.fs.remove_file(&self.file());
        let _ = self.fs.remove_dir(&self.path);
    }
}

/// A file written like a WAL file, except that writes wrap around at its end.
struct Ring {
    file: Arc<dyn File>,
    /// A second handle for direct I/O, if the file system supports it.
    direct: Option<Arc<dyn File>>,
    bytes: u64,
    position: u64,
}

impl Ring {
    /// Creates the file, fills it with zeros and syncs it.
    fn create(fs: &dyn FileSystem, path: &Path, bytes: u64) -> io::Result<Ring> {
        let file = fs.open(path, OpenMode::CreateNew, Caching::Buffered)?;
        let direct = match fs.open(path, OpenMode::Write, Caching::Direct) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => None,
            opened => Some(opened?),
        };
        let mut ring = Ring { file, direct, bytes, position: 0 };
        let mut zeros = DiskBuffer::unpooled(ZEROS_BYTES.min(bytes) as usize);
        zeros.bytes_mut().fill(0);
        while ring.position < bytes {
            let left = (bytes - ring.position).min(ZEROS_BYTES) as usize;
            ring.write(&zeros.as_ref()[..left])?;
        }
        ring.file.sync()?;
        Ok(ring)
    }

    /// Writes a group after the previous one, or at the start of the file if it doesn't fit.
    fn write(&mut self, group: &[u8]) -> io::Result<()> {
        let bytes = group.len() as u64;
        if self.position + bytes > self.bytes {
            self.position = 0;
        }
        let file = self.direct.as_ref().unwrap_or(&self.file);
        match write_all_at(&**file, &mut [IoSlice::new(group)], self.position) {
            // Some file systems allow opening a file for direct I/O and then reject the writes.
            Err(error) if self.direct.is_some() && error.kind() == io::ErrorKind::InvalidInput => {
                self.direct = None;
                return self.write(group);
            }
            written => written?,
        }
        self.position += bytes;
        Ok(())
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let way = if self.is_direct { "past" } else { "through" };
        let Figures { groups, group_bytes, .. } = self;
        writeln!(out, "{groups} groups of {group_bytes} bytes, synced, {way} the page cache")?;
        writeln!(out, "groups/s         {:10.1}", self.groups_per_second)?;
        writeln!(out, "MB/s             {:10.1}", self.mb_per_second)?;
        writeln!(out, "median           {:10.3} ms", self.median_ms)?;
        write!(out, "99th percentile  {:10.3} ms", self.p99_ms)
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;
    use tidelog_journal::env::{
        fault_injection::{Call, Fault, FaultEffect, FaultFileSystem},
        mem::MemFileSystem,
    };

    use super::*;

    const BLOCK: usize = 4096;
    const DIR: &str = "/disk";

    fn measured(fs: &dyn FileSystem) -> Result<Figures, String> {
        let figures = measure(fs, Path::new(DIR), 16 << 20, BLOCK as u64, Duration::ZERO);
        figures.map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn groups_are_written_sequentially_and_wrap_at_the_end_of_the_file() {
        let fs = MemFileSystem::new();
        let mut ring = Ring::create(&fs, Path::new("/groups"), 5 * BLOCK as u64).unwrap();
        assert_eq!(fs.disk_contents("/groups").unwrap(), [0; 5 * BLOCK]);
        let mut group = DiskBuffer::unpooled(2 * BLOCK);
        for number in 1..=3 {
            group.bytes_mut().fill(number);
            ring.write(group.as_ref()).unwrap();
        }
        let firsts = fs.contents("/groups").unwrap().into_iter().step_by(BLOCK);
        assert_eq!(firsts.collect::<Vec<u8>>(), [3, 3, 2, 2, 0]);
    }

    #[test]
    fn a_run_removes_its_own_files_and_those_of_a_killed_run() {
        let fs = MemFileSystem::new();
        let left = Path::new(DIR).join("tidelog-disk.tmp");
        fs.create_dir_all(&left).unwrap();
        fs.open(&left.join("groups"), OpenMode::CreateNew, Caching::Buffered).unwrap();
        let figures = measured(&fs).unwrap();
        assert_eq!((figures.groups, figures.is_direct), (1, true));
        assert_eq!(fs.list(Path::new(DIR)).unwrap(), Vec::<PathBuf>::new());

        let faults = FaultFileSystem::new(Arc::new(fs.clone()));
        faults.inject(Fault::eio(Call::Sync).after(1));
        let why = measured(&faults).unwrap_err();
        assert!(why.starts_with("cannot write /disk/tidelog-disk.tmp/groups: "), "{why}");
        assert_eq!(fs.list(Path::new(DIR)).unwrap(), Vec::<PathBuf>::new());
    }

    #[test]
    fn a_file_system_without_direct_writes_is_measured_through_the_page_cache() {
        for call in [Call::Open, Call::Write] {
            let faults = FaultFileSystem::new(Arc::new(MemFileSystem::new()));
            let refused = FaultEffect::Error(Errno::INVAL.raw_os_error());
            faults.inject(Fault::every(call, refused).times(1));
            assert!(!measured(&faults).unwrap().is_direct, "{call:?}");
        }
    }

    #[test]
    fn an_unsuitable_directory_or_group_size_is_rejected_with_advice() {
        let full = MemFileSystem::new();
        full.set_capacity(3 << 20);
        let expected = "/disk has 3 MiB free, and this needs 16: name another disk with --dir";
        assert_eq!(measured(&full).unwrap_err(), expected);

        let busy = MemFileSystem::new();
        let _other = Scratch::create(&busy, Path::new(DIR)).unwrap();
        let expected = "/disk is being measured already: wait for the other run";
        assert_eq!(measured(&busy).unwrap_err(), expected);

        let memory = reject_memory_file_system(Path::new("/dev/shm")).unwrap_err().to_string();
        assert!(memory.starts_with("/dev/shm is memory"), "{memory}");
        for bytes in ["0", "67108865"] {
            let parsed = Arguments::try_parse_from(["disk", "--group-bytes", bytes]);
            let why = parsed.unwrap_err().to_string();
            assert!(why.contains(&format!("{bytes} is not in 1..=67108864")), "{why}");
        }
    }
}
