//! Loads the size and the largest timestamp of each old segment after a start.
//!
//! That takes a few reads for each segment, so it has its own thread. Until a log has had its turn,
//! the spill neither adds up its segments nor applies retention to it. The thread first adds up the
//! lengths of all files, which is far quicker, because plans for moves need the logs' sizes.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering},
};

use tidelog_journal::env::{Caching, FileSystem, OpenMode};
use tidelog_types::Offset;

use crate::{
    shared::{log::LogInner, log_table::LogTable, shutdown::Shutdown},
    threads::Step,
};

/// The shared parts that the summary loader may touch.
#[derive(Debug)]
pub(crate) struct SummaryLoaderParts {
    pub(crate) fs: Arc<dyn FileSystem>,
    pub(crate) logs: Arc<LogTable>,
    pub(crate) shutdown: Arc<Shutdown>,
}

/// The state of the thread, which ends with its work.
#[derive(Debug)]
pub(crate) struct SummaryLoader {
    shared: SummaryLoaderParts,
    /// The remaining logs, each with the offset to continue at. The last has the fewest segments.
    remaining: Vec<(Arc<LogInner>, Offset)>,
    /// The logs whose files have not been added up.
    unsized_logs: Vec<Arc<LogInner>>,
}

impl SummaryLoader {
    pub(crate) fn new(shared: SummaryLoaderParts) -> SummaryLoader {
        let segments = |log: &LogInner| log.reader().map_or(0, |reader| reader.segment_count());
        let mut remaining = Vec::new();
        for log in shared.logs.all() {
            // Recovery has read the last segment.
            if segments(&log) > 1 {
                log.lacks_summaries.store(true, Ordering::Release);
                remaining.push((log, Offset::ZERO));
            } else {
                log.update_segment_bytes();
            }
        }
        remaining.sort_by_cached_key(|(log, _)| Reverse(segments(log)));
        let unsized_logs = remaining.iter().map(|(log, _)| Arc::clone(log)).collect();
        SummaryLoader { shared, remaining, unsized_logs }
    }

    /// Estimates the size of one log, or loads the summary of one segment.
    pub(crate) fn step(&mut self) -> Step {
        if let Some(log) = self.unsized_logs.pop() {
            self.estimate_size(&log);
            return Step::Worked;
        }
        let next = self.remaining.pop().filter(|_| !self.shared.shutdown.is_writer_done());
        let Some((log, from)) = next else { return Step::Done };
        match log.reader().and_then(|reader| reader.load_summary(from)) {
            Some(segment) => self.remaining.push((log, segment.base.plus(1))),
            None => {
                log.lacks_summaries.store(false, Ordering::Release);
                log.update_segment_bytes();
            }
        }
        Step::Worked
    }

    /// The estimate is too high for a recycled file, and lacks what the spill adds meanwhile.
    fn estimate_size(&self, log: &LogInner) {
        let segments = log.reader().map(|it| it.view().segments.clone()).unwrap_or_default();
        let segments = segments.iter().take_while(|_| !self.shared.shutdown.is_writer_done());
        let files =
            segments.map(|it| self.shared.fs.open(&it.log, OpenMode::Read, Caching::Buffered));
        let bytes = files.flat_map(|file| file?.len()).sum();
        log.segment_bytes.store(bytes, Ordering::Release);
    }
}
