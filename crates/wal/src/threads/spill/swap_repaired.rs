//! The spill thread's part in a repair: it closes the damaged segment, and swaps in the new one.

use std::sync::Arc;

use tidelog_journal::error::{DiskError, Fatal};
use tidelog_types::Offset;

use super::Spill;
use crate::{
    decisions::log_state::clear_damage,
    files::segment::CompactedSegment,
    shared::repair_job::{RepairClaim, RepairDone, RepairError, RepairJob, RepairTarget},
};

impl Spill {
    /// Runs a queued job of a repair, and returns whether there was one.
    pub(super) fn run_repair_job(&mut self) -> Result<bool, Fatal> {
        let Some(job) = self.requests.repairs.pop() else { return Ok(false) };
        match job {
            RepairJob::Begin(claim, offset, done) => {
                respond(self.begin_repair(claim, offset), done)?
            }
            RepairJob::Swap(claim, segment, done) => {
                respond(self.swap_repaired(claim, segment), done)?
            }
        }
        Ok(true)
    }

    fn begin_repair(
        &mut self,
        claim: RepairClaim,
        offset: Offset,
    ) -> Result<RepairTarget, RepairError> {
        let log = Arc::clone(&claim.log);
        let shared = Arc::clone(&self.shared);
        let recovery_point = log.state().entry.recovery_point;
        let segments = self.segments.get_mut(&log.id).filter(|_| claim.is_valid());
        let found = segments.and_then(|it| Some((it.reader().span_of(offset)?, it)));
        let Some(((offsets, bytes), segments)) =
            found.filter(|((it, _), _)| it.end <= recovery_point)
        else {
            shared.mailbox.request_spill_of(&log);
            return Err(RepairError::Busy);
        };
        let free = shared.fs.free_bytes(&shared.config.dir).unwrap_or(u64::MAX);
        if shared.disk_space.is_full() || free < bytes + 2 * shared.config.file_bytes {
            return Err(DiskError::DiskFull { path: shared.config.dir.clone() }.into());
        }
        if offsets.end == segments.end_offset() {
            log.state().end_early_file();
            segments.seal()?;
            self.untrimmed.insert(log.id);
        }
        segments.create_dir()?;
        // This also completes an interrupted swap, whose files have the names of the new ones.
        segments.sync()?;

        let start = segments.start_offset();
        Ok(RepairTarget { claim, offsets, start })
    }

    fn swap_repaired(
        &mut self,
        claim: RepairClaim,
        repaired: CompactedSegment,
    ) -> Result<(), RepairError> {
        let log = &claim.log;
        let offsets = repaired.offsets();
        let Some(segments) = self.segments.get_mut(&log.id).filter(|_| claim.is_valid()) else {
            repaired.discard(&*self.shared.fs)?;
            return Err(RepairError::Busy);
        };
        if !segments.replace_damaged(repaired, log.settings().file_delete_delay)? {
            return Err(RepairError::Busy);
        }
        log.update_segment_bytes();
        // The tail cache lacks the batches that the WAL lost, and a read there would skip them.
        self.evict_below(log, offsets.end);
        let mut state = log.state();
        if state.truncation_count == claim.truncation_count {
            let cached = state.tail.start().unwrap_or(offsets.end);
            assert!(cached >= offsets.end, "offset {cached} of a repaired segment is still cached");
            clear_damage(&mut state.damaged, &offsets);
        }
        state.repair_count += 1;
        drop(state);
        log.forget_reported(&offsets);
        self.shared.metrics.repaired_segments.inc();
        self.shared.mailbox.request_checkpoint();
        self.shared.remover.wake();
        Ok(())
    }
}

fn respond<T>(result: Result<T, RepairError>, done: RepairDone<T>) -> Result<(), Fatal> {
    if let Err(RepairError::Disk(DiskError::Fatal(fatal))) = result {
        return Err(fatal);
    }
    done(result);
    Ok(())
}
