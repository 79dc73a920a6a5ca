//! Open connections by the client software that they name in ApiVersions (KIP-511).

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use prometheus::{IntGauge, Registry};
use tidelog_base::lock;

use super::series_table::{SeriesTable, gauge_table};

/// The maximum number of series. Clients choose their names, even before they log in.
const SOFTWARE_MAX: usize = 100;
/// The length at which a name or a version is truncated.
const LABEL_BYTES_MAX: usize = 64;
/// Kafka's name and version for a client that sends none.
const UNKNOWN: &str = "unknown";

/// A client's software name and version.
type Software = [String; 2];

/// The open connections of each client software.
#[derive(Debug)]
pub struct ClientSoftwareMetrics {
    connections: Mutex<BTreeMap<Software, usize>>,
    series: SeriesTable<2>,
    /// The number of connections that are in no series.
    omitted: IntGauge,
}

/// Counts one connection until it is dropped.
#[derive(Debug)]
pub struct CountedConnection {
    metrics: Arc<ClientSoftwareMetrics>,
    /// `None` if there was no room for another series.
    software: Option<Software>,
}

impl ClientSoftwareMetrics {
    /// Creates all metrics and registers them.
    ///
    /// # Errors
    /// When a name is registered already.
    pub fn register(registry: &Registry, omitted: IntGauge) -> Result<Self, prometheus::Error> {
        let help = "Open connections that have sent ApiVersions, by client software.";
        let labels = ["software_name", "software_version"];
        let series = gauge_table(registry, "tidelog_client_connections", help, labels)?;
        Ok(ClientSoftwareMetrics { connections: Mutex::default(), series, omitted })
    }

    /// Counts a connection. `software` is the client's name and version, with a space between them.
    pub fn count(self: &Arc<Self>, software: Option<&str>) -> CountedConnection {
        let named = software.and_then(|software| software.split_once(' '));
        let software = <[&str; 2]>::from(named.unwrap_or((UNKNOWN, UNKNOWN)))
            .map(|label| label[..label.floor_char_boundary(LABEL_BYTES_MAX)].to_owned());
        let mut connections = lock(&self.connections);
        let has_series = connections.len() < SOFTWARE_MAX || connections.contains_key(&software);
        if has_series {
            *connections.entry(software.clone()).or_default() += 1;
        } else {
            self.omitted.inc();
        }
        CountedConnection { metrics: Arc::clone(self), software: has_series.then_some(software) }
    }

    /// Exports the current counts.
    pub fn export(&self) {
        let connections = lock(&self.connections).clone();
        let series = connections.into_iter().map(|(software, count)| (software, count as f64));
        self.series.replace(series);
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        let Some(software) = &self.software else { return self.metrics.omitted.dec() };
        let mut connections = lock(&self.metrics.connections);
        let count = connections
            .get_mut(software)
            .expect("a connected client's software must have a metric series");
        *count -= 1;
        if *count == 0 {
            connections.remove(software);
        }
    }
}
