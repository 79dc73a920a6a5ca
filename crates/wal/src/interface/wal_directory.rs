//! Pairs a data directory with the directory of its WAL files (`wal.dir`), and moves the WAL when
//! that setting changes (crash rules 37 to 39).
//!
//! The checkpoint always stays in the data directory, with the segments that it describes. It
//! records the `Pairing`, and a `Marker` in `wal.dir` records the checkpoint's number.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use tidelog_journal::{
    chain::{self, ChainConfig},
    env::FileSystem,
    error::{DiskError, sync_dir},
    recovery::HeaderCopies,
};

use crate::{
    common::{config::WalConfig, fs_ops::list_or_none, paths::checkpoint_dir},
    formats::checkpoint::{
        Checkpoint, CheckpointCopies,
        pairing::{Marker, Pairing, refusal},
    },
    interface::wal_files::{chain_config, resume_wal},
};

/// Each start skips a random count of checkpoint numbers below this. So two runs from one backup
/// use different numbers, and neither matches the other's WAL.
const SKIPPED_NUMBERS_MAX: u64 = 1 << 24;

/// What a start does with the directory that its settings name for the WAL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalStart {
    /// The directory holds this data directory's WAL.
    Continue,
    /// A new WAL is created there, because the data directory is new or the setting has changed.
    Move,
}

/// Checks, without changing anything, that a node can start with these directories.
///
/// # Errors
/// [`DiskError::Mismatch`] with the remedy if it can't, or any error from reading the checkpoint.
pub fn check(
    fs: &dyn FileSystem,
    data_dir: &Path,
    wal_dir: Option<&Path>,
) -> Result<WalStart, DiskError> {
    decide(fs, data_dir, wal_dir, read_checkpoint(fs, data_dir)?.as_ref())
}

/// Returns the `wal.dir` of a data directory's last start, for the offline tools. Returns `None`
/// for a copy of the data directory, whose WAL files must be in its own `wal/`.
///
/// # Errors
/// If the checkpoint can't be read.
pub fn recorded(fs: &dyn FileSystem, data_dir: &Path) -> Result<Option<PathBuf>, DiskError> {
    let Some(checkpoint) = read_checkpoint(fs, data_dir)? else { return Ok(None) };
    let has_own_files = Marker::find(fs, &checkpoint_dir(data_dir))?.is_some();
    Ok(previous_dir(fs, data_dir, &checkpoint).filter(|_| !has_own_files).map(Path::to_owned))
}

/// Gives up a WAL that is lost with its volume, and starts a new one in the data directory. Unless
/// the node had stopped cleanly, the next recovery makes every partition suspect (crash rule 18).
///
/// # Errors
/// [`DiskError::Mismatch`] if the WAL is not lost, or any file system error.
pub fn abandon(fs: &Arc<dyn FileSystem>, data_dir: &Path) -> Result<(), DiskError> {
    let _lock = lock(&**fs, &checkpoint_dir(data_dir))?;
    let found = check(&**fs, data_dir, recorded(&**fs, data_dir)?.as_deref());
    let Some(checkpoint) = read_checkpoint(&**fs, data_dir)?.filter(|it| it.pairing.is_some())
    else {
        return Err(refusal(data_dir, "has no wal.dir, so its write-ahead log is not lost"));
    };
    // The data directory may be at another path than at its last start.
    let last_dir = checkpoint.pairing.as_ref().map(|pairing| &*pairing.wal_dir);
    let is_in_last_dir = matches!(check(&**fs, data_dir, last_dir), Ok(WalStart::Continue));
    match if is_in_last_dir { Ok(WalStart::Continue) } else { found } {
        Ok(WalStart::Continue) => return Err(refusal(data_dir, "its wal.dir is not lost")),
        Ok(WalStart::Move) | Err(DiskError::Mismatch { .. }) => {}
        Err(error) => return Err(error),
    }
    let is_closed = checkpoint.needs_no_wal();
    // Recovery takes a skipped sequence for a lost frame of an unknown partition.
    let sequence = checkpoint.proven_durable_through() + if is_closed { 1 } else { 2 };
    let chain = chain_config(&WalConfig::new(data_dir), fs);
    remove_wal(&**fs, &chain.dir)?;
    start_chain(fs, chain, sequence)?;
    Checkpoint { number: checkpoint.number + 1, is_closed, pairing: None, ..checkpoint }
        .write(fs, &checkpoint_dir(data_dir))
}

