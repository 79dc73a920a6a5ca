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
}

#[derive(Debug)]
struct Quota {
    bytes_per_second: i64,
    /// When the transfers so far are paid for.
    free_at: Instant,
}

impl Pacer {
    /// Sets the quota. `i64::MAX` means none.
    pub fn set_rate(&self, bytes_per_second: i64) {
        let mut quota = lock(&self.quota);
        if quota.as_ref().map_or(i64::MAX, |it| it.bytes_per_second) != bytes_per_second {
            let new = Quota { bytes_per_second, free_at: Instant::now() };
            *quota = (bytes_per_second < i64::MAX).then_some(new);
        }
    }

    /// Waits until the earlier transfers are paid for, and charges this one.
    pub async fn admit(&self, bytes: u64) {
        let _turn = self.turn.lock().await;
        while let Some(retry_at) = self.try_admit(bytes) {
            sleep_until(retry_at).await;
        }
    }

    fn try_admit(&self, bytes: u64) -> Option<Instant> {
        let (mut quota, now) = (lock(&self.quota), Instant::now());
        let quota = quota.as_mut()?;
        if quota.free_at > now {
            return Some(quota.free_at.min(now + CHECK_INTERVAL));
        }
        quota.free_at = now + Duration::from_secs_f64(bytes as f64 / quota.bytes_per_second as f64);
        None
    }
}
