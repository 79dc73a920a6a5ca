//! A log without threads, for whoever steps their bodies himself.

use std::sync::Arc;

use tidelog_journal::{
    env::FileSystem,
    error::{DiskError, Fatal},
};

use crate::{
    BatchRewriter, CleanerConfig, Recovered, Wal, WalConfig, WalMetrics,
    compaction::cleaner::Cleaner, threads::Step, wal::Steppers,
};

/// The bodies of the threads get their turns in an order that never changes, so that the same calls
/// over the same machine in memory leave the same bytes.
#[derive(Debug)]
pub struct SteppedWal {
    wal: Wal,
    pub(crate) steppers: Steppers,
}

/// The cleaner without its thread.
pub struct SteppedCleaner(Cleaner);

impl SteppedCleaner {
    /// Compacts until the cleaner is idle, or waits for another thread.
    ///
    /// # Errors
    /// The process would have ended.
    pub fn run(&mut self) -> Result<(), Fatal> {
        while self.0.step()? == Step::Worked {}
        Ok(())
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

    /// The log.
    #[must_use]
    pub fn wal(&self) -> &Wal {
        &self.wal
    }

    /// Lets the writer work until it has nothing to do, and nobody else.
    ///
    /// # Errors
    /// The process would have ended.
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
    /// The process would have ended.
    pub fn finish_sync(&mut self) -> Result<(), Fatal> {
        self.steppers.writer.finish_sync()
    }

    /// Runs the reader until no read is queued.
    ///
    /// # Errors
    /// The process would have ended.
    pub fn run_reader(&mut self) -> Result<(), Fatal> {
        while self.steppers.reader.step()? == Step::Worked {}
        Ok(())
    }

    /// Runs the spill, filler and remover threads until all three are idle.
    ///
    /// # Errors
    /// The process would have ended.
    pub fn run_background(&mut self) -> Result<(), Fatal> {
        let Steppers { spill, filler, remover, .. } = &mut self.steppers;
        while [spill.step()?, filler.step()?, remover.step()?].contains(&Step::Worked) {}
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

    /// Lets everybody work until nobody has anything to do.
    ///
    /// # Errors
    /// The process would have ended.
    pub fn rest(&mut self) -> Result<(), Fatal> {
        while self.turn()? {}
        Ok(())
    }

    /// As [`Wal::flush_and_close`].
    ///
    /// # Errors
    /// As [`Wal::flush_and_close`].
    pub fn close(self) -> Result<(), DiskError> {
        let shard = Arc::clone(self.wal.shard());
        shard.close();
        let Steppers { mut writer, mut spill, mut filler, mut reader, mut remover } = self.steppers;
        loop {
            match writer.step()? {
                Step::Done => break,
                // It waits for a file.
                Step::Idle => {
                    filler.step()?;
                    spill.step()?;
                }
                Step::Worked | Step::Pause => {}
            }
        }
        shard.set_writer_done();
        while spill.step()? != Step::Done {}
        while filler.step()? != Step::Done {}
        while reader.step()? != Step::Done {}
        while remover.step()? != Step::Done {}
        self.wal.end_close()
    }

    /// One step of each; whether anybody did something, or soon has something to do.
    fn turn(&mut self) -> Result<bool, Fatal> {
        let Steppers { writer, spill, filler, reader, remover } = &mut self.steppers;
        let wrote = writer.step()?;
        let others = [spill.step()?, filler.step()?, reader.step()?, remover.step()?];
        // Only the writer's pause ends without the clock.
        Ok(matches!(wrote, Step::Worked | Step::Pause) || others.contains(&Step::Worked))
    }
}
