//! How long a write with `acks=1` waits for the ISR, before and after its append.
//!
//! The first wait also delays the request's other partitions and the connection's later requests.
//! If it times out, none of them is stored. That keeps their order, and doubles nothing.

use std::time::Duration;

use tidelog_types::PartitionEpoch;

/// The least time for replication. Kafka ignores the timeout with `acks=1`, so a client may send 0.
const AFTER_APPEND_MIN: Duration = Duration::from_secs(5);
/// How long a partition makes writes wait. A longer outage must not stall the other partitions of
/// its producers, or use up their retries: sarama has three, and each wait of 7.5 s costs one.
const OUTAGE_MAX: Duration = Duration::from_secs(20);

/// Returns the age at which a request stops waiting for the minimum ISR. The rest of its timeout is
/// for replication.
#[must_use]
pub fn append_timeout(request_timeout: Duration) -> Duration {
    request_timeout * 3 / 4
}

/// Returns the age at which a request stops waiting for its followers. Many clients disconnect at
/// the request's timeout, and would then resend the batches of its other partitions too.
#[must_use]
pub fn response_timeout(request_timeout: Duration, age_at_append: Duration) -> Duration {
    (request_timeout * 9 / 10).max(age_at_append + AFTER_APPEND_MIN)
}

/// What becomes of a write with `acks=1` that is not appended yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MinIsrVerdict {
    /// The size of the ISR is no obstacle.
    Proceed,
    /// The ISR is too small, and may recover soon.
    Wait,
    /// The ISR has been too small for long.
    Reject,
}

/// The time since which writes have found a partition below its minimum ISR.
#[derive(Debug, Clone, Copy, Default)]
pub struct MinIsrWait {
    /// A recovery of the ISR changes the partition epoch, even if no write sees it.
    began: Option<(PartitionEpoch, Duration)>,
}

impl MinIsrWait {
    /// Decides on a write to a leader in this partition epoch.
    pub fn check(
        &mut self,
        is_under_min_isr: bool,
        partition_epoch: PartitionEpoch,
        now: Duration,
    ) -> MinIsrVerdict {
        if !is_under_min_isr {
            self.began = None;
            return MinIsrVerdict::Proceed;
        }
        let began_at = match self.began {
            Some((epoch, began_at)) if epoch == partition_epoch => began_at,
            Some(_) | None => now,
        };
        self.began = Some((partition_epoch, began_at));
        if now < began_at + OUTAGE_MAX { MinIsrVerdict::Wait } else { MinIsrVerdict::Reject }
    }
}

#[cfg(test)]
mod tests {
    use super::{MinIsrVerdict::*, *};

    #[test]
    fn both_waits_end_before_the_client_gives_up() {
        for (request_ms, append_ms, response_ms) in [
            (0, 0, 5000),
            (5000, 3750, 5000),       // kafka-go, which reads for twice as long
            (10_000, 7500, 9000),     // sarama
            (30_000, 22_500, 27_000), // Java, kafka-python and librdkafka
            (40_000, 30_000, 36_000), // aiokafka
        ] {
            let timeout = Duration::from_millis(request_ms);
            let expected = [append_ms, response_ms].map(Duration::from_millis);
            let response = response_timeout(timeout, Duration::ZERO);
            assert_eq!([append_timeout(timeout), response], expected);
        }
    }

    #[test]
    fn a_write_that_is_appended_late_still_gets_time_for_its_sync() {
        let [timeout, age, expected] = [10, 31, 36].map(Duration::from_secs);
        assert_eq!(response_timeout(timeout, age), expected);
    }

    #[test]
    fn writes_wait_for_the_first_twenty_seconds_of_each_outage() {
        let mut wait = MinIsrWait::default();
        for (seconds, is_under_min_isr, epoch, expected) in [
            (0, false, 0, Proceed),
            (100, true, 1, Wait),
            (119, true, 1, Wait),
            (120, true, 1, Reject),
            (200, true, 3, Wait),
            (220, true, 3, Reject),
            (261, false, 3, Proceed),
            (262, true, 3, Wait),
        ] {
            let now = Duration::from_secs(seconds);
            let verdict = wait.check(is_under_min_isr, PartitionEpoch(epoch), now);
            assert_eq!(verdict, expected, "at {seconds} s");
        }
    }
}