/// Returns the directory of a stopped or running node's WAL files, for reading.
///
/// # Errors
/// [`DiskError::Mismatch`] if the node could not start with them.
pub(crate) fn locate(fs: &dyn FileSystem, data_dir: &Path) -> Result<PathBuf, DiskError> {
    let wal_dir = recorded(fs, data_dir)?;
    // A running node may write a checkpoint between the reads of the two directories.
    let check = || check(fs, data_dir, wal_dir.as_deref());
    check().or_else(|_| check())?;
    Ok(wal_dir.unwrap_or_else(|| checkpoint_dir(data_dir)))
}

/// Locks the checkpoint's directory and `wal.dir`, and creates them if they are new.
pub(crate) fn lock_both(
    fs: &dyn FileSystem,
    config: &WalConfig,
) -> Result<Box<dyn Send + Sync>, DiskError> {
    let create_and_lock = |dir: &Path| {
        fs.create_dir_all(dir).map_err(|error| DiskError::of("cannot create", dir, error))?;
        lock(fs, dir)
    };
    let own = create_and_lock(&checkpoint_dir(&config.dir))?;
    let Some(wal_dir) = &config.wal_dir else { return Ok(own) };
    check(fs, &config.dir, Some(wal_dir))?; // creates nothing in place of a missing volume
    Ok(Box::new((own, create_and_lock(wal_dir)?)))
}

/// Prepares the configured WAL directory for recovery, and updates `checkpoint` to match it.
/// Returns the pairing for all checkpoints of this run.
pub(crate) fn attach(
    fs: &Arc<dyn FileSystem>,
    config: &WalConfig,
    checkpoint: Option<&mut Checkpoint>,
) -> Result<Option<Pairing>, DiskError> {
    let start = decide(&**fs, &config.dir, config.wal_dir.as_deref(), checkpoint.as_deref())?;
    let old = checkpoint.as_ref().and_then(|checkpoint| checkpoint.pairing.clone());
    if old.is_none() && config.wal_dir.is_none() {
        return Ok(None);
    }
    let own_dir = checkpoint_dir(&config.dir);
    let random = || fs.random().map_err(|error| DiskError::of("no id for", &own_dir, error));
    let id = old.as_ref().filter(|_| start == WalStart::Continue).map(|old| old.id);
    let id = id.map_or_else(random, Ok)?;
    let pair = |dir: &Path| Pairing { id, wal_dir: absolute(dir), data_dir: absolute(&config.dir) };
    let pairing = config.wal_dir.as_deref().map(pair);
    if start == WalStart::Move {
        claim(&**fs, pairing.as_ref(), &own_dir)?;
    }
    let Some(checkpoint) = checkpoint else { return Ok(pairing) };
    if start == WalStart::Move {
        assert!(checkpoint.needs_no_wal(), "cannot move a WAL that holds needed frames");
        start_chain(fs, chain_config(config, fs), checkpoint.durable_sequence + 1)?;
    }
    if pairing != old {
        let previous = previous_dir(&**fs, &config.dir, checkpoint).map(Path::to_owned);
        (checkpoint.number, checkpoint.pairing) = (checkpoint.number + 1, pairing.clone());
        checkpoint.write(fs, &own_dir)?;
        let dir = config.wal_dir.as_ref().unwrap_or(&own_dir);
        tracing::info!(dir = %dir.display(), "the write-ahead log has a new location");
        if let (WalStart::Move, Some(previous), Some(old)) = (start, previous, old)
            && let Err(error) = remove_previous(&**fs, &previous, old.id)
        {
            tracing::warn!(%error, "cannot empty the previous wal.dir, which is no longer needed");
        }
    }
    match pairing {
        Some(_) => {
            remove_wal(&**fs, &own_dir)?;
            checkpoint.number += random()? % SKIPPED_NUMBERS_MAX;
        }
        None => remove_marker(&**fs, &own_dir)?,
    }
    Ok(pairing)
}

