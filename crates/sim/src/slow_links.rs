//! Links between nodes with little bandwidth, on which a follower's responses wait for each other.
//!
//! Only replication is slowed. Raft and the other requests are small, and have connections of their
//! own.

use std::{collections::BTreeMap, time::Duration};

use tidelog_peers::Response;

/// The bandwidth of every link, and what each has yet to carry.
#[derive(Debug, Default)]
pub struct SlowLinks {
    bytes_per_second: u64,
    /// The time from which the links are fast again.
    ends_at: Duration,
    /// When each link has carried its last response, by the Raft ids of follower and leader.
    busy_until: BTreeMap<(u64, u64), Duration>,
}

impl SlowLinks {
    pub fn limit(&mut self, bytes_per_second: u64, ends_at: Duration) {
        (self.bytes_per_second, self.ends_at) = (bytes_per_second, ends_at);
    }

    /// Returns how long a link takes to carry this response, and those that precede it.
    pub fn delay(&mut self, link: (u64, u64), response: &Response, now: Duration) -> Duration {
        let busy_until = self.busy_until.entry(link).or_default();
        *busy_until = now.max(*busy_until);
        if now < self.ends_at {
            let micros = record_bytes(response) * 1_000_000 / self.bytes_per_second;
            let ends_at = self.ends_at.max(*busy_until);
            *busy_until = ends_at.min(*busy_until + Duration::from_micros(micros));
        }
        *busy_until - now
    }
}

fn record_bytes(response: &Response) -> u64 {
    let Response::Fetched(partitions) = response else { return 0 };
    partitions.iter().map(|partition| partition.bytes() as u64).sum()
}
