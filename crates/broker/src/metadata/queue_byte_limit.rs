//! Limits a queue by the size of its requests, not their number.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The maximum and the current total size of the queued requests.
#[derive(Debug)]
pub(crate) struct QueueLimiter {
    size_max: usize,
    used: AtomicUsize,
}

/// One request's share of the limit. Dropping it releases the share.
#[derive(Debug)]
pub(crate) struct QueuePermit {
    limiter: Arc<QueueLimiter>,
    size: usize,
}

impl QueueLimiter {
    /// Creates a limiter for a total size of `size_max`.
    pub fn new(size_max: usize) -> Arc<QueueLimiter> {
        Arc::new(QueueLimiter { size_max, used: AtomicUsize::new(0) })
    }

    /// Reserves `size`, or returns `None` if it doesn't fit. A request above the limit is admitted
    /// only to an empty queue.
    pub fn try_acquire(self: &Arc<Self>, size: usize) -> Option<QueuePermit> {
        let add = |used: usize| {
            let after = used.checked_add(size)?;
            (used == 0 || after <= self.size_max).then_some(after)
        };
        self.used.fetch_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(QueuePermit { limiter: Arc::clone(self), size })
    }
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        let before = self.limiter.used.fetch_sub(self.size, Ordering::Relaxed);
        assert!(
            before >= self.size,
            "released {} bytes from a controller queue that holds {before}",
            self.size
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_fit_the_limit_and_an_oversized_one_is_admitted_alone() {
        let limiter = QueueLimiter::new(10);
        let (six, four) = (limiter.try_acquire(6), limiter.try_acquire(4));
        assert!(six.is_some() && four.is_some() && limiter.try_acquire(1).is_none());
        drop(four);
        assert!(limiter.try_acquire(5).is_none() && limiter.try_acquire(4).is_some());
        drop(six);
        let huge = limiter.try_acquire(11);
        assert!(
            huge.is_some()
                && limiter.try_acquire(1).is_none()
                && limiter.try_acquire(usize::MAX).is_none()
        );
        drop(huge);
        assert!(limiter.try_acquire(10).is_some());
    }
}