fn decide(
    fs: &dyn FileSystem,
    data_dir: &Path,
    wal_dir: Option<&Path>,
    checkpoint: Option<&Checkpoint>,
) -> Result<WalStart, DiskError> {
    let pairing = checkpoint.and_then(|checkpoint| checkpoint.pairing.as_ref());
    if pairing.is_none() && wal_dir.is_none() {
        return Ok(WalStart::Continue);
    }
    let (own_dir, data) = (checkpoint_dir(data_dir), data_dir.display());
    let dir = wal_dir.unwrap_or(&own_dir);
    let number = checkpoint.map_or(0, |checkpoint| checkpoint.number);
    let is_paired = |marker: &Marker| pairing.is_some_and(|pairing| pairing.id == marker.id);
    let restore_both = "use the up-to-date directory, or restore both from the same backup";
    let data_is_older = |dir: &Path| {
        let dir = dir.display();
        refusal(data_dir, format!("is older than its write-ahead log in {dir}; {restore_both}"))
    };
    let refuse = |what: String| Err(refusal(dir, what));
    match Marker::find(fs, dir)? {
        Some(marker) if is_paired(&marker) && number < marker.first => {
            return Err(data_is_older(dir));
        }
        Some(marker) if is_paired(&marker) && number > marker.last => {
            return refuse(format!("is older than the data directory {data}; {restore_both}"));
        }
        Some(marker) if is_paired(&marker) => return Ok(WalStart::Continue),
        // Only an interrupted first start leaves a marker for no checkpoint but the first.
        Some(marker) if (marker.first > 0 || marker.last > 1) && checkpoint.is_none() => {
            return refuse(format!(
                "holds a write-ahead log, but the data directory {data} is empty; mount its \
                 volume, or correct log.dirs. For a new node, empty both directories"
            ));
        }
        Some(marker) if marker.first > 0 => {
            return refuse(format!(
                "holds the write-ahead log of another data directory, or of an older or newer copy \
                 of {data}; correct wal.dir or log.dirs, or name an empty directory"
            ));
        }
        _ if pairing.is_some_and(|pairing| pairing.wal_dir == absolute(dir)) => {
            return refuse(format!(
                "the write-ahead log of {data} is missing here; mount the wal.dir volume. If the \
                 volume is lost, run `tidelog wal accept-loss --lost-wal-dir --data-dir {data}`"
            ));
        }
        None if wal_dir.is_some() => reject_unusable(fs, dir)?,
        _ => {}
    }
    let Some(checkpoint) = checkpoint else { return Ok(WalStart::Move) };
    if !checkpoint.needs_no_wal() {
        let (setting, or_copy) = match pairing {
            Some(pairing) => (
                format!("with wal.dir={}", pairing.wal_dir.display()),
                ". If you are restoring a backup, copy the backup's wal.dir files into wal/ in the \
                 data directory",
            ),
            None => ("without wal.dir".to_owned(), ""),
        };
        return refuse(format!(
            "does not hold the write-ahead log that {data} needs after an unclean stop; start the \
             node {setting}, stop it cleanly, and then change wal.dir{or_copy}"
        ));
    }
    if let Some(previous) = previous_dir(fs, data_dir, checkpoint)
        && let Ok(Some(marker)) = Marker::find(fs, previous)
        && is_paired(&marker)
        && number < marker.first
    {
        return Err(data_is_older(previous));
    }
    Ok(WalStart::Move)
}

