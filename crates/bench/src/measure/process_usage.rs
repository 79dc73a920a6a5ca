//! Reads the broker process's CPU, memory and I/O usage from `/proc`.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::fd::AsRawFd as _,
};

use anyhow::{Context, Result, anyhow};

use crate::report::ProcessUsage;

/// Returns a process's resource usage since it started.
///
/// # Errors
/// When the process does not exist, or its `/proc` files are not readable.
pub(crate) fn usage(pid: u32) -> Result<ProcessUsage> {
    let read = |file: &str| {
        let path = format!("/proc/{pid}/{file}");
        fs::read_to_string(&path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => anyhow!("--pid {pid}: there is no such process here"),
            _ => anyhow!("--pid {pid}: cannot read {path}: {error}"),
        })
    };
    let (stat, status, io) = (read("stat")?, read("status")?, read("io")?);
    let kilobytes = |name| field(&status, name).unwrap_or(0) * 1024;
    let counted = |name| field(&io, name).unwrap_or(0);
    Ok(ProcessUsage {
        cpu_seconds: cpu_seconds(&stat).context("cannot parse /proc/<pid>/stat")?,
        resident_bytes: kilobytes("VmRSS:"),
        resident_bytes_peak: kilobytes("VmHWM:"),
        read_write_calls: counted("syscr:") + counted("syscw:"),
        written_bytes: counted("write_bytes:"),
    })
}

/// Returns the usage between two samples. The memory values are those of the later sample.
pub(crate) fn since(earlier: &ProcessUsage, later: &ProcessUsage) -> ProcessUsage {
    ProcessUsage {
        cpu_seconds: later.cpu_seconds - earlier.cpu_seconds,
        read_write_calls: later.read_write_calls.saturating_sub(earlier.read_write_calls),
        written_bytes: later.written_bytes.saturating_sub(earlier.written_bytes),
        ..*later
    }
}

/// Returns the file system types of a process's directories, given as a comma-separated list as in
/// `log.dirs`. Returns `None` if any type cannot be determined.
///
/// The process may have a different root and mount namespace, so each directory is opened through
/// `/proc/<pid>` and identified by its mount id.
pub(crate) fn file_system(pid: u32, directories: &str) -> Option<String> {
    let mounts = fs::read_to_string(format!("/proc/{pid}/mountinfo")).ok()?;
    let of_directory = |directory: &str| {
        let from = if directory.starts_with('/') { "root" } else { "cwd" };
        let opened = File::open(format!("/proc/{pid}/{from}/{directory}")).ok()?;
        let fdinfo =
            fs::read_to_string(format!("/proc/self/fdinfo/{}", opened.as_raw_fd())).ok()?;
        mount_type(&mounts, field(&fdinfo, "mnt_id:")?)
    };
    let types: Option<BTreeSet<&str>> =
        directories.split(',').map(str::trim).map(of_directory).collect();
    types.map(|types| types.into_iter().collect::<Vec<_>>().join(", "))
}

/// Returns a mount's file system type from `mountinfo`, whose lines are `id parent device root
/// mount_point options [tags] - type source options`.
fn mount_type(mounts: &str, id: u64) -> Option<&str> {
    let is_it = |line: &&str| line.split(' ').next().is_some_and(|first| first.parse() == Ok(id));
    let (_, behind) = mounts.lines().find(is_it)?.split_once(" - ")?;
    behind.split(' ').next()
}

/// Returns user plus system time, fields 14 and 15 of `/proc/<pid>/stat`. Fields are counted from
/// the end of the process name, which may contain spaces.
fn cpu_seconds(stat: &str) -> Option<f64> {
    let (_, fields) = stat.rsplit_once(')')?;
    let ticks: Vec<u64> =
        fields.split_whitespace().skip(11).take(2).filter_map(|f| f.parse().ok()).collect();
    let per_second = rustix::param::clock_ticks_per_second();
    (ticks.len() == 2).then(|| ticks.iter().sum::<u64>() as f64 / per_second as f64)
}

fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find(|line| line.starts_with(name))?;
    line[name.len()..].split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_is_counted() {
        let usage = usage(std::process::id()).expect("this process");
        assert!(usage.resident_bytes > 0 && usage.resident_bytes_peak >= usage.resident_bytes);
        assert!(usage.read_write_calls > 0);
    }

    #[test]
    fn directories_are_found_on_their_file_systems() {
        let of = |directories: &str| file_system(std::process::id(), directories);
        assert_eq!(of("/proc").as_deref(), Some("proc"));
        assert_eq!(of("/proc/sys, /proc").as_deref(), Some("proc"));
        assert_eq!(of(&("../".repeat(100) + "proc")).as_deref(), Some("proc"), "relative");
        assert_eq!(of("/proc,/nowhere"), None);
    }

    #[test]
    fn a_mount_is_found_by_id_regardless_of_optional_fields() {
        let mounts = "23 1 0:5 / /proc rw,noatime - proc proc rw\n\
                      230 23 8:1 / /with\\040space rw shared:1 master:2 - ext4 /dev/sda1 rw\n";
        for (id, expected) in [(23, Some("proc")), (230, Some("ext4")), (2, None)] {
            assert_eq!(mount_type(mounts, id), expected, "mount {id}");
        }
    }

    #[test]
    fn a_name_with_spaces_does_not_shift_the_fields() {
        let stat = "7 (a ) b) S 1 1 1 0 -1 0 0 0 0 0 150 50 0 0 20 0";
        let seconds = 200.0 / rustix::param::clock_ticks_per_second() as f64;
        assert_eq!(cpu_seconds(stat), Some(seconds));
    }
}
