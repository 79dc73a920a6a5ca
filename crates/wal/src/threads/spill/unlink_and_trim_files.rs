//! Unlinks the early files that no WAL frame needs any more, and trims oversized segment files.

use tidelog_journal::error::{DiskError, Fatal};

use super::Spill;
use crate::{files::segment::Segments, threads::Step};

/// The number of bytes trimmed off a file per step. Some disks stall while they free blocks.
const TRIM_STEP_BYTES: u64 = 4 << 20;

impl Spill {
    /// Unlinks the early files that no frame needs. A failed unlink blocks nothing and is retried
    /// at the next checkpoint.
    pub(super) fn release_early_files(&mut self) -> Result<(), Fatal> {
        for file in std::mem::take(&mut self.unneeded_early_files) {
            match file.release(&*self.shared.fs) {
                Err(DiskError::Fatal(fatal)) => return Err(fatal),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot remove a segment's temporary hard link; the next checkpoint tries \
                         again"
                    );
                    self.unneeded_early_files.push(file);
                }
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Trims one step off one oversized file, taking partitions in turn. Returns whether there was
    /// such a file.
    pub(super) fn trim_some(&mut self) -> Result<bool, Fatal> {
        let (next, rest): (Vec<_>, Vec<_>) =
            self.untrimmed.iter().copied().partition(|id| Some(*id) > self.last_trimmed);
        for id in next.into_iter().chain(rest) {
            let segments = self.segments.get_mut(&id).filter(|segments| segments.has_untrimmed());
            let Some(segments) = segments else {
                self.untrimmed.remove(&id);
                continue;
            };
            if trim(segments, TRIM_STEP_BYTES)? {
                self.last_trimmed = Some(id);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Trims files while the spill thread has nothing else to do.
    pub(super) fn trim_while_idle(&mut self, step: Step) -> Result<Step, Fatal> {
        if self.shared.disk_space.is_full() {
            self.trim_all()?;
        }
        self.is_trimming = self.trim_some()?;
        Ok(if self.is_trimming { Step::Backoff } else { step })
    }

    /// Trims all oversized files completely, because the disk is full.
    pub(super) fn trim_all(&mut self) -> Result<(), Fatal> {
        for (id, segments) in &mut self.segments {
            segments.trim_last();
            while trim(segments, u64::MAX)? {}
            if segments.has_untrimmed() {
                self.untrimmed.insert(*id);
            }
        }
        Ok(())
    }
}

/// Trims up to `bytes_max` off one oversized file, and returns whether it did. A failure is retried
/// later.
fn trim(segments: &mut Segments, bytes_max: u64) -> Result<bool, Fatal> {
    match segments.trim(bytes_max).map_err(DiskError::from) {
        Err(DiskError::Fatal(fatal)) => Err(fatal),
        Err(error) => {
            tracing::debug!(%error, "cannot trim the unused end of a segment file now");
            Ok(false)
        }
        Ok(is_trimmed) => Ok(is_trimmed),
    }
}
