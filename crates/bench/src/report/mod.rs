//! The benchmark report: the data model that is saved, loaded, compared and charted.
//!
//! Measuring code fills in a [`Report`], and rendering and comparison code reads nothing else. It
//! is stored as JSON, and this file is the only documentation of its fields.

mod chart_builders;
mod chart_time_axis;
pub mod compare_command;
mod comparison;
mod derived_metrics;
mod durability_guarantee;
mod html;
mod json_reader;
mod latency_histograms;
mod readme_svg;
pub mod report_command;
mod sweep_analysis;
mod table_columns;
mod text;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};

pub use comparison::{Comparison, MetricComparison, Verdict};
pub(crate) use derived_metrics::measured_fraction;
pub use durability_guarantee::{Durability, Storage};
pub use html::page;
pub use json_reader::read_all;
pub use readme_svg::picture;
pub use sweep_analysis::{SweepAnalysis, SweepStep, analyze_sweep};
pub use text::{side_by_side, table};
pub(crate) use tidelog_chart::number_format::clients;

/// The report's schema version. Incremented when a field changes its meaning or is removed, but not
/// when one is added.
pub const SCHEMA: u32 = 2;

/// The results of one invocation of `tidelog bench`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// The [`SCHEMA`] version of the tool that wrote the report.
    pub schema: u32,
    /// The user's label for the report, such as `Tidelog, synced`.
    pub label: String,
    /// The broker's durability guarantee for acknowledged records.
    #[serde(default)]
    pub storage: Option<Storage>,
    /// The version of the load tool.
    pub version: String,
    /// When measuring began, in milliseconds since 1970.
    pub started_ms: i64,
    /// The workload's command-line options, defaults included: `message-size` → `100`.
    pub settings: BTreeMap<String, String>,
    /// The machine that the load tool ran on.
    pub machine: Machine,
    /// The cluster's finalized feature levels. `metadata.version` identifies the Kafka release.
    #[serde(default)]
    pub features: BTreeMap<String, i16>,
    /// The runs in their order: one, or one for each step of a sweep.
    pub runs: Vec<Run>,
}

/// The machine that the load tool ran on; the broker may run elsewhere.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// The CPU model name.
    pub cpu: String,
    /// Processors that this process may use.
    pub cores: u32,
    /// The total memory.
    pub memory_bytes: u64,
    /// Name and release of the kernel.
    pub kernel: String,
    /// The CPU frequency governor. Empty if the kernel does not expose one.
    #[serde(default)]
    pub governor: String,
}

/// The results of one workload at one concurrency.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The number of independent client loops.
    pub concurrency: u32,
    /// The number of TCP connections that the client loops shared.
    pub connections: u32,
    /// The partition count of each of the run's topics. It also appears in the report's settings.
    #[serde(default)]
    pub partitions: u32,
    /// The measured duration, excluding the warm-up.
    pub seconds: f64,
    /// The time from requesting a new topic to its first acknowledged record, if the run created
    /// the topic.
    pub first_produce_ms: Option<f64>,
    /// The time that the concurrently started client loops waited for their first acknowledgement,
    /// if the run created the topic.
    #[serde(default)]
    pub first_produce_of_loops_ms: Option<Latency>,
    /// With `--rate`, how late the load tool sent requests that were due and had a free in-flight
    /// slot. The broker is not responsible for this part of their latency.
    #[serde(default)]
    pub late_ms: Option<Latency>,
    /// The CPU use of the load tool's busiest thread, in percent of one core. Near 100, the tool is
    /// the bottleneck rather than the broker. With librdkafka, which runs its own threads, this is
    /// the total of all threads.
    #[serde(default)]
    pub tool_cpu_percent: Option<f64>,
    /// The results of each operation.
    pub operations: BTreeMap<Operation, OperationResult>,
    /// The number of offsets that consumers skipped because the records were deleted or compacted
    /// away.
    #[serde(default)]
    pub skipped: u64,
    /// All acknowledged records and transaction markers, including those outside the measured time.
    #[serde(default)]
    pub acknowledged_records: u64,
    /// With `--backlog`, how the consumers drained it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backlog: Option<Backlog>,
    /// Error counts by Kafka's or the tool's error name, including errors outside the measurement
    /// window.
    pub errors: BTreeMap<String, u64>,
    /// Detected inconsistencies: lost records, duplicates, offsets that went backwards. Empty in a
    /// good run.
    pub problems: Vec<String>,
    /// Caveats that affect how to read the results but are not errors.
    #[serde(default)]
    pub notes: Vec<String>,
    /// The broker's resource usage and metrics during the run, if it was monitored.
    pub broker: Option<BrokerStats>,
}

