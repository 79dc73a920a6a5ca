//! Decides how many fetches, and how many reports, a follower keeps in flight to one leader.
//!
//! Records that arrive while no fetch waits at the leader are delayed until the next one arrives,
//! which can take a round trip. More fetches in flight avoid that, but make the responses smaller.
//! So their number follows the distance, and a near leader gets one at a time.

use std::time::{Duration, Instant};

use tidelog_peers::{PIPELINE_DEPTH_MAX, Peers};
use tidelog_types::BrokerId;

/// A follower keeps one more request in flight for each such part of the round trip.
const ROUND_TRIP_PER_REQUEST: Duration = Duration::from_micros(250);
/// How often the round trip is looked up, which takes locks that all peers share.
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// The number of requests that one task may keep in flight to a leader.
pub(super) struct PipelineDepth {
    leader: BrokerId,
    depth: usize,
    refresh_at: Instant,
}

impl PipelineDepth {
    pub fn new(leader: BrokerId) -> PipelineDepth {
        PipelineDepth { leader, depth: 1, refresh_at: Instant::now() }
    }

    pub fn current(&mut self, peers: &Peers) -> usize {
        let now = Instant::now();
        if now >= self.refresh_at {
            self.depth = depth_for(peers.pipelined_round_trip(self.leader));
            self.refresh_at = now + REFRESH_INTERVAL;
        }
        self.depth
    }
}

fn depth_for(round_trip: Option<Duration>) -> usize {
    let Some(round_trip) = round_trip else { return 1 };
    let parts = round_trip.div_duration_f64(ROUND_TRIP_PER_REQUEST) as usize;
    parts.saturating_add(1).min(PIPELINE_DEPTH_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_distant_leader_of_this_release_gets_several_requests_at_once() {
        assert_eq!(depth_for(None), 1);
        for (micros, expected) in [(0, 1), (249, 1), (250, 2), (1100, 5), (20_000, 32)] {
            assert_eq!(depth_for(Some(Duration::from_micros(micros))), expected, "{micros} µs");
        }
    }
}
