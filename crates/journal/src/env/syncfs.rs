//! Decides where one `syncfs` may stand for the syncs of many files.
//!
//! It has to write everything to the device and to report whatever failed on the way. Linux before
//! 5.8 reports no failed write, and before 5.17 not that a journal or a transaction was lost. FUSE
//! does nothing unless the server asked for it, and reports success. Overlayfs passes the sync on
//! to the file system below, but not the errors of writes that failed there. So file systems have
//! to be known here; elsewhere files are synced one by one.
//!
//! Some are known for more: they end each sync of a file with a command to the disk to empty its
//! own cache, whoever wrote what is in there.
//!
//! Some mounts may never send that command. The node warns there, and skips no sync.

use std::{
    fs::{self, File},
    os::fd::AsRawFd as _,
    path::Path,
};

/// File systems whose own part of a sync returns its errors.
const KNOWN: [&str; 3] = ["ext4", "xfs", "btrfs"];
/// Those of them that write over a file's blocks where they are, always, and have the disk empty
/// its cache with each sync. XFS writes elsewhere where two files share a block.
const EMPTY_CACHE: [&str; 1] = ["ext4"];
/// The first version of Linux that passes them on.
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
    /// The kernel skips the flush after an overwrite.
    #[error(
        "ext4 without a journal does not flush the disk's write cache after overwrites before \
         Linux 6.5; add a journal (tune2fs -O has_journal) or upgrade the kernel"
    )]
    NoJournal,
}

/// What syncs do on one file system.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Syncs {
    /// `syncfs` may stand for the syncs of many files.
    pub(super) of_all_is_enough: bool,
    /// A sync of one file has the disk empty its own cache.
    pub(super) of_one_empties_cache: bool,
    /// Why no sync can be trusted, if that is known.
    pub(super) risk: Option<SyncRisk>,
}

/// One line of `/proc/self/mountinfo`.
#[derive(Debug, Clone, Copy)]
struct Mount<'a> {
    /// Major and minor number, as in `254:0`.
    device: &'a str,
    /// `ext4`, `overlay`, `fuse.sshfs`.
    file_system: &'a str,
    source: &'a str,
    /// Those of the file system, separated by commas. Defaults are left out.
    options: &'a str,
}

/// What they do on the file system that holds an open file. Where `/proc` does not tell what that
/// is, nothing is known.
pub(super) fn of(file: &File) -> Syncs {
    let found = || {
        let facts = read(&format!("/proc/self/fdinfo/{}", file.as_raw_fd()))?;
        let mounts = read("/proc/self/mountinfo")?;
        let release = read("/proc/sys/kernel/osrelease")?;
        let mount = find_mount(&mounts, mount_of(&facts)?)?;
        Some(known(mount, ext4_options(mount).as_deref(), kernel_version(&release)))
    };
    found().unwrap_or_default()
}

fn read(path: &str) -> Option<String> {
    Some(String::from_utf8_lossy(&fs::read(path).ok()?).into_owned())
}

/// All options of a mount that the ext4 driver serves, one a line, the superblock's defaults too.
fn ext4_options(mount: Mount<'_>) -> Option<String> {
    // The source may be an alias, such as /dev/root or /dev/mapper/data.
    let device = fs::read_link(format!("/sys/dev/block/{}", mount.device));
    let name = device.as_deref().unwrap_or(Path::new(mount.source)).file_name()?;
    read(&format!("/proc/fs/ext4/{}/options", name.to_str()?))
}

fn known(mount: Mount<'_>, ext4_options: Option<&str>, kernel: (u32, u32)) -> Syncs {
    let listed = ext4_options.unwrap_or_default().lines();
    let options: Vec<&str> = mount.options.split(',').chain(listed).collect();
    // Only a journal has a data mode.
    let has_journal = options.iter().any(|option| option.starts_with("data="));
    let flushes_overwrites = has_journal || kernel >= KERNEL_MIN_WITHOUT_JOURNAL;
    let risk = match NO_FLUSH.into_iter().find(|option| options.contains(option)) {
        Some(option) => Some(SyncRisk::MountOption(option)),
        None => (ext4_options.is_some() && !flushes_overwrites).then_some(SyncRisk::NoJournal),
    };
    let is_trusted = kernel >= KERNEL_MIN && risk.is_none();
    let empties_cache = EMPTY_CACHE.contains(&mount.file_system) && flushes_overwrites;
    Syncs {
        of_all_is_enough: is_trusted && KNOWN.contains(&mount.file_system),
        of_one_empties_cache: is_trusted && empties_cache,
        risk,
    }
}

/// The major and the minor version.
fn kernel_version(release: &str) -> (u32, u32) {
    let mut numbers = release.split(['.', '-']).map(|number| number.trim().parse().unwrap_or(0));
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

/// The number of the mount that an open file lies in.
fn mount_of(facts: &str) -> Option<&str> {
    facts.lines().find_map(|line| line.strip_prefix("mnt_id:")).map(str::trim)
}

fn find_mount<'a>(mounts: &'a str, mount: &str) -> Option<Mount<'a>> {
    let line = mounts.lines().find(|line| line.split(' ').next() == Some(mount))?;
    // In front of the dash are as many fields as the kernel likes; a space in a name is escaped.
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

    fn syncs(mounted: &str, ext4_options: Option<&str>, release: &str) -> Syncs {
        let line = format!("28 1 254:0 / /data rw,relatime shared:1 - {mounted}");
        known(find_mount(&line, "28").expect("a mount"), ext4_options, kernel_version(release))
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
            let expected = Syncs { risk: Some(risk), ..Syncs::default() };
            assert_eq!(syncs(mounted, options, release), expected, "{mounted} on {release}");
        }
    }

    #[test]
    fn ext4_covers_other_files_only_with_a_known_journal_or_from_linux_6_5_on() {
        for (options, release, of_one_empties_cache) in [
            (Some(JOURNAL), "6.1.0", true),
            (Some(NO_JOURNAL), "6.5.0", true),
            (None, "6.5.0", true),
            (None, "6.4.16", false),
        ] {
            let expected = Syncs { of_all_is_enough: true, of_one_empties_cache, risk: None };
            let found = syncs("ext4 /dev/vda rw", options, release);
            assert_eq!(found, expected, "{options:?} on {release}");
        }
    }

    #[test]
    fn one_sync_stands_for_many_only_where_it_is_known_to_sync_and_to_report_errors() {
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
            let expected = Syncs { of_all_is_enough: all, of_one_empties_cache: one, risk: None };
            assert_eq!(found, expected, "{file_system} on {release:?}");
        }
    }

    #[test]
    fn a_files_mount_tells_its_file_system() {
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
