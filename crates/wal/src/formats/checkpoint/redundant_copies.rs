//! Stores the checkpoint as two copies in separate files, so that a flipped bit or an unreadable
//! block in one copy does not stop the node.
//!
//! Both copies are durable before anything relies on their contents. If they differ, nothing has
//! relied on the newer one yet, so either copy is safe to use.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, sync_dir},
};

use super::Checkpoint;
use crate::common::fs_ops::{read_file, write_synced};

/// The file names of the two copies. Format version 2 has only the first.
pub(crate) const NAMES: [&str; 2] = ["checkpoint", "checkpoint.copy"];
/// The number of the first checkpoint. A checkpoint with a higher number had a predecessor, so both
/// files must exist.
const FIRST_NUMBER: u64 = 1;

/// The result of reading both copies of the checkpoint.
#[derive(Debug, Default)]
pub(crate) struct CheckpointCopies {
    /// The valid copies, newest last.
    pub(crate) valid: Vec<Checkpoint>,
    /// The copies that are missing, unreadable or corrupt.
    pub(crate) unusable: Vec<UnusableCopy>,
}

/// A copy of the checkpoint that is missing, unreadable or corrupt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnusableCopy {
    /// The path of the copy.
    pub(crate) path: PathBuf,
    /// The reason why the copy is unusable.
    pub(crate) reason: String,
}

impl CheckpointCopies {
    /// Reads both copies of the checkpoint.
    ///
    /// # Errors
    /// If the operating system rejects the read (permissions, for example), which does not indicate
    /// disk damage.
    pub(crate) fn read(fs: &dyn FileSystem, dir: &Path) -> Result<CheckpointCopies, DiskError> {
        let (mut copies, mut missing) = (CheckpointCopies::default(), Vec::new());
        for name in NAMES {
            let path = dir.join(name);
            let reason = match read_file(fs, &path) {
                Ok(None) => {
                    missing.push(UnusableCopy { path, reason: "the file is missing".to_owned() });
                    continue;
                }
                Ok(Some(bytes)) => match Checkpoint::decode(&bytes) {
                    Some(checkpoint) => {
                        copies.valid.push(checkpoint);
                        continue;
                    }
                    None => "the file is damaged, or was written by a later version".to_owned(),
                },
                Err(DiskError::Fatal(fatal))
                    if fatal.source.kind() != ErrorKind::PermissionDenied =>
                {
                    fatal.source.to_string()
                }
                Err(error) => return Err(error),
            };
            copies.unusable.push(UnusableCopy { path, reason });
        }
        copies.valid.sort_by_key(|checkpoint| checkpoint.number);
        // A crash may have interrupted the very first checkpoint between its two renames, so a
        // missing copy is only a fault for later checkpoints.
        if copies.valid.last().is_some_and(|newest| newest.number > FIRST_NUMBER) {
            copies.unusable.extend(missing);
        }
        Ok(copies)
    }

    /// Returns the newest valid checkpoint, or `None` if none was ever written.
    ///
    /// # Errors
    /// [`DiskError::Corrupt`] if a checkpoint was written but neither copy is valid.
    pub(crate) fn newest(mut self) -> Result<Option<Checkpoint>, DiskError> {
        match (self.valid.pop(), self.unusable.into_iter().next()) {
            (None, Some(UnusableCopy { path, .. })) => Err(DiskError::Corrupt {
                path,
                what: "neither the checkpoint nor its copy can be read: restore the data \
                       directory from a backup",
            }),
            (newest, _) => Ok(newest),
        }
    }

    fn are_identical(&self) -> bool {
        self.valid.len() == NAMES.len() && self.valid[0] == self.valid[1]
    }
}

