//! Decodes the latency histograms stored in reports, and computes percentile curves.

use std::io::Cursor;

use anyhow::{Context, Result, anyhow};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use hdrhistogram::{Histogram, serialization::Deserializer};
use tidelog_chart::ONE_IN_MAX;

use super::{Operation, OperationResult, Report};

impl OperationResult {
    /// Decodes the latency histogram, in microseconds.
    ///
    /// # Errors
    /// When the report is damaged.
    pub(super) fn latencies(&self) -> Result<Histogram<u64>> {
        if self.histogram.is_empty() {
            return Ok(Histogram::new(3).expect("the histogram's precision must be valid"));
        }
        let bytes = STANDARD.decode(&self.histogram).context("a histogram is not valid base64")?;
        let read = Deserializer::new().deserialize(&mut Cursor::new(bytes));
        read.map_err(|error| anyhow!("a damaged histogram: {error}"))
    }
}

impl Report {
    /// Returns the latency histogram of an operation at a concurrency, merged over all rounds.
    pub(super) fn latencies(&self, operation: Operation, clients: u32) -> Result<Histogram<u64>> {
        let mut all = Histogram::new(3).expect("the histogram's precision must be valid");
        for (_, measured) in self.rounds(operation, clients) {
            all.add(measured.latencies()?)?;
        }
        Ok(all)
    }
}

/// Returns the points of a percentile curve, ten per power of ten. An x of N means "one in N
/// requests is slower", and y is the latency in milliseconds.
pub(super) fn curve(latencies: &Histogram<u64>) -> Vec<(f64, Option<f64>)> {
    let tenfolds = (0..7).map(|power| 10_f64.powi(power));
    let slower = [1.0, 0.9, 0.8, 0.7, 0.6, 0.5, 0.4, 0.3, 0.2, 0.15];
    let one_in = tenfolds.flat_map(|tenfold| slower.map(|share| tenfold / share));
    let last = ONE_IN_MAX.min(latencies.len() as f64);
    let at = |one_in: f64| {
        let microseconds = latencies.value_at_quantile(1.0 - 1.0 / one_in);
        (one_in, Some(microseconds as f64 / 1000.0))
    };
    one_in.take_while(|one_in| *one_in <= last).map(at).collect()
}
