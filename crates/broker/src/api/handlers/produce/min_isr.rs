//! Delays a request with `acks=1` while one of its partitions is below its minimum ISR.

use std::time::{Duration, Instant};

use tidelog_net::request_handler_trait::ConnectionInfo;
use tidelog_replica::{
    AppendRejection,
    min_isr_wait::{MinIsrVerdict, append_timeout},
};
use tidelog_types::Acks;

use super::{BatchFailure, PlannedPartition, ProducePlan};
use crate::{api::pending_reply::timeout, partition::AppendError};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How a request continues after the wait.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AfterWait {
    /// The batches that aren't rejected can be appended.
    Append,
    /// The connection must close, so that the client resends this request and the later ones in
    /// their order. An error would let those overtake the retry. And if the client has given up
    /// unnoticed, it has sent them again already.
    Close,
}

impl ProducePlan {
    /// Returns whether [`ProducePlan::await_min_isr`] has nothing to do.
    pub(super) fn has_min_isr(&self) -> bool {
        self.acks != Acks::Leader
            || self.partitions.iter().all(|planned| planned.verdict() == MinIsrVerdict::Proceed)
    }

    /// Waits until each partition has its minimum ISR or another leader, or has lacked both for
    /// long. Rejects the batches of the latter.
    pub(super) async fn await_min_isr(
        &mut self,
        connection: &ConnectionInfo,
        started: Instant,
    ) -> AfterWait {
        if self.acks != Acks::Leader {
            return AfterWait::Append;
        }
        let mut has_waited = false;
        let deadline = started + append_timeout(timeout(self.timeout_ms));
        while self.partitions.iter().any(|planned| planned.verdict() == MinIsrVerdict::Wait) {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let is_ending = connection.is_abandoned() || connection.is_draining();
            if remaining.is_zero() || is_ending || connection.blocks_others() {
                return AfterWait::Close;
            }
            tokio::time::sleep(CHECK_INTERVAL.min(remaining)).await;
            has_waited = true;
        }
        if has_waited && connection.is_backed_up() {
            return AfterWait::Close;
        }
        for planned in &mut self.partitions {
            if planned.verdict() != MinIsrVerdict::Proceed {
                let error = AppendError::from(AppendRejection::NotEnoughReplicas);
                planned
                    .reject(BatchFailure::new(error.error_code()).with_message(error.to_string()));
            }
        }
        AfterWait::Append
    }
}

impl PlannedPartition {
    fn verdict(&self) -> MinIsrVerdict {
        match &self.batch {
            Ok((partition, _)) => partition.check_min_isr(),
            Err(_) => MinIsrVerdict::Proceed,
        }
    }
}
