//! The repair of a whole log: a follower checks the leader's log, and then discards its own.

use tidelog_protocol::batch::validation;
use tidelog_replica::{LeaderLogCheck, LeaderLogVerdict};
use tidelog_types::{
    LeaderEpoch,
    replication_messages::{FetchOutcome, FetchPosition},
};
use tracing::info;

use crate::{partition::Partition, replication::ReplicationContext};

/// How a follower fetches in one leader epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum FetchMode {
    /// It has sent no position yet, or has a damaged log that hasn't matched the leader's.
    #[default]
    Undecided,
    /// It reads the leader's log without storing it, and reports no durable offsets.
    Checking(LeaderLogCheck),
    /// It discards its log before the next request.
    Discarding(LeaderLogCheck),
    /// It has sent its own position. From then on the leader may add this replica to the ISR at any
    /// time, so its log must not be discarded.
    Following(LeaderEpoch),
}

/// What a follower does for one partition before its next request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NextFetch {
    /// It sends this position.
    From(FetchPosition),
    /// It waits, because the metadata for the epoch hasn't arrived, or a range repair is running.
    Later,
    /// It discards its damaged log first, now that it has read the leader's.
    AfterDiscard(LeaderLogCheck),
}

impl FetchMode {
    /// Decides what a follower with the position `own` sends.
    pub(crate) fn next_fetch(
        &mut self,
        context: &ReplicationContext,
        partition: &Partition,
        own: FetchPosition,
    ) -> NextFetch {
        let epoch = own.leader_epoch;
        match self {
            FetchMode::Following(known) if *known == epoch => return NextFetch::From(own),
            FetchMode::Checking(check)
                if check.position().leader_epoch == epoch && partition.log().damage().is_some() =>
            {
                return NextFetch::From(check.position());
            }
            _ => {}
        }
        // A log that has matched the leader's is reported as durable, and may join the ISR.
        let damage = partition.log().damage().filter(|_| partition.durable_offsets().is_none());
        let Some(damage) = damage else {
            *self = FetchMode::Following(epoch);
            return NextFetch::From(own);
        };
        match may_be_elected(context, partition, epoch) {
            None => return NextFetch::Later,
            // If the log never matches, it can be discarded once this replica has left the ELR.
            Some(true) => {
                *self = FetchMode::Undecided;
                return NextFetch::From(own);
            }
            Some(false) => {}
        }
        if let FetchMode::Discarding(check) = self
            && check.position().leader_epoch == epoch
        {
            return NextFetch::AfterDiscard(check.clone());
        }
        if context.replicas.repairs.is_expected(partition) {
            return NextFetch::Later;
        }
        let check = LeaderLogCheck::new(own, damage.is_suspect);
        let position = check.position();
        *self = FetchMode::Checking(check);
        NextFetch::From(position)
    }

    /// Handles a response if it belongs to a check. The caller must not apply it then.
    pub(super) fn on_response(
        &mut self,
        partition: &Partition,
        outcome: &FetchOutcome,
    ) -> Option<LeaderLogVerdict> {
        let FetchMode::Checking(check) = self else { return None };
        let mut headers = Vec::new();
        if let FetchOutcome::Records { batches, .. } = outcome {
            let entries = batches.iter().cloned().flat_map(validation::split);
            headers.extend(entries.map(|entry| entry.batch_header()));
        }
        let verdict = check.on_response(outcome, &headers);
        let FetchPosition { leader_epoch, fetch_offset, .. } = check.position();
        match verdict {
            LeaderLogVerdict::Readable => *self = FetchMode::Discarding(check.clone()),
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
