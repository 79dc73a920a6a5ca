//! A file system of its own, small enough to fill and not missed when it breaks.

use std::{
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Write as _},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use rustix::fs::statvfs;
use tempfile::TempDir;

use crate::node::Node;

/// A mounted file system, unmounted at the end.
pub struct SmallDisk {
    dir: TempDir,
    medium: Medium,
}

/// What holds the files.
enum Medium {
    /// ext4 on a loop device, whose bytes are in this file. Takes root and loop devices.
    Ext4(PathBuf),
    /// Memory. Takes root.
    Tmpfs,
    /// Memory that is mounted only where this process lives, for users who may not mount anything
    /// elsewhere. Others reach the files through the kernel's link to the root of that process.
    Namespace(Child),
}

impl SmallDisk {
    /// The most real disk that may be mounted here.
    ///
    /// # Panics
    /// Where nothing may be mounted: a test that was not made must not count as passed.
    #[must_use]
    pub fn mount(bytes: u64) -> SmallDisk {
        SmallDisk::ext4(bytes)
            .or_else(|| SmallDisk::tmpfs(bytes))
            .or_else(|| SmallDisk::in_namespace(bytes))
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
        // Nothing is kept back for root, or filling it would depend on who runs the test.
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

    fn in_namespace(bytes: u64) -> Option<SmallDisk> {
        // It ends, and the file system with it, when its input does.
        const KEEP_MOUNTED: &str = "mount -t tmpfs -o size=\"$1\" tmpfs \"$0\" && echo && exec cat";
        let dir = directory();
        let mut command = Command::new("unshare");
        command.args(["--user", "--map-root-user", "--mount", "sh", "-c", KEEP_MOUNTED]);
        command.arg(mount_point(&dir)).arg(bytes.to_string());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut keeper = command.spawn().ok()?;
        let mut said = String::new();
        let output = keeper.stdout.take().expect("a piped output");
        BufReader::new(output).read_line(&mut said).expect("text or nothing");
        let disk = SmallDisk { dir, medium: Medium::Namespace(keeper) };
        (said == "\n").then_some(disk)
    }

    /// Where it is mounted.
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

    /// Whether it is ext4 with a journal, and not memory.
    #[must_use]
    pub fn is_ext4(&self) -> bool {
        matches!(self.medium, Medium::Ext4(_))
    }

    /// Mounts ext4 again with these options, when no process uses it. Memory stays as it is.
    pub fn mount_with(&self, options: &str) {
        let Medium::Ext4(image) = &self.medium else { return };
        assert!(succeeds(Command::new("umount").arg(self.path())), "no process uses it");
        let mut mount = Command::new("mount");
        mount.args(["-o", &format!("loop,{options}")]).arg(image).arg(self.path());
        assert!(succeeds(&mut mount), "ext4 takes the options {options}");
    }

    /// Bytes that may still be written.
    #[must_use]
    pub fn free_bytes(&self) -> u64 {
        let stat = statvfs(self.path()).expect("a mounted file system");
        stat.f_bavail * stat.f_frsize
    }

    /// Fills it with a file until so many bytes are left; removing the file makes room again.
    #[must_use]
    pub fn fill(&self, left_bytes: u64) -> PathBuf {
        let ballast = self.path().join("ballast");
        let mut file = File::create(&ballast).expect("a file");
        let bytes = self.free_bytes().saturating_sub(left_bytes);
        match io::copy(&mut io::Read::take(io::repeat(1), bytes), &mut file) {
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {} // others write as well
            written => assert_eq!(written.expect("a disk that works"), bytes),
        }
        file.sync_all().expect("a disk that works");
        ballast
    }

    /// Makes the file of [`SmallDisk::fill`] longer until no block is left. ext4 refuses large
    /// writes a little earlier.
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

    /// From now on every write of this broker fails. ext4 shuts itself down as after an error of
    /// the device; memory has no such errors, so there the kernel refuses the process's writes.
    pub fn fail_under(&self, node: &Node) {
        if let Medium::Ext4(_) = self.medium {
            let mut remount = Command::new("mount");
            remount.args(["-o", "remount,abort"]).arg(self.path());
            assert!(succeeds(&mut remount), "ext4 can be told to abort");
        } else {
            node.refuse_writes();
        }
    }

    /// Repairs it and mounts it again, when nobody uses it.
    pub fn mend(&self) {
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
            // A broker that a failed test leaves behind ends a moment later.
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
