//! Controlled shutdown: a stopping broker hands over its leaderships before it exits.

use std::time::Duration;

use tidelog_base::lock;
use tidelog_raft::{GroupStatus, Role};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::JoinHandle,
    time::{sleep, timeout},
};
use tracing::{debug, info};

use super::Cluster;

/// Timeout for transferring Raft leadership to another node.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for moving this broker's partition leaderships to other brokers.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks whether this node is still the Raft leader.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a controller that is shutting down waits for in-flight forwarded requests.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests that other brokers have forwarded to this controller and that are in flight.
#[derive(Debug)]
pub(crate) struct ForwardedRequests(Semaphore);

impl ForwardedRequests {
    /// More permits than the peer connections can have requests in flight.
    const PERMITS: u32 = 1 << 20;

    pub fn new() -> ForwardedRequests {
        ForwardedRequests(Semaphore::new(Self::PERMITS as usize))
    }

    /// Counts a request for as long as the permit lives; `None` once draining has begun.
    pub fn admit(&self) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire().ok()
    }

    /// Admits no more requests, and waits for those in flight. The outcome of a request that is
    /// proposed but not committed during a leadership transfer is unknown, so it can't be retried.
    pub async fn drain(&self) {
        // A pending `acquire_many` takes all free permits immediately, so `admit` fails from here
        // on.
        let _all = timeout(DRAIN_TIMEOUT, self.0.acquire_many(Self::PERMITS)).await;
        self.0.close();
    }
}

impl Cluster {
    /// Hands Raft and partition leadership to other nodes. Blocks for at most twelve seconds, or
    /// about two if no node responds because all are stopping together. Returns whether the
    /// controller has confirmed the handover.
    pub fn controlled_shutdown(&self) -> bool {
        let is_raft_leader = || self.raft.status().role == Role::Leader;
        let runtime = self.peers.runtime();
        if is_raft_leader() {
            let Some(successor) = best_successor(&self.raft.group()) else { return false };
            let node_id = self.peers.node_id(successor).map(|id| id.0);
            info!(to_node_id = node_id, "transferring controller leadership to another node");
            runtime.block_on(self.forwarded.drain());
            self.raft.transfer_leadership(successor);
            let handed_over = async {
                while is_raft_leader() {
                    sleep(POLL_INTERVAL).await;
                }
            };
            // If the transfer times out, the other nodes elect a leader.
            let _ = runtime.block_on(async { timeout(TRANSFER_TIMEOUT, handed_over).await });
        }
        let Some(task) = self.begin_handover().filter(|_| !is_raft_leader()) else {
            return false;
        };
        runtime.block_on(await_handover(task))
    }

    /// Makes the lifecycle task ask the controller for a shutdown, and returns that task.
    pub(crate) fn begin_handover(&self) -> Option<JoinHandle<bool>> {
        self.shutting_down.send_replace(true);
        lock(&self.lifecycle_task).take()
    }
}

/// Waits for the lifecycle task's end. Returns whether the controller has confirmed the handover.
pub(crate) async fn await_handover(task: JoinHandle<bool>) -> bool {
    let handover = timeout(HANDOVER_TIMEOUT, task).await;
    if handover.is_err() {
        debug!("controlled shutdown timed out before all partition leaderships moved");
    }
    matches!(handover, Ok(Ok(true)))
}

/// Returns the active voter with the longest metadata log.
fn best_successor(group: &GroupStatus) -> Option<u64> {
    let voters = group.peers.iter().filter(|peer| group.voters.contains(&peer.raft_id));
    let alive = voters.filter(|peer| peer.is_active);
    alive.max_by_key(|peer| peer.last_index).map(|peer| peer.raft_id)
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use tidelog_raft::PeerStatus;

    use super::*;

    #[test]
    fn the_active_voter_with_the_longest_log_is_the_successor() {
        let peer = |raft_id, last_index, is_active| PeerStatus {
            raft_id,
            last_index,
            is_active,
            ..PeerStatus::default()
        };
        let mut group = GroupStatus {
            voters: vec![1, 2, 3, 4],
            peers: vec![peer(2, 7, true), peer(3, 8, true), peer(4, 9, false), peer(5, 9, true)],
            ..GroupStatus::default()
        };
        assert_eq!(best_successor(&group), Some(3));
        group.peers.clear();
        assert_eq!(best_successor(&group), None, "a node alone has nobody to hand over to");
    }

    #[tokio::test]
    async fn draining_admits_no_request_and_waits_for_those_in_flight() {
        let requests = ForwardedRequests::new();
        let in_flight = requests.admit().expect("it is not draining");
        let mut drained = pin!(requests.drain());
        assert!(drained.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        assert!(requests.admit().is_none());
        drop(in_flight);
        drained.await;
        assert!(requests.admit().is_none());
    }
}
