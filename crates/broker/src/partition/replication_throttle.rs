//! Replication throttles, which keep reassignments from starving clients of bandwidth (KIP-73).

use std::{
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tidelog_base::lock;
use tidelog_metadata::MetadataImage;
use tidelog_types::{BrokerId, TopicIdPartition};

use crate::config::BrokerSettings;

/// The longest idle time whose unused quota can be spent as a burst.
const BURST_MAX: Duration = Duration::from_secs(1);

/// The throttles for outgoing and incoming replication.
#[derive(Debug, Default)]
pub(crate) struct Throttles {
    /// Limits what followers fetch from this broker. `leader.replication.throttled.rate`
    pub leader: Throttle,
    /// Limits what this broker fetches from leaders. `follower.replication.throttled.rate`
    pub follower: Throttle,
    /// Limits what adding replicas fetch from this broker. `reassignment.throttled.rate`
    pub reassignment_out: Throttle,
    /// Limits what this broker's adding replicas fetch. `reassignment.throttled.rate`
    pub reassignment_in: Throttle,
    /// Limits what this broker fetches from the sources of mirrors. `mirror.max.bytes.per.second`
    pub mirror: Throttle,
}

impl Throttles {
    /// Applies the configured rates.
    pub fn configure(&self, settings: &BrokerSettings) {
        self.leader.set(settings.leader_replication_throttled_rate);
        self.follower.set(settings.follower_replication_throttled_rate);
        self.reassignment_out.set(settings.reassignment_throttled_rate);
        self.reassignment_in.set(settings.reassignment_throttled_rate);
        self.mirror.set(settings.mirror_max_bytes_per_second);
    }
}

/// Returns whether the reassignment throttle applies to a fetching replica. A node changes its
/// partitions' roles before it publishes the image, so that may not have the new replica yet.
pub(crate) fn is_copying(image: &MetadataImage, id: TopicIdPartition, replica: BrokerId) -> bool {
    let state = image.topics().partition(id);
    state.is_some_and(|it| it.is_copying_to(replica) || !it.replicas.contains(&replica))
}

/// A byte rate limit that all throttled replicas of one direction share.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// The rate in bytes per second, or `u64::MAX` for no limit.
    rate: AtomicU64,
    /// The time, on the broker's clock, at which the bytes sent so far are within the rate.
    free_at: Mutex<Duration>,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle { rate: AtomicU64::new(u64::MAX), free_at: Mutex::default() }
    }
}

impl Throttle {
    /// Sets the rate in bytes per second. `i64::MAX` means no limit. A new rate ends the wait for
    /// the bytes that were sent at the old one.
    pub fn set(&self, rate: i64) {
        let rate = if rate == i64::MAX { u64::MAX } else { rate.unsigned_abs().max(1) };
        if self.rate.swap(rate, Ordering::Relaxed) != rate {
            *lock(&self.free_at) = Duration::ZERO;
        }
    }

    /// Returns when more bytes may be sent, or `None` if they may be sent now.
    pub fn blocked_until(&self, now: Duration) -> Option<Duration> {
        if !self.is_limited() {
            return None;
        }
        let free_at = *lock(&self.free_at);
        (free_at > now).then_some(free_at)
    }

    /// Charges `bytes` to the throttle.
    pub fn spend(&self, bytes: usize, now: Duration) {
        if !self.is_limited() {
            return;
        }
        let rate = self.rate.load(Ordering::Relaxed);
        let takes = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let mut free_at = lock(&self.free_at);
        *free_at = (*free_at).max(now.saturating_sub(BURST_MAX)) + takes;
    }

    /// Returns the rate in bytes per second, or `u64::MAX` without a limit.
    pub fn rate(&self) -> u64 {
        self.rate.load(Ordering::Relaxed)
    }

    /// Returns whether a rate limit is set.
    pub fn is_limited(&self) -> bool {
        self.rate.load(Ordering::Relaxed) != u64::MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sent_bytes_block_the_throttle_according_to_its_rate() {
        let (throttle, second) = (Throttle::default(), Duration::from_secs(1));
        throttle.spend(1 << 40, second);
        assert_eq!(throttle.blocked_until(second), None, "there is no limit");
        throttle.set(1000);
        throttle.spend(3000, 10 * second); // one second's quota is available as a burst
        throttle.set(1000); // another setting has changed
        assert_eq!(throttle.blocked_until(10 * second), Some(12 * second));
        assert_eq!(throttle.blocked_until(12 * second), None);
        throttle.set(i64::MAX);
        assert_eq!(throttle.blocked_until(10 * second), None);
    }
}
