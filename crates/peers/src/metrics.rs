//! Metrics of the connections between nodes. The `peer` label is the other node's `node.id`.

use std::sync::{Arc, Mutex};

use prometheus::{
    Gauge, GaugeVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts, Registry,
    core::Collector as _,
};
use tidelog_base::{
    lock,
    metrics::{counter, counters, gauge, gauges, register},
};
use tidelog_types::BrokerId;

/// Handles of every metric of the connections between nodes; clones share them.
#[derive(Debug, Clone)]
pub struct PeerMetrics {
    connections: IntGaugeVec,
    messages_dropped: IntCounterVec,
    round_trip: GaugeVec,
    /// Locked, so that a series isn't removed while another thread counts a connection in it.
    plaintext_connections: Arc<Mutex<IntGaugeVec>>,
    pub(crate) tls_enabled: IntGauge,
    pub(crate) tls_required: IntGauge,
    pub(crate) login_enabled: IntGauge,
    pub(crate) login_required: IntGauge,
    pub(crate) received_bytes: IntCounter,
    pub(crate) sent_bytes: IntCounter,
    pub(crate) refused: IntCounter,
    pub(crate) snapshots_sent: IntCounter,
    pub(crate) snapshots_failed: IntCounter,
}

impl PeerMetrics {
    /// Registers every metric.
    ///
    /// # Errors
    /// When one of the names is already registered.
    pub fn register(registry: &Registry) -> Result<PeerMetrics, prometheus::Error> {
        Ok(PeerMetrics {
            connections: gauges(
                registry,
                "tidelog_peer_connections",
                "Working connections that this node opened to another one. With 0, it can't \
                     reach that node.",
                &["peer"],
            )?,
            messages_dropped: counters(
                registry,
                "tidelog_peer_messages_dropped_total",
                "Raft messages to another node that were dropped, because it was not connected or \
                 the queue was full.",
                &["peer"],
            )?,
            round_trip: register(
                registry,
                GaugeVec::new(
                    Opts::new(
                        "tidelog_peer_round_trip_seconds",
                        "Time until another node acknowledges a message, in seconds: the 99th \
                     percentile of the last 100.",
                    ),
                    &["peer"],
                )?,
            )?,
            plaintext_connections: Arc::new(Mutex::new(gauges(
                registry,
                "tidelog_peer_plaintext_connections",
                "Open connections to and from another node that lack the TLS or the login that \
                 this node has.",
                &["peer"],
            )?)),
            tls_enabled: gauge(
                registry,
                "tidelog_peer_tls_enabled",
                "1 if this node uses TLS with the other nodes that have it.",
            )?,
            tls_required: gauge(
                registry,
                "tidelog_peer_tls_required",
                "1 if this node refuses nodes without TLS.",
            )?,
            login_enabled: gauge(
                registry,
                "tidelog_peer_login_enabled",
                "1 if this node logs in to the other nodes that have a login.",
            )?,
            login_required: gauge(
                registry,
                "tidelog_peer_login_required",
                "1 if this node refuses nodes without a login.",
            )?,
            received_bytes: counter(
                registry,
                "tidelog_peer_received_bytes_total",
                "Bytes received from other nodes.",
            )?,
            sent_bytes: counter(
                registry,
                "tidelog_peer_sent_bytes_total",
                "Bytes sent to other nodes.",
            )?,
            refused: counter(
                registry,
                "tidelog_peer_connections_refused_total",
                "Connections to the controller listener that were refused, or closed for a \
                 protocol error. The log says why.",
            )?,
            snapshots_sent: counter(
                registry,
                "tidelog_peer_snapshots_sent_total",
                "Metadata snapshots delivered to another node.",
            )?,
            snapshots_failed: counter(
                registry,
                "tidelog_peer_snapshots_failed_total",
                "Metadata snapshots that could not be delivered to another node. Raft retries \
                 them.",
            )?,
        })
    }

    pub(crate) fn connections(&self, peer: BrokerId) -> IntGauge {
        self.connections.with_label_values(&[peer.to_string()])
    }

    pub(crate) fn messages_dropped(&self, peer: BrokerId) -> IntCounter {
        self.messages_dropped.with_label_values(&[peer.to_string()])
    }

    pub(crate) fn round_trip(&self, peer: BrokerId) -> Gauge {
        self.round_trip.with_label_values(&[peer.to_string()])
    }

    /// Returns the nodes with which a plaintext connection is open, sorted.
    pub(crate) fn plaintext_peers(&self) -> Vec<BrokerId> {
        let families = lock(&self.plaintext_connections).collect();
        let series = families.iter().flat_map(|family| family.get_metric());
        let ids = series.filter_map(|series| series.get_label().first()?.value().parse().ok());
        let mut peers: Vec<BrokerId> = ids.map(BrokerId).collect();
        peers.sort_unstable();
        peers
    }

    /// Counts a plaintext connection until the returned guard is dropped.
    pub(crate) fn count_plaintext_connection(&self, peer: BrokerId) -> PlaintextConnection<'_> {
        let label = [peer.to_string()];
        lock(&self.plaintext_connections).with_label_values(&label).inc();
        PlaintextConnection { gauges: &self.plaintext_connections, label }
    }
}

/// A guard that counts a plaintext connection. A peer's series ends with its last connection.
pub(crate) struct PlaintextConnection<'a> {
    gauges: &'a Mutex<IntGaugeVec>,
    label: [String; 1],
}

impl Drop for PlaintextConnection<'_> {
    fn drop(&mut self) {
        let gauges = lock(self.gauges);
        let gauge = gauges.with_label_values(&self.label);
        gauge.dec();
        if gauge.get() == 0 {
            gauges
                .remove_label_values(&self.label)
                .expect("an open plaintext connection must have a metric series");
        }
    }
}
