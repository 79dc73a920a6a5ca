//! How far apart the nodes seem, and what can happen to the requests of a distant follower.

use std::time::Duration;

use tidelog_peers::Response;
use tidelog_types::{
    ErrorCode,
    replication_messages::{FetchOutcome, FetchedPartition},
};

use crate::situation_coverage::{Situation, reach};

/// The shortest round trips that nodes measure, of which each run has one. They decide how many
/// fetches and reports a follower keeps in flight, here 1, 3 and 7.
pub const ROUND_TRIPS: [Duration; 3] =
    [Duration::from_micros(100), Duration::from_micros(500), Duration::from_micros(1500)];
/// A follower keeps one more fetch and report in flight for each such part of the round trip.
pub const ROUND_TRIP_PER_REQUEST: Duration = Duration::from_micros(250);
/// The number of a distant follower's requests per thousand that may overtake earlier ones.
pub const OVERTAKING_REQUESTS: u32 = 100;
/// A distant follower's request fails this many times less often than a Raft message is lost.
pub const RAFT_LOSSES_PER_FAILED_REQUEST: u32 = 10;

/// Records what a response to a distant follower shows.
pub fn note_distant_situation(response: &Response) {
    match response {
        Response::Rejected { code: ErrorCode::InvalidFetchSessionEpoch, .. } => {
            reach(Situation::ReportOvertaken);
        }
        Response::Fetched(partitions) => {
            let diverges = |fetched: &FetchedPartition| {
                matches!(fetched.outcome, FetchOutcome::Diverging { .. })
            };
            if partitions.iter().any(diverges) {
                reach(Situation::DistantFollowerDiverged);
            }
        }
        _ => {}
    }
}
