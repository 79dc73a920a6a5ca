//! Hands the files that await reuse to the remover.

use std::time::Duration;

use crate::{
    common::fs_ops::SegmentError,
    files::{early_segments::EarlyFilePool, file_cache::FileCache},
};

/// Queues the reusable files for deletion: all of them, or those that are no longer wanted.
///
/// # Errors
/// If a file can't be renamed. The next startup deletes it.
pub(crate) fn evict_reusable_files(
    files: &FileCache,
    early_files: Option<&EarlyFilePool>,
    all: bool,
) -> Result<(), SegmentError> {
    for recycled in files.recycled_segments().evict(all) {
        files.removals().add(recycled, Duration::ZERO);
    }
    let Some(early_files) = early_files else { return Ok(()) };
    let mut result = Ok(());
    for path in early_files.evict(all) {
        let scheduled = files.removals().schedule_delete(&**files.fs(), &path, Duration::ZERO);
        result = result.and(scheduled);
    }
    result
}
