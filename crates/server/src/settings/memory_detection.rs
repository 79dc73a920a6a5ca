//! Detects how much memory this process may use: the machine's, or the lowest limit of its cgroups.

use std::{
    fs,
    path::{Component, Path, PathBuf},
};

/// The memory that is assumed if `/proc` and the cgroups can't be read.
const ASSUMED_BYTES: u64 = 1 << 30;

/// An amount of memory, and where it was read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DetectedMemory {
    /// The amount, in bytes.
    pub bytes: u64,
    /// The file that has the amount; `None` if the amount is assumed.
    pub file: Option<PathBuf>,
}

/// Returns the lowest of the machine's memory and all limits that apply to this process.
pub fn detect() -> DetectedMemory {
    detect_with(&|path| fs::read_to_string(path).ok())
}

fn detect_with(read: &dyn Fn(&Path) -> Option<String>) -> DetectedMemory {
    let text = |path: &str| read(Path::new(path)).unwrap_or_default();
    let (cgroups, mounts) = (text("/proc/self/cgroup"), text("/proc/self/mountinfo"));
    let limits = mounts.lines().filter_map(CgroupMount::parse);
    let limits = limits.flat_map(|mount| mount.limit_files(&cgroups));
    let amounts = [PathBuf::from("/proc/meminfo")].into_iter().chain(limits).filter_map(|file| {
        let bytes = parse_amount(&file, &read(&file)?)?;
        Some(DetectedMemory { bytes, file: Some(file) })
    });
    let lowest = amounts.min_by_key(|amount| amount.bytes);
    lowest.unwrap_or(DetectedMemory { bytes: ASSUMED_BYTES, file: None })
}

/// Returns the bytes that a file reports, or `None` if it sets no limit.
fn parse_amount(file: &Path, text: &str) -> Option<u64> {
    /// Version 1 reports "no limit" as a number just below 2^63, and version 2 as `max`.
    const UNLIMITED: u64 = 1 << 62;
    let (label, unit) = match file.file_name()?.to_str()? {
        "meminfo" => ("MemTotal:", 1024),
        "memory.stat" => ("hierarchical_memory_limit ", 1),
        _ => ("", 1),
    };
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    let number: u64 = line.split_whitespace().next()?.parse().ok()?;
    number.checked_mul(unit).filter(|bytes| *bytes < UNLIMITED)
}

/// A mounted cgroup hierarchy that can limit memory.
struct CgroupMount {
    is_v2: bool,
    /// The cgroup at the mount point. A container sees only its own part of the hierarchy.
    root: PathBuf,
    mount_point: PathBuf,
}

impl CgroupMount {
    /// Parses a line of `/proc/self/mountinfo`. Returns `None` for any other file system.
    fn parse(line: &str) -> Option<CgroupMount> {
        let (mount, file_system) = line.split_once(" - ")?;
        let is_v2 = match file_system.split(' ').collect::<Vec<_>>()[..] {
            ["cgroup2", ..] => true,
            ["cgroup", _, options] if has_memory(options) => false,
            _ => return None,
        };
        let mut paths = mount.split(' ').skip(3).map(unescape_path);
        Some(CgroupMount { is_v2, root: paths.next()?, mount_point: paths.next()? })
    }

    /// Returns the files with the limits of this process's cgroup and of its visible ancestors.
    fn limit_files(&self, cgroups: &str) -> Vec<PathBuf> {
        let names = match self.is_v2 {
            // Above `memory.high` the kernel throttles the process, so that is a limit too.
            true => ["memory.max", "memory.high"],
            // `memory.stat` also covers the ancestors that a container can't see.
            false => ["memory.limit_in_bytes", "memory.stat"],
        };
        let ancestors = self.own_cgroup(cgroups).into_iter().flat_map(Path::ancestors);
        ancestors.flat_map(|dir| names.map(|name| self.mount_point.join(dir).join(name))).collect()
    }

    /// Finds this process's cgroup in `/proc/self/cgroup`, relative to the mount point. Returns
    /// `None` if the mount doesn't contain it.
    fn own_cgroup<'a>(&self, cgroups: &'a str) -> Option<&'a Path> {
        let path = cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            let matches = if self.is_v2 { controllers.is_empty() } else { has_memory(controllers) };
            matches.then_some(path)
        })?;
        let relative = Path::new(path).strip_prefix(&self.root).ok()?;
        relative.components().all(|part| part != Component::ParentDir).then_some(relative)
    }
}

