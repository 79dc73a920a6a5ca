//! Applies a client's quotas to its requests: reports the throttle time in the response, and mutes
//! the connection for as long, in case the client ignores it (KIP-219).

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use tidelog_protocol::{ApiKey, Outgoing, RequestHeader, throttle_time};
use tidelog_types::{ErrorCode, Principal, client_quota::QuotaKind};

use crate::{
    api::{
        broker::Broker,
        request_context::{Origin, RequestContext},
    },
    metadata::controller_handle::ControllerHandle,
    security::quotas::{ClientQuotas, PAUSE_MAX, QuotaCache},
};

/// Returns the quotas that apply to a request. Those that precede a login have none.
pub(crate) fn quotas_of(
    broker: &Broker,
    header: &RequestHeader,
    principal: &Principal,
    cache: &QuotaCache,
) -> Option<Arc<ClientQuotas>> {
    if let ApiKey::ApiVersions | ApiKey::SaslHandshake | ApiKey::SaslAuthenticate = header.api_key {
        return None;
    }
    let client_id = header.client_id.as_deref().unwrap_or_default();
    broker.quotas.of_client(broker.image.load().client_quotas(), principal, client_id, cache)
}

/// Returns whether a request must be rejected instead of delayed. The console has no connection
/// that a mute could pause.
pub(crate) fn is_console_write_over_quota(context: &RequestContext) -> bool {
    let Some(quotas) = &context.quotas else { return false };
    context.is_from_console()
        && context.header.api_key == ApiKey::Produce
        && (quotas.is_exceeded(QuotaKind::Produce) || quotas.is_exceeded(QuotaKind::Request))
}

/// Runs a handler, and counts the request's size and the handler's time against the quotas.
pub(crate) fn metered<T>(
    context: RequestContext,
    request_bytes: usize,
    handler: impl FnOnce(RequestContext) -> T,
) -> T {
    let Some(quotas) = context.quotas.clone() else { return handler(context) };
    if context.header.api_key == ApiKey::Produce {
        quotas.record(QuotaKind::Produce, request_bytes as f64);
        // Mute before the response, or pipelined requests would be handled until the sync.
        context.throttle_produce();
    }
    let started = Instant::now();
    let handled = handler(context);
    quotas.record(QuotaKind::Request, 100.0 * started.elapsed().as_secs_f64());
    handled
}

/// Returns a controller handle that counts created and deleted partitions against the client's
/// quota. Over the quota, it rejects the requests of clients that know the error (KIP-599).
pub(crate) fn with_mutation_quota(
    controller: &ControllerHandle,
    context: &RequestContext,
) -> Option<ControllerHandle> {
    const KIND: QuotaKind = QuotaKind::ControllerMutation;
    let quotas = context.quotas.as_ref().filter(|quotas| quotas.rate(KIND).is_some())?;
    let rejected_from = match context.header.api_key {
        ApiKey::CreateTopics => 6,
        ApiKey::DeleteTopics => 5,
        ApiKey::CreatePartitions => 3,
        ApiKey::Metadata => 0, // the topic is reported as unknown
        _ => return None,
    };
    if context.version() >= rejected_from && quotas.is_exceeded(KIND) {
        return Some(controller.failing_with(ErrorCode::ThrottlingQuotaExceeded));
    }
    let quotas = Arc::clone(quotas);
    Some(controller.counting_mutations(move |partitions| quotas.record(KIND, partitions as f64)))
}

impl RequestContext {
    /// Returns how many bytes of records this fetch may return: a second's quota, so that the pause
    /// after it is short, or zero if the client is over its quota. `None` if it has no quota.
    pub fn fetch_allowance(&self) -> Option<usize> {
        let quotas = self.quotas.as_ref()?;
        let rate = quotas.rate(QuotaKind::Fetch)?;
        Some(if quotas.is_exceeded(QuotaKind::Fetch) { 0 } else { rate as usize })
    }

    /// Returns the `throttle_time_ms` of a Produce response, and mutes the connection.
    pub fn throttle_produce(&self) -> i32 {
        let Some(quotas) = &self.quotas else { return 0 };
        // Only the pause limits a producer, so it lasts until the whole debt is repaid.
        self.mute(quotas.throttle(QuotaKind::Produce).max(request_pause(quotas)))
    }

    /// Counts the records of a Fetch response, returns its `throttle_time_ms`, and mutes the
    /// connection.
    pub fn throttle_fetch(&self, record_bytes: u64) -> i32 {
        self.client_load().inspect(|load| load.fetched(record_bytes));
        let Some(quotas) = &self.quotas else { return 0 };
        quotas.record(QuotaKind::Fetch, record_bytes as f64);
        self.mute(quotas.throttle(QuotaKind::Fetch).min(PAUSE_MAX).max(request_pause(quotas)))
    }

    /// Sets the `throttle_time_ms` of any other response, and mutes the connection. A forwarded
    /// response may already have the controller's throttle time.
    pub(crate) fn throttle_response(&self, response: &mut Outgoing) {
        let Some(quotas) = &self.quotas else { return };
        let mutation_delay = match self.header.api_key {
            ApiKey::Produce | ApiKey::Fetch | ApiKey::ShareFetch => return,
            ApiKey::CreateTopics | ApiKey::DeleteTopics | ApiKey::CreatePartitions => {
                quotas.throttle(QuotaKind::ControllerMutation)
            }
            _ => Duration::ZERO,
        };
        let delay = milliseconds(mutation_delay.max(request_pause(quotas)));
        let reported = throttle_time::raise(response, &self.header, delay);
        self.mute(Duration::from_millis(reported.unsigned_abs().into()).min(PAUSE_MAX));
    }

    /// Stops handling the connection's requests for `pause`, and returns it in milliseconds.
    fn mute(&self, pause: Duration) -> i32 {
        if let (Origin::Connection(connection), false) = (&self.origin, pause.is_zero()) {
            let now = Instant::now();
            connection.info.mute_until(now + pause);
            self.client_load().inspect(|load| load.paused(now, pause));
        }
        milliseconds(pause)
    }
}

fn request_pause(quotas: &ClientQuotas) -> Duration {
    quotas.throttle(QuotaKind::Request).min(PAUSE_MAX)
}

/// Rounds up, so that a client that waits this long is within its quota.
fn milliseconds(duration: Duration) -> i32 {
    i32::try_from(duration.as_micros().div_ceil(1000)).unwrap_or(i32::MAX)
}
