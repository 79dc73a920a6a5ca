//! Network metrics, labelled by listener.

use std::sync::Arc;

use prometheus::{
    Counter, CounterVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
};
use tidelog_base::metrics::{counters, gauge, gauges, register};

use crate::{
    connection_registry::Refusal, recent_refusals::RecentRefusals,
    request_handler_trait::CloseReason,
};

/// All listeners' metrics.
#[derive(Debug, Clone)]
pub struct NetMetrics {
    connections: IntGaugeVec,
    accepted: IntCounterVec,
    refused: IntCounterVec,
    closed: IntCounterVec,
    accept_errors: IntCounterVec,
    accept_throttled: CounterVec,
    requests: IntCounterVec,
    received_bytes: IntCounterVec,
    sent_bytes: IntCounterVec,
    in_flight: IntGaugeVec,
    pub(crate) in_flight_bytes: IntGauge,
    pub(crate) in_flight_bytes_max: IntGauge,
    pub(crate) reply_bytes: IntGauge,
    pub(crate) reply_bytes_max: IntGauge,
    pub(crate) connections_max: IntGauge,
    pub(crate) recent_refusals: Arc<RecentRefusals>,
}

/// One listener's metrics, resolved once.
#[derive(Debug)]
pub(crate) struct ListenerMetrics {
    pub connections: IntGauge,
    pub accepted: IntCounter,
    pub refused_total_limit: IntCounter,
    pub refused_listener_limit: IntCounter,
    pub refused_ip_limit: IntCounter,
    pub refused_ip_rate: IntCounter,
    pub refused_open_files: IntCounter,
    pub accept_errors: IntCounter,
    /// The time for which accepts were throttled, in seconds.
    pub accept_throttled: Counter,
    pub requests: IntCounter,
    pub received_bytes: IntCounter,
    pub sent_bytes: IntCounter,
    pub in_flight: IntGauge,
    closed: Vec<(CloseReason, IntCounter)>,
    pub(crate) recent_refusals: Arc<RecentRefusals>,
}

impl NetMetrics {
    /// Creates all metrics and registers them.
    ///
    /// # Errors
    /// When a name is registered already.
    pub fn register(registry: &Registry) -> Result<NetMetrics, prometheus::Error> {
        Ok(NetMetrics {
            recent_refusals: Arc::default(),
            connections: gauges(
                registry,
                "tidelog_connections",
                "Open connections.",
                &["listener"],
            )?,
            accepted: counters(
                registry,
                "tidelog_connections_total",
                "Connections accepted. A high rate means that clients reconnect for each request \
                 or keep failing.",
                &["listener"],
            )?,
            refused: counters(
                registry,
                "tidelog_connections_refused_total",
                "Connections refused, by the limit that was reached.",
                &["listener", "reason"],
            )?,
            closed: counters(
                registry,
                "tidelog_connections_closed_total",
                "Connections closed, by reason.",
                &["listener", "reason"],
            )?,
            accept_errors: counters(
                registry,
                "tidelog_accept_errors_total",
                "Failed attempts to accept a connection, mostly for lack of file descriptors.",
                &["listener"],
            )?,
            accept_throttled: register(
                registry,
                CounterVec::new(
                    Opts::new(
                        "tidelog_accept_throttled_seconds_total",
                        "Time for which the connection rate limit delayed new connections, in \
                         seconds.",
                    ),
                    &["listener"],
                )?,
            )?,
            requests: counters(
                registry,
                "tidelog_network_requests_total",
                "Requests received.",
                &["listener"],
            )?,
            received_bytes: counters(
                registry,
                "tidelog_network_received_bytes_total",
                "Bytes received from clients.",
                &["listener"],
            )?,
            sent_bytes: counters(
                registry,
                "tidelog_network_sent_bytes_total",
                "Bytes sent to clients.",
                &["listener"],
            )?,
            in_flight: gauges(
                registry,
                "tidelog_inflight_requests",
                "Requests that were received and have no response yet.",
                &["listener"],
            )?,
            in_flight_bytes: gauge(
                registry,
                "tidelog_inflight_request_bytes",
                "Memory for requests being read or handled, in bytes. At the limit, clients wait.",
            )?,
            in_flight_bytes_max: gauge(
                registry,
                "tidelog_inflight_request_bytes_limit",
                "Limit of the memory for requests, in bytes (queued.max.request.bytes).",
            )?,
            reply_bytes: gauge(
                registry,
                "tidelog_inflight_response_bytes",
                "Memory for responses being prepared or sent, in bytes. At the limit, consumers \
                 wait.",
            )?,
            reply_bytes_max: gauge(
                registry,
                "tidelog_inflight_response_bytes_limit",
                "Limit of the memory for responses, in bytes (queued.max.response.bytes).",
            )?,
            connections_max: gauge(
                registry,
                "tidelog_connections_limit",
                "Limit of open connections (max.connections).",
            )?,
        })
    }

    pub(crate) fn listener(&self, name: &str) -> ListenerMetrics {
        let refused = |reason| self.refused.with_label_values(&[name, reason]);
        let closed =
            |reason: CloseReason| (reason, self.closed.with_label_values(&[name, reason.name()]));
        ListenerMetrics {
            connections: self.connections.with_label_values(&[name]),
            accepted: self.accepted.with_label_values(&[name]),
            refused_total_limit: refused("max_connections"),
            refused_listener_limit: refused("listener_max_connections"),
            refused_ip_limit: refused("max_connections_per_ip"),
            refused_ip_rate: refused("connection_creation_rate"),
            refused_open_files: refused("open_files"),
            accept_errors: self.accept_errors.with_label_values(&[name]),
            accept_throttled: self.accept_throttled.with_label_values(&[name]),
            requests: self.requests.with_label_values(&[name]),
            received_bytes: self.received_bytes.with_label_values(&[name]),
            sent_bytes: self.sent_bytes.with_label_values(&[name]),
            in_flight: self.in_flight.with_label_values(&[name]),
            closed: CloseReason::ALL.into_iter().map(closed).collect(),
            recent_refusals: Arc::clone(&self.recent_refusals),
        }
    }
}

impl ListenerMetrics {
    pub(crate) fn refused(&self, refusal: Refusal) {
        self.recent_refusals.record(refusal);
        match refusal {
            Refusal::OpenFiles => self.refused_open_files.inc(),
            Refusal::Total => self.refused_total_limit.inc(),
            Refusal::Listener | Refusal::Operators => self.refused_listener_limit.inc(),
            Refusal::PerIp => self.refused_ip_limit.inc(),
            Refusal::IpCreationRate => self.refused_ip_rate.inc(),
        }
    }

    pub(crate) fn closed(&self, reason: CloseReason) {
        if reason == CloseReason::Displaced {
            self.recent_refusals.before_login.record();
        }
        let counter = self.closed.iter().find(|(known, _)| *known == reason);
        counter.expect("every close reason must have a counter").1.inc();
    }
}
