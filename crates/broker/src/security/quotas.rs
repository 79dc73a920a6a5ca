//! Enforces the quotas of users and client ids: counts what a client uses on this broker, and
//! computes how long it must pause.
//!
//! Decision 30 explains the token buckets and the limits on pauses.

use std::{
    collections::HashMap,
    fmt,
    hash::{BuildHasher as _, RandomState},
    sync::{Arc, Mutex},
    time::Duration,
};

use prometheus::IntCounter;
use tidelog_base::lock;
use tidelog_metadata::image::{ClientQuotasImage, client_quotas::AppliedQuota};
use tidelog_types::{Clock, Principal, client_quota::QuotaKind};
use tracing::info;

use super::token_bucket::{BucketLimits, TokenBucket};
use crate::{config::BrokerSettings, metrics::QuotaMetrics};

/// The longest pause after any request but Produce. A consumer's heartbeats may share the muted
/// connection, and its session must outlast the pause.
pub(crate) const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The largest debt in bytes or request time, as the time to repay it.
const DEBT_MAX: Duration = Duration::from_secs(60);
/// The largest debt in partitions. One request can create thousands.
const MUTATION_DEBT_MAX: Duration = Duration::from_hours(24);
/// The maximum number of buckets that no connection uses.
const UNUSED_BUCKETS_MAX: usize = 100_000;
/// The number of buckets up to which none is removed.
const CLEANUP_THRESHOLD_MIN: usize = 1024;
/// The time between two log lines about the same bucket.
const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// The token buckets of all clients of this broker.
pub(crate) struct Quotas {
    buckets: Mutex<Buckets>,
    hasher: RandomState,
    burst: Duration,
    mutation_burst: Duration,
    clock: Arc<dyn Clock>,
    metrics: QuotaMetrics,
}

#[derive(Default)]
struct Buckets {
    /// Keyed by a hash of the quota kind and the names, which clients choose and which can be long.
    by_key: HashMap<u64, Arc<Mutex<SharedBucket>>>,
    /// The number of buckets at which unused ones are removed next.
    cleanup_threshold: usize,
}

#[derive(Default)]
struct SharedBucket {
    tokens: TokenBucket,
    next_log: Duration,
}

/// The quotas that apply to one user with one client id.
pub(crate) struct ClientQuotas {
    principal: Principal,
    client_id: Box<str>,
    quotas: Vec<ClientQuota>,
    clock: Arc<dyn Clock>,
}

struct ClientQuota {
    kind: QuotaKind,
    limits: BucketLimits,
    bucket: Arc<Mutex<SharedBucket>>,
    throttled: IntCounter,
}

/// A connection's latest [`ClientQuotas`], with the metadata from which they were chosen.
#[derive(Debug, Default)]
pub(crate) struct QuotaCache(Mutex<Option<(ClientQuotasImage, Arc<ClientQuotas>)>>);

impl Quotas {
    pub fn new(settings: &BrokerSettings, clock: Arc<dyn Clock>, metrics: QuotaMetrics) -> Quotas {
        let window = |count: u32, seconds: u32| Duration::from_secs(seconds.into()) * count;
        // A counter that starts at zero lets `rate` see the first pause.
        for kind in QuotaKind::ALL.iter().filter(|kind| **kind != QuotaKind::ConnectionCreation) {
            metrics.throttled.with_label_values(&[kind.key()]).reset();
        }
        Quotas {
            buckets: Mutex::default(),
            hasher: RandomState::new(),
            burst: window(settings.quota_window_num, settings.quota_window_size_seconds) / 3,
            mutation_burst: window(
                settings.controller_quota_window_num,
                settings.controller_quota_window_size_seconds,
            ),
            clock,
            metrics,
        }
    }

    /// Returns the quotas of a client, or `None` if it has none. The operator never has any.
    pub fn of_client(
        &self,
        image: &ClientQuotasImage,
        principal: &Principal,
        client_id: &str,
        cache: &QuotaCache,
    ) -> Option<Arc<ClientQuotas>> {
        if image.is_empty() || principal.is_operator() {
            return None;
        }
        let mut cache = lock(&cache.0);
        let is_current = cache.as_ref().is_some_and(|(cached_image, client)| {
            cached_image.is_clone_of(image)
                && client.principal == *principal
                && *client.client_id == *client_id
        });
        if !is_current {
            *cache = Some((image.clone(), Arc::new(self.look_up(image, principal, client_id))));
        }
        cache.as_ref().map(|(_, client)| client).filter(|it| !it.quotas.is_empty()).cloned()
    }

