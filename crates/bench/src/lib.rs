//! A load generator that benchmarks any Kafka-compatible broker over many connections from one
//! process.
//!
//! Architecture invariant: it speaks only Kafka's protocol, so that it measures every broker alike.
//!
//! Architecture invariant: every response is validated. Correlation ids, error codes, and
//! acknowledged or fetched offsets are checked; any inconsistency goes into the report.
//!
//! This crate contains no code that a broker needs. Of Tidelog's crates it depends only on `types`,
//! `protocol`, `net` and `client`.

mod args;
mod command_config;
mod concurrency_sweep;
mod durability_probe;
mod load;
mod measure;
mod progress_display;
pub mod report;
mod report_output;
mod run;
mod transactional_client;
pub mod verify;

use tidelog_client::{request_builders, shutdown_signal};

pub use args::{BenchArgs, BrokerArgs, Command, LoadArgs, OutputArgs};
pub use command_config::SecurityArgs;
pub use concurrency_sweep::{SweepArgs, measure as measure_sweep};
pub use run::{RunArgs, measure, run};
