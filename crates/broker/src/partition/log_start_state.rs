//! A partition's part in copying the producer state of deleted batches from leader to follower.

use tidelog_replica::PartitionSnapshot;
use tidelog_types::{
    Offset,
    replication_messages::{FetchPosition, RepairResponse},
};
use tidelog_wal::Log;
use tracing::warn;

use super::{LockedReplica, Partition};

impl Partition {
    /// Returns whether this follower must request its leader's producer state before it fetches.
    pub(crate) fn lacks_log_start_state(&self) -> bool {
        self.shared.lock().lacks_log_start_state()
    }

    /// Returns whether the copied state is not durable yet, and then repeats the request for its
    /// snapshot. The follower must append nothing meanwhile: after a crash, it copies the state
    /// again only if its log is empty.
    pub(crate) fn awaits_state_snapshot(&self) -> bool {
        let mut state = self.shared.lock();
        let Some(truncation_count) = state.unsaved_state else { return false };
        if truncation_count != self.log.truncation_count() || self.log.has_durable_snapshot() {
            state.unsaved_state = None;
            return false;
        }
        // A pass that began before the log's reset was durable has skipped the request.
        if !self.log.is_disk_full() {
            self.log.request_snapshot();
        }
        true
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
        state.adopt_log_start_state(&self.log, &snapshot);
    }
}

impl LockedReplica {
    /// The manifest of a remote log has that state too.
    pub(super) fn lacks_log_start_state(&self) -> bool {
        self.replica.lacks_log_start_state()
            && self.remote_log().is_none_or(|remote| remote.records.is_none())
    }

    /// Gives an empty log the state of the batches before its start, and begins to save it.
    pub(super) fn adopt_log_start_state(&mut self, log: &Log, snapshot: &PartitionSnapshot) {
        self.replica.adopt_log_start_state(snapshot);
        self.count_producers();
        if !snapshot.producers.is_empty() {
            self.unsaved_state = Some(log.truncation_count());
            log.request_snapshot();
        }
    }
}
