//! Loads the size and the largest timestamp of each old segment after a start.
//!
//! That takes a few reads for each segment, so it has its own thread. Until a log has had its turn,
//! the spill neither adds up its segments nor applies retention to it.

use std::{
    cmp::Reverse,
    sync::{Arc, atomic::Ordering},
};

use tidelog_types::Offset;

use crate::{
    shared_state::{LogInner, WalShared},
    threads::Step,
};

/// The state of the thread, which ends with its work.
#[derive(Debug)]
pub(crate) struct SummaryLoader {
    shared: Arc<WalShared>,
    /// The remaining logs, each with the offset to continue at. The last has the fewest segments.
    remaining: Vec<(Arc<LogInner>, Offset)>,
}

impl SummaryLoader {
    pub(crate) fn new(shared: Arc<WalShared>) -> SummaryLoader {
        let segments = |log: &LogInner| log.reader().map_or(0, |reader| reader.segment_count());
        let mut remaining = Vec::new();
        for log in shared.all_logs() {
            // Recovery has read the last segment.
            if segments(&log) > 1 {
                log.lacks_summaries.store(true, Ordering::Release);
                remaining.push((log, Offset::ZERO));
            } else {
                log.update_segment_bytes();
            }
        }
        remaining.sort_by_cached_key(|(log, _)| Reverse(segments(log)));
        SummaryLoader { shared, remaining }
    }

    /// Loads the summary of one segment.
    pub(crate) fn step(&mut self) -> Step {
        let next = self.remaining.pop().filter(|_| !self.shared.is_writer_done());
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
}
