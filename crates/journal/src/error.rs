//! File errors, with one variant for each way in which a caller can react.

use std::{
    io,
    path::{Path, PathBuf},
};

use crate::env::FileSystem;

/// The exit code after a fatal disk error.
pub const EXIT_CODE: i32 = 70;

/// The class of a failed file system call. None of them implies corruption by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FsErrorClass {
    /// ENOSPC or EDQUOT: the disk is full, which may be temporary.
    DiskFull,
    /// EMFILE or ENFILE: descriptors are exhausted under load. Retry later.
    TooManyOpenFiles,
    /// Anything else.
    Other,
}

/// Classifies the error of a create, write or read. Never use it for a failed *sync*, which is
/// always fatal, even with ENOSPC, because the kernel may have dropped the pages that it could not
/// write.
#[must_use]
pub fn classify(error: &io::Error) -> FsErrorClass {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => FsErrorClass::DiskFull,
        Some(libc::EMFILE | libc::ENFILE) => FsErrorClass::TooManyOpenFiles,
        _ => match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => FsErrorClass::DiskFull,
            _ => FsErrorClass::Other,
        },
    }
}

/// Returns whether an error means that an existing file's bytes are unreadable: a media error, a
/// file system checksum mismatch, or a premature end of file. The data there counts as damaged.
#[must_use]
pub fn is_unreadable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof
        || matches!(error.raw_os_error(), Some(libc::EIO | libc::EUCLEAN | libc::EBADMSG))
}

/// A disk failure from which this process cannot recover.
#[derive(Debug, thiserror::Error)]
#[error("{what} {}: {source}", path.display())]
pub struct Fatal {
    /// The failed operation, such as "cannot sync".
    pub what: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The operating system's error.
    #[source]
    pub source: io::Error,
}

impl Fatal {
    /// Creates the error for a failed operation on a path.
    #[must_use]
    pub fn new(what: &'static str, path: &Path, source: io::Error) -> Fatal {
        Fatal { what, path: path.to_owned(), source }
    }
}

/// Logs a fatal error and exits the process. Every thread loop calls this when its `step()` fails:
/// writes that the kernel dropped cannot be retried, so the next start must recover from the disk.
pub fn die(fatal: &Fatal) -> ! {
    tracing::error!(path = %fatal.path.display(), error = %fatal.source, "{}; exiting", fatal.what);
    std::process::exit(EXIT_CODE)
}

/// Why files could not be opened, created, read or written.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// Another process holds the directory's lock.
    #[error("{} is in use by another process: stop the node first", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A file that recovery depends on is unreadable. An operator must intervene.
    #[error("{}: {what}", path.display())]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// A description of the corruption.
        what: &'static str,
    },
    /// A file is intact, but has a later release's format.
    #[error("{}: the file was written by a later version of Tidelog", path.display())]
    LaterFormat {
        /// The file.
        path: PathBuf,
    },
    /// Two directories don't belong together. An operator must intervene.
    #[error("{}: {what}", path.display())]
    Mismatch {
        /// The directory that doesn't match.
        path: PathBuf,
        /// A description of the mismatch, with the remedy.
        what: String,
    },
    /// The disk has no space left.
    #[error("disk full: {}", path.display())]
    DiskFull {
        /// The file that could not be written.
        path: PathBuf,
    },
    /// File descriptors are exhausted. Retry later.
    #[error("too many open files: {}", path.display())]
    TooManyOpenFiles {
        /// The file that could not be opened.
        path: PathBuf,
    },
    /// The disk failed.
    #[error(transparent)]
    Fatal(#[from] Fatal),
}

impl DiskError {
    /// Classifies the error of a create, read or write of `path`.
    #[must_use]
    pub fn of(what: &'static str, path: &Path, source: io::Error) -> DiskError {
        let path = path.to_owned();
        match classify(&source) {
            FsErrorClass::DiskFull => DiskError::DiskFull { path },
            FsErrorClass::TooManyOpenFiles => DiskError::TooManyOpenFiles { path },
            FsErrorClass::Other => DiskError::Fatal(Fatal { what, path, source }),
        }
    }
}

/// Combines the results of concurrent operations. A fatal error takes precedence: a retry after
/// another error would not repeat the writes that a failed sync has dropped.
///
/// # Errors
/// The first fatal error, or else the first error.
pub fn all_succeeded<T>(mut results: Vec<Result<T, DiskError>>) -> Result<Vec<T>, DiskError> {
    results.sort_by_key(|result| !matches!(result, Err(DiskError::Fatal(_))));
    results.into_iter().collect()
}

/// Makes the names in a directory durable.
///
/// # Errors
/// [`DiskError::TooManyOpenFiles`] if the directory could not be opened. No data was dropped then,
/// so a retry is safe. Any other error is fatal.
pub fn sync_dir(fs: &dyn FileSystem, path: &Path) -> Result<(), DiskError> {
    fs.sync_dir(path).map_err(|source| match classify(&source) {
        FsErrorClass::TooManyOpenFiles => DiskError::TooManyOpenFiles { path: path.to_owned() },
        FsErrorClass::DiskFull | FsErrorClass::Other => {
            DiskError::Fatal(Fatal::new("cannot sync", path, source))
        }
    })
}