/// Rejects a new `wal.dir` that must be a mistake. Only the last component of its path is created.
fn reject_unusable(fs: &dyn FileSystem, dir: &Path) -> Result<(), DiskError> {
    if absolute(dir).parent().is_some_and(|parent| matches!(fs.exists(parent), Ok(false))) {
        return Err(refusal(dir, "its parent is missing; mount the volume, or correct wal.dir"));
    }
    let is_ignored = |name: &str| name.starts_with('.') || name == "lost+found";
    match list_or_none(fs, dir)?.iter().find(|path| !is_ignored(&name_of(path))) {
        Some(path) => Err(refusal(
            dir,
            format!("holds other files ({}); set wal.dir to an empty directory", name_of(path)),
        )),
        None => Ok(()),
    }
}

/// Takes over the directory to which the WAL moves, and deletes what an interrupted move left.
fn claim(fs: &dyn FileSystem, pairing: Option<&Pairing>, own_dir: &Path) -> Result<(), DiskError> {
    let Some(Pairing { id, wal_dir, .. }) = pairing else { return remove_wal(fs, own_dir) };
    remove_wal(fs, wal_dir)?;
    Marker { id: *id, first: 0, last: 0 }.replace(fs, wal_dir, None)?;
    wal_dir.parent().map_or(Ok(()), |parent| sync_dir(fs, parent))
}

/// Durably writes the first file of a WAL that continues at `sequence`.
fn start_chain(
    fs: &Arc<dyn FileSystem>,
    config: ChainConfig,
    sequence: u64,
) -> Result<(), DiskError> {
    let chain = chain::recover(Arc::clone(fs), config, sequence)?;
    assert!(chain.files.is_empty(), "a new WAL must not continue the files of an earlier one");
    resume_wal(chain, sequence, sequence, HeaderCopies::default()).map(drop)
}

/// Empties the directory that the WAL has left, unless another WAL is there by now.
fn remove_previous(fs: &dyn FileSystem, dir: &Path, id: u64) -> Result<(), DiskError> {
    if Marker::find(fs, dir)?.is_some_and(|marker| marker.id == id) {
        let _lock = lock(fs, dir)?;
        remove_wal(fs, dir)?;
    }
    Ok(())
}

/// Durably deletes the WAL files in `dir` and their list, and then the marker.
fn remove_wal(fs: &dyn FileSystem, dir: &Path) -> Result<(), DiskError> {
    let files = list_or_none(fs, dir)?;
    for path in files.iter().filter(|path| chain::is_chain_file(path)) {
        fs.remove_file(path).map_err(|error| DiskError::of("cannot remove", path, error))?;
    }
    sync_dir(fs, dir)?;
    remove_marker(fs, dir)
}

fn remove_marker(fs: &dyn FileSystem, dir: &Path) -> Result<(), DiskError> {
    let Some(path) = Marker::find(fs, dir)?.map(|marker| marker.path(dir)) else { return Ok(()) };
    fs.remove_file(&path).map_err(|error| DiskError::of("cannot remove", &path, error))?;
    sync_dir(fs, dir)
}

/// Returns the `wal.dir` of the last start, unless the data directory is at another path now.
fn previous_dir<'a>(
    fs: &dyn FileSystem,
    data_dir: &Path,
    checkpoint: &'a Checkpoint,
) -> Option<&'a Path> {
    let pairing = checkpoint.pairing.as_ref()?;
    fs.is_same_file(&pairing.data_dir, data_dir).ok()?.then_some(&*pairing.wal_dir)
}

fn read_checkpoint(fs: &dyn FileSystem, data_dir: &Path) -> Result<Option<Checkpoint>, DiskError> {
    CheckpointCopies::read(fs, &checkpoint_dir(data_dir))?.newest()
}

/// Locks a directory until the result is dropped.
pub(crate) fn lock(fs: &dyn FileSystem, dir: &Path) -> Result<Box<dyn Send + Sync>, DiskError> {
    fs.lock(dir).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => DiskError::Locked { path: dir.to_owned() },
        _ => DiskError::of("cannot lock", dir, error),
    })
}

fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn name_of(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}