/// Reads the newest checkpoint at startup and repairs the other copy. Afterwards both copies are
/// identical and durable, so recovery can rely on them.
///
/// # Errors
/// As [`CheckpointCopies::newest`] and [`write`].
pub(crate) fn read_and_repair(
    fs: &Arc<dyn FileSystem>,
    dir: &Path,
) -> Result<Option<Checkpoint>, DiskError> {
    let copies = CheckpointCopies::read(&**fs, dir)?;
    for UnusableCopy { path, reason } in &copies.unusable {
        let path = path.display();
        match copies.valid.is_empty() {
            false => tracing::warn!(
                %path, reason = %reason,
                "cannot use one of the two files with the log's recovery checkpoint: rebuilding it \
                 from the other copy"
            ),
            true => tracing::error!(
                %path, reason = %reason,
                "neither of the two files with the log's recovery checkpoint is usable"
            ),
        }
    }
    let are_identical = copies.are_identical();
    let newest = copies.newest()?;
    if let Some(newest) = newest.as_ref().filter(|newest| !are_identical && newest.number > 0) {
        match write(&**fs, dir, &newest.encode()) {
            // Recovery frees disk space later, when it writes its own checkpoint.
            Err(DiskError::DiskFull { .. }) => {}
            written => written?,
        }
    }
    // The checkpoint's directory entry may not be durable yet, and a power loss would bring back
    // the previous checkpoint. Sync it before any file is truncated or deleted based on its
    // contents.
    sync_dir(&**fs, dir)?;
    Ok(newest)
}

