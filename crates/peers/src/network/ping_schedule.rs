//! Decides when an outbound connection pings.
//!
//! Every node has connections to every other. So that its idle work doesn't grow with the cluster,
//! it pings less often in a larger one, except where a failure must be noticed quickly.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::{
    network::outgoing_connections::LinkState,
    shared_state::PeersInner,
    wire::{Frame, Purpose},
};

/// A ping is sent after this long without any other frame.
pub(crate) const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The same on a connection for replica fetches, where an idle follower sends one after every long
/// poll of 500 ms.
const RECORDS_PING_DELAY: Duration = Duration::from_millis(600);
/// The longest time without a frame after a slow ping.
pub(crate) const SLOW_PING_INTERVAL_MAX: Duration = PING_INTERVAL.saturating_mul(SLOWDOWN_MAX);
/// The number of peers that a node pings at the full rate.
const PEERS_AT_FULL_RATE: usize = 5;
const SLOWDOWN_MAX: u32 = 60;

/// The inputs that decide one connection's pings.
pub(crate) struct PingSchedule {
    pub(crate) shared: Arc<PeersInner>,
    pub(crate) link: Arc<LinkState>,
    pub(crate) purpose: Purpose,
}

impl PingSchedule {
    /// Returns how long after any other frame the first ping is due.
    pub(crate) fn delay(&self) -> Duration {
        if self.purpose == Purpose::Records { RECORDS_PING_DELAY } else { PING_INTERVAL }
    }

    /// Returns the ping to send now, and when the next one is due.
    pub(crate) fn next(&self, awaits_response: bool) -> (Frame, Instant) {
        let slowdown = self.shared.idle_slowdown();
        // The controller compares the voters' links, so each voter must notice a failure as soon.
        let is_watched =
            || self.purpose == Purpose::Urgent && self.shared.has_voter_on_link(self.link.raft_id);
        let is_slow = slowdown > 1 && !awaits_response && !is_watched();
        let (frame, interval) = match is_slow {
            true => (Frame::SLOW_PING, PING_INTERVAL * slowdown),
            false => (Frame::PING, PING_INTERVAL),
        };
        let now = Instant::now();
        (frame, now + until_next_multiple(now - self.shared.started_at, interval))
    }

    /// Waits until the link is in doubt, so that the next ping must not wait for its turn.
    pub(crate) async fn probe_requested(&self) {
        match self.purpose {
            Purpose::Urgent => self.link.probe.notified().await,
            _ => std::future::pending().await,
        }
    }
}

/// Returns the factor by which a node with this many peers lengthens its idle intervals.
pub(crate) fn idle_slowdown(peers: usize) -> u32 {
    peers.div_ceil(PEERS_AT_FULL_RATE).clamp(1, SLOWDOWN_MAX as usize) as u32
}

/// All of a node's connections ping at the same instants, so that one wakeup serves them all.
fn until_next_multiple(elapsed: Duration, interval: Duration) -> Duration {
    interval - Duration::from_nanos((elapsed.as_nanos() % interval.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_sends_at_most_ten_slow_pings_a_second_up_to_300_peers() {
        assert_eq!([0, 2, 5, 6, 29, 99, 999].map(idle_slowdown), [1, 1, 1, 2, 6, 20, 60]);
        for peers in 1..=300 {
            let interval = PING_INTERVAL * idle_slowdown(peers);
            assert!(peers as f64 / interval.as_secs_f64() <= 10.0, "{peers} peers");
        }
    }

    #[test]
    fn the_next_ping_is_at_most_one_interval_away() {
        let ms = Duration::from_millis;
        let delays = [0, 1, 499, 1200].map(|elapsed| until_next_multiple(ms(elapsed), ms(500)));
        assert_eq!(delays, [500, 499, 1, 300].map(ms));
    }
}
