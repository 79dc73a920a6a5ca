//! Tells a leader what is on disk here: at once, and of many partitions together.

use std::{
    mem,
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_peers::{Answer, Request};
use tidelog_types::{ErrorCode, Offset, replication::Held};
use tokio::time::sleep_until;
use tracing::debug;

use super::fetcher::WAIT;
use crate::{
    partition::fetcher_assignments::AtLeader,
    replication::{Surroundings, backoff::Pause},
};

/// Most partitions in one message.
const HELD_MAX: usize = 10_000;
/// How long the leader may take to count it.
const PATIENCE: Duration = Duration::from_secs(10);

/// Runs until the node stops. What has gathered while one message is under way goes with the next.
///
/// After [`WAIT`] without a message it sends an empty one. A follower with a slow disk has no room
/// to fetch more, and the leader must not take that for a lost connection.
pub(crate) async fn keep_telling(around: Arc<Surroundings>, at: Arc<AtLeader>) {
    let (mut failures, mut refusals) = (Pause::default(), Pause::default());
    // The leader has to hear newer metadata first. Others need not wait for that.
    let (mut refused, mut again) = (Vec::new(), Instant::now());
    let mut keepalive_at = Instant::now() + WAIT;
    loop {
        let held = at.take_held(HELD_MAX);
        let is_following = at.is_following();
        if held.is_empty() && !(is_following && Instant::now() >= keepalive_at) {
            tokio::select! {
                biased;
                () = at.held_bell.notified() => {}
                () = sleep_until(again.into()), if !refused.is_empty() => {
                    at.hold(mem::take(&mut refused));
                }
                () = sleep_until(keepalive_at.into()), if is_following => {}
            }
            continue;
        }
        keepalive_at = Instant::now() + WAIT;
        let ids: Vec<_> = held.iter().map(|held| held.id).collect();
        let Some(results) = around.tell_leader(&at, held).await else {
            at.hold(ids);
            sleep_until(failures.next().into()).await;
            continue;
        };
        failures.end();
        let early = ids.into_iter().zip(results).filter(|(_, result)| result.is_err_and(is_early));
        let early: Vec<_> = early.map(|(id, _)| id).collect();
        match (refused.is_empty(), early.is_empty()) {
            (true, true) => refusals.end(),
            (true, false) => again = refusals.next(),
            (false, _) => {}
        }
        refused.extend(early);
    }
}

impl Surroundings {
    /// What the leader makes of each; `None` where it didn't hear.
    async fn tell_leader(
        &self,
        at: &AtLeader,
        held: Vec<Held>,
    ) -> Option<Vec<Result<Offset, ErrorCode>>> {
        let request = Request::Held { broker_epoch: self.broker_epoch()?, held };
        match self.cluster.peers.ask(at.leader, request, Instant::now() + PATIENCE).await {
            Ok(Answer::Held(results)) => Some(results),
            other => {
                debug!(leader = %at.leader, ?other, "the leader doesn't hear what is on disk here");
                None
            }
        }
    }
}

/// Whether the leader may think otherwise once it knows newer metadata. Whoever follows in an old
/// epoch will hear of a new one.
fn is_early(code: ErrorCode) -> bool {
    !matches!(code, ErrorCode::FencedLeaderEpoch | ErrorCode::InvalidRequest)
}
