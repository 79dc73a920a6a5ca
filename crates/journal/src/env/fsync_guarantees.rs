//! Determines what syncs guarantee on a file system, such as whether one `syncfs` can replace many
//! file syncs.
//!
//! For that, `syncfs` must write everything to the device and report every failure. Linux before
//! 5.8 reports no failed write, and before 5.17 no lost journal or transaction. FUSE does nothing
//! unless its server opted in, and reports success. Overlayfs forwards the sync to the underlying
//! file system, but not its write errors. So only file systems listed here qualify; on others,
//! files are synced one by one.
//!
//! Some file systems guarantee more: every file sync ends by flushing the disk's write cache,
//! including the data of other files.
//!
//! Some mounts may never flush that cache. On those, the node logs a warning and skips no sync.
//! It also warns of ext4 without a journal, where no sync protects a file from the next `e2fsck`.

use std::{
    fs::{self, File},
    os::fd::AsRawFd as _,
    path::Path,
};

/// The file systems whose `syncfs` implementation reports its errors.
const RELIABLE_SYNCFS: [&str; 3] = ["ext4", "xfs", "btrfs"];
/// The file systems that always overwrite blocks in place, and flush the disk's write cache with
/// each sync. XFS does not qualify, because it relocates blocks that two files share.
const ALWAYS_FLUSHING: [&str; 1] = ["ext4"];
/// The first Linux version whose `syncfs` returns the file system's errors.
const KERNEL_MIN: (u32, u32) = (5, 17);
/// The first version in which ext4 without a journal flushes the disk's cache even if a sync finds
/// the inode unchanged, as it is after an overwrite.
const KERNEL_MIN_WITHOUT_JOURNAL: (u32, u32) = (6, 5);
/// Mount options with which a sync does not flush the disk's cache, or does nothing at all.
const NO_FLUSH: [&str; 5] =
    ["nobarrier", "barrier=0", "fsync_mode=nobarrier", "volatile", "fsync=volatile"];

/// Why synced data may still be lost in a power failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SyncRisk {
    /// A mount option turns flushes off.
    #[error(
        "the file system is mounted with {0}, so a sync does not flush the disk's write cache; \
         remove that option unless the cache survives a power failure"
    )]
    MountOption(&'static str),
    /// After a power failure, a deleted name may refer to the reused inode of a synced file.
    #[error(
        "ext4 without a journal can lose or mix up synced files; add a journal (tune2fs -O \
         has_journal), or use another file system"
    )]
    NoJournal,
}

/// The guarantees that syncs give on one file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct SyncCapabilities {
    /// Whether one `syncfs` can replace the syncs of many files.
    pub(super) is_syncfs_reliable: bool,
    /// Whether syncing one file flushes the disk's whole write cache.
    pub(super) flushes_disk_cache: bool,
    /// The reason why synced data may be lost, if one is known.
    pub(super) risk: Option<SyncRisk>,
}

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, Copy)]
struct Mount<'a> {
    /// Major and minor number, as in `254:0`.
    device: &'a str,
    /// The file system type, such as `ext4`, `overlay` or `fuse.sshfs`.
    file_system: &'a str,
    source: &'a str,
    /// The file system's mount options, separated by commas. Defaults are omitted.
    options: &'a str,
}

