//! A byte range of an open file, for zero-copy sends with `sendfile`.

use std::{os::fd::OwnedFd, sync::Arc};

/// A byte range of an open file. It keeps the file open, but never reads from it.
#[derive(Debug, Clone)]
pub struct FileBytes {
    /// The file, open for reading.
    pub file: Arc<OwnedFd>,
    /// Position of the first byte in the file.
    pub position: u64,
    /// Length of the range in bytes.
    pub len: usize,
}

impl FileBytes {
    /// Returns the range without its first `count` bytes.
    #[must_use]
    pub fn without_first(&self, count: usize) -> FileBytes {
        assert!(count <= self.len, "cannot skip {count} bytes of a {}-byte file region", self.len);
        let position = self.position + count as u64;
        FileBytes { file: Arc::clone(&self.file), position, len: self.len - count }
    }
}

impl PartialEq for FileBytes {
    fn eq(&self, other: &FileBytes) -> bool {
        let same_range = (self.position, self.len) == (other.position, other.len);
        same_range && Arc::ptr_eq(&self.file, &other.file)
    }
}

impl Eq for FileBytes {}
