//! A WAL without threads, stepped by tests and the simulator.

use std::sync::Arc;

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, Fatal},
};

use crate::{
    common::{
        compaction::{BatchRewriter, CleanerConfig},
        config::WalConfig,
        metrics::WalMetrics,
    },
    interface::{
        recovery::report::Recovered,
        wal::{Steppers, Wal},
    },
    threads::{Step, cleaner::Cleaner},
};

/// A WAL whose background work runs in a fixed order on the caller's thread, so that the same calls
/// on the same in-memory file system produce the same bytes.
#[derive(Debug)]
pub struct SteppedWal {
    wal: Wal,
    pub(crate) steppers: Steppers,
}

/// The log cleaner, stepped by the caller instead of by its own thread.
pub struct SteppedCleaner(Cleaner);

impl SteppedCleaner {
    /// Runs compaction until the cleaner is idle or must wait. Returns whether it waits, for
    /// another thread or for its throttle.
    ///
    /// # Errors
    /// A fatal disk error, which would end a real process.
    pub fn run(&mut self) -> Result<bool, Fatal> {
        loop {
            match self.0.step()? {
                Step::Worked => {}
                step => return Ok(step == Step::Backoff),
            }
        }
    }
}

impl SteppedWal {
    /// Recovers as [`Wal::open`] does.
    ///
    /// # Errors
    /// As [`Wal::open`].
    pub fn open(
        config: WalConfig,
        fs: Arc<dyn FileSystem>,
        metrics: WalMetrics,
    ) -> Result<(SteppedWal, Recovered), DiskError> {
        let (wal, recovered, steppers) = Wal::open_stepped(config, fs, metrics)?;
        Ok((SteppedWal { wal, steppers }, recovered))
    }

    /// Returns the underlying WAL.
    #[must_use]
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Wraps a WAL that a test has stepped itself so far.
    #[cfg(test)]
    pub(crate) fn of(wal: Wal, steppers: Steppers) -> SteppedWal {
        SteppedWal { wal, steppers }
    }

    /// Runs only the writer, until it has nothing to do.
    ///
    /// # Errors
    /// A fatal disk error, which would end a real process.
    pub fn write(&mut self) -> Result<(), Fatal> {
        while self.steppers.writer.step()? == Step::Worked {}
        Ok(())
    }

    /// Starts a sync of the queued frames, which lasts until [`SteppedWal::finish_sync`]. False if
    /// no frame is queued.
    pub fn begin_sync(&mut self) -> bool {
        self.steppers.writer.begin_sync()
    }

    /// Completes the sync in flight. Frames that were queued after it began wait for the next one.
    ///
    /// # Errors
    /// A fatal disk error, which would end a real process.
    pub fn finish_sync(&mut self) -> Result<(), Fatal> {
        self.steppers.writer.finish_sync()
    }

    /// Runs the reader until no read is queued.
    pub fn run_reader(&mut self) {
        while self.steppers.reader.step() == Step::Worked {}
    }

    /// Runs the summary loader, the spill, the preallocator and the remover until all are idle.
    ///
    /// # Errors
    /// A fatal disk error, which would end a real process.
    pub fn run_background(&mut self) -> Result<(), Fatal> {
        let Steppers { spill, preallocator, remover, summaries, .. } = &mut self.steppers;
        while [summaries.step(), spill.step()?, preallocator.step()?, remover.step()?]
            .contains(&Step::Worked)
        {}
        Ok(())
    }

    /// The cleaner that [`Wal::start_cleaner`] would run on a thread.
    #[must_use]
    pub fn cleaner(
        &self,
        rewriter: Arc<dyn BatchRewriter>,
        config: CleanerConfig,
    ) -> SteppedCleaner {
        SteppedCleaner(self.wal.cleaner(rewriter, config))
    }

    /// Runs all threads except the cleaner until they are idle.
    ///
    /// # Errors
    /// A fatal disk error, which would end a real process.
    pub fn run_until_idle(&mut self) -> Result<(), Fatal> {
        while self.step_all()? {}
        Ok(())
    }

    /// As [`Wal::flush_and_close`].
    ///
    /// # Errors
    /// As [`Wal::flush_and_close`].
    pub fn close(self) -> Result<(), DiskError> {
        let shared = Arc::clone(self.wal.shared());
        shared.close();
        let Steppers { mut writer, mut spill, mut preallocator, reader, mut remover, .. } =
            self.steppers;
        loop {
            match writer.step()? {
                Step::Done => break,
                // The writer is waiting for a new WAL file.
                Step::Idle => {
                    preallocator.step()?;
                    spill.step()?;
                }
                Step::Worked | Step::Backoff => {}
            }
        }
        shared.set_writer_done();
        while spill.step()? != Step::Done {}
        while preallocator.step()? != Step::Done {}
        while reader.step() != Step::Done {}
        while remover.step()? != Step::Done {}
        self.wal.finish_close()
    }

    /// Runs one step of each thread, and returns whether any did work or will have work soon.
    fn step_all(&mut self) -> Result<bool, Fatal> {
        let Steppers { writer, spill, preallocator, reader, remover, summaries } =
            &mut self.steppers;
        let wrote = writer.step()?;
        let others =
            [summaries.step(), spill.step()?, preallocator.step()?, reader.step(), remover.step()?];
        // Only the writer's backoff ends without the clock advancing, so the other threads'
        // backoffs count as idle.
        Ok(matches!(wrote, Step::Worked | Step::Backoff) || others.contains(&Step::Worked))
    }
}
