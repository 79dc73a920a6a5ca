//! A partition as consumers may read it here, whoever leads it.

use std::ops::RangeInclusive;

use tidelog_replica::EpochError;
use tidelog_types::{BrokerId, LeaderEpoch, Offset};

use super::{LeaderError, Partition, View};

impl Partition {
    /// Whether this broker leads it.
    #[must_use]
    pub fn is_led(&self) -> bool {
        self.shared.lock().replica.leader().is_some()
    }

    /// The other replicas that can be read in full, each from its log start to its log end; none
    /// where this broker doesn't lead.
    #[must_use]
    pub fn whole_followers(&self) -> Vec<(BrokerId, RangeInclusive<Offset>)> {
        let state = self.shared.lock();
        state.replica.leader().into_iter().flat_map(|leader| leader.whole_followers()).collect()
    }

    /// Whether records may be missing at the end of the log. A consumer that was told where it ends
    /// would take that for a truncation, and skip or repeat records.
    #[must_use]
    pub fn is_end_unknown(&self) -> bool {
        self.log.damage().is_some_and(|damage| damage.is_suspect)
    }

    /// As [`Partition::view`], and also where this broker follows: then up to its own high
    /// watermark, which is never told as the latest offset.
    ///
    /// # Errors
    /// Where the client or this broker is behind, or this broker neither leads nor follows.
    pub fn view_here(&self, client_epoch: LeaderEpoch) -> Result<View, LeaderError> {
        let state = self.shared.lock();
        let replica = &state.replica;
        let leader_epoch = replica.serving_epoch().ok_or(LeaderError::NotLeader)?;
        EpochError::check(client_epoch, leader_epoch)?;
        Ok(View {
            leader_epoch,
            log_start_offset: self.log.log_start_offset(),
            high_watermark: replica.high_watermark(),
            last_stable_offset: replica.last_stable_offset(),
            log_end_offset: replica.log_end_offset(),
            is_settled: replica.is_high_watermark_settled(),
        })
    }
}