    fn look_up(
        &self,
        image: &ClientQuotasImage,
        principal: &Principal,
        client_id: &str,
    ) -> ClientQuotas {
        let quota = |kind: QuotaKind| {
            let applied = image.applied(principal.name(), client_id, kind)?;
            let user = applied.is_per_user.then(|| principal.name());
            let key = (kind, user, applied.is_per_client_id.then_some(client_id));
            Some(ClientQuota {
                kind,
                limits: self.limits(kind, applied),
                bucket: lock(&self.buckets).get(self.hasher.hash_one(key), self.clock.elapsed()),
                throttled: self.metrics.throttled.with_label_values(&[kind.key()]),
            })
        };
        ClientQuotas {
            principal: principal.clone(),
            client_id: client_id.into(),
            quotas: QuotaKind::ALL.into_iter().filter_map(quota).collect(),
            clock: Arc::clone(&self.clock),
        }
    }

    fn limits(&self, kind: QuotaKind, applied: AppliedQuota) -> BucketLimits {
        let (burst, debt_max) = match kind {
            QuotaKind::ControllerMutation => (self.mutation_burst, MUTATION_DEBT_MAX),
            _ => (self.burst, DEBT_MAX),
        };
        BucketLimits { rate: applied.value.get(), burst, debt_max }
    }
}

impl Buckets {
    fn get(&mut self, key: u64, now: Duration) -> Arc<Mutex<SharedBucket>> {
        if self.by_key.len() >= self.cleanup_threshold {
            let mut room = UNUSED_BUCKETS_MAX;
            self.by_key.retain(|_, bucket| {
                let is_unused = Arc::strong_count(bucket) == 1;
                if is_unused && (room == 0 || lock(bucket).tokens.is_full(now)) {
                    return false;
                }
                room -= usize::from(is_unused);
                true
            });
            self.cleanup_threshold = (2 * self.by_key.len()).max(CLEANUP_THRESHOLD_MIN);
        }
        Arc::clone(self.by_key.entry(key).or_default())
    }
}

impl ClientQuotas {
    /// Returns the client's quota of this kind, if it has one.
    pub fn rate(&self, kind: QuotaKind) -> Option<f64> {
        self.find(kind).map(|quota| quota.limits.rate)
    }

    /// Counts usage in the quota's own unit: bytes, partitions, or percent of a second.
    pub fn record(&self, kind: QuotaKind, amount: f64) {
        if let Some(quota) = self.find(kind) {
            lock(&quota.bucket).tokens.take(amount, quota.limits, self.clock.elapsed());
        }
    }

    /// Returns whether the client has used more than its quota of this kind allows so far.
    pub fn is_exceeded(&self, kind: QuotaKind) -> bool {
        self.find(kind).is_some_and(|quota| {
            !lock(&quota.bucket).tokens.delay(quota.limits, self.clock.elapsed()).is_zero()
        })
    }

    /// Returns the time until the client is within its quota of this kind again. Unless that is
    /// zero, the client is counted and logged as throttled.
    pub fn throttle(&self, kind: QuotaKind) -> Duration {
        let Some(quota) = self.find(kind) else { return Duration::ZERO };
        let (mut bucket, now) = (lock(&quota.bucket), self.clock.elapsed());
        let delay = bucket.tokens.delay(quota.limits, now);
        if delay.is_zero() {
            return delay;
        }
        quota.throttled.inc();
        if now >= bucket.next_log {
            bucket.next_log = now + LOG_INTERVAL;
            drop(bucket);
            let (principal, client_id) = (self.principal.as_str(), &*self.client_id);
            let (quota, limit) = (kind.key(), quota.limits.rate);
            info!(?principal, ?client_id, quota, limit, "throttling a client");
        }
        delay
    }

    fn find(&self, kind: QuotaKind) -> Option<&ClientQuota> {
        self.quotas.iter().find(|quota| quota.kind == kind)
    }
}

impl fmt::Debug for ClientQuotas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.quotas.iter().map(|it| (it.kind, it.limits.rate))).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ever_new_client_ids_use_bounded_memory_and_do_not_evict_a_connected_client() {
        let limits = BucketLimits { rate: 1.0, burst: Duration::ZERO, debt_max: DEBT_MAX };
        let (mut buckets, now) = (Buckets::default(), Duration::ZERO);
        let connected = buckets.get(0, now);
        for key in 1..5 * UNUSED_BUCKETS_MAX as u64 {
            lock(&buckets.get(key, now)).tokens.take(10.0, limits, now);
        }
        assert!(buckets.by_key.len() <= 2 * (UNUSED_BUCKETS_MAX + 1), "{}", buckets.by_key.len());
        assert!(Arc::ptr_eq(&connected, &buckets.get(0, now)));
    }
}