/// How consumers that started late read the records that were acknowledged before they started.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Backlog {
    /// Whether they had read all of these records by the end of the measured time.
    pub is_drained: bool,
    /// The time from the consumers' start until they had read all, or the measured time ended.
    pub drain_seconds: f64,
    /// The records that they read in this time, including newer ones.
    pub records: u64,
    /// The size of these records' batches.
    pub bytes: u64,
    /// The latency of the Produce requests that were acknowledged before the consumers started.
    pub produce_before_ms: Option<Latency>,
    /// The latency of the Produce requests that overlapped the drain.
    pub produce_meanwhile_ms: Option<Latency>,
    /// The number of Produce requests that overlapped the drain.
    pub requests_meanwhile: u64,
}

/// A kind of operation whose latency is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// From the scheduled time of a Produce request to its acknowledgement.
    Produce,
    /// From sending a Fetch request to its response.
    Fetch,
    /// From the scheduled time of a record's Produce request until a consumer receives the record.
    RoundTrip,
    /// From the scheduled time of a Metadata request to its response.
    Metadata,
    /// From a transaction's first request until its commit is acknowledged.
    Transaction,
    /// From sending the EndTxn request that commits a transaction to its acknowledgement.
    EndTxn,
}

/// The throughput and latency of one operation within the measurement window.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct OperationResult {
    /// The number of successful requests.
    pub requests: u64,
    /// The number of records in the successful requests.
    pub records: u64,
    /// The size of the records' keys and values (produce), or of the whole batches (fetch).
    pub bytes: u64,
    /// The latency over the whole run.
    pub latency_ms: Latency,
    /// The whole distribution in microseconds: HdrHistogram's V2 form, deflated, in base64.
    pub histogram: String,
    /// The results of each second.
    pub series: Vec<Second>,
}

/// A latency distribution, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Latency {
    /// Arithmetic mean.
    pub mean: f64,
    /// Median.
    pub p50: f64,
    /// The 95th percentile.
    pub p95: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The highest latency.
    pub max: f64,
}

/// The results of one operation during one second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// The number of requests that succeeded in this second.
    pub requests: u64,
    /// The number of records in the successful requests.
    pub records: u64,
    /// The size of the records, counted as in [`OperationResult`].
    pub bytes: u64,
    /// The median latency, or 0 if there were no responses.
    pub p50_ms: f64,
    /// The 99th percentile of latency, or 0 if there were no responses.
    pub p99_ms: f64,
    /// Requests that failed.
    pub errors: u64,
}

/// The broker's resource usage and metrics between the start and the end of a run.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct BrokerStats {
    /// The resource usage of the broker's process, if `--pid` named a local process.
    pub process: Option<ProcessUsage>,
    /// The increase of each Prometheus counter, by name and labels.
    pub counters: BTreeMap<String, f64>,
    /// The value of each Prometheus gauge at the end of the run, by name and labels.
    pub gauges: BTreeMap<String, f64>,
    /// Per-second values, by series name: `CPU %`, `resident MiB`, `syncs/s`.
    pub series: BTreeMap<String, Vec<f64>>,
}

/// The resource usage of a process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct ProcessUsage {
    /// User and system time.
    pub cpu_seconds: f64,
    /// The resident memory at the end of the run.
    pub resident_bytes: u64,
    /// The peak resident memory since the process started.
    pub resident_bytes_peak: u64,
    /// The number of read and write system calls.
    pub read_write_calls: u64,
    /// The bytes that the process sent to the storage layer.
    pub written_bytes: u64,
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Operation::Produce => "produce",
            Operation::Fetch => "fetch",
            Operation::RoundTrip => "round trip",
            Operation::Metadata => "metadata",
            Operation::Transaction => "transaction",
            Operation::EndTxn => "EndTxn",
        })
    }
}

impl Report {
    /// Returns the report's label, or its bootstrap servers if it has no label.
    #[must_use]
    pub fn name(&self) -> &str {
        match self.settings.get("bootstrap-servers") {
            Some(brokers) if self.label.is_empty() => brokers,
            _ => &self.label,
        }
    }

    /// Returns the pass or fail message if this is a report of `bench verify`.
    #[must_use]
    pub fn verdict(&self) -> Option<&'static str> {
        let verified = self.settings.get("mode").is_some_and(|mode| mode == "verify");
        verified.then(|| match self.is_clean() {
            true => "PASSED: everything acknowledged is there, once and in order",
            false => {
                "FAILED: the records differ from what was acknowledged, or could not be verified"
            }
        })
    }

    /// Returns whether every run completed requests and had no errors or inconsistencies.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        !self.runs.is_empty() && self.runs.iter().all(Run::is_clean)
    }
}

impl Run {
    /// Returns whether the run completed requests and had no errors or inconsistencies.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.requests() > 0 && self.errors.is_empty() && self.problems.is_empty()
    }
}
