//! The repair of a whole log: a follower checks the leader's log, and then discards its own.

use tidelog_protocol::batch::validation;
use tidelog_replica::{LeaderLogCheck, LeaderLogVerdict};
use tidelog_types::{
    LeaderEpoch,
    replication_messages::{FetchOutcome, FetchPosition},
};
use tracing::{info, warn};

use crate::{
    partition::{ApplyOutcome, Partition},
    replication::ReplicationContext,
};

/// How a follower fetches in one leader epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum FetchMode {
    /// It has sent no position yet, or has a damaged log that hasn't matched the leader's.
    #[default]
    Undecided,
    /// It reads the leader's log without storing it, and reports no durable offsets.
    Checking(LeaderLogCheck),
    /// It discards its log before the next request.
    Discarding(LeaderEpoch),
    /// It has sent its own position. From then on the leader may add this replica to the ISR at any
    /// time, so its log must not be discarded.
    Following(LeaderEpoch),
}

impl FetchMode {
    /// Returns the position to send in place of the follower's `own`. Returns `None` if the
    /// metadata for the epoch hasn't arrived, or the log is still being truncated or repaired.
    pub(crate) fn position(
        &mut self,
        context: &ReplicationContext,
        partition: &Partition,
        own: FetchPosition,
    ) -> Option<FetchPosition> {
        let epoch = own.leader_epoch;
        let is_checked = match self {
            FetchMode::Following(known) if *known == epoch => return Some(own),
            FetchMode::Checking(check)
                if check.position().leader_epoch == epoch && partition.log().damage().is_some() =>
            {
                return Some(check.position());
            }
            _ => *self == FetchMode::Discarding(epoch),
        };
        // A log that has matched the leader's is reported as durable, and may join the ISR.
        let damage = partition.log().damage().filter(|_| partition.durable_offsets().is_none());
        let position = match damage {
            None => own,
            // If the log never matches, it can be discarded once this replica has left the ELR.
            Some(_) if may_be_elected(context, partition, epoch)? => {
                *self = FetchMode::Undecided;
                return Some(own);
            }
            Some(_) if is_checked => discard(partition, own)?,
            Some(_) if context.replicas.repairs.is_expected(partition) => return None,
            Some(damage) => {
                let check = LeaderLogCheck::new(own, damage.is_suspect);
                let position = check.position();
                *self = FetchMode::Checking(check);
                return Some(position);
            }
        };
        *self = FetchMode::Following(epoch);
        Some(position)
    }

    /// Handles a response if it belongs to a check. The caller must not apply it then.
    pub(super) fn on_response(
        &mut self,
        partition: &Partition,
        outcome: &FetchOutcome,
    ) -> Option<LeaderLogVerdict> {
        let FetchMode::Checking(check) = self else { return None };
        let last = match outcome {
            FetchOutcome::Records { batches, .. } => batches.last().cloned(),
            _ => None,
        };
        let last = last.and_then(|bytes| validation::split(bytes).last());
        let verdict = check.on_response(outcome, last.map(|it| it.batch_header().next_offset()));
        let FetchPosition { leader_epoch, fetch_offset, .. } = check.position();
        match verdict {
            LeaderLogVerdict::Readable => *self = FetchMode::Discarding(leader_epoch),
            LeaderLogVerdict::Unreadable => {
                info!(
                    partition = partition.log().name(), offset = %fetch_offset,
                    "keeping a damaged log, because the leader can't read its own log at this \
                     offset"
                );
                *self = FetchMode::Following(leader_epoch);
            }
            LeaderLogVerdict::Continue | LeaderLogVerdict::Reposition | LeaderLogVerdict::Retry => {
            }
        }
        Some(verdict)
    }
}

/// Returns whether this replica is in the ISR or ELR, once the metadata has this leader epoch.
fn may_be_elected(
    context: &ReplicationContext,
    partition: &Partition,
    leader_epoch: LeaderEpoch,
) -> Option<bool> {
    let image = context.image.load();
    let state = image.topics().partition(partition.id());
    let state = state.filter(|state| state.leader_epoch == leader_epoch)?;
    Some(state.isr_and_elr().any(|id| id == context.me))
}

/// Discards the log, and returns the position from which it is fetched again.
fn discard(partition: &Partition, own: FetchPosition) -> Option<FetchPosition> {
    if partition.is_busy() {
        return None;
    }
    match partition.discard_log(own.leader_epoch) {
        Ok(ApplyOutcome::FetchFrom(beginning)) => Some(beginning),
        // the leader has changed meanwhile
        Ok(ApplyOutcome::Appended | ApplyOutcome::Ignored) => None,
        Err(error) => {
            warn!(
                partition = partition.log().name(), %error,
                "cannot discard a damaged log in order to fetch a new copy from the leader; follow \
                 the LogDamaged runbook"
            );
            Some(own)
        }
    }
}
