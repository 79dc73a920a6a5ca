//! A broker that stops says so: nobody has to find out.

use std::{sync::PoisonError, time::Duration};

use tidelog_raft::{GroupStatus, Role};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};
use tracing::{debug, info};

use super::Cluster;

/// How long another node may take to lead the metadata.
const PATIENCE: Duration = Duration::from_secs(1);
/// How long others may take over what this node leads.
const HANDOVER_PATIENCE: Duration = Duration::from_secs(10);
/// Time between two looks at who leads.
const LOOK_INTERVAL: Duration = Duration::from_millis(5);
/// How long a controller that stops waits for the forwarded requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// The requests that other brokers have forwarded to this controller and that are in flight.
#[derive(Debug)]
pub(crate) struct ForwardedRequests(Semaphore);

impl ForwardedRequests {
    /// More than the peer connections admit.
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
        // A waiter takes all free permits at once.
        let _all = timeout(DRAIN_TIMEOUT, self.0.acquire_many(Self::PERMITS)).await;
        self.0.close();
    }
}

impl Cluster {
    /// Lets others lead the metadata and the partitions. Blocks for ten seconds at most; for two
    /// where nobody answers, because all nodes stop together.
    pub fn leave(&self) {
        let leads = || self.raft.status().role == Role::Leader;
        let runtime = self.peers.runtime();
        if leads() {
            let Some(heir) = heir(&self.raft.group()) else { return };
            info!(heir, "another node is to lead the metadata");
            runtime.block_on(self.forwarded.drain());
            self.raft.transfer_leadership(heir);
            let handed_over = async {
                while leads() {
                    sleep(LOOK_INTERVAL).await;
                }
            };
            // Where nobody takes over in time, the others elect a leader.
            let _ = runtime.block_on(async { timeout(PATIENCE, handed_over).await });
        }
        self.leaving.send_replace(true);
        let task = self.registering.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(task) = task.filter(|_| !leads()) else { return };
        if runtime.block_on(async { timeout(HANDOVER_PATIENCE, task).await }).is_err() {
            debug!("others did not take over in time what this broker leads");
        }
    }
}

/// The voter that has most of the metadata log.
fn heir(group: &GroupStatus) -> Option<u64> {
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
    fn the_living_voter_that_has_most_inherits() {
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
        assert_eq!(heir(&group), Some(3));
        group.peers.clear();
        assert_eq!(heir(&group), None, "a node alone has nobody to hand over to");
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
