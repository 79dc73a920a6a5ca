//! Decides when a broker that has failed may get its preferred leaderships back.
//!
//! Each leader change interrupts clients. So a broker that keeps failing waits longer each time.
//! Only the active controller has this state, and a new one knows of no earlier failure.

use std::{collections::BTreeMap, time::Duration};

use tidelog_types::BrokerId;

use crate::image::ClusterImage;

/// How long a broker must work after its first failure.
const DELAY_MIN: Duration = Duration::from_secs(3);
/// The longest delay. A broker that works for this long starts again with the shortest.
const DELAY_MAX: Duration = Duration::from_secs(300);

/// The recent failures of the registered brokers.
#[derive(Debug, Default)]
pub struct BrokerStability(BTreeMap<BrokerId, FailureHistory>);

#[derive(Debug, Clone, Copy, Default)]
struct FailureHistory {
    working_since: Option<Duration>,
    /// How long the broker must have worked to count as stable.
    delay: Duration,
}

impl BrokerStability {
    /// Records which brokers work now: those that are active, and that `is_impaired` doesn't name.
    pub fn observe(
        &mut self,
        cluster: &ClusterImage,
        is_impaired: impl Fn(BrokerId) -> bool,
        now: Duration,
    ) {
        self.0.retain(|id, _| cluster.broker(*id).is_some());
        for broker in cluster.brokers() {
            let history = self.0.entry(broker.broker_id).or_default();
            if broker.is_active() && !is_impaired(broker.broker_id) {
                history.working_since.get_or_insert(now);
            } else if let Some(since) = history.working_since.take() {
                history.delay = next_delay(history.delay, now - since);
            }
        }
    }

    /// Whether a broker has worked for long enough since its last failure. `delay_min` also
    /// applies if no failure is known, because the broker may have restarted just before this
    /// controller became active.
    #[must_use]
    pub fn is_stable(&self, broker_id: BrokerId, delay_min: Duration, now: Duration) -> bool {
        let history = self.0.get(&broker_id).copied().unwrap_or_default();
        history.working_since.is_some_and(|since| now - since >= history.delay.max(delay_min))
    }
}

fn next_delay(delay: Duration, worked_for: Duration) -> Duration {
    if worked_for >= DELAY_MAX {
        DELAY_MIN
    } else if worked_for >= delay {
        (delay * 2).clamp(DELAY_MIN, DELAY_MAX)
    } else {
        delay // it got no leadership back, so this failure interrupted no client
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_controller::ControllerTest;

    #[test]
    fn the_configured_delay_applies_also_to_a_broker_whose_failure_the_controller_has_missed() {
        let (test, seconds) = (ControllerTest::with_brokers(1), Duration::from_secs);
        let mut stability = BrokerStability::default();
        stability.observe(test.image.cluster(), |_| false, seconds(10));
        let is_stable = |now| stability.is_stable(BrokerId(1), seconds(60), seconds(now));
        assert_eq!([10, 69, 70].map(is_stable), [false, false, true]);
    }

    #[test]
    fn a_broker_that_keeps_failing_waits_longer_each_time() {
        let test = ControllerTest::with_brokers(1);
        let (mut stability, mut now) = (BrokerStability::default(), Duration::ZERO);
        let mut run = |is_impaired: bool, seconds: u64| {
            let mut unstable_seconds = 0;
            for _ in 0..seconds {
                stability.observe(test.image.cluster(), |_| is_impaired, now);
                unstable_seconds +=
                    u64::from(!stability.is_stable(BrokerId(1), Duration::ZERO, now));
                now += Duration::from_secs(1);
            }
            unstable_seconds
        };
        assert_eq!(run(false, 5), 0, "no failure is known");
        for (works_for, waits) in [(20, 3), (20, 6), (5, 5), (20, 12), (300, 24), (20, 3)] {
            assert_eq!(run(true, 2), 2);
            assert_eq!(run(false, works_for), waits);
        }
    }
}
