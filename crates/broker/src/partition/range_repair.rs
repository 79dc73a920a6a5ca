//! A partition's part in the repair of a damaged range: it serves batches, checks those of another
//! replica, and rebuilds its state afterwards.

use std::ops::Range;

use bytes::Bytes;
use tidelog_protocol::batch::validation::crc;
use tidelog_replica::{OfferVerdict, OfferedBatches, OtherCopies, StableRange};
use tidelog_types::{BrokerId, Entry, LeaderEpoch, Offset, replication_messages::RepairResponse};
use tidelog_wal::{ReadError, ReadOutcome};

use super::{
    Partition,
    follower::read_batches,
    open_and_recover::{replay, restore},
};

/// The size limit of a response. One batch may exceed it.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

impl Partition {
    /// Reads the first batches of a range that is damaged on another replica.
    pub(crate) async fn read_for_repair(
        &self,
        offsets: Range<Offset>,
    ) -> Result<RepairResponse, ReadError> {
        let Range { start, end } = offsets;
        let truncation_count = self.log.truncation_count();
        let (high_watermark, end_offset, epoch_at_end) = {
            let replica = &self.shared.lock().replica;
            if replica.is_suspect() {
                return Ok(RepairResponse::Suspect);
            }
            let log_end = replica.log_end_offset();
            let epoch = replica.leader_epochs().epoch_of(end).filter(|_| end < log_end);
            (replica.high_watermark(), log_end, epoch)
        };
        if start >= end_offset {
            return Ok(RepairResponse::Missing(end));
        }
        let mut range = StableRange { end_offset, aborts: Vec::new(), abort_files: Vec::new() };
        let mut batches = match self.read_local(start, &mut range, RESPONSE_BYTES_MAX, &mut 1).await
        {
            Err(ReadError::Damaged { range }) => return Ok(RepairResponse::Missing(range.end)),
            Err(ReadError::OffsetOutOfRange { log_start_offset, .. })
                if start < log_start_offset =>
            {
                return Ok(RepairResponse::Missing(log_start_offset));
            }
            read => read?,
        };
        if self.log.truncation_count() != truncation_count {
            return Err(ReadError::Busy);
        }
        batches.retain(|batch| {
            let header = batch.batch_header();
            header.base_offset < end && header.next_offset() <= high_watermark
        });
        // An accepted loss leaves empty batches.
        if let Some(empty) =
            batches.first().map(Entry::batch_header).filter(|it| it.records_count == 0)
        {
            return Ok(RepairResponse::Missing(empty.next_offset()));
        }
        if batches.is_empty() || start < self.log.holes_below() {
            return Ok(RepairResponse::Withheld);
        }
        let parts = batches.iter().flat_map(|batch| [&batch.header[..], &batch.records]);
        let batches = Bytes::from(Vec::from_iter(parts).concat());
        Ok(RepairResponse::Batches { batches, epoch_at_end })
    }

    /// Returns the batches of a response if they may replace the start of the `damaged` range.
    pub(crate) fn accept_for_repair(
        &self,
        damaged: &Range<Offset>,
        (sender, is_in_sync): (BrokerId, bool),
        response: RepairResponse,
    ) -> Result<Vec<Entry>, OtherCopies> {
        let unproven = OtherCopies::Possible(sender);
        let (batches, epoch_at_end) = match response {
            // In a compacted range, a copied batch could revive a deleted key.
            RepairResponse::Batches { batches, epoch_at_end }
                if damaged.start >= self.log.holes_below() =>
            {
                (batches, epoch_at_end)
            }
            RepairResponse::Batches { .. } | RepairResponse::Withheld => {
                return Err(OtherCopies::On(sender));
            }
            RepairResponse::Missing(until) if until > damaged.start => {
                return Err(OtherCopies::NoneBelow(until));
            }
            RepairResponse::Missing(_) | RepairResponse::Suspect | RepairResponse::State(_) => {
                return Err(unproven);
            }
        };
        let batches = read_batches(&[batches]).map_err(|_| unproven)?;
        match self.check_offer(damaged, &batches, epoch_at_end, is_in_sync) {
            OfferVerdict::Same => Ok(batches),
            OfferVerdict::Stale => Err(OtherCopies::NoneBelow(damaged.end)),
            OfferVerdict::Unproven => Err(unproven),
        }
    }

    /// Returns batches of the remote log that may replace the start of the `damaged` range. The
    /// reader reports its own failures.
    pub(crate) async fn read_remote_for_repair(
        &self,
        damaged: &Range<Offset>,
    ) -> Option<Vec<Entry>> {
        let reader = self.remote_reader()?;
        if !(reader.log.start.max(self.log.holes_below())..reader.log.end())
            .contains(&damaged.start)
        {
            return None;
        }
        let block = reader.read(damaged.start).await.ok()?;
        let next = block.read(damaged.end..block.end(), 0, true);
        let epoch_at_end = next.first().map(|batch| batch.batch_header().leader_epoch);
        let mut batches = block.read(damaged.start..block.end(), RESPONSE_BYTES_MAX, true);
        batches.retain(|batch| batch.batch_header().base_offset < damaged.end);
        let is_intact = |it: &Entry| crc(&it.header, &it.records) == it.batch_header().crc;
        let is_same = batches.iter().all(is_intact)
            && self.check_offer(damaged, &batches, epoch_at_end, true) == OfferVerdict::Same;
        is_same.then_some(batches)
    }

    /// Compares batches with this replica's history, and prepares it for those that agree.
    fn check_offer(
        &self,
        damaged: &Range<Offset>,
        batches: &[Entry],
        epoch_at_end: Option<LeaderEpoch>,
        is_in_sync: bool,
    ) -> OfferVerdict {
        let headers = &Vec::from_iter(batches.iter().map(Entry::batch_header));
        let replica = &mut self.shared.lock().replica;
        let verdict =
            replica.check_offer(damaged, OfferedBatches { headers, epoch_at_end, is_in_sync });
        if verdict == OfferVerdict::Same {
            replica.expect_repaired(headers);
        }
        verdict
    }

    /// Replays the batches that were skipped as damaged. Blocks on the disk, while a leader goes on
    /// appending. Returns false if it must be repeated.
    pub(crate) fn rebuild_after_repair(&self) -> bool {
        let _no_truncation = self.shared.lock_apply();
        let mut state = self.shared.lock();
        if state.replica.skipped_below() <= Some(self.log.log_start_offset()) {
            if self.log.damage().is_none() {
                state.replica.on_repaired();
            }
            return true;
        }
        let now_ms = self.shared.clock.wall_ms();
        let is_tiered = state.tier.is_some();
        drop(state);
        let Ok(recovered) = self.log.describe() else { return false };
        let mut rebuilt = restore(&recovered, is_tiered);
        replay(&mut rebuilt, &self.log, now_ms);
        let mut state = self.shared.lock();
        let from = recovered.log_end_offset;
        let end = state.replica.log_end_offset();
        let Ok(ReadOutcome::Entries(appended)) = self.log.read(from, end, usize::MAX, true) else {
            return false;
        };
        let read_end = appended.last().map_or(from, |last| last.batch_header().next_offset());
        if read_end != end || rebuilt.needs_state_rebuild() {
            return false;
        }
        state.replica.adopt_repaired_state(rebuilt, &appended, now_ms);
        state.merge_remote_state_again(&self.log, self.shared.clock.elapsed());
        drop(state);
        self.remove_idle_producers();
        true
    }
}
