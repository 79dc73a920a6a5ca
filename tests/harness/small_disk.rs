//! A small private file system that tests can fill up or break.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::fs::statvfs;
use tempfile::TempDir;

use crate::node::Node;

const MOUNT_TMPFS: &str = "mount -t tmpfs -o size=\"$1\" tmpfs \"$0\"";
/// The flags of `unshare` with which any user may mount.
const AS_ROOT: [&str; 2] = ["--user", "--map-root-user"];

/// A mounted test file system, which is unmounted on drop.
pub struct SmallDisk {
    dir: TempDir,
    medium: Medium,
}

/// The storage that backs a [`SmallDisk`].
enum Medium {
    /// ext4 on a loop device backed by this image file. Requires root and loop devices.
    Ext4(PathBuf),
    /// A tmpfs. Requires root.
    Tmpfs,
    /// A tmpfs in this child process's mount namespace, for users who may not mount elsewhere.
    /// Other processes reach the files through `/proc/PID/root`.
    Namespace(Child),
}

impl SmallDisk {
    /// Mounts the most realistic file system that this machine permits.
    ///
    /// # Panics
    /// If nothing can be mounted: a test that didn't run must not count as passed.
    #[must_use]
    pub fn mount(bytes: u64) -> SmallDisk {
        SmallDisk::ext4(bytes)
            .or_else(|| SmallDisk::tmpfs(bytes))
            .or_else(|| SmallDisk::in_namespace(bytes, &AS_ROOT, MOUNT_TMPFS))
            .expect(
                "no disk to fill: this test mounts one, which takes root or user namespaces \
                 (`unshare --user --mount true` must work); many containers allow neither",
            )
    }

    fn ext4(bytes: u64) -> Option<SmallDisk> {
        let dir = directory();
        let image = dir.path().join("image");
        let made = File::create(&image).and_then(|file| file.set_len(bytes));
        made.expect("a sparse file in a temporary directory");
        // Reserve no blocks for root, or the usable size would depend on who runs the test.
        let is_made = succeeds(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(&image));
        let is_mounted = is_made && mount_image(&image, &mount_point(&dir));
        is_mounted.then_some(SmallDisk { dir, medium: Medium::Ext4(image) })
    }

    fn tmpfs(bytes: u64) -> Option<SmallDisk> {
        let dir = directory();
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"]).arg(mount_point(&dir));
        succeeds(&mut mount).then_some(SmallDisk { dir, medium: Medium::Tmpfs })
    }

    /// Mounts a tmpfs for this many files and directories.
    ///
    /// # Panics
    /// If it can't be mounted.
    #[must_use]
    pub fn with_inodes(bytes: u64, inodes: u64) -> SmallDisk {
        let mount = format!("{MOUNT_TMPFS} -o nr_inodes={inodes}");
        SmallDisk::in_namespace(bytes, &[], &mount)
            .or_else(|| SmallDisk::in_namespace(bytes, &AS_ROOT, &mount))
            .expect("a tmpfs takes root or user namespaces")
    }

    /// Mounts overlayfs, as in a container without a volume.
    ///
    /// # Panics
    /// If it can't be mounted.
    #[must_use]
    pub fn overlay(bytes: u64) -> SmallDisk {
        let mount = format!(
            "{MOUNT_TMPFS} && cd \"$0\" && mkdir lower upper work && \
             mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay \"$0\""
        );
        SmallDisk::in_namespace(bytes, &[], &mount)
            .or_else(|| SmallDisk::in_namespace(bytes, &AS_ROOT, &mount))
            .expect("overlayfs takes root or user namespaces")
    }

    /// Runs a script that mounts `$1` bytes at `$0`, with these further flags of `unshare`.
    fn in_namespace(bytes: u64, flags: &[&str], mount: &str) -> Option<SmallDisk> {
        let dir = directory();
        let mut command = Command::new("unshare");
        command.args(flags);
        // The process exits when its stdin closes, which also removes the file system.
        command.args(["--mount", "sh", "-c", &format!("{mount} && echo && exec cat")]);
        command.arg(mount_point(&dir)).arg(bytes.to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut keeper = command.spawn().ok()?;
        let mut ready_line = String::new();
        let output = keeper.stdout.take().expect("a piped output");
        BufReader::new(output).read_line(&mut ready_line).expect("text or nothing");
        let disk = SmallDisk { dir, medium: Medium::Namespace(keeper) };
        (ready_line == "\n").then_some(disk)
    }

    /// Returns the mount point.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        let mounted = mount_point(&self.dir);
        match &self.medium {
            Medium::Ext4(_) | Medium::Tmpfs => mounted,
            Medium::Namespace(keeper) => {
                let root = PathBuf::from(format!("/proc/{}/root", keeper.id()));
                root.join(mounted.strip_prefix("/").expect("an absolute path"))
            }
        }
    }

