//! Spaces transfers, so that they stay within a quota of bytes a second.

use std::{sync::Mutex, time::Duration};

use tidelog_base::lock;
use tokio::time::{Instant, sleep_until};

/// The longest time until a waiting transfer notices a new quota.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A quota that all transfers of one kind share. There is none at first.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    quota: Mutex<Option<Quota>>,
    /// Admits transfers in their order, so that no prefetch overtakes the block before it.
    turn: tokio::sync::Mutex<()>,
    urgent_turn: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct Quota {
    bytes_per_second: i64,
    /// When the transfers so far are paid for.
    free_at: Instant,
    /// The same for the urgent transfers alone.
    urgent_free_at: Instant,
}

impl Pacer {
    /// Sets the quota. `i64::MAX` means none.
    pub fn set_rate(&self, bytes_per_second: i64) {
        let mut quota = lock(&self.quota);
        if quota.as_ref().map_or(i64::MAX, |quota| quota.bytes_per_second) != bytes_per_second {
            let now = Instant::now();
            let new = Quota { bytes_per_second, free_at: now, urgent_free_at: now };
            *quota = (bytes_per_second < i64::MAX).then_some(new);
        }
    }

    /// Waits until the earlier transfers are paid for, and charges this one.
    pub async fn admit(&self, bytes: u64) {
        let _turn = self.turn.lock().await;
        while let Some(retry_at) = self.try_admit(bytes, false, Instant::now()) {
            sleep_until(retry_at).await;
        }
    }

    /// Like [`Pacer::admit`], but waits only for other urgent transfers. The others pay for it by
    /// waiting longer.
    pub async fn admit_urgent(&self, bytes: u64) {
        let _turn = self.urgent_turn.lock().await;
        while let Some(retry_at) = self.try_admit(bytes, true, Instant::now()) {
            sleep_until(retry_at).await;
        }
    }

    fn try_admit(&self, bytes: u64, is_urgent: bool, now: Instant) -> Option<Instant> {
        let mut quota = lock(&self.quota);
        let quota = quota.as_mut()?;
        let free_at = if is_urgent { quota.urgent_free_at } else { quota.free_at };
        if free_at > now {
            return Some(free_at.min(now + CHECK_INTERVAL));
        }
        let cost = Duration::from_secs_f64(bytes as f64 / quota.bytes_per_second as f64);
        quota.free_at = quota.free_at.max(now) + cost;
        if is_urgent {
            quota.urgent_free_at = now + cost;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urgent_transfers_overtake_the_others_and_count_towards_the_quota() {
        let pacer = Pacer::default();
        pacer.set_rate(1000);
        let began_at = Instant::now();
        for (seconds, is_urgent, bytes, is_admitted) in [
            (0, false, 9000, true),
            (0, true, 2000, true),
            (1, true, 1000, false),
            (2, true, 1000, true),
            (11, false, 1, false),
            (12, false, 1, true),
        ] {
            let now = began_at + Duration::from_secs(seconds);
            assert_eq!(pacer.try_admit(bytes, is_urgent, now).is_none(), is_admitted, "{seconds}");
        }
    }
}
