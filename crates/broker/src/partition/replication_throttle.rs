//! How fast records go between brokers where an administrator limits it, so that a reassignment
//! leaves room for clients (KIP-73).

use std::{
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use crate::config::BrokerSettings;

/// What was not used for so long is not saved up.
const SAVED: Duration = Duration::from_secs(1);

/// Both directions.
#[derive(Debug, Default)]
pub(crate) struct Throttles {
    /// What followers copy from this broker. `leader.replication.throttled.rate`
    pub leader: Throttle,
    /// What this broker copies. `follower.replication.throttled.rate`
    pub follower: Throttle,
}

impl Throttles {
    /// Takes over what the operator allows.
    pub fn follow(&self, settings: &BrokerSettings) {
        self.leader.set(settings.leader_replication_throttled_rate);
        self.follower.set(settings.follower_replication_throttled_rate);
    }
}

/// Bytes a second for the replicas that topics name.
#[derive(Debug)]
pub(crate) struct Throttle {
    /// `u64::MAX`: no limit.
    rate: AtomicU64,
    /// When what has gone is paid for. Time is that of the broker's clock.
    free_at: Mutex<Duration>,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle { rate: AtomicU64::new(u64::MAX), free_at: Mutex::default() }
    }
}

impl Throttle {
    /// So many bytes a second from now on. The greatest value is none.
    pub fn set(&self, rate: i64) {
        let rate = if rate == i64::MAX { u64::MAX } else { rate.unsigned_abs().max(1) };
        self.rate.store(rate, Ordering::Relaxed);
        *self.free_at.lock().unwrap_or_else(PoisonError::into_inner) = Duration::ZERO;
    }

    /// When more may go, if not now.
    pub fn closed_until(&self, now: Duration) -> Option<Duration> {
        if !self.is_limited() {
            return None;
        }
        let free_at = *self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        (free_at > now).then_some(free_at)
    }

    /// So much has gone.
    pub fn spend(&self, bytes: usize, now: Duration) {
        if !self.is_limited() {
            return;
        }
        let rate = self.rate.load(Ordering::Relaxed);
        let takes = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        *free_at = (*free_at).max(now.saturating_sub(SAVED)) + takes;
    }

    /// Whether there is a limit at all.
    pub fn is_limited(&self) -> bool {
        self.rate.load(Ordering::Relaxed) != u64::MAX
    }
}

/// Whether a topic's `…replication.throttled.replicas` names a replica.
pub(crate) fn names(list: &str, partition: i32, broker: i32) -> bool {
    let is_named = |item: &str| {
        let named = item.split_once(':');
        let named = named.map(|(partition, broker)| (partition.parse(), broker.parse()));
        item == "*" || named == Some((Ok(partition), Ok(broker)))
    };
    list.split(',').map(str::trim).any(is_named)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_goes_takes_as_long_as_the_rate_says() {
        let (throttle, second) = (Throttle::default(), Duration::from_secs(1));
        throttle.spend(1 << 40, second);
        assert_eq!(throttle.closed_until(second), None, "there is no limit");
        throttle.set(1000);
        throttle.spend(3000, 10 * second); // a second's worth was saved
        assert_eq!(throttle.closed_until(10 * second), Some(12 * second));
        assert_eq!(throttle.closed_until(12 * second), None);
        throttle.set(i64::MAX);
        assert_eq!(throttle.closed_until(10 * second), None);
    }

    #[test]
    fn a_list_names_replicas_or_all() {
        for (list, expected) in
            [("", false), ("*", true), ("0:1,3:2", true), ("3:1", false), ("x, 3:2", true)]
        {
            assert_eq!(names(list, 3, 2), expected, "{list:?}");
        }
    }
}