/// Durably replaces both copies of the checkpoint with `bytes`.
///
/// # Errors
/// [`DiskError::DiskFull`] leaves a valid checkpoint under each name; a failed sync is fatal.
pub(super) fn write(fs: &dyn FileSystem, dir: &Path, bytes: &[u8]) -> Result<(), DiskError> {
    let temporary = |name: &str| dir.join(format!("{name}.tmp"));
    for name in NAMES {
        write_synced(fs, &temporary(name), bytes, true)?;
    }
    for name in NAMES {
        let path = dir.join(name);
        let renamed = fs.rename(&temporary(name), &path);
        renamed.map_err(|error| DiskError::of("cannot rename", &path, error))?;
    }
    sync_dir(fs, dir)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_journal::env::{
        fault_injection::{Call, Fault, FaultEffect, FaultFileSystem},
        mem::MemFileSystem,
    };

    const DIR: &str = "/wal";

    fn checkpoint(number: u64) -> Checkpoint {
        Checkpoint { number, durable_sequence: 10 * number, ..Checkpoint::default() }
    }

    /// Creates an in-memory directory that contains both copies of a checkpoint.
    fn written(number: u64) -> (MemFileSystem, FaultFileSystem, Arc<dyn FileSystem>) {
        let mem = MemFileSystem::new();
        let faults = FaultFileSystem::new(Arc::new(mem.clone()));
        let fs: Arc<dyn FileSystem> = Arc::new(faults.clone());
        fs.create_dir_all(Path::new(DIR)).unwrap();
        sync_dir(&*fs, Path::new("/")).unwrap();
        checkpoint(number).write(&fs, Path::new(DIR)).unwrap();
        (mem, faults, fs)
    }

    fn unusable_copies(fs: &Arc<dyn FileSystem>) -> Vec<String> {
        let copies = CheckpointCopies::read(&**fs, Path::new(DIR)).unwrap();
        let name = |copy: UnusableCopy| {
            let name = copy.path.file_name().unwrap().to_string_lossy().into_owned();
            format!("{name}: {}", copy.reason)
        };
        copies.unusable.into_iter().map(name).collect()
    }

    /// The expected error text, and a function that damages one copy of the checkpoint.
    type Harm = (&'static str, fn(&MemFileSystem, &FaultFileSystem, &Path));

    const HARMS: [Harm; 4] = [
        ("the file is damaged, or was written by a later version", |mem, _, path| {
            mem.flip(path, 30, 1).unwrap()
        }),
        ("the file is missing", |mem, _, path| mem.remove_file(path).unwrap()),
        // The fault's path also matches `checkpoint.copy`, but `checkpoint` is read first and uses
        // it up.
        ("Input/output error (os error 5)", |_, faults, path| {
            faults.inject(Fault::eio(Call::Read).on_path(path.to_string_lossy()).times(1));
        }),
        ("unexpected end of file", |_, faults, path| {
            let ends = Fault::every(Call::Read, FaultEffect::Short(0));
            faults.inject(ends.on_path(path.to_string_lossy()).times(1));
        }),
    ];

    #[test]
    fn one_valid_copy_is_enough_and_startup_repairs_the_other() {
        for (name, (what, harm)) in NAMES.iter().flat_map(|name| HARMS.map(|harm| (name, harm))) {
            let path = Path::new(DIR).join(name);
            let (mem, faults, fs) = written(7);
            harm(&mem, &faults, &path);
            assert_eq!(unusable_copies(&fs), [format!("{name}: {what}")]);

            let (mem, faults, fs) = written(7);
            harm(&mem, &faults, &path);
            let found = read_and_repair(&fs, Path::new(DIR)).unwrap();
            assert_eq!(found, Some(checkpoint(7)), "{name}: {what}");
            mem.crash(1);
            let copies = CheckpointCopies::read(&*fs, Path::new(DIR)).unwrap();
            assert!(
                copies.are_identical() && copies.unusable.is_empty(),
                "{name}: {what}: {copies:?}"
            );
        }
    }

    #[test]
    fn startup_without_a_valid_copy_fails_with_advice() {
        for (what, harm) in HARMS.into_iter().filter(|(what, _)| *what != "the file is missing") {
            let (mem, faults, fs) = written(7);
            mem.flip(Path::new(DIR).join(NAMES[1]), 9, 0).unwrap();
            harm(&mem, &faults, &Path::new(DIR).join(NAMES[0]));
            let refused = read_and_repair(&fs, Path::new(DIR)).expect_err(what).to_string();
            assert!(refused.contains("restore the data directory from a backup"), "{refused}");
        }
    }

    #[test]
    fn a_full_disk_at_any_write_leaves_both_copies_as_they_were() {
        for writes in 0..2 {
            let (_, faults, fs) = written(7);
            faults.inject(Fault::enospc(Call::Write).after(writes));
            let refused = checkpoint(8).write(&fs, Path::new(DIR));
            assert!(matches!(refused, Err(DiskError::DiskFull { .. })), "{refused:?}");
            let copies = CheckpointCopies::read(&*fs, Path::new(DIR)).unwrap();
            assert_eq!(copies.valid, [7, 7].map(checkpoint));
        }
    }

    #[test]
    fn a_power_loss_at_any_call_leaves_two_valid_copies() {
        let mut is_over = false;
        for call in 1.. {
            for seed in 0..16 {
                let (mem, _, fs) = written(7);
                mem.crash_at(mem.calls() + call);
                is_over = checkpoint(8).write(&fs, Path::new(DIR)).is_ok();
                mem.crash(seed);
                let copies = CheckpointCopies::read(&*fs, Path::new(DIR)).unwrap();
                let numbers: Vec<u64> = copies.valid.iter().map(|copy| copy.number).collect();
                let allowed: &[[u64; 2]] =
                    if is_over { &[[8, 8]] } else { &[[7, 7], [7, 8], [8, 8]] };
                assert!(allowed.iter().any(|pair| numbers == pair), "call {call}: {numbers:?}");
            }
            if is_over {
                return;
            }
        }
    }

    #[test]
    fn only_checkpoints_after_the_first_must_have_two_copies() {
        for (number, expected) in [(0, 0), (1, 0), (2, 1)] {
            let (mem, _, fs) = written(number);
            mem.remove_file(&Path::new(DIR).join(NAMES[1])).unwrap();
            assert_eq!(unusable_copies(&fs).len(), expected, "number {number}");
        }
    }

    #[test]
    fn a_permission_error_is_not_reported_as_disk_damage() {
        let (_, faults, fs) = written(7);
        faults.inject(Fault::every(Call::Open, FaultEffect::Error(13)));
        let refused = read_and_repair(&fs, Path::new(DIR)).expect_err("it may not").to_string();
        assert!(refused.contains("Permission denied"), "{refused}");
    }
}