/// Detects the sync guarantees of the file system that contains an open file. Assumes none if
/// `/proc` does not identify it.
pub(super) fn detect(file: &File) -> SyncCapabilities {
    let found = || {
        let fdinfo = read(&format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
        let mounts = read("/proc/self/mountinfo")?;
        let release = read("/proc/sys/kernel/osrelease")?;
        let mount = find_mount(&mounts, mount_of(&fdinfo)?)?;
        Some(capabilities_of(mount, ext4_options(mount).as_deref(), kernel_version(&release)))
    };
    found().unwrap_or_default()
}

fn read(path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}

/// Reads all options of a mount served by the ext4 driver, one per line, including the superblock's
/// defaults.
fn ext4_options(mount: Mount<'_>) -> Option<String> {
    // The source may be an alias, such as /dev/root or /dev/mapper/data.
    let device = fs::read_link(format!("/sys/dev/block/{}", mount.device));
    let name = device.as_deref().unwrap_or(Path::new(mount.source)).file_name()?;
    read(&format!("/proc/fs/ext4/{}/options", name.to_str()?))
}

fn capabilities_of(
    mount: Mount<'_>,
    ext4_options: Option<&str>,
    kernel: (u32, u32),
) -> SyncCapabilities {
    let listed = ext4_options.unwrap_or_default().lines();
    let options: Vec<&str> = mount.options.split(',').chain(listed).collect();
    // Only a file system with a journal has a `data=` option.
    let has_journal = options.iter().any(|option| option.starts_with("data="));
    let flushes_overwrites = has_journal || kernel >= KERNEL_MIN_WITHOUT_JOURNAL;
    let (risk, syncs_flush) = match NO_FLUSH.into_iter().find(|option| options.contains(option)) {
        Some(option) => (Some(SyncRisk::MountOption(option)), false),
        None if has_journal || ext4_options.is_none() => (None, true),
        None => (Some(SyncRisk::NoJournal), flushes_overwrites),
    };
    let is_trusted = kernel >= KERNEL_MIN && syncs_flush;
    let empties_cache = ALWAYS_FLUSHING.contains(&mount.file_system) && flushes_overwrites;
    SyncCapabilities {
        is_syncfs_reliable: is_trusted && RELIABLE_SYNCFS.contains(&mount.file_system),
        flushes_disk_cache: is_trusted && empties_cache,
        risk,
    }
}

/// The major and the minor version.
fn kernel_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(['.', '-']).map(|number| number.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// Returns the mount id from the `fdinfo` of an open file.
fn mount_of(fdinfo: &str) -> Option<&str> {
    fdinfo.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(str::trim)
}

fn find_mount<'a>(mounts: &'a str, mount: &str) -> Option<Mount<'a>> {
    let line = mounts.lines().find(|line| line.split(' ').next() == Some(mount))?;
    // The number of fields before the dash varies. Splitting is safe, because spaces in names are
    // escaped.
    let mut fields = line.split_once(" - ")?.1.split(' ');
    let (file_system, source, options) = (fields.next()?, fields.next()?, fields.next()?);
    Some(Mount { device: line.split(' ').nth(2)?, file_system, source, options })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// From `/proc/fs/ext4/DEVICE/options`.
    const JOURNAL: &str = "rw\nbsddf\ndelalloc\njournal_checksum\nbarrier\ndata=ordered\n";
    const NO_JOURNAL: &str = "rw\nbsddf\ndelalloc\nnojournal_checksum\nbarrier\ncommit=5\n";
    const NO_BARRIER: &str = "rw\nbsddf\ndelalloc\njournal_checksum\nnobarrier\ndata=ordered\n";

    fn syncs(mounted: &str, ext4_options: Option<&str>, release: &str) -> SyncCapabilities {
        let line = format!("28 1 254:0 / /data rw,relatime shared:1 - {mounted}");
        capabilities_of(
            find_mount(&line, "28").expect("a mount"),
            ext4_options,
            kernel_version(release),
        )
    }

    #[test]
    fn a_mount_that_may_not_flush_is_a_risk_and_skips_no_sync() {
        use SyncRisk::{MountOption, NoJournal};
        for (mounted, options, release, risk) in [
            ("ext4 /dev/vda rw", Some(NO_JOURNAL), "6.1.0-28-amd64", NoJournal),
            ("ext4 /dev/vda rw", Some(NO_JOURNAL), "6.4.16", NoJournal),
            ("ext4 /dev/vda rw", Some(NO_JOURNAL), "5.15.0-130-generic", NoJournal),
            ("ext2 /dev/vda rw", Some(NO_JOURNAL), "6.1.0", NoJournal),
            ("ext4 /dev/vda rw,nobarrier", Some(NO_BARRIER), "6.18.44", MountOption("nobarrier")),
            // The superblock's default, which mountinfo leaves out.
            ("ext4 /dev/vda rw", Some(NO_BARRIER), "6.18.44", MountOption("nobarrier")),
            ("ext4 /dev/vda rw,nobarrier", None, "6.18.44", MountOption("nobarrier")),
            ("btrfs /dev/vda rw,nobarrier,subvol=/", None, "6.18.44", MountOption("nobarrier")),
            ("xfs /dev/vda rw,attr2,nobarrier", None, "4.18.0", MountOption("nobarrier")),
            ("overlay overlay rw,lowerdir=/a,volatile", None, "6.1.0", MountOption("volatile")),
        ] {
            let expected = SyncCapabilities { risk: Some(risk), ..SyncCapabilities::default() };
            assert_eq!(syncs(mounted, options, release), expected, "{mounted} on {release}");
        }
    }

    #[test]
    fn ext4_without_a_journal_is_a_risk_on_every_kernel() {
        for release in ["4.19.0", "6.4.16", "6.5.0", "6.18.44", "unknown"] {
            let risks = [JOURNAL, NO_JOURNAL]
                .map(|options| syncs("ext4 /dev/vda rw", Some(options), release).risk);
            assert_eq!(risks, [None, Some(SyncRisk::NoJournal)], "{release}");
        }
    }

    #[test]
    fn ext4_covers_other_files_only_with_a_known_journal_or_from_linux_6_5_on() {
        for (options, release, flushes_disk_cache, risk) in [
            (Some(JOURNAL), "6.1.0", true, None),
            (Some(NO_JOURNAL), "6.5.0", true, Some(SyncRisk::NoJournal)),
            (None, "6.5.0", true, None),
            (None, "6.4.16", false, None),
        ] {
            let expected = SyncCapabilities { is_syncfs_reliable: true, flushes_disk_cache, risk };
            let found = syncs("ext4 /dev/vda rw", options, release);
            assert_eq!(found, expected, "{options:?} on {release}");
        }
    }

    #[test]
    fn syncfs_is_used_only_where_it_is_known_to_sync_and_report_errors() {
        for (file_system, release, all, one) in [
            ("ext4", "5.17.0", true, true),
            ("ext4", "5.16.20-generic", false, false),
            ("ext4", "6.1", true, true),
            ("xfs", "5.17.0-rc8", true, false),
            ("xfs", "5.10.0-28-amd64", false, false),
            ("btrfs", "6.18.44", true, false),
            ("btrfs", "5.8.0", false, false),
            ("overlay", "6.18.44", false, false),
            ("fuse", "6.18.44", false, false),
            ("fuse.gocryptfs", "6.18.44", false, false),
            ("fuseblk", "6.18.44", false, false),
            ("virtiofs", "6.18.44", false, false),
            ("ext2", "6.18.44", false, false),
            ("nfs4", "6.18.44", false, false),
            ("zfs", "6.18.44", false, false),
            ("tmpfs", "6.18.44", false, false),
            ("ext4", "", false, false),
            ("ext4", "unknown", false, false),
        ] {
            let options = (file_system == "ext4").then_some(JOURNAL);
            let found = syncs(&format!("{file_system} /dev/vda rw"), options, release);
            let expected =
                SyncCapabilities { is_syncfs_reliable: all, flushes_disk_cache: one, risk: None };
            assert_eq!(found, expected, "{file_system} on {release:?}");
        }
    }

    #[test]
    fn a_files_mount_identifies_its_file_system() {
        let mounts = "22 28 0:21 / /proc rw,relatime - proc proc rw\n\
                      28 1 254:0 / / rw shared:1 - ext4 /dev/vda rw\n\
                      31 28 0:44 /data /srv/a\\040-\\040b rw shared:2 master:1 - overlay o rw\n\
                      228 28 0:45 / /mnt rw - fuse.sshfs host: rw\n";
        let facts = "pos:\t0\nflags:\t0200000\nmnt_id:\t28\nino:\t2\n";
        assert_eq!(mount_of(facts), Some("28"));
        for (mount, expected) in [
            ("28", Some("ext4")),
            ("31", Some("overlay")),
            ("228", Some("fuse.sshfs")),
            ("2", None),
            ("", None),
        ] {
            let found = find_mount(mounts, mount).map(|mount| mount.file_system);
            assert_eq!(found, expected, "mount {mount:?}");
        }
        assert_eq!(mount_of("pos:\t0\n"), None);
    }
}