    /// Returns whether the file system is journaled ext4 rather than tmpfs.
    #[must_use]
    pub fn is_ext4(&self) -> bool {
        matches!(self.medium, Medium::Ext4(_))
    }

    /// Remounts ext4 with these options; no process may be using it. Does nothing for tmpfs.
    pub fn mount_with(&self, options: &str) {
        let Medium::Ext4(image) = &self.medium else { return };
        assert!(succeeds(Command::new("umount").arg(self.path())), "no process uses it");
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("loop,{options}")]).arg(image).arg(self.path());
        assert!(succeeds(&mut mount), "ext4 takes the options {options}");
    }

    /// Returns the number of bytes that can still be written.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        let stat = statvfs(self.path()).expect("a mounted file system");
        stat.f_bavail * stat.f_frsize
    }

    /// Writes a ballast file until only `left_bytes` are free. Removing the returned file frees the
    /// space again.
    #[must_use]
    pub fn fill(&self, left_bytes: u64) -> PathBuf {
        let ballast = self.path().join("ballast");
        let mut file = File::create(&ballast).expect("a file");
        let bytes = self.free_bytes().saturating_sub(left_bytes);
        match io::copy(&mut io::Read::take(io::repeat(1), bytes), &mut file) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {} // the broker writes too
            written => assert_eq!(written.expect("a disk that works"), bytes),
        }
        file.sync_all().expect("a disk that works");
        ballast
    }

    /// Extends the file from [`SmallDisk::fill`] until no block is free. ext4 rejects large writes
    /// slightly before it is full.
    pub fn fill_last_blocks(&self, ballast: &Path) {
        let mut file = File::options().append(true).open(ballast).expect("the ballast");
        loop {
            let bytes = (self.free_bytes() / 2).max(1024) as usize;
            match file.write_all(&vec![1; bytes]).and_then(|()| file.sync_all()) {
                Err(error) if error.kind() == io::ErrorKind::StorageFull => return,
                written => written.expect("a disk that works"),
            }
        }
    }

    /// Makes every further write of this broker fail. ext4 is aborted as after a device error.
    /// tmpfs has no such errors, so there the kernel rejects the process's writes.
    pub fn fail_under(&self, node: &Node) {
        if let Medium::Ext4(_) = self.medium {
            let mut remount = Command::new("mount");
            remount.args(["-o", "remount,abort"]).arg(self.path());
            assert!(succeeds(&mut remount), "ext4 can be told to abort");
        } else {
            node.refuse_writes();
        }
    }

    /// Runs `e2fsck` on the file system and remounts it. No process may be using it.
    pub fn repair(&self) {
        let Medium::Ext4(image) = &self.medium else { return };
        assert!(succeeds(Command::new("umount").arg(self.path())), "nobody uses it");
        let checked = Command::new("e2fsck").args(["-fy"]).arg(image).output();
        let code = checked.expect("e2fsck runs").status.code();
        assert!(code.is_some_and(|code| code < 4), "e2fsck: {code:?}");
        assert!(mount_image(image, &self.path()), "what was mounted once is mounted again");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        match &mut self.medium {
            // Unmount lazily: a broker left behind by a failed test exits slightly later.
            Medium::Ext4(_) | Medium::Tmpfs => {
                let _ = succeeds(Command::new("umount").arg("-l").arg(mount_point(&self.dir)));
            }
            Medium::Namespace(keeper) => {
                drop(keeper.stdin.take());
                let _ = keeper.wait();
            }
        }
    }
}

fn mount_image(image: &Path, mount_point: &Path) -> bool {
    succeeds(Command::new("mount").args(["-o", "loop"]).arg(image).arg(mount_point))
}

fn directory() -> TempDir {
    let dir = tempfile::Builder::new().prefix("tidelog-disk-").tempdir();
    let dir = dir.expect("a temporary directory");
    fs::create_dir(mount_point(&dir)).expect("a directory in a new one");
    dir
}

fn mount_point(dir: &TempDir) -> PathBuf {
    dir.path().join("mnt")
}

fn succeeds(command: &mut Command) -> bool {
    let status = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status();
    status.is_ok_and(|status| status.success())
}