/// Decodes a path in `/proc/self/mountinfo`.
pub(super) fn unescape_path(path: &str) -> PathBuf {
    path.replace(r"\040", " ").replace(r"\134", r"\").into()
}

fn has_memory(controllers: &str) -> bool {
    controllers.split(',').any(|controller| controller == "memory")
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMINFO: (&str, &str) = ("/proc/meminfo", "MemTotal:  8000 kB\nMemFree:  10 kB\n");
    const V2: &str = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
                      30 22 0:26 / /cg rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";
    const NO_V1_LIMIT: &str = "9223372036854771712\n";

    /// Returns the detected bytes and the file that has them.
    fn detected(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> (u64, String) {
        let own = [("/proc/self/cgroup", cgroups), ("/proc/self/mountinfo", mounts)];
        let read = |path: &Path| {
            let found = own.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            found.map(|(_, text)| (*text).to_owned())
        };
        let DetectedMemory { bytes, file } = detect_with(&read);
        (bytes, file.unwrap_or_default().display().to_string())
    }

    #[test]
    fn the_lowest_limit_of_a_version_2_cgroup_and_its_ancestors_counts() {
        for (limit, expected) in [
            (("/cg/a/b/memory.max", "max\n"), None),
            (("/cg/a/b/memory.max", "9000000\n"), None),
            (("/cg/a/other/memory.max", "1000\n"), None),
            (("/cg/a/b/memory.max", "1000\n"), Some(1000)),
            (("/cg/a/b/memory.high", "1000\n"), Some(1000)),
            (("/cg/a/memory.max", "1000\n"), Some(1000)),
            (("/cg/memory.high", "1000\n"), Some(1000)),
        ] {
            let files = [limit, ("/cg/a/b/memory.max", "8500000\n"), MEMINFO];
            let expected = expected.map_or((8_192_000, MEMINFO.0), |bytes| (bytes, limit.0));
            let (bytes, file) = detected("0::/a/b\n", V2, &files);
            assert_eq!((bytes, file.as_str()), expected, "{limit:?}");
        }
    }

    #[test]
    fn a_container_finds_its_limit_at_the_mount_point() {
        let files = [MEMINFO, ("/cg/memory.max", "1000\n"), ("/cg/memory.limit_in_bytes", "2000")];
        let escaped = r"30 22 0:26 /a\134x2db /cg rw - cgroup2 cgroup2 rw";
        let v1 = "31 22 0:27 /docker/1f /cg ro master:9 - cgroup cgroup rw,memory";
        for (cgroups, mounts, expected) in [
            ("0::/\n", V2, 1000),
            (r"0::/a\x2db", escaped, 1000),
            ("5:cpu,cpuacct:/\n4:memory:/docker/1f\n0::/\n", v1, 2000),
            // In these two cases, the mounted cgroup doesn't contain the process.
            ("4:memory:/docker/2e\n", v1, 8_192_000),
            ("0::/../other\n", V2, 8_192_000),
        ] {
            assert_eq!(detected(cgroups, mounts, &files).0, expected, "{cgroups}");
        }
    }

    #[test]
    fn version_1_counts_beside_version_2_and_includes_hidden_ancestors() {
        let mounts = format!("{V2}31 22 0:27 / /v1 rw - cgroup cgroup rw,memory\n");
        let stat = "cache 5\nhierarchical_memory_limit 3000\nhierarchical_memsw_limit 7\n";
        let files = [("/v1/a/memory.limit_in_bytes", NO_V1_LIMIT), ("/v1/a/memory.stat", stat)];
        let expected = (3000, "/v1/a/memory.stat".to_owned());
        assert_eq!(detected("4:memory:/a\n0::/a\n", &mounts, &files), expected);
    }

    #[test]
    fn a_gigabyte_is_assumed_if_nothing_can_be_read() {
        let mounts = "31 22 0:27 / /v1 rw - cgroup cgroup rw,memory";
        let files = [("/proc/meminfo", "garbage"), ("/v1/memory.limit_in_bytes", NO_V1_LIMIT)];
        assert_eq!(detected("", "", &[]), (1 << 30, String::new()));
        assert_eq!(detected("4:memory:/\n", mounts, &files), (1 << 30, String::new()));
    }
}
