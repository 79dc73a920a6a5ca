//! A partition's part in copying the producer state of deleted batches from leader to follower.

use tidelog_replica::PartitionSnapshot;
use tidelog_types::{
    Offset,
    replication_messages::{FetchPosition, RepairResponse},
};
use tracing::warn;

use super::Partition;

impl Partition {
    /// Returns whether this follower must request its leader's producer state before it fetches.
    /// The manifest of a remote log has that state too.
    pub(crate) fn lacks_log_start_state(&self) -> bool {
        let state = self.shared.lock();
        state.replica.lacks_log_start_state()
            && state.remote_log().is_none_or(|remote| remote.records.is_none())
    }

    /// Returns the response for a follower whose log starts at `offset`, or `None` unless this
    /// broker is the leader.
    pub(crate) fn read_state_below(&self, offset: Offset) -> Option<RepairResponse> {
        let state = self.shared.lock();
        state.replica.leader()?;
        let snapshot = state.replica.state_below(offset);
        drop(state);
        Some(match snapshot {
            Some(snapshot) => RepairResponse::State(snapshot.encode()),
            None => RepairResponse::Withheld,
        })
    }

    /// Applies the leader's response, unless this follower has left `position` since its request.
    /// If the leader has no state to give, the follower goes on without.
    pub(crate) fn adopt_log_start_state(&self, position: FetchPosition, response: &RepairResponse) {
        let snapshot = match response {
            RepairResponse::State(bytes) => PartitionSnapshot::decode(bytes),
            _ => Ok(PartitionSnapshot::default()),
        };
        let snapshot = snapshot.unwrap_or_else(|error| {
            warn!(
                partition = self.log.name(), %error,
                "cannot decode the leader's producer state: copying its log without"
            );
            PartitionSnapshot::default()
        });
        let mut state = self.shared.lock();
        if state.replica.fetch_position(self.id()) != Some(position)
            || !state.replica.lacks_log_start_state()
        {
            return;
        }
        state.replica.adopt_log_start_state(&snapshot);
        state.count_producers();
        if !snapshot.producers.is_empty() {
            self.log.request_snapshot();
        }
    }
}
