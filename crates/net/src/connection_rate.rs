//! Rate limiters for new connections. Each allows a burst of one second's quota.

use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// The maximum unused quota that accumulates while no connections arrive.
const BURST: Duration = Duration::from_secs(1);
/// The longest delay for a connection over its address's quota. As in Kafka (KIP-612), one that
/// would have to wait longer is closed.
const IP_DELAY_MAX: Duration = Duration::from_secs(1);
/// The maximum number of addresses whose rate is tracked. Further ones have only the other limits.
const ADDRESSES_MAX: usize = 65_536;

/// A limit on new connections per second.
#[derive(Debug)]
pub(crate) struct CreationRate {
    /// The share of a second that each connection consumes.
    interval: Duration,
    /// The instant up to which the quota is consumed.
    consumed_until: Option<Instant>,
}

impl CreationRate {
    pub fn new(per_second: u32) -> CreationRate {
        assert!(per_second > 0, "the connection rate limit is 0; it must be positive");
        CreationRate { interval: Duration::from_secs(1) / per_second, consumed_until: None }
    }

    /// Changes the rate limit.
    pub fn set(&mut self, per_second: u32) {
        self.interval = CreationRate::new(per_second).interval;
    }

    /// Returns the delay before the next connection may be accepted.
    pub fn delay(&self, now: Instant) -> Duration {
        self.consumed_until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now))
    }

    /// Records a new connection.
    pub fn record(&mut self, now: Instant) {
        let unused = now.checked_sub(BURST);
        let until = self.consumed_until.max(unused).unwrap_or(now);
        self.consumed_until = Some(until + self.interval);
    }
}

/// The rates of the addresses that have a quota and have connected recently.
#[derive(Debug, Default)]
pub(crate) struct IpCreationRates {
    rates: HashMap<IpAddr, CreationRate>,
    next_expiry: Option<Instant>,
}

impl IpCreationRates {
    /// Records a connection and returns how long it must wait, or `None` if it must be refused. A
    /// refused connection uses none of the quota.
    pub fn admit(&mut self, ip: IpAddr, per_second: u32, now: Instant) -> Option<Duration> {
        if self.next_expiry.is_none_or(|due| due <= now) {
            self.rates.retain(|_, rate| rate.consumed_until > now.checked_sub(BURST));
            self.next_expiry = Some(now + BURST);
        }
        if per_second == 0 {
            return None;
        }
        if self.rates.len() >= ADDRESSES_MAX && !self.rates.contains_key(&ip) {
            return Some(Duration::ZERO);
        }
        let rate = self.rates.entry(ip).or_insert_with(|| CreationRate::new(per_second));
        rate.set(per_second);
        let delay = Some(rate.delay(now)).filter(|delay| *delay <= IP_DELAY_MAX)?;
        rate.record(now);
        Some(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_over_its_quota_waits_up_to_a_second_and_is_then_refused() {
        let (mut rates, start) = (IpCreationRates::default(), Instant::now());
        let [busy, other] = [1, 2].map(|host| IpAddr::from([10, 0, 0, host]));
        let delays = [(); 7].map(|()| rates.admit(busy, 2, start).map(|it| it.as_millis()));
        assert_eq!(delays, [Some(0), Some(0), Some(0), Some(500), Some(1000), None, None]);
        assert_eq!(rates.admit(other, 2, start), Some(Duration::ZERO));
        assert_eq!(rates.admit(other, 0, start), None);
        assert_eq!(rates.admit(busy, 2, start + BURST), Some(Duration::from_millis(500)));
        assert_eq!(rates.admit(other, 2, start + 10 * BURST), Some(Duration::ZERO));
        assert!(rates.rates.keys().eq([&other]), "an idle address is forgotten");
    }

    #[test]
    fn a_one_second_burst_is_allowed_and_the_rest_is_throttled() {
        let start = Instant::now();
        let mut rate = CreationRate::new(10);
        let mut now = start;
        for _ in 0..40 {
            now += rate.delay(now);
            rate.record(now);
        }
        let took = now.duration_since(start).as_millis();
        assert!((2900..=3000).contains(&took), "{took} ms for 40 at 10 a second");
        now += Duration::from_secs(60);
        for _ in 0..10 {
            assert_eq!(rate.delay(now), Duration::ZERO);
            rate.record(now);
        }
        rate.record(now);
        assert_eq!(rate.delay(now), Duration::from_millis(100));
    }
}
