//! Keeps zeroed WAL files ready, so that the writer never waits for one to be made.

use std::sync::Arc;

use tidelog_journal::error::{DiskError, Fatal};

use crate::{
    shard::{DiskUser, Shard},
    threads::Step,
};

/// The filler thread's body.
#[derive(Debug)]
pub(crate) struct Filler {
    shard: Arc<Shard>,
}

impl Filler {
    pub(crate) fn new(shard: Arc<Shard>) -> Filler {
        Filler { shard }
    }

    /// Has appends refused if a file is wanted and there is no room for one: before anybody is
    /// served, so that a disk too small is not taken for a node that is ready.
    pub(crate) fn check_room(&self) {
        self.shard.free_truncated();
        if self.shard.pool.wants_file() && !self.shard.pool.has_room() {
            self.refuse();
        }
    }

    /// Zeroes one file if one is wanted.
    pub(crate) fn step(&mut self) -> Result<Step, Fatal> {
        if self.shard.queue().is_closing && self.shard.is_writer_done() {
            return Ok(Step::Done);
        }
        self.shard.free_truncated();
        if self.shard.is_disk_full() {
            // Appends are refused until there is a file again.
            self.shard.pool.hurry();
        }
        match self.shard.pool.fill_in_time() {
            Ok(made) => {
                self.shard.set_disk_full(DiskUser::Filler, None);
                if made {
                    self.shard.bells.writer.ring();
                    return Ok(Step::Worked);
                }
                self.make_early_file()
            }
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                if matches!(error, DiskError::DiskFull { .. }) {
                    self.refuse();
                    self.make_early_file()?; // which sees that there is no room for any
                } else {
                    tracing::warn!(%error, "cannot make a WAL file now; trying again");
                }
                Ok(Step::Idle)
            }
        }
    }

    /// Makes an early file ready if one is wanted. Nobody waits for it.
    fn make_early_file(&self) -> Result<Step, Fatal> {
        let Some(early_files) = &self.shard.early_files else { return Ok(Step::Idle) };
        early_files.measure_room(&*self.shard.fs);
        if self.shard.is_disk_full() {
            return Ok(Step::Idle); // the remover would delete the file at once
        }
        match early_files.make_ready(&*self.shard.fs) {
            Ok(made) => Ok(if made { Step::Worked } else { Step::Idle }),
            Err(DiskError::Fatal(fatal)) => Err(fatal),
            Err(error) => {
                tracing::debug!(%error, "no early file now");
                Ok(Step::Idle)
            }
        }
    }

    fn refuse(&self) {
        self.shard.set_disk_full(DiskUser::Filler, Some(self.shard.config.file_bytes));
    }
}
